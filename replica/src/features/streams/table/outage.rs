//! Excludes [outages](crate::features::idle_time) from the idle time of streams.

use std::ops::Bound;
use std::sync::Arc;

use graven_protocol::topics::split_partition;
use graven_raft::Index;

use super::{Stream, Streams};
use crate::features::idle_time::parts::{OutagePart, Position};
use crate::features::streams::partitions::expiring_partitions;

impl Streams {
    /// Postpones the expiry of each stream with a time to live by `ms` milliseconds.
    pub(super) fn exclude_idle_time(&mut self, index: Index, ms: u64, now_ms: u64) {
        // An outage of length 0 changes nothing. An idle leader writes such an entry only to put a
        // timestamp into the log.
        if ms == 0 {
            return;
        }

        let expiring = self.ending_by(u64::MAX).filter(|row| has_ttl(row));
        for id in Vec::from_iter(expiring.map(|row| row.info.id)) {
            self.update(index, id, |row| row.exclude_idle_time(ms, now_ms));
        }
    }

    /// Extends two timeouts by `ms`, to make up for a cluster outage. One is the period for which
    /// streams keep records after they were read. The other is the time to live of topics.
    ///
    /// Only partition 0 stores a topic's time to live, so [`Streams::exclude_idle_time`] adjusts
    /// only that partition. This method adjusts the other partitions, because a topic's expiry
    /// depends on the last use of all of them.
    pub(super) fn extend_replays(&mut self, index: Index, ms: u64, now_ms: u64) {
        for id in Vec::from_iter(self.summary.replays.iter().map(|(_, id)| *id)) {
            self.update(index, id, |row| row.extend_replays(ms, now_ms));
        }
        for id in Vec::from_iter(expiring_partitions(self)) {
            self.update(index, id, |row| row.exclude_idle_time(ms, now_ms));
        }
    }

    /// The streams that `part` covers. After a cluster outage, timeouts may be extended in several
    /// log entries (*parts*), each for a range of stream ids. Empty if no stream has such a
    /// timeout.
    pub(crate) fn rows_in<'a>(&'a self, part: &'a OutagePart) -> impl Iterator<Item = &'a Arc<Stream>> {
        let has_timeouts = !self.summary.ending.is_empty() || !self.summary.replays.is_empty();
        let first = part.first_stream().filter(|_| has_timeouts);
        let later = first.into_iter().flat_map(|first| self.latest.by_id.range_from(Bound::Included(&first)));
        later.take_while(|(id, _)| part.ends_after(&Position::Stream(**id))).map(|(_, row)| row)
    }

    /// Makes up for a cluster outage, for the range of stream ids that `part` covers. Postpones the
    /// expiry of those streams, and extends the time for which they keep already read records.
    pub(super) fn exclude_part(&mut self, index: Index, part: &OutagePart) {
        for row in Vec::from_iter(self.rows_in(part).cloned()) {
            if row.replay_end_ms().is_some() {
                self.update(index, row.info.id, |row| row.extend_replays(part.outage.ms, part.now_ms));
            }
            if self.expires_when_idle(&row) {
                self.update(index, row.info.id, |row| row.exclude_idle_time(part.outage.ms, part.now_ms));
            }
        }
    }

    /// Whether `row` has a time to live, or is a partition of a topic that has one.
    fn expires_when_idle(&self, row: &Stream) -> bool {
        let (topic, partition) = split_partition(&row.info.name);
        has_ttl(row) || self.latest_named(topic).is_some_and(|first| has_ttl(first) && partition < first.partitions())
    }
}

fn has_ttl(row: &Stream) -> bool {
    row.info.attributes.ttl_seconds.is_some()
}
