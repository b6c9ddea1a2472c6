//! Streams: named, independently numbered sequences of records within the log.
//!
//! A stream consists of a row in this table and of the append groups in the log that contain its
//! id; see [`graven_protocol::streams`] for their format. The row contains the next record number
//! and the positions of a few groups. Each group links to the previous group and to an earlier
//! group, like a skip list, so that any group is reachable in a few steps. There is no other index
//! of streams.
//!
//! Appends are validated before they are written, because record numbers must be contiguous. So the
//! table exists in two versions: at the end of the log, and at the last readable entry. The two
//! versions share unchanged rows.
//!
//! Commands: `super::entry`. Checkpoint format: `snapshot/FORMAT.md`.

mod append;
mod dropped;
mod hidden;
mod kept;
mod outage;
mod paused;
mod routing;

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::ops::{Bound, Range};
use std::sync::Arc;

use graven_frame::{Frame, FrameError, Kind};
use graven_protocol::ErrorCode;
use graven_protocol::group_header::Fence;
use graven_protocol::levels::stored::STREAMS_LEVEL;
use graven_protocol::stream_retention::StreamRetention;
use graven_protocol::streams::Producer;
use graven_protocol::topics::partition_name;
use graven_raft::Index;

pub(crate) use self::append::{StreamAppend, each_append};
pub use self::dropped::DroppedRecords;
use self::dropped::LiveStreams;
use super::entry::commands_of;
pub use super::entry::{NewStream, StreamCommand, Topic, encode_excluded};
pub(crate) use super::entry::{changes_streams, encode_commands};
use super::recent_drops::RecentDrops;
use super::row::Stamp;
pub use super::row::{Limit, PRODUCERS_MAX, SOURCES_MAX, Stream};
use crate::background::Background;
use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::effect::Rejection;
pub use crate::effect::values::StreamRefusal;
use crate::features::idle_time::parts::OutagePart;
use crate::features::retention::pause::SetRules;
use crate::features::work::table::outage_ms;
use crate::histories::lifted_revision;
use crate::membership::{Members, voids_sessions};
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::shared_map::{SharedMap, SharedSet};
use crate::shares::{Capacity, Usage};
use crate::tables::table::LogTable;

const SECTION: u32 = 7;
/// Maximum number of streams, including dropped streams that still have forks.
pub const STREAMS_MAX: usize = 100_000;
/// Maximum size of all streams in a checkpoint, including names and producers.
pub const STREAMS_BYTES_MAX: usize = 12 << 20;
pub(crate) const STREAM_COUNT: Capacity = Capacity { limit: STREAMS_MAX, of: "streams" };
pub(crate) const STREAM_BYTES: Capacity =
    Capacity { limit: STREAMS_BYTES_MAX, of: "bytes of stream names and producers" };

/// Extracts the stream id from an append's fence field, which holds either a stream id or a fencing
/// token. `None` if the append is not to a stream.
#[must_use]
pub fn stream_of(fence: Option<u64>) -> Option<u64> {
    Fence::decode(fence).stream()
}

/// Whether the log's retention decides how long the records of `stream` stay.
fn follows_log_retention(stream: &Stream) -> bool {
    stream.retention() == StreamRetention::default() && !stream.info.is_dropped && !stream.is_hidden()
}

/// The limit of the stream table that a request would exceed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TableLimit {
    Streams,
    Bytes,
    Forks,
}

impl From<TableLimit> for Rejection {
    fn from(limit: TableLimit) -> Rejection {
        const DROP: &str = "drop streams that nobody needs: `graven stream list`";
        let message = match limit {
            TableLimit::Streams => format!("the limit of {STREAMS_MAX} streams is reached; {DROP}"),
            TableLimit::Bytes => format!(
                "the limit of {} MiB for the names, settings and producers of all streams is reached; {DROP}",
                STREAMS_BYTES_MAX >> 20
            ),
            TableLimit::Forks => {
                format!("the limit of {SOURCES_MAX} forks of forks is reached; fork an earlier stream of the chain")
            }
        };

        // Do not add the error detail `limit`. In a `Conflict` error, that detail also carries a
        // producer's last sequence number, and nodes would read it as such.
        Rejection::refused(ErrorCode::Conflict, message)
    }
}

