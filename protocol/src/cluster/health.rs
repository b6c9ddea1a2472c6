//! Health data of a node and its host, which `graven doctor` evaluates.

use serde::{Deserialize, Serialize};

/// The answer to [`Request::NodeHealth`](crate::Request::NodeHealth): raw measurements, which the
/// client evaluates.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NodeHealth {
    /// The node's clock, in milliseconds since 1970.
    pub clock_ms: u64,
    /// The cluster's feature level, according to this node's log.
    pub feature_level: u32,
    /// The highest feature level that this node's software supports.
    pub feature_level_known: u32,
    pub uptime_ms: u64,
    pub elections: u64,
    /// Bytes written to the log since the node's start.
    pub written_bytes: u64,
    /// Buffer sizes of the socket that the node uses to talk to other nodes.
    pub socket: SocketHealth,
    pub syncs: SyncHealth,
    pub peers: Vec<PeerHealth>,
    /// Expiry of the CA certificate, in RFC 3339 format.
    pub ca_expires: Option<String>,
    /// The number of file descriptors that the process has open, and the limit on that number.
    pub open_files: Option<Usage>,
    /// The data directory and its file system; `None` if the disk did not answer in time.
    pub place: Option<StorageHealth>,
    /// An error message, set if other nodes refuse this node's connections.
    pub trouble: Option<String>,
}

/// The kernel buffer sizes, in bytes, that a node requested for a socket, and the sizes that it was
/// granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SocketHealth {
    /// The size that the node requested for the receive buffer, and also for the send buffer.
    pub wanted: u64,
    /// The size of the receive buffer that the kernel granted.
    pub receive: u64,
    /// The size of the send buffer that the kernel granted.
    pub send: u64,
}

/// Latency of the latest writes to the log, including their sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SyncHealth {
    /// Number of measured writes. If it is 0, all other fields are 0 too.
    pub count: u64,
    pub p50_us: u64,
    pub p99_us: u64,
    pub max_us: u64,
}

impl SyncHealth {
    /// Computes count, median, 99th percentile and maximum of latencies in microseconds.
    #[must_use]
    pub fn of(mut took_us: Vec<u64>) -> SyncHealth {
        took_us.sort_unstable();
        let at = |percent: usize| {
            let rank = (took_us.len() * percent).div_ceil(100).saturating_sub(1);
            took_us.get(rank).copied().unwrap_or(0)
        };
        SyncHealth { count: took_us.len() as u64, p50_us: at(50), p99_us: at(99), max_us: at(100) }
    }
}

/// The state of the reporting node's connections to one other member.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct PeerHealth {
    pub id: u64,
    /// Whether both connections to the member are open: the one for control messages, and the one
    /// for log entries.
    pub up: bool,
    /// The highest feature level that the member supports; 0 if it was never connected.
    pub feature_level: u32,
    /// Round-trip time to the member; `None` while disconnected.
    pub rtt_us: Option<u64>,
}

/// Current use of a limited resource, for example file descriptors.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Usage {
    pub used: u64,
    pub limit: u64,
}

/// A node's data directory and its file system.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct StorageHealth {
    /// The type of the file system, for example `ext4` or `tmpfs`. More words follow if the
    /// kernel shows that its syncs are not durable: `ext4 on zram`, or `ext4 without flushes`.
    pub filesystem: String,
    pub total_bytes: u64,
    /// Free space that is available to the user who runs the node.
    pub free_bytes: u64,
    /// Free space that the log needs to keep accepting writes: the size of two segment files.
    pub reserve_bytes: u64,
    /// The value of the setting `wal.sync`.
    pub sync: String,
    /// Number of files in which crash recovery has saved the bytes that it truncated from the log.
    pub cut_files: u64,
    /// Total size of the files in which crash recovery has saved the bytes that it truncated from
    /// the log.
    pub cut_bytes: u64,
    /// Directories to which recovery moved damaged files.
    pub quarantined: Vec<String>,
    /// Private keys that other users of the host can read.
    pub readable_keys: Vec<String>,
}

impl StorageHealth {
    /// Whether the file system loses its content with the power.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        matches!(self.filesystem.rsplit(' ').next(), Some("tmpfs" | "ramfs" | "zram" | "brd" | "null_blk"))
    }

    /// Whether a mount option or a setting of the kernel keeps flushes from a volatile cache.
    #[must_use]
    pub fn lacks_flushes(&self) -> bool {
        self.filesystem.ends_with(" without flushes")
    }
}
