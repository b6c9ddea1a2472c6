//! Helps followers that have stalled on a full disk.
//!
//! A follower learns from the log what it may delete. If it cannot store the next entry, it never
//! reaches the entries that would free its disk by trimming or archiving records. So the leader
//!
//! - tells it how much of the leader's own log is deleted, and the follower deletes as much;
//! - makes a checkpoint after the follower's last entry, as soon as all records in the leader's log
//!   are trimmed or archived. The follower can then [install](super::install_checkpoint) that
//!   checkpoint. It makes another one when the tables have shrunk, because the first may not fit.
//!
//! The notice is a [`Report`] from the leader.

use std::collections::BTreeMap;

use graven_raft::{Follower, Index, Message, NodeId, ProgressState, Report, Tick};

use crate::context::Context;
use crate::disk::checkpoint::Checkpoints;
use crate::effect::{Effect, Now};

#[derive(Debug, Default)]
pub(crate) struct FullFollowers {
    looked: Option<Tick>,
    /// The match index of each follower that, at the previous check, lacked committed entries, and
    /// had a full disk or waited for a checkpoint.
    behind: BTreeMap<NodeId, Index>,
}

impl FullFollowers {
    /// Finds the followers with a full disk that have stored nothing since the previous check, and
    /// tells them how much of their log they may delete.
    pub(crate) fn on_tick(&mut self, ctx: &mut Context, checkpoints: &mut Checkpoints, now: Now) {
        if self.looked.is_some_and(|looked| now.tick.since(looked) < CHECK_EVERY_US) {
            return;
        }
        self.looked = Some(now.tick);

        // A disk with space for entries may have none for a large checkpoint.
        let may_lack_space = |follower: &Follower| follower.full || follower.state == ProgressState::Snapshot;
        let behind =
            ctx.core.progress().filter(|follower| may_lack_space(follower) && follower.matched < ctx.core.commit());
        let behind = behind.map(|follower| (follower.node, follower.matched)).collect();
        let mut stalled = std::mem::replace(&mut self.behind, behind);
        stalled.retain(|node, matched| self.behind.get(node) == Some(matched));

        checkpoints.follower_stalled_at = stalled.values().max().copied();

        for to in stalled.into_keys() {
            let report = Report { wall_ms: now.wall_ms, snapshot: 0, held: vec![ctx.core.base().index.0] };
            let message = Message::Report { term: ctx.core.term(), report };
            ctx.effects.push_back(Effect::Send { to, message });
        }
    }
}

/// Handles, on a follower, the leader's notice of how much of its log is deleted. If this
/// follower's disk is full, it may delete as much.
pub(crate) fn on_notice(ctx: &Context, checkpoints: &mut Checkpoints, notice: &Report) {
    if let [leaders_base] = notice.held[..]
        && ctx.disk.is_full
    {
        checkpoints.needs_no_entries_up_to(Index(leaders_base));
    }
}

/// Interval between checks for stalled followers. It is much longer than a follower with disk space
/// takes to store an entry.
const CHECK_EVERY_US: u64 = 250_000;
