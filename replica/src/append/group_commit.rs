//! Group commit: batches concurrent appends into one log entry. Each entry costs every node a sync,
//! several thread switches and a packet per follower, however few records it has. Commands for the
//! replicated tables count as appends here, because they share the sync.
//!
//! Queued appends wait for two things, one after the other:
//!
//! 1. The commit of the previous entry, for at most [`COMMIT_WAIT_US`].
//! 2. The next appends of the clients that this commit answered, until 7/8 of those appends have
//!    arrived, or until no append has arrived for [`ARRIVAL_WAIT_US`].
//!
//! Clients that append at random times make the second wait useless. After two such waits have
//! failed, the leader tries the second wait only once every [`PROBE_ENTRIES`] entries.
//! Measurements: `docs/decisions/replication.md`.

use std::collections::VecDeque;

use graven_raft::Tick;

/// Decides how long queued appends wait for others to share their log entry.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    /// For each uncommitted log entry, its index and the number of appends that it contains.
    in_flight: VecDeque<(u64, usize)>,
    wait: Option<Wait>,
    /// The time and the number of queued appends at the last call of [`GroupCommit::count`].
    now: Tick,
    waiting: usize,
    /// Number of consecutive waits for more appends that timed out with few arrivals.
    failed_waits: u32,
}

#[derive(Debug, Clone, Copy)]
struct Wait {
    until: Tick,
    /// State of the wait for further appends to batch. `None` until the previous log entry is
    /// committed.
    arrivals: Option<Arrivals>,
}

#[derive(Debug, Clone, Copy)]
struct Arrivals {
    /// Number of appends that are expected soon. Each client whose append was in the last committed
    /// entry is expected to append again.
    expected: usize,
    arrived: usize,
    since: Tick,
}

impl GroupCommit {
    /// Updates the timers of group commit. `waiting` is the number of queued appends.
    pub(crate) fn count(&mut self, now: Tick, waiting: usize) {
        let new_appends = waiting.saturating_sub(self.waiting);
        self.now = now;
        self.waiting = waiting;

        let Some(Wait { until, arrivals }) = &mut self.wait else { return };
        let Some(Arrivals { expected, arrived, since }) = arrivals else {
            self.wait = self.wait.filter(|wait| now < wait.until);
            return;
        };

        if now >= *until {
            // Count the wait for more appends as a failure only if it delayed an append that was
            // already queued.
            if waiting > new_appends {
                self.failed_waits = if 2 * *arrived < *expected { self.failed_waits.saturating_add(1) } else { 0 };
            }
            self.wait = None;
        } else if *arrived + new_appends >= *expected - *expected / 8 {
            self.wait = None;
            self.failed_waits = 0;
        } else if new_appends > 0 {
            *arrived += new_appends;
            *until = now.after(ARRIVAL_WAIT_US).min(since.after(ARRIVALS_WAIT_MAX_US));
        }
    }

    /// Whether the queued appends should wait for more appends to batch with, although the disk is
    /// idle.
    pub(crate) fn holds(&self) -> bool {
        self.wait.is_some()
    }

    /// The time at which the queued appends stop waiting for more appends to batch with; `None` if
    /// no timer is running.
    pub(crate) fn deadline(&self) -> Option<Tick> {
        self.wait.map(|wait| wait.until)
    }

    /// Records that the entry at `index`, a batch of `appends` appends, was proposed.
    pub(crate) fn closed(&mut self, index: u64, appends: usize) {
        self.in_flight.push_back((index, appends));
        self.waiting = self.waiting.saturating_sub(appends);
        self.wait = Some(Wait { until: self.now.after(COMMIT_WAIT_US), arrivals: None });
    }

