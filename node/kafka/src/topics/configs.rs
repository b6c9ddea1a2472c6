//! `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`. The settings are in
//! [`crate::topics::settings`].

use std::collections::{HashMap, HashSet};

use graven_net::tls::Access;
use graven_protocol::stream_retention::{Keep, StreamChanges, StreamRetention};
use graven_protocol::topics::{ChangeTopic, HAS_GROWN, Settings};
use graven_replica::features::streams::table::Stream;

use super::setting_kinds::{DEFAULTS, Kind};
use super::settings::{
    COMPACTION_LAGS, MESSAGE_BYTES, POLICY, RETENTION_BYTES, RETENTION_MS, SettingLimits, TIMESTAMP_TYPE,
    check_compaction_lags, clock, deletes, items, retention_of,
};
use crate::cluster::brokers::voters;
use crate::connection::session::Session;
use crate::errors::{Code, Error};
use crate::wire::{Decoded, Reader, Writer};

/// Kafka's codes for resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;
/// Maximum number of brokers that one `DescribeConfigs` request describes. Any resource name is
/// accepted as a broker, so without a limit many short names would cause a huge response.
const BROKERS_MAX: usize = 256;
/// Kafka's code for a setting whose value was set for the topic.
const SET_FOR_TOPIC: i8 = 1;
/// Kafka's code for a setting that has its default value.
const DEFAULT: i8 = 5;
/// Kafka's codes for the operations of `IncrementalAlterConfigs`.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

/// The settings that were set explicitly for a topic. The retention settings come from the topic's
/// stream, because clients of other protocols may have changed them.
fn settings_of(topic: &Stream) -> Settings {
    let mut settings = topic.settings().clone();
    let retention = topic.retention();
    settings.remove(HAS_GROWN);
    let is_sized_only = retention.keep == Keep::AsLog && retention.keep_bytes.is_some();
    if retention_of(&settings).is_ok_and(|stored| stored == retention) {
        if is_sized_only {
            settings.insert(RETENTION_MS.to_owned(), "-1".to_owned());
        }
        return settings;
    }

    let has_limit = matches!(retention.keep, Keep::For(_)) || retention.keep_bytes.is_some();
    if has_limit && !deletes(&settings) {
        let policy = Vec::from_iter(items(&settings[POLICY]).chain(["delete"])).join(",");
        settings.insert(POLICY.to_owned(), policy);
    }

    let ms = match retention.keep {
        // A stream with its own size limit is exempt from the log's retention.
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

/// The default settings that clients and their tools expect a topic or a broker to report.
fn defaults(session: &Session, kind: i8) -> Vec<(&'static str, String)> {
    let node = &session.port.node;
    let voters = voters(&node.members().borrow()).len();
    let retention_ms = node.config().retention.age.map_or("-1".to_owned(), |age| age.as_millis().to_string());
    let message_bytes = node.config().limits.max_record_bytes.to_string();
    let common =
        [("compression.type", "uncompressed".to_owned()), ("min.insync.replicas", (voters / 2 + 1).to_string())];

    let rules = &node.config().kafka.rules;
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
            ("auto.create.topics.enable", rules.auto_create_topics.to_string()),
            ("group.initial.rebalance.delay.ms", rules.group_initial_delay.as_millis().to_string()),
            ("group.max.session.timeout.ms", rules.group_max_session.as_millis().to_string()),
            ("group.min.session.timeout.ms", rules.group_min_session.as_millis().to_string()),
            ("default.replication.factor", voters.to_string()),
            ("delete.topic.enable", "true".to_owned()),
            ("log.cleanup.policy", "delete".to_owned()),
            ("log.retention.ms", retention_ms),
            ("message.max.bytes", message_bytes),
            ("num.partitions", rules.partitions.to_string()),
        ]
    };

    let fixed = DEFAULTS.iter().filter(|_| kind == TOPIC).map(|(name, value)| (*name, (*value).to_owned()));
    own.into_iter().chain(common).chain(fixed).collect()
}

fn described(name: &str, value: &str) -> String {
    Kind::of(name).map_or_else(|| value.to_owned(), |kind| kind.canonical(value))
}

/// A setting as a response reports it.
#[derive(Debug)]
pub(crate) struct ConfigEntry {
    pub(crate) name: String,
    pub(crate) value: String,
    /// Kafka's code for the source of the value.
    pub(crate) source: i8,
}

impl ConfigEntry {
    fn new(name: &str, value: String, source: i8) -> ConfigEntry {
        ConfigEntry { name: name.to_owned(), value, source }
    }
}

