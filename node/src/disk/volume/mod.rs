//! The mount and the drives that hold a directory, as Linux reports them. `graven bench fsync`,
//! `graven bench cut` and the node's health all ask [`Volume::of`].
//!
//! The search descends through every layer that the kernel shows:
//!
//! | layer | leads to |
//! |---|---|
//! | overlayfs | its upper directory |
//! | btrfs | all its devices |
//! | another file system | the device with its number |
//! | a partition | its disk |
//! | LVM, RAID, encryption | its `slaves` |
//! | an NVMe namespace with multipath | its paths |
//! | a loop device | its file, but only to look for a [`Hazard`] |
//!
//! A layer that cannot be followed leaves the drives unknown. It is never guessed.

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

pub use self::drives::{CacheMode, Completed, Drives};
pub use self::mount::Mount;

mod drives;
mod mount;

/// The file system and the drives that hold a path.
#[derive(Debug, Clone, Default)]
pub struct Volume {
    /// `None` if the kernel does not name the mount, as without `/proc`.
    pub mount: Option<Mount>,
    /// The type of the file system that stores the data. It differs from the mount's for an
    /// overlay whose upper directory is visible.
    pub storing_filesystem: String,
    /// The lowest block devices.
    pub drives: Drives,
    /// The most serious hazard of all layers.
    pub hazard: Option<Hazard>,
}

/// A reason why a power cut can lose synced data, however well the drives behave. The most serious
/// one comes first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hazard {
    /// The data is in memory, on the named file system or driver.
    Memory(&'static str),
    /// The named mount option turns flushes off.
    NoBarriers(&'static str),
    /// The kernel treats the named device as write-through, although a volatile cache is in it or
    /// below it.
    IgnoredCache(String),
}

impl Volume {
    /// Asks the kernel about `path`, which must exist. Can block.
    #[must_use]
    pub fn of(path: &Path) -> Volume {
        Volume::find(path, Search { sysfs: Path::new("/sys"), layers_left: LAYERS_MAX })
    }

    fn find(path: &Path, search: Search<'_>) -> Volume {
        let mount = Mount::of(path);
        let filesystem = mount.as_ref().map_or("unknown", |mount| &mount.filesystem).to_owned();

        let upper = mount.as_ref().and_then(|mount| upper_directory(mount, path));
        let mut volume = match upper.zip(search.deeper()) {
            Some((upper, search)) => Volume::find(&upper, search),
            None => {
                let devices = match &mount {
                    Some(mount) if filesystem == "btrfs" => btrfs_devices(mount, path, search.sysfs),
                    _ => Vec::from_iter(fs::metadata(path).ok().and_then(|found| search.device(found.dev()))),
                };
                let drives = Drives::under(&devices, search);
                Volume { mount: None, storing_filesystem: filesystem, hazard: drives.hazard.clone(), drives }
            }
        };

        let of_mount = mount.as_ref().and_then(|mount| hazard_of(mount, volume.drives.cache_mode()));
        volume.hazard = most_serious(volume.hazard, of_mount);
        Volume { mount, ..volume }
    }

    /// The type of the mounted file system, or `unknown`.
    #[must_use]
    pub fn filesystem(&self) -> &str {
        self.mount.as_ref().map_or("unknown", |mount| &mount.filesystem)
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Hazard::Memory(kind) => write!(f, "the data is in memory ({kind})"),
            Hazard::NoBarriers(option) => write!(f, "the mount option {option} turns flushes (write barriers) off"),
            Hazard::IgnoredCache(device) => {
                write!(
                    f,
                    "a volatile cache gets no flushes, because queue/write_cache of {device} is \"write through\""
                )
            }
        }
    }
}

/// Whether a server or another program decides what a sync does on this type of file system.
#[must_use]
pub fn is_remote(filesystem: &str) -> bool {
    let families = ["nfs", "cifs", "smb", "9p", "virtiofs", "ceph", "lustre", "fuse"];
    families.iter().any(|family| filesystem.starts_with(family))
}

/// The state of a descent through the layers.
#[derive(Clone, Copy)]
struct Search<'a> {
    sysfs: &'a Path,
    layers_left: u32,
}

impl Search<'_> {
    fn deeper(self) -> Option<Self> {
        Some(Search { layers_left: self.layers_left.checked_sub(1)?, ..self })
    }

    /// The directory in sysfs of the block device with this number.
    fn device(self, number: u64) -> Option<PathBuf> {
        let number = number as rustix::fs::Dev;
        let link = format!("dev/block/{}:{}", rustix::fs::major(number), rustix::fs::minor(number));
        self.sysfs.join(link).canonicalize().ok()
    }
}

