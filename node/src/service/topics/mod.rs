//! Requests about topics; their rules are in [`graven_replica::features::topics::commands`].

pub(crate) mod groups;
pub(crate) mod info;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::Access;
use graven_protocol::partitioner::{FindPartitions, FoundPartitions};
use graven_protocol::stream_retention::{CreateStream, StreamChanges, StreamRetention};
use graven_protocol::streams::StreamAttributes;
use graven_protocol::topics::{ChangeTopic, CreateOnce, CreateTopic};
use graven_replica::features::streams::stamps::WithNonce;
use graven_replica::features::streams::table::{NewStream, Stream, StreamCommand};
use graven_replica::features::topics::commands::TopicCommand;
use graven_replica::{Answer, Replica, StreamOffset};

use super::Admitted;
use super::access::audit::describe_retention;
use super::access::reach::{Reach, check_growth, check_stream, check_stream_id};
use super::access::rights::check_create;
use super::operations::execute::{Change, Execute, Target};
use super::storage::archive::compacted;
use super::storage::space::check_compaction_lag;
use super::streams::feed::{first_offset, follow};
use super::streams::{check, new_stream};
use crate::context::stream_followers::Following;
use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{confirm_commits, inspect, inspect_linearizable, read_index, submit};
use crate::requests::refused::Refused;

/// Number of streams that a stream listing fetches in one call to the protocol thread.
const PAGE_STREAMS: usize = 2048;

impl Execute for CreateTopic {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(u64, bool), Refused> {
        match submit(&context.log, caller, new_topic(context, caller, self).await?).await? {
            Answer::StreamOpened { id, is_new } => Ok((id, is_new)),
            other => Err(Failure::unexpected(&other).into()),
        }
    }
}

/// Checks the caller's rights and the settings of a topic that is to be created.
async fn new_topic(context: &NodeContext, caller: &Caller, request: CreateTopic) -> Result<TopicCommand, Failure> {
    let CreateStream { name, attributes, is_closed, source, retention } = request.stream;
    check_create(&context.log, caller, &name, None).await?;
    check_growth(&context.log, caller, &name, request.partitions).await?;
    check_compaction_lag(&context.local, caller, &Default::default(), &request.settings)?;
    check(&attributes, retention)?;

    let new = NewStream { name, attributes, is_closed, source, retention, ..NewStream::default() };
    Ok(TopicCommand::Create(new, request.partitions, request.settings))
}

impl Execute for CreateOnce {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<bool, Refused> {
        let log = &context.log;
        let CreateOnce { topic, is_compacted, nonce } = self;
        let topic = if is_compacted { compacted(topic) } else { topic };
        let answer = if topic.partitions == 1 && topic.settings.is_empty() {
            let command = StreamCommand::Create(new_stream(log, caller, topic.stream).await?);
            submit(log, caller, WithNonce { command, nonce }).await?
        } else {
            let command = new_topic(context, caller, topic).await?;
            submit(log, caller, WithNonce { command, nonce }).await?
        };

        let Answer::StreamOpened { id, is_new } = answer else { return Err(Failure::unexpected(&answer).into()) };
        if is_new {
            return Ok(true);
        }

        // The creation is committed, but may not be readable on this node yet.
        read_index(log).await?;
        let is_own = move |replica: &Replica| replica.streams().get(id).is_some_and(|found| found.is_created_by(nonce));
        Ok(inspect(log, is_own).await?)
    }
}

impl Execute for ChangeTopic {
    const CHECKS_SCOPE: bool = true;

    fn change(&self) -> Option<Change> {
        let changes = Some(describe_retention(&self.changes)).filter(|changes| !changes.is_empty());
        Some(Change::new("retention", Target::Stream { id: self.id, before: None, suffix: changes? }))
    }

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(), Refused> {
        let id = self.id;
        let StreamChanges { keep, keep_bytes, ttl_seconds } = self.changes;
        check_stream_id(&context.log, caller, id, Access::Write).await?;
        let find = move |replica: &Replica| replica.streams().get(id).cloned();
        let found = match inspect(&context.log, find).await? {
            Some(stream) => Some(stream),
            None => inspect_linearizable(&context.log, find).await?,
        };
        if let Some(stream) = found {
            check_growth(&context.log, caller, &stream.info.name, self.partitions.unwrap_or(1)).await?;
            if let Some(settings) = &self.settings {
                check_compaction_lag(&context.local, caller, stream.settings(), settings)?;
            }
        }

        let attributes = StreamAttributes { ttl_seconds: ttl_seconds.flatten(), ..StreamAttributes::default() };
        check(&attributes, StreamRetention { keep: keep.unwrap_or_default(), keep_bytes: keep_bytes.flatten() })?;
        submit(&context.log, caller, TopicCommand::Change(self)).await.map(drop)
    }
}

