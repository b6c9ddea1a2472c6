//! What Linux reports about the drives under a file system: the modes of their write caches, and
//! the flushes that they have completed.

use std::fs;
use std::path::{Path, PathBuf};

/// More layers than partitions, RAID, encryption and LVM make together.
const LAYERS_MAX: u32 = 8;
/// Indexes of the counters of completed writes and flushes in `/sys/block/DRIVE/stat`. Linux counts
/// flushes from version 5.5 on.
const WRITES_FIELD: usize = 4;
const FLUSHES_FIELD: usize = 15;

/// The lowest block devices under a file system. Partitions, LVM and RAID count no flushes.
#[derive(Debug, Default)]
pub(super) struct Drives(Vec<PathBuf>);

/// The mode of a write cache, as its drive reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheMode {
    /// The cache is volatile, so each sync needs a flush.
    WriteBack,
    /// A completed write is said to be durable, so the kernel sends no flushes.
    WriteThrough,
}

/// The requests that the drives have completed since their start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Completed {
    writes: u64,
    flushes: u64,
}

impl Drives {
    /// Finds the drives under a block device, given by its directory in sysfs.
    pub(super) fn under(device: &Path) -> Drives {
        let mut drives = Vec::new();
        collect(device, LAYERS_MAX, &mut drives);
        drives.sort();
        drives.dedup();
        Drives(drives)
    }

    /// `None` unless all drives report the same mode.
    pub(super) fn cache_mode(&self) -> Option<CacheMode> {
        let mut modes =
            self.0.iter().map(|drive| match fs::read_to_string(drive.join("queue/write_cache")).ok()?.trim() {
                "write back" => Some(CacheMode::WriteBack),
                "write through" => Some(CacheMode::WriteThrough),
                _ => None,
            });
        let first = modes.next()??;
        modes.all(|mode| mode == Some(first)).then_some(first)
    }

    /// `None` if a drive does not count its flushes.
    pub(super) fn completed(&self) -> Option<Completed> {
        let mut sum = Completed::default();
        for drive in &self.0 {
            // Without request queues, a driver's count of flushes stays 0.
            if !drive.join("mq").is_dir() {
                return None;
            }

            let stat = fs::read_to_string(drive.join("stat")).ok()?;
            let field = |at| stat.split_whitespace().nth(at)?.parse::<u64>().ok();
            sum.writes += field(WRITES_FIELD)?;
            sum.flushes += field(FLUSHES_FIELD)?;
        }
        Some(sum)
    }
}

impl Completed {
    /// `None` if no write was counted either, as with statistics turned off.
    pub(super) fn flushes_since(self, before: Completed) -> Option<u64> {
        self.flushes.checked_sub(before.flushes).filter(|_| self.writes > before.writes)
    }
}

fn collect(device: &Path, layers_left: u32, drives: &mut Vec<PathBuf>) {
    let Ok(mut device) = device.canonicalize() else { return };
    if device.join("partition").exists() {
        device.pop();
    }

    let lower = Vec::from_iter(fs::read_dir(device.join("slaves")).into_iter().flatten().flatten());
    if lower.is_empty() || layers_left == 0 {
        drives.push(device);
    } else {
        for entry in lower {
            collect(&entry.path(), layers_left - 1, drives);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn add_drive(sysfs: &Path, name: &str, cache: &str, flushes: u64) {
        let drive = sysfs.join(name);
        for dir in [drive.join("mq"), drive.join("queue"), drive.join("part1"), sysfs.join("raid/slaves")] {
            fs::create_dir_all(dir).expect("created");
        }
        fs::write(drive.join("part1/partition"), "1\n").expect("written");
        fs::write(drive.join("queue/write_cache"), format!("{cache}\n")).expect("written");
        fs::write(drive.join("stat"), format!(" 1 1 1 1 70 1 1 1 1 1 1 1 1 1 1 {flushes} 1\n")).expect("written");
        symlink(drive.join("part1"), sysfs.join("raid/slaves").join(name)).expect("linked");
    }

    #[test]
    fn a_raid_of_partitions_has_the_flushes_and_the_common_mode_of_its_drives() {
        let sysfs = tempfile::tempdir().expect("a directory");
        let raid = || Drives::under(&sysfs.path().join("raid"));
        assert_eq!(raid().cache_mode(), None);

        add_drive(sysfs.path(), "sda", "write back", 3);
        add_drive(sysfs.path(), "sdb", "write back", 4);
        assert_eq!(raid().cache_mode(), Some(CacheMode::WriteBack));
        assert_eq!(raid().completed(), Some(Completed { writes: 140, flushes: 7 }));

        add_drive(sysfs.path(), "sdc", "write through", 0);
        assert_eq!(raid().cache_mode(), None);
        fs::remove_dir(sysfs.path().join("sdc/mq")).expect("removed");
        assert_eq!(raid().completed(), None);
    }

    #[test]
    fn a_drive_that_counts_no_writes_says_nothing_about_flushes() {
        let before = Completed { writes: 5, flushes: 2 };
        assert_eq!(before.flushes_since(before), None);
        assert_eq!(Completed { writes: 6, ..before }.flushes_since(before), Some(0));
    }
}
