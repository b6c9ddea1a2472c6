//! Commands that change the [stream table](super::table), and their encoding in log entries.
//!
//! The commands are stored in `Cursor` entries, or in `Trim` entries while a disk is full. The
//! body, little-endian: version (4: 4), number of commands (4), and for each command its type (1),
//! followed by:
//!
//! 1. Create, unless the name exists: whether the stream is created closed (1), whether it is a
//!    fork (1), and then its source: id (8), offset (8), place (8), bytes (4). Then the time to
//!    live without use in seconds (4), the expiry time (8), the content type and the name.
//! 2. Close: id (8), whether a producer closes it (1), and then the producer's epoch (8), sequence
//!    number (8) and id.
//! 3. Drop: id (8).
//! 4. Touch: id (8).
//! 5. Exclude time without a leader from idle time: milliseconds (8).
//! 6. Create as in 1, followed by the owner (4) and the retention.
//! 7. Set: id (8), which settings change (1: 1 age, 2 size, 4 time to live), the retention, the
//!    time to live (4).
//! 8. Trim: id (8), first offset (8).
//! 9. Advance: id (8), and the five fields of a [`Mark`] (8 each).
//! 10. Read: id (8), the offset of the slowest cursor (8).
//! 11. Topic: the name, the number of partitions (4), the number of settings (4), and the name and
//!     value of each.
//! 12. Schedule: id (8), and the six numbers of a [`Schedule`] as varints.
//! 13. Compact: the name, and whether compaction is on (1).
//! 14. Removed: the id (8), and the five varints of [`Removals`].
//! 15. Advance as in 9, followed by the mark's `trimmed_end` (8).
//! 16. Stamp: the nonce (8).
//! 17. Trim as in 8, from feature level 16 on, followed by the time of the last deleted record (8).
//!
//! Strings are prefixed with their length (2). A retention is its kind (1: 0 as the log, 1 forever,
//! 2 by age, 3 until read, 4 after read), the age in milliseconds (8) and the size (8). Zero stands
//! for an absent limit or time.

use graven_frame::{Frame, FrameError, Kind};
use graven_protocol::stream_retention::{StreamChanges, StreamRetention};
use graven_protocol::streams::{Producer, StreamAttributes, StreamSource, is_stream_name};
use graven_protocol::topics::{PARTITIONS_MAX, Settings};

use super::front::{Mark, put_retention, read_retention};
use super::removals::Removals;
use super::schedule::{Schedule, target_of};
use crate::codec::{Fields, put_text, read_text};
use crate::offsets::{LogOffset, StreamOffset};
use crate::shares::Owner;
use crate::tables::tags;

/// The settings of a stream to create, as stored in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NewStream {
    pub name: String,
    pub attributes: StreamAttributes,
    pub is_closed: bool,
    /// The source stream and position, if the new stream is a fork.
    pub source: Option<StreamSource>,
    pub retention: StreamRetention,
    /// The client whose quota the stream counts against. The leader sets this field.
    pub owner: Owner,
}

/// A change of streams other than an append.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum StreamCommand {
    /// Create a stream, unless the name exists.
    Create(NewStream),
    Close {
        id: u64,
        /// The producer that closes the stream, if it uses sequence numbers. The close then uses up
        /// a sequence number, like an append.
        producer: Option<Producer>,
    },
    /// Drop a stream. Its records stay in the log.
    Drop(u64),
    /// Restart a stream's time to live.
    Touch(u64),
    /// Exclude this many milliseconds from the idle time of streams and idempotency keys, because
    /// the cluster was unavailable. Only the leader proposes this command
    /// (`crate::features::idle_time`).
    Exclude(u64),
    Set {
        id: u64,
        changes: StreamChanges,
    },
    /// Trim the stream `id`: remove its records before the offset `before`. A client requests this,
    /// and the leader adds it to an `Advance` to store `last_ms`.
    Trim {
        id: u64,
        before: StreamOffset,
        /// The timestamp of the last record before `before`, if it is known.
        last_ms: Option<u64>,
    },
    /// Enforce the retention of the stream `id`: trim it so that `mark` describes its first record.
    /// Only the leader proposes this command ([`super::trim`]).
    Advance {
        id: u64,
        mark: Mark,
    },
    /// Note that all cursors of the stream `id` have reached `offset`. Only the leader proposes
    /// this command.
    Read {
        id: u64,
        offset: StreamOffset,
    },
    /// Set the partitions and settings of the named stream. Only the leader proposes this command,
    /// after the commands that create the partitions.
    Topic(String, Topic),
    /// Update an internal stream that holds scheduled records: how many are waiting, when the next
    /// is due, and how far delivery has come. Only the leader proposes this command, as part of a
    /// transaction.
    Schedule {
        id: u64,
        schedule: Schedule,
    },
    /// Turn the compaction of the named stream on or off. Only the leader proposes this command,
    /// together with a `Topic` command.
    Compact(String, bool),
    /// Record how far the stream with this id is about to be compacted.
    Removed(u64, Removals),
    /// Make the streams that the rest of this entry creates store the entry's time. The next
    /// `Create` also stores this nonce. Only the leader proposes this command.
    Stamp(u64),
}

