//! What a log shares with the rest of its process and its directory.

use std::path::Path;

use graven_wal::{Disk, DiskFile, OpenError, RealDisk, Wal, WriteMode};

use crate::common::{Random, options};

const ENTRIES: u64 = 300;

fn log_of_thirty_segments(dir: &Path) -> Wal<RealDisk> {
    let mut wal = Wal::open_or_create(dir, options()).expect("opens");
    for _ in 0..ENTRIES {
        wal.append_bytes(&[7; 900]).expect("appends");
    }
    wal
}

#[test]
#[cfg(target_os = "linux")]
fn kept_reads_share_one_map_of_each_segment() {
    let dir = tempfile::tempdir().expect("a directory");
    let wal = log_of_thirty_segments(dir.path());
    let reader = wal.reader();

    let mut random = Random(1);
    let _kept: Vec<_> = (0..2000).map(|_| reader.bytes(1 + random.below(ENTRIES)).expect("reads")).collect();

    let maps = std::fs::read_to_string("/proc/self/maps").expect("the process's maps");
    let count = maps.matches(dir.path().to_str().expect("UTF-8")).count();
    assert_eq!(count as u64, reader.stats().segments);
}

/// No other test of this program uses the working directory.
#[test]
fn a_relative_path_does_not_follow_the_working_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    std::env::set_current_dir(&dir).expect("exists");
    let mut wal = log_of_thirty_segments(Path::new("log"));

    std::env::set_current_dir("/").expect("exists");

    wal.reader().bytes(1).expect("reads");
    wal.append_bytes(&[7; 20_000]).expect("begins a segment");
    wal.close().expect("closes");
}

#[test]
fn a_log_that_lost_all_segments_is_not_created_anew() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut wal = Wal::open_or_create(&dir, options()).expect("opens");
    wal.append_bytes(b"precious").expect("appends");
    wal.close().expect("closes");

    std::fs::remove_file(dir.path().join("0000000000000001.seg")).expect("exists");

    let refused = Wal::open_or_create(&dir, options());
    assert!(matches!(refused, Err(OpenError::MissingSegment { .. })), "{refused:?}");
}

#[test]
#[cfg(target_os = "linux")]
fn a_deleted_lock_file_admits_no_second_writer() {
    let dir = tempfile::tempdir().expect("a directory");
    let _writer = Wal::open_or_create(&dir, options()).expect("opens");

    std::fs::remove_file(dir.path().join("LOCK")).expect("exists");

    assert!(matches!(Wal::open_or_create(&dir, options()), Err(OpenError::Locked { .. })));
}

#[test]
fn the_root_of_a_new_file_system_counts_as_empty() {
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::create_dir(dir.path().join("lost+found")).expect("creates");

    Wal::open_or_create(&dir, options()).expect("opens");
}

/// Root may read any directory, so this proves something only for another user.
#[test]
#[cfg(target_os = "linux")]
fn a_log_is_created_under_a_parent_that_cannot_be_read() {
    use std::os::unix::fs::PermissionsExt;

    let parent = tempfile::tempdir().expect("a directory");
    let set_mode = |mode| std::fs::set_permissions(&parent, PermissionsExt::from_mode(mode)).expect("is ours");
    set_mode(0o311);

    let opened = Wal::open_or_create(parent.path().join("log"), options());

    set_mode(0o700);
    opened.expect("opens");
}

#[test]
fn a_map_beyond_the_end_of_its_file_raises_no_signal() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = RealDisk::open(dir.path()).create("short", WriteMode::Buffered).expect("creates");
    file.write_at(0, b"short").expect("writes");

    let map = file.map(1 << 20).expect("maps");

    map.load(8192, 8200).expect_err("beyond the end");
    assert_eq!(map.slice(8192, 8200, 1 << 20), &[0; 8][..]);
}
