//! Tells a busy node from a dead one, with one datagram.
//!
//! A QUIC endpoint answers a packet of an unknown version at once, with a list of its versions (RFC
//! 9000, 6.1). That takes no cryptography and does not queue behind handshakes. The answer is not
//! authenticated, so it only decides how long a client waits for a handshake.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;

/// Whether a QUIC endpoint at `address`, a host and port, answers within [`TIMEOUT`].
pub(super) async fn is_alive(address: &str) -> bool {
    let probe = async {
        let remote = tokio::net::lookup_host(address).await?.next().ok_or(io::ErrorKind::NotFound)?;
        exchange(remote).await
    };
    matches!(tokio::time::timeout(TIMEOUT, probe).await, Ok(Ok(())))
}

async fn exchange(remote: SocketAddr) -> io::Result<()> {
    let any: IpAddr = if remote.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(remote).await?;
    let mut packet = vec![0; PACKET_BYTES];
    packet[..HEADER.len()].copy_from_slice(&HEADER);
    socket.send(&packet).await?;
    socket.recv(&mut packet).await.map(drop)
}

/// A long header with a version that is reserved for provoking version negotiation, and the length
/// of the destination's connection id. The zeros after it are that id, and an empty one of the
/// source.
const HEADER: [u8; 6] = [0xC0, 0x1A, 0x2A, 0x3A, 0x4A, 8];
/// Endpoints may ignore a smaller first packet.
const PACKET_BYTES: usize = 1200;
/// A more distant node counts as dead, which only makes the client dial other nodes as well.
const TIMEOUT: Duration = Duration::from_millis(80);

#[cfg(all(test, feature = "peer"))]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Has no certificate: a probe must not need a handshake.
    #[derive(Debug)]
    struct Nothing;

    impl rustls::server::ResolvesServerCert for Nothing {
        fn resolve(&self, _: rustls::server::ClientHello<'_>) -> Option<Arc<rustls::sign::CertifiedKey>> {
            None
        }
    }

    #[tokio::test]
    async fn an_endpoint_that_accepts_nothing_answers_and_a_silent_socket_does_not() {
        let tls = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().expect("TLS 1.3").with_no_client_auth();
        let crypto = quinn::crypto::rustls::QuicServerConfig::try_from(tls.with_cert_resolver(Arc::new(Nothing)));
        let config = quinn::ServerConfig::with_crypto(Arc::new(crypto.expect("suitable for QUIC")));
        let busy = quinn::Endpoint::server(config, (Ipv4Addr::LOCALHOST, 0).into()).expect("a free port");
        let answered = tokio::time::timeout(Duration::from_secs(60), exchange(busy.local_addr().expect("bound")));
        answered.await.expect("an answer").expect("no error");

        let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
        assert!(!is_alive(&silent.local_addr().expect("bound").to_string()).await);
    }
}
