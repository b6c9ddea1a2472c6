//! The names and sizes of the objects in a cluster's folder.

use std::collections::BTreeMap;

use graven_raft::Index;

use super::objects::Base;
use super::store::{BucketError, Store};
use crate::effect::values::SnapshotMeta;
use crate::features::archive::table::{ArchiveFile, FileList};
use crate::features::bucket::object_names::{BaseName, LogName, Name, folder};

/// The objects of one cluster, with their sizes. Keys that do not parse as a [`Name`] are left out,
/// and so are never deleted.
#[derive(Debug, Clone, Default)]
pub struct Listing(pub BTreeMap<Name, u64>);

impl Listing {
    /// Lists the folder of `cluster`.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn read(store: &dyn Store, cluster: u128) -> Result<Listing, BucketError> {
        let mut objects = BTreeMap::new();
        for (key, size) in store.list(folder(cluster)).await? {
            if let Some((owner, name)) = Name::of_key(&key)
                && owner == cluster
            {
                objects.insert(name, size);
            }
        }
        Ok(Listing(objects))
    }

    /// The names of the backup manifests, oldest first.
    pub fn bases(&self) -> Vec<BaseName> {
        self.0.keys().map_while(|name| if let Name::Base(base) = name { Some(*base) } else { None }).collect()
    }

    /// The log objects, ascending by their first entries.
    pub fn logs(&self) -> impl Iterator<Item = LogName> + '_ {
        let from = Name::Log(LogName { first: Index::ZERO, last: Index::ZERO, chain: 0 });
        self.0.range(from..).map_while(|(name, _)| if let Name::Log(log) = name { Some(*log) } else { None })
    }

    /// The ranges of log entries that the listed log objects cover.
    pub(super) fn runs(&self) -> Runs {
        let mut runs = Runs::default();
        for log in self.logs() {
            runs.add(log);
        }
        runs
    }

    pub(super) fn has_file(&self, file: &ArchiveFile) -> bool {
        self.0.get(&Name::Archive(file.id)) == Some(&file.bytes)
    }

    /// The objects that hold the parts of a named snapshot, in order; `None` unless their sizes add
    /// up to the snapshot's size.
    #[must_use]
    pub fn parts_of(&self, meta: &SnapshotMeta) -> Option<Vec<Name>> {
        let part = |part| Name::Snapshot { id: meta.id, timestamp_ms: meta.timestamp_ms, part };
        let parts: Vec<_> = self.0.range(part(0)..=part(u64::MAX)).collect();
        let is_whole = !parts.is_empty() && parts.iter().map(|(_, bytes)| **bytes).sum::<u64>() == meta.bytes;
        is_whole.then(|| parts.into_iter().map(|(name, _)| *name).collect())
    }

    /// The listed objects that belong with `name`, and their sizes: all parts of a snapshot, or
    /// else just the object itself.
    pub(super) fn siblings(&self, name: Name) -> impl Iterator<Item = (Name, u64)> + '_ {
        let with_part = |part| match name {
            Name::Snapshot { id, timestamp_ms, .. } => Name::Snapshot { id, timestamp_ms, part },
            other => other,
        };
        self.0.range(with_part(0)..=with_part(u64::MAX)).map(|(name, bytes)| (*name, *bytes))
    }

    /// The objects that the backup manifest `base` needs and this listing lacks. Checks the
    /// checkpoint, and the archive files that should be in the folder of `cluster`.
    pub(super) fn lacks<'a>(&'a self, base: &'a Base, cluster: u128) -> impl Iterator<Item = Name> + 'a {
        let checkpoint = base.checkpoint.map(|checkpoint| checkpoint.name()).filter(|name| !self.0.contains_key(name));
        checkpoint.into_iter().chain(self.lacks_files(&base.list, cluster))
    }

    /// The archive files that this listing lacks, although `list` says that they are in the folder
    /// of `cluster`.
    pub(super) fn lacks_files<'a>(&'a self, list: &'a FileList, cluster: u128) -> impl Iterator<Item = Name> + 'a {
        let own = list.files.iter().filter(move |file| list.home_of(file) == Some(cluster));
        own.filter(|file| !self.has_file(file)).map(|file| Name::Archive(file.id))
    }
}

/// Contiguous ranges of log entries. Maps the index before a range's first entry to the index of
/// its last entry.
#[derive(Debug, Clone, Default)]
pub(super) struct Runs(BTreeMap<Index, Index>);

impl Runs {
    pub(super) fn add(&mut self, log: LogName) {
        let mut after = log.first.previous();
        let mut last = log.last;
        while let Some((&start, &end)) = self.0.range(..=last).next_back().filter(|(_, end)| **end >= after) {
            self.0.remove(&start);
            after = after.min(start);
            last = last.max(end);
        }
        self.0.insert(after, last);
    }

    /// The last entry that follows the entry `after` without a gap; `after` itself if none does.
    pub(super) fn end(&self, after: Index) -> Index {
        self.0.range(..=after).next_back().map_or(after, |(_, last)| after.max(*last))
    }

    /// Whether these ranges cover the log entries that the backup manifest `base` needs. A restore
    /// starts at `base.checkpoint`, and must replay the log at least up to `base.index`.
    pub(super) fn reach(&self, base: &BaseName) -> bool {
        self.end(base.checkpoint) >= base.index
    }
}
