//! The names, types and ranges of a topic's settings, as Kafka 4.4 defines them in `LogConfig`.

use std::collections::HashSet;

use super::settings::items;

/// The default values of those topic settings that do not depend on the cluster. They match Kafka's
/// defaults, except that a record's timestamp may lie arbitrarily far in the future.
pub(crate) const DEFAULTS: &[(&str, &str)] = &[
    ("compression.gzip.level", "-1"),
    ("compression.lz4.level", "9"),
    ("compression.zstd.level", "3"),
    ("delete.retention.ms", "86400000"),
    ("file.delete.delay.ms", "60000"),
    ("flush.messages", UNLIMITED),
    ("flush.ms", UNLIMITED),
    ("follower.replication.throttled.replicas", ""),
    ("index.interval.bytes", "4096"),
    ("leader.replication.throttled.replicas", ""),
    ("local.retention.bytes", "-2"),
    ("local.retention.ms", "-2"),
    ("max.compaction.lag.ms", UNLIMITED),
    ("message.timestamp.after.max.ms", UNLIMITED),
    ("message.timestamp.before.max.ms", UNLIMITED),
    ("min.cleanable.dirty.ratio", "0.5"),
    ("min.compaction.lag.ms", "0"),
    ("preallocate", "false"),
    ("remote.log.copy.disable", "false"),
    ("remote.log.delete.on.disable", "false"),
    ("remote.storage.enable", "false"),
    ("segment.bytes", "1073741824"),
    ("segment.index.bytes", "10485760"),
    ("segment.jitter.ms", "0"),
    ("segment.ms", "604800000"),
    ("unclean.leader.election.enable", "false"),
];
const UNLIMITED: &str = "9223372036854775807";

/// The type of a setting, with its valid values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Flag,
    Text,
    Word(&'static [&'static str]),
    /// A 32-bit number between two inclusive bounds.
    Int(i32, i32),
    /// A 64-bit number with a lower bound.
    Long(i64),
    /// A number from 0 to 1.
    Ratio,
    /// A gzip compression level: 1 to 9, or -1 for the default.
    GzipLevel,
    /// A list of `delete` and `compact`.
    Policies,
    /// `*`, or a list of `PARTITION:BROKER`.
    Replicas,
}

