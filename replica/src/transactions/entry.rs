//! The entry of a transaction: append groups, then a command section.
//!
//! Each command of the section is the body of a `Cursor` entry, and the tables apply it as such,
//! after the groups and under the same index. If the transaction has a session or an idempotency
//! key, the first command is a [`Stamp`], which belongs to no table. Bytes: `wal/FORMAT.md`.

use graven_frame::{Frame, FrameError, GroupHeader, Header};
use graven_protocol::streams::StreamHeadRef;

use super::Effects;
use crate::append::placed::Placed;
use crate::codec::Fields;

/// Distinguishes a stamp from the commands of tables, whose versions count from 1.
const STAMP_VERSION: u32 = 256;

/// Identifies a transaction across retries, like the session and sequence fields of an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempt {
    /// A session, or the digest of an idempotency key.
    pub session: u64,
    /// The number within the session, or the digest of the transaction.
    pub sequence: u64,
}

impl Attempt {
    /// The header of an append that the session table treats like this attempt.
    pub(crate) fn as_group(self) -> GroupHeader {
        let (session, sequence) = (Some(self.session), Some(self.sequence));
        GroupHeader { len: 0, count: 0, session, sequence, expected_offset: None, fence: None }
    }
}

/// The data that recognises and answers a retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Stamp {
    pub attempt: Attempt,
    /// See [`Effects::revision`].
    pub revision: u64,
    /// The number of steps; 0 if the transaction only uses up its sequence number.
    pub steps: u32,
}

impl Stamp {
    /// The stamp of a transaction's entry; `None` if it has none, or is no transaction.
    #[must_use]
    pub fn of(frame: &Frame) -> Option<Stamp> {
        Stamp::decode(frame.commands().ok()?.first()?)
    }

    fn decode(command: &Frame) -> Option<Stamp> {
        let body = command.body().concat();
        let mut from = Fields::new(body.strip_prefix(&STAMP_VERSION.to_le_bytes())?);
        let (steps, attempt) = (from.u32()?, Attempt { session: from.u64()?, sequence: from.u64()? });
        Some(Stamp { attempt, revision: from.u64()?, steps }).filter(|_| from.rest().is_empty())
    }

    pub(super) fn encode(self) -> Vec<u8> {
        let numbers = [self.attempt.session, self.attempt.sequence, self.revision];
        [[STAMP_VERSION, self.steps].map(u32::to_le_bytes).concat(), numbers.map(u64::to_le_bytes).concat()].concat()
    }

    /// The result that the session table keeps for the stamp's entry. Its count is that of steps.
    pub(crate) fn placed(self, entry: &Header) -> Placed {
        let Header { index, term, timestamp_ms, base_offset, .. } = *entry;
        Placed { sequence: self.attempt.sequence, index, first: base_offset, count: self.steps, term, timestamp_ms }
    }
}

/// The commands for tables in a transaction's entry, each as an entry of its own.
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

/// The effects of the transaction in `frame`; `None` if that is not the entry of `attempt`.
#[must_use]
pub fn effects_of(frame: &Frame, attempt: Attempt) -> Option<Effects> {
    let Stamp { revision, .. } = Stamp::of(frame).filter(|stamp| stamp.attempt == attempt)?;
    let mut appended = Vec::new();
    for start in frame.group_starts() {
        let (group, first) = start.ok()?;
        let meta = first.borrowed_meta();
        let head = StreamHeadRef::decode(&meta)?;
        appended.push((head.name.to_owned(), head.number..head.number + u64::from(group.count)));
    }
    Some(Effects { appended, revision })
}
