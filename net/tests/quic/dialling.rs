//! The handshakes that a client makes, and how it leaves a dead node without a standby connection.
//!
//! A stall of the machine can make a live node look dead, or outlast a short timeout. So each test
//! needs only one of several attempts to succeed.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use graven_net::client::{Client, Item, Start};
use graven_net::tls::Role;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::fake::Cluster;
use crate::long_path::until;

const ATTEMPTS: usize = 8;
/// Longer than a client waits before it dials past a silent node.
const SETTLE: Duration = Duration::from_millis(500);

/// Repeats `attempt` until it succeeds with one of the `expected` counts of each node's handshakes.
pub(crate) async fn expect_handshakes(expected: &[[u64; 3]], attempt: impl AsyncFn(&mut Cluster) -> Option<Client>) {
    let mut seen = Vec::new();
    for _ in 0..ATTEMPTS {
        let mut cluster = Cluster::start(3).await;
        let client = attempt(&mut cluster).await;
        let counts = client.as_ref().map(|_| ["n1", "n2", "n3"].map(|name| cluster.server(name).handshakes()));
        if counts.is_some_and(|counts| expected.contains(&counts)) {
            return;
        }
        seen.push(counts);
    }
    panic!("expected {expected:?}, but saw {seen:?}");
}

/// The datagrams that a [`Gate`] passes to its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Passes {
    All,
    /// As for a node with a long queue of handshakes.
    Probes,
    Nothing,
}

/// A relay in front of n1. It passes no TCP.
struct Gate {
    passes: watch::Sender<Passes>,
    _relay: JoinSet<()>,
}

impl Gate {
    /// Returns the gate, and a client that reaches n1 through it.
    async fn with_client(cluster: &Cluster, passes: Passes, timeout: Duration) -> (Gate, Client) {
        let socket = Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap());
        let mut config = cluster.config("app", Role::Admin);
        config.endpoints.insert("n1".to_owned(), socket.local_addr().unwrap().to_string());
        config.timeout = timeout;
        let (passes, mut relay) = (watch::Sender::new(passes), JoinSet::new());
        relay.spawn(pass(socket, cluster.server("n1").local_address(), passes.subscribe()));
        (Gate { passes, _relay: relay }, Client::lazy(config).unwrap())
    }
}

async fn pass(here: Arc<UdpSocket>, node: SocketAddr, passes: watch::Receiver<Passes>) {
    let (mut ways, mut tasks, mut datagram) = (HashMap::new(), JoinSet::new(), vec![0; 1 << 16]);
    while let Ok((len, from)) = here.recv_from(&mut datagram).await {
        let is_probe = datagram[1..5] == [0x1A, 0x2A, 0x3A, 0x4A];
        let now = *passes.borrow();
        if now == Passes::Nothing || (now == Passes::Probes && !is_probe) {
            continue;
        }
        let there = ways.entry(from).or_insert_with(|| {
            let there = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            there.set_nonblocking(true).unwrap();
            let there = Arc::new(UdpSocket::from_std(there).unwrap());
            let (answers, here, passes) = (there.clone(), here.clone(), passes.clone());
            tasks.spawn(async move {
                let mut datagram = vec![0; 1 << 16];
                while let Ok(len) = answers.recv(&mut datagram).await {
                    if *passes.borrow() != Passes::Nothing {
                        let _ = here.send_to(&datagram[..len], from).await;
                    }
                }
            });
            there
        });
        let _ = there.send_to(&datagram[..len], node).await;
    }
}

#[tokio::test]
async fn a_few_appends_take_one_handshake_or_two_by_way_of_a_follower() {
    for (leader, expected) in [("n1", [1, 0, 0]), ("n3", [1, 0, 1])] {
        expect_handshakes(&[expected], async |cluster| {
            cluster.elect(Some(leader));
            let client = cluster.client().await;
            for _ in 0..8 {
                client.append(["record"]).await.unwrap();
            }
            sleep(SETTLE).await;
            Some(client)
        })
        .await;
    }
}

#[tokio::test]
async fn a_node_that_is_slow_to_shake_hands_or_to_answer_causes_no_other_dial() {
    expect_handshakes(&[[1, 0, 0]], async |cluster| {
        let (gate, client) = Gate::with_client(cluster, Passes::Probes, crate::common::PATIENCE).await;
        let faults = cluster.faults("n1");
        faults.busy.store(true, Ordering::SeqCst);
        let recover = async {
            sleep(SETTLE).await;
            gate.passes.send_replace(Passes::All);
            until("the session is open", || cluster.world.lock().unwrap().opened > 0).await;
            sleep(SETTLE).await;
            faults.busy.store(false, Ordering::SeqCst);
            faults.not_busy.notify_one();
        };
        tokio::join!(client.append(["record"]), recover).0.unwrap();
        Some(client)
    })
    .await;
}

#[tokio::test]
async fn a_silent_first_node_is_left_before_its_dial_times_out() {
    expect_handshakes(&[[0, 1, 0]], async |cluster| {
        cluster.elect(Some("n2"));
        let (_gate, client) = Gate::with_client(cluster, Passes::Nothing, Duration::from_millis(1200)).await;
        client.append(["record"]).await.ok()?;
        Some(client)
    })
    .await;
}

/// The timeout is shorter than QUIC's idle timeout, and than the wait for a leader that hangs.
#[tokio::test]
async fn an_appender_a_request_and_a_reader_each_leave_a_leader_that_falls_silent() {
    for kind in ["appender", "request", "reader"] {
        // The reader has appended, so it dials TCP as well as QUIC. Its writer dials too.
        let at_n2 = if kind == "reader" { 3 } else { 1 };
        expect_handshakes(&[[1, at_n2, 0]], async |cluster| {
            let patience = Duration::from_millis(900);
            let (gate, client) = Gate::with_client(cluster, Passes::All, patience).await;
            client.append(["first"]).await.ok()?;
            let mut subscription = client.subscribe(Start::End).await.ok()?;
            gate.passes.send_replace(Passes::Nothing);
            cluster.elect(Some("n2"));
            match kind {
                "appender" => drop(client.append(["second"]).await.ok()?),
                "request" => drop(client.appender().await.ok()?),
                _ => {
                    let mut config = cluster.config("writer", Role::Append);
                    config.endpoints.retain(|name, _| name == "n2");
                    cluster.connect(config).await.unwrap().append(["second"]).await.unwrap();
                    let read = async { while !matches!(subscription.next().await, Some(Ok(Item::Records(_)))) {} };
                    timeout(patience, read).await.ok()?;
                }
            }
            Some(client)
        })
        .await;
    }
}

#[tokio::test]
async fn a_restart_of_all_nodes_takes_at_most_two_handshakes() {
    expect_handshakes(&[[0, 0, 1], [1, 0, 1], [0, 1, 1]], async |cluster| {
        let client = cluster.client().await;
        client.append(["before"]).await.unwrap();
        let names = ["n1", "n2", "n3"];
        for name in names {
            cluster.kill(name);
        }
        cluster.elect(Some("n3"));
        let restart = async {
            sleep(SETTLE).await;
            for name in names {
                cluster.restart(name).await;
            }
        };
        tokio::join!(client.append(["after"]), restart).0.unwrap();
        Some(client)
    })
    .await;
}
