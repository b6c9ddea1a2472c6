//! Hostile peers, and unauthenticated senders on the port for peers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven_frame::Frame;
use graven_net::fuzzing;
use graven_net::peer::{APPEND_BYTES_MAX, PeerConfig, PeerEvent, RECEIVED_BYTES_MAX};
use graven_net::tls::{ALPN_PEER, Authority, Role};
use graven_net::wire;
use graven_raft::NodeId;
use graven_test_support::{is_long, skipped_as_long};
use quinn::crypto::rustls::QuicClientConfig;
use tokio::time::timeout;

use crate::attacker::{self, Attacker, crypto, host};
use crate::common::{CLUSTER, House, Node, config, entry, frame, head, incarnation, message, name, roster};
use crate::long_path::until;

/// A TLS configuration with a valid certificate of node `id`.
fn node_crypto(house: &House, id: u64) -> Arc<QuicClientConfig> {
    let issued = house.authority.issue_node(&name(id), id, ["127.0.0.1"]).unwrap();
    crypto(ALPN_PEER, Some((&issued.certificate_pem, &issued.key_pem)))
}

/// A hello according to `PROTOCOL.md`. Lane 0 is control, lane 1 is append.
fn hello(from: u64, lane: u32) -> Vec<u8> {
    let body = (CLUSTER, from, 1_u64, incarnation(from), 77_u64, lane, 1_u32, "127.0.0.1:1");
    let body = wire::encode::<2048>(&body).unwrap();
    [b"GRVPEER\0\x01\0\x01\0", &u32::try_from(body.len()).unwrap().to_le_bytes()[..], &body].concat()
}

/// Sends `bytes` on the first stream. Returns whether they were accepted; `None` when the node
/// closed the connection.
async fn send_hello(connection: &quinn::Connection, bytes: &[u8]) -> Option<bool> {
    let (mut send, mut receive) = connection.open_bi().await.ok()?;
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    let mut reply = [0; 5];
    timeout(attacker::PATIENCE, receive.read_exact(&mut reply)).await.expect("neither answered nor closed").ok()?;
    Some(reply[4] == 0)
}

async fn lane(attacker: &Attacker, to: SocketAddr, from: u64, lane: u32) -> quinn::Connection {
    let connection = attacker.dial(to).await.unwrap();
    assert_eq!(send_hello(&connection, &hello(from, lane)).await, Some(true));
    connection
}

/// Starts a node with the attacker as its only peer. Its events are dropped.
async fn victim(house: &House) -> (SocketAddr, tokio::task::JoinHandle<()>, Arc<Node>) {
    let mut node = Node::start(config(1), house.node(1)).await;
    node.plane.set_roster(roster([entry(2, "127.0.0.1:1".parse().unwrap())]));
    let address = node.plane.local_address();
    let (sender, unused) = tokio::sync::mpsc::channel(1);
    drop(sender);
    let mut events = std::mem::replace(&mut node.events, unused);
    let reading = tokio::spawn(async move { while events.recv().await.is_some() {} });
    (address, reading, Arc::new(node))
}

/// Bytes of complete messages and appends that the node has read from node 2.
fn received(node: &Node) -> u64 {
    node.plane.stats().peers[&NodeId(2)].bytes_received
}

