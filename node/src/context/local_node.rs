//! The configuration and the identity of this node, which are fixed at startup.

use std::time::Instant;

use graven_net::bulk::BulkIdentity;
use graven_net::tls::TlsIdentity;
use graven_net::transport::ResetKey;

use crate::config::NodeConfig;
use crate::metrics::Counter;

pub(crate) struct LocalNode {
    pub(crate) config: NodeConfig,
    pub(crate) identity: graven_wal::Identity,
    pub(crate) tls: TlsIdentity,
    pub(crate) reset_key: Option<ResetKey>,
    /// When the node's startup began. All [`Tick`](graven_raft::Tick)s count from this instant.
    pub(crate) started: Instant,
    /// Whether a state machine in this process applies the log.
    pub(crate) is_embedded: bool,
    /// Whether the log showed at startup that no member runs a state machine. An older feature
    /// level cannot show that.
    pub(crate) had_only_daemons: bool,
    /// Bytes of checkpoints, snapshots and archive files that this node has fetched from others.
    pub(crate) fetched_bytes: Counter,
}

impl LocalNode {
    /// Identity that this node presents when it fetches entries, checkpoints or snapshots.
    pub(crate) fn bulk_identity(&self) -> BulkIdentity {
        bulk_identity(self.identity)
    }
}

/// [`LocalNode::bulk_identity`] for a node that is still repairing its log.
pub(crate) fn bulk_identity(identity: graven_wal::Identity) -> BulkIdentity {
    BulkIdentity { cluster: identity.cluster, node: identity.node, incarnation: identity.incarnation }
}
