//! Work queues: each caller appends a record, takes one, and acknowledges it, in a loop.
//!
//! A record begins with the time of its append. Its latency ends when the cluster has confirmed
//! the acknowledgement.

use std::time::{Duration, Instant};

use graven::{Client, ClientConfig};

use super::{Dev, Figures, Result, cpu_seconds};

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

pub(super) fn graven(dev: &Dev, seconds: u64) -> Result<Figures> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    runtime.block_on(load(dev.config()?, &dev.pids()?, Duration::from_secs(seconds)))
}

async fn load(config: ClientConfig, pids: &[u32], time: Duration) -> Result<Figures> {
    Client::connect(config.clone()).await?.stream("work").create(Default::default()).await?;

    let begun = Instant::now();
    let cpu_before = cpu_seconds(pids)?;
    let tasks = (0..CALLERS).map(|_| {
        let config = config.clone();
        tokio::spawn(async move {
            let stream = Client::connect(config).await?.stream("work");
            let mut work = stream.work("workers").await?;
            let mut times = Vec::new();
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
