//! Restarts from a *cold copy*: an older copy of all nodes' directories, made while they were
//! stopped.
//!
//! Such a restart loses the end of the log, as a restore from a backup does. So the cluster must
//! begin a new *history*, which tells readers that offsets may be reused.
//!
//! 1. The operator marks each restored node. The mark records the log's current history.
//! 2. A marked node serves no request until its own state has reached a newer history.
//! 3. A marked leader begins a history. It logs the same entries as a restore, but keeps the
//!    members.
//!
//! A marked follower passes its mark on in its status reports, so one mark is enough. A mark has no
//! effect once a later history exists, so nobody has to remove it.

use graven_frame::Kind;

use crate::Replica;
use crate::clock::{cluster_time, timestamp};
use crate::context::ControlEntry;
use crate::effect::Now;
use crate::features::list::Tables;

/// A follower that was restarted from a copy of its files says so in its status report. It encodes
/// the [`ColdCopy`] as a number and applies XOR with this constant, to set it apart from the
/// report's other numbers. Any large constant would do.
const REPORTED_MARK: u64 = 0xC01D_C0B1_0000_0000;

/// A mark that says that a node's directory was replaced by an older copy of itself. The operator
/// sets it with `graven recover --cold-copy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ColdCopy {
    /// The id of the copied log's history: the timestamp of its last restore or recovery, or 0.
    /// Everything that was logged after the copy was made is lost.
    pub history: u64,
    /// Whether access tokens stay valid. If so, a token that was revoked after the copy was made
    /// works again.
    pub keeps_tokens: bool,
}

impl ColdCopy {
    /// Encodes this value as one number, for a follower's status report.
    pub(crate) fn reported(self) -> u64 {
        REPORTED_MARK ^ (self.history << 1 | u64::from(self.keeps_tokens))
    }

    /// Whether the cluster has finished restarting from this copy of its files. That is so once
    /// readers see a restore or recovery that is newer than any in the copy.
    pub(crate) fn is_over(self, tables: &Tables) -> bool {
        tables.histories.visible().current() > self.history
    }
}

impl Replica {
    /// Tells the replica that this node's directory was replaced by an older copy. Call this method
    /// before the first input.
    pub fn started_from(&mut self, copy: ColdCopy) {
        self.ctx.cold_copy = (!copy.is_over(&self.tables)).then_some(copy);
    }

    /// If a follower reports that it was restarted from an older copy of its files, marks this
    /// leader in the same way. The leader then logs the restart as a restore. `reported` are the
    /// numbers in the follower's status report.
    pub(crate) fn maybe_adopt_cold_copy(&mut self, reported: &[u64]) {
        if !self.ctx.leads() || self.ctx.cold_copy.is_some() {
            return;
        }

        let history = self.histories().current();
        let marks = [false, true].map(|keeps_tokens| ColdCopy { history, keeps_tokens });
        self.ctx.cold_copy = marks.into_iter().find(|mark| reported.contains(&mark.reported()));
    }

    /// If the cluster was restarted from an older copy of its files, proposes the entries that log
    /// this as a restore. Returns whether all of them were proposed; `false` also if this leader
    /// cannot propose them yet.
    pub(crate) fn maybe_begin_history(&mut self, now: Now) -> bool {
        let Some(copy) = self.ctx.cold_copy.filter(|copy| self.histories().current() <= copy.history) else {
            return false;
        };

        // The timestamp of the membership entry will identify this restore. The next fencing tokens
        // and revisions are also computed from it, so that they exceed the lost ones.
        let time_ms = timestamp(&self.ctx, &self.reports, now);
        let knows_time = cluster_time(&self.ctx, &self.reports, now).is_some() && time_ms > copy.history;
        if !knows_time || !self.ctx.core.may_change_membership() {
            return false;
        }
        let Some(members) = self.ctx.members.newest().filter(|members| !members.is_joint()) else { return false };
        let Ok(body) = members.encode_voiding_sessions() else { return false };
        let beginning = ControlEntry { kind: Kind::Membership, body, membership: Some(members.membership()) };

        // Propose the membership entry last. If this leader fails before then, the next leader
        // proposes the entries that are still missing.
        for entry in self.cold_copy_revocations(copy, time_ms) {
            if self.propose(now, entry).is_err() {
                return false;
            }
        }
        let Ok(index) = self.propose(now, beginning) else { return false };
        self.sessions.void(index);
        self.on_new_history();
        true
    }
}
