//! Lookups and checks of a topic's partitions, each of which is a stream.

use std::sync::Arc;

use graven_protocol::ErrorCode;
use graven_protocol::topics::{partition_name, split_partition};

use super::table::{Stream, Streams};
use crate::effect::Rejection;

/// Fails if `stream` is a topic's partition other than partition 0.
pub(crate) fn check_whole(streams: &Streams, stream: &Stream) -> Result<(), Rejection> {
    let (name, partition) = split_partition(&stream.info.name);
    let topic = streams.latest_named(name).filter(|topic| !topic.info.is_dropped);
    if partition > 0 && topic.is_some_and(|topic| partition < topic.partitions()) {
        let message =
            format!("the stream is a partition of {name:?}, and is dropped, closed and expires only with that");
        return Err(Rejection::refused(ErrorCode::Conflict, message));
    }
    Ok(())
}

/// Checks that an append may close `stream`. Fails if the stream belongs to a topic with several
/// partitions: they must be closed together, but an append closes only its own stream.
pub(crate) fn check_single(streams: &Streams, stream: &Stream) -> Result<(), Rejection> {
    if stream.partitions() > 1 {
        let message = "an append cannot close a stream with several partitions; close it with a request of its own";
        return Err(Rejection::refused(ErrorCode::Conflict, message));
    }
    check_whole(streams, stream)
}

/// The ids of the partitions 1 and up of all topics with a time to live.
pub(crate) fn expiring_partitions(streams: &Streams) -> impl Iterator<Item = u64> {
    let topics = streams.ending_by(u64::MAX).filter(|first| first.info.attributes.ttl_seconds.is_some());
    topics.flat_map(|first| others(streams, first.info.id)).map(|partition| partition.info.id)
}

/// The partitions 1 and up of the topic whose partition 0 is the stream `id`.
pub(crate) fn others(streams: &Streams, id: u64) -> impl Iterator<Item = &Arc<Stream>> {
    let names = |first: &Stream| (1..first.partitions()).map(|at| partition_name(&first.info.name, at)).collect();
    let names: Vec<String> = streams.latest(id).map(|first| names(first)).unwrap_or_default();
    names.into_iter().filter_map(|name| streams.latest_named(&name))
}
