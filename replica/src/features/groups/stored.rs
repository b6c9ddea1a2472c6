//! The stored form of a consumer group's members: the bytes of
//! [`ConsumerGroup::members`](super::table::ConsumerGroup::members).
//!
//! The coordinator in the Kafka port stores one [`StoredGroup`] for each team that uses the group's
//! name. Each restricted client is a team, and all other clients form one team. The order of the
//! fields is part of the format; see `snapshot/FORMAT.md`, tag 8.

use graven_protocol::wire;
use serde::{Deserialize, Serialize};

use super::table::MEMBERS_BYTES_MAX;
use crate::codec::Values;

/// Kafka's protocol type for a group of consumers. In such a group, each member's metadata begins
/// with the topics that it subscribes to.
pub const CONSUMER: &str = "consumer";
/// The first byte of the encoding of a group without members, which stores only its last generation
/// id. It is unambiguous, because no integer in bincode begins with this byte.
const NO_MEMBERS: u8 = 0xFF;
/// Memory limit for decoding. Bincode counts each integer at its size in memory, which can exceed
/// its encoded size.
const DECODED_BYTES_MAX: usize = 8 * MEMBERS_BYTES_MAX;

/// The generation and the members of a consumer group. A client with restricted rights has a
/// membership of its own in the group; all other clients share one.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredGroup {
    /// The authenticated client whose member joined the group first.
    pub owner: GroupOwner,
    /// Kafka's generation id, which each rebalance increments.
    pub generation: i32,
    /// The protocol type that all members share, such as [`CONSUMER`].
    pub protocol_type: String,
    /// The protocol chosen for this generation; for consumers, the name of an assignor. It is empty
    /// during a rebalance, which tells a new Raft leader to continue that rebalance.
    pub protocol: String,
    /// The members; the first is the group's leader.
    pub members: Vec<StoredMember>,
}

/// The authenticated client (caller) that owns a [`StoredGroup`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupOwner {
    /// The caller's name.
    pub name: String,
    /// Whether the caller has restricted permissions.
    pub is_restricted: bool,
}

/// A member of a [`StoredGroup`].
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredMember {
    /// The member id that the coordinator issued.
    pub id: String,
    /// The group instance id, which only a static member has.
    pub instance: Option<String>,
    /// The client's `client.id`.
    pub client_id: String,
    /// The client's IP address, after a slash.
    pub host: String,
    /// The session timeout.
    pub session_ms: u64,
    /// How long a rebalance waits for this member to rejoin.
    pub rebalance_ms: u64,
    /// The protocols that the member supports, in order of preference.
    pub protocols: Vec<Protocol>,
    /// The assignment, as the group's leader encoded it.
    pub assignment: Vec<u8>,
    /// The time since the member's last request, rounded down. It accumulates across changes of the
    /// Raft leader, so that frequent elections cannot keep a dead member from timing out.
    pub silent_ms: u64,
}

/// A protocol that a member supports.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Protocol {
    /// The protocol's name; for consumers, the name of an assignor.
    pub name: String,
    /// The member's metadata for this protocol; for consumers, the subscription.
    pub metadata: Vec<u8>,
}

/// Encodes all groups that use one group name. There can be several, because each client with
/// restricted permissions gets a separate group.
///
/// The encoding is the first group, then a list of the others if there are any. Returns `None` if
/// the result would exceed [`MEMBERS_BYTES_MAX`].
#[must_use]
pub fn encode(groups: &[StoredGroup]) -> Option<Vec<u8>> {
    match groups {
        [] => Some(Vec::new()),
        [only] => wire::encode::<MEMBERS_BYTES_MAX>(only).ok(),
        [first, others @ ..] => wire::encode::<MEMBERS_BYTES_MAX>(&(first, others)).ok(),
    }
}

/// Encodes a group without members, of which only the last generation id is stored.
#[must_use]
pub fn encode_last_generation(generation: i32) -> Vec<u8> {
    [&[NO_MEMBERS][..], &generation.to_le_bytes()].concat()
}

/// Decodes the result of [`encode_last_generation`]; `None` for any other bytes.
#[must_use]
pub fn decode_last_generation(bytes: &[u8]) -> Option<i32> {
    bytes.strip_prefix(&[NO_MEMBERS])?.try_into().ok().map(i32::from_le_bytes)
}

/// Decodes the result of [`encode`]. Returns `None` if `bytes` is empty or invalid.
#[must_use]
pub fn decode(bytes: &[u8]) -> Option<Vec<StoredGroup>> {
    Values::<DECODED_BYTES_MAX>::decode(bytes, |values| {
        let first: StoredGroup = values.required()?;
        let mut groups: Vec<StoredGroup> = values.optional()?;
        groups.insert(0, first);
        Some(groups)
    })
    .ok()
}
