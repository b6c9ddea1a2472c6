//! Scheduled records: they wait in a hidden stream, and the leader moves them to their target when
//! they are due.
//!
//! A stream gets its hidden stream with its first scheduled records, and both are dropped together.
//! Each request becomes one append there, a [`parcel`]. The hidden stream's row has the
//! [`Schedule`]: totals, and the [`Key`] of the last parcel that was moved. Every node keeps a heap
//! of the waiting parcels, which it builds by reading that stream ([`mover`]).
//!
//! The leader works in rounds. A survey sets a *fence*, a time that a majority of the clocks has
//! reached. The parcels up to the fence are then moved in the order of their keys, by transactions
//! that also change the schedule and trim the hidden stream ([`judge`]).
//!
//! Invariants:
//!
//! - A parcel waits if it is not trimmed and its key is above [`Schedule::moved`].
//! - A parcel that is admitted after a survey has a higher key than any that its moves include.
//! - The hidden stream keeps its records forever, so retention and the archive spare the parcels.
//!
//! Bytes: `wal/FORMAT.md` and `snapshot/FORMAT.md`. Reasons: `docs/decisions/data.md`.

pub mod judge;
pub mod mover;
pub(crate) mod parcel;
#[cfg(test)]
mod tests;

use graven_protocol::scheduled::HIDDEN_PREFIX;

use crate::codec::{Fields, put_varint};

/// The name of the hidden stream of the stream with the id `target`.
pub(crate) fn hidden_name(target: u64) -> String {
    format!("{HIDDEN_PREFIX}{target}")
}

/// The inverse of [`hidden_name`]; `None` for any other name.
pub(crate) fn target_of(name: &str) -> Option<u64> {
    name.strip_prefix(HIDDEN_PREFIX)?.parse().ok()
}

/// The position of a parcel in the order of moves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) due_ms: u64,
    /// The offset that the parcel first had in the hidden stream. A copy keeps it.
    pub(crate) serial: u64,
}

/// The replicated state of a hidden stream. It is the default while nothing waits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The number of waiting records.
    pub(crate) records: u64,
    /// The [cost](parcel::Parcel::cost) of the waiting parcels.
    pub(crate) bytes: u64,
    /// When the first parcel is due. After a move that raced with a new parcel, it may be too low
    /// until the next round.
    pub(crate) next_due_ms: u64,
    /// The earliest time among the parcels that were admitted since the last move; 0 without any.
    pub(crate) recent_due_ms: u64,
    pub(crate) moved: Key,
}

impl Schedule {
    /// Maximum size of the encoding.
    pub(crate) const BYTES_MAX: usize = 60;

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let Schedule { records, bytes, next_due_ms, recent_due_ms, moved } = *self;
        for number in [records, bytes, next_due_ms, recent_due_ms, moved.due_ms, moved.serial] {
            put_varint(out, number);
        }
    }

    pub(crate) fn decode(from: &mut Fields<'_>) -> Option<Schedule> {
        let mut number = || from.varint_u64();
        let (records, bytes, next_due_ms, recent_due_ms) = (number()?, number()?, number()?, number()?);
        let moved = Key { due_ms: number()?, serial: number()? };
        Some(Schedule { records, bytes, next_due_ms, recent_due_ms, moved })
    }
}
