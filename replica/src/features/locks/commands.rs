//! Requests for [leases and locks](super::table), and the commands by which the leader ends expired
//! leases.
//!
//! The leader knows the result of a command as soon as the command is in its log, but answers the
//! client only when the entry is committed. A request for a lock that is already held is answered
//! without a fencing token. The client then repeats the request, and gets the second answer when
//! the lock is granted.

use std::collections::BTreeMap;

use graven_protocol::ErrorCode;
use graven_protocol::locks::{LOCK_NAME_BYTES_MAX, LockClaim, LockKind, TTL_MS, VALUE_BYTES_MAX};
use graven_raft::Index;

use super::table::{ClaimState, LOCKS_BYTES_MAX, Lease, LockCommand, LockEvent, Locks, encode_commands, is_lock_name};
use crate::append::pending_replies::Ready;
use crate::commands::queue::{Command, Draft, Leader, Queue, Waiting};
use crate::effect::{Answer, Rejection, RequestId};
use crate::shares::{Capacity, Submitter, Usage};

/// Maximum number of lock commands in one log entry. With names and values of maximum length, they
/// take 800 KiB.
const COMMANDS_MAX: usize = 512;
/// Limit on the lock claims that one log entry removes by ending expired leases. Once it is
/// reached, the remaining expired leases wait for the next entry.
const ENDED_CLAIMS_MAX: usize = 1024;
const CAPACITY: Capacity = Capacity { limit: LOCKS_BYTES_MAX, of: "bytes of sessions and locks" };

/// The leader's lock commands that are not in the log yet, and the requests that wait for a lock.
#[derive(Debug, Default)]
pub struct LockQueue {
    waiting: Waiting<(Submitter, LockCommand)>,
    /// Client requests that wait for a lock to be granted.
    claims: BTreeMap<ClaimId, RequestId>,
    drafted: LockDraft,
}

/// Identifies a lock claim: its lease, and its number within that lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ClaimId {
    lease: u64,
    number: u64,
}

#[derive(Debug, Default)]
struct LockDraft {
    commands: Vec<LockCommand>,
    /// The client request behind each item of `commands`; `None` where the leader itself ends an
    /// expired lease.
    requests: Vec<Option<RequestId>>,
    /// Answers to requests that were rejected or change nothing, and so are not logged.
    unlogged: Vec<Ready>,
    /// Lock requests that are retries of a claim that is already in the log.
    known: Vec<(RequestId, ClaimId)>,
    /// Size of the lock table once `commands` are applied.
    bytes: usize,
    /// Bytes that `commands` add to each client's quota usage.
    added: Usage,
}

impl Command for LockCommand {
    type Queue = LockQueue;

    fn enqueue(self, queue: &mut LockQueue, request: RequestId, by: Submitter) -> Result<(), Rejection> {
        check(&self)?;
        queue.waiting.push(request, (by, self), "locks")
    }
}

impl Queue for LockQueue {
    fn len(&self) -> usize {
        self.waiting.len()
    }

    fn drain(&mut self) -> Vec<RequestId> {
        self.waiting.drain()
    }

    fn draft(&mut self, leader: &mut Leader<'_>) -> Draft {
        let locks = leader.tables.locks.latest();
        let now = leader.now.tick;
        leader.features.leases.maybe_begin(leader.ctx, locks, leader.tables.keys.latest(), now);

        let mut draft = LockDraft { bytes: locks.bytes(), ..LockDraft::default() };
        if leader.ctx.no_room().is_none() {
            let mut claims = 0;
            for lease in leader.features.leases.due(now) {
                draft.commands.push(LockCommand::End { lease });
                claims += locks.lease(lease).map_or(0, Lease::claim_count);
                if claims >= ENDED_CLAIMS_MAX {
                    break;
                }
            }
            draft.requests.resize(draft.commands.len(), None);
        }
        while draft.commands.len() < COMMANDS_MAX
            && let Some((request, (by, command))) = self.waiting.pop()
        {
            draft.validate(locks, request, &by, command);
        }

        let body = (!draft.commands.is_empty()).then(|| encode_commands(&draft.commands));
        let deferred = draft.requests.iter().flatten().copied().collect();
        let unlogged = std::mem::take(&mut draft.unlogged);
        self.drafted = draft;
        Draft { body, deferred, unlogged, ..Draft::default() }
    }

