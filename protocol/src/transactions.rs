//! Transactions: atomic combinations of appends to streams, changes of keys and cursors, and
//! conditions.

use std::collections::BTreeMap;

use graven_frame::Group;
use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::keys::Change;
use crate::operation::{OPERATION_BYTES_MAX, Operation, Semantics};
use crate::positions::CheckPosition;
use crate::record_meta::{put_bytes, take_bytes};
use crate::scheduled::{Due, Placement};
use crate::work::CursorName;

/// Maximum size of an encoded transaction.
pub const TRANSACTION_BYTES_MAX: usize = OPERATION_BYTES_MAX;
/// Maximum number of streams, keys and cursors that one transaction may refer to. As many cursors
/// again may be in partitions 1 and higher, so that a cursor can move in all partitions of a topic.
pub const TRANSACTION_NAMES_MAX: usize = 1024;

/// The operation that commits a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transact {
    /// How the leader recognises a retry.
    pub retry: Retry,
    /// The transaction's changes and conditions, each with a line number for error messages.
    ///
    /// An empty list cancels an earlier attempt that has the same session and sequence number. The
    /// empty transaction uses up that number, so the earlier attempt cannot commit afterwards.
    pub lines: Vec<(u32, Line)>,
}

impl Operation for Transact {
    const NAME: &'static str = "transactions.commit";
    const ROLE: Role = Role::Append;
    // Idempotent, except for a transaction with `Retry::Never`.
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = TransactReply;
}

/// How the leader recognises a retry of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Retry {
    /// No deduplication: each attempt is a separate transaction.
    Never,
    /// Retries are detected by session id and sequence number. A refused transaction does not
    /// consume its sequence number.
    Session { session: u64, sequence: u64 },
    /// Retries are detected by the caller's idempotency key, together with a digest of the request.
    Key { key: Vec<u8>, digest: u64 },
}

/// One change or condition in a transaction. Conditions refer to the state before the transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Line {
    /// Appends `records`, if any, to an existing stream. If `expected` is set, the stream must end
    /// at that offset.
    Stream { name: String, records: PackedRecords, expected: Option<u64> },
    /// Changes a key.
    Key(Change),
    /// Requires that the key has this revision. A revision of 0 requires that the key does not
    /// exist.
    Revision { key: String, revision: u64 },
    /// Moves a cursor forward to `offset`. If `expected` is set, the cursor must be at `expected`.
    Advance { cursor: CursorName, offset: u64, expected: Option<u64> },
    /// Acknowledges records of a work queue. `hold` is the delivery id that the worker got with the
    /// records. Each record must still be unacknowledged and belong to that delivery.
    Ack { cursor: CursorName, hold: u64, offsets: Vec<u64> },
    /// Requires that the lock with this fencing token is held.
    Lock(u64),
    /// Schedules one or more records for later delivery to an existing stream or topic. A
    /// transaction has at most one `Schedule`.
    Schedule { name: String, placement: Placement, due: Due, records: PackedRecords },
    /// Requires that the stream or topic `name` still has this `id`, and that no restore has lost
    /// the record that was read `last`. A transaction has at most one `Read`.
    Read { name: String, id: u64, last: Option<Box<CheckPosition>> },
}

/// Records packed into one buffer. Each record is stored as its metadata and its payload, with
/// their lengths as varints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedRecords(#[serde(with = "serde_bytes")] Vec<u8>);

impl PackedRecords {
    /// Packs the records of one append.
    #[must_use]
    pub fn of(group: &Group) -> PackedRecords {
        let mut records = PackedRecords::default();
        for record in group.records() {
            records.push(&record.borrowed_meta(), &record.payload());
        }
        records
    }

    /// The inverse of [`PackedRecords::as_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: Vec<u8>) -> PackedRecords {
        PackedRecords(bytes)
    }

    /// The encoded records. Scheduled records are stored in this form.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Adds a record.
    pub fn push(&mut self, meta: &[u8], payload: &[u8]) {
        put_bytes(Some(meta), &mut self.0);
        put_bytes(Some(payload), &mut self.0);
    }

    /// The size of the buffer; 0 without records.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.0.len()
    }

    /// Iterates over the metadata and the payload of each record. A malformed record yields `None`
    /// and ends the iteration.
    pub fn iter(&self) -> impl Iterator<Item = Option<(&[u8], &[u8])>> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            if rest.is_empty() {
                return None;
            }
            let record = take_bytes(&mut rest).flatten().zip(take_bytes(&mut rest).flatten());
            if record.is_none() {
                rest = &[];
            }
            Some(record)
        })
    }
}

/// The reply to [`Transact`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactReply {
    /// This attempt has committed the transaction.
    Committed(Committed),
    /// An earlier attempt has committed the transaction.
    Repeated(Committed),
    /// The transaction was cancelled: an empty transaction with the same sequence number was
    /// committed instead.
    Cancelled,
}

/// The result of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Committed {
    /// The offsets of the appended records, by the name of their stream.
    pub streams: BTreeMap<String, Appended>,
    /// The revision of the transaction's last change to the key-value table; 0 if the transaction
    /// changed no key.
    pub revision: u64,
    /// Set if this is a retry of a committed transaction whose log entry has since been trimmed.
    /// The other fields are then empty.
    pub repeated: bool,
}

/// The offsets of a transaction's first and last record in one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Appended {
    pub first: u64,
    pub last: u64,
}
