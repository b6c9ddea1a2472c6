//! Each sync method opens the active segment with the flags that its documentation names, as the
//! kernel reports them.

use std::fs;
use std::path::Path;

use graven_test_support::{is_on_btrfs, skipped};
use graven_wal::{CreateError, Options, RealDisk, SyncMethod, Wal};

use crate::common::{IDENTITY, dir_on_disk, first, grow, options};

/// The flags that change when a write is durable. `O_SYNC` is `O_DSYNC` and one more bit.
const SYNC_FLAGS: i32 = libc::O_SYNC | libc::O_DIRECT;

/// The sync flags of this process's descriptors that can write to `file`.
fn flags_of_writers(file: &Path) -> Vec<i32> {
    let mut all = Vec::new();
    for descriptor in fs::read_dir("/proc/self/fd").expect("procfs").flatten() {
        if !fs::read_link(descriptor.path()).is_ok_and(|target| target == file) {
            continue;
        }

        let info = fs::read_to_string(Path::new("/proc/self/fdinfo").join(descriptor.file_name())).expect("still open");
        let octal = info.lines().find_map(|line| line.strip_prefix("flags:")).expect("a line of flags");
        let flags = i32::from_str_radix(octal.trim(), 8).expect("an octal number");
        if flags & libc::O_ACCMODE != libc::O_RDONLY {
            all.push(flags & SYNC_FLAGS);
        }
    }

    // The segment's memory map has a duplicate of the writer's descriptor.
    all.dedup();
    all
}

#[test]
fn each_sync_method_opens_segments_with_its_own_flags() {
    for (sync, expected) in [
        (SyncMethod::Fdatasync, 0),
        (SyncMethod::Dsync, libc::O_DSYNC),
        (SyncMethod::Direct, libc::O_DIRECT),
        (SyncMethod::UnsafeNone, 0),
    ] {
        let dir = dir_on_disk();
        let expected = if is_on_btrfs(dir.path()) { expected & !libc::O_DIRECT } else { expected };
        let disk = RealDisk::open(dir.path().canonicalize().expect("exists"));
        let options = Options { sync, ..options() };
        match Wal::create(disk.clone(), IDENTITY, options.clone(), &[first()]) {
            Err(error @ CreateError::Config { .. }) => {
                skipped(&format!("no direct I/O in {}: {error}", dir.path().display()));
                continue;
            }
            created => created.expect("empty"),
        }
        let (mut wal, _) = Wal::open(disk.clone(), options).expect("just created");

        // Recovery opens the first segment, and a rotation the second.
        for rotations in [0, 1] {
            while wal.stats().rotations < rotations {
                grow(&mut wal, 1, 900);
            }
            let segment = disk.path().join(format!("{:016x}.seg", wal.active_segment().0));
            assert_eq!(flags_of_writers(&segment), [expected], "{sync:?} after {rotations} rotations");
        }
    }
}
