//! [`Reason`]: why a write was refused.
//!
//! A leader knows the reason. A node that has forwarded the write decodes it from a [`Failure`].
//! The answer to an append has room for only three numeric details. Their meaning therefore depends
//! on the error code, and on the kind of producer that sent the request. This module is the only
//! place that interprets them.
//!
//! | code | detail | [`Numbering`] | reason |
//! |---|---|---|---|
//! | `conflict` | `limit` is at least the sent number | `Producer` | `Duplicate` |
//! | `conflict` | `limit` is lower | `Producer` | `Gap` |
//! | `conflict` | `limit` | `Kafka` | `Gap` |
//! | `conflict` | `limit` | `None` | `TableFull` |
//! | `conflict` | `next_offset` | `Kafka` | `StoredBatch` |
//! | `unavailable` | `limit` | any | `KeysFull` |
//! | `fenced` | `fence`, or none | any | `Fenced` |
//! | `closed` | | any | `Closed` |

use crate::streams::Producer;
use crate::{ErrorCode, Failure, Outcome};

/// Why a write was refused, in as much detail as a front end (such as HTTP or Kafka) needs to
/// react.
///
/// The front ends match this enum exhaustively, so that each of them must handle a new variant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The append is a retry, and an earlier attempt has stored its records already.
    Duplicate {
        /// The sequence number of the producer's last stored append.
        last_sequence: u64,
    },
    /// An earlier append of the producer is missing.
    Gap {
        /// The sequence number that the producer must use next.
        expected: u64,
    },
    /// A Kafka producer's batch is a duplicate. The original was stored so long ago that the leader
    /// has forgotten its offset.
    StoredBatch,
    /// A replicated table, such as that of the streams, is full. Some tables report this without
    /// the detail `limit`; their refusals decode as `Other`.
    TableFull,
    /// The table of idempotency keys, or the caller's share of it, is full until some keys expire.
    KeysFull,
    /// A newer writer has taken over.
    Fenced {
        /// The producer's current epoch, or the lowest fencing token that is still accepted. `None`
        /// if the writer was fenced because it lost its lock.
        current: Option<u64>,
    },
    /// The stream is closed.
    Closed,
    /// The failure has no details to act on, or its outcome is unknown.
    Other,
}

/// The kind of producer that sent a request, which determines how the request was numbered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Numbering {
    /// The request named no producer.
    None,
    /// The request came from an idempotent producer of the HTTP protocol Durable Streams.
    Producer {
        /// The request's sequence number.
        sequence: u64,
    },
    /// The request was a batch of Kafka's protocol.
    Kafka,
}

impl Numbering {
    /// Returns `Numbering::Producer` if a request names a `producer`, and `Numbering::None`
    /// otherwise. This is for requests in the HTTP protocol Durable Streams.
    #[must_use]
    pub fn of(producer: Option<&Producer>) -> Numbering {
        producer.map_or(Numbering::None, |producer| Numbering::Producer { sequence: producer.sequence })
    }
}

impl Failure {
    /// Decodes why a write was refused. `numbering` tells which kind of producer sent the write.
    #[doc(hidden)]
    #[must_use]
    pub fn reason(&self, numbering: Numbering) -> Reason {
        match self.code {
            _ if self.outcome == Outcome::Unknown => Reason::Other,
            ErrorCode::Conflict => self.conflict_reason(numbering),
            ErrorCode::Unavailable if self.number("limit").is_some() => Reason::KeysFull,
            ErrorCode::Fenced => Reason::Fenced { current: self.number("fence") },
            ErrorCode::Closed => Reason::Closed,
            _ => Reason::Other,
        }
    }

    fn conflict_reason(&self, numbering: Numbering) -> Reason {
        match (numbering, self.number("limit")) {
            (Numbering::Producer { sequence }, Some(last_sequence)) if last_sequence >= sequence => {
                Reason::Duplicate { last_sequence }
            }
            // Here the failure's detail `limit` is the expected sequence number. For a Kafka batch
            // it cannot be the size of a full table of streams, because a batch creates no stream.
            (Numbering::Producer { .. } | Numbering::Kafka, Some(expected)) => Reason::Gap { expected },
            (Numbering::Kafka, None) if self.number("next_offset").is_some() => Reason::StoredBatch,
            (Numbering::None, Some(_)) => Reason::TableFull,
            (_, None) => Reason::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conflict(detail: &str, number: u64) -> Failure {
        Failure::refused(ErrorCode::Conflict, "").with(detail, number)
    }

    #[test]
    fn the_detail_limit_is_decoded_by_the_numbering_of_the_request() {
        let sent = |sequence| Numbering::Producer { sequence };
        for (numbering, reason) in [
            (sent(6), Reason::Duplicate { last_sequence: 7 }),
            (sent(7), Reason::Duplicate { last_sequence: 7 }),
            (sent(8), Reason::Gap { expected: 7 }),
            (Numbering::Kafka, Reason::Gap { expected: 7 }),
            (Numbering::None, Reason::TableFull),
        ] {
            assert_eq!(conflict("limit", 7).reason(numbering), reason, "{numbering:?}");
        }
    }

    #[test]
    fn only_a_refused_kafka_batch_is_stored_by_the_detail_next_offset() {
        let failure = conflict("next_offset", 7);
        assert_eq!(failure.reason(Numbering::Kafka), Reason::StoredBatch);
        assert_eq!(failure.reason(Numbering::None), Reason::Other);
        assert_eq!(Failure { outcome: Outcome::Unknown, ..failure }.reason(Numbering::Kafka), Reason::Other);
    }
}
