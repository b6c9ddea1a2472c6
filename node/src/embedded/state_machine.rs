//! The interface of application-defined state machines, and the commands to their thread.

use graven_net::client::Record;
use graven_net::server::{ErrorCode, Failure};
use graven_replica::LogOffset;
use tokio::sync::oneshot;

/// A record's position in the log, counted from 0 without gaps.
pub type Offset = u64;

/// An application's replicated state machine.
///
/// All nodes apply the same records in the same order, so `apply` must be deterministic: it may not
/// depend on clocks or randomness.
pub trait StateMachine: Send + 'static {
    /// The result of applying one record, returned to its proposer.
    type Response: Send + 'static;
    /// A point-in-time view of the state: cheap to take, written in the background.
    type Snapshot: WriteSnapshot;

    /// Applies `batch` in order, and pushes one response per record to `out`.
    ///
    /// # Errors
    /// An [`ApplyError`] stops the node, because a record must not be skipped. A panic or a wrong
    /// number of responses stops it too.
    fn apply(&mut self, batch: &[Record], out: &mut Vec<Self::Response>) -> Result<(), ApplyError>;

    /// For a machine with its own durable store: the first offset that is not applied yet. `None`
    /// if the machine has no store; a restart then restores the newest snapshot and applies the
    /// records after it.
    ///
    /// A machine with a store restores a snapshot ([`StateMachine::restore`]) only if this node's
    /// log no longer has the records that the machine lacks. It restores a local snapshot if one
    /// reaches the log's first record, and otherwise a snapshot from another node.
    fn applied(&self) -> Option<Offset> {
        None
    }

    /// For a machine with its own store: makes all applied records durable, and stores `mark` with
    /// them. The node calls this method about once a second, and may then trim the synced records
    /// from the log.
    ///
    /// The mark has less than 100 bytes, and says which log the store belongs to. Leave it out of
    /// snapshots. A crash must leave the records, [`StateMachine::applied`] and the mark consistent
    /// with each other.
    ///
    /// # Errors
    /// An [`ApplyError`] stops the node.
    fn sync(&mut self, _mark: &[u8]) -> Result<(), ApplyError> {
        Err(ApplyError("the machine implements `synced`, but not `sync`".to_owned()))
    }

    /// Returns the `mark` bytes that were last passed to [`StateMachine::sync`]. Returns `Some`
    /// with an empty vector if the store is new or was just restored.
    ///
    /// A machine that returns `Some` here and from [`StateMachine::applied`] gets no periodic
    /// snapshots. It is asked for one only when another node or a backup needs the state.
    fn synced(&self) -> Option<Vec<u8>> {
        None
    }

    /// Takes a snapshot of the state after the last applied record. This runs on the machine's
    /// thread between two batches, so it should be cheap, such as a copy-on-write clone or a
    /// handle. Another thread writes the snapshot. The `[snapshot]` section of the configuration
    /// sets how often snapshots are taken.
    ///
    /// The log is trimmed up to the snapshots of a majority of the voters, so a snapshot must
    /// contain the whole effect of all records before it.
    fn snapshot(&mut self) -> Self::Snapshot;

    /// Creates a machine from the bytes that [`WriteSnapshot::write`] wrote. Implement this method
    /// or [`StateMachine::restored`].
    ///
    /// # Errors
    /// The bytes are not a valid snapshot.
    fn restore(_reader: &mut dyn std::io::Read) -> std::io::Result<Self>
    where
        Self: Sized,
    {
        Err(std::io::Error::new(std::io::ErrorKind::Unsupported, "this state machine cannot restore snapshots"))
    }

    /// Like [`StateMachine::restore`], but with access to the current machine, whose state is
    /// outdated. Implement this method if the new machine needs something from `self`, such as a
    /// handle to its store. Calls [`StateMachine::restore`] by default.
    ///
    /// A store must be replaced atomically: after a crash or an error, it has the old state or the
    /// new one. With the new state, [`StateMachine::applied`] must return the same offset as when
    /// the snapshot was taken.
    ///
    /// # Errors
    /// As [`StateMachine::restore`].
    fn restored(&self, reader: &mut dyn std::io::Read) -> std::io::Result<Self>
    where
        Self: Sized,
    {
        Self::restore(reader)
    }
}

/// A snapshot that can be written while the state machine continues.
pub trait WriteSnapshot: Send + 'static {
    /// Writes the whole snapshot to `out`.
    ///
    /// # Errors
    /// Errors of `out`.
    fn write(self, out: &mut dyn std::io::Write) -> std::io::Result<()>;
}

/// The error that a state machine returns when it cannot continue. This error stops the node. The
/// string is the reason.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ApplyError(pub String);

/// Why a proposal or a query has no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The cluster returned an error. Its `outcome` tells whether the operation certainly had no
    /// effect (refused) or may have had one (unknown).
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The proposals waiting for an answer on this node exceed `limits.queue_bytes`. Retry after
    /// some proposals are answered.
    #[error("too many proposals are waiting; await some of them first")]
    Busy,
    /// The record is larger than `limits.max_record_bytes`, and was not appended.
    #[error("record has {size} bytes, the limit is {limit} (max_record_bytes)")]
    RecordTooLarge {
        /// Size of the rejected record, in bytes.
        size: usize,
        /// The configured `limits.max_record_bytes`.
        limit: usize,
    },
    /// The record is committed and applied, but this node restored a snapshot that includes it, so
    /// the response is unknown.
    #[error("the record is committed, but this node restored a snapshot that includes it, so the response is unknown")]
    Skipped,
    /// The node has stopped. A pending proposal may or may not have been committed.
    #[error("the node has stopped")]
    Stopped,
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Failure {
        let message = error.to_string();
        match error {
            NodeError::Failed(failure) => failure,
            NodeError::Busy => Failure::refused(ErrorCode::Unavailable, message),
            NodeError::RecordTooLarge { .. } => Failure::refused(ErrorCode::TooLarge, message),
            NodeError::Skipped | NodeError::Stopped => Failure::unknown(ErrorCode::Unavailable, message),
        }
    }
}

/// A closure that runs on the state machine's thread. It sends its result to the caller itself.
pub(crate) type Query<M> = Box<dyn FnOnce(&M) + Send>;

/// The reply channel of a request to save the state. Once the state is durable, it gets the first
/// offset that the saved state does not cover.
pub(crate) type Saved = oneshot::Sender<Result<LogOffset, NodeError>>;

pub(crate) enum Command<M: StateMachine> {
    /// Save the state now.
    Save(Saved),
    /// Run the query once all records below this offset are applied.
    Query(LogOffset, Query<M>),
}

impl<M: StateMachine> std::fmt::Debug for Command<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Command::Save(_) => f.write_str("Save"),
            Command::Query(offset, _) => write!(f, "Query({offset})"),
        }
    }
}
