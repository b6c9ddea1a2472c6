//! A node embedded in a program, with an application-defined state machine.
//!
//! The state machine runs on its own thread and receives committed records in order. The state
//! machine's response to a record is returned to the caller that proposed the record. A slow state
//! machine never delays replication; it only lags behind, as `applied_index` shows.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use graven_net::client::{Client, ClientConfig, ConfigError, ConnectError, Consistency, IntoRecord, NewMember, Start};
use graven_net::lock::lock;
use graven_net::server::{Caller, Failure, LeaderView};
use graven_net::task;
use graven_node::config::NodeConfig;
use graven_node::embedded::{Counters, LocalStream, Machine, NodeError, Offset, Proposal, StateMachine};
use graven_node::handle::NodeHandle;
use graven_node::{Fatal, StartError, Stat};
use graven_replica::View;
use tokio::sync::{mpsc, watch};
use tokio::task::AbortHandle;

use super::lifecycle::{Lifecycle, Phase};
use super::ports::{Started, start_when_ports_are_free};

/// Why [`Node::client`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The `client.toml` beside the node's directory is missing or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// No node answers, or the certificate is rejected.
    #[error(transparent)]
    Connect(#[from] ConnectError),
}

/// A running node with its state machine. Clones refer to the same node.
///
/// Dropping the last clone stops the node at once, as a crash would. [`Node::shutdown`] transfers
/// the leadership first.
#[derive(Debug)]
pub struct Node<M: StateMachine>(Arc<Inner<M>>);

#[derive(Debug)]
struct Inner<M: StateMachine> {
    node: NodeHandle,
    counters: Counters,
    machine: Machine<M>,
    /// The node's threads and listeners; `None` after [`Node::shutdown`].
    running: Mutex<Option<Running>>,
    lifecycle: Lifecycle,
    /// The task that runs [`supervise`].
    supervisor: OnceLock<AbortHandle>,
}

#[derive(Debug)]
struct Running {
    started: Started,
    applying: std::thread::JoinHandle<()>,
}

impl<M: StateMachine> Clone for Node<M> {
    fn clone(&self) -> Node<M> {
        Node(Arc::clone(&self.0))
    }
}

impl<M: StateMachine> Node<M> {
    /// Starts the node from the directory that `graven init` created. Returns when the log is
    /// recovered and the node accepts clients. A damaged log is repaired first, which waits until a
    /// node with the missing entries is reachable; the node's status is `recovering` meanwhile.
    ///
    /// # Errors
    /// [`StartError`], with the message that `graven start` prints. In particular:
    /// - [`StartError::Unmendable`]: the log is damaged, every other node has answered, and none
    ///   has the missing entries. Nothing was deleted.
    /// - [`StartError::InDoubt`]: the damage may have erased a vote, so replace the node.
    /// - [`StartError::Store`]: the state machine's store does not belong to this log, or the
    ///   log is trimmed, and neither this node nor another machine has a state.
    ///
    /// # Cancel safety
    /// Dropping the future during a repair keeps what is repaired so far. Call `start` again to
    /// continue.
    pub async fn start(config: NodeConfig, machine: M) -> Result<Node<M>, StartError> {
        if config.retention.is_set() {
            return Err(StartError::Retention { file: config.file });
        }

        let started = start_when_ports_are_free(config).await?;

        // The machine's methods may block. If this future is dropped, so is the finished node.
        match task::spawn_blocking(move || Node::with_machine(started, machine)).await {
            Ok(node) => node,
            Err(cause) if cause.is_panic() => std::panic::resume_unwind(cause.into_panic()),
            Err(cause) => Err(StartError::Thread(std::io::Error::other(cause))),
        }
    }

    /// Lets a started node apply its log to `machine`. Blocks.
    fn with_machine(mut started: Started, machine: M) -> Result<Node<M>, StartError> {
        let (machine, applying) = match Machine::start(&started.threads, machine) {
            Ok(running) => running,
            Err(cause) => {
                tokio::runtime::Handle::current().block_on(started.stop());
                return Err(cause);
            }
        };

        let fatal = std::mem::replace(&mut started.threads.fatal, mpsc::channel(1).1);
        let removed = machine.removed();
        let inner = Arc::new(Inner {
            counters: machine.counters(),
            node: started.threads.handle(),
            machine,
            running: Mutex::new(Some(Running { started, applying })),
            lifecycle: Lifecycle::new(),
            supervisor: OnceLock::new(),
        });
        inner.supervisor.get_or_init(|| task::spawn(supervise(Arc::downgrade(&inner), fatal, removed)).abort_handle());
        Ok(Node(inner))
    }

