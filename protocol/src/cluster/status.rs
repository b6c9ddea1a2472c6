//! Status reports of nodes. Scripts rely on their JSON form, so every key is always present, and
//! unknown values are `null`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};

use crate::NodeValue;

/// The output of `graven status`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ClusterStatus {
    /// The cluster's id as 32 hexadecimal digits; `None` if no node answered.
    pub cluster_id: Option<String>,
    /// Name of the leader in the newest term that any node reported.
    pub leader: Option<String>,
    /// All known nodes, sorted by name.
    #[serde(serialize_with = "with_more")]
    pub nodes: Vec<NodeStatus>,
}

/// Status of one node. If the node did not answer, it holds only what the other nodes know about
/// that node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NodeStatus {
    pub name: String,
    pub id: Option<u64>,
    /// `HOST:PORT` for clients.
    pub address: Option<String>,
    pub peer_address: Option<String>,
    /// Whether the node answered the client's status request.
    pub reachable: bool,
    pub role: NodeRole,
    pub state: Option<NodeState>,
    pub term: Option<u64>,
    pub commit_index: Option<u64>,
    /// Index of the last entry written to the node's log, synced or not.
    pub last_index: Option<u64>,
    /// Index of the last entry that the node has fsynced.
    pub durable_index: Option<u64>,
    pub applied_index: Option<u64>,
    /// Offset of the oldest committed record that is not trimmed.
    pub first_offset: Option<u64>,
    /// The offset after the last committed record.
    pub next_offset: Option<u64>,
    pub segments: Option<u64>,
    /// Total size of the log segments.
    pub bytes: Option<u64>,
    /// Free space on the file system of the data directory.
    pub disk_free_bytes: Option<u64>,
    /// The random id of the node's data directory, as 32 hexadecimal digits.
    pub incarnation: Option<String>,
    pub pid: Option<u32>,
    pub version: Option<String>,
    pub uptime_ms: Option<u64>,
    /// Expiry of the node's certificate, in RFC 3339 format.
    pub certificate_expires: Option<String>,
    /// How long the oldest write to the log has been waiting for the disk; 0 if none is waiting.
    pub disk_stalled_ms: Option<u64>,
    /// The node's clock when it answered, in milliseconds since 1970.
    pub clock_ms: Option<u64>,
    /// The cluster's feature level, according to the node's log.
    pub feature_level: Option<u32>,
    /// An error message about the node. For a reachable node it says why peers refuse the node, for
    /// example because another process has the same identity. For an unreachable node it says why
    /// the node stopped permanently, if the node told its peers.
    pub trouble: Option<String>,
    /// The first damaged range of the log, when `state` is `recovering` or `damaged`. Not part of
    /// the wire format: the client fetches it with [`Request::Damage`](crate::Request::Damage).
    #[serde(with = "json_only")]
    pub recovering: Option<DamagedRange>,
    /// The node's lag behind the leader; `None` for the leader itself. Not part of the wire format:
    /// the client fetches it from the leader with
    /// [`Request::Followers`](crate::Request::Followers).
    #[serde(with = "json_only")]
    pub behind: Option<FollowerLag>,
    /// Further status fields, by name. JSON shows them like ordinary fields. The client fetches
    /// them separately, with [`Request::NodeValues`](crate::Request::NodeValues).
    #[serde(skip)]
    pub more: BTreeMap<String, Option<NodeValue>>,
}

/// Serializes a list of node statuses. Each entry of a node's map [`NodeStatus::more`] becomes an
/// ordinary field of that node.
fn with_more<S: Serializer>(nodes: &[NodeStatus], to: S) -> Result<S::Ok, S::Error> {
    #[derive(Serialize)]
    struct Node<'a> {
        #[serde(flatten)]
        status: &'a NodeStatus,
        #[serde(flatten)]
        more: BTreeMap<&'a str, Option<Plain<'a>>>,
    }

    struct Plain<'a>(&'a NodeValue);

    impl Serialize for Plain<'_> {
        fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
            self.0.serialize_plain(to)
        }
    }

    to.collect_seq(nodes.iter().map(|status| {
        let more = status.more.iter().map(|(name, value)| (name.as_str(), value.as_ref().map(Plain)));
        Node { status, more: more.collect() }
    }))
}

/// How far a follower lags behind the leader, and whether the lag is growing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct FollowerLag {
    /// Entries of the leader's log that are not known to be durable on the follower.
    pub lag_entries: u64,
    /// Number of checkpoints (Raft snapshots) that the current leader has sent to this follower,
    /// because the leader had already deleted the entries that the follower needed. It returns to
    /// 0 when the follower has kept up for ten seconds.
    pub checkpoints: u64,
    /// How long the lag has been growing, in milliseconds; 0 if it is not growing.
    pub growing_ms: u64,
}

impl FollowerLag {
    /// Whether the follower persistently fails to keep up with the leader, rather than lagging
    /// temporarily.
    #[must_use]
    pub fn keeps_falling(&self) -> bool {
        self.checkpoints >= FALLS_BEHIND_CHECKPOINTS || self.growing_ms >= FALLS_BEHIND_GROWING_MS
    }
}