    fn finish(&mut self, leader: &mut Leader<'_>, index: Option<Index>) {
        let LockDraft { commands, requests, known, .. } = std::mem::take(&mut self.drafted);
        if let Some(index) = index {
            self.answer(leader, index, &commands, requests);
        }
        for (request, claim) in known {
            self.await_lock(leader, request, claim);
        }
    }

    fn deposed(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.claims).into_values().collect()
    }
}

impl LockDraft {
    /// Validates a lock command against the lock table, including uncommitted changes. Adds the
    /// command to the next log entry only if the command changes the table.
    fn validate(&mut self, locks: &Locks, request: RequestId, by: &Submitter, command: LockCommand) {
        let (id, ended) = match &command {
            LockCommand::Open { .. } => return self.add(locks, request, by, command),
            LockCommand::End { lease } => (*lease, Ok(Answer::LeaseEnded)),
            LockCommand::Claim(claim) => (claim.lease, Err(Rejection::LeaseEnded)),
            LockCommand::Release { lease, .. } => (*lease, Ok(Answer::LockReleased)),
        };
        let Some(lease) = locks.lease(id) else { return self.unlogged.push((request, ended)) };
        if *lease.owner != *by.name {
            return self.unlogged.push((request, Err(foreign_lease(&lease.owner))));
        }

        match &command {
            LockCommand::Claim(LockClaim { number, .. }) if *number <= lease.last_claim => {
                match locks.claim(id, *number) {
                    Some(_) => self.known.push((request, ClaimId { lease: id, number: *number })),
                    None => self.unlogged.push((request, Err(Rejection::ClaimGivenUp))),
                }
            }
            LockCommand::Release { number, .. }
                if *number <= lease.last_claim && locks.claim(id, *number).is_none() =>
            {
                self.unlogged.push((request, Ok(Answer::LockReleased)));
            }
            _ => self.add(locks, request, by, command),
        }
    }

    fn add(&mut self, locks: &Locks, request: RequestId, by: &Submitter, command: LockCommand) {
        let bytes = command.len_bytes();
        if bytes > 0 && self.bytes + bytes > LOCKS_BYTES_MAX {
            let message = format!(
                "all sessions and locks together may take {} MiB; end those that are not needed: `graven lock list`",
                LOCKS_BYTES_MAX >> 20
            );
            let full = Rejection::TableFull { limit: LOCKS_BYTES_MAX as u64, message };
            return self.unlogged.push((request, Err(full)));
        }

        let own = locks.usage.of(by.owner) + self.added.of(by.owner) + bytes;
        if bytes > 0
            && let Err(failure) = CAPACITY.admit(by, self.bytes + bytes, own)
        {
            return self.unlogged.push((request, Err(failure.into())));
        }

        self.added.add(by.owner, bytes);
        self.bytes += bytes;
        self.commands.push(command);
        self.requests.push(Some(request));
    }
}

