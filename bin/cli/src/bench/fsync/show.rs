//! The report of `graven bench fsync` as JSON and as text.

use graven_node::internals::Volume;
use serde_json::{Value, json};

use super::group_commit::{self, GroupCommit};
use super::measure::Figures;
use super::raw::{Method, Prepared};
use super::verdict::Verdict;
use crate::bench::latencies::Latencies;
use crate::bench::place;
use crate::out::{human_size, table};

pub(super) struct Report {
    pub(super) volume: Volume,
    pub(super) warnings: Vec<String>,
    pub(super) raw: Vec<Row>,
    pub(super) wal: Vec<Pair>,
    pub(super) group_commit: Vec<GroupCommit>,
    /// `None` if the file system refuses the default log.
    pub(super) verdict: Option<Verdict>,
}

/// The results for one combination of sync method, initial file state and batch size.
pub(super) struct Row {
    pub(super) method: Method,
    pub(super) prepared: Prepared,
    pub(super) batch_bytes: usize,
    pub(super) figures: Figures,
}

/// A result of the log, paired with the result of the raw file for the same sync method.
pub(super) struct Pair {
    pub(super) log: Row,
    /// Index into [`Report::raw`]: the result of the same sync method on a plain file, without
    /// graven's log.
    pub(super) raw_row: usize,
}

impl Row {
    fn mb_per_second(&self) -> f64 {
        self.figures.syncs_per_second() * self.batch_bytes as f64 / 1e6
    }

    fn json(&self) -> Value {
        let mut row = json!({
            "method": self.method.name(),
            "prepared": self.prepared.name(),
            "batch_bytes": self.batch_bytes,
            "syncs_per_second": rounded(self.figures.syncs_per_second(), 10.0),
            "spread": rounded(self.figures.spread(), 1000.0),
            "mb_per_second": rounded(self.mb_per_second(), 1000.0),
        });
        self.figures.latencies.add_to(&mut row);
        row
    }

    fn cells(&self) -> Vec<String> {
        let mut cells = vec![
            self.method.name().to_owned(),
            self.prepared.name().to_owned(),
            human_size(self.batch_bytes as u64),
            format!("{:.0}", self.figures.syncs_per_second()),
            format!("{:.0}%", self.figures.spread() * 100.0),
            format!("{:.1}", self.mb_per_second()),
        ];
        cells.extend([0.5, 0.99, 0.999, 1.0].map(|quantile| self.figures.latencies.quantile_us(quantile).to_string()));
        cells
    }
}

pub(super) fn rounded(value: f64, places: f64) -> f64 {
    (value * places).round() / places
}

impl Report {
    /// The log's sync rate divided by that of the raw file.
    fn share(&self, pair: &Pair) -> f64 {
        let log = pair.log.figures.syncs_per_second();
        let raw = self.raw[pair.raw_row].figures.syncs_per_second();
        if raw > 0.0 { log / raw } else { 0.0 }
    }

    /// The report for `--json`. Its fields are documented, so scripts may rely on them.
    pub(super) fn json(&self) -> Value {
        let wal = self.wal.iter().map(|pair| {
            let mut row = pair.log.json();
            row["calls"] = json!(pair.log.method.calls_of_log());
            row["raw_same_method"] = self.raw[pair.raw_row].json();
            row["share"] = json!(rounded(self.share(pair), 1000.0));
            row
        });

        let mut report = place::json(&self.volume);
        report["warnings"] = json!(self.warnings);
        report["raw"] = self.raw.iter().map(Row::json).collect();
        report["wal"] = wal.collect();
        report["group_commit"] = self.group_commit.iter().map(GroupCommit::json).collect();
        report["verdict"] = json!(self.verdict.as_ref().map(Verdict::json));
        report
    }

    pub(super) fn text(&self) -> String {
        let mut text = format!("{}\n", place::describe(&self.volume));
        if let Some(verdict) = &self.verdict {
            text.push_str(&verdict.text());
        }
        for warning in &self.warnings {
            text.push_str(&format!("warning: {warning}\n"));
        }

        text.push_str("\nraw, one sync a batch; times in microseconds\n");
        text.push_str(&table(&HEAD, 2.., self.raw.iter().map(Row::cells)));

        if !self.wal.is_empty() {
            text.push_str(
                "\ngraven's log, one frame and one sync a batch, all methods in turns with their raw files\n",
            );
            let rows = self.wal.iter().map(|pair| {
                let mut cells = pair.log.cells();
                let raw = &self.raw[pair.raw_row];
                cells[0] = pair.log.method.calls_of_log().to_owned();
                cells.insert(1, pair.log.method.setting().unwrap_or("-").to_owned());
                cells.push(format!("{:.0}", raw.figures.syncs_per_second()));
                cells.push(format!("{:.0}%", self.share(pair) * 100.0));
                cells
            });
            let head = [&HEAD[..1], &["WAL.SYNC"], &HEAD[1..], &["RAW SYNCS/S", "SHARE"]].concat();
            text.push_str(&table(&head, 3.., rows));
        }
        if !self.group_commit.is_empty() {
            text.push_str(&group_commit::text(&self.group_commit));
        }

        text.push_str(
            "\ndurations of the syncs: each column covers 1.5 times the time of the previous one, and a darker one is more frequent\n",
        );
        text.push_str(&self.histograms());
        text.push_str(COLUMNS);
        if !self.wal.is_empty() {
            text.push_str(COLUMNS_OF_LOG);
        }
        if !self.group_commit.is_empty() {
            text.push_str(COLUMNS_OF_GROUP_COMMIT);
        }

        // In a terminal, the tables scroll the verdict out of view.
        if let Some(verdict) = &self.verdict {
            text.push_str(&format!("\n{} The whole verdict is at the top.\n", verdict.headline()));
        }
        text
    }

