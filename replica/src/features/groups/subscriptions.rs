//! The topics to which the members of a consumer group subscribe.

use super::stored::{self, CONSUMER, StoredMember};
use super::table::ConsumerGroup;

impl ConsumerGroup {
    /// The topics that the group's members subscribe to; a topic may appear more than once. Ignores
    /// members of clients with restricted permissions, because such a client can subscribe to
    /// topics that it may not read.
    #[must_use]
    pub fn subscriptions(&self) -> Vec<String> {
        let groups = stored::decode(&self.members).unwrap_or_default();
        groups
            .iter()
            .filter(|group| !group.owner.is_restricted && group.protocol_type == CONSUMER)
            .flat_map(|group| &group.members)
            .flat_map(subscribed_topics)
            .collect()
    }
}

/// The topics that a consumer subscribes to; empty if its metadata is missing or invalid.
pub(super) fn subscribed_topics(member: &StoredMember) -> Vec<String> {
    member.protocols.first().and_then(|protocol| topics_in(&protocol.metadata)).unwrap_or_default()
}

/// Reads the start of Kafka's `ConsumerProtocolSubscription`: a version, and an array of topics.
fn topics_in(metadata: &[u8]) -> Option<Vec<String>> {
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
