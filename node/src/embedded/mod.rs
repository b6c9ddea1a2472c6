//! The state machine of an embedded node: its thread, and the proposals, queries and subscriptions
//! of the program. `graven::Node` adds the ports, and documents the methods.
//!
//! Records that the program proposes at the same time are gathered into batches (module `batches`).
//! A batch goes to the protocol thread (`proposals`), or through a session to any leader
//! (`submitter`). It waits (`waiting`) until the machine's thread has applied it (`apply`), and its
//! callers share one answer (`answers`). That thread also saves the state (`saving`), in snapshot
//! files (`machine_snapshots`) or in the machine's own store (`store`).

mod answers;
mod apply;
mod batches;
mod copies;
mod counters;
mod local_stream;
mod machine_context;
pub(crate) mod machine_snapshots;
mod program;
mod proposals;
mod saving;
mod state_machine;
mod store;
mod submitter;
mod waiting;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use graven_net::client::{Client, ClientConfig, Consistency, Start};
use graven_net::server::{Caller, ErrorCode, Failure, Role};
use graven_replica::LogOffset;
use tokio::sync::{mpsc, oneshot, watch};

pub use self::answers::Proposal;
use self::apply::Channels;
use self::batches::ProposalLimits;
pub use self::counters::Counters;
pub use self::local_stream::LocalStream;
use self::machine_context::MachineContext;
use self::proposals::Proposer;
use self::state_machine::Command;
pub use self::state_machine::{ApplyError, NodeError, Offset, StateMachine, WriteSnapshot};
use self::submitter::Submitter;
use self::waiting::Waiting;
use crate::context::{CallHandler, NodeContext, ReplicatedLog};
use crate::errors::StartError;
use crate::requests::ask::{read_index, retry_while_leaderless};
use crate::service::OwnAppends;
use crate::start::NodeThreads;
use crate::threads::spawn;

/// Capacity of the state machine thread's queue of queries. When it is full, queries wait.
const COMMANDS_MAX: usize = 65_536;
/// How often a stopping node checks for unanswered records. Polling keeps the answers cheap.
const DRAIN_POLL: Duration = Duration::from_millis(5);
/// How often the node checks whether it was removed from its cluster.
const REMOVAL_POLL: Duration = Duration::from_millis(500);

/// A state machine that applies the log of a running node.
pub struct Machine<M: StateMachine> {
    context: Arc<NodeContext>,
    commands: mpsc::Sender<Command<M>>,
    proposer: Proposer<M::Response>,
    submitter: Submitter<M::Response>,
    limits: ProposalLimits,
    applied: watch::Receiver<Offset>,
}

impl<M: StateMachine> Machine<M> {
    /// Starts the thread that applies the log to `machine`. The thread ends when the node stops.
    pub fn start(threads: &NodeThreads, machine: M) -> Result<(Machine<M>, JoinHandle<()>), StartError> {
        let context = Arc::clone(&threads.context);
        let for_thread = Arc::new(MachineContext::new(&context));

        // Check that the machine's store belongs to this log. If the log has lost its last entries,
        // the machine's thread does this check after the node has regained them.
        if !context.log.view.borrow().recovering {
            let dir = || context.local.config.data_dir.clone();
            let checked = store::check(&machine, &context.local, &context.storage.reader);
            let checked = checked.and_then(|()| store::check_whole(&machine, &for_thread));
            checked.map_err(|cause| StartError::Store { dir: dir(), why: cause.to_string() })?;
        }

        let first = LogOffset(machine.applied().unwrap_or(0));
        let waiting = Arc::new(Waiting::new(first));
        let (commands, commands_end) = mpsc::channel(COMMANDS_MAX);
        let (applied_end, applied) = watch::channel(first.0);
        let channels = Channels { commands: commands_end, applied: applied_end, waiting: Arc::clone(&waiting) };

        let fatal = threads.fatal_sender.clone();
        let thread = spawn("graven-apply", move || apply::run(machine, &for_thread, channels, &fatal))?;

        let limits = ProposalLimits::new(&context.local.config.limits);
        let proposer = Proposer::new(context.log.inputs.clone(), limits.clone(), Arc::clone(&waiting));
        let submitter = Submitter::start(Box::new(OwnAppends::new(threads.handle())), limits.clone(), waiting);
        Ok((Machine { context, commands, proposer, submitter, limits, applied }, thread))
    }

    /// Proposes a record, without waiting for its commit.
    pub fn propose(&self, meta: &[u8], payload: &[u8]) -> Result<Proposal<M::Response>, NodeError> {
        self.proposer.propose(meta, payload)
    }

    /// Like [`Machine::propose`], but through any leader.
    #[inline]
    pub fn submit(&self, meta: &[u8], payload: &[u8]) -> Result<Proposal<M::Response>, NodeError> {
        self.submitter.submit(meta, payload)
    }

    /// Like [`Machine::submit`], for one atomic append of several records.
    pub async fn submit_batch(&self, records: Vec<(Bytes, Bytes)>) -> Result<Vec<M::Response>, NodeError> {
        self.submitter.submit_batch(records).await
    }

