//! The end of a replay. Compaction may replace an unread record by a newer one beyond the read's
//! end. The read must then go further, or it would miss that record's key.

use std::sync::{Arc, Weak};

use graven_protocol::archive::{DescribeCompacted, DescribeLocalCompacted, compacted_work_queue};
use graven_protocol::{ErrorCode, Failure};
use tokio::time::timeout;

use super::source::Source;
use crate::client::connection::link::Link;
use crate::client::{Client, Consistency, RequestError, SubscribeOptions};

pub(super) struct MovingEnd {
    client: Client,
    source: DescribeCompacted,
    /// The subscription's first connection; dangling once another node has served the subscription.
    sole_link: Option<Weak<Link>>,
    moves: u32,
    /// Whether the read may have passed records that compaction has removed. A set's node does not
    /// report its gaps.
    pub(super) may_have_gaps: bool,
}

impl MovingEnd {
    /// `None` unless `options` ask for a moving end. Their `until` then defaults to the present
    /// end.
    pub(super) async fn begin(
        client: &Client,
        source: &Source,
        options: &mut SubscribeOptions,
    ) -> Result<Option<MovingEnd>, Failure> {
        if !options.moving_end {
            return Ok(None);
        }
        let may_have_gaps = source.is_set();
        let Some(source) = source.for_compaction() else {
            return Err(Failure::refused(ErrorCode::Usage, "moving_end needs a stream, a topic or a prefix"));
        };

        if options.until.is_none() {
            options.until = Some(present_end(client, &source).await.map_err(RequestError::into_failure)?);
        }
        Ok(Some(MovingEnd { client: client.clone(), source, sole_link: None, moves: 0, may_have_gaps }))
    }

    /// Notes that the node of `link` has accepted the subscription. `resolved` is the offset at
    /// which it begins, unless the reader has given that.
    pub(super) fn on_connection(&mut self, link: &Arc<Link>, resolved: Option<u64>) {
        // A start that the node resolves may already be after a gap.
        self.may_have_gaps |= resolved > Some(0);

        let first = self.sole_link.get_or_insert_with(|| Arc::downgrade(link));
        if first.upgrade().is_some_and(|first| first.name != link.name) {
            *first = Weak::new();
        }
    }

    /// The offset up to which a subscription must go on after it has reached `end`; `None` if it is
    /// complete. `node` is the node that has served it last.
    pub(super) async fn next_end(&mut self, node: &str, end: u64) -> Result<Option<u64>, Failure> {
        if !self.may_have_gaps {
            return Ok(None);
        }

        let question = DescribeLocalCompacted(self.source.clone());
        let at_node = async {
            let compacted = self.client.run_at(node, &question).await.ok()?;
            self.has_served_all(node).await.then_some(compacted)
        };
        let compacted = match timeout(self.client.inner.pool.timeout / 4, at_node).await {
            Ok(Some(compacted)) => compacted,
            _ => self.client.inner.run(&self.source).await?,
        };

        let next_end = compacted.unwrap_or_default().next_end(end, self.moves)?;
        self.moves += 1;
        Ok(next_end)
    }

    /// Whether `node` has served the whole subscription, without restarting. It then knows of every
    /// compaction that affected the records sent. After a failover or a restart, only the leader is
    /// sure to know.
    async fn has_served_all(&self, node: &str) -> bool {
        let Some(first) = self.sole_link.as_ref().and_then(Weak::upgrade) else { return false };
        self.client.inner.pool.link_to(node).await.is_ok_and(|link| Arc::ptr_eq(&link, &first))
    }
}

impl Client {
    /// Fails if `stream` is compacted, and so cannot be a work queue. Call this before creating the
    /// queue's cursor: a leftover cursor would keep compaction from removing tombstones. Public
    /// only for the `graven` command.
    #[doc(hidden)]
    pub async fn check_work_queue(&self, stream: &str) -> Result<(), RequestError> {
        match self.inner.run(&DescribeCompacted::Stream(stream.to_owned())).await? {
            Some(_) => Err(compacted_work_queue().into()),
            None => Ok(()),
        }
    }
}

async fn present_end(client: &Client, source: &DescribeCompacted) -> Result<u64, RequestError> {
    match source {
        // If the stream is missing, the subscription reports that.
        DescribeCompacted::Stream(name) => Ok(client.stream(name).info().await?.map_or(0, |info| info.next_offset)),
        _ => Ok(client.bounds(Consistency::Linearizable, None).await?.next_offset),
    }
}
