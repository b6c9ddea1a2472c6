//! A reader's position in a stream.
//!
//! The log has no index by stream. Instead, each append to a stream stores the log positions of the
//! previous append and of an earlier one, like a skip list. A cursor follows these links back from
//! the newest append to the next one to read, and remembers the positions that it passes, because
//! they are read next.
//!
//! A *place* is the log offset of an append's first record plus one; 0 means none.

use std::collections::VecDeque;

use graven_frame::Frame;
use graven_protocol::streams::StreamStart;
use graven_wal::Age;

use super::directory::Entries;
use super::part::{Append, Part, frame_of};
use super::table::{Limit, Stream};
use crate::archive::{RecordReadError, RecordReader};

/// A reader's position in a stream. It finds the stream's records in the log by following the links
/// between its appends.
#[derive(Debug, Clone)]
pub struct StreamCursor {
    /// The streams whose records this cursor returns: the stream itself and, for a fork, its
    /// ancestors up to each fork point.
    limits: Vec<Limit>,
    /// The stream offset of the next record to return.
    next: u64,
    /// The place of the last append that was returned or skipped; 0 if none.
    passed: u64,
    /// Stack of the places of appends still to be read. The next one is on top.
    ahead: Vec<u64>,
    /// The place of the next part, if [`StreamCursor::peek`] has found it; else 0.
    pub(super) found: u64,
    /// The parts that were read last from the archive, whose entries the node does not cache. A
    /// search usually needs them again.
    recent: VecDeque<Part>,
}

/// The result of [`StreamCursor::read`].
#[derive(Debug)]
pub enum StreamStep {
    /// The next records. The first frame may start before the requested offset.
    Frames(Vec<Frame>),
    /// The records `from..to` were trimmed.
    Trimmed {
        /// The first trimmed offset.
        from: u64,
        /// The first offset that still exists.
        to: u64,
    },
}

/// The result of [`StreamCursor::peek`].
pub(super) enum Peeked {
    Part(Part),
    /// The records before this offset were trimmed.
    Trimmed(u64),
    End,
}

/// Number of archived parts that a cursor caches.
const RECENT: usize = 8;

impl StreamCursor {
    pub(super) fn new(stream: &Stream, next: u64) -> StreamCursor {
        let own = Limit { id: stream.info.id, end: (u64::MAX, 0) };
        let limits = std::iter::once(own).chain(stream.sources().iter().copied()).collect();
        StreamCursor { limits, next, passed: 0, ahead: Vec::new(), found: 0, recent: VecDeque::new() }
    }

