//! Compares the bucket with the leader's log, and deletes the objects that are no longer needed.
//!
//! A *sweep* is one search for such objects. A *base* is a backup manifest. The *list* is the
//! current list of archive files, and the *offer* is a pending change to that list.
//!
//! | object | is needed |
//! |---|---|
//! | base | until a later, complete base is older than `keep` |
//! | archive file | if the list, the offer or a base names it, or it is not older than the list |
//! | checkpoint | if a base names it, or it is not older than that of the newest complete base |
//! | log | if it has an entry after the checkpoint of any base |
//! | snapshot | if it is still in use, a base names it, or it is not older than the oldest base |
//!
//! Of the complete bases in one sweep interval, only the first, the last and those after a gap in
//! the log are needed. An incomplete base is not needed if the log leads from an earlier complete
//! base to a later one. A base is incomplete if a finding names any of its objects.
//!
//! Every listed base keeps its objects, even a base that is about to be deleted. An object is
//! deleted when it was unneeded in all sweeps for [`Settings::grace_ms`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use graven_raft::Index;
use graven_wal::Disk;

use super::files::FileUploads;
use super::inherited::InheritedFiles;
use super::inspect::inspect;
use super::listing::{Listing, Runs};
use super::objects::{Base, read_log};
use super::store::{BucketError, Store};
use super::uploader::{BucketUploader, KnownObjects, Settings, Time};
use crate::features::bucket::findings::Problem;
use crate::features::bucket::object_names::{BaseName, LogName, Name};
use crate::features::bucket::task::BucketTask;

/// Maximum number of objects that one round deletes.
const DELETES_MAX: usize = 16;
/// After this many consecutive failed uploads, the bucket is listed again, because it may have been
/// replaced during the outage.
const FAILURES_MAX: u32 = 3;
/// After an error, the bucket is listed again after this multiple of [`Settings::every_ms`]. The
/// delay doubles with each such listing. The next regular search for unneeded objects resets it.
const RETRY_INTERVALS: u64 = 3;

#[derive(Debug, Default)]
pub(super) struct Sweeps {
    /// When the last listing began.
    listed_ms: u64,
    /// When the next listing is due.
    next_ms: u64,
    /// The time of the next sweep. A listing of the bucket before this time only updates the
    /// inventory of known objects.
    next_sweep_ms: u64,
    /// How often the bucket was listed since the last search for unneeded objects. Such extra
    /// listings follow errors, and each doubles the delay before the next.
    retries: u32,
    /// The listing of the bucket that the next round will evaluate. Waiting a round ensures that
    /// the replica's state is newer than the listing.
    listing: Option<Listing>,
    /// An object that is inconsistent with this cluster's log.
    pub(super) foreign: Option<Name>,
    /// A log object that contradicts a committed entry. It is remembered, because the log may later
    /// delete that entry.
    contradiction: Option<Name>,
    /// The unneeded objects, each with the time of the sweep that first found it unneeded.
    unneeded: BTreeMap<Name, u64>,
    /// The backup manifests whose timestamps are far ahead of this node's clock, each with the time
    /// at which this node first saw it.
    ///
    /// A manifest's age is normally measured by the log's timestamps. Those never go back, so they
    /// stand still after a fast clock is corrected. These manifests therefore age by the node's
    /// running time instead.
    ahead: BTreeMap<Name, u64>,
    to_delete: VecDeque<Name>,
}

impl FileUploads {
    /// Creates the state after a restart. An unneeded object is deleted only after a grace period,
    /// and `unneeded` has the times at which those periods began; see [`FileUploads::unneeded`].
    #[must_use]
    pub fn resuming(unneeded: BTreeMap<Name, u64>) -> FileUploads {
        let mut uploads = FileUploads::default();
        uploads.sweeps.unneeded = unneeded;
        uploads
    }

    /// Restores the result of [`FileUploads::ahead`] after a restart. A backup manifest with a
    /// future timestamp ages from the time when it was first seen. Without these times, each
    /// restart would delay its expiry.
    pub fn resume_ahead(&mut self, ahead: BTreeMap<Name, u64>) {
        self.sweeps.ahead = ahead;
    }

    /// The backup manifests whose timestamps are far ahead of the clock, each with the
    /// [`Time::steady_ms`] at which this node first saw it.
    #[must_use]
    pub fn ahead(&self) -> &BTreeMap<Name, u64> {
        &self.sweeps.ahead
    }

