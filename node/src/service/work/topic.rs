//! Cursors and work queues of whole topics; their rules are in
//! [`graven_replica::features::work::topic`].

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, select_all};
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::{Access, Scope};
use graven_net::wall_clock::now_ms;
use graven_protocol::streams::StreamStart;
use graven_protocol::topic_work::{CountPartitions, CreateTopicCursor, ManageTopicCursor, TopicManagement};
use graven_protocol::work::CursorName;
use graven_replica::features::streams::table::Stream;
use graven_replica::features::work::order::{Order, OrderedTake};
use graven_replica::features::work::queue::WorkQueue;
use graven_replica::features::work::table::CursorKey;
use graven_replica::features::work::topic::{Offsets, TopicChange, TopicCursorCommand, partitions_of};
use graven_replica::{Answer, LogOffset, Rejection, Replica, StreamOffset};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout, timeout_at};

use super::topic_start::{include_losses, resolve};
use super::{CHECK_EVERY, check_not_future, named, stream_of};
use crate::context::NodeContext;
use crate::context::topic_waiters::WaitQueue;
use crate::requests::ask::{inspect, inspect_linearizable, read_index, submit};
use crate::requests::refused::Refused;
use crate::service::Admitted;
use crate::service::operations::execute::{Change, Execute, Target};
use crate::service::read::positions::lost_in_set_since;

/// The number of partitions of `topic` in which `scope` permits the cursor `name`: all
/// (`u32::MAX`), or only the first (1). The cursor must already be permitted in partition 0.
///
/// The result is 1 if `topic` is permitted only through another name. For example, a right to `T`
/// covers the streams `T/1` and `T/failed`, but not `T/1/1` or `T/failed/1`.
pub(super) fn partitions_max(scope: Option<&Scope>, topic: &str, name: &str) -> u32 {
    if scope.is_none_or(|scope| scope.allows(topic, scope.access_for_cursor(name))) { u32::MAX } else { 1 }
}

/// A named cursor over all partitions of a topic. The caller's right to use the cursor has been
/// checked.
pub(super) struct TopicCursor<'a> {
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    pub(super) key: CursorKey,
    pub(super) partitions_max: u32,
}

