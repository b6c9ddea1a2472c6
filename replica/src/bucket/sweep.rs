//! Compares the bucket with the leader's log, and deletes what nothing needs.
//!
//! | object | is needed |
//! |---|---|
//! | base | until a later, complete base is older than `keep` |
//! | archive file | if the list, the offered step or a base names it, or its serial is not below the committed one |
//! | checkpoint | if a base names it, or it is not older than that of the newest complete base |
//! | log | if it has an entry after the checkpoint of any base |
//! | snapshot | if the table or a base names it, or it is not older than the oldest base |
//!
//! Every base in the listing counts, also one that is about to be deleted. An object is deleted
//! when it was unneeded in all sweeps for [`Settings::grace_ms`].

use std::collections::{BTreeMap, BTreeSet};

use graven_wal::Disk;

use super::files::FilesLane;
use super::keeper::{BucketKeeper, Ledger, Settings, Time};
use super::listing::Listing;
use super::names::{BaseName, LogName, Name};
use super::objects::{Base, read_log};
use super::store::{BucketError, Store};
use super::task::BucketTask;
use crate::archive::table::Step;

/// Maximum number of objects that one round deletes.
const DELETES_MAX: usize = 16;
/// After this many failed uploads in a row, the bucket may be another one when it returns.
const FAILURES_MAX: u32 = 3;
/// While something is wrong, the bucket is listed after this many intervals of the log's uploads.
const RETRY_INTERVALS: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct Sweeps {
    listed_ms: u64,
    next_ms: u64,
    /// A listing that waits for a task that is newer than itself.
    listing: Option<Listing>,
    /// An object that does not fit this cluster's log.
    pub(super) foreign: Option<Name>,
    /// A log object that contradicts a committed entry. Remembered, because the entry may be
    /// deleted.
    contradiction: Option<Name>,
    /// The unneeded objects, each with the time of the sweep that first found it so.
    unneeded: BTreeMap<Name, u64>,
    /// The objects to delete.
    doomed: Vec<Name>,
}

impl Sweeps {
    pub(super) fn for_new_term(&mut self) -> Sweeps {
        Sweeps { contradiction: self.contradiction, unneeded: std::mem::take(&mut self.unneeded), ..Sweeps::default() }
    }

    pub(super) fn hasten(&mut self, time: Time, settings: &Settings) {
        let soon = self.listed_ms + RETRY_INTERVALS * settings.every_ms;
        self.next_ms = self.next_ms.min(soon.max(time.steady_ms));
    }

    fn mark(&mut self, unneeded: impl Iterator<Item = Name>, now_ms: u64, grace_ms: u64) {
        self.unneeded = unneeded.map(|name| (name, self.unneeded.get(&name).copied().unwrap_or(now_ms))).collect();
        let is_due = |since_ms: u64| since_ms + grace_ms.max(1) <= now_ms;
        self.doomed = self.unneeded.iter().filter(|(_, since)| is_due(**since)).map(|(name, _)| *name).collect();
    }
}

/// What the bases in a listing need.
#[derive(Debug, Default)]
struct Needs {
    named: BTreeSet<Name>,
    snapshots: BTreeSet<u64>,
    /// The bases that can be restored from this cluster's folder alone, oldest first.
    complete: Vec<BaseName>,
    /// Whether a base cannot be read, so that any object may be needed.
    is_uncertain: bool,
}

impl Needs {
    fn add(&mut self, base: &Base) {
        self.named.extend(base.list.files.iter().map(|file| Name::Archive(file.id)));
        self.named.extend(base.checkpoint.map(|checkpoint| checkpoint.name()));
        self.snapshots.extend(&base.snapshots);
    }

