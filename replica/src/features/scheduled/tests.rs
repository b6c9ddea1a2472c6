//! Scheduled records on a replica with a simulated disk.

use crate::features::streams::schedule::hidden_name;
use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_protocol::ErrorCode;
use graven_protocol::partitioner::partition_for_key;
use graven_protocol::record_fields::RecordFields;
use graven_protocol::scheduled::{Due, Placement, SCHEDULED_MAX};
use graven_protocol::streams::{STREAM_BIT, StreamAttributes, StreamHead, StreamStart};
use graven_protocol::topics::{ChangeTopic, Settings};
use graven_protocol::transactions::PackedRecords;
use graven_wal::sim::SimDisk;

use super::leader::{CreateHidden, Scheduling};
use crate::config::Retention;
use crate::features::retention::marks::RetentionMarks;
use crate::features::scheduled::deliveries::{DeliveryInput, Move};
use crate::features::streams::table::{NewStream, Stream, StreamCommand};
use crate::features::topics::commands::TopicCommand;
use crate::features::transactions::{Step, Transaction};
use crate::offsets::{LogOffset, StreamOffset};
use crate::shares::Submitter;
use crate::testing::{START, TestNode};
use crate::workers::archive::reader::RecordReader;
use crate::workers::mover::Mover;
use crate::workers::streams::reader::{StreamCursor, StreamStep};
use crate::{Answer, Command, Rejection, RequestId};

/// The id of the stream `jobs`.
const JOBS: u64 = 1;
const DAY_MS: u64 = 86_400_000;

struct Office {
    node: TestNode,
    mover: Mover,
}

impl Office {
    fn start(disk: &SimDisk, attributes: StreamAttributes) -> Office {
        let mut office = Office { node: TestNode::start(disk, 1, START), mover: Mover::with_limit(2000) };
        let new = NewStream { name: "jobs".to_owned(), attributes, ..NewStream::default() };
        office.submit(TopicCommand::Create(new, 1, Settings::new())).expect("created");
        office
    }

    fn new() -> Office {
        Office::start(&SimDisk::new(1), StreamAttributes::default())
    }

    fn answer(&mut self) -> Result<Answer, Rejection> {
        self.node.replica.flush(self.node.now);
        self.node.settle();
        self.node.pass(1);
        self.node.answers.pop().expect("answered")
    }

    fn submit(&mut self, command: impl Command) -> Result<Answer, Rejection> {
        self.node.replica.submit(self.node.now, RequestId(1), "", command);
        self.answer()
    }

    fn request(&mut self, by: &Submitter, step: Scheduling) -> Result<(), Rejection> {
        let transaction = Transaction::new(vec![(1, Step::Schedule(step.clone()))], None);
        self.node.replica.transact(1, RequestId(1), by.clone(), transaction);
        let Err(rejection) = self.answer() else { return Ok(()) };
        self.submit(CreateHidden::asked_by(&rejection).ok_or(rejection)?)?;
        self.request(by, step)
    }

    fn schedule(&mut self, due: Due, payloads: &[&str]) {
        self.request(&"".into(), step(due, payloads)).expect("scheduled");
    }

    fn survey(&mut self) -> DeliveryInput {
        self.node.replica.survey_schedules(self.node.now, RequestId(1));
        self.answer().expect("surveyed").typed().expect("a survey")
    }

    fn plan(&mut self, times: usize) -> Vec<Move> {
        let survey = self.survey();
        let reader = self.reader();
        let plans = (0..times).map(|_| self.mover.plan(&reader, &survey));
        plans.inspect(|plan| assert!(plan.error.is_none(), "{plan:?}")).flat_map(|plan| plan.moves).collect()
    }

    fn apply(&mut self, step: Move) -> bool {
        self.node.replica.move_scheduled(self.node.now, RequestId(1), step);
        self.answer().is_ok()
    }

    /// Lets `ms` pass, and then delivers the scheduled records that are due, in 8 passes.
    fn run(&mut self, ms: u64) {
        self.node.pass(ms);
        for _ in 0..8 {
            self.plan(1).into_iter().for_each(|step| assert!(self.apply(step)));
        }
    }

    fn reader(&self) -> RecordReader {
        RecordReader::without_archive(self.node.wal.reader())
    }

    fn records(&self, name: &str) -> Vec<String> {
        let (stream, reader) = (self.node.replica.streams().named(name).expect("a stream"), self.reader());
        let first = LogOffset(self.node.replica.view().first_offset);
        let (mut cursor, _) = StreamCursor::open(&reader, stream, first, StreamStart::Beginning).expect("readable");
        let Ok(StreamStep::Frames(frames)) = cursor.read(&reader, stream, first, usize::MAX) else { panic!("unread") };
        let records = frames.iter().flat_map(|frame| frame.records()).flatten();
        records.map(|(_, record)| String::from_utf8_lossy(&record.payload()).into_owned()).collect()
    }

