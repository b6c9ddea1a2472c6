//! The [journal](crate::operator_log)'s messages about the features' changes.

use graven_raft::{Index, Tick};

use super::Tables;
use crate::features::cursors::table::Move;
use crate::features::groups::table::{GroupBatch, GroupChange, GroupCommand};
use crate::features::snapshots::table::SnapshotCommand;
use crate::features::staged::table::IdsEntry;
use crate::features::streams::table::Dropped;
use crate::features::tokens::table::TokenCommand;
use crate::features::work::table::{CursorChange, CursorEntry};
use crate::operator_log::OperatorLog;

impl OperatorLog {
    /// Writes journal messages about the pending commands up to the entry `index`. They report
    /// created and revoked access tokens, timed-out Kafka transactions, and deleted snapshots,
    /// cursors and consumer groups.
    pub(super) fn note_commands(&mut self, tables: &Tables, index: Index, now: Tick) {
        for command in tables.tokens.pending_up_to(index) {
            match command {
                TokenCommand::Add(name, token) => {
                    let role = token.role.describe_with(token.scope.as_deref());
                    self.write(now, format!("access token {name:?} was created, with the role {role}"));
                }
                TokenCommand::Revoke(name) => self.write(now, format!("access token {name:?} was revoked")),
                TokenCommand::Nothing => {}
            }
        }

        for command in tables.snapshots.pending_up_to(index) {
            if let SnapshotCommand::Drop(name) = command {
                self.write(now, format!("the named snapshot {name:?} was deleted"));
            }
        }

        for wanted in tables.cursors.pending_up_to(index).flat_map(|moves| &moves.moves) {
            if let Move::Drop(name) = wanted {
                self.write(now, format!("the cursor {name:?} was deleted"));
            }
        }

        for entry in tables.stream_cursors.pending_up_to(index) {
            self.note_stream_cursors(tables, entry, now);
        }
        for id in tables.transactional_ids.pending_up_to(index).flat_map(IdsEntry::timed_out) {
            self.write(now, format!("the Kafka transaction of {id:?} was aborted: its timeout has passed"));
        }
    }

    /// Writes messages about deleted stream cursors, and about consumer groups that were deleted or
    /// have expired.
    fn note_stream_cursors(&mut self, tables: &Tables, entry: &CursorEntry, now: Tick) {
        match entry {
            CursorEntry::Batch(batch) => {
                for command in batch.commands.iter().filter(|command| command.change == CursorChange::Drop) {
                    let (id, name) = &command.key;
                    let stream = tables.streams.latest(*id).map_or("", |stream| &stream.info.name);
                    self.write(now, format!("the cursor {name:?} of the stream {stream:?} was deleted"));
                }
            }
            CursorEntry::Groups(GroupBatch { time_ms, commands }) => {
                for GroupCommand { name, change, .. } in commands {
                    let group = tables.stream_cursors.visible().groups().get(name);
                    let what = match change {
                        GroupChange::Delete if group.is_some_and(|group| group.is_expired(*time_ms)) => {
                            "was deleted with its offsets: it has expired after seven days without members"
                        }
                        GroupChange::Delete => "was deleted with its offsets",
                        GroupChange::Forget(streams) if !streams.is_empty() => "had some of its offsets deleted",
                        _ => continue,
                    };
                    self.write(now, format!("the consumer group {name:?} {what}"));
                }
            }
            CursorEntry::Dropped(_) | CursorEntry::Outage(_) => {}
        }
    }

    /// Writes a message for each stream that was dropped. Streams that had expired by `time_ms` get
    /// no message of their own; they are counted for a periodic summary.
    pub(super) fn note_streams(&mut self, dropped: Dropped, time_ms: u64, now: Tick) {
        for (name, end_ms) in dropped.streams {
            if end_ms.is_some_and(|end| end <= time_ms) {
                self.note_expired(name);
            } else {
                self.write(now, format!("the stream {name:?} was dropped"));
            }
        }
        if dropped.more > 0 {
            self.write(now, format!("{} more streams were dropped at the same time", dropped.more));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator_log::{LINES_MAX, WINDOW_US};

    fn dropped(names: impl Iterator<Item = usize>, end_ms: Option<u64>) -> Dropped {
        Dropped { streams: names.map(|name| (format!("s\n{name}").into(), end_ms)).collect(), more: 0 }
    }

    #[test]
    fn thousands_of_streams_that_expire_take_a_line_a_minute() {
        let mut operator_log = OperatorLog::default();
        let mut lines = Vec::new();
        for second in 0..300 {
            let now = Tick(second * 1_000_000);
            operator_log.note_streams(dropped(0..1_000, Some(5)), 10, now);
            operator_log.on_tick(now);
            lines.extend(operator_log.take());
        }
        assert_eq!(lines.len(), 5, "{lines:?}");
        assert!(lines[1].starts_with("60000 streams were dropped") && lines[1].ends_with(r#""s\n999""#), "{lines:?}");
    }

    #[test]
    fn a_stream_that_somebody_drops_is_named_and_a_flood_of_them_is_counted() {
        let mut operator_log = OperatorLog::default();
        operator_log.note_streams(dropped(0..1_000, None), 10, Tick(1));
        let lines = operator_log.take();
        assert_eq!((lines.len(), &*lines[0]), (LINES_MAX, r#"the stream "s\n0" was dropped"#));
        operator_log.on_tick(Tick(WINDOW_US + 1));
        assert!(operator_log.take()[0].starts_with("800 more"));
    }
}
