//! The indexes of a queue's unfinished records: what they find, and what they save.

use std::collections::BTreeSet;

use graven_protocol::work::Report;
use proptest::prelude::*;

use super::*;
use crate::features::work::deliveries::offsets_of;
use crate::features::work::order::Order;
use crate::features::work::queue::{Clock, Delivery, RUNS_ALONE, State, TimeSpan, WAITS_TO_RUN_ALONE, WorkQueue};
use crate::testing::Work;

/// A random command. Its holds and offsets are chosen from the queue on which it runs.
#[derive(Debug, Clone)]
struct Step {
    /// The change of the clock, which may go back.
    pause_ms: i64,
    kind: u8,
    terms: Terms,
    picks: [usize; 3],
}

fn step() -> impl Strategy<Value = Step> {
    let max = prop::sample::select(vec![1, 1, 1, 3, 100]);
    let terms =
        (max, 1..4u64, 1..4u32, 0..3u64, 0..2u8, 0..4u64).prop_map(|(max, lease, attempts, retry, worker, take)| {
            Terms { max, lease_ms: lease * 1000, attempts, retry_ms: retry * 500, worker: worker.to_string(), take }
        });
    let pause_ms = prop::sample::select(vec![0, 0, 0, 1, 250, 250, 500, 1000, -500]);
    (pause_ms, 0..24u8, terms, [0..1000usize, 0..1000, 0..1000]).prop_map(|(pause_ms, kind, terms, picks)| Step {
        pause_ms,
        kind,
        terms,
        picks,
    })
}

impl Step {
    fn command(&self, queue: &WorkQueue, now_ms: u64) -> CursorCommand {
        let [record, count, choice] = self.picks;
        let later = || queue.unfinished.iter().skip(record % queue.unfinished.len().max(1));
        let (offset, hold) = later().next().map_or((queue.next, 0), |(offset, delivery)| (*offset, delivery.hold));
        let offsets = Vec::from_iter(later().take(count % 3).map(|(offset, _)| *offset));
        let report = |report| CursorChange::Report { hold, offsets: offsets.clone(), report };

        let terms = self.terms.clone();
        let first = if choice % 20 == 0 { offset + count as u64 % 3 } else { StreamOffset::ZERO };
        let end = StreamOffset(1000);
        let change = match self.kind {
            0..=9 => CursorChange::TakeIsolating { terms, first, end },
            10 => CursorChange::Take { terms, first, end },
            11..=13 => report(Report::Ack),
            14 | 15 => report(Report::Fail("no".to_owned())),
            16 => report(Report::Release(terms.retry_ms)),
            17 => report(Report::Extend(terms.lease_ms)),
            18 => CursorChange::Retry(offsets),
            19 => CursorChange::Skip { offsets: [offsets, vec![queue.next]].concat(), error: String::new(), end },
            20 | 21 => CursorChange::Moved(if choice % 2 == 0 { hold + 2 } else { u64::MAX }),
            22 => CursorChange::EndLeases { since_ms: now_ms - terms.lease_ms, until_ms: now_ms - terms.retry_ms },
            _ if choice % 2 == 0 => CursorChange::Set(offset),
            _ => CursorChange::Advance { offset, expected: None, by_admin: true },
        };
        CursorCommand::new(1, "q".to_owned(), change)
    }
}

/// Compares each search of `queue` with a scan of all its records.
fn check_searches(queue: &WorkQueue, terms: &Terms, now_ms: u64) {
    let all = &queue.unfinished;
    let scan = |test: &dyn Fn(&Delivery) -> bool| {
        Vec::from_iter(all.iter().filter(|(_, delivery)| test(delivery)).map(|(offset, _)| *offset))
    };
    let sorted = |mut offsets: Vec<StreamOffset>| {
        offsets.sort_unstable();
        offsets
    };
    let is_held = |delivery: &Delivery| delivery.state == State::Held;

    for hold in BTreeSet::from_iter(all.values().map(|delivery| delivery.hold)) {
        assert_eq!(Vec::from_iter(all.held_by(hold)), scan(&|delivery| is_held(delivery) && delivery.hold == hold));
        assert_eq!(sorted(offsets_of(all.of_hold(hold))), scan(&|delivery| delivery.hold == hold));
    }
    let taken = all.values().find(|delivery| delivery.is_taken_by(terms));
    assert_eq!(all.hold_of_request(terms), taken.map(|delivery| delivery.hold));

    let due = scan(&|delivery| delivery.is_due(now_ms));
    assert_eq!(sorted(offsets_of(all.due(now_ms))), due);
    assert_eq!(sorted(offsets_of(all.expired(now_ms))), scan(&|delivery| is_held(delivery) && delivery.is_due(now_ms)));
    let unexpired = scan(&|delivery| is_held(delivery) && !delivery.is_due(now_ms));
    assert_eq!(sorted(offsets_of(all.unexpired(now_ms))), unexpired);
    let leased = scan(&|delivery| is_held(delivery) && delivery.until_ms > now_ms);
    assert_eq!(sorted(offsets_of(all.leased_beyond(now_ms))), leased);

    assert_eq!(sorted(offsets_of(all.waiting())), scan(&|delivery| delivery.state == State::Waiting));
    let due_waiting = scan(&|delivery| !is_held(delivery) && delivery.is_due(now_ms));
    assert_eq!(offsets_of(all.clone().due_by_offset(now_ms)), due_waiting);
    assert_eq!(sorted(offsets_of(all.failed(0..=u64::MAX))), scan(&Delivery::is_failed));

    let span = TimeSpan { since_ms: now_ms - terms.lease_ms, until_ms: now_ms - terms.retry_ms };
    assert_eq!(sorted(offsets_of(all.overlapping(span))), scan(&|delivery| delivery.overlaps(span)));
    let to_excuse = scan(&|delivery| delivery.overlaps(span) && delivery.needs_excuse());
    assert_eq!(sorted(offsets_of(all.to_excuse(span))), to_excuse);
    assert_eq!(offsets_of(all.running_alone()), scan(&|delivery| is_held(delivery) && delivery.error == RUNS_ALONE));
    assert_eq!(offsets_of(all.waiting_to_run_alone()), scan(&|delivery| delivery.error == WAITS_TO_RUN_ALONE));
}

