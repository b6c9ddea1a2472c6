//! Consumers of every kind beside a writer, under faults that a seed chooses.
//!
//! The writer appends numbered records to each source. Each consumer is restarted at random, and
//! cancels its calls. It must handle its source's records in order and at least once. A *copier*
//! stores an output for each record with `commit_with`, which must happen exactly once.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use graven::{
    Client, ClientConfig, ConsumeError, ConsumerBuilder, Delivery, ErrorCode, NewRecord, Position, StreamAttributes,
    Transaction,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::{close_and_read, create_topic, text};
use crate::common::{Dev, PATIENCE, SMALL_SEGMENTS, connect, seed, signal};
use crate::findings::{Findings, locked, thread_name};
use crate::service_seconds;

/// The consumers' timeout and the time to live of their locks. Outages last longer.
const TIMEOUT: Duration = Duration::from_secs(1);
const FAULTS: usize = 3;
const NODES: [&str; 3] = ["n1", "n2", "n3"];
/// The payload after which the writer appends nothing more.
const LAST: &str = "last";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Log,
    Stream,
    Topic,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Mode {
    Cursor,
    /// Three instances share a cursor and a lock.
    Exclusive,
    OwnPosition,
    /// Three instances share a cursor, with or without a lock.
    Copier {
        has_lock: bool,
    },
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    KillLeader,
    FreezeLeader,
    Outage,
    AddPartition,
}

/// The instances of one consumer, and what they have handled together.
struct Group {
    source: Source,
    mode: Mode,
    name: String,
    handled: Mutex<Handled>,
    findings: Findings,
}

#[derive(Default)]
struct Handled {
    /// The payloads by the offsets of their records.
    records: BTreeMap<u64, String>,
    position: Option<Position>,
}

#[test]
fn consumers_handle_every_record_under_faults() {
    let findings = Findings::with_panics();
    let began = Instant::now();
    let mut seed = seed();
    loop {
        // The watchdog's deadline is per thread, so each round gets a new one.
        let shared = findings.clone();
        let round = std::thread::Builder::new().name(thread_name()).spawn(move || round(seed, shared));
        let has_finished = round.unwrap().join().is_ok();

        let report = findings.report();
        assert!(has_finished && report.is_empty(), "GRAVEN_SEED={seed}\n{report}");
        if began.elapsed().as_secs() >= service_seconds() {
            return;
        }
        seed = seed.wrapping_add(1);
    }
}

#[tokio::main(flavor = "current_thread")]
async fn round(seed: u64, findings: Findings) {
    let mut rng = StdRng::seed_from_u64(seed);
    let dev = Dev::start(3, &[SMALL_SEGMENTS]);
    let admin = connect(&dev.client).await;
    let mut config = ClientConfig::load(&dev.client).expect("a client's file");
    config.timeout = TIMEOUT;
    let dev = Arc::new(Mutex::new(dev));

    admin.stream("stream").create(StreamAttributes::default()).await.expect("created");
    create_topic(&admin, "topic", 2).await;
    let groups = Group::all(&findings);
    let mut tasks = JoinSet::new();
    for group in &groups {
        admin.stream(&group.name).create(StreamAttributes::default()).await.expect("created");
        let client = Client::lazy(config.clone()).expect("a client");
        for _ in 0..if matches!(group.mode, Mode::Cursor | Mode::OwnPosition) { 1 } else { 3 } {
            tasks.spawn(group.clone().supervise(client.clone(), StdRng::seed_from_u64(rng.random())));
        }
    }

    let is_over = AtomicBool::new(false);
    let faults = async {
        make_faults(&admin, &dev, &mut rng).await;
        is_over.store(true, Ordering::Relaxed);
    };
    let (written, ()) = tokio::join!(write(&admin, &is_over), faults);
    admin.stream("stream").append([LAST]).await.expect("appended");
    admin.topic_writer("topic").append([LAST]).await.expect("appended");

    for group in &groups {
        group.audit(&admin).await;
    }
    println!("round {seed}: {written} records");
}

