//! The interface between a node and its HTTP and Kafka ports.
//!
//! A port holds a [`NodeHandle`]. Through the handle, the port reads the node's published state,
//! and turns an authenticated caller into an [`Admitted`], which makes requests with that caller's
//! rights. No method exposes the replica or the queues between the node's threads.

pub(crate) mod budget;
pub(crate) mod last_answer;
#[cfg(feature = "ports")]
mod owner_only;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, Failure, LeaderView, Request, Response};
use graven_net::task::Supervisor;
use graven_net::tls::TlsIdentity;
use graven_protocol::inventory::Shortfall;
use graven_protocol::stream_retention::StreamRetention;
use graven_protocol::streams::StreamSource;
use graven_protocol::work::CursorInfo;
use graven_protocol::{ClusterStatus, NodeState, StageTimes, StorageHealth};
pub use graven_replica::append::retries::sequence_used;
use graven_replica::features::producers::KafkaProducer;
use graven_replica::membership::Members;
pub use graven_replica::workers::archive::reader::RecordReadError;
pub use graven_replica::workers::archive::remote::ObjectFault;
pub use graven_replica::workers::streams::directory::Entries;
pub use graven_replica::workers::streams::merge::{Merge, Merged};
pub use graven_replica::workers::streams::part::Append;
pub use graven_replica::workers::streams::reader::StreamCursor;
pub use graven_replica::workers::streams::time_search::{OldRecords, TimeQuery, TimeSearch};
use graven_replica::{StreamOffset, View};
use tokio::sync::watch;

pub use self::budget::{Budget, BudgetCharge};
pub use self::last_answer::LastAnswer;
#[cfg(feature = "ports")]
pub use self::owner_only::OwnerOnly;
pub use super::certificate::{is_refusal, keep_reloading, label as certificate_label, presented};
use super::context::NodeContext;
pub use super::context::archive_state::ArchiveSummary;
pub use super::context::peer_status::{CommitStall, Peers};
pub use super::context::readers::{Counted, Headcount};
pub use super::context::stream_followers::Following;
pub use super::context::stream_uses::InUse;
pub use super::errors::StartError;
use super::metrics::Stat;
pub use super::service::status::fields::shared_settings;
pub use super::service::streams::feed::StreamFeed;
pub use super::service::streams::reads::{Reading, StreamReads};
pub use super::service::streams::types::{check_json, is_json_type, json_element, without_parameters};
pub use super::service::work::topic::LeasePermit;
pub use super::service::{Admitted, LEADER_WAIT, Partition, RetryPolicy, process_usage};
use super::service::{AppendForwarder, AppendRounds, keys, list_shortfalls, stalled_ms, streams, work};
pub use super::threads::port::PortThreads;
use crate::config::NodeConfig;
pub use crate::context::uploads::UploadSummary;
use crate::health;
pub use crate::health::open_files;
pub use crate::process::ProcessStatus;
pub use crate::requests::append_unit::{AppendResults, Appending};
use crate::requests::ask;
pub use crate::requests::refused::client_error;
pub use crate::requests::write_error::WriteError;
use crate::service::access::reach::Reach;
pub use crate::service::access::token_cache::{Digest, Resource, TokenCache};
pub use crate::service::large_work::Pace;
pub use crate::service::read::client_feed::{ClientFeed, OwnFeed};
pub use crate::service::read::positions::{IssuedPosition, ReadPosition, lost_in_stream};
pub use crate::service::read::wait::Wait;
use crate::service::read::wait::{TCP_TURN, Turns};
use crate::service::status::cluster;
pub use crate::service::status::fields::KAFKA_ADDRESS;
pub use crate::start::open::load_tls;

/// The handle through which the HTTP or Kafka port accesses a running node.
///
/// Methods return boxed futures, so that they are compiled once and not again in each port.
#[derive(Debug, Clone)]
pub struct NodeHandle {
    pub(crate) context: Arc<NodeContext>,
    /// The network streams on which this HTTP or Kafka port forwards appends to the leader. Their
    /// tasks run on the port's threads.
    pub(crate) forwarder: Arc<AppendForwarder>,
    pub(crate) rounds: Arc<AppendRounds>,
    pub(crate) turns: Arc<Turns>,
}

impl NodeHandle {
    pub(crate) fn new(context: &Arc<NodeContext>) -> NodeHandle {
        let turns = Turns::new(TCP_TURN, context.local.config.limits.port_threads);
        NodeHandle { context: Arc::clone(context), forwarder: Arc::default(), rounds: Arc::default(), turns }
    }

    /// The supervisor that ends the node when a task that it watches panics.
    pub fn supervisor(&self) -> &Supervisor {
        &self.context.telemetry.supervisor
    }

    /// Returns the object through which an authenticated caller makes requests.
    pub fn admit(&self, caller: Caller) -> Admitted {
        Admitted { node: self.clone(), caller }
    }