/// Streams by id and by name, as of one log entry.
#[derive(Debug, Clone, Default)]
struct Rows {
    by_id: SharedMap<u64, Arc<Stream>>,
    by_name: SharedMap<Arc<str>, u64>,
    last_id: u64,
    forks: SharedSet<u64>,
}

impl Rows {
    fn set(&mut self, id: u64, row: Option<Arc<Stream>>) {
        self.last_id = self.last_id.max(id);
        let Some(row) = row else { return self.remove(id) };

        if row.info.source.is_some() {
            self.forks.insert(id);
        }
        match self.by_id.get_mut(&id) {
            Some(before) => *before = row,
            None => {
                self.by_name.insert(Arc::clone(&row.name), id);
                self.by_id.insert(id, row);
            }
        }
    }

    fn remove(&mut self, id: u64) {
        self.forks.remove(&id);
        if let Some(row) = self.by_id.remove(&id)
            && self.by_name.get(&row.name) == Some(&id)
        {
            self.by_name.remove(&row.name);
        }
    }

    fn named(&self, name: &str) -> Option<&Arc<Stream>> {
        self.by_id.get(self.by_name.get(name)?)
    }
}

/// Totals and sorted indexes over all streams, as of the end of the log.
#[derive(Debug, Clone, Default)]
pub(crate) struct Summary {
    /// Size of all streams in a checkpoint.
    pub(crate) bytes: usize,
    pub(crate) bytes_by_owner: Usage,
    pub(crate) count_by_owner: Usage,
    /// Expiry time and id of each stream that can expire, soonest first.
    ending: SharedSet<(u64, u64)>,
    /// [`Stream::due_ms`] and id of each stream that is to be checked for records to trim.
    due: SharedSet<(u64, u64)>,
    /// [`Stream::pin`] and id of each stream that keeps the log from being trimmed.
    pins: SharedSet<(LogPosition, u64)>,
    /// The log position and id of each stream that blocks the log's retention. Of the streams in
    /// `pins`, these are the ones that an admin created or that hold scheduled records.
    admin_pins: SharedSet<(LogPosition, u64)>,
    /// First offset and id of each stream whose records are kept until its cursors have read them.
    until_read: SharedSet<(StreamOffset, u64)>,
    /// [`Stream::replay_end_ms`] and id of each stream that keeps records for a while after they
    /// are read.
    replays: SharedSet<(u64, u64)>,
    /// Number of streams whose records may not all count towards `retention.bytes`: trimmed
    /// streams, and streams to which the log's retention does not apply.
    uncounted: usize,
    pub(crate) schedules: hidden::Schedules,
}

impl Summary {
    /// Updates the totals and indexes when stream `id` changes from `before` to `after`. `None`
    /// means that the stream does not exist.
    fn replace(&mut self, id: u64, before: Option<&Stream>, after: Option<&Stream>) {
        let [old, new] = [before, after].map(|row| row.map(|row| (row.owner, row.cost())));
        if let Some((owner, cost)) = new.filter(|_| old != new) {
            self.bytes += cost;
            self.bytes_by_owner.add(owner, cost);
            self.count_by_owner.add(owner, 1);
        }
        if let Some((owner, cost)) = old.filter(|_| old != new) {
            self.bytes -= cost;
            self.bytes_by_owner.remove(owner, cost);
            self.count_by_owner.remove(owner, 1);
        }

        let is_uncounted = |row: &Stream| !follows_log_retention(row) || row.first_offset() > StreamOffset::ZERO;
        self.uncounted += usize::from(after.is_some_and(is_uncounted));
        self.uncounted -= usize::from(before.is_some_and(is_uncounted));

        let admin_pin = |row: &Stream| row.pin().filter(|_| !row.owner.is_some() || row.is_hidden());
        reorder(&mut self.ending, id, before, after, Stream::end_ms);
        reorder(&mut self.due, id, before, after, Stream::due_ms);
        reorder(&mut self.pins, id, before, after, Stream::pin);
        reorder(&mut self.admin_pins, id, before, after, admin_pin);
        reorder(&mut self.until_read, id, before, after, |row| row.is_kept_until_read().then(|| row.first_offset()));
        reorder(&mut self.replays, id, before, after, Stream::replay_end_ms);
        self.schedules.replace(before, after);
    }
}

