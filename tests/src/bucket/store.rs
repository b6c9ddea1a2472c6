//! A bucket that delays, loses and damages requests until the faults end.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use bytes::Bytes;
use graven_frame::Frame;
use graven_replica::archive::remote::{ObjectFault, Objects};
use graven_replica::archive::table::ArchiveCommand;
use graven_replica::bucket::{BaseName, BucketCommand, BucketError, Name, Pending, Problem, Store};

use super::SETTINGS;
use crate::rng::Rng;

/// The longest outage, and the longest stall of one request. Longer than the sweep's grace.
const OUTAGE_US: u64 = 800_000;
/// A failed write takes effect at most this much later. Shorter than the sweep's grace.
const LATE_US: u64 = 300_000;

/// The bucket of a cluster. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct SimBucket {
    state: Arc<Mutex<State>>,
    /// False for the checkers' view.
    has_faults: bool,
}

#[derive(Debug)]
struct State {
    rng: Rng,
    now_us: u64,
    is_healed: bool,
    down_until_us: u64,
    objects: BTreeMap<String, Bytes>,
    /// Writes that have failed and will take effect, each with its time.
    late: Vec<(u64, String, Bytes)>,
    /// The keys that were deleted since the last tick.
    deleted: Vec<String>,
    /// The length of the committed log, and the term of its last entry.
    committed: (usize, u64),
    /// The time and the term in which each base's claim was committed.
    claims: BTreeMap<BaseName, (u64, u64)>,
    /// The bases that were damaged on their way, and not written again.
    damaged: BTreeSet<BaseName>,
    /// The bases that a deposed leader wrote after the grace, so that no sweep had to know them.
    overdue: BTreeSet<BaseName>,
    /// The keys that cannot be read until they are written again.
    refused: BTreeSet<String>,
    /// Whether a stored object was spoiled, so that any base may be incomplete.
    has_decayed: bool,
}

impl State {
    fn write(&mut self, key: String, mut bytes: Bytes) {
        let is_new = !self.objects.contains_key(&key);
        // Damage only an object's first write. Once it was read back, its integrity is up to the
        // server.
        let is_damaged = is_new && !self.is_healed && self.rng.chance(40);
        if is_damaged {
            bytes = self.damage(&bytes);
        }
        if let Some((_, Name::Base(base))) = Name::of_key(&key) {
            self.damaged.remove(&base);
            self.damaged.extend(is_damaged.then_some(base));
            let is_overdue = |(at_us, term): &(u64, u64)| {
                *term < self.committed.1 && self.now_us / 1000 >= at_us / 1000 + SETTINGS.grace_ms
            };
            if is_new && self.claims.get(&base).is_some_and(is_overdue) {
                self.overdue.insert(base);
            }
        }
        self.refused.remove(&key);
        self.objects.insert(key, bytes);
    }

    fn read(&self, key: &str) -> Result<Bytes, BucketError> {
        if self.refused.contains(key) {
            return Err(BucketError::Unavailable(format!("{key} is refused")));
        }
        self.objects.get(key).cloned().ok_or_else(|| BucketError::Missing(key.to_owned()))
    }

    fn damage(&mut self, bytes: &[u8]) -> Bytes {
        let (at, mut bytes) = (self.rng.below(bytes.len().max(1) as u64) as usize, bytes.to_vec());
        if let Some(byte) = bytes.get_mut(at) {
            *byte ^= 8;
        }
        bytes.into()
    }
}

impl SimBucket {
    pub(crate) fn new(seed: u64) -> SimBucket {
        let state = State {
            rng: Rng::new(seed),
            now_us: 0,
            is_healed: false,
            down_until_us: 0,
            objects: BTreeMap::new(),
            late: Vec::new(),
            deleted: Vec::new(),
            committed: (0, 0),
            claims: BTreeMap::new(),
            damaged: BTreeSet::new(),
            overdue: BTreeSet::new(),
            refused: BTreeSet::new(),
            has_decayed: false,
        };
        SimBucket { state: Arc::new(Mutex::new(state)), has_faults: true }
    }

    /// The same objects, for requests that succeed at once.
    pub(super) fn without_faults(&self) -> SimBucket {
        SimBucket { has_faults: false, ..self.clone() }
    }

    pub(crate) fn heal(&self) {
        self.state().is_healed = true;
    }

    /// Gives a stored object a problem.
    pub(super) fn spoil(&self, key: String, problem: Problem) {
        let state = &mut *self.state();
        state.has_decayed = true;
        match problem {
            Problem::Missing => _ = state.objects.remove(&key),
            Problem::Refused => _ = state.refused.insert(key),
            Problem::Damaged => {
                let damaged = state.read(&key).map(|bytes| (key, state.damage(&bytes)));
                state.objects.extend(damaged);
            }
        }
    }

