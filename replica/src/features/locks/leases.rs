//! Lease expiry, which the leader controls.
//!
//! The leader times leases on its monotonic clock, and writes an entry to end a lease that was not
//! renewed in time. A lease whose end is in the log, committed or not, cannot be renewed.
//!
//! A renewal needs no log entry. The leader answers it after a new heartbeat round has confirmed
//! its leadership. That proves that no later leader had started timing the lease when the client
//! sent the renewal. The client measures the lease's duration from that same moment.
//!
//! A new leader gives every lease its full duration again, once an entry of its term is committed.
//! So a lease may end late, but never early.

use std::collections::{BTreeMap, BTreeSet};

use graven_raft::Tick;

use super::table::Locks;
use crate::context::Context;
use crate::effect::{Answer, Rejection, RequestId};

/// Expiry times of all leases, kept by the leader.
#[derive(Debug, Default)]
pub(crate) struct LeaseTimers {
    /// Whether the lease timers are running. They run once this node is the leader and has
    /// committed an entry of its term.
    are_running: bool,
    ends: BTreeMap<u64, Tick>,
    /// The contents of `ends` as (expiry time, lease id), so that the next lease to expire is
    /// first.
    by_end: BTreeSet<(Tick, u64)>,
    renewals: BTreeMap<u64, Renewal>,
    last_look: Tick,
    /// Whether the key-value table may still contain keys whose lease has ended. The leader deletes
    /// such keys.
    pub(crate) has_orphans: bool,
}

/// A request to renew leases, waiting for a heartbeat round to confirm that this node still leads.
#[derive(Debug)]
struct Renewal {
    request: RequestId,
    owner: String,
    leases: Vec<u64>,
}

impl LeaseTimers {
    /// Starts the timers of all leases once a new leader has committed an entry of its term.
    pub(crate) fn maybe_begin(&mut self, ctx: &Context, locks: &Locks, now: Tick) {
        if self.are_running || !ctx.leads() || !ctx.knows_its_term() {
            return;
        }
        self.are_running = true;
        self.has_orphans = true;
        for (id, lease) in locks.leases() {
            self.renew(id, lease.ttl_ms, now);
        }
    }

    /// Stops all lease timers after a loss of leadership. Each pending renewal is answered when the
    /// heartbeat round that it waits for ends.
    pub(crate) fn forget(&mut self) {
        *self = LeaseTimers { renewals: std::mem::take(&mut self.renewals), ..LeaseTimers::default() };
    }

    pub(crate) fn renew(&mut self, lease: u64, ttl_ms: u32, now: Tick) {
        if !self.are_running {
            return;
        }
        let end = Tick(now.0 + u64::from(ttl_ms) * 1000);
        if let Some(before) = self.ends.insert(lease, end) {
            self.by_end.remove(&(before, lease));
        }
        self.by_end.insert((end, lease));
    }

    /// Removes the timer of a lease, because the log now has an entry that ends the lease.
    pub(crate) fn ended(&mut self, lease: u64) {
        self.has_orphans = true;
        if let Some(end) = self.ends.remove(&lease) {
            self.by_end.remove(&(end, lease));
        }
    }

    /// Ids of the leases that have expired, oldest first; at most [`ENDED_AT_ONCE`].
    pub(crate) fn due(&self, now: Tick) -> Vec<u64> {
        let due = self.by_end.iter().take_while(|(end, _)| *end <= now);
        due.take(ENDED_AT_ONCE).map(|(_, lease)| *lease).collect()
    }

    /// Records when the leases were last checked for expiry. The next check is at least
    /// [`LOOK_AGAIN_US`] later. The delay avoids a busy loop while the leader cannot write the
    /// entry that ends an expired lease.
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

    /// Renews the leases that waited for heartbeat round `round`, which has confirmed this leader.
    /// The answer lists the leases that had already ended.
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

    /// Refuses the lease renewal that waited for heartbeat round `round`, which did not confirm
    /// this leader.
    pub(crate) fn round_failed(&mut self, ctx: &mut Context, round: u64) {
        if let Some(renewal) = self.renewals.remove(&round) {
            ctx.replies.ready.push((renewal.request, Err(Rejection::ReadFailed)));
        }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.renewals.len()
    }
}

/// Maximum number of expired leases that the leader ends in one log entry. The same entry passes
/// the locks of those leases on to the next waiting clients.
const ENDED_AT_ONCE: usize = 512;
const LOOK_AGAIN_US: u64 = 10_000;