/// Updates an index that is sorted by `key` when stream `id` changes from `before` to `after`.
fn reorder<K: Ord + Copy>(
    order: &mut SharedSet<(K, u64)>,
    id: u64,
    before: Option<&Stream>,
    after: Option<&Stream>,
    key: fn(&Stream) -> Option<K>,
) {
    let old = before.and_then(key);
    let new = after.and_then(key);
    if old != new {
        if let Some(old) = old {
            order.remove(&(old, id));
        }
        if let Some(new) = new {
            order.insert((new, id));
        }
    }
}

/// The table of all streams, in two versions. `latest` is as of the end of the log, for validating
/// commands; `visible` is as of the last committed and durable entry, for readers.
#[derive(Debug)]
pub struct Streams {
    latest: Rows,
    visible: Rows,
    live: LiveStreams,
    /// Changes that readers cannot see yet, in log order.
    pending: VecDeque<Change>,
    /// Jumps of the stream id counter that readers cannot see yet, each with the log entry's index
    /// and the counter's new value. The counter jumps after a disaster recovery, so that the ids of
    /// lost streams are not reused.
    lifted: VecDeque<(Index, u64)>,
    pub(crate) summary: Summary,
    pub(crate) set_rules: SetRules,
    /// Index of the last log entry applied to `latest`.
    noted: Index,
    /// Ids of the streams that changed for readers since the last [`Streams::take_changed`]; `None`
    /// if any stream may have changed.
    changed: Option<HashSet<u64>>,
    dropped: Dropped,
    pub(crate) recent_drops: RecentDrops,
    /// An index after which no entry has dropped a stream; `None` if unknown, since a checkpoint
    /// does not store it.
    drops_until: Option<Index>,
    version: u64,
}

/// A change of the stream `id` by the log entry `index`.
#[derive(Debug)]
struct Change {
    index: Index,
    id: u64,
    /// The stream's new state; `None` if the stream was removed.
    row: Option<Arc<Stream>>,
}

/// The streams whose drop was committed since the last [`Streams::take_dropped`], for log messages.
#[derive(Debug, Default)]
pub(crate) struct Dropped {
    /// The name of each dropped stream, and the time at which it was set to expire; `None` if it
    /// had no expiry. The time, in milliseconds since the epoch, tells an expiry from a client's
    /// drop.
    pub(crate) streams: Vec<(Arc<str>, Option<u64>)>,
    /// Number of dropped streams that are not listed, because the list had reached [`DROPPED_MAX`].
    pub(crate) more: usize,
}

/// Maximum number of dropped streams remembered by name: twice the number of streams that one log
/// entry can expire.
const DROPPED_MAX: usize = 2 * ENDED_AT_ONCE;

impl Default for Streams {
    fn default() -> Streams {
        Streams {
            latest: Rows::default(),
            visible: Rows::default(),
            live: LiveStreams::default(),
            pending: VecDeque::new(),
            lifted: VecDeque::new(),
            summary: Summary::default(),
            set_rules: SetRules::default(),
            noted: Index::ZERO,
            changed: Some(HashSet::new()),
            dropped: Dropped::default(),
            recent_drops: RecentDrops::default(),
            drops_until: Some(Index::ZERO),
            version: 0,
        }
    }
}

