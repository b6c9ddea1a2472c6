//! Tests of packed file sizes and of the compaction rules, on a node with an archiver.

mod format_1;
pub(crate) mod golden;
mod holds;
mod remote;
mod retention;

use std::ops::Range;

use graven_frame::{Frame, GroupBuilder, GroupHeaderSpec, Kind};
use graven_protocol::archive::CLEANUP_POLICY;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::stream_retention::StreamChanges;
use graven_protocol::streams::{STREAM_BIT, StreamHead, StreamSource, StreamStart};
use graven_protocol::topics::ChangeTopic;
use graven_protocol::work::Terms;
use graven_snapshot::body::Pace;
use graven_wal::sim::SimDisk;

use super::file::{assemble, frames_at};
use crate::commands::queue::Command;
use crate::context::ControlEntry;
use crate::effect::RequestId;
use crate::features::archive::table::{FileClass, FileId};
use crate::features::archive::timing::{Demand, Timing};
use crate::features::streams::table::{NewStream, Stream, StreamCommand, Topic, encode_commands};
use crate::features::topics::commands::TopicCommand;
use crate::features::work::table::{CursorChange, CursorCommand};
use crate::offsets::{LogOffset, StreamOffset};
use crate::testing::{START, TestNode};
use crate::workers::archive::archiver::{Archiver, Peers};
use crate::workers::archive::reader::{RecordReadError, RecordReader};
use crate::workers::streams::directory::Entries;
use crate::workers::streams::reader::{StreamCursor, StreamStep};
use crate::workers::streams::set::{Joined, LastRecords, Misses, SetCursor};

struct Alone;

impl Pace for Alone {
    fn admit(&mut self, bytes: usize) -> usize {
        bytes
    }
}

impl Peers for Alone {
    fn fetch(&mut self, _: FileId, _: Range<u64>, _: u32) -> Option<Vec<u8>> {
        None
    }
}

struct Fixture {
    disk: SimDisk,
    node: TestNode,
    reader: RecordReader,
    keeper: Archiver<SimDisk>,
    timing: Timing,
}

impl Fixture {
    fn new() -> Fixture {
        let disk = SimDisk::new(1);
        let node = TestNode::start(&disk, 1, START);
        let reader = node.replica.record_reader(node.wal.reader(), disk.clone());
        let keeper = Archiver::new(disk.clone(), reader.clone(), 4 << 20);
        Fixture { disk, node, reader, keeper, timing: Timing::default() }
    }

    /// A node with the compacted topic `a`, whose id is 1.
    fn with_topic(settings: &[(&str, &str)]) -> Fixture {
        let mut fixture = Fixture::new();
        fixture.create("a", &[settings, &[(CLEANUP_POLICY, "compact")]].concat());
        fixture
    }

    /// Returns whether the command was accepted.
    fn submit(&mut self, command: impl Command) -> bool {
        self.node.replica.submit(self.node.now, RequestId(1), "", command);
        self.node.settle();
        self.node.pass(1);
        self.node.answers.pop().expect("an answer").is_ok()
    }

    /// Logs a command without the leader's checks, as an old log may contain it.
    fn log_command(&mut self, body: Vec<u8>) {
        assert!(self.node.replica.propose(self.node.now, ControlEntry::new(Kind::RESERVE_COMMAND, body)).is_ok());
        self.node.settle();
        self.node.pass(1);
    }

    fn create(&mut self, name: &str, settings: &[(&str, &str)]) {
        let settings = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        assert!(self.submit(TopicCommand::Create(
            NewStream { name: name.to_owned(), ..NewStream::default() },
            1,
            settings
        )));
    }

    fn row(&self, name: &str) -> &Stream {
        self.node.replica.streams().named(name).expect("created")
    }

    /// Queues one append. Each word is `KEY=VALUE`, `KEY-` for a tombstone, or a payload.
    fn queue(&mut self, name: &str, words: &str) {
        let (mut builder, mut meta) =
            (GroupBuilder::new(), StreamHead { name: name.to_owned(), ..Default::default() }.encode());
        for word in words.split(' ') {
            let (key, value) = word.split_once(['=', '-']).map_or((None, word), |(key, value)| (Some(key), value));
            let fields = RecordFields {
                key: key.map(|it| it.as_bytes().into()),
                is_null: value.is_empty(),
                ..Default::default()
            };
            meta.extend(fields.encode(7));
            builder.push(&std::mem::take(&mut meta), value.as_bytes()).expect("small");
        }
        let fence = Some(STREAM_BIT | self.row(name).info.id);
        self.node.replica.append(RequestId(2), builder.finish(GroupHeaderSpec { fence, ..Default::default() }));
    }

