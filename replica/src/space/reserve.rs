//! The budget for commands that are logged while the disks are full.
//!
//! Such commands use the segment that is reserved for votes and trims, so each leader logs only a
//! limited number. Each [`Purpose`] has its part of the budget, so that routine commands cannot use
//! up what an operator needs to free space.

use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::{ErrorCode, Failure};

use crate::features::streams::table::{Stream, Streams};
use crate::features::streams::trim::{PlannedTrim, STREAMS_AT_ONCE};
use crate::shares::{Capacity, Submitter};

/// Each purpose gets one command for every this many bytes in a log segment.
const SEGMENT_BYTES_PER_COMMAND: u64 = 2048;
const COMMANDS_MIN: usize = 32;
const COMMANDS_MAX: usize = 1024;
/// The usual size of a command in the log. A larger command counts several times.
const COMMAND_BYTES: usize = 200;
/// Maximum number of retention trims on a full disk that free less than a segment.
const SMALL_TRIMS_MAX: usize = 64;
/// On a full disk, large retention trims are limited to one for every this many bytes in a log
/// segment. A trim takes about 50 bytes.
const SEGMENT_BYTES_PER_TRIM: u64 = 256;
/// Number of expired streams that one round of retention drops.
const EXPIRED_AT_ONCE: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    AdminDrops,
    AdminChanges,
    /// Changes of streams by other callers, and aborts of transactions.
    Others,
}

/// Counts of the commands that this leader has logged since the disk became full.
#[derive(Debug, Default)]
pub(crate) struct ReserveBudget {
    /// For each purpose, the number of commands that each caller has used.
    commands: HashMap<Purpose, HashMap<Arc<str>, usize>>,
    small_trims: usize,
    large_trims: usize,
}

impl ReserveBudget {
    /// Restores the whole budget, because the disks are no longer full.
    pub(crate) fn refill(&mut self) {
        self.commands.clear();
        self.small_trims = 0;
        self.large_trims = 0;
    }

    /// Charges a caller's command, which has `extra_bytes` more than usual.
    ///
    /// # Errors
    /// `disk_full`, if the purpose's part of the budget or the caller's share of it is used up.
    pub(crate) fn spend(
        &mut self,
        by: &Submitter,
        purpose: Purpose,
        extra_bytes: usize,
        segment_bytes: u64,
    ) -> Result<(), Failure> {
        let limit = count(segment_bytes / SEGMENT_BYTES_PER_COMMAND).clamp(COMMANDS_MIN, COMMANDS_MAX);
        let callers = self.commands.entry(purpose).or_default();
        let used = callers.values().sum::<usize>() + 1;
        let own = callers.get(&by.name).map_or(1, |own| own + 1);

        if used > limit || (Capacity { limit, of: "commands" }).check(&by.name, used, own).is_err() {
            let message = format!(
                "there is no disk space for more changes by {}; enlarge the disks, or delete records with `graven trim`",
                by.name
            );
            return Err(Failure::refused(ErrorCode::DiskFull, message).with("limit", limit as u64));
        }
        callers.insert(Arc::clone(&by.name), own + extra_bytes / COMMAND_BYTES);
        Ok(())
    }

    /// Keeps only the planned trims that justify using the reserved disk space. The others are
    /// planned again later, so small trims accumulate until they free a segment.
    pub(crate) fn select(&mut self, trims: &mut Vec<PlannedTrim>, streams: &Streams, segment_bytes: u64) {
        let freed = |trim: &PlannedTrim| {
            streams.latest(trim.id).map_or(0, |row| trim.mark.bytes_before.saturating_sub(row.mark().bytes_before))
        };
        // Treat a full batch of trims as large even if it frees little, because a large trim may be
        // waiting behind the batch.
        let is_large = trims.iter().map(freed).sum::<u64>() >= segment_bytes || trims.len() >= STREAMS_AT_ONCE;

        let mut large_left = count(segment_bytes / SEGMENT_BYTES_PER_TRIM).saturating_sub(self.large_trims);
        trims.sort_by_key(|trim| std::cmp::Reverse(freed(trim)));
        for trim in std::mem::take(trims) {
            let Some(row) = streams.latest(trim.id) else { continue };
            // A client's trim frees no space until the leader has moved the stream's `Mark` up to
            // the new first offset.
            let is_requested = row.mark().offset < row.first_offset();
            let pins_log = Some(row.mark().place.saturating_sub(1)) <= streams.first_kept();

            if is_large && large_left > 0 {
                self.large_trims += 1;
                large_left -= 1;
            } else if pins_log && self.small_trims < SMALL_TRIMS_MAX {
                self.small_trims += 1;
            } else if !is_requested {
                continue;
            }
            trims.push(trim);
        }
    }
}

/// The ids of the largest streams whose fixed expiry time has passed at `time_ms`.
pub(crate) fn largest_expired(streams: &Streams, time_ms: u64) -> Vec<u64> {
    let is_expired = |stream: &&Arc<Stream>| stream.info.attributes.expires_ms.is_some_and(|end| end <= time_ms);
    let mut expired = Vec::from_iter(streams.ending_by(time_ms).filter(is_expired));
    expired.sort_by_key(|stream| std::cmp::Reverse(stream.kept_bytes()));
    expired.iter().take(EXPIRED_AT_ONCE).map(|stream| stream.info.id).collect()
}

fn count(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routine_commands_leave_room_for_other_callers_and_for_drops() {
        let mut budget = ReserveBudget::default();
        let mut accepted = |name: &str, is_admin, purpose| {
            let by = Submitter::new(name.into(), is_admin);
            (0..1000).take_while(|_| budget.spend(&by, purpose, 0, 256 << 10).is_ok()).count()
        };
        let others = ["a", "b", "c", "d", "e", "f"].map(|name| accepted(name, false, Purpose::Others));
        assert_eq!(others, [96, 8, 8, 8, 8, 0]);
        assert_eq!(
            [accepted("local", true, Purpose::AdminChanges), accepted("admin", true, Purpose::AdminChanges)],
            [96, 8]
        );
        assert_eq!(accepted("admin", true, Purpose::AdminDrops), 96);
    }
}
