//! The trims that the retention of streams requires.
//!
//! The leader asks for the [`DueStreams`], reads their oldest records on a thread that may block,
//! and submits the resulting [`PlannedTrims`], which share one entry. Followers only apply that
//! entry, so their clocks do not matter.

use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::stream_retention::StreamRetention;

use super::front::Mark;
use super::table::Stream;
use crate::features::retention::pause::{Pause, Rule, is_suspended};
use crate::offsets::{LogOffset, LogPosition, StreamOffset};

/// Maximum number of streams trimmed by one log entry. An entry with this many trims has about 300
/// KB.
pub const STREAMS_AT_ONCE: usize = 4096;

/// The streams that may have exceeded their retention, with the inputs for planning their trims.
/// Returned by [`Replica::due_streams`](crate::Replica::due_streams).
#[derive(Debug, Clone)]
pub struct DueStreams {
    /// The committed state of each stream to check, those with the oldest records first.
    pub streams: Vec<Arc<Stream>>,
    /// The offset of each stream's slowest cursor, by stream id.
    pub(crate) read: HashMap<u64, StreamOffset>,
    /// The current time, for computing the age of records. `None` while the nodes' clocks are
    /// unknown; nothing is then trimmed by age.
    pub time_ms: Option<u64>,
    /// The current time for
    /// [`Keep::AfterRead`](graven_protocol::stream_retention::Keep::AfterRead). This clock stops
    /// during an outage.
    pub(crate) replay_ms: u64,
    pub(crate) pause: Option<Pause>,
    /// The log's first offset. A trim of the log has removed all earlier records.
    pub log_first: LogOffset,
    /// The log offset up to which `streams` include all appends.
    pub log_end: LogOffset,
    pub(crate) expired: Vec<u64>,
    /// The log offset before which the log's retention has expired the records; see
    /// [`Replica::expired_before`](crate::Replica::expired_before).
    pub(crate) expired_before: LogOffset,
}

/// A command that trims streams; see [`Replica::submit`](crate::Replica::submit).
#[derive(Debug, Clone, Default)]
pub struct PlannedTrims(pub(crate) Vec<PlannedTrim>);

#[derive(Debug, Clone)]
pub(crate) struct PlannedTrim {
    pub(crate) id: u64,
    /// The retention settings on which this trim is based. The trim is discarded if the settings
    /// have changed since it was planned.
    pub(crate) retention: StreamRetention,
    /// For a stream that keeps records until they are read: the offset up to which the cursors
    /// allow trimming. For other streams, 0. The trim is discarded if a cursor has moved back below
    /// this offset in the meantime.
    pub(crate) read: StreamOffset,
    pub(crate) mark: Mark,
    /// The timestamp of the last record that the trim passes; `None` if it passes none.
    pub(crate) last_ms: Option<u64>,
    /// Whether to log the slowest cursor's current offset with the trim. The stream uses these
    /// samples to tell how long ago its records were read.
    pub(crate) needs_sample: bool,
}

impl PlannedTrims {
    /// Whether no stream needs a trim, so that no log entry has to be submitted.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The id of each stream in these trims, with the first offset that it will have.
    pub fn first_offsets(&self) -> impl Iterator<Item = (u64, StreamOffset)> {
        self.0.iter().map(|trim| (trim.id, trim.mark.offset))
    }

    /// The first offset that stream `id` will have after these trims; `None` if it is not trimmed.
    #[must_use]
    pub fn first_offset(&self, id: u64) -> Option<StreamOffset> {
        self.0.iter().find(|trim| trim.id == id).map(|trim| trim.mark.offset)
    }
}

impl DueStreams {
    /// The time by which the records of the stream `id` age; `None` if none may go for its age.
    pub(crate) fn time_for(&self, id: u64) -> Option<u64> {
        self.time_ms.filter(|_| !is_suspended(self.pause.as_ref(), id, Rule::Age))
    }

    /// On a full disk: the ids of the largest streams whose fixed expiry time has passed. The
    /// caller must drop them, because the leader does not expire streams on a full disk.
    #[must_use]
    pub fn expired(&self) -> &[u64] {
        &self.expired
    }
}

/// Whether `stream` follows the log's retention, and may have records before the offset `before`.
pub(crate) fn has_expired(stream: &Stream, before: LogOffset) -> bool {
    let has_records = !stream.info.is_dropped && stream.mark().offset < stream.next_offset();
    has_records && stream.retention() == StreamRetention::default() && stream.mark().place < LogPosition::of(before)
}
