//! Connects to one node, exchanges the protocol's hello messages, and classifies failures.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use graven_protocol::{
    ALPN, CLOSE_BUSY, CLOSE_UNAUTHENTICATED, ErrorCode, FEATURE_LEVEL, Failure, Hello, HelloReply, LeaderView,
    MAX_MESSAGE_BYTES, StreamKind, VERSION, Welcome,
};
use quinn::ConnectionError;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::link::{Connection, Link, exchange};
use super::probe;
use super::seats::Seats;
use super::tcp_dial::{TcpError, greet_over_tcp, greet_over_tcp_or_quic};
use crate::framing::error::ExchangeError;
use crate::in_process::InProcess;
use crate::task::boxed;
use crate::tls::{Alert, Credentials, TlsError, TlsIdentity, UnixTime, server_name};
use crate::transport::{Mtu, Profile};
use crate::{resolve, wire};

/// The way by which a client reaches the nodes.
#[derive(Clone)]
pub(crate) enum Route {
    Network(quinn::Endpoint),
    /// Through the node in this process, with neither TCP connections nor liveness probes.
    InProcess(InProcess),
}

impl Route {
    pub(crate) fn endpoint(&self) -> &quinn::Endpoint {
        match self {
            Route::Network(endpoint) | Route::InProcess(InProcess { endpoint, .. }) => endpoint,
        }
    }

    pub(crate) fn is_network(&self) -> bool {
        matches!(self, Route::Network(_))
    }

    async fn resolve(&self, name: &str, address: &str) -> Result<Vec<SocketAddr>, resolve::ResolveError> {
        match self {
            Route::Network(_) => resolve::lookup(address).await,
            Route::InProcess(local) => Ok(Vec::from_iter(local.address_of(name))),
        }
    }

    /// The node name to expect in the certificate when the node `name` is dialled. An in-process
    /// client always gets the local node's certificate.
    fn answering<'a>(&'a self, name: &'a str) -> &'a str {
        match self {
            Route::Network(_) => name,
            Route::InProcess(local) => &local.node,
        }
    }
}

/// The transports that a dial may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transports {
    Quic,
    Tcp,
    TcpOrQuic,
}

/// One address of a node, and the client's settings for dialling it.
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) socket: SocketAddr,
    pub(crate) credentials: Arc<Credentials>,
    route: Route,
    mtu: Mtu,
    window_bytes: u64,
}

/// A connection on which the node has accepted the client's hello message.
pub(crate) struct Greeted {
    pub(crate) connection: Connection,
    pub(crate) welcome: Welcome,
    /// The last second in which the certificates of both sides are valid.
    pub(crate) not_after: UnixTime,
}

/// Dials all addresses of a node's host name concurrently, and uses the first that answers.
/// `window_bytes` is the receive window of one QUIC stream.
pub(crate) async fn dial(
    route: &Route,
    tls: &TlsIdentity,
    mtu: Mtu,
    name: &str,
    address: &str,
    transports: Transports,
    window_bytes: u64,
) -> Result<Link, Failure> {
    let unavailable = |cause: &str| {
        let message = format!("node {name} at {address} cannot be reached: {cause}");
        Failure::refused(ErrorCode::Unavailable, message).with("node", name).with("address", address)
    };
    let addresses = route.resolve(name, address).await.map_err(|cause| unavailable(&cause.to_string()))?;

    let mut attempts = JoinSet::new();
    for socket in addresses.into_iter().take(ADDRESSES_MAX) {
        let target = Target {
            name: name.to_owned(),
            socket,
            credentials: tls.current(),
            route: route.clone(),
            mtu,
            window_bytes,
        };
        attempts.spawn(boxed(async move {
            match transports {
                Transports::Quic => greet_over_quic(&target).await,
                Transports::Tcp => greet_over_tcp(&target).await,
                Transports::TcpOrQuic => greet_over_tcp_or_quic(&target).await,
            }
        }));
    }

    let mut failure = unavailable("its host name has no address");
    while let Some(attempt) = attempts.join_next().await {
        match attempt.unwrap_or_else(|cause| Err(DialError::Unreachable(cause.into()))) {
            Ok(Greeted { connection, welcome, not_after }) if welcome.name == name => {
                welcome.check_level()?;
                let view = watch::Sender::new(LeaderView::default());
                return Ok(Link {
                    name: name.to_owned(),
                    address: address.to_owned(),
                    max_record_bytes: welcome.max_record_bytes,
                    not_after,
                    is_replaced: watch::Sender::new(false),
                    connection,
                    view,
                    asking_members: AtomicBool::new(false),
                    seats: Seats::new(name, address),
                    is_forwarded: false,
                });
            }
            Ok(Greeted { welcome, .. }) => failure = unavailable(&format!("the node there is called {}", welcome.name)),
            // A certificate error is saved and not returned yet, because the host name's other
            // addresses may still succeed.
            Err(DialError::Unauthenticated(sentence)) => {
                let message = format!("node {name} at {address}: {sentence}");
                failure = Failure::refused(ErrorCode::Unauthenticated, message).with("node", name);
            }
            Err(DialError::Refused(refused)) => return Err(refused),
            Err(DialError::Unreachable(cause)) if failure.code != ErrorCode::Unauthenticated => {
                failure = unavailable(&cause.to_string());
            }
            Err(DialError::Busy(cause)) if failure.code != ErrorCode::Unauthenticated => {
                failure = unavailable(&cause).with(BUSY, 1u64);
            }
            Err(DialError::Unreachable(_) | DialError::Busy(_)) => {}
        }
    }
    Err(failure)
}

