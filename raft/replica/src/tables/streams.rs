//! Streams: named, independently numbered sequences of records within the log.
//!
//! A stream consists of a row in this table and of the append groups in the log that contain its
//! id; see [`graven_net::protocol::streams`] for their format. The row contains the next record
//! number and the positions of a few groups. Each group links to the previous one and to an earlier
//! one, like a skip list, so that any group is reachable in a few steps. There is no other index of
//! streams.
//!
//! Appends are validated before they are written, like those of sessions, because record numbers
//! must be contiguous. So the table exists in two versions: at the end of the log, and at the last
//! readable entry. They share unchanged rows.
//!
//! Commands are stored in `Cursor` entries. The body, little-endian: version (4: 4), number of
//! commands (4), and for each command its type (1), followed by:
//!
//! 1. Create, unless the name exists: whether the stream is created closed (1), whether it is a
//!    fork (1), and then its source: id (8), offset (8), place (8), bytes (4). Then the time to live
//!    without use in seconds (4), the expiry time (8), the content type and the name.
//! 2. Close: id (8), whether a producer closes it (1), and then the producer's epoch (8), sequence
//!    number (8) and id.
//! 3. Drop: id (8).
//! 4. Touch: id (8).
//! 5. Exclude time without a leader from idle time: milliseconds (8).
//!
//! Strings are prefixed with their length (2). Checkpoint format: `snapshot/FORMAT.md`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use graven_frame::{Frame, FrameError, GROUP_HEADER_BYTES, Group, Kind, RECORD_HEADER_BYTES};
use graven_net::protocol::streams::{
    Producer, STREAM_BIT, STREAM_TEXT_BYTES_MAX, STREAMS_LEVEL, StreamAttributes, StreamHead, StreamSource,
    is_of_stream, is_stream_name,
};

use crate::codec::Fields;
use crate::effect::Rejection;
use crate::membership::{Members, voids_sessions};
use crate::tables::keys::lifted_revision;
use crate::tables::locks::Locks;
pub use crate::tables::stream_row::{Limit, PRODUCERS_MAX, SOURCES_MAX, Stream, StreamRefusal};
use crate::tables::stream_row::{
    put_attributes, put_producer, put_source, put_text, read_attributes, read_flag, read_producer, read_source,
    read_text,
};
use crate::tables::table::LogTable;

const ENTRY_VERSION: u32 = 4;
const SECTION: u32 = 7;
/// Maximum number of streams, including dropped ones with forks.
pub const STREAMS_MAX: usize = 100_000;
/// Maximum size of all streams in a checkpoint, including names and producers. Together with keys
/// and locks it stays within the size limit of a checkpoint.
pub const STREAMS_BYTES_MAX: usize = 12 << 20;

/// The stream id in a group's fence field, if it contains one.
#[must_use]
pub fn stream_of(fence: Option<u64>) -> Option<u64> {
    let marked = fence.filter(|fence| is_of_stream(*fence));
    marked.map(|fence| fence & !STREAM_BIT)
}

/// A change of streams other than an append.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum StreamCommand {
    /// Create a stream, unless the name exists.
    Create {
        name: String,
        attributes: StreamAttributes,
        is_closed: bool,
        /// The source stream and position, if the new stream is a fork.
        source: Option<StreamSource>,
    },
    Close {
        id: u64,
        /// The producer that closes the stream, if it numbers its appends. The close counts as one
        /// of them.
        producer: Option<Producer>,
    },
    /// Drop a stream. Its records stay in the log.
    Drop(u64),
    /// Restart a stream's time to live.
    Touch(u64),
    /// Exclude this many milliseconds from the idle time of streams and idempotency keys, because
    /// the cluster was unavailable. Only leaders propose it ([`crate::idle_time`]).
    Exclude(u64),
}

