//! A journal whose files have holes, as after `cp --sparse=always`.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use graven_test_support::skipped;
use graven_wal::{Disk, DiskFile, Journal, Options, RealDisk, Wal, WriteMode};

use crate::common::dir_on_disk;

const BLOCK_BYTES: usize = 4096;

fn options() -> Options {
    Options { segment_bytes: 256 << 10, ..Options::default() }
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).expect("lists").map(|entry| entry.expect("lists").path()).collect()
}

fn has_holes(file: &Path) -> bool {
    let metadata = fs::metadata(file).expect("exists");
    metadata.blocks() * 512 < metadata.len()
}

fn files_with_holes(dir: &Path) -> Vec<PathBuf> {
    files_in(dir).into_iter().filter(|file| has_holes(file)).collect()
}

/// Writes each file again, without its blocks of zeros. Returns false, and reports a skip, on a
/// file system that cannot preallocate.
fn make_sparse(dir: &Path) -> bool {
    let probe = RealDisk::open(dir).create("probe", WriteMode::Buffered).expect("creates");
    probe.allocate(1 << 20).expect("free space");
    if has_holes(&dir.join("probe")) {
        skipped(&format!("the file system of {} does not preallocate", dir.display()));
        return false;
    }
    fs::remove_file(dir.join("probe")).expect("exists");

    for path in files_in(dir) {
        let bytes = fs::read(&path).expect("reads");
        let copy = File::create(&path).expect("truncates");
        copy.set_len(bytes.len() as u64).expect("extends");
        for (number, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
            if block.iter().any(|byte| *byte != 0) {
                copy.write_all_at(block, (number * BLOCK_BYTES) as u64).expect("writes");
            }
        }
    }
    assert!(!files_with_holes(dir).is_empty());
    true
}

#[test]
fn a_sparse_copy_of_a_journal_gets_its_space_when_it_is_opened() {
    let dir = dir_on_disk();
    let journal = Journal::open(&dir, options()).expect("opens");
    journal.append(b"kept").expect("appends");
    journal.close().expect("closes");
    drop(journal);
    if !make_sparse(dir.path()) {
        return;
    }

    let journal = Journal::open(&dir, options()).expect("opens");

    assert_eq!(files_with_holes(dir.path()), Vec::<PathBuf>::new());
    assert_eq!(journal.get(0).expect("reads"), &b"kept"[..]);
}

#[test]
fn a_sparse_segment_gets_its_space_before_it_becomes_a_spare() {
    let dir = dir_on_disk();
    let mut wal = Wal::open_or_create(&dir, options()).expect("opens");
    for _ in 0..2 {
        wal.append_bytes(&[0; 150_000]).expect("appends");
    }
    wal.close().expect("closes");
    if !make_sparse(dir.path()) {
        return;
    }
    let mut wal = Wal::open_or_create(&dir, options()).expect("opens");

    wal.release_before(2).expect("releases");

    assert_eq!(wal.stats().recycled, 1);
    assert_eq!(files_with_holes(dir.path()), Vec::<PathBuf>::new());
}
