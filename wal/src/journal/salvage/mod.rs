//! Salvage of a journal, which has no peers to repair it.
//!
//! [`remains`] decides which items are kept. If all of them precede the damage, the log is cut like
//! a node's. Otherwise [`rebuild`] copies them into new segments.

mod rebuild;
mod remains;

use std::io;
use std::sync::Arc;

use self::rebuild::Rebuild;
use self::remains::Remains;
use super::batch;
use super::state::{self, FILE_NAME, State, SyncedLog};
use crate::error::{Damage, OpenError};
use crate::format::segment_of;
use crate::open::recovery::RecordsIn;
use crate::open::replay::Replay;
use crate::open::{Surveyed, io_at, sync_tail};
use crate::reader::view::UNREADABLE;
use crate::reader::{LogReader, Shared};
use crate::repair::TolerantDisk;
use crate::salvage::{Consent, SalvagePlan, Work, plan, quarantine_file, quarantine_name};
use crate::storage::disk::Disk;
use crate::types::{Identity, LogBase, Options};

/// Like [`crate::open::identify`], but also knows a journal without an intact header block.
pub(crate) fn identify<D: Disk>(disk: &D, surveyed: &[Surveyed]) -> Result<Identity, OpenError> {
    match crate::open::identify(surveyed, &Options::default()) {
        Err(error @ OpenError::Damaged(_)) => {
            let loaded = state::load(disk, LogBase::default(), LogBase::default()).unwrap_or_default();
            loaded.state.map(|state| state.synced.identity).ok_or(error)
        }
        identified => identified,
    }
}

/// [`crate::salvage::salvage`] for a journal. The caller has locked the directory, if necessary.
pub(crate) fn salvage<D: Disk>(
    disk: &TolerantDisk<D>,
    mut surveyed: Vec<Surveyed>,
    identity: Identity,
    consent: Consent,
) -> Result<SalvagePlan, OpenError> {
    rebuild::discard_unfinished(disk, &mut surveyed, consent).map_err(io_at("undo an unfinished salvage in", 0, 0))?;

    let mut replay = Replay { deep: true, ..Replay::new(disk) };
    let cut = plan_cut(disk, &surveyed, identity, &mut replay);
    let log_damage = match &cut {
        Ok((plan, _)) => plan.reason.clone(),
        Err(error) if error.is_damage() => Some(error.to_string()),
        Err(_) => return cut.map(|(plan, _)| plan),
    };
    let loaded = state::load(disk, replay.index.base, replay.tail)?;
    let Some(damage) = log_damage.clone().or(loaded.damage.map(|damage| damage.to_string())) else {
        return cut.map(|(plan, _)| plan);
    };

    let metadata = if loaded.state.is_some() { "keeps its metadata" } else { "loses its metadata and its trims" };
    let has_state = loaded.state.is_some();
    let mut state = loaded.state.unwrap_or_default();
    let mut remains = Remains::find(disk, &surveyed, &state)?;
    if !has_state && remains.kept.is_empty() {
        // Only the log still knows which numbers were used.
        remains.kept = remains.log_begins..remains.log_begins;
    }

    let newest_written = surveyed.iter().rfind(|file| file.is_own() || file.records != RecordsIn::None);
    remains.lacks_newest_segment = match (&cut, newest_written) {
        (Ok((plan, _)), Some(newest)) => plan.cut.is_some_and(|(damaged, _)| damaged.0 > newest.id),
        (_, newest) => newest.is_none(),
    };
    // Without a synced end, damage at the end of the log leaves no trace of a truncation.
    remains.may_hide_truncation |= log_damage.is_some() && state.synced == SyncedLog::default();
    let reason = Some(format!("{damage}; {remains}, and {metadata}"));

    state.front = remains.kept.start;
    state.intended_end = Some(remains.kept.end);
    state.synced.identity = identity;

    let quarantine = quarantine_name(disk)?;
    let done = consent == Consent::AcceptDataLoss;
    let log = LogReader::new(Arc::new(Shared::new(replay.index, 0, replay.maps)));
    let plan = match cut {
        Ok((plan, work)) if holds(&log, &remains) => {
            if done {
                if work.is_none()
                    && let Some(ended) = &replay.ended
                {
                    // Bypass `TolerantDisk`: it returns filler bytes for a failed read, and the
                    // rewrite would store them.
                    sync_tail(disk.inner(), ended)?;
                }

                // The state goes first, because it depends on entries that the cut removes.
                state.synced.tail = replay.tail;
                replace_state(disk, &state, &quarantine).map_err(io_at("replace the file journal in", 0, 0))?;
                if let Some(work) = work {
                    work.run(disk, &plan)?;
                }
            }
            plan
        }
        _ => {
            let rebuild = Rebuild { disk, surveyed: &surveyed, remains: &remains, state: &state };
            if done {
                rebuild.run(&quarantine).map_err(io_at("copy the kept items in", 0, 0))?;
            }
            rebuild.plan()
        }
    };
    Ok(SalvagePlan { reason, quarantine: Some(quarantine), done, ..plan })
}

/// Plans to cut the log before its first damage. Returns the damage as an error if no cut helps.
fn plan_cut<D: Disk>(
    disk: &TolerantDisk<D>,
    surveyed: &[Surveyed],
    identity: Identity,
    replay: &mut Replay,
) -> Result<(SalvagePlan, Option<Work>), OpenError> {
    let (plan, work) = plan(disk, surveyed, identity, replay)?;

    // An unreadable block can keep the journal from opening, even if it holds no entry.
    for range in disk.refused() {
        let Some(id) = segment_of(&range.name) else { continue };
        let is_cut = plan.cut.is_some_and(|(cut, _)| cut.0 == id);
        let is_moved = plan.moved.iter().any(|moved| moved.0 == id);
        if !is_cut && !is_moved {
            let no_entries = replay.tail.index + 1..=replay.tail.index;
            return Err(OpenError::Damaged(Damage::new(id, range.from..range.to, no_entries, UNREADABLE)));
        }
    }
    Ok((plan, work))
}

/// Whether the journal would open with all kept items, if `log` were its log.
fn holds(log: &LogReader, remains: &Remains) -> bool {
    let Some(last) = remains.last_entry else { return true };
    let Ok(unfinished) = batch::unfinished(log) else { return false };

    log.base().next_offset <= remains.kept.start
        && log.header(last.index).is_ok_and(|header| header == last)
        && unfinished.iter().all(|header| header.base_offset >= remains.kept.end)
}

/// Durably replaces the state file, and keeps a copy of the old one in `quarantine`.
fn replace_state<D: Disk>(disk: &D, state: &State, quarantine: &str) -> io::Result<()> {
    disk.create_dir(quarantine)?;
    disk.sync_dir()?;
    match quarantine_file(disk, quarantine, FILE_NAME) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {}
        kept => kept?,
    }
    state::create(disk, state)
}
