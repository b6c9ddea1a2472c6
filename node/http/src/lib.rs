//! The HTTP port: data access for programs that speak HTTP, and monitoring.
//!
//! | route | role | action |
//! |---|---|---|
//! | `POST /v1/log` | append | appends records: `append` |
//! | `GET /v1/log` | read | reads records, or follows them as server-sent events: `read` |
//! | `POST /v1/transactions` | append | commits a transaction: `transactions` |
//! | `GET /v1/keys/KEY` | read | reads a key, lists keys or watches them: `keys` |
//! | `PUT`, `DELETE /v1/keys/KEY` | append | changes a key |
//! | `GET /v1/locks/NAME` | read | shows the holder of a lock; without NAME, all locks: `locks` |
//! | `POST /v1/locks/NAME` | append | begins a session and acquires a lock with it |
//! | `GET`, `POST /v1/elections/NAME` | read, append | the same for leader elections |
//! | `POST /v1/sessions` | append | begins a session |
//! | `PUT`, `DELETE /v1/sessions/ID` | append | renews or ends a session |
//! | `GET`, `HEAD /v1/stream/NAME` | read | reads or follows a stream: `streams` |
//! | `PUT /v1/stream/NAME` | append | creates a stream: `streams` |
//! | `POST /v1/stream/NAME` | append | appends to a stream or closes it |
//! | `DELETE /v1/stream/NAME` | append | drops a stream |
//! | `GET /v1/streams`, `/v1/streams/NAME` | read | lists streams, or describes one |
//! | `/v1/cursors`, `/v1/work` | read, append | cursors and work queues: `work` |
//! | `GET /livez`, `GET /readyz` | none | liveness and readiness probes: `monitoring` |
//! | `GET /metrics` | read | metrics for Prometheus: `monitoring` |
//! | `GET /v1/status`, `GET /` | read | all nodes' state, as JSON and as a page: `monitoring` |
//!
//! The port has its own threads and passes requests to its [`NodeHandle`]. So a slow
//! HTTP caller cannot delay the log. `connections`, `limits` and `body` bound what a caller takes.

mod access;
mod append;
mod body;
mod connections;
mod errors;
mod events;
mod keys;
mod limits;
mod locks;
mod monitoring;
mod openapi;
mod read;
mod request;
mod routes;
mod streams;
mod topics;
mod transactions;
mod work;

use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use graven_net::task::{self, Supervisor};
use graven_net::tls::TlsIdentity;
use graven_net::transport;
use graven_node::config::{HttpSection, NodeConfig};
use graven_node::handle::{LEADER_WAIT, LastAnswer, NodeHandle, OwnerOnly, PortThreads, StartError, load_tls};
use tokio::sync::{SetOnce, watch};

use self::access::tokens::TokenCache;
use self::body::BodyBudget;
use self::errors::HttpError;
use self::events::LiveEvents;
use self::limits::callers::CallerLimits;
use self::limits::response_memory::ResponseMemory;
use self::limits::unread_bodies::UnreadBodies;
use self::routes::RequestCounts;

