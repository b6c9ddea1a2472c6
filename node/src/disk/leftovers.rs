//! Judges a data directory into which a copy has mixed other files of the same node. The start,
//! `recover`, `doctor` and the `wal` commands all judge by [`find_leftovers`].
//!
//! *Leftovers* are segments that the log has released, but that a copy of its directory still has.
//! The segments before some point are leftovers if the log is damaged with them, and all of this
//! holds:
//!
//! - the rest of the log has the entry that the file `released` names, with the same chain value;
//! - a checkpoint at or after that entry matches the rest, and no checkpoint contradicts it;
//! - no entry in them is later, by term or timestamp, than the first entry of the rest.
//!
//! `released` alone proves nothing: the installation of a checkpoint writes that file before it
//! resets the log, and until then the older segments are needed. And after a return to a cold copy,
//! the files of two histories can prove each other. So leftovers are moved aside and never deleted,
//! and any other mixture is refused.
//!
//! Leftovers are moved only if the rest opens undamaged. Otherwise they are ignored, so that a
//! repair cuts the log at its own damage, and not before all live records.

use std::collections::BTreeMap;

use graven_frame::Chain;
use graven_replica::disk::proven_release::{LogExtent, proven_release};
use graven_replica::disk::restore::checkpoints_of_other_history;
use graven_snapshot::{CheckpointError, Released};
use graven_wal::inspect::{self, EntryInfo, Inspection};
use graven_wal::leftovers::{Candidates, Leftovers, SeamCause, seams};
use graven_wal::{Disk, LogBase, OpenError, Options, Recovered, SegmentId, Wal};
use tracing::warn;

use super::newest_segment::find_lost_segment;

/// Opens a node's log, after moving aside the leftovers that keep it from opening.
///
/// # Errors
/// As [`Wal::open`] and [`find_leftovers`].
pub fn open_without_leftovers<D: Disk>(disk: D, options: Options) -> Result<(Wal<D>, Recovered), OpenError> {
    check_unfinished_deletion(&disk)?;
    let damage = match Wal::open(disk.clone(), options.clone()) {
        Err(error) if error.is_damage() => error,
        opened => return opened,
    };

    let leftovers = find_leftovers(&disk)?;
    let Some(first) = leftovers.first_kept().filter(|_| !leftovers.is_rest_damaged()) else { return Err(damage) };
    let quarantine = leftovers.set_aside(&disk)?;
    warn!("moved the segments before {first} to {quarantine}: the log had released them, and a copy had kept them");
    Wal::open(disk, options)
}

/// Finds the leftovers in the directory of a stopped node. Changes nothing.
///
/// # Errors
/// [`OpenError::Mixed`] if a copy has left segments that are no proven leftovers. Other errors if
/// the log is damaged, and a file that could prove leftovers cannot be read.
pub fn find_leftovers<D: Disk>(disk: &D) -> Result<Leftovers, OpenError> {
    check_unfinished_deletion(disk)?;
    if !Leftovers::are_possible(disk) {
        return Ok(Leftovers::default());
    }

    let released = read_released(disk);
    let mut leftovers = Leftovers::default();
    if let Some(released) = released.base
        && let Some(candidates) = Leftovers::candidates(disk, released.index)?
        && is_released(disk, candidates, released)?
    {
        check_one_history(disk, candidates)?;
        leftovers = candidates.leftovers;
    }

    match seams(&leftovers.hide(disk.clone()))?.into_iter().find(|seam| seam.cause == SeamCause::Copy) {
        Some(seam) => {
            let why = format!("{NOT_RELEASED}; the {} group has the newest entry", newest_group(disk, seam.earlier)?);
            Err(seam.earlier.refusal(disk, why))
        }
        None => Ok(leftovers),
    }
}

/// Fails if a repair, which keeps the log up to its first damage, could prefer leftovers to the
/// live log. `disk` must hide the proven leftovers.
///
/// # Errors
/// [`OpenError::Mixed`], or a file cannot be read.
pub fn check_may_cut<D: Disk>(disk: &D) -> Result<(), OpenError> {
    if !Leftovers::are_possible(disk) {
        return Ok(());
    }
    for seam in seams(disk)? {
        if seam.cause != SeamCause::LikelyDamage {
            return Err(seam.earlier.refusal(disk, "a repair would keep only the first group".to_owned()));
        }
        if needs_no_earlier_files(&seam.earlier.hide(disk.clone())) {
            let why = "a repair would keep only the first group, although the second is a whole log by itself";
            return Err(seam.earlier.refusal(disk, why.to_owned()));
        }
    }
    Ok(())
}

/// The checkpoints that were made from another history than the undamaged `log`. Reads the whole
/// log.
///
/// # Errors
/// The directory cannot be read.
pub fn foreign_checkpoints<D: Disk>(disk: &D, log: &Inspection) -> Result<Vec<u64>, OpenError> {
    let chains = chains_at(disk, &usable(graven_snapshot::stored(disk))?.unwrap_or_default())?;
    Ok(checkpoints_of_other_history(disk, &log.base, &log.tail, |index| chains.get(&index).copied()))
}

/// `indexes` must be sorted. Of several entries with one index, the last has superseded the others.
fn chains_at<D: Disk>(disk: &D, indexes: &[u64]) -> Result<BTreeMap<u64, Chain>, OpenError> {
    let headers = inspect::entries(disk)?.flatten().map(|entry| entry.header);
    let wanted = headers.filter(|header| indexes.binary_search(&header.index).is_ok());
    Ok(wanted.map(|header| (header.index, header.chain)).collect())
}

