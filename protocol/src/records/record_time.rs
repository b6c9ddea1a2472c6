//! The timestamps of records, as Kafka's consumers see them.

use crate::record_meta::RecordMeta;

/// Kafka's marker for a missing timestamp.
pub const NO_TIMESTAMP: i64 = -1;

/// The source of records' timestamps: a topic's `message.timestamp.type`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Clock {
    /// The producer's timestamp. A record without a [`RecordMeta`] uses the time at which it was
    /// appended instead.
    #[default]
    Producer,
    /// The time of the append.
    Append,
}

impl Clock {
    /// The timestamp of a record with the metadata `meta`, which was appended at `appended_ms`.
    #[inline]
    #[must_use]
    pub fn timestamp_of(self, meta: &[u8], appended_ms: u64) -> i64 {
        let own = producer_timestamp(meta).filter(|_| self == Clock::Producer);
        own.unwrap_or(appended_ms.cast_signed())
    }
}

/// The timestamp in a record's metadata, if that is a [`RecordMeta`].
///
/// The leader calls this for each record, so for speed the function does not validate the key and
/// the headers.
#[inline]
#[must_use]
pub fn producer_timestamp(meta: &[u8]) -> Option<i64> {
    match meta.strip_prefix(&RecordMeta::MAGIC)? {
        [0 | 1, rest @ ..] => rest.first_chunk().copied().map(i64::from_le_bytes),
        _ => None,
    }
}