    /// Handles the commit of all entries up to `index`, while `waiting` appends are queued.
    pub(crate) fn committed(&mut self, now: Tick, index: u64, waiting: usize) {
        let done = self.in_flight.partition_point(|(at, _)| *at <= index);
        let expected: usize = self.in_flight.drain(..done).map(|(_, appends)| appends).sum();
        if done == 0 || !self.in_flight.is_empty() {
            return;
        }

        self.now = now;
        self.waiting = waiting;
        let is_worthwhile =
            expected > 0 && (self.failed_waits < FAILED_WAITS_MAX || index.is_multiple_of(PROBE_ENTRIES));
        let arrivals = Some(Arrivals { expected, arrived: 0, since: now });
        self.wait = is_worthwhile.then(|| Wait { until: now.after(ARRIVAL_WAIT_US), arrivals });
    }
}

/// Maximum time for which queued appends wait for the previous log entry to commit. If the round
/// trip to a majority takes longer, the leader proposes a new entry at this interval.
const COMMIT_WAIT_US: u64 = 10_000;
/// Maximum time for which queued appends wait for one more append to arrive. Coarse timers may add
/// a millisecond.
const ARRIVAL_WAIT_US: u64 = 1_000;
/// Maximum total time for which queued appends wait for more appends. It keeps a slow trickle of
/// appends from delaying a log entry for long.
const ARRIVALS_WAIT_MAX_US: u64 = 5_000;
const FAILED_WAITS_MAX: u32 = 2;
const PROBE_ENTRIES: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    /// Proposes `appends` appends as entry `index` at `at`, and commits them 500 us later.
    fn round(commit: &mut GroupCommit, index: u64, at: Tick, appends: usize, queued_at_commit: usize) -> Tick {
        commit.count(at, appends);
        commit.closed(index, appends);
        commit.committed(at.after(500), index, queued_at_commit);
        at.after(500)
    }

    #[test]
    fn a_single_client_never_waits() {
        let mut commit = GroupCommit::default();
        for index in 1..5 {
            let at = round(&mut commit, index, Tick(index * 700), 1, 0);
            commit.count(at.after(200), 1);
            assert!(!commit.holds());
        }
    }

    #[test]
    fn an_entry_waits_for_seven_eighths_of_the_answered_clients() {
        let mut commit = GroupCommit::default();
        let at = round(&mut commit, 1, Tick(0), 64, 5);
        commit.count(at.after(900), 5 + 55);
        assert!(commit.holds());
        commit.count(at.after(1_800), 5 + 56);
        assert!(!commit.holds());
    }

    #[test]
    fn clients_that_stay_away_or_trickle_delay_an_entry_only_briefly() {
        let mut commit = GroupCommit::default();
        let at = round(&mut commit, 1, Tick(0), 1000, 1);
        assert_eq!(commit.deadline(), Some(at.after(ARRIVAL_WAIT_US)));
        let ended = (1..100).find(|came| {
            commit.count(at.after(came * 500), 1 + *came as usize);
            !commit.holds()
        });
        assert_eq!(ended, Some(ARRIVALS_WAIT_MAX_US / 500));
    }

    #[test]
    fn an_entry_does_not_wait_for_a_distant_majority() {
        let mut commit = GroupCommit::default();
        commit.count(Tick(0), 9);
        commit.closed(1, 9);
        commit.count(Tick(COMMIT_WAIT_US - 1), 1);
        assert!(commit.holds());
        commit.count(Tick(COMMIT_WAIT_US), 1);
        assert!(!commit.holds());
    }

    #[test]
    fn after_two_waits_in_vain_one_entry_in_64_waits_until_clients_return() {
        let mut commit = GroupCommit::default();
        let waited = (1..=130).filter(|index| {
            let at = round(&mut commit, *index, Tick(index * 10_000), 8, 3);
            let holds = commit.holds();
            commit.count(at.after(ARRIVAL_WAIT_US), 3);
            holds
        });
        assert_eq!(waited.collect::<Vec<_>>(), [1, 2, 64, 128]);
        let at = round(&mut commit, 192, Tick(2_000_000), 8, 0);
        commit.count(at.after(100), 8);
        round(&mut commit, 193, at.after(100), 8, 0);
        assert!(commit.holds());
    }
}
