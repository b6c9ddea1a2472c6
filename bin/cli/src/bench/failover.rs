//! `graven bench failover`: measures how long appends go unacknowledged after a leader is killed.

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use clap::Args;
use graven_net::client::{Appender, Client, ClientConfig};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::cluster::on_temporary_cluster;
use super::load::RECORD_BYTES;
use crate::context::Signals;
use crate::error::{CliResult, Failure};
use crate::nodes::dev::Cluster;
use crate::{Global, context, out};

/// Measure how long no append is acknowledged after a leader is killed
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench failover --runs 5\n\nEach run has a temporary cluster of three nodes under load. It measures from the SIGKILL to the first acknowledgement of a later term.\nWith --restart it measures from the start of the new processes, which is before their first election, until every client has appended again.\nJSON: median_ms, min_ms, max_ms, runs_ms; with --restart also elections, the most in one run."
)]
pub(super) struct Failover {
    /// Leaders to kill
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Kill and restart all nodes instead, while this many clients append, each on its own
    /// connection
    #[arg(long, value_name = "CLIENTS", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    restart: Option<u32>,
}

const CLIENTS: usize = 8;
/// Number of appends in flight per client. Each append has one record.
const IN_FLIGHT: usize = 4;
const BEFORE: Duration = Duration::from_millis(500);

/// The first acknowledgement of the newest term seen so far. The term is 0 before any has arrived.
#[derive(Clone, Copy)]
struct FirstAck {
    term: u64,
    at: Instant,
}

impl Failover {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        context::block_on_load(global, self.restart.unwrap_or(1), async {
            let mut signals = Signals::install_with_hangup()?;
            let mut gaps = Vec::new();
            let mut elections = 0;
            for _ in 0..self.runs {
                let gap = on_temporary_cluster(global, async |config, cluster| {
                    let Some(clients) = self.restart else {
                        return signals.interrupt(kill_leader(config, cluster)).await;
                    };
                    let (gap, terms) = signals.interrupt(restart_all(config, cluster, clients)).await?;
                    elections = terms.max(elections);
                    Ok(gap)
                });
                gaps.push((gap.await?.as_secs_f64() * 1e4).round() / 10.0);
            }

            let (min, max) = gaps.iter().fold((f64::MAX, 0.0), |(min, max), gap| (gap.min(min), gap.max(max)));
            let median = super::median(gaps.clone());
            let mut figures = json!({ "median_ms": median, "min_ms": min, "max_ms": max, "runs_ms": gaps });
            let mut what = "from the death of a leader to the next acknowledgement".to_owned();
            if self.restart.is_some() {
                figures["elections"] = json!(elections);
                what = format!("from the restart until every client has appended, with {elections} elections at most");
            }
            out::print_result(global, &figures, || {
                format!("{what}: median {median} ms, {min} to {max} ms in {} runs\n", self.runs)
            })
        })
    }
}

/// Kills and restarts all nodes. Returns the time until all clients have appended again, and the
/// number of leaders elected in that time.
async fn restart_all(config: ClientConfig, cluster: &mut Cluster, count: u32) -> CliResult<(Duration, usize)> {
    let mut clients = JoinSet::new();
    let mut acknowledged = Vec::new();
    for _ in 0..count {
        let client = Client::lazy(config.clone())?;
        let (sender, newest) = watch::channel(FirstAck { term: 0, at: Instant::now() });
        acknowledged.push(newest);
        clients.spawn(async move {
            match client.appender().await {
                Ok(appender) => append(appender, 1, sender).await,
                Err(error) => error.into(),
            }
        });
    }

    let restarting = async {
        terms_after(0, &mut acknowledged).await;
        tokio::time::sleep(BEFORE).await;
        for name in config.endpoints.keys() {
            cluster.kill(name);
        }
        cluster.stopped().await;
        let term = acknowledged.iter().map(|newest| newest.borrow().term).max().unwrap_or(0);
        let restarted = Instant::now();
        cluster.restart_ended()?;
        let mut terms = terms_after(term, &mut acknowledged).await;
        let gap = restarted.elapsed();
        // Keep watching after every client has appended once, because the reconnecting clients may
        // still cause another election.
        tokio::time::sleep(2 * BEFORE).await;
        terms.extend(terms_after(term, &mut acknowledged).await);
        Ok((gap, terms.len()))
    };

    tokio::select! {
        biased;
        Some(ended) = clients.join_next() => Err(ended.map_err(Failure::internal)?),
        measured = restarting => measured,
    }
}

/// Waits until each client has received an acknowledgement from a leader of a Raft term later than
/// `term`. Returns those terms.
async fn terms_after(term: u64, clients: &mut [watch::Receiver<FirstAck>]) -> BTreeSet<u64> {
    let mut terms = BTreeSet::new();
    for newest in clients {
        let later = newest.wait_for(|ack| ack.term > term).await.map(|newest| newest.term);
        // The client has failed. Wait forever here, because the caller reports the failure.
        let Ok(later) = later else { return std::future::pending().await };
        terms.insert(later);
    }
    terms
}

async fn kill_leader(config: ClientConfig, cluster: &Cluster) -> CliResult<Duration> {
    let client = Client::connect(config).await?;
    let acknowledged = watch::Sender::new(FirstAck { term: 0, at: Instant::now() });
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        clients.spawn(append(client.appender().await?, IN_FLIGHT, acknowledged.clone()));
    }

    let killing = async {
        tokio::time::sleep(BEFORE).await;
        let leader = cluster.leader().await?;
        let mut newest = acknowledged.subscribe();
        let term = newest.wait_for(|ack| ack.term > 0).await.map_err(Failure::internal)?.term;
        let killed = Instant::now();
        cluster.kill(&leader);
        let next = newest.wait_for(|ack| ack.term > term).await.map_err(Failure::internal)?.at;
        Ok(next.saturating_duration_since(killed))
    };

    tokio::select! {
        gap = killing => gap,
        Some(ended) = clients.join_next() => Err(ended.map_err(Failure::internal)?),
    }
}

/// Appends until an error. Publishes the time of the first acknowledgement in each term.
async fn append(appender: Appender, in_flight: usize, acknowledged: watch::Sender<FirstAck>) -> Failure {
    let mut unanswered = VecDeque::new();
    loop {
        match appender.send([[0x5a; RECORD_BYTES]]).await {
            Ok(sent) => unanswered.push_back(sent),
            Err(error) => return error.into(),
        }
        if unanswered.len() < in_flight {
            continue;
        }

        let Some(oldest) = unanswered.pop_front() else { continue };
        match oldest.await {
            Ok(ack) => {
                acknowledged.send_if_modified(|newest| {
                    let is_newer = ack.term > newest.term;
                    if is_newer {
                        *newest = FirstAck { term: ack.term, at: Instant::now() };
                    }
                    is_newer
                });
            }
            Err(error) => return error.into(),
        }
    }
}
