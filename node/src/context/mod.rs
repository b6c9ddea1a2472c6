//! State shared by all parts of a node: configuration, identity, the log's reader, the views that
//! the protocol thread publishes, and the queue to that thread.
//!
//! The modules that this module imports must not import this module in turn, so that there are no
//! dependency cycles.

pub(crate) mod archive_state;
pub(crate) mod known_streams;
pub(crate) mod log_front;
pub(crate) mod peer_status;
pub(crate) mod pending_events;
pub(crate) mod recent_elections;
pub(crate) mod snapshot_readers;
pub(crate) mod space_state;
pub(crate) mod staged_state;
pub(crate) mod stream_changes;
pub(crate) mod stream_followers;
pub(crate) mod topic_waiters;
pub(crate) mod uploads;
pub(crate) mod work_positions;
pub(crate) mod write_times;
pub(crate) mod zones;

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use graven_net::bulk::BulkIdentity;
use graven_net::byte_budget::ByteBudget;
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

use self::archive_state::ArchiveState;
use self::known_streams::KnownStreams;
use self::log_front::Front;
use self::peer_status::PeerStatus;
use self::pending_events::PendingEvents;
use self::snapshot_readers::SnapshotReaders;
use self::staged_state::StagedState;
use self::stream_changes::StreamChanges;
use self::stream_followers::StreamFollowers;
use self::topic_waiters::TopicWaiters;
use self::work_positions::WorkPositions;
use self::write_times::WriteTimes;
use super::background_io::LogActivity;
use super::budget::Budget;
use super::damage::{DamageReports, LogHealth};
use super::disk_calls::DiskReads;
use super::input::Input;
use super::last_answer::LastAnswer;
use super::metrics::Metrics;
use crate::bucket::objects::ObjectReader;
use crate::config::NodeConfig;

