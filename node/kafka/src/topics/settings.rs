//! The settings of a topic: their meaning, and the values that are accepted.
//!
//! Each setting is either applied, refused, or ignored because it only tunes Kafka's own storage.
//! `docs/use/kafka.md` lists them. Topics created by earlier versions of graven may have any
//! setting, so the functions that read settings ignore invalid values.

use std::ops::RangeInclusive;
use std::time::Duration;

use graven_net::wall_clock::now_ms;
use graven_node::handle::NodeHandle;
use graven_protocol::archive::CLEANUP_POLICY;
use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::topics::Settings;

use super::setting_kinds::Kind;
use crate::batch::{Clock, HEADER_BYTES, RECORD_BYTES_MIN};
use crate::cluster::brokers::voters;
use crate::errors::{Code, Error};

pub(crate) const POLICY: &str = CLEANUP_POLICY;
pub(crate) const RETENTION_MS: &str = "retention.ms";
pub(crate) const RETENTION_BYTES: &str = "retention.bytes";
pub(crate) const MESSAGE_BYTES: &str = "max.message.bytes";
pub(crate) const TIMESTAMP_TYPE: &str = "message.timestamp.type";
/// The bounds of the time after which a record is compacted.
pub(crate) const COMPACTION_LAGS: [&str; 2] = ["min.compaction.lag.ms", "max.compaction.lag.ms"];
const BEFORE_MS: &str = "message.timestamp.before.max.ms";
const AFTER_MS: &str = "message.timestamp.after.max.ms";
/// The setting with which Kafka before 4.0 limited how far a record's timestamp may lie in the past
/// or in the future.
const DIFFERENCE_MS: &str = "message.timestamp.difference.max.ms";

/// The properties of the cluster against which a topic's settings are validated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SettingLimits {
    record_bytes: usize,
    /// The quorum size: the minimum number of nodes that store an acknowledged record.
    majority: usize,
    /// Whether the leader archives records once they reach a certain age. A topic can set
    /// `max.compaction.lag.ms` only if it does.
    compacts_by_age: bool,
}

impl SettingLimits {
    pub(crate) fn of(node: &NodeHandle) -> SettingLimits {
        let majority = voters(&node.members().borrow()).len() / 2 + 1;
        let compacts_by_age = node.config().archive.after.is_some();
        SettingLimits { record_bytes: node.config().limits.max_record_bytes, majority, compacts_by_age }
    }

    /// Refuses unknown settings, invalid values, and settings that ask for a guarantee which the
    /// cluster cannot provide.
    pub(crate) fn check<'a>(self, settings: impl IntoIterator<Item = (&'a String, &'a String)>) -> Result<(), Error> {
        for (name, value) in settings {
            let refuse = |why| Code::InvalidConfig.because(format!("{name}={value} is refused: {why}"));
            self.check_one(name, value.trim()).map_err(refuse)?;
        }
        Ok(())
    }

    fn check_one(self, name: &str, value: &str) -> Result<(), String> {
        Kind::of(name).ok_or("a topic has no such setting")?.check(value)?;
        let number = value.parse::<u64>().unwrap_or(0);
        let limit = self.record_bytes as u64;

        match name {
            // Allow for the batch framing, which Kafka's size limit includes. Kafka's default limit
            // is 12 bytes above graven's default limit on a record.
            MESSAGE_BYTES if number > limit + (HEADER_BYTES + RECORD_BYTES_MIN) as u64 => {
                Err(format!("a record has at most {limit} bytes; raise limits.max_record_bytes on all nodes"))
            }
            "max.decompressed.message.bytes" if number < limit => {
                Err(format!("the only such limit is limits.max_record_bytes, which is {limit}"))
            }
            "min.insync.replicas" if number > self.majority as u64 => {
                Err(format!("a record is acknowledged when a majority has it, which is {}", self.majority))
            }
            "max.compaction.lag.ms" if number != i64::MAX as u64 && !self.compacts_by_age => {
                Err("that needs an archive.after other than \"never\"".to_owned())
            }
            "remote.storage.enable" if value.eq_ignore_ascii_case("true") => {
                Err("graven has no remote storage".to_owned())
            }
            // Accept all other settings. Each of them is applied, or only tunes Kafka's own
            // storage, or permits something that graven never does.
            _ => Ok(()),
        }
    }
}

/// Fails if `min.compaction.lag.ms` exceeds `max.compaction.lag.ms`.
pub(crate) fn check_compaction_lags(settings: &Settings) -> Result<(), Error> {
    match COMPACTION_LAGS.map(|name| settings.get(name)?.trim().parse::<i64>().ok()) {
        [Some(min), Some(max)] if min > max => {
            Err(Code::InvalidConfig.because(format!("min.compaction.lag.ms={min} exceeds max.compaction.lag.ms={max}")))
        }
        _ => Ok(()),
    }
}

pub(crate) fn clock(settings: &Settings) -> Clock {
    let is_append_time = settings.get(TIMESTAMP_TYPE).is_some_and(|kind| kind.trim() == "LogAppendTime");
    if is_append_time { Clock::Append } else { Clock::Producer }
}

/// The range of record timestamps that the topic currently accepts from producers.
pub(crate) fn allowed_timestamps(settings: &Settings) -> RangeInclusive<i64> {
    let distance = |name: &str| {
        let value = settings.get(name).or(settings.get(DIFFERENCE_MS))?;
        value.trim().parse::<i64>().ok().filter(|ms| *ms >= 0 && clock(settings) == Clock::Producer)
    };
    let first = distance(BEFORE_MS).map_or(i64::MIN, |ms| now_ms().cast_signed().saturating_sub(ms));
    first..=distance(AFTER_MS).map_or(i64::MAX, |ms| now_ms().cast_signed().saturating_add(ms))
}

/// Whether the topic's `cleanup.policy` allows deleting old records.
pub(crate) fn deletes(settings: &Settings) -> bool {
    settings.get(POLICY).is_none_or(|policy| items(policy).any(|item| item == "delete"))
}

pub(crate) fn max_message_bytes(settings: &Settings) -> Option<usize> {
    settings.get(MESSAGE_BYTES)?.trim().parse().ok()
}

pub(crate) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// The retention that a topic's settings ask for.
pub(crate) fn retention_of(settings: &Settings) -> Result<StreamRetention, Error> {
    let number = |name: &str| {
        let wrong = |value| Code::InvalidConfig.because(format!("{name} is {value:?}, it must be a number"));
        settings.get(name).map(|value| value.trim().parse::<i64>().map_err(|_| wrong(value))).transpose()
    };
    let ms = number(RETENTION_MS)?;
    let bytes = number(RETENTION_BYTES)?;
    if !deletes(settings) {
        return Ok(StreamRetention { keep: Keep::Forever, keep_bytes: None });
    }

    let limit = |number: i64| u64::try_from(number).ok().map(|number| number.max(1));
    let keep = ms.map_or(Keep::AsLog, |ms| limit(ms).map_or(Keep::Forever, |ms| Keep::For(Duration::from_millis(ms))));
    Ok(StreamRetention { keep, keep_bytes: bytes.and_then(limit) })
}
