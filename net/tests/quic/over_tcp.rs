//! Clients that append over TCP, fall back to QUIC, and return.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use graven_net::client::{Client, ClientConfig, Consistency, ErrorCode, Outcome};
use graven_net::server::TcpExecutor;
use graven_net::tls::{Authority, Role, Validity};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::common::PATIENCE;
use crate::fake::Cluster;
use crate::long_path::{Path, until};

/// Longer than appends stay on QUIC before TCP is dialled.
const SUSTAINED: Duration = Duration::from_millis(1700);

/// A client that appends consecutive numbers.
struct Counting {
    client: Client,
    next: usize,
}

impl Counting {
    async fn connect(config: ClientConfig) -> Counting {
        Counting { client: Client::connect(config).await.unwrap(), next: 0 }
    }

    async fn append(&mut self) {
        let ack = self.client.append([self.next.to_string()]).await.unwrap();
        assert_eq!(ack.first, self.next as u64);
        self.next += 1;
    }

    async fn append_until(&mut self, what: &str, mut is_so: impl FnMut() -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !is_so() {
            assert!(Instant::now() < deadline, "timed out before {what}");
            self.append().await;
            sleep(Duration::from_millis(5)).await;
        }
        self.append().await;
    }

    async fn append_for(&mut self, time: Duration) {
        let begun = Instant::now();
        self.append_until("the time is over", || begun.elapsed() > time).await;
    }

    async fn until_over_tcp(&mut self, cluster: &Cluster, node: &str) {
        self.append_until("TCP is connected", || cluster.server(node).stats().tcp_connections > 0).await;
    }

    fn check(&self, cluster: &Cluster) {
        let all: Vec<String> = (0..self.next).map(|number| number.to_string()).collect();
        assert_eq!(cluster.stored(), all, "an append is missing or repeated");
    }
}

/// What happens to TCP connections on the way to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tcp {
    Passes,
    /// The node's first six bytes pass at once, and the others after a second, as if handshakes
    /// were queued.
    Queued,
    /// Connections are closed at once.
    Cut,
    /// Connections are accepted and stay open, and nothing passes.
    Silent,
}

/// A relay for TCP in front of n1. A change of its mode also ends or silences open connections.
struct Relay {
    mode: watch::Sender<Tcp>,
    /// The number of bytes that clients have sent through the relay.
    sent_bytes: watch::Sender<usize>,
    _accepting: JoinSet<()>,
}

impl Relay {
    fn start(listener: TcpListener, cluster: &Cluster, mode: Tcp) -> Relay {
        let node = cluster.server("n1").local_address();
        let mode = watch::Sender::new(mode);
        let sent_bytes = watch::Sender::new(0);

        let mut accepting = JoinSet::new();
        let shared = (mode.clone(), sent_bytes.clone());
        accepting.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(relay(client, node, shared.0.subscribe(), shared.1.clone()));
            }
        });
        Relay { mode, sent_bytes, _accepting: accepting }
    }

    async fn until_used_by(&self, counting: &mut Counting) {
        // More than handshakes and heartbeats take.
        let enough = *self.sent_bytes.borrow() + 10_000;
        counting.append_until("appends use TCP", || *self.sent_bytes.borrow() > enough).await;
    }
}

async fn relay(mut client: TcpStream, node: SocketAddr, mut modes: watch::Receiver<Tcp>, sent: watch::Sender<usize>) {
    let mode = *modes.borrow_and_update();
    if matches!(mode, Tcp::Passes | Tcp::Queued) {
        let mut node = TcpStream::connect(node).await.unwrap();
        node.set_nodelay(true).unwrap();
        client.set_nodelay(true).unwrap();
        let (mut from_client, mut to_client) = client.split();
        let (mut from_node, mut to_node) = node.split();

        let outward = async {
            let mut bytes = [0; 4096];
            while let Ok(len @ 1..) = from_client.read(&mut bytes).await
                && to_node.write_all(&bytes[..len]).await.is_ok()
            {
                sent.send_modify(|sent| *sent += len);
            }
        };
        let inward = async {
            if mode == Tcp::Queued {
                tokio::io::copy(&mut (&mut from_node).take(6), &mut to_client).await?;
                sleep(Duration::from_secs(1)).await;
            }
            tokio::io::copy(&mut from_node, &mut to_client).await
        };
        tokio::select! {
            () = outward => {}
            _ = inward => {}
            _ = modes.changed() => {}
        }
    }

    let is_silent = *modes.borrow() == Tcp::Silent;
    if is_silent {
        std::future::pending::<()>().await;
    }
}

