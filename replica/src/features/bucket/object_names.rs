//! The names of the objects in the bucket. Objects with the same name have the same content.

use graven_raft::Index;
use serde::{Deserialize, Serialize};

use crate::features::archive::table::FileId;

/// The name of an object in a cluster's folder. Part of the log format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants are named after their content")]
pub enum Name {
    Base(BaseName),
    Archive(FileId),
    Checkpoint { index: Index, digest: u64 },
    Log(LogName),
    Snapshot { id: u64, timestamp_ms: u64, part: u64 },
}

/// The name of a log object, which holds a range of committed log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LogName {
    pub first: Index,
    pub last: Index,
    /// The running hash of the log, up to and including the entry `last`. It is 0 in a
    /// placeholder for missing objects.
    pub chain: u64,
}

impl LogName {
    /// A placeholder name for the missing log objects that should hold the entries `first` to
    /// `last`. Their real names are unknown.
    pub(crate) fn gap(first: Index, last: Index) -> LogName {
        LogName { first, last, chain: 0 }
    }

    pub(crate) fn is_gap(self) -> bool {
        self.chain == 0
    }

    pub(crate) fn overlaps(self, other: LogName) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

/// The name of a *base*: a backup manifest from which the cluster can be restored to the entry
/// `index`, or to any later entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BaseName {
    /// The index of the earliest entry to which this backup can restore the cluster.
    pub index: Index,
    /// The timestamp of the entry `index`.
    pub timestamp_ms: u64,
    /// The index of the checkpoint at which a restore from this backup manifest begins; 0 if there
    /// is none. The restore needs the log after this index.
    pub checkpoint: Index,
    /// XXH3-64 of the object.
    pub digest: u64,
}

/// The folder of a cluster, relative to the bucket's prefix.
#[must_use]
pub fn folder(cluster: u128) -> String {
    format!("{cluster:032x}")
}

/// For messages: a wildcard pattern for the keys of all log objects whose first entry is `first`.
pub(crate) fn log_keys(cluster: u128, first: Index) -> String {
    format!("{}/log/{:016x}-*", folder(cluster), first.0)
}

impl Name {
    /// The object's key in the folder of `cluster`, relative to the bucket's prefix.
    #[must_use]
    pub fn key(&self, cluster: u128) -> String {
        let name = match *self {
            Name::Archive(FileId { serial, crc }) => format!("archive/{serial:016x}-{crc:08x}"),
            Name::Base(BaseName { index: Index(index), timestamp_ms, checkpoint: Index(checkpoint), digest }) => {
                format!("base/{index:016x}-{timestamp_ms:016x}-{checkpoint:016x}-{digest:016x}")
            }
            Name::Checkpoint { index: Index(index), digest } => format!("checkpoint/{index:016x}-{digest:016x}"),
            Name::Log(LogName { first: Index(first), last: Index(last), chain }) => {
                format!("log/{first:016x}-{last:016x}-{chain:016x}")
            }
            Name::Snapshot { id, timestamp_ms, part } => format!("snapshot/{id:016x}-{timestamp_ms:016x}-{part:08x}"),
        };
        format!("{}/{name}", folder(cluster))
    }

    /// The object's key as shown in messages. For missing log objects whose names are unknown, it
    /// is a wildcard pattern.
    pub(crate) fn pattern(&self, cluster: u128) -> String {
        match self {
            Name::Log(log) if log.is_gap() => log_keys(cluster, log.first),
            _ => self.key(cluster),
        }
    }

    /// Parses the output of [`Name::key`]; `None` for any other key.
    #[must_use]
    pub fn of_key(key: &str) -> Option<(u128, Name)> {
        let (cluster, rest) = key.split_once('/')?;
        let cluster = u128::from_str_radix(cluster, 16).ok()?;
        let (kind, numbers) = rest.split_once('/')?;
        let numbers: Vec<u64> =
            numbers.split('-').map(|hex| u64::from_str_radix(hex, 16).ok()).collect::<Option<_>>()?;

        let name = match (kind, &numbers[..]) {
            ("archive", &[serial, crc]) => Name::Archive(FileId { serial, crc: crc.try_into().ok()? }),
            ("base", &[index, timestamp_ms, checkpoint, digest]) => {
                Name::Base(BaseName { index: Index(index), timestamp_ms, checkpoint: Index(checkpoint), digest })
            }
            ("checkpoint", &[index, digest]) => Name::Checkpoint { index: Index(index), digest },
            ("log", &[first, last, chain]) if 0 < first && first <= last && last < u64::MAX => {
                Name::Log(LogName { first: Index(first), last: Index(last), chain })
            }
            ("snapshot", &[id, timestamp_ms, part]) => Name::Snapshot { id, timestamp_ms, part },
            _ => return None,
        };
        (name.key(cluster) == key).then_some((cluster, name))
    }
}