/// Returns the number of records for each source.
async fn write(admin: &Client, is_over: &AtomicBool) -> u64 {
    let stream = admin.stream("stream");
    let topic = admin.topic_writer("topic");
    let mut first = 0;
    while !is_over.load(Ordering::Relaxed) {
        let records =
            || Vec::from_iter((first..first + 4).map(|at| NewRecord::new(at.to_string()).key(at.to_string())));
        // The audit compares with what is stored, so the outcome does not matter.
        let _ = tokio::join!(stream.append(records()), topic.append(records()));
        first += 4;
        sleep(Duration::from_millis(25)).await;
    }
    first
}

async fn make_faults(admin: &Client, dev: &Arc<Mutex<Dev>>, rng: &mut StdRng) {
    let mut partitions = 2;
    for _ in 0..FAULTS {
        sleep(Duration::from_millis(rng.random_range(500..1500))).await;
        let fault =
            [Fault::KillLeader, Fault::FreezeLeader, Fault::Outage, Fault::AddPartition][rng.random_range(0..4)];
        let duration = TIMEOUT.mul_f64(rng.random_range(0.5..3.5));
        let leader = NODES.into_iter().find(|node| admin.leader().as_deref() == Some(node)).unwrap_or("n1");
        println!("fault: {fault:?}");

        match fault {
            Fault::KillLeader => kill_for(dev, vec![leader], duration).await,
            Fault::Outage => kill_for(dev, NODES.to_vec(), duration).await,
            Fault::FreezeLeader => {
                let pid = locked(dev).node_pid(leader).expect("the node runs");
                signal(pid, Signal::STOP);
                sleep(duration).await;
                signal(pid, Signal::CONT);
            }
            Fault::AddPartition => {
                partitions += 1;
                admin.stream("topic").set_partitions(partitions).await.expect("added");
            }
        }

        // Waits for a leader, so that records flow between the faults.
        admin.append(["calm"]).await.expect("appended");
    }
    sleep(TIMEOUT).await;
}

async fn kill_for(dev: &Arc<Mutex<Dev>>, nodes: Vec<&'static str>, duration: Duration) {
    let dev = dev.clone();
    let outage = spawn_blocking(move || {
        let mut dev = locked(&dev);
        nodes.iter().for_each(|node| dev.kill(node));
        std::thread::sleep(duration);
        nodes.iter().for_each(|node| dev.start_node(node));
    });
    outage.await.expect("restarted");
}

impl Group {
    fn all(findings: &Findings) -> Vec<Arc<Group>> {
        let copiers = [Mode::Copier { has_lock: false }, Mode::Copier { has_lock: true }];
        let mut groups = Vec::new();
        for source in [Source::Log, Source::Stream, Source::Topic] {
            let copiers = if source == Source::Log { &[][..] } else { &copiers };
            for &mode in [Mode::Cursor, Mode::Exclusive, Mode::OwnPosition].iter().chain(copiers) {
                let name = format!("group-{}", groups.len());
                groups.push(Arc::new(Group {
                    source,
                    mode,
                    name,
                    handled: Mutex::default(),
                    findings: findings.clone(),
                }));
            }
        }
        groups
    }

    fn of_source(&self, client: &Client) -> ConsumerBuilder {
        match self.source {
            Source::Log => client.consumer(),
            Source::Stream => client.stream("stream").consumer(),
            Source::Topic => client.topic_consumer("topic"),
        }
    }

    fn builder(&self, client: &Client) -> ConsumerBuilder {
        let builder = self.of_source(client);
        match (self.mode, locked(&self.handled).position) {
            (Mode::OwnPosition, None) => builder,
            (Mode::OwnPosition, Some(position)) => builder.after(position),
            (Mode::Cursor, _) => builder.cursor(&self.name),
            (Mode::Exclusive, _) => builder.cursor(&self.name).exclusive(&self.name, TIMEOUT),
            (Mode::Copier { has_lock: false }, _) => builder.cursor(&self.name).manual(),
            (Mode::Copier { has_lock: true }, _) => builder.cursor(&self.name).manual().exclusive(&self.name, TIMEOUT),
        }
    }

