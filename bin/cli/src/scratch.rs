//! Temporary directories, for benchmarks and for the node that `graven backup --verify` starts.

use std::fs::DirBuilder;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::error::{CliResult, Failure};

const PREFIX: &str = "graven-trial-";

/// A newly created temporary directory. Dropping this value removes the directory and its contents.
#[derive(Debug)]
pub(crate) struct Scratch {
    pub(crate) path: PathBuf,
}

impl Scratch {
    pub(crate) fn create(parent: &Path) -> CliResult<Scratch> {
        let path = parent.join(format!("{PREFIX}{:08x}", rand::random::<u32>()));
        // Make the directory accessible only to this user, because it may contain a copy of a log.
        DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .map_err(|error| Failure::io(format_args!("create {}", path.display()), &error))?;
        Ok(Scratch { path })
    }

    /// Whether `path` is named like a temporary directory.
    pub(crate) fn is_one(path: &Path) -> bool {
        path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(PREFIX.as_bytes()))
    }

    /// Creates the temporary directory under the working directory. `/tmp` is avoided because it is
    /// often an in-memory file system, on which a sync does nothing.
    pub(crate) fn create_here() -> CliResult<Scratch> {
        let here = std::env::current_dir().map_err(|error| Failure::io("use the working directory", &error))?;
        Scratch::create(&here)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Tries twice, because an interrupted benchmark may still create a file during the first
        // removal.
        let removed = std::fs::remove_dir_all(&self.path).or_else(|_| std::fs::remove_dir_all(&self.path));
        if let Err(error) = removed
            && error.kind() != io::ErrorKind::NotFound
        {
            let _ = writeln!(io::stderr(), "graven: cannot remove {}: {error}", self.path.display());
        }
    }
}
