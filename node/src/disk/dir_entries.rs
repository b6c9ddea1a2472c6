//! Creates the directories that a user names, and decides what counts as their content.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::{fs, io};

/// Creates `dir` and its parents, writable only for their owner, whatever the umask allows. An
/// existing directory keeps its mode.
///
/// # Errors
/// As [`fs::create_dir_all`].
pub fn create_dirs(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o755).create(dir)
}

/// The names in `dir`, without the `lost+found` of a new file system.
///
/// # Errors
/// The directory cannot be listed.
pub fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names: Vec<String> = names.collect::<io::Result<_>>()?;
    names.retain(|name| name != "lost+found");
    Ok(names)
}
