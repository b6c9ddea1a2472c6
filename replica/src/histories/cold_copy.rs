//! The start of a new history after all nodes went back to a cold copy.
//!
//! The operator marks each restored node with the history that its log has. A marked node serves no
//! request until a later history is visible. A marked leader begins that history with the entries
//! of a restore, but keeps the members. A marked follower passes its mark on in its reports, so one
//! mark is enough. A mark has no effect once a later history exists, so nobody has to remove it.

use graven_frame::Kind;

use crate::Replica;
use crate::clock::{cluster_time, timestamp};
use crate::context::ControlEntry;
use crate::effect::Now;
use crate::features::list::Tables;
use crate::hooks::ReplicaHooks;

/// The constant with which a [`ColdCopy`] is combined to encode it in a follower's status report.
/// Any large number would do.
const REPORTED_MARK: u64 = 0xC01D_C0B1_0000_0000;

/// The operator's statement that a node's files are an older copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ColdCopy {
    /// The history of the copied log, whose end is lost.
    pub history: u64,
    /// Whether access tokens stay valid, although their revocations may be lost.
    pub keeps_tokens: bool,
}

impl ColdCopy {
    /// Encodes this value as one number, for a follower's status report.
    pub(crate) fn reported(self) -> u64 {
        REPORTED_MARK ^ (self.history << 1 | u64::from(self.keeps_tokens))
    }

    /// Whether the return to this cold copy is complete: readers see a history that began after the
    /// copy's history.
    pub(crate) fn is_over(self, tables: &Tables) -> bool {
        tables.histories.visible().current() > self.history
    }
}

impl Replica {
    /// Notes that this node has started from a cold copy. Call this method before the first input.
    pub fn started_from(&mut self, copy: ColdCopy) {
        self.ctx.cold_copy = (!copy.is_over(&self.tables)).then_some(copy);
    }

    /// If a follower reports that it has started from a cold copy, this leader acts as if it had
    /// done so too. `reported` are the numbers in the follower's status report.
    pub(crate) fn maybe_adopt_cold_copy(&mut self, reported: &[u64]) {
        if !self.ctx.leads() || self.ctx.cold_copy.is_some() {
            return;
        }

        let history = self.histories().current();
        let marks = [false, true].map(|keeps_tokens| ColdCopy { history, keeps_tokens });
        self.ctx.cold_copy = marks.into_iter().find(|mark| reported.contains(&mark.reported()));
    }

    /// Proposes the entries that begin a new history of the log, if the cluster has gone back to a
    /// cold copy and this leader can propose them now. Returns whether it has proposed all of them.
    pub(crate) fn maybe_begin_history(&mut self, now: Now) -> bool {
        let Some(copy) = self.ctx.cold_copy.filter(|copy| self.histories().current() <= copy.history) else {
            return false;
        };

        // The timestamp of the membership entry becomes the id of the new history. Fencing tokens
        // and revisions also continue from that timestamp.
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
        for entry in self.dismissals(copy, time_ms) {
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
