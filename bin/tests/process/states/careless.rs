//! Programs that block, panic and keep what they are given, on nodes that stop or are removed.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use graven::MemberChange;
use graven::node::NodeError;
use graven::testing::Cluster;
use tokio::time::timeout;

use super::calls::eventually;
use super::copies::{SETTINGS, command, trim_beyond};
use super::*;

/// A ledger that passes each record to a closure first, and cannot restore snapshots.
#[derive(Clone)]
struct Careless {
    ledger: Ledger,
    on_record: Arc<dyn Fn(&Record) + Send + Sync>,
}

impl Careless {
    fn new(on_record: impl Fn(&Record) + Send + Sync + 'static) -> Careless {
        Careless { ledger: Ledger::default(), on_record: Arc::new(on_record) }
    }

    async fn start(self, nodes: usize) -> Cluster<Careless> {
        Cluster::start_with(nodes, &SETTINGS, |_| self.clone()).await.expect("starts")
    }
}

impl StateMachine for Careless {
    type Response = u64;
    type Snapshot = Ledger;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        batch.iter().for_each(&*self.on_record);
        self.ledger.apply(batch, out)
    }

    fn snapshot(&mut self) -> Ledger {
        self.ledger
    }
}

async fn failure_of(node: &Node<Careless>) -> String {
    timeout(PATIENCE, node.failed()).await.expect("the node fails").to_string()
}

async fn follower_of(cluster: &Cluster<Careless>) -> Node<Careless> {
    let leader = cluster.leader().await.expect("elected");
    cluster.nodes().into_iter().find(|node| node.name() != leader.name()).expect("a follower")
}

#[test]
fn apply_may_block_on_locks_and_runtimes() {
    runtime().block_on(async {
        let shared = Arc::new(tokio::sync::Mutex::new(0));
        let counted = Arc::clone(&shared);
        let machine = Careless::new(move |_| {
            *counted.blocking_lock() += runtime().block_on(async { 1 });
            tokio::runtime::Handle::current().block_on(tokio::time::sleep(Duration::from_millis(1)));
        });

        let cluster = machine.start(1).await;
        assert_eq!(cluster.nodes()[0].submit("x").await, Ok(1));
        assert_eq!(*shared.lock().await, 1);
    });
}

/// A store that reads its offset through an async driver.
struct AsyncStore(Ledger, Arc<tokio::sync::Mutex<u64>>);

impl StateMachine for AsyncStore {
    type Response = u64;
    type Snapshot = Ledger;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        *self.1.blocking_lock() += batch.len() as u64;
        self.0.apply(batch, out)
    }

    fn applied(&self) -> Option<u64> {
        Some(*tokio::runtime::Handle::current().block_on(self.1.lock()))
    }

    fn snapshot(&mut self) -> Ledger {
        self.0
    }
}

#[test]
fn applied_may_block_at_the_start_too() {
    runtime().block_on(async {
        let cluster = Cluster::start(1, |_| AsyncStore(Ledger::default(), Arc::default())).await.expect("starts");
        assert_eq!(cluster.nodes()[0].submit("x").await, Ok(1));
    });
}

#[test]
fn a_panic_in_a_query_fails_only_that_query() {
    runtime().block_on(async {
        let cluster = Careless::new(|_| ()).start(1).await;
        let node = &cluster.nodes()[0];

        let queried = node.query(Consistency::Local, |machine| assert!(machine.ledger.records > 0, "it is empty"));
        assert_eq!(queried.await.expect_err("it panics").to_string(), "the query panicked: it is empty");
        assert_eq!(node.submit("x").await, Ok(1));
    });
}

#[test]
#[cfg(target_os = "linux")]
fn kept_records_hold_no_deleted_segment() {
    runtime().block_on(async {
        let (keep, _kept) = std::sync::mpsc::channel();
        let cluster = Careless::new(move |record| drop(keep.send(record.payload.clone()))).start(1).await;
        let node = &cluster.nodes()[0];
        node.submit("x").await.expect("applied");

        let mut stream = node.subscribe(graven::Start::Beginning).await.expect("subscribed");
        let item = stream.next().await;
        assert!(matches!(item, Some(Ok(graven::Item::Records(_)))), "{item:?}");
        drop(stream);
        trim_beyond(node, cluster.dir(), 10).await;

        let dir = cluster.dir().canonicalize().expect("it exists").display().to_string();
        let is_held = |line: &str| line.contains(&dir) && line.ends_with("(deleted)");
        let maps = || std::fs::read_to_string("/proc/self/maps").expect("readable");
        until("no deleted segment is mapped", || !maps().lines().any(is_held)).await;
    });
}

#[test]
fn a_failed_node_tells_every_waiter_why_and_does_not_lead() {
    runtime().block_on(async {
        let cluster = Careless::new(|record| panic!("record {} is bad", record.offset)).start(1).await;
        let node = &cluster.nodes()[0];

        let (first, second, submitted) = tokio::join!(failure_of(node), failure_of(node), node.submit("x"));
        assert!(first.contains("record 0 is bad"), "{first}");
        assert_eq!(second, first);
        assert_eq!(submitted, Err(NodeError::Stopped));

        until("the node names no leader", || !node.leads() && node.leader().is_none()).await;
        assert_eq!(node.shutdown().await, Err(NodeError::Stopped));
    });
}

