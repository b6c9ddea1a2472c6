//! Turns the compaction of a topic's partitions on and off.
//!
//! Compaction is enabled only by a request that asks for it or changes the setting
//! `cleanup.policy`. It is not enough that a topic already has `cleanup.policy=compact`, because
//! earlier versions accepted that setting but promised to keep all records.

use graven_protocol::ErrorCode;
use graven_protocol::archive::{CLEANUP_POLICY, asks_for_compaction, cleanup_policy};
use graven_protocol::topics::{ChangeTopic, partition_name};

use crate::effect::Rejection;
use crate::features::streams::table::{Stream, StreamCommand, Streams};
use crate::features::work::table::StreamCursors;

/// The topic change that enables or disables compaction by setting `cleanup.policy`. `first` is the
/// topic's partition 0.
pub(crate) fn change_of(first: &Stream, is_on: bool) -> ChangeTopic {
    let mut settings = first.settings().clone();
    if !is_on {
        settings.remove(CLEANUP_POLICY);
    } else if !asks_for_compaction(&settings) {
        settings.insert(CLEANUP_POLICY.to_owned(), cleanup_policy(first.retention()).to_owned());
    }
    ChangeTopic { id: first.info.id, settings: Some(settings), ..ChangeTopic::default() }
}

/// Builds the commands that turn compaction on or off for each partition. They must follow
/// `commands`, which create or change a topic. `asked` is set if the client explicitly asked to
/// turn compaction on or off; it overrides the topic's settings.
pub(crate) fn commands_after(
    commands: &[StreamCommand],
    streams: &Streams,
    cursors: &StreamCursors,
    asked: Option<bool>,
) -> Result<Vec<StreamCommand>, Rejection> {
    let mut added = Vec::new();
    for command in commands {
        let StreamCommand::Topic(name, topic) = command else { continue };
        let by_settings = asks_for_compaction(&topic.settings);
        let unchanged = streams.latest_named(name).filter(|first| asks_for_compaction(first.settings()) == by_settings);
        let is_on = asked.or(unchanged.map(|first| first.is_compacted())).unwrap_or(by_settings);

        for name in (0..topic.partitions).map(|partition| partition_name(name, partition)) {
            let stream = streams.latest_named(&name);
            if stream.is_some_and(|stream| stream.is_compacted()) != is_on {
                if is_on && let Some(stream) = stream {
                    check(stream, cursors)?;
                }
                added.push(StreamCommand::Compact(name, is_on));
            }
        }
    }
    Ok(added)
}

/// Fails if `stream` cannot be compacted. A fork or its parent cannot, because the fork would lose
/// values. Nor can a stream with a work queue, because the queue would hand out the offsets of
/// removed records.
fn check(stream: &Stream, cursors: &StreamCursors) -> Result<(), Rejection> {
    let queue = cursors.of_stream(stream.info.id, "").find(|(_, cursor)| cursor.has_workers);
    let why = match queue {
        Some((name, _)) => format!("its cursor {name} is a work queue"),
        None if stream.is_forked() => "it is a fork, or has forks".to_owned(),
        None => return Ok(()),
    };
    Err(Rejection::refused(ErrorCode::Conflict, format!("{:?} cannot be compacted, because {why}", stream.info.name)))
}
