//! Measures what many clients that connect at once do to a cluster, and prints a table:
//!
//! ```sh
//! # By default, 5 rounds with 1,000 clients:
//! cargo run --release -p graven-benches --bin connecting -- [ROUNDS] [CLIENTS]
//! ```
//!
//! The `graven` on the PATH runs the nodes and the crowd of clients, so an older version can be
//! measured too. This program is the connected client, with one append of 256 bytes in flight. The
//! crowd dials the leader first, and each of its clients opens a session.

use std::process::Command;
use std::time::{Duration, Instant};

use graven::{Appender, Client};
use graven_benches::dev::{Dev, Result, figures_of, median, number};

const ROWS: [&str; 7] = [
    "a connected client's usual p99, ms",
    "its p99 while the others connect, ms",
    "the ratio of these",
    "its longest append meanwhile, ms",
    "until the others have connected, s",
    "others that have failed",
    "until all append again after a restart of all nodes, s",
];
/// Long enough for the connected client to reach its usual latency.
const WARM_UP: Duration = Duration::from_secs(1);
const USUAL: Duration = Duration::from_secs(2);

fn main() -> Result<()> {
    let mut args = std::env::args().skip(1);
    let rounds: usize = args.next().map_or(Ok(5), |text| text.parse())?;
    let clients: usize = args.next().map_or(Ok(1000), |text| text.parse())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut found = Vec::new();
    for _ in 0..rounds.max(1) {
        let dev = Dev::start("n1")?;
        let mut figures = runtime.block_on(beside_a_crowd(&dev, clients))?;
        drop(dev);
        figures.push(restart_seconds(clients));
        eprintln!("{figures:.2?}");
        found.push(figures);
    }
    println!("| {clients} clients | median |\n|---|---|");
    for (at, row) in ROWS.iter().enumerate() {
        println!("| {row} | {:.2} |", median(found.iter().map(|figures| figures[at])));
    }
    Ok(())
}

/// All [`ROWS`] but the last.
async fn beside_a_crowd(dev: &Dev, clients: usize) -> Result<Vec<f64>> {
    let appender = Client::connect(dev.config()?).await?.appender().await?;
    let begun = Instant::now();
    latencies(&appender, || begun.elapsed() < WARM_UP).await?;
    let usual = latencies(&appender, || begun.elapsed() < WARM_UP + USUAL).await?;

    // At this rate the crowd does next to nothing but connect. It ends when all have their session.
    let mut command = dev.cold_appends(clients, 1);
    command.args(["--rate", "1"]);
    let begun = Instant::now();
    let crowd = std::thread::spawn(move || figures_of(&mut command));
    let meanwhile = latencies(&appender, || !crowd.is_finished()).await?;
    let took = begun.elapsed().as_secs_f64();
    let failed = number(&crowd.join().map_err(|_| "the crowd's thread panicked")??, "errors")?;

    let p99 = |sorted: &[f64]| sorted[sorted.len() * 99 / 100];
    let longest = meanwhile[meanwhile.len() - 1];
    Ok(vec![p99(&usual), p99(&meanwhile), p99(&meanwhile) / p99(&usual), longest, took, failed])
}

/// Appends at least once, and while `goes_on`. Returns the sorted latencies in milliseconds.
async fn latencies(appender: &Appender, goes_on: impl Fn() -> bool) -> Result<Vec<f64>> {
    let mut times = Vec::new();
    while times.is_empty() || goes_on() {
        let sent = Instant::now();
        appender.send([[0x5a; 256]]).await?.await?;
        times.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    times.sort_by(f64::total_cmp);
    Ok(times)
}

/// Infinite if a client has timed out.
fn restart_seconds(clients: usize) -> f64 {
    let mut command = Command::new("graven");
    command.args(["bench", "failover", "--runs", "1", "--restart", &clients.to_string()]);
    figures_of(&mut command).and_then(|figures| number(&figures, "median_ms")).map_or(f64::INFINITY, |ms| ms / 1e3)
}