/// A running HTTP port. Dropping this value starts the port's shutdown, without waiting for the
/// shutdown to finish.
#[derive(Debug)]
pub struct HttpServer {
    port: Arc<HttpPort>,
    stop: watch::Sender<bool>,
    supervisor: Supervisor,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct HttpPort {
    config: HttpSection,
    /// The port's TLS identity; `None` for a port without TLS (`http.plain`).
    tls: Option<TlsIdentity>,
    owner_only: Option<OwnerOnly>,
    /// The handle of the node. It is empty until the node has started.
    node: SetOnce<NodeHandle>,
    bodies: BodyBudget,
    unread: UnreadBodies,
    responses: Arc<ResponseMemory>,
    callers: CallerLimits,
    live: Arc<LiveEvents>,
    last_status: LastAnswer<(), Arc<str>>,
    tokens: TokenCache,
    requests: RequestCounts,
    /// When the process started, for the metric `process_start_time_seconds`.
    started: SystemTime,
}

/// Start time of the process. It is stored only once, because the clock may be adjusted later and
/// the HTTP port may be opened several times.
static STARTED: OnceLock<SystemTime> = OnceLock::new();

impl HttpServer {
    /// Opens the HTTP port, if one is configured. Only `/livez` succeeds until
    /// [`HttpServer::serve`] is called. The port opens early so that a liveness probe does not kill
    /// the node during a long log repair.
    ///
    /// # Errors
    /// [`StartError`]: the address cannot be bound, the certificate cannot be used, or the thread
    /// cannot be started.
    pub fn start(config: &NodeConfig) -> Result<Option<HttpServer>, StartError> {
        let Some(address) = config.http.listen else { return Ok(None) };
        let tls = if config.http.plain { None } else { Some(load_tls(config)?) };
        let listener = transport::listen(address).map_err(|cause| StartError::Http { address, cause })?;

        let (stop, stopped) = watch::channel(false);
        let port = Arc::new(HttpPort {
            config: config.http.clone(),
            tls,
            owner_only: OwnerOnly::of(config),
            node: SetOnce::new(),
            bodies: BodyBudget::new(config.limits.queue_bytes),
            unread: UnreadBodies::new(config.limits.queue_bytes),
            responses: ResponseMemory::new(config.limits.queue_bytes),
            callers: CallerLimits::new(&config.http),
            live: Arc::default(),
            last_status: LastAnswer::default(),
            tokens: TokenCache::default(),
            requests: RequestCounts::default(),
            started: *STARTED.get_or_init(SystemTime::now),
        });

        let threads = PortThreads::new("graven-http", config.limits.port_threads);
        let supervisor = Supervisor::default();
        let accept = supervisor.watch(Box::pin(connections::accept(listener, Arc::clone(&port), stopped)));
        let thread = threads.start(accept, Box::new(())).map_err(StartError::Thread)?;
        Ok(Some(HttpServer { port, stop, supervisor, thread: Some(thread) }))
    }

    /// Hands the started node to the HTTP port, which can serve all routes from now on.
    pub fn serve(&self, node: NodeHandle) {
        self.supervisor.report_to(node.supervisor());
        // `set` cannot fail: each startup of a node creates a new HTTP port and calls this once.
        let _ = self.port.node.set(node);
    }

    /// Shuts the port down gracefully: requests in flight get a moment to finish.
    pub async fn close(mut self) {
        self.stop.send_replace(true);
        let Some(thread) = self.thread.take() else { return };
        let joined = task::spawn_blocking(move || thread.join());
        // If this wait times out, the HTTP thread is left to end by itself.
        let _ = tokio::time::timeout(CLOSE_MAX, joined).await;
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

impl HttpPort {
    /// Returns the running node, or an error if the node is still starting.
    fn node(&self) -> Result<&NodeHandle, HttpError> {
        self.node.get().ok_or_else(HttpError::starting)
    }

    /// Waits a limited time for the node to finish starting. This is better than refusing the
    /// request, because a client behind a proxy cannot choose another node.
    async fn started(&self) {
        // The timeout is ignored here: `HttpPort::node` will refuse the request if the node has
        // still not started.
        let _ = tokio::time::timeout(LEADER_WAIT, self.node.wait()).await;
    }

    /// The TLS identity to present; `None` without TLS. Once the node has started, this is the
    /// node's identity, which picks up renewed certificates.
    fn tls(&self) -> Option<&TlsIdentity> {
        let early = self.tls.as_ref()?;
        Some(self.node.get().map_or(early, NodeHandle::tls))
    }
}

/// How long [`HttpServer::close`] waits for the HTTP thread to end. Generous, because a node that
/// is restarted in the same process needs the port to be free.
const CLOSE_MAX: Duration = Duration::from_secs(5);
