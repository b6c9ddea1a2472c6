//! [`WriteError`]: a failed write with its cause as a type, for the ports and the embedding
//! program.
//!
//! On the leader, the cause is taken from the replica's [`Rejection`]. The released messages carry
//! only a [`Failure`], so an answer in one of them loses the type. [`WriteError::infer`] is the
//! only place in the node that recovers it.

use graven_net::server::{self, ErrorCode, Failure};
use graven_protocol::reason::{Numbering, Reason};
use graven_replica::Rejection;
use graven_replica::features::producers::BatchRefusal;
use graven_replica::features::staged::Refusal;
use graven_replica::features::streams::table::StreamRefusal;

use super::refused::{Refused, client_error};

/// A write that has failed, or may have failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteError {
    /// The error to report to the caller.
    pub failure: Failure,
    /// The cause to act on.
    pub reason: Reason,
    /// The cause, if the state of a Kafka transaction has ruled out the write. Such writes are
    /// never forwarded.
    pub transaction: Option<Refusal>,
}

impl WriteError {
    /// Recovers the cause of a `failure` that has arrived in a message. `numbering` tells which
    /// kind of producer sent the write.
    pub(crate) fn infer(failure: Failure, numbering: Numbering) -> WriteError {
        WriteError { reason: failure.reason(numbering), failure, transaction: None }
    }

    /// Converts the leader's answer to a forwarded append.
    pub(crate) fn of_answer(rejection: server::Rejection, numbering: Numbering) -> WriteError {
        match rejection {
            server::Rejection::Failed(failure) => WriteError::infer(failure, numbering),
            server::Rejection::Unsure => WriteError::lost(),
            server::Rejection::NotLeader(_) | server::Rejection::Again => Failure::leader_changed().into(),
            server::Rejection::Gap { expected } => Rejection::Gap { expected }.into(),
            other => Failure::unexpected(&other).into(),
        }
    }

    /// The error of a forwarded append that the leader has not answered.
    pub(crate) fn lost() -> WriteError {
        let message =
            "the connection to the leader was lost before it answered; the records may or may not be in the log";
        Failure::unknown(ErrorCode::Unavailable, message).into()
    }
}

impl From<Rejection> for WriteError {
    fn from(rejection: Rejection) -> WriteError {
        let transaction = if let Rejection::Transaction(refusal) = rejection { Some(refusal) } else { None };
        WriteError { reason: reason_of(&rejection), failure: client_error(rejection), transaction }
    }
}

/// Wraps a failure outside the replica, such as a lost connection or a missing right.
impl From<Failure> for WriteError {
    fn from(failure: Failure) -> WriteError {
        WriteError { failure, reason: Reason::Other, transaction: None }
    }
}

impl From<Refused> for WriteError {
    fn from(refused: Refused) -> WriteError {
        match refused {
            Refused::Rejected(rejection) => rejection.into(),
            Refused::Failed(failure) => failure.into(),
        }
    }
}

impl From<WriteError> for Failure {
    fn from(error: WriteError) -> Failure {
        error.failure
    }
}

