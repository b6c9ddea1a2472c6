//! Converts rejections of the replica to errors for clients.
//!
//! Only rejections that code must tell apart are listed here. Any other rejection is a
//! [`Rejection::Failed`], whose message is written by the code that detects the failure.

use graven_net::server::{self, ErrorCode, Failure, LeaderView, Outcome};
use graven_replica::Rejection;
use graven_replica::append::idempotency_keys::KEYS_MAX;
use graven_replica::features::producers::BatchRefusal;
use graven_replica::features::staged::Refusal;
use graven_replica::features::streams::table::{PRODUCERS_MAX, StreamRefusal};
use graven_replica::membership::change::ChangeRefused;
use graven_wal::ReadError;

use crate::context::ReplicatedLog;

/// Why a client's request failed, or may have failed.
#[derive(Debug)]
pub(crate) enum Refused {
    Rejected(Rejection),
    /// The request failed outside the replica.
    Failed(Failure),
}

impl Refused {
    /// Whether the outcome is *unknown*, meaning that the request may have taken effect despite the
    /// error.
    pub(crate) fn may_have_happened(&self) -> bool {
        match self {
            Refused::Rejected(rejection) => client_error(rejection.clone()).outcome == Outcome::Unknown,
            Refused::Failed(failure) => failure.outcome == Outcome::Unknown,
        }
    }

    /// If the request failed because this node is not the leader or is transferring leadership,
    /// returns the leader at which the client should retry.
    ///
    /// # Errors
    /// The request failed for another reason.
    pub(crate) fn redirect(self, log: &ReplicatedLog) -> Result<LeaderView, Failure> {
        match self {
            Refused::Rejected(Rejection::NotLeader { .. } | Rejection::Transferring) => Ok(log.leader.borrow().clone()),
            refused => Err(refused.into()),
        }
    }
}

impl From<Rejection> for Refused {
    fn from(rejection: Rejection) -> Refused {
        Refused::Rejected(rejection)
    }
}

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Refused {
        Refused::Failed(failure)
    }
}

impl From<Refused> for Failure {
    fn from(refused: Refused) -> Failure {
        match refused {
            Refused::Rejected(rejection) => client_error(rejection),
            Refused::Failed(failure) => failure,
        }
    }
}

/// Converts the replica's rejection of an append to the answer on the wire. `leader` is called only
/// if this node does not lead.
pub(crate) fn append_answer(rejection: Rejection, leader: impl FnOnce() -> LeaderView) -> server::Rejection {
    match rejection {
        Rejection::NotLeader { .. } => server::Rejection::NotLeader(leader()),
        Rejection::LostLeadership { .. } => server::Rejection::Unsure,
        Rejection::Gap { expected } => server::Rejection::Gap { expected },
        Rejection::Transferring | Rejection::ReadFailed => server::Rejection::Again,
        other => server::Rejection::Failed(client_error(other)),
    }
}

