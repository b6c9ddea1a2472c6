//! Clients that append to a cluster, as fast as they can or at a given rate.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use graven_net::client::{Ack, AppendError, Appender, Batch, Client, ClientConfig, Sent};
use graven_net::task;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::arrivals::Arrivals;
use super::held_runtime::HeldRuntime;
use super::latencies::{Latencies, SharedLatencies};
use super::{Calls, WARM_UP};
use crate::Global;
use crate::error::{CliResult, Failure};
use crate::out::note;

/// The options that describe the load: the number of appending clients, and their calls.
#[derive(Debug, Clone, Args)]
pub(super) struct Load {
    /// Appending clients, each with its own session
    #[arg(long, value_name = "C", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Connections that the clients share
    #[arg(long, value_name = "K", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    connections: u32,
    /// Calls in flight for each client
    #[arg(long, value_name = "F", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=256))]
    in_flight: u32,
    #[command(flatten)]
    pub(super) calls: Calls,
    /// Total calls per second, at random times; latency counts from each call's scheduled time
    /// [default: as many as possible]
    #[arg(long, value_name = "R", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
}

/// Benchmark clients that have been created but have not started to append.
pub(super) struct Clients {
    load: Load,
    connections: Vec<Client>,
    /// The already opened appenders. Empty if each client opens its session only when the benchmark
    /// starts.
    appenders: Vec<Appender>,
    payload: Arc<[u8]>,
    latencies: SharedLatencies,
    /// The runtime of clients that must not connect before the benchmark starts.
    held: Option<HeldRuntime>,
}

/// A handle to the running client tasks, to stop them and collect their results.
pub(super) struct Running {
    tasks: JoinSet<CliResult<Outcome>>,
    stop: Arc<AtomicBool>,
    clients: Clients,
}

/// The results of one client or of all clients within the measured time.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) records: u64,
    /// Number of append calls that were scheduled within the measured interval and were actually
    /// sent.
    sent_calls: u64,
    /// The time from the start of the measurement until every client had received its first
    /// acknowledgement or had ended.
    pub(super) connecting: Duration,
    /// Number of clients that stopped early because of an error.
    pub(super) errors: u64,
    first_error: Option<String>,
}

impl Load {
    pub(super) fn connections(&self) -> u32 {
        self.connections.min(self.clients)
    }

    /// The number of records that `--rate` offers in `seconds`; `None` without a rate.
    pub(super) fn offered_records(&self, seconds: f64) -> Option<u64> {
        self.rate.map(|rate| ((rate as f64 * seconds) as u64).saturating_mul(u64::from(self.calls.batch)))
    }

    /// The number of calls that `--rate` planned in `seconds` and that the clients never sent,
    /// because they fell behind or failed; `None` without a rate.
    pub(super) fn unsent_calls(&self, seconds: u64, outcome: &Outcome) -> Option<u64> {
        self.rate.map(|rate| rate.saturating_mul(seconds).saturating_sub(outcome.sent_calls))
    }

    pub(super) async fn connect(&self, config: &ClientConfig) -> CliResult<Clients> {
        let mut connections = Vec::new();
        for _ in 0..self.connections() {
            connections.push(Client::connect(config.clone()).await?);
        }
        let mut appenders = Vec::new();
        for number in 0..self.clients {
            appenders.push(connections[number as usize % connections.len()].appender().await?);
        }
        self.clients(connections, appenders, None)
    }

    /// Creates clients that are not connected yet. When the benchmark starts, they all connect and
    /// open their sessions at the same time.
    pub(super) fn unconnected(&self, config: &ClientConfig) -> CliResult<Clients> {
        let held = HeldRuntime::new()?;
        let entered = held.handle.enter();
        let connections = (0..self.connections()).map(|_| Client::lazy(config.clone())).collect::<Result<_, _>>()?;
        drop(entered);
        self.clients(connections, Vec::new(), Some(held))
    }

    fn clients(
        &self,
        connections: Vec<Client>,
        appenders: Vec<Appender>,
        held: Option<HeldRuntime>,
    ) -> CliResult<Clients> {
        let payload = (0..self.calls.size).map(|_| rand::random::<u8>()).collect();
        Ok(Clients { load: self.clone(), connections, appenders, payload, latencies: SharedLatencies::new()?, held })
    }
}

