//! Transactions: appends to streams and commands for tables in one log entry, under conditions.
//!
//! Adjacent entries are not atomic, because a new leader may have only the first. So a transaction
//! is one entry: its append groups, then a command section ([`entry`]). It waits in the fair queue
//! of appends. The leader judges every step against the tables at the end of its log, and logs all
//! or nothing ([`judge`]).

pub mod entry;
pub(crate) mod judge;
#[cfg(test)]
mod tests;

use std::fmt::Debug;
use std::ops::Range;

use graven_frame::Group;
use graven_protocol::Failure;

use self::entry::Attempt;
use crate::commands::queue::Leader;
use crate::effect::Rejection;
use crate::keys::commands::KeyRequest;
use crate::scheduled::judge::Scheduling;
use crate::work::table::CursorKey;

/// A request for [`Replica::transact`](crate::Replica::transact). Its answer is a [`Transacted`].
#[derive(Debug, Default)]
pub struct Transaction {
    /// The steps, each with the number that a [`Rejection::Line`] reports for it.
    pub steps: Vec<(u32, Step)>,
    /// Identifies retries of this transaction; `None` if its conditions rule out duplicates.
    pub attempt: Option<Attempt>,
    pub(crate) extension: Option<Box<dyn Extension>>,
}

/// One change or condition of a transaction. Conditions refer to the state before the transaction.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Step {
    /// An append to a stream, without a session or an expected offset. The sequence numbers of a
    /// Kafka producer are not checked.
    Append(Group),
    /// The stream with this id exists and, if `next_offset` is given, ends there.
    Stream { id: u64, next_offset: Option<u64> },
    /// A change of a key.
    Key(KeyRequest),
    /// The key has this revision; 0 if it must not exist.
    Revision { key: String, revision: u64 },
    /// Moves a cursor forward. A missing cursor counts as being at offset 0, and is created.
    Advance { cursor: CursorKey, offset: u64, expected: Option<u64>, by_admin: bool },
    /// Acknowledges records, each of which must be unfinished under this hold.
    Ack { cursor: CursorKey, hold: u64, offsets: Vec<u64> },
    /// The lock with this fencing token is held.
    Lock(u64),
    /// Schedules records. A transaction has at most one such step.
    Schedule(Scheduling),
    /// Refuses the transaction with this failure, unless an earlier attempt has committed it.
    Refuse(Failure),
}

/// The part of a transaction that belongs to a further table: a condition, and commands.
pub(crate) trait Extension: Debug + Send {
    /// Checks the condition before any step is judged; may add or remove steps. Returns commands
    /// for the entry, each the body of a `Cursor` entry.
    fn judge(self: Box<Self>, leader: &Leader<'_>, steps: &mut Vec<(u32, Step)>) -> Result<Vec<Vec<u8>>, Rejection>;

    /// Whether the transaction may take the disk space that is kept for staged batches.
    fn copies_staged(&self) -> bool {
        false
    }
}

/// The answer to a [`Transaction`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transacted {
    /// This request has committed the transaction.
    Committed(Effects),
    /// An earlier attempt has committed it in the entry with this index; see [`entry::effects_of`].
    Repeated(u64),
    /// An earlier transaction without steps has used up the sequence number.
    Cancelled,
}

/// The offsets and the key revision that a committed transaction was assigned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Effects {
    /// The stream's name and offsets of each append, in the order of the steps.
    pub appended: Vec<(String, Range<u64>)>,
    /// The revision of the last change of a key; 0 if no key has changed.
    pub revision: u64,
}

impl Transaction {
    /// A transaction of these steps.
    #[must_use]
    pub fn new(steps: Vec<(u32, Step)>, attempt: Option<Attempt>) -> Transaction {
        Transaction { steps, attempt, extension: None }
    }

    /// About the size of the transaction's entry.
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
