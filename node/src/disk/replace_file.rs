//! Atomic and durable replacement of a small file.
//!
//! The new contents are written to `NAME.new` and synced, that file is renamed to `NAME`, and the
//! directory is synced. After a power failure the file has either its old or its new contents.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;

use graven_wal::owner;

/// Replaces or creates a file. The file gets `mode`, narrowed by the umask.
///
/// # Errors
/// A disk call failed. The file has its old or its new contents.
pub fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    replace(path, bytes, mode, None)
}

/// Like [`replace_file`], for a file that the user may have linked or given to another owner.
/// Replaces the target of a link, and preserves the owner and mode of an existing file if possible.
///
/// # Errors
/// As for [`replace_file`].
pub fn replace_users_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let path = match fs::canonicalize(path) {
        Ok(target) => target,
        Err(cause) if cause.kind() == ErrorKind::NotFound => path.to_owned(),
        Err(cause) => return Err(cause),
    };
    let original = fs::metadata(&path).ok();
    let mode = original.as_ref().map_or(mode, Metadata::mode);
    replace(&path, bytes, mode, original.as_ref())
}

fn replace(path: &Path, bytes: &[u8], mode: u32, original: Option<&Metadata>) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");

    // An interrupted run may have left the temporary file.
    let _ = fs::remove_file(&temporary);
    let mut file = owner::create_new(Path::new(&temporary), fs::OpenOptions::new().write(true).mode(mode))?;
    if let Some(original) = original {
        let _ = fchown(&file, Some(original.uid()), Some(original.gid()));
        // Restore the original file's mode, which the umask may have narrowed. Do so only if the
        // new file has the original's group, so that no other group can read a private key. Best
        // effort: some file systems have no modes.
        if file.metadata()?.gid() == original.gid() {
            let _ = file.set_permissions(original.permissions());
        }
    }

    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;

    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_after_an_interrupted_run() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("peers.toml");
        fs::write(&path, "old").expect("a file");
        fs::write(dir.path().join("peers.toml.new"), "unfinished").expect("a file");

        replace_file(&path, b"new", 0o644).expect("replaced");

        assert_eq!(fs::read(&path).expect("a file"), b"new");
        assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 1);
    }

    #[test]
    fn a_users_link_stays_and_its_target_is_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let target = dir.path().join("target");
        let link = dir.path().join("link");
        fs::write(&target, "old").expect("a file");
        std::os::unix::fs::symlink(&target, &link).expect("a link");

        replace_users_file(&link, b"new", 0o644).expect("replaced");

        assert!(link.is_symlink());
        assert_eq!(fs::read(&target).expect("a file"), b"new");
    }
}
