//! Decides what counts as the content of a directory that must be empty.

use std::path::Path;
use std::{fs, io};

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
