//! Cluster membership as stored in the log: the nodes and their addresses.
//!
//! [`Members`] is the body of a membership entry. `graven init` writes a byte-identical first
//! membership entry into each node's log, so that all nodes start with the same entry 1. The leader
//! proposes all later membership entries; see [`change`].
//!
//! # Where the code is
//!
//! - **Membership change**: `change.rs` (the next members), `change_members.rs` (when),
//!   `inventory.rs` (which files the voters need), `machine.rs` (whether they need a machine's
//!   state). Elsewhere: `node/src/service/cluster/members.rs`.
//! - **Leadership transfer**: `leader_transfer.rs`, on request. Elsewhere: `raft/src/transfer.rs`;
//!   `leadership/mod.rs`, when a leader gives way by itself.
//! - **A member that has moved**: `change.rs`. Elsewhere: `node/src/addresses/moved_members.rs`
//!   asks the leader to write its new addresses.

pub(crate) mod catch_up;
pub mod change;
pub(crate) mod change_members;
pub(crate) mod feature_level;
pub(crate) mod history;
pub(crate) mod inventory;
pub(crate) mod leader_transfer;
pub(crate) mod machine;

use graven_raft::{Membership, NodeId};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// All nodes of a cluster, ordered by id, and the cluster's feature level.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Members {
    pub nodes: Vec<Member>,
    /// The feature level in force. The log and the wire protocol use only features of this level.
    /// The level starts at 1 and never decreases. The leader raises it when all members support a
    /// higher level.
    #[serde(skip, default = "first_level")]
    pub feature_level: u32,
}

impl Default for Members {
    fn default() -> Members {
        Members { nodes: Vec::new(), feature_level: first_level() }
    }
}

/// The highest feature level that this software supports, and the initial level of new clusters.
pub const NEWEST_LEVEL: u32 = graven_protocol::FEATURE_LEVEL;

/// The feature level to assume for a membership entry that does not store a level.
fn first_level() -> u32 {
    1
}

/// One node in a membership entry: its identity, addresses and role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Member {
    /// The node's id. Ids start at 1, and are never reused after a node is removed.
    pub id: u64,
    pub name: String,
    /// The `HOST:PORT` address at which the other nodes connect to this member.
    pub peer_address: String,
    /// The `HOST:PORT` address at which clients connect to this member.
    pub client_address: String,
    /// Random id of the node's data directory. A node may not vote if its directory has a different
    /// id, for example because the directory was wiped or was copied from another node.
    pub incarnation: [u8; 16],
    pub role: MemberRole,
}

/// A member's role, encoded as one byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum MemberRole {
    /// A member that receives the log but does not vote.
    Learner = 0,
    /// A member that votes in elections and counts towards the commit quorum.
    Voter = 1,
    /// A member that is becoming a voter. During joint consensus, it counts towards the majority of
    /// the new voters.
    Joining = 2,
    /// A voter that is being removed. During joint consensus, it counts towards the majority of the
    /// old voters.
    Leaving = 3,
    /// No longer a member. The removed node with the highest id stays in the list until a newer
    /// node is added, so that its id is never reused.
    Removed = 4,
}

impl MemberRole {
    const ALL: [MemberRole; 5] =
        [MemberRole::Learner, MemberRole::Voter, MemberRole::Joining, MemberRole::Leaving, MemberRole::Removed];

    /// The role's name in output and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            MemberRole::Learner => "learner",
            MemberRole::Voter => "voter",
            MemberRole::Joining => "joining",
            MemberRole::Leaving => "leaving",
            MemberRole::Removed => "removed",
        }
    }
}

impl Serialize for MemberRole {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8(*self as u8)
    }
}

impl<'de> Deserialize<'de> for MemberRole {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<MemberRole, D::Error> {
        let number = u8::deserialize(deserializer)?;
        let role = MemberRole::ALL.into_iter().find(|role| *role as u8 == number);
        role.ok_or_else(|| {
            serde::de::Error::custom(format!(
                "unknown member role {number}; a newer version wrote it: upgrade this node"
            ))
        })
    }
}

/// Why a membership entry cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum MembersError {
    #[error(
        "membership of {bytes} bytes, the limit is {MAX_MEMBERS_BYTES}; remove nodes or shorten names and addresses"
    )]
    TooLarge { bytes: usize },
    #[error("membership entry cannot be decoded: {0}")]
    Malformed(String),
}

/// Flag that may follow the feature level in an encoded membership entry. An entry with this flag
/// invalidates all client sessions.
const SESSIONS_VOID: u32 = 1;

/// Whether this membership entry invalidates all earlier client sessions. Disaster recovery writes
/// such an entry when it makes a new cluster from a surviving node, because acknowledged records
/// may be lost.
#[must_use]
pub fn voids_sessions(body: &[u8]) -> bool {
    Members::read(body).is_ok_and(|(_, voids)| voids)
}

