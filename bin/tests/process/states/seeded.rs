//! A careless program, played at random.
//!
//! Each step lets one mishap happen while random calls run on all nodes, and cancels some of the
//! calls. Every call must end, the accessors must tell the truth, the disk must stay bounded, and
//! each backup that succeeds must restore the state that the cluster had at its end.
//!
//! `GRAVEN_SEED` repeats the choices of a run, but not the timing of its threads. `GRAVEN_LONG=1`
//! plays each mishap ten times.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;

use bytes::Bytes;
use futures_util::future::join_all;
use graven::backup::CopyError;
use graven::node::{NodeError, Server};
use graven::testing::Cluster;
use graven::{Client, If, MemberChange, Start};
use graven_test_support::{is_long, skipped_as_long};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::backup::restore;
use super::calls::eventually;
use super::copies::{SETTINGS, trim_beyond};
use super::*;

const CALLS_PER_STEP: usize = 24;
/// The calls and the mishap of a step begin within this time.
const SPREAD_MS: u64 = 100;
/// The limit for the log of a node. A flood writes twice as much.
const LOG_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, Copy)]
enum Mishap {
    Stop,
    Kill,
    PanicInApply,
    UnreadableSnapshots,
    /// All nodes run as plain daemons for a while, and have no state.
    OnlyDaemons,
    FloodOfRecords,
    FloodOfKeys,
    Removal,
}

#[derive(Debug, Clone, Copy)]
enum Call {
    Submit,
    SubmitBatch,
    Propose,
    Query,
    PanicInQuery,
    Barrier,
    Snapshot,
    Subscribe,
    Backup,
}

/// A ledger that keeps every payload and blocks on a lock of tokio.
#[derive(Clone)]
struct Hoarder {
    ledger: Ledger,
    kept: Vec<Bytes>,
    /// The sum after each number of records, as the first machine to get there has computed it.
    sums: Arc<Mutex<Vec<u64>>>,
    panics: Arc<AtomicBool>,
    reads_snapshots: bool,
}

impl Hoarder {
    fn new(sums: &Arc<Mutex<Vec<u64>>>) -> Hoarder {
        let sums = Arc::clone(sums);
        Hoarder { ledger: Ledger::default(), kept: Vec::new(), sums, panics: Arc::default(), reads_snapshots: true }
    }
}

impl StateMachine for Hoarder {
    type Response = u64;
    type Snapshot = Ledger;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        assert!(!self.panics.load(Ordering::Relaxed), "the test asked for this panic");

        let mut sums = self.sums.blocking_lock();
        for record in batch {
            self.kept.push(record.payload.clone());
            self.ledger.apply(std::slice::from_ref(record), out)?;
            if sums.len() as u64 == self.ledger.records {
                sums.push(self.ledger.sum);
            }
        }
        Ok(())
    }

    fn snapshot(&mut self) -> Ledger {
        self.ledger
    }

    fn restored(&self, reader: &mut dyn Read) -> io::Result<Hoarder> {
        if !self.reads_snapshots {
            return Err(io::Error::other("unknown format"));
        }
        Ok(Hoarder { ledger: Ledger::restore(reader)?, ..self.clone() })
    }
}

struct Game {
    cluster: Cluster<Hoarder>,
    sums: Arc<Mutex<Vec<u64>>>,
    /// The highest response that any caller has got, which is a number of records.
    acknowledged: AtomicU64,
}

impl Game {
    async fn step(&self, mishap: Mishap, rng: &mut StdRng) {
        let nodes = self.cluster.nodes();
        let victim = nodes.choose(rng).expect("a node");
        println!("{mishap:?} at {}", victim.name());

        let calls = Vec::from_iter((0..CALLS_PER_STEP).map(|_| self.random_call(&nodes, rng.random())));
        let happening = async {
            sleep(Duration::from_millis(rng.random_range(0..SPREAD_MS))).await;
            self.happen(mishap, victim).await;
        };
        tokio::join!(join_all(calls), happening);

        match mishap {
            Mishap::FloodOfRecords | Mishap::FloodOfKeys => self.check_disks().await,
            Mishap::Removal => self.cluster.stop(victim.name()).await.expect("a node"),
            Mishap::OnlyDaemons => drop(join_all(nodes.iter().map(|node| self.restart(node))).await),
            _ => self.restart(victim).await,
        }
        for node in self.cluster.nodes() {
            eventually(async || self.call(Call::Query, &node).await).await;
        }
    }

    async fn restart(&self, node: &Node<Hoarder>) {
        self.cluster.restart(node.name(), Hoarder::new(&self.sums)).await.expect("starts");
    }

