//! Lists the snapshot files of the embedded state machine, and locates their offsets in the log.

use graven_replica::{LogOffset, StatesKept};
use graven_snapshot::body;
use graven_wal::{LogBase, LogReader, RealDisk};
use tracing::warn;

/// File name prefix of the state machine's snapshots.
pub(crate) const PREFIX: &str = "state-";
/// Number of state machine snapshots that a node keeps: the newest, and the previous one in case
/// the newest is unreadable.
pub(crate) const KEPT: usize = 2;

/// Intact snapshots of the node's own state machine, in ascending order of their offsets.
pub(crate) fn stored(disk: &RealDisk) -> Vec<(LogOffset, String)> {
    let stored = body::stored(disk).unwrap_or_else(|cause| {
        warn!("cannot list the snapshots: {cause}");
        Vec::new()
    });
    let own = stored.into_iter().filter_map(|stored| match stored.info {
        Ok(info) if info.header.name.is_own() => Some((LogOffset(info.header.offset), stored.file)),
        _ => None,
    });
    let mut own: Vec<_> = own.collect();
    own.sort_unstable();
    own
}

/// The offsets of the newest and the oldest state machine snapshot that this node keeps.
pub(crate) fn kept(disk: &RealDisk) -> StatesKept {
    let mut own = stored(disk);
    // Ignores all but the newest `KEPT` snapshots, because the others are about to be removed.
    own.drain(..own.len().saturating_sub(KEPT));
    let offset = |state: Option<&(LogOffset, String)>| state.map_or(LogOffset::ZERO, |(offset, _)| *offset);
    // With only one snapshot, `oldest` is 0 so that the log is not trimmed. The full log is needed
    // if the only snapshot turns out to be unreadable.
    let oldest = if own.len() < KEPT { LogOffset::ZERO } else { offset(own.first()) };
    StatesKept { newest: offset(own.last()), oldest }
}

/// Lowers the offsets in `states`, so that `keep_bytes` of log before the state machine's newest
/// snapshot are kept for followers and subscribers. The replica trims and deletes the log up to the
/// returned offsets.
pub(crate) fn with_tail(states: StatesKept, reader: &LogReader, keep_bytes: u64) -> StatesKept {
    let front = LogOffset(reader.base().next_offset);
    let points = last_entry_at(reader, states.newest).and_then(|entry| reader.waypoints(&entry).ok());
    let points = points.unwrap_or_default();

    let end_bytes = points.last().map_or(0, |point| point.bytes);
    let tail = points.iter().rfind(|point| end_bytes.saturating_sub(point.bytes) >= keep_bytes);
    // Do not lower `newest` below the log's first offset, however short the log is. The replica
    // would take that for a gap between the snapshot and the log.
    let newest = tail.map_or(front, |point| LogOffset(point.next_offset).max(front)).min(states.newest);
    StatesKept { newest, oldest: states.oldest.min(newest) }
}

/// The size of a range of the log, such as the part after a snapshot.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LogSpan {
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
}

/// The size of the log between two offsets, with the entries without records at both ends. Parts
/// that were already deleted do not count.
pub(crate) fn span(reader: &LogReader, from: LogOffset, to: LogOffset) -> LogSpan {
    let up_to =
        |entry: LogBase| Some(LogSpan { bytes: reader.waypoints(&entry).ok()?.last()?.bytes, entries: entry.index });

    let front = LogOffset(reader.base().next_offset);
    let start = entry_before(reader, from.max(front)).and_then(up_to).unwrap_or_default();
    let end = last_entry_at(reader, to).and_then(up_to).unwrap_or_default();
    LogSpan { bytes: end.bytes.saturating_sub(start.bytes), entries: end.entries.saturating_sub(start.entries) }
}

/// The last entry after which the log's next offset is `offset`. Unlike [`entry_before`], it passes
/// the entries without records, such as changes of keys.
fn last_entry_at(reader: &LogReader, offset: LogOffset) -> Option<LogBase> {
    // The log may grow meanwhile, so its end is read first.
    let last = reader.last_index();
    let index = reader.index_of_offset(offset.0).ok()?.map_or(last, |next| next - 1);
    let entry = reader.header(index).ok().map(|header| LogBase::after(&header));
    entry.filter(|entry| entry.next_offset == offset.0).or_else(|| entry_before(reader, offset))
}

/// The entry with the record before `offset`, or the log's base if the log begins at `offset`.
/// `None` if the log does not have that record, or cannot be read there.
pub(crate) fn entry_before(reader: &LogReader, offset: LogOffset) -> Option<LogBase> {
    let base = reader.base();
    let front = LogOffset(base.next_offset);
    if offset <= front {
        return (offset == front).then_some(base);
    }
    let index = reader.index_of_offset(offset.0 - 1).ok()??;
    Some(LogBase::after(&reader.header(index).ok()?))
}
