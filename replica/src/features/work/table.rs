//! The cursors of all streams; each is a [`WorkQueue`].
//!
//! Commands are stored in `Cursor` entries. The body: version 5 (`u32`, little-endian), then a time
//! and a list of commands (`CursorBatch`) in bincode's standard encoding. Checkpoint format:
//! `snapshot/FORMAT.md`.
//!
//! When a stream is dropped, its cursors become invisible at once. If there are many, each node
//! frees their memory gradually, at its own pace. This cleanup affects neither commands nor
//! checkpoints.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use graven_frame::{Frame, Kind};
use graven_protocol::wire;
use graven_protocol::work::{Finished, Report, Terms};
use serde::{Deserialize, Serialize};

use super::lost_holds::LostHolds;
use super::order::Order;
use super::queue::{Clock, LastAttemptPolicy, TimeSpan, WorkQueue};
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::codec::{Fields, Values};
use crate::features::groups::table::{CLAIMED, ConsumerGroup, ConsumerGroups, GroupBatch, GroupChange, GroupCommand};
use crate::features::idle_time::parts::{Outage, OutagePart, Position, is_outage_part};
pub use crate::features::names::CursorKey;
use crate::features::streams::entry::{changes_streams, dropped_by};
use crate::offsets::StreamOffset;
use crate::shared_map::{SharedMap, SharedSet};
use crate::shares::{Owner, Usage};
use crate::tables::table::Table;
use crate::tables::tags;

/// Upper bound of the size of an entry from [`encode_outage`].
const OUTAGE_BYTES_MAX: usize = 32;
/// Maximum size of all cursors in a checkpoint.
pub const STREAM_CURSORS_BYTES_MAX: usize = 32 << 20;
/// Upper bound of the size of a cursor in a checkpoint, without its unfinished records.
pub(crate) const CURSOR_BYTES: usize = 128;
/// Memory limit for bincode when it decodes cursors. It exceeds the encoded size, because bincode
/// counts each varint at its full in-memory width.
const DECODED_BYTES_MAX: usize = 8 * STREAM_CURSORS_BYTES_MAX;

/// Maximum number of cursors of dropped streams that are freed in one step.
const FREED_AT_ONCE: usize = 1024;

/// A change of one cursor. This type is part of the log format, so new variants must go last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "each variant is a method of `WorkQueue`")]
pub enum CursorChange {
    /// Creates the cursor at this offset, unless it exists.
    Create(StreamOffset),
    /// Moves the cursor forward to `offset`. If `expected` is set, the cursor moves only if it is
    /// currently at `expected`. If `expected` is `None`, a missing cursor is created.
    Advance {
        offset: StreamOffset,
        expected: Option<StreamOffset>,
        by_admin: bool,
    },
    Set(StreamOffset),
    Drop,
    /// Leases records to a worker. The leader fills in `first..end`, the stream's committed
    /// offsets.
    Take {
        terms: Terms,
        first: StreamOffset,
        end: StreamOffset,
    },
    Report {
        hold: u64,
        offsets: Vec<StreamOffset>,
        report: Report,
    },
    Skip {
        offsets: Vec<StreamOffset>,
        error: String,
        end: StreamOffset,
    },
    Retry(Vec<StreamOffset>),
    Moved(u64),
    /// Like `Take`, but gives a record one more attempt, alone, if its final attempt expired while
    /// other records were leased. One of those may have crashed the worker, and a retry alone shows
    /// whether this record is at fault. The leader logs this command in place of `Take`.
    TakeIsolating {
        terms: Terms,
        first: StreamOffset,
        end: StreamOffset,
    },
    /// Marks the cursor as used by a non-Kafka consumer. The Kafka consumer group that has the
    /// cursor's name then loses the cursor, until its next commit. Only the leader proposes this
    /// command.
    Claim,
    /// The cluster was unavailable for this many milliseconds; see [`encode_outage`]. The command
    /// applies to all cursors. Only the leader proposes it.
    Outage(u64),
    /// Ends the expired leases. During `since_ms..until_ms`, several records of the topic were
    /// leased, and any of them may have crashed the worker. So a record's final attempt does not
    /// count as a failure if its lease overlaps that span. Only the leader proposes this command.
    EndLeases {
        since_ms: u64,
        until_ms: u64,
    },
    /// Sets the delivery order of a cursor that has no order yet. Only the leader proposes this
    /// command, before a worker first takes records.
    Decide(Order),
}

