//! A hash of the state that decides a core's future behaviour, for the search in
//! `raft/tests/search`.
//!
//! The hash omits the random state and the statistics, and reduces each time to expired or not. So
//! it suits only a driver whose clock stands still or jumps past whole timeouts, and that reports
//! no reads, round trips, windows, full disks or starving links. The structs are destructured, so
//! that a new field does not compile until it is hashed or left out here.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::discriminant;

use crate::candidate::{RIVAL_WAIT_US, Rival};
use crate::core::Core;
use crate::persist::Pending;
use crate::progress::Progress;
use crate::transfer::Transfer;
use crate::types::{Index, Role};

impl Core {
    /// Hashes this core, whose outputs must be drained. `rank` renumbers the ids of appends, which
    /// depend on the order in which the followers have answered.
    #[doc(hidden)]
    #[must_use]
    pub fn fingerprint(&self, rank: &dyn Fn(u64) -> u64) -> u64 {
        #[rustfmt::skip]
        let Core {
            hard, role, leader, commit, applied, must_apply, durable, pending, verified, heard_leader, pre_votes,
            ballot, progress, round, term_start, transfer, abstaining,
            // Hashed by other methods.
            log: _, rival: _,
            // Constant, or equal to other fields once the outputs are drained.
            config: _, outputs: _, reported: _,
            // Expired after each jump of the clock.
            now: _, election_due: _, heartbeat_due: _,
            rng: _, next_request: _, appended_bytes: _, commit_delay_us: _,
            disk: _, space: _, handicap: _, round_trips_us: _, reads: _,
        } = self;
        let hasher = &mut DefaultHasher::new();

        (self.config.id, hard.term, hard.vote, role, leader, ballot, abstaining).hash(hasher);
        (commit, applied, applied >= must_apply, durable, verified).hash(hasher);
        (*role == Role::PreCandidate).then_some(pre_votes).hash(hasher);
        (*role == Role::Leader).then_some((round, term_start)).hash(hasher);
        heard_leader.is_some_and(|heard| self.now.since(heard) < self.leader_lease_us()).hash(hasher);
        self.hash_log(hasher);
        self.hash_rival(hasher);

        (pending.len(), progress.len(), transfer.is_some()).hash(hasher);
        for Pending { term, last, covers, hard_state, issued: _, started: _, others_us: _ } in pending {
            (term, last, covers, hard_state).hash(hasher);
        }
        for follower in progress {
            self.hash_follower(follower, rank, hasher);
        }
        if let Some(Transfer { to, deadline, began_in, timeout_now_sent }) = transfer {
            (to, self.now >= *deadline, began_in, timeout_now_sent).hash(hasher);
        }

        hasher.finish()
    }

    fn hash_log(&self, hasher: &mut DefaultHasher) {
        (self.log.base(), self.log.last()).hash(hasher);
        for index in self.log.base().index.0..=self.log.last().0 {
            self.log.term_at(Index(index)).hash(hasher);
        }

        self.log.memberships().len().hash(hasher);
        for (index, membership) in self.log.memberships() {
            (index, &membership.voters, &membership.outgoing, &membership.learners).hash(hasher);
        }
    }

    fn hash_rival(&self, hasher: &mut DefaultHasher) {
        let Rival { campaign, asked_at, chosen_last, awaited_until } = self.rival;
        let may_cause_wait = campaign > self.hard.term && self.now < asked_at.after(RIVAL_WAIT_US);

        (may_cause_wait.then_some(campaign), chosen_last, self.now < awaited_until).hash(hasher);
    }

    fn hash_follower(&self, follower: &Progress, rank: &dyn Fn(u64) -> u64, hasher: &mut DefaultHasher) {
        #[rustfmt::skip]
        let Progress {
            node, matched, next, state, epoch, requested, inflight, received, paused_until, probe_with_entries,
            commit_sent, read_until, commit_due, advanced_at, lost, full,
            // Hashed as `is_alive`.
            heard: _,
            // Only lengthens a timeout.
            store_us: _,
            // For reads, starving links, and logs that exceed a window.
            round: _, last_acked: _, fed_at: _, inflight_bytes: _, acked_bytes: _, catch_up: _, window_bytes: _,
            path_bytes: _,
        } = follower;
        debug_assert!(requested.is_none(), "the driver reports each append as sent at once");

        (node, matched, next, discriminant(state), epoch, received).hash(hasher);
        (probe_with_entries, commit_sent, lost, full).hash(hasher);

        let is_overdue = self.now.since(*advanced_at) >= 2 * self.append_timeout_us(*node);
        (self.is_alive(follower), is_overdue, self.now < *read_until).hash(hasher);
        (paused_until.is_some(), commit_due.is_some(), inflight.len()).hash(hasher);
        for append in inflight {
            (rank(append.request), append.last, append.matched).hash(hasher);
        }
    }
}
