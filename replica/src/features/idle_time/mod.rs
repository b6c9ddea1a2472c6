//! Idle time: how long a stream or key was unused while the cluster was available.
//!
//! Streams with a time to live expire, and idempotency keys are forgotten, after a period without
//! use. Outages must not count towards that period: time without a leader, with all nodes stopped,
//! or before a backup was restored. So a new leader writes an entry that postpones expiry by the
//! time since the log's last entry
//! ([`StreamCommand::Exclude`](crate::features::streams::table::StreamCommand::Exclude)). Because
//! that entry is in the log, all nodes compute the same expiry times.
//!
//! A second entry ([`encode_outage`](crate::features::work::table::encode_outage)) does the same
//! for consumer groups without members, for records that are kept for a while after they were read,
//! and for the leases of workers. Time with a full disk is an outage too, because no use can be
//! logged. If many table rows are affected, a series of entries ([`parts`]) replaces these two.
//!
//! An idle cluster writes no entries, so its next leader would mistake the idle time for an outage.
//! To limit that error, the leader writes timestamp entries while anything can expire. Such an
//! entry is due when a quarter of the time from the last entry to the next expiry has passed. So
//! each election extends a stream's life by at most that quarter.
//!
//! Other expiry works differently: the leader alone times leases
//! ([`crate::features::locks::leases`]), sessions expire by log position, and records by their
//! timestamps.

pub(crate) mod outages;
pub(crate) mod parts;

use self::parts::Outage;
use crate::features::list::Tables;

/// An idle leader logs the current time, so that its successor does not mistake the idle time for
/// an outage. It does so whenever 1/`TIME_PARTS` of the time left until the next expiry has passed.
/// The intervals shrink, so a time to live of a week causes about forty such entries.
const TIME_PARTS: u64 = 4;
/// Minimum interval between the timestamp-only log entries that an idle leader writes.
const TIME_EVERY_MS: u64 = 1_000;

/// Tracks the outage that preceded this leader's election, until a log entry postpones the expiry
/// of streams and idempotency keys by the length of that outage.
#[derive(Debug, Default)]
pub(crate) struct IdleTime {
    /// When the cluster became unavailable; for a new leader, the log's last timestamp at its
    /// election. `None` once the expiry of streams and idempotency keys has been postponed by the
    /// length of that outage.
    uncounted_since: Option<u64>,
    /// When the last outage began. Reset to `None` once a log entry has postponed the expiry of
    /// consumer groups, workers' leases, and records that are kept for a while after they were
    /// read.
    pub(crate) outage_since: Option<u64>,
}

impl IdleTime {
    /// Starts tracking the outage that ended with this node's election as leader. `last_ms` is the
    /// timestamp of the log's last entry.
    pub(crate) fn begins(&mut self, last_ms: u64) {
        self.uncounted_since = Some(last_ms);
        self.outage_since = Some(last_ms);
    }

    /// Records that the disk is full, which counts as an outage. The outage starts at `time_ms`,
    /// unless an outage is already being tracked.
    pub(crate) fn pause(&mut self, time_ms: u64) {
        self.uncounted_since.get_or_insert(time_ms);
        self.outage_since.get_or_insert(time_ms);
    }

    /// Stops tracking the outage, because the expiry of streams and idempotency keys has been
    /// postponed, or because no streams or keys can expire.
    pub(crate) fn counted(&mut self) {
        self.uncounted_since = None;
    }

    /// Whether this leader has logged the last outage, or found that nothing can expire.
    pub(crate) fn is_logged(&self) -> bool {
        self.uncounted_since.is_none() && self.outage_since.is_none()
    }

    /// Whether the expiry times in `tables` have been postponed by all past outages. Until then,
    /// nothing may expire.
    pub(crate) fn is_counted(&self, tables: &Tables) -> bool {
        self.uncounted_since.is_none() && tables.outages.latest().unfinished_since().is_none()
    }

    /// The period in which the cluster was unavailable, ending at `time_ms`. `None` if any expiry
    /// time has already been postponed for that period.
    pub(crate) fn unlogged(&self, time_ms: u64) -> Option<Outage> {
        let since = self.uncounted_since.filter(|since| self.outage_since == Some(*since) && *since < time_ms)?;
        Some(Outage { ms: time_ms - since, until_ms: time_ms })
    }

    /// Decides whether the leader must write a log entry now. The entry either postpones expiry
    /// times after the cluster was unavailable, or only records the current time. Returns the
    /// length of the postponement, 0 for an entry with only a timestamp, or `None` if no entry is
    /// due.
    ///
    /// `time_ms` is the cluster's clock, and `last_ms` the log's last timestamp. `next_end` is the
    /// next time at which something expires, such as a stream or a consumer group.
    pub(crate) fn due(&self, time_ms: u64, last_ms: u64, next_end: Option<u64>, has_keys: bool) -> Option<u64> {
        let since = self.uncounted_since.filter(|_| next_end.is_some() || has_keys);
        let excluded = since.map_or(0, |since| time_ms.saturating_sub(since));
        let is_due = next_end.is_some_and(|end| {
            let left = end.saturating_sub(last_ms);
            time_ms.saturating_sub(last_ms) >= (left / TIME_PARTS).max(TIME_EVERY_MS)
        });
        (excluded > 0 || is_due).then_some(excluded)
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind};
    use graven_protocol::streams::StreamAttributes;
    use graven_raft::Index;
    use graven_wal::sim::SimDisk;

