//! Writes in flight to the disk, and the index up to which the log is durable.
//!
//! Each [`Output::Persist`] is tracked until the driver reports it durable. A report "durable up to
//! 10" may refer to an entry 10 that was replaced meanwhile (the ABA problem of asynchronous
//! storage). So a report counts only for entries that were not truncated since, and only if the
//! term is unchanged. Ignoring a report of an earlier term loses nothing: the new term is written
//! to disk too, and the report of that write covers the earlier entries.
//!
//! A leader whose write has stalled gives way only if that helps: if a majority without it has
//! stored the same entries in less than half the time, or if its disk seems to hang for good.

use crate::core::Core;
use crate::output::{Alarm, Output, Write};
use crate::paths::SYNC_MAX_US;
use crate::quorum;
use crate::types::{Index, NodeId, Role, Term, Tick};

/// A leader's disk may take this long for a write, whatever the other disks do. A write can wait
/// for two syncs, its own and the one in progress.
const HUNG_MIN_US: u64 = SYNC_MAX_US * 5 / 2;

/// A disk write that the driver has not yet reported as durable.
#[derive(Debug, Clone)]
pub(crate) struct Pending {
    pub(crate) term: Term,
    pub(crate) last: Index,
    /// The highest index that is durable once this write completes. A truncation of the log during
    /// the write lowers this index.
    pub(crate) covers: Index,
    pub(crate) hard_state: bool,
    /// When the write was handed to the driver.
    pub(crate) issued: Tick,
    /// When the write was issued, or the disk last made progress towards it.
    pub(crate) started: Tick,
    /// How long a majority without this leader took to store the entries up to `last`.
    pub(crate) others_us: Option<u64>,
}

/// The alarms raised and the actions taken during the current disk stall. They are reset when a
/// disk write completes again.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct DiskWatch {
    stalled: bool,
    dead: bool,
    handed_over: bool,
}

impl Core {
    /// Reports that the oldest [`Output::Persist`] in flight is on stable storage. `term` and
    /// `last` must be the values from that output.
    ///
    /// A report from an earlier term makes no entries durable: they may have been overwritten
    /// since. A report that does not belong to the oldest write is dropped with
    /// [`Alarm::Malformed`].
    pub fn durable(&mut self, now: Tick, term: Term, last: Index) {
        self.observe(now);
        if self.pending.front().is_none_or(|front| front.term != term || front.last != last) {
            return self.malformed(self.config.id, "a durable report that does not match the oldest write");
        }
        let Some(done) = self.pending.pop_front() else {
            return;
        };

        if !self.disk_stalled() {
            self.disk = DiskWatch::default();
        }
        if done.term == self.hard.term {
            self.durable = self.durable.max(done.covers);
        }

        if self.role != Role::Leader && (done.hard_state || self.now >= self.election_due) {
            self.restart_election_timer();
        }
        if done.hard_state && !self.hard_state_pending() {
            self.on_own_vote_durable();
        }
        if self.role == Role::Leader && done.term == self.hard.term {
            self.maybe_commit();
        }
    }

    pub(crate) fn persist_hard_state(&mut self) {
        self.persist(Write { hard_state: Some(self.hard), entries: None, term: self.hard.term, last: self.log.last() });
    }

    pub(crate) fn persist_entries(&mut self, from: Index) {
        self.persist(Write {
            hard_state: None,
            entries: Some(from..=self.log.last()),
            term: self.hard.term,
            last: self.log.last(),
        });
    }

    fn persist(&mut self, write: Write) {
        self.pending.push_back(Pending {
            term: write.term,
            last: write.last,
            covers: write.last,
            hard_state: write.hard_state.is_some(),
            issued: self.now,
            started: self.now,
            others_us: None,
        });
        self.outputs.push_back(Output::Persist(write));
    }

    /// Removes the entry at index `from` and all later entries. Disk writes that are still in
    /// flight will not mark those indexes as durable when they complete.
    pub(crate) fn truncate(&mut self, from: Index) {
        self.log.truncate(from);
        self.durable = self.durable.min(from.previous());
        for pending in &mut self.pending {
            pending.covers = pending.covers.min(from.previous());
        }
        self.outputs.push_back(Output::Truncated { from });
    }