/// The error that a client gets for a rejection by the replica.
pub fn client_error(rejection: Rejection) -> Failure {
    match rejection {
        Rejection::Failed(failure) => *failure,
        Rejection::Conflict { next_offset } => {
            let message = format!("the next record gets offset {next_offset}, not the expected one");
            Failure::refused(ErrorCode::Conflict, message).with("next_offset", next_offset)
        }
        Rejection::TrimBeyond { next_offset } => {
            let message = format!("nothing was trimmed: the log ends at offset {next_offset}");
            Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", next_offset.0)
        }
        Rejection::NeededBySnapshot { name, offset } => {
            let message = format!(
                "nothing was trimmed: the snapshot {name} needs the records from offset {offset} on; trim before \
                that, put a newer snapshot, or drop it with `graven snapshot drop {name}`"
            );
            Failure::refused(ErrorCode::Conflict, message).with("snapshot_offset", offset.0)
        }

        Rejection::Beyond { next_offset } => {
            let message = format!("that offset is beyond the end; the next record gets offset {next_offset}");
            Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", next_offset)
        }
        Rejection::TrimmedAway { first_offset } => {
            let message = format!("records after that offset are trimmed; the first record is at {first_offset}");
            Failure::refused(ErrorCode::Trimmed, message).with("first_offset", first_offset.0)
        }
        Rejection::OlderSnapshot { current } => {
            let message = format!(
                "the snapshot of that name has the later offset {current}; to replace it by an older one, drop it first"
            );
            Failure::refused(ErrorCode::Conflict, message).with("snapshot_offset", current.0)
        }
        Rejection::SnapshotComing => Failure::refused(
            ErrorCode::Conflict,
            "another snapshot of that name is being stored; wait for it, see `graven snapshot list`",
        ),
        Rejection::TooManySnapshots => Failure::refused(
            ErrorCode::Conflict,
            "the limit for snapshots is reached (64 names); drop one that nobody needs",
        ),
        Rejection::SnapshotReplaced => Failure::refused(
            ErrorCode::Conflict,
            "the snapshot was replaced by a later one, or its name was dropped, before it reached a majority of the \
            nodes",
        ),
        Rejection::NoSuchSnapshot => {
            Failure::refused(ErrorCode::OutOfRange, "no snapshot has that name; see `graven snapshot list`")
        }

        Rejection::Fenced { fence } => {
            let message = format!("a fencing token of {fence} has been used; this append carries a lower one");
            Failure::refused(ErrorCode::Fenced, message).with("fence", fence)
        }
        Rejection::KeyConflict { revision: 0 } => {
            Failure::refused(ErrorCode::Conflict, "there is no such key").with("revision", 0)
        }
        Rejection::KeyConflict { revision } => {
            Failure::refused(ErrorCode::Conflict, format!("the key is at revision {revision}, not at the expected one"))
                .with("revision", revision)
        }
        Rejection::LeaseEnded => Failure::refused(
            ErrorCode::SessionExpired,
            "the session is over, and holds nothing any more; begin another one",
        ),
        Rejection::ClaimGivenUp => {
            Failure::refused(ErrorCode::Conflict, "this claim was withdrawn from the lock's queue; make a new one")
        }
        Rejection::LockLost => Failure::refused(
            ErrorCode::Fenced,
            "the lock with this fencing token is no longer held, so the records were not stored",
        ),

        Rejection::StreamGone => {
            Failure::refused(ErrorCode::NotFound, "the stream was dropped or has expired; see `graven stream list`")
        }
        Rejection::Stream(why) => stream_refused(why),
        Rejection::Batch(why) => batch_refused(why),
        Rejection::Transaction(why) => transaction_refused(why),
        Rejection::TableFull { limit, message } => Failure::refused(ErrorCode::Conflict, message).with("limit", limit),
        Rejection::KeyReused => Failure::refused(
            ErrorCode::Conflict,
            "this idempotency key was used for other records within the last five minutes; use a new key for each \
            append",
        ),
        Rejection::KeyUndecided => Failure::unknown(
            ErrorCode::Unavailable,
            "an earlier request with this idempotency key is waiting for disk space; send it again",
        ),
        Rejection::TooManyKeys => Failure::refused(
            ErrorCode::Unavailable,
            "the limit of idempotency keys within five minutes is reached; append more records per request",
        )
        .with("limit", KEYS_MAX as u64),
        Rejection::KeyShareUsed { share } => {
            let message = format!(
                "this client has used up its share of {share} idempotency keys within five minutes; append more \
                 records per request"
            );
            Failure::refused(ErrorCode::Unavailable, message).with("limit", share)
        }
        Rejection::SessionExpired => Failure::unknown(
            ErrorCode::SessionExpired,
            "the session has expired, so it is unknown whether the append is in the log; read the log to find out",
        ),

        Rejection::DiskFull => {
            Failure::refused(ErrorCode::DiskFull, "the cluster has no disk space for new records; see `graven space`")
        }
        Rejection::MembersChanging => Failure::refused(
            ErrorCode::Unavailable,
            "another membership change is in progress; see `graven member list`",
        ),
        Rejection::Change(why) => change_refused(&why),
        Rejection::Line(line, cause) => client_error(*cause).at_line(line),
        Rejection::Malformed => {
            Failure::refused(ErrorCode::Usage, "the append has no records, or its session or stream is malformed")
        }

        Rejection::TransferFailed => Failure::refused(
            ErrorCode::Conflict,
            "the node cannot take the leadership: it does not vote, or cannot be reached; see `graven status`",
        ),
        Rejection::TransferLate => Failure::refused(
            ErrorCode::Conflict,
            "the node was offered the leadership for some seconds and did not take it: it is too far behind, or its \
            processor or disk is too busy; see `graven status`",
        ),
        Rejection::NotLeader { leader: Some(leader) } => {
            let message = format!("this node does not lead, node {leader} does");
            Failure::refused(ErrorCode::Unavailable, message).with("leader", leader.0)
        }
        Rejection::NotLeader { leader: None } => {
            Failure::refused(ErrorCode::Unavailable, "this node does not lead, and knows no leader")
        }
        Rejection::LostLeadership { .. } => {
            Failure::unknown(ErrorCode::Unavailable, "this node stopped leading before the outcome was certain")
        }
        Rejection::Transferring => Failure::refused(ErrorCode::Unavailable, "a leadership transfer is in progress"),
        Rejection::ReadFailed => {
            Failure::refused(ErrorCode::Unavailable, "no leader confirmed the read; check that a majority is up")
        }
        Rejection::Gap { expected } => {
            Failure::refused(ErrorCode::Conflict, format!("the session expects sequence number {expected}"))
        }
    }
}

