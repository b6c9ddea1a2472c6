//! The state machine of an embedded node: its thread, and the proposals, queries and subscriptions
//! of the program. `graven::Node` adds the ports, and documents the methods.

mod apply;
mod counters;
mod machine_context;
pub(crate) mod machine_snapshots;
mod state_machine;

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_frame::{GroupBuilder, GroupHeaderSpec};
use graven_net::client::{Consistency, Item, Records, Start};
use graven_net::server::{ErrorCode, Failure, Feed as Source, FeedItem};
use graven_protocol::record_meta::limited_bytes;
use graven_replica::Rejection;
use graven_replica::append::sessions::Placed;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};

pub use self::counters::Counters;
use self::machine_context::MachineContext;
use self::state_machine::Command;
pub use self::state_machine::{ApplyError, NodeError, Offset, StateMachine, WriteSnapshot};
use crate::ask;
use crate::ask::read_index;
use crate::context::{CallHandler, NodeContext, ReplicatedLog};
use crate::errors::StartError;
use crate::input::{Input, LocalReply, PendingAppend, ReplyTo};
use crate::refused::client_error;
use crate::service::positions::lost_in_log;
use crate::service::subscriptions::{Expired, MISSING_OFFSET, NodeFeed, start_in_log, start_offset};
use crate::start::NodeThreads;
use crate::threads::spawn;

/// Capacity of the state machine thread's queue of proposals and queries. When it is full, queries
/// wait.
const COMMANDS_MAX: usize = 65_536;
/// During an election, a read waits at least this long for a leader before it fails.
const LEADER_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// A state machine that applies the log of a running node.
#[derive(Debug)]
pub struct Machine<M: StateMachine> {
    context: Arc<NodeContext>,
    commands: mpsc::Sender<Command<M>>,
}

impl<M: StateMachine> Machine<M> {
    /// Starts the thread that applies the log to `machine`. The thread ends when the node stops.
    pub fn start(threads: &NodeThreads, machine: M) -> Result<(Machine<M>, JoinHandle<()>), StartError> {
        let context = Arc::clone(&threads.context);
        let (commands, commands_end) = mpsc::channel(COMMANDS_MAX);
        let for_thread = Arc::new(MachineContext::new(&context));
        let fatal = threads.fatal_sender.clone();
        let thread = spawn("graven-apply", move || apply::run(machine, &for_thread, commands_end, &fatal))?;
        Ok((Machine { context, commands }, thread))
    }

    /// Proposes a record, without waiting for its commit.
    pub fn propose(&self, meta: &[u8], payload: &[u8]) -> Result<Proposal<M::Response>, NodeError> {
        let limit = self.context.local.config.limits.max_record_bytes;
        let size = limited_bytes(meta.len(), payload.len());
        if size > limit {
            return Err(NodeError::RecordTooLarge { size, limit });
        }

        let mut builder = GroupBuilder::new();
        builder.push(meta, payload).map_err(|_| NodeError::RecordTooLarge { size, limit })?;
        let group = builder.finish(GroupHeaderSpec::default());
        let charge = self.context.clients.budget.try_charge(group.body().len()).ok_or(NodeError::Busy)?;

        let offset = Arc::new(OnceLock::new());
        let (response, responded) = oneshot::channel();
        let waiting = Proposed::<M> { commands: self.commands.clone(), offset: Arc::clone(&offset), response };
        let input = Input::Append(group, PendingAppend::new(ReplyTo::Local(Box::new(waiting)), charge));
        self.context.log.inputs.try_send(input).map_err(|error| match error {
            TrySendError::Full(_) => NodeError::Busy,
            TrySendError::Closed(_) => NodeError::Stopped,
        })?;
        Ok(Proposal { offset, responded })
    }

    /// Runs the query closure `look` on the state machine's thread.
    pub async fn query<T, F>(&self, consistency: Consistency, look: F) -> Result<T, NodeError>
    where
        T: Send + 'static,
        F: FnOnce(&M) -> T + Send + 'static,
    {
        let from = match consistency {
            Consistency::Linearizable => confirmed_offset(&self.context.log).await?,
            Consistency::Local => 0,
        };

        let (answer, answered) = oneshot::channel();
        let run = Box::new(move |machine: &M| {
            // The send fails if the caller has cancelled the query.
            let _ = answer.send(look(machine));
        });
        self.commands.send(Command::Query(from, run)).await.map_err(|_| NodeError::Stopped)?;
        answered.await.map_err(|_| NodeError::Stopped)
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

    /// Whether the node's protocol thread has ended.
    pub fn has_stopped(&self) -> bool {
        self.context.log.inputs.is_closed()
    }

    /// Stops the node at once, as a crash would.
    pub fn stop_node(&self) {
        let inputs = self.context.log.inputs.clone();
        // A closed queue means that the protocol thread has ended already.
        if let Err(TrySendError::Full(stop)) = inputs.try_send(Input::Stop) {
            // The caller may be a destructor on a runtime's thread, which must not block.
            std::thread::spawn(move || drop(inputs.blocking_send(stop)));
        }
    }
}

/// Returns a log offset that is beyond all acknowledged records, using a read index.
fn confirmed_offset(log: &ReplicatedLog) -> BoxFuture<'_, Result<u64, Failure>> {
    Box::pin(with_leader(log, || read_index(log)))
}

