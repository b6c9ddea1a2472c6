//! `graven start`: runs one node in the foreground, until a signal or a failure ends it.

use std::io::{ErrorKind, Write as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use graven_net::task;
use graven_node::config::NodeConfig;
use graven_node::internals::with_timeout;
use graven_node::start::STOP_MAX;
pub use graven_node::start::daemon::{DaemonError, Options};
use tokio::io::AsyncReadExt;
use tracing::{info, warn};

use crate::node::service_manager::ServiceManager;
use crate::node::signals::Signals;
use crate::node::started::{Started, reload, start};

/// Timeout for writing or removing the pid file, whose disk may hang. The timeout is short, because
/// a node must exit within ten seconds of a signal, and the shutdown ([`STOP_MAX`]) may take most
/// of that time.
const PID_FILE_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for printing `ready` on stdout. The write would block if stdout is a full pipe that
/// nobody reads.
const READY_TIMEOUT: Duration = Duration::from_millis(500);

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

    let for_repair = Arc::clone(ready);
    let mut started = tokio::select! {
        started = start(config, Duration::MAX, Arc::new(move || for_repair.announce())) => started?,
        // A signal during startup needs no graceful shutdown: there is no leadership to transfer,
        // and an interrupted repair of the log starts over next time.
        () = signals.stopped() => return Ok(()),
        () = stdin_closed(), if options.exit_with_stdin => return Ok(()),
    };
    let Started { threads, server, .. } = &mut started;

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

    if tokio::time::timeout(STOP_MAX, started.shutdown()).await.is_err() {
        warn!("stopping took too long; the log recovers at the next start");
    }
    Ok(())
}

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

/// The pid file `graven.pid`, which is in the same directory as the configuration file.
struct PidFile(PathBuf);

impl PidFile {
    fn of(config: &NodeConfig) -> PidFile {
        PidFile(config.pid_file())
    }

    /// Best effort: the directory may be read-only, the disk full, or the file owned by root.
    fn write(&self) {
        let path = self.0.clone();
        let line = format!("{}\n", std::process::id());
        match with_timeout(PID_FILE_TIMEOUT, move || graven_wal::owner::write(&path, line.as_bytes())) {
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
