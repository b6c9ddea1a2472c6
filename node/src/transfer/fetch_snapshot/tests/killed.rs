//! Kills a receiving process repeatedly during a transfer, and counts all bytes that the sender
//! puts on the wire.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use graven_test_support::is_long;

use super::*;
use crate::transfer::snapshot_files;

/// Environment variables for the child process [`a_receiver_in_a_process_of_its_own`]: the test
/// directory, the address to download from, and whether to fetch a state machine snapshot.
const DIRECTORY: &str = "GRAVEN_TEST_RECEIVER_DIR";
const ADDRESS: &str = "GRAVEN_TEST_RECEIVER_FROM";
const STATE: &str = "GRAVEN_TEST_RECEIVER_STATE";
const KILLS: u64 = 10;
/// Maximum bytes resent per kill of the receiver: one 1 MiB chunk being written, one queued for the
/// disk, and half a chunk in QUIC's flow-control window. A tenth is added for headers and
/// retransmissions.
const LOST_BYTES_MAX: u64 = 5 * MIB / 2 + MIB / 4;

/// Forwards datagrams between a listener and one client, and counts the bytes that the listener
/// sends.
struct Relay {
    address: SocketAddr,
    over: Arc<AtomicBool>,
}

impl Relay {
    /// Starts a UDP relay to `listener` for one receiver process. Adds the bytes that the listener
    /// sends to `sent`.
    fn start(listener: SocketAddr, sent: Arc<AtomicU64>) -> Relay {
        let (front, back) = (UdpSocket::bind("127.0.0.1:0").unwrap(), UdpSocket::bind("127.0.0.1:0").unwrap());
        back.connect(listener).unwrap();
        let address = front.local_addr().unwrap();
        let over = Arc::new(AtomicBool::new(false));
        let dialler = Arc::new(OnceLock::new());
        for socket in [&front, &back] {
            socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        }
        let (to_listener, to_dialler) = (back.try_clone().unwrap(), front.try_clone().unwrap());
        let (known, ended) = (dialler.clone(), over.clone());
        std::thread::spawn(move || {
            let mut datagram = vec![0; 1 << 16];
            while !ended.load(Ordering::SeqCst) {
                let Ok((len, from)) = front.recv_from(&mut datagram) else { continue };
                let _ = known.set(from);
                let _ = to_listener.send(&datagram[..len]);
            }
        });
        let ended = over.clone();
        std::thread::spawn(move || {
            let mut datagram = vec![0; 1 << 16];
            while !ended.load(Ordering::SeqCst) {
                let Ok(len) = back.recv(&mut datagram) else { continue };
                sent.fetch_add(len as u64, Ordering::SeqCst);
                if let Some(to) = dialler.get() {
                    let _ = to_dialler.send_to(&datagram[..len], to);
                }
            }
        });
        Relay { address, over }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.over.store(true, Ordering::SeqCst);
    }
}

/// The receiving process, killed on drop so that a failing test leaves no process behind.
struct Receiver(Child);

impl Receiver {
    fn start(house: &House, from: SocketAddr, name: &Name) -> Receiver {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--exact", &own_test("a_receiver_in_a_process_of_its_own", module_path!()), "--nocapture"]);
        command.env(DIRECTORY, house.dir.path()).env(ADDRESS, from.to_string()).stdout(Stdio::null());
        if name.is_own() {
            command.env(STATE, "1");
        }
        Receiver(command.spawn().unwrap())
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Not a test by itself: the other tests run it as a child process that downloads a snapshot. Does
/// nothing without their environment variables.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_receiver_in_a_process_of_its_own() {
    let (Some(dir), Ok(address)) = (std::env::var_os(DIRECTORY), std::env::var(ADDRESS)) else { return };
    let dir = PathBuf::from(dir);
    let tls = TlsIdentity::load(tls_files(&dir, SELF)).unwrap();
    let fetcher = fetcher(RealDisk::open(dir.join(format!("n{SELF}"))), tls, 0);
    let peers =
        move || vec![Peer { name: "n1".to_owned(), id: 1, address: address.clone(), peer_address: String::new() }];
    let (wanted, named) = match std::env::var_os(STATE) {
        Some(_) => (SnapshotWanted::Own { offset: 1 }, BTreeSet::new()),
        None => (SnapshotWanted::Id(77), BTreeSet::from([77])),
    };
    // Cleans up unfinished snapshot files as a node does at startup, which must keep the partial
    // download.
    snapshot_files::sweep(&fetcher.disk, &named, wanted != SnapshotWanted::Id(77)).unwrap();
    fetcher.fetch(wanted, &peers, ANY).await.unwrap();
}

async fn kill_ten_times(name: Name) {
    let size = if is_long() { 256 * MIB } else { 44 * MIB } + 17;
    let house = House::new();
    let info = house.put(&[1], name.clone(), size);
    // These calls create the receiver process's certificate and its empty data directory.
    house.tls(SELF);
    house.disk(SELF);
    let (server, _) = house.serve(1, None, &Arc::default()).await;
    let sent: Arc<AtomicU64> = Arc::default();
    let listener = server.local_address();
    for life in 1..=KILLS {
        let relay = Relay::start(listener, sent.clone());
        // Kills the receiver after it was sent a twelfth of the snapshot, so that something is left
        // to fetch after all ten kills.
        let target = sent.load(Ordering::SeqCst) + size / (KILLS + 2);
        let mut receiver = Receiver::start(&house, relay.address, &name);
        let until = Instant::now() + Duration::from_secs(120);
        while sent.load(Ordering::SeqCst) < target {
            assert!(receiver.0.try_wait().unwrap().is_none(), "the receiver ended in life {life}");
            assert!(Instant::now() < until, "{} bytes of {target} in life {life}", sent.load(Ordering::SeqCst));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(receiver);
        if name.is_own() {
            house.save(1, info.header.offset + 2 * life);
            house.save(1, info.header.offset + 2 * life + 1);
        }
    }
    let relay = Relay::start(listener, sent.clone());
    let mut receiver = Receiver::start(&house, relay.address, &name);
    let waited = tokio::task::spawn_blocking(move || receiver.0.wait().unwrap().success()).await.unwrap();
    assert!(waited, "the last life did not end well");
    house.check(&info);
    let sent = sent.load(Ordering::SeqCst);
    let times = sent as f64 / size as f64;
    println!("{sent} bytes sent for {size}, {times:.3} times, {} a kill", sent.saturating_sub(size) / KILLS);
    assert!(sent <= size + KILLS * LOST_BYTES_MAX, "{sent} bytes for {size}");
    assert!(!is_long() || times < 1.1, "{times:.3} times");
    server.close().await;
}

/// Kills the receiver ten times during one download. The sender's total traffic must not exceed the
/// snapshot's size plus a fixed allowance per kill.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_killed_ten_times_in_a_transfer_is_sent_little_twice() {
    kill_ten_times(name()).await;
}

/// Kills the receiver ten times while the sender keeps saving newer state machine snapshots. The
/// download must still finish with the snapshot that it began with.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_killed_ten_times_is_given_the_state_that_it_began_with() {
    kill_ten_times(Name::OWN).await;
}
