//! The part of a salvage that makes a journal's state file agree with the remains of its log.

use std::io;
use std::sync::Arc;

use super::batch;
use super::state::{self, FILE_NAME, State};
use crate::error::OpenError;
use crate::open::io_at;
use crate::open::replay::Replay;
use crate::reader::{LogReader, Shared};
use crate::salvage::{SalvagePlan, quarantine_file, quarantine_name};
use crate::storage::disk::Disk;

/// Returns the state of the salvaged journal, and adds its description to `plan`. `None` if the
/// journal is intact.
///
/// `replay` has the log up to its damage. `lowest_later_offset` is the lowest offset that was
/// written after the damage: the items from there on were truncated, and must not come back.
pub(crate) fn plan_state<D: Disk>(
    disk: &D,
    replay: Replay,
    lowest_later_offset: u64,
    plan: &mut SalvagePlan,
) -> Result<Option<State>, OpenError> {
    let base = replay.index.base;
    let loaded = state::load(disk, base, replay.tail)?;
    let mut reasons = Vec::from_iter(plan.reason.clone());
    reasons.extend(loaded.damage.map(|damage| damage.to_string()));
    if reasons.is_empty() {
        return Ok(None);
    }

    let log = LogReader::new(Arc::new(Shared::new(replay.index, 0, replay.maps)));
    let unfinished = batch::unfinished(&log).map_err(|cause| io_at("read", 0, 0)(io::Error::other(cause)))?;
    let log_end = unfinished.last().map_or(replay.tail.next_offset, |first| first.base_offset);

    let metadata = if loaded.state.is_some() { "keeps" } else { "loses" };
    let mut state = loaded.state.unwrap_or_default();
    let end = log_end.min(lowest_later_offset).min(state.intended_end.unwrap_or(u64::MAX));
    // An empty journal keeps its front: the log may have the numbers from before a reset.
    if end > state.front {
        state.front = state.front.max(base.next_offset);
    }
    let kept = state.front..end.max(state.front);
    state.intended_end = Some(kept.end);
    state.synced.tail = replay.tail;

    let count = kept.end - kept.start;
    reasons.push(format!("the salvaged journal has {count} items ({kept:?}), and {metadata} its metadata"));
    plan.reason = Some(reasons.join("; "));
    plan.quarantine.get_or_insert(quarantine_name(disk)?);
    Ok(Some(state))
}

/// Durably replaces the state file, and keeps a copy of the old one in `quarantine`.
pub(crate) fn replace_state<D: Disk>(disk: &D, state: &State, quarantine: &str) -> io::Result<()> {
    disk.create_dir(quarantine)?;
    disk.sync_dir()?;
    match quarantine_file(disk, quarantine, FILE_NAME) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {}
        kept => kept?,
    }
    state::create(disk, state)
}
