//! The positions at which readers resume. The node decides whether a position is still valid.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};
use crate::stream_sets::StreamSet;

/// What a reader reads from: the whole log, one stream, or a set of streams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadSource {
    /// The whole log.
    Log,
    /// The stream with this id. Offsets count within that stream.
    Stream(u64),
    /// The streams of a topic, or those with a name prefix. Offsets are log offsets.
    Set(StreamSet),
}

/// Checks that a reader may resume: the last record that it read must belong to `source`. That
/// record may have been trimmed or compacted since. Fails with `conflict` if the record is from a
/// dropped stream or topic of the same name, or was lost in a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckPosition {
    /// The log or the streams in which the reader wants to resume.
    pub source: ReadSource,
    /// The offset of the reader's last record.
    pub offset: u64,
    /// When the reader's last record was appended, in milliseconds since 1970.
    pub timestamp_ms: u64,
}

impl Operation for CheckPosition {
    const NAME: &'static str = "positions.check";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = ();
}
