//! A hostile QUIC client: sends arbitrary bytes, presents any certificate or none, and accepts
//! every server certificate.
//!
//! Shared by the tests of this crate and by those that start real nodes.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use graven_net::protocol::snapshots::{
    BlockHead, BodyDigest, CHUNK_BYTES, PutAnswer, PutRequest, chunk_head, end_block, message_block,
};
use graven_net::protocol::{FEATURE_LEVEL, Failure, Hello, StreamKind, VERSION};
use graven_net::wire;
use quinn::crypto::rustls::QuicClientConfig;
use quinn_proto::DatagramEvent;
use rustls::DigitallySignedStruct;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

/// Timeout of every wait, longer than any answer takes on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// The loopback address 127.0.0.`number`, which counts as a host of its own.
pub(crate) fn host(number: u8) -> IpAddr {
    IpAddr::V4(Ipv4Addr::new(127, 0, 0, number))
}

/// A TLS configuration that negotiates `alpn`. `holder`: the certificate and key to present, in PEM
/// form.
pub(crate) fn crypto(alpn: &[u8], holder: Option<(&str, &str)>) -> Arc<QuicClientConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyCertificate));
    let mut config = match holder {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let chain =
                CertificateDer::pem_slice_iter(certificate.as_bytes()).collect::<Result<_, _>>().expect("invalid PEM");
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("invalid PEM");
            builder.with_client_auth_cert(chain, key).expect("certificate and key do not match")
        }
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    Arc::new(QuicClientConfig::try_from(config).expect("no cipher suite for QUIC"))
}

/// Accepts every server certificate.
#[derive(Debug)]
struct AcceptAnyCertificate;

impl ServerCertVerifier for AcceptAnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        rustls::crypto::ring::default_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// A QUIC client on a socket of its own.
pub(crate) struct Attacker {
    endpoint: quinn::Endpoint,
    crypto: Arc<QuicClientConfig>,
    /// Receive window: small for a client that does not read.
    pub(crate) window_bytes: u32,
}

impl Attacker {
    pub(crate) fn new(from: IpAddr, crypto: Arc<QuicClientConfig>) -> Attacker {
        let endpoint = quinn::Endpoint::client(SocketAddr::new(from, 0)).expect("cannot open a socket");
        Attacker { endpoint, crypto, window_bytes: 1 << 20 }
    }

    pub(crate) async fn dial(&self, to: SocketAddr) -> Result<quinn::Connection, quinn::ConnectionError> {
        let mut config = quinn::ClientConfig::new(self.crypto.clone());
        let mut transport = quinn::TransportConfig::default();
        transport
            .stream_receive_window(self.window_bytes.into())
            .receive_window(self.window_bytes.into())
            .keep_alive_interval(Some(Duration::from_secs(1)));
        config.transport_config(Arc::new(transport));
        let connecting = self.endpoint.connect_with(config, to, "any.node.graven.internal").expect("cannot dial");
        tokio::time::timeout(PATIENCE, connecting).await.expect("the handshake does not end")
    }

    /// Dials a node's port for clients, and exchanges hellos.
    pub(crate) async fn client(&self, to: SocketAddr) -> Result<quinn::Connection, quinn::ConnectionError> {
        let connection = self.dial(to).await?;
        let reply = exchange(&connection, &hello()).await;
        match connection.close_reason() {
            // The node may answer the hello and close the connection after it.
            Some(reason) => Err(reason),
            None if reply.is_empty() => Err(connection.closed().await),
            None => Ok(connection),
        }
    }
}

/// A client's hello, with the byte for the kind of the stream.
pub(crate) fn hello() -> Vec<u8> {
    let hello =
        Hello { oldest: VERSION, newest: VERSION, feature_level: FEATURE_LEVEL, software: "attacker".to_owned() };
    [vec![StreamKind::Hello as u8], wire::encode::<1024>(&hello).expect("the hello exceeds its limit")].concat()
}

/// Writes `bytes` on a new stream, ends it, and returns the answer. The answer is empty when the
/// stream or the connection was aborted.
pub(crate) async fn exchange(connection: &quinn::Connection, bytes: &[u8]) -> Vec<u8> {
    let talk = async {
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        // The node may close the connection before it has read all.
        let _ = send.write_all(bytes).await;
        let _ = send.finish();
        recv.read_to_end(1 << 20).await.ok()
    };
    tokio::time::timeout(PATIENCE, talk).await.ok().flatten().unwrap_or_default()
}