impl StreamCommand {
    fn encode(&self, out: &mut Vec<u8>) {
        let (what, id) = match self {
            StreamCommand::Create { name, attributes, is_closed, source } => {
                out.extend([1, u8::from(*is_closed)]);
                put_source(source.as_ref(), out);
                put_attributes(attributes, out);
                return put_text(name, out);
            }
            StreamCommand::Close { id, .. } => (2, id),
            StreamCommand::Drop(id) => (3, id),
            StreamCommand::Touch(id) => (4, id),
            StreamCommand::Exclude(ms) => (5, ms),
        };
        out.push(what);
        out.extend(id.to_le_bytes());
        if let StreamCommand::Close { producer, .. } = self {
            put_producer(producer.as_ref(), out);
        }
    }

    fn decode(from: &mut Fields<'_>) -> Option<StreamCommand> {
        let [what] = *from.bytes(1)?.first_chunk::<1>()?;
        Some(match what {
            1 => {
                let (is_closed, source) = (read_flag(from)?, read_source(from)?);
                let attributes = read_attributes(from)?;
                StreamCommand::Create {
                    name: read_text(from).filter(|name| is_stream_name(name))?,
                    attributes,
                    is_closed,
                    source,
                }
            }
            2 => StreamCommand::Close { id: from.u64()?, producer: read_producer(from)? },
            3 => StreamCommand::Drop(from.u64()?),
            4 => StreamCommand::Touch(from.u64()?),
            5 => StreamCommand::Exclude(from.u64()?),
            _ => return None,
        })
    }
}

pub(crate) fn changes_streams(body: &[u8]) -> bool {
    body.starts_with(&ENTRY_VERSION.to_le_bytes())
}

pub(crate) fn encode_commands(commands: &[StreamCommand]) -> Vec<u8> {
    let mut out = [ENTRY_VERSION.to_le_bytes(), (commands.len() as u32).to_le_bytes()].concat();
    commands.iter().for_each(|command| command.encode(&mut out));
    out
}

/// Body of the `Cursor` entry that excludes `ms` milliseconds from idle time
/// ([`crate::idle_time`]).
#[must_use]
pub fn encode_excluded(ms: u64) -> Vec<u8> {
    encode_commands(&[StreamCommand::Exclude(ms)])
}

/// The milliseconds that a `Cursor` entry excludes from idle time; `None` for other entries. Such
/// an entry has no other commands.
pub(crate) fn excluded_ms(body: &[u8]) -> Option<u64> {
    let ms = <[u8; 8]>::try_from(body.get(9..)?).ok()?;
    let ms = u64::from_le_bytes(ms);
    (body == encode_excluded(ms)).then_some(ms)
}

fn decode_commands(body: &[u8]) -> Option<Vec<StreamCommand>> {
    let mut from = Fields::new(body);
    let (_version, count) = (from.u32()?, from.u32()?);
    let mut commands = Vec::new();
    for _ in 0..count {
        commands.push(StreamCommand::decode(&mut from)?);
    }
    Some(commands).filter(|commands| from.rest().is_empty() && !commands.is_empty())
}

/// Streams by id and by name, as of one log entry.
#[derive(Debug, Clone, Default)]
struct Rows {
    by_id: HashMap<u64, Arc<Stream>>,
    by_name: BTreeMap<Arc<str>, u64>,
    last_id: u64,
}

impl Rows {
    fn set(&mut self, id: u64, row: Option<Arc<Stream>>) {
        self.last_id = self.last_id.max(id);
        let before = match row {
            Some(row) => {
                if !self.by_id.contains_key(&id) {
                    self.by_name.insert(Arc::clone(&row.name), id);
                }
                self.by_id.insert(id, row);
                return;
            }
            None => self.by_id.remove(&id),
        };
        let name = before.map(|before| Arc::clone(&before.name));
        if let Some(name) = name.filter(|name| self.by_name.get(name) == Some(&id)) {
            self.by_name.remove(&name);
        }
    }

    fn named(&self, name: &str) -> Option<&Arc<Stream>> {
        self.by_id.get(self.by_name.get(name)?)
    }
}