#[test]
fn a_follower_answers_accepted_records_before_it_shuts_down() {
    runtime().block_on(async {
        let cluster = Careless::new(|_| ()).start(3).await;
        let follower = follower_of(&cluster).await;

        // The first poll queues the records.
        let calls = Vec::from_iter((0..20).map(|_| follower.submit("x").shared()));
        for call in &calls {
            let _ = call.clone().now_or_never();
        }
        follower.shutdown().await.expect("it runs");

        assert_eq!(join_all(calls).await, Vec::from_iter((1..=20).map(Ok)));
        assert_eq!(follower.submit("x").await, Err(NodeError::Stopped));
    });
}

#[test]
fn a_removed_node_fails_and_its_calls_end() {
    runtime().block_on(async {
        let cluster = Careless::new(|_| ()).start(3).await;
        for removes_leader in [false, true] {
            let node =
                if removes_leader { cluster.leader().await.expect("elected") } else { follower_of(&cluster).await };
            let other = cluster.nodes().into_iter().find(|other| other.name() != node.name()).expect("a member");
            let admin = other.admin().await.expect("connects");

            let remove = MemberChange::Remove { name: node.name().to_owned() };
            let removing = eventually(async || match admin.change_members(&remove).await {
                // An earlier attempt with an unknown outcome has removed the node.
                Err(error) if error.code() == ErrorCode::Usage => Ok(()),
                result => result,
            });
            let submitting = async { while node.submit("x").await != Err(NodeError::Stopped) {} };
            timeout(PATIENCE, async { tokio::join!(submitting, removing) }).await.expect("every call ends");

            let failure = failure_of(&node).await;
            assert!(failure.contains("was removed"), "{failure}");
            assert_eq!(node.shutdown().await, Ok(()));
            cluster.stop(node.name()).await.expect("a node");
        }
    });
}

#[test]
fn a_node_that_cannot_read_the_state_of_the_others_fails() {
    runtime().block_on(async {
        let cluster = Careless::new(|_| ()).start(2).await;
        trim_beyond(&cluster.nodes()[1], cluster.dir(), 0).await;

        let node = cluster.restart("n2", Careless::new(|_| ())).await.expect("starts");
        let failure = failure_of(&node).await;
        assert!(failure.contains("this state machine cannot restore snapshots"), "{failure}");
    });
}

/// The whole answer of n1 to `GET /readyz`.
fn readiness(dir: &Path) -> String {
    let address = NodeConfig::load(dir.join("n1/graven.toml")).expect("made").http.listen.expect("a port");
    let mut http = std::net::TcpStream::connect(address).expect("connects");
    http.write_all(b"GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n").expect("sent");
    io::read_to_string(http).expect("answered")
}

/// Waits until `/readyz`, `status` and `doctor` all report the `state` of n1's machine.
async fn until_reported(dir: &Path, state: &str, cause: &str) {
    eventually(async || {
        let answer = readiness(dir);
        if answer.starts_with("HTTP/1.1 503") && answer.contains(cause) { Ok(()) } else { Err(answer) }
    })
    .await;

    for (name, word) in [("status", format!("  {state} ")), ("doctor", format!("machine_{state}"))] {
        eventually(async || {
            let text = String::from_utf8_lossy(&command(dir, &[name]).stdout).into_owned();
            if text.contains(&word) && text.contains(cause) { Ok(()) } else { Err(text) }
        })
        .await;
    }
}

#[test]
fn a_stuck_machine_and_a_failed_one_are_reported() {
    runtime().block_on(async {
        let gate = Arc::new(tokio::sync::Mutex::new(()));
        let closed = Arc::clone(&gate).lock_owned().await;
        let machine = Careless::new(move |record| {
            drop(gate.blocking_lock());
            assert!(record.payload != "bad", "the record is bad");
        });
        let cluster = Cluster::start_with(1, &["http.plain=true"], |_| machine.clone()).await.expect("starts");
        let node = &cluster.nodes()[0];

        let watching = async {
            until_reported(cluster.dir(), "stuck", "has not returned").await;
            drop(closed);
        };
        assert_eq!(tokio::join!(node.submit("x"), watching).0, Ok(1));
        until("the node is ready", || readiness(cluster.dir()).starts_with("HTTP/1.1 200")).await;

        assert_eq!(node.submit("bad").await, Err(NodeError::Stopped));
        until_reported(cluster.dir(), "failed", "the record is bad").await;
    });
}

#[test]
fn machines_that_have_all_lost_their_states_are_reported() {
    runtime().block_on(async {
        let settings = [&SETTINGS[..], &["http.plain=true"]].concat();
        let cluster = Cluster::start_with(2, &settings, |_| Ledger::default()).await.expect("starts");
        trim_beyond(&cluster.nodes()[0], cluster.dir(), 1).await;
        trim_beyond(&cluster.nodes()[1], cluster.dir(), 1).await;

        for name in ["n1", "n2"] {
            cluster.kill(name).await.expect("a node");
            for state in states_in(&cluster.dir().join(name).join("graven.toml")) {
                std::fs::remove_file(state).expect("removed");
            }
        }
        for name in ["n1", "n2"] {
            cluster.restart(name, Ledger::default()).await.expect("starts");
        }
        until_reported(cluster.dir(), "restoring", "no other node has it").await;
    });
}

