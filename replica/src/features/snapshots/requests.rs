//! The `Replica` methods for named snapshots, and for the snapshots of an embedded state machine.

use std::collections::BTreeSet;

use graven_frame::Kind;
use graven_raft::NodeId;

use super::table::{SnapshotCatalogue, SnapshotCommand};
use crate::context::ControlEntry;
use crate::disk::restored::StatesKept;
use crate::effect::values::SnapshotMeta;
use crate::effect::{Answer, Effect, Now, Rejection, RequestId};
use crate::membership::{Member, Members};
use crate::offsets::LogOffset;
use crate::replica::Replica;
use crate::tables::table::LogTable;

impl Replica {
    /// Checks whether a snapshot of `name` at `offset` may be uploaded. Call this method both
    /// before and after the upload.
    ///
    /// # Errors
    /// The rejection to send to the client.
    pub fn may_offer(&self, name: &str, offset: LogOffset) -> Result<(), Rejection> {
        self.features.snapshot_files.may_offer(&self.ctx, &self.tables, name, offset)
    }

    /// Proposes an uploaded snapshot as the new version of `name`. The snapshot's file must be
    /// durable on this node. The request is answered once a majority of the voters stores the file
    /// and the change is committed.
    pub fn offer(&mut self, now: Now, request: RequestId, name: String, snapshot: SnapshotMeta) {
        let command = SnapshotCommand::Offer(name.clone(), snapshot).encode();
        let offered = self.may_offer(&name, snapshot.log_offset()).and_then(|()| {
            let entry = ControlEntry::new(Kind::Snapshot, command);
            self.propose(now, entry).map_err(|error| self.ctx.not_proposed(&error))
        });

        match offered {
            Ok(_) => self.features.snapshot_files.offered(&mut self.reports, snapshot.id, name, request),
            Err(rejection) => {
                self.ctx.effects.push_back(Effect::DeleteSnapshot(snapshot.id));
                self.ctx.answer(request, Err(rejection));
            }
        }
        self.settle(now);
    }

    /// Proposes the deletion of the snapshot `name`. The request is answered when the deletion is
    /// committed.
    pub fn drop_snapshot(&mut self, now: Now, request: RequestId, name: &str) {
        if let Some(rejection) = self.ctx.not_serving() {
            return self.ctx.answer(request, Err(rejection));
        }
        if self.tables.snapshots.latest().get(name).is_none() {
            self.ctx.defer_answer(now, request, Err(Rejection::NoSuchSnapshot));
        } else {
            let entry = ControlEntry::new(Kind::Snapshot, SnapshotCommand::Drop(name.to_owned()).encode());
            self.propose_for(now, request, entry, Answer::SnapshotDropped);
        }
        self.settle(now);
    }

    /// Handles the end of [`Effect::FetchSnapshot`]. `fetched` tells whether the file is now
    /// durable on this node.
    pub fn snapshot_fetched(&mut self, now: Now, id: u64, fetched: bool) {
        self.features.snapshot_files.fetched(&mut self.reports, now.tick, id, fetched);
        self.settle(now);
    }

    /// Reports that the file of a named snapshot is missing or damaged. The replica then fetches
    /// the file from a peer again.
    pub fn snapshot_lost(&mut self, now: Now, id: u64) {
        self.features.snapshot_files.lost(&mut self.reports, id);
        self.settle(now);
    }

    /// Reports which snapshots of the embedded state machine are durable. They determine how far
    /// the log may be trimmed.
    pub fn states_kept(&mut self, now: Now, kept: StatesKept) {
        self.features.snapshot_files.states_kept(&mut self.reports, kept);
        self.settle(now);
    }

    /// Named snapshots, as of the last entry that is committed and durable on this node.
    #[must_use]
    pub fn names(&self) -> &SnapshotCatalogue {
        self.tables.snapshots.visible()
    }

    /// A counter that increases whenever the result of [`Replica::names`] changes.
    #[must_use]
    pub fn names_version(&self) -> u64 {
        self.tables.snapshots.version()
    }

    /// Ids of the named snapshots whose files are durable on this node.
    #[must_use]
    pub fn held(&self) -> &BTreeSet<u64> {
        self.features.snapshot_files.held()
    }

    /// Ids of all named snapshots in this node's log, committed or not.
    #[must_use]
    pub fn named_snapshots(&self) -> BTreeSet<u64> {
        self.tables.snapshots.all_ids()
    }

    /// For each member, its name and the ids of the named snapshots that it stores durably. Members
    /// that have not reported to this leader yet are left out. Members report after every change,
    /// and to every new leader.
    #[must_use]
    pub fn snapshot_holders(&self) -> Vec<(String, Vec<u64>)> {
        let named = self.names().ids();
        let held = |member: &Member| match NodeId(member.id) {
            id if id == self.id() => Some(self.held().iter().copied().collect()),
            id => self.reports.heard().get(&id).map(|heard| heard.report.held.clone()),
        };
        let members = self.members().into_iter().flat_map(Members::present);
        let holders = members.filter_map(|member| Some((member.name.clone(), held(member)?)));
        holders
            .map(|(name, ids): (_, Vec<u64>)| (name, ids.into_iter().filter(|id| named.contains(id)).collect()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::testing::{START, TestNode};

    #[test]
    fn a_name_can_be_dropped_before_its_offer_is_committed() {
        let mut node = TestNode::start(&SimDisk::new(1), 1, START);
        node.settle();
        let snapshot = SnapshotMeta { id: 1, offset: 0, bytes: 1, digest: 1, timestamp_ms: 0 };

        // The node writes nothing between these two requests, so the offer is not committed yet.
        node.input(|replica, now| replica.offer(now, RequestId(1), "a".to_owned(), snapshot));
        assert!(node.replica.names().get("a").is_none());
        let offered = node.replica.view().last_index;
        node.input(|replica, now| replica.drop_snapshot(now, RequestId(2), "a"));
        assert!(node.replica.view().last_index > offered, "the drop has no entry");

        node.settle();
        assert!(node.answers.iter().any(|answer| matches!(answer, Ok(Answer::SnapshotDropped))), "{:?}", node.answers);
        assert!(node.replica.named_snapshots().is_empty());
    }
}
