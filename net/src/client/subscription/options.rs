//! The options of a subscription.

use graven_protocol::feed::Start;
use graven_protocol::positions::RecordId;

#[cfg(doc)]
use crate::client::{Item, Subscription};

/// Where a subscription starts and ends, which node serves it, and how much it buffers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SubscribeOptions {
    /// Where the subscription begins: at an offset, a time, a snapshot, or either end of the log.
    pub start: Start,
    /// If set, the subscription uses only this node. By default it uses any node, and switches to
    /// another if that node fails.
    pub node: Option<String>,
    /// The subscription ends before the record with this offset. `None` follows the log forever.
    pub until: Option<u64>,
    /// Go on after a loss, which is otherwise an error. Trimmed records are then reported as
    /// [`Item::Trimmed`], or for a topic or a prefix as [`Item::StreamTrimmed`]. Missed tombstones
    /// are reported by [`Subscription::tombstones_end`].
    pub skip_trimmed: bool,
    /// Report the gaps that compaction leaves in a stream as [`Item::Progress`] instead of
    /// [`Item::Trimmed`]. The gaps that streams leave in the whole log are always reported so.
    pub skip_gaps: bool,
    /// Read up to `until` (by default the current end offset), and further if a key would otherwise
    /// be missed. That happens if compaction replaces a record by a newer one beyond `until`. The
    /// read is extended at most three times, and fails with `conflict` if that is not enough.
    ///
    /// After a lost connection, a leader must confirm that the read need not be extended, unless it
    /// is of one stream and has met no gap.
    pub moving_end: bool,
    /// Fail with `conflict` for every removed tombstone after the start: also if the start is a
    /// time or the last records, and also with `skip_trimmed`. By default, only a reader that may
    /// have the deleted key fails: one that starts at an offset, or that has received records.
    pub check_tombstones: bool,
    /// Maximum bytes that the subscription buffers until the user reads them. Default: 4 MiB.
    pub window_bytes: usize,
    /// The expected id of a named stream, from [`Subscription::stream_id`] or the stream's info. If
    /// that stream was dropped, the subscription fails with `not_found`, even if a new stream has
    /// the same name.
    pub stream_id: Option<u64>,
    /// The last record that the reader has received before this subscription.
    pub(crate) after: Option<RecordId>,
    /// Whether the start's offsets only mark where a new reader begins, which has no earlier keys.
    pub(crate) is_first_start: bool,
    /// Whether `node` applies only until the subscription is open.
    pub(crate) unpins: bool,
}

impl SubscribeOptions {
    /// A subscription from `start` on, without an end, on any node.
    #[must_use]
    pub fn new(start: Start) -> SubscribeOptions {
        SubscribeOptions {
            start,
            node: None,
            until: None,
            skip_trimmed: false,
            skip_gaps: false,
            moving_end: false,
            check_tombstones: false,
            window_bytes: 4 << 20,
            stream_id: None,
            after: None,
            is_first_start: false,
            unpins: false,
        }
    }

    /// A subscription after the record `last`, which fails unless its source has had that record.
    /// Public only for the `graven` command.
    #[doc(hidden)]
    #[must_use]
    pub fn after(last: RecordId) -> SubscribeOptions {
        SubscribeOptions { after: Some(last), ..SubscribeOptions::new(Start::Offset(last.offset.saturating_add(1))) }
    }

    /// Whether the subscription asks for no record, and so misses none.
    pub(crate) fn is_empty(&self) -> bool {
        matches!((&self.start, self.until), (Start::Offset(from), Some(until)) if until <= *from)
    }

    /// Lets the subscription leave `node` after it has begun there. Public only for the `graven`
    /// command.
    #[doc(hidden)]
    pub fn unpin_once_open(&mut self) {
        self.unpins = true;
    }

    /// Options to read a stream, a topic or a prefix from its start to its current end, with
    /// `moving_end` set. If the read ends without an error, the last values of all keys together
    /// are a state that existed at some time during the read.
    #[must_use]
    pub fn replay() -> SubscribeOptions {
        SubscribeOptions { skip_gaps: true, moving_end: true, ..SubscribeOptions::new(Start::Beginning) }
    }
}
