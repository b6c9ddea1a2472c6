//! Fetches snapshots from real listeners that disconnect, have damaged files, or lack the snapshot.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use graven_frame::{Frame, Group};
use graven_net::bulk::{BulkSource, CheckpointReader, FrameRange, SnapshotReader};
use graven_net::peer::{Roster, RosterEntry};
use graven_net::server::{
    AppendReply, Busy, Caller, ErrorCode, Failure, Feed, FeedItem, LeaderView, Opened, Request, Response, Server,
    ServerConfig, Service, SubscribeRequest,
};
use graven_net::tls::{Authority, TlsFiles};
use graven_raft::NodeId;
use graven_snapshot::body::{BodyWriter, CHUNK_BYTES, Header, Name, verify};
use tokio::sync::watch;

use super::*;
use crate::context::snapshot_readers::SnapshotReaders;
use crate::embedded::machine_snapshots;
use crate::metrics::Counter;
use crate::transfer::snapshot_source::SnapshotSource;

#[cfg(feature = "all-tests")]
mod killed;
mod speed;

/// The path of a test in `module`, for running it alone in another process of this test binary.
fn own_test(test: &str, module: &str) -> String {
    let (_, path) = module.split_once("::").unwrap();
    format!("{path}::{test}")
}

const CLUSTER: u128 = 0x9ec5;
/// Id of the fetching node.
const SELF: u64 = 9;
const MIB: u64 = CHUNK_BYTES as u64;

struct NoService;

struct NoFeed;

impl Feed for NoFeed {
    async fn next(&mut self, _max_bytes: usize) -> FeedItem {
        FeedItem::Done
    }
}

impl Service for NoService {
    type Feed = NoFeed;

    fn append(&self, group: Group, reply: AppendReply) -> Result<(), Busy> {
        Err(Busy(Box::new((group, reply))))
    }

    async fn ready(&self) {
        std::future::pending().await
    }

    async fn unary(&self, _caller: Caller, _request: Request) -> Response {
        Response::Failed(Failure::refused(ErrorCode::Internal, "nothing here"))
    }

    async fn subscribe(&self, _caller: Caller, _request: SubscribeRequest) -> Result<Opened<NoFeed>, Failure> {
        Err(Failure::refused(ErrorCode::Internal, "nothing here"))
    }

    fn leader(&self) -> watch::Receiver<LeaderView> {
        watch::channel(LeaderView::default()).1
    }
}

/// A node that serves only snapshots and counts the chunks it sends.
struct Giver {
    node: u64,
    source: SnapshotSource,
    given: Arc<AtomicU64>,
}

impl BulkSource for Giver {
    fn local(&self) -> BulkIdentity {
        BulkIdentity { cluster: CLUSTER, node: self.node, incarnation: 1 }
    }

    fn roster(&self) -> Roster {
        let entry =
            |id: u64| (NodeId(id), RosterEntry { name: format!("n{id}"), address: String::new(), incarnation: 0 });
        Roster { members: (1..=SELF).map(entry).collect::<BTreeMap<_, _>>(), newest: NodeId(SELF) }
    }

    fn frames(&self, _wanted: FrameRange, _max_bytes: usize) -> Result<Vec<Frame>, Refusal> {
        Err(Refusal::Busy)
    }

    fn checkpoint(&self) -> Result<Box<dyn CheckpointReader>, Refusal> {
        Err(Refusal::NoCheckpoint)
    }

    fn snapshots(&self) -> Result<Vec<Bytes>, Refusal> {
        self.source.heads()
    }

    fn snapshot(&self, wanted: SnapshotWanted, begun: &[u8]) -> Result<Box<dyn SnapshotReader>, Refusal> {
        Ok(Box::new(Counted(self.source.open(wanted, begun)?, self.given.clone())))
    }
}

struct Counted(Box<dyn SnapshotReader>, Arc<AtomicU64>);

/// A test sets a serving node's sent-chunks counter to this value to make all of that node's chunk
/// reads fail.
const UNREADABLE: u64 = 1 << 60;

