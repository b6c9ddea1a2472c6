//! The input of `graven doctor`: the collected data about a cluster or a node.

use std::collections::BTreeMap;

use graven_net::client::{ClusterStatus, MemberList, NodeHealth};
use graven_protocol::space::SpaceUse;
use graven_protocol::stream_retention::{LogFront, PausedDeletions};
use graven_protocol::{StorageHealth, SyncHealth, Usage};

use crate::nodes::permissions::Denied;

#[derive(Debug, Clone, Default)]
pub(super) struct Facts {
    /// This host's clock, in milliseconds since 1970.
    pub(super) now_ms: u64,
    /// The cluster's state, queried over the network. `None` with `--config`.
    pub(super) cluster: Option<ClusterFacts>,
    /// The state of one node's files on this host. `None` without `--config`.
    pub(super) files: Option<FileFacts>,
}

#[derive(Debug, Clone)]
pub(super) struct ClusterFacts {
    /// An earlier cluster status, taken at least [`super::LAG_INTERVAL`] before `status`, to detect
    /// lagging nodes.
    pub(super) earlier: ClusterStatus,
    /// The most recent status report.
    pub(super) status: ClusterStatus,
    /// The health reports of the reachable nodes, by name.
    pub(super) nodes: BTreeMap<String, NodeFacts>,
    /// The membership as the leader reports it. `None` if there is no leader or it did not answer.
    pub(super) members: Option<MemberList>,
    /// Describes the oldest record that is still needed. The leader cannot free the log's disk
    /// space beyond that record.
    pub(super) front: Option<LogFront>,
    pub(super) paused: Option<PausedDeletions>,
    /// The number of topics whose `cleanup.policy=compact` has no effect, and the names of some of
    /// those topics.
    pub(super) uncompacted: (u64, Vec<String>),
    /// How full the replicated tables (keys, locks and so on) are; empty if the node did not report
    /// it.
    pub(super) tables: Vec<graven_protocol::tables::TableUsage>,
    /// The snapshots, of applications or of the embedded state machine, that too few members have.
    /// Holds the error message if no leader was available to list them.
    pub(super) shortfalls: Result<Vec<graven_protocol::inventory::Shortfall>, String>,
    /// The nodes that lack the checkpoint with which a backup would begin.
    pub(super) without_checkpoint: Vec<String>,
    /// A breakdown of the leader's disk usage; empty if the leader did not report it.
    pub(super) space: SpaceUse,
    /// Whether a node has refused to send its health report, because this client lacks the
    /// permission.
    pub(super) lacks_rights: bool,
    /// The stream cursors with the largest lag.
    pub(super) cursors: Vec<graven_net::client::CursorInfo>,
    /// The consumer groups with the largest lag; `None` if the node did not describe its consumer
    /// groups.
    pub(super) groups: Option<Vec<graven_protocol::topic_info::GroupInfo>>,
    /// The expiry dates and key permissions of this client's own credentials.
    pub(super) client: Credentials,
    /// The error message if connecting failed because a certificate was refused, by either side.
    pub(super) refused: Option<String>,
    /// The certificate errors of connections to individual nodes, by node name.
    pub(super) refusals: BTreeMap<String, String>,
    /// The nodes that refused this client's connection as busy, each with the reason that it gave.
    pub(super) busy: BTreeMap<String, String>,
}

impl ClusterFacts {
    /// Creates the facts from two status reports and the client's credentials. All other fields
    /// start empty.
    pub(super) fn new(earlier: ClusterStatus, status: ClusterStatus, client: Credentials) -> ClusterFacts {
        ClusterFacts {
            earlier,
            status,
            nodes: [].into(),
            members: None,
            front: None,
            paused: None,
            uncompacted: Default::default(),
            tables: Vec::new(),
            shortfalls: Ok(Vec::new()),
            without_checkpoint: Vec::new(),
            space: SpaceUse::default(),
            lacks_rights: false,
            cursors: Vec::new(),
            groups: None,
            client,
            refused: None,
            refusals: [].into(),
            busy: [].into(),
        }
    }
}