fn hazard_of(mount: &Mount, cache_mode: Option<CacheMode>) -> Option<Hazard> {
    if let Some(kind) = MEMORY.into_iter().find(|kind| *kind == mount.filesystem) {
        return Some(Hazard::Memory(if kind == "ramfs" { kind } else { "tmpfs" }));
    }

    let find = |options: &[&'static str]| options.iter().copied().find(|option| mount.has_option(option));
    let needs_flushes = cache_mode != Some(CacheMode::WriteThrough);
    find(&NO_SYNCS).or(find(&NO_BARRIERS).filter(|_| needs_flushes)).map(Hazard::NoBarriers)
}

fn most_serious(one: Option<Hazard>, other: Option<Hazard>) -> Option<Hazard> {
    one.into_iter().chain(other).min()
}

/// The directory that receives the writes to the overlay at `path`.
///
/// The mount option has the path as the mounting process saw it, which may mean another directory
/// here. An overlay reports the size of its upper file system, so the sizes are compared.
fn upper_directory(mount: &Mount, path: &Path) -> Option<PathBuf> {
    let upper = mount.path_option("upperdir")?;
    let size = |path: &Path| rustix::fs::statvfs(path).ok().map(|stat| (stat.f_blocks, stat.f_frsize));
    (size(&upper)? == size(path)?).then_some(upper)
}

/// The devices of the btrfs at `path`. Its own device number names none of them, and a container
/// lacks their paths in `/dev`.
fn btrfs_devices(mount: &Mount, path: &Path, sysfs: &Path) -> Vec<PathBuf> {
    // The lower half of the id is the XOR of the first and third quarter of the UUID. The upper
    // half depends on the subvolume.
    let id = rustix::fs::statvfs(path).ok().map(|stat| stat.f_fsid as u32);
    let has_id = |filesystem: &&PathBuf| {
        let uuid = u128::from_str_radix(&name_of(filesystem).replace('-', ""), 16);
        uuid.is_ok_and(|uuid| Some(((uuid >> 96) ^ (uuid >> 32)) as u32) == id)
    };
    // The kernel does not promise that formula, so the mounted device's name counts too.
    let source = name_of(Path::new(&mount.source));
    let has_source = |filesystem: &&PathBuf| filesystem.join("devices").join(source).exists();

    let filesystems = entries(&sysfs.join("fs/btrfs"));
    let found = filesystems.iter().find(has_id).or_else(|| filesystems.iter().find(has_source));
    found.map(|filesystem| entries(&filesystem.join("devices"))).unwrap_or_default()
}

/// The paths in a directory; none if it is unreadable.
fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// More layers than an overlay, a loop device, LVM, encryption, RAID and multipath make together.
const LAYERS_MAX: u32 = 16;
/// File systems in memory. `devtmpfs` and `rootfs` are instances of tmpfs.
const MEMORY: [&str; 4] = ["tmpfs", "ramfs", "devtmpfs", "rootfs"];
/// Mount options with which a sync writes the data, but sends no flush.
const NO_BARRIERS: [&str; 3] = ["nobarrier", "barrier=0", "fsync_mode=nobarrier"];
/// Mount options of overlayfs with which a sync does nothing.
const NO_SYNCS: [&str; 2] = ["volatile", "fsync=volatile"];

#[cfg(test)]
mod tests {
    use super::CacheMode::{Mixed, WriteBack, WriteThrough};
    use super::*;

    #[test]
    fn barriers_matter_unless_no_drive_has_a_volatile_cache() {
        let hazard = |filesystem: &str, options: &str, cache_mode| {
            let mount = Mount { filesystem: filesystem.to_owned(), options: options.to_owned(), ..Mount::default() };
            hazard_of(&mount, cache_mode)
        };

        for cache_mode in [None, Some(WriteBack), Some(Mixed)] {
            assert_eq!(hazard("ext4", "rw,nobarrier", cache_mode), Some(Hazard::NoBarriers("nobarrier")));
            assert_eq!(hazard("ext4", "rw,barrier", cache_mode), None);
        }
        assert_eq!(hazard("ext4", "rw,nobarrier", Some(WriteThrough)), None);
        assert_eq!(hazard("overlay", "rw,volatile", Some(WriteThrough)), Some(Hazard::NoBarriers("volatile")));
        assert_eq!(hazard("devtmpfs", "rw", None), Some(Hazard::Memory("tmpfs")));
    }

    #[test]
    fn a_missing_path_gives_no_evidence() {
        let volume = Volume::of(Path::new("/missing/directory"));
        assert_eq!((volume.filesystem(), volume.drives.cache_mode()), ("unknown", None));
        assert_eq!(volume.hazard, None);
    }
}