/// A command for the cursor `key`; see [`Replica::submit`](crate::Replica::submit). Its answer is
/// an [`Applied`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorCommand {
    pub(crate) key: CursorKey,
    pub(crate) change: CursorChange,
    /// The client whose quota is charged if this command creates the cursor.
    pub(crate) owner: Owner,
}

/// The result of a [`CursorCommand`]. Fields that do not apply to the command have their defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// The cursor's first unacknowledged offset after the command. If the command dropped the
    /// cursor, the offset that the cursor had last.
    pub offset: StreamOffset,
    /// Whether the command created the cursor.
    pub is_new: bool,
    /// When the command was applied, in milliseconds since 1970.
    pub time_ms: u64,
    /// If the command leased records to a worker: the id of that lease. Otherwise 0.
    pub hold: u64,
    /// The offsets of the records leased to the worker, each with its attempt number, counted from
    /// 1.
    pub taken: Vec<(StreamOffset, u32)>,
    /// For a command that acknowledges, fails, releases or extends records: which records the
    /// worker still holds, and which leases it had already lost.
    pub finished: Finished,
}

impl CursorCommand {
    /// A change of the cursor `name` of the stream with the id `stream`.
    #[must_use]
    pub fn new(stream: u64, name: String, change: CursorChange) -> CursorCommand {
        CursorCommand { key: (stream, name), change, owner: Owner::default() }
    }

    /// The offset at which this command creates its cursor if the cursor does not exist. `None` if
    /// the command needs an existing cursor.
    pub(crate) fn creates_at(&self) -> Option<StreamOffset> {
        match self.change {
            CursorChange::Create(offset)
            | CursorChange::Set(offset)
            | CursorChange::Advance { offset, expected: None, .. } => Some(offset),
            _ => None,
        }
    }

    /// Applies the command to its cursor. Returns `None` if there is no such cursor.
    pub(crate) fn run(&self, row: &mut Option<WorkQueue>, clock: &mut Clock<'_>) -> Option<Applied> {
        let mut applied = Applied { is_new: row.is_none(), time_ms: clock.now_ms, ..Applied::default() };
        if row.is_none() {
            *row = Some(WorkQueue {
                owner: self.owner,
                next: self.creates_at()?,
                moved_ms: clock.now_ms,
                ..WorkQueue::default()
            });
        }

        let queue = row.as_mut()?;
        let before = queue.offset();
        match &self.change {
            CursorChange::Create(_) | CursorChange::Claim | CursorChange::Outage(_) => {}
            CursorChange::Advance { expected: Some(expected), .. } if *expected != before => {}
            CursorChange::Advance { offset, .. } => queue.advance(*offset),
            CursorChange::Set(offset) => queue.set(*offset),
            CursorChange::Drop => {
                *row = None;
                return Some(Applied { offset: before, ..applied });
            }
            CursorChange::Take { terms, first, end } => {
                (applied.hold, applied.taken) = queue.take(terms, *first..*end, LastAttemptPolicy::Shared, clock)
            }
            CursorChange::TakeIsolating { terms, first, end } => {
                (applied.hold, applied.taken) = queue.take(terms, *first..*end, LastAttemptPolicy::Isolated, clock)
            }
            CursorChange::Report { hold, offsets, report } => {
                applied.finished = queue.report(*hold, offsets, report, clock)
            }
            CursorChange::Skip { offsets, error, end } => queue.skip(offsets, error, *end, clock),
            CursorChange::Retry(offsets) => queue.retry(offsets, clock.now_ms),
            CursorChange::Decide(order) => queue.decided = Some(*order),
            CursorChange::Moved(last) => queue.moved(*last),
            &CursorChange::EndLeases { since_ms, until_ms } => queue.end_leases(TimeSpan { since_ms, until_ms }, clock),
        }

        if queue.offset() != before {
            queue.moved_ms = clock.now_ms;
        }
        Some(Applied { offset: queue.offset(), ..applied })
    }
}

