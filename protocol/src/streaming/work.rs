//! Cursors of streams, and work queues. A work queue is a cursor that also tracks the records which
//! workers have taken and not yet acknowledged.

use serde::{Deserialize, Serialize};

use super::streams::{STREAM_NAME_BYTES_MAX, StreamStart};
use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Maximum number of records that a worker can take with one request, and of offsets in one
/// request.
pub const TAKE_MAX: usize = 1000;
/// Error messages and worker names are truncated to this many bytes.
pub const WORK_TEXT_BYTES_MAX: usize = 200;

const DEAD_LETTER_SUFFIX: &str = "/failed";
/// The start of the producer ids under which the leader appends dead letters.
pub const DEAD_LETTER_PRODUCER: &str = "cursor ";

/// The name of the stream for the dead letters of `stream`: `STREAM/failed`. If that name is too
/// long, the end of `STREAM` is replaced by `~` and a hash.
#[must_use]
pub fn dead_letter_stream(stream: &str) -> String {
    let name = format!("{stream}{DEAD_LETTER_SUFFIX}");
    if name.len() <= STREAM_NAME_BYTES_MAX {
        return name;
    }
    // The hash function is FNV-1a.
    let hash = stream
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let end = format!("~{hash:016x}{DEAD_LETTER_SUFFIX}");
    let kept = (0..=STREAM_NAME_BYTES_MAX - end.len()).rfind(|at| stream.is_char_boundary(*at)).unwrap_or(0);
    format!("{}{end}", &stream[..kept])
}

/// Whether `name` looks like the name of a dead-letter stream; see [`dead_letter_stream`].
#[inline]
#[must_use]
pub fn is_dead_letter_stream(name: &str) -> bool {
    dead_letter_source(name).is_some()
}

/// The source stream of the dead-letter stream `name`; `None` if `name` does not end in `/failed`.
/// The result is wrong if `dead_letter_stream` had to shorten the source's name.
#[inline]
#[must_use]
pub fn dead_letter_source(name: &str) -> Option<&str> {
    name.strip_suffix(DEAD_LETTER_SUFFIX)
}

/// Identifies a cursor by its stream's name and its own name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CursorName {
    pub stream: String,
    pub name: String,
}

/// Creates a cursor or moves it forward. The reply has the cursor's offset, and whether this
/// request created the cursor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum MoveCursor {
    /// Creates the cursor at `start`, unless the cursor already exists.
    Create { cursor: CursorName, start: StreamStart },
    /// Moves the cursor forward to `offset`, or creates the cursor there. If `expected` is set, the
    /// cursor must be at `expected` or already at `offset`; otherwise the request fails with
    /// `conflict`.
    Advance { cursor: CursorName, offset: u64, expected: Option<u64> },
}

impl MoveCursor {
    /// The cursor that the request creates or moves.
    #[must_use]
    pub fn cursor(&self) -> &CursorName {
        let (MoveCursor::Create { cursor, .. } | MoveCursor::Advance { cursor, .. }) = self;
        cursor
    }
}

impl Operation for MoveCursor {
    const NAME: &'static str = "cursors.move";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (u64, bool);
}

/// A [`MoveCursor`] that fails with `not_found` unless the cursor's stream, or the topic of which
/// that stream is a partition, has the id `stream_id`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct MoveCursorOf {
    pub stream_id: u64,
    pub request: MoveCursor,
}

impl Operation for MoveCursorOf {
    const NAME: &'static str = "cursors.move_of";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (u64, bool);
}

/// The failure for a reader whose stream or topic no longer has the id that it began with.
#[must_use]
pub fn dropped_during_read(stream: &str) -> crate::Failure {
    let message = format!("the stream {stream:?} was dropped during the read, with its cursors");
    crate::Failure::refused(crate::ErrorCode::NotFound, message)
}

/// An administrative change to a cursor. The reply is the cursor's offset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManageCursor(pub CursorName, pub Management);

/// What [`ManageCursor`] does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Management {
    /// Moves the cursor forward or back, or creates it. Workers lose the records that they have
    /// taken.
    Set(StreamStart),
    /// Deletes the cursor. The reply is the offset that the cursor had.
    Drop,
    /// Moves the records with these offsets to the dead-letter stream, even if a worker holds them.
    Skip(Vec<u64>),
    /// Redelivers these records at once, skipping their retry delay. An empty list means all
    /// records that wait for a retry.
    Retry(Vec<u64>),
}

impl Operation for ManageCursor {
    const NAME: &'static str = "cursors.manage";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::AtMostOnce;
    type Reply = u64;
}

/// Describes cursors, one page at a time. The reply also says whether another page follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum DescribeCursors {
    /// Describes one cursor, including the records that workers have taken and not acknowledged.
    /// The reply is empty if the cursor does not exist.
    One(CursorName),
    /// Lists the cursors of one stream or of all streams, sorted by stream name and cursor name. If
    /// `after` is set, the page starts with the cursor that follows it.
    List { stream: Option<String>, after: Option<CursorName> },
    /// The 256 cursors with the largest lag in records, in descending order.
    Lagging,
}

impl Operation for DescribeCursors {
    const NAME: &'static str = "cursors.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = (Vec<CursorInfo>, bool);
}

/// Like [`DescribeCursors::Lagging`], for at most this many cursors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MostLagging(pub u16);

