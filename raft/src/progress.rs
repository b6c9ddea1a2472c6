//! Replication progress of one follower, as its leader sees it.
//!
//! A follower is in one of three modes. `Probe` sends one append at a time until the logs are known
//! to match; `Replicate` keeps a window of appends in flight; `Snapshot` waits for the driver to
//! install a checkpoint. Invariants, checked by [`Progress::check`] after every step in tests and
//! simulation:
//!
//! - `matched < next`, and `matched` falls within a term only together with an alarm for lost
//!   entries;
//! - in `Probe` at most one append is requested or in flight; in `Snapshot` none;
//! - requests in flight ascend, and `inflight_bytes` is their sum.
//!
//! Every append has a request id and a deadline, so that no wait is endless. Each return to `Probe`
//! starts a new epoch, so that answers to earlier appends are recognised. Source: Raft paper 5.3;
//! thesis 10.2.1 (pipelining).

use std::collections::VecDeque;

use crate::catch_up::CatchUp;
use crate::types::{Index, NodeId, Tick};

/// How long the leader assumes that clients are reading at a follower, after that follower asked
/// for a read index or reported waiting clients. During this time the leader sends the follower
/// each new commit index immediately.
pub(crate) const READ_FOR_US: u64 = 1_000_000;

/// How the leader sends entries to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgressState {
    /// The leader sends one append at a time, until it knows where the two logs match.
    Probe,
    /// The logs match, so appends are pipelined as far as flow control allows.
    Replicate,
    /// The leader sends no appends until the follower has installed a checkpoint.
    Snapshot,
}

