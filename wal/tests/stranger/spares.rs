//! A log with many spare segments, as a node with small segments has.

use std::path::Path;

use graven_wal::{Options, PrepareState, RealDisk, Wal};

use crate::common::{Random, options};
use crate::for_seeds;

/// The locks, the active segment, the mapped segments, and four spare ones.
const OPEN_FILES_MAX: usize = 20;

#[test]
fn open_files_do_not_grow_with_the_spare_segments() {
    for_seeds(12, |seed| {
        let mut random = Random(seed);
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path().canonicalize().expect("exists");
        let spares = 30 + random.below(100);
        let options = Options { prepared_segments: spares as usize, recycled_segments: usize::MAX, ..options() };
        let mut payloads = Vec::new();

        for _ in 0..3 {
            let mut wal = Wal::open_or_create(&dir, options.clone()).expect("opens");
            for (index, payload) in &payloads {
                assert!(wal.reader().bytes(*index).expect("reads") == *payload, "entry {index} differs");
            }

            for _ in 0..60 {
                match random.below(10) {
                    0 => prepare(&mut wal, &mut random),
                    1 => {
                        wal.release_before(wal.last_index()).expect("releases");
                        payloads.clear();
                    }
                    2 => {
                        // The file may not have been created yet.
                        let spare = graven_wal::SegmentId(wal.active_segment().0 + 1 + random.below(8));
                        let _ = std::fs::remove_file(dir.join(format!("{spare}.seg")));
                    }
                    _ => {
                        let payload: Vec<u8> = random.payload();
                        payloads.push((wal.append_bytes(&payload).expect("appends"), payload));
                    }
                }

                let open = open_files(&dir);
                assert!((1..=OPEN_FILES_MAX).contains(&open), "{open} open files for {spares} spare segments");
            }

            wal.check_in_place().expect("replaces the deleted files");
            wal.close().expect("closes");
        }
    });
}

/// Prepares spare segments, and often stops in the middle of one.
fn prepare(wal: &mut Wal<RealDisk>, random: &mut Random) {
    for _ in 0..random.below(150) {
        if wal.prepare(random.pick(&[4096, u64::MAX])).expect("prepares") == PrepareState::Ready {
            break;
        }
    }
}

fn open_files(dir: &Path) -> usize {
    let descriptors = std::fs::read_dir("/proc/self/fd").expect("the process's descriptors");
    descriptors.flatten().filter(|entry| entry.path().read_link().is_ok_and(|path| path.starts_with(dir))).count()
}