impl SnapshotReader for Counted {
    fn head(&self) -> &[u8] {
        self.0.head()
    }

    fn chunks(&self) -> u64 {
        self.0.chunks()
    }

    fn chunk(&mut self, number: u64) -> Result<Bytes, Refusal> {
        if self.1.load(Ordering::SeqCst) >= UNREADABLE {
            return Err(Refusal::Busy);
        }
        let chunk = self.0.chunk(number)?;
        self.1.fetch_add(1, Ordering::SeqCst);
        Ok(chunk)
    }
}

/// A cluster's certificate authority and one directory per node.
struct House {
    authority: Authority,
    dir: tempfile::TempDir,
    lost: Arc<AtomicU64>,
    readers: SnapshotReaders,
}

impl House {
    fn new() -> House {
        let (authority, dir) = (Authority::create(CLUSTER).unwrap(), tempfile::tempdir().unwrap());
        House { authority, dir, lost: Arc::default(), readers: SnapshotReaders::default() }
    }

    fn disk(&self, node: u64) -> RealDisk {
        let path = self.dir.path().join(format!("n{node}"));
        std::fs::create_dir_all(&path).unwrap();
        RealDisk::open(path)
    }

    fn tls(&self, node: u64) -> TlsIdentity {
        let issued = self.authority.issue_node(&format!("n{node}"), node, ["127.0.0.1"]).unwrap();
        let files = tls_files(self.dir.path(), node);
        std::fs::write(&files.ca, self.authority.certificate_pem()).unwrap();
        std::fs::write(&files.certificate, &issued.certificate_pem).unwrap();
        std::fs::write(&files.key, &issued.key_pem).unwrap();
        TlsIdentity::load(files).unwrap()
    }

    async fn serve(&self, node: u64, address: Option<SocketAddr>, given: &Arc<AtomicU64>) -> (Server, Peer) {
        let config = ServerConfig::new(address.unwrap_or_else(|| "127.0.0.1:0".parse().unwrap()));
        let lost = self.lost.clone();
        let lost = Box::new(move |id| lost.store(id, Ordering::SeqCst));
        let source = SnapshotSource::new(self.disk(node), self.readers.clone(), Arc::default(), lost);
        let giver = Giver { node, source, given: given.clone() };
        let (giver, until) = (Arc::new(giver), std::time::Instant::now() + Duration::from_secs(30));
        let server = loop {
            match Server::start_with_bulk(config.clone(), self.tls(node), NoService, giver.clone()).await {
                // Retry the bind. A child process that another test has forked keeps the previous
                // server's socket open until the child calls `exec`.
                Err(graven_net::server::StartError::Bind { .. }) if std::time::Instant::now() < until => {
                    tokio::task::yield_now().await
                }
                started => break started.unwrap(),
            }
        };
        let address = server.local_address().to_string();
        (server, Peer { name: format!("n{node}"), id: node, address, peer_address: String::new() })
    }

    fn fetcher(&self, bytes_per_second: u64) -> SnapshotFetcher {
        fetcher(self.disk(SELF), self.tls(SELF), bytes_per_second)
    }

    /// Writes the same snapshot to each of `nodes`.
    fn put(&self, nodes: &[u64], name: Name, bytes: u64) -> Info {
        let header = Header { cluster: CLUSTER, id: 77, name, offset: 500, timestamp_ms: 3 };
        let body: Vec<u8> = (0..bytes).map(|at| (at.wrapping_mul(0x9E37_79B9) >> 13) as u8).collect();
        let write = |node: &u64| {
            let mut writer = BodyWriter::create(&self.disk(*node), header.clone(), Options::default()).unwrap();
            writer.put(&body).unwrap();
            writer.finish().unwrap()
        };
        let written: Vec<Info> = nodes.iter().map(write).collect();
        written[0].clone()
    }

