//! A cursor in all partitions of a topic.

use std::sync::Arc;

use futures_core::future::BoxFuture;
use graven_protocol::topic_work::{
    CreateTopicCursor, DescribeTopicCursor, ListTopicCursors, ManageTopicCursor, TopicCursorInfo, TopicManagement,
};
use graven_protocol::work::CursorName;

use crate::client::requests::call::if_supported;
use crate::client::streams::stream_start;
use crate::client::work::Source;
use crate::client::{Client, Inner, RequestError, Start, StreamCursor, Work, WorkOptions};

/// The [cursors](StreamCursor) that share a name across all partitions of a topic, including
/// partitions added later. These cursors are also the committed offsets of the Kafka consumer group
/// with the same name. See [`Client::topic_cursor`].
///
/// In a [`Start`], `Offset` is a log offset, and `Last` counts records across all partitions. Lists
/// of offsets are indexed by partition, with `None` where the cursor does not exist.
///
/// ```no_run
/// # use graven_net::client::Client;
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let mut work = client.topic_cursor("orders", "billing").work().await?;
/// while let Some(task) = work.next().await {
///     let task = task?;
///     println!("{} {}: {:?}", task.partition(), task.id(), task.payload);
///     task.ack().await?;
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// As for a [`StreamCursor`]; `usage` if the leader runs a version without cursors of topics.
#[derive(Debug, Clone)]
pub struct TopicCursor {
    inner: Arc<Inner>,
    name: CursorName,
}

#[allow(clippy::missing_errors_doc, reason = "the type lists the errors of all methods")]
impl TopicCursor {
    /// The cursor's lag, and the records that workers have taken and not acknowledged. `None` if no
    /// partition has the cursor. Linearizable.
    pub async fn info(&self) -> Result<Option<TopicCursorInfo>, RequestError> {
        Ok(self.inner.run(&DescribeTopicCursor::Named(self.name.clone())).await?)
    }

    /// The cursor of one partition. Fails with `not_found` if the topic has no such partition.
    pub async fn partition(&self, partition: u32) -> Result<StreamCursor, RequestError> {
        let stream = Client { inner: Arc::clone(&self.inner) }.partition(&self.name.stream, partition);
        stream.check_one_stream().await?;
        Ok(stream.cursor(&self.name.name))
    }

    /// Creates the cursor in each partition that lacks it. If no partition has the cursor yet, it
    /// starts at `start`. Otherwise the added cursors start at offset 0. Returns the cursor's
    /// offset in each partition, and whether no partition had the cursor before.
    pub async fn create(&self, start: Start) -> Result<(Vec<Option<u64>>, bool), RequestError> {
        Ok(self.inner.run(&CreateTopicCursor { cursor: self.name.clone(), start: stream_start(&start) }).await?)
    }

    /// Becomes a worker of the topic's work queue, which covers all partitions. A missing cursor is
    /// created at the beginning of the topic. All records of one task come from the same
    /// [partition](crate::client::Task::partition).
    pub async fn work(&self) -> Result<Work, RequestError> {
        self.work_with(&WorkOptions::default()).await
    }

    /// Like [`TopicCursor::work`], with custom options.
    pub async fn work_with(&self, options: &WorkOptions) -> Result<Work, RequestError> {
        Client { inner: Arc::clone(&self.inner) }.check_work_queue(&self.name.stream).await?;

        self.create(options.start.clone()).await?;
        Ok(Work::new(Arc::clone(&self.inner), self.name.clone(), Source::Topic, options))
    }

    /// Moves or creates the cursor in all partitions at once. Returns the cursor's offset in each
    /// partition. Needs the role admin, as do `remove` and `retry`.
    pub async fn set(&self, start: Start) -> Result<Vec<Option<u64>>, RequestError> {
        self.manage(TopicManagement::Set(stream_start(&start))).await
    }

    /// Deletes the cursor in all partitions, which stops the workers that use it. Returns the
    /// offsets that the cursor had.
    pub async fn remove(&self) -> Result<Vec<Option<u64>>, RequestError> {
        self.manage(TopicManagement::Drop).await
    }

    /// Redelivers at once all records that are waiting for their retry delay. Returns the cursor's
    /// offset in each partition.
    pub async fn retry(&self) -> Result<Vec<Option<u64>>, RequestError> {
        self.manage(TopicManagement::Retry).await
    }

    fn manage(&self, management: TopicManagement) -> BoxFuture<'_, Result<Vec<Option<u64>>, RequestError>> {
        Box::pin(async move { Ok(self.inner.run(&ManageTopicCursor(self.name.clone(), management)).await?) })
    }
}

impl Client {
    /// Returns a handle to the cursor `name` in all partitions of `topic`. The cursor need not
    /// exist yet. Sends no request.
    #[must_use]
    pub fn topic_cursor(&self, topic: &str, name: impl Into<String>) -> TopicCursor {
        TopicCursor { inner: Arc::clone(&self.inner), name: CursorName { stream: topic.to_owned(), name: name.into() } }
    }

    /// Lists the cursors that exist in at least one partition of `topic`, sorted by name.
    ///
    /// # Errors
    /// As for a [`TopicCursor`].
    pub async fn topic_cursors(&self, topic: &str) -> Result<Vec<TopicCursorInfo>, RequestError> {
        let mut all: Vec<TopicCursorInfo> = Vec::new();
        loop {
            let name = all.last().map(|last| last.name.clone()).unwrap_or_default();
            let last = CursorName { stream: topic.to_owned(), name };
            let (page, more) = match if_supported(self.inner.run(&ListTopicCursors(last.clone())).await)? {
                Some(page) => page,
                None => {
                    let next = self.inner.run(&DescribeTopicCursor::After(last)).await?;
                    let more = next.is_some();
                    (Vec::from_iter(next), more)
                }
            };

            all.extend(page);
            if !more {
                return Ok(all);
            }
        }
    }
}
