//! Scheduled records: they wait in a hidden stream, and the leader moves them to their target when
//! they are due.
//!
//! A stream's hidden stream is created when records are first scheduled for it, and the two streams
//! are dropped together. Each request becomes one append to the hidden stream, a *scheduled batch*.
//! The hidden stream's row has the `Schedule`: totals, and the `Key` of the last batch that was
//! moved. Every node keeps a heap of the waiting batches, which it builds by reading that stream
//! (`workers/mover.rs`).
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

pub(crate) mod batch;
pub mod deliveries;
pub mod leader;
#[cfg(test)]
mod tests;
