//! The bucket, which delays, loses and damages requests, and the bucket thread of each node.
//!
//! A lane of the keeper is a future that each tick polls once, so a request takes some ticks, and a
//! deposed leader goes on with its round. At the end of a run, every kept base is restored.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use graven_replica::bucket::restore::LogWalk;
use graven_replica::bucket::{
    Base, BaseName, BucketCommand, BucketError, BucketKeeper, FilesLane, Listing, Name, Pending, Settings, Store, Time,
};
use graven_replica::disk::replay::ReplayedState;
use graven_wal::LogReader;
use graven_wal::sim::SimDisk;

use crate::check::{Checked, violated};
use crate::cluster::{Cluster, Event};
use crate::rng::Rng;

const SETTINGS: Settings = Settings { every_ms: 80, keep_ms: 500, base_ms: 400, sweep_ms: 250, grace_ms: 400 };
/// How long a leader may take to catch up after the faults have ended.
const CATCH_UP_US: u64 = 5_000_000;

/// The bucket of a cluster. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct SimBucket(Rc<RefCell<State>>);

#[derive(Debug)]
struct State {
    rng: Rng,
    now_us: u64,
    is_faulty: bool,
    down_until_us: u64,
    objects: BTreeMap<String, Bytes>,
    /// Writes that have failed and will take effect, each with its time.
    late: Vec<(u64, String, Bytes)>,
    /// The keys that were deleted since the last tick.
    deleted: Vec<String>,
    /// When the committed log first had each length.
    committed: Vec<(u64, u64)>,
    /// The bases that need not restore: damaged on their way, or later than the grace allows.
    excused: BTreeSet<String>,
}

impl State {
    fn write(&mut self, key: String, mut bytes: Bytes) {
        let is_new = !self.objects.contains_key(&key);
        // Only a first write is damaged. Nothing protects an object that was read back.
        let is_damaged = is_new && self.is_faulty && self.rng.chance(40);
        if is_damaged {
            bytes = self.damage(&bytes);
        }
        if let Some((_, Name::Base(base))) = Name::of_key(&key) {
            let planned_us = self.committed.iter().find(|(len, _)| *len >= base.index).map_or(0, |(_, us)| *us);
            let is_first = self.objects.keys().all(|other| *other == key || !other.contains("/base/"));
            if is_damaged || (!is_first && self.now_us - planned_us > SETTINGS.grace_ms * 750) {
                self.excused.insert(key.clone());
            }
        }
        self.objects.insert(key, bytes);
    }

    fn damage(&mut self, bytes: &[u8]) -> Bytes {
        let (at, mut bytes) = (self.rng.below(bytes.len().max(1) as u64) as usize, bytes.to_vec());
        if let Some(byte) = bytes.get_mut(at) {
            *byte ^= 8;
        }
        bytes.into()
    }

    fn fails(&mut self) -> bool {
        self.is_faulty && (self.now_us < self.down_until_us || self.rng.chance(30))
    }
}

fn lost<T>() -> Result<T, BucketError> {
    Err(BucketError::Unavailable("the request is lost".to_owned()))
}

impl SimBucket {
    pub(crate) fn new(seed: u64) -> SimBucket {
        SimBucket(Rc::new(RefCell::new(State {
            rng: Rng::new(seed),
            now_us: 0,
            is_faulty: true,
            down_until_us: 0,
            objects: BTreeMap::new(),
            late: Vec::new(),
            deleted: Vec::new(),
            committed: Vec::new(),
            excused: BTreeSet::new(),
        })))
    }

    /// Waits for some polls, executes a request, and waits again.
    fn request<'a, T: 'a>(&'a self, execute: impl FnOnce(&mut State) -> Result<T, BucketError> + 'a) -> Pending<'a, T> {
        let delay = || {
            std::future::poll_fn(|_| {
                let mut state = self.0.borrow_mut();
                if state.is_faulty && state.rng.chance(250) { Poll::Pending } else { Poll::Ready(()) }
            })
        };
        Box::pin(async move {
            delay().await;
            let result = execute(&mut self.0.borrow_mut());
            delay().await;
            result
        })
    }

    /// Moves the time on. Returns the keys that were deleted since the last call.
    fn tick(&self, now_us: u64, committed: u64, is_faulty: bool) -> Vec<String> {
        let state = &mut *self.0.borrow_mut();
        (state.now_us, state.is_faulty) = (now_us, is_faulty);
        if state.committed.last().is_none_or(|(len, _)| *len < committed) {
            state.committed.push((committed, now_us));
        }
        if state.rng.chance(1) {
            state.down_until_us = now_us + state.rng.below(800_000);
        }
        for (_, key, bytes) in state.late.extract_if(.., |(at_us, ..)| *at_us <= now_us).collect::<Vec<_>>() {
            state.write(key, bytes);
        }
        std::mem::take(&mut state.deleted)
    }
}

