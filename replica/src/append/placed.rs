//! The result of an append: where its records are in the log.

use graven_raft::Index;

/// Where an append's records are in the log. The session table stores this position to answer
/// retries of the append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Placed {
    /// The append's sequence number in its session.
    pub sequence: u64,
    /// Index of the entry that contains the append.
    pub index: Index,
    /// Offset of the first record: a stream offset for an append to a stream, else a log offset.
    pub first: u64,
    pub count: u32,
    /// The entry's term. A session also stores the results of its transactions as `Placed`, and
    /// marks them with the term 0.
    pub term: u64,
    /// The leader's timestamp of the entry, in milliseconds since the epoch.
    pub timestamp_ms: u64,
}

impl Placed {
    /// The value of `term` that marks a `Placed` as the result of a transaction instead of an
    /// append. The mark is unambiguous, because no entry has this term.
    pub(crate) const TRANSACTION_TERM: u64 = 0;
    /// The bit that marks `count` as the digest of a transaction. No entry has that many records or
    /// steps.
    pub(crate) const DIGEST_BIT: u32 = 1 << 31;

    /// The digest of the transaction that has this result; `None` for an append, and for a
    /// transaction that was logged without a digest.
    pub(crate) fn digest(&self) -> Option<u32> {
        (self.count & Placed::DIGEST_BIT != 0).then_some(self.count)
    }

    /// Whether this is the result of a transaction, whose `first` and `count` do not locate
    /// records.
    pub(crate) fn is_of_transaction(&self) -> bool {
        self.term == Placed::TRANSACTION_TERM
    }
}
