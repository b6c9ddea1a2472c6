//! Whether a node counts as the member of its name. `status` and `doctor` both judge by this.

use graven_protocol::{ClusterStatus, NodeRole, NodeStatus, NodeValue};

use super::status::{UNREACHABLE_PEERS, number_of, text_of};

/// What a node is to its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Standing {
    /// A member that answers, and that its peers accept.
    Member,
    /// A member that does not answer this client.
    Unreachable,
    /// A member that answers this client, but not the leader.
    CutOff,
    /// A member that asks for votes although there is a leader, as just after its start.
    Connecting,
    /// A member's process that its peers refuse, because it runs on a copy of the data.
    Refused,
    /// A new node under a member's name, which has not replaced that member yet.
    Successor,
    /// A node that has been replaced by the present member of its name.
    Predecessor,
    /// A node that was removed, or is not added yet.
    NoMember,
}

impl Standing {
    pub(crate) fn of(node: &NodeStatus, cluster: &ClusterStatus) -> Standing {
        match node.id.zip(member_id(node)) {
            Some((id, member)) if id > member => Standing::Successor,
            Some((id, member)) if id < member => Standing::Predecessor,
            _ if node.more.get(NodeStatus::MEMBER) == Some(&Some(NodeValue::Flag(false))) => Standing::NoMember,
            _ if !node.reachable => Standing::Unreachable,
            // Without a leader the flag `MEMBER` is missing. The newest member list lacks the node.
            None if node.id.is_some() && cluster.leader.is_none() => Standing::NoMember,
            _ if node.trouble.is_some() => Standing::Refused,
            _ if is_missed_by_leader(node, cluster) => Standing::CutOff,
            _ if node.role == NodeRole::Candidate && leads_in_term_of(node, cluster) => Standing::Connecting,
            _ => Standing::Member,
        }
    }

    /// The word in the column STATE; `None` if that is the node's own state.
    pub(crate) fn word(self) -> Option<&'static str> {
        match self {
            Standing::Member => None,
            Standing::Unreachable => Some("unreachable"),
            Standing::CutOff => Some("cut off"),
            Standing::Connecting => Some("connecting"),
            Standing::Refused | Standing::Successor | Standing::Predecessor => Some("refused"),
            Standing::NoMember => Some("no member"),
        }
    }

    /// The remedy for a node that its peers refuse; `None` for other nodes.
    pub(crate) fn remedy(self, name: &str, cluster: &ClusterStatus) -> Option<String> {
        match self {
            Standing::Refused => Some("stop the process that runs on a copy of the data".to_owned()),
            Standing::Successor if cluster.leader.is_none() => {
                Some(format!("it has no vote, and `graven member replace {name} {name}` needs a leader first"))
            }
            Standing::Successor => Some(format!("finish the replacement with `graven member replace {name} {name}`")),
            Standing::Predecessor => {
                Some(format!("stop it, because it runs on the replaced disk, and start the newer {name}"))
            }
            Standing::Member | Standing::Unreachable | Standing::CutOff | Standing::Connecting | Standing::NoMember => {
                None
            }
        }
    }
}

/// How many voters a cluster has, and how many of them answer. A learner that does not answer
/// counts as a voter, because only a leader would tell the two apart.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Voters {
    pub(crate) all: usize,
    pub(crate) answering: usize,
    /// The nodes that answer, but have no vote.
    pub(crate) others: usize,
}

impl Voters {
    pub(crate) fn of(cluster: &ClusterStatus) -> Voters {
        // If no member answers, each new node may stand in the place of one.
        let knows_members = cluster.nodes.iter().any(|node| member_id(node).is_some());

        let mut voters = Voters::default();
        for node in &cluster.nodes {
            let standing = Standing::of(node, cluster);
            let is_member = matches!(standing, Standing::Member | Standing::CutOff | Standing::Connecting);
            let is_learner = is_member && node.role == NodeRole::Learner;
            // A node that is down may be known only from the client's file or an outdated node.
            let is_unlisted = node.more.get(NodeStatus::MEMBER_ID) == Some(&None);
            let is_stranger = (standing == Standing::NoMember || is_unlisted) && knows_members;
            if !is_learner && !is_stranger {
                voters.all += 1;
            }

            if is_member && !is_learner {
                voters.answering += 1;
            } else if node.reachable {
                voters.others += 1;
            }
        }
        voters
    }
}

/// The id of the member that has the node's name.
fn member_id(node: &NodeStatus) -> Option<u64> {
    number_of(node, NodeStatus::MEMBER_ID)
}

/// Whether a node reports that it leads, in the term of `node` or a later one.
fn leads_in_term_of(node: &NodeStatus, cluster: &ClusterStatus) -> bool {
    cluster.nodes.iter().any(|other| other.role == NodeRole::Leader && other.term >= node.term)
}

fn is_missed_by_leader(node: &NodeStatus, cluster: &ClusterStatus) -> bool {
    let leader = cluster.nodes.iter().find(|other| Some(&other.name) == cluster.leader.as_ref());
    let missed = leader.and_then(|leader| text_of(leader, UNREACHABLE_PEERS));
    let is_starting = node.term.is_none();
    !is_starting && missed.is_some_and(|peers| format!("; {peers}").contains(&format!("; {} at ", node.name)))
}
