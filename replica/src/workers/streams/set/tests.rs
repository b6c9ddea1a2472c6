use graven_protocol::streams::{StreamHeadRef, StreamSource, StreamStart};
use graven_wal::sim::SimDisk;

use super::*;
use crate::effect::RequestId;
use crate::features::streams::table::{NewStream, StreamCommand};
use crate::testing::{START, TestNode};
use crate::workers::archive::reader::RecordReader;

/// A record's log offset, stream name and stream offset. In these tests, each record's payload
/// contains its log offset.
type Seen = (LogOffset, String, StreamOffset);

struct Log {
    disk: SimDisk,
    node: TestNode,
    reader: RecordReader,
    written: Vec<Seen>,
}

const NAMES: [&str; 4] = ["a", "b", "c", "other"];

impl Log {
    /// Creates a log of 30 entries. Each entry has up to seven appends of up to three records each.
    fn new() -> Log {
        let disk = SimDisk::new(1);
        let node = TestNode::start(&disk, 1, START);
        let mut log = Log { reader: RecordReader::without_archive(node.wal.reader()), disk, node, written: Vec::new() };
        for name in NAMES {
            log.submit(StreamCommand::Create(NewStream { name: name.to_owned(), ..NewStream::default() }));
        }
        for entry in 0..30 {
            for append in 0..=entry % 7 {
                log.append(NAMES[(entry * 5 + append * append) % 4], 1 + (entry + append) % 3);
            }
            // Wait out the group commit delay.
            log.node.pass(100);
            log.node.replica.flush(log.node.now);
            log.node.pass(100);
        }
        log
    }

    fn submit(&mut self, command: StreamCommand) {
        self.node.replica.submit(self.node.now, RequestId(1), "", command);
        self.node.settle();
        self.node.pass(10);
        assert!(matches!(self.node.answers.last(), Some(Ok(_))), "{:?}", self.node.answers.last());
    }

    fn append(&mut self, name: &str, count: usize) {
        let mut builder = GroupBuilder::new();
        let mut meta = StreamHead { name: name.to_owned(), ..StreamHead::default() }.encode();
        for _ in 0..count {
            let (at, own) = (self.end(), self.written.iter().filter(|(_, stream, _)| stream == name).count());
            builder.push(&std::mem::take(&mut meta), format!("<{at}>").as_bytes()).expect("small");
            self.written.push((at, name.to_owned(), StreamOffset(own as u64)));
        }
        let spec = GroupHeaderSpec { fence: Some(STREAM_BIT | self.row(name).info.id), ..GroupHeaderSpec::default() };
        self.node.replica.append(RequestId(2), builder.finish(spec));
    }

    fn end(&self) -> LogOffset {
        LogOffset(self.written.len() as u64)
    }

    fn row(&self, name: &str) -> Arc<Stream> {
        Arc::clone(self.node.replica.streams().named(name).expect("created"))
    }

    /// The streams `a`, `b` and `c` as a set, with `b` trimmed up to the offset `b_begins`.
    fn set(&self, b_begins: StreamOffset) -> Vec<Joined> {
        let mut rows: Vec<_> = NAMES[..3].iter().map(|name| self.row(name)).collect();
        Arc::make_mut(&mut rows[1]).trim(b_begins);
        rows.into_iter()
            .map(|stream| Joined { stream, min_offset: StreamOffset::ZERO, misses: Misses::FromPosition })
            .collect()
    }

    fn read(
        &self,
        streams: Vec<Joined>,
        (from, horizon): (LogOffset, LogOffset),
        max_bytes: usize,
    ) -> (Vec<Seen>, Vec<Loss>) {
        let (mut cursor, mut seen, mut losses) = (SetCursor::new(from), Vec::new(), Vec::new());
        cursor.update(streams, horizon);
        while cursor.next_offset() < horizon {
            let frames =
                cursor.read(&mut Entries::new(&self.reader, LogOffset::ZERO), horizon, max_bytes).expect("readable");
            losses.extend(std::iter::from_fn(|| cursor.take_loss()));
            seen.extend(frames.iter().flat_map(records_of));
            assert!(seen.last().is_none_or(|(last, ..)| *last < cursor.next_offset()));
        }
        (seen, losses)
    }
}

fn records_of(frame: &Frame) -> Vec<Seen> {
    frame.verify(None).expect("a valid CRC");
    let mut seen = Vec::new();
    for group in frame.groups().flatten() {
        let meta = group.records().next().expect("a record").meta();
        let head = StreamHeadRef::decode(&meta).expect("a stream header");
        for (own, record) in (head.number..).map(StreamOffset).zip(group.records()) {
            let at = LogOffset(frame.header().base_offset) + seen.len() as u64;
            assert_eq!(record.payload(), format!("<{at}>"));
            seen.push((at, head.name.to_owned(), own));
        }
    }
    seen
}