    fn flush(&mut self) {
        self.node.replica.flush(self.node.now);
        self.node.settle();
        self.node.pass(1);
    }

    fn append(&mut self, words: &str) {
        self.queue("a", words);
        self.flush();
    }

    /// Runs a round of the archiver. Returns the last archiving request that it completed.
    fn round(&mut self) -> Option<Demand> {
        let mut task = self.node.replica.archive_task(Some(LogOffset::MAX));
        task.timing = Timing { time_ms: self.node.now.wall_ms, ..self.timing };
        let round = self.keeper.round(&task, &mut Alone);
        assert_eq!(round.problem, None);
        self.node.replica.archive_kept(self.node.now, round.report);
        self.node.settle();
        assert!(round.trims.is_empty() || self.submit(round.trims));
        round.served
    }

    fn rounds(&mut self) {
        (0..12).for_each(|_| _ = self.round());
    }

    fn archive_now(&mut self) {
        self.node.pass(1);
        let until = LogOffset(self.node.replica.view().next_offset);
        let demand = Some(Demand { until, since_ms: self.node.now.wall_ms });
        self.timing.demand = demand;
        assert!((0..200).any(|_| self.round() == demand), "the demand is not served");
        self.timing.demand = None;
    }

    fn try_read(&self, name: &str) -> Result<Vec<Frame>, RecordReadError> {
        let (stream, mut all) = (self.row(name), Vec::new());
        let (mut cursor, _) = StreamCursor::open(&self.reader, stream, LogOffset::ZERO, StreamStart::Beginning)?;
        while cursor.next_offset() < stream.next_offset() {
            match cursor.read(&self.reader, stream, LogOffset::ZERO, 4096)? {
                StreamStep::Frames(frames) | StreamStep::Compacted { frames, .. } => all.extend(frames),
                step @ StreamStep::Trimmed { .. } => panic!("{step:?}"),
            }
        }
        Ok(all)
    }

    /// The offsets that a reader of `a` gets.
    fn offsets(&self) -> Vec<u64> {
        self.try_read("a").expect("readable").iter().flat_map(Frame::records).flatten().map(|(at, _)| at).collect()
    }
}

#[test]
fn events_shrink_to_a_fifth_and_a_stream_has_blocks_of_its_own() {
    let mut fixture = Fixture::new();
    let mut state = 1_u64;
    let mut payload_bytes = 0;
    let names: Vec<String> = (0..12).map(|number| format!("s{number}")).collect();
    names.iter().for_each(|name| fixture.create(name, &[]));
    for _ in 0..20 {
        for name in &names {
            let mut step = |_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                let (kind, product, price) =
                    (["viewed", "paid"][(state >> 63) as usize], state >> 52, state >> 40 & 127);
                format!(r#"{{"kind":"{kind}","product":"sku{product:05}","currency":"EUR","price":{price}.99}},"#)
            };
            let event: String = (0..14).map(&mut step).collect();
            payload_bytes += event.len() as u64;
            fixture.queue(name, &event);
        }
        fixture.flush();
    }
    fixture.archive_now();
    let list = fixture.node.replica.archive();
    assert!(list.bytes() < payload_bytes / 5, "{} of {payload_bytes} bytes", list.bytes());
    let rows = fixture.reader.packed(&list.files[0]).expect("opens").rows().expect("intact");
    assert_eq!(rows.len(), names.len());
    assert!(rows.is_sorted_by(|one, next| one.block < next.block), "{rows:?}");
}

#[test]
fn the_front_follows_the_age_and_the_size_of_the_log_unless_that_is_turned_off() {
    let front_after = |timing: Timing, wait_ms: u64| {
        let mut fixture = Fixture { timing, ..Fixture::new() };
        (0..10).for_each(|_| assert!(fixture.node.append()));
        fixture.node.pass(wait_ms);
        (0..10).for_each(|_| assert!(fixture.node.append()));
        fixture.rounds();
        fixture.node.replica.archive().front
    };
    let by_age = Timing { after_ms: Some(8000), ..Timing::default() };
    assert_eq!([8500, 9100].map(|ms| front_after(by_age, ms)), [0, 10], "steps wait for an eighth more");
    assert!((13..=16).contains(&front_after(Timing { log_bytes: 32 << 10, ..by_age }, 0)));
    assert_eq!(front_after(Timing { log_bytes: 32 << 10, ..Timing::default() }, 9100), 0);
}

