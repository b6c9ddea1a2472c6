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

use graven_raft::{Index, Tick};

use crate::features::list::Tables;
use crate::membership::history::MemberHistory;
use crate::offsets::LogOffset;

/// The rate-limit period for log messages: one minute. Automatic trims are logged once per period,
/// so they can be dated to the minute.
pub(crate) const WINDOW_US: u64 = 60_000_000;
/// Maximum number of log messages per minute. Enough for changes made by hand, but not for a
/// program that drops streams continuously.
pub(crate) const LINES_MAX: usize = 200;

/// Rate-limited log messages about irreversible changes, such as trims and deletions.
#[derive(Debug, Default)]
pub(crate) struct OperatorLog {
    lines: Vec<String>,
    /// Start of the current rate-limit period.
    since: Tick,
    written: usize,
    left_out: usize,
    /// The log's first offset before and after the recent trims that have not been reported in a
    /// message yet.
    trimmed: Option<(LogOffset, LogOffset)>,
    trim_told: Option<Tick>,
    /// Number of expired streams that have not been reported in a message yet, and the name of the
    /// last such stream.
    expired: Option<(usize, Arc<str>)>,
    expired_told: Option<Tick>,
}

impl OperatorLog {
    /// Notes the trims in the log entries up to `index`. Call this method before `Tables::pass`,
    /// which discards the pending commands.
    pub(crate) fn note_trims(&mut self, tables: &Tables, index: Index) {
        let first = tables.trims.visible().first_offset;
        if let Some(to) = tables.trims.pending_up_to(index).copied().max().filter(|to| *to > first) {
            self.note_trim(first, to);
        }
    }

    /// Counts something that was dropped because it has expired, for the next summary.
    pub(crate) fn note_expired(&mut self, name: Arc<str>) {
        let before = self.expired.take().map_or(0, |(count, _)| count);
        self.expired = Some((before + 1, name));
    }

    fn note_trim(&mut self, from: LogOffset, to: LogOffset) {
        self.trimmed = Some((self.trimmed.map_or(from, |(first, _)| first), to));
    }

    /// Writes a message for each member that was removed by the log entries up to `commit`. Call
    /// this method before `MemberHistory::commit`, which discards the earlier memberships.
    pub(crate) fn note_members(&mut self, members: &MemberHistory, commit: Index, now: Tick) {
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
    pub(crate) fn on_tick(&mut self, now: Tick) {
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

    /// Writes a message, unless the limit of messages is reached.
    pub(crate) fn write(&mut self, now: Tick, line: String) {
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

    /// Writes a message that limits its own rate, and that no burst of deletions may displace.
    pub(crate) fn write_always(&mut self, line: String) {
        if self.lines.len() < LINES_MAX {
            self.lines.push(line);
        }
    }

    pub(crate) fn take(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lines)
    }
}
