//! Entry points for fuzzers and property tests: each parses untrusted bytes. No entry point may
//! panic or exceed its memory limits, whatever the input.
//!
//! Only the targets in `fuzz/` and the tests of this crate call these functions.

use bytes::Bytes;
use graven_frame::{Body, Frame, Group, HeaderSpec, Kind, decode_header};

use crate::format::{
    FORMAT_VERSION, Footer, OPENING_BYTES, Opening, OpeningFound, POINT_BYTES, PREFIX_BYTES, Point, Prefix, PrefixFound,
};
use crate::sim::SimDisk;
use crate::types::{HardState, Identity, LogBase, Options};
use crate::{Wal, inspect};

/// Fuzz target: parses `bytes` as a log frame, and as the group of records of one client append.
pub fn frame(bytes: &[u8]) {
    let _ = decode_header(bytes);
    let owned = Bytes::copy_from_slice(bytes);
    if let Ok((frame, used)) = Frame::parse(owned.clone()) {
        assert!(used <= bytes.len() && used == frame.encoded_len(), "a frame is no longer than its input");
        if frame.verify(None).is_ok() && frame.check_groups().is_ok() && frame.header().kind == Kind::Records {
            let records = frame.records().map_while(Result::ok).count();
            assert_eq!(records as u32, frame.header().count, "checked groups match the header's count");
        }
        let _ = frame.records().take_while(Result::is_ok).count();
    }

    // Parsing must succeed or fail alike whether the bytes are contiguous or split into chunks.
    let (one, two) = owned.split_at(bytes.len() / 3);
    let pieces = Body::from_chunks(vec![Bytes::copy_from_slice(one), Bytes::copy_from_slice(two)]);
    let whole = Group::parse(Body::from(owned.clone()));
    let split = Group::parse(pieces);
    assert_eq!(whole.is_ok(), split.is_ok(), "the result does not depend on chunks");
    if let Ok(group) = whole {
        let _ = group.records().count();
    }
}

/// Fuzz target: decodes `bytes` as a record prefix and as a segment footer, and checks that valid
/// values survive a round trip.
pub fn prefix(bytes: &[u8]) {
    if let Some(Ok(block)) = bytes.get(..PREFIX_BYTES).map(TryInto::try_into)
        && let PrefixFound::Good(prefix) = Prefix::decode(block)
    {
        assert_eq!(Prefix::decode(&prefix.encode()), PrefixFound::Good(prefix), "read as it was written");
        let _ = (prefix.position.checked_add(u64::from(prefix.payload_len)), prefix.second_copy_of(0));
    }

    if let Some(footer) = Footer::decode(bytes, 0) {
        let items = footer.runs.len() * 16 + footer.memberships.len() * 8 + footer.points.len() * 32;
        assert!(items <= bytes.len(), "a footer holds no more than its bytes");
        let points: Vec<Point> = bytes[bytes.len() - footer.points.len() * POINT_BYTES..]
            .chunks_exact(POINT_BYTES)
            .filter_map(|bytes| Some(Point::decode(bytes.first_chunk()?)))
            .collect();
        assert_eq!(Footer::decode(&footer.encode(&points), 0), Some(footer), "read as it was written");
    }
}

/// Fuzz target: decodes `bytes` as a segment's header block, and checks that a valid block survives
/// a round trip.
pub fn opening(bytes: &[u8]) {
    match Opening::decode(bytes) {
        OpeningFound::Good(opening) => {
            assert_eq!(Opening::decode(&opening.encode()), OpeningFound::Good(opening), "read as it was written");
        }
        OpeningFound::Newer(seen) => assert!(seen > FORMAT_VERSION),
        OpeningFound::Zero => assert!(bytes.iter().take(OPENING_BYTES as usize).all(|byte| *byte == 0)),
        OpeningFound::Bad => {}
    }
}