/// A proposed record. Awaiting this value returns the state machine's response.
///
/// Dropping the proposal does not cancel it.
#[derive(Debug)]
pub struct Proposal<R> {
    offset: Arc<OnceLock<Offset>>,
    responded: oneshot::Receiver<Result<R, NodeError>>,
}

impl<R> Proposal<R> {
    /// The record's offset, once committed.
    #[must_use]
    pub fn offset(&self) -> Option<Offset> {
        self.offset.get().copied()
    }
}

impl<R> Future for Proposal<R> {
    type Output = Result<R, NodeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.responded).poll(cx).map(|received| received.unwrap_or(Err(NodeError::Stopped)))
    }
}

/// Receives the commit result of a proposal. On success, asks the state machine's thread to send
/// the record's response to the proposer.
struct Proposed<M: StateMachine> {
    commands: mpsc::Sender<Command<M>>,
    offset: Arc<OnceLock<Offset>>,
    response: oneshot::Sender<Result<M::Response, NodeError>>,
}

impl<M: StateMachine> std::fmt::Debug for Proposed<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Proposed")
    }
}

impl<M: StateMachine> LocalReply for Proposed<M> {
    /// Registers the proposer with the state machine's thread. Runs on the protocol thread, before
    /// the state machine's thread can see the committed entry. The proposer is therefore always
    /// registered before its record is applied.
    fn done(self: Box<Self>, answer: Result<Placed, Rejection>) {
        match answer {
            Ok(placed) => {
                let _ = self.offset.set(placed.first);
                if let Err(error) = self.commands.try_send(Command::Expect(placed.first, self.response))
                    && let Command::Expect(_, response) = error.into_inner()
                {
                    // The record is committed, but the state machine's queue did not accept the
                    // proposer's registration, so no response will come.
                    let message = "the record is committed, but this node cannot return its response";
                    let _ = response.send(Err(Failure::unknown(ErrorCode::Unavailable, message).into()));
                }
            }
            Err(rejection) => {
                let _ = self.response.send(Err(client_error(rejection).into()));
            }
        }
    }
}

/// A stream of committed records from a node in this process; see `Node::subscribe`.
#[derive(Debug)]
pub struct LocalStream {
    /// A notice that the requested records before the log's first offset were trimmed. The stream
    /// returns this notice as its first item.
    trimmed: Option<Item>,
    feed: NodeFeed,
    from: Offset,
    frames: std::vec::IntoIter<graven_frame::Frame>,
}

/// Approximate number of bytes per read of a [`LocalStream`].
const LOCAL_READ_BYTES: usize = 256 << 10;

impl LocalStream {
    async fn open(context: &Arc<NodeContext>, start: Start) -> Result<LocalStream, NodeError> {
        let resolve = || async {
            let from = start_offset(context, start_in_log(&start)?, Expired::AreTrimmed).await?;
            let lost = if matches!(start, Start::Offset(_)) { lost_in_log(context, from) } else { None };
            lost.map_or(Ok(from), Err)
        };
        let from = with_leader(&context.log, resolve).await?;

        let is_beginning = matches!(start, Start::Beginning);
        let trimmed = (is_beginning && from > 0).then_some(Item::Trimmed { from: 0, to: from });
        Ok(LocalStream {
            trimmed,
            feed: NodeFeed::new(&context.log, &context.storage, from, None),
            from,
            frames: Vec::new().into_iter(),
        })
    }

    /// Waits for the next item. `None` when the node has stopped.
    ///
    /// # Errors
    /// This node cannot read its log at this position.
    ///
    /// # Cancel safety
    /// Cancel-safe: no item is lost.
    pub async fn next(&mut self) -> Option<Result<Item, NodeError>> {
        if let Some(trimmed) = self.trimmed.take() {
            return Some(Ok(trimmed));
        }
        loop {
            if let Some(frame) = self.frames.next() {
                match Records::of_frame(frame, self.from) {
                    Ok(Some(records)) => return Some(Ok(Item::Records(records))),
                    Ok(None) => continue,
                    Err(cause) => return Some(Err(damaged(&cause).into())),
                }
            }

            return match self.feed.next(LOCAL_READ_BYTES).await {
                FeedItem::Frames(frames) => {
                    self.frames = frames.into_iter();
                    continue;
                }
                FeedItem::Trimmed { from, to } => Some(Ok(Item::Trimmed { from, to })),
                FeedItem::Progress { next_offset } => Some(Ok(Item::Progress { next_offset })),
                FeedItem::CaughtUp { next_offset } => Some(Ok(Item::CaughtUp { next_offset })),
                FeedItem::Done => None,
                // This node lacks the record only because it is still catching up.
                FeedItem::End(failure) if failure.number(MISSING_OFFSET).is_some() => continue,
                FeedItem::End(failure) if failure.code == ErrorCode::Unavailable => None,
                FeedItem::End(failure) => Some(Err(failure.into())),
            };
        }
    }
}

/// Retries the request `ask` while there is no leader. The timeout is the duration of two elections
/// (twice `raft.election_ms` each), but at least [`LEADER_TIMEOUT_MIN`].
async fn with_leader<T, F>(log: &ReplicatedLog, ask: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let timeout = LEADER_TIMEOUT_MIN.max(4 * Duration::from_millis(log.local.config.raft.election_ms));
    let timeout = timeout + 16 * log.peer_status.longest_round_trip();
    ask::until_led(log.leader.clone(), timeout, ask).await
}

fn damaged(cause: &graven_frame::FrameError) -> Failure {
    Failure::refused(ErrorCode::Damaged, cause.to_string())
}
