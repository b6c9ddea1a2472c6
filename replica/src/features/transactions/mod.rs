//! Transactions: atomic, conditional batches of appends to streams and commands for tables.
//!
//! Two adjacent log entries are not atomic, because a new leader may have only the first entry. So
//! a transaction is a single entry, which holds its appends and then its commands ([`entry`]). A
//! transaction waits in the same fair queue as appends. The leader validates every step against the
//! tables, including uncommitted changes, and logs either all steps or none (`validate`).
//!
//! The changes of cursors are checked in `features/work/transaction.rs`.

pub mod entry;
mod outline;
#[cfg(test)]
mod tests;
pub(crate) mod validate;

use std::fmt::Debug;
use std::ops::Range;

use graven_frame::Group;
use graven_protocol::Failure;
use graven_protocol::transactions::Line;
use graven_raft::Index;

use self::entry::Attempt;
use self::outline::Outline;
use crate::append::idempotency_keys::has_key;
use crate::commands::queue::Leader;
use crate::effect::Rejection;
use crate::features::keys::commands::KeyRequest;
use crate::features::names::CursorKey;
use crate::features::scheduled::leader::Scheduling;
use crate::features::streams::table::Streams;
use crate::features::streams::tombstones::deletes_keys;
use crate::offsets::StreamOffset;
use crate::space::Demand;

/// A transaction to submit with [`Replica::transact`](crate::Replica::transact). The answer is a
/// [`Transacted`].
#[derive(Debug, Default)]
pub struct Transaction {
    /// The transaction's steps. Each step has a number, which [`Rejection::Line`] reports if that
    /// step fails.
    pub steps: Vec<(u32, Step)>,
    /// Identifies this transaction across retries. It may be `None` if the transaction's
    /// preconditions already prevent it from being applied twice.
    pub attempt: Option<Attempt>,
    pub(crate) extension: Option<Box<dyn Extension>>,
    pub(crate) outline: Option<Outline>,
}

/// One change or condition of a transaction. Conditions refer to the state before the transaction.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Step {
    /// An append to a stream, without a session or an expected offset. The sequence numbers of a
    /// Kafka producer are not checked.
    Append(Group),
    /// A precondition: the stream with this id must exist. If `next_offset` is given, it must equal
    /// the stream's next offset.
    Stream { id: u64, next_offset: Option<StreamOffset> },
    /// A put or delete of a key in the key-value table.
    Key(KeyRequest),
    /// A precondition: the key must have this revision. Revision 0 means that the key must not
    /// exist.
    Revision { key: String, revision: u64 },
    /// Moves a consumer's cursor forward to `offset`. A cursor that does not exist is treated as
    /// being at offset 0, and is created.
    Advance { cursor: CursorKey, offset: StreamOffset, expected: Option<StreamOffset>, by_admin: bool },
    /// Acknowledges records of a work queue. Each record must still be unfinished and leased to the
    /// worker under the lease id `hold`.
    Ack { cursor: CursorKey, hold: u64, offsets: Vec<StreamOffset> },
    /// A precondition: a lock must currently be held with this fencing token.
    Lock(u64),
    /// Schedules records for later delivery. A transaction has at most one such step.
    Schedule(Scheduling),
    /// Refuses the transaction with this error, unless an earlier attempt of the same transaction
    /// is already committed.
    Refuse(Failure),
}

/// Lets another feature add its own precondition and commands to a transaction. It is for changes
/// to replicated tables that the transaction's regular operations (`Step`) cannot express.
pub(crate) trait Extension: Debug + Send {
    /// Checks the additional precondition, before the transaction's own steps are validated. The
    /// method may add or remove steps. Returns additional commands for the transaction's log entry,
    /// each encoded like the body of a `Cursor` entry.
    fn validate(self: Box<Self>, leader: &Leader<'_>, steps: &mut Vec<(u32, Step)>) -> Result<Vec<Vec<u8>>, Rejection>;

    /// What the transaction needs disk space for.
    fn demand(&self) -> Demand {
        Demand::Owed
    }
}

/// The answer to a [`Transaction`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transacted {
    /// The transaction was committed by this attempt, not by an earlier one.
    Committed(Effects),
    /// An earlier attempt has already committed the transaction, in the log entry with this index;
    /// see [`entry::effects_of`].
    Repeated(Index),
    /// The transaction was cancelled, and can never commit. A client cancels a transaction by
    /// committing an empty one with the same sequence number, which uses that number up.
    Cancelled,
}

/// The offsets and the key revision that a committed transaction was assigned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effects {
    /// For each append in the transaction, in step order: the stream's name and the offsets of the
    /// appended records.
    pub appended: Vec<(String, Range<StreamOffset>)>,
    /// The revision of the transaction's last change to the key-value table; 0 if the transaction
    /// changed no key.
    pub revision: u64,
}

impl Transaction {
    /// Creates a transaction that consists of `steps`. `attempt` identifies the transaction across
    /// retries.
    #[must_use]
    pub fn new(steps: Vec<(u32, Step)>, attempt: Option<Attempt>) -> Transaction {
        Transaction { steps, attempt, extension: None, outline: None }
    }

    /// Notes the client's `lines`, from which the steps were made. In a session, the leader then
    /// refuses the transaction if its sequence number was used for other changes.
    #[must_use]
    pub fn made_from(mut self, lines: &[(u32, Line)]) -> Transaction {
        let has_session = self.attempt.is_some_and(|attempt| !has_key(&attempt.as_group()));
        self.outline = (has_session && !lines.is_empty()).then(|| Outline::of(lines));
        self
    }

    /// What the transaction needs disk space for.
    pub(crate) fn demand(&self, streams: &Streams) -> Demand {
        if let Some(extension) = &self.extension {
            return extension.demand();
        }

        let has = |is_wanted: fn(&Step) -> bool| self.steps.iter().any(|(_, step)| is_wanted(step));
        let schedules = has(|step| matches!(step, Step::Schedule(_)));
        let appends = has(|step| matches!(step, Step::Append(_)));
        let puts = has(|step| matches!(step, Step::Key(request) if request.change.value.is_some()));
        let consumes = has(|step| matches!(step, Step::Ack { .. } | Step::Advance { .. }));
        let adds_records = |step: &Step| matches!(step, Step::Append(group) if !deletes_keys(streams, group));

        let bytes = self.len_bytes();
        if !(schedules || appends || puts) {
            Demand::Bookkeeping(bytes)
        } else if consumes {
            Demand::Output(if schedules { 2 * bytes } else { bytes })
        } else if schedules {
            Demand::Deferred(bytes)
        } else if puts || self.steps.iter().any(|(_, step)| adds_records(step)) {
            Demand::Data(bytes)
        } else {
            Demand::Tombstones(bytes)
        }
    }

    /// The approximate size of the transaction's log entry, in bytes.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        const STEP_BYTES: usize = 64;
        let bytes = |(_, step): &(u32, Step)| match step {
            Step::Append(group) => group.body().len(),
            Step::Key(request) => request.change.len_bytes(),
            Step::Schedule(scheduling) => STEP_BYTES + scheduling.records.len_bytes(),
            Step::Ack { offsets, .. } => STEP_BYTES + 8 * offsets.len(),
            _ => STEP_BYTES,
        };
        self.steps.iter().map(bytes).sum()
    }
}
