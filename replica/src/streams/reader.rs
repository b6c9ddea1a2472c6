//! A reader's position in a stream.
//!
//! The log has no index by stream. Instead, each append to a stream stores the log positions of the
//! previous append and of an earlier one, like a skip list. A cursor follows these links back from
//! the newest append to the next one to read, and remembers the positions that it passes, because
//! they are read next.
//!
//! A *place* is the log offset of an append's first record plus one; 0 means none.

use std::collections::VecDeque;
use std::sync::Arc;

use graven_frame::{Body, Chain, Frame, Group, GroupBuilder, GroupHeaderSpec, Header, HeaderSpec, Kind};
use graven_protocol::streams::{StreamHeadRef, StreamStart};
use graven_wal::Age;

use super::table::{Limit, Stream, stream_of};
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
    /// Log position (offset plus one) of the last append that was returned or skipped; 0 if none.
    passed: u64,
    /// Stack of the log positions of appends still to be read. The next one is on top.
    ahead: Vec<u64>,
    /// Cache of the stream's records from the log entries read last. A search usually needs them
    /// again.
    recent: VecDeque<Part>,
}

/// One stream's records within one log entry.
#[derive(Debug, Clone)]
struct Part {
    /// The records, repackaged as a log entry that is numbered with stream offsets instead of log
    /// offsets.
    frame: Frame,
    /// The stream offset of the first record that is not trimmed.
    begins: u64,
    /// Log position (offset plus one) of the stream's first append in the entry.
    first: u64,
    last: u64,
    /// The stream offset and the place of each of the appends.
    appends: Arc<[(u64, u64)]>,
    /// Log position (offset plus one) of the stream's last append before this entry. `jump` is a
    /// skip-list link to one further back.
    previous: u64,
    jump: u64,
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

/// Number of log entries whose records a cursor caches.
const RECENT: usize = 8;

impl StreamCursor {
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
        StreamCursor::open_from(reader, stream, (first_offset, stream.first_offset()), start)
    }

