//! Withholds records with metadata above 64 KiB from clients of protocol version 1.
//!
//! Such a client would report a frame with [`FEATURE_LARGE_META`] as damage. So the node sends the
//! records before the large record, and then the error `too_large`. Likewise, a backup by a client
//! older than version 3 ends at the first transaction entry, and one by a client older than version
//! 4 at the first Kafka transaction entry.

use graven_frame::{
    Body, Chain, FEATURE_LARGE_META, Frame, GroupBuilder, GroupHeader, GroupHeaderSpec, Header, HeaderSpec, Kind,
    MAX_META_BYTES,
};
use graven_protocol::record_meta::LARGE_META_VERSION;
use graven_protocol::scheduled::HIDDEN_PREFIX;
use graven_protocol::transactions::{STAGED_VERSION, TRANSACTIONAL_IDS_PREFIX, TRANSACTIONS_VERSION};

use super::{ErrorCode, Failure};

/// The version of the client protocol that a connection has negotiated.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClientVersion(pub(super) u16);

impl ClientVersion {
    fn reads(self, frame: &Frame) -> bool {
        self.0 >= LARGE_META_VERSION || frame.header().required_features & FEATURE_LARGE_META == 0
    }

    /// Cuts `frames` off before the first record that the client's protocol version cannot read.
    /// Records before the offset `from` are not checked. If anything was cut off, returns the
    /// failure to send after the remaining frames.
    pub(super) fn cut_records(self, frames: &mut Vec<Frame>, from: u64) -> Option<Failure> {
        for at in 0..frames.len() {
            if self.reads(&frames[at]) {
                continue;
            }

            let is_large = |record: &graven_frame::RecordRef<'_>| record.meta_len() > MAX_META_BYTES;
            let large = frames[at].records().flatten().find(|(offset, record)| *offset >= from && is_large(record));
            let large = large.map(|(offset, _)| offset);
            match (readable_part(&frames[at], large.unwrap_or(u64::MAX)), large) {
                (Some(part), None) => frames[at] = part,
                (part, offset) => {
                    let offset = offset.unwrap_or(frames[at].header().base_offset);
                    frames.truncate(at);
                    frames.extend(part);
                    return Some(too_large(&format!("the record at offset {offset}"), offset));
                }
            }
        }
        None
    }

    /// Like [`ClientVersion::cut_records`], but removes only whole log entries, because a backup
    /// needs unmodified entries.
    pub(super) fn cut_entries(self, frames: &mut Vec<Frame>) -> Option<Failure> {
        let is_newer = |frame: &Frame| {
            self.0 < TRANSACTIONS_VERSION && frame.header().has_commands()
                || self.0 < STAGED_VERSION && (is_staged(frame) || creates_hidden(frame))
        };
        let at = frames.iter().position(|frame| !self.reads(frame) || is_newer(frame))?;
        let Header { index, base_offset, .. } = *frames[at].header();
        let is_newer = is_newer(&frames[at]);
        frames.truncate(at);

        if is_newer {
            let message = format!("entry {index} is a transaction, which this client cannot back up; upgrade it");
            return Some(Failure::refused(ErrorCode::Usage, message));
        }
        Some(too_large(&format!("a record of entry {index}"), base_offset))
    }
}

/// Whether a log entry belongs to a Kafka transaction.
fn is_staged(frame: &Frame) -> bool {
    let changes_ids =
        |command: &Frame| command.body().slice(0..command.body().len().min(4)) == TRANSACTIONAL_IDS_PREFIX[..];
    match frame.header().kind {
        _ if frame.header().has_commands() => frame.commands().is_ok_and(|commands| commands.iter().any(changes_ids)),
        Kind::COMMAND | Kind::RESERVE_COMMAND => changes_ids(frame),
        kind => kind == Kind::Staged,
    }
}

/// Whether a log entry creates a hidden stream for scheduled records. Older clients reject the name
/// of such a stream.
fn creates_hidden(frame: &Frame) -> bool {
    const STREAMS_PREFIX: [u8; 4] = 4u32.to_le_bytes();
    if frame.header().kind != Kind::COMMAND {
        return false;
    }

    // Instead of decoding the entry, search it for a stream name that begins with `HIDDEN_PREFIX`.
    // A name directly follows its length, whose last byte is zero. Names contain no zero bytes, so
    // a zero byte plus the prefix cannot match in the middle of a name.
    let body = frame.body().concat();
    let name = [&[0], HIDDEN_PREFIX.as_bytes()].concat();
    body.starts_with(&STREAMS_PREFIX) && body.windows(name.len()).any(|bytes| bytes == name)
}

fn too_large(what: &str, offset: u64) -> Failure {
    let message = format!(
        "{what} has more than {MAX_META_BYTES} bytes of key, headers and other metadata, which this client cannot \
         read; upgrade it"
    );
    Failure::refused(ErrorCode::TooLarge, message).with("offset", offset).with("limit", MAX_META_BYTES as u64)
}

