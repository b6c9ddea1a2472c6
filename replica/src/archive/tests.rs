//! Tests of packed file sizes and of the compaction rules, on a node with an archive keeper.

pub(crate) mod golden;
mod remote;

use std::ops::Range;

use graven_frame::{Frame, GroupBuilder, GroupHeaderSpec};
use graven_protocol::archive::{CLEANUP_POLICY, PACKED_LEVEL};
use graven_protocol::record_fields::RecordFields;
use graven_protocol::stream_retention::StreamChanges;
use graven_protocol::streams::{STREAM_BIT, StreamHead, StreamSource, StreamStart};
use graven_protocol::topics::ChangeTopic;
use graven_protocol::work::Terms;
use graven_snapshot::body::Pace;
use graven_wal::sim::SimDisk;

use super::file::{assemble, frames_at};
use super::table::{FileId, Lane};
use super::{ArchiveKeeper, Demand, Peers, RecordReadError, RecordReader, Timing};
use crate::commands::queue::Command;
use crate::effect::RequestId;
use crate::streams::directory::Entries;
use crate::streams::reader::{StreamCursor, StreamStep};
use crate::streams::set::{Joined, LastRecords, Misses, SetCursor};
use crate::streams::table::{NewStream, Stream, StreamCommand};
use crate::testing::{START, TestNode};
use crate::topics::commands::TopicCommand;
use crate::work::table::{CursorChange, CursorCommand};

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

struct Archiver {
    disk: SimDisk,
    node: TestNode,
    reader: RecordReader,
    keeper: ArchiveKeeper<SimDisk>,
    timing: Timing,
}

impl Archiver {
    fn at_level(level: u32) -> Archiver {
        let disk = SimDisk::new(1);
        let node = TestNode::start_at_level(&disk, 1, START, level);
        let reader = node.replica.record_reader(node.wal.reader(), disk.clone());
        let keeper = ArchiveKeeper::new(disk.clone(), reader.clone(), 4 << 20);
        Archiver { disk, node, reader, keeper, timing: Timing::default() }
    }

    /// A node with the compacted topic `a`, whose id is 1.
    fn with_topic(settings: &[(&str, &str)]) -> Archiver {
        let mut archiver = Archiver::at_level(PACKED_LEVEL);
        archiver.create("a", &[settings, &[(CLEANUP_POLICY, "compact")]].concat());
        archiver
    }

