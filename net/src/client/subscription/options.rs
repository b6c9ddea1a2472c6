//! The options of a subscription.

use graven_protocol::feed::Start;
use graven_protocol::stream_sets::StreamSet;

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
    /// Accept a start at a trimmed offset, which is otherwise an error. Records that are trimmed
    /// during the subscription are always reported: as [`Item::Trimmed`], or for a topic or a
    /// prefix as [`Item::StreamTrimmed`].
    pub skip_trimmed: bool,
    /// Report the gaps that compaction leaves in a stream as [`Item::Progress`] instead of
    /// [`Item::Trimmed`]. The gaps that streams leave in the whole log are always reported so.
    pub skip_gaps: bool,
    /// Read up to `until` (by default the current end offset), and further if a key would otherwise
    /// be missed. That happens if compaction replaces a record by a newer one beyond `until`. The
    /// read is extended at most three times, and fails with `conflict` if that is not enough.
    /// Implies `check_tombstones`.
    ///
    /// After a lost connection, a leader must confirm that the read need not be extended. If no
    /// leader answers, the read of a compacted stream fails, and the read of an uncompacted stream
    /// ends with a [notice](Subscription::take_notices).
    pub moving_end: bool,
    /// Fail with `conflict` if compaction removes an unread tombstone while the subscription
    /// reconnects. Also makes [`Subscription::tombstones_end`] available. Opening the subscription
    /// then needs a leader, unless `node` is set.
    pub check_tombstones: bool,
    /// Maximum bytes that the subscription buffers until the user reads them. Default: 4 MiB.
    pub window_bytes: usize,
    /// The expected id of a named stream, from [`Subscription::stream_id`] or the stream's info. If
    /// that stream was dropped, the subscription fails with `not_found`, even if a new stream has
    /// the same name.
    pub stream_id: Option<u64>,
    /// Set to subscribe to a named stream instead of the log.
    pub(crate) stream: Option<SubscribedStream>,
    /// If set, the subscription reads this set of streams instead of the whole log.
    pub(crate) set: Option<StreamSet>,
    /// Whether `node` applies only until the subscription is open.
    pub(crate) unpins: bool,
}

/// The named stream that a subscription reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SubscribedStream {
    pub(crate) name: String,
    pub(crate) id: u64,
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
            stream: None,
            set: None,
            unpins: false,
        }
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
