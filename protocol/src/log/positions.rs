//! The positions at which readers resume. The node decides whether a position is still valid.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};
use crate::stream_sets::StreamSet;
use crate::{ErrorCode, Failure};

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

impl ReadSource {
    /// This source without the offsets at which a reader begins in the partitions of a topic.
    #[must_use]
    pub fn whole(mut self) -> ReadSource {
        if let ReadSource::Set(StreamSet::Topic { offsets, .. }) = &mut self {
            offsets.clear();
        }
        self
    }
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

/// Asks how many milliseconds ago the cluster was last restored, recovered or returned to a cold
/// copy; `None` if it never was. Linearizable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryAge;

impl Operation for HistoryAge {
    const NAME: &'static str = "positions.history_age";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<u64>;
}

/// Asks a node for what a reader must know of its source besides the records. Needs no leader,
/// unless the reader is ahead of that node. Fails with `conflict` if a restore has lost records
/// before the offsets that `source` gives for the partitions of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeSource {
    /// The log or the streams that the reader reads.
    pub source: ReadSource,
    /// Set if the reader resumes.
    pub since: Option<ReaderPosition>,
}

impl Operation for DescribeSource {
    const NAME: &'static str = "positions.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = SourceState;
}

/// How far a reader has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReaderPosition {
    /// The [history](SourceState::history) that the reader has read.
    pub history: u64,
    /// The reader's next offset.
    pub next: u64,
}

/// The reply to [`DescribeSource`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceState {
    /// The id of the log's history, which changes with each restore, recovery and cold copy.
    pub history: u64,
    /// If the reader has read another history: the first offset of the source that the two may not
    /// share.
    pub diverges_at: Option<u64>,
    /// The number of partitions, if the source is a stream that the node knows; otherwise 0.
    pub partitions: u32,
}

/// The error for a reader whose position or end lies in records that a restore has lost.
#[must_use]
pub fn lost_history() -> Failure {
    let message = "the cluster was restored during the read, and has lost records that the read depends on; read again \
        from an earlier position";
    Failure::refused(ErrorCode::Conflict, message)
}

/// A record's id, written `OFFSET-TIMESTAMP`. The timestamp is included because offsets are reused
/// after a stream is dropped or a backup is restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RecordId {
    /// A log offset or a stream offset, depending on what is read.
    pub offset: u64,
    /// The time of the record's append, in milliseconds since 1970.
    pub timestamp: u64,
}

impl RecordId {
    /// Parses the text of an id. The error is a sentence for the user.
    pub fn parse(text: &str) -> Result<RecordId, String> {
        let numbers = text.split_once('-').and_then(|(offset, time)| offset.parse().ok().zip(time.parse().ok()));
        let (offset, timestamp) =
            numbers.ok_or_else(|| format!("{text:?} is not the id of a record: OFFSET-TIMESTAMP"))?;
        Ok(RecordId { offset, timestamp })
    }

    /// Fails unless this id still refers to the same record. `timestamp` is the timestamp of the
    /// record that is now at the id's offset, or `None` if no record is there.
    pub fn check(self, timestamp: Option<u64>) -> Result<(), Failure> {
        if timestamp == Some(self.timestamp) {
            return Ok(());
        }
        Err(self.gone())
    }

    /// The error for a reader that resumes after this record id, when the log or stream does not
    /// have that record.
    #[must_use]
    pub fn gone(self) -> Failure {
        let message = format!("the record {self} no longer exists: its stream was dropped or restored since");
        Failure::refused(ErrorCode::Conflict, message)
    }
}

impl std::fmt::Display for RecordId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.offset, self.timestamp)
    }
}

impl Serialize for RecordId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
