//! Outputs of a replica, and the types of its inputs and answers.

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use graven_frame::Frame;
use graven_net::protocol::{ErrorCode, Failure};
use graven_raft::{AppendHead, HardState, LogId, Message, NodeId, Role, Term, Tick};
use graven_snapshot::Checkpoint;

pub use crate::alarm::{Alarm, Standing};
use crate::append::placed::Placed;
use crate::membership::change::ChangeRefused;
use crate::tables::snapshot_catalogue::SnapshotMeta;
use crate::tables::stream_row::StreamRefusal;

/// The time of an input, read by the driver. The replica reads no clock itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic clock.
    pub tick: Tick,
    /// Wall clock in milliseconds since the epoch. It timestamps entries and is never used for
    /// consensus.
    pub wall_ms: u64,
}

/// An id that the driver chooses for a request; the answer carries it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// An action for the driver. Effects must be started in the order in which they are returned.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Effect {
    /// Send a control message.
    Send { to: NodeId, message: Message },
    /// Send frames to a follower; `frames` may be empty.
    SendAppend { to: NodeId, head: AppendHead, frames: Vec<Frame> },
    /// Run this job on the log after all earlier jobs, then call
    /// [`crate::replica::Replica::disk_done`].
    Disk(DiskJob),
    /// Read frames for a follower that needs entries older than the cached ones, then call
    /// [`crate::replica::Replica::loaded`].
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
    /// Answer a request.
    Answer { request: RequestId, answer: Result<Answer, Rejection> },
    /// The role, term or leader changed. Append streams of an earlier leadership may be reset.
    Role {
        role: Role,
        term: Term,
        /// `None` while unknown.
        leader: Option<NodeId>,
    },
    /// Report a condition that needs an operator's attention.
    Alarm(Alarm),
    /// Recovery is complete: this node again has every entry that it may have acknowledged. It
    /// votes from now on, also after a restart.
    Recovered,
}

/// Writes to the log. The log thread may sync several queued jobs at once.
#[derive(Debug, Clone)]
pub struct DiskJob {
    /// Number of the job; completions refer to it and arrive in order.
    pub sequence: u64,
    /// Commit index when the job was created; a hint for recovery.
    pub commit: u64,
    /// Term and vote to write before the frames.
    pub hard_state: Option<HardState>,
    /// Frames to append. If the first index is not above the log's last one, the frames replace the
    /// entries from there on.
    pub frames: Vec<Frame>,
    /// A file operation to run once the rest of the job is durable.
    pub chore: Option<Chore>,
}

/// A file operation that does not append entries.
#[derive(Debug, Clone)]
pub enum Chore {
    /// Save a checkpoint of this node. On a full disk it is skipped, and the job still completes.
    Save(Arc<Checkpoint>),
    /// Save a checkpoint from a peer and restart the log after it. On a full disk both are skipped.
    Install(Arc<Checkpoint>),
    /// Release the log up to this entry, which a durable checkpoint covers, and remove older
    /// checkpoints.
    Release(u64),
    /// Clear the record that the end of the log was lost: all entries that may have been
    /// acknowledged there are durable again.
    Recovered,
}

/// A request for a checkpoint from a peer.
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
    /// Index of the entry.
    pub index: u64,
    /// The leader whose log differs there; it need not be asked.
    pub leader: NodeId,
    /// Whether this repeats a recent comparison.
    pub again: bool,
}

/// A request to read frames from the log's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Load {
    /// Identifies the read in [`crate::replica::Replica::loaded`].
    pub token: u64,
    /// The first index to read.
    pub first: u64,
    /// The last index to read.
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
    /// The session is open.
    SessionOpened { session: u64 },
    /// Every append acknowledged before the request has an offset below `next_offset`, and is
    /// readable on this node.
    ReadIndex { next_offset: u64 },
    /// The requested node is the leader.
    Transferred,
    /// The cluster has the requested members.
    MembersChanged,
    /// The cluster is at the highest feature level that all members support.
    UpgradeFinished { feature_level: u32 },
    /// The current fence.
    Fence {
        /// The lowest fence that an append may carry; 0 if there is no fence.
        fence: u64,
    },
    /// The records are trimmed.
    Trimmed {
        /// The first offset after the trim.
        first_offset: u64,
    },
    /// A majority of the voters stores the snapshot, and the name refers to it.
    SnapshotNamed { offset: u64 },
    /// The name no longer refers to a snapshot.
    SnapshotDropped,
    /// The access token is added or revoked.
    TokenChanged,
    /// The key is changed or deleted.
    KeyChanged {
        /// The revision of the change; 0 if there was no key to delete.
        revision: u64,
    },
    /// The lease is open.
    LeaseOpened { lease: u64 },
    /// The leases are renewed for their full duration from now on.
    LeasesRenewed {
        /// Leases that had already ended and were not renewed.
        ended: Vec<u64>,
    },
    /// The lease has ended.
    LeaseEnded,
    /// The claim is in the queue of its lock.
    LockClaimed {
        /// The fencing token if the claim holds the lock; `None` while it waits.
        fence: Option<u64>,
    },
    /// The claim is released.
    LockReleased,
    /// The stream exists.
    StreamOpened {
        id: u64,
        /// Whether this request created the stream.
        is_new: bool,
    },
    /// The stream is changed as requested.
    StreamChanged,
    /// The client may upload the snapshot.
    Welcome,
    /// The cursor is at `offset`.
    CursorAt {
        /// The offset of the next record to read.
        offset: u64,
    },
    /// The cursor does not exist any more.
    CursorDropped {
        /// Its last offset; `None` if it did not exist.
        offset: Option<u64>,
    },
}

