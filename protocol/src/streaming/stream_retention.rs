//! Retention and trims of single streams.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::streams::{StreamAttributes, StreamInfo, StreamSource};
use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// How long a stream keeps its records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Keep {
    /// The stream follows the retention of the whole log, unless the stream has its own size limit.
    #[default]
    AsLog,
    /// Records are kept without an age limit.
    Forever,
    /// Records are kept for at least this long. Rounded down to milliseconds.
    For(Duration),
    /// Records are kept until every cursor of the stream has passed them. A stream without cursors
    /// keeps all records.
    UntilRead,
    /// Records are kept for this long, or up to 25 % longer, after every cursor of the stream has
    /// passed them.
    AfterRead(Duration),
}

/// A stream's retention: its oldest records are trimmed once they exceed the age limit or the size
/// limit. A stream with a non-default retention is exempt from the retention of the whole log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamRetention {
    /// How long the stream keeps its records.
    pub keep: Keep,
    /// The size limit: at least this many bytes of the newest records are kept, metadata included.
    pub keep_bytes: Option<u64>,
}

/// Changes of a stream's settings; `None` leaves a setting as it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamChanges {
    /// A new age limit.
    pub keep: Option<Keep>,
    /// A new size limit; `Some(None)` removes the limit.
    pub keep_bytes: Option<Option<u64>>,
    /// A new idle timeout, after which an unused stream is deleted. `Some(None)` removes the
    /// timeout. The timeout replaces a fixed expiry time, if the stream has one.
    pub ttl_seconds: Option<Option<u32>>,
}

/// A stream's [`StreamInfo`], together with its first offset and its retention settings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
#[non_exhaustive]
pub struct StreamDetails {
    pub info: StreamInfo,
    /// The offset of the first readable record; the stream's next offset if the stream is empty.
    pub first_offset: u64,
    pub retention: StreamRetention,
}

impl StreamDetails {
    #[doc(hidden)]
    #[must_use]
    pub fn new(info: StreamInfo, first_offset: u64, retention: StreamRetention) -> StreamDetails {
        StreamDetails { info, first_offset, retention }
    }
}

/// Creates a stream like [`Request::CreateStream`](crate::Request::CreateStream), and also sets its
/// retention. The reply has the stream's id, and whether this request created the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CreateStream {
    pub name: String,
    pub attributes: StreamAttributes,
    pub is_closed: bool,
    pub source: Option<StreamSource>,
    pub retention: StreamRetention,
}

impl Operation for CreateStream {
    const NAME: &'static str = "streams.create";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (u64, bool);
}

/// Changes the settings of a stream. Not retried, because that could undo a later change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SetStream {
    pub name: String,
    pub changes: StreamChanges,
}

impl Operation for SetStream {
    const NAME: &'static str = "streams.set";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::AtMostOnce;
    type Reply = ();
}

/// Deletes the records of a stream before an offset. The reply is the stream's new first offset,
/// which is higher than requested if an earlier trim went further.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TrimStream {
    /// The stream's id. An id is used instead of a name, so that a retry cannot trim a newer stream
    /// with the same name.
    pub id: u64,
    pub before: u64,
}

impl Operation for TrimStream {
    const NAME: &'static str = "streams.trim";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = u64;
}

/// Trims the log, including the records that streams keep by their own retention. The reply is the
/// log's first offset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForceTrim {
    /// The first offset to keep.
    pub before: u64,
}

impl Operation for ForceTrim {
    const NAME: &'static str = "log.force_trim";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = u64;
}

/// Asks the leader what it will delete when the pause after a restore ends. The reply is `None`
/// without a pause.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribePause;

impl Operation for DescribePause {
    const NAME: &'static str = "log.pause";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<PausedDeletions>;
}

/// The deletions by age and expiry that wait for the end of the pause after a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PausedDeletions {
    /// The end of the pause, in milliseconds since the epoch.
    pub until_ms: u64,
    /// The offset before which the log's retention will delete records; `None` if it deletes none.
    pub log_before: Option<u64>,
    /// The names of some of the streams and topics that will lose records by their own rules.
    pub streams: Vec<String>,
    /// The number of all such streams and topics.
    pub stream_count: u64,
}

/// Looks up the stream with this name. Linearizable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeStream(pub String);

impl Operation for DescribeStream {
    const NAME: &'static str = "streams.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<StreamDetails>;
}

/// Looks up the stream with this name in one node's committed state, which may be outdated. Needs
/// no leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeLocalStream(pub String);

impl Operation for DescribeLocalStream {
    const NAME: &'static str = "streams.describe_local";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<StreamDetails>;
}

/// Asks the leader why the log is not trimmed further. The reply describes the oldest record that
/// retention still keeps.
///
/// The reply is `None` if that record is unknown or archived. It is also `None` if no stream was
/// dropped or trimmed, because no disk space then waits to be freed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeFront;

impl Operation for DescribeFront {
    const NAME: &'static str = "log.front";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Option<LogFront>;
}

/// The oldest record that is still needed, which keeps the log from being trimmed further.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFront {
    /// The record's stream; `None` for a record outside of streams.
    pub stream: Option<String>,
    /// The record's offset in the log.
    pub offset: u64,
    /// Milliseconds since the record was appended.
    pub age_ms: u64,
    /// Size of the log's files on the leader.
    pub log_bytes: u64,
    /// Total size of the untrimmed records of all streams.
    pub stream_bytes: u64,
}
