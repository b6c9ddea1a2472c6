//! Finds a record in a stream by timestamp. Producers may set timestamps in any order.
//!
//! Each append has a *bound*: no record of the stream up to that append has a higher timestamp.
//! Bounds never decrease, and each append links to earlier ones, as in a skip list. So a search can
//! quickly find the first append whose bound reaches a given time.
//!
//! That append usually has the record. Otherwise a scan continues from there. This happens if the
//! record that raised the bound is not in the stream: it was trimmed, or it lies in a fork's source
//! after the fork point. It also happens with old appends.
//!
//! An *old append* is one whose header does not store the stream's highest timestamp. Its bound is
//! the timestamp of its log entry, which its records can exceed. [`OldRecords`] measures by how
//! much, and the search begins that much earlier.

use graven_protocol::record_time::{Clock, NO_TIMESTAMP};
use graven_protocol::streams::{StreamHead, StreamStart};

use super::directory::Entries;
use super::part::{Append, RunEnd};
use super::reader::{Peeked, StreamCursor};
use crate::features::streams::table::Stream;
use crate::offsets::StreamOffset;
use crate::workers::archive::reader::RecordReadError;

/// A search by timestamp in a stream, as the stream was when the search began. The search runs in
/// steps, because a scan may be long.
#[derive(Debug)]
pub struct TimeSearch {
    clock: Clock,
    old: OldRecords,
    goal: Goal,
    cursor: StreamCursor,
    /// The stream offset at which the current scan ends.
    end: StreamOffset,
    found: Option<TimedOffset>,
}

/// The record that a [`TimeSearch`] looks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeQuery {
    /// The first record with this timestamp or a higher one.
    Since(i64),
    /// The first record with the highest timestamp, unless that timestamp is negative.
    Highest,
}

/// The result of a [`TimeSearch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimedOffset {
    /// The record's stream offset.
    pub offset: StreamOffset,
    /// The record's timestamp.
    pub timestamp_ms: i64,
}

#[derive(Debug, Clone, Copy)]
enum Goal {
    Since(i64),
    /// The first of up to two scans for the highest timestamp. It looks for a record with the
    /// timestamp `bound`, the highest that the stream has seen. `from` is the stream offset at
    /// which this scan started.
    Bound {
        bound: i64,
        from: StreamOffset,
    },
    /// The second scan for the highest timestamp. It runs if the record with the highest timestamp
    /// ever seen is gone, for example trimmed. The highest remaining timestamp may then be in the
    /// earlier records, which the first scan skipped.
    Earlier,
}

/// A summary of the producers' timestamps in a stream's *old appends*. These have an older format,
/// which does not store the stream's highest timestamp so far. Old appends precede all other
/// appends, so a complete summary stays valid as the stream grows.
#[derive(Debug, Clone, Copy, Default)]
pub struct OldRecords {
    /// The stream offset of the first record that this summary does not cover yet.
    next: StreamOffset,
    highest_ms: i64,
    /// The largest amount by which a record's timestamp exceeds the timestamp of its log entry.
    lead_ms: i64,
    has_met_bound: bool,
}

impl OldRecords {
    /// Whether all appends of `stream` that have the older format were scanned.
    #[must_use]
    pub fn is_complete(&self, stream: &Stream) -> bool {
        self.has_met_bound || self.next >= stream.next_offset()
    }

    /// Whether this summary includes any record with a timestamp.
    #[must_use]
    pub fn exist(&self) -> bool {
        self.highest_ms > 0
    }

