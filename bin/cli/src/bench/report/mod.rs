//! `graven bench report`: writes a page that compares each benchmark result with the best that this
//! machine's disk and network stack allow.
//!
//! Each result comes from a `graven bench` command that runs as a separate process, so the page can
//! name the command that reproduces it. The commands take turns for several rounds, so that other
//! load on the machine affects them alike. The page shows rates over all rounds, and the medians of
//! other figures.

mod page;
mod plots;
mod rows;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;

use clap::Args;
use graven_node::internals::create_dirs;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::process::Command;

use self::rows::{DISK, Limit, ROWS, Row};
use crate::context::Signals;
use crate::error::{CliResult, Failure};
use crate::out::note;
use crate::{Global, context, out};

/// Run all benchmarks and write a page that compares each result with the best possible
#[derive(Debug, Clone, Args)]
#[command(
    after_help = "Example: graven bench report --output report\n\nWrites README.md and charts into the directory, and replaces only those of an earlier report. The disk of the working directory is measured.\nA failed measurement is shown as failed, in JSON as null, and the command then ends with an error.\nIn JSON, ratio is figure / limit; share is the same for rates and its inverse for times.\nA full run takes some minutes and temporarily up to 10 GB of disk space."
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
    /// The benchmark's measured value; `None` if the measurement failed.
    figure: Option<f64>,
    /// The best value possible on this machine, for comparison; `None` if this benchmark has no
    /// such limit, or if measuring the limit failed.
    limit: Option<f64>,
}

impl Figure {
    fn of(report: &Report, row: &'static Row, found: &Outputs) -> Figure {
        let limit = match row.limit {
            Limit::None => None,
            Limit::Fixed(_, limit) => Some(limit()),
            Limit::Measured(_, command, limit) => found.get(command).and_then(limit),
        };
        Figure {
            row,
            command: report.command_line(row.command),
            figure: found.get(row.command).and_then(row.figure),
            limit,
        }
    }

    fn has_failed(&self) -> bool {
        self.figure.is_none() || (self.limit.is_none() && !matches!(self.row.limit, Limit::None))
    }

    /// The measured value divided by the best possible value.
    fn ratio(&self) -> Option<f64> {
        Some(self.figure? / self.limit?)
    }

    /// The fraction of the best possible performance that was reached. Higher is always better,
    /// because the ratio is inverted for durations.
    fn share(&self) -> Option<f64> {
        self.ratio().map(|ratio| if self.row.unit.is_rate() { ratio } else { 1.0 / ratio })
    }
}

/// The JSON output of each benchmark command, keyed by its [`Row::command`].
type Outputs = BTreeMap<&'static str, Value>;

impl Report {
    pub(super) fn run(&self, global: &Global) -> CliResult {
        let wanted: Vec<&'static Row> = ROWS.iter().filter(|row| row.what.contains(&self.only)).collect();
        if wanted.is_empty() {
            return Err(Failure::usage(format!("no row of the report has {:?} in its name", self.only)));
        }
        page::check_place(&self.output)?;
        create_dirs(&self.output)
            .map_err(|error| Failure::usage(format!("cannot create {}: {error}", self.output.display())))?;

        // Check the machine's load average now, before the benchmarks add their own load.
        let mut warnings = Vec::from_iter(super::place::busy());
        for warning in &warnings {
            note(global, format_args!("warning: {warning}"));
        }
        // Repeat the warning about an unoptimised build on the report's page, because a reader of
        // the page does not see the terminal output.
        warnings.extend(crate::usage::version::SLOW_BUILD.map(str::to_owned));

        let found = context::block_on(global, measure(self, &wanted, &mut warnings, global))?;
        let figures: Vec<Figure> = wanted.iter().map(|row| Figure::of(self, row, &found)).collect();
        let page = page::write(self, &figures, &found, &warnings)?;

        let rows = figures.iter().map(|figure| {
            json!({
                "what": figure.row.what,
                "command": figure.command,
                "figure": figure.figure,
                "limit": figure.limit,
                "ratio": figure.ratio(),
                "share": figure.share(),
            })
        });
        let value = json!({ "page": page, "rows": rows.collect::<Vec<_>>(), "warnings": warnings });
        out::print_result(global, &value, || format!("{}\n", page.display()))?;
        match figures.iter().filter(|figure| figure.has_failed()).count() {
            0 => Ok(()),
            failed => Err(Failure::internal(format!("{failed} of {} rows have a failed measurement", figures.len()))),
        }
    }

    /// Expands the benchmark command of a report row to a full command line, filling in the
    /// placeholders `TIME` and `MISSED`.
    fn command_line(&self, command: &str) -> String {
        let (seconds, missed) = if self.quick { ("1", "128M") } else { ("4", "1G") };
        format!("graven bench {}", command.replace("TIME", seconds).replace("MISSED", missed))
    }
}

