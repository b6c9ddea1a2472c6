//! One embedded node, or one client, under load from its own process. The sections `embedding` and
//! `fastest` of `run.py` use it.
//!
//! The arguments are `graven HOME NODE BASE_PORT` or `client HOME`, where `HOME` was made by
//! `graven init`. Each line of stdin gets one line in reply:
//!
//! - `leads`: `true` or `false`;
//! - `CALL CALLERS BYTES MILLISECONDS`: the records per second of callers that each wait for one
//!   call at a time. A node's `CALL` is `propose`, `submit` or `submit_batch`, and a client's is
//!   `append`;
//! - `timed CALL CALLERS BYTES MILLISECONDS`: the same as JSON, with the latencies of calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven::config::NodeConfig;
use graven::{ApplyError, Client, ClientConfig, Node, Record, StateMachine, WriteSnapshot};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::task::JoinSet;

/// The records of one `submit_batch`.
const BATCH: usize = 100;
/// Only every 16th caller times its calls, because reading the clock would lower the rate.
const TIMED_INTERVAL: usize = 16;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// A machine without state.
struct Nothing;

impl StateMachine for Nothing {
    type Response = ();
    type Snapshot = Nothing;

    fn apply(&mut self, batch: &[Record], out: &mut Vec<()>) -> Result<(), ApplyError> {
        out.resize(batch.len(), ());
        Ok(())
    }

    fn snapshot(&mut self) -> Nothing {
        Nothing
    }

    fn restore(_: &mut dyn std::io::Read) -> std::io::Result<Nothing> {
        Ok(Nothing)
    }
}

impl WriteSnapshot for Nothing {
    fn write(self, _: &mut dyn std::io::Write) -> std::io::Result<()> {
        Ok(())
    }
}

enum Subject {
    Node(Node<Nothing>),
    Client(Client),
}

#[derive(Clone)]
enum Call {
    Propose(Node<Nothing>),
    Submit(Node<Nothing>),
    SubmitBatch(Node<Nothing>),
    Append(Client),
}

impl Call {
    fn named(name: &str, subject: &Subject) -> Result<Call, Error> {
        match (name, subject) {
            ("propose", Subject::Node(node)) => Ok(Call::Propose(node.clone())),
            ("submit", Subject::Node(node)) => Ok(Call::Submit(node.clone())),
            ("submit_batch", Subject::Node(node)) => Ok(Call::SubmitBatch(node.clone())),
            ("append", Subject::Client(client)) => Ok(Call::Append(client.clone())),
            _ => Err(format!("this process has no call {name:?}").into()),
        }
    }

    /// Makes the call, and returns the number of its records.
    async fn make(&self, record: &Bytes) -> Result<usize, Error> {
        Ok(match self {
            Call::Propose(node) => node.propose(record.clone())?.await.map(|()| 1)?,
            Call::Submit(node) => node.submit(record.clone()).await.map(|()| 1)?,
            Call::SubmitBatch(node) => node.submit_batch(std::iter::repeat_n(record.clone(), BATCH)).await?.len(),
            Call::Append(client) => client.append([record]).await.map(|_| 1)?,
        })
    }
}

/// The results of one caller, or the sum of all.
#[derive(Default)]
struct Tally {
    /// The records that were answered before the end of the load.
    in_time: usize,
    records: usize,
    latencies: Vec<Duration>,
}

struct Caller {
    call: Call,
    record: Bytes,
    is_timed: bool,
    is_over: Arc<AtomicBool>,
}

impl Caller {
    async fn run(self) -> Result<Tally, Error> {
        let mut tally = Tally::default();
        loop {
            let began = self.is_timed.then(Instant::now);
            tally.records += self.call.make(&self.record).await?;
            tally.latencies.extend(began.map(|began| began.elapsed()));

            if self.is_over.load(Ordering::Relaxed) {
                return Ok(tally);
            }
            tally.in_time = tally.records;
        }
    }
}

async fn measure(subject: &Subject, load: &str) -> Result<Value, Error> {
    let [call, callers, bytes, milliseconds] = *load.split(' ').collect::<Vec<_>>() else {
        return Err(format!("{load:?} is not CALL CALLERS BYTES MILLISECONDS").into());
    };
    let call = Call::named(call, subject)?;
    let bytes = bytes.parse()?;
    let records: Vec<Bytes> = (0..callers.parse()?).map(|_| rand::random_iter::<u8>().take(bytes).collect()).collect();

    let is_over = Arc::new(AtomicBool::new(false));
    let began = Instant::now();
    let mut running = JoinSet::new();
    for (number, record) in records.into_iter().enumerate() {
        let is_timed = number % TIMED_INTERVAL == 0;
        running.spawn(Caller { call: call.clone(), record, is_timed, is_over: Arc::clone(&is_over) }.run());
    }

    tokio::time::sleep(Duration::from_millis(milliseconds.parse()?)).await;
    is_over.store(true, Ordering::Relaxed);
    let seconds = began.elapsed().as_secs_f64();

    let mut total = Tally::default();
    for tally in running.join_all().await {
        let tally = tally?;
        total.in_time += tally.in_time;
        total.records += tally.records;
        total.latencies.extend(tally.latencies);
    }

    total.latencies.sort_unstable();
    let percentile_us = |percent: usize| total.latencies[total.latencies.len() * percent / 100].as_secs_f64() * 1e6;
    Ok(json!({
        "rate": total.in_time as f64 / seconds,
        "records": total.records,
        "p50_us": percentile_us(50),
        "p99_us": percentile_us(99),
    }))
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let subject = match &*Vec::from_iter(std::env::args().skip(1)) {
        [role, home] if role == "client" => {
            Subject::Client(Client::connect(ClientConfig::load(format!("{home}/client.toml"))?).await?)
        }
        [_, home, number, _] => {
            Subject::Node(Node::start(NodeConfig::load(format!("{home}/n{number}/graven.toml"))?, Nothing).await?)
        }
        _ => return Err("usage: embedded graven HOME NODE BASE_PORT, or embedded client HOME".into()),
    };

    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    while let Some(command) = commands.next_line().await? {
        if command == "leads" {
            println!("{}", matches!(&subject, Subject::Node(node) if node.leads()));
        } else if let Some(load) = command.strip_prefix("timed ") {
            println!("{}", measure(&subject, load).await?);
        } else {
            println!("{}", measure(&subject, &command).await?["rate"]);
        }
    }
    Ok(())
}
