//! `DescribeConfigs` and `IncrementalAlterConfigs`. The settings are in [`crate::settings`].

use std::collections::HashSet;

use graven_net::tls::Access;
use graven_protocol::stream_retention::{Keep, StreamChanges, StreamRetention};
use graven_protocol::topics::{ChangeTopic, Settings};
use graven_replica::streams::table::Stream;

use super::errors::{Code, Error};
use super::session::Session;
use super::settings::{
    Limits, MESSAGE_BYTES, POLICY, RETENTION_BYTES, RETENTION_MS, TIMESTAMP_TYPE, clock, items, retention_of,
};
use super::wire::{Decoded, Reader, Writer};

/// Types of resources.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
/// Sources of values.
const SET_FOR_TOPIC: i8 = 1;
const DEFAULT: i8 = 5;

/// A topic's own settings. Its retention is the stream's, which other protocols may have changed.
fn settings_of(topic: &Stream) -> Settings {
    let (mut settings, retention) = (topic.settings().clone(), topic.retention());
    let is_sized_only = retention.keep == Keep::AsLog && retention.keep_bytes.is_some();
    if !is_sized_only && retention_of(&settings).is_ok_and(|stored| stored == retention) {
        return settings;
    }
    let ms = match retention.keep {
        // A limit of its own exempts a stream from the log's retention.
        Keep::AsLog if retention.keep_bytes.is_none() => None,
        Keep::For(age) => Some(age.as_millis().to_string()),
        _ => Some("-1".to_owned()),
    };
    for (name, value) in [(RETENTION_MS, ms), (RETENTION_BYTES, retention.keep_bytes.map(|bytes| bytes.to_string()))] {
        settings.remove(name);
        settings.extend(value.map(|value| (name.to_owned(), value)));
    }
    settings
}

/// The values that clients and their tools expect to find, for a topic or a broker without
/// settings.
fn defaults(session: &Session, kind: i8) -> Vec<(&'static str, String)> {
    let node = &session.port.node;
    let voters = node.members().borrow().present().count();
    let retention_ms = node.config().retention.age.map_or("-1".to_owned(), |age| age.as_millis().to_string());
    let message_bytes = node.config().limits.max_record_bytes.to_string();
    let common =
        [("compression.type", "uncompressed".to_owned()), ("min.insync.replicas", (voters / 2 + 1).to_string())];
    let own = if kind == TOPIC {
        vec![
            (POLICY, "delete".to_owned()),
            (MESSAGE_BYTES, message_bytes),
            (TIMESTAMP_TYPE, "CreateTime".to_owned()),
            (RETENTION_BYTES, "-1".to_owned()),
            (RETENTION_MS, retention_ms),
        ]
    } else {
        vec![
            ("auto.create.topics.enable", "true".to_owned()),
            ("default.replication.factor", voters.to_string()),
            ("log.cleanup.policy", "delete".to_owned()),
            ("log.retention.ms", retention_ms),
            ("message.max.bytes", message_bytes),
            ("num.partitions", "1".to_owned()),
        ]
    };
    own.into_iter().chain(common).collect()
}

/// The name, value and source of each setting of a topic that is created with `own`.
pub(crate) fn of_new_topic(session: &Session, own: &Settings) -> Vec<(String, String, i8)> {
    let defaults = defaults(session, TOPIC).into_iter().filter(|(name, _)| !own.contains_key(*name));
    let own = own.iter().map(|(name, value)| (name.clone(), value.clone(), SET_FOR_TOPIC));
    own.chain(defaults.map(|(name, value)| (name.to_owned(), value, DEFAULT))).collect()
}

