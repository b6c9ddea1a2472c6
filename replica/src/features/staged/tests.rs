//! Kafka's transactions on a replica with a simulated disk.

use graven_frame::{Body, Chain, Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
use graven_protocol::record_fields::RecordFields;
use graven_protocol::streams::{Producer, STREAM_BIT, StreamHead};
use graven_raft::Index;
use graven_wal::sim::SimDisk;

use super::copy::Part;
use super::entry::{Change, Changes};
use super::row::Creator;
use super::table::{IDS_BYTES_MAX, IdsEntry, TransactionalIds};
use super::*;
use crate::codec::Fields;
use crate::effect::{Answer, Now, RequestId};
use crate::features::groups::table::{GroupChange, GroupCommand};
use crate::features::streams::table::{NewStream, StreamCommand};
use crate::features::topics::commands::TopicCommand;
use crate::membership::Members;
use crate::offsets::{LogOffset, StreamOffset};
use crate::shares::Owner;
use crate::tables::table::Table;
use crate::testing::{SEGMENT_BYTES, START, TestNode};
use crate::workers::copier::Copier;

const TIMEOUT_MS: u32 = 60_000;
const REQUEST: RequestId = RequestId(1);

/// A node with the streams `s1` and `s2`, and a producer of the id `t`.
struct Shop {
    node: TestNode,
    disk: SimDisk,
    producer: ProducerEpoch,
}

fn claim() -> Claim {
    Claim { id: "t".to_owned(), by: Submitter::new("shop".into(), false), is_restricted: true }
}

fn batch(head: StreamHead, stream: u64, bytes: usize) -> Group {
    let mut builder = GroupBuilder::new();
    builder.push(&StreamHead { name: format!("s{stream}"), ..head }.encode(), &vec![7; bytes]).expect("small");
    builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | stream), ..GroupHeaderSpec::default() })
}

fn refused<T>(refusal: Refusal) -> Result<T, Rejection> {
    Err(refusal.into())
}

impl Shop {
    fn new() -> Shop {
        let disk = SimDisk::new(1);
        let mut shop = Shop { node: TestNode::start(&disk, 1, START), disk, producer: ProducerEpoch::default() };
        for name in ["s1", "s2"] {
            shop.submit(StreamCommand::Create(NewStream { name: name.to_owned(), ..NewStream::default() }))
                .expect("new");
        }
        shop.producer = shop.init(None).expect("a new id");
        shop
    }

    fn begun() -> Shop {
        let mut shop = Shop::new();
        shop.begin().expect("the current epoch");
        shop
    }

    /// Restarts the node `ms` milliseconds later.
    fn restart(self, ms: u64) -> Shop {
        let Shop { node, disk, producer } = self;
        let now = Now { wall_ms: node.now.wall_ms + ms, ..node.now };
        node.stop();
        Shop { node: TestNode::open(&disk, now), disk, producer }
    }

    fn answer(&mut self) -> Result<Answer, Rejection> {
        self.node.settle();
        // Advance the time until the leader stops waiting for more requests to batch into the
        // write.
        while self.node.answers.is_empty() {
            self.node.pass(1);
        }
        self.node.answers.pop().expect("not empty")
    }

    fn submit(&mut self, command: impl crate::Command) -> Result<(), Rejection> {
        self.node.replica.submit(self.node.now, REQUEST, "", command);
        self.answer().map(drop)
    }

    fn act(&mut self, action: Action) -> Result<Answer, Rejection> {
        self.node.replica.stage(self.node.now, REQUEST, claim(), action);
        self.answer()
    }

    fn init(&mut self, current: Option<ProducerEpoch>) -> Result<ProducerEpoch, Rejection> {
        let fresh_id = 100 + self.node.replica.view().last_index;
        Ok(self.act(Action::Init { timeout_ms: TIMEOUT_MS, current, fresh_id })?.typed()?)
    }

    fn begin(&mut self) -> Result<(), Rejection> {
        self.act(Action::Begin(self.producer)).map(drop)
    }

    fn abort(&mut self) -> Result<(), Rejection> {
        self.act(Action::Abort(self.producer)).map(drop)
    }

    /// Stages one record whose size is `bytes`.
    fn stage(&mut self, stream: u64, sequence: u32, bytes: usize) -> Result<u64, Rejection> {
        let producer = Some(Producer::of_kafka(self.producer.id, self.producer.epoch, sequence));
        let group = batch(StreamHead { producer, ..StreamHead::default() }, stream, bytes);
        self.act(Action::Stage(vec![group]))?.typed::<StagedBatches>()?.offsets.remove(0).map(|offset| offset.0)
    }

