//! A consumed record, and its position.

use std::fmt;
use std::ops::Deref;
use std::str::FromStr;
use std::sync::Arc;

use graven_protocol::positions::RecordId;
use graven_protocol::{ErrorCode, Failure};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::client::{ConsumeError, Record};

/// A record from a [`Consumer`](super::Consumer). Dereferences to the [`Record`], whose offset
/// counts within the stream for a consumer of one stream, and otherwise within the log.
#[derive(Debug, Clone)]
pub struct Delivery {
    pub(super) record: Record,
    pub(super) stream: Option<Arc<str>>,
    pub(super) stream_offset: Option<u64>,
    /// The partition whose cursor passes this record, and the offset that it then has.
    pub(super) passed: (u32, u64),
}

impl Delivery {
    /// The position after this record, for [`after`](super::ConsumerBuilder::after).
    #[must_use]
    pub fn position(&self) -> Position {
        Position(RecordId { offset: self.record.offset, timestamp: self.record.timestamp })
    }

    /// The name of the record's stream or partition; `None` for a record outside any stream.
    #[must_use]
    pub fn stream(&self) -> Option<&str> {
        self.stream.as_deref()
    }

    /// The record's offset within its [stream](Delivery::stream).
    #[must_use]
    pub fn stream_offset(&self) -> Option<u64> {
        self.stream_offset
    }
}

impl Deref for Delivery {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.record
    }
}

/// The position of a consumer that keeps it with its own state. It names the last record that was
/// handled, and is valid only for the log, stream or topic that it came from.
///
/// Its text, which serde also uses, is `OFFSET-TIMESTAMP`, as `graven read --after` takes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Position(pub(super) RecordId);

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Position {
    type Err = ConsumeError;

    fn from_str(text: &str) -> Result<Position, ConsumeError> {
        RecordId::parse(text).map(Position).map_err(|why| Failure::refused(ErrorCode::Usage, why).into())
    }
}

impl Serialize for Position {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Position {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Position, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}