    use crate::effect::{Now, RequestId};
    use crate::features::streams::table::{NewStream, StreamCommand, Streams, encode_commands, encode_excluded};
    use crate::offsets::LogOffset;
    use crate::tables::table::LogTable as _;
    use crate::testing::{START, TestNode};

    fn entry(index: u64, timestamp_ms: u64, body: Vec<u8>) -> Frame {
        let body = Body::from_chunks(vec![body.into()]);
        let crc = body.crc();
        let spec = HeaderSpec { kind: Kind::COMMAND, term: 1, index, base_offset: 0, count: 0, timestamp_ms };
        Frame::seal(spec, Chain::START, body, crc)
    }

    #[test]
    fn excluded_time_does_not_count_for_a_stream_and_comes_back_when_its_entry_is_truncated() {
        let mut streams = Streams::default();
        let create = |name: &str, ttl_seconds| {
            StreamCommand::Create(NewStream {
                name: name.to_owned(),
                attributes: StreamAttributes { ttl_seconds, ..StreamAttributes::default() },
                is_closed: false,
                source: None,
                ..NewStream::default()
            })
        };
        let created = encode_commands(&[create("short", Some(5)), create("endless", None)]);
        streams.note(&entry(1, 1_000, created)).expect("good");
        assert_eq!((streams.ended(6_000), streams.next_end()), (vec![1], Some(6_000)));
        // The cluster was down from 3,000 ms to 90,000 ms.
        streams.note(&entry(2, 90_000, encode_excluded(87_000))).expect("good");
        assert_eq!((streams.ended(92_999), streams.ended(93_000)), (vec![], vec![1]));
        streams.undo_from(Index(2));
        assert_eq!(streams.ended(6_000), [1]);
        // Even an outage longer than the elapsed time must not move the stream's time of last use
        // into the future.
        streams.note(&entry(2, 90_000, encode_excluded(u64::MAX))).expect("good");
        assert_eq!(streams.next_end(), Some(95_000));
    }

    fn create(node: &mut TestNode, ttl_seconds: u32) {
        let attributes = StreamAttributes { ttl_seconds: Some(ttl_seconds), ..StreamAttributes::default() };
        let command = StreamCommand::Create(NewStream { name: "chat".to_owned(), attributes, ..NewStream::default() });
        node.replica.submit(node.now, RequestId(1), "", command);
        node.settle();
    }

    #[test]
    fn a_stream_outlives_a_time_in_which_no_node_ran_and_ends_by_its_idle_time() {
        let disk = SimDisk::new(1);
        let mut node = TestNode::start(&disk, 1, START);
        create(&mut node, 5);
        node.pass(2_000);
        let stopped_at = node.now;
        node.stop();
        let mut node = TestNode::open(&disk, Now { wall_ms: stopped_at.wall_ms + 3_600_000, ..stopped_at });
        node.pass(500);
        assert!(node.replica.streams().named("chat").is_some(), "nobody could use it for an hour");
        // The stream's time to live is five seconds, and about three to five are left. It was idle
        // for two seconds before the node stopped, but any time after the log's last timestamp
        // counts as an outage instead.
        for _ in 0..5 {
            node.pass(1_000);
        }
        assert!(node.replica.streams().named("chat").is_none(), "nobody used it for five seconds");
    }

    #[test]
    fn an_idle_cluster_writes_few_entries_for_the_time_alone() {
        let mut node = TestNode::start(&SimDisk::new(1), 1, START);
        const DAY_SECONDS: u32 = 86_400;
        create(&mut node, DAY_SECONDS);
        let before = node.written.len();
        for _ in 0..2 * DAY_SECONDS / 10 {
            node.pass(10_000);
        }
        assert!(node.replica.streams().named("chat").is_none());
        let entries = node.written.len() - before;
        assert!((10..60).contains(&entries), "{entries}");
    }

    #[test]
    fn a_stream_outlives_a_time_in_which_the_disk_was_full() {
        let disk = SimDisk::new(1);
        let mut node = TestNode::start(&disk, 1, START);
        create(&mut node, 60);
        disk.full(Some(disk.used_bytes()));
        while node.append() {}
        node.pass(3_600_000);
        disk.full(None);
        // The node still considers its disk full, but it accepts a trim, which may use the reserved
        // space. When that write succeeds, the node learns that the disk has free space again.
        node.replica.trim(node.now, RequestId(2), LogOffset(1));
        node.pass(2_000);
        assert!(node.append());
        node.pass(2_000);
        assert!(node.replica.streams().named("chat").is_some(), "nobody could append for an hour");
        node.pass(60_000);
        assert!(node.replica.streams().named("chat").is_none());
    }
}