#[test]
fn a_follower_that_removes_itself_learns_that_it_has_worked() {
    runtime().block_on(async {
        let cluster = Careless::new(|_| ()).start(3).await;
        let follower = follower_of(&cluster).await;
        let admin = follower.admin().await.expect("connects");

        let remove = MemberChange::Remove { name: follower.name().to_owned() };
        eventually(async || admin.change_members(&remove).await).await;
        assert!(failure_of(&follower).await.contains("was removed"));
    });
}

/// Blocks the machine's thread until the result is dropped.
pub(super) async fn block_machine<M: StateMachine>(node: &Node<M>) -> std::sync::mpsc::Sender<()> {
    let (enter, entered) = tokio::sync::oneshot::channel();
    let (release, released) = std::sync::mpsc::channel();
    let block = move |_: &M| enter.send(()).is_ok() && released.recv().is_ok();
    tokio::select! {
        answer = node.query(Consistency::Local, block) => panic!("the query has ended: {answer:?}"),
        _ = entered => release,
    }
}

/// A machine whose snapshot fails if it has applied exactly one record.
#[derive(Clone, Default)]
struct FlakySaver {
    records: usize,
}

impl WriteSnapshot for FlakySaver {
    fn write(self, _: &mut dyn Write) -> io::Result<()> {
        if self.records == 1 { Err(io::Error::other("a key must be a string")) } else { Ok(()) }
    }
}

impl StateMachine for FlakySaver {
    type Response = ();
    type Snapshot = FlakySaver;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<()>) -> Result<(), ApplyError> {
        self.records += batch.len();
        out.extend(batch.iter().map(|_| ()));
        Ok(())
    }

    fn snapshot(&mut self) -> FlakySaver {
        self.clone()
    }

    fn restore(_: &mut dyn Read) -> io::Result<FlakySaver> {
        Ok(FlakySaver::default())
    }
}

#[test]
fn a_failed_snapshot_is_reported_until_one_succeeds() {
    runtime().block_on(async {
        let cluster = Cluster::start_with(1, &["http.plain=true"], |_| FlakySaver::default()).await.expect("starts");
        let node = &cluster.nodes()[0];

        for fails in [true, false] {
            node.submit("x").await.expect("applied");
            assert_eq!(node.snapshot().await.is_err(), fails);
            eventually(async || {
                let text = String::from_utf8_lossy(&command(cluster.dir(), &["doctor"]).stdout).into_owned();
                let is_reported = text.contains("machine_unsaved") && text.contains("a key must be a string");
                let is_ready = readiness(cluster.dir()).starts_with("HTTP/1.1 200");
                if is_reported == fails && is_ready { Ok(()) } else { Err(text) }
            })
            .await;
        }
    });
}

#[test]
fn a_shutdown_ends_while_the_machine_is_stuck() {
    runtime().block_on(async {
        let cluster = Careless::new(|_| ()).start(1).await;
        let node = &cluster.nodes()[0];

        let _stuck = block_machine(node).await;
        assert_eq!(timeout(PATIENCE, node.shutdown()).await, Ok(Err(NodeError::Stopped)));
    });
}

/// A machine whose snapshots wait for a lock, and whose `apply` fails at the second record.
#[derive(Clone, Default)]
struct SlowSaver {
    began: Arc<tokio::sync::Notify>,
    lock: Arc<tokio::sync::Mutex<()>>,
}

impl WriteSnapshot for SlowSaver {
    fn write(self, _: &mut dyn Write) -> io::Result<()> {
        self.began.notify_one();
        drop(self.lock.blocking_lock());
        Ok(())
    }
}

impl StateMachine for SlowSaver {
    type Response = ();
    type Snapshot = SlowSaver;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<()>) -> Result<(), ApplyError> {
        out.push(());
        if batch[0].offset == 0 { Ok(()) } else { Err(ApplyError("the second record".to_owned())) }
    }

    fn snapshot(&mut self) -> SlowSaver {
        self.clone()
    }
}

#[test]
fn a_failure_is_reported_while_a_snapshot_blocks() {
    runtime().block_on(async {
        let machine = SlowSaver::default();
        let cluster = Cluster::start_with(1, &SETTINGS, |_| machine.clone()).await.expect("starts");
        let node = &cluster.nodes()[0];
        let _held = machine.lock.lock().await;

        node.submit("first").await.expect("applied");
        tokio::select! {
            saved = node.snapshot() => panic!("the snapshot has ended: {saved:?}"),
            () = machine.began.notified() => {}
        }

        node.submit("second").await.expect_err("not applied");
        let cause = timeout(PATIENCE, node.failed()).await.expect("the node fails").to_string();
        assert!(cause.contains("the second record"), "{cause}");
    });
}
