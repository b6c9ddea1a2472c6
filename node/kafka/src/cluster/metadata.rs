//! `Metadata` and `FindCoordinator`: the Raft leader leads every partition and coordinates every
//! group and transaction.

use std::sync::Arc;

use graven_net::tls::Access;
use graven_protocol::topics::Settings;
use graven_replica::features::streams::table::Stream;

use super::brokers::Cluster;
use crate::connection::session::{Lookup, Session, is_internal_name, is_topic_name};
use crate::errors::{Code, Error};
use crate::topics;
use crate::topics::ids::TopicId;
use crate::wire::{Decoded, Reader, Writer};

/// The key type with which a `FindCoordinator` request asks for a consumer group's coordinator.
const GROUP: i8 = 0;
/// The key type with which a `FindCoordinator` request asks for a transaction's coordinator.
const TRANSACTION: i8 = 1;
/// The value of Kafka's "authorized operations" field that means "not provided".
pub(crate) const NO_OPERATIONS: i32 = i32::MIN;

/// How a request names a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TopicRef<'a> {
    Name(&'a str),
    Id(TopicId),
}

impl<'a> TopicRef<'a> {
    fn read(from: &mut Reader<'a>) -> Decoded<TopicRef<'a>> {
        let id = from.since(10, TopicId::read)?.unwrap_or_default();
        let name = if from.version >= 10 { from.nullable_string()? } else { Some(from.string()?) };
        Ok(name.filter(|_| id == TopicId::NONE).map_or(TopicRef::Id(id), TopicRef::Name))
    }

    fn name(&self) -> Option<String> {
        match self {
            TopicRef::Name(name) => Some((*name).to_owned()),
            TopicRef::Id(_) => None,
        }
    }
}

/// One topic in a metadata response: either the topic's stream, or the requested name or id with an
/// error code that says why the topic is missing.
type Listed<'a> = Result<Arc<Stream>, (TopicRef<'a>, Code)>;

pub(crate) async fn metadata(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    // Version 0 of the request cannot encode a null list, so an empty list there asks for all
    // topics.
    let asked = from.nullable_array(TopicRef::read)?.filter(|asked| from.version > 0 || !asked.is_empty());
    let may_create = from.since(4, Reader::bool)?.unwrap_or(true);

    let node = &session.port.node;
    let mut lookup = session.lookup();
    let mut cluster = session.port.brokers.cluster(node).await;
    if cluster.serving.is_some() && asked.as_ref().is_none_or(|asked| !asked.is_empty()) {
        let names = asked.as_ref().and_then(|asked| asked.iter().map(TopicRef::name).collect());
        // A node that cannot catch up answers with the topics that it knows. A leader then names no
        // broker for them, because it would accept keys in their outdated partitions.
        if lookup.catch_up_on_routing(names).await.is_err() && node.confirm_leadership().await {
            cluster.serving = None;
        }
    }
    let topics = match asked {
        Some(asked) => find_all(session, &mut lookup, asked, may_create).await,
        None => session.service.cached_streams(is_topic_name).await.unwrap_or_default().into_iter().map(Ok).collect(),
    };

    to.throttle_since(3).array(&cluster.brokers, |to, broker| {
        to.i32(broker.id)
            .string(&broker.host)
            .i32(broker.port.into())
            .since(1, |to| to.nullable_string(broker.rack.as_deref()))
    });
    to.since(2, |to| to.string(&format!("{:032x}", node.identity().cluster)));
    to.since(1, |to| to.i32(cluster.serving.unwrap_or(-1)));

    to.array(&topics, |to, topic| {
        let (name, id) = match topic {
            Ok(topic) => (Some(&*topic.info.name), session.topic_id(&topic.info.name, topic.info.id)),
            Err((TopicRef::Name(name), _)) => (Some(*name), TopicId::NONE),
            Err((TopicRef::Id(id), _)) => ((to.version < 12).then_some(""), *id),
        };
        let partitions = topic.as_ref().map(|topic| topic.partitions()).map_err(|(_, code)| *code);
        to.code(&partitions).nullable_string(name).since(10, |to| id.write(to)).since(1, |to| to.bool(false));
        to.array(0..partitions.unwrap_or(0), |to, number| write_partition(to, number, &cluster));
        to.since(8, |to| to.i32(NO_OPERATIONS))
    });
    if (8..=10).contains(&to.version) {
        to.i32(NO_OPERATIONS);
    }
    Ok(())
}