/// Replication progress of one follower, for status reports and decisions of the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Follower {
    /// The follower's id. Learners are tracked like voters.
    pub node: NodeId,
    /// The highest index known to be durable on the follower (`matchIndex`).
    pub matched: Index,
    /// The index of the next entry to send to the follower (`nextIndex`); always above `matched`.
    pub next: Index,
    /// Whether the follower is being probed, receives pipelined appends, or needs a checkpoint.
    pub state: ProgressState,
    /// Bytes of entries that were sent to the follower and are not acknowledged yet.
    pub inflight_bytes: u64,
    /// When the follower's last message of this term arrived.
    pub heard: Tick,
    /// The sequence number of the latest heartbeat that the follower answered; compare it with
    /// [`crate::Core::heartbeat_round`].
    pub round: u64,
    /// If the follower has lost entries that it had acknowledged: the highest index that it had
    /// acknowledged. The follower does not count towards the commit quorum until its log reaches
    /// this index again. `None` otherwise.
    pub lost: Option<Index>,
    /// Whether the follower's last heartbeat reply said that its disk is full.
    pub full: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Progress {
    pub(crate) node: NodeId,
    pub(crate) matched: Index,
    pub(crate) next: Index,
    pub(crate) state: ProgressState,
    pub(crate) epoch: u64,
    /// The append that the driver was asked to send and has not yet reported by `sent`.
    pub(crate) requested: Option<RequestedAppend>,
    pub(crate) inflight: VecDeque<Inflight>,
    pub(crate) inflight_bytes: u64,
    /// The highest index that the follower has received, by its last heartbeat reply. It may not be
    /// durable there yet.
    pub(crate) received: Index,
    /// The index in the follower's last acknowledgement, even if that was of an earlier epoch.
    pub(crate) last_acked: Index,
    /// The time from the sending of the latest acknowledged entries to their acknowledgement.
    pub(crate) store_us: u64,
    /// When the follower last got bytes of entries, or was not waiting for any.
    pub(crate) fed_at: Tick,
    /// Total bytes of the appends that the follower has acknowledged to this leader.
    pub(crate) acked_bytes: u64,
    pub(crate) catch_up: CatchUp,
    /// The flow-control window: sending to the follower pauses at this many unacknowledged bytes.
    pub(crate) window_bytes: u64,
    /// Bandwidth-delay product of the connection to the follower; 0 until the driver calls
    /// [`crate::Core::set_window`].
    pub(crate) path_bytes: u64,
    /// Appends to the follower are paused until this time, or until it sends a reply.
    pub(crate) paused_until: Option<Tick>,
    /// Whether the next probe of the follower's log carries entries. The leader includes entries
    /// when the follower is likely to accept them.
    pub(crate) probe_with_entries: bool,
    /// The highest commit index sent to the follower, in any kind of message.
    pub(crate) commit_sent: Index,
    /// Until this time the leader assumes that clients are reading at the follower, and sends the
    /// follower each new commit index immediately.
    pub(crate) read_until: Tick,
    /// When to send the follower the new commit index in a separate message, unless an append
    /// delivers that index earlier.
    pub(crate) commit_due: Option<Tick>,
    pub(crate) heard: Tick,
    /// Start of the timer that detects a stuck follower. The timer restarts when `matched` grows,
    /// and when an append is sent while no other append is in flight.
    pub(crate) advanced_at: Tick,
    /// The sequence number of the latest heartbeat that the follower answered.
    pub(crate) round: u64,
    /// If the follower has lost entries that it had acknowledged: the index that it must reach
    /// again to count towards the commit quorum. `None` otherwise.
    pub(crate) lost: Option<Index>,
    /// Whether the follower's last heartbeat reply said that its disk is full.
    pub(crate) full: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestedAppend {
    pub(crate) request: u64,
    pub(crate) prev: Index,
    pub(crate) empty: bool,
    pub(crate) commit: Index,
    pub(crate) deadline: Tick,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Inflight {
    pub(crate) request: u64,
    pub(crate) last: Index,
    pub(crate) bytes: u64,
    pub(crate) sent_at: Tick,
    pub(crate) deadline: Tick,
    /// The follower's match index when this append was sent. If the reply shows a shorter log, the
    /// follower has lost entries. A refusal alone does not prove a loss, because appends can be
    /// reordered.
    pub(crate) matched: Index,
}

impl Progress {
    /// Initial progress of a follower. The first probe assumes that its log holds the entry `last`.
    pub(crate) fn new(node: NodeId, last: Index, now: Tick, window_bytes: u64) -> Self {
        Self {
            node,
            matched: Index(0),
            next: last.next(),
            state: ProgressState::Probe,
            epoch: 1,
            requested: None,
            inflight: VecDeque::new(),
            inflight_bytes: 0,
            received: Index(0),
            last_acked: Index(0),
            store_us: 0,
            fed_at: now,
            acked_bytes: 0,
            catch_up: CatchUp::default(),
            window_bytes,
            path_bytes: 0,
            paused_until: None,
            probe_with_entries: true,
            commit_sent: Index(0),
            // Assume at first that clients are reading at the follower, because the follower has
            // had no time to report its readers to this new leader.
            read_until: now.after(READ_FOR_US),
            commit_due: None,
            heard: now,
            advanced_at: now,
            round: 0,
            lost: None,
            full: false,
        }
    }

    /// The match index that this follower contributes to the commit quorum: 0 while the follower
    /// lacks entries that it had acknowledged.
    pub(crate) fn counted(&self) -> Index {
        if self.lost.is_some() { Index(0) } else { self.matched }
    }

    /// Returns to the `Probe` state, in which the leader searches for the point where the logs
    /// match. Replies to appends that are still in flight will be ignored.
    pub(crate) fn become_probe(&mut self, next: Index) {
        self.state = ProgressState::Probe;
        self.epoch += 1;
        self.next = next.max(self.matched.next());
        self.forget_inflight();
        self.paused_until = None;
    }

    pub(crate) fn become_replicate(&mut self) {
        self.state = ProgressState::Replicate;
        self.next = self.matched.next();
        self.forget_inflight();
    }

    pub(crate) fn become_snapshot(&mut self) {
        self.state = ProgressState::Snapshot;
        self.epoch += 1;
        self.forget_inflight();
    }

    pub(crate) fn forget_inflight(&mut self) {
        self.requested = None;
        self.inflight.clear();
        self.inflight_bytes = 0;
    }

    /// Whether the leader may send this follower another append. `last` is the last index of the
    /// leader's log.
    pub(crate) fn may_append(&self, now: Tick, last: Index, window_messages: usize) -> bool {
        if self.requested.is_some() || self.paused_until.is_some_and(|until| now < until) {
            return false;
        }
        match self.state {
            ProgressState::Probe => self.inflight.is_empty(),
            // A follower with a full disk accepts only control entries, not records. Send one
            // append at a time, because the follower may drop any append.
            ProgressState::Replicate if self.full => self.next <= last && self.inflight.is_empty(),
            ProgressState::Replicate => {
                self.next <= last && self.inflight_bytes < self.window_bytes && self.inflight.len() < window_messages
            }
            ProgressState::Snapshot => false,
        }
    }

    pub(crate) fn push_inflight(&mut self, sent: Inflight) {
        self.inflight_bytes += sent.bytes;
        self.inflight.push_back(sent);
    }

    /// Handles the follower's acknowledgement of all entries up to index `matched`. Returns whether
    /// the follower's match index grew.
    pub(crate) fn on_matched(&mut self, now: Tick, matched: Index) -> bool {
        while let Some(front) = self.inflight.front().filter(|sent| sent.last <= matched) {
            self.inflight_bytes -= front.bytes;
            self.acked_bytes += front.bytes;
            if front.last > self.matched {
                self.store_us = now.since(front.sent_at);
            }
            self.inflight.pop_front();
        }
        if matched <= self.matched {
            return false;
        }

        self.matched = matched;
        self.next = self.next.max(matched.next());
        self.advanced_at = now;
        self.fed_at = now;
        if self.lost.is_some_and(|lost| matched >= lost) {
            self.lost = None;
        }
        true
    }

    /// Handles the follower's report that it has received the entries up to `index`.
    pub(crate) fn on_received(&mut self, now: Tick, index: Index) {
        if index > self.received {
            self.fed_at = now;
        }
        self.received = index;
    }

    /// Whether the oldest append in flight has arrived, so that only the follower's sync is
    /// missing.
    pub(crate) fn is_syncing(&self) -> bool {
        self.inflight.front().is_some_and(|sent| sent.last <= self.received)
    }

    /// The time of the leader's next timeout or delayed message for this follower; `None` if there
    /// is none.
    pub(crate) fn deadline(&self) -> Option<Tick> {
        let requested = self.requested.as_ref().map(|requested| requested.deadline);
        let sent = self.inflight.front().map(|sent| sent.deadline);
        [requested, sent, self.paused_until, self.commit_due].into_iter().flatten().min()
    }

    pub(crate) fn view(&self) -> Follower {
        Follower {
            node: self.node,
            matched: self.matched,
            next: self.next,
            state: self.state,
            inflight_bytes: self.inflight_bytes,
            heard: self.heard,
            round: self.round,
            lost: self.lost,
            full: self.full,
        }
    }

    /// Checks the invariants in the module's documentation.
    pub(crate) fn check(&self, last: Index, window_messages: usize) -> Result<(), String> {
        let node = self.node;
        if self.matched >= self.next || self.matched > last {
            return Err(format!("node {node}: matched {}, next {}, log ends at {last}", self.matched, self.next));
        }

        let outstanding = self.inflight.len() + usize::from(self.requested.is_some());
        let max_outstanding = match self.state {
            ProgressState::Probe => 1,
            ProgressState::Replicate => window_messages + 1,
            ProgressState::Snapshot => 0,
        };
        if outstanding > max_outstanding {
            return Err(format!("node {node}: {outstanding} appends outstanding in {:?}", self.state));
        }

        if self.inflight_bytes != self.inflight.iter().map(|sent| sent.bytes).sum::<u64>() {
            return Err(format!("node {node}: bytes in flight do not add up"));
        }
        if self.inflight.iter().zip(self.inflight.iter().skip(1)).any(|(a, b)| a.request >= b.request) {
            return Err(format!("node {node}: requests in flight do not ascend"));
        }
        Ok(())
    }
}