    /// Like [`StreamCursor::open`], but treats the stream as trimmed up to the stream offset
    /// `floor`, whatever its real first offset is.
    pub(crate) fn open_from(
        reader: &RecordReader,
        stream: &Stream,
        (first_offset, floor): (u64, u64),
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
        let passed = if from < end { 0 } else { stream.newest() };
        let mut cursor =
            StreamCursor { limits: limits_of(stream), next, passed, ahead: Vec::new(), recent: VecDeque::new() };
        let is_wanted = |part: &Part| part.frame.next_offset() > from && part.frame.header().timestamp_ms >= since;
        let begins = match cursor.seek(reader, first_offset, stream.newest(), from, is_wanted)? {
            Some(part) if from < end => {
                cursor.ahead.push(part.place_of(from));
                part.begins.max(from)
            }
            _ => end.max(from),
        };
        if !matches!(start, StreamStart::Offset(_)) {
            cursor.next = begins;
        }
        Ok((cursor, begins))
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
        let (floor, place) = (stream.first_offset(), log_offset.max(first_offset).saturating_add(1));
        let find = |part: &Part| {
            let ends = part.appends.iter().skip(1).map(|(number, _)| *number).chain([part.frame.next_offset()]);
            let offsets =
                part.appends.iter().map(|(number, at)| floor.max(number.saturating_add(place.saturating_sub(*at))));
            offsets.zip(ends).find(|(offset, end)| offset < end).map(|(offset, _)| offset)
        };
        let mut cursor =
            StreamCursor { limits: limits_of(stream), next: 0, passed: 0, ahead: Vec::new(), recent: VecDeque::new() };
        let part = cursor.seek(reader, first_offset, stream.newest(), floor, |part| find(part).is_some())?;
        Ok(part.as_ref().and_then(find).unwrap_or(stream.info.next_offset))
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

    /// Whether all unread records are in the log's newest segment, so that they can be read from
    /// memory.
    #[must_use]
    pub fn is_near_end(&self, reader: &RecordReader) -> bool {
        self.passed > 0 && reader.log().age_at(self.passed - 1) == Age::Current
    }

    /// Searches the stream backwards for the earliest log entry whose records satisfy `is_wanted`.
    /// The predicate must also hold for all later entries. Stores the places of the later entries
    /// that it passes in `ahead`. No record before the stream offset `from` is wanted.
    fn seek(
        &mut self,
        reader: &RecordReader,
        first_offset: u64,
        newest: u64,
        from: u64,
        is_wanted: impl Fn(&Part) -> bool,
    ) -> Result<Option<Part>, RecordReadError> {
        if self.passed > 0 || newest == 0 {
            return Ok(None);
        }
        let Some(mut at) = self.part(reader, first_offset, newest)?.filter(&is_wanted) else {
            self.passed = newest;
            return Ok(None);
        };
        while at.frame.header().base_offset > from {
            let further = match self.part(reader, first_offset, at.jump) {
                // The jump may lead past the wanted records into a lost archive file.
                Err(RecordReadError::Missing { .. }) => None,
                further => further?.filter(&is_wanted),
            };
            let earlier = match further {
                None => self.part(reader, first_offset, at.previous)?.filter(&is_wanted),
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
        if self.next < stream.first_offset() {
            let from = self.next;
            (*self, _) = StreamCursor::open(reader, stream, first_offset, StreamStart::Beginning)?;
            return Ok(StreamStep::Trimmed { from, to: self.next });
        }
        self.read_on(reader, stream, first_offset, max_bytes)
    }

    /// Like [`StreamCursor::read`], but also returns records that the stream has trimmed, as long
    /// as the log still has them.
    pub(crate) fn read_on(
        &mut self,
        reader: &RecordReader,
        stream: &Stream,
        first_offset: u64,
        max_bytes: usize,
    ) -> Result<StreamStep, RecordReadError> {
        let (mut frames, mut bytes) = (Vec::new(), 0);
        while bytes < max_bytes {
            while self.ahead.last().is_some_and(|place| *place <= self.passed) {
                self.ahead.pop();
            }
            if self.ahead.is_empty() && stream.newest() > self.passed {
                self.ahead.push(stream.newest());
            }
            let Some(place) = self.ahead.last().copied() else { break };
            let Some(part) = self.part(reader, first_offset, place)? else {
                // The log was trimmed past this append after the cursor noted its position. Skip
                // it.
                self.passed = place;
                continue;
            };
            if let Some(earlier) = self.before(reader, first_offset, &part)? {
                self.ahead.push(earlier);
                continue;
            }
            if part.begins > self.next && !frames.is_empty() {
                break;
            }
            if part.begins > self.next {
                let from = std::mem::replace(&mut self.next, part.begins);
                return Ok(StreamStep::Trimmed { from, to: self.next });
            }
            self.passed = part.last;
            if part.frame.next_offset() > self.next {
                self.next = part.frame.next_offset();
                bytes += part.frame.encoded_len();
                frames.push(part.frame);
            }
        }
        let end = stream.info.next_offset;
        if frames.is_empty() && self.next < end && self.passed >= stream.newest() {
            let from = std::mem::replace(&mut self.next, end);
            return Ok(StreamStep::Trimmed { from, to: end });
        }
        if self.passed >= stream.newest() {
            // Frees the cached frames: a waiting reader must not keep the files of removed segments
            // open.
            self.recent.clear();
        }
        Ok(StreamStep::Frames(frames))
    }

    /// Follows the back links of `part`. Returns the log position of an earlier append that still
    /// has to be read, if there is one.
    fn before(
        &mut self,
        reader: &RecordReader,
        first_offset: u64,
        part: &Part,
    ) -> Result<Option<u64>, RecordReadError> {
        for place in [part.jump, part.previous] {
            if place > self.passed && self.part(reader, first_offset, place)?.is_some() {
                return Ok(Some(place));
            }
        }
        Ok(None)
    }

    /// Reads the stream's records from the log entry at `place`, a log offset plus one. `None` if
    /// the entry is trimmed or `place` is 0.
    fn part(&mut self, reader: &RecordReader, first_offset: u64, place: u64) -> Result<Option<Part>, RecordReadError> {
        let Some(offset) = place.checked_sub(1) else { return Ok(None) };
        let known = self.recent.iter().find(|part| (part.first..=part.last).contains(&place));
        if let Some(part) = known.filter(|_| offset >= first_offset) {
            return Ok(Some(part.clone()));
        }
        let Some(frame) = reader.frame_at(offset)? else { return Ok(None) };
        let part = Part::of(&frame, place, &self.limits, first_offset);
        self.recent.extend(part.clone());
        if self.recent.len() > RECENT {
            self.recent.pop_front();
        }
        Ok(part)
    }
}

fn limits_of(stream: &Stream) -> Vec<Limit> {
    let own = Limit { id: stream.info.id, end: (u64::MAX, 0) };
    std::iter::once(own).chain(stream.sources().iter().copied()).collect()
}

impl Part {
    /// Extracts one stream's records from the log entry `frame`. The stream is that of the append
    /// at `place`, a log offset plus one. Records beyond a fork point in `limits` are left out.
    fn of(frame: &Frame, place: u64, limits: &[Limit], first_offset: u64) -> Option<Part> {
        let placed = |at: &mut u64, group: Group| {
            let place = *at + 1;
            *at += u64::from(group.header().count);
            Some((place, group))
        };
        let groups = || frame.groups().map_while(Result::ok).scan(frame.header().base_offset, placed);
        let named = groups().find(|(at, _)| *at == place).and_then(|(_, group)| stream_of(group.header().fence))?;
        let limit = limits.iter().find(|limit| limit.id == named)?;
        let (mut count, mut chunks) = (0, Vec::new());
        // The links of the first matching append, and the number of its trimmed records.
        let mut found: Option<(u64, u64, u64)> = None;
        let (mut appends, mut follows_trim) = (Vec::new(), false);
        for (place, group) in groups().filter(|(_, group)| stream_of(group.header().fence) == Some(named)) {
            if place - 1 + u64::from(group.header().count) <= first_offset {
                follows_trim = true;
                continue;
            }
            let meta = group.records().next()?.meta();
            let head = StreamHeadRef::decode(&meta)?;
            let group = group.with_first_meta(&meta[head.len..], None);
            let Some(group) = up_to(group, head.number, limit.end) else { break };
            appends.push((head.number, place));
            found.get_or_insert((head.previous, head.jump, first_offset.saturating_sub(place - 1)));
            count += group.header().count;
            chunks.extend_from_slice(group.body().chunks());
        }
        let ((previous, jump, trimmed), &(number, first), &(_, last)) = (found?, appends.first()?, appends.last()?);
        // The append at `place` may be trimmed: an old fork reaches later appends only through it.
        if place > last {
            return None;
        }
        // Links to trimmed appends could lead back to this part.
        let (previous, jump) = if follows_trim { (0, 0) } else { (previous, jump) };
        let Header { term, index, timestamp_ms, .. } = *frame.header();
        let spec = HeaderSpec { kind: Kind::Records, term, index, base_offset: number, count, timestamp_ms };
        let body = Body::from_chunks(chunks);
        let crc = body.crc();
        let frame = Frame::seal(spec, Chain::START, body, crc);
        let begins = number + trimmed;
        Some(Part { frame, begins, first, last, appends: appends.into(), previous, jump })
    }

    /// The place of the append that has the record at the stream offset `offset`, or of the first
    /// one if that record is earlier.
    fn place_of(&self, offset: u64) -> u64 {
        self.appends.iter().rfind(|(number, _)| *number <= offset).map_or(self.first, |(_, place)| *place)
    }
}

/// Cuts a batch of records off at a fork point: after `bytes` bytes of the record at `offset`.
/// `number` is the stream offset of the batch's first record. `None` if nothing is left.
fn up_to(group: Group, number: u64, (offset, bytes): (u64, u32)) -> Option<Group> {
    if number + u64::from(group.header().count) <= offset {
        return Some(group);
    }
    let mut builder = GroupBuilder::new();
    for (at, record) in (number..).zip(group.records()).take_while(|(at, _)| *at <= offset) {
        let payload = record.payload();
        let kept = if at < offset { payload.len() } else { (bytes as usize).min(payload.len()) };
        if at < offset || kept > 0 {
            // Cannot fail: the result is smaller than the original group.
            let _ = builder.push(&record.meta(), &payload[..kept]);
        }
    }
    (builder.count() > 0).then(|| builder.finish(GroupHeaderSpec::default()))
}

#[cfg(test)]
mod tests {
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