    /// Access to the records of streams, for a reader that keeps its own read positions.
    pub fn stream_reads(&self) -> StreamReads {
        StreamReads::new(&self.context)
    }

    /// The configuration that the node started with.
    pub fn config(&self) -> &NodeConfig {
        &self.context.local.config
    }

    /// The ids of the cluster and of this node.
    pub fn identity(&self) -> graven_wal::Identity {
        self.context.local.identity
    }

    /// The node's TLS identity, which picks up renewed certificates.
    pub fn tls(&self) -> &TlsIdentity {
        &self.context.local.tls
    }

    /// Time since the node's startup began.
    pub fn uptime(&self) -> Duration {
        self.context.local.started.elapsed()
    }

    /// The node's role, term and log positions.
    pub fn view(&self) -> &watch::Receiver<View> {
        &self.context.log.view
    }

    /// The last applied index, which may be ahead of the one in `view`.
    pub fn applied_index(&self, view: &View) -> u64 {
        self.context.log.applied_index(view)
    }

    /// The leader, as far as this node knows.
    pub fn leader(&self) -> &watch::Receiver<LeaderView> {
        &self.context.log.leader
    }

    /// The specific reason why this node has no leader; `None` if the node knows only that too few
    /// members answer.
    pub fn exclusion(&self) -> Option<String> {
        self.context.log.exclusion()
    }

    /// The error message for requests while no leader is known. It names the likeliest cause.
    pub fn no_leader(&self) -> String {
        self.context.log.no_leader()
    }

    /// The cluster's members and its feature level.
    pub fn members(&self) -> &watch::Receiver<Members> {
        &self.context.log.members
    }

    /// Whether the log is intact, damaged or under repair.
    pub fn log_state(&self) -> NodeState {
        self.context.storage.log_health.borrow().state
    }

    /// How long the oldest unsynced log write has been waiting, in milliseconds; 0 if all writes
    /// are synced.
    pub fn stalled_ms(&self) -> u64 {
        let view = *self.context.log.view.borrow();
        stalled_ms(&view, self.uptime())
    }

    /// Checks that the embedded state machine applies the log; `None` on a node without one.
    pub fn check_machine(&self) -> Option<Result<(), String>> {
        let problem = self.context.machine_health.problem();
        self.context.local.is_embedded.then(|| problem.map_or(Ok(()), |problem| Err(problem.cause)))
    }

    /// The state of the connections to the other nodes.
    pub fn peers(&self) -> Peers {
        self.context.log.peer_status.read()
    }

    /// The round trip to the farthest connected node.
    pub fn longest_round_trip(&self) -> Duration {
        self.context.log.peer_status.longest_round_trip()
    }

    /// The node's counters and histograms.
    pub fn stats(&self) -> Vec<Stat> {
        self.context.telemetry.metrics.read()
    }

    /// The CPU time of the protocol thread's longest loop iteration in the last minute.
    pub fn longest_turn(&self) -> Duration {
        self.context.telemetry.longest_turn.in_minute_before(std::time::Instant::now())
    }

    /// The latencies of the stages that an append passes through.
    pub fn stages(&self) -> StageTimes {
        self.context.telemetry.stages.read()
    }

    /// The size of the log and the archive.
    pub fn files(&self) -> Files {
        let log = self.context.storage.reader.stats();
        Files { segments: log.segments, log_bytes: log.bytes, archive: self.context.archive.summary() }
    }

    /// The state of the uploads to the bucket; `None` unless this node has a bucket and leads.
    pub fn uploads(&self) -> Option<UploadSummary> {
        self.context.bucket.uploads.summary()
    }

    /// The size and free space of the data directory's file system. Blocks if the disk hangs.
    pub fn storage(&self) -> StorageHealth {
        health::place(&self.context.local.config)
    }