/// Maximum size of a membership entry. Seven nodes with the longest names and addresses take less
/// than 5 KiB.
pub const MAX_MEMBERS_BYTES: usize = 64 << 10;

impl Members {
    /// Encodes the body of a membership entry: the nodes, then the feature level if it is above 1.
    ///
    /// # Errors
    /// [`MembersError::TooLarge`].
    pub fn encode(&self) -> Result<Vec<u8>, MembersError> {
        let mut bytes = bincode::serde::encode_to_vec(self, layout())
            .map_err(|error| MembersError::Malformed(error.to_string()))?;
        if self.feature_level > first_level() {
            bytes.extend_from_slice(&self.feature_level.to_le_bytes());
        }
        if bytes.len() > MAX_MEMBERS_BYTES {
            return Err(MembersError::TooLarge { bytes: bytes.len() });
        }
        Ok(bytes)
    }

    /// Encodes a membership entry that also invalidates all client sessions ([`voids_sessions`]).
    /// The flag for this is not part of the decoded [`Members`], so later membership entries do not
    /// repeat the flag.
    ///
    /// # Errors
    /// [`MembersError::TooLarge`].
    pub fn encode_voiding_sessions(&self) -> Result<Vec<u8>, MembersError> {
        let mut bytes = self.encode()?;
        if self.feature_level == first_level() {
            bytes.extend_from_slice(&self.feature_level.to_le_bytes());
        }
        bytes.extend_from_slice(&SESSIONS_VOID.to_le_bytes());
        if bytes.len() > MAX_MEMBERS_BYTES {
            return Err(MembersError::TooLarge { bytes: bytes.len() });
        }
        Ok(bytes)
    }

    /// Decodes an entry written by [`Members::encode`] or [`Members::encode_voiding_sessions`];
    /// trailing bytes are an error.
    ///
    /// # Errors
    /// [`MembersError`].
    pub fn decode(bytes: &[u8]) -> Result<Members, MembersError> {
        Members::read(bytes).map(|(members, _)| members)
    }

    /// Decodes a membership entry. The returned boolean tells whether the entry invalidates all
    /// client sessions.
    fn read(bytes: &[u8]) -> Result<(Members, bool), MembersError> {
        if bytes.len() > MAX_MEMBERS_BYTES {
            return Err(MembersError::TooLarge { bytes: bytes.len() });
        }
        let (mut members, used): (Members, usize) = bincode::serde::decode_from_slice(bytes, layout())
            .map_err(|error| MembersError::Malformed(error.to_string()))?;

        let rest = bytes.get(used..).unwrap_or_default();
        let words: Vec<u32> =
            rest.chunks_exact(4).filter_map(|word| word.try_into().ok().map(u32::from_le_bytes)).collect();
        let whole = rest.len().is_multiple_of(4);
        // Accept only the canonical encoding, which omits feature level 1 unless the flag
        // `SESSIONS_VOID` follows the level.
        let voids = match words.as_slice() {
            [] if whole => false,
            [level] if whole && *level > first_level() => false,
            [level, SESSIONS_VOID] if whole && *level >= first_level() => true,
            _ => return Err(MembersError::Malformed(format!("{} unexpected bytes at its end", rest.len()))),
        };
        members.feature_level = words.first().copied().unwrap_or(first_level());
        Ok((members, voids))
    }

    /// The current members, including learners. Skips removed nodes that are still in the list.
    pub fn present(&self) -> impl Iterator<Item = &Member> {
        self.nodes.iter().filter(|member| member.role != MemberRole::Removed)
    }

    /// The member with this id; `None` if it is unknown or was removed.
    #[must_use]
    pub fn by_id(&self, id: u64) -> Option<&Member> {
        self.present().find(|member| member.id == id)
    }

    /// The member with this name; `None` if it is unknown or was removed.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<&Member> {
        self.present().find(|member| member.name == name)
    }

    /// The highest id ever assigned; 0 if none.
    #[must_use]
    pub fn newest_id(&self) -> u64 {
        self.nodes.iter().map(|member| member.id).max().unwrap_or(0)
    }

    /// Whether this is a joint membership, in which two majorities decide.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.nodes.iter().any(|member| matches!(member.role, MemberRole::Joining | MemberRole::Leaving))
    }

    /// The sets of voter and learner ids that the Raft core works with.
    #[must_use]
    pub fn membership(&self) -> Membership {
        let of = |roles: &[MemberRole]| {
            let with = self.nodes.iter().filter(|member| roles.contains(&member.role));
            with.map(|member| NodeId(member.id)).collect()
        };
        let outgoing: &[MemberRole] = if self.is_joint() { &[MemberRole::Voter, MemberRole::Leaving] } else { &[] };
        Membership {
            voters: of(&[MemberRole::Voter, MemberRole::Joining]),
            outgoing: of(outgoing),
            learners: of(&[MemberRole::Learner]),
        }
    }
}

impl Member {
    /// The random id of the node's data directory, read as a little-endian integer.
    #[must_use]
    pub fn incarnation(&self) -> u128 {
        u128::from_le_bytes(self.incarnation)
    }
}

