//! The parameters of `GET /v1/log` that select streams.

use graven_net::server::{ErrorCode, Failure};
use graven_net::tls::Access;
use graven_node::handle::Admitted;
use graven_node::render::sets::Selection;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::streams::StreamInfo;
use hyper::header::HeaderValue;

use crate::errors::HttpError;
use crate::request::query::Query;
use crate::streams::existing;
use crate::topics::cached_partition_count;

/// The selection of records that a read asks for: the whole log, or certain streams.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    Log,
    Stream(String),
    Partition(String, u32),
    /// A topic, and the lowest offset to read in each of its partitions.
    Topic(String, Vec<u64>),
    Prefix(String),
}

/// A [`Source`] after its lookup in the cluster's state. If `stream` and `set` are both `None`, the
/// source is the whole log.
pub(crate) struct ResolvedSource {
    /// The stream, if the request reads a single stream. Offsets are then stream offsets instead of
    /// log offsets.
    pub(crate) stream: Option<StreamInfo>,
    pub(crate) set: Option<StreamSet>,
    /// The offset after everything that was acknowledged before the request: a stream offset if
    /// `stream` is set, else a log offset.
    pub(crate) next: u64,
}

impl Source {
    pub(crate) fn of(query: &mut Query) -> Result<Source, HttpError> {
        let partition = query.partition()?;
        match (query.take("stream"), query.take("topic"), partition, query.take("prefix")) {
            (None, None, None, None) => Ok(Source::Log),
            (Some(name), None, None, None) => Ok(Source::Stream(name)),
            (None, Some(topic), Some(number), None) => Ok(Source::Partition(topic, number)),
            (None, Some(topic), None, None) => {
                Ok(Source::Topic(topic, query.parsed("offsets", parse_offsets)?.unwrap_or_default()))
            }
            (None, None, None, Some(prefix)) => Ok(Source::Prefix(prefix)),
            (_, None, Some(_), _) => Err(HttpError::usage("the parameter partition needs the parameter topic")),
            _ => Err(HttpError::usage("the parameters stream, topic and prefix exclude each other")),
        }
    }

    pub(crate) fn is_stream(&self) -> bool {
        matches!(self, Source::Stream(_) | Source::Partition(..))
    }

    pub(crate) fn has_offsets(&self) -> bool {
        matches!(self, Source::Topic(_, offsets) if !offsets.is_empty())
    }

    pub(crate) fn selection(&self) -> Selection {
        match self {
            Source::Log | Source::Stream(_) => Selection::Plain,
            Source::Partition(_, number) => Selection::Partition(*number),
            Source::Topic(name, _) => Selection::Topic(name.clone()),
            Source::Prefix(_) => Selection::Prefix,
        }
    }

    /// Checks the caller's rights, and looks up the requested streams with a linearizable read.
    pub(crate) async fn find(&self, by: &Admitted) -> Result<ResolvedSource, HttpError> {
        let one = |stream: StreamInfo| ResolvedSource { next: stream.next_offset, stream: Some(stream), set: None };
        let set = match self {
            Source::Log => return Ok(ResolvedSource { stream: None, set: None, next: by.read_log().await?.0 }),
            Source::Stream(name) => return Ok(one(existing(by, name).await?)),
            Source::Partition(topic, number) => {
                existing(by, topic).await?;
                let Some((_, partition)) = by.cached_partitions(topic, vec![*number], Access::Read).await?.pop() else {
                    let count = cached_partition_count(by, topic).await?;
                    let message = format!("the topic {topic:?} has no partition {number}; it has {count}");
                    return Err(Failure::refused(ErrorCode::NotFound, message).into());
                };
                return Ok(one(partition.stream.info.clone()));
            }
            Source::Topic(name, offsets) => {
                StreamSet::Topic { name: name.clone(), id: existing(by, name).await?.id, offsets: offsets.clone() }
            }
            Source::Prefix(prefix) => {
                by.catch_up().await?;
                StreamSet::Prefix(prefix.clone())
            }
        };
        let next = by.node.view().borrow().next_offset;
        Ok(ResolvedSource { stream: None, set: Some(set), next })
    }
}

/// The value of the header `Graven-Source`, for a read of a topic or a prefix. The value changes
/// when a reader's saved log offsets become invalid: after a restore from a backup, or when the
/// topic is dropped and created again.
pub(crate) fn source_id(by: &Admitted, set: &StreamSet) -> Option<HeaderValue> {
    let topic = if let StreamSet::Topic { id, .. } = set { *id } else { 0 };
    HeaderValue::try_from(format!("{:x}-{topic:x}", by.node.identity().cluster)).ok()
}

/// Checks the `offsets` at which a read of `topic` begins. Returns the error for the reader, if
/// compaction has removed a tombstone after one of them.
pub(crate) async fn check_offsets(by: &Admitted, topic: &str, offsets: &[u64]) -> Result<Option<Failure>, Failure> {
    let partitions = by.all_partitions(topic, Access::Read).await?;
    let mut missed = None;
    for (number, &offset) in offsets.iter().enumerate().filter(|(_, offset)| **offset > 0) {
        let Some(stream) = partitions.get(number).filter(|stream| offset <= stream.info.next_offset) else {
            let message = format!("offset {offset} is beyond the end of partition {number}");
            return Err(Failure::refused(ErrorCode::OutOfRange, message).with("partition", number as u64));
        };

        let compacted = stream.removals().unwrap_or_default().in_stream;
        if offset < compacted.tombstones_end {
            missed = Some(compacted.missed_tombstone().with("partition", number as u64));
        }
    }
    Ok(missed)
}

fn parse_offsets(text: &str) -> Result<Vec<u64>, String> {
    text.split(',').map(|offset| offset.parse().map_err(|_| format!("{offset:?} is not an offset"))).collect()
}
