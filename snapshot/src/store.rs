//! Saves, loads, lists and removes the checkpoint files in a node's data directory.

use std::io;
use std::path::Path;

use graven_wal::{Disk, DiskFile, LogBase, WriteMode, is_unreadable};

use crate::aside::{rename_damaged, rename_numbered};
use crate::format::{Checkpoint, Flaw, HEADER_BYTES, Head, file_bytes_max};
use crate::spare::{SPARE, keep_spare, spare_bytes};

const PREFIX: &str = "checkpoint-";
/// The temporary file name of a checkpoint that is being written.
const UNFINISHED: &str = "checkpoint.new";
/// The temporary name of a checkpoint received from the leader. The file is renamed once the log
/// has been reset to start after the checkpoint.
const STAGED: &str = "checkpoint.install";
/// Bounds the search for an unused name in [`move_above`]. Each copy of a checkpoint needs a
/// truncation of its own, so no real directory has this many.
const MOVED_COPIES_MAX: u32 = 10_000;

/// Why a checkpoint was not saved or not loaded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    /// A file operation failed. [`CheckpointError::is_full`] tells whether the cause is only a full
    /// disk.
    #[error("cannot {operation} {name}: {cause}")]
    Io {
        /// The verb for the error message, such as "open" or "sync".
        operation: &'static str,
        /// The file or subdirectory that the operation was for, relative to the data directory.
        name: String,
        /// The operating system's error. Its kind distinguishes a full disk or a missing file from
        /// other failures.
        #[source]
        cause: io::Error,
    },
    /// The file is damaged, or was written by a newer version.
    #[error("{name} is not usable: {flaw}")]
    Flawed {
        /// The file's name within the data directory.
        name: String,
        /// The first check that the file failed.
        flaw: Flaw,
    },
    /// The state is too large for a checkpoint. Nothing was changed.
    #[error("the state has {size} bytes, the limit of a checkpoint is {limit}; write it with `body::BodyWriter`")]
    TooLarge {
        /// The size of the state in bytes.
        size: usize,
        /// [`crate::STATE_BYTES_MAX`].
        limit: usize,
    },
    /// An argument is invalid. Nothing was changed.
    #[error("{reason}")]
    InvalidArgument {
        /// The argument and the rule that it violates.
        reason: String,
    },
}

impl CheckpointError {
    /// Whether the disk or the user's quota is full, in which case a later retry may succeed.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, CheckpointError::Io { cause, .. } if graven_wal::is_full(cause))
    }
}

pub(crate) fn failed(operation: &'static str, name: &str) -> impl FnOnce(io::Error) -> CheckpointError {
    let name = name.to_owned();
    move |cause| CheckpointError::Io { operation, name, cause }
}

/// The file name of the checkpoint that ends with entry `index`.
#[must_use]
pub fn name_of(index: u64) -> String {
    format!("{PREFIX}{index:016x}")
}

/// Maps a failed read to an error. An unreadable sector counts as a damaged file; any other failure
/// is an I/O error.
fn read_error(name: &str) -> impl FnOnce(io::Error) -> CheckpointError {
    let name = name.to_owned();
    move |cause| match is_unreadable(&cause) {
        true => CheckpointError::Flawed { name, flaw: Flaw::Unreadable },
        false => failed("read", &name)(cause),
    }
}

fn index_of(name: &str) -> Option<u64> {
    let index = u64::from_str_radix(name.strip_prefix(PREFIX)?, 16).ok()?;
    (name_of(index) == name).then_some(index)
}

/// Writes a checkpoint file atomically and durably, replacing any checkpoint of the same log index.
///
/// On a full disk no file remains. After any other I/O error the checkpoint may exist or not; the
/// disk is unreliable, and the log on that disk should be closed.
///
/// # Errors
/// [`CheckpointError::TooLarge`], [`CheckpointError::Io`].
pub fn save<D: Disk>(disk: &D, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
    save_as(disk, checkpoint, &name_of(checkpoint.base.index))
}

/// Writes a checkpoint received from the leader durably, under a temporary name. To complete the
/// install, durably reset the log to start after the checkpoint, then call [`settle`]. Replaces a
/// checkpoint that was staged earlier.
///
/// # Errors
/// As [`save`].
pub fn stage<D: Disk>(disk: &D, checkpoint: &Checkpoint) -> Result<(), CheckpointError> {
    save_as(disk, checkpoint, STAGED)
}

