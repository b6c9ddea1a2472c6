//! Error types of the log, one per operation.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::{fmt, io};

use crate::storage::disk::is_unreadable;

/// A segment's number; its file is named by 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u64);

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Where a disk error occurred: in a segment file, or elsewhere in the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Location {
    /// The data directory itself, its lock file, or another file in the directory that is not a
    /// segment.
    Directory,
    /// A segment file, with the byte position of the failed operation.
    Segment {
        /// The segment's number, which is also its file name in hexadecimal.
        segment: SegmentId,
        /// Byte position in the file; 0 if no position applies.
        at: u64,
    },
}

impl Location {
    /// Builds a location from the `segment` and `at` fields of an error. Segment 0 stands for the
    /// directory.
    pub(crate) fn of(segment: SegmentId, at: u64) -> Location {
        if segment.0 == 0 { Location::Directory } else { Location::Segment { segment, at } }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::Directory => f.write_str("the data directory"),
            Location::Segment { segment, at } => write!(f, "segment {segment} at byte {at}"),
        }
    }
}

/// A damaged range of a segment, whose bytes differ from the bytes that were written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The segment whose file contains the damaged bytes; 0 for the state file of a journal.
    pub segment: SegmentId,
    /// Position of the first damaged byte in the segment's file.
    pub from: u64,
    /// End of the damaged byte range, exclusive.
    pub to: u64,
    /// Index of the first entry that the damage makes unreadable.
    pub first_index: u64,
    /// Index of the last entry that the damage makes unreadable; below `first_index` if no entry is
    /// lost.
    pub last_index: u64,
    /// A description for the operator, such as "frame body is damaged".
    pub what: &'static str,
}

impl Damage {
    /// Describes damage in a segment file. `bytes` is the damaged byte range, and `lost` is the
    /// range of log indexes that cannot be read as a result.
    pub(crate) fn new(segment: u64, bytes: Range<u64>, lost: RangeInclusive<u64>, what: &'static str) -> Damage {
        let (first_index, last_index) = lost.into_inner();
        Damage { segment: SegmentId(segment), from: bytes.start, to: bytes.end, first_index, last_index, what }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if Location::of(self.segment, self.from) == Location::Directory {
            return write!(f, "file `journal`: {}", self.what);
        }
        write!(f, "segment {} bytes {}..{}: {}", self.segment, self.from, self.to, self.what)?;
        if self.first_index <= self.last_index {
            write!(f, " (entries {} to {})", self.first_index, self.last_index)?;
        }
        Ok(())
    }
}

/// Why a log could not be created. If the directory was empty, a failed creation leaves no log in
/// it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CreateError {
    /// The directory is not empty; choose another directory, or empty this directory.
    #[error("the data directory is not empty: it holds {found}")]
    NotEmpty {
        /// The name of one of the files in the directory, as an example.
        found: String,
    },
    /// The `LOCK` file is held, usually by a node that is running on this directory.
    #[error("the data directory is locked by process {pid}")]
    Locked {
        /// The process that holds the lock; 0 if unknown.
        pid: u32,
    },
    /// A field of [`crate::Options`] is out of range, or the file system does not support it.
    #[error("setting {setting}: {why}")]
    Config {
        /// The name of the field in [`crate::Options`].
        setting: &'static str,
        /// The requirement that the value violates, such as "at most 64 GiB".
        why: &'static str,
    },
    /// The initial entries or the node id passed to [`crate::Wal::create`] are invalid.
    #[error("first entries refused: {0}")]
    First(&'static str),
    /// A file operation failed, for example because the disk is full or the directory is missing.
    #[error("cannot {operation} in the data directory")]
    Io {
        /// The step that failed, such as "sync the first segment".
        operation: &'static str,
        /// The error from the [`crate::Disk`], also available as this error's `source()`.
        #[source]
        cause: io::Error,
    },
}