impl Store for SimBucket {
    fn put(&self, key: String, bytes: Bytes) -> Pending<'_, ()> {
        self.request(move |state| {
            if !state.fails() {
                state.write(key, bytes);
                return Ok(());
            }
            if state.rng.chance(300) {
                state.late.push((state.now_us + state.rng.below(300_000), key, bytes));
            }
            lost()
        })
    }

    fn get(&self, key: String) -> Pending<'_, Bytes> {
        self.request(move |state| match state.objects.get(&key).cloned() {
            _ if state.fails() => lost(),
            Some(bytes) if state.is_faulty && state.rng.chance(10) => Ok(state.damage(&bytes)),
            found => found.ok_or(BucketError::Missing(key)),
        })
    }

    fn list(&self, _: String) -> Pending<'_, Vec<(String, u64)>> {
        let sized = |(key, bytes): (&String, &Bytes)| (key.clone(), bytes.len() as u64);
        self.request(move |state| if state.fails() { lost() } else { Ok(state.objects.iter().map(sized).collect()) })
    }

    fn delete(&self, key: String) -> Pending<'_, ()> {
        self.request(move |state| {
            if state.fails() {
                return lost();
            }
            state.objects.remove(&key);
            state.deleted.push(key);
            Ok(())
        })
    }

    fn copy(&self, from: String, to: String) -> Pending<'_, ()> {
        Box::pin(async move { self.put(to, self.get(from).await?).await })
    }
}

type Round<T> = Option<Pin<Box<dyn Future<Output = T>>>>;

/// The bucket thread of a process.
pub(crate) struct BucketThread {
    keeper: Rc<BucketKeeper<SimDisk>>,
    log: Round<bool>,
    /// The lane while no round has it.
    lane: Option<FilesLane>,
    files: Round<(FilesLane, u64, Option<BucketCommand>)>,
}

impl std::fmt::Debug for BucketThread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BucketThread")
    }
}

impl BucketThread {
    pub(crate) fn new(disk: SimDisk, log: LogReader) -> BucketThread {
        let keeper = Rc::new(BucketKeeper::new(disk, log, SETTINGS));
        BucketThread { keeper, log: None, lane: Some(FilesLane::default()), files: None }
    }
}

fn poll<T>(round: &mut Round<T>) -> Option<T> {
    let Poll::Ready(result) = round.as_mut()?.as_mut().poll(&mut Context::from_waker(Waker::noop())) else {
        return None;
    };
    *round = None;
    Some(result)
}

/// The result of requests to a bucket without faults.
fn at_once<T>(work: impl Future<Output = T>) -> T {
    let Poll::Ready(result) = pin!(work).poll(&mut Context::from_waker(Waker::noop())) else { unreachable!() };
    result
}

impl Cluster {
    pub(crate) fn on_bucket(&mut self, node: u64, life: u64) -> Checked {
        let (Some(bucket), now_us) = (self.bucket.clone(), self.now_us) else { return Ok(()) };
        for key in bucket.tick(now_us, self.checkers.log().len() as u64, self.healed_at.is_none()) {
            self.check_deletion(&key)?;
        }
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let (thread, time) =
            (&mut process.bucket, Time { wall_ms: process.clock.now(now_us).wall_ms, steady_ms: now_us / 1000 });
        if thread.log.is_none()
            && let Some(task) = process.replica.bucket_task()
        {
            let (keeper, bucket) = (Rc::clone(&thread.keeper), bucket.clone());
            thread.log = Some(Box::pin(async move { keeper.log_round(&bucket, &task, time).await }));
        }
        if let Some(task) = process.replica.bucket_task()
            && let Some(mut lane) = thread.lane.take()
        {
            let keeper = Rc::clone(&thread.keeper);
            thread.files = Some(Box::pin(async move {
                let command = keeper.files_round(&mut lane, &bucket, &task, time).await;
                (lane, task.term(), command)
            }));
        }
        let (has_sent, mut command) = (poll(&mut thread.log) == Some(true), None);
        if let Some((lane, term, found)) = poll(&mut thread.files) {
            (thread.lane, command) = (Some(lane), found.map(|command| (term, command)));
        }
        let uploaded = thread.keeper.progress(process.replica.view().term.0).uploaded.filter(|_| has_sent);
        let pause_us = if process.replica.leads() { 15_000 } else { 60_000 };
        self.schedule(now_us + pause_us, Event::Bucket { node, life });
        if let Some(uploaded) = uploaded {
            self.input_of(node, life, |replica, now| replica.hold_log(now, uploaded, 2))?;
        }
        let Some((term, command)) = command else { return Ok(()) };
        self.trace.line(now_us, format_args!("n{node} tells of the bucket: {command:?}"));
        self.input_of(node, life, |replica, now| replica.bucket_kept(now, term, command))
    }

