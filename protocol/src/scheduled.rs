//! Scheduled records: stored now, and appended to their stream when they are due.
//!
//! They are a [line](crate::transactions::Line::Schedule) of a transaction, which makes their
//! retries safe.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::access::Role;
use crate::operation::{Operation, Semantics};

/// The lowest feature level at which a cluster has scheduled records.
pub const SCHEDULED_LEVEL: u32 = 10;
/// Maximum number of records that wait in a cluster. Each costs a node up to 24 bytes of memory.
pub const SCHEDULED_MAX: usize = 2_000_000;
/// Begins the name of the hidden stream in which records wait. No client can create such a name.
pub const HIDDEN_PREFIX: &str = "/scheduled/";

/// When scheduled records are appended. Made from a [`SystemTime`] or a [`Duration`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Due {
    /// At this time, in milliseconds since 1970; at once if it is over.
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

/// Where scheduled records go.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// To the named stream.
    Stream,
    /// To the partitions of the named topic that their keys have when they are due.
    ByKey,
}

/// Counts the records that wait for a stream and its partitions. Linearizable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescribeScheduled(pub String);

impl Operation for DescribeScheduled {
    const NAME: &'static str = "scheduled.describe";
    const ROLE: Role = Role::Read;
    const SEMANTICS: Semantics = Semantics::Read;
    type Reply = Scheduled;
}

/// The records that wait for a stream and its partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Scheduled {
    /// Their number.
    #[serde(rename = "scheduled")]
    pub records: u64,
    /// When the first one is due, in milliseconds since 1970; `None` if none waits.
    pub next_due_ms: Option<u64>,
}

impl Scheduled {
    /// Counts further records, the first of which is due at `due_ms`.
    pub fn add(&mut self, records: u64, due_ms: u64) {
        self.records += records;
        self.next_due_ms = Some(self.next_due_ms.map_or(due_ms, |next| next.min(due_ms)));
    }
}