    /// Opens a cursor on `stream` at `start`. Also returns the stream offset of the first untrimmed
    /// record at or after `start`. `first_offset` is the oldest offset that the whole log still
    /// has.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn open(
        reader: &RecordReader,
        stream: &Stream,
        first_offset: u64,
        start: StreamStart,
    ) -> Result<(StreamCursor, u64), RecordReadError> {
        StreamCursor::open_in(&mut Entries::new(reader, first_offset), stream, start)
    }

    /// [`StreamCursor::open`] as part of a read of several streams.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn open_in(
        entries: &mut Entries<'_>,
        stream: &Stream,
        start: StreamStart,
    ) -> Result<(StreamCursor, u64), RecordReadError> {
        StreamCursor::open_from(entries, stream, stream.first_offset(), start)
    }

    /// Like [`StreamCursor::open_in`], but treats the stream as trimmed up to the stream offset
    /// `floor`, whatever its real first offset is.
    pub(crate) fn open_from(
        entries: &mut Entries<'_>,
        stream: &Stream,
        floor: u64,
        start: StreamStart,
    ) -> Result<(StreamCursor, u64), RecordReadError> {
        let end = stream.info.next_offset;
        let (from, since) = match start {
            StreamStart::Beginning => (0, 0),
            StreamStart::End => (end, 0),
            StreamStart::Offset(offset) => (offset, 0),
            StreamStart::Last(count) => (end.saturating_sub(count), 0),
            StreamStart::Time(ms) => (0, ms),
        };
        let (next, from) = (from, from.max(floor));
        let mut cursor = StreamCursor::new(stream, next);
        let is_wanted = |part: &Part| part.offsets.end > from && part.header().timestamp_ms >= since;
        let begins = match cursor.seek(entries, stream, (from, 0), is_wanted)? {
            Some(part) => {
                cursor.ahead.push(part.place_of(from));
                part.begins.max(from)
            }
            None => end.max(from),
        };
        if !matches!(start, StreamStart::Offset(_)) {
            cursor.next = begins;
        }
        Ok((cursor, begins))
    }

    /// Opens a cursor at the first record that has at least the stream offset `from` and the log
    /// offset `log_offset`. Reads no entry that ends before the log offset `entry_begins`. Also
    /// returns the part with that record.
    pub(super) fn open_at(
        entries: &mut Entries<'_>,
        stream: &Stream,
        from: u64,
        (log_offset, entry_begins): (u64, u64),
    ) -> Result<(StreamCursor, Option<Part>), RecordReadError> {
        let mut cursor = StreamCursor::new(stream, stream.info.next_offset.max(from));
        let is_wanted = |part: &Part| part.offsets.end > from && part.offset_at(log_offset) < part.offsets.end;
        let part = cursor.seek(entries, stream, (from, entry_begins), is_wanted)?;
        if let Some(part) = &part {
            cursor.next = part.offset_at(log_offset).max(part.begins).max(from);
            cursor.ahead.push(part.place_of(cursor.next));
        }
        Ok((cursor, part))
    }

    /// Opens a cursor at the first untrimmed record of the first part that `is_wanted`, which must
    /// also hold for all later parts. Also returns that part.
    pub(super) fn open_where(
        entries: &mut Entries<'_>,
        stream: &Stream,
        is_wanted: &dyn Fn(&Part) -> bool,
    ) -> Result<(StreamCursor, Option<Part>), RecordReadError> {
        let (mut cursor, from) = (StreamCursor::new(stream, stream.info.next_offset), stream.first_offset());
        let part = cursor.seek(entries, stream, (from, 0), |part| part.offsets.end > from && is_wanted(part))?;
        if let Some(part) = &part {
            cursor.next = part.begins.max(from);
            cursor.ahead.push(part.place_of(cursor.next));
        }
        Ok((cursor, part))
    }

    /// The stream offset of the first untrimmed record whose log offset is at least `log_offset`;
    /// the stream's end if there is none.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn offset_at(
        reader: &RecordReader,
        stream: &Stream,
        first_offset: u64,
        log_offset: u64,
    ) -> Result<u64, RecordReadError> {
        let entries = &mut Entries::new(reader, first_offset);
        Ok(StreamCursor::open_at(entries, stream, stream.first_offset(), (log_offset.max(first_offset), 0))?.0.next)
    }

    /// The place of the append that has the next record, if there is one. Valid only before the
    /// first read.
    #[must_use]
    pub fn next_place(&self) -> Option<u64> {
        self.ahead.last().copied()
    }

    /// The stream offset of the next record to return.
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        self.next
    }

    /// A log offset before which this cursor reads no entry.
    #[must_use]
    pub fn reads_from(&self) -> u64 {
        self.passed.max(self.found).saturating_sub(1)
    }

    /// Whether all unread records are in the log's newest segment, so that they can be read from
    /// memory.
    #[must_use]
    pub fn is_near_end(&self, reader: &RecordReader) -> bool {
        self.passed > 0 && reader.log().age_at(self.passed - 1) == Age::Current
    }

    /// Searches the stream backwards for the earliest log entry whose records satisfy `is_wanted`.
    /// The predicate must also hold for all later entries. Stores the places of the later entries
    /// that it passes in `ahead`. No record before the stream offset `from` is wanted, and none at
    /// a place up to `after`.
    fn seek(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        (from, after): (u64, u64),
        is_wanted: impl Fn(&Part) -> bool,
    ) -> Result<Option<Part>, RecordReadError> {
        let mut wanted_at = |cursor: &mut StreamCursor, place: u64| {
            if place > after { Ok(cursor.part(entries, place)?.filter(&is_wanted)) } else { Ok(None) }
        };
        self.passed = stream.newest();
        if from >= stream.info.next_offset {
            return Ok(None);
        }
        let Some(mut at) = wanted_at(self, stream.newest())? else { return Ok(None) };
        while at.offsets.start > from {
            let further = match wanted_at(self, at.jump) {
                // The jump may lead past the wanted records into a lost archive file.
                Err(RecordReadError::Missing { .. }) => None,
                further => further?,
            };
            let earlier = match further {
                None => wanted_at(self, at.previous)?,
                further => further,
            };
            let Some(earlier) = earlier else { break };
            self.ahead.push(std::mem::replace(&mut at, earlier).first);
        }
        self.passed = at.previous;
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
        first_offset: u64,
        max_bytes: usize,
    ) -> Result<StreamStep, RecordReadError> {
        let entries = &mut Entries::new(reader, first_offset);
        match self.skip_trimmed(entries, stream)? {
            Some((from, to)) => Ok(StreamStep::Trimmed { from, to }),
            None => self.read_on(entries, stream, max_bytes),
        }
    }

    /// Moves past the unread records that the stream has trimmed, if any. Returns their range.
    pub(super) fn skip_trimmed(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
    ) -> Result<Option<(u64, u64)>, RecordReadError> {
        let from = self.next;
        if from >= stream.first_offset() {
            return Ok(None);
        }
        (*self, _) = StreamCursor::open_in(entries, stream, StreamStart::Beginning)?;
        Ok(Some((from, self.next)))
    }

    /// Like [`StreamCursor::read`], but also returns records that the stream has trimmed, as long
    /// as the log still has them.
    pub(crate) fn read_on(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        max_bytes: usize,
    ) -> Result<StreamStep, RecordReadError> {
        let (mut frames, mut appends, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < max_bytes {
            match self.peek(entries, stream)? {
                Peeked::Part(part) => {
                    self.take(entries, stream, &part, &mut appends)?;
                    if let Some(frame) = frame_of(&appends) {
                        bytes += frame.encoded_len();
                        frames.push(frame);
                    }
                    appends.clear();
                }
                Peeked::Trimmed(to) if frames.is_empty() => {
                    return Ok(StreamStep::Trimmed { from: self.skip_to(to), to });
                }
                Peeked::Trimmed(_) | Peeked::End => break,
            }
        }
        Ok(StreamStep::Frames(frames))
    }

    /// Finds the part with the next record, without reading any record.
    pub(super) fn peek(&mut self, entries: &mut Entries<'_>, stream: &Stream) -> Result<Peeked, RecordReadError> {
        self.found = 0;
        loop {
            while self.ahead.last().is_some_and(|place| *place <= self.passed) {
                self.ahead.pop();
            }
            if self.ahead.is_empty() && stream.newest() > self.passed {
                self.ahead.push(stream.newest());
            }
            let Some(place) = self.ahead.last().copied() else {
                self.recent.clear();
                let end = stream.info.next_offset;
                return Ok(if self.next < end { Peeked::Trimmed(end) } else { Peeked::End });
            };
            let Some(part) = self.part(entries, place)? else {
                // The log was trimmed past this append after the cursor noted its position.
                self.passed = place;
                continue;
            };
            if let Some(earlier) = self.before(entries, &part)? {
                self.ahead.push(earlier);
            } else if part.begins > self.next {
                return Ok(Peeked::Trimmed(part.begins));
            } else if part.offsets.end <= self.next {
                self.passed = part.last;
            } else {
                self.found = part.first;
                return Ok(Peeked::Part(part));
            }
        }
    }

    /// Moves past trimmed records to the offset `to`. Returns the first offset that was skipped.
    pub(super) fn skip_to(&mut self, to: u64) -> u64 {
        std::mem::replace(&mut self.next, to)
    }

    /// Adds the verified appends of the part that [`StreamCursor::peek`] has returned to `out`, and
    /// moves past them. Does neither if their segment was deleted since.
    pub(super) fn take(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        part: &Part,
        out: &mut Vec<Append>,
    ) -> Result<(), RecordReadError> {
        self.found = 0;
        if part.read(entries, out)? {
            (self.passed, self.next) = (part.last, part.offsets.end);
        }
        if self.passed >= stream.newest() {
            // A waiting reader must not keep archive files open.
            self.recent.clear();
        }
        Ok(())
    }

    /// Follows the back links of `part`. Returns the place of an earlier append that still has to
    /// be read, if there is one.
    fn before(&mut self, entries: &mut Entries<'_>, part: &Part) -> Result<Option<u64>, RecordReadError> {
        for place in [part.jump, part.previous] {
            if place > self.passed && self.part(entries, place)?.is_some() {
                return Ok(Some(place));
            }
        }
        Ok(None)
    }

    /// The stream's appends in the log entry at `place`. `None` if the entry is trimmed or `place`
    /// is 0.
    pub(super) fn part(&mut self, entries: &mut Entries<'_>, place: u64) -> Result<Option<Part>, RecordReadError> {
        let Some(offset) = place.checked_sub(1) else { return Ok(None) };
        let known = self.recent.iter().find(|part| (part.first..=part.last).contains(&place));
        if let Some(part) = known.filter(|_| offset >= entries.first_offset) {
            return Ok(Some(part.clone()));
        }
        let Some(directory) = entries.directory(offset)? else { return Ok(None) };
        let is_archived = directory.is_archived();
        let part = Part::of(directory, place, &self.limits, entries.first_offset);
        if is_archived {
            self.recent.extend(part.clone());
            self.recent.drain(..self.recent.len().saturating_sub(RECENT));
        }
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{GroupBuilder, GroupHeaderSpec};
    use graven_protocol::streams::{STREAM_BIT, StreamHead, StreamSource};
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::effect::RequestId;
    use crate::streams::table::{NewStream, StreamCommand};
    use crate::testing::{START, TestNode};

    fn create(node: &mut TestNode, name: &str, source: Option<StreamSource>) {
        let new = NewStream { name: name.to_owned(), source, ..NewStream::default() };
        node.replica.submit(node.now, RequestId(1), "", StreamCommand::Create(new));
        node.settle();
        node.pass(10);
        assert!(matches!(node.answers.last(), Some(Ok(_))), "{:?}", node.answers);
    }

    #[test]
    fn an_old_fork_keeps_its_records_when_the_log_is_trimmed_past_its_link() {
        let mut node = TestNode::start(&SimDisk::new(1), 1, START);
        create(&mut node, "source", None);
        for _ in 0..3 {
            let mut builder = GroupBuilder::new();
            let head = StreamHead { name: "source".to_owned(), ..StreamHead::default() };
            builder.push(&head.encode(), b"a").expect("small");
            let spec = GroupHeaderSpec { fence: Some(STREAM_BIT | 1), ..GroupHeaderSpec::default() };
            node.replica.append(RequestId(2), builder.finish(spec));
        }
        node.replica.flush(node.now);
        node.settle();
        assert_eq!(node.written.last().map(|entry| entry.count), Some(3), "the appends share an entry");
        create(&mut node, "fork", Some(StreamSource { id: 1, offset: 3, bytes: 0, place: 1 }));

        let reader = RecordReader::without_archive(node.wal.reader());
        let fork = node.replica.streams().named("fork").expect("created");
        for first in 0..3 {
            let (mut cursor, _) = StreamCursor::open(&reader, fork, first, StreamStart::Beginning).expect("readable");
            assert_eq!(cursor.next_place(), Some(first + 1));
            let step = cursor.read(&reader, fork, first, 1024).expect("readable");
            let StreamStep::Frames(frames) = step else { panic!("{step:?} from {first}") };
            let offsets: Vec<u64> = frames.iter().flat_map(Frame::records).flatten().map(|(at, _)| at).collect();
            assert_eq!(offsets, Vec::from_iter(first..3));
        }
    }
}