/// A follower counts as unable to keep up once its leader has sent it this many checkpoints (Raft
/// snapshots). One checkpoint is normal after a long absence; a second means that the follower fell
/// behind again.
const FALLS_BEHIND_CHECKPOINTS: u64 = 2;
/// A follower counts as unable to keep up once its lag has been growing for this long. After a mere
/// burst of appends, the lag stops growing sooner.
const FALLS_BEHIND_GROWING_MS: u64 = 10_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct DamagedRange {
    /// Index of the first unreadable entry.
    pub first: u64,
    /// Index of the last unreadable entry; `None` if unknown. If the damage affects no entry,
    /// `last` is less than `first`.
    pub last: Option<u64>,
    pub segment: String,
    /// Offset of the first damaged byte in the segment file.
    pub from: u64,
    /// Offset after the last damaged byte in the segment file.
    pub to: u64,
}

/// Serde functions for a field that exists only in JSON. The binary encoding skips the field,
/// because its layout is fixed.
mod json_only {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<T: Serialize, S: Serializer>(value: &Option<T>, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() { value.serialize(to) } else { to.serialize_unit() }
    }

    pub(crate) fn deserialize<'de, T: Deserialize<'de>, D: Deserializer<'de>>(from: D) -> Result<Option<T>, D::Error> {
        if from.is_human_readable() { Option::deserialize(from) } else { <()>::deserialize(from).map(|()| None) }
    }
}

impl NodeStatus {
    /// Key in the map [`NodeStatus::more`], added by `Client::status`. Its value says whether the
    /// leader counts the node as a member of the cluster; `None` if the leader did not answer.
    pub const MEMBER: &str = "member";
    /// Key in the map [`NodeStatus::more`], added by `Client::status`. Its value is the id of the
    /// member with the node's name. It differs from the node's id if the node answers in that
    /// member's place.
    pub const MEMBER_ID: &str = "member_id";
    /// Key in the map [`NodeStatus::more`], added by `Client::status`. Its value says why the node
    /// did not answer this client.
    pub const UNREACHABLE_REASON: &str = "unreachable_reason";

    /// The status of a node that did not answer: only its name and address are set.
    #[must_use]
    pub fn unreachable(name: impl Into<String>, address: Option<String>) -> NodeStatus {
        NodeStatus {
            name: name.into(),
            id: None,
            address,
            peer_address: None,
            reachable: false,
            role: NodeRole::Unknown,
            state: None,
            term: None,
            commit_index: None,
            last_index: None,
            durable_index: None,
            applied_index: None,
            first_offset: None,
            next_offset: None,
            segments: None,
            bytes: None,
            disk_free_bytes: None,
            incarnation: None,
            pid: None,
            version: None,
            uptime_ms: None,
            certificate_expires: None,
            disk_stalled_ms: None,
            clock_ms: None,
            feature_level: None,
            trouble: None,
            recovering: None,
            behind: None,
            more: BTreeMap::new(),
        }
    }
}

/// A node's Raft role, or `Unknown` if the node did not answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRole {
    /// Accepts appends and replicates the log.
    Leader,
    /// Replicates the leader's log and votes.
    Follower,
    /// Requests votes to become leader.
    Candidate,
    /// Replicates the leader's log and has no vote.
    Learner,
    /// The node did not answer.
    Unknown,
}

/// Whether a node works normally, has a damaged or incomplete log, or is out of disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// No problem is known.
    Ok,
    /// The node fetches missing entries from its peers, and has no vote until its log is complete.
    Recovering,
    /// The node found damage in its log at startup, and has not repaired it from its peers yet.
    Damaged,
    /// The disk has no space for records. Reads, votes and trims continue.
    DiskFull,
}

/// The answer to [`Request::NodeStatus`](crate::Request::NodeStatus).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NodeReport {
    pub status: NodeStatus,
    /// The cluster's random id, as 32 hexadecimal digits.
    pub cluster_id: String,
    /// The name of the leader of the reporting node's current term, if that node knows the leader.
    pub leader: Option<String>,
    /// All members, including this node.
    pub members: Vec<MemberReport>,
}

/// A member, as known to the reporting node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct MemberReport {
    pub name: String,
    pub id: u64,
    /// `HOST:PORT` for clients, if known.
    pub address: Option<String>,
    pub peer_address: Option<String>,
}

/// Counters of a node since its process started. For an interval, subtract two readings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NodeStats {
    /// Resident anonymous memory.
    pub rss_anon_bytes: u64,
    /// User plus system CPU time of the process.
    pub cpu_us: u64,
    pub syncs: u64,
    pub frames: u64,
    pub written_bytes: u64,
    pub elections: u64,
    pub appends_acked: u64,
    pub records_acked: u64,
}

/// The range of record offsets in the committed log, as one node reports it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Bounds {
    pub first_offset: u64,
    /// The offset after the last committed record.
    pub next_offset: u64,
    /// Term of the node that answered.
    pub term: u64,
    /// The leader, if the node that answered knows it.
    pub leader: Option<String>,
    /// Name of the node that answered. It has applied all records before `next_offset`.
    pub node: String,
}
