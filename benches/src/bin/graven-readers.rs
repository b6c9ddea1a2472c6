//! A writer or a crowd of readers, which measure the time from an append to its consumers.
//!
//! - `write NAME STREAMS RECORDS RATE` creates the streams `NAME/0`, `NAME/1` and so on, and
//!   appends single records to them in turn, `RATE` a second.
//! - `read NAME STREAMS RECORDS READERS [CONNECTIONS]` spreads readers over these streams. By
//!   default, each reader has its own connection.
//! - `consume NAME 1 RECORDS CURSOR` reads one stream with a `Consumer` that has this cursor. It
//!   polls the consumer only after `ready` was answered.
//!
//! `RECORDS` is the total of all streams, and `GRAVEN_CLIENT` names the client file. A record
//! contains the time of its append, so both processes must run on one machine.
//!
//! The program prints two lines, and waits for a line of input after each: `ready`, and then the
//! p50 and p99 of its latencies in milliseconds and its duration in seconds.
//! `measure/reader_loads.py` drives it, and `measure/nats-readers` is the same load for NATS.

use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use graven::{Client, ClientConfig, Consumer, Item, NamedStream, Start, SubscribeOptions, Subscription};
use graven_benches::dev::Result;
use tokio::sync::Semaphore;
use tokio::task::{JoinHandle, JoinSet};

const USAGE: &str = "usage: write NAME STREAMS RECORDS RATE, read NAME STREAMS RECORDS READERS [CONNECTIONS], or \
    consume NAME 1 RECORDS CURSOR";
const RECORD_BYTES: usize = 256;
/// The limit for unacknowledged appends, and for connections that are being opened.
const MAX_IN_FLIGHT: usize = 64;
/// Half of the requests that a node runs at once for one client.
const MAX_CREATING: usize = 32;

/// The arguments that the writer and its readers have in common.
struct Load {
    config: ClientConfig,
    name: String,
    streams: usize,
    records: usize,
}

/// A running reader. Its result is the latency of each record, in milliseconds.
type Reader = JoinHandle<Result<Vec<f64>>>;

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [role, name, streams, records, rest @ ..] = args.as_slice() else {
        return Err(USAGE.into());
    };

    let client_file = std::env::var_os("GRAVEN_CLIENT").ok_or("GRAVEN_CLIENT is not set")?;
    let load = Load {
        config: ClientConfig::load(client_file)?,
        name: name.clone(),
        streams: positive(streams)?,
        records: positive(records)?,
    };
    if !load.records.is_multiple_of(load.streams) {
        return Err("RECORDS must be a multiple of STREAMS".into());
    }

    match (role.as_str(), rest) {
        ("write", [rate]) => load.write(positive(rate)?).await,
        ("read", [readers]) => load.read(positive(readers)?, positive(readers)?).await,
        ("read", [readers, connections]) => load.read(positive(readers)?, positive(connections)?).await,
        ("consume", [cursor]) if load.streams == 1 => load.consume(cursor).await,
        _ => Err(USAGE.into()),
    }
}

impl Load {
    /// Appends at even intervals, and reports the times until the acknowledgements.
    async fn write(&self, rate: usize) -> Result<()> {
        let client = Client::connect(self.config.clone()).await?;
        let streams = self.create_streams(&client).await?;
        client.stream("warm").append(["opens the session"]).await?;
        print_and_wait("ready")?;

        let begun = Instant::now();
        let in_flight = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        let mut appends = JoinSet::new();
        for number in 0..self.records {
            // tokio's timer has whole milliseconds. Blocking the main thread delays no task.
            let due = Duration::from_secs_f64(number as f64 / rate as f64);
            std::thread::sleep(due.saturating_sub(begun.elapsed()));

            // The wait for a permit counts as latency.
            let sent_ms = now_ms();
            let permit = Arc::clone(&in_flight).acquire_owned().await?;
            let stream = streams[number % self.streams].clone();
            appends.spawn(async move {
                stream.append([sent_ms.to_le_bytes().repeat(RECORD_BYTES / size_of::<f64>())]).await?;
                drop(permit);
                Ok(now_ms() - sent_ms)
            });
        }

        let latencies_ms = appends.join_all().await.into_iter().collect::<Result<_>>()?;
        report(latencies_ms, begun.elapsed())
    }

