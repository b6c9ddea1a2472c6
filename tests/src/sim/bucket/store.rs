//! A bucket that delays, loses and damages requests until the faults end. In some runs, stored
//! objects also rot, vanish or are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Poll;

use bytes::Bytes;
use graven_frame::Frame;
use graven_replica::features::archive::table::ArchiveCommand;
use graven_replica::features::bucket::findings::Problem;
use graven_replica::features::bucket::object_names::{BaseName, Name};
use graven_replica::features::bucket::uploads::BucketCommand;
use graven_replica::workers::archive::remote::{ObjectFault, Objects};
use graven_replica::workers::bucket::store::{BucketError, Pending, Store};

use super::SETTINGS;
use crate::rng::Rng;

/// The longest outage, and the longest stall of one request. Longer than the sweep's grace.
const OUTAGE_US: u64 = 800_000;
/// A failed write takes effect at most this much later. Shorter than the sweep's grace.
const LATE_US: u64 = 300_000;

/// A kind of request. Each can fail alone, as under a wrong policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verb {
    Put,
    Get,
    List,
    Delete,
}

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
    /// The only kind of request that the outage hits; `None` for all.
    down_for: Option<Verb>,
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
    /// Whether objects are spoiled at random until the faults end.
    decays: bool,
    /// The last intact version of each spoiled object that was neither written nor deleted since.
    versions: BTreeMap<String, Bytes>,
    /// The last entry that a leader's recovery point has covered.
    promised: u64,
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
        if !is_damaged {
            self.versions.remove(&key);
        }
        self.refused.remove(&key);
        self.objects.insert(key, bytes);
    }

    fn spoil(&mut self, key: String, problem: Problem) {
        self.has_decayed = true;
        let Some(bytes) = self.objects.get(&key).cloned() else { return };
        let intact = self.versions.entry(key.clone()).or_insert(bytes).clone();

        match problem {
            Problem::Missing => _ = self.objects.remove(&key),
            Problem::Refused => _ = self.refused.insert(key),
            Problem::Damaged => {
                let damaged = self.damage(&intact);
                self.objects.insert(key, damaged);
            }
        }
    }

    /// Spoils a random object. Archive files are few, so every other choice is one of them.
    fn spoil_any(&mut self) {
        let folder = *self.rng.pick(&["/", "/archive/"]);
        let keys: Vec<&String> = self.objects.keys().filter(|key| key.contains(folder)).collect();
        if !keys.is_empty() {
            let key = (*self.rng.pick(&keys)).clone();
            let problem = *self.rng.pick(&[Problem::Missing, Problem::Damaged, Problem::Refused]);
            self.spoil(key, problem);
        }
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
        let mut rng = Rng::new(seed);
        let state = State {
            decays: rng.chance(333),
            versions: BTreeMap::new(),
            promised: 0,
            down_for: None,
            rng,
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

    /// Ends the faults. The bucket may have had the only copy of an archive file, so the last
    /// versions of those are put back, as the manual advises. The cluster must mend all others.
    pub(crate) fn heal(&self) {
        let state = &mut *self.state();
        state.is_healed = true;
        for (key, bytes) in state.versions.clone() {
            if key.contains("/archive/") {
                state.write(key, bytes);
            }
        }
    }

    /// Whether the object cannot be read, or differs from its upload.
    pub(crate) fn is_spoiled(&self, key: &str) -> bool {
        self.state().versions.contains_key(key)
    }

    /// Notes that a leader's recovery point covers the entry `index`.
    pub(super) fn promise(&self, index: u64) {
        let state = &mut *self.state();
        state.promised = state.promised.max(index);
    }

    /// The entry that a restore must reach, if one is to be tried now.
    pub(super) fn draw_restore(&self) -> Option<u64> {
        let state = &mut *self.state();
        (state.promised > 0 && !state.has_decayed && self.strikes(state, 10)).then_some(state.promised)
    }

    /// Gives a stored object a problem.
    pub(super) fn spoil(&self, key: String, problem: Problem) {
        self.state().spoil(key, problem);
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
        if state.rng.chance(2) {
            let verb = *state.rng.pick(&[Verb::Put, Verb::Get, Verb::List, Verb::Delete]);
            state.down_for = state.rng.chance(600).then_some(verb);
            state.down_until_us = now_us + state.rng.below(OUTAGE_US);
        }
        if state.decays && self.strikes(state, 15) {
            state.spoil_any();
        }
        for (_, key, bytes) in state.late.extract_if(.., |(at_us, ..)| *at_us <= now_us).collect::<Vec<_>>() {
            state.write(key, bytes);
        }
        std::mem::take(&mut state.deleted)
    }

    /// The true time since the claim of `base` was committed, which no wrong clock changes.
    pub(super) fn age_ms(&self, base: &BaseName) -> u64 {
        let state = self.state();
        state.claims.get(base).map_or(0, |(at_us, _)| (state.now_us - at_us) / 1000)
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

    fn maybe_lose(&self, state: &mut State, verb: Verb) -> Result<(), BucketError> {
        let is_down = state.now_us < state.down_until_us && state.down_for.is_none_or(|down| down == verb);
        let share = if is_down { 1000 } else { 30 };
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
            let result = self.maybe_lose(state, Verb::Put);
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
            self.maybe_lose(state, Verb::Get)?;
            let bytes = state.read(&key)?;
            Ok(self.maybe_damaged(state, bytes))
        })
    }

    fn list(&self, _: String) -> Pending<'_, Vec<(String, u64)>> {
        self.request(move |state| {
            self.maybe_lose(state, Verb::List)?;
            Ok(state.objects.iter().map(|(key, bytes)| (key.clone(), bytes.len() as u64)).collect())
        })
    }

    fn delete(&self, key: String) -> Pending<'_, ()> {
        self.request(move |state| {
            self.maybe_lose(state, Verb::Delete)?;
            state.versions.remove(&key);
            state.refused.remove(&key);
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
        self.maybe_lose(state, Verb::Get).map_err(|cause| ObjectFault::Unavailable(cause.to_string()))?;
        let object = state.read(key).map_err(|cause| match cause {
            BucketError::Unavailable(why) => ObjectFault::Unavailable(why),
            loss => ObjectFault::Damaged(loss.to_string()),
        })?;
        let bytes = object.slice(range.start as usize..range.end as usize);
        Ok(self.maybe_damaged(state, bytes).into())
    }

    fn discard(&self, _: &str) {}
}
