//! The topics to which the members of a consumer group subscribe.
//!
//! The coordinator in the Kafka port encodes the members; see `snapshot/FORMAT.md`, tag 8.

use graven_protocol::wire;

use super::table::{ConsumerGroup, MEMBERS_BYTES_MAX};

/// Memory limit for decoding. Bincode charges each integer at its size in memory, not as encoded.
const DECODED_BYTES_MAX: usize = 8 * MEMBERS_BYTES_MAX;

/// A stored group: (owner, whether it is restricted), generation, protocol type, protocol, members.
type Members = ((String, bool), i32, String, String, Vec<Member>);
/// A stored member: id, instance id, client id, host, two timeouts, protocols with their metadata,
/// assignment, and silent time.
type Member = (String, Option<String>, String, String, u64, u64, Vec<(String, Vec<u8>)>, Vec<u8>, u64);

impl ConsumerGroup {
    /// The topics that the group's members subscribe to; a topic may appear more than once. Ignores
    /// members of clients with restricted permissions, because such a client can subscribe to
    /// topics that it may not read.
    #[must_use]
    pub fn subscriptions(&self) -> Vec<String> {
        let teams = teams_in(&self.members);
        let consumers = teams.filter(|((_, is_restricted), _, kind, ..)| !is_restricted && kind == "consumer");
        let members = consumers.flat_map(|(.., members)| members);
        members.filter_map(|member| topics_in(&member.6.first()?.1)).flatten().collect()
    }
}

/// Decodes a group's stored members, with one item for each restricted client and one for all other
/// clients. Yields nothing if the bytes are invalid.
pub(super) fn teams_in(stored: &[u8]) -> impl Iterator<Item = Members> {
    let alone = wire::decode::<DECODED_BYTES_MAX, Members>(stored).map(|first| (first, Vec::new()));
    let all = alone.or_else(|_| wire::decode::<DECODED_BYTES_MAX, _>(stored));
    all.into_iter().flat_map(|(first, others)| std::iter::once(first).chain(others))
}

/// Reads the start of Kafka's `ConsumerProtocolSubscription`: a version, and an array of topics.
pub(super) fn topics_in(metadata: &[u8]) -> Option<Vec<String>> {
    let (count, mut rest) = metadata.get(2..)?.split_first_chunk::<4>()?;
    let mut topics = Vec::new();
    for _ in 0..i32::from_be_bytes(*count) {
        let (len, after_len) = rest.split_first_chunk::<2>()?;
        let (name, after_name) = after_len.split_at_checked(u16::from_be_bytes(*len).into())?;
        topics.push(String::from_utf8_lossy(name).into_owned());
        rest = after_name;
    }
    Some(topics)
}
