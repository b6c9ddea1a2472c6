//! Counters of runs.

use serde::Serialize;

/// Counters, summed over runs. The first eleven make up the last line of `sim`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Stats {
    /// Runs.
    pub seeds: u64,
    /// Events.
    pub steps: u64,
    /// Leaders elected.
    pub elections: u64,
    /// Processes that crashed.
    pub crashes: u64,
    /// Partitions.
    pub partitions: u64,
    /// Losses of power in the middle of a write.
    pub torn_writes: u64,
    /// Disk operations that failed.
    pub failed_syncs: u64,
    /// Membership changes that were committed.
    pub membership_changes: u64,
    /// Appends acknowledged.
    pub acked: u64,
    /// Linearizable reads answered, and records delivered to readers.
    pub reads_checked: u64,
    /// Violated properties.
    pub violations: u64,
    /// Messages lost.
    #[serde(skip)]
    pub lost: u64,
    /// Messages that arrived twice.
    #[serde(skip)]
    pub doubled: u64,
    /// Messages out of order.
    #[serde(skip)]
    pub reordered: u64,
    /// Paused processes.
    #[serde(skip)]
    pub pauses: u64,
    /// Slow processes.
    #[serde(skip)]
    pub slow_lives: u64,
    /// Syncs that took long.
    #[serde(skip)]
    pub stalls: u64,
    /// Disks that filled up.
    #[serde(skip)]
    pub full_disks: u64,
    /// Bits flipped in unsynced sectors.
    #[serde(skip)]
    pub flips: u64,
    /// Requests to transfer leadership.
    #[serde(skip)]
    pub transfers: u64,
    /// Leaders cut off or crashed soon after their election.
    #[serde(skip)]
    pub deposed: u64,
    /// Linearizable reads answered.
    #[serde(skip)]
    pub reads: u64,
    /// Appends refused permanently, because of their expected offset or a fence.
    #[serde(skip)]
    pub judged: u64,
    /// Repeated appends.
    #[serde(skip)]
    pub retries: u64,
    /// Checkpoints saved.
    #[serde(skip)]
    pub checkpoints: u64,
    /// Times a node deleted the beginning of its log.
    #[serde(skip)]
    pub releases: u64,
    /// Checkpoints of other nodes installed.
    #[serde(skip)]
    pub installs: u64,
    /// Checkpoint transfers restarted because the entries after the checkpoint were trimmed
    /// meanwhile.
    #[serde(skip)]
    pub started_over: u64,
    /// Named snapshots acknowledged.
    #[serde(skip)]
    pub snapshots: u64,
    /// Snapshot files fetched from other nodes.
    #[serde(skip)]
    pub spread: u64,
    /// Snapshots of state machines.
    #[serde(skip)]
    pub states: u64,
    /// Moves of cursors acknowledged.
    #[serde(skip)]
    pub cursors: u64,
    /// Changes of keys acknowledged.
    #[serde(skip)]
    pub keys: u64,
    /// Appends to streams acknowledged.
    #[serde(skip)]
    pub stream_appends: u64,
    /// Transfers of the bank acknowledged.
    #[serde(skip)]
    pub bank_transfers: u64,
    /// The same with Kafka's transactions.
    #[serde(skip)]
    pub staged_transfers: u64,
    /// Moves of scheduled records.
    #[serde(skip)]
    pub scheduled_moves: u64,
    /// Locks granted.
    #[serde(skip)]
    pub holds: u64,
    /// Trims by age.
    #[serde(skip)]
    pub trims_by_age: u64,
    /// Logs damaged by bit rot.
    #[serde(skip)]
    pub rots: u64,
    /// Entries restored in damaged logs.
    #[serde(skip)]
    pub mended: u64,
    /// Logs that lost their end.
    #[serde(skip)]
    pub cut_ends: u64,
    /// Damage found by scrubbers.
    #[serde(skip)]
    pub scrubbed: u64,
    /// Segments repaired by running nodes.
    #[serde(skip)]
    pub scrub_mended: u64,
    /// Archive files that came into force.
    #[serde(skip)]
    pub archived: u64,
    /// Damaged archive files that were noticed.
    #[serde(skip)]
    pub archive_repairs: u64,
    /// Steps that removed records from the compacted lane.
    #[serde(skip)]
    pub compactions: u64,
    /// Bases in the bucket that were restored.
    #[serde(skip)]
    pub bases: u64,
    /// Objects that sweeps deleted.
    #[serde(skip)]
    pub swept: u64,
    /// Bases that did not restore, and were damaged on their way or written too late.
    #[serde(skip)]
    pub excused_bases: u64,
    /// Archive files that a node without room for any has dropped to their indexes.
    #[serde(skip)]
    pub dropped_files: u64,
    /// Files of running nodes that were deleted.
    #[serde(skip)]
    pub deletions: u64,
    /// Files with too few copies that `doctor` has reported.
    #[serde(skip)]
    pub findings: u64,
}

