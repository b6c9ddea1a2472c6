//! The archive: reading its files, archiving on demand, and compaction.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};
use crate::stream_retention::{Keep, StreamRetention};
use crate::topics::{CreateTopic, Settings};
use crate::{ErrorCode, Failure};

/// The name of the topic setting that turns on compaction.
pub const CLEANUP_POLICY: &str = "cleanup.policy";

/// Whether a topic's [`CLEANUP_POLICY`] includes `compact`.
#[must_use]
pub fn asks_for_compaction(settings: &Settings) -> bool {
    settings.get(CLEANUP_POLICY).is_some_and(|policy| policy.split(',').any(|item| item.trim() == "compact"))
}

/// The value of [`CLEANUP_POLICY`] to report for a compacted topic that has this retention.
#[must_use]
pub fn cleanup_policy(retention: StreamRetention) -> &'static str {
    if retention == (StreamRetention { keep: Keep::Forever, keep_bytes: None }) { "compact" } else { "compact,delete" }
}

/// Requests a byte range of an archive file, at most 1 MiB. The reply has the bytes as read from
/// the node's disk, or is `None` if the node cannot read them. The caller must verify the bytes
/// against the checksums in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRange {
    /// The archive file's serial number, which is the first part of its file name.
    pub serial: u64,
    /// The archive file's checksum, which is the second part of its file name.
    pub crc: u32,
    /// Position of the first requested byte in the archive file.
    pub from: u64,
    /// Position after the last requested byte in the archive file.
    pub to: u64,
}

impl Operation for ArchiveRange {
    const NAME: &'static str = "archive.read";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<Vec<u8>>;
}

/// Asks the leader to archive and compact the log up to an `ArchiveGoal`. The first request sends
/// `None`, and the leader picks the goal. The leader replies within a second, and soon stops
/// working towards the goal unless the caller keeps polling.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveNow(pub Option<ArchiveGoal>);

/// How far one run of `graven archive now` archives the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveGoal {
    /// The offset at which the log ended when `graven archive now` began.
    pub until: u64,
    /// The leader's clock when `graven archive now` began, in milliseconds since 1970.
    pub since_ms: u64,
}

/// The reply to [`ArchiveNow`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ArchiveProgress {
    pub goal: ArchiveGoal,
    pub is_done: bool,
    /// The offset before which all records are archived or trimmed.
    pub front: u64,
    /// Sequence number of the archiving pass that wrote the newest archive file.
    pub step: u64,
    /// A counter that grows while the leader works on the archive, even in failed attempts. A
    /// client compares two replies to see whether the leader is still working.
    pub work: u64,
    /// The total size of the archive files.
    pub bytes: u64,
    /// The uncompressed size of the records in the archive files.
    pub raw_bytes: u64,
    /// What the leader is waiting for before it can continue archiving, as a noun phrase.
    pub waits_for: Option<String>,
}

impl Operation for ArchiveNow {
    const NAME: &'static str = "archive.now";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ArchiveProgress;
}

/// Creates a compacted topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateCompacted(pub CreateTopic);

impl Operation for CreateCompacted {
    const NAME: &'static str = "compaction.create";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (u64, bool);
}

/// Turns the compaction of a topic on or off. Not retried, because that could undo a later change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SetCompacted {
    pub name: String,
    pub is_on: bool,
}

impl Operation for SetCompacted {
    const NAME: &'static str = "compaction.set";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::AtMostOnce;
    type Reply = ();
}

/// Asks whether the stream with this name is compacted; `None` if the stream does not exist.
/// Linearizable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IsCompacted(pub String);

impl Operation for IsCompacted {
    const NAME: &'static str = "compaction.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<bool>;
}

/// Lists the topics that are configured as `compact` but are not compacted, because they were
/// created before the cluster supported compaction. The reply has the number of such topics, and
/// the first few names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUncompacted;

impl Operation for ListUncompacted {
    const NAME: &'static str = "compaction.missing";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = (u64, Vec<String>);
}

/// Reports how far a stream, a topic or the streams with a prefix are compacted. The reply is
/// `None` if compaction was never turned on for any of these streams.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DescribeCompacted {
    /// The stream with this name. The offsets in the reply count within that stream.
    Stream(String),
    /// The topic with this name. The offsets in the reply are log offsets.
    Topic(String),
    /// The streams that have this name prefix and that the caller may read. The offsets in the
    /// reply are log offsets.
    Prefix(String),
}

