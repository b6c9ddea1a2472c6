//! Outputs of a replica, and the types of its inputs and answers.

pub(crate) mod values;

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use graven_frame::Frame;
use graven_protocol::{ErrorCode, Failure};
use graven_raft::{AppendHead, HardState, Index, LogId, Message, NodeId, Role, Term, Tick};
use graven_snapshot::Checkpoint;

use self::values::{BatchRefusal, SnapshotMeta, StreamRefusal, TransactionRefusal};
pub use crate::alarm::{Alarm, NotApplied, Standing};
use crate::append::placed::Placed;
use crate::membership::change::ChangeRefused;
use crate::offsets::LogOffset;

/// The time at which an input arrives. The caller passes it in, because the replica reads no clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock in microseconds, used for all timeouts.
    pub tick: Tick,
    /// Wall clock in milliseconds since the epoch. It timestamps entries and is never used for
    /// consensus.
    pub wall_ms: u64,
}

/// An id that the caller chooses for a request. The [`Effect::Answer`] to the request carries the
/// same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An action that the replica asks its host (the daemon or the simulator) to perform. Effects must
/// be started in the order in which they are returned.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Effect {
    /// Send a Raft message that carries no log entries, such as a vote or an acknowledgement.
    Send { to: NodeId, message: Message },
    /// Send log entries to a follower (Raft's AppendEntries); `frames` may be empty.
    SendAppend { to: NodeId, head: AppendHead, frames: Vec<Frame> },
    /// Run this disk job after all earlier disk jobs, then call
    /// [`crate::replica::Replica::disk_done`].
    Disk(DiskJob),
    /// Read log entries from disk, then call [`crate::replica::Replica::loaded`]. A follower needs
    /// these entries, and they are no longer cached in memory.
    Load(Load),
    /// Fetch a checkpoint from a peer, then call [`crate::replica::Replica::fetched`], also on
    /// failure.
    Fetch(Fetch),
    /// Fetch the file of a named snapshot from any peer, then call
    /// [`crate::replica::Replica::snapshot_fetched`], also on failure.
    FetchSnapshot { name: String, snapshot: SnapshotMeta },
    /// Delete the file of the named snapshot with this id, because the log no longer refers to that
    /// snapshot.
    DeleteSnapshot(u64),
    /// Ask the other members which log entry they have at a given index. Then call
    /// [`crate::replica::Replica::compared`], even if asking failed.
    Compare(Compare),
    /// Send the client the outcome of the request that was submitted with the id `request`.
    Answer { request: RequestId, answer: Result<Answer, Rejection> },
    /// This node's role, term or known leader changed. The host may reset replication streams that
    /// belong to an earlier leader.
    Role {
        role: Role,
        term: Term,
        /// The current leader; `None` if this node does not know it.
        leader: Option<NodeId>,
    },
    /// Report a condition that needs an operator's attention.
    Alarm(Alarm),
    /// Report an entry that could not be applied, like an [`Effect::Alarm`].
    NotApplied(NotApplied),
    /// This node had lost the end of its log, and has now regained every entry that it may have
    /// acknowledged. The node votes again from now on, even after a restart.
    Recovered,
}

/// A batch of writes for the thread that owns the log's files. That thread may cover several queued
/// jobs with one sync.
#[derive(Debug, Clone)]
pub struct DiskJob {
    /// Number of the job, counted from 1. Completions are reported by this number, in order.
    pub sequence: u64,
    /// The commit index when this disk job was created. The log stores it as a hint for the next
    /// startup.
    pub commit: Index,
    /// Term and vote to write before the frames.
    pub hard_state: Option<HardState>,
    /// Log entries to append. If the log already has an entry at the first frame's index, the log
    /// is truncated at that index before the append.
    pub frames: Vec<Frame>,
    /// A file operation to run once the rest of the job is durable.
    pub file_op: Option<FileOp>,
}

/// A file operation that does not append entries.
#[derive(Debug, Clone)]
pub enum FileOp {
    /// Save a checkpoint of this node's state. On a full disk the save is skipped, and the disk job
    /// still completes.
    Save(Arc<Checkpoint>),
    /// Save a checkpoint from a peer, and replace the log with an empty log that begins after the
    /// checkpoint. On a full disk nothing is changed.
    Install(Arc<Checkpoint>),
    /// Delete the log up to this index, and delete the checkpoints before this index. A durable
    /// checkpoint covers the deleted entries.
    Release(Index),
    /// Remove the marker file which records that the end of the log was lost. This operation runs
    /// once all entries that this node may have acknowledged are durable again.
    Recovered,
}