    /// Runs the query closure `read` on the state machine's thread.
    pub async fn query<T, F>(&self, consistency: Consistency, read: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        let from = match consistency {
            Consistency::Linearizable => confirmed_offset(&self.context.log).await?,
            Consistency::Local => LogOffset::ZERO,
        };

        let (answer, answered) = oneshot::channel();
        let run = Box::new(move |machine: &M| {
            // A query only reads, so the machine stays usable after a panic.
            let result = catch_unwind(AssertUnwindSafe(|| read(machine))).map_err(|panic| {
                let message = format!("the query panicked: {}", program::panic_text(&*panic));
                NodeError::from(Failure::refused(ErrorCode::Internal, message))
            });
            // The send fails if the caller has cancelled the query.
            let _ = answer.send(result);
        });
        self.commands.send(Command::Query(from, run)).await.map_err(|_| NodeError::Stopped)?;
        answered.await.unwrap_or(Err(NodeError::Stopped))
    }

    /// Waits until the machine has applied everything that was acknowledged before the call.
    pub async fn barrier(&self) -> Result<Offset, NodeError> {
        if self.has_stopped() {
            return Err(NodeError::Stopped);
        }

        let confirmed = confirmed_offset(&self.context.log).await?;
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| LogOffset(*applied) >= confirmed).await;
        reached.map(|applied| *applied).map_err(|_| NodeError::Stopped)
    }

    /// Watches the first offset that the machine has not applied yet.
    pub fn applied(&self) -> watch::Receiver<Offset> {
        self.context.log.readers.count_program();
        let mut applied = self.applied.clone();
        applied.mark_unchanged();
        applied
    }

    /// Saves the machine's state now. Returns the first offset that the saved state does not cover.
    pub async fn snapshot(&self) -> Result<Offset, NodeError> {
        let (reply, saved) = oneshot::channel();
        self.commands.send(Command::Save(reply)).await.map_err(|_| NodeError::Stopped)?;
        saved.await.unwrap_or(Err(NodeError::Stopped)).map(|offset| offset.0)
    }

    /// Returns a client with the admin role. This node serves the client in-process, bypassing the
    /// client port.
    pub fn admin(&self) -> BoxFuture<'_, Result<Client, NodeError>> {
        Box::pin(async move {
            let config = &self.context.local.config;
            let caller = Caller::new(format!("({})", config.name), Role::Admin);
            let endpoint = self
                .context
                .clients
                .listener
                .serve_in_process(caller)
                .map_err(|failure| if self.has_stopped() { NodeError::Stopped } else { failure.into() })?;

            let log = Arc::downgrade(&self.context.log);
            let endpoint = endpoint.with_removal(move || log.upgrade().is_some_and(|log| log.was_removed()));

            let members = self.context.log.members.borrow().clone();
            let others = members.present().map(|member| (member.name.clone(), member.client_address.clone()));
            let nodes = others.chain([(config.name.clone(), config.advertise.client.clone())]).collect();
            let files = config.tls.clone();
            let config = ClientConfig::new(nodes, files.ca, files.certificate, files.key);

            let connected = Client::connect_in_process(config, endpoint).await;
            connected.map_err(|cause| Failure::refused(ErrorCode::Unavailable, cause.to_string()).into())
        })
    }

    /// Streams the committed records from `start` on.
    pub async fn subscribe(&self, start: Start) -> Result<LocalStream, NodeError> {
        LocalStream::open(&self.context, start).await
    }

    /// Sets the handler for clients' calls. Does nothing if a handler is already set.
    pub fn on_call(&self, handler: Box<CallHandler>) {
        let _ = self.context.clients.calls.set(handler);
    }

    /// Selected counters of the node.
    pub fn counters(&self) -> Counters {
        Counters::new(&self.context.telemetry)
    }

    /// Waits until all proposed and submitted records are answered, or the node has stopped.
    pub async fn drain(&self) {
        while self.limits.has_unanswered() && !self.has_stopped() {
            tokio::time::sleep(DRAIN_POLL).await;
        }
    }

    /// Resolves when this node learns that it was removed from its cluster.
    pub fn removed(&self) -> BoxFuture<'static, ()> {
        let log = Arc::clone(&self.context.log);
        Box::pin(async move {
            while !log.was_removed() {
                tokio::time::sleep(REMOVAL_POLL).await;
            }
        })
    }

    /// Whether the node's protocol thread has ended.
    pub fn has_stopped(&self) -> bool {
        self.context.log.inputs.is_closed()
    }

    /// Stops the node at once, as a crash would.
    pub fn stop_node(&self) {
        self.context.log.stop();
    }
}

impl<M: StateMachine> std::fmt::Debug for Machine<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machine").field("context", &self.context).finish_non_exhaustive()
    }
}

/// Returns a log offset that is beyond all acknowledged records, using a read index.
fn confirmed_offset(log: &ReplicatedLog) -> BoxFuture<'_, Result<LogOffset, Failure>> {
    Box::pin(retry_while_leaderless(log, || read_index(log)))
}
