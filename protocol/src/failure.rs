//! [`Failure`]: the error type of every request. Nodes, the client library and the command line all
//! use it.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize, Serializer};

/// Whether a failed operation may have taken effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The operation did not take effect, and never will.
    Refused,
    /// The operation may have taken effect, or may still do so.
    Unknown,
}

/// The kind of a failure. `--json` prints the variant's name, and scripts rely on that name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ErrorCode {
    /// An invalid request, whatever the state of the cluster: for example an unknown node, or an
    /// empty batch.
    Usage,
    /// A configuration file is missing, unreadable or invalid.
    Config,
    /// No node, or no leader, could be reached.
    Unavailable,
    /// Nodes answered, but the request made no progress in time.
    Timeout,
    /// A record or a batch is larger than allowed.
    TooLarge,
    /// The requested offset is after the end of the log.
    OutOfRange,
    /// The requested offset was trimmed.
    Trimmed,
    /// A majority of the nodes has no disk space for records.
    DiskFull,
    /// A condition of the request does not hold: for example, the next offset is not the expected
    /// one.
    Conflict,
    /// The append's fencing token is stale: an append with a higher token was committed before.
    Fenced,
    /// The session has expired: the cluster can no longer detect duplicates of its unanswered
    /// appends.
    SessionExpired,
    /// The client refused the node's certificate, or the node refused the client's.
    Unauthenticated,
    /// The certificate's role does not allow the request.
    Forbidden,
    /// Stored or received bytes are corrupt.
    Damaged,
    /// A bug in graven.
    Internal,
    /// The named stream does not exist: it was never created, or was deleted.
    NotFound,
    /// The named stream was closed, and accepts no more records.
    Closed,
}

impl ErrorCode {
    /// The code's name in snake case, as `--json` prints it.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            ErrorCode::Usage => "usage",
            ErrorCode::Config => "config",
            ErrorCode::Unavailable => "unavailable",
            ErrorCode::Timeout => "timeout",
            ErrorCode::TooLarge => "too_large",
            ErrorCode::OutOfRange => "out_of_range",
            ErrorCode::Trimmed => "trimmed",
            ErrorCode::DiskFull => "disk_full",
            ErrorCode::Conflict => "conflict",
            ErrorCode::Fenced => "fenced",
            ErrorCode::SessionExpired => "session_expired",
            ErrorCode::Unauthenticated => "unauthenticated",
            ErrorCode::Forbidden => "forbidden",
            ErrorCode::Damaged => "damaged",
            ErrorCode::Internal => "internal",
            ErrorCode::NotFound => "not_found",
            ErrorCode::Closed => "closed",
        }
    }

    /// The exit code of the `graven` command when it fails with this error.
    #[must_use]
    pub fn exit_code(self) -> u8 {
        match self {
            ErrorCode::Internal => 1,
            ErrorCode::Usage | ErrorCode::Config => 2,
            ErrorCode::Unavailable | ErrorCode::Timeout => 3,
            ErrorCode::TooLarge
            | ErrorCode::OutOfRange
            | ErrorCode::Trimmed
            | ErrorCode::DiskFull
            | ErrorCode::Conflict
            | ErrorCode::Fenced
            | ErrorCode::NotFound
            | ErrorCode::Closed
            | ErrorCode::SessionExpired => 4,
            ErrorCode::Unauthenticated | ErrorCode::Forbidden => 5,
            ErrorCode::Damaged => 6,
        }
    }

    /// All error codes. In an append answer, a code is sent as its index in this array plus 1.
    pub const ALL: [ErrorCode; 17] = [
        ErrorCode::Usage,
        ErrorCode::Config,
        ErrorCode::Unavailable,
        ErrorCode::Timeout,
        ErrorCode::TooLarge,
        ErrorCode::OutOfRange,
        ErrorCode::Trimmed,
        ErrorCode::DiskFull,
        ErrorCode::Conflict,
        ErrorCode::Fenced,
        ErrorCode::SessionExpired,
        ErrorCode::Unauthenticated,
        ErrorCode::Forbidden,
        ErrorCode::Damaged,
        ErrorCode::Internal,
        ErrorCode::NotFound,
        ErrorCode::Closed,
    ];
}

