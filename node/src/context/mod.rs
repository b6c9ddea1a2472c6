//! The shared state of a node, grouped by feature.
//!
//! Three parts serve all features: [`LocalNode`], [`ReplicatedLog`] and [`Storage`]. The handlers
//! of requests start from the whole [`NodeContext`]. A thread or a background task gets only the
//! parts that it uses, from its feature's `start` function. A periodic task holds the log and the
//! storage as `Weak` references, and ends when they are gone.
//!
//! The modules that this module imports must not import this module in turn, so that there are no
//! dependency cycles.

pub(crate) mod applied_mark;
pub(crate) mod archive_state;
mod disk_shares;
pub(crate) mod key_watches;
pub(crate) mod known_streams;
mod local_node;
pub(crate) mod log_front;
pub(crate) mod longest_turn;
pub(crate) mod machine_health;
pub(crate) mod peer_status;
pub(crate) mod pending_events;
pub(crate) mod readers;
pub(crate) mod recent_elections;
mod replicated_log;
pub(crate) mod snapshot_readers;
pub(crate) mod space_state;
pub(crate) mod staged_state;
pub(crate) mod state_requests;
mod storage;
pub(crate) mod stream_changes;
pub(crate) mod stream_followers;
pub(crate) mod stream_uses;
pub(crate) mod tails;
pub(crate) mod topic_waiters;
pub(crate) mod uploads;
pub(crate) mod work_positions;
pub(crate) mod write_times;
pub(crate) mod zones;

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use graven_net::byte_budget::{ByteBudget, Charge};
use graven_net::server::{Caller, CallerLimits, Failure, KeyPage, ListenerHandle, ServerConfig, TcpExecutor};
use graven_net::task::Supervisor;
use graven_replica::Stages;
use graven_replica::features::snapshots::table::SnapshotCatalogue;
use tokio::sync::{Semaphore, SetOnce, watch};

use self::archive_state::ArchiveState;
use self::disk_shares::DiskShares;
use self::key_watches::KeyWatches;
use self::known_streams::KnownStreams;
pub(crate) use self::local_node::{LocalNode, bulk_identity};
use self::log_front::Front;
use self::longest_turn::LongestTurn;
use self::machine_health::MachineHealth;
use self::pending_events::PendingEvents;
use self::readers::Headcount;
use self::recent_elections::RecentElections;
pub(crate) use self::replicated_log::ReplicatedLog;
use self::snapshot_readers::SnapshotReaders;
use self::staged_state::StagedState;
use self::state_requests::StateRequests;
pub(crate) use self::storage::Storage;
use self::stream_changes::StreamChanges;
use self::stream_followers::StreamFollowers;
use self::stream_uses::StreamUses;
use self::tails::Tails;
use self::topic_waiters::TopicWaiters;
use self::uploads::Uploads;
use self::work_positions::WorkPositions;
use self::zones::Zones;
#[cfg(feature = "s3")]
use crate::bucket::objects::ObjectReader;
use crate::config::NodeConfig;
use crate::handle::budget::Budget;
use crate::handle::last_answer::LastAnswer;
use crate::metrics::Metrics;

/// Shared state of a node; see the module documentation.
pub(crate) struct NodeContext {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) log: Arc<ReplicatedLog>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) telemetry: Telemetry,
    pub(crate) clients: ClientsState,

    pub(crate) archive: Arc<ArchiveState>,
    pub(crate) bucket: BucketState,
    pub(crate) keys: KeysState,
    /// Changes whenever readers of this node can see that a lock has a different holder.
    pub(crate) lock_changes: watch::Receiver<u64>,
    pub(crate) machine_health: Arc<MachineHealth>,
    pub(crate) pending_events: Arc<PendingEvents>,
    pub(crate) snapshots: SnapshotsState,
    pub(crate) staged: Arc<StagedState>,
    pub(crate) streams: Arc<StreamsState>,
    pub(crate) tails: Arc<Tails>,
    pub(crate) work: Arc<WorkState>,
    pub(crate) zones: Arc<Zones>,
}

impl fmt::Debug for NodeContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeContext")
            .field("name", &self.local.config.name)
            .field("identity", &self.local.identity)
            .finish_non_exhaustive()
    }
}

pub(crate) struct Telemetry {
    pub(crate) metrics: Metrics,
    /// Latencies of the stages that an append passes through, from arrival to acknowledgement.
    pub(crate) stages: Arc<Stages>,
    pub(crate) elections: Arc<RecentElections>,
    pub(crate) longest_turn: Arc<LongestTurn>,
    /// Ends the node when a thread or a background task panics.
    pub(crate) supervisor: Supervisor,
}

impl Telemetry {
    pub(crate) fn new(stages: Arc<Stages>) -> Telemetry {
        Telemetry {
            metrics: Metrics::default(),
            stages,
            elections: Arc::default(),
            longest_turn: Arc::default(),
            supervisor: Supervisor::default(),
        }
    }
}