    async fn create_streams(&self, client: &Client) -> Result<Vec<NamedStream>> {
        let streams: Vec<_> = (0..self.streams).map(|number| client.stream(&self.stream_name(number))).collect();
        let create = async |stream: NamedStream| stream.create(Default::default()).await;

        for group in streams.chunks(MAX_CREATING) {
            let creating: JoinSet<_> = group.iter().cloned().map(create).collect();
            for created in creating.join_all().await {
                created?;
            }
        }
        Ok(streams)
    }

    /// Reports the times from the appends to their deliveries. The duration includes connecting.
    async fn read(&self, readers: usize, connections: usize) -> Result<()> {
        let begun = Instant::now();
        let in_flight = Arc::new(Semaphore::new(MAX_IN_FLIGHT));
        let mut opening = JoinSet::new();
        for connection in 0..connections {
            let names = (connection..readers).step_by(connections).map(|reader| self.stream_name(reader)).collect();
            let start = start_readers(self.config.clone(), names, self.records / self.streams);
            let permit = Arc::clone(&in_flight).acquire_owned().await?;
            opening.spawn(async move {
                let _permit = permit;
                start.await
            });
        }

        let mut running = Vec::new();
        for started in opening.join_all().await {
            running.extend(started?);
        }
        print_and_wait("ready")?;

        let mut latencies_ms = Vec::new();
        for reader in running {
            latencies_ms.extend(reader.await??);
        }
        report(latencies_ms, begun.elapsed())
    }

    /// Like [`Load::read`], for one `Consumer`.
    async fn consume(&self, cursor: &str) -> Result<()> {
        let begun = Instant::now();
        let client = Client::connect(self.config.clone()).await?;
        let consumer = client.stream(&self.stream_name(0)).consumer().cursor(cursor).await?;
        print_and_wait("ready")?;

        let latencies_ms = tokio::spawn(receive_singly(consumer, self.records)).await??;
        report(latencies_ms, begun.elapsed())
    }

    fn stream_name(&self, number: usize) -> String {
        format!("{}/{}", self.name, number % self.streams)
    }
}

/// Starts a reader for each stream name, all on one new connection.
async fn start_readers(config: ClientConfig, names: Vec<String>, records: usize) -> Result<Vec<Reader>> {
    let client = Client::connect(config).await?;

    let mut stream_ids = HashMap::new();
    let mut readers = Vec::new();
    for name in names {
        // A known id saves a lookup at the leader.
        let mut options = SubscribeOptions::new(Start::Beginning);
        options.stream_id = stream_ids.get(&name).copied().flatten();

        let subscription = client.stream(&name).subscribe_with(options).await?;
        stream_ids.insert(name, subscription.stream_id());
        readers.push(tokio::spawn(receive(subscription, records)));
    }
    Ok(readers)
}

async fn receive(mut subscription: Subscription, records: usize) -> Result<Vec<f64>> {
    let mut latencies_ms = Vec::with_capacity(records);
    while latencies_ms.len() < records {
        let Item::Records(batch) = subscription.next().await.ok_or("the subscription has ended")?? else {
            continue;
        };
        for record in batch.iter_borrowed() {
            latencies_ms.push(age_ms(&record.payload)?);
        }
    }

    // The reader stays subscribed, so that the nodes' processor time does not include its leaving.
    tokio::spawn(async move { while subscription.next().await.is_some() {} });
    Ok(latencies_ms)
}

async fn receive_singly(mut consumer: Consumer, records: usize) -> Result<Vec<f64>> {
    let mut latencies_ms = Vec::with_capacity(records);
    while latencies_ms.len() < records {
        let record = consumer.next().await?.ok_or("the stream is closed")?;
        latencies_ms.push(age_ms(&record.payload)?);
    }
    Ok(latencies_ms)
}

fn age_ms(payload: &[u8]) -> Result<f64> {
    let timestamp = payload.first_chunk().ok_or("a record has no timestamp")?;
    Ok(now_ms() - f64::from_le_bytes(*timestamp))
}

fn report(mut latencies_ms: Vec<f64>, duration: Duration) -> Result<()> {
    latencies_ms.sort_unstable_by(f64::total_cmp);
    let percentile = |percent: usize| latencies_ms[latencies_ms.len() * percent / 100];
    print_and_wait(&format!("{} {} {}", percentile(50), percentile(99), duration.as_secs_f64()))
}

fn print_and_wait(line: &str) -> Result<()> {
    println!("{line}");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}

fn positive(text: &str) -> Result<usize> {
    let number: NonZeroUsize = text.parse().map_err(|_| format!("{text} is not a positive number"))?;
    Ok(number.get())
}

fn now_ms() -> f64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64() * 1e3
}
