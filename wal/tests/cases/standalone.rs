//! A log of plain bytes in a real directory.

use std::os::unix::fs::FileExt;
use std::path::Path;

use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind, MAX_RECORD_BYTES};
use graven_wal::{AppendError, Identity, OpenError, Options, ReadError, RealDisk, Wal};

fn options() -> Options {
    Options { segment_bytes: 16 << 10, ..Options::default() }
}

fn open(dir: &Path) -> Result<Wal<RealDisk>, OpenError> {
    Wal::open_or_create(dir, options())
}

#[test]
fn synced_entries_of_every_legal_size_survive_without_a_close() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path().join("log");
    let entries = [0, 1, 20_000, MAX_RECORD_BYTES, 5].map(|size| vec![size as u8 | 1; size]);

    for (index, entry) in (1..).zip(&entries) {
        let mut wal = open(&dir).expect("opens");
        assert_eq!(wal.append_bytes(entry).expect("appends"), index);
        wal.sync().expect("syncs");
    }

    let mut wal = open(&dir).expect("opens");
    for (index, entry) in (1..).zip(&entries) {
        assert!(wal.reader().bytes(index).expect("reads") == *entry, "entry {index}");
    }

    let refused = wal.append_bytes(&vec![0; MAX_RECORD_BYTES + 1]);
    assert!(matches!(refused, Err(AppendError::TooLarge { .. })), "{refused:?}");
    assert_eq!(wal.reader().bytes(6), Err(ReadError::NotYet { index: 6, last: 5 }));
}

#[test]
fn released_entries_stay_valid_for_their_holders_and_indexes_continue() {
    let temp = tempfile::tempdir().expect("a directory");
    let mut wal = open(temp.path()).expect("opens");
    wal.append_bytes(b"held").expect("appends");
    let held = wal.reader().bytes(1).expect("reads");

    for _ in 0..20 {
        let index = wal.append_bytes(&[7; 4000]).expect("appends");
        wal.release_before(index + 1).expect("releases");
    }
    wal.close().expect("closes");

    let mut wal = open(temp.path()).expect("opens");
    assert_eq!(held, "held");
    assert!(matches!(wal.reader().bytes(1), Err(ReadError::Trimmed { .. })));
    assert_eq!(wal.append_bytes(b"next").expect("appends"), 22);
}

#[test]
fn changed_bytes_are_reported_and_the_log_is_not_created_anew() {
    let temp = tempfile::tempdir().expect("a directory");
    let mut wal = open(temp.path()).expect("opens");
    wal.append_bytes(b"precious").expect("appends");
    wal.sync().expect("syncs");

    let path = temp.path().join("0000000000000001.seg");
    let content = std::fs::read(&path).expect("a segment");
    let at = content.windows(8).position(|bytes| bytes == b"precious").expect("the entry") as u64;
    let file = std::fs::File::options().write(true).open(path).expect("opens");
    file.write_all_at(b"P", at).expect("writes");

    let Err(ReadError::Damaged(damage)) = wal.reader().bytes(1) else { panic!("the damage was not found") };
    assert!((damage.from..damage.to).contains(&at), "{damage}");

    wal.close().expect("closes");
    assert!(open(temp.path()).is_err_and(|error| error.is_damage()));
}

#[test]
fn a_directory_that_is_locked_foreign_or_without_a_parent_is_refused() {
    let temp = tempfile::tempdir().expect("a directory");
    let _writer = open(&temp.path().join("log")).expect("opens");

    assert!(matches!(open(&temp.path().join("log")), Err(OpenError::Locked { .. })));
    assert!(matches!(open(temp.path()), Err(OpenError::NotALog { .. })));
    assert!(matches!(open(&temp.path().join("missing/log")), Err(OpenError::Create(_))));
}

#[test]
fn the_log_of_a_node_is_not_taken_for_plain_bytes() {
    let temp = tempfile::tempdir().expect("a directory");
    let disk = RealDisk::open(temp.path());
    let spec = HeaderSpec { kind: Kind::Noop, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 0 };
    let noop = Frame::seal(spec, Chain::START, Body::default(), 0);
    Wal::create(disk.clone(), Identity { cluster: 7, node: 1, incarnation: 9 }, options(), &[noop]).expect("creates");

    assert!(matches!(open(temp.path()), Err(OpenError::WrongCluster { .. })));

    let (wal, _) = Wal::open(disk, options()).expect("opens");
    assert_eq!(wal.reader().bytes(1), Err(ReadError::NotOneRecord { index: 1 }));
}
