//! The state that Kafka request handlers use: the state shared by the whole port, and the state of
//! one authenticated connection.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use graven_frame::MAX_GROUP_BYTES;
use graven_net::lock::lock;
use graven_net::tls::Access;
use graven_node::handle::{Admitted, Budget, NodeHandle, Partition, TokenCache};
use graven_replica::features::streams::table::Stream;

use crate::cluster::brokers::Brokers;
use crate::cluster::inspect::Inspections;
use crate::errors::{Code, Error};
use crate::groups::coordinator::Coordinator;
use crate::transactions::end_order::{Accepted, EndOrder};

/// Maximum number of partitions that all connections keep open between their requests.
const OPEN_PARTITIONS_MAX: usize = 65_536;
/// After this many single-partition lookups in the same topic, a request looks up all partitions of
/// that topic at once.
const SINGLE_LOOKUPS: usize = 4;
/// Minimum time between two warnings about refusals, because the affected clients retry in a loop.
const WARN_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct KafkaPort {
    pub(crate) node: NodeHandle,
    pub(crate) tokens: TokenCache,
    pub(crate) brokers: Brokers,
    pub(crate) coordinator: Coordinator,
    pub(crate) end_order: EndOrder,
    pub(crate) inspections: Inspections,
    /// Limits the number of authenticated connections.
    pub(crate) connections: Budget,
    /// Limits the memory of requests that exceed a connection's own buffer.
    pub(crate) requests: Budget,
    /// Limits the memory of decoded batches that are not answered yet.
    pub(crate) appends: Budget,
    /// Limits the extra memory of connections that get large fetch responses.
    pub(crate) large_answers: Budget,
    pub(crate) open_partitions: Budget,
    /// When a refusal was last logged as a warning.
    warned: Mutex<Option<Instant>>,
}

impl KafkaPort {
    pub(crate) fn new(node: &NodeHandle) -> KafkaPort {
        let bytes = node.config().limits.queue_bytes.max(2 * MAX_GROUP_BYTES);
        KafkaPort {
            node: node.clone(),
            tokens: TokenCache::default(),
            brokers: Brokers::default(),
            coordinator: Coordinator::default(),
            end_order: EndOrder::default(),
            inspections: Inspections::default(),
            connections: Budget::new(node.config().limits.connections),
            requests: Budget::new(bytes),
            appends: Budget::new(bytes),
            large_answers: Budget::new(node.config().limits.queue_bytes),
            open_partitions: Budget::new(OPEN_PARTITIONS_MAX),
            warned: Mutex::default(),
        }
    }

    /// Whether a refusal may be logged as a warning now.
    pub(crate) fn may_warn(&self) -> bool {
        let mut warned = lock(&self.warned);
        let is_due = warned.is_none_or(|at| at.elapsed() >= WARN_EVERY);
        if is_due {
            *warned = Some(Instant::now());
        }
        is_due
    }
}

/// An authenticated connection.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) port: Arc<KafkaPort>,
    pub(crate) service: Arc<Admitted>,
    pub(crate) address: IpAddr,
    pub(crate) accepted: Accepted,
}

/// Looks up the partitions of one request. If a partition is unknown, this node catches up with the
/// leader, at most once per request.
#[derive(Debug)]
pub(crate) struct Lookup<'a> {
    service: &'a Admitted,
    caught_up: Option<Result<(), Error>>,
    repeated: Option<RepeatedLookup>,
    /// A cache of all partitions of the topic that is being looked up repeatedly. It is filled
    /// after [`SINGLE_LOOKUPS`] lookups.
    partitions: Vec<Arc<Stream>>,
}

/// Counts consecutive partition lookups with the same topic and kind of access. The count decides
/// when to cache all partitions of the topic.
#[derive(Debug)]
struct RepeatedLookup {
    topic: String,
    access: Access,
    count: usize,
}

impl Session {
    /// Waits until the stored groups include all acknowledged changes. A leader may acknowledge a
    /// change before it has synced it. Other nodes do not answer requests about groups.
    pub(crate) async fn catch_up_on_groups(&self) -> Result<(), Code> {
        let node = &self.port.node;
        let leads = node.view().borrow().leader.is_some_and(|leader| leader.0 == node.identity().node);
        if leads { self.service.catch_up().await.map_err(|failure| Code::of_group(&failure)) } else { Ok(()) }
    }

