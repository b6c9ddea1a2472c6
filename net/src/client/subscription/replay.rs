//! Consistency checks for subscriptions to compacted streams. A subscriber that keeps the last
//! value of each key must end up with a state that the streams really had at some time. Compaction
//! during the read could break this in two ways.
//!
//! First, compaction may remove a tombstone before the subscriber has read it. The subscription
//! must then fail. The node detects this while the client is connected, and the client checks for
//! it after each reconnect.
//!
//! Second, compaction may replace a record by a newer one beyond the subscription's end offset. The
//! client then extends that end offset.

use std::sync::{Arc, Weak};

use graven_protocol::archive::{
    Compacted, DescribeCompacted, DescribeLocalCompacted, DescribeTombstones, RemovedTombstones, compacted_work_queue,
};
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::{ErrorCode, Failure};
use tokio::time::timeout;

use crate::client::connection::link::Link;
use crate::client::{Client, Consistency, RequestError, SubscribeOptions};

/// The state of a subscription to streams that are compacted, or may become so while it runs.
pub(crate) struct Replay {
    client: Client,
    source: DescribeCompacted,
    /// How far compaction had got when the subscription began; `None` if no stream was compacted
    /// then.
    at_start: Option<Compacted>,
    /// How far the node had got with removing tombstones when it was last asked. `check_tombstones`
    /// looks only at the removals since then.
    checked: RemovedTombstones,
    /// The subscription's first connection. Cleared once another node serves the subscription.
    sole_link: Weak<Link>,
    moves: u32,
}

impl Replay {
    /// Prepares to check a subscription for records that it misses because of compaction. Returns
    /// `None` if `options` ask for no such checks. If `options.moving_end` is set, `options.until`
    /// defaults to the current end offset.
    pub(crate) async fn begin(client: Client, options: &mut SubscribeOptions) -> Result<Option<Replay>, RequestError> {
        if !options.moving_end && !options.check_tombstones {
            return Ok(None);
        }

        let source = match (&options.stream, &options.set) {
            (Some(stream), _) => DescribeCompacted::Stream(stream.name.clone()),
            (_, Some(StreamSet::Topic { name, .. })) => DescribeCompacted::Topic(name.clone()),
            (_, Some(StreamSet::Prefix(prefix))) => DescribeCompacted::Prefix(prefix.clone()),
            (None, None) => {
                let message = "moving_end and check_tombstones need a stream, a topic or a prefix";
                return Err(Failure::refused(ErrorCode::Usage, message).into());
            }
        };
        if options.moving_end && options.until.is_none() {
            options.until = Some(present_end(&client, &source).await?);
        }

        let at_start = if let Some(node) = &options.node
            && let Ok(local) = compacted_at(&client, node, &source).await
        {
            local
        } else {
            default_if_unknown(client.run(&source).await)?
        };
        Ok(Some(Replay {
            client,
            source,
            at_start,
            checked: RemovedTombstones::default(),
            sole_link: Weak::new(),
            moves: 0,
        }))
    }

    /// Asks the node of `link` how far it has got with removing tombstones. `check_tombstones`
    /// later compares with this baseline. Call this before first subscribing.
    ///
    /// The baseline must come from the node that is read: a lagging node may still have values
    /// whose tombstones the leader has removed.
    pub(crate) async fn take_baseline(&mut self, link: &Arc<Link>) -> Result<(), Failure> {
        self.sole_link = Arc::downgrade(link);
        if self.at_start.is_some() {
            self.checked = self.removed_at(&link.name).await?;
        }
        Ok(())
    }

    /// Fails if `node` has removed an unread tombstone since the last check. Call this after `node`
    /// has accepted a subscription at the offset `next`.
    pub(crate) async fn check_tombstones(&mut self, node: &str, next: u64) -> Result<(), Failure> {
        if self.sole_link.upgrade().is_some_and(|link| link.name != node) {
            self.sole_link = Weak::new();
        }

        let removed = self.removed_at(node).await?;
        removed.check_since(self.checked, next)?;

        // The next check looks only at tombstones removed after this report. The report may show
        // fewer removals than the previous one, if the subscription has moved to a lagging node.
        self.checked = removed;
        Ok(())
    }

