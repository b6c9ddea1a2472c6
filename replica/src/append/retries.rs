//! Tells a retry from another write that has the same sequence number.
//!
//! The session table keeps one small result for each write, and none of its content. A write is
//! refused if it cannot have produced that result. In doubt it counts as a retry, because a client
//! whose retry is refused would store its write a second time.

use graven_frame::GroupHeader;
use graven_protocol::group_header::{Dedup, UNREACHABLE_OFFSET};
use graven_protocol::{ErrorCode, Failure};

use super::placed::Placed;
use super::sessions::Opening;
use crate::effect::Rejection;

/// A write whose sequence number is used already.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Write<'a> {
    Append {
        /// Whether the append's stream may have had the offsets of the stored result.
        fits_target: bool,
    },
    Transaction {
        /// The digests that an earlier attempt may have stored. Empty for a transaction that only
        /// asks whether an earlier one has committed.
        digests: &'a [u32],
    },
}

/// Fails if `stored`, the result for the sequence number in `header`, is not that of `write`.
pub(crate) fn check_retry(header: &GroupHeader, write: Write<'_>, stored: &Placed) -> Result<(), Rejection> {
    // The table of idempotency keys has compared a digest of the whole request.
    let Dedup::Session { id, sequence } = Dedup::of(header) else { return Ok(()) };

    let is_retry = match write {
        Write::Append { fits_target } => {
            let expected = header.expected_offset.filter(|offset| *offset != UNREACHABLE_OFFSET);
            !stored.is_of_transaction()
                && stored.count == header.count
                && expected.is_none_or(|offset| offset == stored.first)
                && fits_target
        }
        Write::Transaction { digests } => match stored.digest() {
            Some(digest) => digests.is_empty() || digests.contains(&digest),
            // Nodes up to 0.1.4 did not mark the results of transactions. No such node has seen a
            // session with a random id.
            None => stored.is_of_transaction() || !Opening::is_random(id, stored.index),
        },
    };
    if is_retry { Ok(()) } else { Err(sequence_used(sequence).into()) }
}

/// The error for a write whose sequence number its session has used for a different write.
#[must_use]
pub fn sequence_used(sequence: u64) -> Failure {
    let message = format!(
        "the session has used the sequence number {sequence} for another write, so this one was not stored; use the \
         next number"
    );
    Failure::refused(ErrorCode::Conflict, message)
}

#[cfg(test)]
mod tests {
    use graven_raft::Index;

    use super::*;

    const INDEXED_SESSION: u64 = 5;
    const RANDOM_SESSION: u64 = 0x7ab_1234_5678;
    const APPENDED: Placed = Placed { sequence: 1, index: Index(9), first: 40, count: 2, term: 3, timestamp_ms: 0 };

    fn header(session: u64) -> GroupHeader {
        GroupHeader { len: 0, count: 2, session: Some(session), sequence: Some(1), expected_offset: None, fence: None }
    }

    #[test]
    fn a_transaction_is_a_retry_whichever_version_has_stored_its_result() {
        let digest = Placed::DIGEST_BIT | 7;
        let write = Write::Transaction { digests: &[digest] };
        let check = |session, count, term| check_retry(&header(session), write, &Placed { count, term, ..APPENDED });

        assert!(check(RANDOM_SESSION, digest, Placed::TRANSACTION_TERM).is_ok());
        assert!(check(RANDOM_SESSION, 2, Placed::TRANSACTION_TERM).is_ok(), "logged by 0.1.5");
        assert!(check(INDEXED_SESSION, digest, 3).is_ok(), "from a checkpoint of 0.1.4");
        assert!(check(INDEXED_SESSION, 2, 3).is_ok(), "also logged by 0.1.4");

        assert!(check(INDEXED_SESSION, digest + 1, 3).is_err(), "another transaction");
        assert!(check(RANDOM_SESSION, 2, 3).is_err(), "an append");
    }

    #[test]
    fn a_cancellation_learns_of_any_transaction() {
        let stored = Placed { count: Placed::DIGEST_BIT, term: Placed::TRANSACTION_TERM, ..APPENDED };
        assert!(check_retry(&header(RANDOM_SESSION), Write::Transaction { digests: &[] }, &stored).is_ok());
    }

    #[test]
    fn a_retry_expects_the_stored_offset_unless_it_is_a_placeholder() {
        for (offset, is_retry) in [(40, true), (42, false), (UNREACHABLE_OFFSET, true)] {
            let header = GroupHeader { expected_offset: Some(offset), ..header(RANDOM_SESSION) };
            assert_eq!(check_retry(&header, Write::Append { fits_target: true }, &APPENDED).is_ok(), is_retry);
        }
    }
}
