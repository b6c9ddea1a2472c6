//! Converts rejections of the replica to errors for clients.

use graven_net::protocol::locks::{LOCK_NAME_BYTES_MAX, VALUE_BYTES_MAX as LOCK_VALUE_BYTES_MAX};
use graven_net::protocol::streams::{STREAM_NAME_BYTES_MAX, STREAM_TEXT_BYTES_MAX};
use graven_net::server::{ErrorCode, Failure, KeyReply, PutAnswer, Response};
use graven_wal::ReadError;

use crate::members::change::ChangeRefused;
use crate::node::context::NodeContext;
use crate::replica::Rejection;
use crate::replica::append::idempotency_keys::KEYS_MAX;
use crate::replica::tables::keys::{KEY_BYTES_MAX, TOTAL_BYTES_MAX, VALUE_BYTES_MAX};
use crate::replica::tables::locks::LOCKS_BYTES_MAX;
use crate::replica::tables::streams::{PRODUCERS_MAX, SOURCES_MAX, STREAMS_MAX, StreamRefusal};
use crate::replica::tables::tokens::TOKENS_MAX;

/// Why a client's request failed, or may have failed.
#[derive(Debug)]
pub(crate) enum Refused {
    /// The replica rejected the request.
    Rejected(Rejection),
    /// The request failed outside the replica.
    Failed(Failure),
}

impl Refused {
    /// The response to a request on a unary stream.
    pub(super) fn response(self, context: &NodeContext) -> Response {
        if self.is_for_leader() {
            Response::NotLeader(context.leader.borrow().clone())
        } else {
            Response::Failed(self.into())
        }
    }

    /// The response to an upload of a snapshot.
    pub(super) fn put_answer(self, context: &NodeContext) -> PutAnswer {
        if self.is_for_leader() {
            PutAnswer::NotLeader(context.leader.borrow().clone())
        } else {
            PutAnswer::Failed(self.into())
        }
    }

    /// The response to a change of a key.
    pub(super) fn key_reply(self, context: &NodeContext) -> KeyReply {
        if self.is_for_leader() {
            KeyReply::NotLeader(context.leader.borrow().clone())
        } else {
            KeyReply::Failed(self.into())
        }
    }

