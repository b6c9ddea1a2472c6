//! The table of transactional ids.
//!
//! The table's clock stops during outages (`crate::features::idle_time`), so that an outage neither
//! times out a transaction nor expires an unused id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use graven_frame::{Frame, Kind};
use graven_protocol::wire;
use graven_raft::Index;
use serde::Deserialize;

use super::entry::{Change, Changes, Staged, changes_transactional_ids};
use super::row::{EXHAUSTED_EPOCH, EntryPosition, Open, Row, State};
use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::features::groups::table::{Committed, GroupBatch, GroupChange};
use crate::features::idle_time::parts::{OutagePart, is_outage_part};
use crate::features::producers::ProducerBatch;
use crate::features::streams::entry::{changes_streams, dropped_by};
use crate::features::work::table::outage_ms;
use crate::membership::voids_sessions;
use crate::offsets::LogOffset;
use crate::shared_map::{SharedMap, SharedSet};
use crate::shares::{Owner, Submitter, Usage};
use crate::tables::table::Table;

/// Maximum size of the table in a checkpoint. Above this size, transactional ids without an open
/// transaction are evicted, starting with the oldest ids of the client that uses the most space.
pub(crate) const IDS_BYTES_MAX: usize = 16 << 20;
/// Maximum total size of the transactional ids that have an open transaction.
pub(crate) const OPEN_BYTES_MAX: usize = IDS_BYTES_MAX / 2;
/// A transactional id without an open transaction is removed after this time, as in Kafka.
const IDLE_MS_MAX: i64 = 7 * 86_400_000;
/// Memory limit for decoding. Bincode charges each integer at its size in memory, not as encoded.
const DECODED_BYTES_MAX: usize = 8 * IDS_BYTES_MAX;

/// Transactional ids, each with a time, earliest first. The times are measured on a clock that
/// stops during outages.
type Schedule = SharedSet<(i64, Arc<str>)>;

/// All transactional ids, as of one log entry. Only `rows` and `outages_ms` are stored.
#[derive(Debug, Clone, Default)]
pub struct TransactionalIds {
    rows: SharedMap<Arc<str>, Arc<Row>>,
    /// The total duration of all outages since the table was last empty.
    outages_ms: u64,
    pub(crate) bytes: usize,
    /// The deadline of each transactional id. At that time its open transaction is aborted, or the
    /// id is removed if it is idle.
    due: Schedule,
    /// The ids with an unfinished transaction.
    open: SharedSet<Arc<str>>,
    pub(crate) open_bytes: usize,
    pub(super) open_usage: Usage,
    idle: BTreeMap<Owner, IdleIds>,
    /// For each unfinished transaction, the position of the first log entry with its records
    /// ([`Open::first`]).
    firsts: SharedSet<EntryPosition>,
    staged_bytes: u64,
}

/// One client's transactional ids that have no open transaction.
#[derive(Debug, Clone, Default)]
struct IdleIds {
    bytes: usize,
    by_last_use: Schedule,
}

/// The unfinished transactions, for operators.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct OpenTransactions {
    pub count: u64,
    /// The age of the oldest unfinished transaction, not counting outages.
    pub oldest_ms: u64,
    /// Size of the staged batches that are not copied to their streams yet.
    pub staged_bytes: u64,
    /// The offset from which the log is kept for unfinished transactions; `None` if nothing is
    /// staged.
    pub held_offset: Option<LogOffset>,
}

/// A transactional id, for Kafka's `ListTransactions`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Listed {
    pub id: Arc<str>,
    pub producer_id: u64,
    /// Kafka's name for the transaction's state.
    pub state: &'static str,
    /// The age of the unfinished transaction; `None` if there is none.
    pub open_ms: Option<u64>,
}

impl TransactionalIds {
    /// Log index of the oldest staged entry of any unfinished transaction.
    #[must_use]
    pub fn first_needed(&self) -> Option<Index> {
        self.firsts.first().map(|first| first.index)
    }

