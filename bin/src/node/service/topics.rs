//! Requests about topics and consumer groups; their rules are in
//! [`graven_replica::topics::commands`] and [`graven_replica::groups::commands`].

use std::sync::Arc;

use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::Access;
use graven_protocol::stream_retention::{CreateStream, StreamChanges, StreamRetention};
use graven_protocol::streams::StreamAttributes;
use graven_protocol::topics::{ChangeTopic, CreateTopic};
use graven_replica::groups::table::{GroupChange, GroupCommand};
use graven_replica::streams::table::{NewStream, Stream};
use graven_replica::topics::commands::TopicCommand;
use graven_replica::{Answer, Replica};

use super::ask::{Change, Execute, Target, look, read_index, submit};
use super::audit::{audited, describe_retention};
use super::errors::Refused;
use super::rights::{check_stream_id, streams_of};
use super::stream_feed::{first_offset, follow};
use super::streams::check;
use super::{Admitted, work};
use crate::node::context::NodeContext;
use crate::node::stream_followers::Following;

/// Number of streams that a listing reads in one turn of the protocol thread.
const PAGE_STREAMS: usize = 2048;

impl Execute for CreateTopic {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(u64, bool), Refused> {
        let CreateStream { name, attributes, is_closed, source, retention } = self.stream;
        caller.check_stream(&name, Access::Write)?;
        check_partitions(caller, &name, self.partitions)?;
        check(&attributes, retention)?;
        let new = NewStream { name, attributes, is_closed, source, retention, ..NewStream::default() };
        match submit(context, caller, TopicCommand::Create(new, self.partitions, self.settings)).await? {
            Answer::StreamOpened { id, is_new } => Ok((id, is_new)),
            other => Err(Failure::unexpected(&other).into()),
        }
    }
}

impl Execute for ChangeTopic {
    const CHECKS_SCOPE: bool = true;

    fn change(&self) -> Option<Change> {
        let changes = Some(describe_retention(&self.changes)).filter(|changes| !changes.is_empty());
        Some(("retention", Target::Stream(self.id, None, changes?)))
    }

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(), Refused> {
        let (id, StreamChanges { keep, keep_bytes, ttl_seconds }) = (self.id, self.changes);
        check_stream_id(context, caller, id, Access::Write).await?;
        if let Some(stream) = look(context, move |replica| replica.streams().get(id).cloned()).await? {
            check_partitions(caller, &stream.info.name, self.partitions.unwrap_or(1))?;
        }
        let attributes = StreamAttributes { ttl_seconds: ttl_seconds.flatten(), ..StreamAttributes::default() };
        check(&attributes, StreamRetention { keep: keep.unwrap_or_default(), keep_bytes: keep_bytes.flatten() })?;
        submit(context, caller, TopicCommand::Change(self)).await.map(drop)
    }
}

/// The right to `T` includes `T/1` and `T/failed`, but not their partitions.
fn check_partitions(caller: &Caller, topic: &str, partitions: u32) -> Result<(), Failure> {
    if partitions > 1 { caller.check_stream(&format!("{topic}/1"), Access::Write) } else { Ok(()) }
}

/// A partition and its topic, as this node knew them at one moment.
#[derive(Debug, Clone)]
pub(crate) struct Partition {
    /// Partition 0, which holds the settings.
    pub(crate) topic: Arc<Stream>,
    pub(crate) stream: Arc<Stream>,
}

impl Admitted {
    /// Waits until this node has everything that was acknowledged before the call.
    pub(crate) async fn catch_up(&self) -> Result<(), Failure> {
        self.read_here(|| read_index(&self.node)).await.map(drop)
    }

    /// Looks up a partition in this node's state, which may be outdated.
    pub(crate) async fn cached_partition(
        &self,
        topic: &str,
        number: u32,
        access: Access,
    ) -> Result<Partition, Failure> {
        self.caller.check_stream(topic, access)?;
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
        look(&self.node, find).await?.ok_or_else(missing)
    }

    /// Follows the state of a topic's partition 0, which changes with the topic's settings.
    pub(crate) async fn follow_topic(&self, partition: &Partition) -> Result<Following, Failure> {
        follow(&self.node, partition.topic.info.id).await
    }

    pub(crate) async fn first_offset(&self, partition: &Partition) -> Result<u64, Failure> {
        first_offset(&self.node, Arc::clone(&partition.stream)).await
    }

    /// The streams that the caller may read and whose names pass `is_wanted`, as this node has
    /// them.
    pub(crate) async fn cached_streams(&self, is_wanted: fn(&str) -> bool) -> Result<Vec<Arc<Stream>>, Failure> {
        let (mut found, mut after) = (Vec::new(), String::new());
        loop {
            let scope = self.caller.scope.clone();
            let page = move |replica: &Replica| -> Vec<Arc<Stream>> {
                streams_of(replica, (scope.as_deref(), Access::Read), "", &after).take(PAGE_STREAMS).cloned().collect()
            };
            let page = look(&self.node, page).await?;
            let Some(last) = page.last() else { return Ok(found) };
            after = last.info.name.clone();
            found.extend(page.into_iter().filter(|stream| is_wanted(&stream.info.name)));
        }
    }

    /// Checks the caller's right to the offsets of `group` in `topic`.
    pub(crate) fn check_offsets(&self, group: &str, topic: &str) -> Result<(), Failure> {
        self.caller
            .check_scope(|scope| work::allows(scope, topic, group), || format!("use the group {group:?} in {topic:?}"))
    }

    /// Changes a consumer group. Fails unless this node leads. Does not check the caller's rights.
    pub(crate) async fn change_group(&self, group: &str, change: GroupChange) -> Result<(), Failure> {
        let _turn = self.node.forwarded_clients.turn(&self.caller).await?;
        let is_drop = matches!(change, GroupChange::Delete | GroupChange::Forget(_));
        let (node, by, command) =
            (Arc::clone(&self.node), self.caller.clone(), GroupCommand::new(group.to_owned(), change));
        let work = async move { submit(&node, &by, command).await };
        if is_drop {
            audited(&self.node, &self.caller, ("drop", Target::Other(format!("cursors of group {group}"))), work)
                .await?;
        } else {
            work.await?;
        }
        Ok(())
    }
}
