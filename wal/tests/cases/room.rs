//! The space that a log takes when it is created or opened, and needs in order to free some.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use graven_wal::sim::{Fault, SimDisk};
use graven_wal::{
    CreateError, Disk, Journal, JournalError, LockError, Options, RealDisk, RealFile, RealLock, Wal, WriteMode,
};

use crate::common::{IDENTITY, first, options};

const CUT_AREA_BYTES: u64 = 1 << 20;

#[test]
fn a_creation_on_a_full_disk_leaves_no_file() {
    // The disk has no room for the first segment, or none for the file `cut`.
    for capacity in [options().segment_bytes / 2, CUT_AREA_BYTES] {
        let disk = SimDisk::new(1);
        disk.full(Some(capacity));

        let refused = Wal::create(disk.clone(), IDENTITY, options(), &[first()]);

        assert!(matches!(refused, Err(CreateError::Io { .. })), "{refused:?}");
        assert_eq!(disk.names(), Vec::<String>::new(), "with {capacity} bytes");
    }
}

#[test]
fn a_creation_that_fails_at_any_call_leaves_no_file_or_a_whole_log() {
    for nth in 1.. {
        let disk = SimDisk::new(nth);
        disk.fail_change(nth, Fault::Io);
        if Wal::create(disk.clone(), IDENTITY, options(), &[first()]).is_ok() {
            assert!(nth > 5, "only {nth} calls");
            return;
        }

        let names = disk.names();
        assert!(names.is_empty() || Wal::open(disk, options()).is_ok(), "call {nth} has left {names:?}");
    }
}

#[test]
fn a_new_journal_without_room_for_two_segments_leaves_no_file() {
    for capacity in (CUT_AREA_BYTES..).step_by(4096) {
        let disk = SimDisk::new(1);
        disk.full(Some(capacity));

        match Journal::open_on(disk.clone(), "journal", options()) {
            Ok(_) => {
                assert!(capacity > CUT_AREA_BYTES + 2 * options().segment_bytes);
                return;
            }
            Err(error) => assert!(matches!(error, JournalError::DiskFull { .. }), "{error}"),
        }
        assert_eq!(disk.names(), Vec::<String>::new(), "with {capacity} bytes");
    }
}

#[test]
fn a_journal_opens_wherever_the_power_fails_during_its_refused_creation() {
    let large = Options { segment_bytes: 256 << 10, ..options() };
    for changes in 0.. {
        let disk = SimDisk::new(changes);
        disk.full(Some(CUT_AREA_BYTES + 2 * large.segment_bytes - 1));
        disk.power_off_after(changes);
        let refused = Journal::open_on(disk.clone(), "journal", large.clone()).expect_err("no room");
        let is_undone = matches!(refused, JournalError::DiskFull { .. }) && disk.names().is_empty();

        let disk = disk.crash(changes);
        disk.full(None);
        let opened = Journal::open_on(disk, "journal", large.clone());

        assert!(opened.is_ok(), "after {changes} changes: {opened:?}");
        assert!(changes < 100, "the creation is never undone");
        if is_undone {
            return;
        }
    }
}

#[test]
fn smaller_segments_leave_no_larger_spare() {
    let dir = tempfile::tempdir().expect("a directory");
    let larger = Options { segment_bytes: 256 << 10, prepared_segments: 4, ..options() };
    Journal::open(&dir, larger).expect("opens").close().expect("closes");

    let _journal = Journal::open(&dir, Options { prepared_segments: 2, ..options() }).expect("opens");

    let disk = RealDisk::open(dir.path());
    let spares = [2, 3, 4].map(|id: u64| disk.file_len(&format!("{id:016x}.seg")).ok());
    assert_eq!(spares, [Some(options().segment_bytes), Some(options().segment_bytes), None]);
}

#[test]
fn larger_segments_take_no_more_spares_than_a_new_journal_has() {
    let larger = Options { segment_bytes: 256 << 10, ..options() };
    let used_after = |before: Options| {
        let disk = SimDisk::new(1);
        for options in [before, larger.clone()] {
            Journal::open_on(disk.clone(), "journal", options).expect("opens").close().expect("closes");
        }
        disk.used_bytes()
    };

    let changed = used_after(Options { prepared_segments: 20, ..options() });

    assert!(changed <= used_after(larger.clone()), "{changed} bytes");
}

#[test]
fn a_trim_of_truncated_segments_works_if_their_directory_cannot_grow() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = FullDirectory { disk: RealDisk::open(dir.path()), refusals: Arc::default() };
    let journal = Journal::open_on(disk.clone(), "journal", options()).expect("opens");
    let append = |count| {
        for _ in 0..count {
            journal.append([7; 3000]).expect("appends");
        }
    };
    append(8);
    journal.truncate_from(1).expect("truncates");
    append(8);

    journal.trim_before(journal.range().end).expect("trims");

    append(1);
    journal.close().expect("closes");
    assert!(disk.refusals.load(Ordering::Relaxed) > 0);
    assert!(disk.file_len("0000000000000001.seg").is_err());
    assert_eq!(disk.file_len("cut").expect("exists"), CUT_AREA_BYTES);
}

/// Refuses the name of a deletion's marker, as a full XFS can, until the file `cut` has shrunk.
#[derive(Clone)]
struct FullDirectory {
    disk: RealDisk,
    refusals: Arc<AtomicU64>,
}

impl Disk for FullDirectory {
    type File = RealFile;
    type Lock = RealLock;

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        if to.starts_with("deleting-before-") && self.file_len("cut")? >= CUT_AREA_BYTES {
            self.refusals.fetch_add(1, Ordering::Relaxed);
            return Err(io::ErrorKind::StorageFull.into());
        }
        self.disk.rename(from, to)
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn create(&self, name: &str, mode: WriteMode) -> io::Result<RealFile> {
        self.disk.create(name, mode)
    }

    fn open(&self, name: &str, mode: Option<WriteMode>) -> io::Result<RealFile> {
        self.disk.open(name, mode)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.disk.create_dir(name)
    }

    fn sync_subdir(&self, name: &str) -> io::Result<()> {
        self.disk.sync_subdir(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn lock(&self, name: &str) -> Result<RealLock, LockError> {
        self.disk.lock(name)
    }

    fn lock_holder(&self, name: &str) -> io::Result<Option<u32>> {
        self.disk.lock_holder(name)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }

    fn random(&self) -> io::Result<u64> {
        self.disk.random()
    }
}
