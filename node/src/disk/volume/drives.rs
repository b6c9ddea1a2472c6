//! The drives under a file system: the modes of their write caches, and the flushes that they have
//! completed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::{Hazard, Search, Volume, entries, is_remote, most_serious, name_of};

/// The lowest block devices under a file system. The layers above them count no flushes.
#[derive(Debug, Clone, Default)]
pub struct Drives {
    /// Each drive's directory in sysfs, and the mode of its cache if that is known.
    caches: BTreeMap<PathBuf, Option<CacheMode>>,
    pub(super) hazard: Option<Hazard>,
    /// The type of a remote file system that holds the file of a loop device.
    pub remote_backing: Option<String>,
}

/// The mode of the drives' write caches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheMode {
    /// The cache is volatile, so each sync needs a flush.
    WriteBack,
    /// A completed write is said to be durable, so the kernel sends no flushes.
    WriteThrough,
    /// Only some of the drives have a volatile cache.
    Mixed,
}

/// The requests that the drives have completed since their start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Completed {
    writes: u64,
    flushes: u64,
}

impl Drives {
    /// Finds the drives under block devices, which are given by their directories in sysfs.
    pub(super) fn under(devices: &[PathBuf], search: Search<'_>) -> Drives {
        let mut all = Drives::default();
        for device in devices {
            let found = Drives::under_one(device, search).unwrap_or_else(|| Drives::single(device, None));
            all.caches.extend(found.caches);
            all.hazard = most_serious(all.hazard, found.hazard);
            all.remote_backing = all.remote_backing.or(found.remote_backing);
        }
        all
    }

    /// `None` if the kernel does not show what is under `device`.
    fn under_one(device: &Path, search: Search<'_>) -> Option<Drives> {
        let search = search.deeper()?;
        let mut device = device.canonicalize().ok()?;
        if device.join("partition").exists() {
            device.pop();
        }

        let lower = lower_devices(&device, search.sysfs);
        let mut drives = if !lower.is_empty() {
            Drives::under(&lower, search)
        } else if let Some(file) = attribute(&device, "loop/backing_file") {
            Drives::loop_device(&device, Path::new(&file), search)?
        } else {
            Drives { hazard: memory_driver(&device).map(Hazard::Memory), ..Drives::single(&device, own_mode(&device)) }
        };

        // Each layer drops flushes if its own setting says that none are needed.
        let has_volatile_cache = drives.caches.values().any(|mode| *mode == Some(CacheMode::WriteBack));
        if has_volatile_cache && kernel_mode(&device) == Some(CacheMode::WriteThrough) {
            drives.hazard = most_serious(drives.hazard, Some(Hazard::IgnoredCache(name_of(&device).to_owned())));
        }
        Some(drives)
    }

    /// A loop device is a drive whose volatile cache is the page cache of its file. `None` if that
    /// file is deleted, or not visible to this process.
    fn loop_device(device: &Path, file: &Path, search: Search<'_>) -> Option<Drives> {
        let found = fs::metadata(file).ok()?;
        let mut drives = Drives::single(device, Some(CacheMode::WriteBack));

        if found.file_type().is_block_device() {
            drives.hazard = Drives::under_one(&search.device(found.rdev())?, search)?.hazard;
        } else {
            let backing = Volume::find(file, search);
            drives.hazard = backing.hazard;
            drives.remote_backing = Some(backing.storing_filesystem).filter(|filesystem| is_remote(filesystem));
        }
        Some(drives)
    }

    fn single(device: &Path, cache_mode: Option<CacheMode>) -> Drives {
        Drives { caches: BTreeMap::from([(device.to_owned(), cache_mode)]), ..Drives::default() }
    }

    /// The kernel's names of the drives, such as `sda`.
    #[must_use]
    pub fn names(&self) -> Vec<&str> {
        self.caches.keys().map(|drive| name_of(drive)).collect()
    }

    /// `None` unless the mode of every drive is known.
    #[must_use]
    pub fn cache_mode(&self) -> Option<CacheMode> {
        let modes: Vec<CacheMode> = self.caches.values().copied().collect::<Option<_>>()?;
        modes.into_iter().reduce(|one, other| if one == other { one } else { CacheMode::Mixed })
    }

    /// The sum over the drives with volatile caches. `None` if one does not count its flushes.
    #[must_use]
    pub fn completed(&self) -> Option<Completed> {
        let mut sum = Completed::default();
        for (drive, _) in self.caches.iter().filter(|(_, mode)| **mode == Some(CacheMode::WriteBack)) {
            // Without request queues, a driver's count of flushes stays 0.
            if !drive.join("mq").is_dir() {
                return None;
            }

            let stat = attribute(drive, "stat")?;
            let field = |at| stat.split_whitespace().nth(at)?.parse::<u64>().ok();
            sum.writes += field(WRITES_FIELD)?;
            sum.flushes += field(FLUSHES_FIELD)?;
        }
        Some(sum)
    }

