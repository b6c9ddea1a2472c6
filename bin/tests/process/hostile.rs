//! Attacks on real nodes by strangers, clients and a peer. Each attack is refused or throttled,
//! memory stays bounded, and honest clients are still served.
//!
//! `GRAVEN_LONG=1` attacks for longer and prints the latency of honest appends, with and without an
//! attack alternately. `GRAVEN_ATTACKS=Flood,Requests` selects attacks. Unlike a real attacker,
//! this one shares the cores with the nodes. In long runs it therefore gets only idle CPU time, and
//! the test prints its rate.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use graven::{Client, ClientConfig};
use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_net::fuzzing;
use graven_net::protocol::append::encode_prefix;
use graven_net::protocol::{ALPN, FEATURE_LEVEL, Request, StreamKind};
use graven_net::server::{Start, SubscribeRequest};
use graven_net::tls::{ALPN_PEER, Authority, Role, Validity};
use graven_net::wire;
use graven_test_support::{is_long, isolated};
use tokio::runtime::{Handle, Runtime};
use tokio::task::JoinSet;

use crate::attacker::{Attacker, begin_handshakes, crypto, exchange, host, rss_anon};
use crate::common::{Dev, PATIENCE, connect, wait_for};

/// Maximum number of client connections per node in these tests.
const CONNECTIONS: usize = 64;
/// Size of each node's append queue.
const QUEUE_MIB: u64 = 8;
/// Maximum memory of a node in MiB, by `docs/install/deployment.md`. The terms are, in order: the
/// process and its caches; flow-control windows; queued appends; each connection's buffers;
/// handshakes; subscriptions; appends from peers.
const BOUND_MIB: u64 = 128 + 128 + 65 + 2 * CONNECTIONS as u64 + 8 + 2 * CONNECTIONS as u64 / 8 + 64;

fn start() -> Dev {
    Dev::start(3, &[&format!("limits.connections={CONNECTIONS}"), &format!("limits.queue_bytes=\"{QUEUE_MIB}M\"")])
}

fn authority(dev: &Dev) -> Authority {
    Authority::load(dev.dir.join("ca")).expect("the authority of the cluster")
}

/// The attacked cluster, with its addresses and certificates.
struct Scene {
    dev: Dev,
    authority: Authority,
    clients: SocketAddr,
    peers: SocketAddr,
    pids: Vec<u32>,
    /// Number of handshakes, streams, fragments, groups and requests by the attackers.
    tries: AtomicU64,
}

impl Scene {
    fn new() -> Scene {
        let dev = start();
        let leader = dev.leader();
        let status = dev.status();
        let nodes = status["nodes"].as_array().expect("nodes");
        let node = nodes.iter().find(|node| node["name"] == leader.as_str()).expect("the leader");
        let address = |key: &str| node[key].as_str().and_then(|text| text.parse().ok()).expect("an address");
        let pids = nodes.iter().filter_map(|node| u32::try_from(node["pid"].as_u64()?).ok()).collect();
        let (clients, peers) = (address("address"), address("peer_address"));
        let flood = authority(&dev).issue_client("flood", Role::Append).expect("a certificate");
        flood.save(dev.dir.join("flood.crt"), dev.dir.join("flood.key")).expect("written");
        Scene { authority: authority(&dev), clients, peers, pids, tries: AtomicU64::new(0), dev }
    }

    fn insider(&self, from: u8, name: &str, role: Role) -> Attacker {
        let issued = self.authority.issue_client(name, role).expect("a certificate");
        Attacker::new(host(from), crypto(ALPN, Some((&issued.certificate_pem, &issued.key_pem))))
    }

    fn tried(&self, times: u64) {
        self.tries.fetch_add(times, Ordering::Relaxed);
    }

