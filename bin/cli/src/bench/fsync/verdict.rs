//! The conclusion of `graven bench fsync`: whether the disk suits a node, the recommended value of
//! `wal.sync`, and whether syncs appear to really reach the disk.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::durability::Durability;
use super::measure::Quartiles;
use super::raw::Method;
use super::show::rounded;
use super::suitability::{Grade, Suitability};

/// The minimum speedup (0.15 is 15 %) for which another sync method is recommended, even if the
/// measurements have no noise.
const MIN_GAIN: f64 = 0.15;

/// The measured sync rates of one sync method at one batch size.
#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) method: Method,
    /// Syncs per second in each round.
    pub(super) rates: Vec<f64>,
}

/// The log's speed with one sync method, relative to a baseline method that was measured in
/// alternation with it.
#[derive(Debug)]
struct Comparison {
    method: Method,
    /// The speedup over the baseline method; 0.2 means 20 % faster. Computed as the median over the
    /// rounds for each batch size, and then the geometric mean of those medians.
    gain: f64,
    /// How much `gain` varies between the rounds, as an interquartile range. The quartiles are
    /// computed for each batch size, and then averaged with the geometric mean.
    spread: f64,
    /// Whether, at the smallest batch size, this method was slower than the baseline method in at
    /// least three quarters of the rounds.
    slows_single_appends: bool,
}

impl Comparison {
    /// Compares the sync method `method` with `baseline`. `None` unless `log` has samples of both.
    fn of(log: &[Sample], method: Method, baseline: Method) -> Option<Comparison> {
        let samples = |method| log.iter().filter(move |sample| sample.method == method);
        let mut by_batch = Vec::new();
        for (own, other) in samples(method).zip(samples(baseline)) {
            let ratios = own.rates.iter().zip(&other.rates).map(|(own, other)| own / other);
            by_batch.push(Quartiles::of(ratios.collect()));
        }

        let single = by_batch.first()?;
        let mean =
            |pick: fn(&Quartiles) -> f64| by_batch.iter().map(pick).product::<f64>().powf(1.0 / by_batch.len() as f64);
        Some(Comparison {
            method,
            gain: mean(|ratios| ratios.median) - 1.0,
            spread: mean(|ratios| ratios.high) - mean(|ratios| ratios.low),
            slows_single_appends: single.high < 1.0,
        })
    }

    fn is_clear_win(&self) -> bool {
        self.gain > self.spread.max(MIN_GAIN) && !self.slows_single_appends
    }

    fn json(&self) -> Value {
        json!({
            "wal_sync": self.method.setting(),
            "gain": rounded(self.gain, 1000.0),
            "spread": rounded(self.spread, 1000.0),
        })
    }

    fn line(&self) -> String {
        format!(
            "\"{}\" is {:.0} % {} than the default, with a spread of {:.0} %{}.",
            self.method.setting().unwrap_or_default(),
            self.gain.abs() * 100.0,
            if self.gain < 0.0 { "slower" } else { "faster" },
            self.spread * 100.0,
            if self.gain > 0.0 && self.slows_single_appends { ", but slower for single appends" } else { "" },
        )
    }
}

#[derive(Debug)]
pub(super) struct Verdict {
    /// The measured directory, as an absolute path.
    dir: PathBuf,
    method: Method,
    /// A comparison of each other sync method with the default method.
    alternatives: Vec<Comparison>,
    suitability: Suitability,
    durability: Durability,
}

impl Verdict {
    /// Derives the benchmark's conclusion. The samples of each method are ordered by batch size.
    pub(super) fn of(dir: PathBuf, log: &[Sample], suitability: Suitability, durability: Durability) -> Verdict {
        let [default, others @ ..] = Method::OF_LOG;
        let alternatives = Vec::from_iter(others.into_iter().filter_map(|other| Comparison::of(log, other, default)));

        // To be recommended, a sync method must clearly beat both the default and the best method
        // so far. Otherwise noise would decide between two equally good methods.
        let mut method = default;
        for winner in alternatives.iter().filter(|alternative| alternative.is_clear_win()) {
            if Comparison::of(log, winner.method, method).is_some_and(|comparison| comparison.is_clear_win()) {
                method = winner.method;
            }
        }

        Verdict { dir, method, alternatives, suitability, durability }
    }

    fn grade(&self) -> Grade {
        if self.durability.is_implausible() { Grade::Unsuitable } else { self.suitability.grade() }
    }

    pub(super) fn json(&self) -> Value {
        let mut verdict = self.suitability.json();
        verdict["suitability"] = json!(self.grade().name_and_text().0);
        verdict["wal_sync"] = json!(self.method.setting());
        verdict["alternatives"] = self.alternatives.iter().map(Comparison::json).collect();
        verdict["durability"] = json!(self.durability.name());
        verdict["durability_basis"] = json!(self.durability.basis());
        verdict
    }