/// A path for UDP to n1, and an unused TCP socket with the same address.
fn path_to_n1(cluster: &Cluster) -> (Path, TcpSocket) {
    loop {
        let path = Path::to(cluster.server("n1").local_address());
        let socket = TcpSocket::new_v4().unwrap();
        if socket.bind(path.address).is_ok() {
            return (path, socket);
        }
    }
}

fn config_through(cluster: &Cluster, address: SocketAddr, timeout: Duration) -> ClientConfig {
    let mut config = cluster.config("app", Role::Append);
    config.endpoints.insert("n1".to_owned(), address.to_string());
    config.timeout = timeout;
    config
}

/// The numbers of QUIC and of TCP connections of n1.
fn connections(cluster: &Cluster) -> (usize, usize) {
    let stats = cluster.server("n1").stats();
    (stats.connections, stats.tcp_connections)
}

#[tokio::test]
async fn a_request_does_not_wait_for_appends_that_are_held_up() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let appender = client.appender().await.unwrap();
    cluster.faults("n1").busy.store(true, Ordering::SeqCst);
    appender.send(["held"]).await.unwrap();
    until("the node holds the append", || cluster.server("n1").stats().unanswered_bytes > 0).await;

    client.appender().await.unwrap();
    assert_eq!(cluster.stored(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_keeps_appending_uses_tcp_with_every_leader() {
    let mut cluster = Cluster::start(3).await;
    let mut counting = Counting::connect(cluster.config("app", Role::Append)).await;
    counting.until_over_tcp(&cluster, "n1").await;
    cluster.elect(Some("n2"));
    counting.until_over_tcp(&cluster, "n2").await;
    cluster.kill("n2");
    cluster.elect(Some("n3"));
    counting.until_over_tcp(&cluster, "n3").await;
    counting.check(&cluster);
    // An orderly shutdown waits for the answers.
    cluster.stop("n3").await;
}

/// As a node with few processors does on its protocol thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_thread_serves_appends_requests_and_announcements() {
    let mut cluster = Cluster::start(2).await;
    let (sender, executor) = oneshot::channel();
    let thread = std::thread::spawn(move || {
        let (executor, streams) = TcpExecutor::new();
        sender.send(executor).unwrap();
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(streams);
    });
    cluster.server("n1").serve_tcp_appends_on(executor.await.unwrap());

    let mut counting = Counting::connect(cluster.config("app", Role::Append)).await;
    counting.until_over_tcp(&cluster, "n1").await;
    counting.append_for(SUSTAINED).await;
    assert_eq!(connections(&cluster).1, 1);
    cluster.elect(Some("n2"));
    until("the client knows the new leader", || counting.client.leader().as_deref() == Some("n2")).await;
    counting.append().await;
    counting.check(&cluster);

    cluster.stop("n1").await;
    until("the thread ends", || thread.is_finished()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_listens_on_its_tcp_port_once_that_is_free() {
    let mut cluster = Cluster::start(1).await;
    let address = cluster.server("n1").local_address();
    cluster.stop("n1").await;
    let taken = TcpListener::bind(address).await.unwrap();
    cluster.restart("n1").await;
    let mut counting = Counting::connect(cluster.config("app", Role::Append)).await;
    counting.append().await;
    assert_eq!(connections(&cluster), (1, 0));
    drop(taken);
    counting.until_over_tcp(&cluster, "n1").await;
    counting.check(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_leave_tcp_when_it_breaks_or_falls_silent_and_return_later() {
    for fault in [Tcp::Cut, Tcp::Silent] {
        let cluster = Cluster::start(1).await;
        let (path, socket) = path_to_n1(&cluster);
        let relay = Relay::start(socket.listen(8).unwrap(), &cluster, Tcp::Passes);
        let mut counting = Counting::connect(config_through(&cluster, path.address, PATIENCE)).await;
        relay.until_used_by(&mut counting).await;

        relay.mode.send_replace(fault);
        counting.append_until("QUIC is connected", || connections(&cluster) == (1, 0)).await;

        relay.mode.send_replace(Tcp::Passes);
        relay.until_used_by(&mut counting).await;
        counting.check(&cluster);
    }
}

/// The node has stored the append, and the connection breaks before the answer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_append_that_is_lost_with_its_connection_is_unknown() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client().await;
    let appender = client.appender().await.unwrap();
    cluster.faults("n1").lose_acks.store(true, Ordering::SeqCst);
    let sent = appender.send(["perhaps"]).await.unwrap();
    until("the append is stored", || !cluster.stored().is_empty()).await;

    cluster.world.lock().unwrap().sessions.clear();
    cluster.kill("n1");
    cluster.faults("n1").lose_acks.store(false, Ordering::SeqCst);
    cluster.restart("n1").await;
    let expired = sent.await.unwrap_err();
    assert_eq!((expired.code(), expired.outcome()), (ErrorCode::SessionExpired, Outcome::Unknown));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_beyond_the_limit_of_tcp_connections_use_quic() {
    let cluster = Cluster::tuned(1, |config| config.max_connections = 4).await;
    let config = cluster.config("app", Role::Append);
    let mut clients = Vec::new();
    // One name gets three quarters of the limit.
    for _ in 0..6 {
        let client = cluster.connect(config.clone()).await.unwrap();
        client.append(["record"]).await.unwrap();
        clients.push(client);
    }
    assert_eq!(connections(&cluster), (3, 3));

    clients[0].close().await;
    clients.truncate(1);
    until("all connections are closed", || connections(&cluster) == (0, 0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_and_requests_outlast_a_renewed_certificate() {
    let cluster = Cluster::start(1).await;
    let config = cluster.config("app", Role::Append);
    let expiry = SystemTime::now() + Duration::from_secs(5);
    let validity = Validity { not_before: expiry - Duration::from_secs(60), not_after: expiry };
    let brief = Authority::load(cluster.path("")).unwrap().with_validity(validity);
    let install = |authority: &Authority| {
        let issued = authority.issue_client("app", Role::Append).unwrap();
        std::fs::write(&config.certificate, &issued.certificate_pem).unwrap();
        std::fs::write(&config.key, &issued.key_pem).unwrap();
    };
    install(&brief);

    let mut counting = Counting::connect(config.clone()).await;
    counting.until_over_tcp(&cluster, "n1").await;
    install(&cluster.authority);
    let is_expired = || SystemTime::now() > expiry + Duration::from_secs(1);
    counting.append_until("the certificate expires", is_expired).await;

    counting.append_until("one TCP connection is left", || connections(&cluster).1 == 1).await;
    counting.client.bounds(Consistency::Local, None).await.unwrap();
    counting.check(&cluster);
}

#[cfg(feature = "all-tests")]
mod slow {
    use graven_net::client::Start;
    use tokio::net::UdpSocket;
    use tokio::time::timeout;

    use super::*;
    use crate::dialling::expect_handshakes;

    /// A timeout below that of every dial, so a client that waits for a blocked port fails.
    const HASTY: Duration = Duration::from_millis(900);

    /// A listener whose queue is full, so that the kernel drops further attempts as a firewall
    /// does.
    async fn full_listener(socket: TcpSocket) -> (TcpListener, Vec<TcpStream>) {
        let listener = socket.listen(1).unwrap();
        let address = listener.local_addr().unwrap();
        let mut queued = Vec::new();
        while let Ok(Ok(stream)) = timeout(Duration::from_millis(100), TcpStream::connect(address)).await {
            queued.push(stream);
        }
        (listener, queued)
    }

    #[tokio::test]
    async fn sustained_appends_take_one_handshake_over_tcp() {
        expect_handshakes(&[[1, 0, 0]], async |cluster| {
            let mut counting = Counting::connect(cluster.config("app", Role::Append)).await;
            counting.append_for(SUSTAINED).await;
            counting.client.stream("named").append(["record"]).await.unwrap();
            counting.client.stream("other").appender().await.unwrap();
            (connections(cluster) == (0, 1)).then_some(counting.client)
        })
        .await;
    }

    #[tokio::test]
    async fn each_client_of_a_crowd_takes_one_handshake() {
        const CLIENTS: usize = 40;
        expect_handshakes(&[[CLIENTS as u64, 0, 0]], async |cluster| {
            let config = cluster.config("crowd", Role::Append);
            let mut clients: Vec<Client> = (0..CLIENTS).map(|_| Client::lazy(config.clone()).unwrap()).collect();
            futures_util::future::try_join_all(clients.iter().map(|client| client.append(["record"]))).await.unwrap();
            clients.pop().filter(|_| connections(cluster) == (0, CLIENTS))
        })
        .await;
    }

    #[tokio::test]
    async fn a_client_that_will_not_append_takes_one_handshake_over_quic() {
        for role in [Role::Read, Role::Admin] {
            expect_handshakes(&[[1, 0, 0]], async |cluster| {
                let config = cluster.config("app", role);
                let connected = if role == Role::Read {
                    Client::connect(config).await
                } else {
                    Client::connect_over_quic(config).await
                };
                let client = connected.unwrap();
                client.subscribe(Start::End).await.unwrap();
                Some(client)
            })
            .await;
        }
    }

    #[tokio::test]
    async fn a_queued_handshake_causes_no_second_one() {
        expect_handshakes(&[[1, 0, 0]], async |cluster| {
            let (path, socket) = path_to_n1(cluster);
            let _relay = Relay::start(socket.listen(8).unwrap(), cluster, Tcp::Queued);
            let mut counting = Counting::connect(config_through(cluster, path.address, PATIENCE)).await;
            counting.append().await;
            (connections(cluster) == (0, 1)).then_some(counting.client)
        })
        .await;
    }

    /// The node reads nothing for longer than a client waits on a silent connection.
    #[tokio::test]
    async fn a_node_that_holds_appends_up_keeps_its_connection() {
        // Meanwhile the client may open its standby connection.
        expect_handshakes(&[[1, 0, 0], [1, 1, 0]], async |cluster| {
            let mut counting = Counting::connect(cluster.config("app", Role::Append)).await;
            let faults = cluster.faults("n1");
            faults.busy.store(true, Ordering::SeqCst);
            let recover = async {
                sleep(Duration::from_secs(3)).await;
                faults.busy.store(false, Ordering::SeqCst);
                faults.not_busy.notify_one();
            };
            tokio::join!(counting.append(), recover);
            Some(counting.client)
        })
        .await;
    }

    #[tokio::test]
    async fn a_blocked_tcp_port_costs_no_timeout() {
        for block in ["closed", "dropped", "cut", "silent"] {
            expect_handshakes(&[[1, 0, 0]], async |cluster| {
                let (path, socket) = path_to_n1(cluster);

                // One of these blocks the port until the end of the scope.
                let mut _closed = None;
                let mut _full = None;
                let mut _relay = None;
                match block {
                    "closed" => _closed = Some(socket),
                    "dropped" => _full = Some(full_listener(socket).await),
                    "cut" => _relay = Some(Relay::start(socket.listen(8).unwrap(), cluster, Tcp::Cut)),
                    _ => _relay = Some(Relay::start(socket.listen(8).unwrap(), cluster, Tcp::Silent)),
                }

                let client = Client::lazy(config_through(cluster, path.address, HASTY)).unwrap();
                client.append(["record"]).await.ok()?;
                Some(client)
            })
            .await;
        }
    }

    #[tokio::test]
    async fn a_blocked_udp_port_delays_no_append_and_is_named_by_other_requests() {
        for is_dropped in [false, true] {
            expect_handshakes(&[[1, 0, 0]], async |cluster| {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let address = listener.local_addr().unwrap();
                let _silent = if is_dropped { Some(UdpSocket::bind(address).await.ok()?) } else { None };
                let _relay = Relay::start(listener, cluster, Tcp::Passes);

                let client = Client::lazy(config_through(cluster, address, HASTY)).unwrap();
                client.append(["record"]).await.ok()?;
                Some(client)
            })
            .await;
        }

        let cluster = Cluster::start(1).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let _relay = Relay::start(listener, &cluster, Tcp::Passes);
        cluster.world.lock().unwrap().addresses.insert("n1".to_owned(), address);
        cluster.elect(Some("n1"));

        let mut counting = Counting::connect(config_through(&cluster, address, Duration::from_secs(4))).await;
        let refused = counting.client.set_fence(1).await.unwrap_err();
        assert_eq!((refused.code(), refused.outcome()), (ErrorCode::Unavailable, Outcome::Refused), "{refused}");
        assert!(refused.to_string().contains("over UDP"), "{refused}");
        counting.append().await;
    }
}
