//! A node and the benchmarks open their files with the flags that each sync method's name says, as
//! the kernel reports them.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Stdio;

use graven_test_support::{is_on_btrfs, skipped};
use rustix::fs::OFlags;
use rustix::process::Signal;

use crate::bench_cut::{Writer, dir_on_disk};
use crate::common::{Dev, PATIENCE, graven, signal, wait_for, wait_for_exit};

/// The flag `O_DSYNC` of Linux. rustix's `OFlags::DSYNC` is really `O_SYNC`, which adds a bit.
const O_DSYNC: u32 = 0o10_000;
const O_DIRECT: u32 = OFlags::DIRECT.bits();

/// The sync flags of a process's writable descriptors, for files whose path contains `part`.
fn sync_flags(pid: u32, part: &str) -> BTreeSet<u32> {
    let process = Path::new("/proc").join(pid.to_string());
    let flags_of = |descriptor: fs::DirEntry| {
        let is_wanted = || fs::read_link(descriptor.path()).is_ok_and(|file| file.to_string_lossy().contains(part));
        let was_wanted = is_wanted();
        let info = fs::read_to_string(process.join("fdinfo").join(descriptor.file_name())).ok()?;
        let octal = info.lines().find_map(|line| line.strip_prefix("flags:"))?;
        let flags = u32::from_str_radix(octal.trim(), 8).ok()?;

        // The process may have reused the descriptor meanwhile.
        let counts = was_wanted && is_wanted() && flags & OFlags::RDWR.bits() != 0;
        counts.then_some(flags & (OFlags::SYNC.bits() | O_DIRECT))
    };
    fs::read_dir(process.join("fd")).expect("the process runs").flatten().filter_map(flags_of).collect()
}

/// Waits until such a file is open with any sync flag, and returns those flags. A file is prepared
/// without them.
fn await_flags(pid: u32, part: &str) -> Vec<u32> {
    wait_for(part, || {
        let flags = Vec::from_iter(sync_flags(pid, part).into_iter().filter(|flags| *flags != 0));
        (!flags.is_empty()).then_some(flags)
    })
}

#[test]
fn a_node_with_dsync_opens_its_segments_with_o_dsync() {
    let dev = Dev::start(1, &["wal.sync=dsync", "wal.segment_bytes=1M"]);
    let pid = dev.node_pid("n1").expect("runs").unsigned_abs();
    assert_eq!(await_flags(pid, ".seg"), [O_DSYNC]);
}

#[test]
fn bench_cut_opens_its_segments_as_its_option_says() {
    for (sync, expected) in [("dsync", O_DSYNC), ("direct", O_DIRECT)] {
        let dir = dir_on_disk();
        if expected == O_DIRECT && is_on_btrfs(dir.path()) {
            skipped("the log does not use O_DIRECT on btrfs");
            continue;
        }

        let writer = Writer::start(dir.path(), sync, 1);
        let flags = await_flags(writer.child.id(), ".seg");
        writer.kill();
        assert_eq!(flags, [expected], "{sync}");
    }
}

#[test]
fn bench_fsync_opens_its_files_as_their_methods_say() {
    let dir = dir_on_disk();
    if is_on_btrfs(dir.path()) {
        skipped("the log does not use O_DIRECT on btrfs");
        return;
    }

    let mut command = graven();
    command.args(["bench", "fsync", "--size", "4M", "--seconds", "0.1", "--dir"]).arg(dir.path());
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("starts");

    let found = ["/log-direct+dsync/", "/log-dsync/", "/raw-direct+dsync/", "/raw-dsync/"]
        .map(|part| await_flags(child.id(), part));
    let of_default = ["/log-pwrite+fdatasync/", "/raw-pwrite+fdatasync/"].map(|part| sync_flags(child.id(), part));
    signal(i32::try_from(child.id()).expect("a process id"), Signal::INT);
    wait_for_exit(&mut child, PATIENCE);

    assert_eq!(found, [[O_DIRECT], [O_DSYNC], [O_DIRECT | O_DSYNC], [O_DSYNC]]);
    assert_eq!(of_default, [BTreeSet::from([0]), BTreeSet::from([0])]);
}
