//! One embedded node, or one client, under load from its own process. The sections `embedding` and
//! `fastest` of `run.py` use it.
//!
//! The arguments are `graven HOME NODE BASE_PORT` or `client HOME`, where `HOME` was made by
//! `graven init`. Each line of stdin gets one line in reply:
//!
//! - `leads`: `true` or `false`;
//! - `CALL CALLERS BYTES MILLISECONDS`: the records per second of callers that each wait for one
//!   call at a time. A node's `CALL` is `propose`, `submit` or `submit_batch`, and a client's is
//!   `append`. With `submit_window` at a node, or `appender` at a client, one task keeps `CALLERS`
//!   records in flight instead;
//! - `timed CALL CALLERS BYTES MILLISECONDS`: the same as JSON, with the latencies of calls.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryFutureExt as _};
use graven::config::NodeConfig;
use graven::{ApplyError, Client, ClientConfig, Node, Record, StateMachine, WriteSnapshot};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::task::JoinSet;

/// The records of one `submit_batch`.
const BATCH: usize = 100;
/// Only every 16th caller, or call of a window, is timed, because reading the clock would lower the
/// rate.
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

impl Tally {
    /// Counts a call that was just answered. Returns whether the load goes on.
    fn count(&mut self, records: usize, began: Option<Instant>, is_over: &AtomicBool) -> bool {
        self.records += records;
        self.latencies.extend(began.map(|began| began.elapsed()));

        let goes_on = !is_over.load(Ordering::Relaxed);
        if goes_on {
            self.in_time = self.records;
        }
        goes_on
    }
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
            if !tally.count(self.call.make(&self.record).await?, began, &self.is_over) {
                return Ok(tally);
            }
        }
    }
}

/// One task that keeps `in_flight` records unanswered, as the peers' loads do.
struct Window {
    in_flight: usize,
    record: Bytes,
    is_over: Arc<AtomicBool>,
}

impl Window {
    async fn run_appender(self, client: Client) -> Result<Tally, Error> {
        let appender = client.appender().await?;
        let mut tally = Tally::default();
        let mut unanswered = VecDeque::new();
        let mut free = self.in_flight;
        loop {
            if free > 0 {
                free -= 1;
                let began = timed(tally.records + unanswered.len());
                unanswered.push_back((began, appender.send([&self.record]).await?));
                continue;
            }

            let Some((began, sent)) = unanswered.pop_front() else { return Ok(tally) };
            sent.await?;
            free += usize::from(tally.count(1, began, &self.is_over));
        }
    }

    async fn run_submit(self, node: Node<Nothing>) -> Result<Tally, Error> {
        let submit = |number| {
            let began = timed(number);
            node.submit(self.record.clone()).map_ok(move |()| began)
        };

        let mut tally = Tally::default();
        let mut unanswered: FuturesUnordered<_> = (0..self.in_flight).map(submit).collect();
        while let Some(began) = unanswered.next().await {
            if tally.count(1, began?, &self.is_over) {
                unanswered.push(submit(tally.records));
            }
        }
        Ok(tally)
    }
}

fn timed(number: usize) -> Option<Instant> {
    number.is_multiple_of(TIMED_INTERVAL).then(Instant::now)
}

async fn measure(subject: &Subject, load: &str) -> Result<Value, Error> {
    let [call, callers, bytes, milliseconds] = *load.split(' ').collect::<Vec<_>>() else {
        return Err(format!("{load:?} is not CALL CALLERS BYTES MILLISECONDS").into());
    };
    let bytes = bytes.parse()?;
    let records: Vec<Bytes> = (0..callers.parse()?).map(|_| rand::random_iter::<u8>().take(bytes).collect()).collect();

    let is_over = Arc::new(AtomicBool::new(false));
    let began = Instant::now();
    let mut running = JoinSet::new();
    let record = records.first().ok_or("no caller")?.clone();
    let window = Window { in_flight: records.len(), record, is_over: Arc::clone(&is_over) };
    match (call, subject) {
        ("appender", Subject::Client(client)) => _ = running.spawn(window.run_appender(client.clone())),
        ("submit_window", Subject::Node(node)) => _ = running.spawn(window.run_submit(node.clone())),
        _ => {
            let call = Call::named(call, subject)?;
            for (number, record) in records.into_iter().enumerate() {
                let is_timed = number % TIMED_INTERVAL == 0;
                running.spawn(Caller { call: call.clone(), record, is_timed, is_over: Arc::clone(&is_over) }.run());
            }
        }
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
