//! Clients that compete for the same few locks. They renew their sessions, release locks or
//! disappear, and append under a lock that they hold, or held before.

use graven_frame::{Group, GroupBuilder, GroupHeaderSpec};
use graven_protocol::locks::{LOCK_BIT, LockClaim, LockKind, LockName};
use graven_replica::append::idempotency_keys::KEY_BIT;
use graven_replica::features::locks::table::LockCommand;
use graven_replica::{Answer, Rejection, RequestId};

use crate::check::{Checked, violated};
use crate::cluster::{Cluster, Event};
use crate::workload::Request;

/// Few, so that clients wait for each other.
const NAMES: [&str; 2] = ["a", "b"];
pub(crate) const CLIENTS: usize = 3;
/// Short, so that leases expire in a short run.
const TTL_MS: u32 = 1_000;
/// How long a client relies on a lease after its last renewal. Clocks in a run differ by up to a
/// tenth.
const COUNTED_US: u64 = TTL_MS as u64 * 900;
const RENEW_US: u64 = TTL_MS as u64 * 300;
/// Delay before a request without an answer is repeated.
const AGAIN_US: u64 = 150_000;

/// A client that competes for locks.
#[derive(Debug, Default)]
pub(crate) struct LockClient {
    /// The id of its lease, and the time until which the client relies on it.
    lease: Option<(u64, u64)>,
    renewed_at: u64,
    asked_at: u64,
    /// The number of the last claim.
    number: u64,
    claim: Option<Claim>,
    /// A fence of a lock that the client held before.
    old_fence: Option<u64>,
    /// Whether the client has no lease, and requests none any more.
    pub(crate) is_finished: bool,
}

#[derive(Debug, Clone, Copy)]
struct Claim {
    lock: &'static str,
    fence: Option<u64>,
    /// Whether the claim is being released.
    leaves: bool,
}

/// A request of a client, with the time of the call.
#[derive(Debug, Clone)]
pub(crate) struct LockRequest {
    client: usize,
    sent_at: u64,
    what: Wanted,
}

#[derive(Debug, Clone)]
enum Wanted {
    Change(LockCommand),
    Renew(u64),
    Append(Group),
}

fn owner(client: usize) -> String {
    format!("c{client}")
}

impl Cluster {
    pub(crate) fn on_lock_client(&mut self, client: usize) -> Checked {
        let (now, pace) = (self.now_us, self.profile.pace);
        let has_healed = self.healed_at.is_some();
        let it = &mut self.lock_clients[client];
        if it.lease.is_some_and(|(_, until)| until <= now) {
            (it.lease, it.claim) = (None, None);
            self.checkers.locks.released(client);
        }
        let it = &mut self.lock_clients[client];
        let may_ask = now >= it.asked_at + AGAIN_US;
        match it.lease {
            None if has_healed => {
                it.is_finished = true;
                return Ok(());
            }
            None if may_ask => self.change_lock(client, LockCommand::Open { owner: owner(client), ttl_ms: TTL_MS }),
            None => {}
            Some((lease, _)) => {
                // A lease is not renewed while the release of its claim is unanswered.
                if now >= it.renewed_at + RENEW_US && !it.claim.is_some_and(|claim| claim.leaves) {
                    it.renewed_at = now;
                    self.ask_lock(client, Wanted::Renew(lease));
                }
                self.use_lease(client, lease, may_ask, has_healed);
            }
        }
        self.after(5_000 * pace, 40_000 * pace, Event::LockClient { client });
        Ok(())
    }

    fn use_lease(&mut self, client: usize, lease: u64, may_ask: bool, has_healed: bool) {
        let dice = self.rng.below(100);
        let lock = self.rng.pick(&NAMES);
        let it = &mut self.lock_clients[client];
        let number = it.number;
        match it.claim {
            None if has_healed => {
                it.lease = None;
                self.change_lock(client, LockCommand::End { lease });
            }
            None => {
                it.number += 1;
                it.claim = Some(Claim { lock, fence: None, leaves: false });
                self.claim_lock(client, lease);
            }
            Some(Claim { leaves: true, .. }) if may_ask => {
                self.change_lock(client, LockCommand::Release { lease, number });
            }
            Some(Claim { fence: None, leaves: false, .. }) if may_ask => self.claim_lock(client, lease),
            Some(Claim { fence: None, .. } | Claim { leaves: true, .. }) => {}
            Some(Claim { fence: Some(fence), .. }) => match dice {
                _ if has_healed => self.leave_lock(client, lease),
                0..30 => self.leave_lock(client, lease),
                // The client disappears, and another one takes its place.
                30..35 => {
                    (it.lease, it.claim, it.number, it.old_fence) = (None, None, 0, Some(fence));
                    self.checkers.locks.released(client);
                }
                35..60 => self.append_under_lock(client, fence),
                60..80 => {
                    if let Some(fence) = it.old_fence {
                        self.append_under_lock(client, fence);
                    }
                }
                80..90 => {
                    let other = (client + 1) % CLIENTS;
                    let victim = self.lock_clients[other].lease.map(|(lease, _)| lease);
                    let number = self.lock_clients[other].number;
                    if let Some(lease) = victim {
                        self.change_lock(client, LockCommand::Release { lease, number });
                    }
                }
                _ => {}
            },
        }
    }

