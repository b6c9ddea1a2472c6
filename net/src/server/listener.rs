//! The listener for clients: settings, socket, TLS handshakes, and graceful shutdown.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use graven_protocol::{ALPN, CLOSE_SHUTDOWN, CLOSE_UNAUTHENTICATED, FEATURE_LEVEL, VERSION, Welcome};
use quinn::ConnectionError;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::client_limits::{ClientLimits, DOWNLOADS_MAX};
use super::context::ServerContext;
use super::flow_control::{RECEIVE_WINDOW_MIN, SEND_WINDOW_MIN};
use super::forward::{self, ListenerHandle};
use super::tcp_executor::TcpExecutor;
use super::{CallerLimits, Service, connection, tcp_listener};
use crate::bulk::server::Bulk;
use crate::bulk::{self, BulkSource};
use crate::byte_budget::ByteBudget;
use crate::endpoint::admission::{Admission, Decision, HandshakeLimits, HandshakeSlot};
use crate::endpoint::handshake_threads::HandshakeThreads;
use crate::endpoint::runtime::EndpointRuntime;
use crate::limits::rate_limit::LogLimiter;
use crate::task;
use crate::task::boxed;
use crate::tls::{self, ALPN_BULK, Alert, Credentials, Identity, TlsError, TlsIdentity};
use crate::transport::{self, Mtu, Profile, ResetKey, var_int};

/// Settings of the listener for clients. Its limits bound the memory that clients can take.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ServerConfig {
    pub listen: SocketAddr,
    /// Upper limit for path MTU discovery.
    pub mtu: Mtu,
    /// Key for QUIC stateless resets. They let clients notice a restart of the node at once.
    pub reset_key: Option<ResetKey>,
    /// Maximum number of client connections. The limit applies separately to QUIC and to TCP.
    /// Further connections are closed with an error message.
    pub max_connections: usize,
    /// Maximum number of subscriptions of all clients together. Backups and key watches count, too.
    pub max_subscriptions: usize,
    /// Maximum number of concurrent TLS handshakes. The limit applies separately to QUIC and to
    /// TCP. Above half of the limit, clients must first prove their address with a QUIC retry. At
    /// the limit, the node aborts the oldest handshake of the host that has the most handshakes.
    pub max_handshakes: usize,
    /// Rate limit for new handshakes, with a burst of `max_connections`. One host can use half of
    /// the rate.
    pub handshakes_per_second: u32,
    /// Timeout of a TLS handshake, and of the client's hello message after it.
    pub handshake_timeout: Duration,
    /// QUIC's receive window of one stream.
    pub window_bytes: u64,
    /// Memory budget for enlarging QUIC's flow-control windows, over all connections.
    ///
    /// Each connection starts with 64 KiB to receive and 128 KiB to send, outside this budget. Its
    /// windows grow for heavy appending, subscriptions, backups and snapshots. A quarter of the
    /// budget is kept for connections that have not enlarged their window yet.
    pub total_window_bytes: u64,
    /// Maximum number of open streams on a connection: appends, subscriptions and requests
    /// together.
    pub max_streams: u32,
    /// Maximum bytes of unanswered appends on one connection. An append larger than this limit is
    /// accepted if no other append is in flight.
    pub connection_bytes: usize,
    /// Maximum bytes of unanswered appends over all connections. Must be several times the largest
    /// append, so that one partly received append leaves room for others.
    pub total_bytes: usize,
    /// Maximum bytes of unanswered appends of one client; capped at three quarters of
    /// `total_bytes`. Must be less than the capacity of the service's queue, so that one client
    /// cannot fill that queue.
    pub client_bytes: usize,
    /// Maximum payload size of a record. An append with a larger record is refused as a whole.
    pub max_record_bytes: usize,
    /// A snapshot upload fails if no byte of it arrives for this long.
    pub upload_idle: Duration,
}

