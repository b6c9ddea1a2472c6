//! The cursor that a request names with `stream=`, or with `topic=` and `partition=`.

use graven_net::server::{Failure, Start, SubscribeRequest};
use graven_node::handle::{Admitted, LeasePermit, ReadPosition};
use graven_protocol::archive::{DescribeCompacted, compacted_work_queue};
use graven_protocol::positions::ReadSource;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::streams::StreamStart;
use graven_protocol::topic_work::{CreateTopicCursor, TakeFromTopic, TakeOrdered, TakenFromTopic};
use graven_protocol::topics::split_partition;
use graven_protocol::work::{CursorName, MoveCursor, TakeWork, Terms, dropped_during_read};
use tokio::time::Instant;

use crate::errors::HttpError;
use crate::request::query::{Query, path_name};
use crate::streams::existing;
use crate::topics::{Naming, check_not_topic, partition_stream};

/// The kind of target that a request names: a stream, one partition, or a whole topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    Stream,
    Partition(u32),
    Topic,
}

/// Removes `stream`, `topic` and `partition` from the query. Returns the stream's name, or the
/// topic's name if the request covers a whole topic. Returns `None` if the query has none of these
/// parameters.
pub(crate) async fn streams_of(by: &Admitted, query: &mut Query) -> Result<Option<(String, Extent)>, HttpError> {
    let partition = query.partition()?;
    match (query.take("stream"), query.take("topic"), partition) {
        (Some(_), Some(_), _) => Err(HttpError::usage("name either a stream or a topic")),
        (_, None, Some(_)) => Err(HttpError::usage("the parameter partition needs the parameter topic")),
        (stream, None, None) => Ok(stream.map(|stream| (stream, Extent::Stream))),
        (None, Some(topic), None) => Ok(Some((topic, Extent::Topic))),
        (None, Some(topic), Some(number)) => {
            Ok(Some((partition_stream(by, &topic, number).await?, Extent::Partition(number))))
        }
    }
}

/// A cursor of one stream, or of all partitions of a topic.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) cursor: CursorName,
    pub(crate) extent: Extent,
}

impl Target {
    pub(crate) async fn of(by: &Admitted, name: &str, query: &mut Query) -> Result<Target, HttpError> {
        let missing = || HttpError::usage("name the cursor's stream or topic: ?stream=NAME or ?topic=NAME");
        let (stream, extent) = streams_of(by, query).await?.ok_or_else(missing)?;
        Ok(Target { cursor: CursorName { stream, name: path_name(name)? }, extent })
    }

    /// Fails if the request names a topic of several partitions as a stream, as far as this node
    /// knows.
    pub(crate) async fn check_extent(&self, by: &Admitted) -> Result<(), Failure> {
        if self.extent == Extent::Stream { check_not_topic(by, &self.cursor.stream, Naming::New).await } else { Ok(()) }
    }

    /// Like [`Target::check_extent`], but sees every acknowledged change of the partitions.
    pub(crate) async fn confirm_extent(&self, by: &Admitted) -> Result<(), Failure> {
        if self.extent == Extent::Stream {
            by.catch_up_on_routing(Some(vec![self.cursor.stream.clone()])).await?;
        }
        self.check_extent(by).await
    }

    /// The id of the stream or topic that the request names. Fails if it is not `expected`.
    pub(crate) async fn stream_id(&self, by: &Admitted, expected: Option<u64>) -> Result<Option<u64>, Failure> {
        let stream = self.cursor.stream.as_str();
        let name = if let Extent::Partition(1..) = self.extent { split_partition(stream).0 } else { stream };
        let id = by.stream(name).await?.filter(|info| !info.is_dropped).map(|info| info.id);
        if expected.is_some() && id != expected {
            return Err(dropped_during_read(name));
        }
        Ok(id)
    }

    /// Creates the cursor where it is missing. Returns its offset in each partition.
    pub(crate) async fn create(&self, by: &Admitted, start: StreamStart) -> Result<Vec<Option<u64>>, Failure> {
        let cursor = self.cursor.clone();
        match self.extent {
            Extent::Topic => by.run(&CreateTopicCursor { cursor, start }).await.map(|(offsets, _)| offsets),
            Extent::Stream | Extent::Partition(_) => {
                by.run(&MoveCursor::Create { cursor, start }).await.map(|(offset, _)| vec![Some(offset)])
            }
        }
    }

    /// `start` as an offset, if it is a time. Unlike the time, that is valid after any trim.
    pub(crate) async fn pass_trims(&self, by: &Admitted, start: StreamStart) -> Result<StreamStart, HttpError> {
        let StreamStart::Time(_) = start else { return Ok(start) };
        let name = self.cursor.stream.clone();
        let id = existing(by, &name).await?.id;
        let source = match self.extent {
            Extent::Topic => ReadSource::Set(StreamSet::Topic { name, id, offsets: Vec::new() }),
            Extent::Stream | Extent::Partition(_) => ReadSource::Stream(id),
        };

        let request = SubscribeRequest { start: Start::Beginning, until: None, skip_trimmed: true, resume: false };
        Ok(StreamStart::Offset(by.read(&source, ReadPosition::At(start), &request).await?.from))
    }

    /// Creates the cursor of a work queue. Fails for a compacted stream, which cannot be a work
    /// queue.
    pub(crate) async fn create_queue(&self, by: &Admitted, start: StreamStart) -> Result<(), Failure> {
        if by.compacted(DescribeCompacted::Stream(self.cursor.stream.clone())).await?.is_some() {
            return Err(compacted_work_queue());
        }
        self.confirm_extent(by).await?;
        self.create(by, start).await.map(drop)
    }

    /// Leases records from the work queue, without waiting if none are available.
    pub(crate) async fn take(&self, by: &Admitted, terms: &Terms, is_ordered: bool) -> Result<TakenFromTopic, Failure> {
        let request = TakeWork { cursor: self.cursor.clone(), terms: terms.clone(), waits: false };
        let partition = match self.extent {
            Extent::Topic if is_ordered => return by.run(&TakeOrdered::Topic(request)).await,
            Extent::Topic => return by.run(&TakeFromTopic(request)).await,
            Extent::Partition(number) => number,
            Extent::Stream => 0,
        };
        let taken =
            if is_ordered { by.run(&TakeOrdered::Stream(request)).await?.taken } else { by.run(&request).await? };
        Ok(TakenFromTopic { partition, taken, is_full: false })
    }

    /// Waits until the work queue has records available. Returns `None` at the deadline `until`.
    pub(crate) async fn wait(&self, by: &Admitted, until: Instant) -> Result<Option<LeasePermit>, Failure> {
        if self.extent == Extent::Topic {
            return by.wait_for_topic(&self.cursor, until).await;
        }
        Ok(by.wait_for_work(&self.cursor, until).await?.then(LeasePermit::default))
    }
}
