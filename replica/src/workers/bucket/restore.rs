//! Reads a cluster's backup from the bucket, either to restore it or to verify every object.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Poll;

use bytes::Bytes;
use graven_frame::Frame;
use graven_raft::Index;
use graven_wal::LogBase;
use xxhash_rust::xxh3::Xxh3;

use super::listing::Listing;
use super::objects::{Base, log_in, read_file};
use super::store::{BucketError, Store};
use crate::effect::values::SnapshotMeta;
use crate::features::archive::table::FileList;
use crate::features::bucket::object_names::{BaseName, LogName, Name, log_keys};
use crate::features::replay::ReplayedState;

/// Maximum number of log objects that are fetched at once.
const AHEAD_MAX: usize = 16;
/// A batch of fetched log objects ends when it reaches this size.
const AHEAD_BYTES: u64 = 64 << 20;

impl Listing {
    /// The backup manifests (bases) for which the listed log objects cover all entries from the
    /// checkpoint to the manifest's index, newest first.
    #[must_use]
    pub fn reached_bases(&self) -> Vec<BaseName> {
        let runs = self.runs();
        self.bases().into_iter().rev().filter(|base| runs.reach(base)).collect()
    }

    /// The archive files of the backup manifest `base`, with their current locations. The manifest
    /// may place a file in another cluster's folder. If `cluster` has since copied that file to its
    /// own folder, the result points to the copy.
    ///
    /// # Errors
    /// [`BucketError::Missing`]: this listing, which must be of `cluster`, lacks an object that the
    /// manifest needs.
    pub fn files_of(&self, base: &Base, cluster: u128) -> Result<FileList, BucketError> {
        if let Some(name) = self.lacks(base, cluster).next() {
            return Err(BucketError::Missing(name.key(cluster)));
        }
        Ok(self.locate_files(base, cluster))
    }

    /// Like [`Listing::files_of`], but does not fail if objects are missing.
    #[must_use]
    pub fn locate_files(&self, base: &Base, cluster: u128) -> FileList {
        let mut list = base.list.clone();
        list.set_home(cluster, |file| self.has_file(file));
        list
    }
}

/// Reads the uploaded log in order, and checks that each object continues the hash chain of the
/// entries before it. Objects of different leaders may overlap.
pub struct LogWalk<'a> {
    store: &'a dyn Store,
    cluster: u128,
    /// The log objects that were not tried yet, with their sizes, in log order.
    left: VecDeque<(LogName, u64)>,
    fetched: BTreeMap<LogName, Result<Bytes, BucketError>>,
    /// The log index of the newest backup manifest (base). The uploaded log must reach this index,
    /// because a base is written only after its entries are uploaded.
    known_end: Index,
}

impl std::fmt::Debug for LogWalk<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LogWalk({} objects)", self.left.len())
    }
}