    /// Whether the client should retry at the leader: another node, or this one once a leadership
    /// transfer has failed.
    fn is_for_leader(&self) -> bool {
        matches!(self, Refused::Rejected(Rejection::NotLeader { .. } | Rejection::Transferring))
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

/// Converts a rejection to an error with a code, a message and details for clients.
pub(crate) fn client_error(rejection: Rejection) -> Failure {
    match rejection {
        Rejection::Conflict { next_offset } => {
            let message = format!("the next record gets offset {next_offset}, not the expected one");
            Failure::refused(ErrorCode::Conflict, message).with("next_offset", next_offset)
        }
        Rejection::TrimBeyond { next_offset } => {
            let message = format!("nothing was trimmed: the log ends at offset {next_offset}");
            Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", next_offset)
        }
        Rejection::NeededBySnapshot { name, offset } => {
            let message = format!(
                "nothing was trimmed: the snapshot {name} needs the records from offset {offset} on; trim before \
                that, put a newer snapshot, or drop it with `graven snapshot drop {name}`"
            );
            Failure::refused(ErrorCode::Conflict, message).with("snapshot_offset", offset)
        }
        Rejection::Beyond { next_offset } => {
            let message = format!("that offset is not committed yet; the next record gets offset {next_offset}");
            Failure::refused(ErrorCode::OutOfRange, message).with("next_offset", next_offset)
        }
        Rejection::TrimmedAway { first_offset } => {
            let message = format!("records after that offset are trimmed; the first record is at {first_offset}");
            Failure::refused(ErrorCode::Trimmed, message).with("first_offset", first_offset)
        }
        Rejection::OlderSnapshot { current } => {
            let message = format!(
                "the snapshot of that name has the later offset {current}; to replace it by an older one, drop it first"
            );
            Failure::refused(ErrorCode::Conflict, message).with("snapshot_offset", current)
        }
        Rejection::SnapshotComing => Failure::refused(
            ErrorCode::Conflict,
            "another snapshot of that name is being stored; wait for it, see `graven snapshot list`",
        ),
        Rejection::TooManySnapshots => Failure::refused(
            ErrorCode::Conflict,
            "the limit for snapshots is reached (64 names, 16 uploads); drop one that nobody needs",
        ),
        Rejection::SnapshotReplaced => Failure::refused(
            ErrorCode::Conflict,
            "the snapshot was replaced by a later one, or its name was dropped, before it reached a majority of the \
            nodes",
        ),
        Rejection::NoSuchSnapshot => {
            Failure::refused(ErrorCode::OutOfRange, "no snapshot has that name; see `graven snapshot list`")
        }
        Rejection::CursorName => Failure::refused(
            ErrorCode::Usage,
            "a cursor's name has 1 to 64 letters, digits, dots, dashes and underscores, and does not begin with a dot \
            or a dash",
        ),
        Rejection::TooManyCursors => Failure::refused(
            ErrorCode::Conflict,
            "the limit of 1024 cursors is reached; drop one that nobody needs: `graven cursor list`",
        ),
        Rejection::CursorsBusy => {
            Failure::refused(ErrorCode::Unavailable, "too many cursors are being moved at once; try again in a moment")
        }
        Rejection::Level { needed } => Failure::refused(
            ErrorCode::Unavailable,
            format!(
                "the cluster is not at feature level {needed} yet; upgrade all nodes, then \
                `graven member finish-upgrade`"
            ),
        ),
        Rejection::Fenced { fence } => {
            let message = format!("a fencing token of {fence} has been used; this append carries a lower one");
            Failure::refused(ErrorCode::Fenced, message).with("fence", fence)
        }
        Rejection::TokenExists => Failure::refused(
            ErrorCode::Conflict,
            "a token of that name exists; revoke it first, or choose another name: `graven certs token list`",
        ),
        Rejection::NoSuchToken => {
            Failure::refused(ErrorCode::Usage, "no token has that name; see `graven certs token list`")
        }
        Rejection::TokenRefused => Failure::refused(
            ErrorCode::Conflict,
            format!(
                "a token's name has 1 to 64 letters, digits, dots, dashes and underscores, and there may be \
                {TOKENS_MAX} tokens; revoke those that nobody needs"
            ),
        ),
        Rejection::KeyConflict { revision: 0 } => {
            Failure::refused(ErrorCode::Conflict, "there is no such key").with("revision", 0)
        }
        Rejection::KeyConflict { revision } => {
            Failure::refused(ErrorCode::Conflict, format!("the key is at revision {revision}, not at the expected one"))
                .with("revision", revision)
        }
        Rejection::KeyMalformed => Failure::refused(
            ErrorCode::Usage,
            format!(
                "a key has 1 to {KEY_BYTES_MAX} bytes without control characters, and a value at most \
                {VALUE_BYTES_MAX} bytes"
            ),
        ),
        Rejection::KeysFull => Failure::refused(
            ErrorCode::Conflict,
            format!(
                "all keys and values together may have {} MiB; delete what nobody needs: `graven key list`",
                TOTAL_BYTES_MAX >> 20
            ),
        )
        .with("limit", TOTAL_BYTES_MAX as u64),
        Rejection::KeysBusy => {
            Failure::refused(ErrorCode::Unavailable, "too many keys are being changed at once; try again in a moment")
        }
        Rejection::LeaseEnded => Failure::refused(
            ErrorCode::SessionExpired,
            "the session is over, and holds nothing any more; begin another one",
        ),
        Rejection::LeaseOfAnother { owner } => Failure::refused(
            ErrorCode::Forbidden,
            format!("the session belongs to {owner:?}, and only that client may use it"),
        ),
        Rejection::ClaimGivenUp => {
            Failure::refused(ErrorCode::Conflict, "this claim was withdrawn from the lock's queue; make a new one")
        }
        Rejection::LockMalformed => Failure::refused(
            ErrorCode::Usage,
            format!(
                "the name of a lock has 1 to {LOCK_NAME_BYTES_MAX} bytes without control characters, and the value of \
                a candidate 1 to {LOCK_VALUE_BYTES_MAX} bytes"
            ),
        ),
        Rejection::LeaseTime => {
            Failure::refused(ErrorCode::Usage, "the time to live of a session is between 1s and 1h")
        }
        Rejection::LocksFull => Failure::refused(
            ErrorCode::Conflict,
            format!(
                "all sessions and locks together may take {} MiB; end those that are not needed: `graven lock list`",
                LOCKS_BYTES_MAX >> 20
            ),
        )
        .with("limit", LOCKS_BYTES_MAX as u64),
        Rejection::LocksBusy => {
            Failure::refused(ErrorCode::Unavailable, "too many locks are being changed at once; try again in a moment")
        }
        Rejection::LockLost => Failure::refused(
            ErrorCode::Fenced,
            "the lock with this fencing token is no longer held, so the records were not stored",
        ),
        Rejection::StreamGone => {
            Failure::refused(ErrorCode::NotFound, "the stream was dropped or has expired; see `graven stream list`")
        }
        Rejection::Stream(why) => stream_refused(why),
        Rejection::StreamMalformed => Failure::refused(
            ErrorCode::Usage,
            format!(
                "the name of a stream has 1 to {STREAM_NAME_BYTES_MAX} bytes without control characters, and no empty \
                part, `.` or `..` between slashes; its type has at most {STREAM_TEXT_BYTES_MAX} bytes"
            ),
        ),
        Rejection::StreamsFull => Failure::refused(
            ErrorCode::Conflict,
            format!(
                "the limit of {STREAMS_MAX} streams, or of {SOURCES_MAX} forks of forks, is reached; drop those that \
                nobody needs: `graven stream list`"
            ),
        )
        .with("limit", STREAMS_MAX as u64),
        Rejection::StreamKept => Failure::refused(
            ErrorCode::Conflict,
            "a stream of that name was dropped, but forks of it still exist; the name becomes free when they are \
            dropped too",
        ),
        Rejection::StreamsBusy => Failure::refused(
            ErrorCode::Unavailable,
            "too many streams are being changed at once; try again in a moment",
        ),
        Rejection::StreamsEmbedded => Failure::refused(
            ErrorCode::Usage,
            "a cluster with an embedded state machine has no streams, because its log is trimmed by the machine's \
            snapshots",
        ),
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
        Rejection::SessionExpired => Failure::unknown(
            ErrorCode::SessionExpired,
            "the session has expired, so it is unknown whether the append is in the log; read the log to find out",
        ),
        Rejection::DiskFull => Failure::refused(
            ErrorCode::DiskFull,
            "a majority of the nodes has no disk space for records; free space there, or delete old records with \
            `graven trim --before OFFSET`, and appends continue by themselves",
        ),
        Rejection::MembersChanging => Failure::refused(
            ErrorCode::Unavailable,
            "another membership change is in progress; see `graven member list`",
        ),
        Rejection::Change(why) => change_refused(&why),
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

/// Converts the refusal of an append to a stream. Numbers travel in the details `fence` and
/// `limit`, because responses to appends have room for these two only.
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

fn change_refused(why: &ChangeRefused) -> Failure {
    match why {
        ChangeRefused::Unknown { .. } => Failure::refused(ErrorCode::Usage, why.to_string()).with("unknown_member", 1),
        ChangeRefused::NotKnown => Failure::refused(ErrorCode::Usage, why.to_string()),
        ChangeRefused::Behind { entries, .. } => {
            Failure::refused(ErrorCode::Conflict, why.to_string()).with("behind_entries", *entries)
        }
        // Tells commands that the client may wait and retry.
        ChangeRefused::NotHeard { entries_max, .. } => {
            Failure::refused(ErrorCode::Conflict, why.to_string()).with("behind_entries", *entries_max)
        }
        _ => Failure::refused(ErrorCode::Conflict, why.to_string()),
    }
}

/// The error for a request whose entry this node cannot read.
pub(crate) fn unreadable(cause: &ReadError) -> Failure {
    Failure::refused(ErrorCode::Damaged, format!("this node cannot read its log: {cause}; read from another node"))
}
