//! What the handlers of requests work with: the state of the port, and of an authenticated
//! connection.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use graven_frame::MAX_GROUP_BYTES;
use graven_net::tls::Access;
use graven_node::handle::{Admitted, Budget, NodeHandle, Partition, TokenCache};

use super::brokers::Brokers;
use super::coordinator::Coordinator;
use super::errors::{Code, Error};

/// Maximum number of partitions that all connections keep open between their requests.
const OPEN_PARTITIONS_MAX: usize = 65_536;

#[derive(Debug)]
pub(crate) struct KafkaPort {
    pub(crate) node: NodeHandle,
    pub(crate) tokens: TokenCache,
    pub(crate) brokers: Brokers,
    pub(crate) coordinator: Coordinator,
    /// Authenticated connections.
    pub(crate) connections: Budget,
    /// Bytes of requests that exceed a connection's own buffer.
    pub(crate) requests: Budget,
    /// Bytes of decoded batches that are not answered yet.
    pub(crate) appends: Budget,
    pub(crate) open_partitions: Budget,
    /// When the end of a connection was last logged as a warning.
    pub(crate) warned: Mutex<Option<Instant>>,
}

impl KafkaPort {
    pub(crate) fn new(node: &NodeHandle) -> KafkaPort {
        let bytes = node.config().limits.queue_bytes.max(2 * MAX_GROUP_BYTES);
        KafkaPort {
            node: node.clone(),
            tokens: TokenCache::default(),
            brokers: Brokers::default(),
            coordinator: Coordinator::default(),
            connections: Budget::new(node.config().limits.connections),
            requests: Budget::new(bytes),
            appends: Budget::new(bytes),
            open_partitions: Budget::new(OPEN_PARTITIONS_MAX),
            warned: Mutex::default(),
        }
    }
}

/// An authenticated connection.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) port: Arc<KafkaPort>,
    pub(crate) service: Arc<Admitted>,
    pub(crate) address: IpAddr,
}

/// Looks up the partitions of one request. Asks the leader at most once, when this node lacks one.
#[derive(Debug)]
pub(crate) struct Lookup<'a> {
    service: &'a Admitted,
    caught_up: Option<Result<(), Error>>,
}

impl Session {
    pub(crate) fn lookup(&self) -> Lookup<'_> {
        let unfit = || Err(Code::NotLeaderOrFollower.because("this node lags or has no leader"));
        Lookup { service: &self.service, caught_up: self.port.brokers.is_unfit().then(unfit) }
    }
}

impl Lookup<'_> {
    /// Like [`Lookup::find`], but the result includes every change acknowledged before the request.
    pub(crate) async fn find_current(&mut self, topic: &str, number: i32, access: Access) -> Result<Partition, Error> {
        self.catch_up().await?;
        self.find(topic, number, access).await
    }

    pub(crate) async fn find(&mut self, topic: &str, number: i32, access: Access) -> Result<Partition, Error> {
        let Some(number) = u32::try_from(number).ok().filter(|_| is_topic_name(topic)) else {
            return Err(Code::UnknownTopicOrPartition.because("no topic can have that name or partition"));
        };
        let mut found = self.service.cached_partition(topic, number, access).await.map_err(Error::of_read);
        if found.as_ref().is_err_and(|error| error.code == Code::UnknownTopicOrPartition) {
            self.catch_up().await?;
            found = self.service.cached_partition(topic, number, access).await.map_err(Error::of_read);
        }
        found
    }

    pub(crate) async fn catch_up(&mut self) -> Result<(), Error> {
        if self.caught_up.is_none() {
            self.caught_up = Some(self.service.catch_up().await.map_err(Error::of_read));
        }
        self.caught_up.clone().unwrap_or(Ok(()))
    }
}

/// Whether Kafka allows `name` for a topic. Other streams, such as partitions, are not topics.
pub(crate) fn is_topic_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=249).contains(&name.len()) && name.bytes().all(is_allowed) && !matches!(name, "." | "..")
}