    /// Memory of the largest node in MiB.
    fn memory_mib(&self) -> u64 {
        self.pids.iter().map(|pid| rss_anon(*pid) >> 20).max().unwrap_or(0)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Attack {
    /// No attack, for comparison. Run as an attack, it shows the precision of the other figures.
    Quiet,
    /// Incomplete handshakes on the port for clients.
    ClientHandshakes,
    /// Incomplete handshakes on the port for peers.
    PeerHandshakes,
    /// The maximum number of subscriptions, which are never read.
    UnreadSubscriptions,
    /// Incomplete requests and streams on all available connections.
    HalfSent,
    /// Groups of 16 MiB that are announced on every stream and sent one byte per packet.
    ThinGroups,
    /// Refused groups whose answers are never read.
    UnreadAnswers,
    /// A client that sends as much as possible.
    Flood,
    /// As `Flood`, in groups of 16 KiB.
    FloodOfSmall,
    /// Continuous requests for status, bounds and sessions.
    Requests,
}

const ATTACKS: [Attack; 10] = [
    Attack::Quiet,
    Attack::ClientHandshakes,
    Attack::PeerHandshakes,
    Attack::UnreadSubscriptions,
    Attack::HalfSent,
    Attack::ThinGroups,
    Attack::UnreadAnswers,
    Attack::Flood,
    Attack::FloodOfSmall,
    Attack::Requests,
];

fn tagged(kind: StreamKind, bytes: &[u8]) -> Vec<u8> {
    [&[kind as u8][..], bytes].concat()
}

/// Opens the maximum number of connections with a valid certificate.
async fn all_connections(scene: &Scene, from: u8, name: &str, role: Role, window_bytes: u32) -> Vec<quinn::Connection> {
    let mut attacker = scene.insider(from, name, role);
    attacker.window_bytes = window_bytes;
    let mut connections = Vec::new();
    let began = Instant::now();
    while connections.len() < CONNECTIONS {
        match attacker.client(scene.clients).await {
            Ok(connection) => connections.push(connection),
            // The node may still count the connections of the attack before.
            Err(_) if connections.len() < CONNECTIONS / 2 && began.elapsed() < PATIENCE => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            Err(_full) => break,
        }
    }
    assert!(connections.len() >= CONNECTIONS / 2, "{} connections", connections.len());
    connections
}

/// Opens streams on `connection`, sends `bytes` on each without finishing it, and keeps them open.
async fn hold_streams(scene: Arc<Scene>, connection: quinn::Connection, bytes: Vec<u8>, count: usize, is_ended: bool) {
    let mut held = Vec::new();
    for _ in 0..count {
        // The node closed the connection.
        let Ok((mut send, recv)) = connection.open_bi().await else { return };
        if send.write_all(&bytes).await.is_err() {
            return;
        }
        if is_ended {
            let _ = send.finish();
        }
        scene.tried(1);
        held.push((send, recv));
    }
    connection.closed().await;
}

async fn attack(scene: Arc<Scene>, attack: Attack, stop: Arc<AtomicBool>) {
    let mut tasks = JoinSet::new();
    match attack {
        Attack::Quiet => {}
        Attack::ClientHandshakes => spawn_handshakes(&mut tasks, &scene, scene.clients, ALPN, &stop),
        Attack::PeerHandshakes => spawn_handshakes(&mut tasks, &scene, scene.peers, ALPN_PEER, &stop),
        Attack::UnreadSubscriptions => {
            let request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed: true, resume: false };
            let request = tagged(StreamKind::Subscribe, &wire::encode::<64>(&request).expect("encodes"));
            for connection in all_connections(&scene, 2, "subscriber", Role::Read, 4 << 20).await {
                tasks.spawn(hold_streams(scene.clone(), connection, request.clone(), 16, true));
            }
        }
        Attack::HalfSent => {
            for (at, connection) in
                all_connections(&scene, 2, "half", Role::Read, 1 << 20).await.into_iter().enumerate()
            {
                let kind = [StreamKind::Unary, StreamKind::Subscribe][at % 2];
                tasks.spawn(hold_streams(scene.clone(), connection, tagged(kind, &[0; 4000]), 256, false));
            }
        }
        Attack::ThinGroups => {
            for _ in 0..CONNECTIONS {
                tasks.spawn(thin_groups(scene.clone()));
            }
        }
        Attack::UnreadAnswers => {
            for connection in all_connections(&scene, 2, "deaf", Role::Append, 4096).await {
                tasks.spawn(refused_groups(scene.clone(), connection));
            }
        }
        Attack::Flood | Attack::FloodOfSmall => {
            for _ in 0..2 {
                tasks.spawn(flood(scene.clone(), if attack == Attack::Flood { 32 << 10 } else { 1 << 10 }));
            }
        }
        Attack::Requests => {
            for connection in all_connections(&scene, 2, "asker", Role::Append, 1 << 20).await.into_iter().take(8) {
                for request in [Request::NodeStatus, Request::Bounds { linearizable: true }, Request::OpenSession] {
                    let request = tagged(StreamKind::Unary, &wire::encode::<64>(&request).expect("encodes"));
                    let (scene, connection) = (scene.clone(), connection.clone());
                    tasks.spawn(async move {
                        while connection.close_reason().is_none() {
                            exchange(&connection, &request).await;
                            scene.tried(1);
                        }
                    });
                }
            }
        }
    }
    while !stop.load(Ordering::Relaxed) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    if matches!(attack, Attack::ClientHandshakes | Attack::PeerHandshakes) {
        // They run on a separate thread, which stops by itself.
        while tasks.join_next().await.is_some() {}
    }
}

fn spawn_handshakes(
    tasks: &mut JoinSet<()>,
    scene: &Arc<Scene>,
    to: SocketAddr,
    alpn: &'static [u8],
    stop: &Arc<AtomicBool>,
) {
    let stranger = Authority::create(7).and_then(|authority| authority.issue_client("nobody", Role::Admin));
    let stranger = stranger.expect("a certificate");
    let crypto = crypto(alpn, Some((&stranger.certificate_pem, &stranger.key_pem)));
    let (scene, stop) = (scene.clone(), stop.clone());
    tasks.spawn_blocking(move || {
        let begun = begin_handshakes(host(66), to, &crypto, u64::MAX, Duration::from_micros(500), &stop);
        scene.tried(begun.sent);
    });
}

/// Sends slow groups on a connection, and on a new one when that is closed.
async fn thin_groups(scene: Arc<Scene>) {
    let attacker = scene.insider(2, "thin", Role::Append);
    loop {
        match attacker.client(scene.clients).await {
            Ok(connection) => {
                let mut groups: JoinSet<()> = (0..8).map(|_| thin_group(scene.clone(), connection.clone())).collect();
                while groups.join_next().await.is_some() {}
            }
            Err(_full) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

/// Sends an endless group of 16 MiB, one byte per packet.
async fn thin_group(scene: Arc<Scene>, connection: quinn::Connection) {
    let Ok((mut send, _recv)) = connection.open_bi().await else { return };
    let first = tagged(StreamKind::Append, &encode_prefix(16 << 20, 0));
    if send.write_all(&first).await.is_err() {
        return;
    }
    loop {
        if send.write_all(&[7]).await.is_err() {
            return;
        }
        scene.tried(1);
        // Sends the packet before the next byte is written.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Groups of a session that was never opened.
async fn refused_groups(scene: Arc<Scene>, connection: quinn::Connection) {
    let mut sequence = 0;
    loop {
        let Ok((mut send, _unread)) = connection.open_bi().await else { return };
        let mut bytes = vec![StreamKind::Append as u8];
        loop {
            for _ in 0..100 {
                sequence += 1;
                let mut builder = GroupBuilder::new();
                builder.push(b"", b"x").expect("small");
                let spec = GroupHeaderSpec { session: Some(1), sequence: Some(sequence), ..GroupHeaderSpec::default() };
                let group = builder.finish(spec);
                bytes.extend_from_slice(&encode_prefix(group.body().len(), group.crc()));
                bytes.extend_from_slice(&group.body().concat());
            }
            if send.write_all(&std::mem::take(&mut bytes)).await.is_err() {
                break;
            }
            scene.tried(100);
        }
        if connection.close_reason().is_some() {
            return;
        }
    }
}

/// A client that follows the protocol and sends too much.
async fn flood(scene: Arc<Scene>, record_bytes: usize) {
    let mut config = ClientConfig::load(&scene.dev.client).expect("a client's file");
    config.window_bytes = 64 << 20;
    // A different client than the measured one, because each has its own share.
    (config.certificate, config.key) = (scene.dev.dir.join("flood.crt"), scene.dev.dir.join("flood.key"));
    let Ok(client) = Client::connect(config).await else { return };
    let Ok(appender) = client.appender().await else { return };
    let batch = vec![vec![7_u8; record_bytes]; 16];
    while appender.send(&batch).await.is_ok() {
        scene.tried(1);
    }
}

/// Latencies of honest appends, and memory of the largest node.
#[derive(Debug, Default)]
struct Seen {
    latencies: Vec<Duration>,
    memory_mib: u64,
    /// Attempts of the attackers per second.
    tries_a_second: f64,
}

impl Seen {
    /// In milliseconds.
    fn percentile(&mut self, share: f64) -> f64 {
        self.latencies.sort_unstable();
        let at = (self.latencies.len() as f64 * share) as usize;
        let found = self.latencies.get(at.min(self.latencies.len().saturating_sub(1)));
        found.copied().unwrap_or_default().as_secs_f64() * 1e3
    }

    fn p50(&mut self) -> f64 {
        self.percentile(0.5)
    }

    fn p99(&mut self) -> f64 {
        self.percentile(0.99)
    }
}

fn median(turns: &mut [Seen], of: fn(&mut Seen) -> f64) -> f64 {
    let mut values: Vec<f64> = turns.iter_mut().map(of).collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// Honest clients append small records, a hundred times a second each, during the attack `what` for
/// `time`.
async fn observe(scene: &Arc<Scene>, attackers: &Handle, honest: &Client, what: Attack, time: Duration) -> Seen {
    let stop = Arc::new(AtomicBool::new(false));
    let (begun, tries) = (Instant::now(), scene.tries.load(Ordering::Relaxed));
    // On separate threads, so that the attacker does not slow down the honest clients of this
    // process.
    let attacking = attackers.spawn(attack(scene.clone(), what, stop.clone()));
    // The attack is in progress before the measurement begins.
    tokio::time::sleep(time / 4).await;
    let until = Instant::now() + time;
    let mut appending = JoinSet::new();
    for _ in 0..4 {
        let honest = honest.clone();
        appending.spawn(async move {
            let mut latencies = Vec::new();
            while Instant::now() < until || latencies.is_empty() {
                let begun = Instant::now();
                honest.append([[5_u8; 200]]).await.expect("an honest append is taken");
                latencies.push(begun.elapsed());
                tokio::time::sleep(Duration::from_millis(10).saturating_sub(begun.elapsed())).await;
            }
            latencies
        });
    }
    let mut seen = Seen::default();
    loop {
        seen.memory_mib = seen.memory_mib.max(scene.memory_mib());
        tokio::select! {
            done = appending.join_next() => match done {
                Some(latencies) => seen.latencies.extend(latencies.expect("appends do not panic")),
                None => break,
            },
            () = tokio::time::sleep(Duration::from_millis(50)) => {}
        }
    }
    stop.store(true, Ordering::Relaxed);
    attacking.await.expect("attacks do not panic");
    seen.tries_a_second = (scene.tries.load(Ordering::Relaxed) - tries) as f64 / begun.elapsed().as_secs_f64();
    seen
}

/// A runtime with one thread for asynchronous tasks, and others for blocking work.
fn runtime(on_start: fn()) -> Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).enable_all().on_thread_start(on_start).build().expect("a runtime")
}

/// Gives this thread only idle CPU time: with SCHED_IDLE, which is preempted at once, or without
/// `chrt` with the lowest priority.
fn use_idle_time_only() {
    rustix::process::setpriority_process(None, 19).expect("lowering is allowed");
    let thread = std::fs::read_link("/proc/thread-self").expect("Linux tells");
    let thread = thread.file_name().expect("a thread");
    let lowered = isolated("chrt").args(["--idle", "--pid", "0"]).arg(thread).status();
    if !lowered.is_ok_and(|status| status.success()) {
        println!("no chrt: the attacker runs with the lowest priority only");
    }
}

fn load_average() -> String {
    std::fs::read_to_string("/proc/loadavg").unwrap_or_default().trim_end().to_owned()
}

#[test]
fn attacks_are_held_back_memory_is_bounded_and_honest_clients_go_on() {
    let scene = Arc::new(Scene::new());
    // Subscriptions need enough records to fill their windows.
    let text: Vec<u8> = (0..60_000).flat_map(|number| format!("{number:0>150}\n").into_bytes()).collect();
    scene.dev.run_with(&["append"], &text).expect(0);
    // Not in short runs: other tests may leave no idle CPU time for long.
    let (runtime, attackers) = (runtime(|| {}), runtime(if is_long() { use_idle_time_only } else { || {} }));
    let (time, rounds) = if is_long() { (Duration::from_secs(3), 3) } else { (Duration::from_millis(1200), 1) };
    runtime.block_on(async {
        let honest = connect(&scene.dev.client).await;
        let idle = scene.memory_mib();
        println!("load {}; idle {idle} MiB, bound {BOUND_MIB} MiB", load_average());
        let chosen = std::env::var("GRAVEN_ATTACKS").ok();
        let is_chosen = |what: &Attack| {
            chosen.as_ref().is_none_or(|names| names.split(',').any(|name| name == format!("{what:?}")))
        };
        let (mut quiet, mut attacked) = (Vec::new(), Vec::new());
        for what in ATTACKS.into_iter().filter(is_chosen) {
            let mut all = Vec::new();
            for _ in 0..rounds {
                let quiet_time = if is_long() { time } else { time / 4 };
                quiet.push(observe(&scene, attackers.handle(), &honest, Attack::Quiet, quiet_time).await);
                let seen = observe(&scene, attackers.handle(), &honest, what, time).await;
                assert!(!seen.latencies.is_empty(), "{what:?}: nobody else got through");
                let memory_mib = seen.memory_mib;
                assert!(memory_mib <= BOUND_MIB, "{what:?}: {memory_mib} MiB, the bound is {BOUND_MIB}");
                all.push(seen);
            }
            attacked.push((what, all));
        }
        // Combines all rounds without an attack. Each is short, and a single slow sync would decide
        // it.
        let (quiet_p50, quiet_p99) = (median(&mut quiet, Seen::p50), median(&mut quiet, Seen::p99));
        println!("quiet: p50 {quiet_p50:.2} ms, p99 {quiet_p99:.2} ms");
        for (what, mut all) in attacked {
            println!(
                "{what:?}: p50 {:.2} times the quiet one, p99 {:.2}, {:.0} tries a second, {:.0} MiB",
                median(&mut all, Seen::p50) / quiet_p50,
                median(&mut all, Seen::p99) / quiet_p99,
                median(&mut all, |seen| seen.tries_a_second),
                median(&mut all, |seen| seen.memory_mib as f64),
            );
        }
        println!("load {}", load_average());
        honest.close().await;
    });
    attackers.shutdown_timeout(PATIENCE);
    // All nodes run the same processes as before, and no attack left an incomplete record.
    wait_for("all nodes to be well", || {
        let status = scene.dev.status();
        let nodes = status["nodes"].as_array()?;
        nodes.iter().all(|node| node["reachable"] == true && node["state"] == "ok").then_some(())
    });
    scene.dev.run(&["read", "--linearizable", "--count", "60000", "--format", "none"]).expect(0);
}

#[test]
fn certificates_that_do_not_fit_are_refused_by_both_ports() {
    let scene = Scene::new();
    let (day, now) = (Duration::from_secs(86_400), std::time::SystemTime::now());
    let expired = Validity { not_before: now - day * 400, not_after: now - day };
    let of = |authority: &Authority| authority.issue_client("c", Role::Admin).expect("a certificate");
    let node = |authority: &Authority| authority.issue_node("n1", 1, ["127.0.0.1"]).expect("a certificate");
    let foreign = Authority::create(scene.authority.cluster()).expect("an authority");
    let stale = authority(&scene.dev).with_validity(expired);
    let cases = [
        (ALPN, scene.clients, of(&foreign), "client of a foreign authority"),
        (ALPN, scene.clients, of(&stale), "expired client"),
        (ALPN, scene.clients, node(&scene.authority), "node on the port for clients"),
        (ALPN_PEER, scene.peers, node(&foreign), "node of a foreign authority"),
        (ALPN_PEER, scene.peers, node(&stale), "expired node"),
        (ALPN_PEER, scene.peers, of(&scene.authority), "client on the port for peers"),
        (ALPN, scene.peers, of(&scene.authority), "client that is lost"),
    ];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        for (alpn, address, issued, case) in cases {
            let crypto = crypto(alpn, Some((&issued.certificate_pem, &issued.key_pem)));
            let attacker = Attacker::new(host(2), crypto);
            // Refused in the handshake, or closed after the first message.
            if let Ok(connection) = attacker.dial(address).await {
                exchange(&connection, &[0; 64]).await;
                let closed = tokio::time::timeout(PATIENCE, connection.closed()).await;
                let reason = closed.unwrap_or_else(|_| panic!("{case}: taken")).to_string();
                println!("{case}: {reason}");
            }
        }
    });
    scene.dev.run_with(&["append"], b"fine\n").expect(0);
}

/// A stolen peer certificate can prevent a quorum, but must not crash a node or corrupt its state.
#[test]
fn garbage_of_a_peer_whose_key_was_stolen_brings_no_node_down() {
    let scene = Scene::new();
    if scene.dev.leader() == "n3" {
        // A transfer to a lagging follower is refused.
        wait_for("n1 to lead", || scene.dev.run(&["transfer", "n1"]).status.success().then_some(()));
    }
    let status = scene.dev.status();
    let node = |name: &str| {
        let nodes = status["nodes"].as_array().expect("nodes");
        nodes.iter().find(|node| node["name"] == name).expect("a node").clone()
    };
    let incarnation = node("n3")["incarnation"].as_str().and_then(|hex| u128::from_str_radix(hex, 16).ok());
    let incarnation = incarnation.expect("an incarnation");
    scene.dev.kill("n3");
    let read = |file: &str| std::fs::read_to_string(scene.dev.dir.join("n3").join(file)).expect("a file of n3");
    let crypto = crypto(ALPN_PEER, Some((&read("node.crt"), &read("node.key"))));
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        for target in ["n1", "n2"] {
            let address = node(target)["peer_address"].as_str().and_then(|text| text.parse().ok()).expect("an address");
            let attacker = Attacker::new(host(3), crypto.clone());
            for (lane, seeds) in [(0_u32, fuzzing::seeds("peer_control")), (1, fuzzing::seeds("peer_append"))] {
                for seed in seeds {
                    let bytes = if lane == 1 { seed[1..].to_vec() } else { seed };
                    let connection = attacker.dial(address).await.expect("a node's certificate");
                    let id = node(target)["id"].as_u64().expect("an id");
                    let hello =
                        (scene.authority.cluster(), 3_u64, id, incarnation, 77_u64, lane, FEATURE_LEVEL, "127.0.0.1:1");
                    let hello = wire::encode::<2048>(&hello).expect("encodes");
                    let len = u32::try_from(hello.len()).expect("short").to_le_bytes();
                    exchange(&connection, &[b"GRVPEER\0\x01\0\x01\0", &len[..], &hello].concat()).await;
                    let mut stream = connection.open_uni().await.expect("welcome");
                    let _ = stream.write_all(&bytes).await;
                    let _ = stream.finish();
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    connection.close(0_u32.into(), b"");
                }
            }
        }
    });
    for name in ["n1", "n2"] {
        assert!(scene.dev.node_pid(name).is_some(), "{name} is down");
    }
    // The two remaining nodes elect a leader, whatever term the messages had.
    scene.dev.run_with(&["append"], b"fine\n").expect(0);
}
