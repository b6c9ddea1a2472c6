//! Starts and stops a node: its log, its threads and its background tasks.

use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use graven_net::peer::{PeerConfig, PeerPlane, Roster};
use graven_net::server::{LeaderView, Server, TcpExecutor};
use graven_net::task;
use graven_raft::NodeId;
use graven_replica::Replica;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{error, warn};

use super::budget::Budget;
use super::context::snapshot_readers::SnapshotReaders;
use super::context::zones::Zones;
use super::service::streams::retention;
use super::service::streams::set_feed::SET_STREAMS_MAX;
use super::service::work::dead_letters;
use crate::bucket::objects::ObjectReader;
use crate::config::NodeConfig;
use crate::context::uploads::Uploads;
use crate::context::{
    BucketState, ClientsState, KeysState, LocalNode, NodeContext, ReplicatedLog, SnapshotsState, Storage, StreamsState,
    Telemetry, bulk_identity,
};
use crate::damage::{DamageReports, LogHealth};
use crate::errors::{Fatal, StartError};
use crate::handle::NodeHandle;
use crate::input::{INPUTS_MAX, Input};
use crate::last_answer::LastAnswer;
use crate::metrics::{Counter, Metric};
use crate::moved_members::REACHED_MAX;
use crate::peers_file::MovedPeers;
use crate::threads::log::LogMeasures;
use crate::threads::protocol::{Channels, Protocol};
use crate::threads::scrub::Scrubber;
use crate::threads::{archive, bucket, load, log, scrub};
use crate::transfer::fetch_entries::Fetcher;
use crate::transfer::snapshot_files::TASKS_MAX;
use crate::transfer::startup_repair::{RepairUntil, may_help, repair_log, run_requested_repair};
use crate::transfer::{checkpoints, divergence, snapshot_files};
use crate::{certificate, moved_members, open, peers_file, service};

const LINES_DROPPED: Metric = Metric {
    name: "log_lines_dropped_total",
    help: "Lines of this node's log that were dropped because it could not be written.",
};

/// Capacity of the queue of events from peers. An event holds at most about 256 KiB of entries, so
/// the queue holds at most 32 MiB.
const PEER_EVENTS_MAX: usize = 128;
/// Capacity of the log thread's job queue, large enough that the queue never fills. The replica
/// stops accepting entries at 256 pending jobs. After that, the replica queues only writes of
/// votes, and a disk that hangs for half a minute ends the process.
const JOBS_MAX: usize = 1024;
/// Capacity of the queue of disk reads for lagging followers: enough for a few reads for each of at
/// most six followers.
const LOADS_MAX: usize = 64;
/// Capacity of the queue of checkpoint downloads; the replica requests only one at a time.
const FETCHES_MAX: usize = 2;
/// Capacity of the queue of requests to compare this log with the peers' logs; the replica makes
/// only one at a time.
const COMPARISONS_MAX: usize = 2;
/// Capacity of the queue of fatal errors. Small, because the first error stops the node.
const FATALS_MAX: usize = 4;

/// Maximum number of log repairs per startup. The first repair covers all damage found, and the
/// second covers damage that appeared during the first.
const REPAIRS_MAX: usize = 2;

/// The threads of a running node.
#[derive(Debug)]
pub struct NodeThreads {
    pub(crate) context: Arc<NodeContext>,
    /// Receives the error that stops the node.
    pub fatal: mpsc::Receiver<Fatal>,
    /// Lets the state machine's thread, which starts later, report a fatal error.
    pub(crate) fatal_sender: mpsc::Sender<Fatal>,
    handles: Vec<JoinHandle<()>>,
    /// Sending `true` stops the scrub, archive and bucket threads.
    stop_scrub: watch::Sender<bool>,
}