    /// The machine, for a new call. Fails once the node is stopping or has failed.
    fn machine(&self) -> Result<&Machine<M>, NodeError> {
        if self.0.lifecycle.is_running() { Ok(&self.0.machine) } else { Err(NodeError::Stopped) }
    }

    /// Appends a record, and returns the response of this node's state machine. Works on any node.
    ///
    /// The record is resent after elections and lost connections, and is applied exactly once.
    /// Concurrent calls are batched. Once the record is committed, the call waits until this node's
    /// state machine has applied it, however far the state machine lags.
    ///
    /// # Errors
    /// [`NodeError::Failed`] if the leader refuses the record, if the node's session has expired,
    /// or if no leader confirms anything for 20 seconds. The outcome *refused* means that the
    /// record is not in the log, and *unknown* that it may be there, at most once.
    /// [`NodeError::Skipped`] if this node received the record within a snapshot, so that it has no
    /// response. Also [`NodeError::Busy`], [`NodeError::RecordTooLarge`] and
    /// [`NodeError::Stopped`].
    ///
    /// # Cancel safety
    /// After the future was polled, dropping it does not cancel the record.
    pub async fn submit(&self, record: impl IntoRecord) -> Result<M::Response, NodeError> {
        let proposal = {
            let (meta, payload) = record.into_record();
            self.machine()?.submit(&meta, &payload)?
        };
        proposal.await
    }

    /// Like [`Node::submit`], for one atomic append of up to 16 MiB. The records reach the machine
    /// in one call of `apply`. Returns a response for each record; an empty batch appends nothing.
    ///
    /// # Errors
    /// As [`Node::submit`].
    ///
    /// # Cancel safety
    /// After the future was polled, dropping it does not cancel the records.
    pub async fn submit_batch(
        &self,
        records: impl IntoIterator<Item: IntoRecord>,
    ) -> Result<Vec<M::Response>, NodeError> {
        let records = records.into_iter().map(IntoRecord::into_record).collect();
        self.machine()?.submit_batch(records).await
    }

    /// Proposes a record without waiting. Await the returned [`Proposal`] for the state machine's
    /// response.
    ///
    /// Only the leader accepts proposals. On any other node the proposal fails with the code
    /// `unavailable` and the outcome *refused*; the proposal is not forwarded to the leader.
    /// [`Node::leader`] returns the leader's name, and [`Node::submit`] works on any node.
    ///
    /// # Errors
    /// [`NodeError::Busy`], [`NodeError::RecordTooLarge`] and [`NodeError::Stopped`]; all other
    /// errors come from the proposal.
    pub fn propose(&self, record: impl IntoRecord) -> Result<Proposal<M::Response>, NodeError> {
        let (meta, payload) = record.into_record();
        self.machine()?.propose(&meta, &payload)
    }

    /// Runs the closure `read` on the state machine. With [`Consistency::Linearizable`], the state
    /// machine first applies everything that was acknowledged before the call.
    ///
    /// If there is no leader, a linearizable query waits for a leader for up to 2 seconds or four
    /// times `raft.election_ms`, whichever is longer.
    ///
    /// # Errors
    /// No leader confirmed the read, or the node stopped. A panic of `read` fails only this call,
    /// with the code `internal`.
    ///
    /// # Cancel safety
    /// After the future is dropped, `read` may still run.
    pub async fn query<T, F>(&self, consistency: Consistency, read: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        self.machine()?.query(consistency, read).await
    }

    /// Waits until this node's machine has applied everything that was acknowledged before the
    /// call, by any node. Returns the first offset that is not applied.
    ///
    /// A read of the machine's store after this call is linearizable, on any thread. Unlike
    /// [`Node::query`], such a read does not delay other records.
    ///
    /// # Errors
    /// As a linearizable [`Node::query`].
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn barrier(&self) -> Result<Offset, NodeError> {
        self.machine()?.barrier().await
    }

    /// Watches the first offset that this node's machine has not applied yet. The record at
    /// `offset` is applied once the value exceeds `offset`. The channel closes when the node stops.
    #[must_use]
    pub fn applied(&self) -> watch::Receiver<Offset> {
        self.0.machine.applied()
    }

    /// Saves this node's state now: writes a snapshot, or syncs the machine's own store. Returns
    /// the first offset that the saved state does not cover, once that state is durable.
    ///
    /// # Errors
    /// The snapshot cannot be written, or the node has stopped.
    ///
    /// # Cancel safety
    /// After the future is dropped, the state may still be saved.
    pub async fn snapshot(&self) -> Result<Offset, NodeError> {
        self.machine()?.snapshot().await
    }

