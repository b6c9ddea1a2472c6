//! Atomic and durable replacement of a small file in one of graven's own directories.
//!
//! The new contents are written to `NAME.new` and synced, that file is renamed to `NAME`, and the
//! directory is synced. After a power failure the file has either its old or its new contents.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use graven_wal::owner;

/// Replaces or creates a file. The file gets `mode`, narrowed by the umask.
///
/// # Errors
/// A disk call failed. The file has its old or its new contents.
pub fn replace_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");

    // An interrupted run may have left the temporary file.
    let _ = fs::remove_file(&temporary);
    let mut file = owner::create_new(Path::new(&temporary), fs::OpenOptions::new().write(true).mode(mode))?;
    file.write_all(bytes)?;
    rename_durably(&file, Path::new(&temporary), path)
}

/// Syncs `file`, which is at `temporary`, and gives it the name `path` in the same directory.
pub(super) fn rename_durably(file: &File, temporary: &Path, path: &Path) -> io::Result<()> {
    file.sync_all()?;
    fs::rename(temporary, path)?;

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
}