    pub(crate) fn hard_state_pending(&self) -> bool {
        self.pending.iter().any(|pending| pending.hard_state)
    }

    pub(crate) fn disk_stalled(&self) -> bool {
        let oldest = self.pending.front();
        oldest.is_some_and(|oldest| self.now.since(oldest.started) >= self.config.disk_stall_us)
    }

    /// Reports that the whole process was paused for the last `pause_us` microseconds. The pause
    /// does not count towards the age of the disk writes in flight.
    pub fn exclude_pause(&mut self, now: Tick, pause_us: u64) {
        self.observe(now);
        for pending in &mut self.pending {
            pending.started = pending.started.after(pause_us).min(self.now);
        }
    }

    /// Reports that the disk begins the writes that were queued behind a completed sync. Their age
    /// counts from now, so that two slow syncs in a row are not taken for a stalled disk.
    ///
    /// This call is optional, and suits a driver that syncs all queued writes together.
    pub fn queued_writes_begin(&mut self, now: Tick) {
        self.observe(now);
        self.restart_disk_watch();
    }

    /// Restarts the timers that detect a stalled disk.
    pub(crate) fn restart_disk_watch(&mut self) {
        for pending in &mut self.pending {
            pending.started = self.now;
        }
        self.disk = DiskWatch::default();
    }

    /// Checks the age of the oldest write in flight. A leader with a hanging disk still sends
    /// heartbeats, so without this check no other node would ever take over.
    pub(crate) fn tick_disk(&mut self) {
        let Some(since) = self.pending.front().map(|oldest| oldest.started) else {
            return;
        };
        if self.now.since(since) >= self.config.disk_dead_us && !self.disk.dead {
            self.disk.dead = true;
            self.alarm(Alarm::DiskDead { since });
        }

        if !self.disk_stalled() {
            return;
        }
        if !self.disk.stalled {
            self.disk.stalled = true;
            self.alarm(Alarm::DiskStalled { since });
        }
        if self.role == Role::Leader && self.transfer.is_none() && self.is_disk_behind() {
            self.step_down_for_disk();
        }
    }

    /// Notes which of this leader's unsynced writes a majority of the other voters has stored.
    pub(crate) fn note_stored_by_others(&mut self) {
        if self.pending.back().is_none_or(|newest| newest.others_us.is_some()) {
            return;
        }

        let counted = |node: NodeId| self.follower_at(node).map_or(Index(0), |at| self.progress[at].counted());
        let Some(stored) = quorum::reached(self.log.membership(), counted) else { return };
        let count = self.pending.partition_point(|pending| pending.last <= stored);
        for pending in self.pending.range_mut(..count).rev().take_while(|pending| pending.others_us.is_none()) {
            pending.others_us = Some(self.now.since(pending.issued));
        }
    }

    /// Whether the oldest write is so old that another leader would do better.
    fn is_disk_behind(&self) -> bool {
        let Some(oldest) = self.pending.front() else { return false };
        let age_us = self.now.since(oldest.started);

        // Equal disks finish in any order, so it is not enough that the others were first.
        let is_much_slower = oldest.others_us.is_some_and(|others_us| age_us > 2 * others_us);
        let is_hung = age_us >= self.config.disk_stall_us.saturating_mul(2).max(HUNG_MIN_US);
        is_much_slower || is_hung
    }

    /// Gives up leadership because the disk is stalled. Tries one transfer to the most up-to-date
    /// follower, and steps down if that fails or no follower is suitable.
    fn step_down_for_disk(&mut self) {
        if self.progress.iter().all(|follower| !self.log.membership().is_voter(follower.node)) {
            // No other voter could take over, so stepping down would only prolong the outage.
            return;
        }

        let successor = if self.disk.handed_over { None } else { self.best_follower() };
        match successor {
            Some(to) => {
                self.disk.handed_over = true;
                self.begin_transfer(to);
            }
            None => self.become_follower(self.hard.term, None, None),
        }
    }

    pub(crate) fn disk_deadline(&self) -> Option<Tick> {
        let oldest = self.pending.front()?;
        let stall = (!self.disk.stalled).then(|| oldest.started.after(self.config.disk_stall_us));
        let dead = (!self.disk.dead).then(|| oldest.started.after(self.config.disk_dead_us));
        [stall, dead].into_iter().flatten().min()
    }
}
