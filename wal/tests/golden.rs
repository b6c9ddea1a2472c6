//! Golden logs of version 1: they must stay readable, and the current version must write the same
//! bytes as in the last one.
//!
//! In the first one, the opening block of a segment was synced before its first record, and the
//! record's watermark says so. In the second one both share a sync, and the watermark is 0. In the
//! third one, footers say that the next segment's file had its full length. All are version 1, and
//! every version reads them.
//!
//! `cargo test -p graven-wal --test golden -- --nocapture` prints the differences. To create the
//! golden log of a *new* version, never of an old one, run it with
//! `GRAVEN_WRITE_GOLDEN=<directory>` and commit the files.

mod common;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use graven_frame::{Body, Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind, combine_crc};
use graven_wal::salvage::{Consent, salvage};
use graven_wal::sim::SimDisk;
use graven_wal::{Disk, DiskFile, HardState, Identity, Journal, LogBase, Options, RealDisk, Wal, inspect};

const IDENTITY: Identity = Identity { cluster: 0x6772_6176_656e, node: 3, incarnation: 0x676f_6c64_656e };
/// Seed of the simulated disk, which determines the salts.
const SEED: u64 = 0x901d;
/// A small size, so that a few entries fill the first segment and it gets a footer.
const SEGMENT_BYTES: u64 = 16 << 10;

fn options() -> Options {
    Options { segment_bytes: SEGMENT_BYTES, ..Options::default() }
}

const GOLDEN: [&str; 3] = ["golden-v1", "golden-v1-later", "golden-v1-successor"];

fn golden(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(name)
}

fn control(before: &LogBase, term: u64, kind: Kind, body: &'static [u8]) -> Frame {
    let spec = HeaderSpec {
        kind,
        term,
        index: before.index + 1,
        base_offset: before.next_offset,
        count: 0,
        timestamp_ms: 1_700_000_000_000 + before.index,
    };
    Frame::seal(spec, before.chain, Body::from(Bytes::from_static(body)), crc32fast::hash(body))
}

/// Two groups: one with session and fence, one plain with meta data and an empty record.
fn records(before: &LogBase, term: u64, text: &str) -> Frame {
    let mut builder = GroupBuilder::new();
    builder.push(b"", text.as_bytes()).expect("within the size limits");
    let spec = GroupHeaderSpec {
        session: Some(3),
        sequence: Some(before.index),
        expected_offset: Some(before.next_offset),
        fence: Some(5),
    };
    let one = builder.finish(spec);
    builder.push(b"meta", text.repeat(40).as_bytes()).expect("within the size limits");
    builder.push(b"", b"").expect("within the size limits");
    let two = builder.finish(GroupHeaderSpec::default());
    let crc = combine_crc(one.crc(), two.crc(), two.body().len());
    let body = Body::from_chunks([one, two].iter().map(|group| group.body().concat()).collect());
    let spec = HeaderSpec {
        kind: Kind::Records,
        term,
        index: before.index + 1,
        base_offset: before.next_offset,
        count: 3,
        timestamp_ms: 1_700_000_000_000 + before.index,
    };
    Frame::seal(spec, before.chain, body, crc)
}

/// The entries at the end of the golden log.
fn contents() -> Vec<Frame> {
    let mut frames = vec![control(&LogBase::default(), 1, Kind::Membership, b"voters 1 2 3")];
    let push = |frames: &mut Vec<Frame>, make: &dyn Fn(&LogBase) -> Frame| {
        let before = frames.last().map(common::base).expect("not empty");
        frames.push(make(&before));
    };
    push(&mut frames, &|before| control(before, 2, Kind::Noop, b""));
    push(&mut frames, &|before| control(before, 2, Kind::Session, b"golden session"));
    for text in ["carved", "in", "stone"] {
        push(&mut frames, &|before| records(before, 2, text));
    }
    push(&mut frames, &|before| control(before, 4, Kind::Noop, b""));
    push(&mut frames, &|before| control(before, 4, Kind::Trim, b"3"));
    push(&mut frames, &|before| control(before, 4, Kind::Snapshot, b"kv 3"));
    push(&mut frames, &|before| {
        records(
            before,
            4,
            "An entry that is large enough not to find room behind the others, so that it opens the next segment.",
        )
    });
    frames
}