    pub(crate) fn lookup(&self) -> Lookup<'_> {
        let unfit = || Err(Code::NotLeaderOrFollower.because("this node lags or has no leader"));
        Lookup {
            service: &self.service,
            caught_up: self.port.brokers.is_unfit().then(unfit),
            repeated: None,
            partitions: Vec::new(),
        }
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
        if let Some(partition) = self.find_among_many(topic, number, access).await {
            return Ok(partition);
        }

        let mut found = self.service.cached_partition(topic, number, access).await.map_err(Error::of_read);
        if found.as_ref().is_err_and(|error| error.code == Code::UnknownTopicOrPartition) {
            self.catch_up().await?;
            found = self.service.cached_partition(topic, number, access).await.map_err(Error::of_read);
        }
        found
    }

    /// Catches up if this node still shows a `topic` whose drop is in its log.
    pub(crate) async fn catch_up_on_drop(&mut self, topic: &str) -> Result<(), Error> {
        if self.service.has_pending_drop(topic).await.map_err(Error::of_read)? {
            self.catch_up().await?;
        }
        Ok(())
    }

    /// Fails with a retriable error unless the name `topic` still means the stream `id`.
    pub(crate) async fn check_same_topic(&mut self, topic: &str, id: u64) -> Result<(), Error> {
        self.catch_up_on_routing(None).await?;
        if self.find(topic, 0, Access::Write).await?.topic.info.id != id {
            return Err(Code::NotLeaderOrFollower.because("the topic was created again"));
        }
        Ok(())
    }

    /// Finds a partition in the cached list of its topic, which saves a call to the protocol
    /// thread. The list is loaded once a request has named many partitions of that topic.
    async fn find_among_many(&mut self, topic: &str, number: u32, access: Access) -> Option<Partition> {
        let Some(repeated) = self.repeated.as_mut().filter(|last| last.topic == topic && last.access == access) else {
            self.repeated = Some(RepeatedLookup { topic: topic.to_owned(), access, count: 1 });
            self.partitions = Vec::new();
            return None;
        };

        repeated.count += 1;
        if repeated.count == SINGLE_LOOKUPS {
            self.partitions = self.service.all_partitions(topic, access).await.unwrap_or_default();
        }
        let topic = self.partitions.first()?;
        let stream = self.partitions.get(number as usize)?;
        Some(Partition { topic: Arc::clone(topic), stream: Arc::clone(stream) })
    }

    /// Catches up on the ids and partitions of `topics`, or of all topics for `None`. The request
    /// must read nothing else, because later lookups do not catch up again.
    pub(crate) async fn catch_up_on_routing(&mut self, topics: Option<Vec<String>>) -> Result<(), Error> {
        if self.caught_up.is_none() {
            self.caught_up = Some(self.service.catch_up_on_routing(topics).await.map_err(Error::of_read));
        }
        self.caught_up.clone().unwrap_or(Ok(()))
    }

    pub(crate) async fn catch_up(&mut self) -> Result<(), Error> {
        if self.caught_up.is_none() {
            self.repeated = None;
            self.partitions = Vec::new();
            self.caught_up = Some(self.service.catch_up().await.map_err(Error::of_read));
        }
        self.caught_up.clone().unwrap_or(Ok(()))
    }
}

/// The topic name of Kafka's own Raft metadata log.
pub(crate) const METADATA_TOPIC: &str = "__cluster_metadata";

/// Whether `name` is one of Kafka's internal topics. Monitoring tools would misread a user's topic
/// with such a name.
pub(crate) fn is_internal_name(name: &str) -> bool {
    matches!(name, "__consumer_offsets" | "__transaction_state" | "__share_group_state" | METADATA_TOPIC)
}

/// Whether Kafka allows `name` for a topic. Streams with other names, such as the streams of
/// partitions, are not listed as topics.
pub(crate) fn is_topic_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=249).contains(&name.len()) && name.bytes().all(is_allowed) && !matches!(name, "." | "..")
}