async fn find_all<'a>(
    session: &Session,
    lookup: &mut Lookup<'_>,
    mut asked: Vec<TopicRef<'a>>,
    may_create: bool,
) -> Vec<Listed<'a>> {
    asked.sort_unstable();
    asked.dedup();

    let mut topics = Vec::new();
    let mut ids = Vec::new();
    for asked in asked {
        match asked {
            TopicRef::Name(name) => {
                topics.push(find(session, lookup, name, may_create).await.map_err(|code| (asked, code)))
            }
            TopicRef::Id(id) => ids.push(id),
        }
    }
    for (found, id) in session.topics_by_id(lookup, &ids).await.into_iter().zip(ids) {
        topics.push(found.map_err(|code| (TopicRef::Id(id), topic_code(code))));
    }
    topics
}

/// Finds a topic. Creates it if it is missing and the caller may create topics.
async fn find(session: &Session, lookup: &mut Lookup<'_>, name: &str, may_create: bool) -> Result<Arc<Stream>, Code> {
    if !is_topic_name(name) {
        return Err(Code::InvalidTopic);
    }

    let rules = &session.port.node.config().kafka.rules;
    let may_create = may_create && rules.auto_create_topics && !is_internal_name(name);
    let found = match lookup.find(name, 0, Access::Read).await {
        Err(Error { code: Code::UnknownTopicOrPartition, .. }) if may_create && session.service.may_write().is_ok() => {
            match topics::create_one(session, name, rules.partitions, Settings::new()).await {
                Ok(_) | Err(Error { code: Code::TopicAlreadyExists, .. }) => {
                    session.lookup().find(name, 0, Access::Read).await
                }
                Err(error) => Err(error),
            }
        }
        found => found,
    };
    found.map(|partition| partition.topic).map_err(|error| topic_code(error.code))
}

/// Replaces error codes that clients do not expect in topic metadata with a retriable code.
fn topic_code(code: Code) -> Code {
    match code {
        Code::UnknownTopicOrPartition
        | Code::UnknownTopicId
        | Code::TopicAuthorizationFailed
        | Code::PolicyViolation => code,
        _ => Code::LeaderNotAvailable,
    }
}

fn write_partition<'a>(to: &'a mut Writer, number: u32, cluster: &Cluster) -> &'a mut Writer {
    let is_up = |id: &&i32| cluster.brokers.iter().any(|broker| broker.id == **id);
    let (up, down): (Vec<i32>, Vec<i32>) = cluster.voters.iter().partition(is_up);
    to.code(&cluster.serving.ok_or(Code::LeaderNotAvailable)).i32(number as i32).i32(cluster.serving.unwrap_or(-1));
    // Report no leader epoch (-1), because a committed record is never truncated. The Raft term
    // cannot serve as the epoch: it can decrease after a restore, and clients ignore responses
    // whose epoch has decreased.
    to.since(7, |to| to.i32(-1)).values(&cluster.voters, |to, id| to.i32(*id));
    to.values(up, Writer::i32).since(5, |to| to.values(down, Writer::i32))
}

pub(crate) async fn find_coordinator(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let _key = (from.version < 4).then(|| from.string()).transpose()?;
    let kind = from.since(1, Reader::i8)?.unwrap_or(GROUP);
    let keys = from.since(4, |from| from.values(Reader::string))?;

    let found = if kind == GROUP || kind == TRANSACTION {
        let leader = session.port.brokers.cluster(&session.port.node).await.leader;
        leader.ok_or_else(|| Code::CoordinatorNotAvailable.because("no node with a Kafka port leads"))
    } else {
        Err(Code::UnsupportedVersion.because("graven coordinates only consumer groups and transactions"))
    };

    let (id, host, port) = found.as_ref().map_or((-1, "", -1), |broker| (broker.id, &*broker.host, broker.port.into()));
    to.throttle_since(1);
    match keys {
        Some(keys) => to.array(keys, |to, key| to.string(key).i32(id).string(host).i32(port).error(&found)),
        None if to.version >= 1 => to.error(&found).i32(id).string(host).i32(port),
        None => to.code(&found.as_ref().map_err(|error| error.code)).i32(id).string(host).i32(port),
    };
    Ok(())
}