/// Runs every benchmark command that `rows` need, once per round. Returns each command's combined
/// results. If a command fails in any round, it gets a warning instead of a result.
async fn measure(
    report: &Report,
    rows: &[&'static Row],
    warnings: &mut Vec<String>,
    global: &Global,
) -> CliResult<Outputs> {
    let mut signals = Signals::install_with_hangup()?;
    let mut commands: Vec<&'static str> = Vec::new();
    for command in rows.iter().flat_map(|row| row.limit_command().into_iter().chain([row.command])) {
        if !commands.contains(&command) {
            commands.push(command);
        }
    }
    if report.only.is_empty() {
        commands.push(DISK);
    }

    let rounds = if report.quick { 1 } else { 3 };
    let mut found: BTreeMap<&'static str, Vec<Value>> = BTreeMap::new();
    for round in 0..rounds {
        for (at, command) in commands.iter().enumerate() {
            let command_line = report.command_line(command);
            let number = round * commands.len() + at + 1;
            let count = rounds * commands.len();
            note(global, format_args!("{number} of {count}: {command_line}"));
            match run(&command_line, &mut signals).await? {
                Ok(figures) => found.entry(command).or_default().push(figures),
                Err(problem) => {
                    let warning = format!("`{command_line}` {problem}");
                    note(global, format_args!("warning: {warning}"));
                    warnings.push(warning);
                }
            }
        }
        // A figure and its limit take turns in going first.
        commands.reverse();
    }

    found.retain(|_, runs| runs.len() == rounds);
    Ok(found.into_iter().map(|(command, runs)| (command, super::runs::combine(&runs))).collect())
}

/// Runs one benchmark command. Returns its JSON results, or the reason why it failed.
async fn run(command_line: &str, signals: &mut Signals) -> CliResult<Result<Value, String>> {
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
            // SIGTERM lets the child remove its files. The child's process id cannot have been
            // reused, because the child has not been reaped yet.
            if let Some(pid) = pid {
                let _ = kill_process(pid, Signal::TERM);
            }
            let _ = ended.await;
            return Err(Failure::interrupted());
        }
    };
    Ok(if output.status.success() { parse(&output.stdout) } else { Err(format!("ended with {}", output.status)) })
}

fn parse(printed: &[u8]) -> Result<Value, String> {
    let figures: Value = serde_json::from_slice(printed).map_err(|error| format!("printed no JSON: {error}"))?;
    // A benchmark prints latencies even if it completed no record, so treat that case as a failure.
    if figures["records"] == 0 {
        return Err("completed no record".to_owned());
    }
    if let Some(errors @ 1..) = figures["errors"].as_u64() {
        return Err(format!("had {errors} clients that failed"));
    }
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_without_records_or_with_errors_has_failed() {
        assert!(parse(br#"{"records":5,"errors":0}"#).is_ok());
        for printed in [r#"{"records":0,"p50_us":1}"#, r#"{"records":5,"errors":1}"#, ""] {
            assert!(parse(printed.as_bytes()).is_err(), "{printed}");
        }
    }

    #[test]
    fn the_page_shows_shares_failures_warnings_and_the_disk() {
        let dir = crate::scratch::Scratch::create(&std::env::temp_dir()).expect("a directory");
        let report = Report { output: dir.path.clone(), quick: true, only: String::new() };
        let disk =
            json!({ "raw": [{ "batch_bytes": 512, "p50_us": 100, "p99_us": 200, "p999_us": 300, "max_us": 400 }] });
        let found = Outputs::from([
            (DISK, disk),
            (rows::ONE_APPEND, json!({ "p50_us": 200 })),
            (ROWS[0].command, json!({ "p50_us": 800 })),
            (ROWS[1].command, json!({ "records_per_second": 0.0 })),
        ]);
        let figures: Vec<Figure> = ROWS[..3].iter().map(|row| Figure::of(&report, row, &found)).collect();
        assert_eq!(Vec::from_iter(figures.iter().map(Figure::has_failed)), [false, true, true]);
        assert_eq!((figures[0].ratio(), figures[0].share()), (Some(4.0), Some(0.25)));

        let page = page::write(&report, &figures, &found, &["it is busy".to_owned()]).expect("written");
        let page = std::fs::read_to_string(page).expect("a page");
        assert!(page.contains("| failed | failed: ") && page.contains("| failed | - |"), "{page}");
        assert!(page.contains("| 0.25 |") && page.contains("Warning: it is busy."), "{page}");
        assert!(page.contains("(disk.svg)") && dir.path.join("disk.svg").exists(), "{page}");

        page::check_place(&dir.path).expect("a report may replace an earlier one");
        for name in ["README.md", "shares.svg", "latencies.svg", "disk.svg"] {
            std::fs::write(dir.path.join(name), "mine").expect("written");
            assert!(page::check_place(&dir.path).is_err(), "{name}");
            std::fs::remove_file(dir.path.join(name)).expect("removed");
        }
    }
}