/// All settings of a topic that is created with the settings `own`.
pub(crate) fn of_new_topic(session: &Session, own: &Settings) -> Vec<ConfigEntry> {
    let defaults = defaults(session, TOPIC).into_iter().filter(|(name, _)| !own.contains_key(*name));
    let own = own.iter().map(|(name, value)| ConfigEntry::new(name, value.clone(), SET_FOR_TOPIC));
    own.chain(defaults.map(|(name, value)| ConfigEntry::new(name, value, DEFAULT))).collect()
}

pub(crate) async fn describe(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let mut resources = from.array(|from| Ok((from.i8()?, from.string()?, from.values(Reader::string)?)))?;
    // Deduplicate: repeated entries would let a small request cause a huge response.
    let mut seen = HashSet::new();
    resources.retain(|(kind, name, _)| seen.insert((*kind, *name)));
    let has_synonyms = from.bool()?;

    let mut lookup = session.lookup();
    let mut results = Vec::new();
    let mut brokers = 0;
    for (kind, name, keys) in resources {
        brokers += usize::from(kind == BROKER);
        let own = match kind {
            TOPIC => lookup.find_current(name, 0, Access::Read).await.map(|partition| settings_of(&partition.topic)),
            BROKER if brokers <= BROKERS_MAX => Ok(Settings::new()),
            BROKER => Err(Code::InvalidRequest.because("the request names too many brokers")),
            _ => Err(Code::InvalidRequest.because("only topics and brokers have settings")),
        };

        let mut values = Vec::new();
        if let Ok(own) = &own {
            let defaults = defaults(session, kind).into_iter().filter(|(name, _)| !own.contains_key(*name));
            values
                .extend(own.iter().map(|(name, value)| ConfigEntry::new(name, described(name, value), SET_FOR_TOPIC)));
            values.extend(defaults.map(|(name, value)| ConfigEntry::new(name, value, DEFAULT)));
            values.retain(|entry| keys.is_empty() || keys.contains(&entry.name.as_str()));
        }
        results.push((own.map(drop), kind, name, values));
    }

    to.throttle_since(0).array(results, |to, (result, kind, name, values)| {
        to.error(&result).i8(kind).string(name).array(values, |to, ConfigEntry { name, value, source }| {
            let is_read_only = kind != TOPIC;
            let is_secret = false;
            to.string(&name).string(&value).bool(is_read_only).i8(source).bool(is_secret);
            to.array(has_synonyms.then_some(()), |to, ()| to.string(&name).string(&value).i8(source));
            let description = None;
            to.since(3, |to| to.i8(Kind::of(&name).map_or(0, Kind::code)).nullable_string(description))
        })
    });
    Ok(())
}

/// A change of one setting.
struct Edit<'a> {
    name: &'a str,
    operation: i8,
    value: Option<&'a str>,
}

/// A topic or a broker, with the changes of its settings.
struct Resource<'a> {
    kind: i8,
    name: &'a str,
    edits: Vec<Edit<'a>>,
}

impl<'a> Resource<'a> {
    fn read(from: &mut Reader<'a>, read_operation: fn(&mut Reader<'a>) -> Decoded<i8>) -> Decoded<Resource<'a>> {
        let kind = from.i8()?;
        let name = from.string()?;
        let edits = from.array(|from| {
            Ok(Edit { name: from.string()?, operation: read_operation(from)?, value: from.nullable_string()? })
        })?;
        Ok(Resource { kind, name, edits })
    }
}

/// What happens to the settings that a request does not mention.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unnamed {
    Kept,
    Deleted,
}

/// Answers `IncrementalAlterConfigs`.
pub(crate) async fn alter(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let resources = from.array(|from| Resource::read(from, Reader::i8))?;
    change(session, resources, Unnamed::Kept, from, to).await
}

/// Answers `AlterConfigs`, which replaces all settings of a topic.
pub(crate) async fn replace(session: &Session, from: &mut Reader<'_>, to: &mut Writer) -> Decoded<()> {
    let resources = from.array(|from| Resource::read(from, |_| Ok(SET)))?;
    change(session, resources, Unnamed::Deleted, from, to).await
}

async fn change(
    session: &Session,
    resources: Vec<Resource<'_>>,
    unnamed: Unnamed,
    from: &mut Reader<'_>,
    to: &mut Writer,
) -> Decoded<()> {
    let validate_only = from.bool()?;
    let mut lookup = session.lookup();
    let mut results = Vec::new();
    let mut counts: HashMap<(i8, &str), usize> = HashMap::new();
    for Resource { kind, name, .. } in &resources {
        *counts.entry((*kind, *name)).or_default() += 1;
    }

    for Resource { kind, name, edits } in resources {
        let alter = async {
            if counts[&(kind, name)] > 1 {
                return Err(Code::InvalidRequest.because("the request names this resource more than once"));
            }
            if kind != TOPIC {
                return Err(Code::InvalidRequest
                    .because("only topics can be changed; a node's settings are in its graven.toml"));
            }
            check_form(&edits)?;
            session.service.may_write().map_err(Error::of_admin)?;

            let topic = lookup.find_current(name, 0, Access::Write).await?.topic;
            let stored = settings_of(&topic);
            let edits = if unnamed == Unnamed::Kept { edits } else { differences(&topic, &stored, edits) };
            let change = edited(&topic, &stored, &edits, SettingLimits::of(&session.port.node))?;
            if validate_only { Ok(()) } else { session.service.run(&change).await.map_err(Error::of_admin) }
        };
        results.push((alter.await, kind, name));
    }

    to.throttle_since(0).array(results, |to, (result, kind, name)| to.error(&result).i8(kind).string(name));
    Ok(())
}

