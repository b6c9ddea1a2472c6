//! The audit log, which records who made each irreversible change.

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// One entry of the audit log. Its encoding is part of the log and checkpoint formats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEvent {
    /// When the leader began the change, in milliseconds since 1970.
    pub time_ms: u64,
    /// Index of the log entry that holds this event. The audited change is in an earlier entry.
    pub index: u64,
    /// The kind of change: `trim`, `drop`, `retention`, `token`, `revoke`, `fence`, `members` or
    /// `authority`.
    pub what: String,
    /// What was changed, such as `stream orders before 5`.
    pub target: String,
    /// The name of the client that made the change; `automatic` for a deletion by retention.
    pub by: String,
    /// How the caller authenticated: `certificate`, `token` or `none`.
    pub credential: String,
    /// The SHA-256 of the certificate or token, in hexadecimal.
    pub fingerprint: Option<String>,
    /// The caller's `HOST:PORT`.
    pub address: Option<String>,
    /// The records that the change has deleted, if any.
    pub removed: Option<Removed>,
}

/// A range of deleted records: all records before an offset, in the log or in one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// The CRC-32 of the stream's name; `None` for the log.
    pub stream: Option<u32>,
    /// The offset of the first record that was kept.
    pub before: u64,
}

impl Removed {
    /// The range of all records whose offset is less than `before`. The range lies in `stream`, or
    /// in the whole log if `stream` is `None`.
    #[must_use]
    pub fn new(stream: Option<&str>, before: u64) -> Removed {
        Removed { stream: stream.map(|name| crc32fast::hash(name.as_bytes())), before }
    }

    /// Whether the deleted range includes the record at `offset` in `stream`. A `stream` of `None`
    /// means the whole log.
    #[must_use]
    pub fn covers(self, stream: Option<&str>, offset: u64) -> bool {
        self.stream == Removed::new(stream, 0).stream && offset < self.before
    }
}

/// Reads up to 1,000 audit events after the event with this log index, oldest first. Linearizable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadAudit(pub u64);

impl Operation for ReadAudit {
    const NAME: &'static str = "audit.read";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<AuditEvent>;
}

/// Appends an event to the audit log. Only nodes may send this operation, to record a change that
/// they made as leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordEvent(pub AuditEvent);

impl Operation for RecordEvent {
    const NAME: &'static str = "audit.record";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}
