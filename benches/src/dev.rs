//! A cluster of `graven dev` for benchmarks. It runs the `graven` on the PATH, of any version.

use std::error::Error;
use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use graven::{Client, ClientConfig};
use serde_json::Value;
use tempfile::TempDir;

/// The result of a benchmark's step.
pub type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Three running nodes, which stop when this value is dropped.
#[derive(Debug)]
pub struct Dev {
    process: Child,
    dir: TempDir,
}

impl Dev {
    /// Starts a new cluster in the working directory, because `/tmp` may be in memory. The node
    /// `leader` leads it. Clients dial `n1` first.
    ///
    /// # Errors
    /// `graven` is missing, or the cluster does not start.
    pub fn start(leader: &str) -> Result<Dev> {
        let dir = TempDir::with_prefix_in("graven-bench-", ".")?;
        let base_port = rand::random_range(2100..3000_u16) * 10;
        let mut command = Command::new("graven");
        command.args(["dev", "-q", "--base-port", &base_port.to_string(), "--dir"]).arg(dir.path().join("cluster"));
        let process = command.stdout(Stdio::piped()).spawn().map_err(|error| format!("graven: {error}"))?;
        let mut dev = Dev { process, dir };
        let mut lines = BufReader::new(dev.process.stdout.as_mut().ok_or("no stdout")?).lines();
        lines.find(|line| line.as_ref().is_ok_and(|line| line.starts_with("ready"))).ok_or("`graven dev` ended")??;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(dev.elect(leader))?;
        Ok(dev)
    }

    async fn elect(&self, leader: &str) -> Result<()> {
        let client = Client::connect(self.config()?).await?;
        client.transfer(leader).await?;
        client.close().await;
        Ok(())
    }

    /// The configuration of a client.
    ///
    /// # Errors
    /// Its file cannot be read.
    pub fn config(&self) -> Result<ClientConfig> {
        Ok(ClientConfig::load(self.path("client.toml"))?)
    }

    /// The process ids of the nodes.
    ///
    /// # Errors
    /// A node has ended.
    pub fn pids(&self) -> Result<Vec<u32>> {
        let pid = |node| Ok(std::fs::read_to_string(self.path(&format!("n{node}/graven.pid")))?.trim().parse()?);
        (1..=3).map(pid).collect()
    }

    /// The program `graven` as a client of this cluster.
    #[must_use]
    pub fn command(&self) -> Command {
        let mut command = Command::new("graven");
        command.arg("--client").arg(self.path("client.toml"));
        command
    }

    /// A command in which `callers` connect at once, and then keep one append of 256 bytes in
    /// flight each.
    #[must_use]
    pub fn cold_appends(&self, callers: usize, seconds: u64) -> Command {
        let mut command = self.warm_appends(callers, seconds);
        command.arg("--cold");
        command
    }

    /// Like [`Dev::cold_appends`], but the clock starts after the connections and a warm-up.
    #[must_use]
    pub fn warm_appends(&self, callers: usize, seconds: u64) -> Command {
        let mut command = self.command();
        command.args(["bench", "append", "--live", "--in-flight", "1", "--batch", "1", "--size", "256"]);
        command.args(["--clients", &callers.to_string(), "--connections", &callers.to_string()]);
        command.args(["--seconds", &seconds.to_string()]);
        command
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("cluster").join(name)
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // SIGTERM, so that `graven dev` stops its nodes before the directory is removed.
        let _ = Command::new("kill").arg(self.process.id().to_string()).status();
        let _ = self.process.wait();
    }
}

/// Runs a command of `graven bench`, and returns its figures.
///
/// # Errors
/// The command has failed.
pub fn figures_of(command: &mut Command) -> Result<Value> {
    let done = command.arg("--json").stderr(Stdio::inherit()).output().map_err(|error| format!("graven: {error}"))?;
    if !done.status.success() {
        return Err(format!("graven bench ended with {}", done.status).into());
    }
    Ok(serde_json::from_slice(&done.stdout)?)
}

/// A number among the figures of `graven bench`.
///
/// # Errors
/// The figure is missing.
pub fn number(figures: &Value, name: &str) -> Result<f64> {
    figures[name].as_f64().ok_or_else(|| format!("graven bench printed no {name}").into())
}

/// The median of at least one value.
#[must_use]
pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