/// Whether the log after `candidates` has the entry `released`, and a checkpoint to start from.
fn is_released<D: Disk>(disk: &D, candidates: Candidates, released: LogBase) -> Result<bool, OpenError> {
    let mut stored = usable(graven_snapshot::stored(disk))?.unwrap_or_default();
    stored.retain(|index| (released.index..=candidates.last_index.unwrap_or(u64::MAX)).contains(index));

    let mut chains = chains_at(&candidates.leftovers.hide(disk.clone()), &[&[released.index], &stored[..]].concat())?;
    chains.insert(candidates.base.index, candidates.base.chain);
    let has = |entry: LogBase| chains.get(&entry.index) == Some(&entry.chain);

    for index in stored.into_iter().filter(|_| has(released)) {
        let checkpoint = usable(graven_snapshot::load(disk, index))?;
        if checkpoint.is_some_and(|found| found.cluster == candidates.identity.cluster && has(found.base)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Fails if anything shows that the files of `candidates`, or others beside the log, come from a
/// history that went on without the rest of the log.
fn check_one_history<D: Disk>(disk: &D, candidates: Candidates) -> Result<(), OpenError> {
    let Candidates { leftovers, identity, base, last_index } = candidates;
    let refuse = |why: String| Err(leftovers.refusal(disk, why));
    let rest = leftovers.hide(disk.clone());

    let mut kept = inspect::entries(&rest)?.flatten().map(|entry| LogBase::after(&entry.header));
    let first = kept.find(|entry| entry.index > base.index).unwrap_or(base);
    let is_leftover = |entry: &EntryInfo| Some(entry.segment) < leftovers.first_kept();
    let mut earlier = inspect::entries(disk)?.flatten().take_while(is_leftover).map(|entry| entry.header);
    if let Some(later) = earlier.find(|entry| entry.term > first.term || entry.timestamp_ms > first.timestamp_ms) {
        let what = if later.timestamp_ms > first.timestamp_ms { "was written later" } else { "has a higher term" };
        return refuse(format!("entry {} in the first group {what} than the beginning of the second", later.index));
    }

    let Some(last_index) = last_index else { return Ok(()) };
    let foreign = foreign_checkpoints(&rest, &inspect::scan(&rest)?)?;
    let stored = usable(graven_snapshot::stored(disk))?.unwrap_or_default();
    let beyond = stored.into_iter().find(|index| *index > last_index);
    if let Some(index) = foreign.first().copied().or(beyond) {
        return refuse(format!("{} does not belong to the second group", graven_snapshot::name_of(index)));
    }
    find_lost_segment(disk, &identity, last_index).map_or(Ok(()), refuse)
}

/// Fails if opening the log would delete segments that `released` does not account for.
fn check_unfinished_deletion<D: Disk>(disk: &D) -> Result<(), OpenError> {
    // Opening the log reports a directory that cannot be listed.
    let Ok(Some(marked)) = Leftovers::of_unfinished_deletion(disk) else { return Ok(()) };
    let Ok(rest) = inspect::scan(disk) else { return Ok(()) };
    if rest.identity.is_journal() {
        return Ok(());
    }

    let released = read_released(disk);
    let mut chains = chains_at(disk, &[released.index])?;
    chains.insert(rest.base.index, rest.base.chain);
    let is_other = released.base.zip(chains.get(&released.index)).is_some_and(|(noted, chain)| noted.chain != *chain);
    if rest.base.index > released.index || is_other {
        let why = format!("a file `deleting-before-*` marks the first group for deletion, although {NOT_RELEASED}");
        return Err(marked.refusal(disk, why));
    }
    Ok(())
}

/// Whether the log is undamaged, and its tables show that all earlier records were trimmed or
/// archived.
fn needs_no_earlier_files<D: Disk>(disk: &D) -> bool {
    let Some(log) = inspect::scan(disk).ok().filter(|log| log.damage.is_empty()) else { return false };
    let Ok(entries) = inspect::entries(disk) else { return false };
    let entries: BTreeMap<u64, EntryInfo> = entries.flatten().map(|entry| (entry.header.index, entry)).collect();

    let extent = LogExtent {
        cluster: log.identity.cluster,
        base: log.base,
        known_commit: log.known_commit,
        last_index: log.tail.index,
    };
    let frame = |index: u64| inspect::frame(disk, entries.get(&index)?).ok();
    proven_release(disk, extent, &Released::default(), frame).is_some()
}

/// Whether the entry that was written last is among the `earlier` files or the others, in a word.
fn newest_group<D: Disk>(disk: &D, earlier: Leftovers) -> Result<&'static str, OpenError> {
    let newest = inspect::entries(disk)?.flatten().max_by_key(|entry| entry.header.timestamp_ms);
    let is_earlier = newest.is_some_and(|entry| Some(entry.segment) < earlier.first_kept());
    Ok(if is_earlier { "first" } else { "second" })
}

/// An unreadable file proves nothing. Each caller reads it again, and reports it.
fn read_released<D: Disk>(disk: &D) -> Released {
    graven_snapshot::released(disk).unwrap_or_default()
}

/// The result of reading checkpoints; `None` for a flawed file.
fn usable<T>(read: Result<T, CheckpointError>) -> Result<Option<T>, OpenError> {
    match read {
        Err(CheckpointError::Io { cause, .. }) => {
            Err(OpenError::Io { operation: "read the checkpoints in", segment: SegmentId(0), at: 0, cause })
        }
        read => Ok(read.ok()),
    }
}

const NOT_RELEASED: &str =
    "the file `released` and the checkpoints do not show that the log has released the first group";
