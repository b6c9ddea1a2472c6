//! The settings of the Kafka port.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use graven_net::tls::PortFiles;
use graven_protocol::topics::PARTITIONS_MAX;
use serde::Deserialize;

use super::{InvalidValue, parse_duration, port_files, split_address};

/// `listen.kafka` and `advertise.kafka`: the port for Kafka's clients. The port uses TLS and checks
/// credentials unless `http.plain` is set.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct KafkaSection {
    /// The TCP address to bind. `None` turns the port off.
    pub listen: Option<SocketAddr>,
    /// The `HOST:PORT` that the node advertises to Kafka's clients. Defaults to the host of
    /// `advertise.client` and the port of `listen`.
    pub advertise: Option<String>,
    /// The section `[kafka]`.
    pub rules: KafkaRules,
    /// `kafka.certificate` and `kafka.key`: the chain that the port presents instead of the node's.
    pub chain: Option<PortFiles>,
}

/// `[kafka]`: the settings that correspond to Kafka's broker settings.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KafkaRules {
    /// Whether a client that asks for a missing topic creates it.
    pub auto_create_topics: bool,
    /// The number of partitions of a new topic whose creator does not specify one.
    pub partitions: u32,
    /// How long the first rebalance of a group waits for further members.
    pub group_initial_delay: Duration,
    /// The shortest session timeout that a member of a consumer group may ask for.
    pub group_min_session: Duration,
    /// The longest session timeout that a member of a consumer group may ask for.
    pub group_max_session: Duration,
}

impl Default for KafkaRules {
    fn default() -> KafkaRules {
        KafkaRules {
            auto_create_topics: true,
            partitions: 1,
            group_initial_delay: Duration::from_secs(3),
            group_min_session: Duration::from_secs(6),
            group_max_session: Duration::from_secs(30 * 60),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawKafka {
    auto_create_topics: Option<bool>,
    partitions: Option<u32>,
    group_initial_delay: Option<String>,
    group_min_session: Option<String>,
    group_max_session: Option<String>,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl RawKafka {
    /// The paths of the Kafka port's own certificate chain and key, resolved against `dir`.
    pub(super) fn chain(&self, dir: &Path, is_plain: bool) -> Result<Option<PortFiles>, InvalidValue> {
        let paths = [self.certificate.as_ref(), self.key.as_ref()];
        port_files::resolve(["kafka.certificate", "kafka.key"], paths, dir, is_plain)
    }

    /// Validates the section.
    pub(super) fn checked(self) -> Result<KafkaRules, InvalidValue> {
        let duration = |key, text: Option<String>, default| {
            let Some(text) = text else { return Ok(default) };
            let time =
                if matches!(text.as_str(), "0s" | "0ms") { Some(Duration::ZERO) } else { parse_duration(&text).ok() };
            time.filter(|time| time.as_secs() <= 86_400)
                .ok_or_else(|| InvalidValue::new(key, format!("is {text:?}, it must be 0s to 1d")))
        };

        let default = KafkaRules::default();
        let rules = KafkaRules {
            auto_create_topics: self.auto_create_topics.unwrap_or(default.auto_create_topics),
            partitions: self.partitions.unwrap_or(default.partitions),
            group_initial_delay: duration(
                "kafka.group_initial_delay",
                self.group_initial_delay,
                default.group_initial_delay,
            )?,
            group_min_session: duration("kafka.group_min_session", self.group_min_session, default.group_min_session)?,
            group_max_session: duration("kafka.group_max_session", self.group_max_session, default.group_max_session)?,
        };

        if !(1..=PARTITIONS_MAX).contains(&rules.partitions) {
            return Err(InvalidValue::new(
                "kafka.partitions",
                format!("is {}, it must be 1 to {PARTITIONS_MAX}", rules.partitions),
            ));
        }
        if rules.group_min_session > rules.group_max_session {
            return Err(InvalidValue::new(
                "kafka.group_min_session",
                "must not exceed kafka.group_max_session".to_owned(),
            ));
        }
        Ok(rules)
    }
}

impl KafkaSection {
    pub(super) fn new(
        listen: Option<SocketAddr>,
        advertise: Option<String>,
        client: &str,
        rules: KafkaRules,
        chain: Option<PortFiles>,
    ) -> KafkaSection {
        let host = client.rsplit_once(':').map_or(client, |(host, _)| host);
        KafkaSection {
            listen,
            rules,
            chain,
            advertise: listen.map(|at| advertise.unwrap_or_else(|| format!("{host}:{}", at.port()))),
        }
    }

    /// Validates the section.
    pub(super) fn check(&self, is_plain: bool) -> Result<(), InvalidValue> {
        if let Some(address) = &self.advertise {
            split_address(address).map_err(|why| InvalidValue::new("advertise.kafka", why))?;
        }
        match self.listen {
            Some(address) if is_plain && !address.ip().to_canonical().is_loopback() => Err(InvalidValue::new(
                "http.plain",
                format!("is true and listen.kafka is {address}: without TLS only a loopback address is safe"),
            )),
            _ => Ok(()),
        }
    }
}