    /// Saves an empty state machine snapshot at `offset` on `node`. Then removes outdated snapshots
    /// there, as a real node would.
    fn save(&self, node: u64, offset: u64) -> Info {
        let disk = self.disk(node);
        let header = Header { cluster: CLUSTER, id: offset, name: Name::OWN, offset, timestamp_ms: 4 };
        let saved = BodyWriter::create(&disk, header, Options::default()).unwrap().finish().unwrap();
        machine_snapshots::remove_older(&LogActivity::default(), &self.readers, &disk, None).unwrap();
        saved
    }

    fn check(&self, info: &Info) {
        assert_eq!(verify(&self.disk(SELF), &info.header.file_name()).unwrap(), *info);
        let names = std::fs::read_dir(self.disk(SELF).path()).unwrap().count();
        assert_eq!(names, 1, "nothing half is left");
    }
}

fn tls_files(dir: &Path, node: u64) -> TlsFiles {
    let path = |end: &str| dir.join(format!("n{node}.{end}"));
    TlsFiles { ca: path("ca"), certificate: path("crt"), key: path("key") }
}

fn fetcher(disk: RealDisk, tls: TlsIdentity, bytes_per_second: u64) -> SnapshotFetcher {
    SnapshotFetcher {
        local: BulkIdentity { cluster: CLUSTER, node: SELF, incarnation: 1 },
        tls,
        disk,
        bytes_per_second,
        keep_free_bytes: 0,
        pause: Duration::from_millis(20),
        log_activity: Arc::default(),
        fetched_bytes: Counter::default(),
    }
}

fn name() -> Name {
    Name::new("orders").unwrap()
}

const ANY: &(dyn Fn(&Info) -> bool + Send + Sync) = &|_| true;

/// One peer's snapshot file has a damaged chunk. That chunk must not be sent, and the rest of the
/// snapshot must come from the other peer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_at_the_sender_is_set_aside_and_another_peer_is_asked() {
    let house = House::new();
    let info = house.put(&[1, 2], name(), 9 * MIB + 1);
    let file = house.disk(1).path().join(info.header.file_name());
    let mut bytes = std::fs::read(&file).unwrap();
    bytes[5 * CHUNK_BYTES] ^= 1;
    std::fs::write(&file, bytes).unwrap();
    let (first, second) = (Arc::default(), Arc::default());
    let (one, peer_one) = house.serve(1, None, &first).await;
    let (two, peer_two) = house.serve(2, None, &second).await;
    let peers = move || vec![peer_one.clone(), peer_two.clone()];
    let fetched = house.fetcher(0).fetch(SnapshotWanted::Id(77), &peers, ANY).await.unwrap();
    assert_eq!(fetched, info);
    house.check(&info);
    assert_eq!((first.load(Ordering::SeqCst), second.load(Ordering::SeqCst)), (4, 6), "nothing was sent twice");
    assert!(!file.exists() && file.with_extension("damaged").exists());
    assert_eq!(house.lost.load(Ordering::SeqCst), 77);
    one.close().await;
    two.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_of_a_machine_is_the_newest_at_or_above_an_offset() {
    let house = House::new();
    let info = house.put(&[1], Name::OWN, MIB);
    let older = Header { offset: 300, id: 5, ..info.header.clone() };
    BodyWriter::create(&house.disk(1), older, Options::default()).unwrap().finish().unwrap();
    let (server, peer) = house.serve(1, None, &Arc::default()).await;
    let peers = move || vec![peer.clone()];
    let fetcher = house.fetcher(0);
    let none = fetcher.fetch(SnapshotWanted::Own { offset: 501 }, &peers, ANY).await;
    assert!(matches!(none, Err(FetchError::Nobody(_))), "{none:?}");
    assert_eq!(fetcher.fetch(SnapshotWanted::Own { offset: 200 }, &peers, ANY).await.unwrap(), info);
    house.check(&info);
    server.close().await;
}