impl LockQueue {
    /// Prepares the answers to send when the log entry at `index` commits. Answers go to the
    /// clients whose commands are in that entry, and to waiting clients that the entry grants a
    /// lock to or removes from a lock's queue.
    fn answer(
        &mut self,
        leader: &mut Leader<'_>,
        index: Index,
        commands: &[LockCommand],
        requests: Vec<Option<RequestId>>,
    ) {
        let locks = leader.tables.locks.latest();
        let mut opened = locks.events().iter().filter_map(|event| match event {
            LockEvent::Opened { lease } => Some(*lease),
            _ => None,
        });

        let mut answers = Vec::new();
        let mut gone = Vec::new();
        for (command, request) in commands.iter().zip(requests) {
            let answer = match command {
                LockCommand::Open { ttl_ms, .. } => {
                    let Some(lease) = opened.next() else { continue };
                    leader.features.leases.renew(lease, *ttl_ms, leader.now.tick);
                    Answer::LeaseOpened { lease }
                }
                LockCommand::End { lease } => {
                    leader.features.leases.ended(*lease, leader.tables.keys.latest());
                    Answer::LeaseEnded
                }
                LockCommand::Claim(claim) => match locks.claim(claim.lease, claim.number) {
                    Some(ClaimState::Holds { fence }) => Answer::LockClaimed { fence: Some(fence) },
                    Some(ClaimState::Waits) => Answer::LockClaimed { fence: None },
                    // This lock claim no longer exists: another command in the same log entry ended
                    // its lease or released the claim.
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
                // The same entry may have granted the lock and then ended the lease, so check that
                // the claim still exists.
                LockEvent::Granted { lease, number, fence } if locks.claim(*lease, *number).is_some() => {
                    let request = self.claims.remove(&ClaimId { lease: *lease, number: *number });
                    answers.extend(request.map(|request| (request, Answer::LockClaimed { fence: Some(*fence) })));
                }
                LockEvent::Granted { .. } => {}
                LockEvent::Left { lease, number } => {
                    let request = self.claims.remove(&ClaimId { lease: *lease, number: *number });
                    gone.extend(request.map(|request| (request, Err(why_gone(locks, *lease)))));
                }
            }
        }

        for (request, answer) in answers {
            leader.ctx.replies.on_commit(index, request, answer);
        }
        leader.ctx.defer_answers(leader.now, index, gone);
    }

    /// Handles a retried lock request. Answers immediately if the claim already holds the lock or
    /// no longer exists. Otherwise keeps the request until the lock is granted.
    fn await_lock(&mut self, leader: &mut Leader<'_>, request: RequestId, claim: ClaimId) {
        match leader.tables.locks.latest().claim(claim.lease, claim.number) {
            Some(ClaimState::Holds { fence }) => {
                leader.ctx.defer_answer(leader.now, request, Ok(Answer::LockClaimed { fence: Some(fence) }));
            }
            Some(ClaimState::Waits) => {
                // This retry replaces an earlier request for the same lock claim. Answer the
                // earlier request with "not granted yet".
                if let Some(before) = self.claims.insert(claim, request) {
                    leader.ctx.answer(before, Ok(Answer::LockClaimed { fence: None }));
                }
            }
            None => leader.ctx.defer_answer(leader.now, request, Err(Rejection::ClaimGivenUp)),
        }
    }
}

/// The error for a lock claim that no longer exists: it was released, or its lease ended.
fn why_gone(locks: &Locks, lease: u64) -> Rejection {
    if locks.lease(lease).is_some() { Rejection::ClaimGivenUp } else { Rejection::LeaseEnded }
}

/// Validates the fields of a lock command, without looking at the lock table.
fn check(command: &LockCommand) -> Result<(), Rejection> {
    let message = match command {
        LockCommand::Open { ttl_ms, .. } if !TTL_MS.contains(ttl_ms) => {
            "the time to live of a session is between 1s and 1h".to_owned()
        }
        LockCommand::Claim(claim) if !is_valid(claim) => format!(
            "the name of a lock has 1 to {LOCK_NAME_BYTES_MAX} bytes without control characters, and the value of a \
             candidate 1 to {VALUE_BYTES_MAX} bytes"
        ),
        _ => return Ok(()),
    };
    Err(Rejection::refused(ErrorCode::Usage, message))
}

fn is_valid(LockClaim { number, lock, value, .. }: &LockClaim) -> bool {
    let has_value = lock.kind == LockKind::Lock || !value.is_empty();
    *number > 0 && is_lock_name(&lock.name) && value.len() <= VALUE_BYTES_MAX && has_value
}

/// The error for a client that tries to use a lease that belongs to a different client, named
/// `owner`.
pub(crate) fn foreign_lease(owner: &str) -> Rejection {
    Rejection::refused(
        ErrorCode::Forbidden,
        format!("the session belongs to {owner:?}, and only that client may use it"),
    )
}
