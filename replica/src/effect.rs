//! Outputs of a replica, and the types of its inputs and answers.

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use graven_frame::Frame;
use graven_protocol::{ErrorCode, Failure};
use graven_raft::{AppendHead, HardState, LogId, Message, NodeId, Role, Term, Tick};
use graven_snapshot::Checkpoint;

pub use crate::alarm::{Alarm, Standing};
use crate::append::placed::Placed;
use crate::membership::change::ChangeRefused;
use crate::snapshots::table::SnapshotMeta;
use crate::streams::row::StreamRefusal;

/// The time at which an input arrives. The caller passes it in, because the replica reads no clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock in microseconds, used for all timeouts.
    pub tick: Tick,
    /// Wall clock in milliseconds since the epoch. It timestamps entries and is never used for
    /// consensus.
    pub wall_ms: u64,
}

/// An id that the caller chooses for a request. The [`Effect::Answer`] to the request repeats it.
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
    /// Run this job on the log after all earlier jobs, then call
    /// [`crate::replica::Replica::disk_done`].
    Disk(DiskJob),
    /// Read log entries from disk for a follower that needs entries older than the cached ones,
    /// then call [`crate::replica::Replica::loaded`].
    Load(Load),
    /// Fetch a checkpoint from a peer, then call [`crate::replica::Replica::fetched`], also on
    /// failure.
    Fetch(Fetch),
    /// Fetch the file of a named snapshot from any peer, then call
    /// [`crate::replica::Replica::snapshot_fetched`], also on failure.
    FetchSnapshot { name: String, snapshot: SnapshotMeta },
    /// Delete the file of a snapshot that the log no longer refers to.
    DeleteSnapshot(u64),
    /// Ask the other members for their entry at an index, then call
    /// [`crate::replica::Replica::compared`], also on failure.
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
    /// This node, which had lost the end of its log, has regained every entry that it may have
    /// acknowledged. It votes again from now on, also after a restart.
    Recovered,
}

/// A batch of writes for the thread that owns the log's files. That thread may cover several queued
/// jobs with one sync.
#[derive(Debug, Clone)]
pub struct DiskJob {
    /// Number of the job, counted from 1. Completions are reported by this number, in order.
    pub sequence: u64,
    /// Commit index when the job was created. It is stored as a hint for the next start.
    pub commit: u64,
    /// Term and vote to write before the frames.
    pub hard_state: Option<HardState>,
    /// Log entries to append. If the first one's index is already in the log, the log is truncated
    /// there first.
    pub frames: Vec<Frame>,
    /// A file operation to run once the rest of the job is durable.
    pub chore: Option<Chore>,
}

/// A file operation that does not append entries.
#[derive(Debug, Clone)]
pub enum Chore {
    /// Save a checkpoint of this node. On a full disk it is skipped, and the job still completes.
    Save(Arc<Checkpoint>),
    /// Save a checkpoint from a peer, and replace the log with an empty one that begins after the
    /// checkpoint. On a full disk nothing is changed.
    Install(Arc<Checkpoint>),
    /// Delete the log up to this index, which a durable checkpoint covers, and delete older
    /// checkpoints.
    Release(u64),
    /// Remove the on-disk marker that says the end of the log was lost. Runs once all entries that
    /// this node may have acknowledged are durable again.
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
    pub index: u64,
    /// The leader whose entry differs from this node's. It need not be asked.
    pub leader: NodeId,
    /// Whether the last comparison gave too few answers. The host then pauses before asking again.
    pub again: bool,
}

/// A request to read frames from the log's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    /// Identifies the read in [`crate::replica::Replica::loaded`].
    pub token: u64,
    /// The first index to read: the next entry that the follower needs.
    pub first: u64,
    /// The last index to read, inclusive. `max_bytes` may end the read earlier.
    pub last: u64,
    /// Size limit of the result; at least one frame is returned.
    pub max_bytes: usize,
}

