//! Messages to the protocol thread.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Instant;

use graven_frame::{Frame, Group};
use graven_net::byte_budget::Charge;
use graven_net::server::AppendReply;
use graven_raft::NodeId;
use graven_replica::append::sessions::Placed;
use graven_replica::background::Done;
use graven_replica::features::archive::holders::ArchiveReport;
use graven_replica::features::reports::needed_files::NeededFile;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::retention::survey::Excess;
use graven_replica::replicate::divergence::EntryReply;
use graven_replica::{Answer, Now, Placement, Rejection, Replica, RequestId, StatesKept};
use graven_snapshot::Checkpoint;
use tokio::sync::oneshot;

use super::append_unit::Slot;

/// Capacity of the protocol thread's queue, in messages: four times the number of requests that 256
/// clients can have in flight. The bytes of queued appends are limited separately.
pub(crate) const INPUTS_MAX: usize = 16_384;

pub(crate) enum Input {
    Append(Group, PendingAppend),
    /// Appends that arrived together, and can therefore share one log entry.
    Appends(Vec<(Group, PendingAppend)>),
    /// The embedding program has proposed records. The closure returns all proposals that are
    /// waiting when it is called.
    Proposals(Box<dyn FnOnce() -> Vec<(Group, PendingAppend)> + Send>),
    /// A client's request. The replica answers either immediately, or when the request's log entry
    /// is committed.
    Request(ReplicaRequest),
    /// Runs a closure with read access to the replica. The closure itself sends any result back. It
    /// blocks the protocol thread, so its running time must not grow with the size of any table.
    Inspect(Inspect),
    /// Runs a closure on the tables thread, with a view of the tables.
    Report(Report),
    /// The result of a background job that the tables thread has run for the replica.
    JobDone(Done),
    /// The download of a named snapshot's file has ended.
    SnapshotFetched {
        id: u64,
        succeeded: bool,
    },
    /// A file is missing, or was set aside as damaged.
    FileLost(NeededFile),
    /// The result of a round of the archive thread.
    ArchiveKept(Box<ArchiveReport>),
    /// The archive thread has measured the log, and reports which records exceed `retention.bytes`.
    SizeSurveyed(Excess),
    /// A closure that the bucket thread sends to be run on the replica.
    Bucket(Box<Call>),
    /// Reports the offsets of the state machine snapshots that this node has on disk.
    StatesKept(StatesKept),
    /// The download of a checkpoint from another node has ended; `None` if it failed.
    CheckpointFetched {
        token: u64,
        checkpoint: Option<Box<Checkpoint>>,
    },
    /// The result of comparing logs after this node's log diverged from the leader's. It tells for
    /// each other member whether that member's log matches this node's log.
    Compared(Vec<EntryReply>),
    /// Whether the log has known damage.
    Damaged(bool),
    /// The zones of this node and its peers.
    Placements {
        own: Placement,
        peers: BTreeMap<NodeId, Placement>,
    },

    /// The state machine has advanced its [mark](crate::context::applied_mark).
    Applied,
    /// Log entries that were read from disk in order to send them to a lagging follower.
    Loaded {
        /// Identifies the read that the replica has requested.
        token: u64,
        frames: Vec<Frame>,
    },
    /// The node is about to stop. The protocol thread transfers the leadership if this node leads,
    /// and then replies on this channel.
    StepDown(oneshot::Sender<()>),
    /// End the protocol thread immediately.
    Stop,
}

impl Input {
    /// A short description of the input, for the warning that an iteration of the protocol loop was
    /// slow.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Input::Append(..) | Input::Appends(_) | Input::Proposals(_) => "appends",
            Input::Request(_) => "a request that changes the state",
            Input::Inspect(_) => "a lookup",
            Input::Report(_) => "taking a view of the tables",
            Input::JobDone(_) => "the result of a job on the tables",
            Input::SnapshotFetched { .. } | Input::StatesKept(_) => "news of snapshots",
            Input::ArchiveKept(_) | Input::SizeSurveyed(_) => "news of the archive",
            Input::Bucket(_) => "news of the bucket",
            Input::CheckpointFetched { .. } => "news of a checkpoint",
            Input::Compared(_) | Input::Damaged(_) | Input::FileLost(_) => "news of damage",
            Input::Placements { .. } => "news of zones",
            Input::Applied => "the state machine's progress",
            Input::Loaded { .. } => "entries for a follower",
            Input::StepDown(_) | Input::Stop => "the shutdown",
        }
    }
}