/// A request to download the checkpoint that the leader has offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fetch {
    /// Identifies the fetch in [`crate::replica::Replica::fetched`].
    pub token: u64,
    /// The node that holds the checkpoint.
    pub from: NodeId,
    /// The last entry that the checkpoint covers.
    pub base: LogId,
}

/// A request to compare one entry with the other members' logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compare {
    /// The index at which this node's log differs from the leader's.
    pub index: Index,
    /// The leader, whose entry differs from this node's entry. Only the other members need to be
    /// asked for their entries.
    pub leader: NodeId,
    /// Whether this is a retry, because too few members answered the previous comparison of log
    /// entries. The host then pauses before asking again.
    pub again: bool,
}

/// A request to read frames from the log's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    /// Identifies the read in [`crate::replica::Replica::loaded`].
    pub token: u64,
    /// Index of the first log entry to read, which is the next entry that the follower needs.
    pub first: Index,
    /// The last index to read, inclusive. `max_bytes` may end the read earlier.
    pub last: Index,
    /// Limit on the total size of the frames read. At least one frame is returned, even if it
    /// exceeds the limit.
    pub max_bytes: usize,
}

/// The answer to a successful request. Every change is committed before it is answered.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Answer {
    /// A result whose type is defined by the module that handles the request; see [`Answer::of`].
    Typed(Typed),
    /// The append is committed, and durable on a majority.
    Appended(Placed),
    /// A session was opened, with the id `session`.
    SessionOpened { session: u64 },
    /// The result of a linearizable read. Every append acknowledged before the request has an
    /// offset below `next_offset`, and can be read on this node.
    ReadIndex { next_offset: LogOffset },
    /// The target of the leadership transfer is now the leader, or was the leader already.
    Transferred,
    /// The membership change is committed, or the cluster already had the requested members.
    MembersChanged,
    /// The cluster is at the highest feature level that all members support.
    UpgradeFinished { feature_level: u32 },
    /// The answer to a request that reads or sets the log's minimum fencing token. Appends that
    /// carry a lower token are refused.
    Fence {
        /// The lowest fencing token that an append may carry; 0 if none was set.
        fence: u64,
    },
    /// The trim is committed, or the records were already trimmed.
    Trimmed {
        /// Offset of the oldest record that the log still has.
        first_offset: LogOffset,
    },
    /// The uploaded snapshot is committed under its name. A majority of the voters stores it, and
    /// clients that read that name now get this snapshot.
    SnapshotNamed { offset: LogOffset },
    /// The snapshot's name was deleted. Each node then deletes its copy of the file.
    SnapshotDropped,
    /// The entry that adds or revokes the access token is committed.
    TokenChanged,
    /// A put or delete in the key-value table is committed.
    KeyChanged {
        /// The key-value table's revision for this change; 0 if the request was to delete a key
        /// that did not exist.
        revision: u64,
    },
    /// A lease was opened with the id `lease`. The client must keep renewing the lease.
    LeaseOpened { lease: u64 },
    /// The leases in the request are renewed: each lasts for its full time to live again.
    LeasesRenewed {
        /// Ids of the requested leases that could not be renewed, because they had already ended.
        ended: Vec<u64>,
    },
    /// The lease has ended, which releases all locks that were held under that lease.
    LeaseEnded,
    /// The client's request for a lock is committed. The client now either holds the lock or waits
    /// in the lock's queue.
    LockClaimed {
        /// The fencing token if the client holds the lock; `None` while the client waits for the
        /// lock.
        fence: Option<u64>,
    },
    /// The client has released the lock, or has stopped waiting for the lock.
    LockReleased,
    /// The stream was created by this request, or existed already.
    StreamOpened {
        id: u64,
        /// Whether this request created the stream.
        is_new: bool,
    },
    /// The command that changes the stream is committed.
    StreamChanged,
    /// The leader's checks before a snapshot upload have passed, so the client may send the
    /// snapshot's data.
    Welcome,
    /// The position of a named cursor after a request to move it.
    CursorAt {
        /// The offset of the next record to read.
        offset: LogOffset,
    },
    /// The named cursor was deleted, or did not exist.
    CursorDropped {
        /// The cursor's offset before the deletion; `None` if it did not exist.
        offset: Option<LogOffset>,
    },
}

