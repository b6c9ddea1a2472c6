//! A reader's position in a stream.
//!
//! The log has no index by stream. Instead, each append to a stream stores the log positions of the
//! previous append and of an earlier one, like a skip list. A cursor follows these links back from
//! the newest append to the first unread append. It remembers the positions that it passes, because
//! it will read those appends next. In the archive, one index row covers many appends.
//!
//! A *place* is the [`LogPosition`] of an append.

use std::collections::VecDeque;
use std::ops::Range;

use graven_frame::Frame;
use graven_protocol::streams::StreamStart;
use graven_wal::Age;

use super::archived::OpenRow;
use super::directory::Entries;
use super::part::{Append, Part, Records, RunEnd, SearchResult, Start, frame_of};
use crate::features::streams::table::{Limit, Stream};
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::reader::{RecordReadError, RecordReader};

/// A reader's position in a stream. It finds the stream's records in the log by following the links
/// between its appends.
#[derive(Debug, Clone)]
pub struct StreamCursor {
    /// The streams whose records this cursor returns, each with the position at which its records
    /// end. These are the stream itself and, for a fork, each ancestor up to the fork point.
    limits: Vec<Limit>,
    /// The stream offset of the next record to return.
    next: StreamOffset,
    /// The log position of the last append that was returned or skipped, if any.
    passed: LogPosition,
    /// Stack of the log positions of appends still to be read. The next one is on top.
    ahead: Vec<LogPosition>,
    /// The log position of the next unread append, as found by [`StreamCursor::peek`];
    /// `LogPosition::NONE` if unknown.
    pub(super) found: LogPosition,
    /// A cache of the `Part`s most recently read from archive files in format version 1. The node's
    /// shared cache does not cover those files, and a search usually reads the same part more than
    /// once.
    recent: VecDeque<Part>,
    /// The decompressed appends that the cursor is reading from an archive file, if any. They
    /// contain the next record.
    open_row: Option<OpenRow>,
    may_have_gaps: bool,
}

/// The result of [`StreamCursor::read`].
#[derive(Debug)]
pub enum StreamStep {
    /// The next records. The first frame may start before the requested offset.
    Frames(Vec<Frame>),
    /// Like `Frames`, but with gaps: records before the offset `to` that are not in `frames` were
    /// removed by compaction.
    Compacted {
        /// The records that compaction has not removed, if any.
        frames: Vec<Frame>,
        /// The cursor's new offset.
        to: StreamOffset,
    },
    /// The records `from..to` were trimmed.
    Trimmed {
        /// The first trimmed offset.
        from: StreamOffset,
        /// The first stream offset after the trimmed records.
        to: StreamOffset,
    },
}

/// The result of [`StreamCursor::peek`].
pub(super) enum Peeked {
    /// The appends that contain the next records. `None` if the cursor has already decompressed
    /// those appends from the archive, and holds them in its field `open_row`.
    Part(Option<Part>),
    /// The records before this offset were trimmed.
    Trimmed(StreamOffset),
    End,
}

/// Number of archived log entries for which a cursor caches its stream's appends.
const RECENT: usize = 8;

impl StreamCursor {
    pub(super) fn new(stream: &Stream, next: StreamOffset) -> StreamCursor {
        let own = Limit { id: stream.info.id, end: (StreamOffset::MAX, 0) };
        let limits = std::iter::once(own).chain(stream.sources().iter().copied()).collect();
        StreamCursor {
            limits,
            next,
            passed: LogPosition::NONE,
            ahead: Vec::new(),
            found: LogPosition::NONE,
            recent: VecDeque::new(),
            open_row: None,
            may_have_gaps: stream.may_have_gaps(),
        }
    }