#[test]
fn only_replaced_records_go_also_if_the_keys_take_several_passes() {
    for keys_max in [1, 100] {
        let mut fixture = Fixture::with_topic(&[]);
        fixture.timing.keys_max = keys_max;
        ["a=1 b=1 plain a=2", "c=1", "b=2 c=2 d=1", "c=3 plain"].into_iter().for_each(|words| fixture.append(words));
        fixture.archive_now();
        assert_eq!(fixture.offsets(), [2, 3, 5, 7, 8, 9]);
        fixture.append("a=3");
        fixture.rounds();
        assert_eq!(fixture.offsets(), [2, 3, 5, 7, 8, 9, 10], "a record after the front replaces none");
    }
}

#[test]
fn a_tombstone_outlives_its_values_and_waits_for_cursors_and_the_last_record_stays() {
    let mut fixture = Fixture::with_topic(&[("delete.retention.ms", "1000")]);
    fixture.append("a=1 b=1 c=1 a- b- c-");
    fixture.node.pass(5000);
    fixture.archive_now();
    fixture.node.pass(900);
    fixture.archive_now();
    assert_eq!(fixture.offsets(), [3, 4, 5], "the time counts from the removal of the values");
    assert!(fixture.submit(CursorCommand::new(1, "slow".to_owned(), CursorChange::Create(StreamOffset(4)))));
    fixture.node.pass(200);
    fixture.archive_now();
    assert_eq!(fixture.offsets(), [4, 5]);
    assert!(fixture.submit(CursorCommand::new(1, "slow".to_owned(), CursorChange::Set(StreamOffset(6)))));
    fixture.archive_now();
    assert_eq!(fixture.offsets(), [5]);
}

#[test]
fn the_lags_delay_and_force_compaction() {
    let mut fixture = Fixture::with_topic(&[("min.compaction.lag.ms", "1000"), ("max.compaction.lag.ms", "4000")]);
    fixture.timing.after_ms = Some(1 << 40);
    fixture.append("a=1 a=2 b=1 c=1 d=1");
    fixture.node.pass(1100);
    fixture.append("a=3");
    fixture.archive_now();
    assert_eq!(fixture.offsets(), [1, 2, 3, 4, 5]);
    fixture.append("b=2");
    for (ms, offsets) in [(3000, &[1, 2, 3, 4, 5, 6][..]), (2000, &[3, 4, 5, 6])] {
        fixture.node.pass(ms);
        fixture.rounds();
        assert_eq!(fixture.offsets(), offsets);
    }
}

#[test]
fn a_compacted_stream_counts_and_keeps_only_the_bytes_that_are_left() {
    let mut fixture = Fixture::with_topic(&[]);
    fixture.append("a=1");
    let one = fixture.row("a").kept_bytes();
    ["b=1", "c=1", "c=2 c=3", "c=4"].into_iter().for_each(|words| fixture.append(words));
    fixture.archive_now();
    assert_eq!((fixture.row("a").kept_bytes(), fixture.row("a").first_offset()), (3 * one, StreamOffset::ZERO));
    let joined =
        Joined { stream: fixture.row("a").clone().into(), min_offset: StreamOffset::ZERO, misses: Misses::Nothing };
    let mut entries = Entries::new(&fixture.reader, LogOffset::ZERO);
    let last_two = LastRecords::new(vec![joined], 2, LogOffset(6)).step(&mut entries);
    assert_eq!(last_two.expect("readable"), Some(LogOffset(1)));
    for (records, first) in [(2, 1), (1, 2)] {
        let changes = StreamChanges { keep_bytes: Some(Some(records * one - 2)), ..StreamChanges::default() };
        assert!(fixture.submit(StreamCommand::Set { id: 1, changes }));
        fixture.node.replica.due_streams(fixture.node.now, RequestId(3), 1);
        fixture.node.settle();
        let due = fixture.node.answers.pop().expect("an answer").expect("leads");
        let (trims, _) =
            due.typed::<crate::features::streams::trim::DueStreams>().expect("typed").plan(&fixture.reader);
        assert!(fixture.submit(trims));
        assert_eq!(fixture.row("a").first_offset(), StreamOffset(first), "the gap before the first record stays");
    }
}

