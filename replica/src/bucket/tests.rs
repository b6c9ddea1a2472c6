//! The keeper of a single node, with a bucket in memory.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use graven_wal::sim::SimDisk;

use super::restore::verify;
use super::*;
use crate::archive::table::FileId;
use crate::effect::RequestId;
use crate::testing::{START, TestNode};

const SETTINGS: Settings = Settings { every_ms: 10, keep_ms: 300, base_ms: 200, sweep_ms: 50, grace_ms: 1000 };
const CLUSTER: u128 = 7;

#[derive(Default)]
struct Memory {
    objects: RefCell<BTreeMap<String, Bytes>>,
    damages_writes: Cell<bool>,
}

fn ready<'a, T: 'a>(result: Result<T, BucketError>) -> Pending<'a, T> {
    Box::pin(std::future::ready(result))
}

impl Store for Memory {
    fn put(&self, key: String, bytes: Bytes) -> Pending<'_, ()> {
        let bytes = if self.damages_writes.get() { vec![0; bytes.len()].into() } else { bytes };
        self.objects.borrow_mut().insert(key, bytes);
        ready(Ok(()))
    }

    fn get(&self, key: String) -> Pending<'_, Bytes> {
        ready(self.objects.borrow().get(&key).cloned().ok_or(BucketError::Missing(key)))
    }

    fn list(&self, _: String) -> Pending<'_, Vec<(String, u64)>> {
        ready(Ok(self.objects.borrow().iter().map(|(key, bytes)| (key.clone(), bytes.len() as u64)).collect()))
    }

    fn delete(&self, key: String) -> Pending<'_, ()> {
        self.objects.borrow_mut().remove(&key);
        ready(Ok(()))
    }

    fn copy(&self, from: String, to: String) -> Pending<'_, ()> {
        Box::pin(async move { self.put(to, self.get(from).await?).await })
    }
}

impl Memory {
    fn keys(&self) -> Vec<String> {
        self.objects.borrow().keys().cloned().collect()
    }

    fn losses(&self) -> Vec<BucketError> {
        at_once(verify(self, CLUSTER)).expect("reachable").losses
    }
}

fn at_once<T>(work: impl Future<Output = T>) -> T {
    let Poll::Ready(result) = Box::pin(work).as_mut().poll(&mut Context::from_waker(Waker::noop())) else { panic!() };
    result
}

struct Leader {
    node: TestNode,
    keeper: BucketKeeper<SimDisk>,
    lane: FilesLane,
}

impl Leader {
    fn new() -> Leader {
        let disk = SimDisk::new(1);
        let node = TestNode::start(&disk, 1, START);
        Leader { keeper: BucketKeeper::new(disk, node.wal.reader(), SETTINGS), node, lane: FilesLane::default() }
    }

    fn run(&mut self, bucket: &Memory, ms: u64) -> Progress {
        for _ in 0..ms / 10 {
            self.node.pass(10);
            let (now, task) = (self.node.now, self.node.replica.bucket_task().expect("leads"));
            let time = Time { wall_ms: now.wall_ms, steady_ms: now.wall_ms };
            at_once(self.keeper.log_round(bucket, &task, time));
            if let Some(command) = at_once(self.keeper.files_round(&mut self.lane, bucket, &task, time)) {
                self.node.replica.bucket_kept(now, task.term(), command);
                self.node.settle();
            }
        }
        self.keeper.progress(self.node.replica.view().term.0)
    }

    /// Appends more than a segment, and trims the whole log.
    fn turn_over(&mut self) {
        (0..40).for_each(|_| assert!(self.node.append()));
        self.node.replica.trim(self.node.now, RequestId(2), self.node.replica.view().next_offset);
        self.node.settle();
    }
}

#[test]
fn a_log_object_counts_only_when_it_was_read_back() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    leader.run(&bucket, 200);
    bucket.damages_writes.set(true);
    assert!(leader.node.append());
    let appended = leader.node.now.wall_ms;
    let progress = leader.run(&bucket, 20);
    assert!(progress.recovery_point_ms < Some(appended) && progress.log_problem.is_some(), "{progress:?}");
    assert!(matches!(bucket.losses()[..], [BucketError::Damaged(_)]));
    bucket.damages_writes.set(false);
    assert!(leader.run(&bucket, 100).recovery_point_ms > Some(appended));
    assert_eq!(bucket.losses(), []);
}

#[test]
fn a_base_follows_a_gap_and_the_sweep_waits_for_its_grace() {
    let (bucket, mut leader) = (Memory::default(), Leader::new());
    leader.run(&bucket, 200);
    let first = bucket.keys();
    let others = [Name::Archive(FileId { serial: 0, crc: 1 }).key(CLUSTER), format!("{}/notes", folder(CLUSTER))];
    bucket.objects.borrow_mut().extend(others.iter().map(|key| (key.clone(), Bytes::new())));
    leader.turn_over();
    assert!(leader.run(&bucket, 400).recovery_point_ms > Some(leader.node.now.wall_ms - 50));
    assert!(leader.node.append());
    leader.run(&bucket, 900);
    assert!(first.iter().all(|key| bucket.keys().contains(key)));
    leader.run(&bucket, 2000);
    assert!(!first.iter().any(|key| bucket.keys().contains(key)), "{:?}", bucket.keys());
    assert!(others.iter().all(|key| bucket.keys().contains(key)), "a file in flight, and a key of somebody else");
    assert_eq!(bucket.losses(), []);
}

#[test]
fn a_copy_of_the_cluster_neither_writes_nor_deletes() {
    // The copy lags, has other entries, or has deleted those that differ.
    let histories: [fn(&mut Leader); 3] =
        [|_| {}, |copy| (0..9).for_each(|_| assert!(copy.node.append())), Leader::turn_over];
    let (bucket, mut original) = (Memory::default(), Leader::new());
    original.run(&bucket, 200);
    let keys = bucket.keys();
    for history in histories {
        let mut copy = Leader::new();
        history(&mut copy);
        let progress = copy.run(&bucket, 2000);
        assert!(matches!(progress.files_problem, Some(BucketError::Foreign(_))), "{progress:?}");
        assert_eq!((progress.recovery_point_ms, &bucket.keys()), (None, &keys));
    }
}

#[test]
fn the_log_is_held_for_its_upload_within_a_bound() {
    let mut leader = Leader::new();
    leader.node.replica.hold_log(leader.node.now, 0, 3);
    leader.turn_over();
    assert_eq!(leader.node.wal.reader().base().index, 0);
    leader.turn_over();
    assert!(leader.node.wal.reader().base().index > 0);
}
