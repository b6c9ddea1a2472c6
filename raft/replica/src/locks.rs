//! Requests for leases and locks.
//!
//! Commands that arrive while the leader's last write is in flight share one entry. The lock table
//! at the end of the log shows their result immediately; clients get it when the entry is
//! committed. A waiting claim is answered by the entry that grants it the lock.

use std::collections::{BTreeMap, VecDeque};

use graven_frame::{GroupHeader, Kind};
use graven_net::protocol::locks::{LOCK_BIT, LOCKS_LEVEL, LockClaim, LockKind, TTL_MS, VALUE_BYTES_MAX};
use graven_raft::NodeId;

use crate::append::pending_replies::Ready;
use crate::context::ControlEntry;
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::replica::Replica;
use crate::tables::locks::{ClaimState, LOCKS_BYTES_MAX, LockCommand, LockEvent, Locks, encode_commands, is_lock_name};

/// Maximum number of commands per entry; 800 KiB with the longest names and values.
const COMMANDS_MAX: usize = 512;
/// Maximum number of queued commands; more are refused.
const WAITING_MAX: usize = 16_384;

/// The user's own fencing token of an append; `None` if the field refers to a lock or a stream.
pub(crate) fn plain_fence(group: &GroupHeader) -> Option<u64> {
    group.fence.filter(|fence| fence >> 62 == 0)
}

/// Whether the lock that protects this append is still held; `true` for appends without a lock.
pub(crate) fn is_held(group: &GroupHeader, locks: &Locks) -> bool {
    let fence = group.fence.filter(|fence| fence & LOCK_BIT != 0);
    fence.is_none_or(|fence| locks.is_held(fence & !LOCK_BIT))
}

/// Queued lock commands, and claims that wait for their locks.
#[derive(Debug, Default)]
pub(crate) struct LockQueue {
    waiting: VecDeque<(RequestId, String, LockCommand)>,
    /// Requests to answer when their claim gets the lock, by lease id and claim number.
    claims: BTreeMap<(u64, u64), RequestId>,
}

#[derive(Default)]
struct LockDraft {
    commands: Vec<LockCommand>,
    /// The request of each command; `None` if the leader itself ends an expired lease.
    requests: Vec<Option<RequestId>>,
    /// Answers that do not need an entry.
    judged: Vec<Ready>,
    /// Retried claims that are already in the log.
    known: Vec<(RequestId, (u64, u64))>,
    bytes: usize,
}

impl LockQueue {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn drain_requests(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        self.waiting.drain(..).map(|(request, ..)| request)
    }

    /// Removes and returns all waiting claims after a loss of leadership. The clients retry with
    /// the next leader.
    pub(crate) fn deposed(&mut self) -> impl Iterator<Item = RequestId> + '_ {
        std::mem::take(&mut self.claims).into_values()
    }

    fn next_entry(&mut self, locks: &Locks, due: Vec<u64>) -> LockDraft {
        let mut draft = LockDraft { bytes: locks.bytes(), ..LockDraft::default() };
        for lease in due {
            draft.commands.push(LockCommand::End { lease });
            draft.requests.push(None);
        }
        while draft.commands.len() < COMMANDS_MAX
            && let Some((request, owner, command)) = self.waiting.pop_front()
        {
            draft.judge(locks, request, &owner, command);
        }
        draft
    }
}

impl LockDraft {
    /// Validates a command against the leases at the end of the log.
    fn judge(&mut self, locks: &Locks, request: RequestId, owner: &str, command: LockCommand) {
        let (id, ended) = match &command {
            LockCommand::Open { .. } => return self.add(request, command),
            LockCommand::End { lease } => (*lease, Ok(Answer::LeaseEnded)),
            LockCommand::Claim(claim) => (claim.lease, Err(Rejection::LeaseEnded)),
            LockCommand::Release { lease, .. } => (*lease, Ok(Answer::LockReleased)),
        };
        let Some(lease) = locks.lease(id) else { return self.judged.push((request, ended)) };
        if lease.owner != owner {
            let owner = lease.owner.clone();
            return self.judged.push((request, Err(Rejection::LeaseOfAnother { owner })));
        }
        match &command {
            LockCommand::Claim(LockClaim { number, .. }) if *number <= lease.last_claim => {
                match locks.claim(id, *number) {
                    Some(_) => self.known.push((request, (id, *number))),
                    None => self.judged.push((request, Err(Rejection::ClaimGivenUp))),
                }
            }
            LockCommand::Release { number, .. }
                if *number <= lease.last_claim && locks.claim(id, *number).is_none() =>
            {
                self.judged.push((request, Ok(Answer::LockReleased)));
            }
            _ => self.add(request, command),
        }
    }

