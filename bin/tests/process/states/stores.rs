//! Machines with their own store, which is the only copy of the trimmed records.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use graven::MemberChange;
use graven::init::join::JoiningNode;
use graven::node::{NodeError, StartError};
use graven::testing::{Cluster, ClusterError};

use super::calls::eventually;
use super::*;

const KEEP_BYTES: u64 = 256 << 10;
const SETTINGS: [&str; 3] = ["wal.segment_bytes=64K", "snapshot.bytes=64K", "snapshot.keep_bytes=256K"];

/// A store that outlives its machine, and keeps only what was synced.
#[derive(Debug, Default)]
struct Disk {
    synced: Mutex<(Ledger, Vec<u8>)>,
    snapshots: AtomicU64,
    /// Whether snapshots can be neither written nor restored.
    is_broken: AtomicBool,
    /// Whether the next snapshot panics while it is written.
    panics_once: AtomicBool,
    /// The amount by which `applied` is wrong.
    miscount: AtomicI64,
    /// Whether `applied` moves only with every tenth record, and with a sync.
    is_buffered: AtomicBool,
}

#[derive(Debug)]
struct Stored {
    ledger: Ledger,
    disk: Arc<Disk>,
}

impl Stored {
    fn open(disk: &Arc<Disk>) -> Stored {
        let ledger = Ledger { applied_here: 0, ..disk.synced.lock().expect("no panic").0 };
        Stored { ledger, disk: Arc::clone(disk) }
    }

    fn check_disk(&self) -> io::Result<()> {
        if self.disk.is_broken.load(Ordering::Relaxed) { Err(io::Error::other("the store is broken")) } else { Ok(()) }
    }
}

impl WriteSnapshot for Stored {
    fn write(self, out: &mut dyn Write) -> io::Result<()> {
        assert!(!self.disk.panics_once.swap(false, Ordering::Relaxed), "the test asked for this panic");
        self.check_disk()?;
        self.ledger.write(out)
    }
}

impl StateMachine for Stored {
    type Response = u64;
    type Snapshot = Stored;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
        self.ledger.apply(batch, out)
    }

    fn applied(&self) -> Option<u64> {
        if self.disk.is_buffered.load(Ordering::Relaxed) {
            let synced = self.disk.synced.lock().expect("no panic").0.records;
            return Some(synced.max(self.ledger.records / 10 * 10));
        }
        Some(self.ledger.records.saturating_add_signed(self.disk.miscount.load(Ordering::Relaxed)))
    }

    fn sync(&mut self, mark: &[u8]) -> Result<(), ApplyError> {
        *self.disk.synced.lock().expect("no panic") = (self.ledger, mark.to_vec());
        Ok(())
    }

    fn synced(&self) -> Option<Vec<u8>> {
        Some(self.disk.synced.lock().expect("no panic").1.clone())
    }

    fn snapshot(&mut self) -> Stored {
        self.disk.snapshots.fetch_add(1, Ordering::Relaxed);
        Stored { ledger: self.ledger, disk: Arc::clone(&self.disk) }
    }

    fn restored(&self, reader: &mut dyn Read) -> io::Result<Stored> {
        self.check_disk()?;
        *self.disk.synced.lock().expect("no panic") = (Ledger::restore(reader)?, Vec::new());
        Ok(Stored::open(&self.disk))
    }
}

async fn start_stores(count: usize) -> (Cluster<Stored>, Vec<Arc<Disk>>) {
    let disks = Vec::from_iter(std::iter::repeat_with(Arc::<Disk>::default).take(count));
    let machine = |name: &str| Stored::open(&disks[name[1..].parse::<usize>().expect("a number") - 1]);
    (Cluster::start_with(count, &SETTINGS, machine).await.expect("starts"), disks)
}

/// Submits `count` records of 10 kB, each with the byte `fill`.
async fn fill(node: &Node<Stored>, count: usize, fill: u8) {
    for _ in 0..count / 4 {
        node.submit_batch(vec![vec![fill; 10_000]; 4]).await.expect("applied");
    }
}

async fn state(node: &Node<Stored>) -> Ledger {
    eventually(async || node.query(Consistency::Linearizable, |stored| stored.ledger).await).await
}

/// Waits until no node stores more than three tails of log.
async fn until_short(cluster: &Cluster<Stored>) {
    for node in cluster.nodes() {
        let admin = node.admin().await.expect("connects");
        let check = async || match admin.node_report(node.name()).await.map(|report| report.status.bytes) {
            Ok(Some(bytes)) if bytes <= 3 * KEEP_BYTES => Ok(()),
            other => Err(other),
        };
        eventually(check).await;
    }
}