    /// Stages one record with a key of 4 KiB and an empty or null value.
    fn stage_key(&mut self, stream: u64, sequence: u32, is_null: bool) -> Result<u64, Rejection> {
        let producer = Some(Producer::of_kafka(self.producer.id, self.producer.epoch, sequence));
        let head = StreamHead { name: format!("s{stream}"), producer, ..StreamHead::default() };
        let key = [7_u8; 4096];
        let fields = RecordFields { key: Some(key.as_slice().into()), is_null, ..RecordFields::default() };

        let mut builder = GroupBuilder::new();
        builder.push(&[head.encode(), fields.encode(0)].concat(), b"").expect("small");
        let group = builder.finish(GroupHeaderSpec { fence: Some(STREAM_BIT | stream), ..GroupHeaderSpec::default() });
        self.act(Action::Stage(vec![group]))?.typed::<StagedBatches>()?.offsets.remove(0).map(|offset| offset.0)
    }

    fn offsets(&self, offset: i64) -> Action {
        let offsets = vec![(2, Committed { offset, ..Committed::default() })];
        Action::Offsets { producer: self.producer, group: "g".to_owned(), offsets }
    }

    fn append(&mut self, head: StreamHead, bytes: usize) -> Result<(), Rejection> {
        self.append_to(1, head, bytes)
    }

    fn append_to(&mut self, stream: u64, head: StreamHead, bytes: usize) -> Result<(), Rejection> {
        self.node.replica.append(REQUEST, batch(head, stream, bytes));
        self.node.replica.flush(self.node.now);
        self.answer().map(drop)
    }

    fn read(&self, copier: &mut Copier) -> Part {
        copier.read(&self.node.wal.reader(), &self.node.replica.progress_of("t")).expect("all staged entries")
    }

    fn copy(&mut self, producer: Option<ProducerEpoch>, part: Part) -> Result<(), Rejection> {
        self.node.replica.copy(self.node.now, REQUEST, producer.map(|producer| (claim(), producer)), part);
        self.answer().map(drop)
    }

    fn commit(&mut self) -> Result<(), Rejection> {
        self.copy(Some(self.producer), self.read(&mut Copier::default()))
    }

    /// Begins the commit, but copies only the records of the transaction's first log entry to their
    /// stream. After that, the transaction is certain to commit.
    fn decide(&mut self) {
        self.copy(Some(self.producer), self.read(&mut Copier::with_limits(0, 1, 2))).expect("open");
    }

    fn ends(&self) -> [u64; 2] {
        [1, 2].map(|id| self.node.replica.streams().get(id).map_or(0, |stream| stream.info.next_offset))
    }

    fn committed(&self) -> Option<i64> {
        Some(self.node.replica.stream_cursors().groups().get("g")?.offsets.get(&2)?.offset)
    }

    fn ids(&self) -> &TransactionalIds {
        self.node.replica.transactional_ids()
    }

    fn state(&self) -> Option<&'static str> {
        self.ids().list(None, 0).first().map(|listed| listed.state)
    }

    /// Appends several segments, and trims the whole log.
    fn append_and_trim(&mut self) {
        (0..60).for_each(|_| assert!(self.append_to(2, StreamHead::default(), 4096).is_ok()));
        self.node.replica.trim(self.node.now, REQUEST, LogOffset(self.node.replica.view().next_offset));
        self.answer().expect("within the log");
    }
}

#[test]
fn records_and_offsets_appear_with_the_commit_in_one_entry_and_never_after_an_abort() {
    let mut shop = Shop::begun();
    shop.append(StreamHead::default(), 1).expect("open");
    assert_eq!([shop.stage(1, 0, 9), shop.stage(2, 0, 9), shop.stage(1, 1, 9)], [Ok(1), Ok(0), Ok(2)]);
    shop.act(shop.offsets(5)).expect("open");
    assert_eq!((shop.ends(), shop.committed(), shop.ids().unstable_offsets("g").len()), ([1, 0], None, 1));
    let mut shop = shop.restart(0);
    let before = shop.node.written.len();
    assert_eq!([shop.begin(), shop.commit(), shop.commit()], [Ok(()), Ok(()), Ok(())]);
    assert_eq!((shop.ends(), shop.committed(), shop.node.written.len() - before), ([3, 1], Some(5), 1));
    assert_eq!((shop.abort(), shop.stage(1, 2, 9)), (refused(Refusal::WrongState), refused(Refusal::WrongState)));

    assert_eq!((shop.begin(), shop.stage(1, 2, 9)), (Ok(()), Ok(3)));
    shop.act(shop.offsets(6)).expect("open");
    assert_eq!([shop.abort(), shop.abort(), shop.commit()], [Ok(()), Ok(()), refused(Refusal::WrongState)]);
    assert_eq!((shop.ends(), shop.committed(), shop.ids().summary(0)), ([3, 1], Some(5), Default::default()));
    assert!(shop.node.replica.table_view().kafka_producers(&[1, 2].into()).is_empty(), "the copy has no producer");
}

