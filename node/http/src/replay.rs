//! Moves the end of a read that compaction has overtaken, so that it gives a true table.

use graven_net::server::{Failure, Start, SubscribeRequest};
use graven_node::handle::{Admitted, ClientFeed};
use graven_protocol::archive::DescribeCompacted;
use graven_protocol::stream_sets::StreamSet;
use graven_protocol::streams::{StreamInfo, StreamStart};

/// A read of compacted streams without an explicit end.
pub(crate) struct Replay {
    pub(crate) by: Admitted,
    pub(crate) streams: Streams,
    pub(crate) end: u64,
    pub(crate) moves: u32,
}

pub(crate) enum Streams {
    One(Box<StreamInfo>),
    Set(StreamSet),
}

impl Streams {
    pub(crate) fn question(&self) -> DescribeCompacted {
        match self {
            Streams::One(stream) => DescribeCompacted::Stream(stream.name.clone()),
            Streams::Set(StreamSet::Topic { name, .. }) => DescribeCompacted::Topic(name.clone()),
            Streams::Set(StreamSet::Prefix(prefix)) => DescribeCompacted::Prefix(prefix.clone()),
        }
    }
}

impl Replay {
    /// Call this when the read has reached `end`. Returns the feed of the records that it needs
    /// too.
    pub(crate) async fn extend(&mut self) -> Result<Option<ClientFeed>, Failure> {
        let compacted = self.by.compacted(self.streams.question()).await?.unwrap_or_default();
        let Some(end) = compacted.next_end(self.end, self.moves)? else { return Ok(None) };

        let start = StreamStart::Offset(self.end);
        self.end = end;
        self.moves += 1;

        let request = SubscribeRequest { start: Start::Beginning, until: Some(end), skip_trimmed: false, resume: true };
        Ok(Some(match &self.streams {
            Streams::One(stream) => {
                ClientFeed::Stream(Box::new(self.by.read_stream((stream.id, start), &request).await?.feed))
            }
            Streams::Set(set) => {
                ClientFeed::Set(Box::new(self.by.read_set((set.clone(), start), &request).await?.feed))
            }
        }))
    }
}
