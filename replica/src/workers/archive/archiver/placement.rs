//! Decides which files stay whole on the disk, and evicts the others. A node keeps only the index
//! of an evicted file, and reads its blocks from the bucket.
//!
//! A local file is deleted only if its copy in the bucket is safe:
//!
//! - The committed list of archive files says that the copy is in this cluster's own folder.
//! - The copy is not recorded as missing, damaged or unreadable.
//! - This node has just read and verified the whole copy.
//!
//! The index file is made durable before the deletion.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use graven_snapshot::body::Pace;
use graven_wal::Disk;

use super::{Archiver, FETCHES_MAX, Round};
use crate::features::archive::holders::ArchiveTask;
use crate::features::archive::table::{Archive, ArchiveFile, FileId, FileList};
use crate::features::archive::timing::Timing;
use crate::features::bucket::object_names::Name;
use crate::workers::archive::file::assemble;
use crate::workers::archive::remote::{ObjectFault, Objects};

/// The settings of a node with a bucket.
#[derive(Debug, Clone, Copy)]
pub struct Placement {
    /// The id of the node's cluster.
    pub cluster: u128,
    /// The newest files stay on the disk up to this total size.
    pub local_bytes: u64,
}

/// Why a file was not fetched.
pub(super) enum Unfetched {
    Bucket(ObjectFault),
    Disk(io::Error),
}

impl<D: Disk> Archiver<D> {
    /// Makes the archiver and its readers use a bucket.
    pub fn use_bucket(&mut self, objects: Arc<dyn Objects>, placement: Placement) {
        self.records.use_bucket(objects);
        self.placement = Some(placement);
    }

    /// On a node that drops uploaded files, limits the log to a third of the available space: the
    /// log's current size plus the free space. The rest is for bursts, and for files that wait for
    /// their upload.
    pub(super) fn fit(&self, timing: Timing) -> Timing {
        if self.placement.is_none_or(|placement| placement.local_bytes == u64::MAX) {
            return timing;
        }
        let space = self.disk.free_bytes().unwrap_or(u64::MAX).saturating_add(self.records.log().stats().bytes);
        Timing { log_bytes: timing.log_bytes.min((space / 3).max(self.segment_bytes)), drops_files: true, ..timing }
    }

    /// The uploaded files that need not stay on the disk: those that are not among the newest
    /// `local_bytes` bytes of the archive.
    pub(super) fn cold_files(&self, list: &FileList) -> BTreeSet<FileId> {
        let mut cold = BTreeSet::new();
        let mut newer_bytes = 0;
        let Some(Placement { local_bytes, .. }) =
            self.placement.filter(|placement| list.bytes() > placement.local_bytes)
        else {
            return cold;
        };

        for file in list.newest_first() {
            newer_bytes += file.bytes;
            if newer_bytes > local_bytes && list.home_of(file).is_some() {
                cold.insert(file.id);
            }
        }
        cold
    }

    /// Whether this node may keep only the index of `file`, and rely on the bucket for its data. A
    /// local copy must stay if the bucket's copy is known to be faulty. It must also stay if the
    /// bucket's copy is in another cluster's folder, because that cluster may delete it.
    pub(super) fn may_drop(&self, archive: &Archive, file: &ArchiveFile) -> bool {
        !self.is_stored(file.id) || (self.is_at_home(archive.list(), file) && !self.has_finding(archive, file))
    }

    pub(super) fn is_at_home(&self, list: &FileList, file: &ArchiveFile) -> bool {
        self.placement.is_some_and(|placement| list.home_of(file) == Some(placement.cluster))
    }

    fn has_finding(&self, archive: &Archive, file: &ArchiveFile) -> bool {
        self.placement.is_some_and(|placement| archive.findings.names(placement.cluster, Name::Archive(file.id)))
    }