pub(crate) async fn describe(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let mut resources = from.array(|from| Ok((from.i8()?, from.string()?, from.values(Reader::string)?)))?;
    // Repetitions would let a small request cause a huge response.
    let mut seen = HashSet::new();
    resources.retain(|(kind, name, _)| seen.insert((*kind, *name)));
    let (has_synonyms, mut lookup, mut results) = (from.bool()?, session.lookup(), Vec::new());
    for (kind, name, keys) in resources {
        let own = match kind {
            TOPIC => lookup.find_current(name, 0, Access::Read).await.map(|partition| settings_of(&partition.topic)),
            BROKER => Ok(Settings::new()),
            _ => Err(Code::InvalidRequest.because("only topics and brokers have settings")),
        };
        let mut values = Vec::new();
        if let Ok(own) = &own {
            let defaults = defaults(session, kind).into_iter().filter(|(name, _)| !own.contains_key(*name));
            values.extend(own.iter().map(|(name, value)| (name.clone(), value.clone(), SET_FOR_TOPIC)));
            values.extend(defaults.map(|(name, value)| (name.to_owned(), value, DEFAULT)));
            values.retain(|(name, ..)| keys.is_empty() || keys.contains(&name.as_str()));
        }
        results.push((own.map(drop), kind, name, values));
    }
    to.throttle_since(0).array(results, |to, (result, kind, name, values)| {
        to.error(&result).i8(kind).string(name).array(values, |to, (name, value, source)| {
            let (is_read_only, is_secret) = (kind != TOPIC, false);
            to.string(&name).string(&value).bool(is_read_only).i8(source).bool(is_secret);
            to.array(has_synonyms.then_some(()), |to, ()| to.string(&name).string(&value).i8(source));
            // Neither a type nor a description.
            to.since(3, |to| to.i8(0).nullable_string(None))
        })
    });
    Ok(())
}

/// A change of one setting: its name, the operation, and a value.
type Edit<'a> = (&'a str, i8, Option<&'a str>);

pub(crate) async fn alter(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let resources = from.array(|from| {
        Ok((from.i8()?, from.string()?, from.array(|from| Ok((from.string()?, from.i8()?, from.nullable_string()?)))?))
    })?;
    let (is_trial, mut lookup, mut results) = (from.bool()?, session.lookup(), Vec::new());
    for (kind, name, edits) in resources {
        let alter = async {
            if kind != TOPIC {
                return Err(Code::InvalidRequest
                    .because("only topics can be changed; a node's settings are in its graven.toml"));
            }
            session.service.may_write().map_err(Error::of_admin)?;
            let topic = lookup.find_current(name, 0, Access::Write).await?.topic;
            let change = edited(&topic, &edits, Limits::of(&session.port.node))?;
            if is_trial { Ok(()) } else { session.service.run(&change).await.map_err(Error::of_admin) }
        };
        results.push((alter.await, kind, name));
    }
    to.throttle_since(0).array(results, |to, (result, kind, name)| to.error(&result).i8(kind).string(name));
    Ok(())
}

fn edited(topic: &Stream, edits: &[Edit<'_>], limits: Limits) -> Result<ChangeTopic, Error> {
    let stored = settings_of(topic);
    let mut settings = stored.clone();
    for &(name, operation, value) in edits {
        let before = settings.remove(name).unwrap_or_else(|| if name == POLICY { "delete" } else { "" }.to_owned());
        let others = |value| items(&before).filter(move |item| items(value).all(|given| given != *item));
        let after = match (operation, value) {
            (0, Some(value)) => value.to_owned(),
            (1, _) => continue,
            (2, Some(value)) => others(value).chain(items(value)).collect::<Vec<_>>().join(","),
            (3, Some(value)) => others(value).collect::<Vec<_>>().join(","),
            _ => {
                return Err(
                    Code::InvalidRequest.because(format!("the change of {name} has no value, or an unknown operation"))
                );
            }
        };
        settings.insert(name.to_owned(), after);
    }
    // Earlier versions stored any setting. Those stay until they are edited.
    limits.check(settings.iter().filter(|(name, value)| stored.get(*name) != Some(value)))?;
    if clock(&settings) != clock(&stored) {
        let why = format!("{TIMESTAMP_TYPE} is set when a topic is created, because it applies to all of its records");
        return Err(Code::InvalidConfig.because(why));
    }
    // A retention that Kafka's settings cannot express, such as `until-read`, stays unless it is
    // edited.
    let StreamRetention { keep, keep_bytes } = retention_of(&settings)?;
    let policy = |settings: &Settings| settings.get(POLICY).map_or("delete", String::as_str).to_owned();
    let is_edited = |setting| policy(&settings) != policy(&stored) || edits.iter().any(|(name, ..)| *name == setting);
    let changes = StreamChanges {
        keep: is_edited(RETENTION_MS).then_some(keep),
        keep_bytes: is_edited(RETENTION_BYTES).then_some(keep_bytes),
        ttl_seconds: None,
    };
    Ok(ChangeTopic { id: topic.info.id, partitions: None, settings: Some(settings), changes })
}