/// The partition count and settings of a topic. They are stored with the stream of partition 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Topic {
    pub(crate) partitions: u32,
    pub(crate) settings: Settings,
}

impl Topic {
    /// The encoded size in bytes.
    pub(crate) fn cost(&self) -> usize {
        8 + self.settings.iter().map(|(name, value)| 4 + name.len() + value.len()).sum::<usize>()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.partitions.to_le_bytes());
        out.extend((self.settings.len() as u32).to_le_bytes());
        for (name, value) in &self.settings {
            put_text(name, out);
            put_text(value, out);
        }
    }

    pub(super) fn decode(from: &mut Fields<'_>) -> Option<Topic> {
        let partitions = from.u32().filter(|count| (1..=PARTITIONS_MAX).contains(count))?;
        let settings = (0..from.u32()?).map(|_| Some((read_text(from)?, read_text(from)?))).collect::<Option<_>>()?;
        Some(Topic { partitions, settings })
    }
}

impl StreamCommand {
    fn encode(&self, out: &mut Vec<u8>) {
        let (tag, id) = match self {
            StreamCommand::Create(NewStream { name, attributes, is_closed, source, retention, owner }) => {
                let is_plain = !owner.is_some() && *retention == StreamRetention::default();
                out.extend([if is_plain { 1 } else { 6 }, u8::from(*is_closed)]);
                put_source(source.as_ref(), out);
                put_attributes(attributes, out);
                put_text(name, out);
                if !is_plain {
                    owner.encode(out);
                    put_retention(retention, out);
                }
                return;
            }
            StreamCommand::Topic(name, topic) => {
                out.push(11);
                put_text(name, out);
                return topic.encode(out);
            }
            StreamCommand::Removed(id, removals) => {
                out.push(14);
                out.extend(id.to_le_bytes());
                return removals.encode(out);
            }
            StreamCommand::Compact(name, is_on) => {
                out.push(13);
                put_text(name, out);
                return out.push(u8::from(*is_on));
            }
            StreamCommand::Close { id, .. } => (2, id),
            StreamCommand::Drop(id) => (3, id),
            StreamCommand::Touch(id) => (4, id),
            StreamCommand::Exclude(ms) => (5, ms),
            StreamCommand::Set { id, .. } => (7, id),
            StreamCommand::Trim { id, last_ms, .. } => (if last_ms.is_some() { 17 } else { 8 }, id),
            StreamCommand::Advance { id, mark } => (if mark.trimmed_end > LogOffset::ZERO { 15 } else { 9 }, id),
            StreamCommand::Read { id, .. } => (10, id),
            StreamCommand::Schedule { id, .. } => (12, id),
            StreamCommand::Stamp(nonce) => (16, nonce),
        };

        out.push(tag);
        out.extend(id.to_le_bytes());
        match self {
            StreamCommand::Close { producer, .. } => put_producer(producer.as_ref(), out),
            StreamCommand::Set { changes, .. } => put_changes(changes, out),
            StreamCommand::Trim { before, last_ms, .. } => {
                out.extend(std::iter::once(before.0).chain(*last_ms).flat_map(u64::to_le_bytes));
            }
            StreamCommand::Read { offset, .. } => out.extend(offset.0.to_le_bytes()),
            StreamCommand::Advance { mark, .. } => {
                let trimmed_end = Some(mark.trimmed_end.0).filter(|end| *end > 0);
                out.extend(mark.numbers().into_iter().chain(trimmed_end).flat_map(u64::to_le_bytes));
            }
            StreamCommand::Schedule { schedule, .. } => schedule.encode(out),
            _ => {}
        }
    }

