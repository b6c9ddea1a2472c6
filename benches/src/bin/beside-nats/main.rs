//! Compares graven with NATS JetStream under the same load, in alternating rounds, and prints a
//! table:
//!
//! ```sh
//! cargo install --locked --profile dist --path bin
//! # By default, 5 rounds of 8 seconds for each load:
//! cargo run --release -p graven-benches --bin beside-nats -- [ROUNDS] [SECONDS]
//! ```
//!
//! It needs `graven` and `nats-server` on the PATH. Both run three nodes on this machine, sync each
//! record on a majority before they acknowledge it, and encrypt everything. Each caller has its own
//! connection and one append of 256 bytes in flight. The clock starts before the first connection,
//! and a caller's first latency includes its connecting. `graven bench append` loads graven; NATS
//! is loaded by the minimal client in [`nats`], which does less per request than a real one.

mod nats;

use std::error::Error;
use std::process::Command;

use serde_json::Value;

type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Results of one round with a number of callers.
#[derive(Debug, Clone, Copy)]
struct Figures {
    records_per_second: f64,
    p99_ms: f64,
    p999_ms: f64,
    /// Processor time of all nodes per record.
    node_us: f64,
}

const CALLERS: [usize; 5] = [1, 64, 256, 700, 1000];

fn main() -> Result<()> {
    let numbers: Vec<u64> = std::env::args().skip(1).map(|text| text.parse()).collect::<std::result::Result<_, _>>()?;
    let rounds = numbers.first().copied().unwrap_or(5);
    let seconds = numbers.get(1).copied().unwrap_or(8);
    let mut found = vec![[vec![], vec![]]; CALLERS.len()];
    for round in 0..rounds {
        for (callers, found) in CALLERS.into_iter().zip(&mut found) {
            // Alternate the order, because the machine may be busier for the second system.
            for system in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                let figures = if system == 0 { graven(callers, seconds)? } else { nats::measure(callers, seconds)? };
                eprintln!("{} with {callers} callers: {figures:?}", ["graven", "NATS"][system]);
                found[system].push(figures);
            }
        }
    }
    println!("| callers | | graven | NATS | ratio |\n|---|---|---|---|---|");
    for (callers, [graven, nats]) in CALLERS.into_iter().zip(&found) {
        let row = |what: &str, figure: fn(&Figures) -> f64| {
            let [graven, nats] = [median(graven, figure), median(nats, figure)];
            println!("| {callers} | {what} | {graven:.1} | {nats:.1} | {:.2} |", graven / nats);
        };
        row("records/s", |figures| figures.records_per_second);
        row("p99, ms", |figures| figures.p99_ms);
        row("p99.9, ms", |figures| figures.p999_ms);
        row("processor time of the nodes for a record, us", |figures| figures.node_us);
    }
    Ok(())
}

fn median(all: &[Figures], figure: fn(&Figures) -> f64) -> f64 {
    let mut all: Vec<f64> = all.iter().map(figure).collect();
    all.sort_by(f64::total_cmp);
    all[all.len() / 2]
}

fn graven(callers: usize, seconds: u64) -> Result<Figures> {
    let mut command = Command::new("graven");
    command.args(["bench", "append", "--dev", "--cold", "--json", "--in-flight", "1", "--batch", "1", "--size", "256"]);
    for option in ["--clients", "--connections"] {
        command.args([option, &callers.to_string()]);
    }
    let done =
        command.args(["--seconds", &seconds.to_string()]).output().map_err(|error| format!("graven: {error}"))?;
    if !done.status.success() {
        return Err(String::from_utf8_lossy(&done.stderr).into());
    }
    let told: Value = serde_json::from_slice(&done.stdout)?;
    let number = |value: &Value| value.as_f64().ok_or("graven bench printed no number");
    let nodes = told["nodes"].as_array().ok_or("graven bench printed no nodes")?;
    let cpu_seconds = nodes.iter().map(|node| number(&node["cpu_seconds"])).sum::<std::result::Result<f64, _>>()?;
    Ok(Figures {
        records_per_second: number(&told["records_per_second"])?,
        p99_ms: number(&told["p99_us"])? / 1e3,
        p999_ms: number(&told["p999_us"])? / 1e3,
        node_us: cpu_seconds * 1e6 / number(&told["records"])?,
    })
}
