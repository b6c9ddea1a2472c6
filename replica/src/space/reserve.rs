//! The budget for commands that are logged while the disks are full.
//!
//! Such commands use the segment that is reserved for votes and trims, so each leader logs only a
//! limited number. Each [`Purpose`] has its part of the budget, so that routine commands cannot use
//! up what an operator needs to free space.

use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::{ErrorCode, Failure};

use crate::shares::{Capacity, Submitter};

/// Sets how many commands may be logged while the disks are full. For each `Purpose`, the budget is
/// the segment size divided by this number.
const SEGMENT_BYTES_PER_COMMAND: u64 = 2048;
const COMMANDS_MIN: usize = 32;
const COMMANDS_MAX: usize = 1024;
/// The usual size of a command in the log. A larger command is charged to the full-disk budget as
/// several commands.
const COMMAND_BYTES: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Purpose {
    AdminDrops,
    AdminChanges,
    /// The budget for aborting transactions, and for stream changes by anyone but an unrestricted
    /// admin.
    Others,
}

/// Counts of the commands that this leader has logged since the disk became full.
#[derive(Debug, Default)]
pub(crate) struct ReserveBudget {
    /// The number of commands charged to each caller, kept separately for each `Purpose`.
    commands: HashMap<Purpose, HashMap<Arc<str>, usize>>,
    pub(crate) small_trims: usize,
    pub(crate) large_trims: usize,
}

impl ReserveBudget {
    /// Restores the whole budget, because the disks are no longer full.
    pub(crate) fn refill(&mut self) {
        self.commands.clear();
        self.small_trims = 0;
        self.large_trims = 0;
    }

    /// Charges a command of the caller `by` to the budget for commands that are logged on a full
    /// disk. `extra_bytes` is the amount by which the command exceeds `COMMAND_BYTES`.
    ///
    /// # Errors
    /// `disk_full`, if the budget for `purpose` is used up, or the caller's share of that budget
    /// is.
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
                "there is no disk space for more changes by {}; enlarge the disks, or delete records with `graven trim`, with --force also those that streams keep",
                by.name
            );
            return Err(Failure::refused(ErrorCode::DiskFull, message).with("limit", limit as u64));
        }
        callers.insert(Arc::clone(&by.name), own + extra_bytes / COMMAND_BYTES);
        Ok(())
    }
}

pub(crate) fn count(number: u64) -> usize {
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
