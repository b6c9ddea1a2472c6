//! Preserves the old backup in a subdirectory, when an update has to start over with a full backup.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::{MANIFEST, Manifest};

/// The subdirectory of `dir` that preserves the backup with this manifest.
pub(super) fn place(dir: &Path, manifest: &Manifest) -> PathBuf {
    dir.join(format!("earlier-{}", manifest.created_ms))
}

/// Durably links or copies the finished backup in `dir`, which `manifest` describes, to its
/// [`place`].
pub(super) fn preserve(dir: &Path, manifest: &Manifest) -> io::Result<()> {
    let to = place(dir, manifest);
    // Remove what an interrupted update left here. That is safe, because `dir` still has all files.
    match fs::remove_dir_all(&to) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => return Err(cause),
        _ => DirBuilder::new().mode(0o700).create(&to)?,
    }
    let copy = |name: &str| fs::copy(dir.join(name), to.join(name)).and_then(|_| File::open(to.join(name))?.sync_all());
    for name in manifest.files() {
        fs::hard_link(dir.join(&name), to.join(&name)).or_else(|_| copy(&name))?;
    }
    // Copy the manifest instead of linking it, because an update locks that file.
    copy(MANIFEST)?;
    File::open(&to)?.sync_all()
}
