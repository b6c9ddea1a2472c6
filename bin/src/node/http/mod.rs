//! The HTTP port: data access for programs that speak HTTP, and monitoring.
//!
//! | route | role | action |
//! |---|---|---|
//! | `POST /v1/log` | append | appends records: [`append`] |
//! | `GET /v1/log` | read | reads records, or follows them as server-sent events: [`read`] |
//! | `GET /v1/keys/KEY` | read | reads a key, lists keys or watches them: [`keys`] |
//! | `PUT`, `DELETE /v1/keys/KEY` | append | changes a key |
//! | `GET /v1/locks/NAME` | read | shows the holder of a lock; without NAME, all locks: [`locks`] |
//! | `POST /v1/locks/NAME` | append | begins a session and acquires a lock with it |
//! | `GET`, `POST /v1/elections/NAME` | read, append | the same for leader elections |
//! | `POST /v1/sessions` | append | begins a session |
//! | `PUT`, `DELETE /v1/sessions/ID` | append | renews or ends a session |
//! | `GET`, `HEAD /v1/stream/NAME` | read | reads or follows a stream: [`stream_reads`] |
//! | `PUT /v1/stream/NAME` | append | creates a stream: [`streams`] |
//! | `POST /v1/stream/NAME` | append | appends to a stream or closes it |
//! | `DELETE /v1/stream/NAME` | append | drops a stream |
//! | `GET /livez`, `GET /readyz` | none | liveness and readiness probes: [`health`] |
//! | `GET /metrics` | read | metrics for Prometheus: [`metrics`] |
//! | `GET /v1/status`, `GET /` | read | the state of all nodes, as JSON and as a page: [`status`] |
//!
//! The port has its own thread and passes requests to the [service](super::service). So a slow
//! HTTP caller cannot delay the log. [`connections`] bounds
//! connections and their idle time, [`body`] the memory and the duration of uploads.

mod access;
mod append;
mod body;
mod caller_share;
mod connections;
mod errors;
mod events;
mod health;
mod keys;
mod live;
mod locks;
mod metrics;
mod query;
mod read;
mod request_headers;
mod routes;
mod stall_guard;
mod status;
mod stream_events;
mod stream_reads;
mod streams;
mod tokens;

use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use graven_net::tls::TlsIdentity;
use graven_net::transport;
use tokio::sync::{SetOnce, watch};

use self::body::{BodyBudget, UNIT_BYTES};
use self::caller_share::CallerShares;
use self::errors::HttpError;
use self::live::LiveEvents;
use self::routes::RequestCounts;
use self::tokens::TokenCache;
use crate::config::{HttpSection, NodeConfig};
use crate::node::context::NodeContext;
use crate::node::errors::StartError;
use crate::node::last_answer::LastAnswer;
use crate::node::open;
use crate::node::service::{ForwardedCallers, LEADER_WAIT};

/// A running HTTP port. Dropping it starts the shutdown, and does not wait for it.
#[derive(Debug)]
pub(crate) struct HttpServer {
    port: Arc<HttpPort>,
    stop: watch::Sender<bool>,
    thread: Option<JoinHandle<()>>,
}

/// State shared by all requests.
#[derive(Debug)]
struct HttpPort {
    config: HttpSection,
    /// `None` for a port without TLS (`http.plain`).
    tls: Option<TlsIdentity>,
    /// Set when the node has started.
    node: SetOnce<Arc<NodeContext>>,
    bodies: BodyBudget,
    shares: CallerShares,
    forwarded: Arc<ForwardedCallers>,
    live: Arc<LiveEvents>,
    last_status: LastAnswer<(), Arc<str>>,
    tokens: TokenCache,
    requests: RequestCounts,
    /// A copy of [`STARTED`].
    started: SystemTime,
}

/// Start time of the process. Stored once, because the clock may be adjusted later and the port may
/// be opened several times.
static STARTED: OnceLock<SystemTime> = OnceLock::new();

