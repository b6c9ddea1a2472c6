//! `CreateTopics`, `CreatePartitions` and `DeleteTopics`. Every node has every partition, so
//! replication factors and assignments of replicas are accepted and have no effect.

pub(crate) mod configs;
pub(crate) mod ids;
pub(crate) mod setting_kinds;
pub(crate) mod settings;

use std::collections::{BTreeMap, HashMap};

use graven_net::server::Request;
use graven_net::tls::Access;
use graven_protocol::stream_retention::CreateStream;
use graven_protocol::streams::StreamAttributes;
use graven_protocol::topics::{ChangeTopic, CreateTopic, PARTITIONS_MAX, Settings};

use self::configs::ConfigEntry;
use self::ids::{TopicId, unknown_id};
use self::settings::{SettingLimits, check_compaction_lags, retention_of};
use super::errors::{Code, Error};
use super::wire::{Decoded, Reader, Writer};
use crate::cluster::brokers::voters;
use crate::connection::session::{Lookup, Session, is_internal_name, is_topic_name};

pub(crate) async fn create(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let topics = from.array(|from| {
        let name = from.string()?;
        let partitions = from.i32()?;
        let replicas = from.i16()?;
        let assigned = from.array(|from| Ok((from.i32()?, from.values(Reader::i32)?)))?.len();
        let settings = from.array(|from| Ok((from.string()?, from.nullable_string()?)))?;
        let implied = if assigned > 0 {
            assigned as i32
        } else {
            session.port.node.config().kafka.rules.partitions.cast_signed()
        };
        Ok((name, if partitions == -1 { implied } else { partitions }, replicas, settings))
    })?;
    let _timeout = from.i32()?;
    let validate_only = from.bool()?;

    let mut results = Vec::new();
    let mut lookup = session.lookup();
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for (name, ..) in &topics {
        *counts.entry(name).or_default() += 1;
    }

    for (name, partitions, replicas, settings) in topics {
        let Some(count) = counts.remove(name) else { continue };
        let create = async {
            if count > 1 {
                return Err(Code::InvalidRequest.because("the request names this topic more than once"));
            }
            if !is_topic_name(name) {
                return Err(Code::InvalidTopic
                    .because("a topic's name has 1 to 249 letters, digits, dots, dashes and underscores"));
            }
            if is_internal_name(name) {
                return Err(Code::InvalidRequest.because(format!("{name} is the name of an internal topic of Kafka")));
            }

            let checked = match validate(session, partitions, replicas, &settings) {
                Ok(topic) if !validate_only => {
                    let id = create_one(session, name, topic.partitions, topic.settings.clone()).await?;
                    return Ok(Created { id, ..topic });
                }
                checked => checked,
            };

            session.service.may_write().map_err(Error::of_admin)?;
            // Check for an existing topic first: programs try to create their topics at every
            // start, and expect the error "already exists".
            match lookup.find_current(name, 0, Access::Write).await {
                Ok(_) => Err(exists(name)),
                Err(Error { code: Code::UnknownTopicOrPartition, .. }) => checked,
                Err(error) => Err(error),
            }
        };
        results.push((name, create.await));
    }

    to.throttle_since(2).array(results, |to, (name, result)| write_created(session, to.string(name), &result));
    Ok(())
}

/// Validates a new topic, in the order in which Kafka does.
fn validate(
    session: &Session,
    partitions: i32,
    replicas: i16,
    given: &[(&str, Option<&str>)],
) -> Result<Created, Error> {
    // If a name is repeated, its last value counts.
    let given: BTreeMap<&str, Option<&str>> = given.iter().copied().collect();
    let mut settings = Settings::new();
    for (name, value) in given {
        let value = value.ok_or_else(|| Code::InvalidConfig.because(format!("{name} has no value")))?;
        settings.insert(name.to_owned(), value.to_owned());
    }
    SettingLimits::of(&session.port.node).check(&settings)?;
    check_compaction_lags(&settings)?;

    if replicas == 0 || replicas < -1 {
        return Err(Code::InvalidReplicationFactor.because("the replication factor is positive, or -1"));
    }
    Ok(Created { id: TopicId::NONE, partitions: checked_partitions(partitions)?, settings })
}

/// A topic that was created, or only validated.
#[derive(Debug)]
struct Created {
    id: TopicId,
    partitions: u32,
    settings: Settings,
}

