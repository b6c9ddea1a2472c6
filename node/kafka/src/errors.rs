//! Kafka's error codes, and the mapping of the service's failures to them.
//!
//! Clients use only the error code to decide whether they retry, look for another broker or give
//! up.

use graven_net::server::{ErrorCode, Failure, Outcome};
use graven_node::handle::WriteError;
use graven_protocol::reason::Reason;
use graven_replica::features::staged::Refusal;

use super::wire::Writer;

/// An error code of Kafka's protocol. The variants have Kafka's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i16)]
pub(crate) enum Code {
    UnknownServerError = -1,
    OffsetOutOfRange = 1,
    CorruptMessage = 2,
    UnknownTopicOrPartition = 3,
    LeaderNotAvailable = 5,
    NotLeaderOrFollower = 6,
    RequestTimedOut = 7,
    MessageTooLarge = 10,
    OffsetMetadataTooLarge = 12,
    CoordinatorLoadInProgress = 14,
    CoordinatorNotAvailable = 15,
    NotCoordinator = 16,
    InvalidTopic = 17,
    InvalidRequiredAcks = 21,
    IllegalGeneration = 22,
    InconsistentGroupProtocol = 23,
    InvalidGroupId = 24,
    UnknownMemberId = 25,
    InvalidSessionTimeout = 26,
    RebalanceInProgress = 27,
    InvalidCommitOffsetSize = 28,
    TopicAuthorizationFailed = 29,
    GroupAuthorizationFailed = 30,
    ClusterAuthorizationFailed = 31,
    InvalidTimestamp = 32,
    UnsupportedSaslMechanism = 33,
    IllegalSaslState = 34,
    UnsupportedVersion = 35,
    TopicAlreadyExists = 36,
    InvalidPartitions = 37,
    InvalidReplicationFactor = 38,
    InvalidConfig = 40,
    NotController = 41,
    InvalidRequest = 42,
    PolicyViolation = 44,
    OutOfOrderSequenceNumber = 45,
    DuplicateSequenceNumber = 46,
    InvalidProducerEpoch = 47,
    InvalidTxnState = 48,
    InvalidProducerIdMapping = 49,
    InvalidTransactionTimeout = 50,
    ConcurrentTransactions = 51,
    TransactionalIdAuthorizationFailed = 53,
    SecurityDisabled = 54,
    OperationNotAttempted = 55,
    KafkaStorageError = 56,
    SaslAuthenticationFailed = 58,
    UnknownProducerId = 59,
    NonEmptyGroup = 68,
    GroupIdNotFound = 69,
    FetchSessionIdNotFound = 70,
    UnsupportedCompressionType = 76,
    OffsetNotAvailable = 78,
    MemberIdRequired = 79,
    GroupMaxSizeReached = 81,
    FencedInstanceId = 82,
    GroupSubscribedToTopic = 86,
    InvalidRecord = 87,
    UnstableOffsetCommit = 88,
    ProducerFenced = 90,
    ResourceNotFound = 91,
    UnknownTopicId = 100,
    MismatchedEndpointType = 114,
    UnsupportedEndpointType = 115,
}

/// An error code, with a message for the responses that have a message field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Error {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Code {
    pub(crate) fn because(self, message: impl Into<String>) -> Error {
        Error { code: self, message: message.into() }
    }
}

impl From<Error> for Code {
    fn from(error: Error) -> Code {
        error.code
    }
}

impl Error {
    /// Maps a failed read to a Kafka error. Java's consumer retries on all resulting error codes,
    /// except for authorization errors.
    pub(crate) fn of_read(failure: Failure) -> Error {
        let code = match failure.code {
            ErrorCode::NotFound => Code::UnknownTopicOrPartition,
            ErrorCode::Forbidden | ErrorCode::Unauthenticated => Code::TopicAuthorizationFailed,
            ErrorCode::OutOfRange | ErrorCode::Trimmed => Code::OffsetOutOfRange,
            ErrorCode::Damaged | ErrorCode::DiskFull => Code::KafkaStorageError,
            _ => Code::NotLeaderOrFollower,
        };
        code.because(failure.message)
    }