impl Clients {
    /// Starts the clients, which append until `end`. The time before `begin` is not measured.
    pub(super) fn start(mut self, begin: Instant, end: Instant) -> Running {
        let runtime = self.held.as_ref().map_or_else(Handle::current, |held| held.handle.clone());
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        let mut calls = Vec::new();
        for (number, connection) in (0..self.load.clients as usize).zip(self.connections.iter().cycle()) {
            let mut due = None;
            if self.load.rate.is_some() {
                let (sender, receiver) = mpsc::channel(WAITING_CALLS);
                calls.push(sender);
                due = Some(receiver);
            }

            let mut client = Appending {
                load: self.load.clone(),
                number,
                payload: Arc::clone(&self.payload),
                latencies: self.latencies.clone(),
                begin,
                end,
                stop: Arc::clone(&stop),
                due,
                first_due: None,
            };
            let connection = connection.clone();
            let appender = self.appenders.pop();
            let run = async move {
                if let Some(appender) = appender {
                    return client.run(appender).await;
                }
                client.first_due = Some(begin);
                let mut outcome = match connection.appender().await {
                    Ok(appender) => client.run(appender).await?,
                    Err(error) => Outcome::default().ended_by(error.into())?,
                };
                if outcome.connecting.is_zero() {
                    outcome.connecting = begin.elapsed();
                }
                Ok(outcome)
            };
            tasks.spawn_on(run, &runtime);
        }
        if let Some(held) = &self.held {
            held.release();
        }

        if let Some(rate) = self.load.rate {
            let schedule = Schedule { rate, begin, end, stop: Arc::clone(&stop) };
            task::spawn_blocking(move || schedule.run(&calls));
        }
        Running { tasks, stop, clients: self }
    }
}

impl Running {
    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Waits for the clients. Also returns each append's time from its scheduled send time until
    /// its acknowledgement.
    pub(super) async fn finish(mut self, global: &Global) -> CliResult<(Outcome, Latencies)> {
        let mut total = Outcome::default();
        while let Some(outcome) = self.tasks.join_next().await {
            let outcome = outcome.map_err(Failure::internal)??;
            total.records += outcome.records;
            total.sent_calls += outcome.sent_calls;
            total.connecting = total.connecting.max(outcome.connecting);
            total.errors += outcome.errors;
            total.first_error = total.first_error.or(outcome.first_error);
        }
        if let Some(error) = &total.first_error {
            note(global, format_args!("{} clients ended early: {error}", total.errors));
        }
        Ok((total, self.clients.latencies.sum()?))
    }
}

/// Size in bytes of each record of the background load that [`under_load`] generates.
pub(super) const RECORD_BYTES: usize = 256;
/// Records per append of the background load when its rate is limited.
const RATED_BATCH: u32 = 16;
const BULK_BATCH: u32 = 1000;

/// Runs `work` under a background load of appends, unthrottled if `records_per_second` is `None`.
/// Returns the result of `work` and the append latencies. Fails if an append fails.
pub(super) async fn under_load<T>(
    records_per_second: Option<u64>,
    config: &ClientConfig,
    global: &Global,
    work: impl Future<Output = CliResult<T>>,
) -> CliResult<(T, Latencies)> {
    let rate = records_per_second.map(|rate| rate.div_ceil(u64::from(RATED_BATCH)));
    let calls = Calls { size: RECORD_BYTES, batch: if rate.is_some() { RATED_BATCH } else { BULK_BATCH } };
    let clients = Load { clients: 8, connections: 2, in_flight: 4, calls, rate }.connect(config).await?;
    let begin = Instant::now();
    let mut running = clients.start(begin, begin + Duration::from_secs(86_400));
    let result = tokio::select! {
        result = work => result?,
        // A client has failed. Abandon `work`, because it may be waiting for that client's records.
        Some(ended) = running.tasks.join_next() => {
            let error = ended.map_err(Failure::internal)??.first_error;
            return Err(Failure::internal(format!("an append failed: {}", error.unwrap_or_default())));
        }
    };
    running.stop();
    let (_, latencies) = running.finish(global).await?;
    Ok((result, latencies))
}

/// With `--rate`: how many scheduled appends may queue up for one client. When a queue is full, the
/// benchmark falls behind the rate.
const WAITING_CALLS: usize = 4096;
/// With `--rate`: minimum sleep of the scheduling thread, which then issues all due appends at
/// once. Waking for each append would double this process's CPU time (a third of a core at 16,000
/// appends/s).
const SLEEP_MIN: Duration = Duration::from_micros(100);

/// Schedules the appends of a benchmark run with `--rate`.
struct Schedule {
    rate: u64,
    begin: Instant,
    end: Instant,
    stop: Arc<AtomicBool>,
}

