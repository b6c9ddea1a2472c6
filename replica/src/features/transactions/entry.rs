//! The log entry of a transaction. It holds the transaction's appends, followed by a section of
//! commands for the replicated tables.
//!
//! Each command is encoded like the body of a `Cursor` entry. The tables apply the commands after
//! the appends, at the same log index. If the transaction has a session or an idempotency key, the
//! first command is a [`Stamp`], which belongs to no table. The byte layout is in `wal/FORMAT.md`.

use graven_frame::{Frame, FrameError, GroupHeader, Header};
use graven_protocol::Failure;
use graven_protocol::streams::StreamHeadRef;
use graven_raft::Index;

use super::Effects;
use crate::append::idempotency_keys::has_key;
use crate::append::placed::Placed;
use crate::append::retries::sequence_used;
use crate::codec::Fields;
use crate::offsets::StreamOffset;
use crate::tables::tags;

/// Identifies a transaction across retries, like the session and sequence fields of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    /// The id of the client's session, or the digest of the transaction's idempotency key.
    pub session: u64,
    /// With a session: the transaction's sequence number in it. With an idempotency key: the digest
    /// of the transaction's content.
    pub sequence: u64,
}

impl Attempt {
    /// Builds an append header with this transaction's session and sequence number, so that the
    /// session table can deduplicate the transaction like an append.
    pub(crate) fn as_group(self) -> GroupHeader {
        let session = Some(self.session);
        let sequence = Some(self.sequence);
        GroupHeader { len: 0, count: 0, session, sequence, expected_offset: None, fence: None }
    }
}

/// The data that is stored in a transaction's log entry so that the leader can recognise and answer
/// a retry of the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Stamp {
    pub attempt: Attempt,
    /// The revision of the transaction's last key change; see [`Effects::revision`].
    pub revision: u64,
    /// The number of steps in the transaction. It is 0 for an empty transaction, whose only effect
    /// is to use up a sequence number of its session. With the highest bit set, it is instead a
    /// digest of the transaction's changes.
    pub steps: u32,
}

impl Stamp {
    /// Decodes the `Stamp` in a transaction's log entry. Returns `None` if the entry is not a
    /// transaction, or if the transaction has neither a session nor an idempotency key.
    #[must_use]
    pub fn of(frame: &Frame) -> Option<Stamp> {
        Stamp::decode(frame.commands().ok()?.first()?)
    }

    fn decode(command: &Frame) -> Option<Stamp> {
        let body = command.body().concat();
        let mut from = Fields::new(body.strip_prefix(&tags::TRANSACTION_STAMP.to_le_bytes())?);
        let steps = from.u32()?;
        let attempt = Attempt { session: from.u64()?, sequence: from.u64()? };
        Some(Stamp { attempt, revision: from.u64()?, steps }).filter(|_| from.rest().is_empty())
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let numbers = [self.attempt.session, self.attempt.sequence, self.revision];
        [[tags::TRANSACTION_STAMP, self.steps].map(u32::to_le_bytes).concat(), numbers.map(u64::to_le_bytes).concat()]
            .concat()
    }

    /// The result that the session table stores for this transaction, to answer retries. It has the
    /// form of an append's result, but `count` is [`Stamp::steps`].
    pub(crate) fn placed(self, entry: &Header) -> Placed {
        let Header { timestamp_ms, base_offset, .. } = *entry;
        let index = Index(entry.index);
        // Appends and transactions share a session's sequence numbers, so a retry must be able to
        // tell which of them used a number. `TRANSACTION_TERM`, which is no real Raft term, marks a
        // transaction. An idempotency key needs no mark, because the two never share a key.
        let term = if has_key(&self.attempt.as_group()) { entry.term } else { Placed::TRANSACTION_TERM };
        Placed { sequence: self.attempt.sequence, index, first: base_offset, count: self.steps, term, timestamp_ms }
    }
}

/// Extracts the table commands from a transaction's log entry. Each command is returned as a
/// separate frame, as if it were a log entry of its own.
///
/// # Errors
/// The command section is malformed.
pub fn table_commands(frame: &Frame) -> Result<Vec<Frame>, FrameError> {
    let mut commands = frame.commands()?;
    if commands.first().and_then(Stamp::decode).is_some() {
        commands.remove(0);
    }
    Ok(commands)
}

/// The effects of a [repeated](super::Transacted::Repeated) transaction, whose entry is `frame`.
///
/// # Errors
/// An append has used the sequence number. In a stored session whose id is not random, only the
/// entry shows that.
pub fn repeated_effects(frame: &Frame, attempt: Attempt) -> Result<Effects, Failure> {
    effects_of(frame, attempt).ok_or_else(|| sequence_used(attempt.sequence))
}

/// The offsets and the key revision that the transaction in `frame` was assigned. Returns `None` if
/// `frame` is not the log entry of the transaction that `attempt` identifies.
#[must_use]
pub fn effects_of(frame: &Frame, attempt: Attempt) -> Option<Effects> {
    let Stamp { revision, .. } = Stamp::of(frame).filter(|stamp| stamp.attempt == attempt)?;
    let mut appended = Vec::new();
    for start in frame.group_starts() {
        let (group, first) = start.ok()?;
        let meta = first.borrowed_meta();
        let head = StreamHeadRef::decode(&meta)?;
        let offset = StreamOffset(head.number);
        appended.push((head.name.to_owned(), offset..offset + u64::from(group.count)));
    }
    Some(Effects { appended, revision })
}