/// A copy of `frame` with only the records before the offset `until`; `None` if there are none.
/// Oversized metadata in the copied records is truncated. That is safe, because such records
/// precede the subscription's start and the client skips them.
fn readable_part(frame: &Frame, until: u64) -> Option<Frame> {
    let Header { kind, term, index, base_offset, timestamp_ms, .. } = *frame.header();
    let mut offsets = base_offset..until;
    let mut chunks = Vec::new();
    let mut count = 0;

    for group in frame.groups().map_while(Result::ok) {
        let mut builder = GroupBuilder::new();
        for (record, _) in group.records().zip(&mut offsets) {
            let meta = record.meta();
            // Cannot fail: the rebuilt batch of records is no larger than the original batch.
            let _ = builder.push(&meta[..meta.len().min(MAX_META_BYTES)], &record.payload());
        }
        if builder.count() == 0 {
            break;
        }

        count += builder.count();
        let GroupHeader { session, sequence, expected_offset, fence, .. } = *group.header();
        let part = builder.finish(GroupHeaderSpec { session, sequence, expected_offset, fence });
        chunks.extend_from_slice(part.body().chunks());
    }

    let spec = HeaderSpec { kind, term, index, base_offset, count, timestamp_ms };
    let body = Body::from_chunks(chunks);
    let crc = body.crc();
    (count > 0).then(|| Frame::seal(spec, Chain::START, body, crc))
}

#[cfg(test)]
mod tests {
    use graven_frame::Kind;

    use super::*;

    /// Builds a log entry with one batch of records for each element of `groups`. Each element
    /// lists the metadata sizes of that batch's records.
    fn frame(base_offset: u64, groups: &[&[usize]]) -> Frame {
        let group = |sizes: &&[usize]| {
            let mut builder = GroupBuilder::new();
            sizes.iter().for_each(|size| builder.push(&vec![1; *size], b"payload").expect("small"));
            builder.finish(GroupHeaderSpec::default()).body().concat()
        };
        let (body, count) = (Body::from_chunks(groups.iter().map(group).collect()), groups.concat().len() as u32);
        let spec = HeaderSpec { kind: Kind::Records, term: 1, index: 1, base_offset, count, timestamp_ms: 0 };
        Frame::seal(spec, Chain::START, body.clone(), body.crc())
    }

    #[test]
    fn an_old_client_gets_the_records_before_a_large_one_and_can_resume_after_it() {
        const LARGE: usize = MAX_META_BYTES + 1;
        let log = vec![frame(0, &[&[MAX_META_BYTES]]), frame(1, &[&[0], &[0, LARGE, 0]]), frame(5, &[&[LARGE]])];
        let sent = |version, frames: &[Frame], from| {
            let mut frames = frames.to_vec();
            let failure = ClientVersion(version).cut_records(&mut frames, from);
            for frame in &frames {
                frame.verify(None).and_then(|()| frame.check_groups()).expect("intact");
                assert!(version > 1 || frame.header().required_features == 0);
            }
            (frames.last().map(Frame::next_offset), failure.and_then(|failure| failure.number("offset")))
        };
        assert_eq!(sent(2, &log, 0), (Some(6), None));
        assert_eq!(sent(1, &log, 0), (Some(3), Some(3)));
        assert_eq!(sent(1, &log[1..], 4), (Some(5), Some(5)));
        assert_eq!(sent(1, &log[2..], 5), (None, Some(5)));

        let mut backup = log.clone();
        assert_eq!(ClientVersion(2).cut_entries(&mut backup), None);
        assert_eq!(ClientVersion(1).cut_entries(&mut backup).map(|it| it.code), Some(ErrorCode::TooLarge));
        assert_eq!(backup, log[..1]);
    }

    #[test]
    fn the_backup_of_an_old_client_ends_before_scheduled_records() {
        let is_cut = |name: &str| {
            let spec = HeaderSpec { kind: Kind::COMMAND, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 0 };
            let body = [&4u32.to_le_bytes()[..], &(name.len() as u16).to_le_bytes(), name.as_bytes()].concat();
            let entry = Frame::seal(spec, Chain::START, Body::from_chunks(vec![body.into()]), 0);
            ClientVersion(2).cut_entries(&mut vec![entry]).is_some()
        };
        assert_eq!(["/scheduled/7", "jobs/scheduled/7"].map(is_cut), [true, false]);
    }

    #[test]
    fn the_backup_of_an_old_client_ends_before_a_transaction() {
        let spec = HeaderSpec { kind: Kind::COMMAND, term: 1, index: 2, base_offset: 1, count: 0, timestamp_ms: 0 };
        let body = Body::from(graven_frame::encode_commands(&[]));
        let transaction = Frame::seal_requiring(graven_frame::FEATURE_COMMANDS, spec, Chain::START, body, 0);
        let mut backup = vec![frame(0, &[&[0]]), transaction];
        assert_eq!((ClientVersion(3).cut_entries(&mut backup), backup.len()), (None, 2));
        assert_eq!(
            (ClientVersion(2).cut_entries(&mut backup).map(|it| it.code), backup.len()),
            (Some(ErrorCode::Usage), 1)
        );
    }
}