impl NodeThreads {
    /// Starts a node, first repairing the log if the log is damaged. `state_machine` is true if an
    /// embedded state machine will report its progress. If the node opens its client listener
    /// during a repair, calls `announce`.
    pub fn start(
        config: NodeConfig,
        state_machine: bool,
        announce: Box<dyn FnMut() + Send + Sync>,
    ) -> BoxFuture<'static, Result<NodeThreads, StartError>> {
        Box::pin(repair_and_open(config, state_machine, announce))
    }

    /// Creates a node handle for the HTTP port or the Kafka port.
    pub fn handle(&self) -> NodeHandle {
        NodeHandle::new(&self.context)
    }

    /// Starts the listener for native clients, and for nodes that fetch data from this one.
    pub fn listen(&self) -> BoxFuture<'_, Result<Server, StartError>> {
        Box::pin(service::start_server(&self.context))
    }

    /// Exports as a metric the number of diagnostic lines that the program could not write.
    pub fn count_dropped_lines(&self, counter: Counter) {
        self.context.telemetry.metrics.adopt(LINES_DROPPED, counter);
    }

    /// Opens the log and starts the threads.
    async fn open(config: NodeConfig, state_machine: bool) -> Result<NodeThreads, StartError> {
        let started = Instant::now();
        let tls = open::load_tls(&config)?;
        open::check_certificate(&config, &tls)?;
        open::check_divergence(&config)?;
        let (wal, recovered) = open::open_log(&config, &tls)?;
        let identity = recovered.identity;
        let reader = wal.reader();
        let mut replica = open::restore(&config, wal.disk(), &recovered, &reader, state_machine)?;
        replica.knows_level(config.feature_level);
        if config.bucket.is_some() && !state_machine {
            replica.hold_log_from_start(reader.base().index, bucket::held_checkpoints_max(&config));
        }
        if let Some((in_force, known)) = replica.outgrown() {
            return Err(StartError::FeatureLevel { in_force, known });
        }
        snapshot_files::sweep(wal.disk(), &replica.named_snapshots(), state_machine)
            .map_err(|cause| StartError::Restore { dir: config.data_dir.clone(), source: cause.into() })?;
        let members = replica.members().cloned().unwrap_or_default();
        let roster = peers_file::roster_of(&replica.all_members());
        // Reads `peers.toml` for an operator's edits now, before `peers_file::keep` overwrites the
        // file.
        let moved = MovedPeers::find(peers_file::read(&config), &members);
        let moved_to = moved.still_moved(&members).map(|peer| (NodeId(peer.id), peer.peer_address.clone())).collect();
        let (reached, reached_end) = mpsc::channel(REACHED_MAX);

        let (inputs, inputs_end) = mpsc::channel(INPUTS_MAX);
        let (peers, peers_end) = mpsc::channel(PEER_EVENTS_MAX);
        let (reports, reports_end) = mpsc::channel(JOBS_MAX);
        let (jobs, jobs_end) = sync_channel(JOBS_MAX);
        let (loads, loads_end) = sync_channel(LOADS_MAX);
        let (fetches, fetches_end) = mpsc::channel(FETCHES_MAX);
        let (view, view_end) = watch::channel(replica.view());
        let (leader, leader_end) = watch::channel(LeaderView::default());
        let (members_sender, members_end) = watch::channel(members);
        let (snapshot_names, snapshot_names_end) = watch::channel(Arc::new(replica.names().clone()));
        let (keys_revision, keys_revision_end) = watch::channel(replica.keys().revision());
        let (lock_changes, lock_changes_end) = watch::channel(replica.locks().counter());
        let (history, history_end) = watch::channel(replica.histories().current());
        let streams = Arc::new(StreamsState::new(Budget::new(SET_STREAMS_MAX)));
        let (snapshot_files, snapshot_files_end) = mpsc::channel(TASKS_MAX);
        let (comparisons, comparisons_end) = mpsc::channel(COMPARISONS_MAX);
        let (fatal_sender, fatal) = mpsc::channel(FATALS_MAX);
        let (log_health, log_health_end) = watch::channel(LogHealth::whole());
        let (damage_reports, reported) = DamageReports::new();
        let telemetry = Telemetry::new(Arc::clone(replica.stages()));
        let scrubber = Scrubber {
            reader: reader.clone(),
            fetcher: Fetcher { local: bulk_identity(identity), tls: tls.clone() },
            members: members_end.clone(),
            jobs: jobs.clone(),
            reported,
            log_health,
            inputs: inputs.clone(),
            data_dir: config.data_dir.clone(),
            written_bytes: telemetry.metrics.counter(log::WRITTEN_BYTES),
            bytes_per_second: config.wal.scrub_bytes_per_second,
        };
        let (stop_scrub, scrub_stopped) = watch::channel(false);
        let channels = Channels {
            inputs: inputs_end,
            peers: peers_end,
            reports: reports_end,
            jobs,
            loads,
            fetches,
            snapshot_files,
            comparisons,
            view,
            leader,
            members: members_sender,
            snapshot_names,
            keys_revision,
            lock_changes,
            history,
            stream_followers: Arc::clone(&streams.followers),
            stream_changes: Arc::clone(&streams.changes),
            fatal: fatal_sender.clone(),
            reached,
            data_dir: config.data_dir.clone(),
        };
        let records = replica.record_reader(reader.clone(), wal.disk().clone());
        let objects = ObjectReader::open(&config, state_machine, &records, &scrub_stopped)?;
        let uploads = Arc::new(Uploads::new(&config));
        let zones = Arc::new(Zones::load(&config));
        let reset_key = open::reset_key(&config);
        let local = Arc::new(LocalNode { config, identity, tls, reset_key, started, is_embedded: state_machine });
        let context = Arc::new(NodeContext {
            log: Arc::new(ReplicatedLog {
                local: Arc::clone(&local),
                inputs: inputs.clone(),
                view: view_end,
                leader: leader_end,
                members: members_end,
                history: history_end,
                up_to_date: LastAnswer::default(),
                peer_status: Arc::default(),
                peer_streams: OnceLock::new(),
            }),
            storage: Arc::new(Storage::new(reader.clone(), records, damage_reports.clone(), log_health_end)),
            telemetry,
            clients: ClientsState::new(local.config.limits.queue_bytes),
            archive: Arc::default(),
            bucket: BucketState { uploads, objects },
            keys: KeysState { revision: keys_revision_end, last_changes: LastAnswer::default() },
            lock_changes: lock_changes_end,
            pending_events: Arc::default(),
            snapshots: SnapshotsState { names: snapshot_names_end, readers: SnapshotReaders::default() },
            staged: Arc::default(),
            streams,
            work: Arc::default(),
            zones,
            local,
        });
        let mut handles = Vec::new();
        handles.push(start_protocol(replica, &context, Peers { roster, moved_to, events: peers }, channels).await?);
        let measures = LogMeasures::new(&context);
        handles.push(spawn("graven-log", move || log::run(wal, &jobs_end, &reports, &measures))?);
        handles.push(spawn("graven-load", move || load::run(&reader, &loads_end, &inputs, &damage_reports))?);
        let (for_archive, stopped) = (Arc::clone(&context), scrub_stopped.clone());
        handles.push(spawn("graven-archive", move || archive::run(&for_archive, stopped))?);
        if let Some(section) = context.local.config.bucket.clone().filter(|_| !context.local.is_embedded) {
            let (context, stopped) = (Arc::clone(&context), scrub_stopped.clone());
            handles.push(spawn("graven-bucket", move || bucket::run(&context, &section, stopped))?);
        }
        handles.push(spawn("graven-scrub", move || scrub::run(scrubber, scrub_stopped))?);
        task::spawn(peers_file::keep(
            context.log.members.clone(),
            context.local.config.clone(),
            identity.node,
            moved.clone(),
        ));
        task::spawn(moved_members::write_addresses(Arc::downgrade(&context), reached_end, moved));
        service::zones::start(&context);
        task::spawn(checkpoints::fetch_all(Arc::clone(&context), fetches_end));
        task::spawn(divergence::compare_all(Arc::clone(&context), comparisons_end));
        task::spawn(snapshot_files::keep(Arc::clone(&context), snapshot_files_end));
        task::spawn(snapshot_files::scrub(Arc::downgrade(&context)));
        dead_letters::start(&context);
        service::staged::copy::start(&context);
        service::scheduled::start(&context);
        retention::start(&context);
        service::audit::start(&context);
        if state_machine {
            // Only an embedded node needs this task. The daemon reloads certificates itself, also
            // on SIGHUP.
            task::spawn(certificate::keep_current(Arc::downgrade(&context)));
        }
        Ok(NodeThreads { context, fatal, fatal_sender, handles, stop_scrub })
    }

    /// Transfers the leadership if this node leads. Returns when another node leads, or after a few
    /// seconds.
    pub async fn step_down(&self) {
        let (done, handed) = oneshot::channel();
        if self.context.log.inputs.send(Input::StepDown(done)).await.is_ok() {
            // An error means that the protocol thread has ended, so this node no longer leads
            // anyway.
            let _ = handed.await;
        }
    }

    /// Ends the threads, then syncs and closes the log. Takes as long as the disk needs.
    pub async fn stop(self) {
        if task::spawn_blocking(move || self.join()).await.is_err() {
            error!("a thread of the node panicked while stopping");
        }
    }

    fn join(self) {
        let NodeThreads { context, handles, stop_scrub, .. } = self;
        // Stop the scrubber first, because the scrubber holds a sender to the log thread's queue.
        // The log thread ends only when all senders are gone.
        stop_scrub.send_replace(true);
        // Blocks while the protocol thread's queue is full. An error means that the thread has
        // already ended.
        let _ = context.log.inputs.blocking_send(Input::Stop);
        drop(context);
        for thread in handles {
            // If the thread panicked, its message has been printed already.
            let _ = thread.join();
        }
    }
}