    /// Returns a client with the admin role, for membership changes, leadership transfers, status
    /// and [backups](crate::backup::create()). The client needs no client file: this node serves it
    /// in-process, and reaches the other nodes over its own connections. The client therefore works
    /// only while this node runs and is a member. Subscriptions, snapshots and backups are always
    /// read from this node.
    ///
    /// # Errors
    /// The node has stopped, or its certificate files cannot be read.
    pub async fn admin(&self) -> Result<Client, NodeError> {
        self.machine()?.admin().await
    }

    /// Describes this node for [`MemberChange::Add`](crate::MemberChange::Add). To add this node to
    /// the cluster, submit that change through the [`admin`](Node::admin) client of an existing
    /// member.
    #[must_use]
    pub fn as_member(&self) -> NewMember {
        let config = self.0.node.config();
        let identity = self.0.node.identity();
        NewMember {
            id: identity.node,
            name: config.name.clone(),
            peer_address: config.advertise.peer.clone(),
            client_address: config.advertise.client.clone(),
            incarnation: identity.incarnation.to_le_bytes(),
        }
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0.node.config().name
    }

    /// Sets the handler for clients' calls ([`Client::call`]), which runs while this node is the
    /// leader. The handler receives the node, so that it can make proposals and queries. Set a
    /// handler on every node, because any node may become leader. Only the first `on_call` has an
    /// effect. A call that arrives before it waits for up to 2 seconds.
    ///
    /// ```no_run
    /// # use graven::node::{Node, StateMachine};
    /// # fn example<M: StateMachine<Response = u64>>(node: &Node<M>) {
    /// node.on_call(|node, call| async move {
    ///     let record = format!("{} {}", call.caller, String::from_utf8_lossy(&call.request));
    ///     let response = node.submit(record).await?;
    ///     Ok(response.to_string().into())
    /// });
    /// # }
    /// ```
    pub fn on_call<F>(&self, answer: impl Fn(Node<M>, Call) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<Bytes, Failure>> + Send + 'static,
    {
        let node = Arc::downgrade(&self.0);
        let answer = Arc::new(answer);
        let handler = move |caller: Caller, request| {
            let node = node.clone();
            let answer = Arc::clone(&answer);
            let call = Call { caller: caller.name.to_string(), request };
            let answered = async move {
                let node = node.upgrade().ok_or(NodeError::Stopped)?;
                answer(Node(node), call).await
            };
            Box::pin(answered) as Pin<Box<dyn Future<Output = Result<Bytes, Failure>> + Send>>
        };
        self.0.machine.on_call(Box::new(handler));
    }

    /// The node's current role, term and log positions.
    #[must_use]
    pub fn status(&self) -> View {
        *self.0.node.view().borrow()
    }

    /// Whether this node believes that it is the leader. [`Node::propose`] fails on any other node.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.status().role == graven_raft::Role::Leader
    }