#[test]
fn sequences_survive_an_abort_and_restart_with_the_epoch() {
    let mut shop = Shop::begun();
    assert_eq!([shop.stage(1, 0, 9), shop.stage(1, 0, 9)], [Ok(0), Ok(0)]);
    assert!(shop.stage(1, 2, 9).is_err(), "a gap");
    assert_eq!((shop.abort(), shop.begin()), (Ok(()), Ok(())));
    assert_eq!([shop.stage(1, 0, 9), shop.stage(1, 1, 9)], [Ok(0), Ok(0)], "a late repetition, and the next batch");
    assert_eq!((shop.commit(), shop.ends()), (Ok(()), [1, 0]));
    shop.producer = shop.init(None).expect("known");
    assert_eq!((shop.begin(), shop.stage(1, 0, 9), shop.commit(), shop.ends()), (Ok(()), Ok(1), Ok(()), [2, 0]));
}

#[test]
fn a_new_epoch_aborts_and_fences_and_its_request_can_be_repeated() {
    let mut shop = Shop::begun();
    let (first, epoch) = (shop.producer, |found: Result<ProducerEpoch, _>| found.map(|it| it.epoch));
    assert_eq!((first.epoch, shop.stage(1, 0, 9)), (0, Ok(0)));
    assert_eq!([epoch(shop.init(Some(first))), epoch(shop.init(Some(first)))], [Ok(1), Ok(1)]);
    assert_eq!((shop.state(), shop.ids().first_needed()), (Some("Empty"), None));
    for result in [shop.begin(), shop.stage(1, 1, 9).map(drop), shop.act(shop.offsets(1)).map(drop), shop.commit()] {
        assert_eq!(result, refused(Refusal::Fenced));
    }
    assert_eq!([epoch(shop.init(None)), epoch(shop.init(Some(first)))], [Ok(2), refused(Refusal::Fenced)]);
    shop.producer.id += 1;
    assert_eq!([shop.begin(), shop.commit()], [refused(Refusal::UnknownProducer), refused(Refusal::WrongState)]);
}

#[test]
fn the_last_epoch_is_followed_by_a_new_producer_id() {
    let mut shop = Shop::new();
    let last = ProducerEpoch { epoch: 32_766, ..shop.producer };
    let change = Change::Init { creator: Creator::default(), producer: last, previous: None, timeout_ms: 1 };
    let entry = IdsEntry::Changes(Index::ZERO, Changes::of("t", change, START.wall_ms));
    shop.node.replica.tables.transactional_ids.change(|ids| ids.apply(&entry));
    let next = shop.init(Some(last)).expect("current");
    assert!(next.id != last.id && next.epoch == 0);
    assert_eq!((shop.init(Some(last)), shop.act(Action::Begin(last))), (Ok(next), refused(Refusal::Fenced)));
}

#[test]
fn a_restricted_client_cannot_use_or_see_the_id_of_another() {
    let mut shop = Shop::begun();
    for (is_restricted, expected) in [(true, refused(Refusal::Foreign)), (false, Ok(()))] {
        let other = Claim { by: Submitter::new("mail".into(), false), is_restricted, ..claim() };
        let init = Action::Init { timeout_ms: 1, current: None, fresh_id: 1 };
        shop.node.replica.stage(shop.node.now, REQUEST, other, init);
        assert_eq!(shop.answer().map(drop), expected);
    }
    assert_eq!(["shop", "mail"].map(|name| shop.ids().list(Some(name), 0).len()), [1, 0]);
}

