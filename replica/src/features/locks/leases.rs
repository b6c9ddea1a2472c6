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
//! So a lease may end late, but never early. If there are many leases, the leader starts their
//! timers in batches.

use std::collections::{BTreeMap, BTreeSet};

use graven_raft::Tick;

use super::table::Locks;
use crate::context::Context;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::features::keys::table::Keys;
use crate::replica::Replica;

/// Expiry times of all leases, kept by the leader.
#[derive(Debug, Default)]
pub(crate) struct LeaseTimers {
    /// Whether the lease timers are running. They run once this node is the leader and has
    /// committed an entry of its term.
    are_running: bool,
    unstarted: Option<Unstarted>,
    ends: BTreeMap<u64, Tick>,
    /// The contents of `ends` as (expiry time, lease id), so that the next lease to expire is
    /// first.
    by_end: BTreeSet<(Tick, u64)>,
    renewals: BTreeMap<u64, Renewal>,
    last_check: Tick,
    /// The ended leases that may still have keys. The leader deletes such keys.
    pub(crate) ended_with_keys: BTreeSet<u64>,
}

/// A new leader's progress in starting the lease timers: the leases with ids from `first` on are
/// still to be processed.
#[derive(Debug, Clone, Copy)]
struct Unstarted {
    first: u64,
    /// When the leader processes the next [`STARTED_AT_ONCE`] leases.
    due: Tick,
}

/// A request to renew leases, waiting for a heartbeat round to confirm that this node still leads.
#[derive(Debug)]
struct Renewal {
    request: RequestId,
    owner: String,
    leases: Vec<u64>,
}

impl LeaseTimers {
    /// Starts the lease timers, once a new leader has committed an entry of its term. Each call
    /// starts a limited number, so that it stays short. Also finds the leases that have ended under
    /// an earlier leader, and still have keys.
    pub(crate) fn maybe_begin(&mut self, ctx: &Context, locks: &Locks, keys: &Keys, now: Tick) {
        if !self.are_running && ctx.leads() && ctx.knows_its_term() {
            self.are_running = true;
            self.unstarted = Some(Unstarted { first: 0, due: now });
        }
        let Some(Unstarted { mut first, .. }) = self.unstarted.take_if(|next| next.due <= now) else { return };

        for _ in 0..STARTED_AT_ONCE {
            let Some(id) = locks.next_lease(first).into_iter().chain(keys.next_lease(first)).min() else { return };
            match locks.lease(id) {
                Some(lease) => self.renew(id, lease.ttl_ms, now),
                None => _ = self.ended_with_keys.insert(id),
            }
            first = id + 1;
        }
        self.unstarted = Some(Unstarted { first, due: now.after(RECHECK_US) });
    }

    /// Stops all lease timers after a loss of leadership. Each pending renewal is answered when the
    /// heartbeat round that it waits for ends.
    pub(crate) fn forget(&mut self, ctx: &mut Context) {
        let renewals = std::mem::take(&mut self.renewals);
        let stopped = std::mem::replace(self, LeaseTimers { renewals, ..LeaseTimers::default() });
        if !stopped.ends.is_empty() {
            ctx.background.free(stopped);
        }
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
    pub(crate) fn ended(&mut self, lease: u64, keys: &Keys) {
        if keys.has_leased(lease) {
            self.ended_with_keys.insert(lease);
        }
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
    /// [`RECHECK_US`] later. The delay avoids a busy loop while the leader cannot write the
    /// entry that ends an expired lease.
    pub(crate) fn on_tick(&mut self, now: Tick) {
        self.last_check = now;
    }

    pub(crate) fn deadline(&self) -> Option<Tick> {
        let end = self.by_end.first().map(|(end, _)| *end);
        let due = end.into_iter().chain(self.unstarted.map(|next| next.due)).min()?;
        Some(due.max(self.last_check.after(RECHECK_US)))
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
/// Maximum number of lease timers that a new leader starts at once. Starting this many takes about
/// two milliseconds.
const STARTED_AT_ONCE: usize = 2048;
const RECHECK_US: u64 = 10_000;

impl Replica {
    /// Asks the leader to renew `leases` for the client `owner`; see
    /// `crate::features::locks::leases`.
    pub fn renew_leases(&mut self, now: Now, request: RequestId, owner: &str, leases: Vec<u64>) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }
        let round = self.ctx.next_round();
        match self.ctx.core.read(now.tick, round) {
            Ok(()) => self.features.leases.on_round(round, request, owner.to_owned(), leases),
            Err(_) => self.ctx.answer(request, Err(Rejection::ReadFailed)),
        }
        self.settle(now);
    }
}
