//! Work queues: each caller appends a record, takes one, and acknowledges it, in a loop.
//!
//! A record begins with the time of its append. Its latency ends when the cluster has confirmed
//! the acknowledgement.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use graven::{Client, ClientConfig};
use tokio::runtime::Builder;
use tokio::task::JoinHandle;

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
    let config = dev.config()?;
    let pids = dev.pids()?;
    Builder::new_current_thread().enable_all().build()?.block_on(create_stream(config.clone()))?;

    // A client loads its certificates when it is created, and then dials at once. So the runtime's
    // threads wait until all clients exist and the clock has started.
    let clock = Arc::new(OnceLock::<Instant>::new());
    let for_threads = Arc::clone(&clock);
    let wait_for_clock = move || {
        for_threads.wait();
    };
    let runtime = Builder::new_multi_thread().enable_all().on_thread_start(wait_for_clock).build()?;

    runtime.block_on(async {
        // Errors are returned only once the threads run, because dropping the runtime joins them.
        let clients = (0..CALLERS).map(|_| Ok(Client::lazy(config.clone())?)).collect::<Result<Vec<_>>>();
        let cpu_before = cpu_seconds(&pids);
        let begun = *clock.get_or_init(Instant::now);

        let cpu_before = cpu_before?;
        let callers = start_callers(clients?, begun, Duration::from_secs(seconds));
        Figures::of(callers, begun, || Ok(cpu_seconds(&pids)? - cpu_before)).await
    })
}

async fn create_stream(config: ClientConfig) -> Result<()> {
    let client = Client::connect(config).await?;
    client.stream("work").create(Default::default()).await?;
    client.close().await;
    Ok(())
}

fn start_callers(clients: Vec<Client>, begun: Instant, time: Duration) -> Vec<JoinHandle<Result<Vec<f64>>>> {
    let tasks = clients.into_iter().map(|client| {
        tokio::spawn(async move {
            let stream = client.stream("work");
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
    tasks.collect()
}