/// The cursor commands in one log entry.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct CursorBatch {
    /// The timestamp that all nodes use when applying the commands, in milliseconds since 1970. The
    /// leader picks a time that a majority of the clocks has reached.
    pub(crate) time_ms: u64,
    pub(crate) commands: Vec<CursorCommand>,
}

impl CursorBatch {
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        Some([&tags::STREAM_CURSORS.to_le_bytes()[..], &wire::encode::<DECODED_BYTES_MAX>(self).ok()?].concat())
    }
}

impl GroupBatch {
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        let version = tags::GROUPS.to_le_bytes();
        Some([&version[..], &wire::encode::<DECODED_BYTES_MAX>(self).ok()?].concat())
    }
}

/// Encodes a log entry that records an outage of `ms` milliseconds, ending at `time_ms`. The outage
/// does not count towards the idle time of consumer groups, the expiry of workers' leases, or the
/// retention of already read records.
///
/// # Panics
/// Never: the entry has a few bytes.
#[must_use]
pub fn encode_outage(ms: u64, time_ms: u64) -> Vec<u8> {
    let commands = vec![CursorCommand::new(0, String::new(), CursorChange::Outage(ms))];
    CursorBatch { time_ms, commands }.encode().expect("small")
}

/// The length of the outage in an entry from [`encode_outage`]; `None` for any other entry.
pub(crate) fn outage_ms(frame: &Frame) -> Option<u64> {
    if frame.header().kind != Kind::COMMAND || frame.body().len() > OUTAGE_BYTES_MAX {
        return None;
    }
    let CursorEntry::Batch(batch) = StreamCursors::command(frame)? else { return None };
    if let [CursorCommand { change: CursorChange::Outage(ms), .. }] = batch.commands[..] { Some(ms) } else { None }
}

pub(crate) fn changes_stream_cursors(body: &[u8]) -> bool {
    [tags::STREAM_CURSORS, tags::GROUPS].iter().any(|version| body.starts_with(&version.to_le_bytes()))
}

/// The cursors of all streams, as of one log entry.
#[derive(Debug, Clone, Default)]
pub struct StreamCursors {
    rows: SharedMap<CursorKey, Arc<WorkQueue>>,
    /// The last id assigned to a worker's lease or to a dead letter. Leases and dead letters share
    /// this counter.
    pub(crate) counter: u64,
    /// Upper bound of the size of all cursors and groups in a checkpoint.
    pub(crate) bytes: usize,
    pub(crate) usage: Usage,
    /// The cursors that have failed records which are not yet moved to the dead letter stream.
    failing: SharedSet<CursorKey>,
    /// The cursors of work queues that have given out records which are not acknowledged yet.
    busy: SharedSet<CursorKey>,
    groups: ConsumerGroups,
    /// The ids of dropped streams whose cursors are not all freed yet.
    dropped: SharedSet<u64>,
    /// The records that workers have lost recently.
    pub lost_holds: LostHolds,
}

impl StreamCursors {
    /// Looks up a cursor by stream id and name. Dropping a stream deletes its cursors.
    #[must_use]
    pub fn get(&self, key: &CursorKey) -> Option<&WorkQueue> {
        self.rows.get(key).filter(|_| !self.dropped.contains(&key.0)).map(Arc::as_ref)
    }

