//! Embedded nodes with saved state machines: the log before a saved state is trimmed, restarts are
//! short, and a lagging follower receives a snapshot.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use graven::config::NodeConfig;
use graven::init::{NewCluster, NewNode, Setting};
use graven::{ApplyError, Consistency, ErrorCode, Failure, Node, Record, StateMachine, WriteSnapshot};

use crate::common::{PATIENCE, connect, free_base_port, run};

#[cfg(feature = "all-tests")]
mod backup;
#[cfg(feature = "all-tests")]
mod beside_streams;
#[cfg(feature = "all-tests")]
mod calls;
#[cfg(feature = "all-tests")]
mod careless;
#[cfg(feature = "all-tests")]
mod copies;
#[cfg(feature = "all-tests")]
mod kv;
#[cfg(feature = "all-tests")]
mod lagging_stores;
#[cfg(feature = "all-tests")]
mod seeded;
#[cfg(feature = "all-tests")]
mod stores;

/// Counts and adds up all records, and counts those applied since the last start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Ledger {
    records: u64,
    sum: u64,
    applied_here: u64,
    /// Whether the machine reports its applied offset to the node, as one with a durable store
    /// does.
    has_store: bool,
}

impl WriteSnapshot for Ledger {
    fn write(self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.records.to_le_bytes())?;
        out.write_all(&self.sum.to_le_bytes())
    }
}

impl StateMachine for Ledger {
    type Response = u64;
    type Snapshot = Ledger;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        for record in batch {
            if record.offset != self.records {
                return Err(ApplyError(format!("offset {} after {} records", record.offset, self.records)));
            }
            self.records += 1;
            self.applied_here += 1;
            // The sum depends on the order of the records.
            self.sum =
                record.payload.iter().fold(self.sum, |sum, byte| sum.wrapping_mul(31).wrapping_add(u64::from(*byte)));
            out.push(self.records);
        }
        Ok(())
    }

    fn applied(&self) -> Option<u64> {
        self.has_store.then_some(self.records)
    }

    fn snapshot(&mut self) -> Ledger {
        *self
    }

    fn restore(reader: &mut dyn Read) -> io::Result<Ledger> {
        let mut word = || {
            let mut bytes = [0; 8];
            reader.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
        };
        Ok(Ledger { records: word()?, sum: word()?, ..Ledger::default() })
    }
}

/// The configurations of a cluster with small segments and frequent snapshots.
fn cluster(dir: &Path, nodes: u16) -> Vec<PathBuf> {
    let base = free_base_port(nodes);
    let node = |number: u16| NewNode::parse(&format!("n{number}=127.0.0.1:{}", base + number * 10 - 10)).expect("good");
    let setting = |text: &str| Setting::parse(text).expect("good");
    let settings = vec![setting("wal.segment_bytes=64K"), setting("snapshot.bytes=64K")];
    NewCluster { dir: dir.to_owned(), nodes: (1..=nodes).map(node).collect(), settings }
        .create()
        .expect("made")
        .node_files
}

async fn start(file: &Path) -> Node<Ledger> {
    start_with(file, Ledger::default()).await
}

async fn start_with(file: &Path, machine: Ledger) -> Node<Ledger> {
    Node::start(NodeConfig::load(file).expect("made by init"), machine).await.expect("starts")
}

async fn start_all(files: &[PathBuf]) -> Vec<Node<Ledger>> {
    let mut nodes = Vec::new();
    for file in files {
        nodes.push(start(file).await);
    }
    nodes
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, waiting).await.unwrap_or_else(|_| panic!("it never came that {what}"));
}

/// Proposes `count` records of 200 bytes at the leader, several at a time.
async fn propose(nodes: &[Node<Ledger>], count: usize) {
    until("a node leads", || nodes.iter().any(Node::leads)).await;
    let mut done = 0;
    while done < count {
        let Some(leader) = nodes.iter().find(|node| node.leads()) else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let batch: Vec<_> =
            (done..count.min(done + 50)).filter_map(|number| leader.propose(format!("{number:0200}")).ok()).collect();
        for proposal in batch {
            done += usize::from(proposal.await.is_ok());
        }
    }
}