    /// The offset from which the log must be kept for unfinished transactions. It locates the
    /// oldest log entry with their records ([`TransactionalIds::first_needed`]). That entry takes
    /// no offsets, so this is the offset of the next record after it.
    pub(crate) fn held_offset(&self) -> Option<LogOffset> {
        self.firsts.first().map(|first| first.offset)
    }

    /// The transactional id whose unfinished transaction has the oldest staged entry, and the
    /// offset from which the log must be kept for that transaction.
    #[must_use]
    pub fn holder(&self) -> Option<(&str, LogOffset)> {
        let first = *self.firsts.first()?;
        self.unfinished().find(|(.., open)| open.first == Some(first)).map(|(id, ..)| (id, first.offset))
    }

    /// The disk space that the commits of all unfinished transactions will take.
    pub(crate) fn staged_bytes(&self) -> u64 {
        self.staged_bytes
    }

    /// The total size of the staged batches that are not copied to their streams yet, over all
    /// transactional ids created by the client `by`.
    #[must_use]
    pub fn staged_by(&self, by: &Submitter) -> u64 {
        self.unfinished().filter(|(_, row, _)| row.creator.owner == by.owner).map(|(.., open)| open.bytes).sum()
    }

    /// Whether an unfinished transaction has batches for the stream with this id.
    pub(crate) fn has_batches_for(&self, stream: u64) -> bool {
        self.unfinished().any(|(.., open)| open.counts.contains_key(&stream))
    }

    /// Whether a transaction whose records are being copied to their streams may still need a
    /// staged entry at or before `index`.
    pub(crate) fn copies_from(&self, index: Index) -> bool {
        // The commit has copied the records up to the log entry `copied` to their streams. The
        // transaction's next entry is unknown, so assume that it is `copied + 1`.
        self.unfinished().any(|(.., open)| (Index(1)..index).contains(&open.copied) && open.copied < open.last)
    }

    /// The ids of the streams for which an unfinished transaction has staged an offset commit of
    /// the consumer group `group`.
    #[must_use]
    pub fn unstable_offsets(&self, group: &str) -> BTreeSet<u64> {
        self.unfinished().filter_map(|(.., open)| open.offsets.get(group)).flat_map(BTreeMap::keys).copied().collect()
    }

    /// Builds the entry that overwrites staged consumer offsets with the offsets that `batch`
    /// commits; `None` if no staged offset is affected. As in Kafka, the offset that was sent last
    /// wins, even if the transaction commits later.
    pub(crate) fn supersede_offsets(&self, batch: &GroupBatch) -> Option<Vec<u8>> {
        if self.open.is_empty() {
            return None;
        }

        // Keep only the last committed offset of each group and stream. This also bounds the size
        // of the log entry.
        let mut latest = BTreeMap::<&String, BTreeMap<u64, &Committed>>::new();
        for command in &batch.commands {
            if let GroupChange::Commit(offsets) = &command.change {
                latest
                    .entry(&command.name)
                    .or_default()
                    .extend(offsets.iter().map(|(stream, committed)| (*stream, committed)));
            }
        }

        let mut changes = Vec::new();
        for (group, committed) in latest {
            for (id, _, open) in self.unfinished() {
                let Some(staged) = open.offsets.get(group) else { continue };

                let mut offsets = Vec::new();
                for (&stream, &new) in &committed {
                    let Some(old) = staged.get(&stream) else { continue };
                    // The transaction must not outgrow the size for which it was admitted. So drop
                    // the new consumer offset's metadata if it is longer than the metadata that it
                    // replaces.
                    let text = if new.text.len() <= old.text.len() { new.text.clone() } else { String::new() };
                    offsets.push((stream, Committed { text, ..new.clone() }));
                }
                if !offsets.is_empty() {
                    changes.push((id.to_owned(), Change::Offsets { group: group.clone(), offsets }));
                }
            }
        }
        (!changes.is_empty()).then(|| Changes { time_ms: batch.time_ms, changes }.encode())
    }