    fn decode(from: &mut Fields<'_>) -> Option<StreamCommand> {
        let [tag] = *from.bytes(1)?.first_chunk::<1>()?;
        Some(match tag {
            1 | 6 => {
                let is_closed = read_flag(from)?;
                let source = read_source(from)?;
                let attributes = read_attributes(from)?;
                let name = read_name(from)?;
                let (owner, retention) =
                    if tag == 6 { (Owner::decode(from)?, read_retention(from)?) } else { Default::default() };
                StreamCommand::Create(NewStream { name, attributes, is_closed, source, retention, owner })
            }
            2 => StreamCommand::Close { id: from.u64()?, producer: read_producer(from)? },
            3 => StreamCommand::Drop(from.u64()?),
            4 => StreamCommand::Touch(from.u64()?),
            5 => StreamCommand::Exclude(from.u64()?),
            7 => StreamCommand::Set { id: from.u64()?, changes: read_changes(from)? },
            8 => StreamCommand::Trim { id: from.u64()?, before: StreamOffset(from.u64()?), last_ms: None },
            9 => StreamCommand::Advance { id: from.u64()?, mark: Mark::read(|| from.u64())? },
            10 => StreamCommand::Read { id: from.u64()?, offset: StreamOffset(from.u64()?) },
            11 => StreamCommand::Topic(read_text(from)?, Topic::decode(from)?),
            12 => StreamCommand::Schedule { id: from.u64()?, schedule: Schedule::decode(from)? },
            13 => StreamCommand::Compact(read_text(from)?, read_flag(from)?),
            14 => StreamCommand::Removed(from.u64()?, Removals::decode(from)?),
            15 => {
                let id = from.u64()?;
                let mark = Mark::read(|| from.u64())?;
                let trimmed_end = LogOffset(from.u64().filter(|end| *end > 0)?);
                StreamCommand::Advance { id, mark: Mark { trimmed_end, ..mark } }
            }
            16 => StreamCommand::Stamp(from.u64()?),
            17 => {
                StreamCommand::Trim { id: from.u64()?, before: StreamOffset(from.u64()?), last_ms: Some(from.u64()?) }
            }
            _ => return None,
        })
    }
}

pub(crate) fn changes_streams(body: &[u8]) -> bool {
    body.starts_with(&tags::STREAMS.to_le_bytes())
}

pub(crate) fn encode_commands(commands: &[StreamCommand]) -> Vec<u8> {
    let mut out = [tags::STREAMS.to_le_bytes(), (commands.len() as u32).to_le_bytes()].concat();
    for command in commands {
        command.encode(&mut out);
    }
    out
}

/// Encodes a log entry that subtracts an outage of `ms` milliseconds from the idle time of all
/// streams, so that they do not expire because of it (`crate::features::idle_time`).
#[must_use]
pub fn encode_excluded(ms: u64) -> Vec<u8> {
    encode_commands(&[StreamCommand::Exclude(ms)])
}

/// Decodes an entry from [`encode_excluded`]. Returns how long the cluster was unavailable, in
/// milliseconds; `None` if `body` is any other entry.
pub(crate) fn excluded_ms(body: &[u8]) -> Option<u64> {
    let ms = <[u8; 8]>::try_from(body.get(9..)?).ok()?;
    let ms = u64::from_le_bytes(ms);
    (body == encode_excluded(ms)).then_some(ms)
}

fn decode_commands(body: &[u8]) -> Option<Vec<StreamCommand>> {
    let mut from = Fields::new(body);
    let _version = from.u32()?;
    let count = from.u32()?;
    let mut commands = Vec::new();
    for _ in 0..count {
        commands.push(StreamCommand::decode(&mut from)?);
    }
    Some(commands).filter(|commands| from.rest().is_empty() && !commands.is_empty())
}

