//! The archive files that a restored cluster's bases need from the earlier cluster's folder.
//!
//! A file may leave the archive before it is copied, for example because its stream is dropped. A
//! restore to an earlier moment still needs that file, so it is copied all the same.

use std::collections::{BTreeMap, BTreeSet};

use super::listing::Listing;
use super::objects::Base;
use crate::features::archive::table::{ArchiveFile, FileId, FileList};

/// The archive files that this cluster's backup manifests (bases) refer to in other clusters'
/// folders. Each sweep rebuilds this set.
#[derive(Debug, Default)]
pub(super) struct InheritedFiles(BTreeMap<FileId, InheritedFile>);

#[derive(Debug, Clone)]
pub(super) struct InheritedFile {
    /// The cluster in whose folder the file is.
    pub(super) home: u128,
    pub(super) file: ArchiveFile,
}

impl InheritedFiles {
    /// Adds the inherited files of `base`, which is a base of `cluster`.
    pub(super) fn add(&mut self, base: &Base, cluster: u128) {
        for file in &base.list.files {
            if let Some(home) = base.list.home_of(file).filter(|home| *home != cluster) {
                self.0.entry(file.id).or_insert_with(|| InheritedFile { home, file: file.clone() });
            }
        }
    }

    /// The inherited files that are not in the archive's current `list`, and that have no copy in
    /// `objects` yet.
    pub(super) fn unlisted(&self, list: &FileList, objects: &Listing) -> Vec<&InheritedFile> {
        let mut files = Vec::from_iter(self.0.values().filter(|inherited| !objects.has_file(&inherited.file)));
        if !files.is_empty() {
            let listed: BTreeSet<FileId> = list.files.iter().map(|file| file.id).collect();
            files.retain(|inherited| !listed.contains(&inherited.file.id));
        }
        files
    }
}