    /// The transactions that must finish before the end offsets of `streams` are reported. Each is
    /// returned as a stream id and the index of the log entry that opened the transaction.
    ///
    /// If `streams` maps a stream id to `true`, every unfinished transaction with records for that
    /// stream is listed. If it maps the id to `false`, such a transaction is listed only if its
    /// commit has begun, or if it includes consumer offsets.
    #[must_use]
    pub fn awaited(&self, streams: &BTreeMap<u64, bool>) -> BTreeSet<(u64, Index)> {
        let mut awaited = BTreeSet::new();
        for (.., open) in self.unfinished() {
            let is_due = open.copied > Index::ZERO || !open.offsets.is_empty();
            let waits = |stream: &&u64| streams.get(stream).is_some_and(|always| *always || is_due);
            awaited.extend(open.counts.keys().filter(waits).map(|stream| (*stream, open.begun)));
        }
        awaited
    }

    /// Whether the transaction that `id` opened at the log index `begun` has finished. The entry
    /// `begun` must already be applied to this table.
    #[must_use]
    pub fn has_finished(&self, id: &str, begun: Index) -> bool {
        self.get(id).and_then(Row::open).is_none_or(|open| open.begun != begun)
    }

    /// A summary of the unfinished transactions at `time_ms`.
    #[must_use]
    pub fn summary(&self, time_ms: u64) -> OpenTransactions {
        OpenTransactions {
            count: self.open.len() as u64,
            oldest_ms: self.unfinished().map(|(_, row, _)| self.age_ms(row, time_ms)).max().unwrap_or(0),
            staged_bytes: self.staged_bytes,
            held_offset: self.held_offset(),
        }
    }

