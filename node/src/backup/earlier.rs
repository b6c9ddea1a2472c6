//! Preserves the old backup in a subdirectory, when an update has to start over with a full backup.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use graven_wal::owner::Owner;

use super::{MANIFEST, Manifest};

/// The subdirectory of `dir` in which the old backup with this manifest is preserved.
pub(super) fn place(dir: &Path, manifest: &Manifest) -> PathBuf {
    dir.join(format!("earlier-{}", manifest.created_ms))
}

/// Preserves the finished backup in `dir`: durably links or copies its files into the subdirectory
/// that [`place`] returns. `manifest` describes that backup.
pub(super) fn preserve(dir: &Path, manifest: &Manifest) -> io::Result<()> {
    let to = place(dir, manifest);
    // Remove any files that an interrupted update left in the target subdirectory. That is safe,
    // because `dir` still has all files of the backup.
    match fs::remove_dir_all(&to) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(cause),
        _ => DirBuilder::new().mode(0o700).create(&to)?,
    }

    let copy = |name: &str| fs::copy(dir.join(name), to.join(name)).and_then(|_| File::open(to.join(name))?.sync_all());
    for name in manifest.files() {
        fs::hard_link(dir.join(&name), to.join(&name)).or_else(|_| copy(&name))?;
    }

    // Copy the manifest instead of linking it, because a backup update locks the manifest file.
    copy(MANIFEST)?;
    if let Some(owner) = Owner::of(dir) {
        owner.give_tree(&to);
    }
    File::open(&to)?.sync_all()
}