/// Begins 10,000 handshakes at full size.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incomplete_handshakes_do_not_block_a_restarted_peer() {
    let house = House::new();
    let mut first = Node::start(config(1), house.node(1)).await;
    let target = first.plane.local_address();
    let count = if is_long() { 10_000 } else { 1500 };
    let nobody = Authority::create(7).unwrap().issue_client("nobody", Role::Admin).unwrap();
    let nobody = crypto(ALPN_PEER, Some((&nobody.certificate_pem, &nobody.key_pem)));
    let flood = std::thread::spawn(move || {
        let stop = AtomicBool::new(false);
        attacker::begin_handshakes(host(66), target, &nobody, count, Duration::from_micros(400), &stop)
    });
    let mut restarts = 0;
    while !flood.is_finished() || restarts == 0 {
        let mut second = Node::start(config(2), house.node(2)).await;
        second.plane.set_roster(roster([first.entry()]));
        first.plane.set_roster(roster([second.entry()]));
        second.wait_up(1).await;
        first.wait_up(2).await;
        second.plane.send(NodeId(1), &message(restarts)).unwrap();
        let heard = first.wait(|event| match event {
            PeerEvent::Message { message, .. } => Some(message),
            _ => None,
        });
        assert_eq!(heard.await, message(restarts));
        restarts += 1;
        second.plane.close().await;
    }
    let begun = flood.join().unwrap();
    println!("{begun:?}, {restarts} restarts meanwhile, {} turned away", first.plane.stats().turned_away);
    assert!(begun.sent == count && begun.proven > 0, "{begun:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_hellos_are_refused() {
    let house = House::new();
    let (target, reading, node) = victim(&house).await;
    // Four source addresses, because the rate of handshakes is limited for each source.
    let attackers: Vec<Attacker> = (2..6).map(|from| Attacker::new(host(from), node_crypto(&house, 2))).collect();
    let good = hello(2, 0);
    let step = if is_long() { 1 } else { 3 };
    let (mut refused, mut welcome) = (0, Vec::new());
    for (case, at) in (0..good.len()).step_by(step).enumerate() {
        let mut bytes = good.clone();
        bytes[at] ^= 0xA5;
        let connection = attackers[case % attackers.len()].dial(target).await.unwrap();
        match send_hello(&connection, &bytes).await {
            Some(true) => welcome.push(at),
            Some(false) | None => refused += 1,
        }
        connection.close(0_u32.into(), b"");
    }
    println!("{refused} refused, welcome with changes at {welcome:?} of {}", good.len());

    // The byte offsets of the fields that a node accepts with any value.
    let newest_version = 10..12;
    let boot = 38;
    let feature_level = 40;
    let address = 42..;
    let is_free =
        |at: &usize| newest_version.contains(at) || [boot, feature_level].contains(at) || address.contains(at);
    assert!(refused > 10 && welcome.iter().all(is_free), "{welcome:?}");
    drop(node);
    reading.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_messages_end_the_lane() {
    let house = House::new();
    let (target, reading, node) = victim(&house).await;
    let attackers: Vec<Attacker> = (2..6).map(|from| Attacker::new(host(from), node_crypto(&house, 2))).collect();
    let control = fuzzing::seeds("peer_control").pop().unwrap();
    let append = fuzzing::seeds("peer_append")[0][1..].to_vec();
    let step = if is_long() { 1 } else { 17 };
    let (mut ended, mut case) = (0, 0);
    for (number, good) in [(0, control), (1, append)] {
        for at in (0..good.len()).step_by(step) {
            for worst in [&[0xFF; 4][..], &[253, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0x7F]] {
                let mut bytes = good.clone();
                bytes.iter_mut().skip(at).zip(worst).for_each(|(to, by)| *to = *by);
                let connection = lane(&attackers[case % attackers.len()], target, 2, number).await;
                case += 1;
                let mut stream = connection.open_uni().await.unwrap();
                let all = received(&node) + bytes.len() as u64;
                let _ = stream.write_all(&bytes).await;
                let _ = stream.finish();
                // The changed bytes may still be valid messages. The lane then waits for the next
                // stream.
                until("the stream is read or refused", || {
                    connection.close_reason().is_some() || received(&node) >= all
                })
                .await;
                ended += usize::from(connection.close_reason().is_some());
                connection.close(0_u32.into(), b"");
            }
        }
    }
    println!("{case} streams, {ended} connections ended");
    assert!(ended * 2 > case, "{ended} of {case}");
    // The lane still works for a peer that follows the protocol.
    let connection = lane(&attackers[0], target, 2, 0).await;
    let before = received(&node);
    let mut stream = connection.open_uni().await.unwrap();
    stream.write_all(&fuzzing::seeds("peer_control")[0]).await.unwrap();
    until("a message is read", || received(&node) > before).await;
    drop(node);
    reading.abort();
}

/// A leader respects its window. An attacker with its certificate sends the largest appends as fast
/// as the node reads.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unprocessed_appends_are_bounded_in_bytes() {
    let house = House::new();
    let node = Node::start(config(1), house.node(1)).await;
    node.plane.set_roster(roster([entry(2, "127.0.0.1:1".parse().unwrap())]));
    let connection = lane(&Attacker::new(host(2), node_crypto(&house, 2)), node.plane.local_address(), 2, 1).await;
    let mut stream = connection.open_uni().await.unwrap();
    let bytes = append_of(&frame(1, vec![Bytes::from(vec![7; 8 << 20])]));
    let mut sent = 0;
    let begun = Instant::now();
    loop {
        let Ok(written) = timeout(Duration::from_secs(2), stream.write(&bytes[sent % bytes.len()..])).await else {
            // A timeout counts only if the node had time to read: the whole machine may have
            // stalled.
            if sent > RECEIVED_BYTES_MAX / 2 || begun.elapsed() > attacker::PATIENCE {
                break;
            }
            continue;
        };
        sent += written.unwrap();
        assert!(sent < 1 << 30, "the node reads without a bound");
    }
    println!("{} MiB were read", sent >> 20);
    // The bound is the budget for received appends, one append that is being read, and the windows.
    assert!(sent < RECEIVED_BYTES_MAX + APPEND_BYTES_MAX + (8 << 20), "{sent}");
    assert!(sent > RECEIVED_BYTES_MAX / 2, "{sent}");
}