    fn claim_lock(&mut self, client: usize, lease: u64) {
        let it = &self.lock_clients[client];
        let Some(claim) = it.claim else { return };
        let lock = LockName { kind: LockKind::Lock, name: claim.lock.to_owned() };
        let claim = LockClaim { lease, number: it.number, lock, value: String::new() };
        self.change_lock(client, LockCommand::Claim(claim));
    }

    fn leave_lock(&mut self, client: usize, lease: u64) {
        let it = &mut self.lock_clients[client];
        let Some(claim) = &mut it.claim else { return };
        claim.leaves = true;
        it.old_fence = claim.fence;
        let number = it.number;
        self.checkers.locks.released(client);
        self.change_lock(client, LockCommand::Release { lease, number });
    }

    fn append_under_lock(&mut self, client: usize, fence: u64) {
        let mut builder = GroupBuilder::new();
        if builder.push(&[], format!("under {fence}").as_bytes()).is_err() {
            return;
        }
        // An append with an idempotency key needs no session, and the checkers identify it by the
        // key.
        let session = Some(KEY_BIT | 1 << 62 | self.next_request);
        let spec = GroupHeaderSpec { session, sequence: Some(1), expected_offset: None, fence: Some(fence | LOCK_BIT) };
        let group = builder.finish(spec);
        self.checkers.called(&group);
        self.ask_lock(client, Wanted::Append(group));
    }

    fn change_lock(&mut self, client: usize, command: LockCommand) {
        self.lock_clients[client].asked_at = self.now_us;
        self.ask_lock(client, Wanted::Change(command));
    }

    fn ask_lock(&mut self, client: usize, what: Wanted) {
        let any = self.rng.between(1, self.nodes.len() as u64 + 1);
        let node = if self.rng.chance(900) { self.leader().unwrap_or(any) } else { any };
        self.ask(node, Request::Lock(LockRequest { client, sent_at: self.now_us, what }));
    }

    pub(crate) fn on_lock_request(&mut self, node: u64, request: u64, wanted: LockRequest) -> Checked {
        let (id, owner) = (RequestId(request), owner(wanted.client));
        self.input(node, |replica, now| match wanted.what {
            Wanted::Change(command) => replica.submit(now, id, owner.as_str(), command),
            Wanted::Renew(lease) => replica.renew_leases(now, id, &owner, vec![lease]),
            Wanted::Append(group) => {
                replica.append(id, group);
                replica.flush(now);
            }
        })
    }

    pub(crate) fn lock_answered(
        &mut self,
        node: u64,
        request: &LockRequest,
        answer: Result<Answer, Rejection>,
    ) -> Checked {
        let LockRequest { client, sent_at, what } = request;
        if let (Wanted::Append(group), Ok(Answer::Appended(placed))) = (what, &answer) {
            self.stats.acked += 1;
            return self.checkers.acknowledged(node, placed.index.0, placed.first, group);
        }
        if self.rng.chance(self.profile.client_loss) {
            return Ok(());
        }
        let (now, until) = (self.now_us, sent_at + COUNTED_US);
        let it = &mut self.lock_clients[*client];
        let lease = it.lease.filter(|(_, until)| *until > now).map(|(lease, _)| lease);
        match (what, answer) {
            (Wanted::Change(LockCommand::Open { .. }), Ok(Answer::LeaseOpened { lease: opened }))
                if lease.is_none() && !it.is_finished && until > now =>
            {
                (it.lease, it.renewed_at, it.number, it.claim) = (Some((opened, until)), *sent_at, 0, None);
            }
            (Wanted::Renew(renewed), Ok(Answer::LeasesRenewed { ended })) if lease == Some(*renewed) => {
                if ended.is_empty() {
                    it.lease = Some((*renewed, until.max(it.lease.map_or(0, |(_, until)| until))));
                    self.checkers.locks.renewed(*client, until);
                } else {
                    (it.lease, it.claim) = (None, None);
                    self.checkers.locks.released(*client);
                }
            }
            (Wanted::Change(LockCommand::Claim(wanted)), Ok(Answer::LockClaimed { fence: Some(fence) })) => {
                let is_wanted = lease == Some(wanted.lease) && it.number == wanted.number;
                if let (true, Some(claim), Some((_, until))) = (is_wanted, &mut it.claim, it.lease)
                    && !claim.leaves
                {
                    claim.fence = Some(fence);
                    self.stats.holds += 1;
                    return self.checkers.locks.granted(*client, &wanted.lock.name, fence, (now, until));
                }
            }
            (Wanted::Change(LockCommand::Release { lease: of, number }), Ok(Answer::LockReleased))
                if lease == Some(*of) && it.number == *number && it.claim.is_some_and(|claim| claim.leaves) =>
            {
                it.claim = None;
            }
            (Wanted::Change(LockCommand::Claim(wanted)), Err(Rejection::ClaimGivenUp | Rejection::LeaseEnded)) => {
                let waits = it.claim.is_some_and(|claim| claim.fence.is_none() && !claim.leaves);
                if waits && lease == Some(wanted.lease) && it.number == wanted.number {
                    return violated("locks", format!("client {client} lost its place, and its lease has not ended"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