    /// The unneeded objects, each with the [`Time::steady_ms`] at which its grace period began.
    #[must_use]
    pub fn unneeded(&self) -> &BTreeMap<Name, u64> {
        &self.sweeps.unneeded
    }
}

impl Sweeps {
    pub(super) fn for_new_term(&mut self) -> Sweeps {
        Sweeps {
            contradiction: self.contradiction,
            unneeded: std::mem::take(&mut self.unneeded),
            ahead: std::mem::take(&mut self.ahead),
            ..Sweeps::default()
        }
    }

    /// The age of the backup manifest `base`, counted from when this node first saw it. `None`
    /// unless the manifest's own timestamp is useless because it was far in the future.
    pub(super) fn counted_age_ms(&self, base: BaseName, time: Time) -> Option<u64> {
        self.ahead.get(&Name::Base(base)).map(|since_ms| time.steady_ms.saturating_sub(*since_ms))
    }

    fn note_ahead(&mut self, listing: &Listing, time: Time, settings: &Settings) {
        self.ahead.retain(|name, _| listing.0.contains_key(name));
        for base in listing.bases() {
            if base.timestamp_ms > time.wall_ms.saturating_add(settings.base_ms) {
                self.ahead.entry(Name::Base(base)).or_insert(time.steady_ms);
            }
        }
    }

    pub(super) fn has_listing(&self) -> bool {
        self.listing.is_some()
    }

    fn hasten(&mut self, time: Time, settings: &Settings) {
        let pause_ms = (RETRY_INTERVALS * settings.every_ms).saturating_mul(2_u64.saturating_pow(self.retries));
        self.next_ms = self.next_ms.min(time.steady_ms.saturating_add(pause_ms));
    }

    fn mark(&mut self, unneeded: impl Iterator<Item = Name>, now_ms: u64, grace_ms: u64) {
        self.unneeded = unneeded.map(|name| (name, self.unneeded.get(&name).copied().unwrap_or(now_ms))).collect();
        // Compare with the time of the listing, which may be long before `now_ms`. A backup
        // manifest that was written since then may need the object.
        let is_due = |since_ms: u64| since_ms + grace_ms.max(1) <= self.listed_ms;
        self.to_delete = self.unneeded.iter().filter(|(_, since)| is_due(**since)).map(|(name, _)| *name).collect();
    }
}

/// The objects that the backup manifests in the bucket refer to.
#[derive(Debug, Default)]
struct ReferencedObjects {
    named: BTreeSet<Name>,
    snapshots: BTreeSet<u64>,
    /// The backup manifests that can be restored from this cluster's folder alone, oldest first.
    complete: Vec<BaseName>,
    /// For each manifest in `complete` with a [future timestamp](Sweeps::ahead): the time since
    /// this node first saw it.
    counted_ages_ms: BTreeMap<BaseName, u64>,
    /// Whether some backup manifest (base) cannot be read. Any object may then be needed.
    is_uncertain: bool,
}

impl ReferencedObjects {
    fn add(&mut self, base: &Base) {
        self.named.extend(base.list.files.iter().map(|file| Name::Archive(file.id)));
        self.named.extend(base.checkpoint.map(|checkpoint| checkpoint.name()));
        self.snapshots.extend(&base.snapshots);
    }

    /// The redundant backup manifests in `complete`. Time is divided into intervals of
    /// `interval_ms`, and the first and the last manifest of each are kept. One between them is
    /// redundant if a replay from the previous manifest reaches it without a gap.
    fn surplus(&self, runs: &Runs, interval_ms: u64) -> BTreeSet<BaseName> {
        let interval = |base: BaseName| base.timestamp_ms / interval_ms.max(1);
        let mut surplus = BTreeSet::new();
        for window in self.complete.windows(3) {
            if let [previous, base, next] = *window
                && interval(previous) == interval(next)
                && runs.end(previous.checkpoint) >= base.index
                && !self.counted_ages_ms.contains_key(&base)
            {
                surplus.insert(base);
            }
        }
        surplus
    }

    /// Whether the backup manifest `base` is both incomplete and redundant: the complete manifests
    /// around it can restore every point in time that it covers.
    fn is_bridged(&self, base: &BaseName, runs: &Runs) -> bool {
        let Err(at @ 1..) = self.complete.binary_search(base) else { return false };
        self.complete.get(at).is_some_and(|later| runs.end(self.complete[at - 1].checkpoint) >= later.index)
    }

