//! Linearizable reads without log entries or clocks (ReadIndex, thesis 6.4).
//!
//! The leader notes its commit index, then confirms that it still leads by a round of heartbeats
//! that *starts after the request*. Several rounds may be in flight, so a read waits only a
//! fraction of a round trip for its round to start. All reads that are waiting then share that
//! round. A follower forwards its reads to the leader. Every read is answered: it succeeds, or
//! fails after a change of leader or a timeout.

use std::collections::VecDeque;

use crate::core::Core;
use crate::errors::ReadError;
use crate::message::Message;
use crate::output::Output;
use crate::progress::READ_FOR_US;
use crate::quorum;
use crate::types::{Index, NodeId, Role, Tick};

/// The special token of a [`Message::ReadIndex`] that requests no read. Such a message only tells
/// the leader that clients are reading at the follower.
const READERS: u64 = 0;

/// Maximum number of reads waiting at one node; further reads get [`ReadError::Busy`]. Each read
/// takes about 40 bytes, and one round of heartbeats confirms them all.
const MAX_WAITING_READS: usize = 8_192;
/// How many rounds of heartbeats the leader may start per round trip, to confirm linearizable
/// reads.
const ROUNDS_PER_TRIP: u64 = 8;
/// Minimum time between the starts of two overlapping rounds of heartbeats. Each round costs every
/// node a message.
const ROUND_SPACING_MIN_US: u64 = 1_000;
/// Maximum number of heartbeat rounds in flight. It is reached when the followers stop answering.
const ROUNDS_MAX: usize = 2 * ROUNDS_PER_TRIP as usize;

#[derive(Debug, Clone)]
pub(crate) struct Reads {
    /// Reads that wait for the next round of heartbeats to start.
    waiting: VecDeque<Waiting>,
    /// The rounds of heartbeats in flight, oldest first, with the reads that each will confirm.
    rounds: VecDeque<Round>,
    /// How long a quorum took to answer the last confirmed round of heartbeats.
    last_round_us: u64,
    /// Reads that this follower sent to its leader.
    forwarded: VecDeque<Forwarded>,
    /// The id of the next read forwarded to the leader. The ids start at a random number, so that a
    /// reply to a read from before a restart matches no current read.
    next_token: u64,
}

#[derive(Debug, Clone)]
struct Round {
    number: u64,
    index: Index,
    started: Tick,
    reads: VecDeque<Waiting>,
}

#[derive(Debug, Clone, Copy)]
struct Waiting {
    asker: ReadOrigin,
    deadline: Tick,
}

#[derive(Debug, Clone, Copy)]
enum ReadOrigin {
    Local { id: u64 },
    Remote { node: NodeId, token: u64 },
}

#[derive(Debug, Clone, Copy)]
struct Forwarded {
    token: u64,
    id: u64,
    deadline: Tick,
}

impl Reads {
    pub(crate) fn new(first_token: u64) -> Self {
        Self {
            waiting: VecDeque::new(),
            rounds: VecDeque::new(),
            last_round_us: 0,
            forwarded: VecDeque::new(),
            next_token: first_token,
        }
    }

    fn count(&self) -> usize {
        let in_rounds: usize = self.rounds.iter().map(|round| round.reads.len()).sum();
        self.waiting.len() + self.forwarded.len() + in_rounds
    }

    pub(crate) fn deadline(&self) -> Option<Tick> {
        let waiting = self.waiting.front().map(|read| read.deadline);
        let in_rounds = self.rounds.iter().filter_map(|round| round.reads.front()).map(|read| read.deadline).min();
        let forwarded = self.forwarded.front().map(|read| read.deadline);
        [waiting, in_rounds, forwarded, self.next_round_at()].into_iter().flatten().min()
    }

    /// When to start another round of heartbeats for the waiting reads, while earlier rounds are
    /// still in flight. `None` if no read is waiting, if no round is in flight, or if `ROUNDS_MAX`
    /// rounds are in flight.
    fn next_round_at(&self) -> Option<Tick> {
        let newest = self.rounds.back().filter(|_| !self.waiting.is_empty() && self.rounds.len() < ROUNDS_MAX)?;
        Some(newest.started.after((self.last_round_us / ROUNDS_PER_TRIP).max(ROUND_SPACING_MIN_US)))
    }

    fn is_round_due(&self, now: Tick) -> bool {
        !self.waiting.is_empty() && (self.rounds.is_empty() || self.next_round_at().is_some_and(|at| at <= now))
    }
}

impl Core {
    /// Requests the read index for a linearizable read. Every append that was acknowledged before
    /// this call has an index at or below the read index.
    ///
    /// Always answered by [`Output::ReadReady`] or [`Output::ReadFailed`] with the same `id`,
    /// within [`crate::Config::read_timeout_us`] plus eight round trips.
    ///
    /// # Errors
    /// Refused at once: see [`ReadError`].
    pub fn read(&mut self, now: Tick, id: u64) -> Result<(), ReadError> {
        self.observe(now);
        let waiting = self.reads.count();
        if waiting >= MAX_WAITING_READS {
            return Err(ReadError::Busy { waiting });
        }

        let deadline = self.now.after(self.read_timeout_us());
        if self.role == Role::Leader {
            self.reads.waiting.push_back(Waiting { asker: ReadOrigin::Local { id }, deadline });
            self.maybe_start_round();
            return Ok(());
        }

        let Some(leader) = self.leader else {
            return Err(ReadError::NoLeader);
        };
        let token = self.reads.next_token.max(READERS + 1);
        self.reads.next_token = token.wrapping_add(1);
        self.reads.forwarded.push_back(Forwarded { token, id, deadline });
        self.send(leader, Message::ReadIndex { term: self.hard.term, token });
        Ok(())
    }