/// Completes or rolls back the install of a checkpoint that [`stage`] wrote. `base` is the index
/// just before the log's first entry. If the checkpoint ends at `base`, its file gets its final
/// name. Otherwise the file is removed. Also removes a checkpoint that a crash left half-written.
///
/// # Errors
/// [`CheckpointError::Io`].
pub fn settle<D: Disk>(disk: &D, base: u64) -> Result<(), CheckpointError> {
    remove_if_there(disk, UNFINISHED)?;
    match head(disk, STAGED) {
        Err(CheckpointError::Io { cause, .. }) if cause.kind() == io::ErrorKind::NotFound => return Ok(()),
        Ok(found) if found.index == base => {
            disk.rename(STAGED, &name_of(base)).map_err(failed("rename", STAGED))?;
        }
        // The install did not complete. Drop the received checkpoint; the leader will offer a
        // checkpoint again.
        Ok(_) | Err(CheckpointError::Flawed { .. }) => remove_if_there(disk, STAGED)?,
        Err(error) => return Err(error),
    }
    disk.sync_dir().map_err(failed("sync the directory of", STAGED))
}

/// Whether a received checkpoint that ends at index `base` is waiting for [`settle`] to give it its
/// final name.
///
/// # Errors
/// [`CheckpointError::Io`].
pub fn is_staged<D: Disk>(disk: &D, base: u64) -> Result<bool, CheckpointError> {
    match head(disk, STAGED) {
        Ok(found) => Ok(found.index == base),
        Err(CheckpointError::Io { cause, .. }) if cause.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(CheckpointError::Flawed { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

fn save_as<D: Disk>(disk: &D, checkpoint: &Checkpoint, name: &str) -> Result<(), CheckpointError> {
    let bytes = checkpoint.try_encode()?;
    let mut written = write_whole(disk, UNFINISHED, name, &bytes);
    if written.as_ref().is_err_and(CheckpointError::is_full) && spare_bytes(disk) > 0 {
        remove_if_there(disk, SPARE)?;
        written = write_whole(disk, UNFINISHED, name, &bytes);
    }

    if written.as_ref().is_err_and(CheckpointError::is_full) {
        remove_if_there(disk, UNFINISHED)?;
        // Recreate the reserve file, although this checkpoint did not fit. Otherwise log segments
        // would take the freed space, which may suffice for a later, smaller checkpoint.
        keep_spare(disk)?;
    }
    written
}

/// Writes a file atomically: writes and syncs it as `temporary`, then renames it durably to `name`.
pub(crate) fn write_whole<D: Disk>(disk: &D, temporary: &str, name: &str, bytes: &[u8]) -> Result<(), CheckpointError> {
    disk.remove_unfinished(temporary).map_err(failed("remove", temporary))?;
    let file = disk.create(temporary, WriteMode::Buffered).map_err(failed("create", temporary))?;
    // Allocate first, so that a full disk is noticed before a byte is written.
    file.allocate(bytes.len() as u64).map_err(failed("allocate space for", temporary))?;
    file.write_at(0, bytes).map_err(failed("write", temporary))?;
    file.sync_data().map_err(failed("sync", temporary))?;
    disk.rename(temporary, name).map_err(failed("rename", temporary))?;
    disk.sync_dir().map_err(failed("sync the directory of", name))
}

pub(crate) fn remove_if_there<D: Disk>(disk: &D, name: &str) -> Result<(), CheckpointError> {
    match disk.remove(name) {
        Err(cause) if cause.kind() != io::ErrorKind::NotFound => Err(failed("remove", name)(cause)),
        _ => Ok(()),
    }
}

/// The indexes of the checkpoints in the directory, ascending. Their contents are not checked.
///
/// # Errors
/// [`CheckpointError::Io`].
pub fn stored<D: Disk>(disk: &D) -> Result<Vec<u64>, CheckpointError> {
    let names = disk.list().map_err(failed("list the directory of", PREFIX))?;
    let mut indexes: Vec<u64> = names.iter().filter_map(|name| index_of(name)).collect();
    indexes.sort_unstable();
    Ok(indexes)
}

/// Loads and verifies the checkpoint that ends with entry `index`.
///
/// # Errors
/// [`CheckpointError`].
pub fn load<D: Disk>(disk: &D, index: u64) -> Result<Checkpoint, CheckpointError> {
    let name = name_of(index);
    let bytes = read(disk, &name, file_bytes_max())?;
    let flawed = |flaw| CheckpointError::Flawed { name: name.clone(), flaw };
    let checkpoint = Checkpoint::decode(&bytes).map_err(flawed)?;
    check_name(index, &checkpoint.base)?;
    Ok(checkpoint)
}

/// Reads only the header of a checkpoint and returns its position in the log.
///
/// # Errors
/// [`CheckpointError`].
pub fn read_base<D: Disk>(disk: &D, index: u64) -> Result<LogBase, CheckpointError> {
    let base = head(disk, &name_of(index))?;
    check_name(index, &base)?;
    Ok(base)
}

/// Checks that the file that is named after the entry `index` ends with that entry.
fn check_name(index: u64, base: &LogBase) -> Result<(), CheckpointError> {
    if base.index == index {
        Ok(())
    } else {
        Err(CheckpointError::Flawed { name: name_of(index), flaw: Flaw::Misnamed { index: base.index } })
    }
}

fn head<D: Disk>(disk: &D, name: &str) -> Result<LogBase, CheckpointError> {
    let file = disk.open(name, None).map_err(failed("open", name))?;
    let mut head = [0; HEADER_BYTES];
    let have = file.read_at(0, &mut head).map_err(read_error(name))?;
    let flawed = |flaw| CheckpointError::Flawed { name: name.to_owned(), flaw };
    Head::decode(&head[..have]).map(|head| head.base).map_err(flawed)
}

fn read<D: Disk>(disk: &D, name: &str, max_bytes: usize) -> Result<Vec<u8>, CheckpointError> {
    let file = disk.open(name, None).map_err(failed("open", name))?;
    let len = file.len().map_err(failed("read the length of", name))?;
    // Read at most one byte more than the size limit, which is enough to detect a file that is too
    // long.
    let mut bytes = vec![0; usize::try_from(len).unwrap_or(usize::MAX).min(max_bytes + 1)];
    // Retry once: the error may be temporary, and this may be the only checkpoint.
    file.read_exact_at(0, &mut bytes).or_else(|_| file.read_exact_at(0, &mut bytes)).map_err(read_error(name))?;
    Ok(bytes)
}

/// Durably removes up to `max_count` checkpoints with a log index below `index`, oldest first.
/// Returns whether more such checkpoints remain.
///
/// # Errors
/// [`CheckpointError::Io`].
pub fn forget<D: Disk>(disk: &D, index: u64, max_count: usize) -> Result<bool, CheckpointError> {
    let below: Vec<u64> = stored(disk)?.into_iter().filter(|stored| *stored < index).collect();
    if below.is_empty() {
        return Ok(false);
    }

    for old in below.iter().take(max_count) {
        assert!(*old < index, "the log needs the checkpoint {old}");
        remove_if_there(disk, &name_of(*old))?;
    }
    disk.sync_dir().map_err(failed("sync the directory of", PREFIX))?;
    Ok(below.len() > max_count)
}

/// Renames a damaged checkpoint, so that it is not used but can be inspected. Returns the new name.
///
/// Keeps up to [`crate::body::ASIDE_MAX`] copies of one file; any further copy replaces the last.
///
/// # Errors
/// [`CheckpointError::Io`].
pub fn set_aside<D: Disk>(disk: &D, index: u64) -> Result<String, CheckpointError> {
    let name = name_of(index);
    let aside = rename_damaged(disk, &name).map_err(failed("rename", &name))?;
    disk.sync_dir().map_err(failed("sync the directory of", &name))?;
    Ok(aside)
}

/// Moves the checkpoints with a log index above `last` into the subdirectory `into`, and returns
/// how many were moved. Used when the log is being truncated after `last`. If a file's name is
/// taken in `into`, it gets the suffix `.2`, `.3` and so on.
///
/// # Errors
/// [`CheckpointError::InvalidArgument`] if `into` ends in no name; [`CheckpointError::Io`].
pub fn move_above<D: Disk>(disk: &D, last: u64, into: &str) -> Result<usize, CheckpointError> {
    if Path::new(into).file_name().is_none() {
        let reason = format!("cannot move checkpoints into {into:?}; name a subdirectory of the data directory");
        return Err(CheckpointError::InvalidArgument { reason });
    }

    let above: Vec<u64> = stored(disk)?.into_iter().filter(|index| *index > last).collect();
    if above.is_empty() {
        return Ok(0);
    }

    disk.create_dir(into).map_err(failed("create the directory", into))?;
    for index in &above {
        let name = name_of(*index);
        rename_numbered(disk, &name, &format!("{into}/{name}"), MOVED_COPIES_MAX).map_err(failed("move", &name))?;
    }
    disk.sync_subdir(into).map_err(failed("sync the directory", into))?;
    disk.sync_dir().map_err(failed("sync the directory of", into))?;
    Ok(above.len())
}

#[cfg(test)]
mod tests {
    use graven_wal::sim::SimDisk;

    use super::*;

    fn checkpoint(index: u64) -> Checkpoint {
        let base = LogBase { index, term: 1, ..LogBase::default() };
        Checkpoint { cluster: 5, base, state: vec![index as u8; 5000] }
    }

    #[test]
    fn a_checkpoint_that_does_not_fit_leaves_the_reserve_in_place() {
        let disk = SimDisk::new(1);
        disk.full(Some(12_000));
        save(&disk, &checkpoint(1)).expect("empty disk");
        keep_spare(&disk).expect("healthy disk");

        let large = Checkpoint { state: vec![2; 9000], ..checkpoint(2) };
        assert!(save(&disk, &large).is_err_and(|error| error.is_full()));
        assert!(spare_bytes(&disk) > 5000);
    }

    #[test]
    fn power_cut_at_every_call_leaves_the_old_one_or_both() {
        for cut in 0.. {
            let disk = SimDisk::new(cut);
            save(&disk, &checkpoint(1)).expect("empty disk");
            disk.power_off_after(cut);
            let saved = save(&disk, &checkpoint(2));
            let disk = disk.crash(cut);
            let found = stored(&disk).expect("directory listing");
            assert_eq!(load(&disk, 1).expect("first checkpoint is intact"), checkpoint(1), "call {cut}");
            assert!(saved.is_err() || found == [1, 2], "call {cut}: a saved checkpoint is missing");
            if found.contains(&2) {
                assert_eq!(load(&disk, 2).expect("checkpoint is complete or missing"), checkpoint(2), "call {cut}");
            }
            settle(&disk, 0).expect("healthy disk");
            save(&disk, &checkpoint(2)).expect("retry succeeds");
            if saved.is_ok() {
                assert!(cut >= 5, "every step was interrupted");
                return;
            }
        }
    }

    #[test]
    fn a_staged_one_gets_its_name_when_the_log_begins_behind_it() {
        let disk = SimDisk::new(4);
        stage(&disk, &checkpoint(9)).expect("free space");
        assert_eq!(stored(&disk).expect("directory listing"), [0; 0]);
        let other = disk.copy();
        settle(&other, 3).expect("healthy disk");
        assert_eq!(
            (stored(&other).expect("directory listing"), other.names().len()),
            (vec![], 0),
            "the log was not reset"
        );
        settle(&disk, 9).expect("healthy disk");
        assert_eq!(load(&disk, 9).expect("exists"), checkpoint(9));
        settle(&disk, 9).expect("no change");
    }

    #[test]
    fn a_full_disk_refuses_it_and_nothing_is_left() {
        let disk = SimDisk::new(3);
        save(&disk, &checkpoint(1)).expect("free space");
        disk.full(Some(disk.used_bytes()));
        assert!(save(&disk, &checkpoint(2)).is_err_and(|error| error.is_full()));
        assert_eq!(disk.names().len(), 1);
        disk.full(None);
        save(&disk, &checkpoint(2)).expect("free space");
    }

    #[test]
    fn an_unreadable_block_is_damage() {
        let disk = SimDisk::new(1);
        save(&disk, &checkpoint(7)).expect("free space");
        disk.refuse(&name_of(7), 4096);
        assert!(matches!(load(&disk, 7), Err(CheckpointError::Flawed { flaw: Flaw::Unreadable, .. })));
        assert_eq!(read_base(&disk, 7).expect("the header is intact"), checkpoint(7).base);
        disk.refuse(&name_of(7), 0);
        assert!(matches!(read_base(&disk, 7), Err(CheckpointError::Flawed { flaw: Flaw::Unreadable, .. })));
        save(&disk, &checkpoint(7)).expect("free space");
        assert_eq!(load(&disk, 7).expect("replaced"), checkpoint(7));
    }

    #[test]
    fn a_checkpoint_under_the_name_of_another_index_is_refused_by_both_reads() {
        let disk = SimDisk::new(1);
        save(&disk, &checkpoint(7)).expect("free space");
        disk.rename(&name_of(7), &name_of(9)).expect("renamed");

        let expected = "checkpoint-0000000000000009 is not usable: it ends with entry 7, which contradicts its name";
        assert_eq!(load(&disk, 9).expect_err("misnamed").to_string(), expected);
        assert_eq!(read_base(&disk, 9).expect_err("misnamed").to_string(), expected);
    }

    #[test]
    fn older_ones_are_forgotten_and_a_damaged_one_is_kept_aside() {
        let disk = SimDisk::new(1);
        for index in [2, 3, 5, 0x1234] {
            save(&disk, &checkpoint(index)).expect("free space");
        }
        assert!(forget(&disk, 5, 1).expect("removed"), "checkpoint 3 remains");
        assert_eq!(stored(&disk).expect("directory listing"), [3, 5, 0x1234]);
        assert!(!forget(&disk, 5, 1).expect("removed"));
        assert_eq!(stored(&disk).expect("directory listing"), [5, 0x1234]);
        assert_eq!(read_base(&disk, 5).expect("header is intact"), checkpoint(5).base);
        let aside = set_aside(&disk, 5).expect("renamed");
        assert_eq!(stored(&disk).expect("directory listing"), [0x1234]);
        assert!(disk.list().expect("directory listing").contains(&aside));
    }
}
