//! The archive: reading its files, archiving on demand, and compaction.

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use super::stream_retention::{Keep, StreamRetention};
use super::topics::{CreateTopic, Settings};
use crate::access::Role;

/// The lowest feature level at which the archive's files are compressed, live records are archived
/// regularly, and streams are compacted.
pub const PACKED_LEVEL: u32 = 11;
/// The setting of a topic that asks for compaction.
pub const CLEANUP_POLICY: &str = "cleanup.policy";

/// Whether a topic's [`CLEANUP_POLICY`] includes `compact`.
#[must_use]
pub fn asks_for_compaction(settings: &Settings) -> bool {
    settings.get(CLEANUP_POLICY).is_some_and(|policy| policy.split(',').any(|item| item.trim() == "compact"))
}

/// The [`CLEANUP_POLICY`] of a compacted topic with this retention.
#[must_use]
pub fn cleanup_policy(retention: StreamRetention) -> &'static str {
    if retention == (StreamRetention { keep: Keep::Forever, keep_bytes: None }) { "compact" } else { "compact,delete" }
}

/// Requests a byte range of an archive file, at most 1 MiB. The reply is the unverified bytes from
/// the node's disk, or `None`. The caller verifies them against the checksums in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveRange {
    /// The file's serial number, which is the first part of its name.
    pub serial: u64,
    /// The file's checksum, which is the second part of its name.
    pub crc: u32,
    /// Position of the first byte.
    pub from: u64,
    /// The position after the last byte.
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

/// The point up to which one run of `graven archive now` archives the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveGoal {
    /// The end of the log when the command began.
    pub until: u64,
    /// The leader's clock when the command began, in milliseconds since 1970.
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
    /// Sequence number of the archiving step that wrote the newest file.
    pub step: u64,
    /// A counter that grows while the leader works on the archive.
    pub work: u64,
    /// The total size of the archive's files, and the uncompressed size of their records.
    pub bytes: u64,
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

/// Creates a compacted topic. Refused if the cluster does not support compaction, whereas
/// [`CreateTopic`] with a `cleanup.policy` setting would succeed.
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
/// created before the cluster supported compaction. The reply has their count and the first few
/// names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUncompacted;

impl Operation for ListUncompacted {
    const NAME: &'static str = "compaction.missing";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = (u64, Vec<String>);
}
