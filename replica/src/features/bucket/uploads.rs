//! The bucket's replicated state: which archive files are in the bucket, which backup manifests
//! (bases) this cluster has announced, and which objects are missing or damaged (the findings). All
//! are stored in the [archive's table](crate::features::archive::table).

use graven_raft::Index;
use serde::{Deserialize, Serialize};

use super::findings::Findings;
use super::object_names::{BaseName, Name};
use crate::features::archive::table::{ArchiveFile, FileId, FileList};

/// How many of this cluster's newest backup manifests (bases) the table remembers. The leader logs
/// each manifest before it writes it to the bucket. So an unknown manifest reveals that a copy of
/// the cluster writes there too. Only recent manifests need this check.
const CLAIMS_MAX: usize = 16;

/// A command that changes the replicated state of the bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketCommand {
    /// Marks archive files as uploaded to the bucket and read back. The `u128` is the id of the
    /// cluster under which the bucket stores them. Files that are not in the archive's file list
    /// are ignored.
    Uploaded(u128, Vec<FileId>),
    /// Announces that the leader is about to write this backup manifest (base) to the bucket.
    Claim(BaseName),
    /// Replaces the list of missing, damaged or unreadable objects.
    Findings(Findings),
}

/// The newest backup manifests (bases) that this cluster's leaders announced in the log before
/// writing them to the bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    newest: Vec<BaseName>,
    /// The highest log index among the backup manifests (bases) that were evicted from `newest`.
    forgotten: Index,
}

impl Claims {
    pub(crate) fn add(&mut self, base: BaseName) {
        if !self.contains(&base) {
            self.newest.push(base);
        }
        if self.newest.len() > CLAIMS_MAX {
            self.forgotten = self.forgotten.max(self.newest.remove(0).index);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.newest.is_empty()
    }

    pub(crate) fn contains(&self, base: &BaseName) -> bool {
        self.newest.contains(base)
    }

    /// Whether it is certain that no leader of this cluster announced the backup manifest `base`.
    /// Returns `false` if `base` is so old that its announcement may have been evicted.
    pub(crate) fn excludes(&self, base: &BaseName) -> bool {
        base.index > self.forgotten && !self.contains(base)
    }
}

impl FileList {
    /// The id of the cluster whose folder in the bucket holds `file`; `None` if the file is not
    /// uploaded. A file in another cluster's folder is *inherited*, and that cluster may delete it.
    #[must_use]
    pub fn home_of(&self, file: &ArchiveFile) -> Option<u128> {
        self.homes.get(usize::from(file.packed?.prefix).checked_sub(1)?).copied()
    }

    /// The key of the object that has `file`, relative to the bucket's prefix.
    #[must_use]
    pub fn object_of(&self, file: &ArchiveFile) -> Option<String> {
        self.home_of(file).map(|home| Name::Archive(file.id).key(home))
    }

    /// Marks the selected files as stored in the bucket, in the folder of the cluster `home`.
    pub fn set_home(&mut self, home: u128, is_selected: impl Fn(&ArchiveFile) -> bool) {
        let at = self.homes.iter().position(|known| *known == home).unwrap_or(self.homes.len());
        let Ok(prefix) = u16::try_from(at + 1) else { return };
        for packed in self.files.iter_mut().filter(|file| is_selected(file)).filter_map(|file| file.packed.as_mut()) {
            packed.prefix = prefix;
            self.homes.resize(self.homes.len().max(at + 1), home);
        }
    }

    /// Marks all files as not uploaded to the bucket. This is for a backup or a restored cluster
    /// that has its own copies of the files.
    #[must_use]
    pub fn without_homes(mut self) -> FileList {
        self.homes.clear();
        for packed in self.files.iter_mut().filter_map(|file| file.packed.as_mut()) {
            packed.prefix = 0;
        }
        self
    }
}
