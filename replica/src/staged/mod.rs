//! Kafka's transactions: batches are staged invisibly in the log, and copied to their streams at
//! the commit.
//!
//! A `Staged` entry takes no offsets, so no reader sees it. The [`table`] has a row for each
//! transactional id, which links to the staged entries of its open transaction. The leader judges
//! each request against that row ([`judge`]), and aborts a transaction at its deadline
//! ([`deadlines`]). The commit is a [transaction](crate::transactions) with the staged records and
//! the offsets of consumer groups; a large one takes several entries ([`copy`]).
//!
//! Invariants:
//!
//! - The first entry of a copy decides the transaction. Nothing aborts it afterwards, and any
//!   leader continues the copy.
//! - Every node that can be elected has all staged entries of all unfinished transactions.
//!
//! Bytes: `wal/FORMAT.md` and `snapshot/FORMAT.md`. Reasons: `docs/decisions/kafka.md`.

pub mod copy;
pub(crate) mod deadlines;
pub(crate) mod entry;
pub(crate) mod judge;
pub(crate) mod row;
pub mod table;
#[cfg(test)]
mod tests;

use graven_frame::{Group, MAX_BODY_BYTES};
use graven_protocol::{ErrorCode, Failure};
use serde::{Deserialize, Serialize};

use crate::effect::Rejection;
use crate::groups::table::Committed;
use crate::shares::Submitter;

/// Maximum length of a transactional id.
pub const ID_BYTES_MAX: usize = 1024;
/// Maximum size of the batches in one [`Action::Stage`], counting 8 bytes of overhead per batch. It
/// leaves room in the entry for the transactional id.
pub const STAGE_BYTES_MAX: usize = MAX_BODY_BYTES - 4 * ID_BYTES_MAX;

/// A producer id and an epoch, which together identify one instance of a producer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ProducerEpoch {
    pub id: u64,
    pub epoch: u16,
}

/// A transactional id, and the client that uses it.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Claim {
    pub id: String,
    pub by: Submitter,
    /// Whether the client may use only the ids that it has created.
    pub is_restricted: bool,
}

/// A request for [`Replica::stage`](crate::Replica::stage).
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Action {
    /// Aborts the id's transaction and starts a new epoch. The answer is a [`ProducerEpoch`].
    Init {
        timeout_ms: u32,
        /// The producer's current id and epoch, if it asks for its next epoch; `None` for a new
        /// instance.
        current: Option<ProducerEpoch>,
        /// A random number, which becomes the producer id if a new one is needed.
        fresh_id: u64,
    },
    /// Opens a transaction, unless one is open.
    Begin(ProducerEpoch),
    /// Stages batches, whose stream headers must name a Kafka producer. The answer is a
    /// [`StagedBatches`].
    Stage(Vec<Group>),
    /// Stages offsets of a consumer group, by the id of their stream.
    Offsets {
        producer: ProducerEpoch,
        group: String,
        offsets: Vec<(u64, Committed)>,
    },
    Abort(ProducerEpoch),
    /// Gives up copying the transaction that was opened at this log index, because its staged
    /// entries are lost; see [`copy::CopyError::Lost`].
    Abandon(u64),
}

/// The answer to [`Action::Stage`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagedBatches {
    /// A provisional offset for each batch: its stream's end, plus the records that the transaction
    /// has already staged there. The final offset may be higher.
    pub offsets: Vec<Result<u64, Rejection>>,
    /// The leader's time, in milliseconds since 1970.
    pub timestamp_ms: u64,
}

/// Why the state of a transactional id rules out a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// The producer's epoch is not the current one.
    Fenced,
    /// The id is unknown, or has another producer id.
    UnknownProducer,
    /// No transaction is open, or the last one had the opposite outcome.
    WrongState,
    /// The transaction is being copied, or has changed during the request. A retry may succeed.
    Busy,
    /// The id belongs to another client.
    Foreign,
    /// The members of the group have changed since the request was checked.
    Rebalanced,
}

impl Refusal {
    const ALL: [Refusal; 6] = [
        Refusal::Fenced,
        Refusal::UnknownProducer,
        Refusal::WrongState,
        Refusal::Busy,
        Refusal::Foreign,
        Refusal::Rebalanced,
    ];
    const DETAIL: &str = "transaction";

    /// The refusal that `failure` was made from, if any.
    #[must_use]
    pub fn of(failure: &Failure) -> Option<Refusal> {
        let number = failure.number(Refusal::DETAIL)?;
        Refusal::ALL.into_iter().find(|refusal| *refusal as u64 == number)
    }
}

impl From<Refusal> for Rejection {
    fn from(refusal: Refusal) -> Rejection {
        let (code, message) = match refusal {
            Refusal::Fenced => (ErrorCode::Fenced, "the transactional id has a newer producer, or has timed out"),
            Refusal::UnknownProducer => (ErrorCode::NotFound, "the transactional id does not have this producer"),
            Refusal::WrongState => (ErrorCode::Conflict, "the transactional id has no such transaction"),
            Refusal::Busy => (ErrorCode::Unavailable, "the transaction is being committed; try again in a moment"),
            Refusal::Foreign => (ErrorCode::Forbidden, "the transactional id belongs to another caller"),
            Refusal::Rebalanced => (ErrorCode::Unavailable, "the members of the group have changed; try again"),
        };
        Failure::refused(code, message).with(Refusal::DETAIL, refusal as u64).into()
    }
}

/// The error for closing a stream that has staged batches. The stream must stay open, because their
/// commit must not fail.
pub(crate) fn keeps_open() -> Rejection {
    let message = "a Kafka transaction has records for the stream; close it when its producers have stopped";
    Rejection::refused(ErrorCode::Conflict, message)
}
