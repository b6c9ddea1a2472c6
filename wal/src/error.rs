//! Error types of the log, one per operation.

use std::fmt;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use crate::disk::is_unreadable;

/// A segment's number; its file is named by 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(pub u64);

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The place of a disk error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Location {
    /// The data directory itself, its lock, or a file in it that is no segment.
    Directory,
    /// A segment.
    Segment {
        /// Its number.
        segment: SegmentId,
        /// The position in its file.
        at: u64,
    },
}

impl Location {
    /// The location in the fields of an error, in which segment 0 stands for the directory.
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

/// A damaged range of a segment: its bytes are not those that were written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The segment with the damage.
    pub segment: SegmentId,
    /// First damaged byte in its file.
    pub from: u64,
    /// The byte after the last damaged one.
    pub to: u64,
    /// First entry that cannot be read because of it.
    pub first_index: u64,
    /// Last such entry; below `first_index` if no entry is lost.
    pub last_index: u64,
    /// The kind of damage.
    pub what: &'static str,
}

impl Damage {
    /// Damaged `bytes` of a segment, because of which the entries `lost` cannot be read.
    pub(crate) fn new(segment: u64, bytes: Range<u64>, lost: RangeInclusive<u64>, what: &'static str) -> Damage {
        let (first_index, last_index) = lost.into_inner();
        Damage { segment: SegmentId(segment), from: bytes.start, to: bytes.end, first_index, last_index, what }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "segment {} bytes {}..{}: {}", self.segment, self.from, self.to, self.what)?;
        if self.first_index <= self.last_index {
            write!(f, " (entries {} to {})", self.first_index, self.last_index)?;
        }
        Ok(())
    }
}

/// Why a log could not be created. A directory that was empty before holds no log afterwards.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CreateError {
    /// The directory is not empty; choose another one, or empty it.
    #[error("the data directory is not empty: it holds {found}")]
    NotEmpty {
        /// The name of one of the files in it.
        found: String,
    },
    /// Another process has locked the directory.
    #[error("the data directory is locked by process {pid}")]
    Locked {
        /// The id of that process; 0 if unknown.
        pid: u32,
    },
    /// A setting has an invalid value.
    #[error("setting {setting}: {why}")]
    Config {
        /// The name of the field in [`crate::Options`].
        setting: &'static str,
        /// The reason.
        why: &'static str,
    },
    /// A log cannot begin with these entries.
    #[error("first entries refused: {0}")]
    First(&'static str),
    /// A disk error.
    #[error("cannot {operation} in the data directory")]
    Io {
        /// The failed operation.
        operation: &'static str,
        /// The operating system's error.
        #[source]
        cause: io::Error,
    },
}

/// Why a log could not be opened. Nothing was changed or deleted, unless the error is
/// [`OpenError::Io`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The directory does not exist.
    #[error("the data directory does not exist; create the log first")]
    Missing,
    /// The directory exists, but has no log.
    #[error("the data directory holds no log; create it first")]
    Empty,
    /// The directory has other files and no log.
    #[error("the data directory is not a log: it holds {found}, and no segment")]
    NotALog {
        /// The name of one of the files in it.
        found: String,
    },
    /// A newer version of the software wrote the segment.
    #[error("segment {segment} has format version {seen}, the newest this version reads is {known}; upgrade first")]
    NewerVersion {
        /// The segment in the newer format.
        segment: SegmentId,
        /// The version found.
        seen: u32,
        /// The newest version understood.
        known: u32,
    },
    /// The log belongs to another cluster or node, or segments of several were mixed.
    #[error(
        "segment {segment} belongs to cluster {found_cluster:032x} node {found_node}, not to cluster {cluster:032x} node {node}"
    )]
    WrongCluster {
        /// The foreign segment.
        segment: SegmentId,
        /// Cluster found in it.
        found_cluster: u128,
        /// Node found in it.
        found_node: u64,
        /// Cluster expected.
        cluster: u128,
        /// Node expected.
        node: u64,
    },
    /// A change of the log's identity is not complete ([`crate::change_identity`]).
    #[error("`graven recover` was interrupted while it changed the identity of this log; run it again")]
    ChangingIdentity,
    /// The journal of a change of identity is unusable.
    #[error("the file adopting in the data directory cannot be used: {what}")]
    Journal {
        /// The reason.
        what: &'static str,
    },
    /// A segment in the middle of the log is missing.
    #[error(
        "segment {segment} is missing (entries from {first_index}); restore its file, or rebuild this node from its peers"
    )]
    MissingSegment {
        /// The number of the missing segment.
        segment: SegmentId,
        /// The first missing entry.
        first_index: u64,
    },
    /// The log is damaged.
    #[error("the log is damaged: {0}; nothing was changed, the entries can be fetched from peers")]
    Damaged(Damage),
    /// All checksums are right, but an entry does not continue the one before it: the files are
    /// from different logs.
    #[error("segment {segment} byte {at}: entry {index} does not continue the log before it")]
    WrongChain {
        /// The segment with the entry.
        segment: SegmentId,
        /// The position of the entry's record.
        at: u64,
        /// The entry.
        index: u64,
    },
    /// The end of the log is an unfinished write, which must be cut, but the disk has no space for
    /// a copy. Nothing was changed.
    #[error(
        "segment {segment} ends in an unfinished write of {bytes} bytes at byte {at}, and the disk has no space for a copy of it; free {bytes} bytes and open again"
    )]
    NoRoomForCut {
        /// The last segment of the log.
        segment: SegmentId,
        /// The position where the write began.
        at: u64,
        /// Its length, as far as known.
        bytes: u64,
    },
    /// Another process has locked the directory.
    #[error("the data directory is locked by process {pid}")]
    Locked {
        /// The id of that process; 0 if unknown.
        pid: u32,
    },
    /// A setting has an invalid value.
    #[error("setting {setting}: {why}")]
    Config {
        /// The name of the field in [`crate::Options`].
        setting: &'static str,
        /// The reason.
        why: &'static str,
    },
    /// A disk error. Opening may be retried.
    #[error("cannot {operation} {}", Location::of(*segment, *at))]
    Io {
        /// The failed operation.
        operation: &'static str,
        /// The segment; 0 for the directory itself: see [`OpenError::location`].
        segment: SegmentId,
        /// The position in its file.
        at: u64,
        /// The operating system's error.
        #[source]
        cause: io::Error,
    },
}