impl Operation for MostLagging {
    const NAME: &'static str = "cursors.most_lagging";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<CursorInfo>;
}

/// The state of a stream's cursor. Durations are in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CursorInfo {
    pub name: String,
    pub stream: String,
    /// The offset of the first record that is not acknowledged.
    pub offset: u64,
    /// The number of records that are not acknowledged.
    pub lag: u64,
    /// The age of the oldest unacknowledged record; 0 if all records are acknowledged.
    pub lag_ms: u64,
    /// Time since the cursor last moved.
    pub still_ms: u64,
    /// The number of workers that have taken records and not yet finished them.
    pub workers: u64,
    /// The number of records that were moved to the dead-letter stream.
    pub failed: u64,
    /// Whether the work queue has stopped delivering new records. That happens when too many
    /// records are unfinished, or when the memory budget for work queues is used up.
    pub full: bool,
    /// The records that workers have taken and not acknowledged. Empty when cursors are listed
    /// rather than described singly.
    pub unfinished: Vec<Unfinished>,
}

/// A record that was given to a worker and is not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Unfinished {
    pub offset: u64,
    /// The record's state: `held` by a worker, `waiting` for redelivery, or `failed` and about to
    /// move to the dead-letter stream.
    pub state: String,
    /// The number of the current or next delivery attempt, from 1.
    pub attempt: u32,
    /// The worker that last took the record: the client's name, and the name that the worker chose
    /// for itself.
    pub holder: String,
    /// When a worker last took the record, in milliseconds since 1970.
    pub since: u64,
    /// When the worker's lease ends or, for a waiting record, when the record is redelivered. In
    /// milliseconds since 1970.
    pub until: u64,
    /// Why the last attempt to process the record failed; empty if no attempt has failed.
    pub error: String,
}

/// The parameters with which a worker takes records: batch size, lease and retry policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// The most records to take, up to [`TAKE_MAX`].
    pub max: u32,
    /// How long the records are reserved for the worker: from a second to an hour.
    pub lease_ms: u64,
    /// After this many failed attempts, a record moves to the dead-letter stream.
    pub attempts: u32,
    /// The redelivery delay after a record's first failure. The delay doubles with each further
    /// failure, up to an hour.
    pub retry_ms: u64,
    /// The worker's name, which must be different each time the worker starts.
    pub worker: String,
    /// The worker's sequence number for this request. A retry with the same non-zero number gets
    /// the same records again, with a new lease.
    pub take: u64,
}

impl Default for Terms {
    fn default() -> Terms {
        Terms { max: 1, lease_ms: 60_000, attempts: 12, retry_ms: 1000, worker: String::new(), take: 0 }
    }
}

/// Takes records from a work queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TakeWork {
    pub cursor: CursorName,
    pub terms: Terms,
    /// Whether to wait up to a second for records.
    pub waits: bool,
}

impl Operation for TakeWork {
    const NAME: &'static str = "work.take";
    const ROLE: Role = Role::Append;
    // A retry is safe even if the request has no sequence number (`Terms::take` is 0). Such a retry
    // takes other records. Those in the lost reply are redelivered after their lease expires.
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = Taken;
}

/// The reply to [`TakeWork`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// The id of this delivery of records, which the worker passes in [`FinishWork`]. Later
    /// deliveries get higher ids.
    pub hold: u64,
    /// The records taken, in offset order; empty if none is available.
    pub records: Vec<WorkRecord>,
    /// Whether the stream is closed and all of its records are acknowledged.
    pub is_drained: bool,
}

/// A record that a worker has taken.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct WorkRecord {
    /// The record's offset in its stream.
    pub offset: u64,
    /// When the record was appended, in milliseconds since 1970.
    pub timestamp: u64,
    /// The delivery attempt, from 1: the record's number of failures plus one.
    pub attempt: u32,
    #[serde(with = "serde_bytes")]
    pub meta: Vec<u8>,
    #[serde(with = "serde_bytes")]
    pub payload: Vec<u8>,
}

impl WorkRecord {
    /// A unique id of the form `OFFSET-TIMESTAMP`. It is stable across redeliveries, and is not
    /// reused if the stream is recreated. To process each record exactly once, store this id
    /// together with the result of processing.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{}-{}", self.offset, self.timestamp)
    }
}

/// Reports a worker's result for records that it has taken. `hold` is the delivery id that came
/// with the records. An empty list of offsets means all records of that delivery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct FinishWork {
    pub cursor: CursorName,
    pub hold: u64,
    pub offsets: Vec<u64>,
    pub report: Report,
}

/// What a worker reports about records. Part of the log's format: new variants go last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Report {
    /// The records were processed.
    Ack,
    /// Extends the worker's lease on the records: the new lease lasts this many milliseconds.
    Extend(u64),
    /// Processing the records failed, for this reason.
    Fail(String),
    /// Redeliver the records after this many milliseconds, without counting a failed attempt.
    Release(u64),
}

impl Operation for FinishWork {
    const NAME: &'static str = "work.finish";
    const ROLE: Role = Role::Append;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = Finished;
}

/// The reply to [`FinishWork`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finished {
    /// The offsets of the records that the worker still holds.
    pub held: Vec<u64>,
    /// The offsets of the records for which the worker's report was ignored. Such a record was
    /// redelivered, was moved to the dead-letter stream, or follows an unfinished record in an
    /// ordered queue.
    pub foreign: Vec<u64>,
}
