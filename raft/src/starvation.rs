//! A leader gives way if its heartbeats arrive and its entries do not.
//!
//! A link that loses only large packets passes every check of liveness, and commits nothing. A
//! follower *starves* if it answers heartbeats, is neither full nor syncing, lacks entries, and has
//! got no byte of them for a time that the driver chooses. The leader steps down if starving
//! followers block every quorum.
//!
//! The former leader has the longest log, and would win the next election. So it gets a
//! [`Handicap`], which delays its candidacy. Neither rule touches safety.
//!
//! One large entry can take minutes on a slow link, and only the driver sees its bytes arrive. So
//! a leader gives way only if its driver calls [`Core::bytes_delivered`] and
//! [`Core::maybe_give_way_for_links`].

use crate::core::Core;
use crate::progress::{Progress, ProgressState};
use crate::quorum;
use crate::types::{NodeId, Role, Tick};

/// How long a node that has given way does not stand for election. The other nodes need this time
/// to elect one of themselves, if their disks are slow.
const CAMPAIGN_PAUSE_US: u64 = 10_000_000;
/// How long after giving way each message of a leader restarts [`CAMPAIGN_PAUSE_US`], so that the
/// node also refuses transfers. A successor with bad links gives way within this time, so a third
/// node gets its turn, and two nodes with bad links do not alternate for ever.
const HELD_BACK_US: u64 = 90_000_000;

/// The delay of a node's campaigns after it has given way.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Handicap {
    /// The node starts no election before this time.
    pub(crate) campaigns_from: Tick,
    /// From this time on, a leader's message does not restart the pause.
    ends: Tick,
}

impl Handicap {
    /// Restarts the pause at a leader's message, so that the pause also covers the election after
    /// that leader's term.
    pub(crate) fn on_leader(&mut self, now: Tick) {
        if now < self.ends {
            self.campaigns_from = now.after(CAMPAIGN_PAUSE_US);
        }
    }
}

impl Core {
    /// Reports that bytes of entries have reached `follower`, though perhaps no whole append.
    #[doc(hidden)]
    pub fn bytes_delivered(&mut self, now: Tick, follower: NodeId) {
        self.observe(now);
        if let Some(at) = self.follower_at(follower) {
            self.progress[at].fed_at = self.now;
        }
    }

    /// Whether the followers that answer and have disk space form a quorum without this leader.
    #[doc(hidden)]
    #[must_use]
    pub fn has_successors(&self) -> bool {
        quorum::agreed(self.log.membership(), |node| self.ready_follower(node).is_some())
    }

    /// Steps down if this leader's entries have not reached a quorum for `patience_us`, and returns
    /// whether it did. Call this after each [`Core::tick`].
    #[doc(hidden)]
    pub fn maybe_give_way_for_links(&mut self, patience_us: u64) -> bool {
        for at in 0..self.progress.len() {
            if !self.awaits_entries(&self.progress[at]) {
                self.progress[at].fed_at = self.now;
            }
        }

        if self.role != Role::Leader || !self.is_blocked_by_links(patience_us) {
            return false;
        }
        self.handicap =
            Handicap { campaigns_from: self.now.after(CAMPAIGN_PAUSE_US), ends: self.now.after(HELD_BACK_US) };
        self.become_follower(self.hard.term, None, None);
        true
    }

    fn is_blocked_by_links(&self, patience_us: u64) -> bool {
        let membership = self.log.membership();
        let starves = |follower: &Progress| self.now.since(follower.fed_at) >= patience_us;
        if !self.progress.iter().any(|follower| starves(follower) && membership.is_voter(follower.node)) {
            return false;
        }

        // A checkpoint would take the same bad link as the entries.
        let is_fed = |follower: &Progress| !starves(follower) && follower.state != ProgressState::Snapshot;
        !quorum::agreed(membership, |node| node == self.config.id || self.ready_follower(node).is_some_and(is_fed))
    }

    fn ready_follower(&self, node: NodeId) -> Option<&Progress> {
        self.follower_at(node).map(|at| &self.progress[at]).filter(|follower| self.is_ready(follower))
    }

    /// Whether `follower` answers heartbeats and has disk space.
    fn is_ready(&self, follower: &Progress) -> bool {
        self.is_alive(follower) && !follower.full
    }

    /// Whether `follower` lacks entries, and is not busy with a sync or a checkpoint.
    fn awaits_entries(&self, follower: &Progress) -> bool {
        let stored = follower.matched.max(follower.last_acked);
        let has_work = follower.received > stored || follower.state == ProgressState::Snapshot;
        self.is_ready(follower) && !has_work && stored < self.log.last()
    }
}
