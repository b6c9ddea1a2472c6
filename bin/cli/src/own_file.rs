//! Files whose names a command chooses itself, in a directory that the user has named.
//!
//! The command may replace its earlier output there, but no other file of the same name.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use graven_node::internals::replace_users_file;

use crate::error::{CliResult, Failure};

/// A file that is missing, or that an earlier run of this command has written.
pub(crate) struct OwnFile {
    path: PathBuf,
}

/// Each command's mark lies within this many bytes from the start of its files.
const HEAD_BYTES: u64 = 4096;

impl OwnFile {
    /// Fails if a file exists at `path`, and `is_own` does not recognise its beginning.
    pub(crate) fn claim(path: PathBuf, is_own: impl FnOnce(&str) -> bool) -> CliResult<OwnFile> {
        if fs::symlink_metadata(&path).is_err() || head_of(&path).is_some_and(|head| is_own(&head)) {
            return Ok(OwnFile { path });
        }
        let next = "move it away, or name another directory";
        Err(Failure::usage(format!("{} exists, and this command has not written it; {next}", path.display())))
    }

    pub(crate) fn write(&self, contents: &[u8]) -> CliResult {
        replace_users_file(&self.path, contents, 0o644)
            .map_err(|cause| Failure::usage(format!("cannot write {}: {cause}", self.path.display())))
    }
}

fn head_of(path: &Path) -> Option<String> {
    // Opening a named pipe would block.
    let file = path.is_file().then(|| File::open(path))?.ok()?;
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    Some(String::from_utf8_lossy(&head).into_owned())
}