/// Writes the golden log. Entry 7 of term 3 is superseded by one of term 4.
fn write(disk: &SimDisk) {
    let frames = contents();
    Wal::create(disk.clone(), IDENTITY, options(), &frames[..1]).expect("empty");
    let (mut wal, _) = Wal::open(disk.clone(), options()).expect("just created");
    wal.set_hard_state(HardState { term: 2, vote: Some(3) }).expect("free space");
    wal.append(&frames[1..6]).expect("free space");
    wal.sync().expect("healthy disk");
    wal.note_commit(5);
    let superseded = control(&common::base(&frames[5]), 3, Kind::Noop, b"");
    wal.append(&[superseded]).expect("free space");
    wal.set_hard_state(HardState { term: 4, vote: None }).expect("free space");
    wal.append(&frames[6..9]).expect("free space");
    wal.sync().expect("healthy disk");
    wal.write_sync_point().expect("healthy disk");
    wal.append(&frames[9..]).expect("free space");
    wal.close().expect("healthy disk");
}

fn files(dir: &Path) -> Vec<(String, Vec<u8>)> {
    let mut files: Vec<_> = std::fs::read_dir(dir)
        .expect("the golden directory")
        .map(|entry| entry.expect("readable").path())
        .map(|path| {
            (path.file_name().expect("a file").to_string_lossy().into_owned(), std::fs::read(&path).expect("readable"))
        })
        .collect();
    files.sort();
    files
}

#[test]
fn golden_logs_are_read_as_they_were_written() {
    GOLDEN.iter().for_each(|name| is_read_as_it_was_written(&golden(name)));
}

fn is_read_as_it_was_written(golden: &Path) {
    let copy = tempfile::tempdir().expect("temporary directory");
    for (name, bytes) in files(golden) {
        std::fs::write(copy.path().join(name), bytes).expect("temporary file");
    }
    let disk = RealDisk::open(copy.path());
    let found = inspect::verify(&disk).expect("valid log");
    assert!(found.damage.is_empty() && found.healed.is_empty() && found.torn_bytes == 0, "{found:?}");
    assert_eq!(found.segments.iter().filter(|segment| segment.state != inspect::SegmentState::Prepared).count(), 2);
    assert_eq!(inspect::entries(&disk).expect("valid log").count(), 11, "the superseded one too");
    let (wal, recovered) = Wal::open(disk, options()).expect("valid log");
    assert_eq!(common::read_all(&wal.reader()), contents());
    assert_eq!(recovered.identity, IDENTITY);
    assert_eq!(recovered.hard_state, HardState { term: 4, vote: None });
    assert_eq!(
        (recovered.first_index, recovered.last_index, recovered.next_offset, recovered.known_commit),
        (1, 10, 12, 5)
    );
    assert_eq!(recovered.memberships, [1]);
    assert_eq!(
        recovered.term_runs.iter().map(|run| (run.term, run.first_index)).collect::<Vec<_>>(),
        [(1, 1), (2, 2), (4, 7)]
    );
    let frame = wal.reader().frame(4).expect("entry exists");
    let records: Vec<_> = frame.records().map(|record| record.expect("intact")).collect();
    assert_eq!((records[0].0, &records[0].1.payload()[..]), (0, b"carved".as_slice()));
    assert_eq!(
        (&records[1].1.meta()[..], records[1].1.payload_len(), records[2].1.payload_len()),
        (b"meta".as_slice(), 240, 0)
    );
}