    /// Runs one instance, and starts it again whenever it ends.
    async fn supervise(self: Arc<Self>, client: Client, mut rng: StdRng) {
        loop {
            // Only the start gives up during an outage.
            let is_outage = |error: &ConsumeError| matches!(error.code(), ErrorCode::Unavailable | ErrorCode::Timeout);
            let failure = match self.builder(&client).await {
                Ok(consumer) => self.run(consumer, &mut rng).await.err(),
                Err(error) => Some(error).filter(|error| !is_outage(error)),
            };

            // Instances compete, and the last move of a dropped one may overtake its successor.
            let may_conflict = matches!(self.mode, Mode::Cursor | Mode::Copier { .. });
            if let Some(error) = failure.filter(|error| !(may_conflict && error.code() == ErrorCode::Conflict)) {
                self.report("has failed", error);
            }
            sleep(Duration::from_millis(rng.random_range(50..500))).await;
        }
    }

    async fn run(&self, mut consumer: graven::Consumer, rng: &mut StdRng) -> Result<(), ConsumeError> {
        let mut previous = None;
        for _ in 0..rng.random_range(1..150) {
            let patience = Duration::from_millis(if rng.random_ratio(1, 4) { 1 } else { 1000 });
            let Ok(batch) = timeout(patience, consumer.next_batch(rng.random_range(1..20))).await else { continue };
            let batch = batch?;

            // The handler fails, and so has not handled the batch.
            if rng.random_ratio(1, 50) {
                break;
            }
            for record in &batch {
                if previous.replace(record.offset) >= Some(record.offset) {
                    self.report("has gone back", record.offset);
                }
                self.handle(record);
            }

            if matches!(self.mode, Mode::Copier { .. }) {
                let outputs =
                    Transaction::new().append(&self.name, Vec::from_iter(batch.iter().map(|record| text(record))));
                if let Ok(committed) = timeout(patience, consumer.commit_with(outputs)).await {
                    committed?;
                }
            }
        }

        if rng.random() {
            let _ = consumer.close().await;
        }
        Ok(())
    }

    fn handle(&self, record: &Delivery) {
        let mut handled = locked(&self.handled);
        let is_repeated = handled.records.insert(record.offset, text(record)).is_some();
        if is_repeated && self.mode == Mode::OwnPosition {
            self.report("has repeated a record after its position", record.offset);
        }
        handled.position = Some(record.position());
    }

    /// Compares what the group has handled and stored with a read of its source in calm.
    async fn audit(&self, admin: &Client) {
        let mut reader = self.of_source(admin).await.expect("a consumer");
        let mut expected = Vec::new();
        while expected.last().is_none_or(|(_, text)| text != LAST) {
            let record = reader.next().await.expect("no error").expect("a record");
            expected.push((record.offset, text(&record)));
        }

        let missing = || {
            let handled = locked(&self.handled);
            expected.iter().find(|(offset, text)| handled.records.get(offset) != Some(text)).cloned()
        };
        let outputs = admin.stream(&self.name);
        let is_copier = matches!(self.mode, Mode::Copier { .. });
        let finished = async {
            while missing().is_some()
                || (is_copier
                    && outputs.info().await.expect("read").expect("exists").next_offset < expected.len() as u64)
            {
                sleep(Duration::from_millis(100)).await;
            }
        };
        if timeout(PATIENCE / 3, finished).await.is_err() {
            return self.report("has not finished", format!("first missing record: {:?}", missing()));
        }

        if is_copier && !close_and_read(admin, &self.name).await.iter().eq(expected.iter().map(|(_, text)| text)) {
            self.report("has not stored each output once", expected.len());
        }
    }

    fn report(&self, what: &str, example: impl std::fmt::Display) {
        self.findings.add(format!("{:?} of {:?} {what}", self.mode, self.source), example);
    }
}
