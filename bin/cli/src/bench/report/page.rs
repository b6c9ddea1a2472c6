//! Writes the report as a page of Markdown.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use graven_net::tls::UnixTime;

use super::plots::{self, QUANTILES};
use super::rows::{DISK, Limit, number};
use super::{Figure, Outputs, Report};
use crate::bench::fsync::medium;
use crate::error::{CliResult, Failure};
use crate::out::human_size;
use crate::own_file::OwnFile;

const PAGE: &str = "README.md";
const HEADING: &str = "# What graven does on this machine\n";
const SHARES: Chart = Chart { file: "shares.svg", title: "Share of what QUIC and disk alone would allow" };
const LATENCIES: Chart = Chart { file: "latencies.svg", title: "Latencies" };
const SYNCS: Chart =
    Chart { file: "disk.svg", title: "The disk: time to write and sync a batch of each size, with three writers" };

/// Fails if a report would replace a file in `dir` that is not an earlier report's.
pub(super) fn check_place(dir: &Path) -> CliResult {
    claim_page(dir)?;
    [SHARES, LATENCIES, SYNCS].iter().try_for_each(|chart| chart.claim(dir).map(drop))
}

fn claim_page(dir: &Path) -> CliResult<OwnFile> {
    OwnFile::claim(dir.join(PAGE), |head| head.starts_with(HEADING))
}

/// Writes the page and its charts. Returns the path of the page.
pub(super) fn write(report: &Report, figures: &[Figure], found: &Outputs, warnings: &[String]) -> CliResult<PathBuf> {
    let mut text = format!("{HEADING}\n{}\n", machine(report, warnings));
    text.push_str(
        "| what (records of 256 B unless noted) | graven | limit | share of the limit | command |\n|---|---|---|---|---|\n",
    );
    for figure in figures {
        let _ = writeln!(text, "{}", line(figure));
    }

    text.push_str("\nA higher share is always better: it is graven / limit for rates, and limit / graven for times.\n");
    text.push_str("\nThe limits, measured in the same run:\n\n");
    for command in found
        .keys()
        .filter(|command| **command != DISK && !figures.iter().any(|figure| figure.row.command == **command))
    {
        let _ = writeln!(text, "- `{}`: {}", report.command_line(command), numbers(&found[command]));
    }
    if found.contains_key(DISK) {
        let _ = writeln!(text, "- `{}`: see the chart of the disk", report.command_line(DISK));
    }

    for Chart { file, title } in charts(&report.output, figures, found)? {
        let _ = write!(text, "\n![{title}]({file})\n");
    }

    claim_page(&report.output)?.write(text.as_bytes())?;
    Ok(report.output.join(PAGE))
}

fn machine(report: &Report, warnings: &[String]) -> String {
    let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let (disk, disk_warnings) = medium(Path::new("."));
    let rounds =
        if report.quick { "one short round (`--quick`)" } else { "rates over three rounds, medians of other figures" };
    let mut text = format!(
        "graven {}, {}; {cores} cores, {} {}; {disk}. Nodes and clients share the machine; {rounds}, default configuration.\n",
        env!("CARGO_PKG_VERSION"),
        UnixTime::now(),
        std::env::consts::OS,
        kernel.trim(),
    );
    for warning in disk_warnings.iter().chain(warnings) {
        let _ = write!(text, "\nWarning: {warning}.\n");
    }
    text
}

fn line(figure: &Figure) -> String {
    let show = |value: Option<f64>| value.map_or("failed".to_owned(), |value| figure.row.unit.show(value));
    let beside = match figure.row.limit {
        Limit::None => "-".to_owned(),
        Limit::Fixed(what, _) | Limit::Measured(what, ..) => {
            format!("{}: {what}", show(figure.limit))
        }
    };
    let share = figure.share().map_or("-".to_owned(), |share| format!("{share:.2}"));
    format!("| {} | {} | {beside} | {share} | `{}` |", figure.row.what, show(figure.figure), figure.command)
}

/// Formats the numeric fields of a benchmark's JSON output as `key value, ..`. Omits per-node data.
fn numbers(found: &serde_json::Value) -> String {
    let rows = found["settings"].as_array();
    let all = rows.map_or(vec![found], |rows| rows.iter().collect());
    let of_row = |row: &serde_json::Value| {
        let fields = row.as_object().into_iter().flatten();
        let numbers =
            fields.filter_map(|(key, value)| Some(format!("{key} {}", (value.as_f64()? * 10.0).round() / 10.0)));
        numbers.collect::<Vec<_>>().join(", ")
    };
    all.into_iter().map(of_row).collect::<Vec<_>>().join("; ")
}

struct Chart {
    file: &'static str,
    title: &'static str,
}

impl Chart {
    fn claim(&self, dir: &Path) -> CliResult<OwnFile> {
        OwnFile::claim(dir.join(self.file), |head| plots::is_chart(head, self.title))
    }

    /// Writes the SVG that `draw` makes from the chart's title.
    fn write(self, dir: &Path, draw: impl FnOnce(&mut String, &str) -> plots::Drawn) -> CliResult<Chart> {
        let mut svg = String::new();
        draw(&mut svg, self.title).map_err(|cause| Failure::internal(format!("cannot draw {}: {cause}", self.file)))?;
        self.claim(dir)?.write(svg.as_bytes())?;
        Ok(self)
    }
}

/// Draws the charts for which there are results.
fn charts(dir: &Path, figures: &[Figure], found: &Outputs) -> CliResult<Vec<Chart>> {
    let mut drawn = Vec::new();
    let rates = figures.iter().filter(|figure| figure.row.unit.is_rate());
    let shares: Vec<_> = rates.filter_map(|figure| Some((figure.row.what, figure.share()?))).collect();
    if !shares.is_empty() {
        drawn.push(SHARES.write(dir, |svg, title| plots::shares(svg, title, &shares))?);
    }

    let mut lines: Vec<(&str, [f64; 4])> = Vec::new();
    for figure in figures {
        let command = figure.row.command;
        let (what, _) = figure.row.what.split_once(':').unwrap_or((figure.row.what, ""));
        let seen = figures.iter().take_while(|other| other.row.what != figure.row.what);
        if let Some(points) = found.get(command).and_then(quantiles_ms)
            && !seen.into_iter().any(|other| other.row.command == command)
        {
            lines.push((what, points));
        }
    }
    if !lines.is_empty() {
        drawn.push(LATENCIES.write(dir, |svg, title| plots::latencies(svg, title, &lines))?);
    }

    let batches = found.get(DISK).and_then(|disk| disk["raw"].as_array()).into_iter().flatten();
    let line = |row: &serde_json::Value| Some((human_size(row["batch_bytes"].as_u64()?), quantiles_ms(row)?));
    let syncs: Vec<_> = batches.filter_map(line).collect();
    if !syncs.is_empty() {
        let lines: Vec<_> = syncs.iter().map(|(size, points)| (size.as_str(), *points)).collect();
        drawn.push(SYNCS.write(dir, |svg, title| plots::latencies(svg, title, &lines))?);
    }
    Ok(drawn)
}

fn quantiles_ms(found: &serde_json::Value) -> Option<[f64; 4]> {
    let [p50, p99, p999, max] = QUANTILES.map(|(_, pointer)| number(found, pointer));
    Some([p50?, p99?, p999?, max?].map(|us| us / 1000.0))
}