    fn add(&mut self, request: RequestId, command: LockCommand) {
        let bytes = command.len_bytes();
        if bytes > 0 && self.bytes + bytes > LOCKS_BYTES_MAX {
            return self.judged.push((request, Err(Rejection::LocksFull)));
        }
        self.bytes += bytes;
        self.commands.push(command);
        self.requests.push(Some(request));
    }
}

impl Replica {
    /// Requests a lease or lock change for the client `owner`. Answered when it is committed. A
    /// claim that has to wait is answered with no fence; the client sends it again, and that
    /// request is answered when the claim gets the lock.
    pub fn change_locks(&mut self, now: Now, request: RequestId, owner: &str, command: LockCommand) {
        let level = (self.ctx.feature_level() < LOCKS_LEVEL).then_some(Rejection::Level { needed: LOCKS_LEVEL });
        let is_busy = self.proposals.locks.len() >= WAITING_MAX;
        let refused = self.ctx.refusal().or(level).or(malformed(&command));
        match refused.or(is_busy.then_some(Rejection::LocksBusy)) {
            Some(rejection) => self.ctx.answer(request, Err(rejection)),
            None => {
                self.proposals.locks.waiting.push_back((request, owner.to_owned(), command));
                self.settle(now);
            }
        }
    }

    /// Requests to renew leases of the client `owner`; see [`crate::leases`].
    pub fn renew_leases(&mut self, now: Now, request: RequestId, owner: &str, leases: Vec<u64>) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }
        let round = self.ctx.next_round();
        match self.ctx.core.read(now.tick, round) {
            Ok(()) => self.leases.on_round(round, request, owner.to_owned(), leases),
            Err(_) => self.ctx.answer(request, Err(Rejection::ReadFailed)),
        }
        self.settle(now);
    }

    /// Proposes one entry with the queued commands and the ends of expired leases. Returns its
    /// size; 0 if there is nothing to propose.
    pub(crate) fn propose_locks(&mut self, now: Now) -> usize {
        self.leases.maybe_begin(&self.ctx, self.tables.locks.latest(), now.tick);
        let due = if self.ctx.no_room().is_none() { self.leases.due(now.tick) } else { Vec::new() };
        if due.is_empty() && self.proposals.locks.len() == 0 {
            return 0;
        }
        let draft = self.proposals.locks.next_entry(self.tables.locks.latest(), due);
        self.ctx.hold(now, self.ctx.log.last().index, draft.judged);
        let mut bytes = 0;
        if !draft.commands.is_empty() {
            let body = encode_commands(&draft.commands);
            let len = body.len();
            match self.propose(now, ControlEntry::new(Kind::Cursor, body)) {
                Ok(index) => {
                    bytes = len;
                    self.locks_changed(now, index, &draft.commands, draft.requests);
                }
                Err(error) => {
                    let rejection = self.ctx.not_proposed(&error);
                    self.ctx.replies.refuse(draft.requests.into_iter().flatten(), &rejection);
                }
            }
        }
        for (request, claim) in draft.known {
            self.await_lock(now, request, claim);
        }
        bytes
    }

    /// Schedules the answers that follow from the entry at `index`: to its own requests, and to
    /// waiting claims that it grants or removes.
    fn locks_changed(&mut self, now: Now, index: u64, commands: &[LockCommand], requests: Vec<Option<RequestId>>) {
        let locks = self.tables.locks.latest();
        let mut opened = locks.events().iter().filter_map(|event| match event {
            LockEvent::Opened { lease } => Some(*lease),
            _ => None,
        });
        let (mut answers, mut gone) = (Vec::new(), Vec::new());
        for (command, request) in commands.iter().zip(requests) {
            let answer = match command {
                LockCommand::Open { ttl_ms, .. } => {
                    let Some(lease) = opened.next() else { continue };
                    self.leases.renew(lease, *ttl_ms, now.tick);
                    Answer::LeaseOpened { lease }
                }
                LockCommand::End { lease } => {
                    self.leases.ended(*lease);
                    Answer::LeaseEnded
                }
                LockCommand::Claim(claim) => match locks.claim(claim.lease, claim.number) {
                    Some(ClaimState::Holds { fence }) => Answer::LockClaimed { fence: Some(fence) },
                    Some(ClaimState::Waits) => Answer::LockClaimed { fence: None },
                    // An earlier command in the same entry ended the lease or released the claim.
                    None => {
                        gone.extend(request.map(|request| (request, Err(why_gone(locks, claim.lease)))));
                        continue;
                    }
                },
                LockCommand::Release { .. } => Answer::LockReleased,
            };
            answers.extend(request.map(|request| (request, answer)));
        }
        for event in locks.events() {
            match event {
                LockEvent::Opened { .. } => {}
                // Checked because the same entry may also have ended the lease.
                LockEvent::Granted { lease, number, fence } if locks.claim(*lease, *number).is_some() => {
                    let request = self.proposals.locks.claims.remove(&(*lease, *number));
                    answers.extend(request.map(|request| (request, Answer::LockClaimed { fence: Some(*fence) })));
                }
                LockEvent::Granted { .. } => {}
                LockEvent::Left { lease, number } => {
                    let request = self.proposals.locks.claims.remove(&(*lease, *number));
                    gone.extend(request.map(|request| (request, Err(why_gone(locks, *lease)))));
                }
            }
        }
        for (request, answer) in answers {
            self.ctx.replies.on_commit(index, request, answer);
        }
        self.ctx.hold(now, index, gone);
    }

    /// Answers a retried claim once it holds the lock.
    fn await_lock(&mut self, now: Now, request: RequestId, claim: (u64, u64)) {
        match self.tables.locks.latest().claim(claim.0, claim.1) {
            Some(ClaimState::Holds { fence }) => {
                self.ctx.hold_one(now, request, Ok(Answer::LockClaimed { fence: Some(fence) }));
            }
            Some(ClaimState::Waits) => {
                // The client retried and no longer waits for the earlier answer.
                if let Some(before) = self.proposals.locks.claims.insert(claim, request) {
                    self.ctx.answer(before, Ok(Answer::LockClaimed { fence: None }));
                }
            }
            None => self.ctx.hold_one(now, request, Err(Rejection::ClaimGivenUp)),
        }
    }

    pub(crate) fn locks_deposed(&mut self, leader: Option<NodeId>) {
        self.leases.forget();
        self.ctx.replies.refuse(self.proposals.locks.deposed(), &Rejection::NotLeader { leader });
    }
}

/// Why a claim is no longer in its queue.
fn why_gone(locks: &Locks, lease: u64) -> Rejection {
    if locks.lease(lease).is_some() { Rejection::ClaimGivenUp } else { Rejection::LeaseEnded }
}

/// Checks a command independently of the existing leases.
fn malformed(command: &LockCommand) -> Option<Rejection> {
    match command {
        LockCommand::Open { ttl_ms, .. } => (!TTL_MS.contains(ttl_ms)).then_some(Rejection::LeaseTime),
        LockCommand::Claim(LockClaim { number, lock, value, .. }) => {
            let has_value = lock.kind == LockKind::Lock || !value.is_empty();
            let is_fine = *number > 0 && is_lock_name(&lock.name) && value.len() <= VALUE_BYTES_MAX && has_value;
            (!is_fine).then_some(Rejection::LockMalformed)
        }
        LockCommand::End { .. } | LockCommand::Release { .. } => None,
    }
}
