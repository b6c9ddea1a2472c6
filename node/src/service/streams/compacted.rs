//! Tells readers what compaction has removed. Otherwise a reader could build a table of keys in a
//! state that never existed.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, Failure};
use graven_net::tls::Access;
use graven_protocol::archive::{
    Compacted, DescribeCompacted, DescribeLocalCompacted, DescribeTombstones, RemovedTombstones,
};
use graven_replica::Replica;
use graven_replica::streams::table::Stream;

use crate::ask::{look, read_index};
use crate::context::{NodeContext, ReplicatedLog};
use crate::refused::Refused;
use crate::service::Admitted;
use crate::service::execute::Execute;
use crate::service::rights::streams_of;

impl Execute for DescribeCompacted {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Option<Compacted>, Refused> {
        // The caller may have read at a node that is ahead of this one.
        read_index(&context.log).await?;
        Ok(describe(&context.log, caller, self).await?.map(|progress| progress.compacted))
    }
}

impl Execute for DescribeLocalCompacted {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Option<Compacted>, Refused> {
        Ok(describe(&context.log, caller, self.0).await?.map(|progress| progress.compacted))
    }
}

impl Execute for DescribeTombstones {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<RemovedTombstones, Refused> {
        Ok(describe(&context.log, caller, self.0).await?.unwrap_or_default().tombstones())
    }
}

impl Admitted {
    /// How far the streams of `source` are compacted in the files that this node reads.
    pub fn compacted(&self, source: DescribeCompacted) -> BoxFuture<'_, Result<Option<Compacted>, Failure>> {
        Box::pin(async move {
            Ok(describe(&self.node.context.log, &self.caller, source).await?.map(|progress| progress.compacted))
        })
    }

    /// The tombstones of `source` that are missing from the files that this node reads.
    pub fn removed_tombstones(&self, source: DescribeCompacted) -> BoxFuture<'_, Result<RemovedTombstones, Failure>> {
        Box::pin(async move {
            Ok(describe(&self.node.context.log, &self.caller, source).await?.unwrap_or_default().tombstones())
        })
    }
}

/// What compaction has removed from one or more streams.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    compacted: Compacted,
    tombstones_as_of: u64,
}

impl Progress {
    fn max(self, other: Progress) -> Progress {
        Progress {
            compacted: self.compacted.max(other.compacted),
            tombstones_as_of: self.tombstones_as_of.max(other.tombstones_as_of),
        }
    }

    fn tombstones(self) -> RemovedTombstones {
        RemovedTombstones { end: self.compacted.tombstones_end, version: self.tombstones_as_of }
    }
}

async fn describe(
    log: &ReplicatedLog,
    caller: &Caller,
    source: DescribeCompacted,
) -> Result<Option<Progress>, Failure> {
    if let DescribeCompacted::Stream(name) | DescribeCompacted::Topic(name) = &source {
        caller.check_stream(name, Access::Read)?;
    }

    let scope = caller.scope.clone();
    let is_one_stream = matches!(source, DescribeCompacted::Stream(_));
    let progress = move |stream: &Arc<Stream>| {
        let removals = stream.may_have_gaps().then(|| stream.removals().unwrap_or_default())?;
        let compacted = if is_one_stream { removals.in_stream } else { removals.in_log };
        Some(Progress { compacted, tombstones_as_of: removals.tombstones_as_of })
    };

    let find = move |replica: &Replica| match &source {
        DescribeCompacted::Stream(name) => progress(replica.streams().named(name)?),
        DescribeCompacted::Topic(name) => {
            let topic = replica.streams().named(name).filter(|topic| topic.may_have_gaps())?;
            let partitions = (0..topic.partitions()).filter_map(|number| replica.streams().partition(topic, number));
            partitions.filter_map(progress).reduce(Progress::max)
        }
        DescribeCompacted::Prefix(prefix) => {
            streams_of(replica, scope.as_deref(), Access::Read, prefix, "").filter_map(progress).reduce(Progress::max)
        }
    };
    look(log, find).await
}

/// Notices that the archive has changed between two reads of a subscription.
#[derive(Debug)]
pub(super) struct ArchiveWatch {
    as_of: u64,
}

impl ArchiveWatch {
    pub(super) fn new(context: &NodeContext) -> ArchiveWatch {
        ArchiveWatch { as_of: context.storage.records.list().as_of }
    }

    /// The archive's previous `as_of`, if it has changed since the last call. Tombstones with a
    /// higher `tombstones_as_of` were removed meanwhile.
    pub(super) fn take_change(&mut self, context: &NodeContext) -> Option<u64> {
        let before = std::mem::replace(&mut self.as_of, context.storage.records.list().as_of);
        (before != self.as_of).then_some(before)
    }
}
