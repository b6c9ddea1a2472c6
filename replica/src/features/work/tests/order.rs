//! Ordered queues.

use graven_protocol::stream_retention::Keep;
use graven_protocol::work::{Report, Terms};

use super::Cluster;
use super::topics::{leased, take};
use crate::codec::Fields;
use crate::features::streams::table::StreamCommand;
use crate::features::transactions::{Step, Transaction};
use crate::features::work::order::{Order, OrderedTake};
use crate::features::work::queue::{TRIMMED, WorkQueue};
use crate::features::work::table::{Applied, CursorChange, CursorCommand, StreamCursors};
use crate::features::work::topic::TopicChange;
use crate::offsets::StreamOffset;
use crate::tables::table::Table as _;
use crate::{Command, Rejection, RequestId};

fn terms(max: u32) -> Terms {
    Terms { max, attempts: 2, lease_ms: 2000, ..Terms::default() }
}

fn from_stream(id: u64, max: u32) -> CursorCommand {
    let take = CursorChange::Take { terms: terms(max), first: StreamOffset::ZERO, end: StreamOffset::ZERO };
    CursorCommand::new(id, "billing".to_owned(), take)
}

fn from_topic(max: u32) -> OrderedTake {
    OrderedTake::Topic(take(&terms(max)))
}

fn fail() -> Report {
    Report::Fail("bad".to_owned())
}

impl Cluster {
    /// The hold and the offsets of an ordered take from partition 0.
    fn next(&mut self, max: u32) -> (u64, Vec<u64>) {
        let queue = self.node.replica.stream_cursors().get(&(1, "billing".to_owned())).expect("a cursor");
        let is_announced = queue.has_work(StreamOffset(5), self.node.now.wall_ms);
        let Applied { hold, taken, .. } = self.submit(OrderedTake::Stream(from_stream(1, max))).typed().expect("taken");
        assert!(is_announced || taken.is_empty(), "a waiting worker would have missed {taken:?}");
        (hold, taken.into_iter().map(|(offset, _)| offset.0).collect())
    }

    /// Reports on records of partition 0, and returns the refused ones.
    fn report(&mut self, hold: u64, offsets: &[u64], report: Report) -> Vec<u64> {
        let offsets = offsets.iter().copied().map(StreamOffset).collect();
        self.cursor(1, "billing", CursorChange::Report { hold, offsets, report }).finished.foreign
    }