impl ServerConfig {
    /// The default limits, among them 2,048 connections and records of 1 MiB.
    #[must_use]
    pub fn new(listen: SocketAddr) -> ServerConfig {
        ServerConfig {
            listen,
            mtu: Mtu::Auto,
            reset_key: None,
            max_connections: 2048,
            max_subscriptions: 4096,
            max_handshakes: 1024,
            handshakes_per_second: 256,
            handshake_timeout: Duration::from_secs(5),
            window_bytes: 1 << 20,
            total_window_bytes: 128 << 20,
            max_streams: 256,
            // Equals the client library's default bound on unacknowledged bytes in flight.
            connection_bytes: 16 << 20,
            total_bytes: 128 << 20,
            client_bytes: 96 << 20,
            max_record_bytes: 1 << 20,
            // The timeout is generous, because a client may read the snapshot from a pipe that
            // another program fills slowly.
            upload_idle: Duration::from_secs(30),
        }
    }
}

/// A running listener for clients. Dropping it closes every connection at once, whereas
/// [`Server::close`] first answers the received appends.
pub struct Server {
    endpoint: quinn::Endpoint,
    runtime: Arc<EndpointRuntime>,
    address: SocketAddr,
    draining: watch::Sender<bool>,
    client_limits: Arc<ClientLimits>,
    appends: Arc<ByteBudget>,
    accepting: task::JoinHandle<()>,
    forwarded: Weak<dyn forward::Serve>,
    tcp_executor: Arc<OnceLock<TcpExecutor>>,
    quic_admission: Arc<Admission>,
    tcp_admission: Arc<Admission>,
}

hide_connections!(Server);

impl Server {
    /// Binds the socket and accepts connections, on the current tokio runtime. TLS handshakes run
    /// on a thread of their own.
    ///
    /// # Errors
    /// The certificate is not a node's, or the address cannot be bound.
    pub async fn start<S: Service>(config: ServerConfig, tls: TlsIdentity, service: S) -> Result<Server, StartError> {
        let limits = CallerLimits::new(&config);
        Server::start_with_limits(config, tls, service, None, limits).await
    }