/// The answer to a successful request. Every change is committed before it is answered.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Answer {
    /// A result whose type the feature defines; see [`Answer::of`].
    Typed(Typed),
    /// The append is committed, and durable on a majority.
    Appended(Placed),
    /// A session was opened. Its id is the index of the log entry that opened it.
    SessionOpened { session: u64 },
    /// The result of a linearizable read. Every append acknowledged before the request has an
    /// offset below `next_offset`, and can be read on this node.
    ReadIndex { next_offset: u64 },
    /// The target of the leader transfer now leads, or already did.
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
        first_offset: u64,
    },
    /// A majority of the voters stores the uploaded snapshot, and readers of its name now get it.
    SnapshotNamed { offset: u64 },
    /// The snapshot's name was deleted. Each node then deletes its copy of the file.
    SnapshotDropped,
    /// The entry that adds or revokes the access token is committed.
    TokenChanged,
    /// A put or delete in the key-value table is committed.
    KeyChanged {
        /// The revision of the change; 0 if there was no key to delete.
        revision: u64,
    },
    /// A lease was opened. The client must keep renewing it by the id `lease`.
    LeaseOpened { lease: u64 },
    /// The leases are renewed for their full duration from now on.
    LeasesRenewed {
        /// Leases that had already ended and were not renewed.
        ended: Vec<u64>,
    },
    /// The lease has ended, which releases all locks held with it.
    LeaseEnded,
    /// The client's claim on a lock is queued: it either holds the lock or waits for it.
    LockClaimed {
        /// The fencing token if the claim holds the lock; `None` while it waits.
        fence: Option<u64>,
    },
    /// The client's claim no longer holds its lock or waits for it.
    LockReleased,
    /// The stream was created by this request, or existed already.
    StreamOpened {
        id: u64,
        /// Whether this request created the stream.
        is_new: bool,
    },
    /// The command that changes the stream is committed.
    StreamChanged,
    /// The checks before a snapshot upload passed, so the client may send the data.
    Welcome,
    /// The position of a named cursor after a request to move it.
    CursorAt {
        /// The offset of the next record to read.
        offset: u64,
    },
    /// The named cursor was deleted, or did not exist.
    CursorDropped {
        /// The cursor's offset before the deletion; `None` if it did not exist.
        offset: Option<u64>,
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
    /// An error that the client receives as it is; see [`Rejection::refused`].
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
    /// one.
    Conflict {
        /// The offset that the next appended record will get.
        next_offset: u64,
    },
    /// Refused: the trim offset is beyond the end of the log.
    TrimBeyond {
        /// The end of the log, which is the highest offset that a trim may name.
        next_offset: u64,
    },
    /// Refused: the trim would remove records after the named snapshot `name`, which its readers
    /// need to catch up.
    NeededBySnapshot { name: String, offset: u64 },
    /// Refused: the request names an offset beyond the end of the log, or of the stream that it
    /// refers to.
    Beyond {
        /// The highest offset that the request could have named.
        next_offset: u64,
    },
    /// Refused: records after the snapshot's offset are trimmed, so a reader could not continue
    /// from it.
    TrimmedAway {
        /// Offset of the oldest record that the log still has.
        first_offset: u64,
    },
    /// Refused: the name already refers to a snapshot at a later offset.
    OlderSnapshot {
        /// The offset of the snapshot that the name refers to now.
        current: u64,
    },
    /// Refused: another snapshot with this name is being uploaded.
    SnapshotComing,
    /// Refused: the limit of snapshot names or concurrent uploads is reached.
    TooManySnapshots,
    /// Refused: before the uploaded snapshot was committed, its name was deleted or given to a
    /// later snapshot.
    SnapshotReplaced,
    /// Refused: the snapshot name does not exist, counting entries that are not committed yet.
    NoSuchSnapshot,
    /// Refused: the cluster's feature level is too low for the request.
    Level {
        /// The lowest feature level that supports the request.
        needed: u32,
    },
    /// Refused: the append's fencing token is too low, because a newer writer has taken over.
    Fenced {
        /// The lowest fencing token that is accepted now.
        fence: u64,
    },
    /// Refused: the change is conditional on a revision of the key, and the key has a different
    /// one.
    KeyConflict {
        /// The key's revision; 0 if it does not exist.
        revision: u64,
    },
    /// Refused: the lease that the request names has expired or was ended by its client.
    LeaseEnded,
    /// Refused: the client has already released this claim on the lock.
    ClaimGivenUp,
    /// Refused: the append's fencing token does not belong to a held lock.
    LockLost,
    /// Refused: the stream does not exist or was dropped.
    StreamGone,
    /// Refused by a check of the stream itself, for example because the stream is closed.
    Stream(StreamRefusal),
    /// Refused: the idempotency key was used for different records.
    KeyReused,
    /// Unknown: records with the same idempotency key are in the log but not committed yet.
    KeyUndecided,
    /// Refused: the limit of remembered idempotency keys is reached; retry later.
    TooManyKeys,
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
    /// Refused: leadership is moving to another node; retry there.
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
    /// Refused: the step of a transaction with this number is refused.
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
    /// The highest index applied by the embedded state machine; equal to `readable_index` if the
    /// node has no state machine.
    pub applied_index: u64,
    /// Offset of the oldest record that is not trimmed.
    pub first_offset: u64,
    /// The offset after the last record that readers may see.
    pub next_offset: u64,
    /// Whether this node's log conflicts with its leader's. It serves no requests until the
    /// conflict is resolved.
    pub diverged: bool,
    pub disk_full: bool,
    /// Whether this node is restoring lost entries or installing a checkpoint; it does not vote
    /// meanwhile.
    pub recovering: bool,
    /// Start time of the oldest unfinished write.
    pub unsynced_since: Option<Tick>,
}
