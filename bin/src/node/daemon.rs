//! `graven start`: runs one node in the foreground, until a signal or a failure ends it.

use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use graven_http::HttpServer;
use graven_kafka::KafkaServer;
use graven_net::server::Server;
use graven_net::task;
use graven_net::tls::TlsError;
use graven_node::StartError;
use graven_node::certificate::{CertificateCheck, RELOAD_EVERY};
use graven_node::config::NodeConfig;
pub use graven_node::daemon::{DaemonError, Options};
use graven_node::handle::NodeHandle;
use graven_node::internals::with_timeout;
use graven_node::start::{NodeThreads, STOP_MAX};
use graven_wal::OpenError;
use tokio::io::AsyncReadExt;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tracing::{info, warn};

use crate::node::service_manager::ServiceManager;
use crate::node::signals::Signals;

/// Timeout for writing or removing the pid file, whose disk may hang. The timeout is short, because
/// a node must exit within ten seconds of a signal, and the shutdown ([`STOP_MAX`]) may take most
/// of that time.
const PID_FILE_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for printing `ready` on stdout. The write would block if stdout is a full pipe that
/// nobody reads.
const READY_TIMEOUT: Duration = Duration::from_millis(500);
/// Pause before retrying a startup that failed for a temporary reason, such as a port in use.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const WARN_EVERY: Duration = Duration::from_secs(60);
/// How long startup waits for another process to unlock the data directory; longer than any CLI
/// command holds that lock.
const LOCK_WAIT: Duration = Duration::from_secs(2);
/// How long startup retries while a listen address is unavailable or its port is in use. After that
/// the process exits, so that a supervisor can restart it.
const ADDRESS_WAIT: Duration = Duration::from_secs(10);

/// Runs a node until the node fails, or until SIGTERM or SIGINT arrives. A signal shuts the node
/// down gracefully, and the result is `Ok`.
///
/// # Errors
/// [`DaemonError`].
pub fn run(config: NodeConfig, options: Options) -> Result<(), DaemonError> {
    let ready = Arc::new(Ready {
        pid_file: PidFile::of(&config),
        is_announced: AtomicBool::new(false),
        manager: ServiceManager::from_environment(),
    });

    let at_second = Arc::clone(&ready);
    let signals = Signals::listen(move || {
        warn!("second signal: ending at once");
        at_second.withdraw();
        std::process::exit(0);
    });
    let signals = signals.map_err(DaemonError::System)?;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(config.limits.port_threads)
        .thread_name("graven-clients")
        .enable_all()
        .build()
        .map_err(DaemonError::System)?;
    let result = runtime.block_on(serve(config, options, signals, &ready));

    ready.withdraw();
    // Does not wait for the runtime's threads, which may be blocked on stdin, a page fault or a DNS
    // lookup. The log is already closed, so those threads hold no unwritten data.
    runtime.shutdown_background();
    result
}

async fn serve(
    config: NodeConfig,
    options: Options,
    mut signals: Signals,
    ready: &Arc<Ready>,
) -> Result<(), DaemonError> {
    let node = Arc::new(OnceLock::new());
    let keep_alive = task::spawn({
        let node = Arc::clone(&node);
        let ready = Arc::clone(ready);
        async move { ready.manager.keep_alive(node).await }
    });

    let started = tokio::select! {
        started = start(config, Arc::clone(ready)) => started?,
        // A signal during startup needs no graceful shutdown: there is no leadership to transfer,
        // and an interrupted repair of the log starts over next time.
        () = signals.stopped() => return Ok(()),
        () = stdin_closed(), if options.exit_with_stdin => return Ok(()),
    };
    let Started { mut threads, server, http, kafka } = started;

    let handle = threads.handle();
    info!(
        peers = %handle.config().listen.peer,
        clients = %server.local_address(),
        "ready in {} ms",
        handle.uptime().as_millis()
    );
    let _ = node.set(handle.clone());
    ready.announce();
    if let Some(counter) = options.lines_dropped {
        threads.count_dropped_lines(counter());
    }

    let reloading = task::spawn(reload(handle, Arc::clone(&signals.hangup), options.on_hangup));
    let ended = tokio::select! {
        () = signals.stopped() => None,
        () = stdin_closed(), if options.exit_with_stdin => None,
        fatal = threads.fatal.recv() => fatal,
    };
    reloading.abort();
    if let Some(fatal) = ended {
        // No graceful shutdown after a fatal error: pending appends must never be acknowledged.
        return Err(DaemonError::Fatal(fatal));
    }

    info!("stopping");
    ready.manager.stopping();
    // Stops the watchdog keep-alives. Each keep-alive needs an answer from the protocol thread,
    // which is about to end.
    keep_alive.abort();

    let shutdown = async {
        threads.step_down().await;
        if let Some(kafka) = kafka {
            kafka.close().await;
        }
        server.close().await;
        if let Some(http) = http {
            http.close().await;
        }
        threads.stop().await;
    };
    if tokio::time::timeout(STOP_MAX, shutdown).await.is_err() {
        warn!("stopping took too long; the log recovers at the next start");
    }
    Ok(())
}