#[test]
fn a_set_resumes_at_every_log_offset_and_reports_exactly_its_losses() {
    let log = Log::new();
    let b_end = log.row("b").info.next_offset;
    for (b_begins, max_bytes) in [(0, 1), (0, 1 << 20), (7, 500), (8, 1), (9, 1), (b_end, 1)] {
        let b_begins = StreamOffset(b_begins);
        let is_trimmed = |(_, stream, own): &&Seen| stream == "b" && *own < b_begins;
        for from in (0..log.end().0).map(LogOffset) {
            let wanted = || log.written[from.0 as usize..].iter().filter(|(_, stream, _)| stream != "other");
            let (seen, losses) = log.read(log.set(b_begins), (from, log.end()), max_bytes);
            assert!(seen.iter().eq(wanted().filter(|it| !is_trimmed(it))), "from {from}, b from {b_begins}: {seen:?}");
            let lost = wanted().find(is_trimmed).map(|_| ("b", b_begins));
            let losses = Vec::from_iter(losses.iter().map(|loss| (&*loss.stream, loss.to)));
            assert_eq!(losses, Vec::from_iter(lost), "from {from}, b from {b_begins}");
        }
    }
}

#[test]
fn nothing_is_read_beyond_the_horizon_although_the_rows_are_newer() {
    let log = Log::new();
    let horizon = log.node.written[log.node.written.len() - 9].base_offset;
    let wanted = log.written[..horizon as usize].iter().filter(|(_, stream, _)| stream != "other");
    assert!(log.read(log.set(StreamOffset::ZERO), (LogOffset::ZERO, LogOffset(horizon)), 1 << 20).0.iter().eq(wanted));
}

#[test]
fn the_last_records_of_a_set_are_counted_across_its_streams() {
    let log = Log::new();
    let all = log.read(log.set(StreamOffset(8)), (LogOffset::ZERO, log.end()), 1 << 20).0;
    for count in 0..all.len() + 2 {
        let found = LastRecords::new(log.set(StreamOffset(8)), count as u64, log.end())
            .step(&mut Entries::new(&log.reader, LogOffset::ZERO));
        let wanted = all.get(all.len().saturating_sub(count)).map_or(log.end(), |(at, ..)| *at);
        assert_eq!(found.expect("readable"), Some(wanted), "the last {count}");
    }
}

#[test]
fn a_fork_has_the_records_of_its_source_under_its_own_name() {
    let mut log = Log::new();
    let inherited: Vec<Seen> = log.written.iter().filter(|(_, stream, _)| stream == "a").take(10).cloned().collect();
    let (cursor, _) =
        StreamCursor::open(&log.reader, &log.row("a"), LogOffset::ZERO, StreamStart::Offset(9)).expect("readable");
    let source = Some(StreamSource { id: 1, offset: 10, bytes: 0, place: cursor.next_place().expect("a record").0 });
    log.submit(StreamCommand::Create(NewStream { name: "fork".to_owned(), source, ..NewStream::default() }));
    let read = |min_offset| {
        log.read(
            vec![Joined { stream: log.row("fork"), min_offset, misses: Misses::FromMinOffset }],
            (LogOffset::ZERO, log.end()),
            1,
        )
    };
    let renamed = inherited.into_iter().map(|(at, _, own)| (at, "fork".to_owned(), own)).collect();
    assert_eq!(read(StreamOffset::ZERO), (renamed, vec![]));
    assert_eq!(read(StreamOffset(10)), (vec![], vec![]));
}

#[test]
fn an_entry_is_verified_once_for_all_readers_and_later_damage_is_still_found() {
    let log = Log::new();
    let read = || {
        let mut cursor = SetCursor::new(LogOffset::ZERO);
        let mut entries = Entries::new(&log.reader, LogOffset::ZERO);
        cursor.update(
            NAMES
                .map(|name| Joined { stream: log.row(name), min_offset: StreamOffset::ZERO, misses: Misses::Nothing })
                .into(),
            log.end(),
        );
        cursor.read(&mut entries, log.end(), usize::MAX).map(|_| entries.verified)
    };
    assert_eq!([read().expect("readable"), read().expect("readable")], [30, 0]);
    for name in log.disk.names() {
        let found = log.disk.bytes_of(&name).expect("listed").windows(4).position(|bytes| bytes == b"<77>");
        found.inspect(|at| log.disk.rot(&name, *at as u64 + 1, |byte| *byte ^= 1));
    }
    assert!(matches!(read(), Err(RecordReadError::Damaged { .. })));
}
