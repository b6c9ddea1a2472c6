//! Transfers over a path with a long round trip: the windows grow to the bandwidth-delay product.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use graven_net::client::Client;
use graven_net::tls::Role;
use graven_net::transport::{SOCKET_BUFFER_BYTES, bind};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::common::PATIENCE;
use crate::fake::Cluster;

/// Delay in each direction. The bandwidth-delay product of such a path exceeds the largest window.
const DELAY: Duration = Duration::from_millis(15);
/// The largest datagram that the path carries, as between hosts.
const DATAGRAM_BYTES_MAX: usize = 1472;

/// A relay that delays datagrams to a target, and the answers, by [`DELAY`].
pub(crate) struct Path {
    pub(crate) address: SocketAddr,
    _relay: JoinSet<()>,
}

impl Path {
    pub(crate) fn to(target: SocketAddr) -> Path {
        let here = Arc::new(socket());
        let address = here.local_addr().unwrap();
        let mut carrying = JoinSet::new();
        carrying.spawn(relay(here, target));
        Path { address, _relay: carrying }
    }
}

fn socket() -> UdpSocket {
    UdpSocket::from_std(bind("127.0.0.1:0".parse().unwrap(), SOCKET_BUFFER_BYTES).unwrap().socket).unwrap()
}

/// Relays datagrams. Each sender has its own socket towards the target, which receives the answers.
async fn relay(here: Arc<UdpSocket>, target: SocketAddr) {
    let mut ways = HashMap::new();
    let mut tasks = JoinSet::new();
    let mut datagram = vec![0; 1 << 16];
    while let Ok((len, from)) = here.recv_from(&mut datagram).await {
        let there = ways.entry(from).or_insert_with(|| {
            let there = Arc::new(socket());
            let (back, answers) = (delayed_sender(here.clone(), from, &mut tasks), there.clone());
            tasks.spawn(async move {
                let mut datagram = vec![0; 1 << 16];
                while let Ok((len, _)) = answers.recv_from(&mut datagram).await {
                    let _ = back.send((Instant::now() + DELAY, datagram[..len].to_vec()));
                }
            });
            delayed_sender(there, target, &mut tasks)
        });
        let _ = there.send((Instant::now() + DELAY, datagram[..len].to_vec()));
    }
}

type DelayedSender = mpsc::UnboundedSender<(Instant, Vec<u8>)>;

/// Sends each queued datagram at its due time.
fn delayed_sender(by: Arc<UdpSocket>, to: SocketAddr, tasks: &mut JoinSet<()>) -> DelayedSender {
    let (sender, mut queue) = mpsc::unbounded_channel::<(Instant, Vec<u8>)>();
    tasks.spawn(async move {
        while let Some((at, datagram)) = queue.recv().await {
            sleep_until(at).await;
            if datagram.len() <= DATAGRAM_BYTES_MAX {
                let _ = by.send_to(&datagram, to).await;
            }
        }
    });
    sender
}

const RECORD_BYTES: usize = 100_000;

/// Starts a cluster of one node with `count` records, and a client that reaches it over a long
/// path.
async fn filled(count: usize) -> (Cluster, Path, Client) {
    let cluster = Cluster::start(1).await;
    let near = cluster.client().await;
    for number in 0..count {
        near.append([vec![number as u8; RECORD_BYTES]]).await.unwrap();
    }
    near.close().await;
    until("the first client has disconnected", || cluster.server("n1").stats().connections == 0).await;
    let path = Path::to(cluster.server("n1").local_address());
    let mut config = cluster.config("far", Role::Admin);
    config.endpoints.insert("n1".to_owned(), path.address.to_string());
    let client = cluster.connect(config).await.unwrap();
    (cluster, path, client)
}

/// Polls until `is_so` returns true. Fails with `what` after [`PATIENCE`].
pub(crate) async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let so = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    assert!(timeout(PATIENCE, so).await.is_ok(), "timed out before {what}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_over_a_long_path_gets_a_larger_window() {
    let (cluster, _path, client) = filled(1).await;
    let windows = || cluster.server("n1").stats().window_bytes;
    assert_eq!(windows(), 0, "a window grew without a large transfer");
    // An endless upload, which ends with the test.
    let upload = async { client.put_snapshot("a", 0, tokio::io::repeat(7)).await.map(drop) };
    tokio::select! {
        ended = upload => panic!("{ended:?}"),
        () = until("the window of the upload grows", || windows() > 2 << 20) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_over_a_long_path_has_its_own_connection() {
    let (cluster, _path, client) = filled(50).await;
    let mut stream = client.backup(None).await.unwrap();
    assert_eq!(cluster.server("n1").stats().connections, 2);
    let mut frames = Vec::new();
    while let Some(frame) = stream.next().await {
        frames.push(frame.unwrap());
    }
    assert!(frames == cluster.world.lock().unwrap().frames);
}

#[cfg(feature = "all-tests")]
mod slow {
    use std::sync::atomic::Ordering;

    use graven_net::client::{Item, Start, Subscription};

    use super::*;

    /// Number of records: enough for the windows to grow before the reader has caught up.
    const RECORDS: usize = 300;

    /// Reads the records from `next` to `end`, exclusive.
    async fn read(stream: &mut Subscription, mut next: usize, end: usize) {
        while next < end {
            match timeout(PATIENCE, stream.next())
                .await
                .expect("the subscription stalls")
                .expect("the subscription ended")
                .expect("the subscription failed")
            {
                Item::Records(records) => {
                    for record in &records {
                        assert_eq!(record.offset, next as u64, "a record is missing or repeated");
                        assert!(record.payload.len() == RECORD_BYTES && record.payload[0] == next as u8);
                        next += 1;
                    }
                }
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_reader_on_a_long_path_has_larger_windows_until_it_has_caught_up() {
        let (cluster, _path, client) = filled(RECORDS).await;
        let given = || cluster.faults("n1").frames_read.load(Ordering::SeqCst);
        let windows = || cluster.server("n1").stats().window_bytes;
        let mut stream = client.subscribe(Start::Beginning).await.unwrap();
        read(&mut stream, 0, 100).await;
        // The client's read-ahead and the window for a nearby client are less than 6 MB together.
        until("a larger window is filled", || (given() - 100) * RECORD_BYTES > 8_500_000).await;
        let wide = windows();
        read(&mut stream, 100, RECORDS).await;
        assert!(matches!(stream.next().await, Some(Ok(Item::CaughtUp { .. }))));
        until("the window shrinks", || windows() + (3 << 20) < wide).await;
    }
}