/// The state that the client listener shares with the ports and the protocol thread.
pub(crate) struct ClientsState {
    /// Limits the total size of the appends that this node has received but not answered yet.
    pub(crate) budget: Arc<ByteBudget>,
    /// The limits of each caller, on all ports together.
    pub(crate) limits: CallerLimits,
    pub(crate) disk_shares: DiskShares,
    /// Permits for CPU-bound work on large requests. There are at least two, so that one long
    /// request does not block the other requests.
    pub(crate) computations: Arc<Semaphore>,
    /// Runs TCP append streams on the protocol thread. This field is set once that thread has
    /// started.
    pub(crate) tcp_executor: OnceLock<TcpExecutor>,
    /// Serves callers that have no connection to the client listener: callers forwarded by other
    /// nodes, callers of the HTTP and Kafka ports, and the embedding program. This works only after
    /// the listener has started.
    pub(crate) listener: ListenerHandle,
    /// The handler for clients' calls to the program that embeds this node. That program sets the
    /// handler.
    pub(crate) calls: SetOnce<Box<CallHandler>>,
}

impl ClientsState {
    pub(crate) fn new(config: &NodeConfig) -> ClientsState {
        ClientsState {
            budget: ByteBudget::new(config.limits.queue_bytes),
            limits: CallerLimits::new(&listener_config(config)),
            disk_shares: DiskShares::default(),
            computations: Arc::new(Semaphore::new(config.limits.port_threads.max(2))),
            tcp_executor: OnceLock::new(),
            listener: ListenerHandle::default(),
            calls: SetOnce::new(),
        }
    }

    /// Waits until the node's budget for unanswered appends has room, and reserves `bytes` of it.
    pub(crate) async fn charge(&self, bytes: usize) -> Charge {
        loop {
            match self.budget.try_charge(bytes) {
                Some(charge) => return charge,
                None => self.budget.room().await,
            }
        }
    }
}

/// The configuration of the client listener: its address, and its limits for callers.
pub(crate) fn listener_config(node: &NodeConfig) -> ServerConfig {
    let mut config = ServerConfig::new(node.listen.client);
    config.max_record_bytes = node.limits.max_record_bytes;
    config.max_connections = node.limits.connections;
    config.max_subscriptions = 2 * config.max_connections;
    // Memory limits for requests and responses in transit, per client and in total. These limits
    // are derived from `queue_bytes`, which by itself limits only the appends queued for the
    // replica.
    config.client_bytes = node.limits.queue_bytes / 4 * 3;
    config.total_bytes = (2 * node.limits.queue_bytes).max(4 * graven_frame::MAX_GROUP_BYTES);
    config
}

/// Answers a client's call to the embedding program.
pub(crate) type CallHandler =
    dyn Fn(Caller, Bytes) -> Pin<Box<dyn Future<Output = Result<Bytes, Failure>> + Send>> + Send + Sync;

pub(crate) struct BucketState {
    pub(crate) uploads: Arc<Uploads>,
    /// The bucket, with a cache of its objects; `None` if no bucket is configured.
    #[cfg(feature = "s3")]
    pub(crate) objects: Option<Arc<ObjectReader>>,
}

impl BucketState {
    /// A channel that changes whenever a request to the bucket ends; `None` without a bucket.
    pub(crate) fn answers(&self) -> Option<watch::Receiver<bool>> {
        #[cfg(feature = "s3")]
        if let Some(objects) = &self.objects {
            return Some(objects.hangs.subscribe());
        }
        None
    }
}

pub(crate) struct KeysState {
    pub(crate) watches: Arc<KeyWatches>,
    pub(crate) watchers: Headcount,
    /// A cache of the page of key changes that was read last. The cache key is the revision after
    /// which the page starts. Most watchers ask for the same page.
    pub(crate) last_changes: LastAnswer<u64, Result<Arc<KeyPage>, Failure>>,
}

pub(crate) struct SnapshotsState {
    /// Named snapshots in the committed log.
    pub(crate) names: watch::Receiver<Arc<SnapshotCatalogue>>,
    pub(crate) readers: SnapshotReaders,
    pub(crate) state_requests: Arc<StateRequests>,
}

pub(crate) struct StreamsState {
    /// Wakes the readers that wait for a change of one particular stream.
    pub(crate) followers: Arc<StreamFollowers>,
    pub(crate) changes: Arc<StreamChanges>,
    /// Limits the number of streams that have unread records, summed over all subscriptions to a
    /// topic or a stream name prefix.
    pub(crate) set_budget: Budget,
    pub(crate) known: KnownStreams,
    pub(crate) uses: StreamUses,
    /// Progress of this node's search, as leader, for the oldest record that is still needed.
    pub(crate) log_front: Mutex<Front>,
}

impl StreamsState {
    pub(crate) fn new(
        followers: Arc<StreamFollowers>,
        changes: Arc<StreamChanges>,
        set_budget: Budget,
    ) -> StreamsState {
        StreamsState {
            followers,
            changes,
            set_budget,
            known: KnownStreams::default(),
            uses: StreamUses::default(),
            log_front: Mutex::default(),
        }
    }
}

#[derive(Default)]
pub(crate) struct WorkState {
    pub(crate) positions: WorkPositions,
    pub(crate) topic_waiters: TopicWaiters,
}