    /// Returns whether the command was accepted.
    fn submit(&mut self, command: impl Command) -> bool {
        self.node.replica.submit(self.node.now, RequestId(1), "", command);
        self.node.settle();
        self.node.pass(1);
        self.node.answers.pop().expect("an answer").is_ok()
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

    /// Runs a round of the keeper. Returns the last archiving request that it completed.
    fn round(&mut self) -> Option<Demand> {
        let mut task = self.node.replica.archive_task(Some(u64::MAX));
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
        let demand = Some(Demand { until: self.node.replica.view().next_offset, since_ms: self.node.now.wall_ms });
        self.timing.demand = demand;
        assert!((0..200).any(|_| self.round() == demand), "the demand is not served");
        self.timing.demand = None;
    }

    fn try_read(&self, name: &str) -> Result<Vec<Frame>, RecordReadError> {
        let (stream, mut all) = (self.row(name), Vec::new());
        let (mut cursor, _) = StreamCursor::open(&self.reader, stream, 0, StreamStart::Beginning)?;
        while cursor.next_offset() < stream.info.next_offset {
            match cursor.read(&self.reader, stream, 0, 4096)? {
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
    let (mut archiver, mut state, mut payload_bytes) = (Archiver::at_level(PACKED_LEVEL), 1_u64, 0);
    let names: Vec<String> = (0..12).map(|number| format!("s{number}")).collect();
    names.iter().for_each(|name| archiver.create(name, &[]));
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
            archiver.queue(name, &event);
        }
        archiver.flush();
    }
    archiver.archive_now();
    let list = archiver.node.replica.archive();
    assert!(list.bytes() < payload_bytes / 5, "{} of {payload_bytes} bytes", list.bytes());
    let rows = archiver.reader.packed(&list.files[0]).expect("opens").rows().expect("intact");
    assert_eq!(rows.len(), names.len());
    assert!(rows.is_sorted_by(|one, next| one.block < next.block), "{rows:?}");
}

#[test]
fn the_front_follows_the_age_and_the_size_of_the_log_unless_that_is_turned_off() {
    let front_after = |timing: Timing, wait_ms: u64| {
        let mut archiver = Archiver { timing, ..Archiver::at_level(PACKED_LEVEL) };
        (0..10).for_each(|_| assert!(archiver.node.append()));
        archiver.node.pass(wait_ms);
        (0..10).for_each(|_| assert!(archiver.node.append()));
        archiver.rounds();
        archiver.node.replica.archive().front
    };
    let by_age = Timing { after_ms: Some(8000), ..Timing::default() };
    assert_eq!([8500, 9100].map(|ms| front_after(by_age, ms)), [0, 10], "steps wait for an eighth more");
    assert!((13..=16).contains(&front_after(Timing { log_bytes: 32 << 10, ..by_age }, 0)));
    assert_eq!(front_after(Timing { log_bytes: 32 << 10, ..Timing::default() }, 9100), 0);
}

#[test]
fn only_replaced_records_go_also_if_the_keys_take_several_passes() {
    for keys_max in [1, 100] {
        let mut archiver = Archiver::with_topic(&[]);
        archiver.timing.keys_max = keys_max;
        ["a=1 b=1 plain a=2", "c=1", "b=2 c=2 d=1", "c=3 plain"].into_iter().for_each(|words| archiver.append(words));
        archiver.archive_now();
        assert_eq!(archiver.offsets(), [2, 3, 5, 7, 8, 9]);
        archiver.append("a=3");
        archiver.rounds();
        assert_eq!(archiver.offsets(), [2, 3, 5, 7, 8, 9, 10], "a record after the front replaces none");
    }
}

#[test]
fn a_tombstone_outlives_its_values_and_waits_for_cursors_and_the_last_record_stays() {
    let mut archiver = Archiver::with_topic(&[("delete.retention.ms", "1000")]);
    archiver.append("a=1 b=1 c=1 a- b- c-");
    archiver.node.pass(5000);
    archiver.archive_now();
    archiver.node.pass(900);
    archiver.archive_now();
    assert_eq!(archiver.offsets(), [3, 4, 5], "the time counts from the removal of the values");
    assert!(archiver.submit(CursorCommand::new(1, "slow".to_owned(), CursorChange::Create(4))));
    archiver.node.pass(200);
    archiver.archive_now();
    assert_eq!(archiver.offsets(), [4, 5]);
    assert!(archiver.submit(CursorCommand::new(1, "slow".to_owned(), CursorChange::Set(6))));
    archiver.archive_now();
    assert_eq!(archiver.offsets(), [5]);
}

#[test]
fn the_lags_delay_and_force_compaction() {
    let mut archiver = Archiver::with_topic(&[("min.compaction.lag.ms", "1000"), ("max.compaction.lag.ms", "4000")]);
    archiver.timing.after_ms = Some(1 << 40);
    archiver.append("a=1 a=2 b=1 c=1 d=1");
    archiver.node.pass(1100);
    archiver.append("a=3");
    archiver.archive_now();
    assert_eq!(archiver.offsets(), [1, 2, 3, 4, 5]);
    archiver.append("b=2");
    for (ms, offsets) in [(3000, &[1, 2, 3, 4, 5, 6][..]), (2000, &[3, 4, 5, 6])] {
        archiver.node.pass(ms);
        archiver.rounds();
        assert_eq!(archiver.offsets(), offsets);
    }
}

#[test]
fn a_compacted_stream_counts_and_keeps_only_the_bytes_that_are_left() {
    let mut archiver = Archiver::with_topic(&[]);
    archiver.append("a=1");
    let one = archiver.row("a").kept_bytes();
    ["b=1", "c=1", "c=2 c=3", "c=4"].into_iter().for_each(|words| archiver.append(words));
    archiver.archive_now();
    assert_eq!((archiver.row("a").kept_bytes(), archiver.row("a").first_offset()), (3 * one, 0));
    let joined = Joined { stream: archiver.row("a").clone().into(), floor: 0, misses: Misses::Nothing };
    let last_two = LastRecords::new(vec![joined], 2, 6).step(&mut Entries::new(&archiver.reader, 0));
    assert_eq!(last_two.expect("readable"), Some(1));
    for (records, first) in [(2, 1), (1, 2)] {
        let changes = StreamChanges { keep_bytes: Some(Some(records * one - 2)), ..StreamChanges::default() };
        assert!(archiver.submit(StreamCommand::Set { id: 1, changes }));
        archiver.node.replica.due_streams(archiver.node.now, RequestId(3), 1);
        archiver.node.settle();
        let due = archiver.node.answers.pop().expect("an answer").expect("leads");
        let (trims, _) = due.typed::<crate::streams::trim::DueStreams>().expect("typed").plan(&archiver.reader);
        assert!(archiver.submit(trims));
        assert_eq!(archiver.row("a").first_offset(), first, "the gap before the first record stays");
    }
}

#[test]
fn a_topic_from_before_the_upgrade_is_compacted_only_when_asked() {
    let mut archiver = Archiver::at_level(PACKED_LEVEL - 1);
    archiver.create("a", &[(CLEANUP_POLICY, "compact")]);
    archiver.append("a=1 a=2");
    archiver.node.replica.knows_level(PACKED_LEVEL);
    (0..3).for_each(|_| archiver.node.pass(10));
    let settings = Some(archiver.row("a").settings().clone());
    assert!(archiver.submit(TopicCommand::Change(ChangeTopic {
        id: 1,
        partitions: Some(2),
        settings,
        ..Default::default()
    })));
    archiver.archive_now();
    assert_eq!(archiver.offsets(), [0, 1]);
    assert!(archiver.submit(TopicCommand::Compact(1, true)) && archiver.row("a/1").is_compacted());
    archiver.append("a=3");
    archiver.archive_now();
    let lanes: Vec<Lane> = archiver.node.replica.archive().files.iter().map(|file| file.lane()).collect();
    assert_eq!((archiver.offsets(), lanes), (vec![2], vec![Lane::Main, Lane::Compacted]));
    assert!(archiver.submit(TopicCommand::Compact(1, false)));
    archiver.append("a=4");
    archiver.archive_now();
    assert_eq!(archiver.offsets(), [2, 3]);
}

#[test]
fn forks_and_work_queues_exclude_compaction() {
    let mut archiver = Archiver::with_topic(&[]);
    ["source", "queue"].into_iter().for_each(|name| archiver.create(name, &[]));
    archiver.queue("queue", "job");
    archiver.flush();
    let fork = |id| {
        let source = Some(StreamSource { id, offset: 0, bytes: 0, place: 0 });
        StreamCommand::Create(NewStream { name: "fork".to_owned(), source, ..NewStream::default() })
    };
    let take = |archiver: &mut Archiver, id| {
        let terms = Terms { max: 1, attempts: 1, lease_ms: 1000, ..Terms::default() };
        assert!(archiver.submit(CursorCommand::new(id, "workers".to_owned(), CursorChange::Create(0))));
        archiver.submit(CursorCommand::new(id, "workers".to_owned(), CursorChange::Take { terms, first: 0, end: 0 }))
    };
    assert_eq!([archiver.submit(fork(1)), take(&mut archiver, 1)], [false; 2]);
    assert_eq!([archiver.submit(fork(2)), take(&mut archiver, 3)], [true; 2]);
    assert_eq!([2, 3, 4].map(|id| archiver.submit(TopicCommand::Compact(id, true))), [false; 3]);
}

#[test]
fn a_topic_reader_within_an_append_fails_while_its_node_does_not_know_the_archive() {
    let mut archiver = Archiver::at_level(PACKED_LEVEL);
    archiver.create("a", &[]);
    archiver.append("0 1 2");
    let unaware = archiver.node.replica.record_reader(archiver.node.wal.reader(), archiver.disk.clone());
    let filler = "x".repeat(4000);
    archiver.create("b", &[]);
    for _ in 0..80 {
        archiver.queue("b", &filler);
        archiver.flush();
    }
    archiver.archive_now();
    archiver.rounds();
    assert!(unaware.log().base().next_offset > 3, "the append is only in the archive");
    let read = |reader: &RecordReader| {
        let mut cursor = SetCursor::new(1);
        cursor.update(vec![Joined { stream: archiver.row("a").clone().into(), floor: 0, misses: Misses::Nothing }], 83);
        cursor
            .read(&mut Entries::new(reader, 0), 83, 4096)
            .map(|frames| frames.iter().map(|it| it.header().count).sum())
    };
    assert!(matches!(read(&archiver.reader), Ok(2_u32)));
    assert!(matches!(read(&unaware), Err(RecordReadError::Missing { .. })));
}

#[test]
fn any_damaged_byte_is_an_error_and_never_a_gap() {
    let mut archiver = Archiver::with_topic(&[]);
    ["a=1 b=1 a=2 c=1", "b=2"].into_iter().for_each(|words| archiver.append(words));
    archiver.archive_now();
    let (file, intact) = (archiver.node.replica.archive().files[0].clone(), archiver.try_read("a").expect("readable"));
    let bytes = assemble(&archiver.disk, &file, |_, _| None).expect("intact");
    assert_eq!(Vec::from_iter(frames_at(&file, bytes, &[0, 1, 2, 4]).iter().map(|(at, _)| *at)), [2, 4]);
    for at in 0..file.bytes {
        archiver.disk.rot(&file.id.name(), at, |byte| *byte ^= 1);
        archiver.reader = archiver.node.replica.record_reader(archiver.node.wal.reader(), archiver.disk.clone());
        assert!(assemble(&archiver.disk, &file, |_, _| None).is_err(), "byte {at}");
        assert!(archiver.try_read("a").map_or(true, |frames| frames == intact), "byte {at}");
        archiver.disk.rot(&file.id.name(), at, |byte| *byte ^= 1);
    }
}