    /// The cursors of `stream` whose names sort after `after`, in ascending order of name.
    pub fn of_stream(&self, stream: u64, after: &str) -> impl Iterator<Item = (&str, &WorkQueue)> + use<'_> {
        let later = self.rows.range_from(Bound::Excluded(&(stream, after.to_owned())));
        let exists = !self.dropped.contains(&stream);
        later.take_while(move |((of, _), _)| exists && *of == stream).map(|((_, name), row)| (name.as_str(), &**row))
    }

    /// All cursors, by stream id and name.
    pub fn iter(&self) -> impl Iterator<Item = (&CursorKey, &WorkQueue)> {
        self.rows.iter().filter(|(key, _)| !self.dropped.contains(&key.0)).map(|(key, row)| (key, &**row))
    }

    /// The cursors that have failed records which are not yet moved to the dead letter stream.
    pub fn failing(&self) -> impl Iterator<Item = &CursorKey> {
        self.failing.iter().filter(|key| !self.dropped.contains(&key.0))
    }

    /// Kafka's consumer groups, whose committed offsets are cursors in this table.
    #[must_use]
    pub fn groups(&self) -> &ConsumerGroups {
        &self.groups
    }

    /// Whether a stream has a cursor that lets `until-read` begin to trim. Every cursor holds
    /// records back, but those of groups without members do not suffice for a trim.
    pub(crate) fn has_consumer(&self, stream: u64) -> bool {
        self.of_stream(stream, "").any(|(name, row)| !self.is_of_idle_group(stream, name, row))
    }

    /// Whether the cursor `row` belongs to a consumer group without members.
    pub(crate) fn is_of_idle_group(&self, stream: u64, name: &str, row: &WorkQueue) -> bool {
        self.group_of(stream, name, row).is_some_and(|group| !group.has_members())
    }

    /// The offset of a stream's slowest cursor; 0 unless the stream [has a
    /// consumer](Self::has_consumer). Retention uses [`super::slowest::Slowest`].
    pub(super) fn slowest(&self, stream: u64) -> StreamOffset {
        if !self.has_consumer(stream) {
            return StreamOffset::ZERO;
        }
        self.of_stream(stream, "").map(|(_, row)| row.offset()).min().unwrap_or(StreamOffset::ZERO)
    }

    /// The consumer group that the cursor `row` belongs to. `None` if a non-Kafka consumer has used
    /// or moved the cursor since the group's last commit.
    #[must_use]
    pub fn group_of(&self, stream: u64, name: &str, row: &WorkQueue) -> Option<&ConsumerGroup> {
        let group = self.groups.get(name)?;
        (group.offsets.get(&stream)?.cursor == row.offset() && !row.has_workers).then_some(group)
    }

    /// Whether any consumer group or worker's lease can expire. Such timeouts must be adjusted
    /// after a cluster outage.
    pub(crate) fn has_timeouts(&self) -> bool {
        self.groups.next_end().is_some() || !self.busy.is_empty()
    }

    /// The cursors that `part` covers and whose workers have unacknowledged records. After a
    /// cluster outage, timeouts may be adjusted in several log entries (*parts*), each for a range
    /// of cursors.
    pub(crate) fn busy_in<'a>(&'a self, part: &'a OutagePart) -> impl Iterator<Item = (&'a CursorKey, &'a WorkQueue)> {
        let later = part.first_cursor().into_iter().flat_map(|first| self.busy.range_from(first));
        let covered = later.take_while(|key| part.ends_after(&Position::Cursor((*key).clone())));
        covered.filter_map(|key| Some((key, self.get(key)?)))
    }

    pub(crate) fn has_dropped(&self) -> bool {
        !self.dropped.is_empty()
    }

    /// Frees some cursors of dropped streams.
    pub(crate) fn free_dropped(&mut self) {
        for _ in 0..FREED_AT_ONCE {
            let Some(stream) = self.dropped.first().copied() else { return };
            let next = self.rows.range_from(Bound::Included(&(stream, String::new()))).next();
            let Some(key) = next.map(|(key, _)| key).filter(|key| key.0 == stream).cloned() else {
                self.dropped.remove(&stream);
                continue;
            };
            self.remove(&key);
            self.forget_commit(&key);
        }
    }

    fn apply_batch(&mut self, CursorBatch { time_ms, commands }: &CursorBatch) {
        // Remove each cursor from the table once, run all its commands, and reinsert it.
        let mut touched = BTreeMap::new();
        for command in commands {
            match command.change {
                CursorChange::Claim => self.groups.claim(&command.key),
                CursorChange::Outage(ms) => self.exclude_outage(&OutagePart::whole(Outage { ms, until_ms: *time_ms })),
                _ => {}
            }
            let row = touched.entry(&command.key).or_insert_with(|| self.remove(&command.key));
            let clock = &mut Clock { now_ms: *time_ms, counter: &mut self.counter };
            if let Some((_, lost)) = command.run_noting_losses(row, clock) {
                self.lost_holds.add(command.key.0, lost);
            }
        }

        for (key, row) in touched {
            match row {
                Some(row) => {
                    self.insert(key.clone(), row);
                    self.keep_group(key, *time_ms);
                }
                None => self.forget_commit(key),
            }
        }
    }

    fn exclude_outage(&mut self, part: &OutagePart) {
        self.groups.exclude_time(part);
        for key in Vec::from_iter(self.busy_in(part).map(|(key, _)| key.clone())) {
            if let Some(row) = self.rows.get_mut(&key) {
                Arc::make_mut(row).excuse_outage(part.outage.since_ms());
            }
        }
    }

    fn change_group(&mut self, GroupCommand { name, change, owner }: &GroupCommand, time_ms: u64) {
        let mut group = self.remove_group(name).unwrap_or(ConsumerGroup { owner: *owner, ..ConsumerGroup::default() });
        let mut forgotten = Vec::new();
        match change {
            GroupChange::Members(protocol_type, members) => {
                group.protocol_type = protocol_type.clone();
                group.members = members.clone();
            }
            GroupChange::Commit(offsets) => {
                for (stream, committed) in offsets {
                    let key = (*stream, name.clone());
                    let mut row = self.remove(&key).unwrap_or(WorkQueue { owner: *owner, ..WorkQueue::default() });
                    if row.offset() != committed.cursor || row.moved_ms == 0 {
                        row.set(committed.cursor);
                        row.moved_ms = time_ms;
                    }
                    self.insert(key, row);
                    group.offsets.insert(*stream, committed.clone());
                }
            }
            GroupChange::Forget(streams) => forgotten.clone_from(streams),
            GroupChange::Delete => forgotten.extend(group.offsets.keys()),
        }

        for stream in forgotten {
            // Keep a cursor that a work queue or another consumer has taken over from the group.
            let key = (stream, name.clone());
            let is_own = group.offsets.remove(&stream).is_some_and(|committed| committed.cursor != CLAIMED);
            if is_own && self.get(&key).is_some_and(|row| !row.has_workers) {
                self.remove(&key);
            }
        }

        if *change != GroupChange::Delete {
            self.insert_group(name.clone(), ConsumerGroup { used_ms: time_ms, ..group });
        }
    }

    /// Restarts a consumer group's idle time when a non-Kafka consumer uses the group's cursor.
    /// Otherwise the group could expire, which would delete that cursor.
    fn keep_group(&mut self, (stream, name): &CursorKey, time_ms: u64) {
        if self.groups.get(name).is_some_and(|group| group.offsets.contains_key(stream))
            && let Some(group) = self.remove_group(name)
        {
            self.insert_group(name.clone(), ConsumerGroup { used_ms: time_ms, ..group });
        }
    }

    /// Deletes a group's committed offset after its cursor was dropped.
    fn forget_commit(&mut self, key: &CursorKey) {
        if let Some((owner, bytes)) = self.groups.forget_commit(key) {
            self.bytes -= bytes;
            self.usage.remove(owner, bytes);
        }
    }

    fn remove_group(&mut self, name: &str) -> Option<ConsumerGroup> {
        let group = self.groups.remove(name)?;
        self.bytes -= group.cost(name);
        self.usage.remove(group.owner, group.cost(name));
        Some(group)
    }

    fn insert_group(&mut self, name: String, group: ConsumerGroup) {
        self.bytes += group.cost(&name);
        self.usage.add(group.owner, group.cost(&name));
        self.groups.insert(name, group);
    }

    fn remove(&mut self, key: &CursorKey) -> Option<WorkQueue> {
        let row = self.rows.remove(key)?;
        let bytes = CURSOR_BYTES + row.cost();
        self.bytes -= bytes;
        self.usage.remove(row.owner, bytes);
        self.failing.remove(key);
        self.busy.remove(key);
        Some(Arc::unwrap_or_clone(row))
    }

    fn insert(&mut self, key: CursorKey, row: WorkQueue) {
        let bytes = CURSOR_BYTES + row.cost();
        self.bytes += bytes;
        self.usage.add(row.owner, bytes);

        if row.has_dead_letters() {
            self.failing.insert(key.clone());
        }
        if !row.unfinished.is_empty() {
            self.busy.insert(key.clone());
        }
        self.rows.insert(key, Arc::new(row));
    }
}