/// Why a log could not be opened. Nothing was changed or deleted, unless the error is
/// [`OpenError::Io`] or [`OpenError::Create`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The data directory does not exist. Opening never creates it.
    #[error("the data directory does not exist; create the log first")]
    Missing,
    /// The directory exists, but [`crate::Wal::create`] has not completed in it.
    #[error("the data directory holds no log; create it first")]
    Empty,
    /// The directory holds unrelated files and no segment, so the path may be wrong.
    #[error("the data directory is not a log: it holds {found}, and no segment")]
    NotALog {
        /// The name of one of the unrelated files, as an example.
        found: String,
    },
    /// A newer version of the software wrote the segment.
    #[error("segment {segment} has format version {seen}, the newest this version reads is {known}; upgrade first")]
    NewerVersion {
        /// The first segment in which the newer format was found.
        segment: SegmentId,
        /// The format version of the segment header, or of a frame in the segment.
        seen: u32,
        /// The newest segment format version that this build can read.
        known: u32,
    },
    /// The log belongs to another cluster or node, or the directory mixes segments of different
    /// logs.
    #[error(
        "segment {segment} belongs to cluster {found_cluster:032x} node {found_node}, not to cluster {cluster:032x} node {node}"
    )]
    WrongCluster {
        /// The first segment whose header has an unexpected identity.
        segment: SegmentId,
        /// The cluster id in the header of `segment`.
        found_cluster: u128,
        /// The node id in the header of `segment`.
        found_node: u64,
        /// The expected cluster id: from the options if set there, else from the first segment.
        cluster: u128,
        /// The expected node id: from the options if set there, else from the first segment.
        node: u64,
    },
    /// A [`crate::Journal`] was opened as a plain log, or another log as a journal.
    #[error("the directory holds another kind of log; `Journal` and `Wal::open_or_create` each open only their own")]
    WrongKind,
    /// A change of the log's identity is not complete.
    #[error("`graven recover` was interrupted while it changed the identity of this log; run it again")]
    ChangingIdentity,
    /// The journal file `adopting`, which records an unfinished change of the log's identity, is
    /// damaged or from a newer version.
    #[error("the file adopting in the data directory cannot be used: {what}")]
    Journal {
        /// A description for the operator, such as "it is truncated".
        what: &'static str,
    },
    /// A segment file is missing, although the other segments show that it existed.
    #[error(
        "segment {segment} is missing (entries from {first_index}); restore its file, or the log from another copy"
    )]
    MissingSegment {
        /// The id of the missing segment; the lowest one if several are missing.
        segment: SegmentId,
        /// The log index at which the gap begins: one more than the last readable entry before the
        /// missing segment.
        first_index: u64,
    },
    /// Bytes that were synced have changed on the disk. See [`crate::repair`].
    #[error("the log is damaged: {0}; nothing was changed; repair it from another copy, or salvage it")]
    Damaged(Damage),
    /// All checksums are right, but an entry does not follow from the previous entry: the segment
    /// files are from different logs.
    #[error("segment {segment} byte {at}: entry {index} does not continue the log before it")]
    WrongChain {
        /// The segment in which the mismatch was found.
        segment: SegmentId,
        /// Byte position of the entry in the segment file; 0 if the mismatch is in the segment's
        /// header.
        at: u64,
        /// Index of the entry that does not follow from the preceding entries.
        index: u64,
    },
    /// A node's directory has the files of two copies of its log, and nothing proves which of them
    /// count. [`crate::Wal::open`] itself reports such a directory as damaged.
    #[error(
        "the files of two copies of the log are mixed: {}.seg to {}.seg do not lead to {}.seg to {}.seg, and {why}",
        earlier.0, earlier.1, later.0, later.1
    )]
    Mixed {
        /// The lowest and the highest segment of the first group of files.
        earlier: (SegmentId, SegmentId),
        /// The lowest and the highest segment of the second group.
        later: (SegmentId, SegmentId),
        /// Why the first group was not set aside, as text for the error message.
        why: String,
    },
    /// The log ends in a torn write. Recovery saves a copy of the torn bytes before truncating
    /// them, but the disk has no space for the copy. Nothing was changed.
    #[error(
        "segment {segment} ends in an unfinished write of {bytes} bytes at byte {at}, and the disk has no space for a copy of it; free {bytes} bytes and open again"
    )]
    NoRoomForCut {
        /// The last segment of the log.
        segment: SegmentId,
        /// Byte position in the segment's file at which the torn write began.
        at: u64,
        /// Length of the torn write, which is also the amount of disk space that must be freed.
        bytes: u64,
    },
    /// The `LOCK` file is held, usually by a node that is running on this directory.
    #[error("the data directory is locked by process {pid}")]
    Locked {
        /// The process that holds the lock; 0 if unknown.
        pid: u32,
    },
    /// A field of [`crate::Options`] is out of range, or the file system does not support it.
    #[error("setting {setting}: {why}")]
    Config {
        /// The name of the field in [`crate::Options`].
        setting: &'static str,
        /// The requirement that the value violates, such as "at most 64 GiB".
        why: &'static str,
    },
    /// [`crate::Wal::open_or_create`] found no log, and could not create one.
    #[error(transparent)]
    Create(CreateError),
    /// A disk error. Opening may be retried.
    #[error("cannot {operation} {}", Location::of(*segment, *at))]
    Io {
        /// A verb for the error message, such as "read" or "sync".
        operation: &'static str,
        /// The segment being accessed; 0 for the directory itself. See [`OpenError::location`].
        segment: SegmentId,
        /// Byte position in the segment's file; 0 if no position applies.
        at: u64,
        /// The error from the [`crate::Disk`], also available as this error's `source()`.
        #[source]
        cause: io::Error,
    },
}