    /// Name of the leader, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        self.0.node.leader().borrow().leader.clone()
    }

    /// Selected counters since the node's start; [`Node::stats`] has all metrics.
    #[must_use]
    pub fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// All metrics of the node, with names and help texts.
    #[must_use]
    pub fn stats(&self) -> Vec<Stat> {
        self.0.node.stats()
    }

    /// Streams the committed records from `start` on, read from this node's own log. If `start` is
    /// relative to the log's end, a leader is needed; the call waits for a leader as
    /// [`Node::query`] does.
    ///
    /// # Errors
    /// The start is trimmed or out of range, or requires a leader and there is none.
    pub async fn subscribe(&self, start: Start) -> Result<LocalStream, NodeError> {
        self.0.machine.subscribe(start).await
    }

    /// Connects a client to this node's cluster, configured by the `client.toml` that `graven init`
    /// wrote beside the node's directory. If only the node's directory was copied to this host,
    /// create a file with `graven certs client` and use [`Client::connect`].
    ///
    /// # Errors
    /// The file is missing or invalid, or no node answers.
    pub async fn client(&self) -> Result<Client, ClientError> {
        let file = self.0.node.config().file.parent().and_then(|dir| dir.parent());
        let file = file.map_or_else(|| PathBuf::from("client.toml"), |dir| dir.join("client.toml"));
        Ok(Client::connect(ClientConfig::load(file)?).await?)
    }

    /// Watches who the leader is, for programs that run a task on the leader only. Membership
    /// changes also wake the receiver.
    ///
    /// Two nodes may briefly both believe that they lead. To make sure that something happens only
    /// once, record the decision in the log.
    #[must_use]
    pub fn leadership(&self) -> watch::Receiver<LeaderView> {
        self.0.node.leader().clone()
    }

    /// Resolves if the node stops because its log or its state machine failed, because the replica
    /// raised an alarm, or because the node was removed from its cluster.
    ///
    /// The first caller receives the error itself. All others receive its message, as
    /// [`Fatal::Machine`].
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn failed(&self) -> Fatal {
        self.0.lifecycle.failed().await
    }

    /// Stops the node gracefully: transfers the leadership, waits up to 10 seconds for the
    /// responses to accepted records, then syncs and closes the log. New calls through other clones
    /// fail with [`NodeError::Stopped`].
    ///
    /// # Errors
    /// [`NodeError::Stopped`] if the node had already stopped, because of an earlier shutdown or a
    /// failure ([`Node::failed`]). A removal from the cluster is no error here. Also if the
    /// machine is still busy 10 seconds after the log was closed. Its store is then still open, so
    /// end the process.
    ///
    /// # Cancel safety
    /// After the future was polled, the node stops even if the future is dropped.
    pub async fn shutdown(&self) -> Result<(), NodeError> {
        let running = lock(&self.0.running).take().ok_or(NodeError::Stopped)?;
        task::spawn(Arc::clone(&self.0).shut_down(running)).await.unwrap_or(Err(NodeError::Stopped))
    }

    /// Stops the node at once, as a crash would. [`Node::shutdown`] then only releases its files
    /// and ports.
    pub(crate) fn crash(&self) {
        // The background threads stop too, or they would report a deleted directory as damage.
        if let Some(running) = &*lock(&self.0.running) {
            running.started.threads.abort();
        }
        self.0.machine.stop_node();
    }
}

impl<M: StateMachine> Inner<M> {
    async fn shut_down(self: Arc<Self>, running: Running) -> Result<(), NodeError> {
        let Running { started, applying } = running;
        let has_stopped = self.machine.has_stopped();
        let is_orderly = match self.lifecycle.phase() {
            Phase::Running => !has_stopped,
            Phase::Removed => true,
            Phase::Stopping | Phase::Stopped | Phase::Failed(_) => false,
        };

        started.threads.step_down().await;
        self.lifecycle.enter(Phase::Stopping);
        // After the timeout, the remaining callers learn that the node has stopped.
        let _ = tokio::time::timeout(DRAIN_MAX, self.machine.drain()).await;

        started.stop().await;
        let joined = tokio::time::timeout(JOIN_MAX, join(applying)).await;
        self.lifecycle.enter(Phase::Stopped);
        if is_orderly && matches!(joined, Ok(Ok(()))) { Ok(()) } else { Err(NodeError::Stopped) }
    }
}

/// How long a shutdown waits for responses. It covers an election, and is well below the 30 seconds
/// after which Kubernetes kills a process.
const DRAIN_MAX: Duration = Duration::from_secs(10);

/// How long a shutdown then waits for the machine's thread, which the program's code may block.
const JOIN_MAX: Duration = Duration::from_secs(10);
const JOIN_POLL: Duration = Duration::from_millis(2);

/// Waits for the end of `thread`. It polls, because a blocking task cannot be cancelled, and would
/// keep the program's runtime from ending.
async fn join(thread: std::thread::JoinHandle<()>) -> std::thread::Result<()> {
    while !thread.is_finished() {
        tokio::time::sleep(JOIN_POLL).await;
    }
    thread.join()
}

/// Stops the node after a fatal error or its removal, which ends all waiting calls.
async fn supervise<M: StateMachine>(
    node: Weak<Inner<M>>,
    mut fatal: mpsc::Receiver<Fatal>,
    removed: impl Future<Output = ()>,
) {
    let fatal = tokio::select! {
        Some(fatal) = fatal.recv() => Some(fatal),
        () = removed => None,
    };

    let Some(node) = node.upgrade() else { return };
    match fatal {
        Some(fatal) => node.lifecycle.fail(fatal),
        None => node.lifecycle.enter(Phase::Removed),
    }
    node.machine.stop_node();
}

impl<M: StateMachine> Drop for Inner<M> {
    fn drop(&mut self) {
        if let Some(supervisor) = self.supervisor.get() {
            supervisor.abort();
        }
        if self.lifecycle.phase() != Phase::Stopped {
            self.machine.stop_node();
        }
    }
}

/// A client's request to the application's handler; see [`Node::on_call`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Call {
    /// Name in the client's certificate.
    pub caller: String,
    pub request: Bytes,
}