    /// Like [`Server::start`], but also lets other nodes fetch log entries and snapshots from
    /// `bulk`. They connect to the same port, with another ALPN name.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_with_bulk<S: Service>(
        config: ServerConfig,
        tls: TlsIdentity,
        service: S,
        bulk: Arc<dyn BulkSource>,
    ) -> Result<Server, StartError> {
        let limits = CallerLimits::new(&config);
        Server::start_with_limits(config, tls, service, Some(bulk), limits).await
    }

    /// Like [`Server::start_with_bulk`], but counts clients against `limits`, which the node also
    /// applies at its other ports. `limits` must have been created from the same `config`.
    ///
    /// # Errors
    /// As [`Server::start`].
    pub async fn start_with_limits<S: Service>(
        config: ServerConfig,
        tls: TlsIdentity,
        service: S,
        source: Option<Arc<dyn BulkSource>>,
        limits: CallerLimits,
    ) -> Result<Server, StartError> {
        // Subscribes to certificate renewals before reading the current certificate, so that no
        // renewal is missed in between.
        let renewals = tls.watch();
        let credentials = tls.current();
        let Identity::Node(node) = credentials.identity().clone() else {
            return Err(StartError::NotANode(credentials.identity().clone()));
        };
        let welcome = Welcome {
            version: VERSION,
            feature_level: FEATURE_LEVEL,
            cluster: node.cluster,
            node: node.node,
            name: node.name,
            software: env!("CARGO_PKG_VERSION").to_owned(),
            max_record_bytes: u32::try_from(config.max_record_bytes).unwrap_or(u32::MAX),
        };

        let quic = quic_config(&config, &credentials, source.is_some(), OTHER_HOSTS)?;
        let unbound = |cause| StartError::Bind { address: config.listen, cause };
        let (bound, tcp_socket) = tcp_listener::bind(config.listen).map_err(unbound)?;
        let runtime = Arc::new(EndpointRuntime::fair());
        let reset_key = config.reset_key.map(|key| key.derived(b"graven clients"));
        let endpoint = quinn::Endpoint::new(
            transport::endpoint(bound.buffers, reset_key.as_ref()),
            Some(quic),
            bound.socket,
            runtime.clone(),
        )
        .map_err(unbound)?;
        let address = endpoint.local_addr().map_err(unbound)?;

        let (draining, drains) = watch::channel(false);
        let CallerLimits { clients: client_limits, appends } = limits;

        let profile = Profile::client(config.window_bytes);
        let tcp_executor = Arc::<OnceLock<TcpExecutor>>::default();
        let context = Arc::new(ServerContext {
            service,
            welcome,
            tls,
            appends: appends.clone(),
            connection_bytes: config.connection_bytes,
            max_record_bytes: config.max_record_bytes,
            handshake_timeout: config.handshake_timeout,
            upload_idle: config.upload_idle,
            downloads: Semaphore::new(DOWNLOADS_MAX),
            draining: drains.clone(),
            client_limits: client_limits.clone(),
            receive_bytes: profile.receive_window_bytes(),
            transfer_bytes: profile.stream_bytes(),
            lines: LogLimiter::default(),
            tcp_executor: tcp_executor.clone(),
            handshake_threads: HandshakeThreads::start(runtime.clone()).map_err(StartError::Thread)?,
        });
        let forwarded: Weak<dyn forward::Serve> = Arc::downgrade(&context) as _;
        let bulk = source.map(|source| Arc::new(Bulk::new(source, config.handshake_timeout, drains)));

        let handshakes = HandshakeLimits {
            slots: config.max_handshakes,
            per_second: config.handshakes_per_second,
            burst: u32::try_from(config.max_connections).unwrap_or(u32::MAX),
        };
        let quic_admission = Admission::new(handshakes);
        let tcp_admission = Admission::new(handshakes);
        let over_tcp =
            tcp_listener::accept(tcp_socket, address, renewals.clone(), context.clone(), tcp_admission.clone());
        let over_quic = accept(endpoint.clone(), config, renewals, context, bulk, quic_admission.clone());
        let accepting = task::spawn(async {
            tokio::join!(over_quic, over_tcp);
        });

        Ok(Server {
            endpoint,
            runtime,
            address,
            draining,
            client_limits,
            appends,
            accepting,
            forwarded,
            tcp_executor,
            quic_admission,
            tcp_admission,
        })
    }

    /// The bound address. If the configured port was 0, it has the port that the system chose.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.address
    }

    /// Attaches this listener to `clients`. Requests that arrive over HTTP or from other nodes are
    /// then served with the same checks and limits as requests from directly connected clients.
    pub fn serve_forwarded(&self, clients: &ListenerHandle) {
        clients.set(self.forwarded.clone());
    }

    /// Serves TCP append streams on the thread of `executor`, once their handshake is done. Only
    /// the first call has an effect.
    pub fn serve_tcp_appends_on(&self, executor: TcpExecutor) {
        let _ = self.tcp_executor.set(executor);
    }

    /// The connections, subscriptions and buffer memory that clients use right now.
    #[must_use]
    pub fn stats(&self) -> ServerStats {
        ServerStats {
            connections: self.client_limits.connections(),
            tcp_connections: self.client_limits.tcp_connections(),
            subscriptions: self.client_limits.subscriptions(),
            unanswered_bytes: self.appends.used(),
            window_bytes: self.client_limits.window_bytes(),
        }
    }

    /// The number of handshakes admitted so far, over QUIC and TCP, whether they succeeded or not.
    #[must_use]
    pub fn handshakes(&self) -> u64 {
        self.quic_admission.admitted() + self.tcp_admission.admitted()
    }

    /// Shuts down gracefully. Stops accepting connections, streams and appends, and waits a few
    /// seconds for the answers to received appends to reach their clients. Then closes every
    /// connection and frees the port.
    pub async fn close(mut self) {
        self.endpoint.set_server_config(None);
        self.draining.send_replace(true);
        // This wait is bounded: each connection has a timeout for its own shutdown.
        let _ = (&mut self.accepting).await;

        self.endpoint.close(CLOSE_SHUTDOWN.into(), b"the node is shutting down");
        let _ = tokio::time::timeout(CLOSE_DELIVERY, self.endpoint.wait_idle()).await;

        let runtime = self.runtime.clone();
        drop(self);
        runtime.shutdown().await;
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.accepting.abort();
        self.endpoint.close(CLOSE_SHUTDOWN.into(), b"the node is shutting down");
    }
}

