//! What compaction has removed from a stream, as far as its readers need to know.
//!
//! The leader logs this just before it announces the rewritten file. So a node that reads from the
//! new file already knows what is missing.

use graven_protocol::archive::Compacted;

use crate::codec::{Fields, put_varint};

/// How far a stream is compacted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removals {
    /// In offsets of the stream.
    pub in_stream: Compacted,
    /// In offsets of the log.
    pub in_log: Compacted,
    /// The [`FileList::as_of`](crate::archive::table::FileList::as_of) from which the archive lacks
    /// the tombstones that were removed last.
    pub tombstones_as_of: u64,
}

impl Removals {
    pub(crate) fn add(&mut self, other: Removals) {
        self.in_stream = self.in_stream.max(other.in_stream);
        self.in_log = self.in_log.max(other.in_log);
        self.tombstones_as_of = self.tombstones_as_of.max(other.tombstones_as_of);
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        for Compacted { end, tombstones_end } in [self.in_stream, self.in_log] {
            put_varint(out, end);
            put_varint(out, tombstones_end);
        }
        put_varint(out, self.tombstones_as_of);
    }

    pub(super) fn decode(from: &mut Fields<'_>) -> Option<Removals> {
        let in_stream = Compacted { end: from.varint_u64()?, tombstones_end: from.varint_u64()? };
        let in_log = Compacted { end: from.varint_u64()?, tombstones_end: from.varint_u64()? };
        Some(Removals { in_stream, in_log, tombstones_as_of: from.varint_u64()? })
    }
}
