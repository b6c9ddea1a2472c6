//! Keeps a read of compacted streams from ending in a table that never existed.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, Failure};
use graven_net::tls::Access;
use graven_protocol::archive::{Compacted, DescribeCompacted};
use graven_replica::Replica;
use graven_replica::streams::table::Stream;

use crate::ask::{look, read_index};
use crate::context::NodeContext;
use crate::refused::Refused;
use crate::service::Admitted;
use crate::service::execute::Execute;
use crate::service::rights::streams_of;

impl Execute for DescribeCompacted {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Option<Compacted>, Refused> {
        // The caller may have read at a node that is ahead of this one.
        read_index(context).await?;
        Ok(describe(context, caller, self).await?)
    }
}

impl Admitted {
    /// How far the streams of `source` are compacted in the files that this node reads.
    pub fn compacted(&self, source: DescribeCompacted) -> BoxFuture<'_, Result<Option<Compacted>, Failure>> {
        Box::pin(describe(&self.node.context, &self.caller, source))
    }
}

async fn describe(
    context: &NodeContext,
    caller: &Caller,
    source: DescribeCompacted,
) -> Result<Option<Compacted>, Failure> {
    if let DescribeCompacted::Stream(name) | DescribeCompacted::Topic(name) = &source {
        caller.check_stream(name, Access::Read)?;
    }

    let scope = caller.scope.clone();
    let removals = |stream: &Arc<Stream>| stream.may_have_gaps().then(|| stream.removals().unwrap_or_default());
    let in_log = move |stream: &Arc<Stream>| Some(removals(stream)?.in_log);

    let find = move |replica: &Replica| match &source {
        DescribeCompacted::Stream(name) => Some(removals(replica.streams().named(name)?)?.in_stream),
        DescribeCompacted::Topic(name) => {
            let topic = replica.streams().named(name).filter(|topic| topic.may_have_gaps())?;
            let partitions = (0..topic.partitions()).filter_map(|number| replica.streams().partition(topic, number));
            partitions.filter_map(in_log).reduce(Compacted::max)
        }
        DescribeCompacted::Prefix(prefix) => {
            streams_of(replica, (scope.as_deref(), Access::Read), prefix, "").filter_map(in_log).reduce(Compacted::max)
        }
    };
    look(context, find).await
}

/// Notices that the archive has changed between two reads of a subscription.
#[derive(Debug)]
pub(super) struct ArchiveWatch {
    as_of: u64,
}

impl ArchiveWatch {
    pub(super) fn new(context: &NodeContext) -> ArchiveWatch {
        ArchiveWatch { as_of: context.records.list().as_of }
    }

    /// The archive's previous `as_of`, if it has changed since the last call. Tombstones with a
    /// higher `tombstones_as_of` were removed meanwhile.
    pub(super) fn take_change(&mut self, context: &NodeContext) -> Option<u64> {
        let before = std::mem::replace(&mut self.as_of, context.records.list().as_of);
        (before != self.as_of).then_some(before)
    }
}