    async fn happen(&self, mishap: Mishap, node: &Node<Hoarder>) {
        match mishap {
            Mishap::Stop => self.cluster.stop(node.name()).await.expect("a node"),
            Mishap::Kill => self.cluster.kill(node.name()).await.expect("a node"),
            Mishap::PanicInApply => {
                let arm = |machine: &Hoarder| machine.panics.store(true, Ordering::Relaxed);
                node.query(Consistency::Local, arm).await.expect("it runs");
                while node.submit("x").await != Err(NodeError::Stopped) {}
                check_failure(node, "the test asked for this panic").await;
            }
            Mishap::UnreadableSnapshots => {
                let machine = Hoarder { reads_snapshots: false, ..Hoarder::new(&self.sums) };
                let restarted = self.cluster.restart(node.name(), machine).await.expect("starts");
                check_failure(&restarted, "unknown format").await;
                check_stopped(&restarted).await;
            }
            Mishap::OnlyDaemons => self.back_up_daemons().await,
            Mishap::FloodOfRecords => return flood(async |bytes| node.submit(bytes).await).await,
            Mishap::FloodOfKeys => {
                let admin = node.admin().await.expect("connects");
                return flood(async |bytes| admin.put("key", bytes, If::Any).await).await;
            }
            Mishap::Removal => {
                let admin = node.admin().await.expect("connects");
                let remove = MemberChange::Remove { name: node.name().to_owned() };
                eventually(async || admin.change_members(&remove).await).await;
                check_failure(node, "was removed").await;
            }
        }
        check_stopped(node).await;
    }

    async fn back_up_daemons(&self) {
        let mut files = Vec::new();
        for node in self.cluster.nodes() {
            self.cluster.kill(node.name()).await.expect("a node");
            files.push(self.cluster.dir().join(node.name()).join("graven.toml"));
        }

        let states = Vec::from_iter(files.iter().flat_map(|file| states_in(file)));
        let hidden = |number: usize| self.cluster.dir().join(format!("hidden-{number}"));
        for (number, state) in states.iter().enumerate() {
            std::fs::rename(state, hidden(number)).expect("moved");
        }

        let daemons = join_all(files.iter().map(|file| Server::start(NodeConfig::load(file).expect("made")))).await;
        let _ = self.back_up(&connect(&self.cluster.dir().join("client.toml")).await).await;
        for daemon in daemons {
            daemon.expect("starts").shutdown().await.expect("it runs");
        }

        for (number, state) in states.iter().enumerate() {
            std::fs::rename(hidden(number), state).expect("moved");
        }
    }

    async fn random_call(&self, nodes: &[Node<Hoarder>], seed: u64) {
        use Call::*;
        let mut rng = StdRng::seed_from_u64(seed);
        let frequent = [Submit, SubmitBatch, Propose, Query, PanicInQuery, Barrier, Snapshot, Subscribe];
        let call = if rng.random_bool(0.05) { Backup } else { *frequent.choose(&mut rng).expect("a call") };
        let node = nodes.choose(&mut rng).expect("a node");
        let polls = if rng.random_bool(0.3) { rng.random_range(1..=40) >> rng.random_range(0..5) } else { u32::MAX };

        sleep(Duration::from_millis(rng.random_range(0..SPREAD_MS))).await;
        let ended = timeout(PATIENCE, cancel_after(polls, self.call(call, node))).await;
        assert!(ended.is_ok(), "{call:?} at {} does not end", node.name());
    }

    /// Makes a call, and checks its result if it succeeds.
    async fn call(&self, call: Call, node: &Node<Hoarder>) -> Result<(), NodeError> {
        let before = self.acknowledged.load(Ordering::Relaxed);
        let applied = *node.applied().borrow();
        let acknowledge = |response: u64| {
            assert!((before + 1..=*node.applied().borrow()).contains(&response), "{response} after {before}");
            self.acknowledged.fetch_max(response, Ordering::Relaxed);
        };

        match call {
            Call::Submit => acknowledge(node.submit(before.to_string()).await?),
            Call::SubmitBatch => acknowledge(node.submit_batch(vec![vec![7; 5000]; 3]).await?[2]),
            Call::Propose => acknowledge(node.propose("proposed")?.await?),
            Call::Query => {
                let ledger = node.query(Consistency::Linearizable, |machine| machine.ledger).await?;
                self.check_state(ledger, before).await;
            }
            Call::PanicInQuery => {
                let look = |_: &Hoarder| -> u64 { panic!("the test asked for a panic in a query") };
                node.query(Consistency::Local, look).await.expect_err("it panics");
            }
            Call::Barrier => assert!(node.barrier().await? >= before),
            Call::Snapshot => assert!(node.snapshot().await? >= applied),
            Call::Subscribe => drop(node.subscribe(Start::Beginning).await?.next().await),
            Call::Backup => drop(self.back_up(&node.admin().await?).await),
        }
        Ok(())
    }

