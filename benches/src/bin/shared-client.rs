//! Measures how the calls on one client affect each other, and prints two ratios:
//!
//! ```sh
//! cargo run --release -p graven-benches --bin shared-client -- [CLIENT_FILE]
//! ```
//!
//! Without an argument, the `graven` on the PATH runs three nodes with default settings. A running
//! cluster keeps the benchmark's streams and its key, whose names begin with `shared-client`.

use std::time::{Duration, Instant};

use graven::{AppendOptions, Client, ClientConfig, If, NamedStream, Start, StreamAttributes};
use graven_benches::dev::{Dev, Result, median};
use tokio::task::JoinSet;
use tokio::time::sleep;

const SUBSCRIPTIONS: usize = 3000;
const WORKERS: usize = 500;
const STREAMS: usize = 64;
const APPEND_ROUNDS: usize = 11;
const PUT_ROUNDS: usize = 3;
/// A waiting worker asks again after a second, so a sample covers all of that cycle.
const SAMPLE: Duration = Duration::from_secs(1);
/// Time for the nodes to notice that the waiters have come or gone.
const SETTLE: Duration = Duration::from_millis(1200);
/// Keeps the puts below a node's limit on requests per second.
const PUT_GAP: Duration = Duration::from_millis(2);

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Plain,
    Conditional,
}

struct Writer {
    stream: NamedStream,
    next_offset: u64,
}

fn main() -> Result<()> {
    match std::env::args_os().nth(1) {
        Some(file) => measure(ClientConfig::load(file)?),
        None => {
            let dev = Dev::start("n1")?;
            measure(dev.config()?)
        }
    }
}

#[tokio::main]
async fn measure(config: ClientConfig) -> Result<()> {
    let client = Client::connect(config).await?;
    println!("| calls | median, ms | baseline, ms | ratio | goal |\n|---|---|---|---|---|");
    compare_appends(&client).await?;
    compare_puts(&client).await
}

async fn compare_appends(client: &Client) -> Result<()> {
    let mut writers = (0..STREAMS).map(|number| Writer { stream: stream(client, number), next_offset: 0 }).collect();
    // The warm-up creates the streams, finds their ends, and opens the sessions.
    append_ms(&mut writers, Kind::Plain).await?;
    append_ms(&mut writers, Kind::Conditional).await?;

    let mut plain = Vec::new();
    let mut conditional = Vec::new();
    for _ in 0..APPEND_ROUNDS {
        plain.push(append_ms(&mut writers, Kind::Plain).await?);
        conditional.push(append_ms(&mut writers, Kind::Conditional).await?);
    }
    print_row(&format!("{STREAMS} conditional appends, against plain ones"), conditional, plain, 4);
    Ok(())
}

/// The time for one append by each writer, all at once.
async fn append_ms(writers: &mut Vec<Writer>, kind: Kind) -> Result<f64> {
    let began = Instant::now();
    let mut appends = JoinSet::<Result<Writer>>::new();
    for Writer { stream, next_offset } in writers.drain(..) {
        let options = AppendOptions { expect: (kind == Kind::Conditional).then_some(next_offset), fence: None };
        appends.spawn(async move {
            let ack = stream.append_with([[0x5a; 256]], options).await?;
            Ok(Writer { stream, next_offset: ack.last + 1 })
        });
    }
    *writers = appends.join_all().await.into_iter().collect::<Result<_>>()?;
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

async fn compare_puts(client: &Client) -> Result<()> {
    let mut idle = Vec::new();
    let mut busy = Vec::new();
    for _ in 0..PUT_ROUNDS {
        idle.push(put_ms(client).await?);

        let mut waiters = start_waiters(client).await?;
        busy.push(put_ms(client).await?);
        if let Some(ending) = waiters.try_join_next() {
            return Err(format!("a waiter has ended: {}", ending?).into());
        }
        waiters.shutdown().await;
    }

    let name = format!("a put beside {SUBSCRIPTIONS} subscriptions and {WORKERS} workers, against an idle client");
    print_row(&name, busy, idle, 2);
    Ok(())
}

/// Opens the subscriptions and the workers. A task that ends returns the reason.
async fn start_waiters(client: &Client) -> Result<JoinSet<String>> {
    let queue = client.stream("shared-client-queue");
    queue.create(StreamAttributes::default()).await?;

    let mut subscriptions = JoinSet::new();
    for number in 0..SUBSCRIPTIONS {
        let stream = stream(client, number % STREAMS);
        subscriptions.spawn(async move { stream.subscribe(Start::End).await });
    }
    let mut waiters = JoinSet::new();
    while let Some(opened) = subscriptions.join_next().await {
        let mut items = opened?.map_err(|error| format!("after {} subscriptions: {error}", waiters.len()))?;
        waiters.spawn(async move {
            loop {
                match items.next().await {
                    Some(Ok(_)) => {}
                    ending => return format!("{ending:?}"),
                }
            }
        });
    }

    let mut workers = JoinSet::new();
    for _ in 0..WORKERS {
        let queue = queue.clone();
        workers.spawn(async move { queue.work("workers").await });
    }
    for opened in workers.join_all().await {
        let mut work = opened?;
        waiters.spawn(async move { format!("{:?}", work.next().await) });
    }
    Ok(waiters)
}

/// The median time of a put, once the cluster has settled.
async fn put_ms(client: &Client) -> Result<f64> {
    sleep(SETTLE).await;
    let began = Instant::now();
    let mut times = Vec::new();
    while times.is_empty() || began.elapsed() < SAMPLE {
        let sent = Instant::now();
        client.put("shared-client", "value", If::Any).await?;
        times.push(sent.elapsed().as_secs_f64() * 1e3);
        sleep(PUT_GAP).await;
    }
    Ok(median(times.into_iter()))
}

fn stream(client: &Client, number: usize) -> NamedStream {
    client.stream(&format!("shared-client-{number}"))
}

fn print_row(name: &str, times_ms: Vec<f64>, baselines_ms: Vec<f64>, max_ratio: u32) {
    let time = median(times_ms.into_iter());
    let baseline = median(baselines_ms.into_iter());
    println!("| {name} | {time:.2} | {baseline:.2} | {:.2} | at most {max_ratio} |", time / baseline);
}
