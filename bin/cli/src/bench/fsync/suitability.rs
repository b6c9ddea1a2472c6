//! The part of the verdict that says whether a disk suits a node with default settings.

use std::time::Duration;

use serde_json::{Value, json};

use super::assessment::{Assessment, Fall};
use super::series::Series;
use super::show::rounded;

/// The default of `raft.disk_stall_ms`.
const HAND_OVER: Duration = Duration::from_secs(1);
/// The longest syncs with which a cluster is promised to keep its leader and to commit.
const SLOWEST_SUPPORTED: Duration = Duration::from_secs(2);
/// The default timeout of clients.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
/// A node ends when a write has been pending for this long.
const NODE_ENDS: Duration = Duration::from_secs(30);
/// A fail-over takes at most this many syncs, plus [`FAILOVER_BASE`].
const FAILOVER_SYNCS: u32 = 10;
const FAILOVER_BASE: Duration = Duration::from_secs(2);
/// A p99 above this is slow even for a rotating disk, and people notice it in each request.
const SLOW_P99: Duration = Duration::from_millis(100);
/// With fewer samples, a p99 may miss syncs that are slow several times in a hundred.
const P99_SAMPLES_MIN: u64 = 200;

/// What the log with the default method achieved while it wrote alone.
#[derive(Debug, Clone)]
pub(super) struct Suitability {
    appends_per_second: f64,
    bulk_mb_per_second: f64,
    /// The p99 of the syncs of single appends.
    p99: Duration,
    /// The number of syncs from which `p99` was computed.
    p99_samples: u64,
    run: Assessment,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Grade {
    Suitable,
    Limited,
    Unsuitable,
}

impl Suitability {
    /// Returns `None` unless `series` has results of the default log.
    pub(super) fn of(series: &[Series], run: Assessment) -> Option<Suitability> {
        let smallest = series.first()?;
        let single = smallest.alone.as_ref()?;
        let bulk = series.last()?;

        // On a slow disk, one log has too few syncs for a p99. Those of the turns may be from
        // before a throttle began, so they count only if they make it worse.
        let mut with_turns = single.sync_times.clone();
        for turns in &smallest.turns {
            with_turns.add(&turns.sync_times);
        }
        let is_worse =
            single.sync_times.count() < P99_SAMPLES_MIN && with_turns.quantile(0.99) > single.sync_times.quantile(0.99);
        let sync_times = if is_worse { &with_turns } else { &single.sync_times };

        Some(Suitability {
            appends_per_second: single.syncs_per_second(),
            bulk_mb_per_second: bulk.alone.as_ref()?.syncs_per_second() * bulk.batch_bytes as f64 / 1e6,
            p99: sync_times.quantile(0.99),
            p99_samples: sync_times.count(),
            run,
        })
    }

    /// The result for a disk whose syncs all take `sync_time`.
    #[cfg(test)]
    pub(super) fn steady(sync_time: Duration) -> Suitability {
        let mut run = Assessment::of(&[], &[]);
        run.longest_sync = sync_time;
        Suitability { appends_per_second: 1.0, bulk_mb_per_second: 1.0, p99: sync_time, p99_samples: 1, run }
    }

    pub(super) fn grade(&self) -> Grade {
        if self.run.longest_sync > SLOWEST_SUPPORTED {
            Grade::Unsuitable
        } else if self.run.longest_sync > HAND_OVER || self.p99 > SLOW_P99 || self.run.fall.is_some() {
            Grade::Limited
        } else {
            Grade::Suitable
        }
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "synced_appends_per_second": self.appends_per_second.round(),
            "bulk_mb_per_second": rounded(self.bulk_mb_per_second, 10.0),
            "p99_us": self.p99.as_micros() as u64,
            "p99_samples": self.p99_samples,
            "max_us": self.run.longest_sync.as_micros() as u64,
            "max_samples": self.run.syncs,
            "rate_fell": self.run.fall.is_some(),
            "too_short": self.run.is_too_short_for_verdict,
        })
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let mut lines = vec![
            format!(
                "With the default wal.sync, it allows {:.0} synced appends a second, one after the other.",
                self.appends_per_second
            ),
            format!("Concurrent appends share their syncs, up to {:.0} MB/s.", self.bulk_mb_per_second),
        ];
        if self.run.is_too_short_for_verdict {
            lines.push(
                "The run was too short for a disk this uneven: these rates may be off by more than a fifth.".to_owned(),
            );
        }

        lines.extend([
            self.trend(),
            format!(
                "The p99 of {} syncs of single appends is {}. The longest of all {} syncs took {}.",
                self.p99_samples,
                human_time(self.p99),
                self.run.syncs,
                human_time(self.run.longest_sync),
            ),
            format!(
                "With default settings, each append waits for about one sync, and at that p99 a fail-over takes up to {}.",
                human_time(FAILOVER_SYNCS * self.p99 + FAILOVER_BASE),
            ),
            self.effect_of_longest_sync().to_owned(),
        ]);
        if self.p99_samples < P99_SAMPLES_MIN {
            lines
                .push("So few syncs can miss slow ones, and the true p99 may be higher; --full takes more.".to_owned());
        }
        lines
    }

    fn trend(&self) -> String {
        match self.run.fall {
            Some(Fall { from, to, unit }) => format!(
                "The rate fell during the run, from {from:.0} to {to:.0} {unit}: the disk began to throttle, or other load began."
            ),
            None if self.run.is_too_short_for_verdict => {
                format!(
                    "No lasting fall of the rate showed in {} of writing, but the variation could hide one.",
                    human_time(self.run.time)
                )
            }
            None => format!(
                "The rate did not fall in {} of writing. A burst credit that lasts longer would not show.",
                human_time(self.run.time)
            ),
        }
    }

    fn effect_of_longest_sync(&self) -> &'static str {
        let longest = self.run.longest_sync;
        if longest >= NODE_ENDS {
            "A node ends when a write has been pending for 30 s, and clients time out after 10 s."
        } else if longest >= CLIENT_TIMEOUT {
            "Clients time out after 10 s if a majority of the disks is this slow, and a node ends after 30 s."
        } else if longest > SLOWEST_SUPPORTED {
            "With syncs of over 2 s, a cluster may lose its leader and stop committing. Clients time out after 10 s."
        } else if longest > HAND_OVER {
            "A cluster keeps committing, but after 1 s (raft.disk_stall_ms) a leader hands over if the others are much faster."
        } else {
            "No sync took over 1 s (raft.disk_stall_ms), so none would count as a stall of the leader's disk."
        }
    }
}

impl Grade {
    pub(super) fn name_and_text(self) -> (&'static str, &'static str) {
        match self {
            Grade::Suitable => ("suitable", "This disk suits a node."),
            Grade::Limited => ("limited", "A node can run on this disk, but it is slow or uneven."),
            Grade::Unsuitable => ("unsuitable", "This disk does not suit a node."),
        }
    }
}

fn human_time(time: Duration) -> String {
    match time.as_micros() {
        micros @ ..1000 => format!("{micros} us"),
        1000..1_000_000 => format!("{:.1} ms", time.as_secs_f64() * 1e3),
        _ => format!("{:.1} s", time.as_secs_f64()),
    }
}