    /// Tries a backup, and restores it if it has succeeded.
    async fn back_up(&self, client: &Client) -> Result<(), CopyError> {
        let before = self.acknowledged.load(Ordering::Relaxed);
        let dir = tempfile::tempdir_in(self.cluster.dir()).expect("a directory").keep();
        let manifest = graven::backup::create(client, dir.join("backup")).await?;

        restore(&dir.join("backup"), &dir.join("restored"), 1).expect(0);
        let config = NodeConfig::load(dir.join("restored/n1/graven.toml")).expect("restored");
        let node = Node::start(config, Hoarder::new(&self.sums)).await.expect("a complete backup starts a machine");
        let ledger = eventually(async || node.query(Consistency::Linearizable, |machine| machine.ledger).await).await;
        assert_eq!(ledger.records, manifest.next_offset);
        self.check_state(ledger, before).await;

        node.shutdown().await.expect("it runs");
        Ok(())
    }

    async fn check_state(&self, ledger: Ledger, acknowledged: u64) {
        assert!(ledger.records >= acknowledged, "{ledger:?} lacks some of {acknowledged} records");
        assert_eq!(ledger.sum, self.sums.lock().await[ledger.records as usize], "{ledger:?}");
    }

    async fn check_disks(&self) {
        for node in self.cluster.nodes() {
            let admin = node.admin().await.expect("connects");
            eventually(async || match admin.node_report(node.name()).await.map(|report| report.status.bytes) {
                Ok(Some(bytes)) if bytes <= LOG_BYTES_MAX => Ok(()),
                other => Err(format!("the log of {} stays long: {other:?}", node.name())),
            })
            .await;
        }

        // Only Linux lists the mapped files.
        let dir = self.cluster.dir().canonicalize().expect("it exists").display().to_string();
        let is_held = |line: &str| line.contains(&dir) && line.ends_with("(deleted)");
        let maps = || std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
        until("no deleted segment is mapped", || !maps().lines().any(is_held)).await;
    }
}

async fn flood<T, E: std::fmt::Debug>(write: impl AsyncFn(Vec<u8>) -> Result<T, E>) {
    const PIECE_BYTES: usize = 8000;
    for _ in (0..2 * LOG_BYTES_MAX).step_by(PIECE_BYTES) {
        eventually(async || write(vec![1; PIECE_BYTES]).await).await;
    }
}

/// Drops `call` if it is still pending after so many polls.
async fn cancel_after(mut polls: u32, call: impl Future) {
    let mut call = Box::pin(call);
    poll_fn(|context| {
        polls = polls.saturating_sub(1);
        if call.as_mut().poll(context).is_ready() || polls == 0 { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

async fn check_failure(node: &Node<Hoarder>, cause: &str) {
    let failure = timeout(PATIENCE, node.failed()).await.expect("the node fails").to_string();
    assert!(failure.contains(cause), "{failure}");
}

async fn check_stopped(node: &Node<Hoarder>) {
    until("the node names no leader", || !node.leads() && node.leader().is_none()).await;
    until("the applied offset is final", || node.applied().has_changed().is_err()).await;
    assert_eq!(node.submit("x").await, Err(NodeError::Stopped));
    assert_eq!(node.barrier().await, Err(NodeError::Stopped));
}

async fn play(members: usize) {
    use Mishap::*;
    let seed = crate::common::seed();
    let mut rng = StdRng::seed_from_u64(seed);

    let rounds = if is_long() { 10 } else { 1 };
    let mut mishaps =
        [Stop, Kill, PanicInApply, UnreadableSnapshots, OnlyDaemons, FloodOfRecords, FloodOfKeys].repeat(rounds);
    mishaps.shuffle(&mut rng);
    if members > 1 {
        mishaps.push(Removal);
    }

    let sums = Arc::new(Mutex::new(vec![0]));
    let cluster = Cluster::start_with(members, &SETTINGS, |_| Hoarder::new(&sums)).await.expect("starts");
    for node in cluster.nodes() {
        trim_beyond(&node, cluster.dir(), 1).await;
    }

    let game = Game { cluster, sums, acknowledged: AtomicU64::new(0) };
    for mishap in mishaps {
        Box::pin(game.step(mishap, &mut rng)).await;
    }

    let admin = game.cluster.nodes()[0].admin().await.expect("connects");
    eventually(async || game.back_up(&admin).await).await;
}

#[test]
fn one_member_survives_a_careless_program() {
    runtime().block_on(play(1));
}

#[test]
fn three_members_survive_a_careless_program() {
    if !is_long() {
        return skipped_as_long();
    }

    runtime().block_on(play(3));
}