/// The bincode settings: fixed-width little-endian integers, like all on-disk formats. The size
/// limit keeps a corrupt length field from causing a huge allocation.
fn layout() -> impl bincode::config::Config {
    bincode::config::standard().with_little_endian().with_fixed_int_encoding().with_limit::<MAX_MEMBERS_BYTES>()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> Members {
        let member = |id: u64| Member {
            id,
            name: format!("n{id}"),
            peer_address: format!("host-{id}:5470"),
            client_address: format!("host-{id}:5471"),
            incarnation: [id as u8; 16],
            role: MemberRole::Voter,
        };
        Members { nodes: (1..=3).map(member).collect(), ..Members::default() }
    }

    #[test]
    fn the_first_level_has_no_bytes_and_a_higher_one_is_read_back() {
        let plain = members();
        let mut raised = members();
        raised.feature_level = 2;
        let (before, after) = (plain.encode().expect("small"), raised.encode().expect("small"));
        assert_eq!(after, [before.as_slice(), &[2, 0, 0, 0]].concat());
        assert_eq!(Members::decode(&after).expect("whole").feature_level, 2);
        assert_eq!(Members::decode(&before).expect("whole").feature_level, 1);
        for wrong in [[0, 0, 0, 0], [1, 0, 0, 0]] {
            assert!(Members::decode(&[before.as_slice(), &wrong].concat()).is_err(), "one encoding for one membership");
        }
    }

    #[test]
    fn an_entry_that_voids_sessions_has_the_same_members_and_says_so_once() {
        for level in [1, 2] {
            let members = Members { feature_level: level, ..members() };
            let (plain, voiding) =
                (members.encode().expect("small"), members.encode_voiding_sessions().expect("small"));
            assert!(voids_sessions(&voiding) && !voids_sessions(&plain));
            assert_eq!(
                voiding.len(),
                Members { feature_level: 1, ..members.clone() }.encode().expect("small").len() + 8
            );
            assert!(voiding.ends_with(&[level as u8, 0, 0, 0, 1, 0, 0, 0]));
            let back = Members::decode(&voiding).expect("whole");
            assert_eq!(back, members);
            assert!(!voids_sessions(&back.settled().encode().expect("small")), "nothing of it goes on");
        }
        let before = members().encode().expect("small");
        for wrong in [[1, 0, 0, 0, 0, 0, 0, 0], [0, 0, 0, 0, 1, 0, 0, 0], [1, 0, 0, 0, 2, 0, 0, 0]] {
            let bytes = [before.as_slice(), &wrong].concat();
            assert!(Members::decode(&bytes).is_err() && !voids_sessions(&bytes), "{wrong:?}");
        }
        assert!(Members::decode(&[before.as_slice(), &[1, 0, 0, 0, 1, 0, 0, 0, 1, 0, 0, 0]].concat()).is_err());
    }

    #[test]
    fn what_is_encoded_is_decoded() {
        let bytes = members().encode().expect("small");
        assert_eq!(Members::decode(&bytes).expect("whole"), members());
        assert_eq!(members().by_name("n2"), members().by_id(2));
    }

    #[test]
    fn cut_or_extended_bytes_are_refused() {
        let bytes = members().encode().expect("small");
        for end in 0..bytes.len() {
            assert!(Members::decode(&bytes[..end]).is_err(), "cut at {end}");
        }
        let mut longer = bytes;
        longer.push(0);
        assert!(Members::decode(&longer).is_err());
    }

    #[test]
    fn roles_are_one_byte_and_unknown_ones_are_refused() {
        let mut members = Members { nodes: members().nodes[..1].to_vec(), ..Members::default() };
        let mut bytes = members.encode().expect("small");
        assert_eq!(bytes.last(), Some(&1));
        for (number, role) in (0..).zip(MemberRole::ALL) {
            members.nodes[0].role = role;
            assert_eq!(members.encode().expect("small").last(), Some(&number));
            assert_eq!(Members::decode(&members.encode().expect("small")).expect("whole"), members);
        }
        *bytes.last_mut().expect("not empty") = 5;
        assert!(Members::decode(&bytes).is_err());
    }

    #[test]
    fn a_change_under_way_has_two_sets_of_voters() {
        let mut members = members();
        let ids = |set: std::collections::BTreeSet<NodeId>| set.into_iter().map(|id| id.0).collect::<Vec<_>>();
        assert!(!members.membership().is_joint());
        members.nodes[0].role = MemberRole::Leaving;
        members.nodes[2].role = MemberRole::Joining;
        let joint = members.membership();
        assert_eq!((ids(joint.voters), ids(joint.outgoing), ids(joint.learners)), (vec![2, 3], vec![1, 2], vec![]));
    }

    #[test]
    fn a_huge_length_does_not_allocate() {
        assert!(Members::decode(&[0xff; 64]).is_err());
    }
}