    fn waiting(&self) -> (u64, Option<u64>) {
        let jobs = self.node.replica.streams().get(JOBS).cloned();
        let scheduled = self.node.replica.scheduled_for(jobs.as_slice());
        (scheduled.records, scheduled.next_due_ms)
    }

    fn hidden(&self) -> &Stream {
        self.node.replica.streams().hidden_of(JOBS).expect("a hidden stream")
    }
}

fn step(due: Due, payloads: &[&str]) -> Scheduling {
    let mut records = PackedRecords::default();
    payloads.iter().for_each(|payload| records.push(&[], payload.as_bytes()));
    Scheduling { target: JOBS, placement: Placement::Stream, due, records, count: payloads.len() as u64 }
}

fn code<T: std::fmt::Debug>(answer: Result<T, Rejection>) -> ErrorCode {
    match answer {
        Err(Rejection::Line(_, cause)) => code::<T>(Err(*cause)),
        Err(Rejection::Failed(failure)) => failure.code,
        Err(Rejection::TableFull { .. }) => ErrorCode::Conflict,
        other => panic!("{other:?}"),
    }
}

#[test]
fn records_are_appended_in_the_order_of_their_times_also_after_a_checkpoint_and_a_restart() {
    let disk = SimDisk::new(1);
    let mut office = Office::start(&disk, StreamAttributes::default());
    let (base_ms, large) = (office.node.now.wall_ms, "x".repeat(150_000));
    office.schedule(Due::AtMs(base_ms + 20_000), &["c", &large]);
    office.schedule(Due::AtMs(base_ms + 10_000), &["a", "b"]);
    office.schedule(Due::AtMs(base_ms + 20_000), &["d"]);
    office.run(9_000);
    assert_eq!((office.records("jobs").len(), office.waiting()), (0, (5, Some(base_ms + 10_000))));
    office.run(1_000);
    assert_eq!((office.records("jobs"), office.waiting().0), (vec!["a".to_owned(), "b".to_owned()], 3));
    assert!((0..40).all(|_| office.node.append()) && !office.node.checkpoints().is_empty());

    let now = office.node.now;
    office.node.stop();
    let mut office = Office { node: TestNode::open(&disk, now), mover: Mover::default() };
    office.run(0);
    assert_eq!(office.waiting(), (3, Some(base_ms + 20_000)));
    office.run(10_000);
    assert_eq!(office.records("jobs"), ["a", "b", "c", &large, "d"]);
    assert_eq!((office.waiting(), office.node.replica.streams().first_kept()), ((0, None), None));
}

#[test]
fn a_survey_has_work_from_the_earliest_due_time_on() {
    let mut office = Office::new();
    assert!(!office.survey().has_work_by(u64::MAX));

    let due_ms = office.node.now.wall_ms + DAY_MS;
    office.schedule(Due::AtMs(due_ms + DAY_MS), &["later"]);
    office.schedule(Due::AtMs(due_ms), &["earlier"]);

    let survey = office.survey();
    assert!(!survey.has_work_by(due_ms - 1));
    assert!(survey.has_work_by(due_ms));
}

#[test]
fn a_record_that_is_admitted_during_a_move_is_not_lost_although_the_clock_went_back() {
    let mut office = Office::new();
    office.schedule(Due::InMs(5_000), &["first"]);
    office.schedule(Due::InMs(DAY_MS), &["distant"]);
    office.node.pass(6_000);
    let moves = office.plan(2);
    office.node.now.wall_ms -= 5_000;
    office.schedule(Due::AtMs(0), &["overdue"]);
    assert_eq!(Vec::from_iter(moves.into_iter().map(|step| office.apply(step))), [true, false], "a move counts once");
    office.run(6_000);
    assert_eq!((office.records("jobs").join(" ").as_str(), office.waiting().0), ("first overdue", 1));

    office.schedule(Due::InMs(0), &["last"]);
    let (outdated, latest) = (office.plan(1).remove(0), office.plan(1).remove(0));
    assert_eq!([office.apply(outdated), office.apply(latest)], [false, true]);
}

#[test]
fn distant_records_are_copied_so_that_they_keep_no_moved_ones_and_stay_in_order() {
    let mut office = Office::new();
    let (due, names) = (Due::AtMs(office.node.now.wall_ms + DAY_MS), Vec::from_iter((0..12).map(|it| it.to_string())));
    names.iter().for_each(|name| office.schedule(due, &[name]));
    office.node.replica.trim(office.node.now, RequestId(1), LogOffset(1));
    assert_eq!(code(office.answer()), ErrorCode::Conflict);
    office.schedule(Due::InMs(0), &[&"x".repeat(20_000)]);
    office.run(0);
    let hidden = office.hidden();
    assert!(hidden.kept_bytes() < 1000 && hidden.first_offset() >= StreamOffset(13), "{hidden:?}");
    office.node.replica.trim(office.node.now, RequestId(1), LogOffset(14));
    office.answer().expect("the copies are after this offset");
    office.run(DAY_MS);
    assert_eq!(office.records("jobs"), names);
}

