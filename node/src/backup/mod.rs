//! Backups: a directory with a cluster's checkpoint, log entries, archive and snapshots, and a
//! manifest with the digests of all files.
//!
//! [`create()`] backs up a running cluster. [`Writer`] writes a backup, and removes it if it is not
//! finished. [`Backup`] opens one, verifies every byte, and returns the log entries, from which
//! [`crate::init::restore`] makes a new cluster.
#![doc = "\n\n"]
#![doc = include_str!("FORMAT.md")]

#[doc(hidden)]
pub mod copy;
mod create;
mod earlier;
mod manifest;
mod prefix;
mod read;
mod write;

use std::io;
use std::path::{Path, PathBuf};

pub use copy::CopyError;
pub use create::create;
use graven_raft::Index;
use graven_snapshot::{Checkpoint, CheckpointError};
use graven_wal::Disk;
pub use manifest::{FramesFile, MANIFEST, Manifest, PlainFile, SnapshotFile};
pub use prefix::{Prefix, Until};
pub use read::{Backup, Frames};
pub use write::{BodyFile, Writer, lock};

/// The newest backup format version. A backup is written in the oldest version that can represent
/// it, but at least in version 3.
pub const FORMAT_VERSION: u32 = 5;
const CHECKPOINT: &str = "checkpoint";
/// Size at which a backup starts a new file of log entries; the last entry may exceed it. This size
/// keeps the number of files low, while one file is still quick to copy again.
pub const FILE_BYTES: u64 = 64 << 20;

/// The name of the checkpoint file in a backup that could not be updated incrementally, and was
/// started over. `index` is the checkpoint's log index.
fn later_checkpoint_name(index: Index) -> String {
    format!("{CHECKPOINT}-{:016x}", index.0)
}

fn frames_name(first: Index) -> String {
    format!("frames-{:016x}", first.0)
}

/// Finds the checkpoint from which a backup starts: the oldest checkpoint at or after `base`.
/// `base` is the index just before the log's first entry, and `last` is the backup's last entry.
///
/// Returns `None` if there is no such checkpoint, or if the checkpoint is not before `last`. Also
/// returns `None` if the checkpoint covers records at or after `first_offset`, because the backup
/// must contain those records as log entries.
///
/// # Errors
/// [`CheckpointError`]: the checkpoint is damaged or cannot be read.
pub fn beginning<D: Disk>(
    disk: &D,
    base: u64,
    first_offset: u64,
    last: u64,
) -> Result<Option<Checkpoint>, CheckpointError> {
    let Some(index) = graven_snapshot::stored(disk)?.into_iter().find(|index| *index >= base) else { return Ok(None) };
    let found = graven_snapshot::load(disk, index)?;
    Ok(Some(found).filter(|found| found.base.next_offset <= first_offset && index < last))
}

/// A damaged byte range in a file of a backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file} is damaged from byte {from} to {to}: {what}")]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Damage {
    pub file: String,
    pub from: u64,
    /// The end of the damaged byte range, exclusive.
    pub to: u64,
    pub what: String,
}

/// Why a backup could not be made or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages and the names of the fields say it")]
pub enum BackupError {
    #[error("{} is not empty; name a new directory for the backup", dir.display())]
    NotEmpty { dir: PathBuf },
    #[error("{} contains no backup: it has no {MANIFEST}", dir.display())]
    Missing { dir: PathBuf },
    /// The backup was interrupted before its manifest was written.
    #[error("the backup in {} is unfinished: it was interrupted and cannot be used; remove the directory and make a new backup", dir.display())]
    Unfinished { dir: PathBuf },
    #[error("the backup in {} has format version {version}, this graven reads {FORMAT_VERSION}; use a newer one", dir.display())]
    Newer { dir: PathBuf, version: u64 },
    #[error("the backup in {} is damaged: {damage}", dir.display())]
    Damaged { dir: PathBuf, damage: Damage },
    /// A point-in-time restore asked for a time or offset that the backup does not cover.
    #[error("the backup in {} cannot be restored until then: {why}", dir.display())]
    Until { dir: PathBuf, why: String },
    #[error("another update of the backup in {} is under way; wait for its end", dir.display())]
    Busy { dir: PathBuf },
    /// The entries or snapshots to back up are inconsistent, for example because an entry is
    /// missing.
    #[error("the data from the cluster are not a valid log: {0}")]
    Source(String),
    /// The receiver of a streamed backup has failed; see [`Writer::pass_to`].
    #[error("cannot pass the backup on: {0}")]
    Output(#[source] io::Error),
    #[error("cannot {what} {}: {cause}", path.display())]
    Io {
        what: &'static str,
        path: PathBuf,
        #[source]
        cause: io::Error,
    },
}

impl BackupError {
    pub(crate) fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
        move |cause| BackupError::Io { what, path: path.to_owned(), cause }
    }

    /// Whether the error was caused by a full disk or an exceeded quota.
    #[must_use]
    pub fn is_full(&self) -> bool {
        matches!(self, BackupError::Io { cause, .. } if graven_wal::is_full(cause))
    }
}

#[cfg(test)]
mod tests;