impl<'a> TopicCursor<'a> {
    pub(super) async fn open(
        context: &'a Arc<NodeContext>,
        caller: &'a Caller,
        cursor: &CursorName,
    ) -> Result<TopicCursor<'a>, Failure> {
        let topic = stream_of(&context.log, caller, cursor).await?;
        let CursorName { stream, name } = cursor;
        let partitions_max = partitions_max(caller.scope.as_deref(), stream, name);
        let what = || format!("use the cursor {name:?} in all partitions of {stream:?}");
        caller.check_scope(|_| topic.partitions() <= partitions_max, what)?;
        Ok(TopicCursor { context, caller, key: (topic.info.id, name.clone()), partitions_max })
    }

    pub(super) fn submit(&self, change: TopicChange, order: Order) -> BoxFuture<'_, Result<Answer, Refused>> {
        let command = TopicCursorCommand { key: self.key.clone(), partitions_max: self.partitions_max, change };
        match order {
            Order::Any => Box::pin(submit(&self.context.log, self.caller, command)),
            Order::ByOffset => Box::pin(submit(&self.context.log, self.caller, OrderedTake::Topic(command))),
        }
    }

    async fn change(&self, change: TopicChange) -> Result<Offsets, Refused> {
        Ok(self.submit(change, Order::Any).await?.typed()?)
    }

    /// Waits until some partition has records to give out, as far as this node knows. Returns
    /// `None` at the deadline `until`.
    pub(super) async fn wait(&self, until: Instant) -> Result<Option<LeasePermit>, Failure> {
        if Instant::now() >= until {
            return Ok(None);
        }

        let _in_use = self.context.streams.uses.begin(self.key.0);
        let line = self.context.work.topic_waiters.line(&self.key);
        let wait = async {
            let mut first = Arc::clone(&line).lock_owned().await;
            if first.passes == 0 {
                let records = usize::try_from(self.available(&mut first).await?).unwrap_or(usize::MAX);
                // Count the waiting workers. Each holds one reference to `line`, the mutex at which
                // they queue. `topic_waiters` and the lock guard hold two more references.
                first.passes = records.min(Arc::strong_count(&line).saturating_sub(2));
            }
            first.passes = first.passes.saturating_sub(1);
            Ok(LeasePermit { _line: (first.passes == 0).then_some(first) })
        };
        timeout_at(until, wait).await.ok().transpose()
    }

    /// Waits until any partition has records for workers, and returns the number of available
    /// records.
    async fn available(&self, line: &mut WaitQueue) -> Result<u64, Failure> {
        loop {
            for partition in &mut line.followed {
                partition.stream.mark_unchanged();
            }

            let (id, name) = self.key.clone();
            let known = line.followed.len();
            let followers = Arc::clone(&self.context.streams.followers);
            let search = move |replica: &Replica| {
                let partitions = partitions_of(replica.streams(), id);
                let added = partitions
                    .iter()
                    .skip(known)
                    .map(|stream| followers.follow(stream.info.id, Some(Arc::clone(stream))));
                (added.collect::<Vec<_>>(), replica.stream_cursors().available(&partitions, &name, now_ms()))
            };
            let (added, records) = inspect(&self.context.log, search).await?;
            line.followed.extend(added);
            match records {
                Some(0) => {}
                // `None` means that the cursor was deleted. Pretend that one record is available,
                // so that the worker stops waiting and its next request reports the missing cursor.
                records => return Ok(records.unwrap_or(1)),
            }

            let changes = line.followed.iter_mut().map(|partition| partition.stream.changed().boxed());
            // Without `unconstrained`, Tokio would yield before it has polled all partitions.
            let _ = timeout(CHECK_EVERY, tokio::task::unconstrained(select_all(changes))).await;
        }
    }
}

/// A worker's permission to lease records from a topic, granted when its wait ends. Keep this guard
/// until the lease request has returned. Otherwise the topic's other waiting workers would compete
/// for the same records.
#[derive(Debug, Default)]
pub struct LeasePermit {
    _line: Option<OwnedMutexGuard<WaitQueue>>,
}

impl Execute for CountPartitions {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<u32, Refused> {
        caller.check_stream(&self.0, Access::Read)?;
        read_index(&context.log).await?;
        Ok(named(&context.log, caller, &self.0, Access::Read).await?.partitions())
    }
}

impl Execute for CreateTopicCursor {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Self::Reply, Refused> {
        let cursor = TopicCursor::open(context, caller, &self.cursor).await?;
        check_not_future(self.start)?;

        // Try to join an existing work queue, and create one only if there is none. Creating is
        // slower, because it searches each partition for the position `self.start`.
        let Offsets { by_partition, is_new } = match cursor.change(TopicChange::Join).await {
            Err(Refused::Rejected(Rejection::Failed(failure))) if failure.code == ErrorCode::NotFound => {
                cursor.change(TopicChange::Create(cursor.resolve(self.start).await?)).await?
            }
            joined => joined?,
        };
        Ok((for_reply(by_partition), is_new))
    }
}

impl TopicCursor<'_> {
    async fn resolve(&self, start: StreamStart) -> Result<Vec<StreamOffset>, Failure> {
        let id = self.key.0;
        let list = move |replica: &Replica| partitions_of(replica.streams(), id).into_iter().cloned().collect();
        let partitions: Vec<Arc<Stream>> = inspect_linearizable(&self.context.log, list).await?;

        if let StreamStart::Time(ms) = start
            && let Some(failure) = lost_in_set_since(&partitions, ms)
        {
            return Err(failure);
        }

        let mut offsets = resolve(self.context, &partitions, start).await?;
        if let StreamStart::Offset(from @ 1..) = start {
            include_losses(self.context, &partitions, LogOffset(from), &mut offsets).await?;
        }
        Ok(offsets)
    }
}

