//! Scheduled records: stored now, and appended to their stream when they are due.
//!
//! Records are scheduled as [part](crate::transactions::Line::Schedule) of a transaction, so the
//! request is safe to retry.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// Maximum number of pending scheduled records in a cluster. Each costs a node up to 24 bytes of
/// memory.
pub const SCHEDULED_MAX: usize = 2_000_000;
/// Name prefix of the hidden streams that hold scheduled records until they are due. Clients cannot
/// create such a name.
pub const HIDDEN_PREFIX: &str = "/scheduled/";

/// The time at which scheduled records are appended. Converts from a [`SystemTime`] or a
/// [`Duration`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Due {
    /// At this time, in milliseconds since 1970; immediately if the time has passed.
    AtMs(u64),
    /// This many milliseconds after the leader has accepted the records.
    InMs(u64),
}

impl From<SystemTime> for Due {
    fn from(time: SystemTime) -> Due {
        Due::AtMs(time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, millis_rounded_up))
    }
}

impl From<Duration> for Due {
    fn from(delay: Duration) -> Due {
        Due::InMs(millis_rounded_up(delay))
    }
}

fn millis_rounded_up(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// The destination of scheduled records: a stream, or the partitions of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// The records go to the named stream.
    Stream,
    /// The records go to the named topic. Each record's key selects the partition when the record
    /// is due.
    ByKey,
}

/// Counts the pending scheduled records of a stream and its partitions. Linearizable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeScheduled(pub String);

impl Operation for DescribeScheduled {
    const NAME: &'static str = "scheduled.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Scheduled;
}

/// A summary of the pending scheduled records of a stream and its partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Scheduled {
    /// The number of pending records.
    #[serde(rename = "scheduled")]
    pub records: u64,
    /// When the earliest record is due, in milliseconds since 1970; `None` if none is pending.
    pub next_due_ms: Option<u64>,
}

impl Scheduled {
    /// Counts newly scheduled records in this summary. `records` is their number, and `due_ms`
    /// their earliest due time.
    pub fn add(&mut self, records: u64, due_ms: u64) {
        self.records += records;
        self.next_due_ms = Some(self.next_due_ms.map_or(due_ms, |next| next.min(due_ms)));
    }
}