/// The stream table; see the module's documentation.
#[derive(Debug)]
pub struct Streams {
    latest: Rows,
    visible: Rows,
    /// Changed rows that are not visible yet, as entry index, stream id and new row, in log order.
    pending: VecDeque<(u64, u64, Option<Arc<Stream>>)>,
    /// Entries that raised the last id and are not visible yet, with the new value.
    lifted: VecDeque<(u64, u64)>,
    /// Checkpoint size of the streams in `latest`.
    bytes: usize,
    /// The last entry applied to `latest`.
    noted: u64,
    /// Streams that expire, ordered by expiry time.
    ending: BTreeSet<(u64, u64)>,
    /// Streams whose visible state changed since the last [`Streams::take_changed`]; `None` if any
    /// stream may have changed.
    changed: Option<HashSet<u64>>,
    dropped: Dropped,
    version: u64,
}

/// Streams that were visibly dropped since the last [`Streams::take_dropped`].
#[derive(Debug, Default)]
pub(crate) struct Dropped {
    /// Name and expiry time of each stream, the latter in milliseconds since the epoch.
    pub(crate) streams: Vec<(Arc<str>, Option<u64>)>,
    /// Number of further streams beyond [`DROPPED_MAX`].
    pub(crate) more: usize,
}

/// Twice the number of streams that expire in one entry.
const DROPPED_MAX: usize = 2 * ENDED_AT_ONCE;

impl Default for Streams {
    fn default() -> Streams {
        Streams {
            latest: Rows::default(),
            visible: Rows::default(),
            pending: VecDeque::new(),
            lifted: VecDeque::new(),
            bytes: 0,
            noted: 0,
            ending: BTreeSet::new(),
            changed: Some(HashSet::new()),
            dropped: Dropped::default(),
            version: 0,
        }
    }
}