/// Fuzz target: corrupts the files of a small log as directed by `bytes`. If the log still opens,
/// checks that it stays readable across an append and a crash.
pub fn recovery(bytes: &[u8]) {
    let Some(disk) = small_log() else { return };
    change(&disk, bytes);
    let options = Options { segment_bytes: 16 << 10, ..Options::default() };
    let _ = inspect::verify(&disk);
    if let Ok(entries) = inspect::entries(&disk) {
        // The test log has far fewer than 10,000 entries, so reaching that count would mean an
        // endless loop.
        assert!(entries.take(10_000).count() < 10_000, "the listing ends");
    }

    let Ok((mut wal, recovered)) = Wal::open(disk.clone(), options.clone()) else { return };
    let reader = wal.reader();
    let readable = |index: u64| reader.frame(index).is_ok_and(|frame| frame.verify(None).is_ok());
    let span = recovered.first_index..=recovered.last_index;
    let all = span.clone().take(100).filter(|index| readable(*index)).count();
    let frame = noop(&wal.tail());
    let appended = frame.is_some_and(|frame| wal.append(&[frame]).is_ok() && wal.sync().is_ok());
    drop(wal);

    let (wal, again) = match Wal::open(disk.crash_keeping(|_| false), options) {
        Ok(opened) => opened,
        Err(error) => panic!("the log does not open a second time: {error}; {recovered:?}"),
    };
    let reader = wal.reader();
    let readable = |index: u64| reader.frame(index).is_ok_and(|frame| frame.verify(None).is_ok());
    assert_eq!(again.last_index, recovered.last_index + u64::from(appended), "{recovered:?}");
    assert_eq!(span.take(100).filter(|index| readable(*index)).count(), all, "{recovered:?}");
}

fn noop(before: &LogBase) -> Option<Frame> {
    let index = before.index.checked_add(1)?;
    let term = before.term.max(1);
    let timestamp_ms = before.timestamp_ms;
    let spec = HeaderSpec { kind: Kind::Noop, term, index, base_offset: before.next_offset, count: 0, timestamp_ms };
    let body = Body::default();
    let crc = body.crc();
    Some(Frame::seal(spec, before.chain, body, crc))
}

/// A log with three segments, hard states and control entries.
fn small_log() -> Option<SimDisk> {
    let disk = SimDisk::new(1);
    let options = Options { segment_bytes: 16 << 10, ..Options::default() };
    let identity = Identity { cluster: 1, node: 1, incarnation: 1 };
    Wal::create(disk.clone(), identity, options.clone(), &[noop(&LogBase::default())?]).ok()?;
    let (mut wal, _) = Wal::open(disk.clone(), options).ok()?;

    for term in 2..8 {
        wal.append(&[noop(&wal.tail())?]).ok()?;
        wal.set_hard_state(HardState { term, vote: Some(1) }).ok()?;
        wal.append(&[noop(&wal.tail())?]).ok()?;
        wal.sync().ok()?;
        wal.note_commit(wal.last_index());
    }
    wal.close().ok()?;
    Some(disk)
}

/// Applies `bytes` as a list of edits to the segment files. Each edit has a file number, a position
/// in units of 16 bytes, a length and a mode, followed by the data. The mode selects overwriting,
/// overwriting with a corrected checksum, or truncation.
fn change(disk: &SimDisk, mut bytes: &[u8]) {
    let names: Vec<String> = disk.names().into_iter().filter(|name| name.ends_with(".seg")).collect();
    while let [file, low, high, how, rest @ ..] = bytes {
        let at = usize::from(u16::from_le_bytes([*low, *high])) * 16;
        let len = usize::from(how >> 2).min(rest.len());
        let (piece, behind) = rest.split_at(len);
        let name = &names[usize::from(*file) % names.len()];
        disk.edit(name, |all| match how & 3 {
            3 => all.truncate(at),
            kind => {
                let end = (at + piece.len()).min(all.len());
                if at < end {
                    all[at..end].copy_from_slice(&piece[..end - at]);
                    if kind > 0 {
                        correct_checksum(all, at);
                    }
                }
            }
        });
        bytes = behind;
    }
}

/// Corrects the checksum that covers byte `at` of a segment file: the checksum of the header block,
/// or of a record prefix.
fn correct_checksum(all: &mut [u8], at: usize) {
    let (start, len) = match at {
        at if at < OPENING_BYTES as usize => (0, OPENING_BYTES as usize - 4),
        at => (at / PREFIX_BYTES * PREFIX_BYTES, PREFIX_BYTES - 4),
    };
    if let Some(block) = all.get_mut(start..start + len + 4) {
        let crc = crc32fast::hash(&block[..len]);
        block[len..].copy_from_slice(&crc.to_le_bytes());
    }
}