impl Operation for DescribeCompacted {
    const NAME: &'static str = "compaction.progress";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<Compacted>;
}

/// Like [`DescribeCompacted`], but a node answers from its own committed state, without needing a
/// leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeLocalCompacted(pub DescribeCompacted);

impl Operation for DescribeLocalCompacted {
    const NAME: &'static str = "compaction.local";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<Compacted>;
}

/// How far compaction has got. Both offsets only grow.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compacted {
    /// A record before this offset may have caused compaction to remove older records with its key.
    /// A reader that stops earlier may miss a key: the old record is gone, and the reader does not
    /// reach the new one.
    pub end: u64,
    /// The offset after the highest tombstone that compaction has removed. A reader that resumes
    /// before this offset may miss the deletion of a key.
    pub tombstones_end: u64,
}

impl Compacted {
    /// Combines two reports by taking the maximum of each field.
    #[must_use]
    pub fn max(self, other: Compacted) -> Compacted {
        Compacted { end: self.end.max(other.end), tombstones_end: self.tombstones_end.max(other.tombstones_end) }
    }

    /// Decides whether a replay (a read of a compacted stream from its start) must continue beyond
    /// the offset `end`. It must if compaction may have removed a key's record in favour of one at
    /// or after `end`. `moves` counts how often the replay's end has been extended already.
    ///
    /// Returns the new end, or `None` if the replay has seen the value that every key had at `end`.
    ///
    /// # Errors
    /// `conflict`, if the replay cannot catch up with compaction.
    pub fn next_end(self, end: u64, moves: u32) -> Result<Option<u64>, Failure> {
        if self.tombstones_end > end {
            Err(self.missed_tombstone())
        } else if self.end <= end {
            Ok(None)
        } else if moves < MOVES_MAX {
            Ok(Some(self.end))
        } else {
            let message = "compaction has overtaken the read again and again, so keys may be missing; read faster, or \
                raise min.compaction.lag.ms";
            Err(Failure::refused(ErrorCode::Conflict, message).with("compacted_end", self.end))
        }
    }

    /// The error for a read that missed a tombstone because compaction removed the tombstone first.
    #[must_use]
    pub fn missed_tombstone(self) -> Failure {
        let message = "compaction has removed a tombstone before the read reached it, so a deletion may be missing; \
            read again from the start, or raise delete.retention.ms";
        Failure::refused(ErrorCode::Conflict, message).with("tombstones_end", self.tombstones_end)
    }
}

/// Asks a node which tombstones compaction has removed from that node's own files. Needs no leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeTombstones(pub DescribeCompacted);

impl Operation for DescribeTombstones {
    const NAME: &'static str = "compaction.tombstones";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = RemovedTombstones;
}

/// A summary of the tombstones that compaction has removed from a stream or a set of streams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedTombstones {
    /// The offset after the highest removed tombstone.
    pub end: u64,
    /// A counter that grows whenever tombstones are removed. The field `end` does not always grow
    /// then: in a set of streams it is the maximum over all streams, so a removal at a lower offset
    /// leaves it unchanged.
    pub version: u64,
}

impl RemovedTombstones {
    /// Checks that a reader can continue at the offset `next` without missing a tombstone.
    /// `earlier` is a summary that the reader got before, and only removals since then are checked.
    /// The caller must already know that older removals do not affect the reader.
    ///
    /// # Errors
    /// `conflict`, if a tombstone at or after `next` may have been removed since.
    pub fn check_since(self, earlier: RemovedTombstones, next: u64) -> Result<(), Failure> {
        if self.version > earlier.version && self.end > next {
            return Err(Compacted { end: 0, tombstones_end: self.end }.missed_tombstone());
        }
        Ok(())
    }
}

/// The refusal to use a compacted stream as a work queue. Its code is not `conflict`, which would
/// make the worker retry.
#[must_use]
pub fn compacted_work_queue() -> Failure {
    Failure::refused(ErrorCode::Usage, "a compacted stream cannot be a work queue")
}

/// How often a read of a compacted stream may extend its end offset to catch up with compaction,
/// before the read fails.
const MOVES_MAX: u32 = 3;
