//! Common parts of the commands: the client file, the connection to the cluster, the runtime,
//! signals.

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::pin::Pin;

use graven_net::client::{Client, ClientConfig};
use graven_node::config::NodeConfig;
use graven_node::internals::ProcessStatus;
pub(crate) use graven_node::render::quoted;
use tokio::runtime::Builder;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use super::Global;
use super::error::{CliResult, Failure};
use crate::nodes::permissions::Denied;

/// The client file that `graven dev` creates in the working directory.
const DEV_CLIENT_FILE: &str = "graven-dev/client.toml";

/// Finds the client's configuration file. Tries in this order: `--client`, `$GRAVEN_CLIENT`,
/// `./graven-dev/client.toml`, `$XDG_CONFIG_HOME/graven/client.toml`.
pub(crate) fn client_file(given: Option<&Path>) -> CliResult<PathBuf> {
    if let Some(file) = given {
        return existing(file, "--client");
    }
    if let Some(file) = std::env::var_os("GRAVEN_CLIENT").filter(|value| !value.is_empty()) {
        return existing(Path::new(&file), "$GRAVEN_CLIENT");
    }

    let user = user_config_dir().map(|dir| dir.join("graven/client.toml"));
    for file in [Some(PathBuf::from(DEV_CLIENT_FILE)), user.clone()].into_iter().flatten() {
        if file.is_file() {
            return Ok(file);
        }
    }

    let missing = match user {
        Some(user) => format!("neither ./{DEV_CLIENT_FILE} nor {} exists", user.display()),
        None => format!("./{DEV_CLIENT_FILE} does not exist, and neither $XDG_CONFIG_HOME nor $HOME names a directory"),
    };
    Err(Failure::config(format!(
        "no cluster is known: {missing}; run `graven dev`, or give a client file with --client FILE or $GRAVEN_CLIENT"
    )))
}

fn existing(file: &Path, by: &str) -> CliResult<PathBuf> {
    match std::fs::metadata(file) {
        Ok(found) if found.is_file() => Ok(file.to_owned()),
        Ok(_) => Err(Failure::config(format!("{} (from {by}) is not a file; name a client.toml", file.display()))),
        Err(error) => Err(Failure::config(format!(
            "cannot read {} (from {by}): {error}; name the client.toml that `graven init` or `graven dev` made",
            file.display()
        ))),
    }
}

fn user_config_dir() -> Option<PathBuf> {
    let set = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    set("XDG_CONFIG_HOME").or_else(|| set("HOME").map(|home| home.join(".config")))
}

/// Loads the client's configuration file, and overrides its timeout with `--timeout`.
pub(crate) fn client_config(global: &Global) -> CliResult<ClientConfig> {
    let file = client_file(global.client.as_deref())?;
    let mut config = ClientConfig::load(&file).map_err(Failure::config)?;
    config.timeout = global.timeout;
    Ok(config)
}

/// Looks up the nodes' host names, so that a slow name server does not count against a short
/// timeout afterwards. A later dial reports any failure.
pub(crate) async fn resolve_endpoints(config: &ClientConfig) {
    let lookups = config.endpoints.values().map(|address| graven_net::resolve::lookup(address));
    let _late = tokio::time::timeout(config.timeout, futures_util::future::join_all(lookups)).await;
}

pub(crate) async fn connect(global: &Global) -> CliResult<Client> {
    Ok(Client::connect_over_quic(client_config(global)?).await?)
}

/// Like [`connect`], but connects over TCP first, because appends do not need QUIC.
pub(crate) async fn connect_for_appends(global: &Global) -> CliResult<Client> {
    Ok(Client::connect(client_config(global)?).await?)
}

pub(crate) fn with_client<T>(global: &Global, work: impl AsyncFnOnce(Client) -> CliResult<T>) -> CliResult<T> {
    block_on(global, async {
        let client = connect(global).await?;
        match work(client.clone()).await {
            Err(failure) => Err(crate::cluster::space::name_hold(&client, failure).await),
            done => done,
        }
    })
}

/// Runs `work` on a new Tokio runtime. Returns as soon as `work` ends, without waiting for
/// background tasks.
///
/// `work` runs on this thread, and connections and spawned tasks on a single worker thread. With
/// two workers, tasks would move between threads, and reading a log would be a sixth slower.
pub(crate) fn block_on<T>(global: &Global, work: impl Future<Output = CliResult<T>>) -> CliResult<T> {
    run(global, Builder::new_multi_thread().worker_threads(1), Box::pin(work))
}

/// Like [`block_on`], but without a second thread. Used for a process that mostly waits.
pub(crate) fn block_on_this_thread<T>(global: &Global, work: impl Future<Output = CliResult<T>>) -> CliResult<T> {
    run(global, &mut Builder::new_current_thread(), Box::pin(work))
}

/// Like [`block_on`], but for a benchmark with the given number of connections.
///
/// The nodes under test share this machine, so everything runs on the calling thread unless
/// [`load_threads`] asks for more.
pub(crate) fn block_on_load<T>(
    global: &Global,
    connections: u32,
    work: impl Future<Output = CliResult<T>>,
) -> CliResult<T> {
    crate::records::append::input::raise_open_files_limit();
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    match load_threads(cores, connections) {
        1 => run(global, &mut Builder::new_current_thread(), Box::pin(work)),
        threads => run(global, Builder::new_multi_thread().worker_threads(threads), Box::pin(work)),
    }
}