/// A decoded log entry that changes stream cursors: cursor commands, or the drop of streams.
#[derive(Debug)]
pub(crate) enum CursorEntry {
    Batch(CursorBatch),
    Groups(GroupBatch),
    /// The ids of dropped streams, whose cursors must be deleted.
    Dropped(Vec<u64>),
    Outage(OutagePart),
}

impl Table for StreamCursors {
    type Command = CursorEntry;
    const KIND: Kind = Kind::COMMAND;
    const SECTION: Option<u32> = Some(8);

    fn concerns(frame: &Frame) -> bool {
        match frame.header().kind {
            Kind::COMMAND => {
                let body = frame.body().concat();
                changes_stream_cursors(&body) || changes_streams(&body) || is_outage_part(&body)
            }
            Kind::RESERVE_COMMAND => changes_streams(&frame.body().concat()),
            _ => false,
        }
    }

    fn command(frame: &Frame) -> Option<CursorEntry> {
        let body = frame.body().concat();
        match body.split_first_chunk::<4>().map(|(version, rest)| (u32::from_le_bytes(*version), rest))? {
            (tags::STREAM_CURSORS, rest) => wire::decode::<DECODED_BYTES_MAX, _>(rest).ok().map(CursorEntry::Batch),
            (tags::GROUPS, rest) => wire::decode::<DECODED_BYTES_MAX, _>(rest).ok().map(CursorEntry::Groups),
            _ if is_outage_part(&body) => OutagePart::of(frame).map(CursorEntry::Outage),
            _ => dropped_by(frame).map(CursorEntry::Dropped),
        }
    }

