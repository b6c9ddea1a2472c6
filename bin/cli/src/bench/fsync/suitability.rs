//! The part of the verdict that says whether a disk suits a node with default settings.

use std::time::Duration;

use serde_json::{Value, json};

use super::assessment::{Assessment, Fall};
use super::measure::Figures;
use super::series::Series;
use super::show::rounded;
use super::{LARGEST_BATCH, LONGER_RUN};
use crate::cluster::doctor::SLOW_SYNC_US;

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
/// The most that a node writes for one sync.
const NODE_BATCH_BYTES: f64 = (8 << 20) as f64;
/// With fewer samples, a p99 may miss syncs that are slow several times in a hundred.
const P99_SAMPLES_MIN: u64 = 200;

/// What one writer with the default method achieved: the log alone, or with `--writers` a raw file.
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

    /// The result of a run with `--writers`, from its smallest and its largest batches.
    pub(super) fn of_writers(single: &Figures, bulk: &Figures, run: Assessment) -> Suitability {
        Suitability {
            appends_per_second: single.syncs_per_second(),
            bulk_mb_per_second: bulk.syncs_per_second() * LARGEST_BATCH as f64 / 1e6,
            p99: single.sync_times.quantile(0.99),
            p99_samples: single.sync_times.count(),
            run,
        }
    }

    /// The result for a disk whose syncs all take `sync_time`, plus the time for their bytes.
    #[cfg(test)]
    pub(super) fn steady(sync_time: Duration, mb_per_second: f64) -> Suitability {
        let batch_mb = LARGEST_BATCH as f64 / 1e6;
        Suitability {
            appends_per_second: 1.0 / sync_time.as_secs_f64(),
            bulk_mb_per_second: batch_mb / (sync_time.as_secs_f64() + batch_mb / mb_per_second),
            p99: sync_time,
            p99_samples: 1,
            run: Assessment::of(0.0, &[], &[]).with_all(super::all_syncs::AllSyncs { count: 1, longest: sync_time }),
        }
    }

    pub(super) fn grade(&self) -> Grade {
        let longest = self.run.longest_sync.max(self.node_batch_time());
        if longest > SLOWEST_SUPPORTED {
            Grade::Unsuitable
        } else if longest > HAND_OVER || self.has_slow_syncs() || self.run.fall.is_some() {
            Grade::Limited
        } else {
            Grade::Suitable
        }
    }

    fn has_slow_syncs(&self) -> bool {
        self.p99 >= Duration::from_micros(SLOW_SYNC_US)
    }

    /// The expected time of a node's largest batch: one sync, and the time for its bytes.
    fn node_batch_time(&self) -> Duration {
        let sync_seconds = 1.0 / self.appends_per_second;
        let bulk_seconds = LARGEST_BATCH as f64 / 1e6 / self.bulk_mb_per_second;
        let seconds_per_byte = (bulk_seconds - sync_seconds).max(0.0) / LARGEST_BATCH as f64;
        Duration::try_from_secs_f64(sync_seconds + seconds_per_byte * NODE_BATCH_BYTES).unwrap_or(Duration::MAX)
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
            format!("With batches of 1 MiB for each sync, it allows {:.0} MB/s.", self.bulk_mb_per_second),
        ];
        if self.node_batch_time() > HAND_OVER {
            lines.push(format!(
                "A bulk load would stall a node: its largest batch of 8 MiB takes about {}, and small appends \
                 wait behind it.",
                human_time(self.node_batch_time()),
            ));
        }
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
        if self.has_slow_syncs() {
            lines.push(format!(
                "With a p99 of {} ms or more, `graven doctor` and the alert GravenSlowSyncs warn of this disk.",
                SLOW_SYNC_US / 1000,
            ));
        }
        if self.p99_samples < P99_SAMPLES_MIN {
            lines.push(format!("So few syncs can miss slow ones, and the true p99 may be higher; {LONGER_RUN}."));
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
                "No fall of the rate showed in {} of writing. A burst credit may last longer than that.",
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
