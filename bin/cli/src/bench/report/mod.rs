//! `graven bench report`: writes a page that compares each benchmark result with the best that this
//! machine's disk and network stack allow.
//!
//! Each result comes from a `graven bench` command that runs as a separate process, so the page can
//! name the command that reproduces it. The commands take turns for several rounds, so that other
//! load on the machine affects them alike. The page shows the medians.

mod page;
mod plots;
mod rows;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;

use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::Command;

use self::rows::{Limit, ROWS, Row};
use crate::context::Signals;
use crate::error::{CliResult, Failure};
use crate::out::note;
use crate::{Global, context, out};

/// Run all benchmarks and write a page with each figure beside its limit
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench report --output report\n\nWrites README.md and charts into the directory. The disk of the working directory is measured.\nA full run takes some minutes and temporarily up to 10 GB of disk space."
)]
pub(super) struct Report {
    /// The directory for the page, created if needed
    #[arg(long, value_name = "DIR", default_value = "graven-report")]
    output: PathBuf,
    /// Measure each figure once and briefly, in less than 90 s
    #[arg(long)]
    quick: bool,
    /// Measure only rows with this text in their names
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    only: String,
}

struct Figure {
    row: &'static Row,
    command: String,
    figure: f64,
    limit: Option<f64>,
}

impl Figure {
    fn ratio(&self) -> Option<f64> {
        self.limit.filter(|limit| *limit > 0.0).map(|limit| self.figure / limit)
    }
}

/// The JSON output of each benchmark command, keyed by its [`Row::command`].
type Found = BTreeMap<&'static str, Value>;

impl Report {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        let wanted: Vec<&'static Row> = ROWS.iter().filter(|row| row.what.contains(&self.only)).collect();
        if wanted.is_empty() {
            return Err(Failure::usage(format!("no row of the report has {:?} in its name", self.only)));
        }
        std::fs::create_dir_all(&self.output)
            .map_err(|error| Failure::usage(format!("cannot create {}: {error}", self.output.display())))?;
        let found = context::block_on(global, measure(self, &wanted, global))?;
        let figure = |row: &&'static Row| Figure {
            row,
            command: self.command_line(row.command),
            figure: found.get(row.command).map_or(0.0, row.figure),
            limit: match row.limit {
                Limit::None => None,
                Limit::Fixed(_, limit) => Some(limit()),
                Limit::Measured(_, parts) => {
                    Some(parts.iter().map(|(command, of)| found.get(command).map_or(0.0, of)).sum())
                }
            },
        };
        let figures: Vec<Figure> = wanted.iter().map(figure).collect();
        let page = page::write(self, &figures, &found)?;
        let rows = figures.iter().map(|figure| {
            json!({
                "what": figure.row.what,
                "command": figure.command,
                "figure": figure.figure,
                "limit": figure.limit,
                "ratio": figure.ratio(),
            })
        });
        let value = json!({ "page": page, "rows": rows.collect::<Vec<_>>() });
        out::print_result(global, &value, || format!("{}\n", page.display()))
    }

    /// Expands a row's command to a full command line, filling in the placeholders `TIME` and
    /// `MISSED`.
    fn command_line(&self, command: &str) -> String {
        let (seconds, missed) = if self.quick { ("1", "128M") } else { ("4", "1G") };
        format!("graven bench {}", command.replace("TIME", seconds).replace("MISSED", missed))
    }
}

/// Runs every benchmark command that `rows` need, once per round. Returns each command's median
/// results.
async fn measure(report: &Report, rows: &[&'static Row], global: &Global) -> CliResult<Found> {
    let mut signals = Signals::install()?;
    let mut commands: Vec<&'static str> = Vec::new();
    for command in rows.iter().flat_map(|row| row.limit_commands().chain([row.command])) {
        if !commands.contains(&command) {
            commands.push(command);
        }
    }
    let rounds = if report.quick { 1 } else { 3 };
    let mut found: BTreeMap<&'static str, Vec<Value>> = BTreeMap::new();
    for round in 0..rounds {
        for (at, command) in commands.iter().enumerate() {
            let command_line = report.command_line(command);
            let (number, count) = (round * commands.len() + at + 1, rounds * commands.len());
            note(global, format_args!("{number} of {count}: {command_line}"));
            found.entry(command).or_default().push(run(&command_line, &mut signals).await?);
        }
    }
    Ok(found.into_iter().map(|(command, runs)| (command, super::medians(&runs))).collect())
}

async fn run(command_line: &str, signals: &mut Signals) -> CliResult<Value> {
    let mut command = Command::new(std::env::current_exe().map_err(Failure::internal)?);
    // Gives the child its own process group, so that Ctrl-C reaches only this process, which then
    // ends the child.
    command.args(command_line.split(' ').skip(1)).args(["--json", "--quiet"]).process_group(0);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().map_err(Failure::internal)?;
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
    let mut ended = std::pin::pin!(child.wait_with_output());
    let output = tokio::select! {
        output = &mut ended => output.map_err(Failure::internal)?,
        () = signals.recv() => {
            // SIGTERM lets the child remove its files. Its process id cannot have been reused,
            // because it has not been waited for yet.
            let _ = pid.map(|pid| kill_process(pid, Signal::TERM));
            let _ = ended.await;
            return Err(Failure::interrupted());
        }
    };
    if !output.status.success() {
        return Err(Failure::internal(format!("`{command_line}` ended with {}", output.status)));
    }
    serde_json::from_slice(&output.stdout)
        .map_err(|error| Failure::internal(format!("`{command_line}` printed no JSON: {error}")))
}