impl Streams {
    /// The visible stream with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Arc<Stream>> {
        self.visible.named(name)
    }

    /// The visible stream with this id.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<&Arc<Stream>> {
        self.visible.by_id.get(&id)
    }

    /// Whether a stream with this id existed and has been removed.
    #[must_use]
    pub fn is_gone(&self, id: u64) -> bool {
        id <= self.visible.last_id && !self.visible.by_id.contains_key(&id)
    }

    /// The visible streams with this prefix whose names sort after `after`, in ascending order.
    pub fn list<'a>(&'a self, prefix: &'a str, after: &'a str) -> impl Iterator<Item = &'a Arc<Stream>> {
        let start = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let behind = self.visible.by_name.range::<str, _>((start, Bound::Unbounded));
        let found = behind
            .take_while(move |(name, _)| name.starts_with(prefix))
            .filter_map(|(_, id)| self.visible.by_id.get(id));
        found.filter(|stream| !stream.info.is_dropped)
    }

    /// The stream with this name at the end of the log.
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

    /// Expired streams, at most [`ENDED_AT_ONCE`].
    pub(crate) fn ended(&self, now_ms: u64) -> Vec<u64> {
        let ended = self.ending.iter().take_while(|(end, _)| *end <= now_ms);
        ended.take(ENDED_AT_ONCE).map(|(_, id)| *id).collect()
    }

    /// Expiry time of the next stream, at the end of the log.
    pub(crate) fn next_end(&self) -> Option<u64> {
        self.ending.first().map(|(end, _)| *end)
    }

    /// Ids of the streams whose visible state changed since the last call; `None` if any stream may
    /// have changed.
    pub fn take_changed(&mut self) -> Option<HashSet<u64>> {
        self.changed.replace(HashSet::new())
    }

    /// Streams that were visibly dropped since the last call.
    pub(crate) fn take_dropped(&mut self) -> Dropped {
        std::mem::take(&mut self.dropped)
    }

    fn note_dropped(&mut self, id: u64, row: Option<&Stream>) {
        let Some(before) = self.visible.by_id.get(&id).filter(|before| !before.info.is_dropped) else { return };
        if row.is_some_and(|row| !row.info.is_dropped) {
            return;
        }
        if self.dropped.streams.len() < DROPPED_MAX {
            self.dropped.streams.push((Arc::clone(&before.name), before.end_ms()));
        } else {
            self.dropped.more += 1;
        }
    }

    fn set(&mut self, index: u64, id: u64, row: Option<Arc<Stream>>) {
        self.set_latest(id, row.clone());
        self.pending.push_back((index, id, row));
    }

    fn set_latest(&mut self, id: u64, row: Option<Arc<Stream>>) {
        if let Some(before) = self.latest.by_id.get(&id) {
            self.bytes -= before.cost();
            if let Some(end) = before.end_ms() {
                self.ending.remove(&(end, id));
            }
        }
        if let Some(row) = &row {
            self.bytes += row.cost();
            self.ending.extend(row.end_ms().map(|end| (end, id)));
        }
        self.latest.set(id, row);
    }

    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        self.bytes + bytes <= STREAMS_BYTES_MAX
    }

    /// Validates an append as the next one in the log and assigns its position in the stream.
    /// Returns the completed header and the group to log.
    ///
    /// # Errors
    /// Why the append is refused.
    pub(crate) fn admit(&self, id: u64, group: &Group, locks: &Locks) -> Result<(StreamHead, Group), Rejection> {
        let meta = group.records().next().map(|first| first.meta()).unwrap_or_default();
        let (mut head, len) = StreamHead::decode(&meta).ok_or(Rejection::Malformed)?;
        let stream = self.latest(id).filter(|stream| !stream.info.is_dropped).ok_or(Rejection::StreamGone)?;
        let is_long = |text: &str| text.len() > STREAM_TEXT_BYTES_MAX;
        let has_long = is_long(&head.order) || head.producer.as_ref().is_some_and(|producer| is_long(&producer.id));
        if stream.info.name != head.name || has_long {
            return Err(Rejection::Malformed);
        }
        if head.lock > 0 && !locks.is_held(head.lock) {
            return Err(Rejection::LockLost);
        }
        stream.judge(&head).map_err(Rejection::Stream)?;
        let growth = stream.growth(&head);
        if growth > 0 && !self.has_room(growth) {
            return Err(Rejection::StreamsFull);
        }
        head.number = stream.info.next_offset;
        (head.previous, head.jump) = stream.next_places();
        let meta = [&head.encode()[..], &meta[len..]].concat();
        let placed = group.with_first_meta(&meta, group.header().fence);
        Ok((head, placed))
    }

    /// Applies an append group in entry `index`, whose first record has the log offset `at`.
    pub(crate) fn append(&mut self, index: u64, group: &Group, head: &StreamHead, at: u64, now_ms: u64) {
        self.noted = self.noted.max(index);
        let Some(row) = stream_of(group.header().fence).and_then(|id| self.latest(id)) else { return };
        let (mut row, count) = (Stream::clone(row), group.header().count);
        let headers = GROUP_HEADER_BYTES + count as usize * RECORD_HEADER_BYTES + head.encode().len();
        row.append(head, (count, group.body().len().saturating_sub(headers)), at, now_ms);
        let id = row.info.id;
        self.set(index, id, Some(Arc::new(row)));
    }

    fn run(&mut self, index: u64, command: &StreamCommand, now_ms: u64) {
        match command {
            StreamCommand::Create { name, attributes, is_closed, source } => {
                if self.latest_named(name).is_some() || self.latest_len() >= STREAMS_MAX {
                    return;
                }
                let id = self.latest.last_id + 1;
                let mut row = Stream::new(id, name, attributes, *is_closed, now_ms);
                if let Some(source) = source {
                    let parent = self.latest(source.id).filter(|parent| !parent.info.is_dropped && parent.has(source));
                    let Some(mut parent) = parent.map(|parent| Stream::clone(parent)) else { return };
                    row.fork(*source, &parent);
                    parent.forks += 1;
                    self.set(index, source.id, Some(Arc::new(parent)));
                }
                self.set(index, id, Some(Arc::new(row)));
            }
            StreamCommand::Drop(id) => self.remove(index, *id),
            StreamCommand::Exclude(ms) => {
                let ending: Vec<u64> = self.ending.iter().map(|(_, id)| *id).collect();
                for id in ending {
                    let Some(row) = self.latest(id).filter(|row| row.info.attributes.ttl_seconds.is_some()) else {
                        continue;
                    };
                    let mut row = Stream::clone(row);
                    row.info.used_ms = row.info.used_ms.saturating_add(*ms).min(now_ms.max(row.info.used_ms));
                    self.set(index, id, Some(Arc::new(row)));
                }
            }
            StreamCommand::Close { id, .. } | StreamCommand::Touch(id) => {
                let Some(row) = self.latest(*id) else { return };
                let mut row = Stream::clone(row);
                if let StreamCommand::Close { producer, .. } = command {
                    row.take(producer.as_ref(), true);
                }
                row.info.used_ms = now_ms;
                self.set(index, *id, Some(Arc::new(row)));
            }
        }
    }

    /// Removes a stream, or marks it as dropped while it has forks. Removing the last fork also
    /// removes sources that were already dropped.
    fn remove(&mut self, index: u64, id: u64) {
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

    fn lift(&mut self, index: u64, to: u64) {
        self.latest.last_id = self.latest.last_id.max(to);
        self.lifted.push_back((index, to));
    }
}