impl Streams {
    /// A cheap read-only copy of the table. It has the committed state and the latest state, but
    /// not the list of changes between the two.
    pub(crate) fn share(&self) -> Streams {
        Streams {
            latest: self.latest.clone(),
            visible: self.visible.clone(),
            summary: self.summary.clone(),
            recent_drops: self.recent_drops.clone(),
            ..Streams::default()
        }
    }

    /// Whether no pending change of this table comes from the log entry `index` or a later entry.
    pub(crate) fn ends_before(&self, index: Index) -> bool {
        self.pending.back().is_none_or(|change| change.index < index)
    }

    /// Looks up a stream by name in the committed state. Includes a dropped stream that still has
    /// forks.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Arc<Stream>> {
        self.visible.named(name).filter(|stream| !stream.is_hidden())
    }

    /// Looks up a stream by id in the committed state. Includes a dropped stream that still has
    /// forks.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&Arc<Stream>> {
        self.committed(id).filter(|stream| !stream.is_hidden())
    }

    /// The stream of a partition of `topic`, in the committed state.
    #[must_use]
    pub fn partition(&self, topic: &Stream, partition: u32) -> Option<&Arc<Stream>> {
        let exists = !topic.info.is_dropped && partition < topic.partitions();
        self.named(&partition_name(&topic.info.name, partition)).filter(|_| exists)
    }

    /// The offset ranges of stream `id` that must stay in the log, because the stream or one of its
    /// forks can still return them. If the stream's creation is not committed yet, all offsets must
    /// stay.
    #[must_use]
    pub fn wanted(&self, id: u64) -> Vec<Range<StreamOffset>> {
        if id > self.visible.last_id {
            return vec![Range { start: StreamOffset::ZERO, end: StreamOffset::MAX }];
        }
        let Some(row) = self.committed(id) else { return Vec::new() };
        let own = (!row.info.is_dropped).then(|| row.first_offset()..StreamOffset::MAX);

        // Uncommitted forks need no ranges of their own. A new fork inherits only records that its
        // source still keeps, and those are in the result already.
        let forks = self.visible.forks.iter().take_while(|_| row.forks > 0).filter_map(|fork| self.get(*fork));
        let inherited = forks.filter(|fork| !fork.info.is_dropped).filter_map(|fork| {
            let (offset, bytes) = fork.sources().iter().find(|limit| limit.id == id)?.end;
            Some(fork.first_offset()..offset + u64::from(bytes > 0))
        });
        own.into_iter().chain(inherited).collect()
    }

    /// All committed streams, including dropped ones that still have forks, by id.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.visible.by_id.values()
    }

    /// The id of the last stream whose creation is committed; 0 if there never was one.
    #[must_use]
    pub fn committed_last_id(&self) -> u64 {
        self.visible.last_id
    }

    /// Whether any stream was dropped or trimmed. Takes time in proportion to the table's size.
    #[must_use]
    pub fn has_dead_records(&self) -> bool {
        let Rows { by_id, last_id, .. } = &self.visible;
        *last_id > by_id.len() as u64
            || by_id.values().any(|row| row.info.is_dropped || row.first_offset() > StreamOffset::ZERO)
    }

    /// Whether the log may contain stream records that do not count towards `retention.bytes`, such
    /// as those of trimmed or dropped streams.
    pub(crate) fn may_have_uncounted_records(&self) -> bool {
        self.summary.uncounted > 0 || self.latest.last_id > self.latest.by_id.len() as u64
    }

    /// The streams to which the log's retention applies, in order of id. Includes uncommitted
    /// changes.
    pub(crate) fn under_log_retention(&self) -> impl Iterator<Item = &Arc<Stream>> {
        self.latest.by_id.values().filter(|row| follows_log_retention(row))
    }

    /// Up to `max_streams` streams to [check for trimming](super::trim), those with the oldest
    /// records first. `time_ms` is the current time, and `log_first` the log's first offset.
    /// `slowest` takes a stream id, and returns the offset of that stream's slowest consumer.
    ///
    /// `time_of` gives the time by which a stream's records age: `time_ms`, or 0 in a pause.
    pub(crate) fn due(
        &self,
        time_ms: u64,
        time_of: impl Fn(u64) -> u64,
        log_first: LogOffset,
        slowest: impl Fn(u64) -> StreamOffset,
        max_streams: usize,
    ) -> Vec<Arc<Stream>> {
        let Summary { due, pins, until_read, .. } = &self.summary;
        let read = until_read.iter().filter(|(first, id)| {
            let reading = self.latest(*id).map(|row| row.reading(slowest(*id), time_of(*id))).unwrap_or_default();
            reading.trim_bound > *first || reading.needs_sample
        });
        let old =
            due.iter().take_while(|(due_ms, _)| *due_ms <= time_ms).filter(|(due_ms, id)| *due_ms <= time_of(*id));
        let overtaken = pins.iter().take_while(|(place, _)| *place < LogPosition::of(log_first));
        let ids = old.map(|(_, id)| id).chain(overtaken.map(|(_, id)| id)).chain(read.map(|(_, id)| id));

        // Trims are planned from committed state, so skip a stream whose last trim is still
        // uncommitted.
        let settled =
            |id: u64| self.get(id).filter(|row| self.latest(id).is_some_and(|latest| latest.mark() == row.mark()));
        let mut found: Vec<_> = ids.filter_map(|id| settled(*id)).collect();
        found.sort_unstable_by_key(|row| (row.mark().place, row.info.id));
        found.dedup_by_key(|row| row.info.id);
        found.into_iter().take(max_streams).cloned().collect()
    }

    /// The committed, undropped streams whose names start with `prefix` and sort after `after`, in
    /// order of name.
    pub fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> impl Iterator<Item = &'a Arc<Stream>> {
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let later = self.visible.by_name.range_from(start);
        let found = later
            .take_while(move |(name, _)| name.starts_with(prefix))
            .filter_map(|(_, id)| self.visible.by_id.get(id));
        found.filter(|stream| !stream.info.is_dropped && !stream.is_hidden())
    }

    /// Looks up a stream by name, including uncommitted changes.
    pub(crate) fn latest_named(&self, name: &str) -> Option<&Arc<Stream>> {
        self.latest.named(name)
    }

    pub(crate) fn latest(&self, id: u64) -> Option<&Arc<Stream>> {
        self.latest.by_id.get(&id)
    }

    pub(crate) fn latest_len(&self) -> usize {
        self.latest.by_id.len()
    }

    pub(crate) fn last_id(&self) -> u64 {
        self.latest.last_id
    }

    /// Ids of the streams that have expired by `now_ms`, at most [`ENDED_AT_ONCE`].
    pub(crate) fn ended(&self, now_ms: u64) -> Vec<u64> {
        self.ending_by(now_ms).take(ENDED_AT_ONCE).map(|stream| stream.info.id).collect()
    }

    /// The streams that expire by `now_ms`, soonest first, including uncommitted changes.
    pub(crate) fn ending_by(&self, now_ms: u64) -> impl Iterator<Item = &Arc<Stream>> {
        self.summary.ending.iter().take_while(move |(end, _)| *end <= now_ms).filter_map(|(_, id)| self.latest(*id))
    }

    /// The earliest expiry time of any stream, including uncommitted changes.
    pub(crate) fn next_end(&self) -> Option<u64> {
        self.summary.ending.first().map(|(end, _)| *end)
    }

    /// Some streams keep records for a set period after all their consumers have read them. Returns
    /// the next time after `after_ms` at which such a period ends, so that records may be trimmed.
    pub(crate) fn next_replay_end(&self, after_ms: u64) -> Option<u64> {
        self.summary.replays.range_from(&(after_ms.saturating_add(1), 0)).next().map(|(end, _)| *end)
    }

    /// The id and the new end of a stream for each change up to the entry `last` that readers
    /// cannot see yet, oldest first.
    pub fn pending_ends(&self, last: Index) -> impl Iterator<Item = (u64, StreamOffset)> {
        let changes = self.pending.iter().filter(move |change| change.index <= last);
        changes.filter_map(|change| Some((change.id, change.row.as_ref()?.next_offset())))
    }

    /// The streams with ids above `id` whose creation is not committed yet. A stream may appear
    /// more than once.
    pub(crate) fn uncommitted_after(&self, id: u64) -> impl Iterator<Item = &Arc<Stream>> {
        let last_id = id.max(self.visible.last_id);
        self.pending.iter().filter(move |change| change.id > last_id).filter_map(|change| self.latest(change.id))
    }

    /// Ids of the streams with changes committed since the last call; `None` if any stream may have
    /// changed.
    pub fn take_changed(&mut self) -> Option<HashSet<u64>> {
        self.changed.replace(HashSet::new())
    }

    /// The streams whose drop was committed since the last call.
    pub(crate) fn take_dropped(&mut self) -> Dropped {
        std::mem::take(&mut self.dropped)
    }

    /// Whether the entry `index` or a later one may have dropped a stream.
    pub(crate) fn may_have_dropped_since(&self, index: Index) -> bool {
        self.drops_until.is_none_or(|until| until >= index)
    }

    /// Takes `last`, the log's last entry, for that of the latest drop, unless that is known.
    pub(crate) fn bound_drops(&mut self, last: Index) {
        self.drops_until.get_or_insert(last);
    }

    fn set(&mut self, index: Index, id: u64, row: Option<Arc<Stream>>) {
        self.set_latest(id, row.clone());
        self.pending.push_back(Change { index, id, row });
    }

    fn set_latest(&mut self, id: u64, row: Option<Arc<Stream>>) {
        self.summary.replace(id, self.latest.by_id.get(&id).map(Arc::as_ref), row.as_deref());
        self.latest.set(id, row);
    }

    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.summary.bytes + bytes <= STREAMS_BYTES_MAX
    }

    /// Applies one command of an entry. `stamp` is for the next stream that the entry creates.
    fn run(&mut self, index: Index, command: &StreamCommand, stamp: &mut Stamp, now_ms: u64) {
        match command {
            StreamCommand::Stamp(nonce) => *stamp = Stamp { created_ms: now_ms, nonce: *nonce },
            StreamCommand::Create(new) => {
                self.create(index, new, *stamp, now_ms);
                stamp.nonce = 0;
            }
            StreamCommand::Drop(id) => {
                if let Some(hidden) = self.hidden_of(*id).map(|hidden| hidden.info.id) {
                    self.remove(index, hidden);
                }
                self.remove(index, *id);
            }
            StreamCommand::Schedule { id, schedule } => self.update(index, *id, |row| row.set_schedule(*schedule)),
            StreamCommand::Exclude(ms) => self.exclude_idle_time(index, *ms, now_ms),

            StreamCommand::Close { id, producer } => self.update(index, *id, |row| {
                row.take(producer.as_ref().map(Producer::borrowed), true);
                row.info.used_ms = now_ms;
            }),
            StreamCommand::Touch(id) => self.update(index, *id, |row| row.info.used_ms = now_ms),
            StreamCommand::Set { id, changes } => {
                self.update(index, *id, |row| row.change(changes, now_ms));
                if self.latest(*id).is_some() {
                    self.set_rules.note(index, *id, changes);
                }
            }
            StreamCommand::Trim { id, before, last_ms } => self.update(index, *id, |row| {
                row.trim(*before);
                row.note_trimmed(*last_ms);
            }),
            StreamCommand::Advance { id, mark } => self.update(index, *id, |row| row.advance(*mark)),
            StreamCommand::Read { id, offset } => self.update(index, *id, |row| row.note_read(*offset, now_ms)),

            StreamCommand::Topic(name, topic) => {
                if let Some(id) = self.latest_named(name).map(|row| row.info.id) {
                    self.update(index, id, |row| row.set_topic(topic));
                }
            }
            StreamCommand::Removed(id, removals) => {
                self.update(index, *id, |row| row.note_removals(*removals));
            }
            StreamCommand::Compact(name, is_on) => {
                if let Some(id) = self.latest_named(name).map(|row| row.info.id) {
                    self.update(index, id, |row| row.set_compacted(*is_on));
                }
            }
        }
    }

    fn create(&mut self, index: Index, new: &NewStream, stamp: Stamp, now_ms: u64) {
        if self.latest_named(&new.name).is_some() || self.latest_len() >= STREAMS_MAX {
            return;
        }

        let id = self.latest.last_id + 1;
        let mut row = Stream::new(id, &new.name, &new.attributes, new.is_closed, now_ms);
        row.owner = new.owner;
        row.stamp = stamp;
        row.set_retention(new.retention);

        if let Some(source) = &new.source {
            let parent = self.latest(source.id).filter(|parent| !parent.info.is_dropped && parent.has(source));
            let Some(mut parent) = parent.map(|parent| Stream::clone(parent)) else { return };
            row.fork(*source, &parent);
            parent.forks += 1;
            self.set(index, source.id, Some(Arc::new(parent)));
        }
        self.set(index, id, Some(Arc::new(row)));
    }

    fn update(&mut self, index: Index, id: u64, change: impl FnOnce(&mut Stream)) {
        let Some(mut row) = self.latest(id).map(|row| Stream::clone(row)) else { return };
        change(&mut row);
        self.set(index, id, Some(Arc::new(row)));
    }

    /// Removes a stream, or marks it as dropped while it has forks. Removing the last fork also
    /// removes sources that were already dropped.
    fn remove(&mut self, index: Index, id: u64) {
        self.drops_until = Some(index);

        let mut next = self.latest(id).cloned().filter(|row| !row.info.is_dropped);
        while let Some(row) = next.take() {
            if row.forks > 0 {
                let mut kept = Stream::clone(&row);
                kept.info.is_dropped = true;
                return self.set(index, row.info.id, Some(Arc::new(kept)));
            }

            self.set(index, row.info.id, None);
            let source = row.info.source.and_then(|source| self.latest(source.id));
            let Some(mut source) = source.map(|source| Stream::clone(source)) else { return };
            source.forks = source.forks.saturating_sub(1);
            if source.forks > 0 || !source.info.is_dropped {
                return self.set(index, source.info.id, Some(Arc::new(source)));
            }
            next = Some(Arc::new(source));
        }
    }

    /// Undoes the log entries from `index` on, which must not be visible yet.
    pub(crate) fn undo_from(&mut self, index: Index) {
        self.noted = self.noted.min(index.previous());

        let kept = self.pending.partition_point(|change| change.index < index);
        let mut earlier = BTreeMap::new();
        for Change { id, .. } in self.pending.drain(kept..) {
            earlier.insert(id, self.visible.by_id.get(&id).cloned());
        }
        for change in &self.pending {
            if let Some(row) = earlier.get_mut(&change.id) {
                row.clone_from(&change.row);
            }
        }
        for (id, row) in earlier {
            self.set_latest(id, row);
        }

        self.lifted.retain(|(at, _)| *at < index);
        let made = self.pending.iter().map(|change| change.id);
        let lifted = self.lifted.iter().map(|(_, to)| *to);
        self.latest.last_id = made.chain(lifted).fold(self.visible.last_id, u64::max);
    }

    fn lift(&mut self, index: Index, to: u64) {
        self.latest.last_id = self.latest.last_id.max(to);
        self.lifted.push_back((index, to));
        self.set_rules = SetRules::default();
    }
}