    fn add_current(&mut self, task: &BucketTask) {
        self.named.extend(task.archive.files().map(|file| Name::Archive(file.id)));
        self.snapshots.extend(task.snapshots.iter().map(|meta| meta.id));
    }

    /// The objects in `known` that are not needed. `runs` holds the ranges of entries that the log
    /// objects cover, without the objects known to be bad.
    fn unneeded(&self, known: &Listing, runs: &Runs, task: &BucketTask, time: Time, settings: &Settings) -> Vec<Name> {
        let list = task.archive.list();
        let bases = known.bases();
        let Some(newest) = self.complete.last() else { return Vec::new() };

        // Cap the log's timestamp at the wall clock, because the timestamp stays ahead after a fast
        // clock is corrected.
        let horizon_ms = task.at.timestamp_ms.min(time.wall_ms).saturating_sub(settings.keep_ms);
        let surplus = self.surplus(runs, settings.sweep_ms.min(settings.keep_ms));
        let is_old = |base: &BaseName| {
            base.timestamp_ms < horizon_ms || self.counted_ages_ms.get(base).is_some_and(|ms| *ms > settings.keep_ms)
        };
        let oldest_kept = self.complete.iter().rfind(|base| is_old(base) && !surplus.contains(base));
        let log_begins = bases.iter().map(|base| base.checkpoint).min().unwrap_or(Index::ZERO);
        let is_unneeded = |name: &Name| match *name {
            Name::Base(base) if self.is_bridged(&base, runs) => true,
            Name::Base(base) => surplus.contains(&base) || oldest_kept.is_some_and(|kept| base.index < kept.index),
            _ if self.is_uncertain || self.named.contains(name) => false,
            Name::Archive(id) => id.serial < list.serial,
            Name::Checkpoint { index, .. } => index < newest.checkpoint,
            Name::Log(log) => log.last <= log_begins,
            Name::Snapshot { id, timestamp_ms, .. } => {
                !self.snapshots.contains(&id) && bases.iter().all(|base| timestamp_ms < base.timestamp_ms)
            }
        };
        known.0.keys().copied().filter(is_unneeded).collect()
    }
}

