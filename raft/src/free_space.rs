//! Handling of full disks: tracks which nodes have space for records, and moves leadership to one
//! of them.
//!
//! The driver reports this node's disk by [`Core::set_disk_full`]; followers report theirs in
//! answers to heartbeats. A full disk still stores votes and control entries in reserved space, so
//! the protocol continues; only client records are refused.
//!
//! | disks with free space | effect |
//! |---|---|
//! | a quorum, the leader's among them | none |
//! | a quorum, not the leader's | hand-over to the most up-to-date follower with free space |
//! | no quorum | the leader stays and refuses records; trims and membership changes go on |

use crate::core::Core;
use crate::quorum;
use crate::types::{Index, NodeId, Role, Tick};

/// Whether the leader and a quorum have free disk space for records, as far as the leader knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterSpace {
    /// This node and a quorum have free disk space, so appends are accepted.
    Here,
    /// A quorum has free disk space but this leader does not, so it is handing over leadership.
    /// Retry in a moment.
    Elsewhere,
    /// No quorum has free disk space, or a leader with a full disk failed to hand over in time.
    Nowhere,
}

/// Tracks whether this node's disk is full, and this node's attempts to hand over leadership
/// because of the full disk.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SpaceWatch {
    pub(crate) full: bool,
    /// The time at which this leader began trying to hand over leadership because its disk is full.
    handing_over_since: Option<Tick>,
    /// The earliest time for the next attempt to transfer leadership.
    next_attempt: Tick,
}

/// How long a follower may be silent before the leader stops counting on that follower's free
/// space. This applies only while some node's disk is full. A longer wait would give clients
/// timeouts instead of clear refusals. A shorter wait would mistake late heartbeat replies on a
/// busy machine for silence.
const SILENT_US: u64 = 1_000_000;
/// How long a leader with a full disk tries to transfer leadership before it refuses appends. Long
/// enough for a follower to catch up, and shorter than the timeouts of most clients.
const HAND_OVER_MAX_US: u64 = 8_000_000;

impl Core {
    /// Reports whether this node's disk has no space for records. A follower passes the flag on to
    /// its leader immediately when it changes, and also in every heartbeat reply.
    pub fn set_disk_full(&mut self, now: Tick, full: bool) {
        self.observe(now);
        let changed = std::mem::replace(&mut self.space.full, full) != full;
        if changed
            && let Some(leader) = self.leader
            && leader != self.config.id
        {
            // Tell the leader about the disk's state now. By the next heartbeat, a busy leader
            // could have filled the disk space that this follower reserves for entries in flight.
            let reply = self.heartbeat_reply(0);
            self.send(leader, reply);
        }
        self.tick_space();
    }

    /// Reports that a write is waiting because the disk is full. A full disk is not a stalled disk,
    /// so this restarts the stall timers of all writes in flight.
    pub fn write_waits_for_space(&mut self, now: Tick) {
        self.observe(now);
        self.restart_disk_watch();
    }

    /// Whether this node and a quorum have free disk space for records. The result is meaningful
    /// only on a leader, because other nodes know only their own disk.
    #[must_use]
    pub fn cluster_space(&self) -> ClusterSpace {
        let any_full = self.space.full || self.progress.iter().any(|follower| follower.full);
        if !any_full {
            return ClusterSpace::Here;
        }
        if !quorum::agreed(self.log.membership(), |node| self.has_space(node)) {
            return ClusterSpace::Nowhere;
        }

        let gave_up = |since: Tick| self.now.since(since) >= HAND_OVER_MAX_US;
        if !self.space.full {
            ClusterSpace::Here
        } else if self.space.handing_over_since.is_some_and(gave_up) {
            ClusterSpace::Nowhere
        } else {
            ClusterSpace::Elsewhere
        }
    }

    /// Whether a quorum of nodes both has free disk space and holds all committed entries. If not,
    /// the leader must propose no more records.
    ///
    /// Without this rule, commits would rely on full disks and use up their reserved space. Once
    /// the remaining disks filled up too, no quorum could store the trim entry that frees space.
    #[must_use]
    pub fn free_disks_keep_up(&self) -> bool {
        let any_full = self.space.full || self.progress.iter().any(|follower| follower.full);
        let held = |node: NodeId| match self.progress.iter().find(|follower| follower.node == node) {
            _ if !self.has_space(node) => Index(0),
            Some(follower) => follower.counted(),
            None => self.durable,
        };
        !any_full || quorum::reached(self.log.membership(), held).is_none_or(|held| held >= self.commit)
    }

    fn has_space(&self, node: NodeId) -> bool {
        if node == self.config.id {
            return !self.space.full;
        }
        let follower = self.progress.iter().find(|follower| follower.node == node);
        let silent_us = SILENT_US + 4 * self.round_trip_us(node);
        follower.is_some_and(|follower| !follower.full && self.now.since(follower.heard) < silent_us)
    }

    /// Hands over leadership if this leader's disk is full and a quorum still has free disk space.
    pub(crate) fn tick_space(&mut self) {
        let elsewhere = self.role == Role::Leader
            && self.space.full
            && quorum::agreed(self.log.membership(), |node| self.has_space(node));
        if !elsewhere {
            self.space.handing_over_since = None;
            return;
        }

        self.space.handing_over_since.get_or_insert(self.now);
        if self.transfer.is_some() || self.now < self.space.next_attempt {
            return;
        }
        if let Some(successor) = self.best_follower_with_space() {
            // Pause between attempts: a leadership transfer blocks all proposals, including the
            // trims that would free disk space.
            self.space.next_attempt = self.now.after(2 * self.peer_timeout_us(successor));
            self.begin_transfer(successor);
        }
    }

    fn best_follower_with_space(&self) -> Option<NodeId> {
        let able = self.progress.iter().filter(|follower| {
            let voter = self.log.membership().is_voter(follower.node);
            voter && follower.lost.is_none() && self.has_space(follower.node)
        });
        able.max_by_key(|follower| self.rank_as_successor(follower)).map(|follower| follower.node)
    }
}
