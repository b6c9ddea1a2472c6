//! Datagram sizes on loopback.

use graven_net::raw::{Lane, RawConnection, RawListener, RawSettings};
use graven_net::transport::{self, MTU_MAX, MTU_MAX_BETWEEN_HOSTS, Mtu};
use tokio::time::timeout;

use crate::common::{House, PATIENCE, name};

/// The size is that of an IP packet if the receiver's socket buffer has room for bursts.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn datagrams_on_loopback_have_the_largest_size_from_the_start() {
    let probe = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    probe.connect(probe.local_addr().unwrap()).unwrap();
    if !rustix::net::sockopt::ip_mtu(&probe).is_ok_and(|mtu| mtu >= 65_535) {
        return graven_test_support::skipped("this kernel does not report an MTU of 64 KiB for loopback");
    }

    let house = House::new();
    let granted = transport::bind("127.0.0.1:0".parse().unwrap(), transport::SOCKET_BUFFER_BYTES).unwrap().buffers;
    let free = if granted.receive < 2 << 20 { MTU_MAX_BETWEEN_HOSTS } else { MTU_MAX };
    for (mtu, largest) in [(Mtu::Auto, free), (Mtu::AtMost(3000), 3000)] {
        let settings = RawSettings { lane: Lane::Peer, mtu, window_bytes: 1 << 20 };
        let listener = RawListener::bind(settings, &house.node(1)).unwrap();
        let address = listener.address().unwrap();
        let serving = tokio::spawn(async move { listener.serve_one().await });
        let connection = RawConnection::dial(address, &name(1), settings, &house.node(2)).await.unwrap();
        // The first datagrams have the full size: no probe is needed.
        assert_eq!(connection.datagram_bytes(), largest);
        // Sends large batches, whose parts must all arrive.
        timeout(PATIENCE, connection.send(64 << 20)).await.expect("the transfer stalls").unwrap();
        assert_eq!(connection.datagram_bytes(), largest);
        connection.close();
        serving.await.unwrap();
    }
}
