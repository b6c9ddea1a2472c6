//! The error of all calls of a journal.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{AppendError, CreateError, Damage, OpenError, ReadError};
use crate::storage::disk::is_full;

/// Why a call of a [`crate::Journal`] failed. The call has changed nothing, unless the error is
/// [`JournalError::Failed`].
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum JournalError {
    /// The directory is locked, holds something else or cannot be read, or an option is invalid.
    #[error("cannot open journal {path}: {}", with_source(&**cause))]
    Open {
        /// The journal's directory.
        path: PathBuf,
        /// Why the log did not open.
        cause: Arc<OpenError>,
    },
    /// Bytes that were synced have changed or are missing. See [`crate::salvage`].
    #[error("journal {path} is damaged: {damage}; restore it from a copy, or plan a salvage")]
    Damaged {
        /// The journal's directory.
        path: PathBuf,
        /// The place of the damage. Its indexes count entries, not items.
        damage: Damage,
    },
    /// A read failed for a reason that may pass, such as a lack of file descriptors.
    #[error("journal {path}: {cause}")]
    Unreadable {
        /// The journal's directory.
        path: PathBuf,
        /// The error of the log's reader.
        cause: ReadError,
    },
    /// The disk has no room for another segment. The journal stays usable.
    #[error(
        "the disk of journal {path} has no room for another segment; free space there, trim items \
         if it has any, or lower Options::segment_bytes"
    )]
    DiskFull {
        /// The journal's directory.
        path: PathBuf,
    },
    /// [`crate::Journal::submit`] is ahead of the disk by 64 MiB.
    #[error("the queue of journal {path} is full; wait for an earlier batch, and submit again")]
    QueueFull {
        /// The journal's directory.
        path: PathBuf,
    },
    /// A batch, the metadata or an item's number exceeds its limit.
    #[error("journal {path} limits {what} to {limit}")]
    TooLarge {
        /// The journal's directory.
        path: PathBuf,
        /// What is limited, such as "the bytes of a batch".
        what: &'static str,
        /// The highest legal value.
        limit: u64,
    },
    /// The number is before the first item.
    #[error("item {number} of journal {path} is trimmed: the journal starts at {first}")]
    Trimmed {
        /// The journal's directory.
        path: PathBuf,
        /// The number that the caller asked for.
        number: u64,
        /// The start of [`crate::Journal::range`].
        first: u64,
    },
    /// The number is beyond the durable items.
    #[error("item {number} of journal {path} does not exist: the next item is {end}")]
    BeyondEnd {
        /// The journal's directory.
        path: PathBuf,
        /// The number that the caller asked for.
        number: u64,
        /// The end of [`crate::Journal::range`].
        end: u64,
    },
    /// A truncation or a reset has removed an item that an iterator had yet to return.
    #[error("item {number} of journal {path} was truncated during the iteration")]
    Truncated {
        /// The journal's directory.
        path: PathBuf,
        /// The iterator's next item.
        number: u64,
    },
    /// This or an earlier write failed, or the files were deleted. The change may or may not be
    /// durable, and the journal accepts no further change.
    #[error("journal {path} has failed: {cause}; close it, and open it again")]
    Failed {
        /// The journal's directory.
        path: PathBuf,
        /// The first error, with the kind that the operating system reported.
        cause: Arc<io::Error>,
    },
    /// The call would wait for the journal's thread for ever, or write beside another process.
    #[error("journal {path} cannot be used {place}")]
    WrongThread {
        /// The journal's directory.
        path: PathBuf,
        /// Where the call came from, such as "in a forked process".
        place: &'static str,
    },
    /// The journal was closed, or its last clone was dropped.
    #[error("journal {path} is closed")]
    Closed {
        /// The journal's directory.
        path: PathBuf,
    },
    /// The first item of a batch from [`crate::Journal::submit_at`] would have got another number.
    #[error("a batch of journal {path} cannot begin at {number}: the next item is {next}; submit again from there")]
    WrongNumber {
        /// The journal's directory.
        path: PathBuf,
        /// The number that the caller asked for.
        number: u64,
        /// The number of the next item when the batch's turn came.
        next: u64,
    },
    /// The process or the system has too many open files for another segment. The journal stays
    /// usable.
    #[error("journal {path} cannot open another segment: too many open files; close some, or raise the limit")]
    OutOfDescriptors {
        /// The journal's directory.
        path: PathBuf,
    },
}

impl JournalError {
    pub(super) fn of_open(path: &Path, error: OpenError) -> JournalError {
        let path = path.to_owned();
        match error {
            OpenError::Damaged(damage) => JournalError::Damaged { path, damage },
            OpenError::MissingSegment { segment, first_index } => {
                let damage = Damage::new(segment.0, 0..0, first_index..=0, "the file is missing");
                JournalError::Damaged { path, damage }
            }
            OpenError::Io { cause, .. } | OpenError::Create(CreateError::Io { cause, .. }) if is_full(&cause) => {
                JournalError::DiskFull { path }
            }
            cause => JournalError::Open { path, cause: Arc::new(cause) },
        }
    }

    pub(super) fn of_write(path: &Path, error: &AppendError) -> JournalError {
        match error {
            AppendError::DiskFull { .. } => JournalError::DiskFull { path: path.to_owned() },
            AppendError::OutOfDescriptors => JournalError::OutOfDescriptors { path: path.to_owned() },
            AppendError::Unreadable { cause, .. } => JournalError::of_read(path, ReadError::clone(cause)),
            AppendError::OutOfRange { max, .. } => JournalError::too_large(path, "the end of its range", *max),
            AppendError::Closed { cause, .. } => JournalError::failed(path, cause.kind(), with_source(error)),
            _ => JournalError::failed(path, io::ErrorKind::Other, error.to_string()),
        }
    }

    pub(super) fn of_read(path: &Path, error: ReadError) -> JournalError {
        let path = path.to_owned();
        match error {
            ReadError::Damaged(damage) => JournalError::Damaged { path, damage },
            cause => JournalError::Unreadable { path, cause },
        }
    }

    pub(super) fn failed(path: &Path, kind: io::ErrorKind, message: String) -> JournalError {
        JournalError::Failed { path: path.to_owned(), cause: Arc::new(io::Error::new(kind, message)) }
    }

    pub(super) fn panicked(path: &Path) -> JournalError {
        JournalError::failed(path, io::ErrorKind::Other, "a write panicked".to_owned())
    }

    pub(super) fn too_large(path: &Path, what: &'static str, limit: u64) -> JournalError {
        JournalError::TooLarge { path: path.to_owned(), what, limit }
    }

    pub(super) fn closed(path: &Path) -> JournalError {
        JournalError::Closed { path: path.to_owned() }
    }
}

fn with_source(error: &dyn Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}
