//! Gives the files that root creates in another user's directory to that user.
//!
//! An operator may run a command as root on the files of a service. The service could not use the
//! files that such a command leaves. The process keeps its user, because it may need root's rights
//! for a key or a port.
//!
//! All changes are best effort: some file systems have no owners, or refuse to change them.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, fchown, lchown};
use std::path::Path;

use rustix::fs::OFlags;

/// The user and the group of a directory that belongs to someone other than this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    uid: u32,
    gid: u32,
}

impl Owner {
    /// The owner to whom new files in `dir` are given. `None` if they stay with this process.
    #[must_use]
    pub fn of(dir: &Path) -> Option<Owner> {
        if !rustix::process::geteuid().is_root() {
            return None;
        }

        let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
        let found = fs::metadata(dir).ok()?;
        (found.uid() != 0 && keeps_access()).then(|| Owner { uid: found.uid(), gid: found.gid() })
    }

    /// Gives away a directory that this process has just created and filled, and that only this
    /// process may enter. The directory itself goes last, so that its new owner cannot put a link
    /// into it meanwhile.
    pub fn give_tree(self, path: &Path) {
        if fs::symlink_metadata(path).is_ok_and(|found| found.is_dir()) {
            for entry in fs::read_dir(path).into_iter().flatten().flatten() {
                self.give_tree(&entry.path());
            }
        }
        let _ = lchown(path, Some(self.uid), Some(self.gid));
    }

    fn give(self, file: &File) {
        let _ = fchown(file, Some(self.uid), Some(self.gid));
    }
}

/// Creates a file that must not exist yet, for the owner of its directory.
///
/// # Errors
/// As [`OpenOptions::open`].
pub fn create_new(path: &Path, options: &OpenOptions) -> io::Result<File> {
    let file = options.clone().create_new(true).open(path)?;
    if let Some(owner) = path.parent().and_then(Owner::of) {
        owner.give(&file);
    }
    Ok(file)
}

/// Opens a file, or creates it for the owner of its directory. An existing file keeps its owner,
/// because it may be a link to any file of the host.
///
/// # Errors
/// As [`OpenOptions::open`].
pub fn open_or_create(path: &Path, options: &OpenOptions) -> io::Result<File> {
    create_new(path, options).or_else(|_| options.clone().create(true).open(path))
}

/// Like [`fs::write`], through [`open_or_create`]. Only its owner may write to a new file.
///
/// # Errors
/// As [`fs::write`].
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    open_or_create(path, OpenOptions::new().write(true).truncate(true).mode(0o644))?.write_all(bytes)
}

/// Creates a directory for the owner of its parent. Only that owner may write to it.
///
/// # Errors
/// As [`fs::create_dir`].
pub fn create_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().mode(0o755).create(path)?;

    let flags = (OFlags::DIRECTORY | OFlags::NOFOLLOW).bits() as i32;
    if let Some(owner) = path.parent().and_then(Owner::of)
        && let Ok(dir) = OpenOptions::new().read(true).custom_flags(flags).open(path)
    {
        owner.give(&dir);
    }
    Ok(())
}

/// Whether root can go on using a file that it has given away. In a container it may lack the
/// capabilities for that.
#[cfg(target_os = "linux")]
fn keeps_access() -> bool {
    use rustix::thread::{CapabilitySet, capabilities};

    let needed = CapabilitySet::DAC_OVERRIDE | CapabilitySet::FOWNER;
    capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}

#[cfg(not(target_os = "linux"))]
fn keeps_access() -> bool {
    true
}
