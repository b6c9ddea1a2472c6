//! Turns the compaction of a topic's partitions on and off.
//!
//! Only a change of the setting `cleanup.policy` enables compaction, not a stored value. Earlier
//! versions stored `compact` but promised to keep all records.

use graven_protocol::ErrorCode;
use graven_protocol::archive::{CLEANUP_POLICY, asks_for_compaction, cleanup_policy};
use graven_protocol::topics::{ChangeTopic, partition_name};

use crate::effect::Rejection;
use crate::streams::table::{Stream, StreamCommand, Streams};
use crate::work::table::StreamCursors;

/// The change that sets the `cleanup.policy` of the topic `first` according to `is_on`.
pub(crate) fn change_of(first: &Stream, is_on: bool) -> ChangeTopic {
    let mut settings = first.settings().clone();
    if !is_on {
        settings.remove(CLEANUP_POLICY);
    } else if !asks_for_compaction(&settings) {
        settings.insert(CLEANUP_POLICY.to_owned(), cleanup_policy(first.retention()).to_owned());
    }
    ChangeTopic { id: first.info.id, settings: Some(settings), ..ChangeTopic::default() }
}

/// The compaction commands to log after the commands that create or change a topic. `asked`, if
/// set, overrides the topic's settings.
pub(crate) fn commands_after(
    commands: &[StreamCommand],
    (streams, cursors): (&Streams, &StreamCursors),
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
                stream.filter(|_| is_on).map_or(Ok(()), |stream| check(stream, cursors))?;
                added.push(StreamCommand::Compact(name, is_on));
            }
        }
    }
    Ok(added)
}

/// Refuses to compact a fork or its parent, because the fork would lose values, or a stream with a
/// work queue, which would hand out the missing offsets.
fn check(stream: &Stream, cursors: &StreamCursors) -> Result<(), Rejection> {
    let queue = cursors.of_stream(stream.info.id, "").find(|(_, cursor)| cursor.has_workers);
    let why = match queue {
        Some((name, _)) => format!("its cursor {name} is a work queue"),
        None if stream.is_forked() => "it is a fork, or has forks".to_owned(),
        None => return Ok(()),
    };
    Err(Rejection::refused(ErrorCode::Conflict, format!("{:?} cannot be compacted, because {why}", stream.info.name)))
}