/// Waits until `node` has deleted the segments with its first `records` records.
async fn until_trimmed(node: &Node<Stored>, records: u64) {
    let admin = node.admin().await.expect("connects");
    let check = async || match admin.node_report(node.name()).await.map(|report| report.status) {
        Ok(status) if status.first_offset >= Some(records) && status.bytes <= Some(3 * KEEP_BYTES) => Ok(()),
        other => Err(other),
    };
    eventually(check).await;
}

async fn start_joining(cluster: &Cluster<Stored>, disk: &Arc<Disk>) -> Node<Stored> {
    let node = NewNode::parse(&format!("new=127.0.0.1:{}", free_base_port(1))).expect("good");
    let files = JoiningNode { dir: cluster.dir().to_owned(), node, settings: Vec::new() }.create().expect("made");
    let node = Node::start(NodeConfig::load(files.node_file).expect("made"), Stored::open(disk)).await.expect("starts");

    let admin = cluster.nodes()[0].admin().await.expect("connects");
    admin.change_members(&MemberChange::Add(node.as_member())).await.expect("added");
    node
}

#[test]
fn the_log_stays_short_without_snapshots_and_a_restart_applies_only_what_the_store_lacks() {
    runtime().block_on(async {
        let (cluster, disks) = start_stores(3).await;
        let n1 = &cluster.nodes()[0];
        fill(n1, 400, 1).await;
        until_short(&cluster).await;
        let before = state(n1).await;

        cluster.kill("n1").await.expect("a member");
        let synced = disks[0].synced.lock().expect("no panic").0.records;
        let after = state(&cluster.restart("n1", Stored::open(&disks[0])).await.expect("starts")).await;
        assert_eq!(after, Ledger { applied_here: 400 - synced, ..before });

        // A node that fell behind the tail on a busy machine may have asked for a state.
        let snapshots: u64 = disks.iter().map(|disk| disk.snapshots.load(Ordering::Relaxed)).sum();
        assert!(snapshots <= 4, "{snapshots} snapshots; periodic ones would be more than a hundred");
    });
}

#[test]
fn a_new_member_and_a_backup_get_the_state_on_demand() {
    runtime().block_on(async {
        let (cluster, _disks) = start_stores(1).await;
        let n1 = &cluster.nodes()[0];
        fill(n1, 200, 1).await;
        until_short(&cluster).await;

        let new = start_joining(&cluster, &Arc::default()).await;
        let admin = n1.admin().await.expect("connects");
        let promote = MemberChange::Promote { name: "new".to_owned() };
        tokio::join!(fill(n1, 100, 2), eventually(async || admin.change_members(&promote).await));
        assert_eq!(state(&new).await.sum, state(n1).await.sum);

        // The state that was written for the new member is too old for this backup.
        fill(n1, 200, 3).await;
        until_short(&cluster).await;
        let expected = state(n1).await;
        let path = |name: &str| cluster.dir().join(name).to_str().expect("UTF-8").to_owned();
        run(["backup", "--client", &path("client.toml"), &path("backup")]).expect(0);

        let node = format!("n1=127.0.0.1:{}", free_base_port(1));
        run(["restore", &path("backup"), "--dir", &path("restored"), "--node", &node]).expect(0);
        let config = NodeConfig::load(path("restored/n1/graven.toml")).expect("restored");
        let restored = state(&Node::start(config, Stored::open(&Arc::default())).await.expect("starts")).await;
        assert_eq!((restored.records, restored.sum), (expected.records, expected.sum));
    });
}

#[test]
fn a_state_that_cannot_be_written_or_restored_gives_its_cause_and_no_vote() {
    runtime().block_on(async {
        let (cluster, disks) = start_stores(1).await;
        let n1 = &cluster.nodes()[0];
        fill(n1, 200, 1).await;
        until_short(&cluster).await;

        let broken = Arc::new(Disk { is_broken: true.into(), ..Disk::default() });
        let new = start_joining(&cluster, &broken).await;
        let fatal = tokio::time::timeout(PATIENCE, new.failed()).await.expect("it stops").to_string();
        assert!(fatal.contains("cannot restore") && fatal.contains("the store is broken"), "{fatal}");
        assert_eq!(new.submit("x").await, Err(NodeError::Stopped));

        fill(n1, 200, 2).await;
        until("the state for the new member is outdated", || n1.status().first_offset > 200).await;
        disks[0].is_broken.store(true, Ordering::Relaxed);
        let admin = n1.admin().await.expect("connects");
        admin.change_members(&MemberChange::Promote { name: "new".to_owned() }).await.expect_err("it has no state");
        let error = admin.own_state(Some("n1"), 300).await.expect_err("not written").to_string();
        assert!(error.contains("cannot write the state") && error.contains("the store is broken"), "{error}");
    });
}

