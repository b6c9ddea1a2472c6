//! Starts and stops a node with all its ports, for the daemon and for a [`Server`](super::Server).

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use graven_http::HttpServer;
use graven_kafka::KafkaServer;
use graven_net::server::Server;
use graven_net::task;
use graven_node::StartError;
use graven_node::certificate::{CertificateCheck, RELOAD_EVERY};
use graven_node::config::NodeConfig;
use graven_node::handle::NodeHandle;
use graven_node::internals::ProcessStatus;
use graven_node::start::{NodeThreads, STOP_MAX};
use graven_wal::OpenError;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tracing::{info, warn};

/// Pause before retrying a startup that failed for a temporary reason, such as a port in use.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const WARN_EVERY: Duration = Duration::from_secs(60);
/// How long startup waits for another process to unlock the data directory; longer than any CLI
/// command holds that lock.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// How long startup retries while a listen address is unavailable or its port is in use. After that
/// the process exits, so that a supervisor can restart it.
pub(super) const ADDRESS_WAIT: Duration = Duration::from_secs(10);

pub(super) type Announce = Arc<dyn Fn() + Send + Sync>;

/// A node's threads and open ports.
pub(super) struct Started {
    pub(super) threads: NodeThreads,
    pub(super) server: Server,
    http: Option<HttpServer>,
    kafka: Option<KafkaServer>,
}

impl Started {
    /// Transfers the leadership, closes the ports, and then syncs and closes the log.
    pub(super) async fn shutdown(self) {
        self.threads.step_down().await;
        if let Some(kafka) = self.kafka {
            kafka.close().await;
        }
        self.server.close().await;
        if let Some(http) = self.http {
            http.close().await;
        }
        self.threads.stop().await;
    }
}

/// Starts the node, retrying temporary failures for at most `patience`. `announce` is called if the
/// node opens its client port early, while it repairs its log.
pub(super) async fn start(config: NodeConfig, patience: Duration, announce: Announce) -> Result<Started, StartError> {
    let began = Instant::now();
    let mut warned_at = None::<Instant>;
    loop {
        let cause = match start_once(config.clone(), Arc::clone(&announce)).await {
            Ok(started) => return Ok(started),
            Err(cause) => cause,
        };
        match retry_limit(&cause) {
            Some(limit) if began.elapsed() < limit.min(patience) => {}
            _ => return Err(cause),
        }

        if warned_at.is_none_or(|at| at.elapsed() > WARN_EVERY) {
            warned_at = Some(Instant::now());
            warn!("the node cannot start yet and keeps trying: {cause}");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn start_once(config: NodeConfig, announce: Announce) -> Result<Started, StartError> {
    let early = HttpServer::start(&config);

    // Opening a large log blocks for a while. Do that on a separate thread, so that a signal can
    // still cancel this future.
    let runtime = Handle::current();
    let open = move || runtime.block_on(NodeThreads::start(config, false, Box::new(move || announce())));
    let threads = match task::spawn_blocking(open).await {
        Ok(opened) => opened?,
        Err(cause) => return Err(StartError::Thread(std::io::Error::other(cause))),
    };
    let node = threads.handle();

    // Binds the HTTP port again if the first attempt failed: a previous process of this node may
    // have held the port. That process is gone now, since this process holds the data directory's
    // lock.
    let http = early.or_else(|_| HttpServer::start(node.config()));
    let started = match http {
        Ok(http) => threads.listen().await.map(|server| (server, http)),
        Err(cause) => Err(cause),
    };

    match started.and_then(|(server, http)| Ok((server, http, KafkaServer::start(&threads.handle())?))) {
        Ok((server, http, kafka)) => {
            if let Some(http) = &http {
                http.serve(node);
            }
            Ok(Started { threads, server, http, kafka })
        }
        Err(cause) => {
            if tokio::time::timeout(STOP_MAX, threads.stop()).await.is_err() {
                warn!("stopping took too long; the log recovers at the next start");
            }
            Err(cause)
        }
    }
}

/// How long to keep retrying a startup that fails with `cause`; `None` if the error is permanent.
fn retry_limit(cause: &StartError) -> Option<Duration> {
    match cause {
        // Retry for as long as the caller allows: the host's clock may not be set yet, or the
        // operator may be about to renew the certificate.
        StartError::Tls(cause) if cause.is_not_current() => Some(Duration::MAX),
        // The directory is locked by a process that was killed but is still blocked in disk I/O.
        StartError::Log { source: OpenError::Locked { pid }, .. } if is_ending(*pid) => Some(Duration::MAX),
        // Commands that inspect a data directory lock it briefly.
        StartError::Log { source: OpenError::Locked { .. }, .. } => Some(LOCK_WAIT),
        _ if cause.lacks_space() => Some(Duration::MAX),
        // Retry if a socket cannot be bound: the host may get the address later, for example by
        // DHCP, or an exiting process may still hold the port.
        _ => {
            let kind = cause.bind_error()?.kind();
            matches!(kind, ErrorKind::AddrNotAvailable | ErrorKind::AddrInUse).then_some(ADDRESS_WAIT)
        }
    }
}

/// Whether the process was killed and has not ended yet, according to `/proc`.
fn is_ending(pid: u32) -> bool {
    let Some(status) = ProcessStatus::read(pid) else { return false };
    let is_zombie = status.field("State").is_some_and(|state| state.starts_with(['Z', 'X']));
    is_zombie || status.has_signal("SigPnd", SIGKILL) || status.has_signal("ShdPnd", SIGKILL)
}

const SIGKILL: i32 = 9;

/// Reloads certificates periodically and on SIGHUP.
pub(super) async fn reload(node: NodeHandle, hangup: Arc<Notify>, on_hangup: Option<fn()>) {
    let mut check = CertificateCheck::default();
    loop {
        check.run(node.config(), node.tls()).await;
        tokio::select! {
            () = tokio::time::sleep(RELOAD_EVERY) => {}
            () = hangup.notified() => {
                if let Some(reopen) = on_hangup {
                    reopen();
                }
                info!("SIGHUP: reloading certificates");
            }
        }
    }
}
