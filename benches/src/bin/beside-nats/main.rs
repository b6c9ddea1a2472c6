//! Compares graven with NATS JetStream under the same load, in alternating rounds, and prints a
//! table:
//!
//! ```sh
//! cargo install --locked --path bin
//! # By default, 5 rounds of 8 seconds for each load:
//! cargo run --release -p graven-benches --bin beside-nats -- \
//!     [--untold] [ROUNDS] [SECONDS] [LOAD]..
//! ```
//!
//! It needs `graven` and `nats-server` on the PATH. Both run three nodes on this machine, sync each
//! record on a majority before they acknowledge it, and encrypt everything. Each caller has its own
//! connection and one append of 256 bytes in flight. The clock starts after the certificates are
//! loaded and before the first connection, so a caller's first latency includes a full handshake.
//! `graven bench append` loads graven; NATS is loaded by the minimal client in [`nats`], which does
//! less per request than a real one. A load is a number of callers, or `work` for a [`work`]
//! queue.
//!
//! Two rows show the parts of that apart. *Connecting* is the time until every caller has its first
//! acknowledgement. The *steady* rate comes from a second run on the same cluster, whose clock
//! starts after the connections and a warm-up.
//!
//! The callers of both systems dial the leader first. With `--untold` they dial a follower: NATS
//! then relays their requests, and graven's callers connect to the leader as well.

mod nats;
mod work;

use std::time::Instant;

use graven_benches::dev::{Dev, Result, figures_of, median, number};
use tokio::task::JoinHandle;

/// Results of one round with a number of callers.
#[derive(Debug, Clone, Copy)]
struct Figures {
    records_per_second: f64,
    p99_ms: f64,
    p999_ms: f64,
    /// Processor time of all nodes per record.
    node_us: f64,
    /// The time until every caller had its first acknowledgement. Only for appends.
    connecting_ms: f64,
    /// The rate of callers that are already connected; 0 for a work queue.
    steady_records_per_second: f64,
}

impl Figures {
    /// Waits for the callers, which return their latencies in milliseconds.
    async fn of(
        callers: Vec<JoinHandle<Result<Vec<f64>>>>,
        begun: Instant,
        cpu_seconds: impl FnOnce() -> Result<f64>,
    ) -> Result<Figures> {
        let mut times = Vec::new();
        let mut connecting_ms: f64 = 0.0;
        for caller in callers {
            let own = caller.await??;
            connecting_ms = connecting_ms.max(own.first().copied().unwrap_or(begun.elapsed().as_secs_f64() * 1e3));
            times.extend(own);
        }
        if times.is_empty() {
            return Err("no record was completed in the measured time".into());
        }

        let took = begun.elapsed().as_secs_f64();
        let cpu = cpu_seconds()?;
        let records = times.len() as f64;
        times.sort_by(f64::total_cmp);
        let at = |per_mille: usize| times[times.len() * per_mille / 1000];
        Ok(Figures {
            records_per_second: records / took,
            p99_ms: at(990),
            p999_ms: at(999),
            node_us: cpu * 1e6 / records,
            connecting_ms,
            steady_records_per_second: 0.0,
        })
    }
}

#[derive(Debug, Clone, Copy)]
enum Load {
    /// Appends of this many callers.
    Appends(usize),
    Work,
}

impl Load {
    fn callers(self) -> usize {
        if let Load::Appends(callers) = self { callers } else { work::CALLERS }
    }
}

/// The node that callers dial first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum First {
    Leader,
    Follower,
}

impl First {
    fn start_graven(self) -> Result<Dev> {
        Dev::start(if self == First::Leader { "n1" } else { "n2" })
    }
}

/// Processor time of these processes so far, in seconds.
fn cpu_seconds(pids: &[u32]) -> Result<f64> {
    let mut ticks = 0.0;
    for pid in pids {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // User and system time are the 12th and 13th field after the name.
        let fields = stat.rsplit_once(") ").ok_or("stat")?.1.split(' ').skip(11).take(2);
        ticks += fields.map(str::parse::<f64>).sum::<std::result::Result<f64, _>>()?;
    }
    Ok(ticks / 100.0)
}

fn main() -> Result<()> {
    let mut args = std::env::args().skip(1).peekable();
    let first = if args.next_if_eq("--untold").is_some() { First::Follower } else { First::Leader };
    let rounds: u64 = args.next().map_or(Ok(5), |text| text.parse())?;
    let seconds: u64 = args.next().map_or(Ok(8), |text| text.parse())?;

    let parse = |text: String| if text == "work" { Ok(Load::Work) } else { text.parse().map(Load::Appends) };
    let mut loads = args.map(parse).collect::<std::result::Result<Vec<Load>, _>>()?;
    if loads.is_empty() {
        loads.extend([1, 64, 256, 700, 1000].map(Load::Appends).into_iter().chain([Load::Work]));
    }

    let mut found = vec![[vec![], vec![]]; loads.len()];
    for round in 0..rounds {
        for (load, found) in loads.iter().copied().zip(&mut found) {
            // Alternate the order, because the machine may be busier for the second system.
            for system in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                let figures = match (system, load) {
                    (0, Load::Appends(callers)) => graven(&first.start_graven()?, callers, seconds)?,
                    (0, Load::Work) => work::graven(&first.start_graven()?, seconds)?,
                    _ => nats::measure(load, first, seconds)?,
                };
                eprintln!("{}, {load:?}: {figures:?}", ["graven", "NATS"][system]);
                found[system].push(figures);
            }
        }
    }

    println!("| load | | graven | NATS | ratio | graven's rounds | NATS's rounds |\n|---|---|---|---|---|---|---|");
    for (load, [graven, nats]) in loads.iter().zip(&found) {
        let row = |what: &str, figure: fn(&Figures) -> f64| {
            let rounds =
                [graven, nats].map(|all| Vec::from_iter(all.iter().map(|one| format!("{:.1}", figure(one)))).join(" "));
            let [graven, nats] = [graven, nats].map(|all| median(all.iter().map(figure)));
            println!("| {load:?} | {what} | {graven:.1} | {nats:.1} | {:.2} | {} |", graven / nats, rounds.join(" | "));
        };
        row("records/s", |figures| figures.records_per_second);
        row("p99, ms", |figures| figures.p99_ms);
        row("p99.9, ms", |figures| figures.p999_ms);
        row("processor time of the nodes for a record, us", |figures| figures.node_us);
        if matches!(load, Load::Appends(_)) {
            row("connecting, ms", |figures| figures.connecting_ms);
            row("steady records/s", |figures| figures.steady_records_per_second);
        }
    }
    Ok(())
}

fn graven(dev: &Dev, callers: usize, seconds: u64) -> Result<Figures> {
    let pids = dev.pids()?;
    let cpu_before = cpu_seconds(&pids)?;
    let told = figures_of(&mut dev.cold_appends(callers, seconds))?;
    let cpu = cpu_seconds(&pids)? - cpu_before;
    let steady = figures_of(&mut dev.warm_appends(callers, seconds))?;

    let connecting_us = number(&told, "connecting_us")?;
    Ok(Figures {
        records_per_second: number(&told, "records_per_second")?,
        p99_ms: number(&told, "p99_us")? / 1e3,
        p999_ms: number(&told, "p999_us")? / 1e3,
        node_us: cpu * 1e6 / number(&told, "records")?,
        connecting_ms: connecting_us / 1e3,
        steady_records_per_second: number(&steady, "records_per_second")?,
    })
}