    /// Decides whether a subscription that has reached the offset `end` must read further. It must
    /// if compaction may have replaced a record by a newer one beyond `end`, because it would miss
    /// that key. `node` is the node that served the subscription.
    pub(crate) async fn at_end(&mut self, node: &str, end: u64) -> Result<AtEnd, Failure> {
        // For an uncompacted stream, the three waits below must add up to less than the client's
        // timeout, after which the subscriber may give up.
        let patience = self.client.inner.pool.timeout / 4;
        let local = timeout(patience, compacted_at(&self.client, node, &self.source)).await;
        // A node of an earlier version always answers that no stream is compacted. Ignore such an
        // answer if compaction was already on when the subscription began.
        let local = local.ok().and_then(Result::ok).filter(|local| local.is_some() || self.at_start.is_none());
        let seems_plain = self.at_start.is_none() && self.moves == 0 && local.flatten().is_none();

        let compacted = if local.is_some() && timeout(patience, self.has_served_all(node)).await.unwrap_or(false) {
            local.flatten()
        } else if seems_plain {
            let reply = timeout(patience, self.client.run(&self.source)).await;
            let Ok(Ok(compacted)) = reply.map(default_if_unknown) else { return Ok(AtEnd::FinishUnconfirmed) };
            compacted
        } else {
            default_if_unknown(self.client.run(&self.source).await)?
        };

        let next_end = compacted.unwrap_or_default().next_end(end, self.moves)?;
        self.moves += 1;
        Ok(next_end.map_or(AtEnd::Finish, AtEnd::ContinueTo))
    }

    /// Whether `node` has served the whole subscription, without restarting. It then knows of every
    /// compaction that affected the records sent. After a failover or a restart, only the leader is
    /// sure to know.
    async fn has_served_all(&self, node: &str) -> bool {
        let Some(first) = self.sole_link.upgrade() else { return false };
        self.client.inner.pool.link_to(node).await.is_ok_and(|link| Arc::ptr_eq(&link, &first))
    }

    /// The offset after the last tombstone that compaction is known to have removed. A reader that
    /// resumes before this offset may miss a deletion.
    pub(crate) fn tombstones_end(&self) -> Option<u64> {
        self.at_start.map(|at_start| at_start.tombstones_end.max(self.checked.end))
    }

    async fn removed_at(&self, node: &str) -> Result<RemovedTombstones, Failure> {
        default_if_unknown(self.client.run_at(node, &DescribeTombstones(self.source.clone())).await)
    }
}

/// What a subscription does when it reaches its end offset.
pub(crate) enum AtEnd {
    Finish,
    /// Finish, but warn the user that keys may be missing. Compaction was off when the subscription
    /// began, but no leader has confirmed that it is still off.
    FinishUnconfirmed,
    ContinueTo(u64),
}

impl Client {
    /// Fails if `stream` is compacted, and so cannot be a work queue. Call this before creating the
    /// queue's cursor: a leftover cursor would keep compaction from removing tombstones. Public
    /// only for the `graven` command.
    #[doc(hidden)]
    pub async fn check_work_queue(&self, stream: &str) -> Result<(), RequestError> {
        match default_if_unknown(self.run(&DescribeCompacted::Stream(stream.to_owned())).await)? {
            Some(_) => Err(compacted_work_queue().into()),
            None => Ok(()),
        }
    }
}

async fn compacted_at(client: &Client, node: &str, source: &DescribeCompacted) -> Result<Option<Compacted>, Failure> {
    default_if_unknown(client.run_at(node, &DescribeLocalCompacted(source.clone())).await)
}

async fn present_end(client: &Client, source: &DescribeCompacted) -> Result<u64, RequestError> {
    match source {
        // If the stream is missing, the subscription reports that.
        DescribeCompacted::Stream(name) => Ok(client.stream(name).info().await?.map_or(0, |info| info.next_offset)),
        _ => Ok(client.bounds(Consistency::Linearizable, None).await?.next_offset),
    }
}

/// Returns the default reply if the node refused an operation because it is too old to know it.
/// Other results pass through.
fn default_if_unknown<T: Default>(reply: Result<T, RequestError>) -> Result<T, Failure> {
    match reply {
        Err(error) if error.failure().is_node_too_old() => Ok(T::default()),
        reply => reply.map_err(RequestError::into_failure),
    }
}