impl fmt::Display for ErrorCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Additional data of a failure. In JSON it is a plain number or string.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub enum Detail {
    /// A numeric detail, for example an offset, a term or a size.
    Number(u64),
    /// A textual detail, for example a node's name or an address.
    Text(String),
}

impl Serialize for Detail {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let readable = serializer.is_human_readable();
        match self {
            Detail::Number(number) if readable => serializer.serialize_u64(*number),
            Detail::Text(text) if readable => serializer.serialize_str(text),
            Detail::Number(number) => serializer.serialize_newtype_variant("Detail", 0, "Number", number),
            Detail::Text(text) => serializer.serialize_newtype_variant("Detail", 1, "Text", text),
        }
    }
}

impl From<u64> for Detail {
    fn from(number: u64) -> Detail {
        Detail::Number(number)
    }
}

impl From<&str> for Detail {
    fn from(text: &str) -> Detail {
        Detail::Text(text.to_owned())
    }
}

impl From<String> for Detail {
    fn from(text: String) -> Detail {
        Detail::Text(text)
    }
}

/// The error that a node or the client library returns for a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Failure {
    pub code: ErrorCode,
    /// One sentence for the user: what failed, where, and what to do.
    pub message: String,
    pub outcome: Outcome,
    /// Machine-readable details by name, for example `next_offset`, `limit` or `size`.
    pub details: BTreeMap<String, Detail>,
}

impl Failure {
    /// Creates the failure of an operation that did not take effect, and never will.
    pub fn refused(code: ErrorCode, message: impl Into<String>) -> Failure {
        Failure { code, message: message.into(), outcome: Outcome::Refused, details: BTreeMap::new() }
    }

    /// Creates the failure of an operation that may have taken effect, or may still do so.
    pub fn unknown(code: ErrorCode, message: impl Into<String>) -> Failure {
        Failure { outcome: Outcome::Unknown, ..Failure::refused(code, message) }
    }

    /// The failure of a request that reached a former leader.
    #[must_use]
    pub fn leader_changed() -> Failure {
        Failure::refused(ErrorCode::Unavailable, "the leader has changed; try again")
    }

    /// The failure for a node's answer of the wrong type. Its outcome is unknown, because the node
    /// may have executed the request.
    pub fn unexpected(answer: &impl fmt::Debug) -> Failure {
        Failure::unknown(ErrorCode::Internal, format!("the node sent an unexpected answer: {answer:?}"))
    }

    /// Adds a machine-readable detail, replacing an earlier one with the same key.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<Detail>) -> Failure {
        self.details.insert(key.to_owned(), value.into());
        self
    }

    /// Records which line (change or condition) of a transaction caused this failure. Lines count
    /// from 1.
    #[must_use]
    pub fn at_line(mut self, line: u32) -> Failure {
        self.message = format!("line {line}: {}", self.message);
        self.with("line", u64::from(line))
    }

    /// Removes the line number that [`Failure::at_line`] added. Used if the client library built
    /// the failed transaction, so that the number means nothing to the user.
    #[must_use]
    pub fn without_line(mut self) -> Failure {
        if let Some(line) = self.number("line") {
            self.message = self.message.replacen(&format!("line {line}: "), "", 1);
            self.details.remove("line");
        }
        self
    }

    /// Adds a detail named `offsets`, whose value is a comma-separated list of the given offsets.
    #[must_use]
    pub fn with_offsets(self, offsets: &[u64]) -> Failure {
        self.with("offsets", offsets.iter().map(u64::to_string).collect::<Vec<_>>().join(","))
    }

    /// The failure's details as JSON. The detail `offsets` is converted to an array.
    #[must_use]
    pub fn json_details(&self) -> serde_json::Map<String, serde_json::Value> {
        let value = |key: &str, detail: &Detail| match detail {
            Detail::Number(number) => serde_json::Value::from(*number),
            Detail::Text(text) if key == "offsets" => {
                text.split(',').filter_map(|offset| offset.parse::<u64>().ok()).collect()
            }
            Detail::Text(text) => text.as_str().into(),
        };
        self.details.iter().map(|(key, detail)| (key.clone(), value(key, detail))).collect()
    }

    /// The numeric detail named `key`; `None` if it is absent or is a text.
    #[must_use]
    pub fn number(&self, key: &str) -> Option<u64> {
        match self.details.get(key) {
            Some(Detail::Number(number)) => Some(*number),
            _ => None,
        }
    }
}
