//! How far back a backup can be restored, given its archive.
//!
//! A restore truncates the log after some entry, but keeps the whole archive. So the restored log
//! must include every archived record. The archive also omits records that a later entry removed,
//! for example by a trim. The restored log must include that entry too, or else the restored
//! cluster would expect records that it does not have.

use std::collections::HashSet;

use graven_frame::Frame;
use graven_raft::Index;
use graven_wal::{LogReader, ReadError};

use super::live::removes_records;
use super::plan::BATCH_BYTES;
use crate::features::archive::table::FileList;
use crate::features::streams::entry::commands_of;
use crate::features::streams::table::StreamCommand;
use crate::offsets::{LogOffset, LogPosition};

/// The earliest time to which a backup of `log` and of the archive files in `list` can be restored.
/// Scans the log, and so blocks on the disk. After 256 MiB, the scan gives up and returns a safe
/// time that may be later than necessary.
///
/// # Errors
/// The log cannot be read.
pub fn earliest_ms(log: &LogReader, list: &FileList, first_offset: LogOffset) -> Result<u64, ReadError> {
    let last_archived = log.index_of_offset(list.front().saturating_sub(1).0).ok().flatten();
    let mut needed_ms = match last_archived {
        Some(index) => log.header(index)?.timestamp_ms,
        None => log.base().timestamp_ms,
    };

    let mut reach = Reach::new(list, first_offset);
    let mut index = Index(last_archived.unwrap_or(log.first_index()));
    let mut read_bytes = 0;
    while index <= list.as_of() && reach.has_omissions {
        if read_bytes > SEARCH_BYTES_MAX {
            return Ok(log.header(list.as_of)?.timestamp_ms + 1);
        }
        for entry in log.frames(index.0, list.as_of, BATCH_BYTES)? {
            if reach.needs(&entry) {
                needed_ms = entry.header().timestamp_ms;
            }
            index = index.next();
        }
        read_bytes += BATCH_BYTES;
    }
    Ok(needed_ms + 1)
}

const SEARCH_BYTES_MAX: usize = 256 << 20;

/// Finds the log entries that a restore must not cut off: those with archived records, and those
/// that may have removed records from the archive. The caller must pass the entries in log order,
/// up to [`FileList::as_of`].
#[derive(Debug)]
pub struct Reach {
    front: LogOffset,
    /// Whether the archive may omit records from the part of the log that it covers.
    has_omissions: bool,
    /// The streams that are known to have no archived record left.
    beyond: HashSet<u64>,
}

impl Reach {
    /// Begins a search for the log entries that must be restored along with the archive files in
    /// `list`. The log is trimmed up to `first_offset`.
    #[must_use]
    pub fn new(list: &FileList, first_offset: LogOffset) -> Reach {
        let has_omissions = first_offset > LogOffset::ZERO || list.complete_from() > LogOffset::ZERO;
        Reach { front: list.front(), has_omissions, beyond: HashSet::new() }
    }

    /// Whether a restore with this archive must include `entry`, because the entry's records are
    /// archived, or because it may have removed records that the archive omits.
    pub fn needs(&mut self, entry: &Frame) -> bool {
        let is_archived = entry.header().count > 0 && LogOffset(entry.header().base_offset) < self.front;
        (self.has_omissions && self.may_remove_archived(entry)) || is_archived
    }

    fn may_remove_archived(&mut self, entry: &Frame) -> bool {
        let mut removes = false;
        if entry.header().has_commands() {
            for command in entry.commands().unwrap_or_default() {
                removes |= self.may_remove_archived(&command);
            }
            return removes;
        }

        let Ok(Some(commands)) = commands_of(entry) else { return removes_records(entry) };
        for command in commands {
            match command {
                StreamCommand::Advance { id, mark } => {
                    removes |= !self.beyond.contains(&id);
                    if mark.place >= LogPosition::of(self.front) {
                        self.beyond.insert(id);
                    }
                }
                StreamCommand::Drop(id) | StreamCommand::Trim { id, .. } => removes |= !self.beyond.contains(&id),
                StreamCommand::Compact(_, true) => removes = true,
                _ => {}
            }
        }
        removes
    }
}
