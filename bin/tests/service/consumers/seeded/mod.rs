//! Consumers of every kind beside a writer, under faults that a seed chooses.
//!
//! The writer appends numbered records, and notes them in the [ledger]. The instances of a consumer
//! form a [group]. Each [instance] is killed, paused and restarted at random, and cancels its
//! calls. Meanwhile the cluster goes through [faults]. These rules must hold:
//!
//! - A group handles each record at least once and in order, or it is told of the loss.
//! - A group that keeps its own position handles no record twice, and a group with `commit_with`
//!   stores each output once.
//! - Each error is explained by a fault. An outage must cause no error.
//! - All groups keep up while a node is cut off.

mod cluster;
mod faults;
mod group;
mod instance;
mod ledger;
mod relay;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, Scope};
use std::time::{Duration, Instant};

use graven::{Client, ClientConfig, Transaction};
use graven_protocol::topics::partition_name;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::{Builder, Runtime};

use self::cluster::Cluster;
use self::faults::Operator;
use self::group::Group;
use self::instance::Instance;
use self::ledger::{Ledger, Source};
use crate::common::{connect, seed};
use crate::findings::{Findings, locked, thread_name};
use crate::service_seconds;

/// The consumers' timeout, and the time to live of their locks. Outages last several times as long.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The writer's pause between two batches.
const WRITE_EVERY: Duration = Duration::from_millis(60);

/// The state that all threads of a round share.
struct Round {
    /// Runs the clients of the writer and the operator.
    runtime: Runtime,
    consumers_config: ClientConfig,
    groups: Vec<Group>,
    ledger: Mutex<Ledger>,
    /// Locked during each append, so that a fault can stop the writer.
    writer: Mutex<Writer>,
    /// While this is set, the steady instances and half of the others are paused.
    holds_back: AtomicBool,
    /// Steady instances that began before this time start again.
    restarted_at: Mutex<Instant>,
    is_over: AtomicBool,
}

struct Writer {
    client: Client,
    /// The number of the topic's partitions.
    partitions: u32,
}

#[test]
fn consumers_handle_every_record_under_faults() {
    let findings = Findings::with_panics();
    let began = Instant::now();
    let mut seed = seed();
    loop {
        // The watchdog's deadline is per thread, so each round gets a new one.
        let shared = findings.clone();
        let round = named_thread().spawn(move || run_round(seed, &shared));
        let has_finished = round.unwrap().join().is_ok();

        let report = findings.report();
        assert!(has_finished && report.is_empty(), "GRAVEN_SEED={seed}\n{report}");
        if began.elapsed().as_secs() >= service_seconds() {
            return;
        }
        seed = seed.wrapping_add(1);
    }
}

fn run_round(seed: u64, findings: &Findings) {
    let mut rng = StdRng::seed_from_u64(seed);
    let cluster = Cluster::start();
    let round = &Round::new(&cluster, findings);
    let mut operator = Operator::new(round, cluster, rng.random());

    thread::scope(|scope| {
        let _ending = Ending(round);
        let writer_seed = rng.random();
        spawn(scope, move || round.keep_writing(writer_seed));
        for group in &round.groups {
            for _ in 0..group.mode.instances() {
                let instance = Instance::new(round, group, rng.random());
                spawn(scope, move || instance.supervise());
            }
        }
        operator.make_faults();
    });
    println!("round {seed}: {}", locked(&round.ledger).summary());
}

impl Round {
    fn new(cluster: &Cluster, findings: &Findings) -> Round {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let client = runtime.block_on(connect(&cluster.client_file()));
        let mut consumers_config = ClientConfig::load(cluster.client_file()).expect("a client's file");
        consumers_config.timeout = TIMEOUT;

        Round {
            runtime,
            consumers_config,
            groups: Group::all(findings),
            ledger: Mutex::default(),
            writer: Mutex::new(Writer { client, partitions: faults::FIRST_PARTITIONS }),
            holds_back: AtomicBool::new(false),
            restarted_at: Mutex::new(Instant::now()),
            is_over: AtomicBool::new(false),
        }
    }

    /// Appends one batch at a time, so that the numbers of acknowledged records are in log order.
    fn keep_writing(&self, seed: u64) {
        let mut rng = StdRng::seed_from_u64(seed);
        for source in Source::STREAMS.into_iter().cycle() {
            thread::sleep(WRITE_EVERY);
            if self.is_over.load(Ordering::Relaxed) {
                return;
            }

            let writer = locked(&self.writer);
            let partition = if source == Source::Topic { rng.random_range(0..writer.partitions) } else { 0 };
            let records = locked(&self.ledger).next_batch(source, partition);
            let batch = Transaction::new().append(&partition_name(source.name(), partition), records);
            if self.runtime.block_on(writer.client.transact(batch)).is_ok() {
                locked(&self.ledger).acknowledge_last_batch();
            }
        }
    }
}

/// Ends the threads of a round when it is dropped, also by a panic.
struct Ending<'a>(&'a Round);

impl Drop for Ending<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
        self.0.holds_back.store(false, Ordering::Relaxed);
    }
}

/// A thread with the test's name, so that its panics are findings.
fn named_thread() -> thread::Builder {
    thread::Builder::new().name(thread_name())
}

fn spawn<'scope>(scope: &'scope Scope<'scope, '_>, work: impl FnOnce() + Send + 'scope) {
    named_thread().spawn_scoped(scope, work).expect("a thread");
}