    fn check_deletion(&mut self, key: &str) -> Checked {
        self.trace.line(self.now_us, format_args!("the bucket deletes {key}"));
        self.stats.swept += 1;
        let mut replicas = self.nodes.iter().filter_map(|node| Some(&node.process.as_ref()?.replica));
        let committed = self.checkers.log().len() as u64;
        let Some(list) = replicas.find(|it| it.view().readable_index == committed).map(|it| it.archive()) else {
            return Ok(());
        };
        if list.files.iter().any(|file| list.object_of(file).as_deref() == Some(key)) {
            return violated("P1", format!("the sweep deletes the listed file {key}"));
        }
        Ok(())
    }

    /// Lets the leader catch up, and restores every base.
    pub(crate) fn check_bucket(&mut self) -> Checked {
        let Some(bucket) = self.bucket.clone() else { return Ok(()) };
        let (began, entries, cluster) = (self.now_us, self.checkers.log().len() as u64, self.node(1).cluster);
        loop {
            let process = self.leader().and_then(|leader| self.node(leader).process.as_ref());
            let progress = process.map(|it| it.bucket.keeper.progress(it.replica.view().term.0)).unwrap_or_default();
            if progress.recovery_point_ms.is_some() && progress.uploaded >= Some(entries) {
                break;
            }
            // Not all simulated nodes convert files of format 1, and no base names one.
            if process.is_some_and(|it| it.replica.archive().files.iter().any(|file| file.packed.is_none())) {
                return Ok(());
            }
            if self.now_us > began + CATCH_UP_US {
                return violated("liveness", format!("the bucket does not reach entry {entries}: {progress:?}"));
            }
            self.run_for(15_000)?;
        }
        let state = &bucket.0;
        let excused = state.borrow().excused.clone();
        state.borrow_mut().is_faulty = false;
        let listing = at_once(Listing::read(&bucket, cluster)).unwrap_or_default();
        let bases = listing.bases();
        let is_excused = |base: &BaseName| excused.contains(&Name::Base(*base).key(cluster));
        let mut reached = 0;
        for base in &bases {
            match at_once(self.restore((&bucket, &listing), *base, entries)) {
                Ok(end) => (reached, self.stats.bases) = (reached.max(end), self.stats.bases + 1),
                Err(_) if is_excused(base) => {}
                Err(why) => return violated("P1", format!("{base:?} does not restore: {why}")),
            }
        }
        if reached < entries {
            return violated("P1", format!("a restore ends with entry {reached}, the recovery point is at {entries}"));
        }
        Ok(())
    }

    /// Checks a base against the committed log. Returns the entry up to which the log objects
    /// continue it, at most about `until`.
    async fn restore(
        &self,
        (bucket, listing): (&SimBucket, &Listing),
        name: BaseName,
        until: u64,
    ) -> Result<u64, String> {
        let (cluster, log) = (self.node(1).cluster, self.checkers.log());
        let base = Base::read(bucket, cluster, name).await.map_err(|it| it.to_string())?;
        let checkpoint = base.read_checkpoint(bucket, cluster).await.map_err(|it| it.to_string())?;
        let mut state = ReplayedState::new(checkpoint.as_ref()).map_err(|it| it.to_string())?;
        let (begins, mut at, mut walk) = (*state.at(), *state.at(), LogWalk::new(bucket, cluster, listing));
        while at.index < until.max(name.index) {
            let frames = walk.next(&at).await.unwrap_or_default();
            let Some(last) = frames.last().map(|frame| *frame.header()) else { break };
            if log.get(last.index as usize - 1).is_none_or(|frame| *frame.header() != last) {
                return Err(format!("its entry {} is not the committed one", last.index));
            }
            for frame in frames.iter().filter(|frame| frame.header().index <= name.index) {
                state.push(frame).map_err(|it| it.to_string())?;
            }
            at = graven_wal::LogBase::after(&last);
        }
        if at.index < name.index || state.lacks_batches_up_to(begins.index) {
            return Err(format!("its log has only the entries after {} up to {}", begins.index, at.index));
        }
        if begins.next_offset > state.first_offset()
            && (base.list != *state.archive() || base.list.front < begins.next_offset)
        {
            return Err(format!("it lacks records before offset {}", begins.next_offset));
        }
        for file in &base.list.files {
            let bytes = bucket.get(base.list.object_of(file).unwrap_or_default()).await.map_err(|it| it.to_string())?;
            if crc32fast::hash(&bytes) != file.id.crc {
                return Err(format!("{} is damaged", file.id.name()));
            }
        }
        Ok(at.index)
    }
}