async fn repair_and_open(
    config: NodeConfig,
    state_machine: bool,
    mut announce: impl FnMut(),
) -> Result<NodeThreads, StartError> {
    run_requested_repair(&config, &mut announce).await?;
    for _ in 0..REPAIRS_MAX {
        match NodeThreads::open(config.clone(), state_machine).await {
            Ok(threads) => return Ok(threads),
            Err(cause) if may_help(&cause) => {
                error!("the log needs a repair: {cause}");
                repair_log(&config, RepairUntil::Repaired, &mut announce).await?;
            }
            Err(cause) => return Err(cause),
        }
    }
    NodeThreads::open(config, state_machine).await
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, StartError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(StartError::Thread)
}

/// The settings that the transport between nodes needs at startup.
struct Peers {
    roster: Roster,
    /// Peer addresses that an operator has changed in `peers.toml`; they override the addresses in
    /// `roster`.
    moved_to: Vec<(NodeId, String)>,
    events: mpsc::Sender<graven_net::peer::PeerEvent>,
}

async fn start_protocol(
    replica: Replica,
    context: &Arc<NodeContext>,
    peers: Peers,
    channels: Channels,
) -> Result<JoinHandle<()>, StartError> {
    let (ready, is_ready) = oneshot::channel();
    let context = Arc::clone(context);
    let thread = spawn("graven-protocol", move || {
        let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(cause) => return drop(ready.send(Err(StartError::Thread(cause)))),
        };
        runtime.block_on(async move {
            match PeerPlane::start(peer_config(&context.local), context.local.tls.clone(), peers.roster, peers.events)
                .await
            {
                Ok(plane) => {
                    // No dial has begun, because the plane's tasks run on this thread.
                    plane.set_congestion(context.local.config.congestion);
                    warn_of_small_buffers(&plane);
                    // `set` cannot fail: the peer transport starts only once per node context.
                    let _ = context.log.peer_streams.set(plane.streams());
                    peers.moved_to.into_iter().for_each(|(node, address)| plane.set_address(node, address));
                    let (executor, tcp_appends) = TcpExecutor::new();
                    let _ = context.clients.tcp_executor.set(executor);
                    let _ = ready.send(Ok(()));
                    // `Protocol` runs in a spawned task, not directly in `block_on`: tokio polls
                    // for I/O each time the future of `block_on` is woken.
                    let protocol = Protocol::new(replica, plane, channels, &context);
                    // Drop this reference to the node context, because the context holds a sender
                    // to this thread's queue. Keeping the reference would prevent the queue from
                    // ever closing.
                    drop(context);
                    let mut running = task::spawn(protocol.run());
                    tokio::select! {
                        _ = &mut running => {}
                        () = tcp_appends => drop(running.await),
                    }
                }
                Err(cause) => drop(ready.send(Err(cause.into()))),
            }
        });
        // Does not wait for name resolution on helper threads, which may take long.
        runtime.shutdown_background();
    })?;
    match is_ready.await {
        Ok(result) => result.map(|()| thread),
        Err(_) => Err(StartError::Thread(std::io::Error::other("the protocol thread ended during startup"))),
    }
}

fn warn_of_small_buffers(plane: &PeerPlane) {
    let socket = plane.stats().socket;
    if socket.capped() {
        warn!(
            "the socket buffers have {} bytes for receiving and {} for sending instead of {}, so packets may be \
            dropped under load; raise net.core.rmem_max and net.core.wmem_max to {}",
            socket.receive, socket.send, socket.wanted, socket.wanted
        );
    }
}

fn peer_config(local: &LocalNode) -> PeerConfig {
    let mut config = PeerConfig::new(
        local.config.listen.peer,
        local.identity.cluster,
        NodeId(local.identity.node),
        local.identity.incarnation,
    );
    config.reset_key = local.reset_key;
    config.feature_level = local.config.feature_level;
    config.advertised.clone_from(&local.config.advertise.peer);
    config
}

/// Time limit for a graceful shutdown. If it is exceeded, the node exits anyway, and the log
/// recovers at the next start.
pub const STOP_MAX: Duration = Duration::from_secs(9);