    /// The detail `ordered` of a take's conflict; `None` if the take is accepted.
    fn conflict(&mut self, take: impl Command) -> Option<u64> {
        self.node.replica.submit(self.node.now, RequestId(1), "", take);
        self.node.settle();
        match self.node.answers.pop().expect("answered").err()? {
            Rejection::Failed(failure) => Some(failure.number("ordered").expect("a conflict of orders")),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_failed_batch_comes_back_singly_and_its_late_worker_finishes_nothing() {
    let mut cluster = Cluster::with_partitions(1);
    let (late, offsets) = cluster.next(3);
    assert_eq!((offsets, cluster.next(3).1), (vec![0, 1, 2], vec![]));
    cluster.node.pass(3000);
    let (hold, offsets) = cluster.next(3);
    assert_eq!((offsets, cluster.next(3).1), (vec![0], vec![]));
    cluster.report(hold, &[], fail());
    assert_eq!((cluster.available(), cluster.next(3).1), (Some(0), vec![]), "records 1 and 2 are due");
    cluster.node.pass(1000);
    for expected in [&[0][..], &[1], &[2], &[3, 4]] {
        let (hold, offsets) = cluster.next(3);
        assert_eq!(offsets, expected);
        cluster.report(hold, &[], Report::Ack);
        assert_eq!(cluster.report(late, &[2], Report::Ack), [2]);
    }
}

#[test]
fn the_records_of_a_batch_are_finished_in_order() {
    let mut cluster = Cluster::with_partitions(1);
    let (hold, _) = cluster.next(4);
    assert_eq!(cluster.report(hold, &[2, 0], Report::Ack), [2]);
    let ack = Step::Ack { cursor: (1, "billing".to_owned()), hold, offsets: vec![StreamOffset(2)] };
    cluster.node.replica.transact(1, RequestId(1), "".into(), Transaction::new(vec![(1, ack)], None));
    cluster.node.replica.flush(cluster.node.now);
    cluster.node.settle();
    cluster.node.pass(10);
    assert!(cluster.node.answers.pop().expect("answered").is_err());

    cluster.report(hold, &[1], fail());
    assert_eq!(cluster.report(hold, &[2, 3], Report::Ack), [2, 3]);
    cluster.node.pass(1000);
    let (hold, offsets) = cluster.next(4);
    assert_eq!(offsets, [1], "the rest of the batch was released before its lease ended");
    cluster.report(hold, &[], Report::Ack);
    assert_eq!(cluster.next(4).1, [2, 3, 4]);
}

#[test]
fn a_running_lease_of_a_later_record_delays_an_earlier_one() {
    let mut cluster = Cluster::with_partitions(1);
    let (hold, _) = cluster.next(2);
    cluster.report(hold, &[1], Report::Extend(9000));
    cluster.node.pass(3000);
    assert!(cluster.next(2).1.is_empty());
}

#[test]
fn a_failing_record_holds_up_only_its_partition_until_it_is_a_dead_letter() {
    let mut cluster = Cluster::with_partitions(2);
    let mut given = Vec::new();
    for _ in 0..10 {
        cluster.node.pass(1000);
        let Some((record, hold)) = leased(&cluster.submit(from_topic(1))) else { continue };
        given.push(record);
        let report = if record == (0, 0) { fail() } else { Report::Ack };
        cluster.cursor(u64::from(record.0) + 1, "billing", CursorChange::Report { hold, offsets: vec![], report });
    }
    assert_eq!(given, [(0, 0), (1, 0), (0, 0), (1, 1), (1, 2), (1, 3), (1, 4)]);
    cluster.node.written.clear();
    assert_eq!((leased(&cluster.submit(from_topic(1))), cluster.available()), (None, Some(0)));
    assert!(cluster.node.written.is_empty(), "idle workers cause no entries");
    cluster.cursor(1, "billing", CursorChange::Moved(u64::MAX));
    assert_eq!((cluster.available(), cluster.next(1).1), (Some(1), vec![1]));
}

#[test]
fn the_text_of_a_workers_error_does_not_change_what_is_delivered() {
    let deliveries = |error: &str| {
        let mut cluster = Cluster::with_partitions(1);
        let mut given = Vec::new();
        for _ in 0..4 {
            let (hold, offsets) = cluster.next(1);
            if offsets == [0] {
                cluster.report(hold, &[], Report::Fail(error.to_owned()));
            }
            given.push(offsets);
            cluster.node.pass(1000);
        }
        given
    };

    for error in ["bad", TRIMMED, "the lease ended; the next attempt runs alone"] {
        assert_eq!(deliveries(error), [vec![0], vec![0], vec![], vec![]], "{error}");
    }
}

#[test]
fn trimmed_records_hold_up_nothing_and_a_set_cursor_stays_ordered() {
    let mut cluster = Cluster::with_partitions(1);
    cluster.submit(StreamCommand::Trim { id: 1, before: StreamOffset(2), last_ms: None });
    let (void, offsets) = cluster.next(1);
    assert_eq!(offsets, [2]);
    cluster.change(TopicChange::Set(vec![StreamOffset(2)]));
    assert_eq!((cluster.next(1).1, cluster.next(1).1), (vec![2], vec![]));
    assert_eq!(cluster.report(void, &[2], Report::Ack), [2]);
}

#[test]
fn large_batches_that_wait_do_not_hold_up_other_partitions() {
    let mut cluster = Cluster::with_partitions(6);
    for name in ["orders", "orders/1", "orders/2", "orders/3", "orders/4"] {
        cluster.append_many(name, 1000);
    }
    let taken = Vec::from_iter(std::iter::from_fn(|| leased(&cluster.submit(from_topic(1000)))));
    let last = cluster.node.replica.stream_cursors().get(&(6, "billing".to_owned())).expect("a cursor");
    assert_eq!((taken.len(), last.unfinished.len()), (6, 1));
}

#[test]
fn the_first_take_decides_for_all_partitions_even_if_it_gets_nothing() {
    let mut cluster = Cluster::with_partitions(2);
    cluster.change(TopicChange::Set(vec![StreamOffset(5); 2]));
    assert_eq!(cluster.conflict(from_stream(2, 1)), None);
    assert_eq!(cluster.conflict(from_topic(1)), Some(0));
    assert_eq!(cluster.conflict(OrderedTake::Stream(from_stream(1, 1))), Some(0));

    cluster.change(TopicChange::Drop);
    cluster.change(TopicChange::Create(vec![StreamOffset(5); 2]));
    assert_eq!(cluster.conflict(from_topic(1)), None);
    let mut cluster = cluster.stop_for(0);
    cluster.grow(3);
    cluster.change(TopicChange::Join);
    assert_eq!(cluster.conflict(from_stream(3, 1)), Some(1));
    assert_eq!(cluster.conflict(take(&terms(1))), Some(1));
    let taken = [(); 2].map(|()| leased(&cluster.submit(from_topic(1))).map(|(record, _)| record));
    assert_eq!(taken, [Some((2, 0)), None]);
}

#[test]
fn takes_of_both_kinds_in_one_entry_conflict() {
    let mut cluster = Cluster::with_partitions(2);
    // The first command is written at once, and the takes share the next entry.
    let (replica, now) = (&mut cluster.node.replica, cluster.node.now);
    let create = CursorCommand::new(1, "other".to_owned(), CursorChange::Create(StreamOffset(0)));
    replica.submit(now, RequestId(1), "", create);
    replica.submit(now, RequestId(2), "", from_topic(1));
    replica.submit(now, RequestId(3), "", take(&terms(1)));
    cluster.node.settle();
    cluster.node.pass(100);
    cluster.node.replica.flush(cluster.node.now);
    cluster.node.settle();
    let answers = &cluster.node.answers;
    assert_eq!((answers.len(), answers.iter().filter(|answer| answer.is_err()).count()), (3, 1));
}

#[test]
fn a_checkpoint_keeps_the_order_beside_a_group_of_the_same_name() {
    let mut cluster = Cluster::new(Keep::Forever);
    cluster.commit(1, "audit", 1);
    cluster.commit(1, "billing", 2);
    assert_eq!(cluster.next(1).1, [2]);
    let table = cluster.node.replica.stream_cursors();
    let bytes = table.encode().expect("a section");
    let decoded = StreamCursors::decode(&mut Fields::new(&bytes)).expect("valid");
    assert!(decoded.iter().eq(table.iter()) && decoded.groups().get("audit").is_some());
    assert_eq!(Vec::from_iter(decoded.iter().map(|(_, queue)| queue.is_ordered())), [false, true]);
}

#[test]
fn a_stored_queue_with_workers_and_without_an_order_is_unordered() {
    let mut queue = WorkQueue::default();
    assert_eq!(queue.order(), None);

    queue.has_workers = true;
    assert_eq!(queue.order(), Some(Order::Any));
}
