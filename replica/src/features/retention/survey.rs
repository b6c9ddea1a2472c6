//! The inputs and the result of a [survey](crate::workers::archive::size_survey::SizeSurveyor),
//! which measures the bytes of the log that count towards `retention.bytes`.

use std::sync::Arc;

use graven_raft::{Index, Term};

use crate::features::streams::table::Stream;
use crate::offsets::LogOffset;

/// A snapshot of the leader's state, used to measure the log for retention by size. Only some
/// records count towards the size limit: not those of dropped streams, for example. See
/// [`crate::Replica::size_survey`].
#[derive(Debug)]
pub struct SizeSurvey {
    pub(crate) term: Term,
    /// Index of the last log entry to measure.
    pub(crate) index: Index,
    pub(crate) keep_bytes: u64,
    /// The first offset that is neither trimmed nor expired.
    pub(crate) first_offset: LogOffset,
    /// The offset up to which retention could trim when the measurement began, if all bytes counted
    /// towards the size limit. The measurement allows no trim beyond this offset. Its result thus
    /// stays safe to use even if a stream that blocked retention is dropped in the meantime.
    pub(crate) before_max: LogOffset,
    /// The streams that follow the log's retention.
    pub(crate) streams: Vec<Arc<Stream>>,
    pub(crate) last_id: u64,
}

/// The result of measuring the log's size: the offset before which records exceed
/// `retention.bytes`.
#[derive(Debug, Clone, Copy)]
pub struct Excess {
    pub(crate) term: Term,
    pub(crate) index: Index,
    pub(crate) before: LogOffset,
    /// The offset before which records exceed the size limit. Unlike `before`, it is not capped at
    /// [`SizeSurvey::before_max`]. Only for reports.
    pub(crate) wanted: LogOffset,
}