    /// Scans about `max_bytes` more of the stream's appends in the older format, and adds their
    /// timestamps to `self`.
    ///
    /// # Errors
    /// The log cannot be read. The progress so far is kept.
    pub fn survey(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        max_bytes: usize,
    ) -> Result<(), RecordReadError> {
        self.next = self.next.max(StreamCursor::first_offset(entries, stream)?);
        let (mut cursor, _) = StreamCursor::open_in(entries, stream, StreamStart::Offset(self.next.0))?;
        let mut appends = Vec::new();
        let mut bytes = 0;

        while bytes < max_bytes && !self.is_complete(stream) {
            match cursor.peek(entries, stream)? {
                Peeked::Part(part) => cursor.take(entries, stream, part.as_ref(), &mut appends)?,
                Peeked::Trimmed(to) => drop(cursor.skip_to(to)),
                Peeked::End => self.next = stream.next_offset(),
            }
            for append in appends.drain(..) {
                bytes += append.encoded_len();
                self.add(&append);
            }
            self.next = self.next.max(cursor.next_offset());
        }
        Ok(())
    }

    fn add(&mut self, append: &Append) {
        if StreamHead::highest_timestamp(&append.group.first_record().meta()).is_some() {
            self.has_met_bound = true;
            return;
        }

        for (meta, _) in append.records_from(self.next) {
            let timestamp_ms = Clock::Producer.timestamp_of(&meta, append.timestamp_ms);
            self.highest_ms = self.highest_ms.max(timestamp_ms);
            self.lead_ms = self.lead_ms.max(timestamp_ms.saturating_sub_unsigned(append.timestamp_ms));
        }
    }

    /// The time to seek to in a search for timestamps of at least `since`. It can be below `since`.
    /// Appends in the older format are found by the time of their log entry, and their records can
    /// have later timestamps.
    fn lowest_bound(&self, since: i64) -> i64 {
        if since <= self.highest_ms { since.saturating_sub(self.lead_ms) } else { since }
    }
}

