//! Cursors of streams, and work queues. A work queue is a cursor that also tracks the records which
//! workers have taken and not yet acknowledged.

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use super::streams::{STREAM_NAME_BYTES_MAX, StreamStart};
use crate::access::Role;

/// The lowest feature level at which streams have cursors.
pub const WORK_LEVEL: u32 = 7;
/// The lowest feature level at which queues can be [ordered](super::topic_work::TakeOrdered).
pub const ORDERED_LEVEL: u32 = 10;
/// Maximum number of records in one take, and of offsets in one request.
pub const TAKE_MAX: usize = 1000;
/// Errors and the names of workers are cut to this many bytes.
pub const WORK_TEXT_BYTES_MAX: usize = 200;

/// The name of the stream for the dead letters of `stream`: `STREAM/failed`. If that name is too
/// long, the end of `STREAM` is replaced by `~` and a hash.
#[must_use]
pub fn dead_letter_stream(stream: &str) -> String {
    let name = format!("{stream}/failed");
    if name.len() <= STREAM_NAME_BYTES_MAX {
        return name;
    }
    // FNV-1a.
    let hash = stream
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let end = format!("~{hash:016x}/failed");
    let kept = (0..=STREAM_NAME_BYTES_MAX - end.len()).rfind(|at| stream.is_char_boundary(*at)).unwrap_or(0);
    format!("{}{end}", &stream[..kept])
}

/// Identifies a cursor by its stream's name and its own name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CursorName {
    pub stream: String,
    pub name: String,
}

/// Creates a cursor or moves it forward. The reply is its offset, and whether it is new.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum MoveCursor {
    /// Creates the cursor at `start`, unless it exists.
    Create { cursor: CursorName, start: StreamStart },
    /// Moves the cursor forward to `offset`, or creates it there. With `expected`, fails with
    /// `conflict` unless the cursor is at that offset or at `offset` already.
    Advance { cursor: CursorName, offset: u64, expected: Option<u64> },
}

impl Operation for MoveCursor {
    const NAME: &'static str = "cursors.move";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = (u64, bool);
}

/// An operator's change of a cursor. The reply is the cursor's offset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManageCursor(pub CursorName, pub Management);

/// What [`ManageCursor`] does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Management {
    /// Moves the cursor anywhere, or creates it. Workers lose the records that they hold.
    Set(StreamStart),
    /// Deletes the cursor. The reply is its last offset.
    Drop,
    /// Moves the records with these offsets to the dead letters, whoever holds them.
    Skip(Vec<u64>),
    /// Redelivers these records at once, skipping their retry delay. An empty list means all
    /// waiting records.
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
    /// One cursor with its unfinished records; an empty page if it does not exist.
    One(CursorName),
    /// The cursors of one stream or of all, sorted by stream and name, starting after `after`.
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

/// The state of a stream's cursor. Times are milliseconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CursorInfo {
    pub name: String,
    pub stream: String,
    /// The first record that is not acknowledged.
    pub offset: u64,
    /// The number of records that are not acknowledged.
    pub lag: u64,
    /// The age of the record at `offset`; 0 without lag.
    pub lag_ms: u64,
    /// Time since `offset` last changed.
    pub still_ms: u64,
    /// The number of workers that hold records.
    pub workers: u64,
    /// The number of records that were moved to the dead letters.
    pub failed: u64,
    /// Whether the queue delivers no new records: too many are unfinished, or the queue table has
    /// used up its memory budget.
    pub full: bool,
    /// The records that are taken but not acknowledged. Empty in a list of cursors.
    pub unfinished: Vec<Unfinished>,
}

/// A record that was given to a worker and is not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Unfinished {
    pub offset: u64,
    /// `held` by a worker, `waiting` for redelivery, or `failed` and about to become a dead letter.
    pub state: String,
    /// The number of the current or next attempt, from 1.
    pub attempt: u32,
    /// The worker that last took the record: its client's name, and its self-chosen worker name.
    pub holder: String,
    /// When the last worker took the record, in milliseconds since 1970.
    pub since: u64,
    /// When the worker's lease ends, or when a waiting record is redelivered.
    pub until: u64,
    /// Why the last attempt failed; empty if none did.
    pub error: String,
}

/// The parameters with which a worker takes records: batch size, lease and retry policy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// The most records to take, up to [`TAKE_MAX`].
    pub max: u32,
    /// How long the records are reserved for the worker: from a second to an hour.
    pub lease_ms: u64,
    /// After this many failures a record becomes a dead letter.
    pub attempts: u32,
    /// The delay after the first failure. It doubles with each further one, up to an hour.
    pub retry_ms: u64,
    /// The worker's name, which must be different each time the worker starts.
    pub worker: String,
    /// Sequence number of this take at the worker. A retry with the same non-zero number gets the
    /// same records again, with a new lease.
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
    // If `Terms::take` is 0 and the reply is lost, the taken records are redelivered only after
    // their lease expires.
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = Taken;
}

/// The reply to [`TakeWork`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Taken {
    /// The id of this take, to be passed in [`FinishWork`]. Later takes get higher ids.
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
    /// The offset in its stream.
    pub offset: u64,
    /// When the record was appended, in milliseconds since 1970.
    pub timestamp: u64,
    /// The delivery attempt, from 1: the record's number of failures plus one.
    pub attempt: u32,
    pub meta: Vec<u8>,
    pub payload: Vec<u8>,
}

impl WorkRecord {
    /// A unique id of the form `OFFSET-TIMESTAMP`. It is stable across redeliveries, and is not
    /// reused if the stream is recreated. Store it with the result to handle a record exactly once.
    #[must_use]
    pub fn id(&self) -> String {
        format!("{}-{}", self.offset, self.timestamp)
    }
}

/// Reports the result for records of the take `hold`. An empty list of offsets means all records of
/// that take.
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
    /// The worker needs a new lease of this many milliseconds.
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
    /// The offsets that the worker still holds.
    pub held: Vec<u64>,
    /// The offsets for which the report was ignored: the record was redelivered to another take, is
    /// a dead letter, or follows an unfinished record in an ordered queue.
    pub foreign: Vec<u64>,
}