impl OpenError {
    /// The file and position of a disk error; `None` for other errors.
    #[must_use]
    pub fn location(&self) -> Option<Location> {
        match self {
            OpenError::Io { segment, at, .. } => Some(Location::of(*segment, *at)),
            _ => None,
        }
    }

    /// Whether the log is damaged, so that [`crate::repair::LogRepair`] may help. Bytes that the
    /// disk cannot read are damage too.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        match self {
            OpenError::Damaged(_) | OpenError::MissingSegment { .. } | OpenError::WrongChain { .. } => true,
            OpenError::Io { operation, cause, .. } => *operation == "read" && is_unreadable(cause),
            _ => false,
        }
    }
}

/// Why an entry or hard state was not written.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The log was closed by this or an earlier disk error. Unsynced entries may or may not be
    /// durable. Open the log again.
    #[error("log is closed after a failed {operation} on {}", Location::of(*segment, *at))]
    Closed {
        /// The operation whose failure closed the log, such as "write" or "sync".
        operation: &'static str,
        /// The segment being accessed; 0 for the directory itself. See [`AppendError::location`].
        segment: SegmentId,
        /// Byte position in the segment's file; 0 if no position applies.
        at: u64,
        /// The disk error that closed the log; shared, because every later call returns the same
        /// error.
        #[source]
        cause: Arc<io::Error>,
    },
    /// The disk is full, and nothing was written. The last spare segment is reserved for hard
    /// states and control entries. Free some space and retry.
    #[error("the disk is full: no space for another segment of {segment_bytes} bytes")]
    DiskFull {
        /// The configured segment size, which is the minimum amount of disk space that must be
        /// freed.
        segment_bytes: u64,
    },
    /// The entry's index, term, offset or chain hash does not follow from the previous entry.
    /// Nothing was written.
    #[error("entry {index} does not continue entry {} ({what})", index - 1)]
    WrongChain {
        /// Index of the first entry in the batch that does not follow from its predecessor.
        index: u64,
        /// Which field does not match, such as "its term is lower".
        what: &'static str,
    },
    /// The bytes given to [`crate::Wal::append_bytes`] do not fit into one entry. Nothing was
    /// written.
    #[error("an entry of {size} bytes is larger than the limit of {limit}; split it")]
    TooLarge {
        /// Number of bytes that were refused.
        size: usize,
        /// The largest size in bytes: 16 MiB.
        limit: usize,
    },
    /// The append would leave a gap after the log's last entry. Nothing was written.
    #[error("entry {index} cannot follow entry {last}")]
    Gap {
        /// Index of the first entry of the refused batch.
        index: u64,
        /// Index of the log's last entry; an append may start at `last + 1` at most.
        last: u64,
    },
    /// Refused, nothing was written: the entry would replace an entry that is committed or already
    /// trimmed.
    #[error("entry {index} would replace a committed or trimmed one: entries up to {settled} are committed or trimmed")]
    Settled {
        /// Index of the first entry of the refused batch.
        index: u64,
        /// The highest index that is committed or trimmed.
        settled: u64,
    },
    /// Refused, nothing was written: a term must not decrease, and a vote must not change within a
    /// term.
    #[error("hard state of term {term} is older than that of term {}", current.term)]
    HardStateBack {
        /// The term of the hard state that was refused.
        term: u64,
        /// The log's current term and vote, which stay unchanged.
        current: crate::HardState,
    },
    /// The append would overwrite existing entries, but the entry just before the overwritten range
    /// could not be read to verify the hash chain. Nothing was written.
    #[error("entry {index} cannot be read to continue from it: {cause}")]
    Unreadable {
        /// Index of the unreadable entry. It directly precedes the first entry to append, whose
        /// chain hash must continue from it.
        index: u64,
        /// Why the read failed; in an `Arc` to keep this error cheap to clone.
        cause: Arc<ReadError>,
    },
    /// The format cannot store a number. Nothing was written.
    #[error("{what} {number} cannot be stored: the range is {min} to {max}")]
    OutOfRange {
        /// One of "index", "offset" and "vote".
        what: &'static str,
        /// The number that was refused.
        number: u64,
        /// The lowest legal number.
        min: u64,
        /// The highest legal number.
        max: u64,
    },
    /// A spare segment could not be created or opened, because the process or the system has too
    /// many open files. Nothing was written, and the log stays open.
    #[error("the log cannot open another segment: too many open files; close some, or raise the limit")]
    OutOfDescriptors,
}