#[test]
fn a_topic_that_has_only_the_setting_is_compacted_only_when_asked() {
    let mut fixture = Fixture::new();
    fixture.create("a", &[]);
    let topic = Topic { partitions: 1, settings: [(CLEANUP_POLICY.to_owned(), "compact".to_owned())].into() };
    fixture.log_command(encode_commands(&[StreamCommand::Topic("a".to_owned(), topic)]));
    assert!(fixture.row("a").settings().contains_key(CLEANUP_POLICY));
    fixture.append("a=1 a=2");

    let settings = Some(fixture.row("a").settings().clone());
    assert!(fixture.submit(TopicCommand::Change(ChangeTopic {
        id: 1,
        partitions: Some(2),
        settings,
        ..Default::default()
    })));
    fixture.archive_now();
    assert_eq!(fixture.offsets(), [0, 1]);
    assert!(fixture.submit(TopicCommand::Compact(1, true)) && fixture.row("a/1").is_compacted());
    fixture.append("a=3");
    fixture.archive_now();
    let lanes: Vec<FileClass> = fixture.node.replica.archive().files.iter().map(|file| file.class()).collect();
    assert_eq!((fixture.offsets(), lanes), (vec![2], vec![FileClass::Main, FileClass::Compacted]));
    assert!(fixture.submit(TopicCommand::Compact(1, false)));
    fixture.append("a=4");
    fixture.archive_now();
    assert_eq!(fixture.offsets(), [2, 3]);
}

#[test]
fn forks_and_work_queues_exclude_compaction() {
    let mut fixture = Fixture::with_topic(&[]);
    ["source", "queue"].into_iter().for_each(|name| fixture.create(name, &[]));
    fixture.queue("queue", "job");
    fixture.flush();
    let fork = |id| {
        let source = Some(StreamSource { id, offset: 0, bytes: 0, place: 0 });
        StreamCommand::Create(NewStream { name: "fork".to_owned(), source, ..NewStream::default() })
    };
    let take = |fixture: &mut Fixture, id| {
        let terms = Terms { max: 1, attempts: 1, lease_ms: 1000, ..Terms::default() };
        assert!(fixture.submit(CursorCommand::new(id, "workers".to_owned(), CursorChange::Create(StreamOffset::ZERO))));
        let change = CursorChange::Take { terms, first: StreamOffset::ZERO, end: StreamOffset::ZERO };
        fixture.submit(CursorCommand::new(id, "workers".to_owned(), change))
    };
    assert_eq!([fixture.submit(fork(1)), take(&mut fixture, 1)], [false; 2]);
    assert_eq!([fixture.submit(fork(2)), take(&mut fixture, 3)], [true; 2]);
    assert_eq!([2, 3, 4].map(|id| fixture.submit(TopicCommand::Compact(id, true))), [false; 3]);
}

#[test]
fn a_topic_reader_within_an_append_fails_while_its_node_does_not_know_the_archive() {
    let mut fixture = Fixture::new();
    fixture.create("a", &[]);
    fixture.append("0 1 2");
    let unaware = fixture.node.replica.record_reader(fixture.node.wal.reader(), fixture.disk.clone());
    let filler = "x".repeat(4000);
    fixture.create("b", &[]);
    for _ in 0..80 {
        fixture.queue("b", &filler);
        fixture.flush();
    }
    fixture.archive_now();
    fixture.rounds();
    assert!(unaware.log().base().next_offset > 3, "the append is only in the archive");
    let read = |reader: &RecordReader| {
        let mut cursor = SetCursor::new(LogOffset(1));
        let stream = fixture.row("a").clone().into();
        cursor.update(vec![Joined { stream, min_offset: StreamOffset::ZERO, misses: Misses::Nothing }], LogOffset(83));
        cursor
            .read(&mut Entries::new(reader, LogOffset::ZERO), LogOffset(83), 4096)
            .map(|frames| frames.iter().map(|it| it.header().count).sum())
    };
    assert!(matches!(read(&fixture.reader), Ok(2_u32)));
    assert!(matches!(read(&unaware), Err(RecordReadError::Missing { .. })));
}

#[test]
fn any_damaged_byte_is_an_error_and_never_a_gap() {
    let mut fixture = Fixture::with_topic(&[]);
    ["a=1 b=1 a=2 c=1", "b=2"].into_iter().for_each(|words| fixture.append(words));
    fixture.archive_now();
    let (file, intact) = (fixture.node.replica.archive().files[0].clone(), fixture.try_read("a").expect("readable"));
    let bytes = assemble(&fixture.disk, &file, |_, _| None).expect("intact");
    let found = frames_at(&file, bytes, &[0, 1, 2, 4].map(LogOffset));
    assert_eq!(Vec::from_iter(found.iter().map(|(at, _)| at.0)), [2, 4]);
    for at in 0..file.bytes {
        fixture.disk.rot(&file.id.name(), at, |byte| *byte ^= 1);
        fixture.reader = fixture.node.replica.record_reader(fixture.node.wal.reader(), fixture.disk.clone());
        assert!(assemble(&fixture.disk, &file, |_, _| None).is_err(), "byte {at}");
        assert!(fixture.try_read("a").map_or(true, |frames| frames == intact), "byte {at}");
        fixture.disk.rot(&file.id.name(), at, |byte| *byte ^= 1);
    }
}