/// The state from a linearizable read, which is retried until there is a leader.
async fn ledger(node: &Node<Ledger>) -> Ledger {
    let reading = async {
        loop {
            match node.query(Consistency::Linearizable, |ledger| *ledger).await {
                Ok(ledger) => return ledger,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    tokio::time::timeout(PATIENCE, reading).await.expect("a leader confirms it")
}

/// Runs a cluster until each node has saved its state machine and trimmed the log before that.
/// Returns the state.
async fn work_and_stop(files: &[PathBuf]) -> Ledger {
    let nodes = start_all(files).await;
    propose(&nodes, 4000).await;
    until("all let go of their first records", || nodes.iter().all(|node| node.status().first_offset > 1000)).await;
    // Two nodes with a snapshot are enough for a trim, so the third one may not have its own yet.
    until("each has one", || files.iter().all(|file| !states_in(file).is_empty())).await;
    for file in files {
        let open = open_files_of(file);
        assert!((1..40).contains(&open), "{open} files are open, with 261 spare segments");
    }

    let held = ledger(&nodes[0]).await;
    assert!(held.records >= 4000, "{held:?}");
    for node in nodes {
        node.shutdown().await.expect("it runs");
    }
    held
}

fn open_files_of(config: &Path) -> usize {
    let dir = NodeConfig::load(config).expect("made by init").data_dir.canonicalize().expect("exists");
    let descriptors = std::fs::read_dir("/proc/self/fd").expect("the process's descriptors");
    descriptors.flatten().filter(|entry| entry.path().read_link().is_ok_and(|path| path.starts_with(&dir))).count()
}

fn states_in(config: &Path) -> Vec<PathBuf> {
    let dir = NodeConfig::load(config).expect("made by init").data_dir;
    let entries = std::fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let mut states: Vec<_> = entries
        .filter(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("state-")))
        .collect();
    states.sort();
    states
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime")
}

#[test]
fn a_restart_goes_on_from_the_newest_snapshot_and_the_log_before_it_is_gone() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = cluster(dir.path(), 3);
    runtime().block_on(async {
        let before = work_and_stop(&files).await;
        for file in &files {
            let kept = states_in(file).len();
            // Up to two more may have been in use for a transfer when this node stopped.
            assert!((1..=4).contains(&kept), "{kept} snapshots are kept");
        }
        let nodes = start_all(&files).await;
        for node in &nodes {
            let after = ledger(node).await;
            assert_eq!((after.records, after.sum), (before.records, before.sum));
            assert!(after.applied_here < before.records / 2, "only the tail was applied again: {after:?}");
        }
        propose(&nodes, 10).await;
        for node in nodes {
            node.shutdown().await.expect("it runs");
        }
    });
}

/// Any leader answers, and identifies each client by its certificate.
#[test]
fn clients_call_the_program_that_embeds_the_nodes() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = cluster(dir.path(), 3);
    run(["certs", "client", "alice", "--dir", dir.path().to_str().expect("a path"), "--role", "append"]).expect(0);
    runtime().block_on(async {
        let nodes = start_all(&files).await;
        let alice = connect(&dir.path().join("client-alice/client.toml")).await;
        let none = alice.call("hello").await.expect_err("no program takes calls yet");
        assert_eq!(none.code(), ErrorCode::Usage);
        for node in &nodes {
            node.on_call(|node, call| async move {
                if call.request.is_empty() {
                    return Err(Failure::refused(ErrorCode::Conflict, "nothing was asked"));
                }
                let record = format!("{}: {}", call.caller, String::from_utf8_lossy(&call.request));
                let number = node.propose(record.clone())?.await?;
                Ok(format!("{number} {record}").into())
            });
        }
        let refused = alice.call("").await.expect_err("the program refuses it");
        assert_eq!((refused.code(), refused.to_string().as_str()), (ErrorCode::Conflict, "nothing was asked"));
        for (number, node) in (1..).zip(["n1", "n2", "n3"]) {
            until("the node takes the leadership", || nodes.iter().any(Node::leads)).await;
            // A transfer to a lagging node is refused. The present leader then answers.
            let _ = connect(&dir.path().join("client.toml")).await.transfer(node).await;
            let answer = alice.call(format!("hello {node}")).await.expect("answered");
            assert_eq!(answer, format!("{number} alice: hello {node}"));
        }
        let large = alice.call(vec![0; (1 << 20) + 1]).await.expect_err("too large");
        assert_eq!(large.code(), ErrorCode::TooLarge);
        for node in nodes {
            node.shutdown().await.expect("it runs");
        }
    });
}

#[test]
fn a_machine_that_lost_its_store_is_given_its_own_nodes_state() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = cluster(dir.path(), 1);
    let first_segment = NodeConfig::load(&files[0]).expect("made by init").data_dir.join("0000000000000001.seg");
    runtime().block_on(async {
        let nodes = start_all(&files).await;
        while first_segment.exists() {
            assert!(nodes[0].status().next_offset < 500_000, "100 MB were appended without a trim");
            propose(&nodes, 500).await;
        }
        let before = ledger(&nodes[0]).await;
        for node in nodes {
            node.shutdown().await.expect("it runs");
        }
        // There is no other node that could send a snapshot.
        let node = start_with(&files[0], Ledger { has_store: true, ..Ledger::default() }).await;
        let found = ledger(&node).await;
        assert_eq!((found.records, found.sum), (before.records, before.sum));
        assert!(found.applied_here < before.records, "{found:?}");
        node.shutdown().await.expect("it runs");
    });
}