/// Uploads `body` as a snapshot at `offset`, with a wrong digest. Returns the node's refusal.
pub(crate) async fn put_with_wrong_digest(connection: &quinn::Connection, offset: u64, body: &[u8]) -> Failure {
    let request = PutRequest { name: "a".to_owned(), offset, bytes: None };
    let request = wire::encode::<1024>(&request).expect("the request exceeds its limit");
    let mut stream = [&[StreamKind::PutSnapshot as u8][..], &message_block(&request)].concat();
    let mut digest = BodyDigest::default();
    for chunk in body.chunks(CHUNK_BYTES) {
        digest.update(chunk);
        stream.extend_from_slice(&chunk_head(chunk));
        stream.extend_from_slice(chunk);
    }
    let (total, value) = digest.value();
    stream.extend_from_slice(&end_block(total, value ^ 1));

    let reply = exchange(connection, &stream).await;
    let (mut rest, mut answers) = (&reply[..], Vec::new());
    while let Some((head, after)) = rest.split_first_chunk() {
        let (message, after) = after.split_at(BlockHead::decode(*head).expect("invalid block").len());
        answers.push(wire::decode::<4096, PutAnswer>(message).expect("invalid answer"));
        rest = after;
    }
    match &answers[..] {
        [PutAnswer::Go, PutAnswer::Failed(failure)] => failure.clone(),
        _ => panic!("the upload was not begun and then refused: {answers:?}"),
    }
}

/// Counts of unfinished handshakes.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Begun {
    pub(crate) sent: u64,
    /// Address validations (QUIC Retry) that were answered.
    pub(crate) proven: u64,
}

/// The most handshakes that wait for a Retry. It arrives at once or never.
const WAITING_MAX: usize = 1024;

/// Begins up to `count` handshakes from one socket, at most one in each `pace`, and completes none.
/// Answers a Retry, so that its address is validated. Returns early when `stop` is set. Blocks.
pub(crate) fn begin_handshakes(
    from: IpAddr,
    to: SocketAddr,
    crypto: &Arc<QuicClientConfig>,
    count: u64,
    pace: Duration,
    stop: &AtomicBool,
) -> Begun {
    let socket = UdpSocket::bind(SocketAddr::new(from, 0)).expect("cannot open a socket");
    socket.set_nonblocking(true).expect("cannot open a socket");
    let mut endpoint = quinn_proto::Endpoint::new(Arc::default(), None, false, None);
    let mut connections = HashMap::new();
    let (mut begun, mut packet, mut received) = (Begun::default(), Vec::new(), [0; 2048]);
    let started = Instant::now();
    while begun.sent < count && !stop.load(Ordering::Relaxed) {
        let config = quinn_proto::ClientConfig::new(crypto.clone());
        let dialled = endpoint.connect(Instant::now(), config, to, "any.node.graven.internal");
        let Ok((handle, mut connection)) = dialled else { break };
        send_next(&socket, to, &mut connection, &mut packet);
        if connections.len() == WAITING_MAX {
            connections.clear();
        }
        connections.insert(handle, connection);
        begun.sent += 1;
        let wait = started + pace.saturating_mul(u32::try_from(begun.sent).unwrap_or(u32::MAX));
        std::thread::sleep(wait.saturating_duration_since(Instant::now()));
        while let Ok((len, _)) = socket.recv_from(&mut received) {
            // Only a Retry is answered, not the packets that continue the handshake.
            if received[0] & 0xF0 != 0xF0 {
                continue;
            }
            let (data, mut scratch) = (BytesMut::from(&received[..len]), Vec::new());
            let event = endpoint.handle(Instant::now(), to, None, None, data, &mut scratch);
            if let Some(DatagramEvent::ConnectionEvent(handle, event)) = event
                && let Some(mut connection) = connections.remove(&handle)
            {
                connection.handle_event(event);
                send_next(&socket, to, &mut connection, &mut packet);
                begun.proven += 1;
            }
        }
    }
    begun
}

fn send_next(socket: &UdpSocket, to: SocketAddr, connection: &mut quinn_proto::Connection, packet: &mut Vec<u8>) {
    packet.clear();
    if let Some(transmit) = connection.poll_transmit(Instant::now(), 1, packet) {
        // Lost if the socket buffer is full, as on any network.
        let _ = socket.send_to(&packet[..transmit.size], to);
    }
}

/// Anonymous resident memory of a process in bytes.
pub(crate) fn rss_anon(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process has ended");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("no RssAnon in /proc");
    line.split_whitespace().next().and_then(|kib| kib.parse::<u64>().ok()).expect("RssAnon is not a number") * 1024
}