fn append_of(frame: &Frame) -> Vec<u8> {
    let head = wire::encode::<256>(&head(1)).unwrap();
    let prefix = u32::try_from(head.len()).unwrap().to_le_bytes();
    [&prefix[..], &head, &1_u32.to_le_bytes(), frame.head(), &frame.body().concat()].concat()
}

/// Waits for the timeout of ten seconds at full size only.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incomplete_message_ends_the_lane() {
    if !is_long() {
        skipped_as_long();
        return;
    }
    let house = House::new();
    let (target, reading, node) = victim(&house).await;
    let connection = lane(&Attacker::new(host(2), node_crypto(&house, 2)), target, 2, 1).await;
    let mut stream = connection.open_uni().await.unwrap();
    let bytes = append_of(&frame(1, vec![Bytes::from(vec![7; 1 << 20])]));
    stream.write_all(&bytes[..1 << 19]).await.unwrap();
    let reason = timeout(attacker::PATIENCE, connection.closed()).await.expect("the connection stays open").to_string();
    assert!(reason.contains("stopped"), "{reason}");
    drop(node);
    reading.abort();
}

/// A refusal may quote its sender. The driver receives a bounded number of refusals, however many
/// senders there are.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reported_refusals_are_bounded() {
    let house = House::new();
    let mut node = Node::start(PeerConfig { ..config(1) }, house.node(1)).await;
    node.plane.set_roster(roster([entry(2, "127.0.0.1:1".parse().unwrap())]));
    let attackers: Vec<Attacker> = (2..6).map(|from| Attacker::new(host(from), node_crypto(&house, 2))).collect();
    let target = node.plane.local_address();
    for case in 0..48_u64 {
        let body = (u128::from(case) + 1, 2_u64, 1_u64, incarnation(2), 77_u64, 0_u32, 1_u32, "");
        let body = wire::encode::<2048>(&body).unwrap();
        let length = u32::try_from(body.len()).unwrap().to_le_bytes();
        let bytes = [b"GRVPEER\0\x01\0\x01\0", &length[..], &body].concat();
        let connection = attackers[usize::try_from(case).unwrap() % 4].dial(target).await.unwrap();
        assert_eq!(send_hello(&connection, &bytes).await, Some(false));
        connection.close(0_u32.into(), b"");
    }
    let mut reported = 0;
    while let Ok(event) = node.events.try_recv() {
        reported += usize::from(matches!(event, PeerEvent::Refused { .. }));
    }
    assert!((20..40).contains(&reported), "{reported} reported of {}", node.plane.stats().refused);
    assert_eq!(node.plane.stats().refused, 48);
}