    fn unneeded(mut self, listing: &Listing, task: &BucketTask, keep_ms: u64) -> Vec<Name> {
        let (list, bases) = (task.archive.list(), listing.bases());
        let Some(newest) = self.complete.last() else { return Vec::new() };
        let files = list.files.iter().chain(task.archive.offered().into_iter().flat_map(Step::files));
        self.named.extend(files.map(|file| Name::Archive(file.id)));
        self.snapshots.extend(task.snapshots.iter().map(|meta| meta.id));
        let horizon_ms = task.at.timestamp_ms.saturating_sub(keep_ms);
        let oldest_kept = self.complete.iter().rfind(|base| base.timestamp_ms < horizon_ms);
        let log_begins = bases.iter().map(|base| base.checkpoint).min().unwrap_or(0);
        let is_unneeded = |name: &Name| match *name {
            Name::Base(base) => oldest_kept.is_some_and(|kept| base.index < kept.index),
            _ if self.is_uncertain || self.named.contains(name) => false,
            Name::Archive(id) => id.serial < list.serial,
            Name::Checkpoint { index, .. } => index < newest.checkpoint,
            Name::Log(log) => log.last <= log_begins,
            Name::Snapshot { id, timestamp_ms, .. } => {
                !self.snapshots.contains(&id) && bases.iter().all(|base| timestamp_ms < base.timestamp_ms)
            }
        };
        listing.0.keys().copied().filter(is_unneeded).collect()
    }
}