impl<'a> LogWalk<'a> {
    /// A walk through the objects of `listing`.
    #[must_use]
    pub fn new(store: &'a dyn Store, cluster: u128, listing: &Listing) -> LogWalk<'a> {
        let left = listing.logs().map(|log| (log, listing.0[&Name::Log(log)])).collect();
        let known_end = listing.bases().last().map_or(Index::ZERO, |base| base.index);
        LogWalk { store, cluster, left, fetched: BTreeMap::new(), known_end }
    }

    /// Some verified entries that follow `at`; none at the end of the log.
    ///
    /// # Errors
    /// [`BucketError::Missing`] or [`BucketError::Damaged`] if the log goes on, but no intact
    /// object has the next entry.
    pub async fn next(&mut self, at: &LogBase) -> Result<Vec<Frame>, BucketError> {
        let next = Index(at.index).next();
        let mut failure = None;
        // Defer the error of a refused read, because an overlapping object may have the same
        // entries.
        let mut refusal = None;
        while let Some((name, _)) = self.left.front().copied().filter(|(name, _)| name.first <= next) {
            if name.last >= next && !self.fetched.contains_key(&name) {
                self.fetch_ahead().await;
            }
            self.left.pop_front();
            let Some(bytes) = self.fetched.remove(&name).filter(|_| name.last >= next) else { continue };

            match bytes.and_then(|bytes| log_in(self.cluster, name, &bytes)) {
                Ok(mut frames) => {
                    frames.retain(|frame| Index(frame.header().index) >= next);
                    if frames.first().is_some_and(|frame| frame.verify(Some(at.chain)).is_ok()) {
                        return Ok(frames);
                    }
                    failure = Some(BucketError::Damaged(Name::Log(name).key(self.cluster)));
                }
                Err(cause) if cause.is_loss() => failure = Some(cause),
                Err(cause) => refusal = Some(cause),
            }
        }

        let goes_on = !self.left.is_empty() || next <= self.known_end;
        let gap = goes_on.then(|| BucketError::Missing(log_keys(self.cluster, next)));
        refusal.or(failure).or(gap).map_or(Ok(Vec::new()), Err)
    }

    async fn fetch_ahead(&mut self) {
        let mut requests = Vec::new();
        let mut bytes = 0;
        for (name, size) in self.left.iter().take(AHEAD_MAX) {
            if bytes < AHEAD_BYTES {
                requests.push((*name, self.store.get(Name::Log(*name).key(self.cluster))));
            }
            bytes += size;
        }

        std::future::poll_fn(|context| {
            requests.retain_mut(|(name, request)| {
                let Poll::Ready(result) = request.as_mut().poll(context) else { return true };
                self.fetched.insert(*name, result);
                false
            });
            if requests.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Passes the bytes of a named snapshot to `take`, and verifies them at the end.
///
/// # Errors
/// [`BucketError`].
pub async fn read_snapshot(
    (store, cluster, listing): (&dyn Store, u128, &Listing),
    meta: &SnapshotMeta,
    take: &mut dyn FnMut(&[u8]),
) -> Result<(), BucketError> {
    let key = Name::Snapshot { id: meta.id, timestamp_ms: meta.timestamp_ms, part: 0 }.key(cluster);
    let mut digest = Box::new(Xxh3::new());
    for part in listing.parts_of(meta).ok_or_else(|| BucketError::Missing(key.clone()))? {
        let bytes = store.get(part.key(cluster)).await?;
        digest.update(&bytes);
        take(&bytes);
    }
    // The log's digest field has 128 bits, but holds a 64-bit XXH3.
    if digest.digest() == meta.digest as u64 { Ok(()) } else { Err(BucketError::Damaged(key)) }
}

/// The result of [`verify`].
#[derive(Debug, Default)]
pub struct Verified {
    /// Number of objects in the cluster's folder.
    pub objects: u64,
    /// Total size of the objects.
    pub bytes: u64,
    /// The objects that are needed, but missing or damaged.
    pub losses: Vec<BucketError>,
}

impl Verified {
    fn check<T>(&mut self, result: Result<T, BucketError>) -> Result<Option<T>, BucketError> {
        match result {
            Err(cause) if cause.is_loss() => {
                if !self.losses.contains(&cause) {
                    self.losses.push(cause);
                }
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}

/// Verifies all needed objects: those for a restore to any moment, and those for readers. Replays
/// the log from each backup manifest up to the next one, and from the newest manifest to the end.
///
/// # Errors
/// [`BucketError::Unavailable`].
pub async fn verify(store: &dyn Store, cluster: u128) -> Result<Verified, BucketError> {
    verify_without(store, cluster, &BTreeSet::new()).await
}

/// Like [`verify`], but skips the backup manifests (bases) in `unneeded`.
///
/// # Errors
/// [`BucketError::Unavailable`].
pub async fn verify_without(
    store: &dyn Store,
    cluster: u128,
    unneeded: &BTreeSet<Name>,
) -> Result<Verified, BucketError> {
    let mut listing = Listing::read(store, cluster).await?;
    let mut found = Verified { objects: listing.0.len() as u64, bytes: listing.0.values().sum(), losses: Vec::new() };
    listing.0.retain(|name, _| !unneeded.contains(name));

    let bases = listing.bases();
    let runs = listing.runs();
    let mut files = BTreeSet::new();
    let mut snapshots = BTreeSet::new();
    let mut state = None::<ReplayedState>;
    for (at, name) in bases.iter().enumerate() {
        let Some(base) = found.check(Base::read(store, cluster, *name).await)? else { continue };
        let Some(checkpoint) = found.check(base.read_checkpoint(store, cluster).await)? else { continue };
        if state.as_ref().is_none_or(|state| Index(state.at().index) < name.checkpoint) {
            state = ReplayedState::new(checkpoint.as_ref()).ok();
        }
        let Some(state) = &mut state else { continue };

        // Stop at a gap in the log between two backup manifests. Such a gap counts as a time when
        // uploads were down, so it is not reported in `losses`.
        let until =
            bases.get(at + 1).map_or(Index::MAX, |next| runs.end(name.checkpoint).clamp(name.index, next.index));
        let mut walk = LogWalk::new(store, cluster, &listing);
        while Index(state.at().index) < until {
            let frames = found.check(walk.next(state.at()).await)?.unwrap_or_default();
            if frames.is_empty() || frames.iter().any(|frame| state.push(frame).is_err()) {
                break;
            }
        }
        if Index(state.at().index) < name.index && found.losses.is_empty() {
            found.losses.push(BucketError::Missing(log_keys(cluster, Index(state.at().index).next())));
        }

        let current = (until == Index::MAX).then(|| state.archive());
        for list in std::iter::once(&base.list).chain(current) {
            for file in &list.files {
                let home = list.home_of(file).map(|home| if listing.has_file(file) { cluster } else { home });
                if let Some(home) = home
                    && files.insert(file.id)
                {
                    found.check(read_file(store, home, file).await)?;
                }
            }
        }

        for (_, meta) in state.snapshots() {
            if listing.parts_of(&meta).is_some() && snapshots.insert(meta.id) {
                found.check(read_snapshot((store, cluster, &listing), &meta, &mut |_| {}).await)?;
            }
        }
    }
    Ok(found)
}
