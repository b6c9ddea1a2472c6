//! The input of `graven doctor`: the collected data about a cluster or a node.

use std::collections::BTreeMap;

use graven_net::client::{ClusterStatus, MemberList, NodeHealth};
use graven_net::protocol::stream_retention::LogFront;
use graven_net::protocol::{StorageHealth, SyncHealth, Usage};

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    /// This host's clock, in milliseconds since 1970.
    pub(super) now_ms: u64,
    /// Collected through a client.
    pub(super) cluster: Option<ClusterFacts>,
    /// Collected from a node's files on this host.
    pub(super) files: Option<FileFacts>,
}

/// The reported state of the cluster.
#[derive(Debug, Clone)]
pub(super) struct ClusterFacts {
    /// The first of two status reports.
    pub(super) earlier: ClusterStatus,
    /// The second status report, [`super::LAG_INTERVAL`] later.
    pub(super) status: ClusterStatus,
    /// The health reports of the reachable nodes, by name.
    pub(super) nodes: BTreeMap<String, NodeFacts>,
    /// `None` without a leader.
    pub(super) members: Option<MemberList>,
    /// The record that keeps the leader from reclaiming the space of streams.
    pub(super) front: Option<LogFront>,
    /// The client's own certificate and key.
    pub(super) client: Credentials,
    /// Why the client or the cluster refused the other's certificate.
    pub(super) refused: Option<String>,
    /// As `refused`, for single nodes by name.
    pub(super) refusals: BTreeMap<String, String>,
}

/// The health report of a node, and the times of the request and the answer.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeFacts {
    pub(super) health: NodeHealth,
    pub(super) asked_ms: u64,
    pub(super) answered_ms: u64,
}

impl NodeFacts {
    /// The offset of the node's clock from this host's, and its uncertainty, in milliseconds.
    pub(super) fn clock(&self) -> (i64, i64) {
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let way = signed(self.answered_ms.saturating_sub(self.asked_ms));
        (signed(self.health.clock_ms) - signed(self.asked_ms) - way / 2, way / 2 + 1)
    }
}

/// The certificates and keys of a client or a node.
#[derive(Debug, Clone, Default)]
pub(super) struct Credentials {
    /// RFC 3339.
    pub(super) certificate_expires: Option<String>,
    /// RFC 3339.
    pub(super) ca_expires: Option<String>,
    /// Private keys that every user of the host can read.
    pub(super) readable_keys: Vec<String>,
}

/// The files of a node, running or stopped.
#[derive(Debug, Clone)]
pub(super) struct FileFacts {
    pub(super) name: String,
    pub(super) config: String,
    pub(super) data_dir: String,
    pub(super) place: StorageHealth,
    /// Durations of some syncs of a small file in the data directory.
    pub(super) syncs: Option<SyncHealth>,
    pub(super) credentials: Credentials,
    pub(super) certificate: CertificateIs,
    pub(super) log: LogIs,
    /// Why the node must not start, even with an undamaged log.
    pub(super) barred: Option<Barred>,
    /// Open files of the running process.
    pub(super) open_files: Option<Usage>,
}

/// The state of a node's certificate files, apart from their expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CertificateIs {
    Usable,
    /// Some programs refuse the certificate.
    Incomplete(String),
    /// The node does not start with this certificate, or continues with an older one.
    Unusable(String),
}

/// Why an earlier run has marked the node as unfit to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Barred {
    /// Its log differs from another node's.
    Diverged(String),
    /// It may have lost a vote.
    InDoubt(String),
}

/// A damaged part of the data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Damaged {
    /// The place and the kind of the damage.
    pub(super) what: String,
    /// The advice for the user.
    pub(super) next: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LogIs {
    /// A process uses the log, so it was not read.
    Running,
    /// Every byte was verified.
    Whole {
        /// Size of an incomplete write at the end of the log.
        torn_bytes: u64,
    },
    Damaged(Vec<Damaged>),
    /// The data directory is missing, empty, or that of another node.
    NotOurs(String),
    /// A newer version wrote the log.
    Newer(String),
    /// An I/O error.
    Unreadable(String),
}
