//! `CreateTopics`, `CreatePartitions` and `DeleteTopics`. Every node has every partition, so
//! replication factors and assignments of replicas are accepted and have no effect.

use graven_net::server::Request;
use graven_net::tls::Access;
use graven_protocol::stream_retention::CreateStream;
use graven_protocol::streams::StreamAttributes;
use graven_protocol::topics::{ChangeTopic, CreateTopic, PARTITIONS_MAX, Settings};

use super::errors::{Code, Error};
use super::session::{Session, is_topic_name};
use super::settings::{Limits, retention_of};
use super::wire::{Decoded, Reader, Writer};

pub(crate) async fn create(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let topics = from.array(|from| {
        let (name, partitions, replicas) = (from.string()?, from.i32()?, from.i16()?);
        let assigned = from.array(|from| Ok((from.i32()?, from.values(Reader::i32)?)))?.len();
        let settings = from.array(|from| Ok((from.string()?, from.nullable_string()?)))?;
        Ok((name, if partitions == -1 { assigned.max(1) as i32 } else { partitions }, replicas, settings))
    })?;
    let (_timeout, is_trial) = (from.i32()?, from.bool()?);
    let (mut results, mut lookup) = (Vec::new(), session.lookup());
    for (name, partitions, replicas, settings) in topics {
        let create = async {
            if !is_topic_name(name) {
                return Err(Code::InvalidTopic
                    .because("a topic's name has 1 to 249 letters, digits, dots, dashes and underscores"));
            }
            if replicas == 0 || replicas < -1 {
                return Err(Code::InvalidReplicationFactor.because("the replication factor is positive, or -1"));
            }
            let partitions = checked_partitions(partitions)?;
            let given = |(name, value): (&str, Option<&str>)| Some((name.to_owned(), value?.to_owned()));
            let settings: Settings = settings.into_iter().filter_map(given).collect();
            let checked = Limits::of(&session.port.node).check(&settings);
            if checked.is_ok() && !is_trial {
                return create_one(session, name, partitions, settings).await;
            }
            session.service.may_write().map_err(Error::of_admin)?;
            // Programs create their topics at each start, and expect that these exist already.
            match lookup.find_current(name, 0, Access::Write).await {
                Ok(_) => Err(exists(name)),
                Err(Error { code: Code::UnknownTopicOrPartition, .. }) => checked,
                Err(error) => Err(error),
            }
        };
        results.push((name, create.await));
    }
    to.throttle_since(2).array(results, |to, (name, result)| to.string(name).error(&result));
    Ok(())
}

pub(crate) async fn create_one(
    session: &Session,
    name: &str,
    partitions: u32,
    settings: Settings,
) -> Result<(), Error> {
    let (attributes, retention) = (StreamAttributes::default(), retention_of(&settings)?);
    let stream = CreateStream { name: name.to_owned(), attributes, is_closed: false, source: None, retention };
    let (_, is_new) =
        session.service.run(&CreateTopic { stream, partitions, settings }).await.map_err(Error::of_admin)?;
    if is_new { Ok(()) } else { Err(exists(name)) }
}

/// The sentence is Kafka's, because some programs look for it.
fn exists(name: &str) -> Error {
    Code::TopicAlreadyExists.because(format!("Topic '{name}' already exists."))
}

fn checked_partitions(count: i32) -> Result<u32, Error> {
    let count = u32::try_from(count).ok().filter(|count| (1..=PARTITIONS_MAX).contains(count));
    count.ok_or_else(|| Code::InvalidPartitions.because(format!("a topic has 1 to {PARTITIONS_MAX} partitions")))
}

pub(crate) async fn grow(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let topics = from.array(|from| Ok((from.string()?, from.i32()?, from.array(|from| from.values(Reader::i32))?)))?;
    let (_timeout, is_trial) = (from.i32()?, from.bool()?);
    let (mut results, mut lookup) = (Vec::new(), session.lookup());
    for (name, count, _assignments) in topics {
        let grow = async {
            session.service.may_write().map_err(Error::of_admin)?;
            let (topic, count) = (lookup.find_current(name, 0, Access::Write).await?.topic, checked_partitions(count)?);
            if count <= topic.partitions() {
                return Err(
                    Code::InvalidPartitions.because(format!("the topic has {} partitions already", topic.partitions()))
                );
            }
            let change = ChangeTopic { id: topic.info.id, partitions: Some(count), ..ChangeTopic::default() };
            if is_trial { Ok(()) } else { session.service.run(&change).await.map_err(Error::of_admin) }
        };
        results.push((name, grow.await));
    }
    to.throttle_since(0).array(results, |to, (name, result)| to.string(name).error(&result));
    Ok(())
}

pub(crate) async fn delete(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let (mut results, mut lookup) = (Vec::new(), session.lookup());
    for name in from.values(Reader::string)? {
        let delete = async {
            let id = lookup.find_current(name, 0, Access::Write).await?.topic.info.id;
            session.service.request(&Request::DropStream { id }).await.map_err(Error::of_admin)
        };
        results.push((name, delete.await.map_err(Code::from)));
    }
    to.throttle_since(1).array(results, |to, (name, result)| to.string(name).code(&result));
    Ok(())
}