    /// Lists the transactional ids that the restricted client named `restricted` may use. Lists all
    /// ids if `restricted` is `None`.
    #[must_use]
    pub fn list(&self, restricted: Option<&str>, time_ms: u64) -> Vec<Listed> {
        let listed = |id: &Arc<str>, row: &Row| Listed {
            id: Arc::clone(id),
            producer_id: row.producer.id,
            state: match row.state {
                State::Empty => "Empty",
                State::Open(_) if row.is_copying() => "PrepareCommit",
                State::Open(_) => "Ongoing",
                State::Committed => "CompleteCommit",
                State::Aborted => "CompleteAbort",
            },
            open_ms: row.open().map(|_| self.age_ms(row, time_ms)),
        };
        self.rows.iter().filter(|(_, row)| row.creator.admits(restricted)).map(|(id, row)| listed(id, row)).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The next time at which a transaction times out or an unused transactional id expires, in
    /// milliseconds since 1970.
    pub(crate) fn next_end(&self) -> Option<u64> {
        self.due.first().map(|(due_ms, _)| self.outages_ms.saturating_add_signed(*due_ms))
    }

    /// The transactional ids whose deadline has passed at `time_ms`. Each comes with the change
    /// that aborts its transaction or removes the id.
    pub(super) fn due(&self, time_ms: u64) -> impl Iterator<Item = (&str, Change)> {
        let now_ms = self.clock(time_ms);
        let due = self.due.iter().take_while(move |(due_ms, _)| *due_ms <= now_ms);
        due.map(|(_, id)| (&**id, if self.open.contains(id) { Change::TimeOut } else { Change::Forget }))
    }

    pub(super) fn get(&self, id: &str) -> Option<&Row> {
        self.rows.get(id).map(Arc::as_ref)
    }

    pub(super) fn unfinished(&self) -> impl Iterator<Item = (&str, &Row, &Open)> {
        self.open.iter().filter_map(|id| self.get(id).and_then(|row| Some((&**id, row, row.open()?))))
    }

    fn clock(&self, time_ms: u64) -> i64 {
        time_ms.wrapping_sub(self.outages_ms).cast_signed()
    }

    fn age_ms(&self, row: &Row, time_ms: u64) -> u64 {
        self.clock(time_ms).saturating_sub(row.since_ms).try_into().unwrap_or(0)
    }

    fn change(&mut self, index: Index, now_ms: i64, id: &str, change: &Change) {
        let (id, mut row) = match (self.remove(id), change) {
            (Some(found), _) => found,
            (None, Change::Init { creator, .. }) => (id.into(), Row { creator: creator.clone(), ..Row::default() }),
            (None, _) => return,
        };

        match (change, &mut row.state) {
            (Change::Forget, _) => return,
            (&Change::Init { producer, previous, timeout_ms, .. }, _) => {
                row = Row { creator: row.creator, producer, previous, timeout_ms, since_ms: now_ms, ..Row::default() };
            }
            (Change::Begin, _) => {
                row.enter(State::Open(Box::new(Open { begun: index, ..Open::default() })), now_ms);
            }
            (Change::Offsets { group, offsets }, State::Open(open)) => {
                open.offsets.entry(group.clone()).or_default().extend(offsets.iter().cloned());
            }
            (Change::Copied { through, bytes }, State::Open(open)) => {
                open.copied = *through;
                open.bytes = open.bytes.saturating_sub(*bytes);
            }
            (Change::Offsets { .. } | Change::Copied { .. }, _) => {}
            (Change::Commit, _) => row.enter(State::Committed, now_ms),
            (Change::Abort, _) => row.enter(State::Aborted, now_ms),
            (Change::TimeOut, _) => {
                row.enter(State::Aborted, now_ms);
                row.previous = Some(row.producer);
                row.producer.epoch = row.producer.epoch.saturating_add(1);
                row.sequences.clear();
            }
        }
        self.insert(id, row);
    }

    fn stage(&mut self, id: &str, at: EntryPosition, bytes: u64, batches: &[ProducerBatch]) {
        let Some((id, mut row)) = self.remove(id) else { return };
        if let State::Open(open) = &mut row.state {
            open.first.get_or_insert(at);
            open.last = at.index;
            open.bytes += bytes;
            for batch in batches {
                *open.counts.entry(batch.stream()).or_default() += u64::from(batch.count());
                row.sequences.entry(batch.stream()).or_default().add(batch);
            }
        }
        self.insert(id, row);
    }

    /// Applies `change` to each transactional id for which `is_affected` returns true.
    fn update(&mut self, is_affected: &dyn Fn(&Row) -> bool, change: &dyn Fn(&mut Row)) {
        let ids = self.rows.iter().filter(|(_, row)| is_affected(row)).map(|(id, _)| Arc::clone(id));
        for id in Vec::from_iter(ids) {
            if let Some((id, mut row)) = self.remove(&id) {
                change(&mut row);
                self.insert(id, row);
            }
        }
    }

    fn evict(&mut self) {
        while self.bytes > IDS_BYTES_MAX
            && let Some(idle) = self.idle.values().max_by_key(|idle| idle.bytes)
            && let Some((_, id)) = idle.by_last_use.first().cloned()
        {
            self.remove(&id);
        }
    }

    fn insert(&mut self, id: Arc<str>, row: Row) {
        let cost = row.cost(&id);
        let owner = row.creator.owner;
        self.bytes += cost;
        if let Some(due_ms) = due_ms(&row) {
            self.due.insert((due_ms, Arc::clone(&id)));
        }

        if let Some(open) = row.open() {
            self.open.insert(Arc::clone(&id));
            self.open_bytes += cost;
            self.open_usage.add(owner, cost);
            if let Some(first) = open.first {
                self.firsts.insert(first);
            }
            self.staged_bytes = self.staged_bytes.wrapping_add(open.bytes);
        } else {
            let idle = self.idle.entry(owner).or_default();
            idle.bytes += cost;
            idle.by_last_use.insert((row.since_ms, Arc::clone(&id)));
        }
        self.rows.insert(id, Arc::new(row));
    }

    fn remove(&mut self, id: &str) -> Option<(Arc<str>, Row)> {
        let (id, row) = self.rows.remove_entry(id)?;
        let cost = row.cost(&id);
        let owner = row.creator.owner;
        self.bytes -= cost;
        if let Some(due_ms) = due_ms(&row) {
            self.due.remove(&(due_ms, Arc::clone(&id)));
        }

        if let Some(open) = row.open() {
            self.open.remove(&id);
            self.open_bytes -= cost;
            self.open_usage.remove(owner, cost);
            if let Some(first) = &open.first {
                self.firsts.remove(first);
            }
            self.staged_bytes = self.staged_bytes.wrapping_sub(open.bytes);
        } else if let Some(idle) = self.idle.get_mut(&owner) {
            idle.bytes -= cost;
            idle.by_last_use.remove(&(row.since_ms, Arc::clone(&id)));
            if idle.by_last_use.is_empty() {
                self.idle.remove(&owner);
            }
        }
        Some((id, Arc::unwrap_or_clone(row)))
    }
}

/// The time at which the transaction in `row` times out or, without an open transaction, its id
/// expires. This time leaves out all periods in which the cluster was unavailable. `None` while the
/// transaction is being committed.
fn due_ms(row: &Row) -> Option<i64> {
    let wait_ms = if row.open().is_some() { row.timeout_ms.into() } else { IDLE_MS_MAX };
    (!row.is_copying()).then(|| row.since_ms.saturating_add(wait_ms))
}

/// Aborts the open transaction unless its commit has begun, and fences every producer that the
/// transactional id may have had. This is needed after a restore or a recovery, which may have lost
/// the log entries that assigned later epochs.
fn void(row: &mut Row) {
    row.producer.epoch = EXHAUSTED_EPOCH;
    row.previous = None;
    if row.open().is_some() && !row.is_copying() {
        row.state = State::Aborted;
    }
}

/// Removes the sequence numbers and record counts of the dropped `streams` from a transactional
/// id's `row`.
fn forget_streams(row: &mut Row, streams: &BTreeSet<u64>) {
    row.sequences.retain(|stream, _| !streams.contains(stream));
    if let State::Open(open) = &mut row.state {
        open.counts.retain(|stream, _| !streams.contains(stream));
    }
}

/// A decoded log entry that changes transactional ids.
#[derive(Debug)]
pub(crate) enum IdsEntry {
    /// Changes of transactional ids, with the index of their log entry.
    Changes(Index, Changes),
    /// Batches of records that were added to the open transaction of the transactional id `id`.
    Staged { id: String, at: EntryPosition, bytes: u64, batches: Vec<ProducerBatch> },
    /// The length of a cluster outage, in milliseconds.
    Outage(u64),
    /// The ids of dropped streams.
    Dropped(BTreeSet<u64>),
    /// The cluster was restored or recovered, which fences all producers and aborts the
    /// transactions whose commit has not begun.
    Void,
}

impl IdsEntry {
    /// The transactional ids whose transactions this log entry aborts because they timed out.
    pub(crate) fn timed_out(&self) -> impl Iterator<Item = &str> {
        let changes = if let IdsEntry::Changes(_, changes) = self { &changes.changes[..] } else { &[] };
        changes.iter().filter(|(_, change)| matches!(change, Change::TimeOut)).map(|(id, _)| &**id)
    }
}

impl Table for TransactionalIds {
    type Command = IdsEntry;
    const KIND: Kind = Kind::Staged;
    const SECTION: Option<u32> = Some(12);

