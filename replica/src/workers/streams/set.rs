//! A reader's position in a set of streams, such as a topic. The position is a single log offset.
//!
//! The reader gets the set's appends in the order of the log, as frames with log offsets and stream
//! headers. A stream has a cursor only while it has unread records, so idle streams cost nothing.
//!
//! The caller passes in the streams that have changed, and a *horizon*: a log offset before which
//! the caller has reported every append. A stream's state may be newer than the horizon, but
//! nothing is read beyond the horizon. Otherwise an append to another stream of the set could be
//! skipped.
//!
//! The position may lie before the log's first offset. Only the records of the set's own streams
//! decide whether the reader has lost any: see `position.rs`.

mod position;

use std::collections::{BinaryHeap, HashSet, VecDeque};
use std::sync::Arc;

use graven_frame::{Frame, Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::streams::{STREAM_BIT, StreamHead};

use self::position::Position;
pub use self::position::may_have_had_record;
use super::archived::Run;
use super::directory::Entries;
use super::merge::{Merge, Merged};
use super::part::Append;
use super::reader::StreamCursor;
use crate::features::streams::table::Stream;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::reader::RecordReadError;

/// Raises the size of a read to at least this many bytes per stream with unread records. Every read
/// visits all those streams, so a smaller read would not be worth the overhead.
const BYTES_A_STREAM: usize = 64;
/// Maximum number of appends that one [`LastRecords::step`] counts. Each may need a disk read.
const APPENDS_A_STEP: usize = 256;

/// A reader's position in a set of streams.
#[derive(Debug)]
pub struct SetCursor {
    /// The reader's position: all of the set's records before this log offset have been returned.
    next: LogOffset,
    /// The streams that may have unread records.
    members: Vec<Member>,
    /// Ranges of records that were trimmed or dropped before the reader got them, and that are not
    /// reported to the reader yet.
    losses: VecDeque<Loss>,
}

/// A stream to add to a [`SetCursor`], with the offset at which the reader starts in that stream.
#[derive(Debug, Clone)]
pub struct Joined {
    /// The stream's current state.
    pub stream: Arc<Stream>,
    /// The first stream offset that the reader wants.
    pub min_offset: StreamOffset,
    /// Which of the stream's already trimmed records are reported to the reader as lost.
    pub misses: Misses,
}

/// Selects which of a stream's already trimmed records are reported to a reader as lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Misses {
    /// No trimmed record counts as lost, because the reader starts at the oldest untrimmed record.
    Nothing,
    /// The reader is told that it missed trimmed records if any were at or after its current log
    /// offset.
    FromPosition,
    /// The reader is told that it missed trimmed records if any were at or after
    /// [`Joined::min_offset`], the first stream offset that it wants.
    FromMinOffset,
}

#[derive(Debug)]
struct Member {
    joined: Joined,
    /// The stream's cursor; opened lazily by the next read.
    cursor: Option<StreamCursor>,
}

impl Member {
    fn has_more(&self) -> bool {
        self.cursor.as_ref().is_none_or(|cursor| cursor.next_offset() < self.joined.stream.next_offset())
    }
}

/// Records of one stream that were trimmed or dropped before the reader got them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The stream's name.
    pub stream: String,
    /// The stream's id, which tells it from other streams that have had its name.
    pub id: u64,
    /// The stream offset after the lost records.
    pub to: StreamOffset,
}

impl Loss {
    /// The loss of the unread records of `stream` before the offset `to`.
    #[must_use]
    pub fn of(stream: &Stream, to: StreamOffset) -> Loss {
        Loss { stream: stream.info.name.clone(), id: stream.info.id, to }
    }
}

impl SetCursor {
    /// A cursor at the log offset `next`, whose set of streams is still empty.
    #[must_use]
    pub fn new(next: LogOffset) -> SetCursor {
        SetCursor { next, members: Vec::new(), losses: VecDeque::new() }
    }

    /// The reader's position. All records of its streams before this log offset have been returned.
    #[must_use]
    pub fn next_offset(&self) -> LogOffset {
        self.next
    }

    /// The number of streams that may have unread records.
    #[must_use]
    pub fn pending(&self) -> usize {
        self.members.len()
    }

    /// The ids of the streams that may have unread records.
    #[must_use]
    pub fn pending_ids(&self) -> HashSet<u64> {
        self.members.iter().map(|member| member.joined.stream.info.id).collect()
    }

