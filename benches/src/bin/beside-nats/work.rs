//! Work queues: each caller appends a record, takes one, and acknowledges it, in a loop.
//!
//! A record begins with the time of its append. Its latency ends when the cluster has confirmed
//! the acknowledgement.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use graven::{Client, ClientConfig};
use tempfile::TempDir;

use super::{Figures, Result, cpu_seconds};

pub(super) const CALLERS: usize = 64;

/// A record of 256 bytes that holds the time since `begun`.
pub(super) fn record(begun: Instant) -> [u8; 256] {
    let mut record: [u8; 256] = std::array::from_fn(|_| rand::random());
    record[..8].copy_from_slice(&begun.elapsed().as_secs_f64().to_le_bytes());
    record
}

/// The age of a [`record`] in milliseconds.
pub(super) fn age_ms(begun: Instant, record: &[u8]) -> Result<f64> {
    Ok((begun.elapsed().as_secs_f64() - f64::from_le_bytes(*record.first_chunk().ok_or("a short record")?)) * 1e3)
}

/// Measures a new cluster of graven, on the ports of `graven dev`.
pub(super) fn graven(seconds: u64) -> Result<Figures> {
    let dir = TempDir::with_prefix_in("beside-nats-", ".")?;
    let mut dev = Command::new("graven").arg("dev").arg("-q").current_dir(&dir).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(dev.stdout.take().ok_or("no stdout")?).lines();
    let mut measure = || {
        lines.find(|line| line.as_ref().is_ok_and(|line| line.starts_with("ready"))).ok_or("`graven dev` ended")??;
        let home = dir.path().join("graven-dev");
        let pid = |node| Ok(std::fs::read_to_string(home.join(format!("n{node}/graven.pid")))?.trim().parse()?);
        let pids = (1..=3).map(pid).collect::<Result<Vec<u32>>>()?;
        let load = load(ClientConfig::load(home.join("client.toml"))?, &pids, Duration::from_secs(seconds));
        tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(load)
    };
    let figures = measure();
    Command::new("kill").arg(dev.id().to_string()).status()?;
    dev.wait()?;
    figures
}

async fn load(config: ClientConfig, pids: &[u32], time: Duration) -> Result<Figures> {
    Client::connect(config.clone()).await?.stream("work").create(Default::default()).await?;
    let (begun, cpu_before) = (Instant::now(), cpu_seconds(pids)?);
    let tasks = (0..CALLERS).map(|_| {
        let config = config.clone();
        tokio::spawn(async move {
            let stream = Client::connect(config).await?.stream("work");
            let (mut work, mut times) = (stream.work("workers").await?, Vec::new());
            while begun.elapsed() < time {
                stream.append([record(begun)]).await?;
                let task = work.next().await.ok_or("the stream is closed")??;
                let record = task.payload.clone();
                task.ack().await?;
                times.push(age_ms(begun, &record)?);
            }
            Ok(times)
        })
    });
    Figures::of(tasks.collect(), begun, || Ok(cpu_seconds(pids)? - cpu_before)).await
}