#[test]
fn a_distant_record_does_not_hold_back_the_retention_of_the_log() {
    let mut office = Office::new();
    let retention = Retention { bytes: Some(64 << 10), ..Retention::default() };
    office.node.replica.features.retention =
        RetentionMarks::new(retention, &[], office.node.replica.ctx.log.readable());
    office.schedule(Due::InMs(DAY_MS), &["distant"]);
    assert!((0..40).all(|_| office.node.append()));
    assert_eq!(office.node.replica.view().first_offset, 0);
    office.run(0);
    office.run(2_000);
    office.node.survey_size(&office.reader());
    assert!(office.node.replica.view().first_offset > 10);
    assert_eq!(office.hidden().first_offset(), StreamOffset(1), "one copy");
    office.run(DAY_MS);
    assert_eq!(office.records("jobs"), ["distant"]);
}

#[test]
fn a_key_goes_to_the_partition_that_it_has_when_it_is_due() {
    let (mut office, mut records) = (Office::new(), PackedRecords::default());
    let keys = ["a", "21", "abc", "foobar"];
    for key in keys {
        records
            .push(&RecordFields { key: Some(key.as_bytes().into()), ..Default::default() }.encode(1), key.as_bytes());
    }
    let by_key = Scheduling { placement: Placement::ByKey, records, ..step(Due::InMs(1000), &keys) };
    office.request(&"".into(), by_key).expect("scheduled");
    office
        .submit(TopicCommand::Change(ChangeTopic { id: JOBS, partitions: Some(3), ..Default::default() }))
        .expect("grown");
    office.run(1000);
    for (partition, name) in (0..).zip(["jobs", "jobs/1", "jobs/2"]) {
        let expected = keys.into_iter().filter(|key| partition_for_key(key.as_bytes(), 3) == partition);
        assert_eq!(office.records(name), Vec::from_iter(expected));
    }
}

#[test]
fn a_target_stays_open_and_alive_and_its_hidden_stream_is_dropped_only_with_it() {
    let attributes = StreamAttributes { ttl_seconds: Some(5), expires_ms: Some(2 * DAY_MS), ..Default::default() };
    let mut office = Office::start(&SimDisk::new(1), attributes);
    assert_eq!(code(office.request(&"".into(), step(Due::InMs(2 * DAY_MS), &["late"]))), ErrorCode::Conflict);
    office.schedule(Due::InMs(DAY_MS), &["kept"]);
    (0..4).for_each(|_| office.run(4_000));
    assert_eq!(office.waiting().0, 1, "the stream has not expired");
    assert_eq!(code(office.submit(StreamCommand::Close { id: JOBS, producer: None })), ErrorCode::Conflict);

    let (id, name, streams) = (office.hidden().info.id, hidden_name(JOBS), office.node.replica.streams());
    assert_eq!((streams.get(id), streams.named(&name), streams.list("", "").count()), (None, None, 1));
    assert_eq!(office.submit(StreamCommand::Drop(id)), Err(Rejection::StreamGone));
    let mut append = |id, head: StreamHead| {
        let mut builder = GroupBuilder::new();
        builder.push(&head.encode(), b"x").expect("small");
        let spec = GroupHeaderSpec { fence: Some(STREAM_BIT | id), ..GroupHeaderSpec::default() };
        office.node.replica.append(RequestId(1), builder.finish(spec));
        office.answer()
    };
    assert_eq!(append(id, StreamHead { name, ..StreamHead::default() }), Err(Rejection::StreamGone));
    let closing = StreamHead { name: "jobs".to_owned(), closes: true, ..StreamHead::default() };
    assert_eq!(code(append(JOBS, closing)), ErrorCode::Conflict);

    office.submit(StreamCommand::Drop(JOBS)).expect("dropped");
    let streams = office.node.replica.streams();
    assert_eq!((streams.latest_len(), streams.summary.schedules.records, streams.first_kept()), (0, 0, None));
}

#[test]
fn records_beyond_the_limit_or_a_share_are_refused() {
    let mut office = Office::new();
    let (app, admin) = (Submitter::new("app".into(), false), "admin".into());
    let many = |count: usize| Scheduling { count: count as u64, ..step(Due::InMs(DAY_MS), &["x"]) };
    office.request(&app, many(SCHEDULED_MAX / 4 * 3)).expect("within the share");
    assert_eq!(code(office.request(&app, many(1))), ErrorCode::Conflict);
    office.request(&admin, many(SCHEDULED_MAX / 4)).expect("within the limit");
    assert_eq!(code(office.request(&admin, many(1))), ErrorCode::Conflict);
    assert_eq!(code(office.request(&admin, step(Due::InMs(u64::MAX), &["x"]))), ErrorCode::Usage);
}
