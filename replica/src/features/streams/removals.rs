//! Tells a stream's readers up to which offsets compaction has removed records.
//!
//! Compaction rewrites an archive file. The leader logs the [`Removals`] just before it logs the
//! new file. So a node that reads from the new file already knows which records are missing.

use graven_protocol::archive::Compacted;
use graven_raft::Index;

use crate::codec::{Fields, put_varint};

/// How far a stream is compacted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Removals {
    /// The compacted range, in stream offsets.
    pub in_stream: Compacted,
    /// The compacted range, in log offsets.
    pub in_log: Compacted,
    /// The archive version ([`FileList::as_of`](crate::features::archive::table::FileList::as_of))
    /// in which compaction last removed tombstones of this stream.
    pub tombstones_as_of: Index,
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
        put_varint(out, self.tombstones_as_of.0);
    }

    pub(super) fn decode(from: &mut Fields<'_>) -> Option<Removals> {
        let in_stream = Compacted { end: from.varint_u64()?, tombstones_end: from.varint_u64()? };
        let in_log = Compacted { end: from.varint_u64()?, tombstones_end: from.varint_u64()? };
        Some(Removals { in_stream, in_log, tombstones_as_of: Index(from.varint_u64()?) })
    }
}
