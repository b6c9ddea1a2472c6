//! Segment files from before the log's beginning, which a copy of the directory has kept.
//!
//! A copy in two passes, or over an older copy, keeps the segments that the log has deleted
//! meanwhile. They do not lead to the later segments, so the log looks damaged. This module finds
//! where the log could begin instead, and where the files of two copies meet. Only the owner of the
//! log can tell whether the earlier files hold something that it needs.

use std::io;

use crate::error::{OpenError, SegmentId};
use crate::format::{segment_name, segment_of};
use crate::inspect;
use crate::open::recovery::RecordsIn;
use crate::open::replay::{Ending, Replay};
use crate::open::{Surveyed, check_unlocked, identify, judge, list_segments, lock, replay_all, survey};
use crate::repair::TolerantDisk;
use crate::salvage::quarantine_name;
use crate::storage::disk::{Disk, LockError, WriteMode};
use crate::types::{Identity, LogBase, Options};
use crate::writer::joint_release;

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
    /// The owner of the log.
    pub identity: Identity,
    /// The entry just before the first one of the remaining log.
    pub base: LogBase,
    /// The index of the remaining log's last entry; `None` if that log is damaged.
    pub last_index: Option<u64>,
}

/// A place at which a segment does not lead to the next one in use.
#[derive(Debug, Clone, Copy)]
pub struct Seam {
    /// The files before the place.
    pub earlier: Leftovers,
    /// What can have caused it.
    pub cause: SeamCause,
}

/// What can have left a [`Seam`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeamCause {
    /// Only a copy: the earlier segment is intact, and was never followed by the later one.
    Copy,
    /// A copy, or the loss of a segment's end at exactly the boundary of a record.
    LikelyCopy,
    /// A lost file or damaged bytes, or a copy.
    LikelyDamage,
}

impl Leftovers {
    /// Whether the log is closed and looks damaged, as it does with leftovers.
    pub fn are_possible<D: Disk>(disk: &D) -> bool {
        !is_open(disk) && inspect::scan(disk).map_or_else(|error| error.is_damage(), |log| !log.damage.is_empty())
    }

    /// Looks for the files without which a damaged, closed log opens, or is intact up to a later
    /// point, and begins no later than after entry `released`. Changes nothing.
    ///
    /// # Errors
    /// A file of the damaged log cannot be read.
    pub fn candidates<D: Disk>(disk: &D, released: u64) -> Result<Option<Candidates>, OpenError> {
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
            let candidates = Candidates { leftovers, identity: first.identity, base, last_index };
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

    /// The segments that opening a closed log would delete, to finish a deletion that a crash has
    /// interrupted. A copy can have brought the note of that deletion from another directory.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn of_unfinished_deletion<D: Disk>(disk: &D) -> io::Result<Option<Leftovers>> {
        let names = disk.list()?;
        let has_earlier = |kept: &u64| names.iter().filter_map(|name| segment_of(name)).any(|id| id < *kept);
        let first_kept = joint_release::first_kept(&names).filter(|kept| has_earlier(kept) && !is_open(disk));
        Ok(first_kept.map(|first_kept| Leftovers { first_kept, is_rest_damaged: false }))
    }

    /// The error for a directory in which these files cannot be told from the log. `why` continues
    /// the sentence that names both.
    #[must_use]
    pub fn refusal<D: Disk>(self, disk: &D, why: String) -> OpenError {
        let names = disk.list().unwrap_or_default();
        let ids = || names.iter().filter_map(|name| segment_of(name));
        let range = |is_earlier: bool| {
            let ids = ids().filter(|id| (*id < self.first_kept) == is_earlier);
            (SegmentId(ids.clone().min().unwrap_or(self.first_kept)), SegmentId(ids.max().unwrap_or(self.first_kept)))
        };
        OpenError::Mixed { earlier: range(true), later: range(false), why }
    }

    /// Durably moves the leftovers into a new quarantine directory, and returns its name. The log
    /// must be closed.
    ///
    /// # Errors
    /// The log is open, or [`OpenError::Mixed`] if the disk refuses the move.
    pub fn set_aside<D: Disk>(self, disk: &D) -> Result<String, OpenError> {
        let _lock = lock(disk)?;
        let quarantine = quarantine_name(disk)?;
        let ids = list_segments(disk)?;

        let move_all = || {
            disk.create_dir(&quarantine)?;
            disk.sync_dir()?;
            // Power fails here: any subset of the files may remain. They either lead to the rest of
            // the log, or are found again.
            for name in ids.into_iter().filter(|id| *id < self.first_kept).map(segment_name) {
                disk.rename(&name, &format!("{quarantine}/{name}"))?;
            }
            disk.sync_subdir(&quarantine)?;
            disk.sync_dir()
        };
        match move_all() {
            Ok(()) => Ok(quarantine),
            Err(cause) => {
                let why =
                    format!("the log has released the first group, which cannot be moved to {quarantine}: {cause}");
                Err(self.refusal(disk, why))
            }
        }
    }
}

/// Lists the places at which a node's segments do not continue each other. A journal has none,
/// because its salvage leaves gaps of its own. Changes nothing.
///
/// # Errors
/// There is no log, or a file cannot be read.
pub fn seams<D: Disk>(disk: &D) -> Result<Vec<Seam>, OpenError> {
    let disk = TolerantDisk::new(disk.clone());
    let surveyed = survey(&disk, &list_segments(&disk)?)?;
    let in_use: Vec<&Surveyed> = surveyed.iter().filter(|file| file.is_own()).collect();

    let mut seams = Vec::new();
    for pair in in_use.windows(2) {
        let (Some(opening), Some(next)) = (pair[0].good(), pair[1].good()) else { continue };
        let is_adjacent = next.segment == opening.segment + 1;
        let leads_on = is_adjacent && Replay::new(&disk).segment(&disk, opening, pair[0].len, Some(next)).is_ok();
        if leads_on || opening.identity.is_journal() {
            continue;
        }

        let mut alone = Replay::new(&disk);
        match alone.segment(&disk, opening, pair[0].len, None) {
            Err(error) if !error.is_damage() => return Err(error),
            _ => {}
        }
        let mut between = surveyed.iter().filter(|file| (opening.segment + 1..next.segment).contains(&file.id));
        let has_only_spares_between = between.all(|file| file.records == RecordsIn::None);

        let cause = match alone.ended {
            Some(end) if end.sealed && is_adjacent => SeamCause::Copy,
            Some(end) if !end.sealed && !is_adjacent && has_only_spares_between => SeamCause::Copy,
            Some(end) if !end.sealed && end.ending == Ending::Clean => SeamCause::LikelyCopy,
            _ => SeamCause::LikelyDamage,
        };
        seams.push(Seam { earlier: Leftovers { first_kept: next.segment, is_rest_damaged: false }, cause });
    }
    Ok(seams)
}

/// Whether a process may have the log open, so that its files can change at any time.
fn is_open<D: Disk>(disk: &D) -> bool {
    check_unlocked(disk).is_err()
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
