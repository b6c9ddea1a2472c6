//! What retention by size asks of a [survey](crate::archive::SizeSurveyor), and the answer.

use std::sync::Arc;

use graven_raft::{Index, Term};

use crate::features::streams::table::Stream;
use crate::offsets::LogOffset;

/// The leader's state that a survey needs; see [`crate::Replica::size_survey`].
#[derive(Debug)]
pub struct SizeSurvey {
    pub(crate) term: Term,
    /// The last entry that counts.
    pub(crate) index: Index,
    pub(crate) keep_bytes: u64,
    /// The first offset that is neither trimmed nor expired.
    pub(crate) first_offset: LogOffset,
    /// The offset up to which retention could trim now if all bytes counted. The result never
    /// exceeds it, so a result stays true if a stream that stopped retention is dropped meanwhile.
    pub(crate) before_max: LogOffset,
    /// The streams that follow the log's retention.
    pub(crate) streams: Vec<Arc<Stream>>,
    pub(crate) last_id: u64,
}

/// The result of a survey: the records before an offset exceeded `retention.bytes`.
#[derive(Debug, Clone, Copy)]
pub struct Excess {
    pub(crate) term: Term,
    pub(crate) index: Index,
    pub(crate) before: LogOffset,
    /// Like `before`, but not limited by [`SizeSurvey::before_max`]. Only for reports.
    pub(crate) wanted: LogOffset,
}