impl HttpServer {
    /// Opens the port, if the configuration has one. `/livez` succeeds from then on, other requests
    /// only after [`HttpServer::serve`]: repairing a log at startup may take long, and a liveness
    /// probe must not kill the node meanwhile.
    ///
    /// # Errors
    /// [`StartError`]: the address cannot be bound, the certificate cannot be used, or the thread
    /// cannot be started.
    pub(crate) fn start(config: &NodeConfig) -> Result<Option<HttpServer>, StartError> {
        let Some(address) = config.http.listen else { return Ok(None) };
        let tls = if config.http.plain { None } else { Some(open::load_tls(config)?) };
        let listener = transport::listen(address).map_err(|cause| StartError::Http { address, cause })?;
        let (stop, stopped) = watch::channel(false);
        let port = Arc::new(HttpPort {
            config: config.http.clone(),
            tls,
            node: SetOnce::new(),
            bodies: BodyBudget::new(config.limits.queue_bytes),
            shares: CallerShares::new(config.limits.queue_bytes, UNIT_BYTES),
            forwarded: Arc::default(),
            live: Arc::default(),
            last_status: LastAnswer::default(),
            tokens: TokenCache::default(),
            requests: RequestCounts::default(),
            started: *STARTED.get_or_init(SystemTime::now),
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(StartError::Thread)?;
        let for_thread = Arc::clone(&port);
        let run = move || {
            // On Linux, `nice` affects only the calling thread.
            #[cfg(target_os = "linux")]
            let _ = rustix::process::nice(NICE);
            runtime.block_on(connections::accept(listener, for_thread, stopped));
            // Does not wait for disk reads in flight on blocking threads.
            runtime.shutdown_background();
        };
        let thread =
            std::thread::Builder::new().name("graven-http".to_owned()).spawn(run).map_err(StartError::Thread)?;
        Ok(Some(HttpServer { port, stop, thread: Some(thread) }))
    }

    /// Lets the port answer requests that need the node.
    pub(crate) fn serve(&self, node: &Arc<NodeContext>) {
        // Never set twice: each start of a node opens a port of its own.
        let _ = self.port.node.set(Arc::clone(node));
    }

    /// Shuts the port down gracefully: requests in flight get a moment to finish.
    pub(crate) async fn close(mut self) {
        self.stop.send_replace(true);
        let Some(thread) = self.thread.take() else { return };
        let joined = tokio::task::spawn_blocking(move || thread.join());
        // After a timeout the thread still ends by itself.
        let _ = tokio::time::timeout(CLOSE_MAX, joined).await;
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

impl HttpPort {
    /// The running node, or an error while it starts.
    fn node(&self) -> Result<&Arc<NodeContext>, HttpError> {
        self.node.get().ok_or_else(HttpError::starting)
    }

    /// Waits for the node to start, because callers behind a proxy cannot choose another node.
    async fn started(&self) {
        // After a timeout, `HttpPort::node` refuses the request.
        let _ = tokio::time::timeout(LEADER_WAIT, self.node.wait()).await;
    }

    /// The certificate to present. The node reloads its certificate, so that one is used once the
    /// node has started.
    fn tls(&self) -> Option<&TlsIdentity> {
        let early = self.tls.as_ref()?;
        Some(self.node.get().map_or(early, |node| &node.tls))
    }
}

/// Gives the log's threads priority when CPUs are scarce. With 5,000 followers on two busy cores,
/// the p99 of native clients is 1.6 times its value without followers; with equal priority it is
/// 2.5 times. Appends over HTTP lose less than a tenth of their rate.
#[cfg(target_os = "linux")]
const NICE: i32 = 10;
/// Time limit for [`HttpServer::close`]. Longer than the port gives its requests, so that the
/// thread can end in time also on a busy host. A node restarted in this process needs the port.
const CLOSE_MAX: Duration = Duration::from_secs(5);
