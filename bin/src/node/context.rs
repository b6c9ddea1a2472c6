//! State shared by all parts of a node: configuration, identity, the log's reader, the views that
//! the protocol thread publishes, and the queue to that thread.
//!
//! The modules that this one imports must not import it, which keeps dependencies free of cycles.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use graven_net::bulk::BulkIdentity;
use graven_net::peer::PeerStreams;
use graven_net::server::{Caller, Failure, ForwardedClients, KeyPage, LeaderView};
use graven_net::tls::TlsIdentity;
use graven_net::transport::ResetKey;
use graven_replica::archive::RecordReader;
use graven_replica::membership::Members;
use graven_replica::snapshots::table::SnapshotCatalogue;
use graven_replica::{Stages, View};
use graven_wal::LogReader;
use tokio::sync::{mpsc, watch};

use super::archive_state::ArchiveState;
use super::background_io::LogActivity;
use super::damage::{DamageReports, LogHealth};
use super::disk_calls::DiskReads;
use super::input::{Budget, Input};
use super::last_answer::LastAnswer;
use super::metrics::Metrics;
use super::peer_status::PeerStatus;
use super::snapshot_readers::SnapshotReaders;
use super::stream_followers::StreamFollowers;
use super::write_times::WriteTimes;
use crate::config::NodeConfig;

/// Shared state of a node; see the module documentation.
pub(super) struct NodeContext {
    pub(super) config: NodeConfig,
    pub(super) identity: graven_wal::Identity,
    pub(super) tls: TlsIdentity,
    /// When the node's startup began. All [`Tick`](graven_raft::Tick)s count from this instant.
    pub(super) started: Instant,
    pub(super) reader: LogReader,
    /// Reads records by offset, also from the archive.
    pub(super) records: RecordReader,
    pub(super) archive: ArchiveState,
    pub(super) metrics: Metrics,
    /// Latencies of the stages that an append passes through, from arrival to acknowledgement.
    pub(super) stages: Arc<Stages>,
    pub(super) write_times: Arc<WriteTimes>,
    pub(super) peer_status: Arc<PeerStatus>,
    pub(super) log_activity: Arc<LogActivity>,
    /// Limits the total size of the appends that this node has received but not answered yet.
    pub(super) budget: Arc<Budget>,
    /// State of the replica: role, term, commit and other positions.
    pub(super) view: watch::Receiver<View>,
    pub(super) leader: watch::Receiver<LeaderView>,
    pub(super) members: watch::Receiver<Members>,
    /// Named snapshots in the committed log.
    pub(super) snapshot_names: watch::Receiver<Arc<SnapshotCatalogue>>,
    /// Highest revision of the key-value table that is visible to readers of this node.
    pub(super) keys_revision: watch::Receiver<u64>,
    /// Changes whenever readers of this node can see that a lock has a different holder.
    pub(super) lock_changes: watch::Receiver<u64>,
    /// Wakes the readers that wait for a change of one particular stream.
    pub(super) stream_followers: Arc<StreamFollowers>,
    /// The most recently read page of key changes, cached by the revision that it starts after.
    /// Most watchers ask for the same page.
    pub(super) key_changes: LastAnswer<u64, Result<Arc<KeyPage>, Failure>>,
    /// Cached result of the check that this node has every acknowledged append.
    pub(super) up_to_date: LastAnswer<(), Result<(), Failure>>,
    /// The oldest record that is needed, as far as this node has searched while it led.
    pub(super) log_front: std::sync::Mutex<super::log_front::Front>,
    pub(super) log_health: watch::Receiver<LogHealth>,
    pub(super) damage_reports: DamageReports,
    pub(super) snapshot_readers: SnapshotReaders,
    pub(super) work_reads: super::service::work_reads::WorkReads,
    pub(super) pending_events: super::service::audit::PendingEvents,
    pub(super) disk_reads: DiskReads,
    pub(super) inputs: mpsc::Sender<Input>,
    pub(super) reset_key: Option<ResetKey>,
    /// Opens streams to other nodes; set when the peers' endpoint runs.
    pub(super) peer_streams: OnceLock<PeerStreams>,
    /// Runs TCP append streams on the protocol thread; set when that thread has started.
    pub(super) tcp_executor: OnceLock<graven_net::server::TcpExecutor>,
    /// Serves clients that other nodes forward to this node. Usable once the client listener runs.
    pub(super) forwarded_clients: ForwardedClients,
    /// Handler of client calls; set by the program that embeds this node.
    pub(super) calls: OnceLock<Box<CallHandler>>,
    /// Whether a state machine in this process applies the log.
    pub(super) is_embedded: bool,
}

/// Answers a client's call to the embedding program.
pub(super) type CallHandler =
    dyn Fn(Caller, Bytes) -> Pin<Box<dyn Future<Output = Result<Bytes, Failure>> + Send>> + Send + Sync;

impl NodeContext {
    /// Whether the cluster has an audit log, so that requests may carry their origin to the leader.
    pub(super) fn audits(&self) -> bool {
        self.members.borrow().feature_level >= graven_protocol::audit::AUDIT_LEVEL
    }

    /// Identity that this node presents when it fetches entries, checkpoints or snapshots.
    pub(super) fn bulk_identity(&self) -> BulkIdentity {
        bulk_identity(self.identity)
    }
}

/// [`NodeContext::bulk_identity`] for a node that has no context yet.
pub(super) fn bulk_identity(identity: graven_wal::Identity) -> BulkIdentity {
    BulkIdentity { cluster: identity.cluster, node: identity.node, incarnation: identity.incarnation }
}

impl fmt::Debug for NodeContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeContext")
            .field("name", &self.config.name)
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}
