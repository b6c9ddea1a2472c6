//! Requests to create and change topics: streams with partitions.
//!
//! The partitions 1 to n-1 of topic `T` are the ordinary streams `T/1` to `T/n-1`. The leader
//! translates a request about a topic into a [`StreamCommand`] for each partition, all in one
//! entry.

use graven_protocol::ErrorCode;
use graven_protocol::stream_retention::{StreamChanges, StreamRetention};
use graven_protocol::streams::{StreamAttributes, is_stream_name};
use graven_protocol::topics::{ChangeTopic, HAS_GROWN, PARTITIONS_MAX, SETTINGS_BYTES_MAX, Settings, partition_name};

use crate::effect::Rejection;
use crate::features::list::Tables;
use crate::features::streams::partitions::{check_whole, others};
use crate::features::streams::schedule::has_waiting;
use crate::features::streams::table::{NewStream, Stream, StreamCommand, Streams, Topic};

/// A request about a topic; see [`Replica::submit`](crate::Replica::submit).
#[derive(Debug, Clone)]
pub enum TopicCommand {
    /// Create a stream with this many partitions and these settings, unless its name exists.
    Create(NewStream, u32, Settings),
    /// Add partitions, or change settings and retention.
    Change(ChangeTopic),
    /// Turn the compaction of the topic with this id on or off.
    Compact(u64, bool),
}

/// The commands that create a topic: the stream `first` as partition 0, and the other partitions.
pub(crate) fn create(streams: &Streams, first: NewStream, topic: Topic) -> Result<Vec<StreamCommand>, Rejection> {
    if first.source.is_some() {
        return Err(Rejection::refused(ErrorCode::Usage, "a fork cannot have partitions"));
    }
    let others = grow(streams, &first, 1, topic)?;
    Ok(std::iter::once(StreamCommand::Create(first)).chain(others).collect())
}

/// The commands that change the topic whose partition 0 is `first`.
pub(crate) fn change(streams: &Streams, first: &Stream, change: ChangeTopic) -> Result<Vec<StreamCommand>, Rejection> {
    check_whole(streams, first)?;
    let info = &first.info;
    let before = first.partitions();
    let partitions = change.partitions.unwrap_or(before);
    if partitions < before {
        let message = format!("the topic has {before} partitions, and their number can only grow");
        return Err(Rejection::refused(ErrorCode::OutOfRange, message));
    }

    let StreamChanges { keep, keep_bytes, .. } = change.changes;
    let old = first.retention();
    let model = NewStream {
        name: info.name.clone(),
        attributes: info.attributes.clone(),
        is_closed: info.is_closed,
        source: None,
        retention: StreamRetention { keep: keep.unwrap_or(old.keep), keep_bytes: keep_bytes.unwrap_or(old.keep_bytes) },
        owner: first.owner,
    };

    let mut settings = change.settings.unwrap_or_else(|| first.settings().clone());
    let has_records = || info.next_offset > 0 || others(streams, info.id).any(|other| other.info.next_offset > 0);
    if first.settings().contains_key(HAS_GROWN) || (partitions > before && has_records()) {
        settings.insert(HAS_GROWN.to_owned(), "true".to_owned());
    }

    let mut commands = grow(streams, &model, before, Topic { partitions, settings })?;
    if change.changes != StreamChanges::default() {
        let set = StreamCommand::Set { id: info.id, changes: change.changes };
        commands.extend(for_partitions(streams, &set));
        commands.push(set);
    }
    Ok(commands)
}

/// The commands that add the partitions numbered `from` and up, each configured like `first`, and
/// store the topic's new description `topic`.
fn grow(streams: &Streams, first: &NewStream, from: u32, topic: Topic) -> Result<Vec<StreamCommand>, Rejection> {
    let last = partition_name(&first.name, topic.partitions.saturating_sub(1));
    if !(1..=PARTITIONS_MAX).contains(&topic.partitions) || !is_stream_name(&last) {
        let message =
            format!("a topic has 1 to {PARTITIONS_MAX} partitions, and their names are limited like those of streams");
        return Err(Rejection::refused(ErrorCode::OutOfRange, message));
    }
    if topic.cost() > SETTINGS_BYTES_MAX {
        let message = format!("the settings of a topic have at most {SETTINGS_BYTES_MAX} bytes");
        return Err(Rejection::refused(ErrorCode::TooLarge, message));
    }

    let attributes = StreamAttributes { content_type: first.attributes.content_type.clone(), ..Default::default() };
    let mut commands = Vec::new();
    for name in (from..topic.partitions).map(|partition| partition_name(&first.name, partition)) {
        if streams.latest_named(&name).is_some() {
            let message = format!("there is a stream {name:?} already, so the topic cannot have that partition");
            return Err(Rejection::refused(ErrorCode::Conflict, message));
        }
        commands.push(StreamCommand::Create(NewStream { name, attributes: attributes.clone(), ..first.clone() }));
    }
    commands.push(StreamCommand::Topic(first.name.clone(), topic));
    Ok(commands)
}

/// Repeats `command`, which applies to partition 0, for each other partition of the topic.
pub(crate) fn for_partitions(streams: &Streams, command: &StreamCommand) -> Vec<StreamCommand> {
    let others = |id| others(streams, id).map(|partition| partition.info.id);
    match *command {
        StreamCommand::Drop(id) => others(id).map(StreamCommand::Drop).collect(),
        StreamCommand::Close { id, .. } => others(id).map(|id| StreamCommand::Close { id, producer: None }).collect(),
        StreamCommand::Set { id, changes } => {
            let changes = StreamChanges { ttl_seconds: None, ..changes };
            others(id).map(|id| StreamCommand::Set { id, changes }).collect()
        }
        _ => Vec::new(),
    }
}

/// The command that drops a stream whose time to live has expired. A topic's time to live is
/// tracked only in partition 0, so the topic may still be in use. The command restarts the time to
/// live instead if another partition was used more recently, or if scheduled records or those of an
/// open transaction are waiting.
pub(crate) fn expire(tables: &Tables, id: u64, time_ms: u64) -> StreamCommand {
    let streams = &tables.streams;
    let is_staged = |id| tables.transactional_ids.latest().has_batches_for(id);
    let is_used = streams.latest(id).is_some_and(|first| {
        let has_time = first.info.attributes.expires_ms.is_none_or(|expires| expires > time_ms);
        let is_other_used =
            others(streams, id).any(|other| other.info.used_ms > first.info.used_ms || is_staged(other.info.id));
        has_time && (is_other_used || is_staged(id) || has_waiting(streams, id))
    });
    if is_used { StreamCommand::Touch(id) } else { StreamCommand::Drop(id) }
}
