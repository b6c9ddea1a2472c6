//! What a subscription reads: the log, one stream, or a set of streams.

use graven_protocol::archive::DescribeCompacted;
use graven_protocol::feed::Start;
use graven_protocol::positions::ReadSource;
use graven_protocol::stream_sets::StreamSet;

use crate::client::streams::stream_start;

#[derive(Debug, Clone)]
pub(crate) enum Source {
    Log,
    Stream {
        name: String,
        id: u64,
        /// Whether the reader has named a partition. Otherwise the stream must not be a topic.
        is_partition: bool,
    },
    Set(StreamSet),
}

impl Source {
    /// The id of the stream or topic.
    pub(super) fn id(&self) -> Option<u64> {
        match self {
            Source::Stream { id, .. } | Source::Set(StreamSet::Topic { id, .. }) => Some(*id),
            Source::Log | Source::Set(StreamSet::Prefix(_)) => None,
        }
    }

    pub(super) fn is_set(&self) -> bool {
        matches!(self, Source::Set(_))
    }

    pub(super) fn is_stream(&self) -> bool {
        matches!(self, Source::Stream { .. })
    }

    /// The offset at which the reader begins in each partition; empty unless it has given those.
    pub(super) fn partition_offsets(&self) -> &[u64] {
        match self {
            Source::Set(StreamSet::Topic { offsets, .. }) => offsets,
            _ => &[],
        }
    }

    /// `start` in this source, as a node expects it.
    pub(super) fn start(&self, start: Start) -> Start {
        match self {
            Source::Log => start,
            Source::Stream { name, id, .. } => {
                Start::Stream { name: name.clone(), id: *id, start: stream_start(&start) }
            }
            Source::Set(set) => Start::Set { set: set.clone(), start: stream_start(&start) },
        }
    }

    pub(super) fn for_positions(&self) -> ReadSource {
        match self {
            Source::Log => ReadSource::Log,
            Source::Stream { id, .. } => ReadSource::Stream(*id),
            Source::Set(set) => ReadSource::Set(set.clone()),
        }
    }

    /// `None` for the log, which has no keys.
    pub(super) fn for_compaction(&self) -> Option<DescribeCompacted> {
        match self {
            Source::Log => None,
            Source::Stream { name, .. } => Some(DescribeCompacted::Stream(name.clone())),
            Source::Set(StreamSet::Topic { name, .. }) => Some(DescribeCompacted::Topic(name.clone())),
            Source::Set(StreamSet::Prefix(prefix)) => Some(DescribeCompacted::Prefix(prefix.clone())),
        }
    }
}
