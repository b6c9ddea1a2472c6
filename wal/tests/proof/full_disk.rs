//! A full disk: a small real file system in a mount namespace of its own, or a simulated one.

use std::path::{Path, PathBuf};
use std::process::Command;

use graven_frame::{Frame, Kind};
use graven_test_support::skipped;
use graven_wal::sim::SimDisk;
use graven_wal::{AppendError, HardState, Options, PrepareState, RealDisk, Wal, inspect};

use crate::common::{IDENTITY, control, first, read_all, records};

/// The directory of the small file system, for the child process.
const INSIDE: &str = "GRAVEN_SMALL_FILE_SYSTEM";
/// Space for some segments, and for the area of cut bytes.
const FILE_SYSTEM_BYTES: u64 = 2 << 20;

fn options() -> Options {
    Options { segment_bytes: 64 << 10, ..Options::default() }
}

#[test]
fn full_file_system_refuses_records_and_keeps_going() {
    if let Some(dir) = std::env::var_os(INSIDE) {
        return fill(&PathBuf::from(dir));
    }
    let dir = tempfile::tempdir().expect("temporary directory");
    let user = if rustix::process::geteuid().is_root() { "-m" } else { "-rm" };
    let mount = format!("mount -t tmpfs -o size={FILE_SYSTEM_BYTES} tmpfs \"$1\" || exit 77; shift; exec \"$@\"");
    let output = Command::new("unshare")
        .args([user, "sh", "-c", &mount, "sh"])
        .arg(dir.path())
        .arg(std::env::current_exe().expect("path of this test"))
        .args(["--exact", "full_disk::full_file_system_refuses_records_and_keeps_going", "--nocapture"])
        .env(INSIDE, dir.path())
        .output();
    match output {
        Err(error) => skipped(&format!("no unshare: {error}")),
        Ok(output) => {
            let said =
                format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            // A signal, such as SIGBUS from a write through a memory map, would leave no exit code.
            match output.status.code() {
                Some(0) => print!("{said}"),
                Some(77 | 1) if !said.contains("panicked") => skipped(said.trim()),
                code => panic!("exit {code:?}: {said}"),
            }
        }
    }
}

/// The power fails after each disk call in turn. The log must open, with or without the entry.
#[test]
fn an_entry_larger_than_a_segment_gets_the_space_of_spare_segments() {
    let options = Options { prepared_segments: 8, ..options() };
    for calls in 0.. {
        let disk = SimDisk::new(calls);
        Wal::create(disk.clone(), IDENTITY, options.clone(), &[first()]).expect("new");
        let (mut wal, _) = Wal::open(disk.clone(), options.clone()).expect("opens");
        while wal.prepare(64 << 10).expect("no fault") == PrepareState::More {}
        disk.full(Some(disk.used_bytes()));
        let large = records(&wal.tail(), wal.tail().term, 300 << 10);
        disk.power_off_after(calls);
        let written = wal.append(std::slice::from_ref(&large)).and_then(|()| wal.sync());
        assert!(!matches!(written, Err(AppendError::DiskFull { .. })), "after {calls} calls");
        assert!(written.is_err() || wal.has_reserve());
        let (_, recovered) = Wal::open(disk.crash(calls), options.clone()).expect("opens again");
        if written.is_ok() {
            return assert_eq!(recovered.last_index, large.header().index);
        }
    }
}

/// Appends records of 1 KiB until the log reports a full disk.
fn fill_up(wal: &mut Wal<RealDisk>, kept: &mut Vec<Frame>) {
    for _ in 0..10_000 {
        let frame = records(&wal.tail(), wal.tail().term, 1000);
        match wal.append(std::slice::from_ref(&frame)) {
            Ok(()) => {
                wal.sync().expect("full disk fails no sync");
                kept.push(frame);
            }
            Err(AppendError::DiskFull { .. }) => return,
            Err(error) => panic!("after {} entries: {error}", kept.len()),
        }
        let _ = wal.prepare(16 << 10).expect("full disk closes no log");
    }
    panic!("never full");
}

/// Prepares segments until all are ready or the disk is full.
fn prepare(wal: &mut Wal<RealDisk>) -> PrepareState {
    loop {
        match wal.prepare(64 << 10).expect("full disk closes no log") {
            PrepareState::More => {}
            state => return state,
        }
    }
}

/// Hard states and control entries are written into the reserve.
fn vote_and_trim(wal: &mut Wal<RealDisk>, kept: &mut Vec<Frame>) {
    for _ in 0..4 {
        let term = wal.hard_state().term + 1;
        wal.set_hard_state(HardState { term, vote: Some(1) }).expect("from the reserve");
        let trim = control(&wal.tail(), wal.tail().term, Kind::Trim, b"");
        wal.append(std::slice::from_ref(&trim)).expect("from the reserve");
        wal.sync().expect("full disk fails no sync");
        kept.push(trim);
    }
}

fn fill(dir: &Path) {
    let disk = RealDisk::open(dir);
    Wal::create(disk.clone(), IDENTITY, options(), &[first()]).expect("empty");
    let (mut wal, _) = Wal::open(disk.clone(), options()).expect("just created");
    let mut kept = vec![first()];
    fill_up(&mut wal, &mut kept);
    assert!(wal.disk_full(), "the log reports a full disk");
    assert_eq!(read_all(&wal.reader()), kept, "every page of every map can be read");
    vote_and_trim(&mut wal, &mut kept);
    let filled = kept.len();

    // Opens the log again on the full file system.
    wal.close().expect("full disk fails no sync");
    let (mut wal, recovered) = Wal::open(disk.clone(), options()).expect("log opens on a full disk");
    assert_eq!(recovered.last_index, kept.len() as u64);
    vote_and_trim(&mut wal, &mut kept);

    // Trims free space.
    let last = wal.last_index();
    let first_held = wal.release_before(last).expect("healthy disk");
    assert!(first_held > 1);
    assert_eq!(prepare(&mut wal), PrepareState::Ready);
    assert!(!wal.disk_full(), "the log reports free space again");
    fill_up(&mut wal, &mut kept);
    assert!(kept.len() > filled + 100, "{} entries went in after the trim", kept.len() - filled);

    // Another file takes the remaining space, and is removed again.
    let last = wal.last_index();
    wal.release_before(last).expect("healthy disk");
    let ballast = dir.join("ballast");
    let mut taken = 0;
    let file = std::fs::File::create(&ballast).expect("a free inode");
    while std::os::unix::fs::FileExt::write_all_at(&file, &[7; 4096], taken).is_ok() {
        taken += 4096;
    }
    let before = kept.len();
    fill_up(&mut wal, &mut kept);
    assert!(wal.disk_full());
    vote_and_trim(&mut wal, &mut kept);
    std::fs::remove_file(&ballast).expect("file exists");
    drop(file);
    assert_eq!(prepare(&mut wal), PrepareState::Ready);
    let frame = records(&wal.tail(), wal.tail().term, 1000);
    wal.append(std::slice::from_ref(&frame)).expect("space was freed");
    kept.push(frame);
    let held = read_all(&wal.reader());
    assert!(kept.ends_with(&held), "the log holds the appended entries");
    wal.close().expect("healthy disk");
    let found = inspect::verify(&disk).expect("closed");
    assert!(found.damage.is_empty() && found.torn_bytes == 0, "{found:?}");
    println!("{filled} entries filled the file system, {before} until it was filled again, {} in all", kept.len());
}
