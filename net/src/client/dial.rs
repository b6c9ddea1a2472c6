//! Connects to one node, exchanges the protocol's hello messages, and classifies failures.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use graven_protocol::{
    ALPN, CLOSE_BUSY, CLOSE_UNAUTHENTICATED, ErrorCode, FEATURE_LEVEL, Failure, Hello, HelloReply, LeaderView,
    MAX_MESSAGE_BYTES, OLDEST_VERSION, Request, Response, StreamKind, VERSION, Welcome,
};
use quinn::ConnectionError;
use rustls::pki_types::ServerName;
use tokio::sync::{OnceCell, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::probe;
use crate::append_io::{self, TcpReader, TcpWriter};
use crate::in_process::InProcess;
use crate::tls::{ALPN_APPEND, Alert, TlsError, TlsIdentity, UnixTime, server_name};
use crate::transport::{LONG_PATH_BYTES, Mtu, Profile, bandwidth_delay_bytes};
use crate::{resolve, wire};

/// A QUIC connection to a node, after the TLS handshake and the exchange of hello messages.
pub(super) struct Link {
    pub(super) name: String,
    pub(super) address: String,
    pub(super) connection: quinn::Connection,
    /// The leader, as last announced by this node.
    pub(super) view: watch::Sender<LeaderView>,
    pub(super) max_record_bytes: u32,
    pub(super) feature_level: u32,
    /// Whether a request for the member list is already scheduled on this connection. Prevents
    /// duplicate requests.
    pub(super) asking_members: AtomicBool,
    /// Whether the node forwards streams to the leader. Unset until the client has asked the node.
    pub(super) can_forward: OnceCell<bool>,
    /// Number of TCP append connections to this node that were lost in a row. It determines the
    /// backoff before the next TCP dial.
    pub(super) tcp_losses: AtomicU32,
    /// Whether this link reaches the leader `name` through a follower. `connection` then goes to
    /// that follower, which relays each stream.
    pub(super) is_forwarded: bool,
    /// The last second in which the certificates of both sides are valid.
    pub(super) not_after: UnixTime,
    /// Whether a connection with renewed certificates has taken this one's place in the pool.
    pub(super) is_replaced: watch::Sender<bool>,
}

hide_connections!(Link);

impl Link {
    pub(super) fn is_live(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// The node's socket address. The dual-stack QUIC socket reports IPv4 nodes as IPv4-mapped IPv6
    /// addresses. Those are converted back to IPv4, because other sockets may not be able to use
    /// the mapped form.
    pub(super) fn remote(&self) -> SocketAddr {
        let remote = self.connection.remote_address();
        SocketAddr::new(remote.ip().to_canonical(), remote.port())
    }

    /// Extra time to add to timeouts, so that they grow with distance and load. It is twice the
    /// smoothed round-trip time, which includes queueing in a busy node.
    pub(super) fn slack(&self) -> Duration {
        2 * self.connection.rtt()
    }

    /// Resolves when this client has closed the QUIC connection. The TCP append stream to the same
    /// node must then be closed, too.
    pub(super) async fn closed_here(&self) {
        if self.connection.closed().await != ConnectionError::LocallyClosed {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves when a connection with renewed certificates has taken this one's place.
    pub(super) async fn replaced(&self) {
        // The wait fails only if the sender is dropped, which `self` prevents.
        let _ = self.is_replaced.subscribe().wait_for(|is_replaced| *is_replaced).await;
    }

    /// The bandwidth-delay product of the path in bytes; `None` if the default flow-control windows
    /// are large enough for the path.
    pub(super) fn long_path_bytes(&self) -> Option<u64> {
        Some(bandwidth_delay_bytes(self.connection.min_rtt())).filter(|bytes| *bytes >= LONG_PATH_BYTES)
    }

    /// Makes a `Link` to `leader` that reuses the connection to this follower. The follower relays
    /// the link's streams to the leader.
    pub(super) fn forwarding_to(&self, leader: &str) -> Link {
        Link {
            name: leader.to_owned(),
            address: format!("{} through node {}", self.address, self.name),
            connection: self.connection.clone(),
            view: self.view.clone(),
            max_record_bytes: self.max_record_bytes,
            feature_level: self.feature_level,
            asking_members: AtomicBool::new(false),
            can_forward: OnceCell::new(),
            tcp_losses: AtomicU32::new(0),
            is_forwarded: true,
            not_after: self.not_after,
            is_replaced: self.is_replaced.clone(),
        }
    }

    /// Whether the node forwards streams to the leader; nodes of earlier versions do not. Asks
    /// once, and caches the answer.
    pub(super) async fn can_forward(&self) -> bool {
        let ask = async || matches!(self.unary(&Request::CanForward).await, Ok(Response::CanForward(true)));
        *self.can_forward.get_or_init(ask).await
    }

    pub(super) async fn open(&self, kind: StreamKind) -> Result<(quinn::SendStream, quinn::RecvStream), String> {
        let (mut send, recv) = self.connection.open_bi().await.map_err(|cause| cause.to_string())?;
        let kinds = [StreamKind::Forward as u8, kind as u8];
        let kinds = if self.is_forwarded { &kinds[..] } else { &kinds[1..] };
        send.write_all(kinds).await.map_err(|cause| cause.to_string())?;
        Ok((send, recv))
    }

    /// Sends a request and waits for its answer, without a timeout.
    ///
    /// # Errors
    /// The connection was lost. The node may have received the request.
    pub(super) async fn unary(&self, request: &Request) -> Result<Response, String> {
        let request = wire::encode::<MAX_MESSAGE_BYTES>(request).map_err(|cause| cause.to_string())?;
        let answer = async {
            let (send, recv) = self.open(StreamKind::Unary).await?;
            exchange(send, recv, request).await
        };
        answer.await.map_err(|cause| self.lost(&cause))
    }

    pub(super) fn lost(&self, cause: &str) -> String {
        format!("lost node {} at {}: {cause}", self.name, self.address)
    }
}

/// Opens a TLS connection over TCP to the node of `link`, for an append stream.
///
/// # Errors
/// TCP cannot be used. Nodes of earlier versions do not listen there, and some networks block it.
pub(super) async fn dial_tcp(tls: &TlsIdentity, link: &Link) -> Result<(TcpWriter, TcpReader), String> {
    let connect = async {
        let config = tls.current().tcp_client(ALPN_APPEND).map_err(|cause| cause.to_string())?;
        let datagram_bytes = link.connection.stats().path.current_mtu;
        let stream = append_io::connect(link.remote(), datagram_bytes).await.map_err(|cause| cause.to_string())?;
        let name = ServerName::try_from(server_name(&link.name)).map_err(|cause| cause.to_string())?;
        let stream = TlsConnector::from(config).connect(name, stream).await.map_err(|cause| cause.to_string())?;
        Ok(append_io::split(stream))
    };
    tokio::time::timeout(BUSY_DIAL_TIMEOUT, connect).await.unwrap_or_else(|_| Err("no answer".to_owned()))
}

/// The way by which a client reaches the nodes.
#[derive(Clone)]
pub(super) enum Route {
    Network(quinn::Endpoint),
    /// Through the node in this process, with neither TCP connections nor liveness probes.
    InProcess(InProcess),
}

impl Route {
    pub(super) fn endpoint(&self) -> &quinn::Endpoint {
        match self {
            Route::Network(endpoint) | Route::InProcess(InProcess { endpoint, .. }) => endpoint,
        }
    }

    pub(super) fn is_network(&self) -> bool {
        matches!(self, Route::Network(_))
    }

    async fn resolve(&self, name: &str, address: &str) -> Result<Vec<SocketAddr>, String> {
        match self {
            Route::Network(_) => resolve::lookup(address).await,
            Route::InProcess(local) => Ok(Vec::from_iter(local.address_of(name))),
        }
    }

    /// The node whose certificate answers a dial of the node `name`.
    fn answering<'a>(&'a self, name: &'a str) -> &'a str {
        match self {
            Route::Network(_) => name,
            Route::InProcess(local) => &local.node,
        }
    }
}

/// Dials all addresses of a node's host name concurrently, and uses the first that answers.
/// `window_bytes` is the receive window of one stream.
pub(super) async fn dial(
    route: &Route,
    tls: &TlsIdentity,
    mtu: Mtu,
    name: &str,
    address: &str,
    window_bytes: u64,
) -> Result<Link, Failure> {
    let unavailable = |cause: &str| {
        let message = format!("node {name} at {address} cannot be reached: {cause}");
        Failure::refused(ErrorCode::Unavailable, message).with("node", name).with("address", address)
    };
    let credentials = tls.current();
    let config = quinn::ClientConfig::new(credentials.quic_client(ALPN).map_err(tls_failure)?);
    let addresses = route.resolve(name, address).await.map_err(|cause| unavailable(&cause))?;

    let mut attempts = JoinSet::new();
    for socket in addresses.into_iter().take(ADDRESSES_MAX) {
        let mut config = config.clone();
        config.transport_config(transport_config(mtu, window_bytes, socket.ip()));
        attempts.spawn(greet(route.clone(), config, socket, name.to_owned()));
    }

    let mut failure = unavailable("its host name has no address");
    while let Some(attempt) = attempts.join_next().await {
        match attempt.unwrap_or_else(|cause| Err(DialError::Other(cause.to_string()))) {
            Ok((connection, welcome)) if welcome.name == name => {
                let view = watch::Sender::new(LeaderView::default());
                return Ok(Link {
                    name: name.to_owned(),
                    address: address.to_owned(),
                    max_record_bytes: welcome.max_record_bytes,
                    feature_level: welcome.feature_level,
                    not_after: credentials.not_after_with(&connection),
                    is_replaced: watch::Sender::new(false),
                    connection,
                    view,
                    asking_members: AtomicBool::new(false),
                    can_forward: OnceCell::new(),
                    tcp_losses: AtomicU32::new(0),
                    is_forwarded: false,
                });
            }
            Ok((_, welcome)) => failure = unavailable(&format!("the node there is called {}", welcome.name)),
            // A certificate error is saved and not returned yet, because the host name's other
            // addresses may still succeed.
            Err(DialError::Unauthenticated(sentence)) => {
                let message = format!("node {name} at {address}: {sentence}");
                failure = Failure::refused(ErrorCode::Unauthenticated, message).with("node", name);
            }
            Err(DialError::Refused(refused)) => return Err(refused),
            Err(DialError::Other(cause)) if failure.code != ErrorCode::Unauthenticated => {
                failure = unavailable(&cause);
            }
            Err(DialError::Busy(cause)) if failure.code != ErrorCode::Unauthenticated => {
                failure = unavailable(&cause).with(BUSY, 1u64);
            }
            Err(DialError::Other(_) | DialError::Busy(_)) => {}
        }
    }
    Err(failure)
}

/// Converts a problem with the client's own certificate files into a failure. An expired or wrongly
/// signed certificate is `unauthenticated`, as if a node had refused the certificate.
pub(super) fn tls_failure(cause: TlsError) -> Failure {
    let code = match cause {
        TlsError::Expired { .. } | TlsError::NotYetValid { .. } | TlsError::NotSigned { .. } => {
            ErrorCode::Unauthenticated
        }
        TlsError::Unusable { .. } => ErrorCode::Unauthenticated,
        TlsError::Config(_) => ErrorCode::Internal,
        _ => ErrorCode::Config,
    };
    Failure::refused(code, cause.to_string())
}

enum DialError {
    /// One side refused the other's certificate.
    Unauthenticated(String),
    /// The node answered the hello with a failure, for example an unsupported protocol version.
    Refused(Failure),
    /// The node takes no further connection of this client at present.
    Busy(String),
    /// A temporary failure, for example a timeout.
    Other(String),
}

fn transport_config(mtu: Mtu, window_bytes: u64, remote: IpAddr) -> Arc<quinn::TransportConfig> {
    let mut profile = Profile::client(window_bytes);
    profile.mtu = mtu;
    // Keeps QUIC's default ACK delay, so that the ACK of a request travels with its answer. Under
    // load an answer waits for fsyncs, and a shorter delay would cost an extra packet per request.
    profile.ack_delay = None;
    // The node may open only one stream: the unidirectional one for leader announcements.
    profile.streams.bidirectional = 0;
    profile.streams.unidirectional = 1;

    let mut transport = profile.build(remote);
    if let Some(transport) = Arc::get_mut(&mut transport) {
        // No connection-wide receive limit: with one, two unread subscriptions would block all
        // other streams. Memory stays bounded, because each stream has its own flow-control window.
        transport.receive_window(quinn::VarInt::MAX);
    }
    transport
}

async fn greet(
    route: Route,
    config: quinn::ClientConfig,
    address: SocketAddr,
    name: String,
) -> Result<(quinn::Connection, Welcome), DialError> {
    let greet = async {
        let connecting = route
            .endpoint()
            .connect_with(config, address, &server_name(route.answering(&name)))
            .map_err(|cause| DialError::Other(cause.to_string()))?;
        let connection = connecting.await.map_err(|cause| DialError::of(&cause))?;

        let hello = Hello {
            oldest: OLDEST_VERSION,
            newest: VERSION,
            feature_level: FEATURE_LEVEL,
            software: env!("CARGO_PKG_VERSION").to_owned(),
        };
        let hello = wire::encode::<MAX_MESSAGE_BYTES>(&hello).map_err(|cause| DialError::Other(cause.to_string()))?;
        let answer = async {
            let (mut send, recv) = connection.open_bi().await.map_err(|cause| cause.to_string())?;
            send.write_all(&[StreamKind::Hello as u8]).await.map_err(|cause| cause.to_string())?;
            exchange(send, recv, hello).await
        };

        match answer.await {
            Ok(HelloReply::Welcome(welcome)) => Ok((connection, welcome)),
            Ok(HelloReply::Refused(failure)) => Err(DialError::Refused(failure)),
            // Checks whether the close reason says that the node refused the client's certificate.
            // In TLS 1.3 the client's handshake completes before the node has verified the client,
            // so such a refusal shows up only here.
            Err(cause) => Err(connection.close_reason().map_or(DialError::Other(cause), |cause| DialError::of(&cause))),
        }
    };

    tokio::select! {
        greeted = greet => greeted,
        waited = dial_timeout(&route, address) => {
            Err(DialError::Other(format!("no answer from {address} within {} ms", waited.as_millis())))
        }
    }
}

/// Resolves when a dial of `address` should be given up, and returns the timeout that applied. A
/// node that answers a liveness probe gets more time.
async fn dial_timeout(route: &Route, address: SocketAddr) -> Duration {
    if !route.is_network() {
        tokio::time::sleep(BUSY_DIAL_TIMEOUT).await;
        return BUSY_DIAL_TIMEOUT;
    }
    tokio::time::sleep(DIAL_TIMEOUT - PROBE_TIME).await;

    let until = tokio::time::Instant::now() + PROBE_TIME;
    let address = address.to_string();
    if tokio::time::timeout_at(until, probe::answers_either(&address, PROBE_TIME / 2)).await == Ok(true) {
        tokio::time::sleep(BUSY_DIAL_TIMEOUT).await;
        return BUSY_DIAL_TIMEOUT;
    }

    tokio::time::sleep_until(until).await;
    DIAL_TIMEOUT
}

impl DialError {
    fn of(cause: &ConnectionError) -> DialError {
        if let ConnectionError::ApplicationClosed(close) = cause
            && close.error_code == CLOSE_UNAUTHENTICATED.into()
        {
            return DialError::Unauthenticated(String::from_utf8_lossy(&close.reason).into_owned());
        }
        if matches!(cause, ConnectionError::ApplicationClosed(close) if close.error_code == CLOSE_BUSY.into()) {
            return DialError::Busy(cause.to_string());
        }

        match Alert::of(cause).filter(Alert::is_about_certificate) {
            Some(Alert { is_ours: true, sentence, .. }) => {
                DialError::Unauthenticated(format!("its certificate is refused: {sentence}"))
            }
            Some(Alert { sentence, .. }) => {
                DialError::Unauthenticated(format!("it refuses this client's certificate: {sentence}"))
            }
            None => DialError::Other(cause.to_string()),
        }
    }
}

/// Writes `message`, finishes the stream, and reads the node's answer.
pub(super) async fn exchange<T: serde::de::DeserializeOwned>(
    send: quinn::SendStream,
    mut recv: quinn::RecvStream,
    message: Vec<u8>,
) -> Result<T, String> {
    let mut send = ResetOnDrop(send);
    send.0.write_chunk(message.into()).await.map_err(|cause| cause.to_string())?;
    // Fails only if the node has stopped the stream. Reading the answer then reveals why.
    let _ = send.0.finish();

    let answer = recv.read_to_end(MAX_MESSAGE_BYTES).await.map_err(|cause| cause.to_string())?;
    wire::decode::<MAX_MESSAGE_BYTES, T>(&answer).map_err(|cause| cause.to_string())
}

/// Resets the QUIC send stream on drop. By default quinn would finish the stream, and the node
/// would mistake a partly written request for a complete one.
struct ResetOnDrop(quinn::SendStream);

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        // The reset has no effect if the node has already received the whole stream.
        let _ = self.0.reset(0u32.into());
    }
}

/// The detail of a dial's failure if the node runs, but has turned this client away.
pub(super) const BUSY: &str = "busy";
/// Timeout of one dial: long enough for the TLS handshake and the hello with a distant node.
const DIAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// The last part of [`DIAL_TIMEOUT`]. During this time the client probes the node, to tell a busy
/// or distant node from a dead one.
const PROBE_TIME: Duration = Duration::from_millis(800);
/// Timeout of a dial to a node that is alive, but has other handshakes queued. Nodes discard a
/// queued handshake after the same time, so they waste no work on a client that has given up.
const BUSY_DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of addresses tried for one host name.
pub(super) const ADDRESSES_MAX: usize = 8;
/// Default receive window of each stream, enough for a nearby node. A larger window would slow down
/// quinn, whose work per packet grows with the number of packets in flight.
pub(super) const CONNECTION_WINDOW_BYTES: u64 = 1 << 20;