    /// Liveness check: whether the protocol thread answers in time.
    pub fn answers(&self, within: Duration) -> BoxFuture<'_, bool> {
        Box::pin(ask::answers(&self.context.log, within))
    }

    /// Fails if this node lacks records that were acknowledged a second ago.
    pub fn check_up_to_date(&self) -> BoxFuture<'_, Result<(), Failure>> {
        // Callers share one check. It runs in a task, so that a caller that is not polled for a
        // while, such as a response that waits for memory, does not hold up the others.
        let context = Arc::clone(&self.context);
        let check = async move { ask::check_up_to_date(&context.log).await };
        Box::pin(async { graven_net::task::spawn(check).await.map_err(crate::disk::calls::ended)? })
    }

    /// Creates the wait for one live reader of this port.
    pub fn wait(&self) -> Wait {
        Wait::of_client(&self.context.log, &self.turns, false)
    }

    /// The end of each stream, by id, that has committed records which this node cannot read yet.
    /// A leader acknowledges a record before its own sync, if a majority was faster.
    pub fn unsynced_ends(&self) -> BoxFuture<'_, Result<BTreeMap<u64, StreamOffset>, Failure>> {
        Box::pin(async {
            if !self.context.log.readers.has_unsynced_commits.load(Ordering::Acquire) {
                return Ok(BTreeMap::new());
            }
            ask::inspect(&self.context.log, |replica| replica.streams().pending_ends(replica.core().commit()).collect())
                .await
        })
    }

    /// The retained size in bytes and the retention of each stream in `ids`; `None` for a dropped
    /// stream.
    pub fn retentions(&self, ids: Vec<u64>) -> BoxFuture<'_, Result<Vec<Option<Kept>>, Failure>> {
        Box::pin(ask::inspect(&self.context.log, move |replica| {
            ids.into_iter()
                .map(|id| replica.streams().get(id).map(|stream| (stream.kept_bytes(), stream.retention())))
                .collect()
        }))
    }

    /// Kafka's idempotent producers in the streams with these ids, by stream. This method checks no
    /// rights, so the Kafka port must check the caller's rights first.
    pub fn kafka_producers(
        &self,
        ids: BTreeSet<u64>,
    ) -> BoxFuture<'_, Result<BTreeMap<u64, Vec<KafkaProducer>>, Failure>> {
        Box::pin(ask::report(&self.context.log, move |tables| tables.kafka_producers(&ids)))
    }

    /// Whether the two streams with these ids exist, and have the same records before `offset`.
    pub fn share_records(&self, ids: [u64; 2], offset: StreamOffset) -> BoxFuture<'_, Result<bool, Failure>> {
        Box::pin(ask::inspect(&self.context.log, move |replica| {
            let [one, other] = ids.map(|id| replica.streams().get(id).map(|stream| stream.origin(offset)));
            one.is_some() && one == other
        }))
    }

    /// The cluster's feature level, as this node knows it.
    pub fn feature_level(&self) -> BoxFuture<'_, Result<u32, Failure>> {
        Box::pin(ask::inspect(&self.context.log, |replica| replica.feature_level()))
    }

    /// The log's current [history](graven_replica::histories).
    pub fn history(&self) -> u64 {
        *self.context.log.history.borrow()
    }

    /// Each restore or recovery begins a new *history* of the log, with a new id. Returns the time
    /// at which this log diverged from the earlier history `history`: all older records are in
    /// both. Returns 0 if this log never had that history.
    pub fn shared_before_ms(&self, history: u64) -> BoxFuture<'_, Result<u64, Failure>> {
        Box::pin(ask::inspect(&self.context.log, move |replica| replica.histories().shared_before_ms(history)))
    }

    /// Computes the position at which a new fork branches off stream `id`. The position is
    /// `further.0` records after `offset` if `further.1` is true, and otherwise `further.0` bytes
    /// after `offset`.
    pub fn fork_point(
        &self,
        id: u64,
        offset: StreamOffset,
        further: (u32, bool),
    ) -> BoxFuture<'_, Result<StreamSource, Failure>> {
        Box::pin(streams::fork::fork_point(&self.context, id, offset, further))
    }

    /// Whether this node leads, as confirmed by a majority.
    pub fn confirm_leadership(&self) -> BoxFuture<'_, bool> {
        let leads = || self.view().borrow().role == graven_raft::Role::Leader;
        Box::pin(async move { leads() && ask::confirm_commits(&self.context.log).await.is_ok() })
    }

    /// Fails if this node has already discarded some key changes made after revision `after`.
    pub fn check_remembered(&self, after: u64) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(keys::check_remembered(&self.context.log, after))
    }

    /// Returns one page of the cursors with the largest lag, from this node's local state.
    pub fn lagging_cursors(&self) -> BoxFuture<'_, Result<Vec<CursorInfo>, Failure>> {
        Box::pin(work::info::lagging(&self.context, Reach::default(), work::info::PAGE))
    }

    /// The snapshots that have too few copies; none unless this node leads.
    pub fn shortfalls(&self) -> BoxFuture<'_, Result<Vec<Shortfall>, Failure>> {
        Box::pin(async { Ok(list_shortfalls(&self.context).await?.unwrap_or_default()) })
    }

    /// Asks all members for their status.
    pub fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(cluster::collect(&self.context))
    }

    /// Sends a read-only request to the member `id`, which may be this node.
    ///
    /// # Errors
    /// The reason why the member has not answered. The timeout is one second plus four round trips.
    pub fn ask_member(&self, id: u64, request: Request) -> BoxFuture<'_, Result<Response, String>> {
        Box::pin(cluster::ask_member(&self.context, id, request))
    }
}

/// A stream's retained size in bytes, and its retention.
type Kept = (u64, StreamRetention);

/// The result of [`NodeHandle::files`].
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Files {
    pub segments: u64,
    pub log_bytes: u64,
    pub archive: ArchiveSummary,
}
