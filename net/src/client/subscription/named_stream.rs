//! Subscriptions to one named stream.

use std::time::Duration;

use graven_protocol::feed::Start;
use graven_protocol::stream_retention::DescribeLocalStream;
use graven_protocol::streams::StreamInfo;
use graven_protocol::{ErrorCode, Failure};

use super::source::Source;
use crate::client::{Consistency, NamedStream, RequestError, SubscribeError, SubscribeOptions, Subscription};

/// How long a subscription waits for the leader to resolve a stream's name to its id. Long enough
/// for several elections.
const LEADER_PATIENCE: Duration = Duration::from_secs(3);

impl NamedStream {
    /// Subscribes to the stream from `start` on, like
    /// [`Client::subscribe`](crate::client::Client::subscribe). It delivers only this stream's
    /// records, with the stream's offsets. If the stream is closed, it ends after the last record.
    /// If no leader answers within 3 seconds, the stream's name is resolved from one node's local
    /// state instead.
    ///
    /// # Errors
    /// As [`Client::subscribe`](crate::client::Client::subscribe); `not_found`; `usage` for a topic
    /// of several partitions. A subscription without an end fails with `conflict` if its stream
    /// becomes such a topic.
    pub async fn subscribe(&self, start: Start) -> Result<Subscription, SubscribeError> {
        self.subscribe_with(SubscribeOptions::new(start)).await
    }

    /// [`NamedStream::subscribe`] with options, such as an end offset. It cannot start at a
    /// snapshot.
    ///
    /// # Errors
    /// As [`NamedStream::subscribe`].
    pub async fn subscribe_with(&self, options: SubscribeOptions) -> Result<Subscription, SubscribeError> {
        if matches!(options.start, Start::Snapshot(_) | Start::Stream { .. } | Start::Set { .. }) {
            let message = "a subscription to a stream must start at an offset or a time";
            return Err(Failure::refused(ErrorCode::Usage, message).into());
        }

        let id = match options.stream_id {
            Some(id) => id,
            None => self.id_to_read(self.info_of_one_stream(), options.node.as_deref()).await?,
        };
        let source = Source::Stream { name: self.name().to_owned(), id, is_partition: self.is_partition() };
        Ok(self.client().open_subscription(source, options, None).await?)
    }

    /// Like [`NamedStream::info`], but fails for a missing stream, and for the name of a topic with
    /// several partitions. Public only for the `graven` command.
    #[doc(hidden)]
    pub async fn info_of_one_stream(&self) -> Result<StreamInfo, RequestError> {
        let (info, checked) = tokio::join!(self.existing(), self.check_one_stream());
        match (info, checked) {
            // For a partition, the check's message says how many the topic has.
            (Err(error), Err(_)) if !self.is_partition() => Err(error),
            (_, Err(failure)) => Err(failure.into()),
            (info, Ok(())) => info,
        }
    }

    /// The stream's id, from the leader's answer `confirmed`. Falls back to the local state of
    /// `node`, or of any node, if no leader answers.
    pub(super) async fn id_to_read(
        &self,
        confirmed: impl Future<Output = Result<StreamInfo, RequestError>>,
        node: Option<&str>,
    ) -> Result<u64, Failure> {
        let client = self.client();
        let local = async {
            tokio::time::sleep(LEADER_PATIENCE.min(client.inner.pool.timeout / 2)).await;
            let node = client.bounds(Consistency::Local, node).await.ok()?.node;
            client.run_at(&node, &DescribeLocalStream(self.name().to_owned())).await.ok()?
        };
        tokio::select! {
            info = confirmed => Ok(info.map_err(RequestError::into_failure)?.id),
            Some(details) = local => Ok(details.info.id),
        }
    }
}
