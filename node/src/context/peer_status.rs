//! This node's view of its peers, written by the protocol thread and read by status requests.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use graven_protocol::{FollowerLag, PeerHealth, SocketHealth};

#[derive(Debug, Default)]
pub(crate) struct PeerStatus(Mutex<Peers>);

/// The state of this node's connections to its peers, as last published by the protocol thread.
#[derive(Debug, Clone, Default)]
pub struct Peers {
    pub(crate) socket: SocketHealth,
    /// The connection to each other member.
    pub peers: Vec<PeerHealth>,
    /// Replication lag by node id, if this node leads.
    pub followers: Vec<(u64, FollowerLag)>,
    /// Why peers reject this node, in one sentence.
    pub(crate) trouble: Option<String>,
    /// The reason for each refused connection, by member id: the member refused this node, or a
    /// certificate was rejected. A member's entry is removed when the member connects.
    pub(crate) refusals: BTreeMap<u64, String>,
    /// Unreachable members by node id, each with its name, address and the error.
    pub(crate) unreachable: BTreeMap<u64, String>,
    /// Members that have stopped permanently, by node id, each with the reason that the member
    /// reported.
    pub(crate) stopped: BTreeMap<u64, String>,
}

impl PeerStatus {
    pub(crate) fn read(&self) -> Peers {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn update(&self, update: impl FnOnce(&mut Peers)) {
        update(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner));
    }
}
