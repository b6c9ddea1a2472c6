//! The bounds of a search.

use std::fmt;

use graven_raft::Message;

use crate::input::{Body, Input, Members, Packet};
use crate::node::{Node, RANKS_PER_TERM};

#[derive(Clone, Default)]
pub(crate) struct Bounds {
    /// The highest term.
    pub(crate) term: u64,
    /// How many of a leader's appends to each follower can arrive. Later ones are lost.
    pub(crate) appends: u64,
    /// How many of a leader's rounds of heartbeats can arrive. The first leaves at its election.
    pub(crate) heartbeats: u64,
    /// The nodes that may time out.
    pub(crate) timing_out: Vec<u64>,
    /// The memberships that a leader may propose. If there are none, it proposes records.
    pub(crate) memberships: Vec<Members>,
    pub(crate) budget: Budget,
}

impl Bounds {
    pub(crate) fn admit(&self, node: &Node) -> bool {
        node.core.term().0 <= self.term && node.unsynced_writes() <= WRITES_MAX
    }

    pub(crate) fn can_arrive(&self, packet: &Packet) -> bool {
        match packet.body {
            Body::Append(head, _) => head.request % RANKS_PER_TERM < self.appends,
            Body::Message(Message::Heartbeat { round, .. }) => round <= self.heartbeats,
            _ => true,
        }
    }
}

/// How many events of each kind a run may still have, at all nodes together.
#[derive(Clone, Copy, Default)]
pub(crate) struct Budget {
    pub(crate) timeouts: u8,
    pub(crate) crashes: u8,
    pub(crate) proposals: u8,
    pub(crate) transfers: u8,
    pub(crate) installs: u8,
}

impl Budget {
    /// The budget after `input`; `None` if it does not allow that input.
    pub(crate) fn after(mut self, input: &Input) -> Option<Budget> {
        let left = match input {
            Input::Timeout => &mut self.timeouts,
            Input::Crash => &mut self.crashes,
            Input::Propose(_) => &mut self.proposals,
            Input::Transfer(_) => &mut self.transfers,
            Input::Install(_) => &mut self.installs,
            Input::Receive(_) | Input::Sync | Input::Pause | Input::Heartbeat | Input::Trim => return Some(self),
        };
        *left = left.checked_sub(1)?;
        Some(self)
    }

    pub(crate) fn includes(self, other: Budget) -> bool {
        self.timeouts >= other.timeouts
            && self.crashes >= other.crashes
            && self.proposals >= other.proposals
            && self.transfers >= other.transfers
            && self.installs >= other.installs
    }
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Budget { timeouts, crashes, proposals, transfers, installs } = self.budget;

        write!(f, "term {}, timeouts {timeouts} at nodes {:?}, crashes {crashes}, ", self.term, self.timing_out)?;
        write!(f, "transfers {transfers}, installs {installs}, unsynced writes {WRITES_MAX}, proposals {proposals}")?;
        if !self.memberships.is_empty() {
            write!(f, " of {:?}", self.memberships)?;
        }
        write!(f, "; for each follower and term, appends {} and heartbeats {}", self.appends, self.heartbeats)
    }
}

/// The most unsynced writes of one node. Without a bound, a core that writes for each duplicate of
/// a message would have no end of states.
const WRITES_MAX: usize = 4;