/// A counter that a profile must increase.
#[derive(Clone, Copy)]
pub struct Counter {
    /// Its name.
    pub name: &'static str,
    /// Its field.
    pub of: fn(&mut Stats) -> &mut u64,
}

macro_rules! counters {
    ($($constant:ident $field:ident),* $(,)?) => {
        impl Counter {
            $(
                #[doc = concat!("`", stringify!($field), "`")]
                pub const $constant: Counter = Counter { name: stringify!($field), of: |stats| &mut stats.$field };
            )*
            /// All of them.
            pub const ALL: &'static [Counter] = &[$(Counter::$constant),*];
        }
    };
}

counters! {
    SEEDS seeds, STEPS steps, ELECTIONS elections, CRASHES crashes, PARTITIONS partitions, TORN_WRITES torn_writes,
    FAILED_SYNCS failed_syncs, MEMBERSHIP_CHANGES membership_changes, ACKED acked, READS_CHECKED reads_checked,
    VIOLATIONS violations, LOST lost, DOUBLED doubled, REORDERED reordered, PAUSES pauses, SLOW_LIVES slow_lives,
    STALLS stalls, FULL_DISKS full_disks, FLIPS flips, TRANSFERS transfers, DEPOSED deposed, READS reads, JUDGED judged,
    RETRIES retries, CHECKPOINTS checkpoints, RELEASES releases, INSTALLS installs, STARTED_OVER started_over,
    SNAPSHOTS snapshots, SPREAD spread, STATES states, CURSORS cursors, KEYS keys, HOLDS holds, STREAM_APPENDS stream_appends, TRIMS_BY_AGE trims_by_age,
    ROTS rots, MENDED mended, CUT_ENDS cut_ends, SCRUBBED scrubbed, SCRUB_MENDED scrub_mended, ARCHIVED archived,
    ARCHIVE_REPAIRS archive_repairs, COMPACTIONS compactions, BASES bases, SWEPT swept,
    EXCUSED_BASES excused_bases, DROPPED_FILES dropped_files,
    BANK_TRANSFERS bank_transfers, STAGED_TRANSFERS staged_transfers,
    SCHEDULED_MOVES scheduled_moves, DELETIONS deletions, FINDINGS findings,
}

impl std::fmt::Debug for Counter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl Stats {
    /// Adds another run's counters.
    pub fn add(&mut self, mut other: Stats) {
        for counter in Counter::ALL {
            *(counter.of)(self) += *(counter.of)(&mut other);
        }
    }

    /// The first counter in `promised` that is zero.
    #[must_use]
    pub fn unmoved(mut self, promised: &[Counter]) -> Option<Counter> {
        promised.iter().copied().find(|counter| *(counter.of)(&mut self) == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_that_never_moved_is_named() {
        let mut sum = Stats::default();
        sum.add(Stats { acked: 3, ..Stats::default() });
        sum.add(Stats { acked: 4, pauses: 1, ..Stats::default() });
        assert_eq!((sum.acked, sum.pauses), (7, 1));
        assert!(sum.unmoved(&[Counter::ACKED, Counter::PAUSES]).is_none());
        assert_eq!(sum.unmoved(&[Counter::ACKED, Counter::FLIPS]).map(|counter| counter.name), Some("flips"));
    }

    #[test]
    fn the_line_has_the_eleven_counters_in_order() {
        let line = serde_json::to_string(&Stats::default()).expect("serializable");
        let names = [
            "seeds",
            "steps",
            "elections",
            "crashes",
            "partitions",
            "torn_writes",
            "failed_syncs",
            "membership_changes",
            "acked",
            "reads_checked",
            "violations",
        ];
        assert_eq!(line, format!("{{{}}}", names.map(|name| format!("\"{name}\":0")).join(",")));
    }
}