struct Started {
    threads: NodeThreads,
    server: Server,
    http: Option<HttpServer>,
    kafka: Option<KafkaServer>,
}

/// Starts the node, and retries as long as the startup fails for a temporary reason.
async fn start(config: NodeConfig, ready: Arc<Ready>) -> Result<Started, StartError> {
    let began = Instant::now();
    let mut warned_at = None::<Instant>;
    loop {
        let cause = match start_once(config.clone(), Arc::clone(&ready)).await {
            Ok(started) => return Ok(started),
            Err(cause) => cause,
        };
        match retry_limit(&cause) {
            Some(limit) if began.elapsed() < limit => {}
            _ => return Err(cause),
        }

        if warned_at.is_none_or(|at| at.elapsed() > WARN_EVERY) {
            warned_at = Some(Instant::now());
            warn!("the node cannot start yet and keeps trying: {cause}");
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn start_once(config: NodeConfig, ready: Arc<Ready>) -> Result<Started, StartError> {
    let early = HttpServer::start(&config);

    // Opening a large log blocks for a while. Do that on a separate thread, so that a signal can
    // still cancel this future.
    let runtime = Handle::current();
    let open = move || runtime.block_on(NodeThreads::start(config, false, Box::new(move || ready.announce())));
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
        // The host's clock may not be set yet, or the operator is about to renew the certificate.
        StartError::Tls(TlsError::NotYetValid { .. } | TlsError::Expired { .. }) => Some(Duration::MAX),
        // The directory is locked by a process that was killed but is still blocked in disk I/O.
        StartError::Log { source: OpenError::Locked { pid }, .. } if is_ending(*pid) => Some(Duration::MAX),
        // Commands that inspect a data directory lock it briefly.
        StartError::Log { source: OpenError::Locked { .. }, .. } => Some(LOCK_WAIT),
        // The host may get the address later, for example by DHCP, or an exiting process may still
        // hold the port.
        _ => {
            let kind = cause.bind_error()?.kind();
            matches!(kind, ErrorKind::AddrNotAvailable | ErrorKind::AddrInUse).then_some(ADDRESS_WAIT)
        }
    }
}

/// Whether the process was killed and has not ended yet, according to `/proc`.
fn is_ending(pid: u32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else { return false };
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
    let is_killed = |set: &str| u64::from_str_radix(field(set), 16).is_ok_and(|set| set & SIGKILL_BIT != 0);
    field("State:").starts_with(['Z', 'X']) || is_killed("SigPnd:") || is_killed("ShdPnd:")
}

/// The bit for SIGKILL (signal 9) in a mask of pending signals.
const SIGKILL_BIT: u64 = 1 << 8;

/// Announces, at most once, that the node is ready: writes the pid file, prints `ready` on stdout
/// and notifies the service manager.
struct Ready {
    pid_file: PidFile,
    is_announced: AtomicBool,
    manager: ServiceManager,
}

impl Ready {
    fn announce(&self) {
        if self.is_announced.swap(true, Ordering::AcqRel) {
            return;
        }
        self.pid_file.write();
        self.manager.ready();
        // Best effort: the parent process may have closed this process's stdout pipe, or may not be
        // reading it.
        let _ = with_timeout(READY_TIMEOUT, || writeln!(std::io::stdout(), "ready"));
    }

    fn withdraw(&self) {
        if self.is_announced.swap(false, Ordering::AcqRel) {
            self.pid_file.remove();
        }
    }
}

async fn stdin_closed() {
    let mut stdin = tokio::io::stdin();
    let mut buffer = [0; 64];
    while matches!(stdin.read(&mut buffer).await, Ok(count) if count > 0) {}
}

/// Reloads certificates periodically and on SIGHUP.
async fn reload(node: NodeHandle, hangup: Arc<Notify>, on_hangup: Option<fn()>) {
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

/// The pid file `graven.pid`, which is in the same directory as the configuration file.
struct PidFile(PathBuf);

impl PidFile {
    fn of(config: &NodeConfig) -> PidFile {
        PidFile(config.pid_file())
    }

    /// Best effort: the directory may be read-only, the disk full, or the file owned by root.
    fn write(&self) {
        let path = self.0.clone();
        match with_timeout(PID_FILE_TIMEOUT, || std::fs::write(path, format!("{}\n", std::process::id()))) {
            Some(Ok(())) => {}
            Some(Err(cause)) => {
                warn!("cannot write {}: {cause}; the node runs without it", self.0.display());
                // Removes any leftover pid file, because it would be empty or hold the id of an
                // earlier process.
                let _ = std::fs::remove_file(&self.0);
            }
            None => warn!("cannot write {}: its disk does not answer", self.0.display()),
        }
    }

    fn remove(&self) {
        let path = self.0.clone();
        match with_timeout(PID_FILE_TIMEOUT, || std::fs::remove_file(path)) {
            Some(Ok(())) => {}
            Some(Err(cause)) if cause.kind() == ErrorKind::NotFound => {}
            Some(Err(cause)) => warn!("cannot remove {}: {cause}", self.0.display()),
            None => warn!("cannot remove {}: its disk does not answer", self.0.display()),
        }
    }
}
