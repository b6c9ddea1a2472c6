//! Tells readers what compaction has removed. Otherwise a reader could build a table of keys in a
//! state that never existed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::Access;
use graven_protocol::archive::{
    Compacted, DescribeCompacted, DescribeLocalCompacted, DescribeTombstones, RemovedTombstones,
};
use graven_raft::Index;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::table::Stream;

use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::{inspect, read_index, report};
use crate::requests::refused::Refused;
use crate::service::Admitted;
use crate::service::access::reach::{Reach, check_stream};
use crate::service::operations::execute::Execute;

impl Execute for DescribeCompacted {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Option<Compacted>, Refused> {
        // Catch up with the leader first. The caller may have read the stream at a node that is
        // ahead of this one, and a stale answer could hide compaction that affected its read.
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
        Ok(describe(&context.log, caller, self.0).await?.unwrap_or_default().tombstones(files_as_of(context)))
    }
}

impl Admitted {
    /// How far a stream, a topic or the streams with a prefix are compacted in this node's archive
    /// files.
    pub fn compacted(&self, source: DescribeCompacted) -> BoxFuture<'_, Result<Option<Compacted>, Failure>> {
        Box::pin(async move {
            Ok(describe(&self.node.context.log, &self.caller, source).await?.map(|progress| progress.compacted))
        })
    }

    /// Summarizes the tombstones that compaction has removed from this node's archive files.
    /// `source` selects a stream, a topic or the streams with a prefix.
    pub fn removed_tombstones(&self, source: DescribeCompacted) -> BoxFuture<'_, Result<RemovedTombstones, Failure>> {
        Box::pin(async move {
            let context = &self.node.context;
            let progress = describe(&context.log, &self.caller, source).await?.unwrap_or_default();
            Ok(progress.tombstones(files_as_of(context)))
        })
    }

    /// Waits until this node has fetched newer archive files, if its own are outdated for a read of
    /// `source` at `from`. They are outdated if they still contain a tombstone at or after `from`
    /// that the cluster has removed. A read of such files would fail as soon as they are replaced.
    ///
    /// `from` is a stream offset if `source` is one stream, and otherwise a log offset.
    ///
    /// # Errors
    /// `unavailable` if that takes long, so that the client asks another node.
    pub fn wait_for_compacted_files(&self, source: DescribeCompacted, from: u64) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let context = &self.node.context;
            let listed_as_of = inspect(&context.log, |replica| replica.archive().as_of()).await?;
            if files_as_of(context) >= listed_as_of {
                return Ok(());
            }

            let progress = describe(&context.log, &self.caller, source).await?.unwrap_or_default();
            if progress.compacted.tombstones_end <= from || progress.tombstones_as_of > listed_as_of {
                return Ok(());
            }

            let deadline = Instant::now() + FILES_WAIT;
            while files_as_of(context) < progress.tombstones_as_of {
                if Instant::now() >= deadline {
                    let message = "this node is still fetching the compacted records; read from another node";
                    return Err(Failure::refused(ErrorCode::Unavailable, message));
                }
                tokio::time::sleep(FILES_POLL).await;
            }
            Ok(())
        })
    }
}

/// How long a read waits for compacted files: less than the three seconds after which the clients
/// for Python and JavaScript leave a silent node.
const FILES_WAIT: Duration = Duration::from_secs(2);
const FILES_POLL: Duration = Duration::from_millis(20);

/// The version of the archive files that this node reads. It lags behind the node's tables until
/// the node has fetched the newer files.
fn files_as_of(context: &NodeContext) -> Index {
    context.storage.records.list().as_of()
}

/// What compaction has removed from one or more streams.
#[derive(Debug, Clone, Copy, Default)]
struct Progress {
    compacted: Compacted,
    tombstones_as_of: Index,
}

impl Progress {
    fn max(self, other: Progress) -> Progress {
        Progress {
            compacted: self.compacted.max(other.compacted),
            tombstones_as_of: self.tombstones_as_of.max(other.tombstones_as_of),
        }
    }

    /// Summarizes the removed tombstones for a reader whose archive files have the version
    /// `files_as_of`.
    ///
    /// The result's `version` is capped at `files_as_of`, so that it grows only when this node
    /// switches to the newer files. A reader of the older files may have seen values whose
    /// tombstones the newer files lack. When that reader reconnects, the higher `version` tells it
    /// that it may have missed deletions.
    fn tombstones(self, files_as_of: Index) -> RemovedTombstones {
        RemovedTombstones { end: self.compacted.tombstones_end, version: self.tombstones_as_of.min(files_as_of).0 }
    }
}

async fn describe(
    log: &ReplicatedLog,
    caller: &Caller,
    source: DescribeCompacted,
) -> Result<Option<Progress>, Failure> {
    if let DescribeCompacted::Stream(name) | DescribeCompacted::Topic(name) = &source {
        check_stream(log, caller, name, Access::Read).await?;
    }

    let reach = Reach::of(caller);
    let is_one_stream = matches!(source, DescribeCompacted::Stream(_));
    let progress = move |stream: &Arc<Stream>| {
        let removals = stream.may_have_gaps().then(|| stream.removals().unwrap_or_default())?;
        let compacted = if is_one_stream { removals.in_stream } else { removals.in_log };
        Some(Progress { compacted, tombstones_as_of: removals.tombstones_as_of })
    };

    let find = move |tables: &TableView| match &source {
        DescribeCompacted::Stream(name) => progress(tables.streams().named(name)?),
        DescribeCompacted::Topic(name) => {
            let topic = tables.streams().named(name).filter(|topic| topic.may_have_gaps())?;
            let partitions = (0..topic.partitions()).filter_map(|number| tables.streams().partition(topic, number));
            partitions.filter_map(progress).reduce(Progress::max)
        }
        DescribeCompacted::Prefix(prefix) => {
            reach.list(tables.streams(), Access::Read, prefix, "").filter_map(progress).reduce(Progress::max)
        }
    };
    report(log, find).await
}

/// A detector for changes of the archive between two reads of a subscription.
#[derive(Debug)]
pub(super) struct ArchiveWatch {
    as_of: Index,
}

impl ArchiveWatch {
    pub(super) fn new(context: &NodeContext) -> ArchiveWatch {
        ArchiveWatch { as_of: files_as_of(context) }
    }

    /// Returns the previous version of this node's archive files, if the version has changed since
    /// the last call. If a stream's `tombstones_as_of` is above the returned version, compaction
    /// has removed tombstones from that stream since then.
    pub(super) fn take_change(&mut self, context: &NodeContext) -> Option<Index> {
        let before = std::mem::replace(&mut self.as_of, files_as_of(context));
        (before != self.as_of).then_some(before)
    }
}