impl Execute for FindPartitions {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Option<FoundPartitions>, Refused> {
        caller.check_stream(&self.topic, Access::Read)?;
        catch_up_on_routing(&context.log, Some(vec![self.topic.clone()])).await?;
        check_stream(&context.log, caller, &self.topic, Access::Read).await?;

        let find = move |replica: &Replica| {
            let topic = replica.streams().named(&self.topic).filter(|topic| !topic.info.is_dropped)?;
            let content_type = topic.info.attributes.content_type.clone();
            let count = topic.partitions();
            let ids = (self.skip..count).map(|number| Some(replica.streams().partition(topic, number)?.info.id));
            Some(FoundPartitions { id: topic.info.id, content_type, count, ids: ids.collect::<Option<_>>()? })
        };
        Ok(inspect(&context.log, find).await?)
    }
}

/// Waits until this node shows the current ids and partitions of `topics`, or of all topics for
/// `None`. Waits for the disk only if an unsynced entry may change one of them.
async fn catch_up_on_routing(log: &ReplicatedLog, topics: Option<Vec<String>>) -> Result<(), Failure> {
    confirm_commits(log).await?;

    let topics = topics.filter(|names| names.len() <= PAGE_STREAMS);
    let is_settled = move |replica: &Replica| {
        let streams = replica.streams();
        topics.is_some_and(|names| names.iter().all(|name| streams.is_routing_settled(name)))
            || streams.is_all_routing_settled()
    };
    if !inspect(log, is_settled).await? {
        read_index(log).await?;
    }
    Ok(())
}

/// A partition and its topic, as this node knew them at one moment.
#[derive(Debug, Clone)]
pub struct Partition {
    /// The stream of partition 0, which holds the topic's settings.
    pub topic: Arc<Stream>,
    /// The partition's own stream.
    pub stream: Arc<Stream>,
}