impl Answer {
    /// An answer with a result of any type, so that a new feature needs no variant here.
    pub fn of(result: impl Any + Debug + Send + Sync) -> Answer {
        Answer::Typed(Typed(Arc::new(result)))
    }

    /// The result that was passed to [`Answer::of`].
    ///
    /// # Errors
    /// The answer has another type.
    pub fn typed<T: Any + Clone>(&self) -> Result<T, Failure> {
        let result =
            if let Answer::Typed(Typed(result)) = self { (&**result as &dyn Any).downcast_ref() } else { None };
        result.cloned().ok_or_else(|| Failure::unexpected(self))
    }
}

/// A result of any type. It is equal to its clones only.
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
    /// Refused: this node is not the leader.
    NotLeader {
        /// `None` while unknown.
        leader: Option<NodeId>,
    },
    /// Unknown: this node lost leadership before the append was committed. The entry may still be
    /// committed by the next leader.
    LostLeadership {
        /// `None` while unknown.
        leader: Option<NodeId>,
    },
    /// Refused: the first record would not get the expected offset.
    Conflict {
        /// Offset that the next record gets.
        next_offset: u64,
    },
    /// Refused: the trim offset is beyond the end of the log.
    TrimBeyond {
        /// Offset that the next record gets.
        next_offset: u64,
    },
    /// Refused: a named snapshot needs the records that follow it.
    NeededBySnapshot { name: String, offset: u64 },
    /// Refused: the offset is not committed yet.
    Beyond {
        /// Offset that the next record gets.
        next_offset: u64,
    },
    /// Refused: records after the snapshot's offset are trimmed, so a reader could not continue
    /// from it.
    TrimmedAway {
        /// The first offset that is not trimmed.
        first_offset: u64,
    },
    /// Refused: the name already refers to a snapshot at a later offset.
    OlderSnapshot {
        /// The offset of that snapshot.
        current: u64,
    },
    /// Refused: another snapshot with this name is being uploaded.
    SnapshotComing,
    /// Refused: the limit of snapshot names or concurrent uploads is reached.
    TooManySnapshots,
    /// Refused: the name was deleted, or got a later snapshot, before this one was committed.
    SnapshotReplaced,
    /// Refused: there is no snapshot with this name.
    NoSuchSnapshot,
    /// Refused: the cluster's feature level is too low for the request.
    Level {
        /// The required feature level.
        needed: u32,
    },
    /// Refused: a higher fencing token is in force.
    Fenced {
        /// The fencing token in force.
        fence: u64,
    },
    /// Refused: the key has a different revision.
    KeyConflict {
        /// The key's revision; 0 if it does not exist.
        revision: u64,
    },
    /// Refused: the lease has ended.
    LeaseEnded,
    /// Refused: the claim was released.
    ClaimGivenUp,
    /// Refused: the append's fencing token does not belong to a held lock.
    LockLost,
    /// Refused: the stream does not exist or was dropped.
    StreamGone,
    /// Refused: the stream does not accept the append.
    Stream(StreamRefusal),
    /// Refused: the idempotency key was used for different records.
    KeyReused,
    /// Unknown: records with the same idempotency key are in the log but not committed yet.
    KeyUndecided,
    /// Refused: the limit of remembered idempotency keys is reached; retry later.
    TooManyKeys,
    /// Unknown: the session or its result has expired, so the outcome cannot be determined.
    SessionExpired,
    /// Refused: an earlier append of the session is missing.
    Gap {
        /// The sequence number that the session must send next.
        expected: u64,
    },
    /// Refused: this node's disk is full.
    DiskFull,
    /// Refused: a leader transfer is in progress.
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
    /// Refused: the membership change is not allowed.
    Change(Box<ChangeRefused>),
    /// Refused: the append group is invalid: it is empty, or has a session without a sequence
    /// number or the reverse.
    Malformed,
}

impl Rejection {
    /// A refusal with a message for the client, so that a new feature needs no variant here.
    pub fn refused(code: ErrorCode, message: impl Into<String>) -> Rejection {
        Failure::refused(code, message).into()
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
    /// `None` while unknown.
    pub leader: Option<NodeId>,
    /// The highest committed index known to this node.
    pub commit_index: u64,
    /// The last index of the log, synced or not.
    pub last_index: u64,
    /// The highest index synced on this node.
    pub durable_index: u64,
    /// The highest index that readers may see: committed, and synced on this node.
    pub readable_index: u64,
    /// The highest index applied by the state machine; the readable index if there is none.
    pub applied_index: u64,
    /// The first offset that is not trimmed.
    pub first_offset: u64,
    /// The offset after the last readable record.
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