/// Converts a stream's refusal of an append to an error for the client.
///
/// An append's answer has only three numeric fields, so they are reused: `fence` carries a
/// producer's epoch, and `limit` a sequence number. A follower that has forwarded the append
/// decodes them with [`Failure::reason`].
fn stream_refused(why: StreamRefusal) -> Failure {
    let conflict = |message: String| Failure::refused(ErrorCode::Conflict, message);
    match why {
        StreamRefusal::Closed => Failure::refused(ErrorCode::Closed, "the stream is closed, and takes no more records"),
        StreamRefusal::OldEpoch { epoch } => {
            let message = format!("the producer is in epoch {epoch}, and this append has an earlier one");
            Failure::refused(ErrorCode::Fenced, message).with("fence", epoch)
        }
        StreamRefusal::Repeated { sequence } => {
            conflict(format!("the producer's append {sequence} is already in the stream")).with("limit", sequence)
        }
        StreamRefusal::Gap { expected } => {
            conflict(format!("the producer's next sequence number is {expected}")).with("limit", expected)
        }
        StreamRefusal::EpochBegins => {
            Failure::refused(ErrorCode::Usage, "a new epoch of a producer begins with sequence number 0")
        }
        StreamRefusal::TooManyProducers => {
            conflict(format!("the stream has reached its limit of {PRODUCERS_MAX} producers"))
        }
        StreamRefusal::Order => conflict("the order is not greater than that of the previous append".to_owned()),
    }
}

/// Converts the refusal of a Kafka producer's batch. The details are reused as in
/// [`stream_refused`].
fn batch_refused(why: BatchRefusal) -> Failure {
    match why {
        BatchRefusal::OldEpoch { epoch } => {
            let message = format!("the producer is in epoch {epoch}, and this batch has an earlier one");
            Failure::refused(ErrorCode::Fenced, message).with("fence", epoch)
        }
        BatchRefusal::Gap { expected, sent } => {
            let message = format!("the producer's next sequence number is {expected}, not {sent}");
            Failure::refused(ErrorCode::Conflict, message).with("limit", u64::from(expected))
        }
        BatchRefusal::Stored { end } => {
            Failure::refused(ErrorCode::Conflict, "the batch is stored already").with("next_offset", end.0)
        }
        BatchRefusal::UnknownProducer { has_evicted } => {
            let knows = if has_evicted { "no longer knows" } else { "does not know" };
            Failure::refused(ErrorCode::SessionExpired, format!("the stream {knows} this producer"))
        }
    }
}

fn transaction_refused(why: Refusal) -> Failure {
    let (code, message) = match why {
        Refusal::Fenced => (ErrorCode::Fenced, "the transactional id has a newer producer, or has timed out"),
        Refusal::UnknownProducer => (ErrorCode::NotFound, "the transactional id does not have this producer"),
        Refusal::WrongState => (ErrorCode::Conflict, "the transactional id has no such transaction"),
        Refusal::Busy => (ErrorCode::Unavailable, "the transaction is being committed; try again in a moment"),
        Refusal::Foreign => (ErrorCode::Forbidden, "the transactional id belongs to another caller"),
        Refusal::Rebalanced => (ErrorCode::Unavailable, "the members of the group have changed; try again"),
    };
    Failure::refused(code, message)
}

fn change_refused(why: &ChangeRefused) -> Failure {
    // The detail `behind_entries` tells the CLI that it may wait and retry.
    let awaiting = |member: &str, entries: u64| {
        Failure::refused(ErrorCode::Conflict, why.to_string()).with("behind_entries", entries).with("member", member)
    };
    match why {
        ChangeRefused::Unknown { .. } => Failure::refused(ErrorCode::Usage, why.to_string()).with("unknown_member", 1),
        ChangeRefused::NotKnown => Failure::refused(ErrorCode::Usage, why.to_string()),
        ChangeRefused::Behind { name, entries, .. } => awaiting(name, *entries),
        ChangeRefused::NotHeard { name, entries_max } => awaiting(name, *entries_max),
        ChangeRefused::LacksArchive { name, files } => awaiting(name, 0).with("missing_files", *files),
        ChangeRefused::Lacks { name, .. } => awaiting(name, 0).with("missing_files", 1),
        ChangeRefused::LastCopy { lacking, .. } => awaiting(lacking, 0).with("missing_files", 1),
        // Let the CLI wait and retry: a member that has the missing files may just be restarting.
        ChangeRefused::Lost { items } => Failure::refused(ErrorCode::Conflict, why.to_string())
            .with("behind_entries", 0)
            .with("lost_items", items.len() as u64),
        ChangeRefused::NoQuorum { alive, .. } => {
            Failure::refused(ErrorCode::Conflict, why.to_string()).with("answering_voters", *alive as u64)
        }
        _ => Failure::refused(ErrorCode::Conflict, why.to_string()),
    }
}

/// The client error for a failed read of this node's log.
pub(crate) fn unreadable(cause: &ReadError) -> Failure {
    Failure::refused(ErrorCode::Damaged, format!("this node cannot read its log: {cause}; read from another node"))
}
