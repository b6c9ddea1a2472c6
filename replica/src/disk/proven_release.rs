//! Tells a trimmed log from one that has lost its first segments, if the file `released` does not.
//!
//! That file may have been deleted, or replaced by an older one. The log has lost nothing if the
//! node could have released it up to its oldest checkpoint: all records before that checkpoint are
//! trimmed or archived, and no transaction needs the entries.

use graven_frame::Frame;
use graven_raft::Index;
use graven_snapshot::{Checkpoint, Released};
use graven_wal::{Disk, LogBase};

use super::checkpoint::State;
use crate::offsets::LogOffset;

/// The extent of an undamaged log.
#[derive(Debug, Clone, Copy)]
pub struct LogExtent {
    /// The id of the log's cluster.
    pub cluster: u128,
    /// The entry before the log's first one.
    pub base: LogBase,
    /// The highest index that the log records as committed.
    pub known_commit: u64,
    /// The index of the log's last entry.
    pub last_index: u64,
}

/// The entry up to which the log provably holds nothing that is needed, for the file `released`.
/// `None` if the log may have lost its beginning. `frame` reads the entry with an index.
pub fn proven_release<D: Disk>(
    disk: &D,
    log: LogExtent,
    released: &Released,
    mut frame: impl FnMut(u64) -> Option<Frame>,
) -> Option<LogBase> {
    let mut stored = graven_snapshot::stored(disk).ok()?;
    stored.retain(|index| (log.base.index..=log.last_index).contains(index));
    let mut load = |index: &u64| -> Option<Checkpoint> {
        let found = graven_snapshot::load(disk, *index).ok()?;
        let chain = if *index == log.base.index { log.base.chain } else { frame(*index)?.header().chain };
        (found.cluster == log.cluster && found.base.chain == chain).then_some(found)
    };
    let oldest = stored.iter().find_map(&mut load)?.base;
    let newest = stored.iter().rev().find_map(&mut load)?;

    // An entry's commit is recorded only with later writes, so the trim that freed the segments may
    // look uncommitted. It counts if the file is gone. An intact file would have noted its effect.
    let last = if released.is_usable { log.known_commit.min(log.last_index) } else { log.last_index };

    let mut tables = State::decode(&newest.state).ok()?.tables;
    let mut index = newest.base.index;
    while !tables.needs_no_log_up_to(Index(oldest.index), LogOffset(oldest.next_offset)) {
        index += 1;
        if index > last {
            return None;
        }
        tables.note(&frame(index)?).ok()?;
        tables.pass(Index(index));
    }
    Some(oldest)
}
