//! The rows of the benchmark report: what each row measures, and the best possible value to compare
//! with.

use serde_json::Value;

pub(super) struct Row {
    pub(super) what: &'static str,
    /// The arguments of `graven bench`, with two placeholders. `TIME` is the number of seconds to
    /// measure. `MISSED` is the number of bytes that a restarted follower must catch up on.
    pub(super) command: &'static str,
    pub(super) unit: Unit,
    pub(super) figure: fn(&Value) -> Option<f64>,
    pub(super) limit: Limit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Micros,
    Millis,
    Records,
    Megabytes,
    Bytes,
}

/// The best possible result on this machine, with which a row's measured result is compared.
pub(super) enum Limit {
    /// No best possible value can be measured under this benchmark's load.
    None,
    /// A fixed limit: its description, and a function that derives its value from the default
    /// configuration.
    Fixed(&'static str, fn() -> f64),
    /// A best possible result that is measured: its description, the arguments of `graven bench`,
    /// and a function that extracts the result from the JSON output.
    Measured(&'static str, &'static str, fn(&Value) -> Option<f64>),
}

/// The measurement for the chart of the disk.
pub(super) const DISK: &str = "fsync --writers 3 --size 192M --seconds 0.5";
const QUIC: &str = "quic --mtu 65000 --window 1M --rounds 1";

/// The number at a JSON pointer. `None` if it is missing or 0, which no valid measurement gives.
pub(super) fn number(found: &Value, pointer: &str) -> Option<f64> {
    found.pointer(pointer)?.as_f64().filter(|number| *number > 0.0)
}

fn p50(found: &Value) -> Option<f64> {
    number(found, "/p50_us")
}

fn records(found: &Value) -> Option<f64> {
    number(found, "/records_per_second")
}

fn megabytes(found: &Value) -> Option<f64> {
    number(found, "/mb_per_second")
}

/// One append at a time through the whole chain of processes. A sum of separate loops of round
/// trips and syncs would be too low, because threads in such loops never fall asleep.
pub(super) const ONE_APPEND: &str = "floor --batch 1 --in-flight 1 --seconds TIME";

/// The lower bound of the time from an append to its arrival at a subscriber. It equals the lower
/// bound of append latency, because the leader sends the record to subscribers and the
/// acknowledgement to the client at the same time.
const ARRIVAL: Limit =
    Limit::Measured("the acknowledgement of a lone append without Raft and without subscribers", ONE_APPEND, p50);
const ARRIVAL_P99: Limit = Limit::Measured("the same of p99", ONE_APPEND, |found| number(found, "/p99_us"));

const FLOOR: &str = "the same bytes through TCP, QUIC and three logs, without Raft";

/// All rows of the report, in display order. Records have 256 bytes unless the row says otherwise.
pub(super) const ROWS: &[Row] = &[
    Row {
        what: "one client, one append in flight: p50",
        command: "append --dev --clients 1 --connections 1 --in-flight 1 --batch 1 --seconds TIME",
        unit: Unit::Micros,
        figure: p50,
        limit: Limit::Measured(FLOOR, ONE_APPEND, p50),
    },
    Row {
        what: "one client, 64 appends in flight",
        command: "append --dev --clients 1 --connections 1 --in-flight 64 --batch 1 --seconds TIME",
        unit: Unit::Records,
        figure: records,
        limit: Limit::Measured(FLOOR, "floor --batch 1 --in-flight 64 --seconds TIME", records),
    },
    // The floor has one connection and answers many appends at once, so it is no limit for a crowd.
    Row {
        what: "64 clients on 4 connections, one append in flight each",
        command: "append --dev --clients 64 --connections 4 --in-flight 1 --batch 1 --seconds TIME",
        unit: Unit::Records,
        figure: records,
        limit: Limit::None,
    },
    Row {
        what: "256 clients on 4 connections, one append in flight each",
        command: "append --dev --clients 256 --connections 4 --in-flight 1 --batch 1 --seconds TIME",
        unit: Unit::Records,
        figure: records,
        limit: Limit::None,
    },
    Row {
        what: "256 clients on 256 connections, one append in flight each",
        command: "append --dev --clients 256 --connections 256 --in-flight 1 --batch 1 --seconds TIME",
        unit: Unit::Records,
        figure: records,
        limit: Limit::None,
    },
    Row {
        what: "bulk, 1,000 records a call",
        command: "append --dev --clients 4 --connections 4 --in-flight 4 --batch 1000 --seconds TIME",
        unit: Unit::Megabytes,
        figure: megabytes,
        limit: Limit::Measured(FLOOR, "floor --batch 1000 --seconds TIME", megabytes),
    },
    Row {
        what: "bulk, 16 records of 16 KiB a call",
        command: "append --dev --clients 4 --connections 4 --in-flight 4 --size 16K --batch 16 --seconds TIME",
        unit: Unit::Megabytes,
        figure: megabytes,
        limit: Limit::Measured(FLOOR, "floor --size 16K --batch 16 --seconds TIME", megabytes),
    },
    Row {
        what: "a subscriber catches up with 1,000,000 records",
        command: "read --dev --subscribers 1 --records 1000000",
        unit: Unit::Megabytes,
        figure: megabytes,
        limit: Limit::Measured("QUIC alone", QUIC, |found| number(found, "/settings/0/receive_mb_per_second")),
    },
    Row {
        what: "100 subscribers follow 4,000 records/s: p50 from append to arrival",
        command: "read --dev --subscribers 100 --rate 4000 --seconds TIME",
        unit: Unit::Micros,
        figure: p50,
        limit: ARRIVAL,
    },
    Row {
        what: "the same: p99 of the worst subscriber",
        command: "read --dev --subscribers 100 --rate 4000 --seconds TIME",
        unit: Unit::Micros,
        figure: |found| number(found, "/worst_p99_us"),
        limit: ARRIVAL_P99,
    },
    Row {
        what: "10 subscribers follow 20,000 records/s: p50 from append to arrival",
        command: "read --dev --subscribers 10 --rate 20000 --seconds TIME",
        unit: Unit::Micros,
        figure: p50,
        limit: ARRIVAL,
    },
    Row {
        what: "the same: p99 of the worst subscriber",
        command: "read --dev --subscribers 10 --rate 20000 --seconds TIME",
        unit: Unit::Micros,
        figure: |found| number(found, "/worst_p99_us"),
        limit: ARRIVAL_P99,
    },
    Row {
        what: "a follower catches up without load",
        command: "catch-up --missed MISSED --rate 0",
        unit: Unit::Megabytes,
        figure: megabytes,
        limit: Limit::Measured("QUIC alone", QUIC, |found| number(found, "/settings/0/send_mb_per_second")),
    },
    Row {
        what: "a follower catches up, beside 20,000 records/s",
        command: "catch-up --missed MISSED --rate 20000",
        unit: Unit::Megabytes,
        figure: megabytes,
        limit: Limit::None,
    },
    Row {
        what: "leader killed under load: time to the next acknowledgement",
        command: "failover --runs 3",
        unit: Unit::Millis,
        figure: |found| number(found, "/median_ms"),
        limit: Limit::Fixed("the shortest election timeout", || graven_node::config::ELECTION_MS as f64),
    },
    Row {
        what: "memory of the largest node, 256 clients on 256 connections",
        command: "append --dev --clients 256 --connections 256 --in-flight 1 --batch 1 --seconds TIME",
        unit: Unit::Bytes,
        figure: largest_node,
        limit: Limit::None,
    },
    Row {
        what: "memory of the largest node, bulk of 16 KiB records",
        command: "append --dev --clients 4 --connections 4 --in-flight 4 --size 16K --batch 16 --seconds TIME",
        unit: Unit::Bytes,
        figure: largest_node,
        limit: Limit::None,
    },
];

fn largest_node(found: &Value) -> Option<f64> {
    let nodes = found["nodes"].as_array().into_iter().flatten();
    nodes.filter_map(|node| number(node, "/rss_anon_bytes")).reduce(f64::max)
}

impl Row {
    /// The `graven bench` command that measures the best possible value for this row.
    pub(super) fn limit_command(&self) -> Option<&'static str> {
        match self.limit {
            Limit::Measured(_, command, _) => Some(command),
            Limit::None | Limit::Fixed(..) => None,
        }
    }
}

impl Unit {
    pub(super) fn show(self, figure: f64) -> String {
        match self {
            Unit::Micros if figure >= 10_000.0 => format!("{:.1} ms", figure / 1000.0),
            Unit::Micros => format!("{figure:.0} us"),
            Unit::Millis => format!("{figure:.0} ms"),
            Unit::Records => format!("{} records/s", grouped(figure)),
            Unit::Megabytes => format!("{} MB/s", grouped(figure)),
            Unit::Bytes => format!("{:.1} MiB", figure / f64::from(1 << 20)),
        }
    }

    /// Whether this unit is a rate, so that larger values are better.
    pub(super) fn is_rate(self) -> bool {
        matches!(self, Unit::Records | Unit::Megabytes)
    }
}

/// Formats an integer with thousands separators.
fn grouped(number: f64) -> String {
    let digits = format!("{number:.0}");
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_grouped_by_thousands() {
        assert_eq!(
            ["7", "999", "1,000", "87,900", "1,234,567"],
            [7.0, 999.0, 1e3, 87_900.4, 1_234_567.0].map(grouped).map(|text| text.leak() as &str)
        );
    }
}