    /// The largest logical block size of the drives, in bytes.
    #[must_use]
    pub fn block_bytes(&self) -> Option<usize> {
        self.caches.keys().filter_map(|drive| attribute(drive, "queue/logical_block_size")?.parse().ok()).max()
    }
}

impl Completed {
    /// `None` if no write was counted either, as with statistics turned off.
    #[must_use]
    pub fn flushes_since(self, before: Completed) -> Option<u64> {
        self.flushes.checked_sub(before.flushes).filter(|_| self.writes > before.writes)
    }
}

/// The devices to which `device` passes its requests.
fn lower_devices(device: &Path, sysfs: &Path) -> Vec<PathBuf> {
    let mut lower = [entries(&device.join("slaves")), entries(&device.join("multipath"))].concat();

    // Older kernels have no links to the paths of the namespace `nvme0n1`. They are `nvme0c*n1`.
    if lower.is_empty()
        && let Some((subsystem, namespace)) = name_of(device).strip_prefix("nvme").and_then(|rest| rest.split_once('n'))
    {
        let prefix = format!("nvme{subsystem}c");
        let suffix = format!("n{namespace}");
        lower = entries(&sysfs.join("block"));
        lower.retain(|path| name_of(path).starts_with(&prefix) && name_of(path).ends_with(&suffix));
    }
    lower
}

/// The name of the driver, if it keeps the device's data in volatile memory.
fn memory_driver(device: &Path) -> Option<&'static str> {
    match name_of(device).trim_end_matches(|digit: char| digit.is_ascii_digit()) {
        "zram" => Some("zram"),
        "ram" => Some("brd"),
        "nullb" => Some("null_blk"),
        _ => None,
    }
}

/// The mode by which the kernel decides whether to send flushes. Root can overwrite it.
fn kernel_mode(device: &Path) -> Option<CacheMode> {
    match attribute(device, "queue/write_cache")?.as_str() {
        "write back" => Some(CacheMode::WriteBack),
        "write through" => Some(CacheMode::WriteThrough),
        _ => None,
    }
}

/// The mode of a drive's cache. It is volatile if either the kernel or the drive says so.
fn own_mode(drive: &Path) -> Option<CacheMode> {
    // virtio has `cache_type` in the device's directory, and SCSI in that of its disk.
    let mut places = std::iter::once(drive.to_owned()).chain(entries(&drive.join("device/scsi_disk")));
    let is_volatile = match places.find_map(|place| attribute(&place, "cache_type")) {
        Some(cache_type) => cache_type.starts_with("write back"),
        // Other drivers, such as NVMe's, offer forced writes only if the cache is volatile.
        None => attribute(drive, "queue/fua").is_some_and(|fua| fua == "1"),
    };
    if is_volatile { Some(CacheMode::WriteBack) } else { kernel_mode(drive) }
}

fn attribute(dir: &Path, name: &str) -> Option<String> {
    Some(fs::read_to_string(dir.join(name)).ok()?.trim_end_matches('\n').to_owned())
}