    /// Tells the leader that clients are waiting for records at this follower, so that the leader
    /// sends this follower each new commit index immediately. Other followers learn the commit
    /// index some milliseconds later, or with the next append.
    ///
    /// Call this method at least every half second while clients wait. It has no effect on a
    /// leader.
    pub fn report_readers(&mut self, now: Tick) {
        self.observe(now);
        if let Some(leader) = self.leader.filter(|leader| *leader != self.config.id) {
            self.send(leader, Message::ReadIndex { term: self.hard.term, token: READERS });
        }
    }

    pub(crate) fn on_read_index(&mut self, from: NodeId, token: u64) {
        let follower = self.follower_at(from).filter(|_| self.role == Role::Leader);
        if let Some(at) = follower {
            self.progress[at].read_until = self.now.after(READ_FOR_US);
            self.maybe_send_commit(at);
        }
        if token == READERS {
            return;
        }

        if follower.is_none() || self.reads.count() >= MAX_WAITING_READS {
            let reply = Message::ReadIndexReply { term: self.hard.term, token, index: None };
            return self.send(from, reply);
        }

        let deadline = self.now.after(self.read_timeout_us());
        let asker = ReadOrigin::Remote { node: from, token };
        self.reads.waiting.push_back(Waiting { asker, deadline });
        self.maybe_start_round();
    }

    pub(crate) fn on_read_index_reply(&mut self, from: NodeId, token: u64, index: Option<Index>) {
        if self.leader != Some(from) || self.role == Role::Leader {
            return;
        }
        let Some(at) = self.reads.forwarded.iter().position(|read| read.token == token) else {
            return;
        };
        if let Some(read) = self.reads.forwarded.remove(at) {
            self.outputs.push_back(match index {
                Some(index) => Output::ReadReady { id: read.id, index },
                None => Output::ReadFailed { id: read.id },
            });
        }
    }

    /// Broadcasts a heartbeat to confirm the waiting reads, unless another round has just started.
    /// A new leader first waits until an entry of its own term is committed (thesis 6.4, step 1).
    pub(crate) fn maybe_start_round(&mut self) {
        if !self.reads.is_round_due(self.now) || !self.is_established() {
            return;
        }

        self.broadcast_heartbeat();
        let reads = std::mem::take(&mut self.reads.waiting);
        self.reads.rounds.push_back(Round { number: self.round, index: self.commit, started: self.now, reads });
        self.maybe_confirm_round();
    }

    /// Completes the reads of every confirmed round of heartbeats. A round is confirmed once a
    /// quorum has answered its heartbeat or a later one.
    pub(crate) fn maybe_confirm_round(&mut self) {
        while let Some(round) = self.pop_confirmed_round() {
            self.reads.last_round_us = self.now.since(round.started);
            for read in round.reads {
                self.answer(read, Some(round.index));
            }
        }
        self.maybe_start_round();
    }

    fn pop_confirmed_round(&mut self) -> Option<Round> {
        let number = self.reads.rounds.front()?.number;
        let heard = |node| self.read_round_reached(node) >= number;
        if !quorum::agreed(self.log.membership(), heard) {
            return None;
        }
        self.reads.rounds.pop_front()
    }

    fn answer(&mut self, read: Waiting, index: Option<Index>) {
        match (read.asker, index) {
            (ReadOrigin::Local { id }, Some(index)) => self.outputs.push_back(Output::ReadReady { id, index }),
            (ReadOrigin::Local { id }, None) => self.outputs.push_back(Output::ReadFailed { id }),
            (ReadOrigin::Remote { node, token }, index) => {
                self.send(node, Message::ReadIndexReply { term: self.hard.term, token, index });
            }
        }
    }

    /// Fails all pending linearizable reads, because this leader is stepping down.
    pub(crate) fn fail_reads(&mut self) {
        let rounds = std::mem::take(&mut self.reads.rounds);
        let waiting = std::mem::take(&mut self.reads.waiting);
        for read in rounds.into_iter().flat_map(|round| round.reads).chain(waiting) {
            self.answer(read, None);
        }
    }

    /// Fails the linearizable reads that this follower had forwarded to the previous leader.
    pub(crate) fn fail_forwarded_reads(&mut self) {
        while let Some(read) = self.reads.forwarded.pop_front() {
            self.outputs.push_back(Output::ReadFailed { id: read.id });
        }
    }

    pub(crate) fn tick_reads(&mut self) {
        let now = self.now;
        while let Some(read) = pop_due(&mut self.reads.forwarded, |read| now >= read.deadline) {
            self.outputs.push_back(Output::ReadFailed { id: read.id });
        }
        while let Some(read) = pop_due(&mut self.reads.waiting, |read| now >= read.deadline) {
            self.answer(read, None);
        }
        for at in 0..self.reads.rounds.len() {
            while let Some(read) = pop_due(&mut self.reads.rounds[at].reads, |read| now >= read.deadline) {
                self.answer(read, None);
            }
        }

        self.maybe_start_round();
    }
}

fn pop_due<T>(queue: &mut VecDeque<T>, is_due: impl Fn(&T) -> bool) -> Option<T> {
    if queue.front().is_some_and(is_due) { queue.pop_front() } else { None }
}