#[test]
fn a_store_that_is_ahead_of_the_log_or_of_another_history_stops_the_node() {
    runtime().block_on(async {
        let (other, other_disks) = start_stores(1).await;
        fill(&other.nodes()[0], 8, 1).await;
        assert_eq!(other.nodes()[0].snapshot().await, Ok(8));

        let (cluster, disks) = start_stores(1).await;
        for expected in ["has applied 8 records, but the log ends after 4", "was made from another log"] {
            fill(&cluster.nodes()[0], 4, 2).await;
            match cluster.restart("n1", Stored::open(&other_disks[0])).await {
                Err(ClusterError::Start(StartError::Store { why, .. })) => assert!(why.contains(expected), "{why}"),
                other => panic!("{other:?}"),
            }
            cluster.restart("n1", Stored::open(&disks[0])).await.expect("its own store fits");
        }
    });
}

/// About one kill in thirty comes before the node has noted its last commit.
#[test]
fn a_node_whose_store_is_ahead_of_the_known_commit_leads_again() {
    runtime().block_on(async {
        let (cluster, disks) = start_stores(1).await;
        for round in 1..=40 {
            let n1 = &cluster.nodes()[0];
            fill(n1, 8, 1).await;
            assert_eq!(n1.snapshot().await, Ok(8 * round));

            cluster.kill("n1").await.expect("a member");
            let restarted = cluster.restart("n1", Stored::open(&disks[0])).await.expect("starts");

            // Queries keep the machine's thread from ever waiting long for the log.
            let check = async || {
                restarted.query(Consistency::Local, |_| ()).await.expect("answered");
                if restarted.leads() { Ok(()) } else { Err("it does not lead") }
            };
            eventually(check).await;
        }
    });
}

#[test]
fn a_store_gets_its_mark_with_its_first_record() {
    runtime().block_on(async {
        let (cluster, disks) = start_stores(1).await;
        let n1 = &cluster.nodes()[0];
        n1.submit("x").await.expect("applied");

        // The machine's thread syncs before it takes the query.
        state(n1).await;
        assert!(!disks[0].synced.lock().expect("no panic").1.is_empty());
    });
}

#[test]
fn the_only_member_stops_with_a_lost_store_and_leaves_a_foreign_one_alone() {
    runtime().block_on(async {
        let (other, other_disks) = start_stores(1).await;
        fill(&other.nodes()[0], 4, 1).await;
        assert_eq!(other.nodes()[0].snapshot().await, Ok(4));

        let (cluster, disks) = start_stores(1).await;
        fill(&cluster.nodes()[0], 200, 2).await;
        until_trimmed(&cluster.nodes()[0], 100).await;

        // This store ends before the log's front, where no hash can be compared.
        match cluster.restart("n1", Stored::open(&other_disks[0])).await {
            Err(ClusterError::Start(StartError::Store { why, .. })) => assert!(why.contains("another log"), "{why}"),
            other => panic!("{other:?}"),
        }

        let error = cluster.restart("n1", Stored::open(&Arc::default())).await.expect_err("no state").to_string();
        assert!(error.contains("its store has 0 records") && error.contains("restore a backup"), "{error}");

        let mended = cluster.restart("n1", Stored::open(&disks[0])).await.expect("its own store fits");
        assert_eq!(state(&mended).await.records, 200);
    });
}

/// The machine of this test has no store, so that [`Node::snapshot`] writes a file.
#[test]
fn a_snapshot_is_written_after_one_that_panicked() {
    struct Fragile(Stored);

    impl StateMachine for Fragile {
        type Response = u64;
        type Snapshot = Stored;

        fn apply(&mut self, batch: &[Record], out: &mut Vec<u64>) -> Result<(), ApplyError> {
            self.0.apply(batch, out)
        }

        fn snapshot(&mut self) -> Stored {
            self.0.snapshot()
        }
    }

    runtime().block_on(async {
        let disk = Arc::new(Disk { panics_once: true.into(), ..Disk::default() });
        let cluster = Cluster::start(1, |_| Fragile(Stored::open(&disk))).await.expect("starts");
        let n1 = &cluster.nodes()[0];
        n1.submit("x").await.expect("applied");

        let error = n1.snapshot().await.expect_err("it panics").to_string();
        assert!(error.contains("`WriteSnapshot::write` has panicked"), "{error}");
        assert_eq!(n1.snapshot().await, Ok(1));
    });
}