    /// Evicts some of the `cold` files, which need not stay on the disk. If there is none to evict,
    /// fetches back one evicted file that is not in `cold`.
    pub(super) fn place(
        &mut self,
        task: &ArchiveTask,
        cold: &BTreeSet<FileId>,
        pace: &mut dyn Pace,
        round: &mut Round,
    ) {
        let list = task.archive.list();
        // Wait until readers use the current file list, in which they look up the objects' keys.
        if self.placement.is_none() || !Arc::ptr_eq(&self.records.list(), list) {
            return;
        }

        let is_surplus = |file: &&ArchiveFile| {
            cold.contains(&file.id) && self.is_stored(file.id) && self.may_drop(&task.archive, file)
        };
        let is_lacking = |file: &&ArchiveFile| !cold.contains(&file.id) && !self.has_whole(file.id) && self.has(file);
        let mut files: Vec<_> = list.files.iter().filter(is_surplus).collect();
        let drops = !files.is_empty();
        if !drops && !task.is_full {
            files.extend(list.newest_first().filter(is_lacking));
        }

        // Begins after the file that failed last, so that a lost object does not block the others.
        let first = files.iter().position(|file| Some(file.id) == self.unplaced).map_or(0, |at| at + 1);
        files.rotate_left(first);
        for file in files.into_iter().take(if drops { FETCHES_MAX } else { 1 }) {
            let placed = if drops { self.keep_index(list, file, pace) } else { self.maybe_warm(task, file, pace) };
            match placed {
                Ok(has_changed) => round.placed += usize::from(has_changed),
                Err(cause) => {
                    self.unplaced = Some(file.id);
                    cause.report(file, round);
                    return;
                }
            }
        }
    }

    /// Fetches the index of `file` from the bucket, and deletes any copy of the whole file.
    pub(super) fn keep_index(&mut self, list: &FileList, file: &ArchiveFile, pace: &mut dyn Pace) -> Placed {
        let Some(key) = list.object_of(file) else { return Ok(false) };
        let remote = self.records.remote();
        let has_copy = self.is_stored(file.id);
        let index = if has_copy { remote.index_of_intact(&key, file) } else { remote.index(&key, file) };
        let index = index.inspect_err(|fault| self.records.note_fault(file.id, fault)).map_err(Unfetched::Bucket)?;

        self.indexes.insert(file.id, false);
        self.write(&file.id.index_name(), &index, pace).map_err(Unfetched::Disk)?;
        self.indexes.insert(file.id, true);

        assert_eq!(self.indexes.get(&file.id), Some(&true), "the index of {key} is not durable");
        assert!(!has_copy || self.is_at_home(list, file), "{key} is not in this cluster's folder");
        // After a power failure here, both the index and the whole file exist, and the next start
        // repeats the eviction.
        self.remove_whole(|id| *id == file.id).map_err(Unfetched::Disk)?;
        self.records.reopen(file.id);
        Ok(true)
    }

    /// Fetches a whole file from the bucket, if enough disk space remains for the log and the
    /// reserve files.
    fn maybe_warm(&mut self, task: &ArchiveTask, file: &ArchiveFile, pace: &mut dyn Pace) -> Placed {
        let list = task.archive.list();
        let mut spare = SPARE_SEGMENTS * self.segment_bytes;
        // If `local_bytes` sets no limit, a fetched file is never evicted, and a restored archive
        // may be larger than the disk. So leave room for the log to grow.
        if self.placement.is_some_and(|placement| placement.local_bytes == u64::MAX) {
            spare += task.timing.log_bytes.saturating_sub(self.records.log().stats().bytes).min(list.bytes());
        }
        let has_room = self.disk.free_bytes().map_err(Unfetched::Disk)?.min(task.room) > file.bytes + spare;
        let Some(key) = list.object_of(file).filter(|_| has_room) else { return Ok(false) };

        let remote = self.records.remote();
        let mut fault = None;
        let read = |range, crc| remote.read(&key, range, crc, file.bytes).map_err(|cause| fault = Some(cause)).ok();
        let Ok(bytes) = assemble(&self.disk, file, read) else {
            return fault.map(Unfetched::Bucket).map_or(Ok(false), Err);
        };
        self.store(file.id, &bytes, pace).map_err(Unfetched::Disk)?;
        Ok(true)
    }

    pub(super) fn remove_indexes(&mut self, is_obsolete: impl Fn(&FileId) -> bool) -> io::Result<()> {
        for id in self.indexes.keys().copied().filter(is_obsolete).collect::<Vec<_>>() {
            self.indexes.insert(id, false);
            self.disk.remove_unfinished(&id.index_name())?;
            self.indexes.remove(&id);
        }
        Ok(())
    }
}

/// The result of an eviction or a fetch: whether the files on the disk have changed.
type Placed = Result<bool, Unfetched>;

impl Unfetched {
    /// Records this error in `round`. Returns whether the disk is full.
    pub(super) fn report(self, file: &ArchiveFile, round: &mut Round) -> bool {
        round.problem = Some(match &self {
            Unfetched::Bucket(fault) => format!("cannot read {} from the bucket: {fault}", file.id.name()),
            Unfetched::Disk(cause) => format!("cannot write {}: {cause}", file.id.name()),
        });
        matches!(self, Unfetched::Disk(cause) if graven_wal::is_full(&cause))
    }
}

/// A file that the bucket has is fetched only if this many segments still fit on the disk.
const SPARE_SEGMENTS: u64 = 16;