/// Converts a problem with the client's own certificate files into a failure. An expired or wrongly
/// signed certificate is `unauthenticated`, as if a node had refused the certificate.
pub(crate) fn tls_failure(cause: TlsError) -> Failure {
    let code = match cause {
        _ if cause.is_not_current() => ErrorCode::Unauthenticated,
        TlsError::NotSigned { .. } | TlsError::Unusable { .. } => ErrorCode::Unauthenticated,
        TlsError::Config(_) => ErrorCode::Internal,
        _ => ErrorCode::Config,
    };
    Failure::refused(code, cause.to_string())
}

pub(crate) enum DialError {
    /// One side refused the other's certificate.
    Unauthenticated(String),
    /// The node answered the hello with a failure, for example an unsupported protocol version.
    Refused(Failure),
    /// The node takes no further connection of this client at present.
    Busy(String),
    /// A temporary failure, for example a timeout.
    Unreachable(Unreachable),
}

/// Why a dial did not reach the node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unreachable {
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Connect(#[from] quinn::ConnectError),
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    #[error(transparent)]
    Wire(#[from] wire::WireError),
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error(transparent)]
    Tcp(#[from] TcpError),
    #[error("{quic}, and over TCP: {tcp}")]
    Both { quic: Box<Unreachable>, tcp: TcpError },
    #[error("no answer from {address} within {} ms", .waited.as_millis())]
    NoAnswer { address: SocketAddr, waited: Duration },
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

pub(crate) fn hello() -> Hello {
    Hello {
        oldest: VERSION,
        newest: VERSION,
        feature_level: FEATURE_LEVEL,
        software: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

pub(crate) async fn greet_over_quic(target: &Target) -> Result<Greeted, DialError> {
    let Target { name, credentials, route, .. } = target;
    let address = target.socket;
    let crypto = credentials.quic_client(ALPN).map_err(|cause| DialError::Refused(tls_failure(cause)))?;
    let mut config = quinn::ClientConfig::new(crypto);
    config.transport_config(transport_config(target.mtu, target.window_bytes, address.ip()));

    let greet = async {
        let connecting = route
            .endpoint()
            .connect_with(config, address, &server_name(route.answering(name)))
            .map_err(|cause| DialError::Unreachable(cause.into()))?;
        let connection = connecting.await.map_err(|cause| DialError::of(&cause))?;

        let hello =
            wire::encode::<MAX_MESSAGE_BYTES>(&hello()).map_err(|cause| DialError::Unreachable(cause.into()))?;
        let answer = async {
            let (mut send, recv) = connection.open_bi().await?;
            send.write_all(&[StreamKind::Hello as u8]).await?;
            exchange(send, recv, hello).await
        };

        match answer.await {
            Ok(HelloReply::Welcome(welcome)) => {
                let not_after = credentials.not_after_with(&connection);
                Ok(Greeted { connection: Connection::Quic(connection), welcome, not_after })
            }
            Ok(HelloReply::Refused(failure)) => Err(DialError::Refused(failure)),
            // Checks whether the close reason says that the node refused the client's certificate.
            // In TLS 1.3 the client's handshake completes before the node has verified the client,
            // so such a refusal shows up only here.
            Err(cause) => Err(connection
                .close_reason()
                .map_or(DialError::Unreachable(cause.into()), |cause| DialError::of(&cause))),
        }
    };

    tokio::select! {
        greeted = greet => greeted,
        waited = dial_timeout(route, address) => {
            Err(DialError::Unreachable(Unreachable::NoAnswer { address, waited }))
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
            None => DialError::Unreachable(cause.clone().into()),
        }
    }
}

/// Key of a failure detail that is set when a running node accepts no further connection from this
/// client.
pub(crate) const BUSY: &str = "busy";
/// Timeout of one dial: long enough for the TLS handshake and the hello with a distant node.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_millis(1500);
/// The last part of [`DIAL_TIMEOUT`]. During this time the client probes the node, to tell a busy
/// or distant node from a dead one.
const PROBE_TIME: Duration = Duration::from_millis(800);
/// Timeout of a dial to a node that is alive, but has other handshakes queued. Nodes discard a
/// queued handshake after the same time, so they waste no work on a client that has given up.
pub(crate) const BUSY_DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of addresses tried for one host name.
pub(crate) const ADDRESSES_MAX: usize = 8;
/// Default receive window of each stream, enough for a nearby node. A larger window would slow down
/// quinn, whose work per packet grows with the number of packets in flight.
pub(crate) const CONNECTION_WINDOW_BYTES: u64 = 1 << 20;