#[test]
fn a_program_makes_a_backup_without_a_client_file() {
    runtime().block_on(async {
        let (cluster, _disks) = start_stores(1).await;
        let n1 = &cluster.nodes()[0];
        fill(n1, 200, 1).await;
        until_short(&cluster).await;
        std::fs::remove_file(cluster.dir().join("client.toml")).expect("made by init");

        let path = |name: &str| cluster.dir().join(name).to_str().expect("UTF-8").to_owned();
        let admin = n1.admin().await.expect("connects");
        let manifest = graven::backup::create(&admin, path("backup")).await.expect("complete");
        assert_eq!(manifest.state.map(|file| file.offset), Some(200));
        let error = graven::backup::create(&admin, path("backup")).await.expect_err("taken").to_string();
        assert!(error.contains("is not empty"), "{error}");

        let node = format!("n1=127.0.0.1:{}", free_base_port(1));
        run(["restore", &path("backup"), "--dir", &path("restored"), "--node", &node]).expect(0);
        let config = NodeConfig::load(path("restored/n1/graven.toml")).expect("restored");
        let restored = Node::start(config, Stored::open(&Arc::default())).await.expect("starts");
        assert_eq!(state(&restored).await.sum, state(n1).await.sum);
    });
}

/// Such a machine has only `applied`, and so depends on periodic snapshots.
#[test]
fn a_machine_that_resumes_gets_a_snapshot_although_no_run_is_long_enough() {
    runtime().block_on(async {
        let resumable = Ledger { has_store: true, ..Ledger::default() };
        let cluster = Cluster::start_with(1, &SETTINGS, |_| resumable).await.expect("starts");
        for _ in 0..3 {
            let node = cluster.nodes().remove(0);
            node.submit(vec![0; 25_000]).await.expect("applied");
            if ledger(&node).await.records < 3 {
                cluster.restart("n1", ledger(&node).await).await.expect("starts");
            }
        }
        until("a snapshot is written", || !states_in(&cluster.dir().join("n1/graven.toml")).is_empty()).await;
    });
}

#[test]
fn a_deleted_snapshot_is_written_again() {
    runtime().block_on(async {
        let cluster = Cluster::start_with(1, &SETTINGS[..2], |_| Ledger::default()).await.expect("starts");
        let config = cluster.dir().join("n1/graven.toml");
        let node = cluster.nodes().remove(0);
        while config.with_file_name("data").join("0000000000000001.seg").exists() {
            node.submit(vec![0; 25_000]).await.expect("applied");
        }

        let records = node.snapshot().await.expect("written");
        // The node may be removing an outdated one just now.
        states_in(&config).into_iter().for_each(|file| drop(std::fs::remove_file(file)));
        until("there is a snapshot again", || !states_in(&config).is_empty()).await;
        assert_eq!(node.snapshot().await, Ok(records));
        assert_eq!(ledger(&cluster.restart("n1", Ledger::default()).await.expect("starts")).await.records, records);
    });
}

#[test]
fn an_applied_offset_that_is_ahead_stops_the_node() {
    runtime().block_on(async {
        let (cluster, disks) = start_stores(1).await;
        let n1 = &cluster.nodes()[0];
        fill(n1, 4, 1).await;
        assert_eq!(n1.snapshot().await, Ok(4));

        disks[0].miscount.store(1, Ordering::Relaxed);
        assert_eq!(n1.submit("x").await, Err(NodeError::Stopped));
        let failure = n1.failed().await.to_string();
        assert!(failure.contains("5 records, but `applied` returns 6"), "{failure}");
    });
}

#[test]
fn a_store_that_buffers_exactly_one_record_keeps_running() {
    runtime().block_on(async {
        let (cluster, disks) = start_stores(1).await;
        disks[0].is_buffered.store(true, Ordering::Relaxed);
        assert_eq!(cluster.nodes()[0].submit_batch(["x"; 11]).await, Ok(Vec::from_iter(1..=11)));
    });
}

#[test]
fn a_backup_fails_if_no_node_could_restore_its_state() {
    runtime().block_on(async {
        let (cluster, disks) = start_stores(1).await;
        let n1 = &cluster.nodes()[0];
        fill(n1, 100, 1).await;
        until_trimmed(n1, 1).await;

        disks[0].miscount.store(-1, Ordering::Relaxed);
        let admin = n1.admin().await.expect("connects");
        let made = graven::backup::create(&admin, cluster.dir().join("backup")).await;
        let error = made.expect_err("the offset is wrong").to_string();
        assert!(error.contains("100 records, but `applied` returns 99"), "{error}");
    });
}

#[test]
fn a_backup_ends_while_the_machine_is_stuck() {
    runtime().block_on(async {
        let (cluster, _disks) = start_stores(1).await;
        let n1 = &cluster.nodes()[0];
        fill(n1, 100, 1).await;
        until_trimmed(n1, 1).await;

        let _stuck = careless::block_machine(n1).await;

        let admin = n1.admin().await.expect("connects");
        let backup = graven::backup::create(&admin, cluster.dir().join("backup"));
        let error = tokio::time::timeout(2 * PATIENCE, backup).await.expect("ends").expect_err("no state").to_string();
        assert!(error.contains("has not returned from a call"), "{error}");
    });
}