/// The number of threads for a benchmark's clients: half of the cores, but at most one per
/// connection, because a connection cannot use more than one thread. With many connections the
/// result is at least two: for 100 subscribers on two cores, a single thread doubles the p99
/// latency.
fn load_threads(cores: usize, connections: u32) -> usize {
    let min_threads = if connections >= MANY_CONNECTIONS { 2 } else { 1 };
    (cores / 2).min(connections as usize).max(min_threads)
}

/// A benchmark with at least this many connections gets at least two threads. In measurements, a
/// second thread did not help with 10 connections, but did help with 100.
const MANY_CONNECTIONS: u32 = 32;

/// Builds the runtime and runs `work` on it. `work` is boxed so that this function is not compiled
/// anew for each command.
fn run<T>(global: &Global, runtime: &mut Builder, work: BoxedWork<'_, T>) -> CliResult<T> {
    if global.verbose {
        log_to_stderr();
    }
    let cannot_start = |error| Failure::internal(format!("cannot start threads: {error}"));
    let runtime = runtime.enable_all().build().map_err(cannot_start)?;
    let result = runtime.block_on(work);
    runtime.shutdown_background();
    result
}

type BoxedWork<'a, T> = Pin<Box<dyn Future<Output = CliResult<T>> + 'a>>;

fn log_to_stderr() {
    let level = LevelFilter::DEBUG;
    // Ignores write errors: a closed stderr must not cause a panic.
    let _ = tracing_subscriber::fmt()
        .with_max_level(level)
        .with_ansi(false)
        .with_writer(std::io::stderr)
        .log_internal_errors(false)
        .finish()
        .with(without_s3_client(level))
        .try_init();
}

/// Silences the S3 client's library, which logs every retry and may quote a server's answer.
pub(crate) fn without_s3_client(level: LevelFilter) -> Targets {
    Targets::new().with_default(level).with_target("object_store", LevelFilter::OFF)
}

/// Handlers for SIGINT and SIGTERM, for commands that clean up or exit normally when signalled.
///
/// Once they are installed, these signals no longer end the process. So each wait for the cluster
/// must also wait for a signal, usually through [`Signals::interrupt`].
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Option<Signal>,
}

impl Signals {
    /// Installs handlers for both signals. Must be called inside a runtime.
    pub(crate) fn install() -> CliResult<Signals> {
        let interrupt = listen(SignalKind::interrupt())?;
        Ok(Signals { interrupt, terminate: listen(SignalKind::terminate())?, hangup: None })
    }

    /// Like [`Signals::install`], but also catches SIGHUP, except under `nohup`. A command with
    /// temporary files can then remove them when its terminal closes.
    pub(crate) fn install_with_hangup() -> CliResult<Signals> {
        Ok(Signals { hangup: hangup()?, ..Signals::install()? })
    }

    pub(crate) async fn recv(&mut self) {
        self.next().await;
    }

    /// Waits for one of the signals, and returns which one arrived.
    pub(crate) async fn next(&mut self) -> rustix::process::Signal {
        tokio::select! {
            _ = self.interrupt.recv() => rustix::process::Signal::INT,
            _ = self.terminate.recv() => rustix::process::Signal::TERM,
            () = next_hangup(&mut self.hangup) => rustix::process::Signal::HUP,
        }
    }

    /// Runs `work`. If one of the signals arrives first, cancels `work` and fails with
    /// [`Failure::interrupted`].
    pub(crate) async fn interrupt<T>(&mut self, work: impl Future<Output = CliResult<T>>) -> CliResult<T> {
        tokio::select! {
            done = work => done,
            () = self.recv() => Err(Failure::interrupted()),
        }
    }
}

/// Installs a handler for a signal. Must be called inside a runtime.
pub(crate) fn listen(kind: SignalKind) -> CliResult<Signal> {
    signal(kind).map_err(|error| Failure::internal(format!("cannot listen for signals: {error}")))
}

/// Catches SIGHUP, unless this process was started with SIGHUP ignored.
pub(crate) fn hangup() -> CliResult<Option<Signal>> {
    if ignores(rustix::process::Signal::HUP) { Ok(None) } else { listen(SignalKind::hangup()).map(Some) }
}

pub(crate) async fn next_hangup(hangup: &mut Option<Signal>) {
    match hangup {
        Some(hangup) => drop(hangup.recv().await),
        None => std::future::pending().await,
    }
}

/// Whether this process ignores a signal. `false` without `/proc`.
fn ignores(signal: rustix::process::Signal) -> bool {
    ProcessStatus::read("self").is_some_and(|status| status.has_signal("SigIgn", signal.as_raw()))
}

pub(crate) fn unknown_node(name: &str, known: &[String]) -> Failure {
    Failure::usage(format!("there is no node {name:?} in this cluster; its nodes are {}", known.join(", ")))
}

pub(crate) fn node_config(file: &Path) -> CliResult<NodeConfig> {
    if file.is_dir() {
        return Err(Failure::config(format!("{} is a directory; name the node's graven.toml in it", file.display())));
    }
    NodeConfig::load(file).map_err(|error| match Denied::of_file(file, &error) {
        Some(denied) => denied.failure(error),
        None => Failure::config(error),
    })
}

/// The error for a data directory that the running process `pid` has locked. `next` is the advice
/// to the user.
pub(crate) fn in_use(dir: &Path, pid: u32, next: &str) -> Failure {
    Failure::usage(format!("{} is in use by process {pid}; {next}", dir.display())).with("pid", pid)
}