fn write_created<'a>(session: &Session, to: &'a mut Writer, result: &Result<Created, Error>) -> &'a mut Writer {
    to.since(7, |to| result.as_ref().map_or(TopicId::NONE, |created| created.id).write(to)).error(result);
    to.since(5, |to| {
        let Ok(created) = result else { return to.i32(-1).i16(-1).len(0) };
        to.i32(created.partitions as i32).i16(voters(&session.port.node.members().borrow()).len() as i16);
        to.array(configs::of_new_topic(session, &created.settings), |to, ConfigEntry { name, value, source }| {
            let is_read_only = false;
            let is_secret = false;
            to.string(&name).string(&value).bool(is_read_only).i8(source).bool(is_secret)
        })
    })
}

pub(crate) async fn create_one(
    session: &Session,
    name: &str,
    partitions: u32,
    settings: Settings,
) -> Result<TopicId, Error> {
    let attributes = StreamAttributes::default();
    let retention = retention_of(&settings)?;
    let stream = CreateStream { name: name.to_owned(), attributes, is_closed: false, source: None, retention };
    let (id, is_new) =
        session.service.run(&CreateTopic { stream, partitions, settings }).await.map_err(Error::of_admin)?;
    if is_new { Ok(session.topic_id(name, id)) } else { Err(exists(name)) }
}

/// The error for an existing topic. It has Kafka's exact wording, because some programs match on
/// it.
fn exists(name: &str) -> Error {
    Code::TopicAlreadyExists.because(format!("Topic '{name}' already exists."))
}

fn checked_partitions(count: i32) -> Result<u32, Error> {
    let count = u32::try_from(count).ok().filter(|count| (1..=PARTITIONS_MAX).contains(count));
    count.ok_or_else(|| Code::InvalidPartitions.because(format!("a topic has 1 to {PARTITIONS_MAX} partitions")))
}

pub(crate) async fn grow(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let topics = from.array(|from| Ok((from.string()?, from.i32()?, from.array(|from| from.values(Reader::i32))?)))?;
    let _timeout = from.i32()?;
    let validate_only = from.bool()?;

    let mut results = Vec::new();
    let mut lookup = session.lookup();
    for (name, count, _assignments) in topics {
        let grow = async {
            session.service.may_write().map_err(Error::of_admin)?;
            let topic = lookup.find_current(name, 0, Access::Write).await?.topic;
            let count = checked_partitions(count)?;
            if count <= topic.partitions() {
                return Err(
                    Code::InvalidPartitions.because(format!("the topic has {} partitions already", topic.partitions()))
                );
            }
            let change = ChangeTopic { id: topic.info.id, partitions: Some(count), ..ChangeTopic::default() };
            if validate_only { Ok(()) } else { session.service.run(&change).await.map_err(Error::of_admin) }
        };
        results.push((name, grow.await));
    }

    to.throttle_since(0).array(results, |to, (name, result)| to.string(name).error(&result));
    Ok(())
}

pub(crate) async fn delete(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let topics = match from.since(6, |from| from.array(|from| Ok((from.nullable_string()?, TopicId::read(from)?))))? {
        Some(topics) => topics,
        None => from.values(|from| Ok((Some(from.string()?), TopicId::NONE)))?,
    };

    let mut results = Vec::new();
    let mut lookup = session.lookup();
    for (name, id) in topics {
        results.push(match find_deletable(session, &mut lookup, name, id).await {
            Ok((name, id)) => {
                let dropped = session.service.request(&Request::DropStream { id: id.stream() }).await;
                (Some(name), id, dropped.map(drop).map_err(Error::of_admin))
            }
            Err(error) => (name.map(str::to_owned), id, Err(error)),
        });
    }

    to.throttle_since(1).array(results, |to, (name, id, result)| {
        to.nullable_string(name.as_deref()).since(6, |to| id.write(to));
        if to.version >= 5 { to.error(&result) } else { to.code(&result.map_err(Code::from)) }
    });
    Ok(())
}

/// Resolves a topic that is given by name or by id, and returns both its name and its id. Fails
/// unless the caller may delete the topic.
async fn find_deletable(
    session: &Session,
    lookup: &mut Lookup<'_>,
    name: Option<&str>,
    id: TopicId,
) -> Result<(String, TopicId), Error> {
    let topic = match (name, id) {
        (Some(name), TopicId::NONE) => lookup.find_current(name, 0, Access::Write).await?.topic,
        (Some(_), _) | (None, TopicId::NONE) => {
            return Err(Code::InvalidRequest.because("a topic is given either by its name or by its id"));
        }
        (None, id) => {
            lookup.catch_up().await?;
            let topic = session.cached_topics(&[id]).await?.pop().flatten().ok_or_else(unknown_id)?;
            session.service.caller.check_stream(&topic.info.name, Access::Write).map_err(Error::of_admin)?;
            topic
        }
    };
    Ok((topic.info.name.clone(), session.topic_id(&topic.info.name, topic.info.id)))
}