/// Maximum number of streams that expire in one entry.
const ENDED_AT_ONCE: usize = 512;

impl LogTable for Streams {
    fn check(&self, frame: &Frame) -> Result<(), FrameError> {
        commands_of(frame).map(drop)
    }

    fn note(&mut self, frame: &Frame) -> Result<(), FrameError> {
        let header = frame.header();
        let index = Index(header.index);
        let now_ms = header.timestamp_ms;
        // Skip an entry that is already applied. The leader applies its own appends when it
        // validates them.
        if index <= self.noted {
            return Ok(());
        }
        self.noted = index;

        if let Some(commands) = commands_of(frame)? {
            let mut stamp = Stamp::default();
            for command in &commands {
                self.run(index, command, &mut stamp, now_ms);
            }
        }

        if let Some(ms) = outage_ms(frame) {
            self.extend_replays(index, ms, now_ms);
        } else if let Some(part) = OutagePart::of(frame) {
            self.exclude_part(index, &part);
        }

        if header.kind == Kind::Membership {
            let body = frame.body().concat();
            let has_streams = Members::decode(&body).is_ok_and(|members| members.feature_level >= STREAMS_LEVEL);
            if has_streams && voids_sessions(&body) {
                self.lift(index, lifted_revision(now_ms));
            }
        }

        if header.kind != Kind::Records || self.latest.by_id.is_empty() {
            return Ok(());
        }
        each_append(frame, &mut |at, append| self.append(index, append, at, now_ms))
    }

