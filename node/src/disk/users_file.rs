//! Atomic and durable replacement of a file in a user's directory.
//!
//! Only the contents change, as with a shell's `>`: a symbolic link stays and its target is
//! replaced, and an existing file keeps its owner and permissions. A device or a pipe is written
//! to. The temporary file has a random name, so that it never takes the place of another file.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use graven_wal::owner;

use super::replace_file::rename_durably;

/// The new contents of a user's file. Dropping it before [`UsersFile::publish`] discards them.
#[derive(Debug)]
pub struct UsersFile {
    file: File,
    path: PathBuf,
    /// `None` for a device or a pipe.
    temporary: Option<PathBuf>,
}

impl UsersFile {
    /// Begins to replace or create the file at `path`. A new file gets `mode`, narrowed by the
    /// umask.
    ///
    /// # Errors
    /// `path` is a directory, or no file can be created beside it.
    pub fn create(path: &Path, mode: u32) -> io::Result<UsersFile> {
        let original = match fs::metadata(path) {
            Ok(found) if found.is_file() => Some(found),
            Ok(_) => {
                let file = File::options().write(true).open(path)?;
                return Ok(UsersFile { file, path: path.to_owned(), temporary: None });
            }
            Err(cause) if cause.kind() == ErrorKind::NotFound => None,
            Err(cause) => return Err(cause),
        };

        let path = link_target(path);
        let temporary = path.with_file_name(format!(".graven-{:016x}.part", rand::random::<u64>()));
        let mode = if original.is_some() { 0o600 } else { mode };
        let file = owner::create_new(&temporary, File::options().write(true).mode(mode))?;
        if let Some(original) = &original {
            copy_permissions(&path, original, &file);
        }
        Ok(UsersFile { file, path, temporary: Some(temporary) })
    }

    /// Durably puts the written bytes in the place of the old ones.
    ///
    /// # Errors
    /// A disk call failed. The file has its old or its new contents.
    pub fn publish(self) -> io::Result<()> {
        self.temporary.as_ref().map_or(Ok(()), |temporary| rename_durably(&self.file, temporary, &self.path))
    }
}

impl Write for UsersFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for UsersFile {
    fn drop(&mut self) {
        // After `publish`, the temporary name no longer exists.
        if let Some(temporary) = &self.temporary {
            let _ = fs::remove_file(temporary);
        }
    }
}

/// Writes a whole [`UsersFile`].
///
/// # Errors
/// As [`UsersFile::create`] and [`UsersFile::publish`].
pub fn replace_users_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut file = UsersFile::create(path, mode)?;
    file.write_all(bytes)?;
    file.publish()
}

/// Linux follows no longer chain of symbolic links.
const LINKS_MAX: usize = 40;

/// Follows symbolic links, also to a file that does not exist yet.
fn link_target(path: &Path) -> PathBuf {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&path) else { break };
        path.pop();
        path.push(target);
    }
    path
}

/// Gives `file` the owner and the permissions of the `original` at `path`. Best effort: some file
/// systems have neither, and the file then stays private.
fn copy_permissions(path: &Path, original: &Metadata, file: &File) {
    let has_group = fchown(file, None, Some(original.gid())).is_ok();
    let mode = original.mode() & 0o777;
    // Another group than the original's gets no more than all other users.
    let mode =
        if has_group && copy_access_list(path, file) { mode } else { (mode & !0o070) | (mode & (mode << 3) & 0o070) };

    let _ = file.set_permissions(Permissions::from_mode(mode));
    let _ = fchown(file, Some(original.uid()), None);
}

/// Copies the access control list of `path`, or its absence. Returns whether that worked. With such
/// a list, the group's bits of a mode are a mask for the list's entries.
fn copy_access_list(path: &Path, file: &File) -> bool {
    const NAME: &str = "system.posix_acl_access";
    /// Linux allows no larger extended attribute.
    const BYTES_MAX: usize = 64 << 10;

    let mut list = vec![0; BYTES_MAX];
    match rustix::fs::getxattr(path, NAME, &mut list[..]) {
        Ok(len) => rustix::fs::fsetxattr(file, NAME, &list[..len], rustix::fs::XattrFlags::empty()).is_ok(),
        Err(_) => {
            // The new file may have inherited a list from its directory.
            let _ = rustix::fs::fremovexattr(file, NAME);
            true
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_link_stays_and_its_target_is_created_or_replaced() {
        let dir = tempfile::tempdir().expect("a directory");
        let link = dir.path().join("link");
        symlink("target", &link).expect("a link");

        for contents in ["first", "second"] {
            replace_users_file(&link, contents.as_bytes(), 0o644).expect("replaced");

            assert!(link.is_symlink());
            assert_eq!(fs::read_to_string(dir.path().join("target")).expect("a file"), contents);
        }
    }

    #[test]
    fn only_the_named_file_changes_and_only_when_it_is_published() {
        let dir = tempfile::tempdir().expect("a directory");
        let [path, beside] = ["ca.crt", "ca.crt.new"].map(|name| dir.path().join(name));
        fs::write(&path, "old").expect("a file");
        fs::write(&beside, "mine").expect("a file");

        UsersFile::create(&path, 0o644).expect("begun").write_all(b"unfinished").expect("written");
        assert_eq!(fs::read(&path).expect("a file"), b"old");
        replace_users_file(&path, b"new", 0o644).expect("replaced");

        assert_eq!(fs::read(&beside).expect("a file"), b"mine");
        assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 2);
    }

    /// The mode of such a file is 640, although its group may not read it.
    #[test]
    fn an_access_control_list_stays() {
        const NAME: &str = "system.posix_acl_access";
        let entry = |tag: u16, rights: u16, id: u32| {
            [&tag.to_le_bytes()[..], &rights.to_le_bytes(), &id.to_le_bytes()].concat()
        };
        let [owner, group, mask, others] =
            [(1, 6), (4, 0), (16, 4), (32, 0)].map(|(tag, rights)| entry(tag, rights, u32::MAX));
        let list = [2_u32.to_le_bytes().to_vec(), owner, entry(2, 4, 1000), group, mask, others].concat();
        let file = tempfile::NamedTempFile::new().expect("a file");
        if rustix::fs::setxattr(file.path(), NAME, &list, rustix::fs::XattrFlags::empty()).is_err() {
            return graven_test_support::skipped("the temporary directory has no access control lists");
        }

        replace_users_file(file.path(), b"new", 0o644).expect("replaced");

        let mut kept = [0; 256];
        let len = rustix::fs::getxattr(file.path(), NAME, &mut kept[..]).expect("a list");
        assert_eq!(kept[..len], list);
    }

    #[test]
    fn a_pipe_is_written_to() {
        let (mut reader, writer) = io::pipe().expect("a pipe");

        replace_users_file(Path::new(&format!("/dev/fd/{}", writer.as_raw_fd())), b"new", 0o644).expect("written");

        let mut read = [0; 3];
        reader.read_exact(&mut read).expect("read");
        assert_eq!(&read, b"new");
    }
}
