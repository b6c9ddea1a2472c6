//! Topic ids. Each id is derived from the stream of the topic's partition 0, so ids need no
//! storage.

use std::sync::Arc;

use graven_replica::features::streams::table::Stream;

use crate::connection::session::{Lookup, Session, is_topic_name};
use crate::errors::{Code, Error};
use crate::wire::{Decoded, Reader, Writer};

/// A Kafka topic id. The lower half is the id of the topic's stream, which is unique within a
/// cluster. A restore can repeat stream ids, so the upper half is a hash of the cluster id and the
/// topic name.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TopicId {
    origin: u64,
    stream: u64,
}

impl TopicId {
    /// The all-zero value that means "no topic id".
    pub(crate) const NONE: TopicId = TopicId { origin: 0, stream: 0 };

    fn new(cluster: u128, name: &str, stream: u64) -> TopicId {
        let origin = (cluster >> 64) as u64 ^ cluster as u64 ^ u64::from(crc32c::crc32c(name.as_bytes()));
        // Set the leading bits to 01. This avoids Kafka's reserved ids, and also avoids ids whose
        // base64 form begins with a dash.
        TopicId { origin: (origin & (u64::MAX >> 2)) | (1 << 62), stream }
    }

    pub(crate) fn stream(self) -> u64 {
        self.stream
    }

    pub(crate) fn read(from: &mut Reader<'_>) -> Decoded<TopicId> {
        Ok(TopicId { origin: from.i64()?.cast_unsigned(), stream: from.i64()?.cast_unsigned() })
    }

    pub(crate) fn write(self, to: &mut Writer) -> &mut Writer {
        to.i64(self.origin.cast_signed()).i64(self.stream.cast_signed())
    }
}

/// The error for an unknown topic id, and also for a topic that the caller may not read. Separate
/// errors would reveal to a restricted caller which topics exist.
pub(crate) fn unknown_id() -> Error {
    Code::UnknownTopicId.because("there is no topic with this id")
}

impl Session {
    pub(crate) fn topic_id(&self, name: &str, stream: u64) -> TopicId {
        TopicId::new(self.port.node.identity().cluster, name, stream)
    }

    /// Finds the topic for each id. Catches up with the leader only if this node does not know an
    /// id.
    pub(crate) async fn topics_by_id(
        &self,
        lookup: &mut Lookup<'_>,
        ids: &[TopicId],
    ) -> Vec<Result<Arc<Stream>, Code>> {
        let mut found = self.cached_topics(ids).await;
        let mut missing = Code::UnknownTopicId;
        if found.as_ref().is_ok_and(|found| found.iter().any(Option::is_none)) {
            match lookup.catch_up().await {
                Ok(()) => found = self.cached_topics(ids).await,
                Err(error) => missing = error.code,
            }
        }
        match found {
            Ok(found) => found.into_iter().map(|topic| topic.ok_or(missing)).collect(),
            Err(error) => vec![Err(error.code); ids.len()],
        }
    }

    /// Looks up the topic for each id in this node's local state, which may be outdated.
    pub(crate) async fn cached_topics(&self, ids: &[TopicId]) -> Result<Vec<Option<Arc<Stream>>>, Error> {
        let streams = self.service.cached_streams_by_id(ids.iter().map(|id| id.stream).collect());
        let check = |(stream, id): (Option<Arc<Stream>>, &TopicId)| {
            stream.filter(|stream| {
                is_topic_name(&stream.info.name) && self.topic_id(&stream.info.name, stream.info.id) == *id
            })
        };
        Ok(streams.await.map_err(Error::of_read)?.into_iter().zip(ids).map(check).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes of different releases must compute the same topic ids.
    #[test]
    fn an_id_is_a_fixed_function_of_cluster_name_and_stream() {
        let id = TopicId::new((0xf0 << 120) | (1 << 32), "123456789", 7);
        assert_eq!(id, TopicId { origin: 0x7000_0001_e306_9283, stream: 7 });
    }
}
