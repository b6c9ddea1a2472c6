//! A snapshot of the source tree, and its copy on disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::Result;

/// Contents of files, by their path relative to the root of the tree.
pub(crate) type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The source tree in memory, so that edits during a long run do not affect it.
pub(crate) struct Sources {
    files: Files,
}

impl Sources {
    pub(crate) fn read(root: &Path) -> Result<Sources> {
        let mut files = Files::new();
        read_into(&mut files, root, Path::new(""))
            .map_err(|error| format!("cannot read {}: {error}", root.display()))?;
        Ok(Sources { files })
    }

    pub(crate) fn file(&self, path: &Path) -> Option<&[u8]> {
        self.files.get(path).map(Vec::as_slice)
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = (&PathBuf, &Vec<u8>)> {
        self.files.iter()
    }

    /// Makes `copy` equal to the sources with `changed` in place of the originals. Writes only
    /// files that differ, because cargo recompiles by modification time.
    pub(crate) fn sync(&self, changed: &Files, copy: &Path) -> io::Result<()> {
        let mut present = Files::new();
        read_into(&mut present, copy, Path::new(""))?;
        for path in present.keys().filter(|path| !self.files.contains_key(*path)) {
            fs::remove_file(copy.join(path))?;
        }
        for (path, original) in &self.files {
            let bytes = changed.get(path).unwrap_or(original);
            if present.get(path) != Some(bytes) {
                let path = copy.join(path);
                fs::create_dir_all(path.parent().unwrap_or(copy))?;
                fs::write(path, bytes)?;
            }
        }
        Ok(())
    }
}

fn read_into(files: &mut Files, root: &Path, directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(root.join(directory))? {
        let entry = entry?;
        let (name, path) = (entry.file_name(), entry.path());
        // Cargo tags each target directory, whatever its name is.
        if IGNORED.iter().any(|ignored| name == *ignored) || path.join("CACHEDIR.TAG").exists() {
            continue;
        }
        if entry.file_type()?.is_dir() {
            read_into(files, root, &directory.join(name))?;
        } else if path.is_file() {
            files.insert(directory.join(name), fs::read(path)?);
        }
    }
    Ok(())
}

/// Directories that contain no sources and may be large.
const IGNORED: [&str; 4] = [".git", "target", "graven-dev", "node_modules"];