    /// Maps a failed append to a Kafka error.
    pub(crate) fn of_append(error: impl Into<WriteError>) -> Error {
        let WriteError { failure, reason, transaction } = error.into();
        if failure.outcome == Outcome::Unknown {
            return Code::RequestTimedOut.because(failure.message);
        }
        if let Some(refusal) = transaction.filter(|refusal| *refusal != Refusal::Fenced) {
            return Code::of_refusal(refusal).because(failure.message);
        }

        let code = match reason {
            Reason::Fenced { .. } => Code::InvalidProducerEpoch,
            Reason::Gap { .. } => Code::OutOfOrderSequenceNumber,
            Reason::StoredBatch | Reason::Duplicate { .. } => Code::DuplicateSequenceNumber,
            Reason::TableFull | Reason::KeysFull | Reason::Closed => Code::PolicyViolation,
            Reason::Other => match failure.code {
                ErrorCode::Conflict => Code::PolicyViolation,
                ErrorCode::SessionExpired => Code::UnknownProducerId,
                ErrorCode::TooLarge => Code::MessageTooLarge,
                ErrorCode::Usage => Code::InvalidRecord,
                _ => return Error::of_read(failure),
            },
        };
        code.because(failure.message)
    }

    /// Maps the failure of a request that creates, changes or deletes a topic to a Kafka error.
    pub(crate) fn of_admin(failure: Failure) -> Error {
        let code = match failure.code {
            _ if failure.outcome == Outcome::Unknown => Code::RequestTimedOut,
            ErrorCode::Unavailable | ErrorCode::Timeout => Code::NotController,
            ErrorCode::OutOfRange => Code::InvalidPartitions,
            ErrorCode::TooLarge | ErrorCode::Usage => Code::InvalidConfig,
            ErrorCode::Conflict => Code::PolicyViolation,
            ErrorCode::Internal => Code::UnknownServerError,
            _ => return Error::of_read(failure),
        };
        code.because(failure.message)
    }
}

impl Code {
    /// The error code for a request that is invalid in the current state of its transactional id.
    pub(crate) fn of_refusal(refusal: Refusal) -> Code {
        match refusal {
            Refusal::Fenced => Code::ProducerFenced,
            Refusal::UnknownProducer => Code::InvalidProducerIdMapping,
            Refusal::WrongState => Code::InvalidTxnState,
            Refusal::Busy => Code::ConcurrentTransactions,
            Refusal::Foreign => Code::TransactionalIdAuthorizationFailed,
            Refusal::Rebalanced => Code::CoordinatorLoadInProgress,
        }
    }

    /// The error code for a failed transaction request. Clients retry `COORDINATOR_NOT_AVAILABLE`
    /// and `NOT_COORDINATOR`.
    pub(crate) fn of_transaction(error: &WriteError) -> Code {
        if let Some(refusal) = error.transaction {
            return Code::of_refusal(refusal);
        }

        match error.failure.code {
            ErrorCode::Forbidden => Code::TransactionalIdAuthorizationFailed,
            ErrorCode::DiskFull | ErrorCode::Conflict => Code::CoordinatorNotAvailable,
            _ => Code::NotCoordinator,
        }
    }

    /// The error code for a failed offset commit. If a topic was dropped after its lookup, the
    /// client must retry. It then gets a separate result for each partition.
    pub(crate) fn of_commit(failure: &Failure) -> Code {
        if failure.code == ErrorCode::NotFound { Code::CoordinatorLoadInProgress } else { Code::of_group(failure) }
    }

    /// Maps the failure of a consumer group request to a Kafka error code.
    pub(crate) fn of_group(failure: &Failure) -> Code {
        match failure.code {
            ErrorCode::Forbidden => Code::GroupAuthorizationFailed,
            ErrorCode::NotFound => Code::GroupIdNotFound,
            ErrorCode::Usage => Code::InvalidGroupId,
            ErrorCode::TooLarge | ErrorCode::Conflict => Code::InvalidCommitOffsetSize,
            ErrorCode::DiskFull => Code::CoordinatorNotAvailable,
            _ => Code::NotCoordinator,
        }
    }
}

impl Writer {
    /// Writes the error code of a result, 0 for success.
    pub(crate) fn code<T>(&mut self, result: &Result<T, Code>) -> &mut Writer {
        self.i16(result.as_ref().err().map_or(0, |code| *code as i16))
    }

    /// Writes the error code and the message of a result.
    pub(crate) fn error<T>(&mut self, result: &Result<T, Error>) -> &mut Writer {
        let error = result.as_ref().err();
        self.i16(error.map_or(0, |error| error.code as i16)).nullable_string(error.map(|error| &*error.message))
    }
}