impl Execute for ManageTopicCursor {
    const CHECKS_SCOPE: bool = true;

    fn change(&self) -> Option<Change> {
        let ManageTopicCursor(CursorName { stream, name }, management) = self;
        (*management == TopicManagement::Drop)
            .then(|| Change::new("drop", Target::Other(format!("cursor {name} of topic {stream}"))))
    }

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Self::Reply, Refused> {
        let cursor = TopicCursor::open(context, caller, &self.0).await?;
        let change = match self.1 {
            TopicManagement::Set(start) => TopicChange::Set(cursor.resolve(start).await?),
            TopicManagement::Drop => TopicChange::Drop,
            TopicManagement::Retry => TopicChange::Retry,
        };
        Ok(for_reply(cursor.change(change).await?.by_partition))
    }
}

/// Converts a cursor's per-partition offsets to plain integers for a reply, reusing the vector's
/// allocation.
fn for_reply(by_partition: Vec<Option<StreamOffset>>) -> Vec<Option<u64>> {
    by_partition.into_iter().map(|offset| offset.map(|offset| offset.0)).collect()
}

impl Admitted {
    /// Like [`Admitted::wait_for_work`], for all partitions of a topic. Returns `None` if the
    /// deadline passes.
    pub fn wait_for_topic<'a>(
        &'a self,
        cursor: &'a CursorName,
        until: Instant,
    ) -> BoxFuture<'a, Result<Option<LeasePermit>, Failure>> {
        Box::pin(async move { TopicCursor::open(&self.node.context, &self.caller, cursor).await?.wait(until).await })
    }

    /// Finds the partition in which a worker holds the lease `hold`, so that the worker can finish
    /// or extend its records at `offsets`. The read is linearizable.
    ///
    /// The lease may have no records left because they were redelivered or became dead letters. The
    /// result is then the partition in which it has lost them, or one that has redelivered one of
    /// `offsets`.
    pub fn stream_of_hold<'a>(
        &'a self,
        cursor: &'a CursorName,
        hold: u64,
        offsets: &'a [u64],
    ) -> BoxFuture<'a, Result<Option<String>, Failure>> {
        Box::pin(self.read_here(move || async move {
            let context = &self.node.context;
            let TopicCursor { key: (id, name), partitions_max, .. } =
                TopicCursor::open(context, &self.caller, cursor).await?;
            let offsets: Vec<_> = offsets.iter().copied().map(StreamOffset).collect();
            let find = move |replica: &Replica| {
                let partitions = partitions_of(replica.streams(), id);
                let queues = replica.stream_cursors().in_each(&partitions, &name);
                if queues.iter().all(Option::is_none) {
                    return Err(Failure::refused(ErrorCode::NotFound, format!("the topic has no cursor {name:?}")));
                }

                let first = |test: &dyn Fn(&WorkQueue) -> bool| {
                    queues.iter().take(partitions_max as usize).position(|queue| queue.is_some_and(test))
                };
                let has_hold = |queue: &WorkQueue| queue.unfinished.of_hold(hold).next().is_some();
                let has_retaken = |queue: &WorkQueue| {
                    let mut named = offsets.iter().filter_map(|offset| queue.unfinished.get(offset));
                    named.any(|delivery| delivery.hold > hold && !delivery.error.is_empty())
                };
                let of_loss = || {
                    let id = replica.stream_cursors().lost_holds.stream_of(hold)?;
                    partitions.iter().take(partitions_max as usize).position(|stream| stream.info.id == id)
                };
                let found = first(&has_hold).or_else(of_loss).or_else(|| first(&has_retaken));
                Ok(found.map(|at| partitions[at].info.name.clone()))
            };
            inspect_linearizable(&context.log, find).await?
        }))
    }
}