    fn histograms(&self) -> String {
        let rows: Vec<(String, &Latencies)> = (self.raw.iter().map(|row| (row, "raw", row.method.name())))
            .chain(self.wal.iter().map(|pair| (&pair.log, "log", pair.log.method.calls_of_log())))
            .map(|(row, kind, method)| {
                let size = human_size(row.batch_bytes as u64);
                (format!("{kind} {method} {} {size}", row.prepared.name()), &row.figures.latencies)
            })
            .collect();

        let min_ns = rows.iter().map(|(_, latencies)| latencies.histogram().min()).min().unwrap_or(0);
        let max_ns = rows.iter().map(|(_, latencies)| latencies.histogram().max()).max().unwrap_or(0);
        let first = column_of(min_ns);
        let last = column_of(max_ns);
        let width = rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);

        let mut text = format!("{:width$}  {}\n", "", axis(first, last));
        for (name, latencies) in &rows {
            let mut counts = vec![0; last - first + 1];
            for bucket in latencies.histogram().iter_recorded() {
                let column = column_of(bucket.value_iterated_to()).clamp(first, last);
                counts[column - first] += bucket.count_since_last_iteration();
            }
            let line = format!("{name:width$} |{}", shades(&counts));
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }
}

const HEAD: [&str; 10] = ["METHOD", "PREPARED", "BATCH", "SYNCS/S", "SPREAD", "MB/S", "P50", "P99", "P99.9", "MAX"];
const COLUMNS: &str = "
METHOD       how the file or the log writes and syncs a batch
PREPARED     what was done to the file beforehand; a node zero-fills its segments
BATCH        bytes written for each sync
SYNCS/S      batches written one after the other, divided by their time; MB/S is the same in bytes
SPREAD       how much SYNCS/S varies between rounds: the range of their middle half
P50 .. MAX   microseconds to write and sync a batch: median, percentiles and the longest
";
const COLUMNS_OF_LOG: &str = "\
WAL.SYNC     the value of wal.sync in graven.toml that corresponds to the method
RAW SYNCS/S  SYNCS/S of a plain file, for direct I/O with O_DSYNC; SHARE is the log's rate relative to that
";
const COLUMNS_OF_GROUP_COMMIT: &str = "\
WRITERS      threads that each wait until one append is synced before they make the next
";

/// Returns the histogram column for a duration. The scale is logarithmic: the upper bound of column
/// `n` is 1.5^n microseconds.
fn column_of(nanoseconds: u64) -> usize {
    let microseconds = nanoseconds as f64 / 1000.0;
    if microseconds <= 1.0 { 0 } else { (microseconds.ln() / COLUMN_RATIO.ln()).ceil() as usize }
}

/// Growth factor from one histogram column to the next. Six columns span about a power of ten.
const COLUMN_RATIO: f64 = 1.5;

/// The histogram's axis from column `first` to `last`, with labels such as 10us, 100us and 1ms.
fn axis(first: usize, last: usize) -> String {
    let marks = [
        (1, "1us"),
        (10, "10us"),
        (100, "100us"),
        (1000, "1ms"),
        (10_000, "10ms"),
        (100_000, "100ms"),
        (1_000_000, "1s"),
        (10_000_000, "10s"),
    ];
    let mut line = String::new();
    for (microseconds, name) in marks {
        let column = column_of(microseconds * 1000);
        if (first..=last).contains(&column) && (line.is_empty() || column - first > line.len()) {
            line.push_str(&" ".repeat(column - first - line.len()));
            line.push_str(name);
        }
    }
    line
}

/// Draws a histogram as one character per column, darker for a higher count. Even a count of one is
/// visible, because the rare long syncs matter most.
fn shades(counts: &[u64]) -> String {
    const DARKER: &[u8] = b".:-=+*#%@";
    let total: u64 = counts.iter().sum();
    let shade = |count: u64| match count {
        0 => ' ',
        _ => char::from(DARKER[((count as f64 / total as f64).sqrt() * (DARKER.len() - 1) as f64).round() as usize]),
    };
    counts.iter().map(|count| shade(*count)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_grow_by_half() {
        assert_eq!((column_of(0), column_of(1000), column_of(1001)), (0, 0, 1));
        assert!(column_of(10_000) < column_of(16_000) && column_of(u64::MAX) < 100);
        let line = axis(column_of(20_000), column_of(30_000_000));
        assert!(line.contains("100us") && line.contains("1ms") && !line.contains("10s"), "{line}");
    }

    #[test]
    fn one_in_a_million_is_seen() {
        assert_eq!(shades(&[1_000_000, 0, 1]), "@ .");
        assert_eq!(shades(&[0, 0]), "  ");
    }
}