/// The resources that the clients of a [`Server`] currently use, as returned by [`Server::stats`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ServerStats {
    /// Number of QUIC connections.
    pub connections: usize,
    pub tcp_connections: usize,
    pub subscriptions: usize,
    /// Bytes of the appends that are received and not answered yet.
    pub unanswered_bytes: usize,
    /// Bytes by which all QUIC flow-control windows together exceed their minimum sizes.
    pub window_bytes: u64,
}

/// Why the listener for clients could not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum StartError {
    /// The configured certificate is not a node's certificate, but for example a client's.
    #[error(
        "the certificate belongs to {0}; a node needs a node's certificate, made by `graven init` or `graven certs node`"
    )]
    NotANode(Identity),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(
        "cannot listen for clients on {address}: {cause}; stop the process that uses the port, or change `listen.client`"
    )]
    Bind {
        address: SocketAddr,
        #[source]
        cause: io::Error,
    },
    #[error("cannot start the thread for clients' handshakes: {0}")]
    Thread(#[source] io::Error),
}

/// QUIC's settings for connections from `remote`. If `bulk` is set, the settings also accept other
/// nodes that fetch log entries and snapshots.
fn quic_config(
    config: &ServerConfig,
    credentials: &Credentials,
    bulk: bool,
    remote: IpAddr,
) -> Result<quinn::ServerConfig, TlsError> {
    let names: &[&[u8]] = if bulk { &[ALPN, ALPN_BULK] } else { &[ALPN] };
    let mut quic = quinn::ServerConfig::with_crypto(credentials.quic_server_of(names)?);

    let mut profile = Profile::client(config.window_bytes);
    profile.mtu = config.mtu;
    profile.streams.bidirectional = config.max_streams;
    let mut transport = profile.build_bulk(remote);
    if let Some(transport) = Arc::get_mut(&mut transport) {
        // Starts with minimal flow-control windows. Only an authenticated client can enlarge them.
        transport.receive_window(var_int(RECEIVE_WINDOW_MIN)).send_window(SEND_WINDOW_MIN);
    }

    // quinn's limit on pending connections also counts the handshakes that wait in graven's
    // admission queue, so room for those is added.
    let incoming = config.max_handshakes + INCOMING_MAX;
    quic.transport_config(transport)
        .max_incoming(incoming)
        .incoming_buffer_size(INCOMING_BYTES_MAX)
        .incoming_buffer_size_total(INCOMING_BYTES_MAX * incoming as u64);
    Ok(quic)
}

async fn accept<S: Service>(
    endpoint: quinn::Endpoint,
    config: ServerConfig,
    mut renewals: watch::Receiver<Arc<Credentials>>,
    context: Arc<ServerContext<S>>,
    bulk: Option<Arc<Bulk>>,
    admission: Arc<Admission>,
) {
    let mut draining = context.draining.clone();
    let loopback_config = |credentials: &Credentials| {
        quic_config(&config, credentials, bulk.is_some(), Ipv4Addr::LOCALHOST.into()).ok().map(Arc::new)
    };
    let mut on_loopback = loopback_config(&renewals.borrow());

    let mut tasks = JoinSet::new();
    loop {
        let incoming = tokio::select! {
            Some(incoming) = endpoint.accept() => incoming,
            Some(_) = tasks.join_next() => continue,
            Ok(()) = renewals.changed() => {
                let credentials = renewals.borrow_and_update();
                match quic_config(&config, &credentials, bulk.is_some(), OTHER_HOSTS) {
                    Ok(quic) => {
                        endpoint.set_server_config(Some(quic));
                        on_loopback = loopback_config(&credentials);
                    }
                    Err(cause) => tracing::error!("new certificate not used for clients: {cause}"),
                }
                continue;
            }
            _ = draining.wait_for(|draining| *draining) => break,
        };

        let address = incoming.remote_address();
        let slot = match admission.decide(address, incoming.remote_address_validated(), Instant::now()) {
            Decision::Accept(slot) => slot,
            Decision::Retry => {
                if let Err(cause) = incoming.retry() {
                    cause.into_incoming().ignore();
                }
                continue;
            }
            Decision::Ignore => {
                incoming.ignore();
                continue;
            }
        };

        // Loopback clients get large datagrams only if the node's memory budget for flow-control
        // windows has room for a large window. The minimum window holds just two or three such
        // datagrams, so the sender would keep waiting for delayed ACKs.
        let gets_large_datagrams = address.ip().to_canonical().is_loopback()
            && context.client_limits.has_window(context.receive_bytes.saturating_add(context.transfer_bytes));
        let quic = on_loopback.clone().filter(|_| gets_large_datagrams);

        let context = context.clone();
        let bulk = bulk.clone();
        tasks.spawn(boxed(async move {
            let handshake = boxed(run_handshake(context.clone(), incoming, quic, slot));
            let Some(connection) = context.handshake_threads.run(handshake).await else { return };
            match bulk.filter(|_| tls::agreed_alpn(&connection).is_some_and(|name| name == ALPN_BULK)) {
                // The connection is from another node that fetches log entries or snapshots. It is
                // exempt from the client limits, so that clients cannot keep that node from
                // repairing its log.
                Some(bulk) => {
                    let trusted = context.tls.trust_peer(&connection);
                    tokio::select! {
                        () = bulk::server::serve(bulk, connection.clone()) => {}
                        lapse = tls::lapsed(trusted.as_ref()) => {
                            connection.close(CLOSE_UNAUTHENTICATED.into(), format!("the node's certificate {lapse}").as_bytes());
                        }
                        () = context.tls.current().not_after().passed() => {
                            connection.close(CLOSE_SHUTDOWN.into(), connection::OWN_EXPIRED);
                        }
                    }
                }
                None => connection::serve(context, connection).await,
            }
        }));
    }

    while tasks.join_next().await.is_some() {}
}

