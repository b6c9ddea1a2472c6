//! Finds out whether a surviving node has all archived records.

use std::collections::BTreeMap;

use graven_replica::LogOffset;
use graven_replica::disk::restore::RestoreError;
use graven_replica::features::archive::table::FileList;
use graven_replica::features::replay::ReplayedState;
use graven_replica::workers::archive::file::is_intact;
use graven_replica::workers::archive::remote::has_intact_index;
use graven_wal::{Disk, Options, Recovered, Wal};

use super::recover::RecoverError;
use super::survivor::state_of;
use crate::disk::leftovers::open_without_leftovers;

/// Whether the surviving node has all archive files.
pub(super) enum SurvivorArchive {
    Complete,
    /// The node lacks the newest archive files, but still has the older files that they replaced.
    /// The value is the body of the log entry that reverts to the older files.
    Earlier(Vec<u8>),
    /// The node lacks archived records before this offset.
    LacksBefore(LogOffset),
}

/// Checks whether a node has all archived records. Returns `None` if it has, and otherwise the
/// offset at which the missing records end.
///
/// If the start of the log was ever deleted, the check must open the log to find the list of
/// archive files. That runs the same log recovery as a node startup.
///
/// # Errors
/// [`RecoverError`]: the log cannot be opened or read.
pub fn archive_lacks<D: Disk>(disk: &D, options: &Options) -> Result<Option<u64>, RecoverError> {
    let released = graven_snapshot::released(disk)?;
    if released.is_usable && released.base.map_or(released.index == 0, |base| base.next_offset == 0) {
        return Ok(None);
    }

    let (wal, recovered) = open_without_leftovers(disk.clone(), options.clone())?;
    let found = examine(&wal, &recovered)?;
    wal.close()?;
    Ok(if let SurvivorArchive::LacksBefore(offset) = found { Some(offset.0) } else { None })
}

pub(super) fn examine<D: Disk>(wal: &Wal<D>, recovered: &Recovered) -> Result<SurvivorArchive, RecoverError> {
    let mut state = state_of(wal, recovered)?;
    let log_begins = LogOffset(recovered.base.next_offset);
    let first_offset = LogOffset(state.first_offset());

    let mut intact = BTreeMap::new();
    let mut is_held =
        |id| *intact.entry(id).or_insert_with(|| is_intact(wal.disk(), id) || has_intact_index(wal.disk(), id));
    let mut lacks_before = |list: &FileList| {
        let mut kept = list.newest_first().filter(|file| file.next_offset() > first_offset);
        let lacking = kept.find(|file| !is_held(file.id));
        if log_begins > first_offset.max(list.front()) {
            Some(log_begins)
        } else {
            lacking.map(|file| file.next_offset())
        }
    };

    let Some(offset) = lacks_before(state.archive()) else { return Ok(SurvivorArchive::Complete) };
    let Some(mut list) = last_list(wal, recovered, |list| lacks_before(list).is_none())? else {
        return Ok(SurvivorArchive::LacksBefore(offset));
    };

    list.files.retain(|file| file.next_offset() > first_offset);
    state.restore_archive(FileList { as_of: state.archive().as_of, ..list });
    Ok(state.archive_entry().map_or(SurvivorArchive::Complete, |entry| SurvivorArchive::Earlier(entry.to_vec())))
}

/// Searches the log for the newest list of archive files that passes the test `is_complete`.
fn last_list<D: Disk>(
    wal: &Wal<D>,
    recovered: &Recovered,
    mut is_complete: impl FnMut(&FileList) -> bool,
) -> Result<Option<FileList>, RecoverError> {
    let disk = wal.disk();
    let reader = wal.reader();
    let base = recovered.base.index;
    let mut usable = graven_snapshot::stored(disk)?.into_iter().filter(|index| base > 0 && *index >= base);
    let oldest = usable.find_map(|index| graven_snapshot::load(disk, index).ok());
    let index = oldest.as_ref().map_or(0, |checkpoint| checkpoint.base.index);
    let mut state = ReplayedState::new(oldest.as_ref()).map_err(|cause| RestoreError::State { index, cause })?;

    let mut found = is_complete(state.archive()).then(|| state.archive().clone());
    for index in index + 1..=wal.tail().index {
        let frame = reader.frame(index).map_err(RestoreError::Read)?;
        state.push(&frame).map_err(|_| RestoreError::Contradicted { index })?;
        if frame.header().kind == graven_frame::Kind::RESERVE_COMMAND && is_complete(state.archive()) {
            found = Some(state.archive().clone());
        }
    }
    Ok(found)
}