/// Written by the first released version: power failed while segment 2 was being created, the log
/// was opened again, and segment 1 was sealed although the file of segment 2 did not have its full
/// length. No entry was lost.
#[test]
fn log_sealed_ahead_of_an_unfinished_file_opens_whole() {
    let disk = SimDisk::new(SEED);
    for (name, bytes) in files(&golden("sealed-ahead-of-a-short-file")) {
        disk.edit(&name, |content| *content = bytes);
    }
    let found = inspect::verify(&disk).expect("valid log");
    assert!(found.damage.is_empty() && found.healed.is_empty(), "{found:?}");
    let (mut wal, _) = Wal::open(disk.clone(), options()).expect("valid log");
    let held = common::read_all(&wal.reader());
    assert_eq!(held.len(), 11);
    let more = common::grow(&mut wal, 20, 900);
    wal.close().expect("healthy disk");
    let (wal, _) = Wal::open(disk, options()).expect("intact");
    assert_eq!(common::read_all(&wal.reader()), [held, more].concat());
}

#[test]
fn writing_the_same_again_gives_the_same_bytes() {
    let disk = SimDisk::new(SEED);
    write(&disk);
    let mut made = Vec::new();
    for name in disk.names().into_iter().filter(|name| name.ends_with(".seg")) {
        let mut bytes = disk.bytes_of(&name).expect("file exists");
        let len = disk.open(&name, None).and_then(|file| file.len()).expect("file exists");
        bytes.resize(len as usize, 0);
        made.push((name, bytes));
    }
    if let Some(dir) = std::env::var_os("GRAVEN_WRITE_GOLDEN") {
        std::fs::create_dir_all(&dir).expect("golden directory");
        for (name, bytes) in &made {
            std::fs::write(Path::new(&dir).join(name), bytes).expect("golden file");
        }
    }
    let golden = files(&golden(GOLDEN[GOLDEN.len() - 1]));
    assert_eq!(
        made.iter().map(|file| &file.0).collect::<Vec<_>>(),
        golden.iter().map(|file| &file.0).collect::<Vec<_>>()
    );
    for ((name, made), (_, golden)) in made.iter().zip(&golden) {
        let differs = made.iter().zip(golden).position(|(made, golden)| made != golden);
        assert_eq!(differs, None, "{name}: first different byte");
        assert_eq!(made.len(), golden.len(), "{name}");
    }
}

/// The golden journal has a reset, a batch of several entries, a trim, a truncation and metadata.
/// `GRAVEN_WRITE_GOLDEN_JOURNAL=<directory>` writes one for a new version.
#[test]
fn the_golden_journal_opens_and_its_state_file_is_written_alike() {
    let item = |number: u64| vec![number as u8; 1000];
    let new = tempfile::tempdir().expect("a directory");
    let new_dir = std::env::var_os("GRAVEN_WRITE_GOLDEN_JOURNAL").map_or_else(|| new.path().into(), PathBuf::from);
    let journal = Journal::open(&new_dir, options()).expect("creates");
    journal.reset(100).expect("resets");
    journal.append_batch((100..120).map(item)).expect("appends");
    journal.trim_before(103).expect("trims");
    journal.truncate_from(118).expect("truncates");
    journal.set_metadata("vote").expect("stores");
    journal.close().expect("closes");

    let state_file = std::fs::read(golden("journal-v2").join("journal")).expect("reads");
    assert!(state_file == std::fs::read(new_dir.join("journal")).expect("reads"));

    for name in ["journal-v1", "journal-v2"] {
        let disk = SimDisk::new(SEED);
        for file in std::fs::read_dir(golden(name)).expect("lists").flatten() {
            disk.edit(&file.file_name().to_string_lossy(), |bytes| *bytes = std::fs::read(file.path()).expect("reads"));
        }

        let salvaged = disk.copy();
        salvaged.rot("0000000000000001.seg", 100, |byte| *byte ^= 1);
        assert!(salvage(&salvaged, Consent::AcceptDataLoss).expect("salvages").done);

        for disk in [disk, salvaged] {
            let journal = Journal::open_on(disk, "golden", options()).expect("opens");
            assert_eq!(journal.range(), 103..118);
            assert_eq!(journal.metadata(), "vote");
            assert!(journal.iter(103).map(|item| item.expect("reads").1).eq((103..118).map(item)));
        }
    }
}
