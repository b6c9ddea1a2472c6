//! Subscriptions to one named stream.

use std::time::Duration;

use graven_protocol::feed::Start;
use graven_protocol::stream_retention::DescribeLocalStream;
use graven_protocol::{ErrorCode, Failure};

use super::options::SubscribedStream;
use crate::client::streams::stream_start;
use crate::client::{
    Consistency, NamedStream, RequestError, SubscribeError, SubscribeOptions, Subscription, subscription,
};

impl NamedStream {
    /// Subscribes to the stream from `start` on, like [`Client::subscribe`]. It delivers only this
    /// stream's records, with the stream's offsets. If the stream is closed, it ends after the last
    /// record. If no leader answers within 3 seconds, the stream's name is resolved from one node's
    /// local state instead.
    ///
    /// If a trim deletes records that were not delivered yet, the subscription reports that as
    /// [`Item::Trimmed`](crate::client::Item::Trimmed), and goes on.
    ///
    /// # Errors
    /// As [`Client::subscribe`]; `not_found`.
    pub async fn subscribe(&self, start: Start) -> Result<Subscription, SubscribeError> {
        self.subscribe_with(SubscribeOptions::new(start)).await
    }

    /// [`NamedStream::subscribe`] with options, such as an end offset. It cannot start at a
    /// snapshot.
    ///
    /// # Errors
    /// As [`NamedStream::subscribe`].
    pub async fn subscribe_with(&self, mut options: SubscribeOptions) -> Result<Subscription, SubscribeError> {
        if matches!(options.start, Start::Snapshot(_) | Start::Stream { .. } | Start::Set { .. }) {
            return Err(Failure::refused(
                ErrorCode::Usage,
                "a subscription to a stream must start at an offset or a time",
            )
            .into());
        }

        let id = match options.stream_id {
            Some(id) => id,
            None => self.id_to_read(options.node.as_deref()).await.map_err(RequestError::into_failure)?,
        };
        options.stream = Some(SubscribedStream { name: self.name().to_owned(), id });
        Ok(subscription::open(self.client().inner, options).await?)
    }

    /// Looks up the stream's id at the leader. Falls back to the local state of `node`, or of any
    /// node, if no leader answers.
    pub(super) async fn id_to_read(&self, node: Option<&str>) -> Result<u64, RequestError> {
        let local = async {
            tokio::time::sleep(LEADER_PATIENCE.min(self.client().inner.pool.timeout / 2)).await;
            let client = self.client();
            let node = client.bounds(Consistency::Local, node).await.ok()?.node;
            client.run_at(&node, &DescribeLocalStream(self.name().to_owned())).await.ok()?
        };
        tokio::select! {
            info = self.existing() => Ok(info?.id),
            Some(details) = local => Ok(details.info.id),
        }
    }
}

/// How long a subscription waits for the leader to resolve a stream's name to its id. Long enough
/// for several elections.
const LEADER_PATIENCE: Duration = Duration::from_secs(3);

/// Converts `start` into the equivalent start position within a named stream.
pub(super) fn start_in(stream: &SubscribedStream, start: &Start) -> Start {
    Start::Stream { name: stream.name.clone(), id: stream.id, start: stream_start(start) }
}