impl Answer {
    /// Wraps a result of any type, so that a new feature needs no variant of its own in [`Answer`].
    pub fn of(result: impl Any + Debug + Send + Sync) -> Answer {
        Answer::Typed(Typed(Arc::new(result)))
    }

    /// The result that was passed to [`Answer::of`].
    ///
    /// # Errors
    /// The answer has another type.
    pub fn typed<T: Any + Clone>(&self) -> Result<T, Failure> {
        self.as_typed().cloned().ok_or_else(|| Failure::unexpected(self))
    }

    /// The result that was passed to [`Answer::of`]; `None` if the answer has another type.
    #[must_use]
    pub fn as_typed<T: Any>(&self) -> Option<&T> {
        if let Answer::Typed(Typed(result)) = self { (&**result as &dyn Any).downcast_ref() } else { None }
    }
}

/// A type-erased result. Two values are equal only if one is a clone of the other.
#[derive(Debug, Clone)]
pub struct Typed(Arc<dyn AnyResult>);

trait AnyResult: Any + Debug + Send + Sync {}

impl<T: Any + Debug + Send + Sync> AnyResult for T {}

impl PartialEq for Typed {
    fn eq(&self, other: &Typed) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Typed {}

/// Why a request failed: *refused* (it did not and will not happen) or *unknown* (it may have
/// happened).
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Rejection {
    /// An error that is passed to the client unchanged; see [`Rejection::refused`]. A cause that a
    /// port must act on needs a variant instead.
    Failed(Box<Failure>),
    /// Refused: only the leader handles this request. The client should retry at `leader`.
    NotLeader {
        /// The current leader; `None` if this node does not know it.
        leader: Option<NodeId>,
    },
    /// Unknown: this node lost leadership before the append was committed. The entry may still be
    /// committed by the next leader.
    LostLeadership {
        /// The new leader; `None` if this node does not know it.
        leader: Option<NodeId>,
    },
    /// Refused: the append is conditional on an expected offset, and the log ends at a different
    /// offset.
    Conflict {
        /// The offset that the next appended record will get: a stream offset for an append to a
        /// stream, else a log offset.
        next_offset: u64,
    },
    /// Refused: the trim offset is beyond the end of the log.
    TrimBeyond {
        /// The end of the log, which is the highest offset that a trim may name.
        next_offset: LogOffset,
    },
    /// Refused: the trim would remove records that come after the named snapshot `name`. A client
    /// that loads that snapshot needs those records to catch up.
    NeededBySnapshot { name: String, offset: LogOffset },
    /// Refused: the request names an offset beyond the end of the log or, for a request about a
    /// stream, beyond the end of that stream.
    Beyond {
        /// The highest offset that the request could have named: a stream offset for a request
        /// about a stream, else a log offset.
        next_offset: u64,
    },
    /// Refused: records after the snapshot's offset are already trimmed, so a client that loads the
    /// snapshot could not continue reading the log.
    TrimmedAway {
        /// Offset of the oldest record that the log still has.
        first_offset: LogOffset,
    },
    /// Refused: the requested snapshot name already refers to a snapshot at a later offset.
    OlderSnapshot {
        /// The offset of the snapshot that is currently stored under the requested name.
        current: LogOffset,
    },
    /// Refused: another snapshot with this name is being uploaded.
    SnapshotComing,
    /// Refused: the limit of snapshot names is reached.
    TooManySnapshots,
    /// Refused: before the uploaded snapshot was committed, its name was deleted or reassigned to a
    /// later snapshot.
    SnapshotReplaced,
    /// Refused: no snapshot has the requested name, even when uncommitted log entries are taken
    /// into account.
    NoSuchSnapshot,
    /// Refused: the append's fencing token is too low, because a newer writer has taken over.
    Fenced {
        /// The lowest fencing token that is accepted now.
        fence: u64,
    },
    /// Refused: the change is conditional on an expected revision of the key, but the key has a
    /// different revision.
    KeyConflict {
        /// The key's revision; 0 if it does not exist.
        revision: u64,
    },
    /// Refused: the lease that the request names has expired or was ended by its client.
    LeaseEnded,
    /// Refused: the client has already withdrawn this request for the lock.
    ClaimGivenUp,
    /// Refused: the append carries a lock's fencing token, but no lock is held with that token.
    LockLost,
    /// Refused: the stream does not exist or was dropped.
    StreamGone,
    /// Refused: the stream's state does not allow the request, for example because the stream is
    /// closed.
    Stream(StreamRefusal),
    /// Refused: the batch of a Kafka producer is not the producer's next one.
    Batch(BatchRefusal),
    /// Refused: the state of a Kafka transaction does not allow the request.
    Transaction(TransactionRefusal),
    /// Refused: a replicated table has reached its `limit`. The `message` names the table and the
    /// remedy.
    TableFull { limit: u64, message: String },
    /// Refused: the idempotency key was used for different records.
    KeyReused,
    /// Unknown: records with the same idempotency key are in the log but not committed yet.
    KeyUndecided,
    /// Refused: the limit of remembered idempotency keys is reached; retry later.
    TooManyKeys,
    /// Refused: the client has used up its `share` of the idempotency keys; retry later.
    KeyShareUsed { share: u64 },
    /// Unknown: the session, or its stored result for this append, was evicted. So the leader
    /// cannot tell whether an earlier attempt was written.
    SessionExpired,
    /// Refused: an earlier append of the session is missing.
    Gap {
        /// The sequence number that the session must send next.
        expected: u64,
    },
    /// Refused: there is no disk space for new records. A trim can free some.
    DiskFull,
    /// Refused: leadership is moving to another node. The client should retry at the new leader.
    Transferring,
    /// Refused: the target of the leader transfer is unknown or unreachable.
    TransferFailed,
    /// Refused: the target of the leader transfer is reachable, but did not catch up in time; retry
    /// later.
    TransferLate,
    /// Refused: no quorum confirmed the leader in time for a linearizable read.
    ReadFailed,
    /// Refused: another membership change is in progress, or the leader has not committed an entry
    /// of its term yet; retry later.
    MembersChanging,
    /// Refused: the membership change breaks a rule, such as removing the last voter.
    Change(Box<ChangeRefused>),
    /// Refused: the request is invalid. For example, an append has no records, or has only one of
    /// session and sequence number.
    Malformed,
    /// Refused: a transaction failed at the step with this number, for the given reason.
    Line(u32, Box<Rejection>),
}

impl Rejection {
    /// Builds a refusal from an error code and a message for the client, so that a new feature
    /// needs no variant of its own in [`Rejection`].
    pub fn refused(code: ErrorCode, message: impl Into<String>) -> Rejection {
        Failure::refused(code, message).into()
    }

