//! Tells a busy node from a dead one, with one datagram.
//!
//! A QUIC endpoint answers a packet of an unknown version at once, with a list of its versions (RFC
//! 9000, 6.1). That takes no cryptography and does not queue behind handshakes. The answer is not
//! authenticated, so it only decides which node a client dials, and how long it waits.

use std::future::{pending, poll_fn};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::Poll;
use std::time::Duration;

use futures_core::future::BoxFuture;
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, timeout};

use super::dial::ADDRESSES_MAX;
use crate::task::boxed;

/// Which node, if any, answered the liveness probes that [`survey`] sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finding {
    /// The probed node has answered.
    Alive,
    /// The probed node has not answered, but another node has. The value is that node's index in
    /// the list of alternatives.
    Alternative(usize),
    /// The probed node's port is closed, and no other node has answered.
    Closed,
    /// No node has answered. They may still be alive, because the network may drop probes.
    Silent,
}

/// Probes the node at `address`. If that node's port is closed, or it does not answer within
/// `patience`, also probes the other nodes in `alternatives`. Each address has the form
/// `HOST:PORT`.
pub(crate) async fn survey(address: &str, patience: Duration, alternatives: &[String]) -> Finding {
    let mut first = boxed(answers(address));
    let is_closed = match timeout(patience, &mut first).await {
        Ok(true) => return Finding::Alive,
        Ok(false) => true,
        Err(_) => false,
    };

    let late = async {
        // A second probe is sent in case the first was lost.
        if is_closed || first_true(vec![first, boxed(answers(address))]).await.is_none() {
            pending::<()>().await;
        }
    };

    let alternative = async {
        let begun = Instant::now();
        let probes = alternatives.iter().map(|address| boxed(answers(address))).collect();
        let Ok(Some(at)) = timeout(ALTERNATIVES_TIMEOUT, first_true(probes)).await else {
            return if is_closed { Finding::Closed } else { Finding::Silent };
        };
        // One of the `alternatives` has answered. If that took long, the network or this host is
        // slow, so give the node at `address` more time to answer too.
        if !is_closed {
            sleep(2 * begun.elapsed()).await;
        }
        Finding::Alternative(at)
    };

    tokio::select! {
        biased;
        () = late => Finding::Alive,
        finding = alternative => finding,
    }
}

/// Whether a QUIC endpoint answers at one of the IP addresses of `address`. Resolves to `false` if
/// the port is closed at all of them. Never resolves if a probe is lost.
pub(crate) async fn answers(address: &str) -> bool {
    let Ok(remotes) = crate::resolve::lookup(address).await else { return false };
    let probes =
        remotes.into_iter().take(ADDRESSES_MAX).map(|remote| boxed(async move { exchange(remote).await.is_ok() }));
    first_true(probes.collect()).await.is_some()
}

/// Like [`answers`], but sends a second probe after `delay`, in case the node is just starting or
/// the first probe is lost.
pub(crate) async fn answers_either(address: &str, delay: Duration) -> bool {
    let second = async move {
        sleep(delay).await;
        answers(address).await
    };

    first_true(vec![boxed(answers(address)), boxed(second)]).await.is_some()
}

/// The index of the first probe that succeeds. The probes run in the calling task: in a busy
/// process, a spawned task might send its probe only after the timeout.
async fn first_true(probes: Vec<BoxFuture<'_, bool>>) -> Option<usize> {
    let mut probes: Vec<_> = probes.into_iter().map(Some).collect();
    poll_fn(|context| {
        for (at, slot) in probes.iter_mut().enumerate() {
            match slot.as_mut().map(|probe| probe.as_mut().poll(context)) {
                Some(Poll::Ready(true)) => return Poll::Ready(Some(at)),
                Some(Poll::Ready(false)) => *slot = None,
                Some(Poll::Pending) | None => {}
            }
        }
        if probes.iter().all(Option::is_none) { Poll::Ready(None) } else { Poll::Pending }
    })
    .await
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

/// The start of a probe packet: a QUIC long header with a reserved version, which forces version
/// negotiation, and a destination connection id length of 8. The zero padding supplies that id and
/// an empty source id.
const HEADER: [u8; 6] = [0xC0, 0x1A, 0x2A, 0x3A, 0x4A, 8];
/// Size of a probe packet. QUIC endpoints may ignore a smaller initial packet.
const PACKET_BYTES: usize = 1200;
/// How long to wait for the answer to a probe. A nearby node answers within this time even if it is
/// busy.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(80);
/// How long to wait for other nodes to answer a probe. Longer than the longest supported round
/// trip.
const ALTERNATIVES_TIMEOUT: Duration = Duration::from_millis(800);

#[cfg(all(test, feature = "peer"))]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// A certificate resolver without a certificate, to show that a probe needs no handshake.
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
        let answered = timeout(Duration::from_secs(60), exchange(busy.local_addr().expect("bound")));
        answered.await.expect("an answer").expect("no error");

        let silent = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a free port");
        let silent = silent.local_addr().expect("bound").to_string();
        assert_eq!(survey(&silent, PROBE_TIMEOUT, &[]).await, Finding::Silent);
    }
}