#[test]
fn a_decided_copy_survives_its_deadline_and_a_restart_and_stores_each_batch_once() {
    let mut shop = Shop::begun();
    (0..7).for_each(|sequence| assert!(shop.stage(1, sequence, sequence as usize).is_ok()));
    shop.act(shop.offsets(5)).expect("open");
    shop.decide();
    for result in [shop.abort(), shop.begin(), shop.init(None).map(drop), shop.commit()] {
        assert_eq!(result, refused(Refusal::Busy));
    }
    shop.node.pass(2 * u64::from(TIMEOUT_MS));
    let (mut shop, mut copier) = (shop.restart(0), Copier::with_limits(0, 1, 2));
    for end in 2..=7 {
        assert_eq!(
            (shop.state(), shop.committed(), shop.node.replica.copies().count()),
            (Some("PrepareCommit"), None, 1)
        );
        let (part, again) = (shop.read(&mut copier), shop.read(&mut Copier::default()));
        assert_eq!(shop.copy(None, part), Ok(()));
        assert!(shop.copy(None, again).is_err());
        let bytes = shop.node.replica.streams().get(1).map(|stream| stream.info.bytes);
        assert_eq!((shop.ends(), bytes), ([end, 0], Some(end * (end - 1) / 2)));
    }
    assert_eq!((shop.commit(), shop.committed(), shop.ids().summary(0)), (Ok(()), Some(5), Default::default()));
}

#[test]
fn a_delayed_commit_does_not_end_a_transaction_that_has_changed() {
    let mut shop = Shop::begun();
    shop.stage(1, 0, 9).expect("open");
    let delayed = shop.read(&mut Copier::default());
    assert_eq!((shop.commit(), shop.begin(), shop.stage(1, 1, 9)), (Ok(()), Ok(()), Ok(1)));
    assert_eq!((shop.copy(Some(shop.producer), delayed), shop.ends()), (refused(Refusal::Busy), [1, 0]));
}

#[test]
fn offsets_are_refused_if_a_rebalance_overtakes_them() {
    let mut shop = Shop::begun();
    let (now, offsets) = (shop.node.now, shop.offsets(5));
    // Start a write, so that the offsets and the rebalance below both have to wait. The rebalance
    // then overtakes the offsets: the leader proposes changes to groups before it serves the queue
    // of appends, in which the offsets wait.
    shop.node.replica.append(REQUEST, batch(StreamHead::default(), 1, 300 << 10));
    shop.node.replica.flush(now);
    shop.node.replica.stage(now, REQUEST, claim(), offsets);
    let members = GroupCommand::new("g".to_owned(), GroupChange::Members("consumer".to_owned(), vec![2]));
    shop.node.replica.submit(now, REQUEST, "", members);
    (0..3).for_each(|_| shop.node.pass(100));
    assert_eq!(shop.node.answers.pop(), Some(refused(Refusal::Rebalanced)));
    assert!(shop.ids().unstable_offsets("g").is_empty());
}

#[test]
fn a_reader_of_ends_waits_for_changelogs_and_for_transactions_with_offsets() {
    let mut shop = Shop::begun();
    let awaited = |shop: &Shop| [(1, false), (1, true), (2, true)].map(|it| shop.ids().awaited(&[it].into()).len());
    shop.stage(1, 0, 9).expect("open");
    assert_eq!(awaited(&shop), [0, 1, 0]);
    shop.act(shop.offsets(5)).expect("open");
    assert_eq!(awaited(&shop), [1, 1, 0]);
}

#[test]
fn a_stream_with_staged_batches_stays_open_and_a_dropped_one_is_skipped() {
    let mut shop = Shop::begun();
    assert_eq!([shop.stage(1, 0, 9), shop.stage(2, 0, 9)], [Ok(0), Ok(0)]);
    shop.act(shop.offsets(5)).expect("open");
    let close = StreamCommand::Close { id: 1, producer: None };
    assert_eq!(shop.submit(close.clone()), Err(keeps_open()));
    assert_eq!(shop.append(StreamHead { closes: true, ..StreamHead::default() }, 1), Err(keeps_open()));
    assert_eq!((shop.submit(StreamCommand::Drop(2)), shop.commit()), (Ok(()), Ok(())));
    assert_eq!((shop.ends(), shop.committed()), ([1, 0], None));
    assert_eq!((shop.submit(close), shop.begin()), (Ok(()), Ok(())));
    assert!(shop.stage(1, 1, 9).is_err() && shop.stage(2, 1, 9).is_err());
}