impl OpenError {
    /// The place of a disk error; `None` for other errors.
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
        /// The operation that failed first.
        operation: &'static str,
        /// The segment; 0 for the directory itself: see [`AppendError::location`].
        segment: SegmentId,
        /// The position in its file.
        at: u64,
        /// The operating system's error.
        #[source]
        cause: Arc<io::Error>,
    },
    /// Refused, nothing was written: the disk has only the reserve for control entries left. Free
    /// some space and retry.
    #[error("the disk is full: no space for another segment of {segment_bytes} bytes")]
    DiskFull {
        /// The size of the next segment.
        segment_bytes: u64,
    },
    /// Refused, nothing was written: the entry does not continue the one before it.
    #[error("entry {index} does not continue entry {} ({what})", index - 1)]
    WrongChain {
        /// The entry.
        index: u64,
        /// The field that does not match.
        what: &'static str,
    },
    /// Refused, nothing was written: entries before this one are missing.
    #[error("entry {index} cannot follow entry {last}")]
    Gap {
        /// The entry.
        index: u64,
        /// The last entry of the log.
        last: u64,
    },
    /// Refused, nothing was written: the entry would replace one that is committed or already
    /// trimmed.
    #[error("entry {index} would replace a committed or trimmed one: entries up to {settled} are committed or trimmed")]
    Settled {
        /// The entry.
        index: u64,
        /// The last entry that must not change.
        settled: u64,
    },
    /// Refused, nothing was written: a term must not decrease, and a vote must not change within a
    /// term.
    #[error("hard state of term {term} is older than that of term {}", current.term)]
    HardStateBack {
        /// The refused term.
        term: u64,
        /// The hard state in the log.
        current: crate::HardState,
    },
    /// Refused, nothing was written: the entry before the new ones could not be read to compare
    /// them.
    #[error("entry {index} cannot be read to continue from it: {cause}")]
    Unreadable {
        /// The entry.
        index: u64,
        /// The reason.
        cause: Arc<ReadError>,
    },
}

impl AppendError {
    /// The place of the disk error that closed the log; `None` for other errors.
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
    /// The entry was trimmed: it is before the first one of the log.
    #[error("entry {index} was trimmed: the log starts at {first}")]
    Trimmed {
        /// The requested entry.
        index: u64,
        /// The first entry of the log.
        first: u64,
    },
    /// The entry is not written yet.
    #[error("entry {index} does not exist: the log ends at {last}")]
    NotYet {
        /// The requested entry.
        index: u64,
        /// The last entry of the log.
        last: u64,
    },
    /// The entry, or data needed to find it, is damaged.
    #[error("damaged: {0}")]
    Damaged(Damage),
    /// The segment could not be opened. That is no damage: the system may lack memory or file
    /// descriptors.
    #[error("segment {segment} cannot be read now: {cause}")]
    Unavailable {
        /// The segment that could not be opened.
        segment: SegmentId,
        /// The operating system's error.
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
