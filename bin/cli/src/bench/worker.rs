//! Worker processes of a benchmark, which run the same executable.
//!
//! A worker prints its port on stdout. A worker exits when its stdin closes, so it never outlives
//! its parent process.

use std::ffi::OsString;
use std::io::Read as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use graven_net::task;
use graven_net::tls::{Authority, TlsFiles, TlsIdentity};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::error::{CliResult, Failure};

/// The name in the certificate that all workers share.
pub(super) const NAME: &str = "n1";
/// How long to wait for a new worker to print its port, which normally happens at once.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a worker may take to exit before it is killed. Some workers must first delete gigabytes
/// of files.
const END_TIMEOUT: Duration = Duration::from_secs(10);

/// A running worker. Dropping it kills the process.
pub(super) struct Worker {
    child: Child,
    /// The UDP port on which the worker listens, on 127.0.0.1.
    pub(super) port: u16,
}

impl Worker {
    /// Starts `graven bench COMMAND OPTIONS` and waits for its port.
    pub(super) async fn start(command: &str, options: impl IntoIterator<Item = OsString>) -> CliResult<Worker> {
        let mut process = Command::new(std::env::current_exe().map_err(Failure::internal)?);
        process.args(["bench", command]).args(options);
        // Gives the worker its own process group, so that Ctrl-C reaches only this process, which
        // then ends the worker.
        process.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).kill_on_drop(true);
        let mut child = process.spawn().map_err(Failure::internal)?;
        let Some(stdout) = child.stdout.take() else { return Err(Failure::internal("the worker has no stdout")) };

        let mut line = String::new();
        let mut lines = BufReader::new(stdout);
        let read = tokio::time::timeout(START_TIMEOUT, lines.read_line(&mut line)).await;
        read.map_err(|_| Failure::internal("the worker did not print its port"))?.map_err(Failure::internal)?;
        let unclear = |_| Failure::internal(format!("the worker printed {line:?} instead of its port"));
        Ok(Worker { child, port: line.trim().parse().map_err(unclear)? })
    }

    pub(super) async fn end(mut self) {
        drop(self.child.stdin.take());
        if tokio::time::timeout(END_TIMEOUT, self.child.wait()).await.is_err() {
            let _ = self.child.kill().await;
        }
    }
}

/// In a worker: resolves when the parent process has closed stdin or ended.
pub(super) async fn stdin_closed() {
    let _ = task::spawn_blocking(|| std::io::stdin().read(&mut [0])).await;
}

/// Creates a certificate authority and the certificate of the workers in `dir`.
pub(super) fn create_identity(dir: &Path) -> CliResult<TlsIdentity> {
    let files = tls_files(dir);
    let authority = Authority::create(rand::random()).map_err(Failure::internal)?;
    let issued = authority.issue_node(NAME, 1, ["127.0.0.1"]).map_err(Failure::internal)?;
    issued.save(&files.certificate, &files.key).map_err(Failure::internal)?;
    std::fs::write(&files.ca, authority.certificate_pem()).map_err(Failure::internal)?;
    load_identity(dir)
}

pub(super) fn load_identity(dir: &Path) -> CliResult<TlsIdentity> {
    TlsIdentity::load(tls_files(dir)).map_err(Failure::internal)
}

fn tls_files(dir: &Path) -> TlsFiles {
    TlsFiles { ca: dir.join("ca.crt"), certificate: dir.join("n1.crt"), key: dir.join("n1.key") }
}