    pub(super) fn has_decayed(&self) -> bool {
        self.state().has_decayed
    }

    /// Moves the time on. Returns the keys that were deleted since the last call.
    pub(super) fn tick(&self, now_us: u64, committed: &[Frame]) -> Vec<String> {
        let state = &mut *self.state();
        state.now_us = now_us;
        for frame in &committed[state.committed.0..] {
            state.committed = (state.committed.0 + 1, frame.header().term);
            if let Some(ArchiveCommand::Bucket(BucketCommand::Claim(base))) = ArchiveCommand::of(frame) {
                state.claims.entry(base).or_insert((now_us, frame.header().term));
            }
        }
        if state.rng.chance(1) {
            state.down_until_us = now_us + state.rng.below(OUTAGE_US);
        }
        for (_, key, bytes) in state.late.extract_if(.., |(at_us, ..)| *at_us <= now_us).collect::<Vec<_>>() {
            state.write(key, bytes);
        }
        std::mem::take(&mut state.deleted)
    }

    /// Whether `base` need not restore.
    pub(super) fn excuses(&self, base: &BaseName) -> bool {
        let state = self.state();
        state.damaged.contains(base) || state.overdue.contains(base)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Draws a fault with the probability `share`, in thousandths.
    fn strikes(&self, state: &mut State, share: u64) -> bool {
        self.has_faults && !state.is_healed && state.rng.chance(share)
    }

    fn maybe_lose(&self, state: &mut State) -> Result<(), BucketError> {
        let share = if state.now_us < state.down_until_us { 1000 } else { 30 };
        if self.strikes(state, share) {
            return Err(BucketError::Unavailable("the request is lost".to_owned()));
        }
        Ok(())
    }

    fn maybe_damaged(&self, state: &mut State, bytes: Bytes) -> Bytes {
        if self.strikes(state, 10) { state.damage(&bytes) } else { bytes }
    }

    /// Waits for some polls. Rarely waits for longer than the grace, as a paused process does.
    async fn delay(&self) {
        let until_us = {
            let state = &mut *self.state();
            if self.strikes(state, 3) { state.now_us + state.rng.below(OUTAGE_US) } else { 0 }
        };
        std::future::poll_fn(|_| {
            let state = &mut *self.state();
            let share = if state.now_us < until_us { 1000 } else { 250 };
            if self.strikes(state, share) { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    fn request<'a, T: 'a>(&'a self, execute: impl FnOnce(&mut State) -> Result<T, BucketError> + 'a) -> Pending<'a, T> {
        Box::pin(async move {
            self.delay().await;
            let result = execute(&mut self.state());
            self.delay().await;
            result
        })
    }
}

impl Store for SimBucket {
    fn put(&self, key: String, bytes: Bytes) -> Pending<'_, ()> {
        self.request(move |state| {
            let result = self.maybe_lose(state);
            if result.is_ok() {
                state.write(key, bytes);
            } else if state.rng.chance(300) {
                state.late.push((state.now_us + state.rng.below(LATE_US), key, bytes));
            }
            result
        })
    }

    fn get(&self, key: String) -> Pending<'_, Bytes> {
        self.request(move |state| {
            self.maybe_lose(state)?;
            let bytes = state.read(&key)?;
            Ok(self.maybe_damaged(state, bytes))
        })
    }

    fn list(&self, _: String) -> Pending<'_, Vec<(String, u64)>> {
        self.request(move |state| {
            self.maybe_lose(state)?;
            Ok(state.objects.iter().map(|(key, bytes)| (key.clone(), bytes.len() as u64)).collect())
        })
    }

    fn delete(&self, key: String) -> Pending<'_, ()> {
        self.request(move |state| {
            self.maybe_lose(state)?;
            if state.objects.remove(&key).is_some() {
                state.deleted.push(key);
            }
            Ok(())
        })
    }

    fn copy(&self, from: String, to: String) -> Pending<'_, ()> {
        Box::pin(async move { self.put(to, self.get(from).await?).await })
    }
}

/// Reads of ranges block their caller, so they take no simulated time.
impl Objects for SimBucket {
    fn read(&self, key: &str, range: Range<u64>, _: u64) -> Result<Vec<u8>, ObjectFault> {
        let state = &mut *self.state();
        self.maybe_lose(state).map_err(|cause| ObjectFault::Unavailable(cause.to_string()))?;
        let object = state.read(key).map_err(|cause| match cause {
            BucketError::Unavailable(why) => ObjectFault::Unavailable(why),
            loss => ObjectFault::Damaged(loss.to_string()),
        })?;
        let bytes = object.slice(range.start as usize..range.end as usize);
        Ok(self.maybe_damaged(state, bytes).into())
    }

    fn discard(&self, _: &str) {}
}