impl TimeSearch {
    /// Like [`TimeSearch::open_with`], for a stream without appends in the older format. Every
    /// append must store the stream's highest timestamp so far.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn open(
        entries: &mut Entries<'_>,
        stream: &Stream,
        clock: Clock,
        query: TimeQuery,
    ) -> Result<TimeSearch, RecordReadError> {
        TimeSearch::open_with(entries, stream, clock, query, OldRecords::default())
    }

    /// Starts a search at the first append that may contain the wanted record.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn open_with(
        entries: &mut Entries<'_>,
        stream: &Stream,
        clock: Clock,
        query: TimeQuery,
        old: OldRecords,
    ) -> Result<TimeSearch, RecordReadError> {
        let old = if clock == Clock::Producer { old } else { OldRecords::default() };
        let end = stream.next_offset();
        let (goal, cursor) = match query {
            TimeQuery::Since(since) => (Goal::Since(since), seek(entries, stream, clock, old.lowest_bound(since))?),
            TimeQuery::Highest => {
                let (_, last) = StreamCursor::open_where(entries, stream, &|reach| reach.end >= end)?;
                let bound = last.map_or(0, |last| bound_of(&last.reach, clock).max(old.highest_ms));
                let cursor = seek(entries, stream, clock, old.lowest_bound(bound))?;
                (Goal::Bound { bound, from: cursor.next_offset() }, cursor)
            }
        };
        Ok(TimeSearch { clock, old, goal, cursor, end, found: None })
    }

    /// Scans about `max_bytes` of records. Returns whether the search has ended.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn step(
        &mut self,
        entries: &mut Entries<'_>,
        stream: &Stream,
        max_bytes: usize,
    ) -> Result<bool, RecordReadError> {
        let mut appends = Vec::new();
        let mut bytes = 0;
        while bytes < max_bytes {
            let from = self.cursor.next_offset();
            let peeked = if from < self.end { self.cursor.peek(entries, stream)? } else { Peeked::End };
            match peeked {
                Peeked::Part(part) => self.cursor.take(entries, stream, part.as_ref(), &mut appends)?,
                Peeked::Trimmed(to) => drop(self.cursor.skip_to(to)),
                Peeked::End => {
                    let Goal::Bound { from: end, .. } = self.goal else { return Ok(true) };
                    let highest = self.found.map_or(0, |found| found.timestamp_ms);
                    self.cursor = seek(entries, stream, self.clock, self.old.lowest_bound(highest))?;
                    self.goal = Goal::Earlier;
                    self.end = end;
                }
            }

            for append in appends.drain(..) {
                bytes += append.encoded_len();
                if self.scan(&append, from) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The record that was found. Valid once the search has ended; `None` if no record matches.
    #[must_use]
    pub fn found(&self) -> Option<TimedOffset> {
        self.found
    }

    /// Checks the timestamps in `append`, from the stream offset `from` on. Returns whether the
    /// wanted record was found.
    fn scan(&mut self, append: &Append, from: StreamOffset) -> bool {
        let offsets = (from.max(append.offset).0..).map(StreamOffset);
        for (offset, (meta, _)) in offsets.zip(append.records_from(from)) {
            let timestamp_ms = self.clock.timestamp_of(&meta, append.timestamp_ms);
            let is_highest = match self.found {
                Some(best) => {
                    timestamp_ms > best.timestamp_ms || timestamp_ms == best.timestamp_ms && offset < best.offset
                }
                None => timestamp_ms > NO_TIMESTAMP,
            };
            let (is_better, is_last) = match self.goal {
                Goal::Since(since) => (timestamp_ms >= since, true),
                Goal::Bound { bound, .. } => (is_highest, timestamp_ms == bound),
                Goal::Earlier => (is_highest, false),
            };

            if is_better {
                self.found = Some(TimedOffset { offset, timestamp_ms });
                if is_last {
                    return true;
                }
            }
        }
        false
    }
}

/// Opens a cursor at the first untrimmed record of the first log entry whose bound is at least
/// `since`. The bound is the stream's highest timestamp up to that entry.
fn seek(entries: &mut Entries<'_>, stream: &Stream, clock: Clock, since: i64) -> Result<StreamCursor, RecordReadError> {
    let (cursor, _) = StreamCursor::open_where(entries, stream, &|reach| bound_of(reach, clock) >= since)?;
    Ok(cursor)
}

fn bound_of(reach: &RunEnd, clock: Clock) -> i64 {
    match clock {
        Clock::Producer => reach.highest_ms,
        Clock::Append => reach.last_ms.cast_signed(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use graven_frame::{Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
    use graven_protocol::record_fields::RecordFields;
    use graven_protocol::streams::{STREAM_BIT, StreamHead, StreamSource, StreamStart};
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::effect::{Now, RequestId};
    use crate::features::streams::table::{NewStream, StreamCommand};
    use crate::offsets::LogOffset;
    use crate::testing::{START, TestNode};
    use crate::workers::archive::reader::RecordReader;

    /// A record's log offset and its two timestamps: the producer's, then the time of the append.
    type Written = (LogOffset, [i64; 2]);

    struct Log {
        disk: SimDisk,
        node: TestNode,
        reader: RecordReader,
        end: LogOffset,
    }

    impl Log {
        /// A log with the empty stream `a`.
        fn new() -> Log {
            let disk = SimDisk::new(1);
            let node = TestNode::start(&disk, 1, Now { wall_ms: 100, ..START });
            let reader = RecordReader::without_archive(node.wal.reader());
            let mut log = Log { disk, node, reader, end: LogOffset::ZERO };
            log.create("a", None);
            log
        }

        /// A log whose stream `a` has an old append of one record for each of `timestamps`. The
        /// timestamp 0 stands for a record without metadata.
        fn with_old_appends(timestamps: &[i64]) -> (Log, Vec<Written>) {
            let Log { disk, mut node, .. } = Log::new();
            let mut written = Vec::new();
            for (number, &ms) in (0_u64..).zip(timestamps) {
                // Stream offsets equal log offsets here, so the link to the nth append is n.
                let jump = (number + 1) & number;
                let head = StreamHead { name: "a".to_owned(), number, previous: number, jump, ..StreamHead::default() };
                let fields = if ms == 0 { Vec::new() } else { RecordFields::default().encode(ms) };
                let mut builder = GroupBuilder::new();
                builder.push(&[head.encode(), fields].concat(), b"value").expect("small");
                let group = builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | 1), ..Default::default() });

                node.now.wall_ms += 10;
                let tail = node.wal.tail();
                let spec = HeaderSpec {
                    kind: Kind::Records,
                    term: tail.term,
                    index: tail.index + 1,
                    base_offset: number,
                    count: 1,
                    timestamp_ms: node.now.wall_ms,
                };
                node.wal.append(&[Frame::seal(spec, tail.chain, group.body().clone(), group.crc())]).expect("room");

                let appended = node.now.wall_ms.cast_signed();
                written.push((LogOffset(number), [if ms == 0 { appended } else { ms }, appended]));
            }

            node.wal.sync().expect("no fault");
            let now = node.now;
            node.stop();
            let node = TestNode::open(&disk, now);
            let reader = RecordReader::without_archive(node.wal.reader());
            (Log { disk, node, reader, end: LogOffset(written.len() as u64) }, written)
        }

        fn create(&mut self, name: &str, source: Option<StreamSource>) {
            self.submit(StreamCommand::Create(NewStream { name: name.to_owned(), source, ..NewStream::default() }));
        }

        fn submit(&mut self, command: StreamCommand) {
            self.node.replica.submit(self.node.now, RequestId(1), "", command);
            self.node.settle();
            self.node.pass(10);
            assert!(matches!(self.node.answers.last(), Some(Ok(_))), "{:?}", self.node.answers.last());
        }

        fn row(&self, name: &str) -> Arc<Stream> {
            Arc::clone(self.node.replica.streams().named(name).expect("created"))
        }

        /// Writes one log entry. Each slice in `appends` becomes one append, and lists the
        /// timestamps of its records. The timestamp 0 stands for a record without metadata.
        fn append(&mut self, name: &str, appends: &[&[i64]]) -> Vec<Written> {
            for timestamps in appends {
                let mut builder = GroupBuilder::new();
                let mut meta = StreamHead { name: name.to_owned(), ..StreamHead::default() }.encode();
                // Set a wrong highest timestamp, as a client might. The leader must overwrite it.
                StreamHead::set_highest_timestamp(&mut meta, 3);
                for ms in *timestamps {
                    meta.extend(if *ms == 0 { Vec::new() } else { RecordFields::default().encode(*ms) });
                    builder.push(&std::mem::take(&mut meta), b"value").expect("small");
                }
                let fence = Some(STREAM_BIT | self.row(name).info.id);
                self.node.replica.append(RequestId(2), builder.finish(GroupHeaderSpec { fence, ..Default::default() }));
            }
            self.node.replica.flush(self.node.now);
            self.node.settle();
            self.node.pass(10);
            let appended = self.node.written.last().expect("an entry").timestamp_ms.cast_signed();
            let both = appends.concat().into_iter().map(|ms| [if ms == 0 { appended } else { ms }, appended]);
            let written: Vec<Written> = (self.end.0..).map(LogOffset).zip(both).collect();
            self.end += written.len() as u64;
            written
        }

        /// Runs a search. Also returns the number of entries that were scanned without a match.
        fn find(
            &self,
            row: &Stream,
            log_first: LogOffset,
            clock: Clock,
            query: TimeQuery,
        ) -> (Option<TimedOffset>, usize) {
            let entries = &mut Entries::new(&self.reader, log_first);
            let mut old = OldRecords::default();
            while !old.is_complete(row) {
                old.survey(entries, row, 1).expect("readable");
            }

            let mut search = TimeSearch::open_with(entries, row, clock, query, old).expect("readable");
            let steps = (0..100).position(|_| search.step(entries, row, 1).expect("readable")).expect("an end");
            (search.found(), steps)
        }

        /// Checks the results of searches against the records in `written`, for every possible trim
        /// of the stream and of the log.
        fn check(&self, name: &str, written: &[Written]) {
            let own_trims = (0..=written.len() as u64).map(|first| (StreamOffset(first), LogOffset::ZERO));
            let log_trims = (1..=self.end.0).map(|log_first| (StreamOffset::ZERO, LogOffset(log_first)));
            for (first, log_first) in own_trims.chain(log_trims) {
                let mut row = Stream::clone(&self.row(name));
                row.trim(first);
                for (nth, clock) in [Clock::Producer, Clock::Append].into_iter().enumerate() {
                    let numbered = (0..).map(StreamOffset).zip(written);
                    let kept = numbered.filter(|(own, (at, _))| *own >= first && *at >= log_first);
                    let kept = kept.map(|(offset, (_, times))| TimedOffset { offset, timestamp_ms: times[nth] });
                    let since = |ms: i64| kept.clone().find(|it| it.timestamp_ms >= ms.max(0));
                    let highest = kept.clone().map(|it| it.timestamp_ms).max().and_then(since);
                    let times = written.iter().flat_map(|(_, times)| [times[nth].max(0), times[nth] + 1]);
                    let queries = times.map(|ms| (TimeQuery::Since(ms), since(ms)));
                    for (query, expected) in queries.chain([(TimeQuery::Highest, highest)]) {
                        let (found, _) = self.find(&row, log_first, clock, query);
                        assert_eq!(found, expected, "{name} from {first}, log from {log_first}: {clock:?} {query:?}");
                    }
                }
            }
        }
    }

    #[test]
    fn timestamps_in_any_order_are_found_after_any_trim_and_in_forks() {
        let mut log = Log::new();
        let entries: [&[&[i64]]; 7] =
            [&[&[-1]], &[&[20, 10], &[30]], &[&[25]], &[&[0, 40]], &[&[50, 900, 60]], &[&[70], &[70, 5]], &[&[-1]]];
        let written: Vec<Written> = entries.iter().flat_map(|appends| log.append("a", appends)).collect();
        log.check("a", &written);
        for (name, offset) in [("early", 2), ("before the highest", 8)] {
            let last = StreamStart::Offset(offset - 1);
            let (cursor, _) = StreamCursor::open(&log.reader, &log.row("a"), LogOffset::ZERO, last).expect("readable");
            let place = cursor.next_place().expect("kept");
            log.create(name, Some(StreamSource { id: 1, offset, bytes: 0, place: place.0 }));
            let mut inherited = written[..offset as usize].to_vec();
            log.check(name, &inherited);
            inherited.extend([7, 8, 35].into_iter().flat_map(|ms| log.append(name, &[&[ms]])));
            log.check(name, &inherited);
        }
    }

    #[test]
    fn records_of_old_appends_are_found() {
        let (mut log, mut written) = Log::with_old_appends(&[30, 4000, 0, 90, 4500, 20]);
        assert_eq!(log.row("a").highest_ms, None);
        log.check("a", &written);

        for ms in [10, 11, 12, 90, 5000, 40] {
            written.extend(log.append("a", &[&[ms]]));
            log.check("a", &written);
        }
    }

    #[test]
    fn a_search_scans_one_entry_also_after_a_wrong_timestamp_was_trimmed_with_all_records() {
        let mut log = Log::new();
        log.append("a", &[&[i64::MAX]]);
        log.submit(StreamCommand::Trim { id: 1, before: StreamOffset(1), last_ms: None });
        (1..=20).for_each(|ms| drop(log.append("a", &[&[ms]])));
        for (query, offset) in [(TimeQuery::Since(13), 13), (TimeQuery::Highest, 20)] {
            let expected = TimedOffset { offset: StreamOffset(offset), timestamp_ms: offset.cast_signed() };
            assert_eq!(log.find(&log.row("a"), LogOffset::ZERO, Clock::Producer, query), (Some(expected), 0));
        }
    }
}
