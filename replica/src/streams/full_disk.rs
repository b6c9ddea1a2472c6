//! Limits (budgets) on the number of stream commands that are logged while the disk is full.
//!
//! Such commands use the segment that is reserved for votes and trims, so each leader logs only a
//! limited number. Each kind of command has a budget of its own, so that routine commands cannot
//! use up the budget that an operator needs to free space.

use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::{ErrorCode, Failure};

use super::table::{Stream, StreamCommand, Streams};
use super::trim::{PlannedTrim, STREAMS_AT_ONCE};
use crate::shares::{Capacity, Submitter};

/// On a full disk, each command budget allows one command for every this many bytes in a log
/// segment. A command takes about 200 bytes.
const SEGMENT_BYTES_PER_COMMAND: u64 = 2048;
const COMMANDS_MIN: usize = 32;
const COMMANDS_MAX: usize = 1024;
/// A command for a topic is charged as one extra command per this many partitions.
const PARTITIONS_PER_COMMAND: usize = 8;
/// Maximum number of retention trims on a full disk that free less than a segment.
const SMALL_TRIMS_MAX: usize = 64;
/// On a full disk, large retention trims are limited to one for every this many bytes in a log
/// segment. A trim takes about 50 bytes.
const SEGMENT_BYTES_PER_TRIM: u64 = 256;
/// Number of expired streams that one round of retention drops.
const EXPIRED_AT_ONCE: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Budget {
    AdminDrops,
    AdminChanges,
    Others,
}

/// Counts of the commands that this leader has logged since the disk became full.
#[derive(Debug, Default)]
pub(super) struct FullDiskBudgets {
    /// For each budget, the number of commands that each client has used.
    commands: HashMap<Budget, HashMap<Arc<str>, usize>>,
    small_trims: usize,
    large_trims: usize,
}

impl FullDiskBudgets {
    /// Charges a client's command to the budget for that kind of command. `partitions` is the
    /// number of streams that the command affects.
    ///
    /// # Errors
    /// `disk_full`, if its budget or the caller's share of it is used up.
    pub(super) fn spend(
        &mut self,
        by: &Submitter,
        (command, partitions): (&StreamCommand, u32),
        segment_bytes: u64,
    ) -> Result<(), Failure> {
        let budget = match command {
            _ if by.owner.is_some() => Budget::Others,
            StreamCommand::Drop(_) => Budget::AdminDrops,
            _ => Budget::AdminChanges,
        };
        let limit = count(segment_bytes / SEGMENT_BYTES_PER_COMMAND).clamp(COMMANDS_MIN, COMMANDS_MAX);
        let callers = self.commands.entry(budget).or_default();
        let (used, own) = (callers.values().sum::<usize>() + 1, callers.get(&by.name).map_or(1, |own| own + 1));
        if used > limit || (Capacity { limit, of: "commands" }).check(&by.name, used, own).is_err() {
            let message = format!(
                "there is no disk space for more changes of streams by {}; free space with `graven trim`, or enlarge \
                the disks",
                by.name
            );
            return Err(Failure::refused(ErrorCode::DiskFull, message).with("limit", limit as u64));
        }
        callers.insert(Arc::clone(&by.name), own + partitions as usize / PARTITIONS_PER_COMMAND);
        Ok(())
    }

    /// Keeps only the planned trims that justify using the reserved disk space. The others are
    /// planned again later, so small trims accumulate until they free a segment.
    pub(super) fn select(&mut self, trims: &mut Vec<PlannedTrim>, streams: &Streams, segment_bytes: u64) {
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
                (self.large_trims, large_left) = (self.large_trims + 1, large_left - 1);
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
        let mut budgets = FullDiskBudgets::default();
        let (trim, drop) = (StreamCommand::Trim { id: 1, before: 1 }, StreamCommand::Drop(1));
        let mut accepted = |name: &str, is_admin, command| {
            let by = Submitter::new(name.into(), is_admin);
            (0..1000).take_while(|_| budgets.spend(&by, (command, 1), 256 << 10).is_ok()).count()
        };
        let others = ["a", "b", "c", "d", "e", "f"].map(|name| accepted(name, false, &trim));
        assert_eq!(others, [96, 8, 8, 8, 8, 0]);
        assert_eq!([accepted("local", true, &trim), accepted("admin", true, &trim)], [96, 8]);
        assert_eq!(accepted("admin", true, &drop), 96);
    }
}