#[test]
fn the_log_and_the_archive_stay_before_an_unfinished_transaction() {
    let mut shop = Shop::begun();
    shop.append_and_trim();
    shop.stage(1, 0, 9).expect("open");
    let (first, offset) = (shop.node.replica.view().last_index, shop.node.replica.view().next_offset);
    shop.append_and_trim();
    let mut shop = shop.restart(0);
    shop.append_and_trim();
    assert!((2..=first).contains(&shop.node.wal.reader().first_index()));
    assert_eq!(crate::features::archive::holders::front_max(&shop.node.replica.tables), LogOffset(offset));
    assert_eq!((shop.commit(), shop.ends()), (Ok(()), [1, 180]));
    assert!(shop.node.wal.reader().first_index() > first);
}

#[test]
fn a_transaction_is_aborted_at_its_deadline_without_the_time_of_an_outage() {
    let mut shop = Shop::begun().restart(3_600_000);
    (0..59).for_each(|_| shop.node.pass(1000));
    assert_eq!(shop.state(), Some("Ongoing"));
    (0..2).for_each(|_| shop.node.pass(1000));
    assert_eq!([shop.commit(), shop.begin()], [refused(Refusal::Fenced), refused(Refusal::Fenced)]);
    assert_eq!(shop.init(Some(shop.producer)).map(|it| it.epoch), Ok(1), "the producer may go on");
    (0..6).for_each(|_| shop.node.pass(86_400_000));
    assert_eq!(shop.state(), Some("CompleteAbort"));
    shop.node.pass(86_400_000);
    assert_eq!((shop.state(), shop.commit()), (None, refused(Refusal::WrongState)));
}

#[test]
fn staged_batches_keep_space_for_their_commit() {
    let mut shop = Shop::begun();
    shop.disk.full(Some(shop.disk.used_bytes() + (1500 << 10)));
    shop.node.measure();
    assert_eq!([shop.stage(1, 0, 300 << 10), shop.stage(1, 1, 300 << 10)], [Ok(0), Err(Rejection::DiskFull)]);
    let appended = [(); 2].map(|()| shop.append(StreamHead::default(), 300 << 10));
    assert_eq!((appended, shop.commit(), shop.ends()), ([Ok(()), Err(Rejection::DiskFull)], Ok(()), [2, 0]));
}

#[test]
fn a_tight_cluster_stages_and_commits_tombstones_and_no_other_records() {
    let mut shop = Shop::new();
    shop.submit(TopicCommand::Compact(1, true)).expect("a plain stream");
    shop.disk.full(Some(2 << 20));
    shop.node.measure();
    while shop.append_to(2, StreamHead::default(), 4096).is_ok() {
        shop.node.measure();
    }

    shop.begin().expect("the current epoch");
    let staged = (0..).take_while(|sequence| shop.stage_key(1, *sequence, false).is_ok()).count() as u32;
    assert_eq!(shop.stage_key(2, 0, true), Err(Rejection::DiskFull), "the stream is not compacted");
    assert_eq!(shop.stage_key(1, staged, true), Ok(u64::from(staged)));
    assert_eq!((shop.commit(), shop.ends()[0]), (Ok(()), u64::from(staged) + 1));
}

#[test]
fn a_full_disk_takes_aborts_and_no_batches() {
    for is_asked in [true, false] {
        let mut shop = Shop::begun();
        shop.disk.full(Some(shop.disk.used_bytes() + SEGMENT_BYTES));
        let staged = (0..).take_while(|sequence| shop.stage(1, *sequence, 4096).is_ok()).count();
        assert!(staged > 0 && shop.node.wal.has_reserve());
        while shop.append(StreamHead::default(), 4096).is_ok() {}
        assert_eq!(shop.commit(), Err(Rejection::DiskFull));
        if is_asked {
            assert_eq!(shop.abort(), Ok(()));
        } else {
            shop = shop.restart(3_600_000);
            (0..50).for_each(|_| shop.node.pass(1000));
            assert_eq!(shop.state(), Some("Ongoing"));
            (0..12).for_each(|_| shop.node.pass(1000));
        }
        assert_eq!((shop.state(), shop.ids().first_needed()), (Some("CompleteAbort"), None));
    }
}

