//! The part of the fsync benchmark that measures group commit: threads that append to one journal,
//! and each wait for the sync of one item before they append the next.

use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use graven_wal::{Journal, JournalError, Options};
use serde_json::{Value, json};

use super::all_syncs;
use super::assessment::GroupSyncs;
use super::measure::{Stop, Work};
use super::series::{Budget, TimeLimit};
use super::show::rounded;
use crate::bench::latencies::Latencies;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::table;

const WRITERS: [u32; 7] = [1, 2, 4, 8, 16, 32, 64];
const ITEM: [u8; 256] = [0xa5; 256];

/// The result for one number of writers.
pub(super) struct GroupCommit {
    writers: u32,
    work: Work,
    latencies: Latencies,
    longest_sync: Duration,
}

/// Measures each number of [`WRITERS`] in a new journal in `dir`.
pub(super) fn measure(dir: &Path, segment_bytes: u64, limit: TimeLimit, stop: &Stop) -> CliResult<Vec<GroupCommit>> {
    let journal = Journal::open(dir, Options { segment_bytes, ..Options::default() }).map_err(failure)?;
    // Not timed, because the first sync also completes the creation of the journal.
    journal.append(ITEM).map_err(failure)?;
    let load = Load { journal, items_per_trim: segment_bytes / 2 / ITEM.len() as u64, stop };

    let mut budget = Budget { limit, shares_left: WRITERS.len() as u32 };
    let mut rows = Vec::new();
    for writers in WRITERS {
        rows.push(load.run(writers, budget.take(1, Instant::now()))?);
    }
    Ok(rows)
}

struct Load<'a> {
    journal: Journal,
    /// The journal is trimmed after this many items, so that it stays within a few segments.
    items_per_trim: u64,
    stop: &'a Stop,
}

impl Load<'_> {
    fn run(&self, writers: u32, time: Duration) -> CliResult<GroupCommit> {
        let mut of_each = (0..writers).map(|_| Latencies::new()).collect::<CliResult<Vec<_>>>()?;
        let syncs_before = self.journal.stats().syncs;
        all_syncs::take_recent_longest();
        let began = OnceLock::new();

        std::thread::scope(|scope| {
            let mut threads = Vec::new();
            for latencies in &mut of_each {
                let write = || self.write(*began.wait() + time, latencies);
                threads.push(std::thread::Builder::new().spawn_scoped(scope, write));
            }
            began.get_or_init(Instant::now);

            threads.into_iter().try_for_each(|thread| {
                let thread = thread.map_err(|error| Failure::io("start a writer", &error))?;
                thread.join().map_err(|_| Failure::internal("the thread of a writer panicked"))?
            })
        })?;
        let time = began.wait().elapsed();
        let syncs = self.journal.stats().syncs - syncs_before;
        let longest_sync = all_syncs::take_recent_longest();

        Ok(GroupCommit { writers, work: Work { syncs, time }, latencies: Latencies::sum(&of_each)?, longest_sync })
    }

    /// Appends until `end`, and at least once.
    fn write(&self, end: Instant, latencies: &mut Latencies) -> CliResult {
        loop {
            self.stop.check()?;
            let called = Instant::now();
            let number = self.journal.append(ITEM).map_err(failure)?;
            latencies.record(called.elapsed());

            if number.is_multiple_of(self.items_per_trim) {
                self.journal.trim_before(number).map_err(failure)?;
            }
            if Instant::now() >= end {
                return Ok(());
            }
        }
    }
}

impl GroupCommit {
    fn appends_per_second(&self) -> f64 {
        self.latencies.count() as f64 / self.work.time.as_secs_f64()
    }

    fn appends_per_sync(&self) -> f64 {
        self.latencies.count() as f64 / self.work.syncs as f64
    }

    pub(super) fn syncs(&self) -> GroupSyncs {
        GroupSyncs { work: self.work, longest_sync: self.longest_sync }
    }

    pub(super) fn json(&self) -> Value {
        let mut row = json!({
            "writers": self.writers,
            "item_bytes": ITEM.len(),
            "appends_per_second": rounded(self.appends_per_second(), 10.0),
            "appends_per_sync": rounded(self.appends_per_sync(), 100.0),
        });
        self.latencies.add_to(&mut row);
        row
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.writers.to_string(),
            format!("{:.0}", self.appends_per_second()),
            self.latencies.quantile_us(0.5).to_string(),
            self.latencies.quantile_us(0.99).to_string(),
            format!("{:.1}", self.appends_per_sync()),
        ]
    }
}

pub(super) fn text(rows: &[GroupCommit]) -> String {
    let table =
        table(&["WRITERS", "APPENDS/S", "P50", "P99", "APPENDS/SYNC"], 0.., rows.iter().map(GroupCommit::cells));
    format!(
        "\ngroup commit: concurrent writers of {} bytes share the syncs of one log (fdatasync)\n{table}",
        ITEM.len()
    )
}

fn failure(error: JournalError) -> Failure {
    match error {
        JournalError::DiskFull { .. } => Failure::new(ErrorCode::DiskFull, error.to_string()),
        _ => Failure::internal(error),
    }
}
