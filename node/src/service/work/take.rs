//! A worker's request for records, from the work queue of one stream or of a whole topic.
//!
//! Both kinds of queue take the same steps: lease records, read them, and wait once if there are
//! none. They differ in the command that leases, and in how they wait.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, Failure, without_permit};
use graven_protocol::topic_work::{TakeFromTopic, TakeOrdered, TakenFromTopic};
use graven_protocol::work::{TakeWork, Taken, Terms};
use graven_replica::StreamOffset;
use graven_replica::features::streams::table::Stream;
use graven_replica::features::work::order::{Order, OrderedTake};
use graven_replica::features::work::table::{Applied, CursorChange, CursorCommand};
use graven_replica::features::work::topic::{TakenFrom, TopicChange};
use tokio::time::Instant;

use super::topic::{LeasePermit, TopicCursor};
use super::{current, deliver, stream_of, wait};
use crate::context::NodeContext;
use crate::requests::ask::submit;
use crate::requests::refused::Refused;
use crate::service::operations::execute::Execute;
use crate::service::streams::feed::first_offset;

/// How long a worker's request for records waits if the queue is empty.
const TAKE_WAIT: Duration = Duration::from_secs(1);
const EMPTY_PAUSE: Duration = Duration::from_millis(10);

impl Execute for TakeWork {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Taken, Refused> {
        Ok(serve(context, caller, self, QueueKind::Stream, Order::Any).await?.taken)
    }
}

impl Execute for TakeFromTopic {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<TakenFromTopic, Refused> {
        serve(context, caller, self.0, QueueKind::Topic, Order::Any).await
    }
}

impl Execute for TakeOrdered {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<TakenFromTopic, Refused> {
        match self {
            TakeOrdered::Stream(request) => serve(context, caller, request, QueueKind::Stream, Order::ByOffset).await,
            TakeOrdered::Topic(request) => serve(context, caller, request, QueueKind::Topic, Order::ByOffset).await,
        }
    }
}

/// Leases records of a stream or a topic to a worker. If no record is available and the request
/// allows waiting, waits for records. Both kinds use the reply type for topics. For a stream, its
/// `partition` is always 0 and its `is_full` is always false.
fn serve<'a>(
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    TakeWork { cursor, terms, waits }: TakeWork,
    kind: QueueKind,
    order: Order,
) -> BoxFuture<'a, Result<TakenFromTopic, Refused>> {
    Box::pin(async move {
        let source = match kind {
            QueueKind::Stream => Source::Stream(stream_of(&context.log, caller, &cursor).await?),
            QueueKind::Topic => Source::Topic(TopicCursor::open(context, caller, &cursor).await?),
        };
        let _in_use = context.streams.uses.begin(match &source {
            Source::Stream(stream) => stream.info.id,
            Source::Topic(topic) => topic.key.0,
        });
        let worker = Worker { context, caller, source, cursor: &cursor.name, terms: of_caller(terms, caller), order };

        let reply = worker.take().await?;
        if !waits || reply.taken.is_drained || !reply.taken.records.is_empty() {
            return Ok(reply);
        }

        let Some(_turn) = without_permit(worker.wait(Instant::now() + TAKE_WAIT)).await? else { return Ok(reply) };
        let reply = worker.take().await?;
        if reply.taken.records.is_empty() {
            // Pause so that the worker does not retry in a busy loop. Records may look available
            // for a long time although none can be leased, for example while the replicated table
            // is full or this node's clock is ahead.
            without_permit(tokio::time::sleep(EMPTY_PAUSE)).await;
        }
        Ok(reply)
    })
}

/// A worker during one request. Its right to use the cursor has been checked.
struct Worker<'a> {
    context: &'a Arc<NodeContext>,
    caller: &'a Caller,
    source: Source<'a>,
    cursor: &'a str,
    terms: Terms,
    order: Order,
}

impl Worker<'_> {
    /// Leases the next records, and reads them from the log. A topic's partitions take turns.
    async fn take(&self) -> Result<TakenFromTopic, Refused> {
        let mut trimmed = None;
        loop {
            let TakenFrom { leased, is_drained, is_full } = match &self.source {
                Source::Stream(stream) => {
                    self.lease_from_stream(stream, trimmed.map_or(StreamOffset::ZERO, |(_, first)| first)).await?
                }
                Source::Topic(topic) => {
                    let take = TopicChange::Take { terms: self.terms.clone(), trimmed };
                    topic.submit(take, self.order).await?.typed()?
                }
            };
            let Some((partition, stream, applied)) = leased else {
                return Ok(TakenFromTopic { partition: 0, taken: Taken { is_drained, ..Taken::default() }, is_full });
            };

            let taken = deliver(self.context, self.caller, &stream, self.cursor, &self.terms, applied).await?;
            if !taken.records.is_empty() {
                return Ok(TakenFromTopic { partition, taken, is_full });
            }

            // None of the leased records could be delivered. A trim of the whole log may have
            // removed them without updating the work queue, so retry from the stream's real first
            // offset.
            let stream = current(&self.context.log, stream.info.id).await?;
            trimmed = Some((partition, first_offset(self.context, stream).await?));
        }
    }

    /// Leases records of a single stream, whose records before the offset `first` are trimmed.
    async fn lease_from_stream(&self, stream: &Arc<Stream>, first: StreamOffset) -> Result<TakenFrom, Refused> {
        let take = CursorChange::Take { terms: self.terms.clone(), first, end: StreamOffset::ZERO };
        let command = CursorCommand::new(stream.info.id, self.cursor.to_owned(), take);
        let answer = match self.order {
            Order::Any => submit(&self.context.log, self.caller, command).await?,
            Order::ByOffset => submit(&self.context.log, self.caller, OrderedTake::Stream(command)).await?,
        };

        let applied: Applied = answer.typed()?;
        if applied.taken.is_empty() {
            let is_drained = stream.info.is_closed && applied.offset == stream.next_offset();
            return Ok(TakenFrom { leased: None, is_drained, is_full: false });
        }
        Ok(TakenFrom { leased: Some((0, Arc::clone(stream), applied)), is_drained: false, is_full: false })
    }

    /// Waits until the queue has records to give out. Returns `None` at the deadline `until`.
    async fn wait(&self, until: Instant) -> Result<Option<LeasePermit>, Failure> {
        match &self.source {
            Source::Stream(stream) => {
                Ok(wait(self.context, stream, self.cursor, until).await?.then(LeasePermit::default))
            }
            Source::Topic(topic) => topic.wait(until).await,
        }
    }
}

enum QueueKind {
    Stream,
    Topic,
}

enum Source<'a> {
    Stream(Arc<Stream>),
    Topic(TopicCursor<'a>),
}

/// Prefixes the worker's name with the caller's name, so that no other caller can replay the
/// worker's take requests.
fn of_caller(terms: Terms, caller: &Caller) -> Terms {
    let worker =
        if terms.worker.is_empty() { caller.name.to_string() } else { format!("{}/{}", caller.name, terms.worker) };
    Terms { worker, ..terms }
}
