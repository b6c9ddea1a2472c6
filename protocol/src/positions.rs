//! The positions at which readers resume. The node decides whether a position is still valid.

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use super::stream_sets::StreamSet;
use crate::access::Role;

/// The records that a reader reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadSource {
    /// The whole log.
    Log,
    /// The stream with this id. Offsets are those of the stream.
    Stream(u64),
    /// A topic or a prefix. Offsets are those of the log.
    Set(StreamSet),
}

/// Checks that the last record of a reader belongs to `source`, even if it is trimmed or compacted
/// by now. Fails with `conflict` if the record is from a dropped stream or topic of the same name,
/// or was lost in a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckPosition {
    /// The records that the reader wants to resume.
    pub source: ReadSource,
    /// The offset of the reader's last record.
    pub offset: u64,
    /// The time of that record's append, in milliseconds since 1970.
    pub timestamp_ms: u64,
}

impl Operation for CheckPosition {
    const NAME: &'static str = "positions.check";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = ();
}
