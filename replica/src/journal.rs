//! Log messages about committed changes that cannot be undone.
//!
//! Every node logs a change when it is committed and durable on that node, so that an operator can
//! find the time for `graven restore --until`. A node that installs a checkpoint does not log the
//! changes that the checkpoint covers.
//!
//! Retention may trim many times a second, and thousands of streams may expire together. So trims
//! and expiries are summarized once per [`WINDOW_US`]. Other changes get at most [`LINES_MAX`]
//! messages in that time.

use std::sync::Arc;

use graven_raft::Tick;

use crate::features::cursors::table::Move;
use crate::features::groups::table::{GroupBatch, GroupChange, GroupCommand};
use crate::features::snapshots::table::SnapshotCommand;
use crate::features::staged::table::IdsEntry;
use crate::features::streams::table::Dropped;
use crate::features::tokens::table::TokenCommand;
use crate::features::work::table::{CursorChange, CursorEntry};
use crate::membership::history::MemberHistory;
use crate::tables::Tables;

/// The rate-limit period for log messages: one minute. Automatic trims are logged once per period,
/// so they can be dated to the minute.
const WINDOW_US: u64 = 60_000_000;
/// Maximum number of log messages per minute. Enough for changes made by hand, but not for a
/// program that drops streams continuously.
const LINES_MAX: usize = 200;

/// Rate-limited log messages about irreversible changes, such as trims and deletions.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    lines: Vec<String>,
    /// Start of the current rate-limit period.
    since: Tick,
    written: usize,
    left_out: usize,
    /// The log's first offset before and after the recent trims that have not been reported in a
    /// message yet.
    trimmed: Option<(u64, u64)>,
    trim_told: Option<Tick>,
    /// Number of expired streams that have not been reported in a message yet, and the name of the
    /// last such stream.
    expired: Option<(usize, Arc<str>)>,
    expired_told: Option<Tick>,
}

impl Journal {
    pub(crate) fn note_slow_disk(&mut self, now: Tick) {
        self.write(
            now,
            "this node hands the leadership over, because its disk is much slower than the others".to_owned(),
        );
    }

    pub(crate) fn note_lost_checkpoint(&mut self, now: Tick) {
        let line = "a follower needs the checkpoint at which this log begins, and it is lost: this node tries to hand \
                    the leadership over; see \"Lost files\" in docs/operate/operations.md";
        self.write(now, line.to_owned());
    }

    /// Writes messages about the trims, access-token changes and deletions in the log entries up to
    /// `index`. Call this method before `Tables::pass`, because `pass` discards the pending
    /// commands that this method reads.
    pub(crate) fn note(&mut self, tables: &Tables, index: u64, now: Tick) {
        let first = tables.trims.visible().first_offset;
        if let Some(to) = tables.trims.pending_up_to(index).copied().max().filter(|to| *to > first) {
            self.note_trim(first, to);
        }

        for command in tables.tokens.pending_up_to(index) {
            match command {
                TokenCommand::Add(name, token) => {
                    let role = token.role.as_str();
                    let scope = token.scope.as_ref().map(|scope| format!(" and {scope}")).unwrap_or_default();
                    self.write(now, format!("access token {name:?} was created, with the role {role}{scope}"));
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

    fn note_trim(&mut self, from: u64, to: u64) {
        self.trimmed = Some((self.trimmed.map_or(from, |(first, _)| first), to));
    }

    /// Writes a message for each stream that was dropped. Streams that had expired by `time_ms` get
    /// no message of their own; they are counted for a periodic summary.
    pub(crate) fn note_streams(&mut self, dropped: Dropped, time_ms: u64, now: Tick) {
        for (name, end_ms) in dropped.streams {
            if end_ms.is_some_and(|end| end <= time_ms) {
                let before = self.expired.take().map_or(0, |(count, _)| count);
                self.expired = Some((before + 1, name));
            } else {
                self.write(now, format!("the stream {name:?} was dropped"));
            }
        }
        if dropped.more > 0 {
            self.write(now, format!("{} more streams were dropped at the same time", dropped.more));
        }
    }

    /// Writes a message for each member that was removed by the log entries up to `commit`. Call
    /// this method before `MemberHistory::commit`, which discards the earlier memberships.
    pub(crate) fn note_members(&mut self, members: &MemberHistory, commit: u64, now: Tick) {
        let committed = members.entries().partition_point(|(index, _)| *index <= commit);
        for pair in members.entries()[..committed].windows(2) {
            let [(_, before), (_, after)] = pair else { continue };
            for member in before.present().filter(|member| !after.present().any(|kept| kept.id == member.id)) {
                self.write(now, format!("the member {} was removed from the cluster", member.name.escape_debug()));
            }
        }
    }

    /// Logs the summaries of trims, expired streams and suppressed messages, each at most once a
    /// minute.
    pub(crate) fn look(&mut self, now: Tick) {
        let is_due = |told: Option<Tick>| told.is_none_or(|told| now.since(told) >= WINDOW_US);
        if is_due(self.trim_told)
            && let Some((from, to)) = self.trimmed.take()
        {
            self.trim_told = Some(now);
            self.write(now, format!("the log was trimmed: it begins at offset {to}, it began at {from} before"));
        }

        if is_due(self.expired_told)
            && let Some((count, last)) = self.expired.take()
        {
            self.expired_told = Some(now);
            let line = match count {
                1 => format!("the stream {last:?} was dropped: its time to live is over"),
                _ => format!("{count} streams were dropped: their time to live is over; the last one is {last:?}"),
            };
            self.write(now, line);
        }

        if self.left_out > 0 && now.since(self.since) >= WINDOW_US {
            let left_out = std::mem::take(&mut self.left_out);
            self.write(now, format!("{left_out} more streams, names or tokens were deleted in the last minutes"));
        }
    }

    fn write(&mut self, now: Tick, line: String) {
        if now.since(self.since) >= WINDOW_US {
            self.since = now;
            self.written = 0;
        }
        if self.written < LINES_MAX && self.lines.len() < LINES_MAX {
            self.written += 1;
            self.lines.push(line);
        } else {
            self.left_out += 1;
        }
    }

    pub(crate) fn take(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dropped(names: impl Iterator<Item = usize>, end_ms: Option<u64>) -> Dropped {
        Dropped { streams: names.map(|name| (format!("s\n{name}").into(), end_ms)).collect(), more: 0 }
    }

    #[test]
    fn thousands_of_streams_that_expire_take_a_line_a_minute() {
        let mut journal = Journal::default();
        let mut lines = Vec::new();
        for second in 0..300 {
            let now = Tick(second * 1_000_000);
            journal.note_streams(dropped(0..1_000, Some(5)), 10, now);
            journal.look(now);
            lines.extend(journal.take());
        }
        assert_eq!(lines.len(), 5, "{lines:?}");
        assert!(lines[1].starts_with("60000 streams were dropped") && lines[1].ends_with(r#""s\n999""#), "{lines:?}");
    }

    #[test]
    fn a_stream_that_somebody_drops_is_named_and_a_flood_of_them_is_counted() {
        let mut journal = Journal::default();
        journal.note_streams(dropped(0..1_000, None), 10, Tick(1));
        let lines = journal.take();
        assert_eq!((lines.len(), &*lines[0]), (LINES_MAX, r#"the stream "s\n0" was dropped"#));
        journal.look(Tick(WINDOW_US + 1));
        assert!(journal.take()[0].starts_with("800 more"));
    }
}
