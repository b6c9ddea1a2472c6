//! The stored members of a consumer group, decoded for operators.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_protocol::topic_info::Assignment;
use graven_protocol::topics::PARTITIONS_MAX;

use super::stored::{self, CONSUMER, StoredMember};
use super::subscriptions::subscribed_topics;

/// Maximum number of topics decoded for one team of a consumer group. Each restricted client is a
/// team, and all other clients form one team. The limit bounds the memory that a client can waste
/// by subscribing to made-up names.
const TOPICS_MAX: usize = 1024;

/// The members of a consumer group that consume one topic.
///
/// The members of a client with restricted permissions are listed apart from all others, because
/// they form a separate group under the same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Consumers {
    /// The name of the topic that these members consume; `None` if their stored metadata names no
    /// topic.
    pub topic: Option<String>,
    /// The name of the client that these members belong to, if that client has restricted
    /// permissions.
    pub restricted: Option<String>,
    /// Whether the members have yet to get their assignments.
    pub is_rebalancing: bool,
    /// Each member with its partitions of this topic. The member objects are shared between topics.
    pub members: Vec<(Arc<Assignment>, Vec<u32>)>,
}

/// Decodes [`ConsumerGroup::members`](super::table::ConsumerGroup::members). Omits the topics that
/// fail `is_wanted`.
pub fn consumers(stored: &[u8], is_wanted: &dyn Fn(&str) -> bool) -> Vec<Consumers> {
    let mut all = Vec::new();
    for group in stored::decode(stored).unwrap_or_default() {
        let is_rebalancing = group.protocol.is_empty();
        let mut by_topic = BTreeMap::<Option<String>, Vec<_>>::new();
        for member in group.members {
            let mut topics = BTreeMap::<Option<String>, Vec<u32>>::new();
            if group.protocol_type == CONSUMER {
                topics.extend(subscribed_topics(&member).into_iter().map(|topic| (Some(topic), Vec::new())));
                for (topic, partitions) in assigned_in(&member.assignment).unwrap_or_default() {
                    topics.insert(Some(topic), if is_rebalancing { Vec::new() } else { partitions });
                }
            }
            if topics.is_empty() {
                topics.insert(None, Vec::new());
            }

            let StoredMember { id, instance, client_id, host, .. } = member;
            let member = Arc::new(Assignment { member: id, instance, client_id, host, partitions: Vec::new() });
            for (topic, partitions) in topics.into_iter().filter(|(topic, _)| topic.as_deref().is_none_or(is_wanted)) {
                if by_topic.len() < TOPICS_MAX || by_topic.contains_key(&topic) {
                    by_topic.entry(topic).or_default().push((Arc::clone(&member), partitions));
                }
            }
        }

        let restricted = group.owner.is_restricted.then_some(group.owner.name);
        all.extend(by_topic.into_iter().map(|(topic, members)| Consumers {
            topic,
            restricted: restricted.clone(),
            is_rebalancing,
            members,
        }));
    }
    all
}

/// Reads the start of Kafka's `ConsumerProtocolAssignment`: a version, and an array of topics, each
/// with an array of partitions.
fn assigned_in(assignment: &[u8]) -> Option<Vec<(String, Vec<u32>)>> {
    let (count, mut rest) = assignment.get(2..)?.split_first_chunk::<4>()?;
    let mut topics = Vec::new();
    for _ in 0..i32::from_be_bytes(*count) {
        let (len, after_len) = rest.split_first_chunk::<2>()?;
        let (name, after_name) = after_len.split_at_checked(u16::from_be_bytes(*len).into())?;
        let (count, after_count) = after_name.split_first_chunk::<4>()?;
        let bytes = usize::try_from(i32::from_be_bytes(*count)).ok()?.checked_mul(4)?;
        let (numbers, after_numbers) = after_count.split_at_checked(bytes)?;

        let numbers = numbers.as_chunks::<4>().0.iter().map(|number| u32::from_be_bytes(*number));
        let mut partitions: Vec<u32> = numbers.filter(|number| *number < PARTITIONS_MAX).collect();
        partitions.sort_unstable();
        partitions.dedup();
        topics.push((String::from_utf8_lossy(name).into_owned(), partitions));
        rest = after_numbers;
    }
    Some(topics)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assignment_is_read_whole_or_not_at_all() {
        let assignment = b"\0\x01\0\0\0\x01\0\x01t\0\0\0\x03\0\0\0\x02\xff\xff\xff\xff\0\0\0\0";
        assert_eq!(assigned_in(assignment), Some(vec![("t".to_owned(), vec![0, 2])]));
        for end in 0..assignment.len() {
            assert_eq!(assigned_in(&assignment[..end]), None);
        }
    }
}
