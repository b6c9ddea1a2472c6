//! The archive files that a restored cluster *inherits*. They are in the original cluster's folder
//! of the bucket. The restored cluster's backup manifests need them, so it copies them to its own
//! folder.
//!
//! A file may leave the archive before it is copied, for example because its stream is dropped. A
//! restore to an earlier moment still needs that file, so it is copied all the same.

use std::collections::{BTreeMap, BTreeSet};

use super::listing::Listing;
use super::objects::Base;
use crate::features::archive::table::{ArchiveFile, FileId, FileList};

/// The archive files that this cluster's backup manifests need from the bucket folders of the
/// clusters it was restored from. Each periodic search for unneeded objects rebuilds this set.
#[derive(Debug, Default)]
pub(super) struct InheritedFiles(BTreeMap<FileId, InheritedFile>);

#[derive(Debug, Clone)]
pub(super) struct InheritedFile {
    /// The cluster in whose folder the file is.
    pub(super) home: u128,
    pub(super) file: ArchiveFile,
}

impl InheritedFiles {
    /// Adds the archive files that the backup manifest `base` needs from other clusters' folders.
    /// `cluster` is the cluster that wrote the manifest.
    pub(super) fn add(&mut self, base: &Base, cluster: u128) {
        for file in &base.list.files {
            if let Some(home) = base.list.home_of(file).filter(|home| *home != cluster) {
                self.0.entry(file.id).or_insert_with(|| InheritedFile { home, file: file.clone() });
            }
        }
    }

    /// The files in other clusters' folders that only backup manifests need: they are not in the
    /// archive's current `list`. Leaves out those that already have a copy in `objects`.
    pub(super) fn unlisted(&self, list: &FileList, objects: &Listing) -> Vec<&InheritedFile> {
        let mut files = Vec::from_iter(self.0.values().filter(|inherited| !objects.has_file(&inherited.file)));
        if !files.is_empty() {
            let listed: BTreeSet<FileId> = list.files.iter().map(|file| file.id).collect();
            files.retain(|inherited| !listed.contains(&inherited.file.id));
        }
        files
    }
}