/// The match has no wildcard, so that a new rejection does not compile without a decision.
fn reason_of(rejection: &Rejection) -> Reason {
    match *rejection {
        Rejection::Line(_, ref cause) => reason_of(cause),

        Rejection::Stream(StreamRefusal::Repeated { sequence }) => Reason::Duplicate { last_sequence: sequence },
        Rejection::Batch(BatchRefusal::Stored { .. }) => Reason::StoredBatch,
        Rejection::Gap { expected } | Rejection::Stream(StreamRefusal::Gap { expected }) => Reason::Gap { expected },
        Rejection::Batch(BatchRefusal::Gap { expected, .. }) => Reason::Gap { expected: expected.into() },

        Rejection::Fenced { fence: current }
        | Rejection::Stream(StreamRefusal::OldEpoch { epoch: current })
        | Rejection::Batch(BatchRefusal::OldEpoch { epoch: current }) => Reason::Fenced { current: Some(current) },
        Rejection::LockLost | Rejection::Transaction(Refusal::Fenced) => Reason::Fenced { current: None },
        Rejection::Stream(StreamRefusal::Closed) => Reason::Closed,

        Rejection::TableFull { .. } => Reason::TableFull,
        Rejection::TooManyKeys | Rejection::KeyShareUsed { .. } => Reason::KeysFull,

        Rejection::Stream(StreamRefusal::EpochBegins | StreamRefusal::TooManyProducers | StreamRefusal::Order)
        | Rejection::Batch(BatchRefusal::UnknownProducer { .. })
        | Rejection::Transaction(
            Refusal::UnknownProducer | Refusal::WrongState | Refusal::Busy | Refusal::Foreign | Refusal::Rebalanced,
        )
        | Rejection::Failed(_)
        | Rejection::NotLeader { .. }
        | Rejection::LostLeadership { .. }
        | Rejection::Conflict { .. }
        | Rejection::TrimBeyond { .. }
        | Rejection::NeededBySnapshot { .. }
        | Rejection::Beyond { .. }
        | Rejection::TrimmedAway { .. }
        | Rejection::OlderSnapshot { .. }
        | Rejection::SnapshotComing
        | Rejection::TooManySnapshots
        | Rejection::SnapshotReplaced
        | Rejection::NoSuchSnapshot
        | Rejection::KeyConflict { .. }
        | Rejection::LeaseEnded
        | Rejection::ClaimGivenUp
        | Rejection::StreamGone
        | Rejection::KeyReused
        | Rejection::KeyUndecided
        | Rejection::SessionExpired
        | Rejection::DiskFull
        | Rejection::Transferring
        | Rejection::TransferFailed
        | Rejection::TransferLate
        | Rejection::ReadFailed
        | Rejection::MembersChanging
        | Rejection::Change(_)
        | Rejection::Malformed => Reason::Other,
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use graven_net::server::LeaderView;
    use graven_protocol::append::{Answer, decode_answer, encode_answer};
    use graven_replica::StreamOffset;

    use super::*;
    use crate::requests::refused::append_answer;

    /// The error that a follower makes of the leader's `rejection`, after the bytes on the wire.
    fn forwarded(rejection: Rejection, numbering: Numbering) -> WriteError {
        let result = Err(append_answer(rejection, LeaderView::default));
        let mut bytes = BytesMut::new();
        encode_answer(&Answer { session: 0, sequence: 1, result }, &mut bytes);

        let answer = decode_answer(&mut bytes).expect("valid").expect("complete");
        WriteError::of_answer(answer.result.expect_err("a rejection"), numbering)
    }

    fn assert_agree(numbering: Numbering, cases: impl IntoIterator<Item = (Rejection, Reason)>) {
        for (rejection, reason) in cases {
            let typed = WriteError::from(rejection.clone());
            assert_eq!(typed.reason, reason, "{rejection:?} on the leader");
            assert_eq!(forwarded(rejection.clone(), numbering), typed, "{rejection:?} with {numbering:?}");
        }
    }

    #[test]
    fn leader_and_follower_agree_on_the_reasons_that_any_append_can_get() {
        for numbering in [Numbering::None, Numbering::Producer { sequence: 7 }, Numbering::Kafka] {
            let cases = [
                (Rejection::Fenced { fence: 3 }, Reason::Fenced { current: Some(3) }),
                (Rejection::LockLost, Reason::Fenced { current: None }),
                (Rejection::Stream(StreamRefusal::Closed), Reason::Closed),
                (Rejection::Gap { expected: 2 }, Reason::Gap { expected: 2 }),
                (Rejection::TooManyKeys, Reason::KeysFull),
                (Rejection::KeyShareUsed { share: 9 }, Reason::KeysFull),
                (Rejection::Stream(StreamRefusal::Order), Reason::Other),
                (Rejection::StreamGone, Reason::Other),
                (Rejection::KeyReused, Reason::Other),
                (Rejection::KeyUndecided, Reason::Other),
                (Rejection::SessionExpired, Reason::Other),
                (Rejection::DiskFull, Reason::Other),
                (Rejection::Malformed, Reason::Other),
            ];
            assert_agree(numbering, cases);
        }
    }

    #[test]
    fn leader_and_follower_agree_on_the_reasons_of_a_producer_over_http() {
        let cases = [
            (StreamRefusal::Repeated { sequence: 7 }, Reason::Duplicate { last_sequence: 7 }),
            (StreamRefusal::Repeated { sequence: 8 }, Reason::Duplicate { last_sequence: 8 }),
            (StreamRefusal::Gap { expected: 6 }, Reason::Gap { expected: 6 }),
            (StreamRefusal::Gap { expected: 0 }, Reason::Gap { expected: 0 }),
            (StreamRefusal::OldEpoch { epoch: 2 }, Reason::Fenced { current: Some(2) }),
            (StreamRefusal::EpochBegins, Reason::Other),
            (StreamRefusal::TooManyProducers, Reason::Other),
        ];
        assert_agree(Numbering::Producer { sequence: 7 }, cases.map(|(why, reason)| (Rejection::Stream(why), reason)));
    }

    #[test]
    fn leader_and_follower_agree_on_the_reasons_of_a_kafka_batch() {
        let cases = [
            (BatchRefusal::OldEpoch { epoch: 2 }, Reason::Fenced { current: Some(2) }),
            (BatchRefusal::Gap { expected: 0, sent: 7 }, Reason::Gap { expected: 0 }),
            (BatchRefusal::Gap { expected: 100_000, sent: 7 }, Reason::Gap { expected: 100_000 }),
            (BatchRefusal::Stored { end: StreamOffset(40) }, Reason::StoredBatch),
            (BatchRefusal::UnknownProducer { has_evicted: true }, Reason::Other),
        ];
        assert_agree(Numbering::Kafka, cases.map(|(why, reason)| (Rejection::Batch(why), reason)));
    }

    #[test]
    fn leader_and_follower_agree_on_the_reasons_of_a_transaction() {
        let full = Rejection::TableFull { limit: 9, message: "the table is full".to_owned() };
        for (rejection, reason) in [
            (full, Reason::TableFull),
            (Rejection::KeyShareUsed { share: 9 }, Reason::KeysFull),
            (Rejection::Stream(StreamRefusal::Closed), Reason::Closed),
            (Rejection::Conflict { next_offset: 4 }, Reason::Other),
            (Rejection::KeyConflict { revision: 4 }, Reason::Other),
        ] {
            let typed = WriteError::from(rejection.at_line(2));
            assert_eq!(typed.reason, reason);
            assert_eq!(WriteError::infer(typed.failure.clone(), Numbering::None), typed);
        }
    }
}
