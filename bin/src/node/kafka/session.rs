//! What the handlers of requests work with: the state of the port, and of an authenticated
//! connection.

use std::net::IpAddr;
use std::sync::Arc;

use graven_frame::MAX_GROUP_BYTES;
use graven_net::tls::Access;

use super::brokers::Brokers;
use super::coordinator::Coordinator;
use super::errors::{Code, Error};
use crate::node::handle::{Admitted, Budget, NodeHandle, Partition, TokenCache};

/// Maximum number of partitions that all connections keep open between their requests.
const OPEN_PARTITIONS_MAX: usize = 65_536;

#[derive(Debug)]
pub(super) struct KafkaPort {
    pub(super) node: NodeHandle,
    pub(super) tokens: TokenCache,
    pub(super) brokers: Brokers,
    pub(super) coordinator: Coordinator,
    /// Authenticated connections.
    pub(super) connections: Budget,
    /// Bytes of requests that exceed a connection's own buffer.
    pub(super) requests: Budget,
    /// Bytes of decoded batches that are not answered yet.
    pub(super) appends: Budget,
    pub(super) open_partitions: Budget,
}

impl KafkaPort {
    pub(super) fn new(node: &NodeHandle) -> KafkaPort {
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
        }
    }
}

/// An authenticated connection.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) port: Arc<KafkaPort>,
    pub(super) service: Arc<Admitted>,
    pub(super) address: IpAddr,
}

/// Looks up the partitions of one request. Asks the leader at most once, when this node lacks one.
#[derive(Debug)]
pub(super) struct Lookup<'a> {
    service: &'a Admitted,
    caught_up: Option<Result<(), Error>>,
}

impl Session {
    pub(super) fn lookup(&self) -> Lookup<'_> {
        let unfit = || Err(Code::NotLeaderOrFollower.because("this node lags or has no leader"));
        Lookup { service: &self.service, caught_up: self.port.brokers.is_unfit().then(unfit) }
    }
}

impl Lookup<'_> {
    /// Like [`Lookup::find`], but the result includes every change acknowledged before the request.
    pub(super) async fn find_current(&mut self, topic: &str, number: i32, access: Access) -> Result<Partition, Error> {
        self.catch_up().await?;
        self.find(topic, number, access).await
    }

    pub(super) async fn find(&mut self, topic: &str, number: i32, access: Access) -> Result<Partition, Error> {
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

    pub(super) async fn catch_up(&mut self) -> Result<(), Error> {
        if self.caught_up.is_none() {
            self.caught_up = Some(self.service.catch_up().await.map_err(Error::of_read));
        }
        self.caught_up.clone().unwrap_or(Ok(()))
    }
}

/// Whether Kafka allows `name` for a topic. Other streams, such as partitions, are not topics.
pub(super) fn is_topic_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=249).contains(&name.len()) && name.bytes().all(is_allowed) && !matches!(name, "." | "..")
}