    /// Adds streams to the set, or updates their state.
    ///
    /// `horizon` is the log offset up to which the caller has reported all appends, in this call or
    /// in earlier ones. The states in `streams` may be newer than `horizon`.
    pub fn update(&mut self, streams: Vec<Joined>, horizon: LogOffset) {
        let known = self.members.len();
        self.members.sort_unstable_by_key(|member| member.joined.stream.info.id);
        for joined in streams {
            let id = joined.stream.info.id;
            match self.members[..known].binary_search_by_key(&id, |member| member.joined.stream.info.id) {
                Ok(at) => self.members[at].joined.stream = joined.stream,
                Err(_) if joined.min_offset >= joined.stream.next_offset() => {}
                // Skip a new stream whose newest append begins before the cursor: it has nothing to
                // read. That assumes that the cursor is not in the middle of the append. So the
                // cursor must be at `horizon`, a log offset that never lies inside an append.
                Err(_)
                    if self.next == horizon
                        && joined.stream.newest() < LogPosition::of(horizon)
                        && joined.misses != Misses::FromMinOffset => {}
                Err(_) => self.members.push(Member { joined, cursor: None }),
            }
        }
    }

    /// Removes the streams whose ids satisfy `is_dropped`. Their unread records are reported as
    /// lost.
    pub fn remove(&mut self, is_dropped: impl Fn(u64) -> bool) {
        for member in self.members.extract_if(.., |member| is_dropped(member.joined.stream.info.id)) {
            let stream = &member.joined.stream;
            if member.cursor.is_some() || stream.newest() >= LogPosition::of(self.next) {
                self.losses.push_back(Loss::of(stream, stream.next_offset()));
            }
        }
    }

    /// Queues a report that the reader missed records of a dropped stream, replacing any earlier
    /// report for that stream.
    pub fn add_loss(&mut self, loss: Loss) {
        self.losses.retain(|known| known.stream != loss.stream);
        self.losses.push_back(loss);
    }

    /// Queues reports of the `dropped` streams, except for names that have a report already. That
    /// one is about the same stream, or about a later stream of its name.
    pub fn add_drops(&mut self, dropped: Vec<Loss>) {
        let known: HashSet<String> = self.losses.iter().map(|loss| loss.stream.clone()).collect();
        self.losses.extend(dropped.into_iter().filter(|loss| !known.contains(&loss.stream)));
    }

    /// Whether any lost records have yet to be reported through [`SetCursor::take_loss`].
    #[must_use]
    pub fn has_losses(&self) -> bool {
        !self.losses.is_empty()
    }

    /// The oldest range of lost records that has not been reported to the reader yet.
    #[must_use]
    pub fn first_loss(&self) -> Option<&Loss> {
        self.losses.front()
    }

    /// Removes and returns the oldest range of lost records that has not been reported yet.
    pub fn take_loss(&mut self) -> Option<Loss> {
        self.losses.pop_front()
    }

    /// Finds the next record of each stream that was added to the set since the last read.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn open(&mut self, entries: &mut Entries<'_>, horizon: LogOffset) -> Result<(), RecordReadError> {
        if self.next > horizon || self.members.iter().all(|member| member.cursor.is_some()) {
            return Ok(());
        }

        let mut position = Position::new(entries, self.next, horizon)?;
        for Member { joined, cursor } in self.members.iter_mut().filter(|member| member.cursor.is_none()) {
            let (opened, loss) = position.open(entries, joined)?;
            self.losses.extend(loss);
            *cursor = Some(opened);
        }

        self.members.retain(Member::has_more);
        Ok(())
    }

    /// Reads about `max_bytes` of records from this cursor's streams, in whole log entries, up to
    /// the log offset `horizon`. Reads nothing until the caller has fetched all reports of lost
    /// records with [`SetCursor::take_loss`].
    ///
    /// # Errors
    /// The log cannot be read. The cursor must not be used again.
    pub fn read(
        &mut self,
        entries: &mut Entries<'_>,
        horizon: LogOffset,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, RecordReadError> {
        self.open(entries, horizon)?;
        if self.next >= horizon || !self.losses.is_empty() {
            return Ok(Vec::new());
        }

        let mut merge = Merge::default();
        for (number, member) in self.members.iter().enumerate() {
            if let Some(cursor) = &member.cursor {
                merge.add(number, cursor, &member.joined.stream);
            }
        }

        let max_bytes = max_bytes.max(self.members.len() * BYTES_A_STREAM);
        let mut read = Vec::new();
        let mut found = Vec::new();
        let mut bytes = 0;
        // The log offset after the last record read so far. Other streams may have unread appends
        // before this offset. The loop reads those too, even beyond `max_bytes`.
        let mut end = LogOffset::ZERO;
        while merge.next_log_offset().is_some_and(|next| next < horizon && (next < end || bytes < max_bytes))
            && let Some((number, next_read)) = merge.pop()
            && let Member { joined: Joined { stream, .. }, cursor: Some(cursor) } = &mut self.members[number]
        {
            match merge.step(entries, next_read, (cursor, stream), &mut read)? {
                Merged::Read { from } => {
                    for append in read.drain(..).filter_map(|append| labelled(append, stream, from)) {
                        bytes += append.encoded_len();
                        end = end.max(log_end(&append));
                        found.push(append);
                    }
                }
                Merged::Trimmed { to, .. } => self.losses.push_back(Loss::of(stream, to)),
                Merged::Nothing => continue,
            }
            merge.add(number, cursor, stream);
        }

        self.next = merge.next_log_offset().unwrap_or(horizon).min(horizon).max(self.next);
        self.members.retain(Member::has_more);

        found.sort_unstable_by_key(|append| append.log_offset);
        let runs = found.chunk_by(|one, next| log_end(one) == next.log_offset && one.shares_entry(next));
        Ok(runs.map(|run| run[0].seal(run[0].log_offset.0, run.iter().map(|append| append.group.clone()))).collect())
    }
}

