//! Lease expiry, which the leader controls.
//!
//! The leader measures leases on its monotonic clock and writes an entry to end one that was not
//! renewed in time. A renewal needs no entry. It is answered after a heartbeat round that started
//! after it arrived, which proves that no other leader could have started its own timers before the
//! client sent the renewal; the client counts the lease from the moment of sending. A new leader
//! restarts all leases when an entry of its term is committed, so a lease may end late but never
//! early. A lease whose end is in the log, committed or not, cannot be renewed.

use std::collections::{BTreeMap, BTreeSet};

use graven_raft::Tick;

use crate::context::Context;
use crate::effect::{Answer, Rejection, RequestId};
use crate::tables::locks::Locks;

/// Expiry times of all leases, kept by the leader.
#[derive(Debug, Default)]
pub(crate) struct LeaseTimers {
    /// Whether the timers run: this node leads, and has committed an entry of its term.
    counts: bool,
    ends: BTreeMap<u64, Tick>,
    /// The entries of `ends`, ordered by time.
    by_end: BTreeSet<(Tick, u64)>,
    renewals: BTreeMap<u64, Renewal>,
    last_look: Tick,
    /// Whether there may be keys that are bound to ended leases.
    pub(crate) has_orphans: bool,
}

/// A renewal request that waits for its heartbeat round.
#[derive(Debug)]
struct Renewal {
    request: RequestId,
    owner: String,
    leases: Vec<u64>,
}

impl LeaseTimers {
    /// Starts the timers of all leases once a new leader has committed an entry of its term.
    pub(crate) fn maybe_begin(&mut self, ctx: &Context, locks: &Locks, now: Tick) {
        if self.counts || !ctx.leads() || !ctx.knows_its_term() {
            return;
        }
        (self.counts, self.has_orphans) = (true, true);
        for (id, lease) in locks.leases() {
            self.renew(id, lease.ttl_ms, now);
        }
    }

    /// Stops all timers after a loss of leadership. Pending renewals are answered when their
    /// heartbeat rounds end.
    pub(crate) fn forget(&mut self) {
        *self = LeaseTimers { renewals: std::mem::take(&mut self.renewals), ..LeaseTimers::default() };
    }

    pub(crate) fn renew(&mut self, lease: u64, ttl_ms: u32, now: Tick) {
        if !self.counts {
            return;
        }
        let end = Tick(now.0 + u64::from(ttl_ms) * 1000);
        if let Some(before) = self.ends.insert(lease, end) {
            self.by_end.remove(&(before, lease));
        }
        self.by_end.insert((end, lease));
    }

    /// Removes the timer of a lease whose end is in the log.
    pub(crate) fn ended(&mut self, lease: u64) {
        self.has_orphans = true;
        if let Some(end) = self.ends.remove(&lease) {
            self.by_end.remove(&(end, lease));
        }
    }

    /// Expired leases, at most [`ENDED_AT_ONCE`].
    pub(crate) fn due(&self, now: Tick) -> Vec<u64> {
        let due = self.by_end.iter().take_while(|(end, _)| *end <= now);
        due.take(ENDED_AT_ONCE).map(|(_, lease)| *lease).collect()
    }

    /// Records the time of the last check. If the log accepts no entries, expired leases are
    /// checked again after [`LOOK_AGAIN_US`].
    pub(crate) fn look(&mut self, now: Tick) {
        self.last_look = now;
    }

    pub(crate) fn deadline(&self) -> Option<Tick> {
        let (end, _) = self.by_end.first()?;
        Some(*end.max(&Tick(self.last_look.0 + LOOK_AGAIN_US)))
    }

    /// Renews `leases` when heartbeat round `round` confirms this leader.
    pub(crate) fn on_round(&mut self, round: u64, request: RequestId, owner: String, leases: Vec<u64>) {
        self.renewals.insert(round, Renewal { request, owner, leases });
    }

    /// Completes the renewal that waits for `round`.
    pub(crate) fn round_confirmed(&mut self, ctx: &mut Context, locks: &Locks, now: Tick, round: u64) {
        let Some(Renewal { request, owner, leases }) = self.renewals.remove(&round) else { return };
        let mut ended = Vec::new();
        for id in leases {
            match locks.lease(id).filter(|lease| lease.owner == owner) {
                Some(lease) => self.renew(id, lease.ttl_ms, now),
                None => ended.push(id),
            }
        }
        ctx.replies.ready.push((request, Ok(Answer::LeasesRenewed { ended })));
    }

    /// Refuses the renewal that waits for `round`, which failed.
    pub(crate) fn round_failed(&mut self, ctx: &mut Context, round: u64) {
        if let Some(renewal) = self.renewals.remove(&round) {
            ctx.replies.ready.push((renewal.request, Err(Rejection::ReadFailed)));
        }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.renewals.len()
    }
}

/// Maximum number of leases that one entry ends. The entry also passes their locks on.
const ENDED_AT_ONCE: usize = 512;
const LOOK_AGAIN_US: u64 = 10_000;