    fn apply(&mut self, entry: &CursorEntry) {
        match entry {
            CursorEntry::Dropped(streams) => {
                for stream in streams {
                    self.dropped.insert(*stream);
                }
                self.free_dropped();
            }
            CursorEntry::Groups(GroupBatch { time_ms, commands }) => {
                for command in commands {
                    self.change_group(command, *time_ms);
                }
            }
            CursorEntry::Batch(batch) => self.apply_batch(batch),
            CursorEntry::Outage(part) => self.exclude_outage(part),
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        if self.has_dropped() {
            let mut freed = self.clone();
            while freed.has_dropped() {
                freed.free_dropped();
            }
            return freed.encode();
        }

        let rows = Vec::from_iter(self.iter());
        let groups = Vec::from_iter(self.groups.iter());

        // The format omits the last parts while they are unused.
        let encoded = if self.rows.values().any(|row| row.decided.is_some()) {
            let orders: Vec<_> = self.rows.values().map(|row| row.decided).collect();
            wire::encode::<DECODED_BYTES_MAX>(&(self.counter, rows, groups, orders))
        } else if !groups.is_empty() {
            wire::encode::<DECODED_BYTES_MAX>(&(self.counter, rows, groups))
        } else if self.counter > 0 || !self.rows.is_empty() {
            wire::encode::<DECODED_BYTES_MAX>(&(self.counter, rows))
        } else {
            return None;
        };
        Some(encoded.expect("the table has a budget"))
    }

    fn decode(from: &mut Fields<'_>) -> Result<StreamCursors, TableError> {
        let Section { counter, rows, groups, orders } =
            Values::decode(from.bytes(from.rest().len()).ok_or(Malformed)?, Section::read)?;

        let mut table = StreamCursors { counter, ..StreamCursors::default() };
        if !rows.is_sorted_by(|one, next| one.0 < next.0) {
            return Err(Invalid("the cursors are out of order"));
        }
        if orders.len() != rows.len() {
            return Err(Invalid("the numbers of cursors and of their orders differ"));
        }

        for ((key, row), decided) in rows.into_iter().zip(orders) {
            table.insert(key, WorkQueue { decided, ..row });
        }
        for (name, group) in groups {
            table.insert_group(name, group);
        }
        Ok(table)
    }
}

/// The table's section of a checkpoint.
struct Section {
    counter: u64,
    rows: Vec<(CursorKey, WorkQueue)>,
    groups: BTreeMap<String, ConsumerGroup>,
    /// The delivery order of each of `rows`.
    orders: Vec<Option<Order>>,
}

impl Section {
    /// The encoding omits `orders`, and then `groups`, while they are unused.
    fn read(values: &mut Values<'_, DECODED_BYTES_MAX>) -> Option<Section> {
        let counter = values.required()?;
        let rows: Vec<_> = values.required()?;
        let groups = values.optional()?;
        let orders = if values.is_at_end() { vec![None; rows.len()] } else { values.required()? };
        Some(Section { counter, rows, groups, orders })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::features::groups::table::Committed;

    #[test]
    fn a_group_is_in_use_while_its_cursor_is_moved_over_another_protocol() {
        let (mut table, name) = (StreamCursors::default(), "billing".to_owned());
        let commit = GroupCommand::new(name.clone(), GroupChange::Commit(vec![(1, Committed::default())]));
        table.apply(&CursorEntry::Groups(GroupBatch { time_ms: 10, commands: vec![commit] }));
        for (stream, time_ms) in [(1, 20), (2, 30)] {
            let advance = CursorChange::Advance { offset: StreamOffset(5), expected: None, by_admin: false };
            let commands = vec![CursorCommand::new(stream, name.clone(), advance)];
            table.apply(&CursorEntry::Batch(CursorBatch { time_ms, commands }));
        }
        let used_ms = table.groups().get(&name).map(|group| group.used_ms);
        assert_eq!(used_ms, Some(20), "the group has no offset in stream 2");
    }

    #[test]
    fn the_many_cursors_of_a_dropped_stream_are_gone_before_they_are_freed() {
        let with_groups = |streams: &[u64]| {
            let offsets = Vec::from_iter(streams.iter().map(|stream| (*stream, Committed::default())));
            let commit = |nth| GroupCommand::new(format!("g{nth}"), GroupChange::Commit(offsets.clone()));
            let commands = (0..FREED_AT_ONCE + 10).map(commit).collect();

            let mut table = StreamCursors::default();
            table.apply(&CursorEntry::Groups(GroupBatch { time_ms: 10, commands }));
            table
        };
        let expected = with_groups(&[2]);
        let mut table = with_groups(&[1, 2]);
        table.apply(&CursorEntry::Dropped(vec![1]));

        assert!(table.has_dropped());
        assert!(table.iter().eq(expected.iter()) && table.of_stream(1, "").next().is_none());
        assert_eq!(table.get(&(1, "g999".to_owned())), None);
        assert_eq!(table.encode(), expected.encode());

        table.free_dropped();
        assert_eq!((table.has_dropped(), table.bytes), (false, expected.bytes));
    }
}
