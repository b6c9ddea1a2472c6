//! The file system, device, mount options and write cache of a directory.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The file system and device that hold a directory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) filesystem: String,
    pub(super) device: String,
    pub(super) mount_options: String,
    pub(super) write_cache: String,
    /// The directory of the block device in sysfs, if the file system has one.
    pub(super) block_device: Option<PathBuf>,
}

const UNKNOWN: &str = "unknown";
/// Has a link `MAJOR:MINOR` for each block device.
const SYSFS_BLOCK: &str = "/sys/dev/block";

impl Place {
    /// Looks up the mount of `dir` in `/proc`. `dir` must exist. Fields that cannot be determined
    /// are `unknown`.
    pub(super) fn of(dir: &Path) -> Place {
        let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
        let Some(mount) = Mount::of(&dir) else {
            let [filesystem, device, mount_options, write_cache] = [UNKNOWN; 4].map(str::to_owned);
            return Place { filesystem, device, mount_options, write_cache, block_device: None };
        };

        let block_device = mount.block_device();
        let write_cache = block_device.as_deref().and_then(|device| queue_setting(device, "write_cache"));
        Place {
            filesystem: mount.filesystem,
            device: mount.device,
            mount_options: mount.options,
            write_cache: write_cache.unwrap_or_else(|| UNKNOWN.to_owned()),
            block_device,
        }
    }

    #[cfg(test)]
    pub(super) fn mounted(filesystem: &str, options: &str) -> Place {
        Place { filesystem: filesystem.to_owned(), mount_options: options.to_owned(), ..Place::default() }
    }

    pub(super) fn is_memory(&self) -> bool {
        matches!(self.filesystem.as_str(), "tmpfs" | "ramfs")
    }

    pub(super) fn is_remote(&self) -> bool {
        let name = self.filesystem.as_str();
        ["nfs", "nfs4", "cifs", "smb3", "9p", "virtiofs"].contains(&name) || name.starts_with("fuse")
    }

    /// Warnings for file systems on which a sync may not reach a local disk, such as tmpfs or NFS.
    pub(super) fn warnings(&self) -> Vec<String> {
        match self.filesystem.as_str() {
            _ if self.is_memory() => vec![format!(
                "this directory is in memory ({}): a power failure loses all of it, and a sync does nothing; name a directory on a disk with --dir",
                self.filesystem
            )],
            "overlay" => vec![
                "this directory is on an overlay file system: the figures include this layer; a data directory belongs on its own volume".to_owned(),
            ],
            name if self.is_remote() => {
                vec![format!("this directory is on {name}: whether a sync reaches a disk is up to the server")]
            }
            _ => Vec::new(),
        }
    }
}

impl std::fmt::Display for Place {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} on {} ({}), write cache: {}", self.filesystem, self.device, self.mount_options, self.write_cache)
    }
}

/// Returns a warning if the load average exceeds the number of cores. On such a busy machine, the
/// benchmark would wait for a CPU after each sync.
pub(super) fn busy() -> Option<String> {
    let load = fs::read_to_string("/proc/loadavg").ok()?;
    let load: f64 = load.split(' ').next()?.parse().ok()?;
    let cores = std::thread::available_parallelism().ok()?.get();
    (load > cores as f64)
        .then(|| format!("this machine is busy (load {load} on {cores} cores): other processes slow the disk down"))
}

/// The mount point of the file system that holds `dir`, which must exist and contain no links.
pub(super) fn mount_point(dir: &Path) -> PathBuf {
    if let Some(mount) = Mount::of(dir) {
        return mount.point;
    }

    // Without `/proc`, the highest directory on the same device.
    let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
    dir.ancestors().take_while(|ancestor| device(ancestor) == device(dir)).last().unwrap_or(dir).to_owned()
}

/// Whether `/proc` shows two paths without links on the same file system.
pub(super) fn share_file_system(one: &Path, other: &Path) -> bool {
    Mount::of(one).zip(Mount::of(other)).is_some_and(|(one, other)| one.number == other.number)
}

/// A parsed line of `/proc/self/mountinfo`.
#[derive(Debug, PartialEq, Eq)]
struct Mount {
    number: String,
    filesystem: String,
    device: String,
    options: String,
    point: PathBuf,
}

impl Mount {
    fn of(path: &Path) -> Option<Mount> {
        let mounts = fs::read("/proc/self/mountinfo").ok()?;
        mount_of(&String::from_utf8_lossy(&mounts), path)
    }

    /// btrfs has a device number of its own, so the device that was mounted is tried too.
    fn block_device(&self) -> Option<PathBuf> {
        let source = fs::metadata(&self.device).ok().filter(|source| source.file_type().is_block_device());
        let mut candidates =
            [Path::new(SYSFS_BLOCK).join(&self.number)].into_iter().chain(source.map(|source| in_sysfs(source.rdev())));
        candidates.find(|device| device.exists())
    }
}

