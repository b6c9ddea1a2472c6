//! Segment files from before the log's beginning, which a copy of the directory has kept.
//!
//! A copy in two passes, or over an older copy, keeps the segments that the log has deleted
//! meanwhile. They do not lead to the later segments, so the log looks damaged. This module finds
//! where the log could begin instead. Only the owner of the log can prove that the earlier files
//! hold nothing that it needs.

use std::io;

use crate::error::{OpenError, SegmentId};
use crate::format::{segment_name, segment_of};
use crate::inspect;
use crate::open::replay::Replay;
use crate::open::{Surveyed, check_unlocked, identify, io_at, judge, list_segments, lock, replay_all, survey};
use crate::repair::TolerantDisk;
use crate::storage::disk::{Disk, LockError, WriteMode, remove_if_there};
use crate::types::{LogBase, Options};

/// The segment files before the one with which a log begins. The default is no file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leftovers {
    first_kept: u64,
    is_rest_damaged: bool,
}

/// Files that may be leftovers, and the beginning of the log without them.
#[derive(Debug, Clone, Copy)]
pub struct Candidates {
    /// The files.
    pub leftovers: Leftovers,
    /// The cluster that owns the log.
    pub cluster: u128,
    /// The entry just before the first one of the remaining log.
    pub base: LogBase,
    /// The index of the remaining log's last entry; `None` if that log is damaged.
    pub last_index: Option<u64>,
}

impl Leftovers {
    /// Looks for the files without which a damaged, closed log opens, or is intact up to a later
    /// point, and begins no later than after entry `released`. Changes nothing.
    ///
    /// # Errors
    /// A file of the damaged log cannot be read.
    pub fn candidates<D: Disk>(disk: &D, released: u64) -> Result<Option<Candidates>, OpenError> {
        let is_damaged = inspect::scan(disk).map_or_else(|error| error.is_damage(), |log| !log.damage.is_empty());
        if !is_damaged || check_unlocked(disk).is_err() {
            return Ok(None);
        }

        let surveyed = survey(&TolerantDisk::new(disk.clone()), &list_segments(disk)?)?;
        let openings = surveyed.iter().skip(1).filter(|file| file.is_own()).filter_map(Surveyed::good);
        for first in openings.rev().filter(|opening| opening.base.index <= released) {
            let leftovers = Leftovers { first_kept: first.segment, is_rest_damaged: false };
            let rest = leftovers.hide(disk.clone());
            let intact_rest = match inspect::scan(&rest) {
                Ok(log) if log.damage.is_empty() => Some(log),
                // The segment may supersede entries of its predecessor, which must then stay too.
                Err(OpenError::WrongChain { .. }) => continue,
                Err(error) if !error.is_damage() => return Err(error),
                // The earlier segments lead to this one, so they are part of the damaged log.
                _ if first_damage(&rest)? == first_damage(&Leftovers::default().hide(disk.clone()))? => break,
                _ => None,
            };

            let leftovers = Leftovers { is_rest_damaged: intact_rest.is_none(), ..leftovers };
            let base = intact_rest.as_ref().map_or(first.base, |log| log.base);
            let last_index = intact_rest.map(|log| log.tail.index);
            let candidates = Candidates { leftovers, cluster: first.identity.cluster, base, last_index };
            return Ok((base.index <= released).then_some(candidates));
        }
        Ok(None)
    }

    /// Whether the log has damage of its own after the leftovers.
    #[must_use]
    pub fn is_rest_damaged(self) -> bool {
        self.is_rest_damaged
    }

    /// The segment with which the log begins; `None` if there are no leftovers.
    #[must_use]
    pub fn first_kept(self) -> Option<SegmentId> {
        (self.first_kept > 0).then_some(SegmentId(self.first_kept))
    }

    /// A view of `disk` that does not list the leftovers.
    pub fn hide<D: Disk>(self, disk: D) -> WithoutLeftovers<D> {
        WithoutLeftovers { disk, leftovers: self }
    }

    /// Durably deletes the leftovers. The log must be closed.
    ///
    /// # Errors
    /// The log is open, or a disk error.
    pub fn delete<D: Disk>(self, disk: &D) -> Result<(), OpenError> {
        let _lock = lock(disk)?;

        // Power fails here: any subset of the files may remain. They either lead to the rest of the
        // log, or are found again.
        for id in list_segments(disk)?.into_iter().filter(|id| *id < self.first_kept) {
            remove_if_there(disk, &segment_name(id)).map_err(io_at("remove", id, 0))?;
        }
        disk.sync_dir().map_err(io_at("sync", 0, 0))
    }
}

/// Describes the first damage that keeps the log from opening; `None` if there is none.
fn first_damage<D: Disk>(disk: &D) -> Result<Option<String>, OpenError> {
    let disk = TolerantDisk::new(disk.clone());
    let surveyed = survey(&disk, &list_segments(&disk)?)?;
    let verdicts = judge(&surveyed, &identify(&surveyed, &Options::default())?);

    match replay_all(&disk, &surveyed, &verdicts, &mut Replay::new(&disk)) {
        Err(error) if error.is_damage() => Ok(Some(error.to_string())),
        replayed => replayed.map(|()| None),
    }
}

/// A [`Disk`] that does not list [`Leftovers`], for the inspection and salvage of a closed log.
#[derive(Debug, Clone)]
pub struct WithoutLeftovers<D> {
    disk: D,
    leftovers: Leftovers,
}

impl<D: Disk> Disk for WithoutLeftovers<D> {
    type File = D::File;
    type Lock = D::Lock;

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = self.disk.list()?;
        names.retain(|name| segment_of(name).is_none_or(|id| id >= self.leftovers.first_kept));
        Ok(names)
    }

    fn create(&self, name: &str, mode: WriteMode) -> io::Result<D::File> {
        self.disk.create(name, mode)
    }

    fn open(&self, name: &str, mode: Option<WriteMode>) -> io::Result<D::File> {
        self.disk.open(name, mode)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.disk.create_dir(name)
    }

    fn sync_subdir(&self, name: &str) -> io::Result<()> {
        self.disk.sync_subdir(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn lock(&self, name: &str) -> Result<D::Lock, LockError> {
        self.disk.lock(name)
    }

    fn lock_holder(&self, name: &str) -> io::Result<Option<u32>> {
        self.disk.lock_holder(name)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }

    fn random(&self) -> io::Result<u64> {
        self.disk.random()
    }
}
