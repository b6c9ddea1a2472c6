//! The parts of the node that the state machine's threads use.

use std::sync::Arc;

use crate::context::machine_health::MachineHealth;
use crate::context::snapshot_readers::SnapshotReaders;
use crate::context::state_requests::StateRequests;
use crate::context::{LocalNode, NodeContext, ReplicatedLog, Storage};

pub(crate) struct MachineContext {
    pub(super) local: Arc<LocalNode>,
    pub(super) log: Arc<ReplicatedLog>,
    pub(super) storage: Arc<Storage>,
    pub(super) health: Arc<MachineHealth>,
    pub(super) snapshot_readers: SnapshotReaders,
    pub(super) state_requests: Arc<StateRequests>,
}

impl MachineContext {
    pub(super) fn new(node: &NodeContext) -> MachineContext {
        MachineContext {
            local: Arc::clone(&node.local),
            log: Arc::clone(&node.log),
            storage: Arc::clone(&node.storage),
            health: Arc::clone(&node.machine_health),
            snapshot_readers: node.snapshots.readers.clone(),
            state_requests: Arc::clone(&node.snapshots.state_requests),
        }
    }

    /// Whether this node is the cluster's only member. If so, this node's view of the membership is
    /// current, because no other node could have changed it.
    pub(super) fn is_alone(&self) -> bool {
        self.log.members.borrow().present().map(|member| member.id).eq([self.local.identity.node])
    }
}