/// Refuses edits that are invalid for any topic.
fn check_form(edits: &[Edit<'_>]) -> Result<(), Error> {
    let mut seen = HashSet::new();
    for &Edit { name, operation, value } in edits {
        let is_repeated = !seen.insert(name);
        let why = match (operation, value) {
            _ if is_repeated => "is changed more than once",
            (DELETE, _) | (SET | APPEND | SUBTRACT, Some(_)) => continue,
            _ => "has no value, or an unknown operation",
        };
        return Err(Code::InvalidRequest.because(format!("{name} {why}")));
    }
    Ok(())
}

/// Computes the edits that turn the settings `stored` into `wanted`. A value that the client sends
/// back unchanged causes no edit. This preserves what Kafka's settings cannot express: the
/// retention `until-read`, and any retention set on individual partitions.
fn differences<'a>(topic: &Stream, stored: &'a Settings, mut wanted: Vec<Edit<'a>>) -> Vec<Edit<'a>> {
    let is_unwanted = |name: &&String| wanted.iter().all(|edit| edit.name != name.as_str());
    let deleted: Vec<Edit<'a>> =
        stored.keys().filter(is_unwanted).map(|name| Edit { name, operation: DELETE, value: None }).collect();

    // Drop the edits that change nothing, with one exception. A stream with a size limit and no age
    // limit reports an unlimited `retention.ms`, but does not store that value. Keep the edit that
    // stores it. Otherwise, removing the size limit would make the log's age limit apply.
    let is_implied = |name: &str| name == RETENTION_MS && topic.retention().keep == Keep::AsLog;
    wanted.retain(|Edit { name, value, .. }| {
        let before = stored.get(*name).map(|before| described(name, before));
        before != value.map(|value| described(name, value)) || is_implied(name)
    });
    wanted.extend(deleted);
    wanted
}

fn edited(topic: &Stream, stored: &Settings, edits: &[Edit<'_>], limits: SettingLimits) -> Result<ChangeTopic, Error> {
    let mut settings = stored.clone();
    for &Edit { name, operation, value } in edits {
        let before = settings.remove(name).unwrap_or_else(|| if name == POLICY { "delete" } else { "" }.to_owned());
        let value = value.unwrap_or_default();
        let without = |list, others| items(list).filter(move |item| items(others).all(|other| other != *item));
        let after = match operation {
            SET => value.to_owned(),
            DELETE => continue,
            _ if !Kind::of(name).is_some_and(Kind::is_list) => {
                return Err(Code::InvalidConfig.because(format!("{name} is not a list")));
            }
            APPEND => items(&before).chain(without(value, &before)).collect::<Vec<_>>().join(","),
            _ => without(&before, value).collect::<Vec<_>>().join(","),
        };
        settings.insert(name.to_owned(), after);
    }

    // Earlier versions of graven stored any setting, even an invalid one. Check only the edited
    // settings.
    limits.check(settings.iter().filter(|(name, value)| stored.get(*name) != Some(value)))?;
    if COMPACTION_LAGS.iter().any(|name| settings.get(*name) != stored.get(*name)) {
        check_compaction_lags(&settings)?;
    }
    if clock(&settings) != clock(stored) {
        let why = format!("{TIMESTAMP_TYPE} is set when a topic is created, because it applies to all of its records");
        return Err(Code::InvalidConfig.because(why));
    }

    // A retention that Kafka's settings cannot express, such as `until-read`, is kept unless the
    // request edits the retention.
    let StreamRetention { keep, keep_bytes } = retention_of(&settings)?;
    let policy = |settings: &Settings| settings.get(POLICY).map_or("delete", String::as_str).to_owned();
    let is_edited = |setting| policy(&settings) != policy(stored) || edits.iter().any(|edit| edit.name == setting);
    let changes = StreamChanges {
        keep: is_edited(RETENTION_MS).then_some(keep),
        keep_bytes: is_edited(RETENTION_BYTES).then_some(keep_bytes),
        ttl_seconds: None,
    };
    Ok(ChangeTopic { id: topic.info.id, partitions: None, settings: Some(settings), changes })
}
