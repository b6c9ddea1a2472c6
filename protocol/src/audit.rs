//! The audit log: who made the changes that cannot be undone.

use serde::{Deserialize, Serialize};

use super::operation::{Operation, Semantics};
use crate::access::Role;

/// The lowest feature level at which a cluster has an audit log and gives receipts.
pub const AUDIT_LEVEL: u32 = 8;

/// One change. Part of the formats of log and checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEvent {
    /// When the leader began the change, in milliseconds since 1970.
    pub time_ms: u64,
    /// The log entry that holds this event. The change itself is in an earlier one.
    pub index: u64,
    /// The kind of change: `trim`, `drop`, `retention`, `token`, `revoke`, `fence`, `members` or
    /// `authority`.
    pub what: String,
    /// What was changed, such as `stream orders before 5`.
    pub target: String,
    /// The caller's name; `automatic` for retention.
    pub by: String,
    /// `certificate`, `token` or `none`.
    pub credential: String,
    /// The SHA-256 of the certificate or token, in hexadecimal.
    pub fingerprint: Option<String>,
    /// The caller's `HOST:PORT`.
    pub address: Option<String>,
    /// The records that the change has deleted, if any.
    pub removed: Option<Removed>,
}

/// The records before an offset, of the log or of one stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Removed {
    /// The CRC-32 of the stream's name; `None` for the log.
    pub stream: Option<u32>,
    /// The first offset that is left.
    pub before: u64,
}

impl Removed {
    /// The records of `stream`, or else of the log, before the offset `before`.
    #[must_use]
    pub fn new(stream: Option<&str>, before: u64) -> Removed {
        Removed { stream: stream.map(|name| crc32fast::hash(name.as_bytes())), before }
    }

    /// Whether these include the record at `offset` of `stream`, or else of the log.
    #[must_use]
    pub fn covers(self, stream: Option<&str>, offset: u64) -> bool {
        self.stream == Removed::new(stream, 0).stream && offset < self.before
    }
}

/// Reads the next thousand events after the one with this index, oldest first. Linearizable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadAudit(pub u64);

impl Operation for ReadAudit {
    const NAME: &'static str = "audit.read";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Vec<AuditEvent>;
}

/// Adds an event. Only nodes may send it, for a change that they made while they led.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordEvent(pub AuditEvent);

impl Operation for RecordEvent {
    const NAME: &'static str = "audit.record";
    const ROLE: Role = Role::Admin;
    const SEMANTICS: Semantics = Semantics::Idempotent;
    type Reply = ();
}