#[test]
fn a_restore_aborts_undecided_transactions_and_fences_every_epoch() {
    let body = Body::from_chunks(vec![Members::default().encode_voiding_sessions().expect("small").into()]);
    let spec = HeaderSpec { kind: Kind::Membership, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 0 };
    let frame = Frame::seal(spec, Chain::START, body.clone(), body.crc());
    assert!(TransactionalIds::concerns(&frame));
    let void = TransactionalIds::command(&frame).expect("valid");
    for is_decided in [false, true] {
        let mut shop = Shop::begun();
        assert_eq!([shop.stage(1, 0, 9), shop.stage(1, 1, 9)], [Ok(0), Ok(1)]);
        let last = shop.node.replica.view().last_index;
        if is_decided {
            shop.decide();
        }
        assert_eq!([last - 1, last].map(|base| shop.ids().copies_from(Index(base))), [false, is_decided]);
        shop.node.replica.tables.transactional_ids.change(|ids| ids.apply(&void));
        assert_eq!(shop.copy(None, shop.read(&mut Copier::default())).is_ok(), is_decided);
        assert_eq!((shop.ends(), shop.ids().first_needed()), ([2 * u64::from(is_decided), 0], None));
        for epoch in [0, 1, 2, 32_767] {
            assert_eq!(shop.act(Action::Begin(ProducerEpoch { epoch, ..shop.producer })), refused(Refusal::Fenced));
        }
        assert!(shop.init(None).is_ok_and(|next| next.id != shop.producer.id));
    }
}

#[test]
fn a_full_table_evicts_the_oldest_idle_ids_of_the_client_with_the_most() {
    let mut ids = TransactionalIds::default();
    let mut change =
        |id: &str, change, time_ms| ids.apply(&IdsEntry::Changes(Index(1), Changes::of(id, change, time_ms)));
    let init = |name| {
        let creator = Creator { owner: Owner::of(name), restricted: None };
        Change::Init { creator, producer: ProducerEpoch::default(), previous: None, timeout_ms: 1 }
    };
    let name = |nth: u64| format!("{nth:0ID_BYTES_MAX$}");
    change("idle", init("shop"), 0);
    change("open", init("flink"), 0);
    change("open", Change::Begin, 0);
    let last = (IDS_BYTES_MAX / ID_BYTES_MAX) as u64;
    (1..=last).for_each(|nth| change(&name(nth), init("flink"), nth));
    let encoded = ids.encode().expect("not empty");
    assert!(encoded.len() <= IDS_BYTES_MAX);
    let ids = TransactionalIds::decode(&mut Fields::new(&encoded)).expect("valid");
    assert_eq!(["idle", "open", &name(1), &name(last)].map(|id| ids.get(id).is_some()), [true, true, false, true]);
}

/// Any change of these bytes needs a new feature level.
#[test]
fn entries_and_the_checkpoint_section_have_the_documented_bytes() {
    let producer = ProducerEpoch { id: 9, epoch: 2 };
    let init = Change::Init { creator: Creator::default(), producer, previous: None, timeout_ms: 50 };
    let changes = Changes { time_ms: 3, changes: vec![("t".to_owned(), init), ("t".to_owned(), Change::Begin)] };
    assert_eq!(changes.encode(), [11, 0, 0, 0, 3, 2, 1, b't', 0, 0, 0, 9, 2, 0, 50, 1, b't', 1]);
    let group = batch(StreamHead { producer: Some(Producer::of_kafka(9, 2, 0)), ..StreamHead::default() }, 1, 1);
    let batches = vec![(StreamOffset(6), group.clone())];
    let (body, crc) = entry::Staged { id: "t".to_owned(), previous: Index::ZERO, batches }.encode();
    let head = [&[1, 0, 0, 0][..], &[0; 8], &[1, 0, 0, 0], &[1, 0, 0, 0], b"t", &6u64.to_le_bytes()].concat();
    assert_eq!((body.concat(), crc), ([&head[..], &group.body().concat()].concat().into(), body.crc()));
    (0..body.len()).for_each(|end| assert!(entry::Staged::decode(&body.share(0..end)).is_none(), "cut at {end}"));

    let (mut ids, bytes) = (TransactionalIds::default(), body.len() as u8);
    let spec = HeaderSpec { kind: Kind::Staged, term: 1, index: 5, base_offset: 8, count: 0, timestamp_ms: 0 };
    ids.apply(&IdsEntry::Changes(Index(4), changes));
    ids.apply(&TransactionalIds::command(&Frame::seal(spec, Chain::START, body, crc)).expect("valid"));
    let (row, open) = ([0, 1, 1, b't', 0, 0, 9, 2, 0, 50, 6], [1, 4, 1, 5, 8, 5, 0, bytes, 1, 1, 1, 0]);
    assert_eq!(ids.encode(), Some([&row[..], &open, &[1, 1, 2, 0, 1, 0, 1, 6]].concat()));
}