/// The queue as a node has it that has just loaded a checkpoint.
fn reloaded(queue: &WorkQueue) -> WorkQueue {
    let bytes = wire::encode::<{ 1 << 24 }>(queue).expect("small");
    WorkQueue { decided: queue.decided, ..wire::decode::<{ 1 << 24 }, _>(&bytes).expect("valid") }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn searches_agree_with_scans_and_a_reloaded_queue_behaves_alike(
        order in prop::sample::select(vec![Order::Any, Order::Any, Order::ByOffset]),
        steps in prop::collection::vec(step(), 1..100),
    ) {
        let mut queue = WorkQueue { decided: Some(order), ..WorkQueue::default() };
        let mut now_ms = 1_000_000_u64;
        let mut counter = 0;
        for step in steps {
            now_ms = now_ms.saturating_add_signed(step.pause_ms);
            check_searches(&queue, &step.terms, now_ms);

            let command = step.command(&queue, now_ms);
            let mut fresh = Some(reloaded(&queue));
            let expected = command.run(&mut fresh, &mut Clock { now_ms, counter: &mut counter.clone() });

            let mut row = Some(queue.clone());
            let clock = &mut Clock { now_ms, counter: &mut counter };
            let (applied, lost) = command.run_noting_losses(&mut row, clock).expect("the cursor exists");
            prop_assert_eq!((Some(applied), &row), (expected, &fresh));

            let before = std::mem::replace(&mut queue, row.expect("never dropped"));
            if !lost.is_empty() || matches!(command.change, CursorChange::TakeIsolating { .. } | CursorChange::Moved(_)) {
                let is_lost = |(offset, delivery): &(&StreamOffset, &Delivery)| {
                    delivery.is_forfeited(now_ms) && queue.unfinished.get(offset).is_none_or(|now| now.hold != delivery.hold)
                };
                let scanned = before.unfinished.iter().filter(is_lost).map(|(offset, delivery)| (delivery.hold, *offset));
                prop_assert_eq!(lost, Vec::from_iter(scanned));
            }
        }
    }
}

/// The most work of one step, while a worker takes and acknowledges a task. Before, other workers
/// have taken `others` records, and have given the report `ending` for them.
fn work_of_a_task(others: u32, ending: &Report, is_topic: bool) -> u64 {
    let mut cluster = Cluster::with_partitions(1);
    cluster.append_many("orders", 5000);
    let take = |cluster: &mut Cluster, max, take| {
        let terms = Terms { max, take, ..Terms::default() };
        if is_topic {
            return topics::leased(&cluster.submit(topics::take(&terms))).expect("records").1;
        }
        cluster
            .cursor(1, "billing", CursorChange::Take { terms, first: StreamOffset::ZERO, end: StreamOffset::ZERO })
            .hold
    };
    let report = |cluster: &mut Cluster, hold, report| {
        cluster.cursor(1, "billing", CursorChange::Report { hold, offsets: Vec::new(), report });
    };

    for hold in [1, 2, 3, 4].map(|number| take(&mut cluster, others / 4, number)) {
        report(&mut cluster, hold, ending.clone());
    }
    cluster.node.most_work = Work::default();
    let hold = take(&mut cluster, 1, 5);
    report(&mut cluster, hold, Report::Ack);
    cluster.node.most_work.steps
}

#[test]
fn a_task_does_not_cost_a_step_for_each_unfinished_record() {
    for ending in [Report::Extend(60_000), Report::Release(60_000), Report::Release(0), Report::Fail(String::new())] {
        for is_topic in [false, true] {
            let [few, many] = [400, 4000].map(|others| work_of_a_task(others, &ending, is_topic));
            assert!(many < few + 400, "{ending:?}: {few} steps beside 400 records, and {many} beside 4,000");
        }
    }
}