/// Completes a TLS handshake. Returns `None` if the handshake fails, or is evicted to make room for
/// another handshake. If `quic` is set, it overrides the endpoint's settings.
async fn run_handshake<S>(
    context: Arc<ServerContext<S>>,
    incoming: quinn::Incoming,
    quic: Option<Arc<quinn::ServerConfig>>,
    slot: HandshakeSlot,
) -> Option<quinn::Connection> {
    let address = incoming.remote_address();
    let mut draining = context.draining.clone();
    let handshake = async {
        slot.wait_in_queue().await;
        let connecting = context.handshake_threads.accept(incoming, quic);
        tokio::time::timeout(context.handshake_timeout, connecting).await.transpose()
    };
    let ended = tokio::select! {
        ended = handshake => ended?,
        _ = draining.wait_for(|draining| *draining) => return None,
        () = slot.evicted() => {
            tracing::debug!(%address, "handshake with a client was evicted by another one");
            return None;
        }
    };

    match ended {
        Ok(Ok(connection)) => return Some(connection),
        Ok(Err(cause)) => match refusal(&cause) {
            Some(sentence) => {
                if Alert::of(&cause).is_some_and(|alert| !alert.is_ours) {
                    context.tls.note_refusal(address.ip());
                }
                context.log(|more| tracing::info!(%address, "{sentence}{more}"));
            }
            None => tracing::debug!(%address, "handshake with a client failed: {cause}"),
        },
        Err(_) => tracing::debug!(%address, "handshake with a client did not finish in time"),
    }
    None
}

/// The log line for a handshake in which one side refused the other's certificate. `None` for other
/// errors, which are routine: clients dial several nodes and close all connections but one.
fn refusal(cause: &ConnectionError) -> Option<String> {
    let alert = Alert::of(cause)?;
    if alert.is_ours {
        Some(format!("client refused: {}", alert.sentence))
    } else if alert.is_about_certificate() {
        Some(format!("a client refuses this node's certificate: {}", alert.sentence))
    } else {
        None
    }
}

/// A dummy client address for building the default QUIC settings. Loopback clients get different
/// settings, so any other address will do.
const OTHER_HOSTS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// How long a node that shuts down waits for its QUIC close frames to reach the clients.
const CLOSE_DELIVERY: Duration = Duration::from_millis(500);
/// Maximum number of initial packets that quinn holds until [`accept`] accepts or drops them.
const INCOMING_MAX: usize = 256;
/// Maximum bytes that quinn buffers for each connection attempt that is not accepted yet: enough
/// for a client's first handshake packets.
const INCOMING_BYTES_MAX: u64 = 16 << 10;
