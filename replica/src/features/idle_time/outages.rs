//! Proposes the entries that keep an outage from counting as [idle
//! time](crate::features::idle_time).

use graven_frame::Kind;

use crate::clock::timestamp;
use crate::context::ControlEntry;
use crate::effect::Now;
use crate::features::idle_time::parts::{Outage, OutagePart, Position, START, UNFINISHED_MAX};
use crate::features::list::Tables;
use crate::features::retention::pause::Pause;
use crate::features::streams::table::encode_excluded;
use crate::features::work::table::encode_outage;
use crate::replica::Replica;

impl Replica {
    /// Proposes a log entry that postpones expiry times after an outage, for the next range of
    /// cursors, streams and consumer groups. Large tables need several such entries. Returns the
    /// entry's size, or 0 if no entry is due.
    pub(crate) fn propose_outage_part(&mut self, now: Now, time_ms: u64) -> usize {
        let new = self.features.idle_time.unlogged(time_ms);
        let first = new.and_then(|outage| OutagePart::first(&self.tables, outage));
        let Some(part) = first.or_else(|| OutagePart::next(&self.tables, time_ms)) else { return 0 };
        if self.ctx.no_room().is_some() {
            return 0;
        }

        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        let body = part.encode();
        let bytes = body.len();
        let Ok(index) = self.propose(now, ControlEntry::new(Kind::COMMAND, body)) else { return 0 };

        if let Some(ms) = part.first_ms() {
            self.sessions.exclude_time(index, ms, timestamp_ms);
            self.features.idle_time.counted();
            self.features.idle_time.outage_since = None;
        }
        bytes
    }

    /// Proposes a log entry that postpones expiry times by as long as the cluster was unavailable,
    /// or an entry with only a timestamp; see [`crate::features::idle_time`]. Returns the entry's
    /// size, or 0 if no entry is due.
    pub(crate) fn propose_time(&mut self, now: Now, time_ms: u64) -> usize {
        let last = self.ctx.log.last();
        let has_keys = !self.sessions.keys().is_empty();
        let due = self.features.idle_time.due(time_ms, last.timestamp_ms, self.next_end(last.timestamp_ms), has_keys);
        let Some(excluded) = due else {
            self.features.idle_time.counted();
            return 0;
        };
        if self.ctx.no_room().is_some() {
            return 0;
        }

        let index = last.index.next();
        let timestamp_ms = timestamp(&self.ctx, &self.reports, now);
        self.sessions.exclude_time(index, excluded, timestamp_ms);
        let body = encode_excluded(excluded);
        let bytes = body.len();
        if self.propose(now, ControlEntry::new(Kind::COMMAND, body)).is_err() {
            self.sessions.truncate(index);
            return 0;
        }
        self.features.idle_time.counted();
        bytes
    }

    /// The next time at which a stream, a consumer group, a transactional id or an already read
    /// record expires. These timeouts count only time in which the cluster is available. `last_ms`
    /// is the log's last timestamp.
    fn next_end(&self, last_ms: u64) -> Option<u64> {
        let Tables { streams, stream_cursors, transactional_ids: ids, .. } = &self.tables;
        let others =
            [stream_cursors.latest().groups().next_end(), streams.next_replay_end(last_ms), ids.latest().next_end()];
        let others = others.into_iter().flatten();

        // A stream whose expiry is overdue and suspended would cause an entry every second.
        let is_paused = Pause::at(&self.ctx, &self.tables, last_ms).is_some();
        others.chain(if is_paused { streams.next_end_after(last_ms) } else { streams.next_end() }).min()
    }

    /// Proposes a log entry that postpones expiry times by the length of the last outage. It
    /// applies to consumer groups, workers' leases, and records that are kept for a while after
    /// they were read. Returns the entry's size, or 0 if no entry is due.
    pub(crate) fn propose_outage(&mut self, now: Now, time_ms: u64) -> usize {
        let Some(since) = self.features.idle_time.outage_since.filter(|_| self.ctx.no_room().is_none()) else {
            return 0;
        };
        let mut bytes = 0;
        if time_ms > since && self.tables.needs_outage(since) {
            let body = encode_outage(time_ms - since, time_ms);
            bytes = body.len();
            if self.propose(now, ControlEntry::new(Kind::COMMAND, body)).is_err() {
                return 0;
            }
        }
        self.features.idle_time.outage_since = None;
        bytes
    }
}

impl Tables {
    /// Whether the log must record that the cluster was unavailable from `since_ms` on. It must if
    /// that time would otherwise count towards a timeout: that of a topic, consumer group,
    /// transaction, worker's lease or already read record. See [`crate::features::idle_time`].
    pub(crate) fn needs_outage(&self, since_ms: u64) -> bool {
        crate::features::streams::partitions::expiring_partitions(&self.streams).next().is_some()
            || self.streams.next_replay_end(since_ms).is_some()
            || self.stream_cursors.latest().has_timeouts()
            || !self.transactional_ids.latest().is_empty()
    }
}

impl OutagePart {
    /// Plans the first of several log entries that postpone expiry times by the length of `outage`,
    /// each for a range of table rows. `None` if all rows are to be updated at once instead.
    pub(crate) fn first(tables: &Tables, outage: Outage) -> Option<OutagePart> {
        if tables.outages.latest().0.len() >= UNFINISHED_MAX {
            return None;
        }
        Some(OutagePart::plan(tables, outage, START, outage.until_ms)).filter(|part| part.to != Position::End)
    }

    /// Plans the log entry that postpones expiry times for the next range of table rows. It
    /// continues the work for the oldest unfinished outage. `None` while the previous such entry is
    /// not committed.
    pub(crate) fn next(tables: &Tables, now_ms: u64) -> Option<OutagePart> {
        let (outage, from) = tables.outages.latest().0.front()?;
        tables.outages.pending().next().is_none().then(|| OutagePart::plan(tables, *outage, from.clone(), now_ms))
    }

    fn plan(tables: &Tables, outage: Outage, from: Position, now_ms: u64) -> OutagePart {
        let mut part = OutagePart { outage, now_ms, from, to: Position::End };

        let table = tables.stream_cursors.latest();
        let cursors = table.busy_in(&part).map(|(key, row)| (Position::Cursor(key.clone()), row.cost()));
        let streams = tables.streams.rows_in(&part).map(|row| (Position::Stream(row.info.id), row.cost()));
        let groups = table.groups().rows_in(&part).map(|(name, row)| (Position::Group(name.clone()), row.cost(name)));

        let mut rows = 0;
        let mut to = Position::End;
        for (position, bytes) in cursors.chain(streams).chain(groups) {
            if rows >= PART_ROWS {
                to = position;
                break;
            }
            rows += 1 + bytes / ROW_BYTES;
        }
        part.to = to;
        part
    }
}

/// Maximum number of table rows whose expiry one log entry postpones after an outage. A large row
/// counts as several.
const PART_ROWS: usize = 1024;

/// A table row counts once more towards the limit `PART_ROWS` for every `ROW_BYTES` of its size.
/// Size matters because changing a row may copy it.
const ROW_BYTES: usize = 1024;
