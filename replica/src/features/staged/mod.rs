//! Kafka's transactions: batches are staged invisibly in the log, and are copied to their streams
//! when the transaction commits.
//!
//! A `Staged` entry takes no offsets, so no reader sees it. The [`table`] has a row for each
//! transactional id, which links to the staged entries of its open transaction. The leader
//! validates each request against that row (`validate`), and aborts a transaction at its deadline
//! (`deadlines`). The commit is a [transaction](crate::features::transactions) with the staged
//! records and the offsets of consumer groups; a large commit takes several entries ([`copy`]).
//!
//! Invariants:
//!
//! - A transaction is certain to commit once the first part of its records is copied. Any later
//!   leader continues the copy. Only [`Action::Abandon`] can still abort the transaction, if its
//!   staged entries are lost.
//! - Every node that can be elected has all staged entries of all unfinished transactions.
//!
//! Bytes: `wal/FORMAT.md` and `snapshot/FORMAT.md`. Reasons: `docs/decisions/kafka.md`.
//!
//! Kafka's requests are decoded in `node/kafka/src/transactions`.

pub mod copy;
pub(crate) mod deadlines;
pub(crate) mod entry;
pub(crate) mod row;
pub mod table;
#[cfg(test)]
mod tests;
pub(crate) mod validate;

use graven_frame::{Group, MAX_BODY_BYTES};
use graven_protocol::ErrorCode;
use graven_raft::Index;

use crate::effect::Rejection;
pub use crate::effect::values::TransactionRefusal as Refusal;
use crate::features::groups::table::Committed;
pub use crate::features::producers::ProducerEpoch;
use crate::offsets::StreamOffset;
use crate::shares::Submitter;

/// Maximum length of a transactional id.
pub const ID_BYTES_MAX: usize = 1024;
/// Maximum size of the batches in one [`Action::Stage`], counting 8 bytes of overhead per batch. It
/// leaves room in the entry for the transactional id.
pub const STAGE_BYTES_MAX: usize = MAX_BODY_BYTES - 4 * ID_BYTES_MAX;

/// A transactional id, and the client that uses it.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Claim {
    pub id: String,
    pub by: Submitter,
    /// Whether the client may use only the transactional ids that it created itself.
    pub is_restricted: bool,
}

/// A request for [`Replica::stage`](crate::Replica::stage).
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Action {
    /// Aborts the transactional id's open transaction, if any, and starts a new producer epoch. The
    /// answer is a [`ProducerEpoch`].
    Init {
        timeout_ms: u32,
        /// The current producer id and epoch, if a running producer asks for its next epoch; `None`
        /// if a new producer instance starts.
        current: Option<ProducerEpoch>,
        /// A random number, which becomes the producer id if a new producer id is needed.
        fresh_id: u64,
    },
    /// Opens a transaction, unless the transactional id already has an open transaction.
    Begin(ProducerEpoch),
    /// Stages batches, whose stream headers must name a Kafka producer. The answer is a
    /// [`StagedBatches`].
    Stage(Vec<Group>),
    /// Stages a consumer group's offsets, keyed by stream id. They are committed together with the
    /// transaction.
    Offsets {
        producer: ProducerEpoch,
        group: String,
        offsets: Vec<(u64, Committed)>,
    },
    Abort(ProducerEpoch),
    /// Gives up copying the transaction that was opened at this log index, because its staged
    /// entries are lost; see `CopyError::Lost`.
    Abandon(Index),
}

/// The answer to [`Action::Stage`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagedBatches {
    /// A provisional offset for each batch: the next offset of the batch's stream, plus the number
    /// of records that the transaction has already staged for that stream. The final offset may be
    /// higher.
    pub offsets: Vec<Result<StreamOffset, Rejection>>,
    /// The leader's time, in milliseconds since 1970.
    pub timestamp_ms: u64,
}

impl From<Refusal> for Rejection {
    fn from(refusal: Refusal) -> Rejection {
        Rejection::Transaction(refusal)
    }
}

/// The error for closing a stream that has staged batches. The stream must stay open, because
/// committing those batches must not fail.
pub(crate) fn keeps_open() -> Rejection {
    let message = "a Kafka transaction has records for the stream; close it when its producers have stopped";
    Rejection::refused(ErrorCode::Conflict, message)
}
