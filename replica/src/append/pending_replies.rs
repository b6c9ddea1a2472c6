//! Replies that cannot be sent yet, because they wait for a commit or for a confirmation of
//! leadership.
//!
//! An append is acknowledged only after its entry is committed.
//!
//! Other answers (duplicate, conflict, fenced, expired, gap) write no entry, but depend on the log
//! as it was when the request was checked. Such an answer waits until that part of the log is
//! committed, and a later heartbeat round has confirmed the leader. Otherwise a deposed leader
//! could answer from entries that never commit, or miss its successor's entries. If leadership is
//! lost first, the client is told that the outcome is unknown.

use std::collections::{BTreeMap, HashMap, VecDeque};

use graven_raft::Index;

use crate::effect::{Answer, Rejection, RequestId};
use crate::offsets::LogOffset;

pub(crate) type Ready = (RequestId, Result<Answer, Rejection>);

/// What a linearizable read waits for once it has its read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadWait {
    /// The entries up to that index are committed and in this node's memory.
    Committed,
    /// They are also synced here, and visible to readers.
    Readable,
}

/// Replies that wait for a commit or for a heartbeat round that confirms the leader.
#[derive(Debug, Default)]
pub(crate) struct PendingReplies {
    /// Answers that are ready to send. They are sent when the replica has processed its current
    /// input.
    pub(crate) ready: Vec<Ready>,
    /// Answers to send when a log entry is committed, grouped by the index of that entry.
    placed: VecDeque<(Index, Vec<(RequestId, Answer)>)>,
    /// Answers held until the log is committed up to an index.
    held: VecDeque<(Index, Ready)>,
    /// Answers that wait for a heartbeat round to confirm the leader, by round id. Each answer is
    /// stored with a log index that must also be committed first. The map is a `BTreeMap`, so that
    /// draining it is deterministic.
    rounds: BTreeMap<u64, Vec<(Index, Ready)>>,
    /// Linearizable reads that wait for a heartbeat round to confirm the leader, by round id.
    reads: HashMap<u64, (RequestId, ReadWait)>,
    /// Linearizable reads for which leadership is confirmed. Each waits for its read index.
    reads_at: VecDeque<(Index, RequestId, ReadWait)>,
}

impl PendingReplies {
    /// Sends `answer` to `request` once the entry at `index` is committed.
    pub(crate) fn on_commit(&mut self, index: Index, request: RequestId, answer: Answer) {
        match self.placed.back_mut() {
            Some((at, list)) if *at == index => list.push((request, answer)),
            _ => self.placed.push_back((index, vec![(request, answer)])),
        }
    }

    /// Delays an answer until heartbeat round `id` confirms the leader and the log is committed up
    /// to `index`.
    pub(crate) fn defer_for_round(&mut self, id: u64, index: Index, ready: Ready) {
        self.rounds.entry(id).or_default().push((index, ready));
    }

    /// Registers a linearizable read that waits for heartbeat round `id` to determine its read
    /// index.
    pub(crate) fn read(&mut self, id: u64, request: RequestId, wait: ReadWait) {
        self.reads.insert(id, (request, wait));
    }

    pub(crate) fn refuse(&mut self, requests: impl Iterator<Item = RequestId>, rejection: &Rejection) {
        self.ready.extend(requests.map(|request| (request, Err(rejection.clone()))));
    }

    /// Marks as ready to send the answers that waited for the log to be committed up to `index`.
    pub(crate) fn committed(&mut self, index: Index) {
        while self.placed.front().is_some_and(|(at, _)| *at <= index)
            && let Some((_, list)) = self.placed.pop_front()
        {
            self.ready.extend(list.into_iter().map(|(request, answer)| (request, Ok(answer))));
        }
        while self.held.front().is_some_and(|(at, _)| *at <= index)
            && let Some((_, ready)) = self.held.pop_front()
        {
            self.ready.push(ready);
        }
    }

    /// Handles the success of heartbeat round `id`, which confirmed the leader with the read index
    /// `index`. Answers that depend on entries above the index `committed` move to the queue
    /// `held`. That queue stays sorted by index, because heartbeat rounds end in order.
    pub(crate) fn round_confirmed(&mut self, id: u64, index: Index, committed: Index) {
        for (at, ready) in self.rounds.remove(&id).into_iter().flatten() {
            if at <= committed {
                self.ready.push(ready);
            } else {
                self.held.push_back((at, ready));
            }
        }
        if let Some((request, wait)) = self.reads.remove(&id) {
            self.reads_at.push_back((index, request, wait));
        }
    }

    /// Handles the failure of heartbeat round `id`, due to a lost leadership or a missing quorum.
    pub(crate) fn round_failed(&mut self, id: u64) {
        for (_, (request, _)) in self.rounds.remove(&id).into_iter().flatten() {
            self.ready.push((request, Err(Rejection::LostLeadership { leader: None })));
        }
        if let Some((request, _)) = self.reads.remove(&id) {
            self.ready.push((request, Err(Rejection::ReadFailed)));
        }
    }

    /// Answers the linearizable reads that need not wait any longer. The log is readable up to the
    /// entry `index`, which ends at `next_offset`.
    pub(crate) fn readable(&mut self, index: Index, next_offset: LogOffset, committed: Index) {
        let ready = &mut self.ready;
        self.reads_at.retain(|(at, request, wait)| {
            let is_ready = *at <= index || (*wait == ReadWait::Committed && *at <= committed);
            if is_ready {
                ready.push((*request, Ok(Answer::ReadIndex { next_offset })));
            }
            !is_ready
        });
    }

    /// Handles a loss of leadership. Every request that waits for a commit is told that its outcome
    /// is unknown.
    pub(crate) fn deposed(&mut self, rejection: &Rejection) {
        let placed = self.placed.drain(..).flat_map(|(_, list)| list).map(|(request, _)| request);
        let held = self.held.drain(..).map(|(_, (request, _))| request);
        let rounds = std::mem::take(&mut self.rounds).into_values().flatten().map(|(_, (request, _))| request);
        let requests = placed.chain(held).chain(rounds);
        self.ready.extend(requests.map(|request| (request, Err(rejection.clone()))));
    }

    pub(crate) fn waiting(&self) -> usize {
        self.placed.iter().map(|(_, list)| list.len()).sum::<usize>()
            + self.held.len()
            + self.rounds.len()
            + self.reads.len()
    }
}
