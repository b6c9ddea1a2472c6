//! Lists the files with snapshots of the embedded state machine.

use graven_replica::StatesKept;
use graven_snapshot::body;
use graven_wal::RealDisk;
use tracing::warn;

/// File name prefix of the state machine's snapshots.
pub(crate) const PREFIX: &str = "state-";
/// Number of state machine snapshots that a node keeps: the newest, and the previous one in case
/// the newest is unreadable.
pub(crate) const KEPT: usize = 2;
/// Intact snapshots of the node's own state machine, in ascending order of their offsets.
pub(crate) fn stored(disk: &RealDisk) -> Vec<(u64, String)> {
    let stored = body::stored(disk).unwrap_or_else(|cause| {
        warn!("cannot list the snapshots: {cause}");
        Vec::new()
    });
    let own = stored.into_iter().filter_map(|stored| match stored.info {
        Ok(info) if info.header.name.is_own() => Some((info.header.offset, stored.file)),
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
    let offset = |state: Option<&(u64, String)>| state.map_or(0, |(offset, _)| *offset);
    // With only one snapshot, `oldest` is 0 so that the log is not trimmed. The full log is needed
    // if the only snapshot turns out to be unreadable.
    let oldest = if own.len() < KEPT { 0 } else { offset(own.first()) };
    StatesKept { newest: offset(own.last()), oldest }
}