impl Kind {
    /// The type of the topic setting `name`; `None` if there is no such setting.
    pub(crate) fn of(name: &str) -> Option<Kind> {
        let int = |min| Kind::Int(min, i32::MAX);

        Some(match name {
            "cleanup.policy" => Kind::Policies,
            "compression.type" => Kind::Word(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]),
            "compression.gzip.level" => Kind::GzipLevel,
            "compression.lz4.level" => Kind::Int(1, 17),
            "compression.zstd.level" => Kind::Int(-131_072, 22),
            "message.timestamp.type" => Kind::Word(&["CreateTime", "LogAppendTime"]),
            "min.cleanable.dirty.ratio" => Kind::Ratio,
            "follower.replication.throttled.replicas" | "leader.replication.throttled.replicas" => Kind::Replicas,
            "internal.segment.bytes" => int(i32::MIN),
            "index.interval.bytes" | "max.message.bytes" => int(0),
            "min.insync.replicas" => int(1),
            "max.decompressed.message.bytes" => Kind::Int(1, i32::MAX - 8),
            "segment.index.bytes" => int(4),
            "segment.bytes" => int(1 << 20),
            "retention.bytes" => Kind::Long(i64::MIN),
            "local.retention.bytes" | "local.retention.ms" => Kind::Long(-2),
            "remote.copy.lag.bytes" | "remote.copy.lag.ms" | "retention.ms" => Kind::Long(-1),
            "delete.retention.ms"
            | "file.delete.delay.ms"
            | "flush.ms"
            | "message.timestamp.after.max.ms"
            | "message.timestamp.before.max.ms"
            | "min.compaction.lag.ms"
            | "segment.jitter.ms" => Kind::Long(0),
            "flush.messages" | "max.compaction.lag.ms" | "segment.ms" => Kind::Long(1),
            "errors.deadletterqueue.group.enable"
            | "preallocate"
            | "remote.log.copy.disable"
            | "remote.log.delete.on.disable"
            | "remote.storage.enable"
            | "unclean.leader.election.enable" => Kind::Flag,
            // Kafka 4 has removed these three settings, but programs written for Kafka 3 still set
            // them.
            "message.downconversion.enable" => Kind::Flag,
            "message.format.version" => Kind::Text,
            "message.timestamp.difference.max.ms" => Kind::Long(0),
            _ => return None,
        })
    }

    /// Validates `value` for this type of setting. The error describes the rule that the value
    /// breaks.
    pub(crate) fn check(self, value: &str) -> Result<(), String> {
        let is_between = |min: i64, max: i64| value.parse().is_ok_and(|number| (min..=max).contains(&number));
        let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        let is_replica = |item: &str| item.split_once(':').is_some_and(|(a, b)| is_number(a) && is_number(b));
        let is_policy = |item: &str| matches!(item.trim(), "delete" | "compact");

        let (is_valid, rule) = match self {
            Kind::Flag => (value.to_ascii_lowercase().parse::<bool>().is_ok(), "true or false".to_owned()),
            Kind::Text => return Ok(()),
            Kind::Word(words) => (words.contains(&value), format!("one of {}", words.join(", "))),
            Kind::Int(min, max) => (is_between(min.into(), max.into()), format!("a number from {min} to {max}")),
            Kind::Long(i64::MIN) => (is_between(i64::MIN, i64::MAX), "a number".to_owned()),
            Kind::Long(min) => (is_between(min, i64::MAX), format!("a number of at least {min}")),
            Kind::Ratio => (
                value.parse::<f64>().is_ok_and(|ratio| (0.0..=1.0).contains(&ratio)),
                "a number from 0 to 1".to_owned(),
            ),
            Kind::GzipLevel => (is_between(1, 9) || is_between(-1, -1), "a number from 1 to 9, or -1".to_owned()),
            Kind::Policies => {
                (value.is_empty() || value.split(',').all(is_policy), "a list of `delete` and `compact`".to_owned())
            }
            Kind::Replicas => {
                (value == "*" || items(value).all(is_replica), "`*`, or a list of PARTITION:BROKER".to_owned())
            }
        };
        if is_valid { Ok(()) } else { Err(format!("it must be {rule}")) }
    }

    /// The form in which Kafka describes `value`. Tools parse that form strictly.
    pub(crate) fn canonical(self, value: &str) -> String {
        let value = value.trim();
        let parsed = match self {
            Kind::Text | Kind::Word(_) => None,
            Kind::Flag => Some(value.to_ascii_lowercase()),
            Kind::Int(..) | Kind::Long(_) | Kind::GzipLevel => {
                value.parse::<i64>().ok().map(|number| number.to_string())
            }
            Kind::Ratio => value.parse::<f64>().ok().map(|ratio| format!("{ratio:?}")),
            Kind::Policies | Kind::Replicas => {
                let mut seen = HashSet::new();
                let mut list: Vec<&str> = items(value).collect();
                list.retain(|item| seen.insert(*item));
                Some(list.join(","))
            }
        };
        parsed.unwrap_or_else(|| value.to_owned())
    }

    pub(crate) fn is_list(self) -> bool {
        matches!(self, Kind::Policies | Kind::Replicas)
    }

    /// The type's code in a `DescribeConfigs` response.
    pub(crate) fn code(self) -> i8 {
        match self {
            Kind::Flag => 1,
            Kind::Text | Kind::Word(_) => 2,
            Kind::Int(..) | Kind::GzipLevel => 3,
            Kind::Long(_) => 5,
            Kind::Ratio => 6,
            Kind::Policies | Kind::Replicas => 7,
        }
    }
}