/// Shared state of a node; see the module documentation.
pub(crate) struct NodeContext {
    pub(crate) config: NodeConfig,
    pub(crate) identity: graven_wal::Identity,
    pub(crate) tls: TlsIdentity,
    /// When the node's startup began. All [`Tick`](graven_raft::Tick)s count from this instant.
    pub(crate) started: Instant,
    pub(crate) reader: LogReader,
    /// Reads records by offset, also from the archive.
    pub(crate) records: RecordReader,
    pub(crate) archive: ArchiveState,
    pub(crate) uploads: uploads::Uploads,
    /// The bucket, and the ranges that were read from it; `None` without one.
    pub(crate) objects: Option<Arc<ObjectReader>>,
    pub(crate) staged: Arc<StagedState>,
    pub(crate) space: Arc<space_state::SpaceState>,
    pub(crate) metrics: Metrics,
    /// Latencies of the stages that an append passes through, from arrival to acknowledgement.
    pub(crate) stages: Arc<Stages>,
    pub(crate) write_times: Arc<WriteTimes>,
    pub(crate) elections: Arc<recent_elections::RecentElections>,
    pub(crate) peer_status: Arc<PeerStatus>,
    pub(crate) zones: zones::Zones,
    pub(crate) log_activity: Arc<LogActivity>,
    /// Limits the total size of the appends that this node has received but not answered yet.
    pub(crate) budget: Arc<ByteBudget>,
    /// State of the replica: role, term, commit and other positions.
    pub(crate) view: watch::Receiver<View>,
    pub(crate) leader: watch::Receiver<LeaderView>,
    pub(crate) members: watch::Receiver<Members>,
    /// Named snapshots in the committed log.
    pub(crate) snapshot_names: watch::Receiver<Arc<SnapshotCatalogue>>,
    /// Highest revision of the key-value table that is visible to readers of this node.
    pub(crate) keys_revision: watch::Receiver<u64>,
    /// Changes whenever readers of this node can see that a lock has a different holder.
    pub(crate) lock_changes: watch::Receiver<u64>,
    /// The log's current [history](graven_replica::histories).
    pub(crate) history: watch::Receiver<u64>,
    /// Wakes the readers that wait for a change of one particular stream.
    pub(crate) stream_followers: Arc<StreamFollowers>,
    pub(crate) stream_changes: Arc<StreamChanges>,
    /// Limits the number of streams that have unread records, summed over all subscriptions to a
    /// topic or a stream name prefix.
    pub(crate) set_streams: Budget,
    /// A cache of the page of key changes that was read last. The cache key is the revision after
    /// which the page starts. Most watchers ask for the same page.
    pub(crate) key_changes: LastAnswer<u64, Result<Arc<KeyPage>, Failure>>,
    /// Cached result of the check that this node has every acknowledged append.
    pub(crate) up_to_date: LastAnswer<(), Result<(), Failure>>,
    /// Progress of this node's search, as leader, for the oldest record that is still needed.
    pub(crate) log_front: std::sync::Mutex<Front>,
    pub(crate) log_health: watch::Receiver<LogHealth>,
    pub(crate) damage_reports: DamageReports,
    pub(crate) snapshot_readers: SnapshotReaders,
    pub(crate) work_positions: WorkPositions,
    pub(crate) known_streams: KnownStreams,
    pub(crate) topic_waiters: TopicWaiters,
    pub(crate) pending_events: PendingEvents,
    pub(crate) disk_reads: DiskReads,
    pub(crate) inputs: mpsc::Sender<Input>,
    pub(crate) reset_key: Option<ResetKey>,
    /// Opens network streams to other nodes. This field is set once the endpoint for peer
    /// connections has started.
    pub(crate) peer_streams: OnceLock<PeerStreams>,
    /// Runs TCP append streams on the protocol thread. This field is set once that thread has
    /// started.
    pub(crate) tcp_executor: OnceLock<graven_net::server::TcpExecutor>,
    /// Serves clients that other nodes forward to this node. This works only after the client
    /// listener has started.
    pub(crate) forwarded_clients: ForwardedClients,
    /// The handler for clients' calls to the program that embeds this node. That program sets the
    /// handler.
    pub(crate) calls: OnceLock<Box<CallHandler>>,
    /// Whether a state machine in this process applies the log.
    pub(crate) is_embedded: bool,
}

/// Answers a client's call to the embedding program.
pub(crate) type CallHandler =
    dyn Fn(Caller, Bytes) -> Pin<Box<dyn Future<Output = Result<Bytes, Failure>> + Send>> + Send + Sync;

impl NodeContext {
    /// Whether the cluster has an audit log. If so, a request that is forwarded to the leader may
    /// name its original caller.
    pub(crate) fn audits(&self) -> bool {
        self.members.borrow().feature_level >= graven_protocol::audit::AUDIT_LEVEL
    }

    /// The specific reason why this node has no leader; `None` if the node knows only that too few
    /// members answer.
    pub(crate) fn exclusion(&self) -> Option<String> {
        let (refusals, is_recovering) = (self.peer_status.read().refusals, self.view.borrow().recovering);
        let members = self.members.borrow();
        if members.by_id(self.identity.node).is_none() && !is_recovering {
            let advice = "if it was removed, stop it; else add it with `graven member add`";
            return Some(format!("{} is not a member of the cluster; {advice}", self.config.name));
        }
        refusals.into_iter().find(|(node, _)| members.by_id(*node).is_some()).map(|(_, cause)| cause)
    }

    /// The error message for requests while no leader is known. It names the likeliest cause.
    pub(crate) fn no_leader(&self) -> String {
        format!("no leader is known; {}", self.exclusion().as_deref().unwrap_or("is a majority of the nodes up?"))
    }

    /// Identity that this node presents when it fetches entries, checkpoints or snapshots.
    pub(crate) fn bulk_identity(&self) -> BulkIdentity {
        bulk_identity(self.identity)
    }
}

/// [`NodeContext::bulk_identity`] for a node that has no context yet.
pub(crate) fn bulk_identity(identity: graven_wal::Identity) -> BulkIdentity {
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
