//! Recognises *leftovers*: segments that the log has released, but that a copy of its directory
//! still has. They would otherwise look like damage. The start, `recover`, `doctor` and the `wal`
//! commands all judge by [`find_leftovers`].
//!
//! The segments before some point are leftovers if the log is damaged with them, and all of this
//! holds:
//!
//! - the rest of the log begins no later than the file `released` says;
//! - a checkpoint at or after the released entry matches its chain.
//!
//! `released` alone proves nothing: the installation of a checkpoint writes that file before it
//! resets the log, and until then the older segments are needed.
//!
//! Leftovers are deleted only if the rest opens undamaged. Otherwise they are ignored, so that a
//! repair cuts the log at its own damage, and not before all live records.

use graven_snapshot::{Checkpoint, CheckpointError};
use graven_wal::inspect;
use graven_wal::leftovers::{Candidates, Leftovers};
use graven_wal::{Disk, LogBase, OpenError, Options, Recovered, SegmentId, Wal};
use tracing::warn;

/// Opens a node's log, after deleting the leftovers that keep it from opening.
///
/// # Errors
/// As [`Wal::open`].
pub fn open_without_leftovers<D: Disk>(disk: D, options: Options) -> Result<(Wal<D>, Recovered), OpenError> {
    let damage = match Wal::open(disk.clone(), options.clone()) {
        Err(error) if error.is_damage() => error,
        opened => return opened,
    };

    let leftovers = find_leftovers(&disk)?;
    let Some(first) = leftovers.first_kept().filter(|_| !leftovers.is_rest_damaged()) else { return Err(damage) };
    leftovers.delete(&disk)?;
    warn!("deleted the segments before {first}: the log had released them, and a copy of its directory had kept them");
    Wal::open(disk, options)
}

/// Finds the leftovers in the directory of a stopped node. Changes nothing.
///
/// # Errors
/// The log is damaged, and a file that could prove leftovers cannot be read.
pub fn find_leftovers<D: Disk>(disk: &D) -> Result<Leftovers, OpenError> {
    // Without `released` nothing is proven. Each caller reads that file again, and reports it.
    let released = graven_snapshot::released(disk).map_or(0, |released| released.index);
    if released == 0 {
        return Ok(Leftovers::default());
    }
    let Some(candidates) = Leftovers::candidates(disk, released)? else { return Ok(Leftovers::default()) };

    let stored = usable(graven_snapshot::stored(disk))?.unwrap_or_default();
    let in_rest = released..=candidates.last_index.unwrap_or(u64::MAX);
    for index in stored.into_iter().filter(|index| in_rest.contains(index)) {
        if let Some(checkpoint) = usable(graven_snapshot::load(disk, index))?
            && matches(disk, candidates, &checkpoint)?
        {
            return Ok(candidates.leftovers);
        }
    }
    Ok(Leftovers::default())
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

/// Whether `checkpoint` ends with an entry of the log after `candidates`, or with the entry before
/// its first one.
fn matches<D: Disk>(disk: &D, candidates: Candidates, checkpoint: &Checkpoint) -> Result<bool, OpenError> {
    if checkpoint.cluster != candidates.cluster {
        return Ok(false);
    }

    // A checkpoint's last entry is committed, so a matching entry cannot have been superseded.
    let is_last = |entry: LogBase| (entry.index, entry.chain) == (checkpoint.base.index, checkpoint.base.chain);
    let entries = inspect::entries(&candidates.leftovers.hide(disk.clone()))?;
    Ok(is_last(candidates.base) || entries.flatten().any(|entry| is_last(LogBase::after(&entry.header))))
}
