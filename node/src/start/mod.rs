//! Starts and stops a node: its log, its threads and its background tasks.
//!
//! A panic in any of them ends the node, which would otherwise look healthy without doing their
//! work. Only the archive and bucket threads start again instead.

pub mod daemon;
pub(crate) mod open;
mod opened_node;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_net::server::Server;
use graven_net::task;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::error;

use self::opened_node::OpenedNode;
use crate::addresses::peers_file::MovedPeers;
use crate::addresses::{moved_members, peers_file};
use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::disk::damage::{DamageReports, LogHealth};
use crate::errors::{Fatal, StartError};
use crate::handle::NodeHandle;
use crate::metrics::{Counter, Metric};
use crate::requests::input::Input;
use crate::threads::{archive, load, log, protocol, scrub};
use crate::transfer::startup_repair::{RepairUntil, may_help, repair_log, run_requested_repair};
use crate::transfer::{checkpoints, divergence, snapshot_files};
use crate::{certificate, service};

const LINES_DROPPED: Metric = Metric {
    name: "log_lines_dropped_total",
    help: "Lines of this node's log that were dropped because it could not be written.",
};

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
    /// Sending `true` stops the scrub, archive and bucket threads, and ends waits for the bucket.
    stop_background: watch::Sender<bool>,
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
        Box::pin(self.context.telemetry.supervisor.scope(service::start_server(&self.context)))
    }

    /// Exports as a metric the number of diagnostic lines that the program could not write.
    pub fn count_dropped_lines(&self, counter: Counter) {
        self.context.telemetry.metrics.adopt(LINES_DROPPED, counter);
    }

    /// Opens the log and starts the threads.
    async fn open(config: NodeConfig, state_machine: bool) -> Result<NodeThreads, StartError> {
        let node = OpenedNode::open(&config, state_machine)?;
        // Read `peers.toml` for an operator's edits now, before `peers_file::start` overwrites the
        // file.
        let moved = MovedPeers::find(peers_file::read(&config), &node.replica.members().cloned().unwrap_or_default());

        let (channels, ends) = protocol::Channels::new(&node.replica);
        let (log_health, log_health_end) = watch::channel(LogHealth::whole());
        let (damage_reports, reported) = DamageReports::new();
        let (stop_background, stopped) = watch::channel(false);
        let context = node.context(config, ends.inputs, ends.published, damage_reports, log_health_end, &stopped)?;

        context.telemetry.metrics.adopt(FETCHED_BYTES, context.local.fetched_bytes.clone());

        // If the queue is full, another error already ends the node.
        let fatal = ends.fatal_sender.clone();
        context.telemetry.supervisor.on_panic(move || drop(fatal.try_send(Fatal::panicked())));

        let start_all = async {
            // `join` waits for the threads in this order.
            let mut handles = vec![
                protocol::start(&context, node.replica, channels, ends.peers, &moved).await?,
                log::start(&context, node.wal, ends.jobs, ends.reports)?,
                load::start(&context, ends.loads)?,
                archive::start(&context, stopped.clone())?,
            ];
            #[cfg(feature = "s3")]
            handles.extend(crate::threads::bucket::maybe_start(&context, stopped.clone())?);
            handles.push(scrub::start(&context, ends.calls, reported, log_health, stopped)?);

            peers_file::start(&context, moved.clone());
            moved_members::start(&context, ends.reached, moved);
            service::cluster::zones::start(&context);
            checkpoints::start(&context, ends.fetches);
            divergence::start(&context, ends.comparisons);
            snapshot_files::start(&context, ends.snapshot_files);
            service::work::dead_letters::start(&context);
            service::staged::copy::start(&context);
            service::scheduled::start(&context);
            service::streams::retention::start(&context);
            service::streams::ttl::start(&context);
            service::access::audit::start(&context);
            service::storage::space::start(&context);
            certificate::maybe_start(&context);
            Ok::<_, StartError>(handles)
        };
        let handles = context.telemetry.supervisor.scope(start_all).await?;

        Ok(NodeThreads { context, fatal: ends.fatal, fatal_sender: ends.fatal_sender, handles, stop_background })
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

    /// Stops the node at once, as a crash would. Does not wait for the threads.
    pub fn abort(&self) {
        self.stop_background.send_replace(true);
        self.context.log.stop();
    }

    /// Ends the threads, then syncs and closes the log. Takes as long as the disk needs.
    pub async fn stop(self) {
        if task::spawn_blocking(move || self.join()).await.is_err() {
            error!("a thread of the node panicked while stopping");
        }
    }

    fn join(self) {
        let NodeThreads { context, handles, stop_background, .. } = self;
        // Stop the scrubber first, because the scrubber holds a sender to the log thread's queue.
        // The log thread ends only when all senders are gone.
        stop_background.send_replace(true);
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

/// Time limit for a graceful shutdown. If it is exceeded, the node exits anyway, and the log
/// recovers at the next start.
pub const STOP_MAX: Duration = Duration::from_secs(9);

const FETCHED_BYTES: Metric = Metric {
    name: "fetched_bytes_total",
    help: "Bytes of checkpoints, snapshots and archive files that were fetched from other nodes.",
};