impl Admitted {
    /// Waits until this node has everything that was acknowledged before the call.
    pub fn catch_up(&self) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { self.read_here(|| read_index(&self.node.context.log)).await.map(drop) })
    }

    /// Like [`Admitted::catch_up`], but only for the ids and partitions of `topics`, or of all
    /// topics for `None`. Appends use this, because it usually does not wait for the disk.
    pub fn catch_up_on_routing(&self, topics: Option<Vec<String>>) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move { self.read_here(|| catch_up_on_routing(&self.node.context.log, topics.clone())).await })
    }

    /// Whether this node still shows a `topic` whose drop is in its log. A leader's log has every
    /// acknowledged drop.
    pub fn has_pending_drop(&self, topic: &str) -> BoxFuture<'_, Result<bool, Failure>> {
        let name = topic.to_owned();
        Box::pin(inspect(&self.node.context.log, move |replica| replica.streams().has_pending_drop(&name)))
    }

    /// The digest of the records that were last stored under an idempotency key. Linearizable.
    pub fn keyed_digest(&self, key: u64) -> BoxFuture<'_, Result<Option<u64>, Failure>> {
        Box::pin(async move {
            self.catch_up().await?;
            inspect(&self.node.context.log, move |replica| replica.keyed_digest(key)).await
        })
    }

    /// Looks up a partition in this node's state, which may be outdated.
    pub async fn cached_partition(&self, topic: &str, number: u32, access: Access) -> Result<Partition, Failure> {
        check_stream(&self.node.context.log, &self.caller, topic, access).await?;
        let name = topic.to_owned();
        let find = move |replica: &Replica| {
            let topic = replica.streams().named(&name)?;
            Some(Partition {
                stream: Arc::clone(replica.streams().partition(topic, number)?),
                topic: Arc::clone(topic),
            })
        };
        let missing =
            || Failure::refused(ErrorCode::NotFound, format!("there is no partition {number} of a topic {topic:?}"));
        inspect(&self.node.context.log, find).await?.ok_or_else(missing)
    }

    /// All partitions of a topic, from this node's local state, which may be outdated. The result
    /// is empty if the topic does not exist.
    pub fn all_partitions<'a>(
        &'a self,
        topic: &'a str,
        access: Access,
    ) -> BoxFuture<'a, Result<Vec<Arc<Stream>>, Failure>> {
        Box::pin(async move {
            check_stream(&self.node.context.log, &self.caller, topic, access).await?;
            let name = topic.to_owned();
            let find = move |replica: &Replica| {
                let Some(topic) = replica.streams().named(&name) else { return Vec::new() };
                (0..).map_while(|number| replica.streams().partition(topic, number).cloned()).collect()
            };
            inspect(&self.node.context.log, find).await
        })
    }

    /// Looks up several partitions at once, like [`Admitted::cached_partition`]. Returns the
    /// partitions that exist, with their partition numbers.
    pub fn cached_partitions<'a>(
        &'a self,
        topic: &'a str,
        numbers: Vec<u32>,
        access: Access,
    ) -> BoxFuture<'a, Result<Vec<(u32, Partition)>, Failure>> {
        let name = topic.to_owned();
        let find = move |replica: &Replica| {
            let Some(topic) = replica.streams().named(&name) else { return Vec::new() };
            let partition = |number| {
                let stream = Arc::clone(replica.streams().partition(topic, number)?);
                Some((number, Partition { stream, topic: Arc::clone(topic) }))
            };
            numbers.into_iter().filter(|number| *number < topic.partitions()).filter_map(partition).collect()
        };
        Box::pin(async move {
            check_stream(&self.node.context.log, &self.caller, topic, access).await?;
            inspect(&self.node.context.log, find).await
        })
    }

    /// Subscribes to the state of partitions that the caller has looked up, for reading their
    /// records.
    pub fn follow_partitions(&self, streams: Vec<Arc<Stream>>) -> BoxFuture<'_, Result<Vec<Following>, Failure>> {
        Box::pin(async move {
            let mut all = Vec::new();
            for page in streams.chunks(PAGE_STREAMS) {
                let ids: Vec<u64> = page.iter().map(|stream| stream.info.id).collect();
                let followers = Arc::clone(&self.node.context.streams.followers);
                let follow = move |replica: &Replica| -> Vec<Following> {
                    ids.into_iter().map(|id| followers.follow(id, replica.streams().get(id).cloned())).collect()
                };
                all.extend(inspect(&self.node.context.log, follow).await?);
            }
            Ok(all)
        })
    }

    /// Subscribes to the state of a topic's partition 0. That state changes whenever the topic's
    /// settings change.
    pub fn follow_topic<'a>(&'a self, partition: &'a Partition) -> BoxFuture<'a, Result<Following, Failure>> {
        Box::pin(async move { follow(&self.node.context, partition.topic.info.id).await })
    }

    /// The offset of the partition's first untrimmed record.
    pub fn first_offset<'a>(&'a self, partition: &'a Partition) -> BoxFuture<'a, Result<StreamOffset, Failure>> {
        Box::pin(async move { first_offset(&self.node.context, Arc::clone(&partition.stream)).await })
    }

    /// The stream for each id, from this node's local state; `None` for a stream that is dropped or
    /// that the caller may not read.
    pub fn cached_streams_by_id(&self, ids: Vec<u64>) -> BoxFuture<'_, Result<Vec<Option<Arc<Stream>>>, Failure>> {
        Box::pin(async move {
            let mut all = Vec::new();
            for page in ids.chunks(PAGE_STREAMS).map(<[u64]>::to_vec) {
                let reach = Reach::of(&self.caller);
                let find = move |replica: &Replica| -> Vec<Option<Arc<Stream>>> {
                    let streams = replica.streams();
                    let is_visible = |stream: &&Arc<Stream>| {
                        !stream.info.is_dropped && reach.has_stream(streams, &stream.info.name, Access::Read)
                    };
                    page.into_iter().map(|id| streams.get(id).filter(is_visible).cloned()).collect()
                };
                all.extend(inspect(&self.node.context.log, find).await?);
            }
            Ok(all)
        })
    }

    /// The streams that the caller may read and whose names pass `is_wanted`, from this node's
    /// local state.
    pub fn cached_streams(&self, is_wanted: fn(&str) -> bool) -> BoxFuture<'_, Result<Vec<Arc<Stream>>, Failure>> {
        Box::pin(async move {
            let mut found = Vec::new();
            let mut after = String::new();
            loop {
                let reach = Reach::of(&self.caller);
                let page = move |replica: &Replica| -> Vec<Arc<Stream>> {
                    reach.list(replica.streams(), Access::Read, "", &after).take(PAGE_STREAMS).cloned().collect()
                };
                let page = inspect(&self.node.context.log, page).await?;
                let Some(last) = page.last() else { return Ok(found) };
                after = last.info.name.clone();
                found.extend(page.into_iter().filter(|stream| is_wanted(&stream.info.name)));
            }
        })
    }
}