    fn truncate(&mut self, index: Index, _: &mut Background) {
        self.undo_from(index);
        self.set_rules.truncate(index);
    }

    fn pass(&mut self, index: Index) {
        self.set_rules.pass(index);
        while self.lifted.front().is_some_and(|(at, _)| *at <= index)
            && let Some((_, to)) = self.lifted.pop_front()
        {
            self.visible.last_id = self.visible.last_id.max(to);
        }

        let mut dropped_topic = None;
        while self.pending.front().is_some_and(|change| change.index <= index)
            && let Some(Change { id, row, .. }) = self.pending.pop_front()
        {
            self.note_dropped(id, row.as_deref(), &mut dropped_topic);
            self.live.note(id, row.as_ref());
            if row.is_none() {
                self.set_rules.forget(id);
            }
            let is_hidden = row.as_ref().is_some_and(|row| row.is_hidden());
            self.visible.set(id, row);
            if let Some(changed) = self.changed.as_mut().filter(|_| !is_hidden) {
                changed.insert(id);
            }
            self.version += 1;
        }
    }

    fn version(&self) -> u64 {
        self.version
    }

    fn advance_version_past(&mut self, before: &dyn LogTable) {
        self.version = self.version.max(before.version()) + 1;
        self.changed = None;
    }

    fn section(&self) -> Option<(u32, Vec<u8>)> {
        let Rows { by_id, by_name, last_id, .. } = &self.visible;
        if *last_id == 0 {
            return None;
        }

        let mut out = last_id.to_le_bytes().to_vec();
        out.extend((by_name.len() as u32).to_le_bytes());
        for row in by_name.values().filter_map(|id| by_id.get(id)) {
            row.encode(&mut out);
        }
        Some((SECTION, out))
    }

    fn section_tag(&self) -> Option<u32> {
        Some(SECTION)
    }

    fn read_section(&mut self, from: &mut Fields<'_>) -> Result<(), TableError> {
        let mut rows = Rows { last_id: from.u64().ok_or(Malformed)?, ..Rows::default() };
        if rows.last_id == 0 {
            return Err(Invalid("the last stream id is zero"));
        }

        for _ in 0..from.u32().ok_or(Malformed)? {
            let row = Stream::decode(from).ok_or(Malformed)?;
            let id = row.info.id;
            if rows.by_name.last_key().is_some_and(|last| *last >= row.name) {
                return Err(Invalid("the streams are out of order"));
            }
            rows.by_name.insert(Arc::clone(&row.name), id);
            if row.info.source.is_some() {
                rows.forks.insert(id);
            }
            if id > rows.last_id || rows.by_id.insert(id, Arc::new(row)).is_some() {
                return Err(Invalid("a stream's id is repeated or was never assigned"));
            }
        }

        self.summary = Summary::default();
        for (id, row) in rows.by_id.iter() {
            self.summary.replace(*id, None, Some(row));
        }
        self.live = LiveStreams::of(&rows);
        self.latest = rows.clone();
        self.visible = rows;
        self.drops_until = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