/// A closure that the tables thread runs. It sends any result back itself.
pub(crate) type Report = Box<dyn FnOnce(&TableView) + Send>;

/// A closure that the protocol thread runs with read access to the replica.
pub(crate) type Inspect = Box<dyn FnOnce(&Replica) + Send>;

/// An append that has not been answered yet.
pub(crate) struct PendingAppend {
    pub(crate) reply_to: ReplyTo,
    /// The append's reservation in the node's memory budget for appends; `None` for a local append.
    pub(crate) charge: Option<Charge>,
    /// When the append arrived. Set only for the sample of appends whose latency is measured.
    pub(crate) arrived: Option<Instant>,
}

/// The latency of every eighth append of a client is measured. Sampling avoids reading the clock
/// for the other appends.
const TIMED: u64 = 8;

impl PendingAppend {
    pub(crate) fn of_client(reply: AppendReply, charge: Charge) -> PendingAppend {
        let arrived = (reply.sequence() % TIMED == 1).then(Instant::now);
        PendingAppend { reply_to: ReplyTo::Client(reply), charge: Some(charge), arrived }
    }

    pub(crate) fn of_port(slot: Slot, charge: Charge) -> PendingAppend {
        let arrived = (slot.position as u64).is_multiple_of(TIMED).then(Instant::now);
        PendingAppend { reply_to: ReplyTo::Port(slot), charge: Some(charge), arrived }
    }

    /// An append by the node itself or by the embedding program. It is not charged to the memory
    /// budget for appends, because these senders have limits of their own.
    pub(crate) fn local(reply: LocalReply) -> PendingAppend {
        PendingAppend { reply_to: ReplyTo::Local(reply), charge: None, arrived: Some(Instant::now()) }
    }
}

pub(crate) enum ReplyTo {
    /// The reply goes to a client, through the client listener.
    Client(AppendReply),
    /// The reply goes to a caller of the HTTP or Kafka port.
    Port(Slot),
    /// The reply goes to the node itself, or to the program that embeds it.
    Local(LocalReply),
}

impl ReplyTo {
    /// The client id that the append queue uses to schedule clients fairly; 0 for callers in this
    /// process.
    pub(crate) fn client(&self) -> u64 {
        match self {
            ReplyTo::Client(reply) => reply.client(),
            ReplyTo::Port(slot) => slot.client,
            ReplyTo::Local(_) => 0,
        }
    }
}

/// Receives the answer to an append of the embedding program, on the protocol thread.
pub(crate) type LocalReply = Box<dyn FnOnce(Result<Placed, Rejection>) + Send>;

type Call = dyn FnOnce(&mut Replica, Now) + Send;

/// A client's request to the replica. The replica answers either immediately, or when the request's
/// log entry is committed.
pub(crate) struct ReplicaRequest {
    /// The closure that the protocol thread runs to submit the request to the replica.
    pub(crate) start: Box<Start>,
    pub(crate) reply: oneshot::Sender<Result<Answer, Rejection>>,
}

type Start = dyn FnOnce(&mut Replica, Now, RequestId) + Send;

impl ReplicaRequest {
    pub(crate) fn new(
        start: impl FnOnce(&mut Replica, Now, RequestId) + Send + 'static,
    ) -> (ReplicaRequest, oneshot::Receiver<Result<Answer, Rejection>>) {
        let (reply, answer) = oneshot::channel();
        (ReplicaRequest { start: Box::new(start), reply }, answer)
    }
}

impl fmt::Debug for ReplicaRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReplicaRequest")
    }
}
