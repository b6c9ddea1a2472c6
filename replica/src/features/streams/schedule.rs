//! The stream table's state for [scheduled records](crate::features::scheduled). Until they are
//! due, a stream's scheduled records wait in its *hidden stream*, which clients cannot look up.

use graven_protocol::ErrorCode;
use graven_protocol::scheduled::HIDDEN_PREFIX;

use super::partitions::others;
use super::table::Streams;
use crate::codec::{Fields, put_varint};
use crate::effect::Rejection;

/// The name of the internal stream that holds the scheduled records for the stream `target`.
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
    /// The offset at which the batch was first stored, in the internal stream where it waits. It
    /// stays the same when the leader copies the batch to the end of the log to free old space.
    pub(crate) serial: u64,
}

/// The replicated delivery state of a hidden stream, which holds scheduled records. It equals
/// `Schedule::default()` while no records are waiting.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The number of waiting records.
    pub(crate) records: u64,
    /// The total size on disk of the undelivered batches.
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

/// Whether any scheduled records are waiting for delivery to the stream `id` or to one of its
/// partitions. Includes uncommitted changes.
pub(crate) fn has_waiting(streams: &Streams, id: u64) -> bool {
    let waits = |id| streams.hidden_of(id).is_some_and(|hidden| hidden.schedule().records > 0);
    streams.summary.schedules.records > 0
        && (waits(id) || others(streams, id).any(|partition| waits(partition.info.id)))
}

/// Fails if scheduled records wait for the stream `id`, because they could not be delivered to a
/// closed stream.
pub(crate) fn check_close(streams: &Streams, id: u64) -> Result<(), Rejection> {
    let message = "scheduled records wait for the stream; close it when they are appended, or drop it";
    if has_waiting(streams, id) { Err(Rejection::refused(ErrorCode::Conflict, message)) } else { Ok(()) }
}