impl AppendError {
    /// The file and position of the disk error that closed the log; `None` for other errors.
    #[must_use]
    pub fn location(&self) -> Option<Location> {
        match self {
            AppendError::Closed { segment, at, .. } => Some(Location::of(*segment, *at)),
            _ => None,
        }
    }
}

/// Why an entry cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The entry was trimmed: its index is below the log's first index.
    #[error("entry {index} was trimmed: the log starts at {first}")]
    Trimmed {
        /// The index that the caller asked for.
        index: u64,
        /// The lowest index that can still be read.
        first: u64,
    },
    /// The entry is not written yet.
    #[error("entry {index} does not exist: the log ends at {last}")]
    NotYet {
        /// The index that the caller asked for.
        index: u64,
        /// The highest index written so far, durable or not.
        last: u64,
    },
    /// The entry, or data needed to find it, is damaged.
    #[error("damaged: {0}")]
    Damaged(Damage),
    /// [`crate::LogReader::bytes`] found a control entry, or an entry with several records.
    #[error("entry {index} does not hold exactly one record; read it as a frame")]
    NotOneRecord {
        /// The index that the caller asked for.
        index: u64,
    },
    /// The segment could not be opened. This does not indicate damage: the system may lack memory
    /// or file descriptors.
    #[error("segment {segment} cannot be read now: {cause}")]
    Unavailable {
        /// The segment whose file could not be opened or mapped.
        segment: SegmentId,
        /// The operating system's error as text, so that this type can be cloned and compared.
        cause: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_about_the_directory_names_no_segment() {
        let failed = |operation, segment, at| {
            let cause = io::Error::from(io::ErrorKind::PermissionDenied);
            let error = OpenError::Io { operation, segment: SegmentId(segment), at, cause };
            (error.to_string(), error.location())
        };
        let directory = ("cannot list the data directory".to_owned(), Some(Location::Directory));
        assert_eq!(failed("list", 0, 0), directory);
        assert_eq!(failed("read", 7, 64).0, "cannot read segment 0000000000000007 at byte 64");
        let closed = AppendError::Closed {
            operation: "sync",
            segment: SegmentId(0),
            at: 0,
            cause: Arc::new(io::Error::from(io::ErrorKind::Other)),
        };
        assert_eq!(closed.to_string(), "log is closed after a failed sync on the data directory");
    }
}
