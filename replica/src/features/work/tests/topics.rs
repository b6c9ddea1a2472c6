//! Cursors of whole topics.

use graven_protocol::stream_retention::Keep;
use graven_protocol::work::{Report, Terms};

use super::Cluster;
use crate::features::work::queue::State;
use crate::features::work::table::CursorChange;
use crate::features::work::topic::{Offsets, TakenFrom, TopicChange, TopicCursorCommand, partitions_of};
use crate::offsets::StreamOffset;
use crate::{Answer, RequestId};

fn command(change: TopicChange) -> TopicCursorCommand {
    TopicCursorCommand { key: (1, "billing".to_owned()), partitions_max: u32::MAX, change }
}

pub(super) fn take(terms: &Terms) -> TopicCursorCommand {
    command(TopicChange::Take { terms: terms.clone(), trimmed: None })
}

/// The partition and the first offset of a take, and its hold.
pub(super) fn leased(answer: &Answer) -> Option<((u32, u64), u64)> {
    let (partition, _, applied) = answer.typed::<TakenFrom>().expect("a take's answer").leased?;
    Some(((partition, applied.taken[0].0.0), applied.hold))
}

impl Cluster {
    /// The topic `orders` with the cursor `billing`, and five records in each partition. The
    /// streams' ids count from 1.
    pub(super) fn with_partitions(count: u32) -> Cluster {
        let mut cluster = Cluster::new(Keep::Forever);
        (2..=count).for_each(|count| cluster.grow(count));
        cluster.change(TopicChange::Create(Vec::new()));
        cluster
    }

    pub(super) fn change(&mut self, change: TopicChange) -> Vec<Option<u64>> {
        let Offsets { by_partition, .. } = self.submit(command(change)).typed().expect("offsets");
        by_partition.into_iter().map(|offset| offset.map(|offset| offset.0)).collect()
    }

    fn is_refused(&mut self, command: TopicCursorCommand) -> bool {
        self.node.replica.submit(self.node.now, RequestId(1), "", command);
        self.node.settle();
        self.node.answers.pop().expect("answered").is_err()
    }

    pub(super) fn available(&self) -> Option<u64> {
        let replica = &self.node.replica;
        replica.stream_cursors().available(&partitions_of(replica.streams(), 1), "billing", self.node.now.wall_ms)
    }
}

#[test]
fn partitions_take_turns_and_a_later_one_starts_at_its_beginning() {
    let mut cluster = Cluster::with_partitions(2);
    cluster.change(TopicChange::Set(vec![StreamOffset(1), StreamOffset(4)]));
    cluster.create("between", Keep::Forever);
    cluster.grow(3);
    assert_eq!(cluster.available(), Some(10));
    let taken = (0..6).map(|_| leased(&cluster.submit(take(&Terms::default()))).expect("a record").0);
    assert_eq!(Vec::from_iter(taken), [(0, 1), (1, 4), (2, 0), (0, 2), (2, 1), (0, 3)]);
    assert_eq!(cluster.change(TopicChange::Create(vec![StreamOffset(5); 3])), [Some(1), Some(4), Some(0)]);
}

#[test]
fn a_repeated_take_finds_its_partition_even_before_it_is_committed() {
    let mut cluster = Cluster::with_partitions(3);
    for worker in ["a", "b", "a", "c", "b"] {
        let terms = Terms { worker: worker.to_owned(), take: 1, ..Terms::default() };
        cluster.node.replica.submit(cluster.node.now, RequestId(1), "", take(&terms));
    }
    // The first take is written at once, and the others share the next entry.
    cluster.node.settle();
    cluster.node.pass(100);
    cluster.node.replica.flush(cluster.node.now);
    cluster.node.settle();
    let taken = cluster.node.answers.drain(..).map(|answer| leased(&answer.expect("accepted")).expect("a record").0);
    assert_eq!(Vec::from_iter(taken), [(0, 0), (1, 0), (0, 0), (1, 1), (1, 0)]);
}

#[test]
fn a_change_reaches_all_partitions_or_none() {
    let mut cluster = Cluster::with_partitions(2);
    let set = TopicChange::Set(vec![StreamOffset(3), StreamOffset(6)]);
    assert!(cluster.is_refused(command(set)), "beyond the end of partition 1");
    assert!(cluster.is_refused(TopicCursorCommand { partitions_max: 1, ..command(TopicChange::Drop) }));
    assert_eq!(cluster.change(TopicChange::Drop), [Some(0), Some(0)]);
    assert!(cluster.is_refused(take(&Terms::default())) && cluster.available().is_none());
}

#[test]
fn a_take_claims_the_offsets_of_a_group_in_idle_partitions_too() {
    let mut cluster = Cluster::new(Keep::Forever);
    cluster.grow(2);
    cluster.commit(1, "billing", 2);
    cluster.commit(2, "billing", 5);
    assert_eq!(leased(&cluster.submit(take(&Terms::default()))).map(|it| it.0), Some((0, 2)));
    cluster.pass_days(8);
    assert!(cluster.node.replica.stream_cursors().groups().get("billing").is_none());
    assert_eq!(cluster.change(TopicChange::Join), [Some(2), Some(5)]);
}

#[test]
fn a_record_that_kills_its_worker_makes_no_dead_letter_in_another_partition() {
    const POISON: (u32, u64) = (1, 2);
    for (attempts, retry_ms) in [(1, 0), (2, 1000), (3, 200)] {
        let (mut cluster, mut held) = (Cluster::with_partitions(4), Vec::new());
        let terms = Terms { attempts, retry_ms, lease_ms: 2000, ..Terms::default() };
        // The worker holds up to three takes at once.
        for _ in 0..200 {
            cluster.node.pass(300);
            held.push(leased(&cluster.submit(take(&terms))));
            if held.iter().flatten().any(|(record, _)| *record == POISON) {
                held.clear();
            } else if held.len() == 3
                && let Some(((partition, _), hold)) = held.remove(0)
            {
                let ack = CursorChange::Report { hold, offsets: Vec::new(), report: Report::Ack };
                cluster.cursor(u64::from(partition) + 1, "billing", ack);
            }
        }
        let cluster = cluster.stop_for(0);
        let left = cluster.node.replica.stream_cursors().iter().flat_map(|((id, _), queue)| {
            queue
                .unfinished
                .iter()
                .map(|(offset, it)| ((*id as u32 - 1, offset.0), matches!(it.state, State::Failed { .. })))
        });
        assert_eq!((Vec::from_iter(left), cluster.available()), (vec![(POISON, true)], Some(0)), "{terms:?}");
    }
}

#[test]
fn the_limit_of_unfinished_records_holds_for_all_partitions_together() {
    let mut cluster = Cluster::with_partitions(2);
    for name in ["orders", "orders/1"] {
        cluster.append_many(name, 3000);
    }
    let terms = Terms { max: 1000, ..Terms::default() };
    let holds = Vec::from_iter(std::iter::from_fn(|| leased(&cluster.submit(take(&terms)))));
    assert_eq!((holds.len(), cluster.available()), (5, Some(0)));
    assert!(cluster.submit(take(&terms)).typed::<TakenFrom>().expect("a take's answer").is_full);
    cluster.cursor(
        2,
        "billing",
        CursorChange::Report { hold: holds[1].1, offsets: vec![StreamOffset(7)], report: Report::Release(0) },
    );
    let again = cluster.submit(take(&terms)).typed::<TakenFrom>().expect("a take's answer").leased;
    assert_eq!(again.map(|(partition, _, applied)| (partition, applied.taken)), Some((1, vec![(StreamOffset(7), 1)])));
}