impl<D: Disk> BucketKeeper<D> {
    /// Lists the bucket if that is due, or judges the last round's listing. Returns whether it did.
    pub(super) async fn survey(
        &self,
        lane: &mut FilesLane,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Result<bool, BucketError> {
        if let Some(listing) = lane.sweeps.listing.take() {
            lane.sweeps.foreign = self.foreign_in(&listing, &mut lane.sweeps, task);
            if lane.sweeps.foreign.is_some() {
                if let Some(mut shared) = self.shared(task) {
                    (shared.ledger, shared.progress.recovery_point_ms) = (None, None);
                }
                lane.sweeps.unneeded.clear();
                lane.sweeps.next_ms = time.steady_ms + RETRY_INTERVALS * self.settings.every_ms;
            } else {
                lane.start_over();
                self.update_ledger(&listing, store, task).await?;
                self.sweep(lane, &listing, store, task, time).await?;
                lane.sweeps.next_ms = time.steady_ms + self.settings.sweep_ms;
            }
            return Ok(true);
        }
        if self.shared(task).is_some_and(|shared| shared.failures >= FAILURES_MAX) {
            lane.sweeps.hasten(time, &self.settings);
        }
        if time.steady_ms < lane.sweeps.next_ms {
            return Ok(false);
        }
        lane.sweeps.doomed.clear();
        if let Some(mut ledger) = self.ledger(task) {
            ledger.fresh.clear();
        }
        lane.sweeps.listing = Some(Listing::read(store, task.cluster).await?);
        lane.sweeps.listed_ms = time.steady_ms;
        Ok(true)
    }

    /// An object that no leader of this log can have written before `task`.
    fn foreign_in(&self, listing: &Listing, sweeps: &mut Sweeps, task: &BucketTask) -> Option<Name> {
        let base = self.log.base();
        let contradicts = |log: &LogName| match log.last {
            last if last == base.index => base.chain.0 != log.chain,
            last if last < base.index || last > task.at.index => false,
            last => self.log.header(last).is_ok_and(|header| header.chain.0 != log.chain),
        };
        sweeps.contradiction = sweeps.contradiction.filter(|name| listing.0.contains_key(name));
        sweeps.contradiction = sweeps.contradiction.or_else(|| listing.logs().find(contradicts).map(Name::Log));
        let ahead = listing.logs().find(|log| log.last > task.at.index).map(Name::Log);
        let unclaimed = listing.bases().into_iter().find(|base| task.archive.claims.excludes(base)).map(Name::Base);
        sweeps.contradiction.or(ahead).or(unclaimed)
    }

    /// Removes lost objects from the ledger, so that they are uploaded again. Creates it after an
    /// election.
    async fn update_ledger(&self, listing: &Listing, store: &dyn Store, task: &BucketTask) -> Result<(), BucketError> {
        if self.ledger(task).is_none() {
            let ledger = first_ledger(listing.clone(), store, task).await?;
            if let Some(mut shared) = self.shared(task) {
                shared.ledger = Some(ledger);
            }
        }
        if let Some(mut ledger) = self.ledger(task) {
            // Objects of other leaders are not added, because nobody may have read them back.
            let Ledger { objects, runs, fresh, newest, is_spoiled } = &mut *ledger;
            objects.0.retain(|name, bytes| listing.0.get(name) == Some(bytes) || fresh.contains(name));
            *runs = objects.runs();
            *is_spoiled = newest.as_ref().is_some_and(|base| {
                !objects.0.contains_key(&Name::Base(base.name)) || objects.lacks(base, task.cluster).is_some()
            });
        }
        Ok(())
    }

    async fn sweep(
        &self,
        lane: &mut FilesLane,
        listing: &Listing,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Result<(), BucketError> {
        let (mut needs, runs) = (Needs::default(), listing.runs());
        for name in listing.bases() {
            match Base::read(store, task.cluster, name).await {
                Ok(base) => {
                    needs.add(&base);
                    let lacking = listing.lacks(&base, task.cluster);
                    if let Some(lacking) = lacking {
                        lane.loss = Some(BucketError::Missing(lacking.key(task.cluster)));
                    }
                    if lacking.is_none() && runs.reach(&name) && base.list.files.iter().all(|it| listing.has_file(it)) {
                        needs.complete.push(name);
                    }
                }
                Err(cause) if cause.is_loss() => {
                    (needs.is_uncertain, lane.loss) = (true, Some(cause));
                    if let Some(mut ledger) = self.ledger(task) {
                        ledger.is_spoiled |= ledger.newest.as_ref().is_some_and(|newest| newest.name == name);
                    }
                }
                Err(cause) => return Err(cause),
            }
        }
        if let Some(planned) = lane.planned() {
            needs.add(planned);
        }
        let mut unneeded = needs.unneeded(listing, task, self.settings.keep_ms);
        if let Some(mut ledger) = self.ledger(task) {
            // The next base may begin earlier than all others, if this node's log is longer.
            let begins =
                lane.planned().map_or(u64::MAX, |base| base.name.checkpoint).min(ledger.anchor(&self.log, task));
            unneeded.retain(|name| !matches!(name, Name::Log(log) if log.last > begins));
            // Nothing may come to rely on an object that this or another leader is about to delete.
            for name in &unneeded {
                ledger.objects.0.remove(name);
            }
            ledger.runs = ledger.objects.runs();
        }
        lane.sweeps.mark(unneeded.into_iter(), time.steady_ms, self.settings.grace_ms);
        Ok(())
    }

    /// Deletes some of the objects that the last sweep has given up. Returns whether there were any.
    pub(super) async fn delete_some(
        &self,
        lane: &mut FilesLane,
        store: &dyn Store,
        task: &BucketTask,
    ) -> Result<bool, BucketError> {
        let count = lane.sweeps.doomed.len().min(DELETES_MAX);
        for name in lane.sweeps.doomed.drain(..count).collect::<Vec<_>>() {
            // An object that this leader has written again since the listing is needed again.
            if self.ledger(task).is_some_and(|ledger| !ledger.fresh.contains(&name)) {
                store.delete(name.key(task.cluster)).await?;
            }
        }
        Ok(count > 0)
    }
}

/// The ledger of a new leader. The last objects of the leader before may not have been read back,
/// so this reads them.
async fn first_ledger(mut objects: Listing, store: &dyn Store, task: &BucketTask) -> Result<Ledger, BucketError> {
    while let Some(last) = objects.logs().max_by_key(|log| log.last) {
        match read_log(store, task.cluster, last).await {
            Ok(_) => break,
            Err(cause) if cause.is_loss() => objects.0.remove(&Name::Log(last)),
            Err(cause) => return Err(cause),
        };
    }
    // The parts of a snapshot are uploaded in order. The last one that exists is uploaded again.
    for meta in &task.snapshots {
        let last = objects.0.keys().rfind(|name| matches!(name, Name::Snapshot { id, .. } if *id == meta.id));
        if let Some(last) = last.copied() {
            objects.0.remove(&last);
        }
    }
    let (runs, mut newest) = (objects.runs(), None);
    for name in objects.bases().into_iter().rev().filter(|base| runs.reach(base)) {
        match Base::read(store, task.cluster, name).await {
            Ok(base) => {
                newest = Some(base);
                break;
            }
            Err(cause) if cause.is_loss() => objects.0.remove(&Name::Base(name)),
            Err(cause) => return Err(cause),
        };
    }
    Ok(Ledger { objects, runs, newest, ..Ledger::default() })
}