#[test]
fn a_machine_with_a_store_is_given_what_it_has_not_applied_and_no_more() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = cluster(dir.path(), 1);
    runtime().block_on(async {
        let nodes = start_all(&files).await;
        propose(&nodes, 100).await;
        // The state in the machine's own store.
        let stored = ledger(&nodes[0]).await;
        propose(&nodes, 50).await;
        let before = ledger(&nodes[0]).await;
        for node in nodes {
            node.shutdown().await.expect("it runs");
        }
        let node = start_with(&files[0], Ledger { has_store: true, applied_here: 0, ..stored }).await;
        let found = ledger(&node).await;
        assert_eq!((found.records, found.sum), (before.records, before.sum));
        assert_eq!(found.applied_here, before.records - stored.records);
        node.shutdown().await.expect("it runs");
    });
}

#[test]
fn a_node_that_was_away_for_long_is_given_a_state_and_the_tail() {
    let dir = tempfile::tempdir().expect("a directory");
    let files = cluster(dir.path(), 3);
    runtime().block_on(async {
        let mut nodes = start_all(&files).await;
        propose(&nodes, 100).await;
        let away = nodes.pop().expect("three");
        let name = format!("n{}", files.len());
        away.shutdown().await.expect("it runs");
        propose(&nodes, 5000).await;
        until("the others let go of what it lacks", || nodes.iter().all(|node| node.status().first_offset > 2000))
            .await;
        let back = start(&files[2]).await;
        let all = ledger(&nodes[0]).await;
        let there = ledger(&back).await;
        assert_eq!((there.records, there.sum), (all.records, all.sum), "{name} has what the others have");
        assert!(there.applied_here < 3000, "most came with a state: {there:?}");
        assert_eq!(states_in(&files[2]).len(), 1, "it is its own snapshot now");
        nodes.push(back);
        propose(&nodes, 500).await;
        for node in nodes {
            node.shutdown().await.expect("it runs");
        }
    });
}

#[cfg(feature = "all-tests")]
mod slow {
    use serde_json::json;

    use super::*;

    /// The path to which a damaged state is moved.
    fn aside(state: &Path) -> PathBuf {
        state.with_file_name(format!("{}.damaged", state.file_name().expect("a name").to_string_lossy()))
    }

    #[test]
    fn a_damaged_snapshot_is_kept_aside_and_the_one_before_it_used() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = cluster(dir.path(), 1);
        runtime().block_on(async {
            let nodes = start_all(&files).await;
            propose(&nodes, 3000).await;
            until("two snapshots are kept", || states_in(&files[0]).len() == 2).await;
            let before = ledger(&nodes[0]).await;
            for node in nodes {
                node.shutdown().await.expect("it runs");
            }
            let states = states_in(&files[0]);
            let newest = states.last().expect("a snapshot");
            let whole = std::fs::read(newest).expect("a file");
            let data = newest.parent().expect("a directory").to_str().expect("UTF-8");
            run(["wal", "verify", data]).expect(0);
            // Damage in the only chunk, and in the header, which the next start finds.
            for (at, place) in [(140, (json!(0), json!(128), json!(152))), (whole.len() / 2, Default::default())] {
                let mut bytes = whole.clone();
                bytes[at] ^= 1;
                std::fs::write(newest, bytes).expect("written");
                let done = run(["wal", "verify", "--json", data]).expect(6);
                let file = &done.error()["details"]["files"][0];
                assert_eq!(file["file"], *newest.file_name().expect("a name").to_string_lossy(), "{done:?}");
                assert_eq!((file["chunk"].clone(), file["from"].clone(), file["to"].clone()), place, "{done:?}");
            }
            let nodes = start_all(&files).await;
            let after = ledger(&nodes[0]).await;
            assert_eq!((after.records, after.sum), (before.records, before.sum));
            assert!(aside(newest).exists(), "{} is kept", newest.display());
            for node in nodes {
                node.shutdown().await.expect("it runs");
            }
        });
    }

    #[test]
    fn a_node_whose_snapshots_are_all_damaged_is_given_another_nodes() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = cluster(dir.path(), 3);
        runtime().block_on(async {
            let before = work_and_stop(&files).await;
            let damaged = states_in(&files[2]);
            for state in &damaged {
                let mut bytes = std::fs::read(state).expect("a file");
                let middle = bytes.len() / 2;
                bytes[middle] ^= 1;
                std::fs::write(state, bytes).expect("written");
            }
            let nodes = start_all(&files).await;
            let after = ledger(&nodes[2]).await;
            assert_eq!((after.records, after.sum), (before.records, before.sum));
            for state in &damaged {
                assert!(aside(state).exists(), "{} is kept aside", state.display());
            }
            for node in nodes {
                node.shutdown().await.expect("it runs");
            }
        });
    }
}