/// Maximum number of streams that expire in one entry.
const ENDED_AT_ONCE: usize = 512;

fn commands_of(frame: &Frame) -> Result<Option<Vec<StreamCommand>>, FrameError> {
    if frame.header().kind != Kind::Cursor {
        return Ok(None);
    }
    let body = frame.body().concat();
    if !changes_streams(&body) {
        return Ok(None);
    }
    decode_commands(&body).map(Some).ok_or(FrameError::Malformed { what: "stream entry", at: 0 })
}

impl LogTable for Streams {
    fn check(&self, frame: &Frame) -> Result<(), FrameError> {
        commands_of(frame).map(drop)
    }

    fn note(&mut self, frame: &Frame) -> Result<(), FrameError> {
        let header = frame.header();
        let (index, now_ms) = (header.index, header.timestamp_ms);
        // The leader already applied its own appends when it validated them.
        if index <= self.noted {
            return Ok(());
        }
        self.noted = index;
        if let Some(commands) = commands_of(frame)? {
            commands.iter().for_each(|command| self.run(index, command, now_ms));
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
        let mut at = header.base_offset;
        for group in frame.groups() {
            let group = group?;
            if stream_of(group.header().fence).is_some() {
                let meta = group.records().next().map(|first| first.meta()).unwrap_or_default();
                if let Some((head, _)) = StreamHead::decode(&meta) {
                    self.append(index, &group, &head, at, now_ms);
                }
            }
            at += u64::from(group.header().count);
        }
        Ok(())
    }

    fn truncate(&mut self, index: u64) {
        self.noted = self.noted.min(index.saturating_sub(1));
        let mut gone = BTreeSet::new();
        while self.pending.back().is_some_and(|(at, ..)| *at >= index)
            && let Some((_, id, _)) = self.pending.pop_back()
        {
            gone.insert(id);
        }
        for id in gone {
            let left = self.pending.iter().rev().find(|(_, of, _)| *of == id);
            let row = left.map_or_else(|| self.visible.by_id.get(&id).cloned(), |(.., row)| row.clone());
            self.set_latest(id, row);
        }
        self.lifted.retain(|(at, _)| *at < index);
        let made = self.pending.iter().map(|(_, id, _)| *id);
        let lifted = self.lifted.iter().map(|(_, to)| *to);
        self.latest.last_id = made.chain(lifted).fold(self.visible.last_id, u64::max);
    }

    fn pass(&mut self, index: u64) {
        while self.lifted.front().is_some_and(|(at, _)| *at <= index)
            && let Some((_, to)) = self.lifted.pop_front()
        {
            self.visible.last_id = self.visible.last_id.max(to);
        }
        while self.pending.front().is_some_and(|(at, ..)| *at <= index)
            && let Some((_, id, row)) = self.pending.pop_front()
        {
            self.note_dropped(id, row.as_deref());
            self.visible.set(id, row);
            if let Some(changed) = &mut self.changed {
                changed.insert(id);
            }
            self.version += 1;
        }
    }

    fn version(&self) -> u64 {
        self.version
    }

    fn go_on_from(&mut self, before: &dyn LogTable) {
        self.version = self.version.max(before.version()) + 1;
        self.changed = None;
    }

    fn section(&self) -> Option<(u32, Vec<u8>)> {
        let Rows { by_id, by_name, last_id } = &self.visible;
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

    fn read_section(&mut self, tag: u32, from: &mut Fields<'_>) -> Option<()> {
        if tag != SECTION {
            return None;
        }
        let mut rows = Rows { last_id: from.u64().filter(|last| *last > 0)?, ..Rows::default() };
        for _ in 0..from.u32()? {
            let row = Stream::decode(from)?;
            let id = row.info.id;
            if id > rows.last_id || rows.by_name.last_key_value().is_some_and(|(last, _)| *last >= row.name) {
                return None;
            }
            rows.by_name.insert(Arc::clone(&row.name), id);
            if rows.by_id.insert(id, Arc::new(row)).is_some() {
                return None;
            }
        }
        let ends = rows.by_id.values().filter_map(|row| Some((row.end_ms()?, row.info.id)));
        self.ending = ends.collect();
        self.bytes = rows.by_id.values().map(|row| row.cost()).sum();
        (self.latest, self.visible) = (rows.clone(), rows);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, GroupBuilder, GroupHeaderSpec, HeaderSpec};

    use super::*;

    fn entry(index: u64, base_offset: u64, groups: &[Group]) -> Frame {
        let body = Body::from_chunks(groups.iter().flat_map(|group| group.body().chunks().to_vec()).collect());
        let count = groups.iter().map(|group| group.header().count).sum();
        let spec = HeaderSpec { kind: Kind::Records, term: 1, index, base_offset, count, timestamp_ms: index };
        let crc = body.crc();
        Frame::seal(spec, Chain::START, body, crc)
    }

    fn group(id: u64, head: &StreamHead) -> Group {
        let mut builder = GroupBuilder::new();
        builder.push(&head.encode(), b"one").expect("small");
        builder.push(b"", b"two").expect("small");
        builder.finish(GroupHeaderSpec { fence: Some(id | STREAM_BIT), ..GroupHeaderSpec::default() })
    }

    fn create(name: &str) -> StreamCommand {
        StreamCommand::Create {
            name: name.to_owned(),
            attributes: StreamAttributes::default(),
            is_closed: false,
            source: None,
        }
    }

    fn control(index: u64, commands: &[StreamCommand]) -> Frame {
        let body = Body::from_chunks(vec![encode_commands(commands).into()]);
        let spec = HeaderSpec { kind: Kind::Cursor, term: 1, index, base_offset: 0, count: 0, timestamp_ms: index };
        let crc = body.crc();
        Frame::seal(spec, Chain::START, body, crc)
    }

    fn named(name: &str) -> StreamHead {
        StreamHead { name: name.to_owned(), ..StreamHead::default() }
    }

    #[test]
    fn groups_are_numbered_and_lead_to_each_other_on_leader_and_follower() {
        let (mut leader, mut follower) = (Streams::default(), Streams::default());
        for streams in [&mut leader, &mut follower] {
            streams.note(&control(1, &[create("a"), create("b"), create("a")])).expect("good");
        }
        assert_eq!((leader.latest_len(), leader.named("a")), (2, None));
        let mut places = vec![0];
        for number in 1..=20u64 {
            let (index, at) = (number + 1, number * 10);
            let (head, placed) = leader.admit(1, &group(1, &named("a")), &Locks::default()).expect("open");
            assert_eq!(head.number, 2 * (number - 1));
            assert_eq!(head.previous, places[number as usize - 1]);
            assert_eq!(head.jump, places[(number & (number - 1)) as usize]);
            assert_eq!(placed.crc(), placed.body().crc());
            leader.append(index, &placed, &head, at, index);
            let frame = entry(index, at, &[placed]);
            leader.note(&frame).expect("noted before");
            follower.note(&frame).expect("good");
            places.push(at + 1);
        }
        for streams in [&mut leader, &mut follower] {
            streams.pass(21);
            assert_eq!(streams.named("a").map(|row| (row.info.next_offset, row.newest())), Some((40, 201)));
        }
        assert_eq!(leader.section(), follower.section());
        assert_eq!(leader.take_changed(), Some(HashSet::from([1, 2])));
    }

    #[test]
    fn what_a_truncation_takes_out_of_the_log_never_was() {
        let mut streams = Streams::default();
        streams.note(&control(1, &[create("a")])).expect("good");
        streams.pass(1);
        let before = streams.section();
        let (head, placed) = streams.admit(1, &group(1, &named("a")), &Locks::default()).expect("open");
        streams.append(2, &placed, &head, 0, 2);
        streams.note(&control(3, &[StreamCommand::Close { id: 1, producer: None }, create("b")])).expect("good");
        streams.note(&control(4, &[StreamCommand::Drop(1)])).expect("good");
        assert_eq!(streams.latest_named("a"), None);
        streams.truncate(4);
        assert!(streams.latest(1).is_some_and(|row| row.info.is_closed && row.info.next_offset == 2));
        streams.truncate(2);
        assert_eq!((streams.section(), streams.latest(1).map(|row| row.info.next_offset)), (before, Some(0)));
        assert_eq!((streams.latest_named("b"), streams.last_id()), (None, 1));
        streams.note(&entry(2, 0, &[placed])).expect("good");
        assert_eq!(streams.latest(1).map(|row| row.info.next_offset), Some(2));
    }

    #[test]
    fn a_table_comes_back_from_its_bytes_and_from_no_others() {
        let mut streams = Streams::default();
        let attributes = StreamAttributes { ttl_seconds: Some(5), ..StreamAttributes::default() };
        let short = StreamCommand::Create { name: "b".to_owned(), attributes, is_closed: true, source: None };
        streams.note(&control(1, &[create("a"), short])).expect("good");
        let producer = Some(Producer { id: "p".to_owned(), epoch: 1, sequence: 0 });
        let head = StreamHead { producer, closes: true, order: "x".to_owned(), ..named("a") };
        let (head, placed) = streams.admit(1, &group(1, &head), &Locks::default()).expect("open");
        streams.append(2, &placed, &head, 0, 2);
        streams.pass(2);
        let (tag, bytes) = streams.section().expect("there is one");
        let mut again = Streams::default();
        again.read_section(tag, &mut Fields::new(&bytes)).expect("whole");
        assert_eq!(again.section(), Some((tag, bytes.clone())));
        assert_eq!((again.ended(5_000), again.ended(5_001)), (vec![], vec![2]));
        for end in 0..bytes.len() {
            assert!(Streams::default().read_section(tag, &mut Fields::new(&bytes[..end])).is_none(), "cut at {end}");
        }
    }

    #[test]
    fn a_dropped_source_lasts_as_long_as_its_forks() {
        let mut streams = Streams::default();
        let fork = |name: &str, id| {
            let source = Some(StreamSource { id, offset: 1, bytes: 2, place: 1 });
            let attributes = StreamAttributes::default();
            StreamCommand::Create { name: name.to_owned(), attributes, is_closed: false, source }
        };
        streams.note(&control(1, &[create("a")])).expect("good");
        let (head, placed) = streams.admit(1, &group(1, &named("a")), &Locks::default()).expect("open");
        streams.append(2, &placed, &head, 0, 2);
        streams.note(&control(3, &[fork("b", 1), fork("c", 2), fork("d", 7)])).expect("good");
        assert_eq!(streams.latest_named("d"), None, "there is no stream 7");
        let forked = streams.latest_named("c").map(|row| (row.info.next_offset, row.newest(), row.sources.len()));
        assert_eq!(forked, Some((2, 1, 2)));
        streams.note(&control(4, &[StreamCommand::Drop(1), StreamCommand::Drop(2), create("a")])).expect("good");
        assert!([1, 2].into_iter().all(|id| streams.latest(id).is_some_and(|row| row.info.is_dropped)));
        streams.pass(4);
        let (tag, bytes) = streams.section().expect("there is one");
        let mut again = Streams::default();
        again.read_section(tag, &mut Fields::new(&bytes)).expect("whole");
        assert_eq!(again.section(), Some((tag, bytes)));
        streams.note(&control(5, &[StreamCommand::Drop(3)])).expect("good");
        assert_eq!(streams.latest_len(), 0);
        streams.note(&control(6, &[create("a")])).expect("the name is free");
        assert_eq!(streams.latest_named("a").map(|row| row.info.id), Some(4));
    }
}