impl<D: Disk> BucketUploader<D> {
    /// Lists the bucket if that is due. If the previous call has listed it, compares that listing
    /// with the leader's state instead. Returns whether it did either.
    pub(super) async fn list_or_evaluate(
        &self,
        uploads: &mut FileUploads,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Result<bool, BucketError> {
        if let Some(listing) = uploads.sweeps.listing.take() {
            self.evaluate(uploads, &listing, store, task, time).await?;
            return Ok(true);
        }

        if self.shared(task).is_some_and(|shared| shared.failures >= FAILURES_MAX) {
            uploads.sweeps.hasten(time, &self.settings);
        }
        if let Some(mut inventory) = self.inventory(task).filter(|inventory| inventory.wants_sweep) {
            inventory.wants_sweep = false;
            uploads.retry_uploads();
            uploads.sweeps.next_ms = 0;
            uploads.sweeps.next_sweep_ms = 0;
        }
        if time.steady_ms < uploads.sweeps.next_ms {
            return Ok(false);
        }

        if let Some(mut inventory) = self.inventory(task) {
            uploads.sweeps.to_delete.retain(|name| !inventory.fresh.contains(name));
            inventory.fresh.clear();
        }
        uploads.sweeps.listing = Some(Listing::read(store, task.cluster).await?);
        uploads.sweeps.listed_ms = time.steady_ms;
        Ok(true)
    }

    /// Checks that `listing` is consistent with the log, and updates the leader's inventory of the
    /// bucket's objects. If a search for unneeded objects is due, also marks those for deletion.
    async fn evaluate(
        &self,
        uploads: &mut FileUploads,
        listing: &Listing,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Result<(), BucketError> {
        uploads.sweeps.foreign = self.foreign_in(listing, &mut uploads.sweeps, task);
        if uploads.sweeps.foreign.is_some() {
            if let Some(mut shared) = self.shared(task) {
                shared.inventory = None;
                shared.progress.recovery_point_ms = None;
            }
            uploads.sweeps.unneeded.clear();
            uploads.sweeps.to_delete.clear();
            uploads.sweeps.next_sweep_ms = 0;
            uploads.sweeps.next_ms = time.steady_ms + RETRY_INTERVALS * self.settings.every_ms;
            return Ok(());
        }

        uploads.lasting = None;
        self.update_inventory(listing, store, task).await?;
        uploads.sweeps.retries += 1;

        if uploads.sweeps.listed_ms >= uploads.sweeps.next_sweep_ms {
            self.sweep(uploads, listing, store, task, time).await?;
            uploads.sweeps.next_sweep_ms = time.steady_ms + self.settings.sweep_ms;
            uploads.sweeps.retries = 0;
        }
        uploads.sweeps.next_ms = uploads.sweeps.next_sweep_ms;
        Ok(())
    }

    /// Finds an object in `listing` that was written from a different log: it contradicts this log,
    /// has uncommitted entries, or is a backup manifest that was never announced. `task` must be
    /// newer than the listing, or else this cluster's own recent uploads could look foreign.
    fn foreign_in(&self, listing: &Listing, sweeps: &mut Sweeps, task: &BucketTask) -> Option<Name> {
        let base = self.log.base();
        let base_index = Index(base.index);
        let contradicts = |log: &LogName| match log.last {
            last if last == base_index => base.chain.0 != log.chain,
            last if last < base_index || last > task.at.index => false,
            last => self.log.header(last.0).is_ok_and(|header| header.chain.0 != log.chain),
        };
        sweeps.contradiction = sweeps.contradiction.filter(|name| listing.0.contains_key(name));
        sweeps.contradiction = sweeps.contradiction.or_else(|| listing.logs().find(contradicts).map(Name::Log));

        let ahead = listing.logs().find(|log| log.last > task.commit).map(Name::Log);
        let unclaimed = listing.bases().into_iter().find(|base| task.archive.claims.excludes(base)).map(Name::Base);
        sweeps.contradiction.or(ahead).or(unclaimed)
    }

    /// Updates the leader's inventory of the bucket's objects: removes the lost ones, so that they
    /// are uploaded again. A new leader has no inventory yet, and builds one from `listing`.
    async fn update_inventory(
        &self,
        listing: &Listing,
        store: &dyn Store,
        task: &BucketTask,
    ) -> Result<(), BucketError> {
        if self.inventory(task).is_none() {
            let inventory = first_inventory(listing.clone(), store, task).await?;
            if let Some(mut shared) = self.shared(task) {
                shared.inventory = Some(inventory);
            }
        }
        if let Some(mut inventory) = self.inventory(task) {
            // Remove objects from the inventory, but add none. Another leader might not have
            // verified its upload by reading it back, so its object could be damaged.
            let KnownObjects { objects, runs, fresh, findings, .. } = &mut *inventory;
            let problem = |name: &Name| if listing.0.contains_key(name) { Problem::Damaged } else { Problem::Missing };
            objects.0.retain(|name, bytes| {
                let is_there = listing.0.get(name) == Some(bytes) || fresh.contains(name);
                if !is_there {
                    findings.insert(*name, problem(name));
                }
                is_there
            });
            *runs = objects.runs();

            for name in inventory.objects.lacks_files(task.archive.list(), task.cluster).collect::<Vec<_>>() {
                inventory.report(name, problem(&name));
            }
            // An unverified log object in the listing may fill a known gap. Report that object as
            // missing, although it exists: reported objects are read again, so it is verified
            // before the leader relies on it.
            for log in listing.logs() {
                if !inventory.objects.0.contains_key(&Name::Log(log)) && inventory.has_finding_in(log) {
                    inventory.report(Name::Log(log), Problem::Missing);
                }
            }
            inventory.review(task);
        }
        Ok(())
    }

    async fn sweep(
        &self,
        uploads: &mut FileUploads,
        listing: &Listing,
        store: &dyn Store,
        task: &BucketTask,
        time: Time,
    ) -> Result<(), BucketError> {
        let mut sound = listing.clone();
        if let Some(inventory) = self.inventory(task) {
            sound.0.retain(|name, _| !inventory.findings.contains_key(name));
        }
        let runs = sound.runs();
        let ReadBases { mut needs, newest, found, gaps, mut inherited } =
            read_bases(store, task.cluster, listing, &sound).await?;
        needs.add_current(task);
        if let Some(planned) = uploads.planned() {
            needs.add(planned);
            inherited.add(planned, task.cluster);
        }
        uploads.inherited = inherited;

        uploads.sweeps.note_ahead(listing, time, &self.settings);
        let counted = |base: &BaseName| Some((*base, uploads.sweeps.counted_age_ms(*base, time)?));
        needs.counted_ages_ms = needs.complete.iter().filter_map(counted).collect();

        let Some(mut inventory) = self.inventory(task) else { return Ok(()) };
        inventory.findings.retain(|name, _| !matches!(name, Name::Log(log) if log.is_gap()));
        for (name, problem) in found {
            if !inventory.fresh.contains(&name) {
                inventory.report(name, problem);
            }
        }
        for gap in gaps {
            if !inventory.has_finding_in(gap) {
                inventory.report(Name::Log(gap), Problem::Missing);
            }
        }

        // Include the missing objects, so that they are forgotten once they are unneeded. While a
        // backup manifest is missing, any object may be needed, because an operator may bring that
        // manifest back.
        let mut known = listing.clone();
        known.0.extend(inventory.findings.keys().map(|name| (*name, 0)));
        needs.is_uncertain |= known.bases() != listing.bases();
        let mut unneeded = needs.unneeded(&known, &runs, task, time, &self.settings);

        // Keep the log objects that the next backup manifest will need. That manifest may begin
        // earlier than all existing manifests, if this node's log still has older entries.
        let begins =
            uploads.planned().map_or(Index::MAX, |base| base.name.checkpoint).min(inventory.anchor(&self.log, task));
        unneeded.retain(|name| !matches!(name, Name::Log(log) if log.last > begins));
        assert_spared(newest.as_ref(), &unneeded);

        // Remove the unneeded objects from the inventory, so that nothing comes to rely on an
        // object that this or another leader is about to delete.
        for name in &unneeded {
            inventory.objects.0.remove(name);
            inventory.findings.remove(name);
        }
        inventory.unneeded_bases = unneeded.iter().copied().filter(|name| matches!(name, Name::Base(_))).collect();
        inventory.findings.retain(|name, _| match name {
            Name::Archive(_) | Name::Checkpoint { .. } => needs.is_uncertain || needs.named.contains(name),
            _ => true,
        });
        inventory.runs = inventory.objects.runs();
        inventory.review(task);

        unneeded.retain(|name| listing.0.contains_key(name));
        uploads.sweeps.mark(unneeded.into_iter(), time.steady_ms, self.settings.grace_ms);
        Ok(())
    }

    /// Deletes some objects whose grace period has expired. Returns whether there were any.
    pub(super) async fn delete_some(
        &self,
        uploads: &mut FileUploads,
        store: &dyn Store,
        task: &BucketTask,
    ) -> Result<bool, BucketError> {
        let sweeps = &mut uploads.sweeps;
        let count = sweeps.to_delete.len().min(DELETES_MAX);
        for _ in 0..count {
            let Some(name) = sweeps.to_delete.pop_front() else { break };
            // Skip an object that this leader has rewritten since the listing, because it is needed
            // again.
            if self.inventory(task).is_none_or(|inventory| inventory.fresh.contains(&name)) {
                continue;
            }

            assert!(task.archive.files().all(|file| Name::Archive(file.id) != name), "{name:?} is listed or offered");
            let grace_ends_ms = sweeps.unneeded.get(&name).map_or(u64::MAX, |since| since + self.settings.grace_ms);
            assert!(grace_ends_ms <= sweeps.listed_ms, "{name:?} is in its grace period");

            if let Err(cause) = store.delete(name.key(task.cluster)).await {
                sweeps.to_delete.push_back(name);
                return Err(cause);
            }
        }
        Ok(count > 0)
    }
}

/// Asserts that `unneeded` has no object of `newest`, the newest backup manifest that can be
/// restored from this cluster's folder alone.
fn assert_spared(newest: Option<&Base>, unneeded: &[Name]) {
    let Some(base) = newest else { return assert_eq!(unneeded, [], "no base is complete") };
    let files: BTreeSet<_> = base.list.files.iter().map(|file| file.id).collect();
    for name in unneeded {
        let is_needed = match name {
            Name::Base(other) => *other == base.name,
            Name::Archive(id) => files.contains(id),
            Name::Checkpoint { index, .. } => *index == base.name.checkpoint,
            Name::Log(log) => log.last > base.name.checkpoint,
            Name::Snapshot { id, .. } => base.snapshots.contains(id),
        };
        assert!(!is_needed, "{name:?} belongs to the newest complete base");
    }
}

/// The result of [`read_bases`].
#[derive(Default)]
struct ReadBases {
    needs: ReferencedObjects,
    /// The newest backup manifest (base) that can be restored from this cluster's folder alone.
    newest: Option<Base>,
    /// The bad objects: unreadable backup manifests (bases), and objects that a readable base needs
    /// but the listing lacks.
    found: BTreeMap<Name, Problem>,
    /// Gaps in the uploaded log that keep a backup manifest from being restored. Only the first gap
    /// after each manifest's checkpoint is included.
    gaps: BTreeSet<LogName>,
    inherited: InheritedFiles,
}

/// Reads all backup manifests (bases) in `listing`. `sound` is the same listing without the objects
/// that are known to be bad.
async fn read_bases(
    store: &dyn Store,
    cluster: u128,
    listing: &Listing,
    sound: &Listing,
) -> Result<ReadBases, BucketError> {
    let mut read = ReadBases::default();
    let runs = sound.runs();
    for name in listing.bases() {
        let base = match inspect(store, cluster, async || Base::read(store, cluster, name).await).await? {
            Ok(base) => base,
            Err(problem) => {
                read.needs.is_uncertain = true;
                read.found.insert(Name::Base(name), problem);
                continue;
            }
        };
        read.needs.add(&base);
        read.inherited.add(&base, cluster);
        read.found.extend(listing.lacks(&base, cluster).map(|lacking| (lacking, Problem::Missing)));

        let has_files = base.list.files.iter().all(|file| sound.has_file(file));
        if !runs.reach(&name) {
            let first = runs.end(name.checkpoint).next();
            let last = sound.logs().find(|log| log.first > first).map_or(name.index, |log| log.first.previous());
            read.gaps.insert(LogName::gap(first, last.min(name.index)));
        } else if has_files && sound.lacks(&base, cluster).next().is_none() {
            read.needs.complete.push(name);
            read.newest = Some(base);
        }
    }
    Ok(read)
}

/// Builds a new leader's inventory of the bucket's objects. A leader verifies each log object
/// before it uploads the next, so only its last one can be unverified. This function therefore
/// reads each log object that is not directly followed by another.
async fn first_inventory(
    mut objects: Listing,
    store: &dyn Store,
    task: &BucketTask,
) -> Result<KnownObjects, BucketError> {
    let mut findings: BTreeMap<Name, Problem> = task.archive.findings.of(task.cluster).collect();
    objects.0.retain(|name, _| !findings.contains_key(name));

    let mut intact = BTreeSet::new();
    loop {
        let firsts: BTreeSet<Index> = objects.logs().map(|log| log.first).collect();
        let is_doubtful = |log: &LogName| !firsts.contains(&log.last.next()) && !intact.contains(log);
        let Some(last) = objects.logs().find(is_doubtful) else { break };
        match inspect(store, task.cluster, async || read_log(store, task.cluster, last).await).await? {
            Ok(_) => _ = intact.insert(last),
            Err(problem) => {
                objects.0.remove(&Name::Log(last));
                findings.insert(Name::Log(last), problem);
            }
        }
    }

    let found_snapshots =
        task.snapshots.iter().filter(|meta| objects.parts_of(meta).is_some()).map(|meta| meta.id).collect();
    // Forget the last existing part of each snapshot, so that it is uploaded again. Parts are
    // uploaded and verified one by one, so only the last could be unverified and damaged.
    for meta in &task.snapshots {
        let last = objects.0.keys().rfind(|name| matches!(name, Name::Snapshot { id, .. } if *id == meta.id));
        if let Some(last) = last.copied() {
            objects.0.remove(&last);
        }
    }

    let runs = objects.runs();
    let mut newest = None;
    for name in objects.bases().into_iter().rev().filter(|base| runs.reach(base)) {
        match inspect(store, task.cluster, async || Base::read(store, task.cluster, name).await).await? {
            Ok(base) => {
                newest = Some(base);
                break;
            }
            Err(problem) => {
                objects.0.remove(&Name::Base(name));
                findings.insert(Name::Base(name), problem);
            }
        }
    }
    Ok(KnownObjects { objects, runs, newest, findings, found_snapshots, ..KnownObjects::default() })
}
