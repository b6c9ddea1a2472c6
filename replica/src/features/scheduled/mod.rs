//! Scheduled records: they wait in a hidden stream, and the leader moves them to their target when
//! they are due.
//!
//! A stream's hidden stream is created when records are first scheduled for it, and the two streams
//! are dropped together. Each request becomes one append to the hidden stream, a *scheduled batch*.
//! The hidden stream's row has the [`Schedule`]: totals, and the `Key` of the last batch that was
//! moved. Every node keeps a heap of the waiting batches, which it builds by reading that stream
//! ([`mover`]).
//!
//! The leader works in rounds. Each round takes a snapshot of the hidden streams (the *plan input*)
//! and sets a *watermark*, a time that a majority of the clocks has reached. The batches up to the
//! watermark are then moved in the order of their keys, by transactions that also change the
//! schedule and trim the hidden stream ([`leader`]).
//!
//! Invariants:
//!
//! - A batch waits if it is not trimmed and its key is above `Schedule::moved`.
//! - A batch that is admitted after a round has begun has a higher key than any batch that the
//!   round moves.
//! - The hidden stream keeps its records forever, so retention and the archive spare the batches.
//!
//! Bytes: `wal/FORMAT.md` and `snapshot/FORMAT.md`. Reasons: `docs/decisions/data.md`.
//!
//! # Where the code is
//!
//! - **Scheduled records**: `leader.rs` (admission, moves), `mover.rs` (the heaps), `batch.rs`
//!   (bytes); `streams/table/hidden.rs`. Elsewhere: `node/src/service/scheduled.rs` moves them;
//!   requests are transactions, over HTTP from `node/http/src/schedule.rs`.

pub(crate) mod batch;
pub mod leader;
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

/// The sort key that determines the order in which scheduled batches are delivered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) due_ms: u64,
    /// The batch's original offset in the hidden stream. It stays the same when compaction copies
    /// the batch.
    pub(crate) serial: u64,
}

/// The replicated state of a hidden stream. It equals `Schedule::default()` while no scheduled
/// records are waiting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The number of waiting records.
    pub(crate) records: u64,
    /// The total [size on disk](batch::ScheduledBatch::cost) of the undelivered batches.
    pub(crate) bytes: u64,
    /// The earliest due time of any waiting record. If records were scheduled while a delivery was
    /// in progress, this time may be too early until the next round of deliveries.
    pub(crate) next_due_ms: u64,
    /// The earliest due time of the records scheduled since the last delivery; 0 if there are none.
    pub(crate) recent_due_ms: u64,
    pub(crate) moved: Key,
}

impl Schedule {
    /// Maximum size of an encoded `Schedule`.
    pub(crate) const BYTES_MAX: usize = 60;

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let Schedule { records, bytes, next_due_ms, recent_due_ms, moved } = *self;
        for number in [records, bytes, next_due_ms, recent_due_ms, moved.due_ms, moved.serial] {
            put_varint(out, number);
        }
    }

    pub(crate) fn decode(from: &mut Fields<'_>) -> Option<Schedule> {
        Some(Schedule {
            records: from.varint_u64()?,
            bytes: from.varint_u64()?,
            next_due_ms: from.varint_u64()?,
            recent_due_ms: from.varint_u64()?,
            moved: Key { due_ms: from.varint_u64()?, serial: from.varint_u64()? },
        })
    }
}