/// The health report of a node, and the local times at which the report was requested and received.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeFacts {
    pub(super) health: NodeHealth,
    pub(super) asked_ms: u64,
    pub(super) answered_ms: u64,
}

impl NodeFacts {
    pub(super) fn clock(&self) -> ClockOffset {
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let round_trip_ms = signed(self.answered_ms.saturating_sub(self.asked_ms));
        ClockOffset {
            ahead_ms: signed(self.health.clock_ms) - signed(self.asked_ms) - round_trip_ms / 2,
            uncertainty_ms: round_trip_ms / 2 + 1,
        }
    }
}

/// The difference between a node's clock and this host's clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClockOffset {
    /// How far the node's clock is ahead of this host's; negative if it is behind.
    pub(super) ahead_ms: i64,
    pub(super) uncertainty_ms: i64,
}

/// The expiry dates and key permissions of a client's or a node's TLS files.
#[derive(Debug, Clone, Default)]
pub(super) struct Credentials {
    /// When the client's or node's own certificate chain expires, in RFC 3339 format. `None` unless
    /// it expires soon.
    pub(super) certificate_expires: Option<String>,
    /// When the certificate authority's certificate expires, in RFC 3339 format. `None` unless it
    /// expires soon.
    pub(super) ca_expires: Option<String>,
    /// The private key files that are readable by every user of the host.
    pub(super) readable_keys: Vec<String>,
}

/// What `graven doctor --config` found in the files of a running or stopped node.
#[derive(Debug, Clone)]
pub(super) struct FileFacts {
    pub(super) name: String,
    pub(super) config: String,
    pub(super) data_dir: String,
    pub(super) place: StorageHealth,
    /// Durations of some syncs of a small file in the data directory.
    pub(super) syncs: Option<SyncHealth>,
    pub(super) credentials: Credentials,
    pub(super) certificate: CertificateState,
    pub(super) log: LogCondition,
    /// The reason why the node must not start even if its log is undamaged; `None` if there is no
    /// such reason.
    pub(super) barred: Option<StartBlocker>,
    /// A file that the node's user may not use, although this process may.
    pub(super) denied_to_owner: Option<Denied>,
    /// The number of open files of the node's process, and its limit. `None` for a stopped node.
    pub(super) open_files: Option<Usage>,
}

/// The state of a node's certificate files, apart from their expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum CertificateState {
    Usable,
    /// The node can use the certificate, but some programs refuse it, for example because it lacks
    /// the node's address.
    Incomplete(String),
    /// The certificate cannot be loaded: a stopped node does not start, and a running node keeps
    /// its previously loaded certificate.
    Unusable {
        what: String,
        remedy: String,
    },
}

/// Why the node must not start again, as recorded in its data directory when it last ran.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StartBlocker {
    /// The node's log was found to differ from another node's.
    Diverged(String),
    /// The node may have lost the record of a vote, and could vote twice in a term.
    InDoubt(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Damaged {
    /// A description of the damage and of where it is.
    pub(super) what: String,
    /// How the user can repair the damage.
    pub(super) next: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LogCondition {
    /// The log was not read, because a running process has it open.
    Running,
    /// Every byte of the log was verified, and no damage was found.
    Whole {
        /// Size of an incomplete write at the end of the log.
        torn_bytes: u64,
    },
    Damaged(Vec<Damaged>),
    /// The data directory is missing, empty, or belongs to another node.
    NotOurs(String),
    /// A newer version wrote the log.
    Newer(String),
    /// Reading the data directory failed with an I/O error.
    Unreadable(String),
    /// `graven recover` has begun to change the node's files, and must be completed.
    InterruptedRecovery {
        remedy: String,
    },
    /// This process may not use the node's files.
    Denied(Denied),
}
