//! Cost of a record at each step, without waiting for disks or networks: a step of the core, an
//! append through the replica, a round trip between two nodes on loopback, and a read.

#![allow(missing_docs, reason = "criterion's macros make public items")]

use std::time::{Duration, Instant};

use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use graven_benches::{CoreLeader, Leader, Reading};
use graven_net::peer::PeerEvent;
use graven_raft::NodeId;
use tempfile::TempDir;

#[allow(clippy::unwrap_used, reason = "a bench whose scene cannot be set has failed")]
#[path = "../../net/tests/common/mod.rs"]
mod common;

const RECORD_BYTES: usize = 256;

fn core(criterion: &mut Criterion) {
    let mut leader = CoreLeader::new();
    criterion.bench_function("core: one entry of three nodes", |bench| bench.iter(|| leader.commit_one()));
}

fn replica(criterion: &mut Criterion) {
    let mut bench = criterion.benchmark_group("replica");
    for nodes in [1, 3] {
        for clients in [1, 64] {
            let mut leader = Leader::new(nodes, clients);
            bench.throughput(Throughput::Elements(clients));
            bench.bench_function(format!("{nodes} nodes, {clients} appends in a frame"), |bench| {
                // Groups have sequence numbers, so each iteration needs new ones; making them is
                // not measured.
                bench.iter_custom(|iterations| {
                    let mut spent = Duration::ZERO;
                    for _ in 0..iterations {
                        let groups = leader.next_groups(RECORD_BYTES);
                        let began = Instant::now();
                        assert_eq!(leader.append(groups), clients);
                        spent += began.elapsed();
                    }
                    spent
                });
            });
        }
    }
    bench.finish();
}

/// The round trip of an append and its acknowledgement over loopback.
fn lane(criterion: &mut Criterion) {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("runtime");
    let house = common::House::new();
    let mut nodes = runtime.block_on(common::cluster(&house, 2));
    let mut follower = nodes.pop().expect("two nodes");
    let mut leader = nodes.pop().expect("two nodes");

    let echo = runtime.spawn(async move {
        while let Some(event) = follower.events.recv().await {
            if let PeerEvent::Append { from, head, .. } = event {
                follower.plane.send(from, &common::message(head.request)).expect("the lane is up");
            }
        }
    });

    let mut bench = criterion.benchmark_group("lane");
    for (name, size) in [("256 B", 256), ("64 KiB", 64 << 10)] {
        let frames = [common::frame(1, vec![common::bytes(1, size)])];
        bench.throughput(Throughput::Bytes(size as u64));
        bench.bench_function(format!("round trip of {name}"), |bench| {
            bench.iter_batched(
                || frames.to_vec(),
                |frames| {
                    leader.plane.send_append(NodeId(2), common::head(1), frames).expect("the lane is up");
                    runtime.block_on(leader.wait(|event| matches!(event, PeerEvent::Message { .. }).then_some(())));
                },
                BatchSize::SmallInput,
            );
        });
    }
    bench.finish();

    runtime.block_on(leader.plane.close());
    echo.abort();
}

fn read(criterion: &mut Criterion) {
    let mut bench = criterion.benchmark_group("read");
    for records in [1, 64] {
        let dir: TempDir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("temporary directory");
        let mut reading = Reading::new(dir.path(), 4096 / u64::from(records), records, RECORD_BYTES);
        bench.throughput(Throughput::Elements(4096));
        bench.bench_function(format!("4096 records of 256 B, {records} in a frame"), |bench| {
            bench.iter(|| std::iter::repeat_with(|| reading.read_next()).take_while(|read| *read > 0).sum::<u64>());
        });
    }
    bench.finish();
}

criterion_group!(benches, core, replica, lane, read);
criterion_main!(benches);