/// The stream commands in an entry; `None` if the entry is about something else.
pub(crate) fn commands_of(frame: &Frame) -> Result<Option<Vec<StreamCommand>>, FrameError> {
    if !matches!(frame.header().kind, Kind::COMMAND | Kind::RESERVE_COMMAND) {
        return Ok(None);
    }
    let body = frame.body().concat();
    if !changes_streams(&body) {
        return Ok(None);
    }
    decode_commands(&body).map(Some).ok_or(FrameError::Malformed { what: "stream entry", at: 0 })
}

/// The ids of the streams that an entry drops; `None` if it is not a valid entry about streams.
pub(crate) fn dropped_by(frame: &Frame) -> Option<Vec<u64>> {
    let dropped = |command| if let StreamCommand::Drop(id) = command { Some(id) } else { None };
    Some(commands_of(frame).ok()??.into_iter().filter_map(dropped).collect())
}

fn put_changes(&StreamChanges { keep, keep_bytes, ttl_seconds }: &StreamChanges, out: &mut Vec<u8>) {
    out.push(u8::from(keep.is_some()) | u8::from(keep_bytes.is_some()) << 1 | u8::from(ttl_seconds.is_some()) << 2);
    put_retention(&StreamRetention { keep: keep.unwrap_or_default(), keep_bytes: keep_bytes.flatten() }, out);
    out.extend(ttl_seconds.flatten().unwrap_or(0).to_le_bytes());
}

fn read_changes(from: &mut Fields<'_>) -> Option<StreamChanges> {
    let &[flags @ 0..8] = from.bytes(1)? else { return None };
    let StreamRetention { keep, keep_bytes } = read_retention(from)?;
    let ttl = from.u32()?;
    Some(StreamChanges {
        keep: (flags & 1 > 0).then_some(keep),
        keep_bytes: (flags & 2 > 0).then_some(keep_bytes),
        ttl_seconds: (flags & 4 > 0).then_some((ttl > 0).then_some(ttl)),
    })
}

fn read_flag(from: &mut Fields<'_>) -> Option<bool> {
    match *from.bytes(1)?.first_chunk::<1>()? {
        [0] => Some(false),
        [1] => Some(true),
        _ => None,
    }
}

fn put_source(source: Option<&StreamSource>, out: &mut Vec<u8>) {
    out.push(u8::from(source.is_some()));
    if let Some(StreamSource { id, offset, bytes, place }) = source {
        for number in [id, offset, place] {
            out.extend(number.to_le_bytes());
        }
        out.extend(bytes.to_le_bytes());
    }
}

fn read_source(from: &mut Fields<'_>) -> Option<Option<StreamSource>> {
    if !read_flag(from)? {
        return Some(None);
    }
    Some(Some(StreamSource { id: from.u64()?, offset: from.u64()?, place: from.u64()?, bytes: from.u32()? }))
}

fn put_producer(producer: Option<&Producer>, out: &mut Vec<u8>) {
    out.push(u8::from(producer.is_some()));
    if let Some(Producer { id, epoch, sequence }) = producer {
        out.extend(epoch.to_le_bytes());
        out.extend(sequence.to_le_bytes());
        put_text(id, out);
    }
}

fn read_producer(from: &mut Fields<'_>) -> Option<Option<Producer>> {
    if !read_flag(from)? {
        return Some(None);
    }
    Some(Some(Producer { epoch: from.u64()?, sequence: from.u64()?, id: read_text(from)? }))
}

/// Reads a stream name. Also accepts the name of a hidden stream, which holds scheduled records.
pub(super) fn read_name(from: &mut Fields<'_>) -> Option<String> {
    read_text(from).filter(|name| is_stream_name(name) || target_of(name).is_some())
}

fn put_attributes(attributes: &StreamAttributes, out: &mut Vec<u8>) {
    out.extend(attributes.ttl_seconds.unwrap_or(0).to_le_bytes());
    out.extend(attributes.expires_ms.unwrap_or(0).to_le_bytes());
    put_text(&attributes.content_type, out);
}

fn read_attributes(from: &mut Fields<'_>) -> Option<StreamAttributes> {
    let ttl_seconds = Some(from.u32()?).filter(|ttl| *ttl > 0);
    let expires_ms = Some(from.u64()?).filter(|at| *at > 0);
    Some(StreamAttributes { content_type: read_text(from)?, ttl_seconds, expires_ms })
}
