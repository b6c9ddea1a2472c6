//! The error type of repairs.

use std::io;

use crate::error::{Location, OpenError, SegmentId};
use crate::repair::marker::MarkerError;

/// Why a repair failed. After a failure, each segment is either unchanged or completely repaired.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum RepairError {
    /// A fetched entry is damaged, or does not match the log around the missing range. Fetch again
    /// from [`crate::repair::Wanted::first`] on, perhaps from another node.
    #[error("entry {index} does not fit into the hole: {what}; fetch it from another node")]
    Refused { index: u64, what: &'static str },
    /// Entries were supplied out of order: an earlier damaged range in the same group of segments
    /// is still incomplete, and must be filled first.
    #[error("hole {hole} cannot be filled before hole {first}")]
    Order {
        hole: usize,
        /// The position in [`crate::repair::LogRepair::holes`] of the damage to repair first.
        first: usize,
    },
    #[error("there is no hole {hole}")]
    NoSuchHole { hole: usize },
    /// The log cannot be truncated: its end is intact, or earlier damage is not repaired yet.
    #[error("the log has no damaged end to cut, or damage before it that must be repaired first")]
    NoTail,
    /// Entries were supplied for damage at the end of the log, where the number of missing entries
    /// is unknown. Truncate the log with [`crate::repair::LogRepair::cut_tail`] instead.
    #[error("the hole is the damaged end of the log, which cannot be filled; cut it and let a leader replace it")]
    Tail,
    /// The segment cannot be repaired while the log is open, for example because it is the active
    /// segment.
    #[error("segment {segment} cannot be repaired while the log is open: {what}; stop the node and start it again")]
    NotSealed { segment: SegmentId, what: &'static str },
    /// The segment was trimmed, so it needs no repair.
    #[error("segment {segment} is no longer part of the log")]
    Gone { segment: SegmentId },
    /// The segment is intact: reading it again found no damage.
    #[error("segment {segment} is not damaged")]
    Whole { segment: SegmentId },
    /// Bytes that were valid at the start of the repair are damaged now. Start the repair again.
    #[error("segment {segment} byte {at} has changed since the repair began; start again")]
    Changed { segment: SegmentId, at: u64 },
    /// The marker file, which records lost entries or votes, could not be read or written.
    #[error(transparent)]
    Marker(#[from] MarkerError),
    #[error(transparent)]
    Read(#[from] OpenError),
    /// A disk error. The repair can be started again.
    #[error("cannot {operation} {}", Location::of(*segment, *at))]
    Io {
        operation: &'static str,
        /// The segment being accessed; 0 for the data directory itself.
        segment: SegmentId,
        at: u64,
        #[source]
        cause: io::Error,
    },
}

pub(super) fn io_of(operation: &'static str, id: u64) -> impl FnOnce(io::Error) -> RepairError {
    move |cause| RepairError::Io { operation, segment: SegmentId(id), at: 0, cause }
}