    /// Opens a cursor on `stream` at `start`. Also returns the stream offset of the first untrimmed
    /// record at or after `start`. `first_offset` is the log's first untrimmed offset.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn open(
        reader: &RecordReader,
        stream: &Stream,
        first_offset: LogOffset,
        start: StreamStart,
    ) -> Result<(StreamCursor, StreamOffset), RecordReadError> {
        StreamCursor::open_in(&mut Entries::new(reader, first_offset), stream, start)
    }

    /// Like [`StreamCursor::open`], but reads through the entry cache `entries`, which the cursors
    /// of several streams can share.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn open_in(
        entries: &mut Entries<'_>,
        stream: &Stream,
        start: StreamStart,
    ) -> Result<(StreamCursor, StreamOffset), RecordReadError> {
        StreamCursor::open_from(entries, stream, stream.first_offset(), start)
    }

    /// Like [`StreamCursor::open_in`], but uses `min_offset` as the stream's first untrimmed
    /// offset, instead of the stream's real first offset.
    pub(crate) fn open_from(
        entries: &mut Entries<'_>,
        stream: &Stream,
        min_offset: StreamOffset,
        start: StreamStart,
    ) -> Result<(StreamCursor, StreamOffset), RecordReadError> {
        let end = stream.next_offset();
        let (from, since) = match start {
            StreamStart::Beginning => (StreamOffset::ZERO, 0),
            StreamStart::End => (end, 0),
            StreamStart::Offset(offset) => (StreamOffset(offset), 0),
            StreamStart::Last(count) => (end.saturating_sub(count), 0),
            StreamStart::Time(ms) => (StreamOffset::ZERO, ms),
        };

        let mut cursor = StreamCursor::new(stream, from);
        let from = from.max(min_offset);
        let found = cursor.seek(entries, stream, Start::at(from), LogOffset::ZERO, &|reach| reach.last_ms >= since)?;
        let begins = found.map_or(end.max(from), |found| found.next);
        if !matches!(start, StreamStart::Offset(_)) {
            cursor.next = begins;
        }
        Ok((cursor, begins))
    }

    /// Opens a cursor at the first record at or after `from`, and returns that record's location.
    /// `entry_begins` is a lower bound for the search: the log offset at which a log entry begins.
    pub(super) fn open_at(
        entries: &mut Entries<'_>,
        stream: &Stream,
        from: Start,
        entry_begins: LogOffset,
    ) -> Result<(StreamCursor, Option<SearchResult>), RecordReadError> {
        let mut cursor = StreamCursor::new(stream, stream.next_offset().max(from.offset));
        let found = cursor.seek(entries, stream, from, entry_begins, &|_| true)?;
        cursor.next = found.map_or(cursor.next, |found| found.next);
        Ok((cursor, found))
    }

    /// Opens a cursor at the first untrimmed record whose append satisfies `is_wanted`, and returns
    /// that record's location. The predicate must be monotonic along the stream.
    pub(super) fn open_where(
        entries: &mut Entries<'_>,
        stream: &Stream,
        is_wanted: &dyn Fn(&RunEnd) -> bool,
    ) -> Result<(StreamCursor, Option<SearchResult>), RecordReadError> {
        let mut cursor = StreamCursor::new(stream, stream.next_offset());
        let from = Start::at(stream.first_offset());
        let found = cursor.seek(entries, stream, from, LogOffset::ZERO, is_wanted)?;
        cursor.next = found.map_or(cursor.next, |found| found.next);
        Ok((cursor, found))
    }

    /// Converts a log offset to a stream offset: finds the stream's first untrimmed record at or
    /// after `log_offset`. Returns the stream's end if there is no such record.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn offset_at(
        reader: &RecordReader,
        stream: &Stream,
        first_offset: LogOffset,
        log_offset: LogOffset,
    ) -> Result<StreamOffset, RecordReadError> {
        let entries = &mut Entries::new(reader, first_offset);
        let from = Start { offset: stream.first_offset(), log_offset: log_offset.max(first_offset) };
        let (cursor, _) = StreamCursor::open_at(entries, stream, from, LogOffset::ZERO)?;
        Ok(cursor.next)
    }

    /// When the record at `offset` was appended; `None` if it is trimmed. Reads no log entry whose
    /// directory is cached.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn timestamp_at(
        entries: &mut Entries<'_>,
        stream: &Stream,
        offset: StreamOffset,
    ) -> Result<Option<u64>, RecordReadError> {
        let from = Start::at(offset.max(stream.first_offset()));
        let (_, found) = StreamCursor::open_at(entries, stream, from, LogOffset::ZERO)?;
        Ok(found.filter(|found| found.next == offset).map(|found| found.reach.last_ms))
    }

    /// The stream offset of the first record that neither a trim of the stream nor a trim of the
    /// log has removed. In the archive, the index usually suffices. A block is decompressed only if
    /// the log's first offset lies among the stream's appends in that block.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn first_offset(entries: &mut Entries<'_>, stream: &Stream) -> Result<StreamOffset, RecordReadError> {
        let from = stream.first_offset();
        if entries.first_offset == LogOffset::ZERO {
            return Ok(from);
        }

        let end = stream.next_offset();
        let part = StreamCursor::new(stream, from)
            .seek_part(entries, stream, from, LogOffset::ZERO, &|reach| reach.end > from)?;
        Ok(part.map_or(end, |part| part.begins.min(end)).max(from))
    }

    /// The log position of the append that contains the next record, if any. Valid only before the
    /// cursor's first read.
    #[must_use]
    pub fn next_place(&self) -> Option<LogPosition> {
        self.ahead.last().copied()
    }

    /// The stream offset of the next record to return.
    #[must_use]
    pub fn next_offset(&self) -> StreamOffset {
        self.next
    }

    /// A lower bound of the log offset of every record that this cursor has yet to read.
    #[must_use]
    pub fn reads_from(&self) -> LogOffset {
        self.passed.max(self.found).offset_or_zero()
    }

    /// Whether all unread records are in the log's newest segment, so that they can be read from
    /// memory.
    #[must_use]
    pub fn is_near_end(&self, reader: &RecordReader) -> bool {
        let Some(passed) = self.passed.offset() else { return false };
        passed >= reader.front() && reader.log().age_at(passed.0) == Age::Current
    }

    /// Follows the links between appends backwards, to the earliest append that satisfies
    /// `is_wanted`. That predicate must be monotonic: once true, it is true for all later appends.
    ///
    /// Pushes each visited log position onto the stack `ahead`, the earliest on top. Ignores
    /// records before `from`, and appends that begin before the log offset `entry_begins`.
    fn seek(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        from: Start,
        entry_begins: LogOffset,
        is_wanted: &dyn Fn(&RunEnd) -> bool,
    ) -> Result<Option<SearchResult>, RecordReadError> {
        let is_wanted = |reach: &RunEnd| reach.end > from.offset && reach.log_end > from.log_offset && is_wanted(reach);
        let Some(at) = self.seek_part(entries, stream, from.offset, entry_begins, &is_wanted)? else { return Ok(None) };
        let found = at.find(entries, from, &is_wanted)?;
        // An index row of the archive may cover appends that are newer than the state in `stream`.
        // Ignore such appends.
        if found.next >= stream.next_offset() {
            return Ok(None);
        }

        self.passed = at.previous;
        self.ahead.push(found.place);
        Ok(Some(found))
    }

    /// The first half of [`StreamCursor::seek`]: finds the earliest [`Part`] (the stream's appends
    /// in one log entry or archive index row) that satisfies `is_wanted`.
    fn seek_part(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        from: StreamOffset,
        entry_begins: LogOffset,
        is_wanted: &dyn Fn(&RunEnd) -> bool,
    ) -> Result<Option<Part>, RecordReadError> {
        let mut wanted_at = |cursor: &mut StreamCursor, place: LogPosition| {
            if place >= LogPosition::of(entry_begins) {
                cursor.wanted_part(entries, place, is_wanted)
            } else {
                Ok(None)
            }
        };

        self.passed = stream.newest();
        if from >= stream.next_offset() {
            return Ok(None);
        }

        let Some(mut at) = wanted_at(self, stream.newest())? else { return Ok(None) };
        while at.offsets.start > from {
            let further = match wanted_at(self, at.jump) {
                // Ignore missing records here: the skip-list link may jump too far back, into a
                // lost archive file that the search does not need.
                Err(RecordReadError::Missing { .. }) => None,
                further => further?,
            };
            let earlier = match further {
                None => wanted_at(self, at.previous)?,
                further => further,
            };
            let Some(earlier) = earlier else { break };
            self.ahead.push(at.first);
            at = earlier;
        }
        Ok(Some(at))
    }

    /// Reads the next records, up to about `max_bytes`.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn read(
        &mut self,
        reader: &RecordReader,
        stream: &Stream,
        first_offset: LogOffset,
        max_bytes: usize,
    ) -> Result<StreamStep, RecordReadError> {
        let entries = &mut Entries::new(reader, first_offset);
        match self.skip_trimmed(entries, stream)? {
            Some(trimmed) => Ok(StreamStep::Trimmed { from: trimmed.start, to: trimmed.end }),
            None => self.read_on(entries, stream, max_bytes),
        }
    }

    /// If the stream was trimmed past this cursor, moves the cursor to the first untrimmed record.
    /// Returns the range of offsets that were skipped.
    pub(super) fn skip_trimmed(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
    ) -> Result<Option<Range<StreamOffset>>, RecordReadError> {
        let from = self.next;
        if from >= stream.first_offset() {
            return Ok(None);
        }
        (*self, _) = StreamCursor::open_in(entries, stream, StreamStart::Beginning)?;
        Ok(Some(from..self.next))
    }

    /// Like [`StreamCursor::read`], but ignores trims of the stream: trimmed records are returned
    /// as long as the log still has them.
    pub(crate) fn read_on(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        max_bytes: usize,
    ) -> Result<StreamStep, RecordReadError> {
        let from = self.next;
        let mut frames = Vec::new();
        let mut appends = Vec::new();
        let mut bytes = 0;
        let mut count = 0;

        while bytes < max_bytes {
            match self.peek(entries, stream)? {
                Peeked::Part(part) => {
                    self.take(entries, stream, part.as_ref(), &mut appends)?;
                    for frame in appends.chunk_by(|one, next| one.end() == next.offset).filter_map(frame_of) {
                        let first = StreamOffset(frame.header().base_offset).max(from);
                        count += StreamOffset(frame.next_offset()).since(first);
                        bytes += frame.encoded_len();
                        frames.push(frame);
                    }
                    appends.clear();
                }
                Peeked::Trimmed(to) if self.next == from => {
                    return Ok(StreamStep::Trimmed { from: self.skip_to(to), to });
                }
                Peeked::Trimmed(_) | Peeked::End => break,
            }
        }

        Ok(if from + count < self.next {
            StreamStep::Compacted { frames, to: self.next }
        } else {
            StreamStep::Frames(frames)
        })
    }

    /// Moves the cursor to the stream's end, and returns the total size of the skipped records'
    /// metadata and payloads; `None` if any of them is trimmed. Where possible, archived records
    /// are counted from the file's index alone. Must not be used for forks.
    pub(super) fn count_bytes(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
    ) -> Result<Option<u64>, RecordReadError> {
        let mut appends = Vec::new();
        let mut bytes = 0;
        loop {
            let from = self.next;
            match self.next_part(entries, stream)? {
                Peeked::Part(Some(Part { records: Records::Row(row), offsets, last, .. }))
                    if offsets.start == from && offsets.end <= stream.next_offset() =>
                {
                    bytes += row.record_bytes();
                    self.passed = last;
                    self.next = offsets.end;
                }
                Peeked::Part(part) => self.take(entries, stream, part.as_ref(), &mut appends)?,
                Peeked::Trimmed(_) => return Ok(None),
                Peeked::End => return Ok(Some(bytes)),
            }

            for append in appends.drain(..) {
                bytes +=
                    append.records_from(from).map(|(meta, payload)| (meta.len() + payload.len()) as u64).sum::<u64>();
            }
        }
    }

    /// Locates the next record without consuming it, and stores its log position in
    /// [`StreamCursor::found`]. For an archived record, decodes the archive block only if the
    /// archive's index does not give that position.
    pub(super) fn peek(&mut self, entries: &mut Entries<'_>, stream: &Stream) -> Result<Peeked, RecordReadError> {
        match self.next_part(entries, stream)? {
            Peeked::Part(Some(ref part @ Part { records: Records::Row(ref row), .. }))
                if row.has_gaps() || self.next > part.offsets.start =>
            {
                let open = self.open_row.insert(row.open(entries, part, self.next)?);
                self.found = open.next_place().unwrap_or(self.found);
                Ok(Peeked::Part(None))
            }
            peeked => Ok(peeked),
        }
    }

    /// Finds the log entry or archive index row that contains the next record, and returns its
    /// `Part`. Reads no record.
    fn next_part(&mut self, entries: &mut Entries<'_>, stream: &Stream) -> Result<Peeked, RecordReadError> {
        self.found = LogPosition::NONE;
        self.may_have_gaps = stream.may_have_gaps();
        if self.next >= stream.next_offset() {
            self.open_row = None;
            self.recent.clear();
            return Ok(Peeked::End);
        }

        // Continue in the archive index row that is already decoded. If a trim of the log has
        // removed the row's next append, look the row up again.
        let log_first = LogPosition::of(entries.first_offset);
        match self.open_row.as_ref().and_then(OpenRow::next_place).filter(|place| *place >= log_first) {
            Some(place) => {
                self.found = place;
                return Ok(Peeked::Part(None));
            }
            None => self.open_row = None,
        }

        loop {
            while self.ahead.last().is_some_and(|place| *place <= self.passed) {
                self.ahead.pop();
            }
            if self.ahead.is_empty() && stream.newest() > self.passed {
                self.ahead.push(stream.newest());
            }

            let Some(place) = self.ahead.last().copied() else {
                self.recent.clear();
                return Ok(Peeked::Trimmed(stream.next_offset()));
            };
            let Some(part) = self.part(entries, place)? else {
                // A trim of the log removed this append after its position was pushed onto `ahead`.
                // Skip the append.
                self.passed = place;
                continue;
            };

            if let Some(earlier) = self.before(entries, &part)? {
                self.ahead.push(earlier);
            } else if part.begins > self.next {
                return Ok(Peeked::Trimmed(part.begins.min(stream.next_offset())));
            } else if part.offsets.end <= self.next {
                self.passed = part.last;
            } else {
                self.found = part.first;
                return Ok(Peeked::Part(Some(part)));
            }
        }
    }

    /// Moves past trimmed records to the offset `to`. Returns the first offset that was skipped.
    pub(super) fn skip_to(&mut self, to: StreamOffset) -> StreamOffset {
        std::mem::replace(&mut self.next, to)
    }

    /// Reads and verifies the stream's next appends, all from one log entry. Adds them to `out`,
    /// and advances the cursor. `part` is the result of [`StreamCursor::peek`].
    ///
    /// Does nothing if the entry's segment was deleted since the peek. The cursor also moves past
    /// the offsets of records that compaction has removed.
    pub(super) fn take(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        part: Option<&Part>,
        out: &mut Vec<Append>,
    ) -> Result<(), RecordReadError> {
        self.found = LogPosition::NONE;
        match part.map(|part| (part, &part.records)) {
            Some((part, Records::Row(row))) => self.open_row = Some(row.open(entries, part, self.next)?),
            Some((part, Records::Entry(entry))) if entry.read(entries, out)? => {
                self.passed = part.last;
                self.next = part.offsets.end;
            }
            _ => {}
        }

        if let Some(open) = &mut self.open_row {
            let (next, passed) = open.take(entries, self.next, stream.next_offset(), out)?;
            self.next = next;
            self.passed = passed.max(self.passed);
            self.open_row.take_if(|open| open.next_place().is_none());
        }

        if self.passed >= stream.newest() {
            // Clear the cache, so that a reader that waits for new records keeps no archive file
            // open.
            self.recent.clear();
        }
        Ok(())
    }

    /// Follows the backward links of the appends in `part`. Returns the log position of an earlier
    /// append to the stream that still has to be read, if there is one.
    fn before(&mut self, entries: &mut Entries<'_>, part: &Part) -> Result<Option<LogPosition>, RecordReadError> {
        for place in [part.jump, part.previous] {
            if place > self.passed && self.part(entries, place)?.is_some() {
                return Ok(Some(place));
            }
        }
        Ok(None)
    }

    /// Looks up the append at the log position `place`, with the stream's other appends that are
    /// stored with it (a [`Part`]). `None` if they are trimmed, or `place` is
    /// [`LogPosition::NONE`].
    pub(super) fn part(
        &mut self,
        entries: &mut Entries<'_>,
        place: LogPosition,
    ) -> Result<Option<Part>, RecordReadError> {
        self.wanted_part(entries, place, &|_| true)
    }

    /// Like [`StreamCursor::part`], but also returns `None` if the appends found do not satisfy
    /// `is_wanted`. Once true for an append, `is_wanted` must be true for all later ones.
    fn wanted_part(
        &mut self,
        entries: &mut Entries<'_>,
        place: LogPosition,
        is_wanted: &dyn Fn(&RunEnd) -> bool,
    ) -> Result<Option<Part>, RecordReadError> {
        let Some(offset) = place.offset() else { return Ok(None) };
        let known = self.recent.iter().find(|part| (part.first..=part.last).contains(&place));
        if let Some(part) = known.filter(|_| offset >= entries.first_offset) {
            return Ok(is_wanted(&part.reach).then(|| part.clone()));
        }

        let part = entries.part(place, &self.limits, self.may_have_gaps, is_wanted)?;
        if matches!(&part, Some(Part { records: Records::Entry(entry), .. }) if entry.is_archived()) {
            self.recent.extend(part.clone());
            self.recent.drain(..self.recent.len().saturating_sub(RECENT));
        }
        Ok(part.filter(|part| is_wanted(&part.reach)))
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{GroupBuilder, GroupHeaderSpec};
    use graven_protocol::streams::{STREAM_BIT, StreamHead, StreamSource};
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::effect::RequestId;
    use crate::features::streams::table::{NewStream, StreamCommand};
    use crate::testing::{START, TestNode};

    fn create(node: &mut TestNode, name: &str, source: Option<StreamSource>) {
        let new = NewStream { name: name.to_owned(), source, ..NewStream::default() };
        node.replica.submit(node.now, RequestId(1), "", StreamCommand::Create(new));
        node.settle();
        node.pass(10);
        assert!(matches!(node.answers.last(), Some(Ok(_))), "{:?}", node.answers);
    }

    /// Writes one entry with `count` appends to the first stream, which is called `source`.
    fn append_together(node: &mut TestNode, count: u32) {
        for _ in 0..count {
            let mut builder = GroupBuilder::new();
            let head = StreamHead { name: "source".to_owned(), ..StreamHead::default() };
            builder.push(&head.encode(), b"a").expect("small");
            let spec = GroupHeaderSpec { fence: Some(STREAM_BIT | 1), ..GroupHeaderSpec::default() };
            node.replica.append(RequestId(2), builder.finish(spec));
        }

        node.replica.flush(node.now);
        node.settle();
        node.pass(20);
        assert_eq!(node.written.last().map(|entry| entry.count), Some(count), "the appends share an entry");
    }

    #[test]
    fn a_seek_reads_few_entries_however_many_appends_share_each() {
        const ENTRIES: usize = 1024;
        // The most log entries that one seek may read. The test writes 1024 entries, so their skip
        // list has ten levels. A seek follows at most ten links per level.
        const VERIFIED_MAX: usize = 100;

        for appends_per_entry in [&[1][..], &[4], &[3, 1, 8, 2, 28, 5, 1]] {
            let mut node = TestNode::start(&SimDisk::new(1), 1, START);
            create(&mut node, "source", None);
            for &count in appends_per_entry.iter().cycle().take(ENTRIES) {
                append_together(&mut node, count);
            }

            let stream = node.replica.streams().named("source").expect("created");
            for offset in (0..stream.info.next_offset).step_by(211) {
                // Create a new reader for each seek, so that its cache is empty.
                let reader = RecordReader::without_archive(node.wal.reader());
                let entries = &mut Entries::new(&reader, LogOffset::ZERO);
                let (mut cursor, _) =
                    StreamCursor::open_in(entries, stream, StreamStart::Offset(offset)).expect("readable");
                assert_eq!(cursor.next_place(), Some(LogPosition(offset + 1)));
                cursor.read_on(entries, stream, 1).expect("readable");

                let verified = entries.verified;
                assert!(verified <= VERIFIED_MAX, "{verified} entries for offset {offset} of {appends_per_entry:?}");
            }
        }
    }

    #[test]
    fn an_old_fork_keeps_its_records_when_the_log_is_trimmed_past_its_link() {
        let mut node = TestNode::start(&SimDisk::new(1), 1, START);
        create(&mut node, "source", None);
        append_together(&mut node, 3);
        create(&mut node, "fork", Some(StreamSource { id: 1, offset: 3, bytes: 0, place: 1 }));

        let reader = RecordReader::without_archive(node.wal.reader());
        let source = node.replica.streams().named("source").expect("created");
        let (last, _) = StreamCursor::open(&reader, source, LogOffset::ZERO, StreamStart::Offset(2)).expect("readable");
        assert_eq!(last.next_place(), Some(LogPosition(3)), "a new fork links to the append at its fork point");
        let fork = node.replica.streams().named("fork").expect("created");
        for first in 0..3 {
            let (mut cursor, _) =
                StreamCursor::open(&reader, fork, LogOffset(first), StreamStart::Beginning).expect("readable");
            assert_eq!(cursor.next_place(), Some(LogPosition(first + 1)));
            let step = cursor.read(&reader, fork, LogOffset(first), 1024).expect("readable");
            let StreamStep::Frames(frames) = step else { panic!("{step:?} from {first}") };
            let offsets: Vec<u64> = frames.iter().flat_map(Frame::records).flatten().map(|(at, _)| at).collect();
            assert_eq!(offsets, Vec::from_iter(first..3));
        }
    }
}
