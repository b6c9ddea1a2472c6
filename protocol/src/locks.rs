//! The message types and limits of locks and elections.
//!
//! A client opens a lease, keeps renewing it, and claims locks under it. The claims of a lease are
//! numbered from 1, so that nodes recognise a repeated claim.

use serde::{Deserialize, Serialize};

/// Flag in an append's `fence` field. If it is set, the other bits are the fencing token of a lock,
/// and the append is refused unless that lock is still held.
pub const LOCK_BIT: u64 = 1 << 63;
/// Maximum length of a lock's or an election's name, in bytes.
pub const LOCK_NAME_BYTES_MAX: usize = 512;
/// Maximum length, in bytes, of the value that a candidate publishes in an election.
pub const VALUE_BYTES_MAX: usize = 1024;
/// Maximum number of leases that one request can renew. Each lease id takes up to 9 bytes of the
/// request.
pub const RENEWED_MAX: usize = 400;

/// Allowed time to live of a lease, in milliseconds. A shorter lease would expire at every leader
/// election; a longer one would block its locks for too long after a crash.
pub const TTL_MS: std::ops::RangeInclusive<u32> = 1_000..=3_600_000;

/// Whether a name refers to a lock or to an election. Each kind has its own namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// A lock for mutual exclusion: one holder at a time, while other claims wait in order.
    Lock,
    /// A leader election among clients. It works like a lock whose holder publishes a value.
    Election,
}

/// Identifies a lock or an election. A lock and an election may have the same name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LockName {
    pub kind: LockKind,
    /// The name of the lock or election: 1 to 512 bytes without control characters.
    pub name: String,
}

/// A claim to a lock, which waits in the lock's queue until it is granted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LockClaim {
    pub lease: u64,
    /// Sequence number of the claim within its lease, from 1. A retried claim uses the same number.
    pub number: u64,
    pub lock: LockName,
    /// For an election, the candidate's value; for a lock, an optional description of the holder.
    /// Other clients can read it while this claim holds the lock.
    pub value: String,
}

/// A held lock or a won election, and the client that holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LockHolder {
    pub name: String,
    /// The client that holds the lock: the name in its certificate or token.
    pub owner: String,
    pub value: String,
    /// Fencing token: higher than that of every earlier holder of any lock.
    pub fence: u64,
    /// When the lock was granted, in milliseconds since 1970.
    pub since_ms: u64,
    /// Number of claims that are queued for this lock.
    pub waiting: u64,
}