    #[inline]
    fn concerns(frame: &Frame) -> bool {
        match frame.header().kind {
            Kind::Staged => true,
            Kind::COMMAND | Kind::RESERVE_COMMAND => {
                let version = frame.body().slice(0..frame.body().len().min(4));
                let is_outage = outage_ms(frame).is_some() || is_outage_part(&version);
                changes_transactional_ids(&version) || changes_streams(&version) || is_outage
            }
            Kind::Membership => voids_sessions(&frame.body().concat()),
            _ => false,
        }
    }

    fn command(frame: &Frame) -> Option<IdsEntry> {
        let header = frame.header();
        let body = frame.body();
        match header.kind {
            Kind::Membership => Some(IdsEntry::Void),
            Kind::Staged => {
                let Staged { id, batches, .. } = Staged::decode(body)?;
                let batches = batches.iter().map(|(offset, group)| Some(ProducerBatch::of_group(group)?.at(*offset)));
                let at = EntryPosition { index: Index(header.index), offset: LogOffset(header.base_offset) };
                let bytes = body.len() as u64;
                Some(IdsEntry::Staged { id, at, bytes, batches: batches.collect::<Option<_>>()? })
            }
            _ => Changes::decode(&body.concat())
                .map(|changes| IdsEntry::Changes(Index(header.index), changes))
                .or_else(|| outage_ms(frame).map(IdsEntry::Outage))
                .or_else(|| OutagePart::of(frame).map(|part| IdsEntry::Outage(part.first_ms().unwrap_or(0))))
                .or_else(|| dropped_by(frame).map(|ids| IdsEntry::Dropped(ids.into_iter().collect()))),
        }
    }