    /// The grade, in one sentence.
    pub(super) fn headline(&self) -> &'static str {
        self.grade().name_and_text().1
    }

    pub(super) fn text(&self) -> String {
        let reason = match self.method {
            Method::Fdatasync if self.alternatives.is_empty() => "the default; this run has measured no other value",
            Method::Fdatasync => "the default; no other value is clearly faster",
            Method::DirectDsync => "its gain exceeds the spread, but recent records bypass the page cache",
            _ => "its gain exceeds the spread",
        };
        let wal_sync = self.method.setting().unwrap_or_default();

        let mut lines = vec![self.headline().to_owned(), self.durability.finding()];
        lines.extend(self.suitability.lines());
        lines.extend(self.alternatives.iter().map(Comparison::line));
        lines.push(format!("Choose wal.sync = \"{wal_sync}\": {reason}."));
        lines.extend(self.durability.how_to_test(&self.dir, wal_sync));
        format!("\nverdict\n  {}\n", lines.join("\n  "))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use graven_node::internals::Hazard;

    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);

    fn verdict_of(filesystem: &str, log: &[Sample], suitability: Suitability) -> Verdict {
        let durability = match filesystem {
            "tmpfs" => Durability::Hazard(Hazard::Memory("tmpfs")),
            _ => Durability::Untested,
        };
        Verdict::of(PathBuf::from("/d"), log, suitability, durability)
    }

    /// Two samples for `method`: one with the sync rates `rates` for single appends, and one with a
    /// tenth of those rates for large batches.
    fn samples(method: Method, rates: [f64; 5]) -> Vec<Sample> {
        vec![Sample { method, rates: rates.to_vec() }, Sample { method, rates: rates.map(|rate| rate / 10.0).to_vec() }]
    }

    /// Compares the sync methods in `others` with `fdatasync`, and returns the verdict as JSON.
    /// `fdatasync`, the default method, gets a steady 1,000 single appends per second.
    fn verdict(others: &[Vec<Sample>]) -> Value {
        let log = [samples(Method::Fdatasync, [1000.0; 5]), others.concat()].concat();
        verdict_of("ext4", &log, Suitability::steady(MILLISECOND, 500.0)).json()
    }

    #[test]
    fn a_gain_counts_only_if_it_exceeds_the_spread() {
        let noisy = samples(Method::DirectDsync, [900.0, 1100.0, 1300.0, 1500.0, 1700.0]);
        assert_eq!(verdict(&[noisy])["wal_sync"], "fdatasync");

        let steady = samples(Method::DirectDsync, [100.0, 1250.0, 1300.0, 1350.0, 1700.0]);
        let verdict = verdict(&[steady]);
        assert_eq!(verdict["wal_sync"], "direct");
        assert_eq!(verdict["alternatives"], json!([{"wal_sync": "direct", "gain": 0.3, "spread": 0.1}]));
    }

    #[test]
    fn sync_times_and_durability_decide_whether_a_disk_suits_a_node() {
        let log = samples(Method::Fdatasync, [1000.0; 5]);
        for (filesystem, sync_ms, grade, effect) in [
            ("ext4", 1, "suitable", "No sync took over 1 s"),
            ("ext4", 49, "suitable", "No sync took over 1 s"),
            ("ext4", 50, "limited", "`graven doctor` and the alert"),
            ("ext4", 300, "limited", "a fail-over takes up to 5.0 s"),
            ("ext4", 1500, "limited", "a leader hands over"),
            ("ext4", 2500, "unsuitable", "may lose its leader"),
            ("ext4", 12_000, "unsuitable", "Clients time out after 10 s if"),
            ("ext4", 31_000, "unsuitable", "A node ends"),
            ("tmpfs", 1, "unsuitable", "This is memory"),
        ] {
            let verdict = verdict_of(filesystem, &log, Suitability::steady(sync_ms * MILLISECOND, 500.0));
            assert_eq!(verdict.json()["suitability"], grade);
            assert!(verdict.text().contains(effect), "{}", verdict.text());
        }
    }

    #[test]
    fn the_default_stays_if_the_gain_is_small_or_single_appends_lose() {
        assert_eq!(verdict(&[samples(Method::Dsync, [1090.0; 5])])["wal_sync"], "fdatasync");

        let mut only_bulk = samples(Method::Dsync, [3000.0; 5]);
        only_bulk[0].rates.fill(900.0);
        assert_eq!(verdict(&[only_bulk])["wal_sync"], "fdatasync");
    }

    #[test]
    fn a_slowdown_that_all_methods_share_hides_no_gain() {
        let disk = [100.0, 2000.0, 400.0, 1000.0, 3000.0];
        let log = [samples(Method::Fdatasync, disk), samples(Method::Dsync, disk.map(|rate| rate * 1.3))].concat();
        assert!(Comparison::of(&log, Method::Dsync, Method::Fdatasync).expect("both").is_clear_win());
    }

    #[test]
    fn the_second_of_two_winners_must_clearly_beat_the_first() {
        for (direct, expected) in [(1450.0, "dsync"), (1550.0, "dsync"), (2000.0, "direct")] {
            let others = [samples(Method::Dsync, [1500.0; 5]), samples(Method::DirectDsync, [direct; 5])];
            assert_eq!(verdict(&others)["wal_sync"], expected);
        }
    }

    #[test]
    fn a_disk_that_is_slow_for_bulk_loads_is_graded_by_a_nodes_largest_batch() {
        for (mb_per_second, grade) in [(2.0, "unsuitable"), (6.0, "limited"), (20.0, "suitable")] {
            let verdict = verdict_of("ext4", &[], Suitability::steady(MILLISECOND, mb_per_second));
            assert_eq!(verdict.json()["suitability"], grade);
            assert_eq!(verdict.text().contains("A bulk load would stall a node"), grade != "suitable");
        }
    }

    #[test]
    fn the_alert_has_the_limit_of_the_verdict() {
        let rules = include_str!("../../../../../docs/monitoring/alerts.yml");
        let seconds = crate::cluster::doctor::SLOW_SYNC_US as f64 / 1e6;
        assert!(rules.contains(&format!("fsync_duration_seconds_bucket[5m])) >= {seconds}\n")));
    }
}