/// A partial download is resumed even if another node has a newer snapshot. The newer snapshot is
/// fetched only when no node has the older snapshot any more.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_that_was_begun_is_gone_on_with_while_anybody_has_it() {
    let house = House::new();
    let info = house.put(&[1], Name::OWN, 20 * MIB);
    let newer = house.save(2, 600);
    let (first, second): (Arc<AtomicU64>, Arc<AtomicU64>) = Default::default();
    let (one, peer_one) = house.serve(1, None, &first).await;
    let (two, peer_two) = house.serve(2, None, &second).await;
    let wanted = SnapshotWanted::Own { offset: 1 };
    let begin = async || {
        let (fetcher, only) = (house.fetcher(0), peer_one.clone());
        let (peers, before) = (move || vec![only.clone()], first.load(Ordering::SeqCst));
        tokio::select! {
            fetched = fetcher.fetch(wanted, &peers, ANY) => panic!("interrupted too late: {fetched:?}"),
            () = async { while first.load(Ordering::SeqCst) < before + 8 { tokio::task::yield_now().await } } => {}
        }
    };
    begin().await;
    let peers = || vec![peer_two.clone(), peer_one.clone()];
    assert_eq!(house.fetcher(0).fetch(wanted, &peers, ANY).await.unwrap(), info);
    house.check(&info);
    std::fs::remove_file(house.disk(SELF).path().join(info.header.file_name())).unwrap();
    begin().await;
    std::fs::remove_file(house.disk(1).path().join(info.header.file_name())).unwrap();
    assert_eq!(house.fetcher(0).fetch(wanted, &peers, ANY).await.unwrap(), newer);
    house.check(&newer);
    one.close().await;
    two.close().await;
}