fn log_end(append: &Append) -> LogOffset {
    append.log_offset + (append.end() - append.offset)
}

/// Copies the records of `append`, starting at the stream offset `from`, and writes the name of
/// `stream` into their stream header. Records that a fork inherited get the fork's name too.
/// Returns `None` if `append` has no record at or after `from`.
fn labelled(mut append: Append, stream: &Stream, from: StreamOffset) -> Option<Append> {
    let fence = Some(STREAM_BIT | stream.info.id);
    if from <= append.offset && append.group.header().fence == fence {
        return Some(append);
    }

    let number = from.max(append.offset);
    let build = |name: &str| -> Option<Group> {
        let mut builder = GroupBuilder::new();
        let mut records = append.records_from(number);
        let (meta, payload) = records.next()?;
        let head = StreamHead { name: name.to_owned(), number: number.0, ..StreamHead::default() };
        builder.push(&[&head.encode(), &meta[..]].concat(), &payload).ok()?;
        records.try_for_each(|(meta, payload)| builder.push(&meta, &payload)).ok()?;
        Some(builder.finish(GroupHeaderSpec { fence, ..GroupHeaderSpec::default() }))
    };

    // An inherited append gets the fork's name in place of its source's name. If that makes the
    // append too large, use an empty name.
    append.group = build(&stream.info.name).or_else(|| build(""))?;
    append.log_offset += number - append.offset;
    append.offset = number;
    Some(append)
}

/// Finds the log offset at which the last N records of a set of streams begin, by counting appends
/// backwards.
#[derive(Debug)]
pub struct LastRecords {
    streams: Vec<(Joined, StreamCursor)>,
    /// For each stream: the log position of its newest uncounted append, and the stream's index in
    /// the set.
    newest: BinaryHeap<(LogPosition, usize)>,
    /// How many more records the search must go back to reach the start of the last N.
    left: u64,
    horizon: LogOffset,
    found: LogOffset,
}

impl LastRecords {
    /// Starts a search for the last `count` records before the log offset `horizon`.
    #[must_use]
    pub fn new(streams: Vec<Joined>, count: u64, horizon: LogOffset) -> LastRecords {
        let newest = streams.iter().enumerate().map(|(at, joined)| (joined.stream.newest(), at)).collect();
        let streams = streams
            .into_iter()
            .map(|joined| (joined.clone(), StreamCursor::new(&joined.stream, StreamOffset::ZERO)))
            .collect();
        LastRecords { streams, newest, left: count, horizon, found: horizon }
    }

    /// Continues the backward search, for a bounded number of appends. Returns the log offset at
    /// which the wanted records begin, or `None` if another step is needed.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn step(&mut self, entries: &mut Entries<'_>) -> Result<Option<LogOffset>, RecordReadError> {
        for _ in 0..APPENDS_A_STEP {
            let Some((place, at)) = self.newest.pop().filter(|_| self.left > 0) else { return Ok(Some(self.found)) };
            let (Joined { stream, min_offset, .. }, cursor) = &mut self.streams[at];
            let min_offset = stream.first_offset().max(*min_offset);
            if min_offset >= stream.next_offset() {
                continue;
            }

            let Some(part) = cursor.part(entries, place)? else { continue };
            let (runs, earlier) = part.append_at(entries, place, min_offset)?;
            for Run { offsets, log_end } in runs.into_iter().rev().filter(|_| place < LogPosition::of(self.horizon)) {
                let counted = self.left.min(offsets.end.since(offsets.start));
                if counted > 0 {
                    self.found = log_end - counted;
                    self.left -= counted;
                }
            }
            if earlier.is_some() {
                self.newest.push((earlier, at));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests;