/// Finds the mount that holds `dir`: the one with the longest mount point that is a prefix of
/// `dir`. If several mounts have the same mount point, the last one is chosen, because it hides the
/// others.
fn mount_of(mounts: &str, dir: &Path) -> Option<Mount> {
    let mut best: Option<(usize, Mount)> = None;
    for line in mounts.lines() {
        let Some((left, right)) = line.split_once(" - ") else { continue };
        let left: Vec<&str> = left.split(' ').collect();
        let right: Vec<&str> = right.split(' ').collect();
        let &[_, _, number, _, point, own, ..] = left.as_slice() else { continue };
        let &[filesystem, device, ..] = right.as_slice() else { continue };

        let point = PathBuf::from(unescape(point));
        let depth = point.components().count();
        if !dir.starts_with(&point) || best.as_ref().is_some_and(|(known, _)| *known > depth) {
            continue;
        }

        let mut options: Vec<&str> = own.split(',').collect();
        for option in right.get(2).unwrap_or(&"").split(',').filter(|option| !option.is_empty()) {
            if !options.contains(&option) {
                options.push(option);
            }
        }
        let mount = Mount {
            number: number.to_owned(),
            filesystem: filesystem.to_owned(),
            device: unescape(device),
            options: options.join(","),
            point,
        };
        best = Some((depth, mount));
    }
    best.map(|(_, mount)| mount)
}

/// Decodes the octal escapes for blanks and backslashes in mountinfo.
fn unescape(text: &str) -> String {
    let mut parts = text.split('\\');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        match part.get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                plain.push(char::from(byte));
                plain.push_str(&part[3..]);
            }
            None => {
                plain.push('\\');
                plain.push_str(part);
            }
        }
    }
    plain
}

fn in_sysfs(device_number: u64) -> PathBuf {
    let number = device_number as rustix::fs::Dev;
    Path::new(SYSFS_BLOCK).join(format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number)))
}

/// Reads `queue/SETTING` of a block device in sysfs. For a partition, the setting of the whole disk
/// is read.
fn queue_setting(device: &Path, setting: &str) -> Option<String> {
    let device = device.canonicalize().ok()?;
    [device.as_path(), device.parent()?]
        .iter()
        .find_map(|at| fs::read_to_string(at.join("queue").join(setting)).ok())
        .map(|text| text.trim().to_owned())
}

/// The alignment in bytes that is required for `O_DIRECT` writes to `file`.
#[cfg(target_os = "linux")]
pub(super) fn direct_unit(file: &fs::File) -> usize {
    use rustix::fs::{AtFlags, StatxFlags, statx};
    if let Ok(found) = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN) {
        let told = StatxFlags::from_bits_retain(found.stx_mask).contains(StatxFlags::DIOALIGN);
        if told && found.stx_dio_offset_align > 0 {
            return found.stx_dio_offset_align as usize;
        }
    }
    let number = file.metadata().map(|found| found.dev()).unwrap_or(0);
    queue_setting(&in_sysfs(number), "logical_block_size").and_then(|text| text.parse().ok()).unwrap_or(DIRECT_UNIT)
}

/// The `O_DIRECT` alignment to assume if the system reports none. No common device needs more.
#[cfg(target_os = "linux")]
const DIRECT_UNIT: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = "\
27 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard
31 27 0:30 / /mnt/with\\040blank rw,nosuid shared:1 - tmpfs tmpfs rw,size=4k
32 27 0:31 / /mnt rw - overlay overlay rw,lowerdir=/a,upperdir=/b
33 27 8:1 / /mnt rw,noatime - xfs /dev/sda1 rw,attr2
";

    #[test]
    fn a_directory_is_on_the_last_of_the_deepest_mounts() {
        let at = |dir: &str| mount_of(MOUNTS, Path::new(dir)).expect("a mount");
        let root = at("/home/x");
        assert_eq!(
            (root.filesystem.as_str(), root.device.as_str(), root.number.as_str()),
            ("ext4", "/dev/vda", "254:0")
        );
        assert_eq!(root.options, "rw,relatime,discard");
        assert_eq!(at("/mnt/data").filesystem, "xfs");
        assert_eq!(at("/mnt/with blank/y").filesystem, "tmpfs");
        assert_eq!(at("/mnt2").filesystem, "ext4");
        assert_eq!(mount_of("", Path::new("/")), None);
        assert_eq!(mount_of("nonsense\n1 2 3 - x\n", Path::new("/")), None);
    }

    #[test]
    fn memory_is_said_plainly() {
        let place = |filesystem| Place::mounted(filesystem, "rw");
        assert!(place("tmpfs").warnings()[0].contains("tmpfs"));
        assert!(place("overlay").warnings()[0].contains("overlay"));
        assert!(place("ext4").warnings().is_empty());
    }
}