    fn apply(&mut self, entry: &IdsEntry) {
        match entry {
            IdsEntry::Changes(index, Changes { time_ms, changes }) => {
                let now_ms = self.clock(*time_ms);
                for (id, change) in changes {
                    self.change(*index, now_ms, id, change);
                }
            }
            IdsEntry::Staged { id, at, bytes, batches } => self.stage(id, *at, *bytes, batches),
            IdsEntry::Outage(ms) => self.outages_ms = self.outages_ms.saturating_add(*ms),
            IdsEntry::Dropped(streams) if streams.is_empty() => {}
            IdsEntry::Dropped(streams) => {
                let has_any = |row: &Row| row.sequences.keys().any(|stream| streams.contains(stream));
                self.update(&has_any, &|row| forget_streams(row, streams));
            }
            IdsEntry::Void => self.update(&|_| true, &void),
        }

        self.evict();
        if self.rows.is_empty() {
            // Reset the accumulated cluster downtime, which serves only to postpone the rows'
            // deadlines. An empty table is omitted from checkpoints, so it must equal the default
            // table that a restart would load.
            self.outages_ms = 0;
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let rows: Vec<(&str, &Row)> = self.rows.iter().map(|(id, row)| (&**id, &**row)).collect();
        let encode = || wire::encode::<DECODED_BYTES_MAX>(&(self.outages_ms, &rows)).expect("the table is bounded");
        (!rows.is_empty()).then(encode)
    }

    fn decode(from: &mut Fields<'_>) -> Result<TransactionalIds, TableError> {
        let bytes = from.bytes(from.rest().len()).ok_or(Malformed)?;
        let Section { outages_ms, rows } = wire::decode::<DECODED_BYTES_MAX, _>(bytes)?;
        if rows.is_empty() {
            return Err(Invalid("there are no transactional ids"));
        }
        if !rows.is_sorted_by(|(id, _), (next_id, _)| id < next_id) {
            return Err(Invalid("the transactional ids are out of order"));
        }

        let mut table = TransactionalIds { outages_ms, ..TransactionalIds::default() };
        for (id, row) in rows {
            table.insert(id.into(), row);
        }
        Ok(table)
    }
}

/// The table's section of a checkpoint. The order of the fields is part of the format.
#[derive(Deserialize)]
struct Section {
    outages_ms: u64,
    rows: Vec<(String, Row)>,
}