    /// Turns the refusal of step `line` into a refusal of the whole transaction.
    #[must_use]
    pub fn at_line(self, line: u32) -> Rejection {
        Rejection::Line(line, Box::new(self))
    }
}

impl From<Failure> for Rejection {
    fn from(failure: Failure) -> Rejection {
        Rejection::Failed(Box::new(failure))
    }
}

/// A snapshot of the replica's state for other threads, updated after each batch of inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct View {
    pub term: Term,
    pub role: Role,
    /// The current leader; `None` if this node does not know it.
    pub leader: Option<NodeId>,
    /// The highest committed index known to this node.
    pub commit_index: u64,
    /// The last index of the log, synced or not.
    pub last_index: u64,
    /// The highest index synced on this node.
    pub durable_index: u64,
    /// The highest index that readers may see: committed, and synced on this node.
    pub readable_index: u64,
    /// The highest index applied by the embedded state machine. It equals `readable_index` if the
    /// node has no state machine.
    pub applied_index: u64,
    /// Offset of the oldest record that is not trimmed.
    pub first_offset: u64,
    /// The offset after the last record that readers may see.
    pub next_offset: u64,
    /// Whether this node's log conflicts with the leader's log. If so, this node serves no requests
    /// until the conflict is resolved.
    pub diverged: bool,
    pub disk_full: bool,
    /// Whether this node is restoring lost entries or installing a checkpoint; it does not vote
    /// meanwhile.
    pub recovering: bool,
    /// Start time of the oldest disk write that is not synced yet.
    pub unsynced_since: Option<Tick>,
}