impl Schedule {
    /// Passes the planned time of each append to one of `clients`, round robin, when that time has
    /// come. Blocks the thread, because Tokio's timers have a resolution of only a millisecond.
    fn run(self, clients: &[mpsc::Sender<Instant>]) {
        // Align the schedule's whole seconds with the start of the measurement. Each such second
        // has exactly `rate` appends, so the measured interval gets exactly the requested rate.
        let started = Instant::now();
        let origin = if started < self.begin { self.begin - WARM_UP } else { self.begin };
        let planned = Arrivals::new(self.rate, rand::rng()).map(|time| origin + time);

        for (at, client) in planned.take_while(|at| *at < self.end).zip(clients.iter().cycle()) {
            if let Some(early) = at.checked_duration_since(Instant::now()) {
                std::thread::sleep(early.max(SLEEP_MIN));
            }
            if self.stop.load(Ordering::Relaxed) {
                return;
            }

            // Sending fails if the client has ended, and this append is then skipped. If the
            // benchmark's time is up as well, stop and skip the rest of the schedule.
            if client.blocking_send(at).is_err() && Instant::now() >= self.end {
                return;
            }
        }
    }
}

struct Appending {
    load: Load,
    number: usize,
    payload: Arc<[u8]>,
    latencies: SharedLatencies,
    begin: Instant,
    end: Instant,
    stop: Arc<AtomicBool>,
    /// With `--rate`: the scheduled send times of this client's appends.
    due: Option<mpsc::Receiver<Instant>>,
    /// The scheduled time of this client's first append; set only if that append's latency should
    /// include the time to connect.
    first_due: Option<Instant>,
}

impl Appending {
    /// Waits until the next append is due, and returns the start time for measuring its latency.
    /// Returns `None` when the benchmark is over.
    async fn next_call(&mut self) -> Option<Instant> {
        let at = match &mut self.due {
            Some(due) => due.recv().await?,
            None => self.first_due.take().unwrap_or_else(Instant::now),
        };
        (Instant::now() < self.end && !self.stop.load(Ordering::Relaxed)).then_some(at)
    }

    /// Adds an append that was just acknowledged to `outcome`, if it belongs to the measured time.
    fn count(&self, outcome: &mut Outcome, sent: Instant, records: u64) {
        let now = Instant::now();
        if outcome.connecting.is_zero() {
            outcome.connecting = now.saturating_duration_since(self.begin);
        }

        let is_measured = (self.begin..self.end).contains(&now);
        if is_measured {
            outcome.records += records;
        }

        // With `--rate`, also record the latency of acknowledgements that arrive after the measured
        // interval. Otherwise a stall at its end would go unnoticed.
        if is_measured || (self.due.is_some() && now >= self.end) {
            self.latencies.record(self.number, now - sent);
        }
    }

    async fn run(mut self, appender: Appender) -> CliResult<Outcome> {
        let mut outcome = Outcome::default();
        let batch = self.load.calls.batch;
        let in_flight = self.load.in_flight as usize;
        let payload = Arc::clone(&self.payload);

        let mut unanswered = VecDeque::new();
        let mut is_sending = true;
        loop {
            tokio::select! {
                biased;
                call = self.next_call(), if is_sending && unanswered.len() < in_flight => {
                    let Some(at) = call else {
                        is_sending = false;
                        continue;
                    };

                    let mut records = Batch::new();
                    for _ in 0..batch {
                        records.push(&payload[..]).map_err(|error| Failure::usage(format!("--size times --batch: {error}")))?;
                    }
                    outcome.sent_calls += u64::from(at >= self.begin);
                    match appender.send(records).await {
                        Ok(sent) => unanswered.push_back((at, sent)),
                        Err(error) => return outcome.ended_by(error.into()),
                    }
                }
                Some((sent_at, answer)) = oldest_answer(&mut unanswered) => match answer {
                    Ok(ack) => self.count(&mut outcome, sent_at, ack.records),
                    Err(error) => return outcome.ended_by(error.into()),
                },
                else => return Ok(outcome),
            }
        }
    }
}

/// Awaits and removes the oldest call, and returns its time and its answer. Cancel-safe.
async fn oldest_answer(unanswered: &mut VecDeque<(Instant, Sent)>) -> Option<(Instant, Result<Ack, AppendError>)> {
    let (_, oldest) = unanswered.front_mut()?;
    let answer = oldest.await;
    unanswered.pop_front().map(|(sent_at, _)| (sent_at, answer))
}

impl Outcome {
    /// Counts an error that ended a client. An error in the configuration or the credentials ends
    /// the whole benchmark.
    fn ended_by(mut self, failure: Failure) -> CliResult<Outcome> {
        if let Failure::Error(error) = &failure {
            if matches!(error.code.exit_code(), 2 | 5) {
                return Err(failure);
            }
            self.first_error = Some(error.message.clone());
        }
        self.errors += 1;
        Ok(self)
    }
}