/// The first two nodes offer snapshots but cannot read them, so the third node's snapshot is
/// fetched.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_cannot_read_their_states_keep_nobody_from_getting_another() {
    let house = House::new();
    let info = house.put(&[1], Name::OWN, 2 * MIB);
    let second = Header { offset: 450, id: 5, ..info.header };
    let mut writer = BodyWriter::create(&house.disk(2), second, Options::default()).unwrap();
    writer.put(b"a state with something in it").unwrap();
    writer.finish().unwrap();
    let other = house.save(3, 400);
    let unreadable = Arc::new(AtomicU64::new(UNREADABLE));
    let (one, peer_one) = house.serve(1, None, &unreadable).await;
    let (two, peer_two) = house.serve(2, None, &unreadable).await;
    let (three, peer_three) = house.serve(3, None, &Arc::default()).await;
    let peers = || vec![peer_one.clone(), peer_two.clone(), peer_three.clone()];
    let fetcher = house.fetcher(0);
    let fetched = fetcher.fetch(SnapshotWanted::Own { offset: 1 }, &peers, ANY);
    let fetched = tokio::time::timeout(Duration::from_secs(60), fetched).await.expect("it ends");
    assert_eq!(fetched.unwrap(), other);
    house.check(&other);
    one.close().await;
    two.close().await;
    three.close().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_nobody_has_or_what_does_not_fit_is_told_in_a_sentence() {
    let house = House::new();
    let info = house.put(&[1], name(), 10);
    let (server, peer) = house.serve(1, None, &Arc::default()).await;
    let there = peer.clone();
    let peers = move || vec![there.clone()];
    let fetcher = house.fetcher(0);
    let missing = fetcher.fetch(SnapshotWanted::Id(78), &peers, ANY).await.unwrap_err().to_string();
    assert!(missing.contains("n1") && missing.contains("no such snapshot"), "{missing}");
    let other = fetcher.fetch(SnapshotWanted::Id(77), &peers, &|info| info.digest == 1).await.unwrap_err().to_string();
    assert!(other.contains("n1") && other.contains("another snapshot"), "{other}");
    assert_eq!(std::fs::read_dir(house.disk(SELF).path()).unwrap().count(), 0);
    server.close().await;
    let gone = Peer { address: "127.0.0.1:9".to_owned(), ..peer };
    let mut fetcher = house.fetcher(0);
    fetcher.pause = Duration::from_millis(1);
    drop(info);
    let later = tokio::time::timeout(Duration::from_secs(60), async {
        // The peer's address has no listener. Calls `ask` once instead of the retrying `fetch`,
        // because each failed connection attempt takes seconds.
        let mut received = None;
        let goal = Goal { wanted: SnapshotWanted::Id(77), fits: ANY };
        matches!(fetcher.ask(&gone, goal, &mut received).await, Err(Ended::Away(_)))
    });
    assert!(later.await.unwrap(), "it may be there later");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rate_and_the_room_of_the_log_are_kept() {
    let house = House::new();
    let info = house.put(&[1], name(), 12 * MIB);
    let (server, peer) = house.serve(1, None, &Arc::default()).await;
    let peers = move || vec![peer.clone()];
    let mut fetcher = house.fetcher(0);
    fetcher.keep_free_bytes = u64::MAX;
    let full = fetcher.fetch(SnapshotWanted::Id(77), &peers, ANY).await.unwrap_err();
    assert!(matches!(&full, FetchError::Own(error) if error.is_full()), "{full}");
    assert_eq!(std::fs::read_dir(house.disk(SELF).path()).unwrap().count(), 0);
    let start = std::time::Instant::now();
    house.fetcher(6 * MIB).fetch(SnapshotWanted::Id(77), &peers, ANY).await.unwrap();
    // Downloading 12 MiB at 6 MiB/s takes slightly under two seconds, because no pause follows the
    // last read. Only a lower bound is checked, because a busy machine may be slower.
    assert!(start.elapsed() > Duration::from_secs(1), "{:?}", start.elapsed());
    house.check(&info);
    server.close().await;
}

#[cfg(feature = "all-tests")]
mod slow {
    use super::*;

    /// Aborts a download ten times. Each abort may lose the few chunks in flight, but the download
    /// must resume, never start over.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_receiver_killed_ten_times_goes_on_where_it_stood() {
        let house = House::new();
        let info = house.put(&[1], name(), 60 * MIB + 17);
        let given = Arc::default();
        let (server, peer) = house.serve(1, None, &given).await;
        let peers = move || vec![peer.clone()];
        let part = house.disk(SELF).path().join(info.header.file_name() + ".part");
        for life in 1..=10 {
            let fetcher = house.fetcher(0);
            let target = life * 5;
            let fetching = fetcher.fetch(SnapshotWanted::Id(77), &peers, ANY);
            tokio::select! {
                fetched = fetching => panic!("killed too late in life {life}: {fetched:?}"),
                () = async { while given.load(Ordering::SeqCst) < target { tokio::task::yield_now().await } } => {}
            }
            assert!(part.exists(), "what was received is kept");
        }
        let fetched = house.fetcher(0).fetch(SnapshotWanted::Id(77), &peers, ANY).await.unwrap();
        assert_eq!(fetched, info);
        house.check(&info);
        let given = given.load(Ordering::SeqCst);
        println!("{given} chunks read by the sender for a snapshot of {}", info.chunks());
        // Each of the ten aborts may lose four chunks: one in the sender's read-ahead, one in the
        // flow-control window, and two not yet written by the receiver.
        assert!(given <= info.chunks() + 10 * 4, "{given} chunks");
        server.close().await;
    }

    /// The sending node is restarted five times during a download, at the same address.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_lost_connection_goes_on_at_the_chunk_that_is_missing() {
        let house = House::new();
        let info = house.put(&[1], name(), 40 * MIB);
        let given: Arc<AtomicU64> = Arc::default();
        let (mut server, peer) = house.serve(1, None, &given).await;
        let address = server.local_address();
        let fetcher = house.fetcher(0);
        let fetching = tokio::spawn(async move {
            let peers = || vec![peer.clone()];
            fetcher.fetch(SnapshotWanted::Id(77), &peers, ANY).await
        });
        for life in 1..=5 {
            while given.load(Ordering::SeqCst) < life * 6 {
                tokio::task::yield_now().await;
            }
            server.close().await;
            server = house.serve(1, Some(address), &given).await.0;
        }
        assert_eq!(fetching.await.unwrap().unwrap(), info);
        house.check(&info);
        let given = given.load(Ordering::SeqCst);
        assert!(given <= info.chunks() + 5 * 4, "{given} chunks");
        server.close().await;
    }
}
