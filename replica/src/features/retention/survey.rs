//! The inputs and the result of a [survey](crate::archive::SizeSurveyor), which measures the bytes
//! of the log that count towards `retention.bytes`.

use std::sync::Arc;

use graven_raft::{Index, Term};

use crate::features::streams::table::Stream;
use crate::offsets::LogOffset;

/// The leader's inputs for measuring the bytes that count towards the log's size limit; see
/// [`crate::Replica::size_survey`].
#[derive(Debug)]
pub struct SizeSurvey {
    pub(crate) term: Term,
    /// Index of the last log entry to measure.
    pub(crate) index: Index,
    pub(crate) keep_bytes: u64,
    /// The first offset that is neither trimmed nor expired.
    pub(crate) first_offset: LogOffset,
    /// The offset up to which retention could trim now if all bytes counted towards the size limit.
    /// `Excess::before` is capped at this offset, so that it stays valid if a stream that blocked
    /// retention is dropped during the measurement.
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
