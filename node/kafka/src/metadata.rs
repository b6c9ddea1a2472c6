//! `Metadata` and `FindCoordinator`: the Raft leader leads every partition and coordinates every
//! group.

use graven_net::tls::Access;
use graven_protocol::topics::Settings;

use super::brokers::Cluster;
use super::errors::{Code, Error};
use super::session::{Lookup, Session, is_internal_name, is_topic_name};
use super::topics;
use super::wire::{Decoded, Reader, Writer};

/// In place of the operations that a caller may do: "not provided".
pub(crate) const NO_OPERATIONS: i32 = i32::MIN;

pub(crate) async fn metadata(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    // Version 0 has no null, and asks for all topics with an empty list.
    let names = from.nullable_array(Reader::string)?.filter(|names| from.version > 0 || !names.is_empty());
    let may_create = from.since(4, Reader::bool)?.unwrap_or(true);
    let (node, mut lookup) = (&session.port.node, session.lookup());
    let cluster = session.port.brokers.cluster(node).await;
    if cluster.serving.is_some() && names.as_ref().is_none_or(|names| !names.is_empty()) {
        // Without a confirmation, the topics that this node knows are still the best answer.
        let _ = lookup.catch_up().await;
    }
    let mut topics = Vec::new();
    if let Some(mut names) = names {
        names.sort_unstable();
        names.dedup();
        for name in names {
            topics.push((name.to_owned(), partitions(session, &mut lookup, name, may_create).await));
        }
    } else {
        let all = session.service.cached_streams(is_topic_name).await.unwrap_or_default();
        topics.extend(all.iter().map(|topic| (topic.info.name.clone(), Ok(topic.partitions()))));
    }
    to.throttle_since(3).array(&cluster.brokers, |to, broker| {
        to.i32(broker.id).string(&broker.host).i32(broker.port.into()).since(1, |to| to.nullable_string(None))
    });
    to.since(2, |to| to.string(&format!("{:032x}", node.identity().cluster)));
    to.since(1, |to| to.i32(cluster.serving.unwrap_or(-1)));
    to.array(topics, |to, (name, partitions)| {
        to.code(&partitions).string(&name).since(1, |to| to.bool(false));
        to.array(0..partitions.unwrap_or(0), |to, number| write_partition(to, number, &cluster));
        to.since(8, |to| to.i32(NO_OPERATIONS))
    });
    to.since(8, |to| to.i32(NO_OPERATIONS));
    Ok(())
}

/// The number of partitions of a topic, which is created if it is missing and the caller may do so.
async fn partitions(session: &Session, lookup: &mut Lookup<'_>, name: &str, may_create: bool) -> Result<u32, Code> {
    if !is_topic_name(name) {
        return Err(Code::InvalidTopic);
    }
    let may_create = may_create && !is_internal_name(name);
    let found = match lookup.find(name, 0, Access::Read).await {
        Err(Error { code: Code::UnknownTopicOrPartition, .. }) if may_create && session.service.may_write().is_ok() => {
            match topics::create_one(session, name, 1, Settings::new()).await {
                Ok(()) | Err(Error { code: Code::TopicAlreadyExists, .. }) => {
                    session.lookup().find(name, 0, Access::Read).await
                }
                Err(error) => Err(error),
            }
        }
        found => found,
    };
    found.map(|partition| partition.topic.partitions()).map_err(|error| match error.code {
        Code::UnknownTopicOrPartition | Code::TopicAuthorizationFailed | Code::PolicyViolation => error.code,
        _ => Code::LeaderNotAvailable,
    })
}

fn write_partition<'a>(to: &'a mut Writer, number: u32, cluster: &Cluster) -> &'a mut Writer {
    let is_up = |id: &&i32| cluster.brokers.iter().any(|broker| broker.id == **id);
    let (up, down): (Vec<i32>, Vec<i32>) = cluster.voters.iter().partition(is_up);
    to.code(&cluster.serving.ok_or(Code::LeaderNotAvailable)).i32(number as i32).i32(cluster.serving.unwrap_or(-1));
    // There are no leader epochs: a committed record is never truncated.
    to.since(7, |to| to.i32(-1)).array(&cluster.voters, |to, id| to.i32(*id));
    to.array(up, Writer::i32).since(5, |to| to.array(down, Writer::i32))
}

pub(crate) async fn find_coordinator(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let (_key, is_group) = (from.string()?, from.since(1, Reader::i8)?.unwrap_or(0) == 0);
    let found = if is_group {
        let leader = session.port.brokers.cluster(&session.port.node).await.leader;
        leader.ok_or_else(|| Code::CoordinatorNotAvailable.because("no node with a Kafka port leads"))
    } else {
        Err(Code::UnsupportedVersion.because("graven has no transactions"))
    };
    to.throttle_since(1);
    if to.version >= 1 {
        to.error(&found)
    } else {
        to.code(&found.clone().map_err(Code::from))
    };
    match found {
        Ok(broker) => to.i32(broker.id).string(&broker.host).i32(broker.port.into()),
        Err(_) => to.i32(-1).string("").i32(-1),
    };
    Ok(())
}
