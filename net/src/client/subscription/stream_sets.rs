//! Subscriptions to all partitions of a topic, and to all streams with a prefix.

use graven_protocol::feed::Start;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::{ErrorCode, Failure};

use super::source::Source;
use crate::client::{Client, SubscribeError, SubscribeOptions, Subscription};

impl Client {
    /// Subscribes to all partitions of a topic, including partitions added later. Records are
    /// delivered in log order. A stream without partitions is a topic with one partition.
    ///
    /// Offsets in `options` and in the items are those of the log, and have gaps.
    /// [`RecordsIter::stream`](crate::client::RecordsIter::stream) and
    /// [`RecordsIter::stream_offset`](crate::client::RecordsIter::stream_offset) tell a record's
    /// partition and its offset there.
    ///
    /// ```no_run
    /// # use graven_net::client::{Client, Item, Start, SubscribeOptions};
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let options = SubscribeOptions::new(Start::Beginning);
    /// let mut items = client.subscribe_topic("orders", options).await?;
    /// while let Some(item) = items.next().await {
    ///     let Item::Records(records) = item? else { continue };
    ///     let mut records = records.iter();
    ///     while let Some(record) = records.next() {
    ///         println!("{:?}: {:?}", records.stream(), record.payload);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As [`NamedStream::subscribe`](crate::client::NamedStream::subscribe).
    pub async fn subscribe_topic(&self, name: &str, options: SubscribeOptions) -> Result<Subscription, SubscribeError> {
        self.subscribe_partitions(name, Vec::new(), options).await
    }

    /// Like [`Client::subscribe_topic`], but starts partition `i` at `offsets[i]`, for example at a
    /// consumer group's cursor. Partitions without an offset are read from 0.
    ///
    /// # Errors
    /// As [`Client::subscribe_topic`].
    pub async fn subscribe_partitions(
        &self,
        name: &str,
        offsets: Vec<u64>,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        let first = self.stream(name);
        let id = match options.stream_id {
            Some(id) => id,
            None => first.id_to_read(first.existing(), options.node.as_deref()).await?,
        };
        self.subscribe_set(StreamSet::Topic { name: name.to_owned(), id, offsets }, options).await
    }

    /// Like [`Client::subscribe_topic`], for all streams whose names begin with `prefix` and that
    /// this client may read. For a forked stream, the records inherited from its source stream are
    /// left out.
    ///
    /// # Errors
    /// As [`Client::subscribe_topic`].
    pub async fn subscribe_prefix(
        &self,
        prefix: &str,
        options: SubscribeOptions,
    ) -> Result<Subscription, SubscribeError> {
        self.subscribe_set(StreamSet::Prefix(prefix.to_owned()), options).await
    }

    async fn subscribe_set(&self, set: StreamSet, options: SubscribeOptions) -> Result<Subscription, SubscribeError> {
        if matches!(options.start, Start::Snapshot(_) | Start::Stream { .. } | Start::Set { .. }) {
            let message = "a subscription to several streams must start at an offset or a time";
            return Err(Failure::refused(ErrorCode::Usage, message).into());
        }
        Ok(self.open_subscription(Source::Set(set), options, None).await?)
    }
}