/// Indexes of the counters of completed writes and flushes in `/sys/block/DRIVE/stat`. Linux counts
/// flushes from version 5.5 on.
const WRITES_FIELD: usize = 4;
const FLUSHES_FIELD: usize = 15;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::super::LAYERS_MAX;
    use super::*;

    /// An imitation of `/sys`.
    struct Sysfs(tempfile::TempDir);

    impl Sysfs {
        fn new() -> Sysfs {
            Sysfs(tempfile::tempdir().expect("a directory"))
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join("block").join(name)
        }

        /// The path of `name`, whose parent then exists.
        fn prepare(&self, name: &str) -> PathBuf {
            let path = self.path(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            path
        }

        fn set(&self, name: &str, value: &str) {
            fs::write(self.prepare(name), format!("{value}\n")).expect("written");
        }

        /// Adds a device that counts nothing, and passes its requests to `lower`.
        fn add_layer(&self, name: &str, cache: &str, lower: &[&str]) {
            self.set(&format!("{name}/queue/write_cache"), cache);
            for (number, device) in lower.iter().enumerate() {
                symlink(self.path(device), self.prepare(&format!("{name}/slaves/{number}"))).expect("linked");
            }
        }

        fn add_drive(&self, name: &str, cache: &str, flushes: u64) {
            self.add_layer(name, cache, &[]);
            self.set(&format!("{name}/mq/0"), "");
            self.set(&format!("{name}/part1/partition"), "1");
            self.set(&format!("{name}/stat"), &format!(" 1 1 1 1 70 1 1 1 1 1 1 1 1 1 1 {flushes} 1"));
        }

        fn under(&self, name: &str) -> Drives {
            Drives::under(&[self.path(name)], Search { sysfs: self.0.path(), layers_left: LAYERS_MAX })
        }
    }

    #[test]
    fn stacked_devices_have_the_flushes_and_the_modes_of_their_drives() {
        let sysfs = Sysfs::new();
        sysfs.add_drive("sda", "write back", 3);
        sysfs.add_drive("sdb", "write back", 4);
        sysfs.add_layer("md0", "write back", &["sda/part1", "sdb/part1"]);
        sysfs.add_layer("dm-0", "write back", &["md0", "sda"]);
        let drives = sysfs.under("dm-0");
        assert_eq!((drives.names(), drives.cache_mode()), (vec!["sda", "sdb"], Some(CacheMode::WriteBack)));
        assert_eq!((drives.completed(), drives.hazard), (Some(Completed { writes: 140, flushes: 7 }), None));

        sysfs.set("sdb/queue/write_cache", "write through");
        assert_eq!(sysfs.under("dm-0").cache_mode(), Some(CacheMode::Mixed));
        assert_eq!(sysfs.under("dm-0").completed(), Some(Completed { writes: 70, flushes: 3 }));

        fs::remove_dir_all(sysfs.path("sda/mq")).expect("removed");
        assert_eq!(sysfs.under("dm-0").completed(), None);
    }

    #[test]
    fn a_layer_that_cannot_be_followed_leaves_the_mode_unknown() {
        let sysfs = Sysfs::new();
        sysfs.add_drive("sda", "write through", 0);
        sysfs.add_layer("md0", "write through", &["sda", "missing"]);
        sysfs.add_layer("cycle", "write back", &["cycle"]);
        sysfs.add_drive("loop0", "write back", 9);
        sysfs.set("loop0/loop/backing_file", "/missing/image (deleted)");

        for device in ["md0", "cycle", "loop0"] {
            assert_eq!(sysfs.under(device).cache_mode(), None, "{device}");
        }
    }

    #[test]
    fn the_paths_of_an_nvme_namespace_count_its_flushes() {
        let sysfs = Sysfs::new();
        sysfs.add_layer("nvme1n1", "write back", &[]);
        for drive in ["nvme1c1n1", "nvme1c2n1", "nvme1c1n11", "nvme11c3n1"] {
            sysfs.add_drive(drive, "write back", 1);
        }
        assert_eq!(sysfs.under("nvme1n1").names(), ["nvme1c1n1", "nvme1c2n1"]);
        assert_eq!(sysfs.under("nvme1c1n1").names(), ["nvme1c1n1"]);

        symlink(sysfs.path("nvme1c2n1"), sysfs.prepare("nvme1n1/multipath/nvme1c2n1")).expect("linked");
        assert_eq!(sysfs.under("nvme1n1").names(), ["nvme1c2n1"]);
    }

    #[test]
    fn a_drive_is_believed_rather_than_the_kernels_setting() {
        for (name, volatile, durable) in [
            ("cache_type", "write back", "write through"),
            ("device/scsi_disk/0:0:0:0/cache_type", "write back, no read (daft)", "none"),
            ("queue/fua", "1", "0"),
        ] {
            let sysfs = Sysfs::new();
            sysfs.add_drive("sda", "write through", 0);

            sysfs.set(&format!("sda/{name}"), volatile);
            assert_eq!(sysfs.under("sda/part1").hazard, Some(Hazard::IgnoredCache("sda".to_owned())), "{name}");
            sysfs.set(&format!("sda/{name}"), durable);
            assert_eq!(sysfs.under("sda/part1").hazard, None, "{name}");
        }
    }

    #[test]
    fn a_layer_above_a_volatile_cache_can_drop_its_flushes() {
        let sysfs = Sysfs::new();
        sysfs.add_drive("sda", "write back", 0);
        sysfs.add_layer("dm-0", "write through", &["sda"]);
        assert_eq!(sysfs.under("dm-0").hazard, Some(Hazard::IgnoredCache("dm-0".to_owned())));
    }

    #[test]
    fn a_disk_in_memory_is_found_under_other_devices() {
        for (name, driver) in [("zram0", Some("zram")), ("ram12", Some("brd")), ("pmem0", None)] {
            let sysfs = Sysfs::new();
            sysfs.add_layer(name, "write through", &[]);
            sysfs.add_layer("dm-0", "write through", &[name]);
            assert_eq!(sysfs.under("dm-0").hazard, driver.map(Hazard::Memory), "{name}");
        }
    }

    #[test]
    fn a_drive_that_counts_no_writes_says_nothing_about_flushes() {
        let before = Completed { writes: 5, flushes: 2 };
        assert_eq!(before.flushes_since(before), None);
        assert_eq!(Completed { writes: 6, ..before }.flushes_since(before), Some(0));
    }
}
