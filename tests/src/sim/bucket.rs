//! The bucket thread of each node, and the checks of the bucket.
//!
//! A lane of the keeper is a future that each tick polls once, so a request takes some ticks, and a
//! deposed leader goes on with its round. After each deletion, all bases must still have their
//! objects. At the end of a run, every kept base is restored.

mod decay;
mod store;

use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use graven_raft::Index;
use graven_replica::features::bucket::object_names::{BaseName, Name};
use graven_replica::features::bucket::uploads::BucketCommand;
use graven_replica::features::replay::ReplayedState;
use graven_replica::workers::bucket::files::FileUploads;
use graven_replica::workers::bucket::listing::Listing;
use graven_replica::workers::bucket::objects::Base;
use graven_replica::workers::bucket::repair::Repairs;
use graven_replica::workers::bucket::restore::LogWalk;
use graven_replica::workers::bucket::store::Store as _;
use graven_replica::workers::bucket::uploader::{BucketUploader, Settings, Time};
use graven_wal::LogReader;
use graven_wal::sim::SimDisk;

pub(crate) use self::store::SimBucket;
use crate::check::{Checked, Violation, violated};
use crate::cluster::{Cluster, Event};

const SETTINGS: Settings = Settings {
    every_ms: 80,
    keep_ms: 500,
    base_ms: 400,
    log_bytes: 32 << 10,
    sweep_ms: 250,
    grace_ms: 400,
    scrub_ms: 1500,
};
/// How long a leader may take to catch up after the faults have ended.
const CATCH_UP_US: u64 = 5_000_000;

type Round<T> = Option<Pin<Box<dyn Future<Output = T>>>>;

/// The bucket thread of a process.
pub(crate) struct BucketThread {
    keeper: Rc<BucketUploader<SimDisk>>,
    log: Round<bool>,
    /// The lane while no round has it.
    lane: Option<FileUploads>,
    files: Round<(FileUploads, u64, Option<BucketCommand>)>,
    /// The lane that mends, while no round has it.
    mender: Option<Repairs>,
    mending: Round<Repairs>,
}

impl std::fmt::Debug for BucketThread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BucketThread")
    }
}

impl BucketThread {
    pub(crate) fn new(disk: SimDisk, log: LogReader) -> BucketThread {
        let keeper = Rc::new(BucketUploader::new(disk, log, SETTINGS));
        BucketThread {
            keeper,
            log: None,
            lane: Some(FileUploads::default()),
            files: None,
            mender: Some(Repairs::default()),
            mending: None,
        }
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

/// The last entry that follows the entry `after` in the log objects, without a gap.
fn log_end(listing: &Listing, after: Index) -> Index {
    listing.logs().fold(after, |end, log| if log.first <= end + 1 { end.max(log.last) } else { end })
}

impl Cluster {
    pub(crate) fn on_bucket(&mut self, node: u64, life: u64) -> Checked {
        let (Some(bucket), now_us) = (self.bucket.clone(), self.now_us) else { return Ok(()) };
        let deleted = bucket.tick(now_us, self.checkers.log());
        if !deleted.is_empty() {
            self.check_deletions(&bucket.without_faults(), &deleted)?;
        }
        if let Some(promised) = bucket.draw_restore() {
            self.check_lagging(&bucket.without_faults(), promised)?;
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
        if let Some(mut lane) = thread.mender.take() {
            let keeper = Rc::clone(&thread.keeper);
            let bucket = bucket.clone();
            let task = process.replica.repair_task();
            lane.suspect(process.records.take_suspects());
            thread.mending = Some(Box::pin(async move {
                keeper.repair_round(&mut lane, &bucket, &task, time).await;
                lane
            }));
        }
        thread.mender = poll(&mut thread.mending);

        if let Some(task) = process.replica.bucket_task()
            && let Some(mut lane) = thread.lane.take()
        {
            let keeper = Rc::clone(&thread.keeper);
            let bucket = bucket.clone();
            thread.files = Some(Box::pin(async move {
                let command = keeper.files_round(&mut lane, &bucket, &task, time).await;
                (lane, task.term(), command)
            }));
        }
        let (has_sent, mut command) = (poll(&mut thread.log) == Some(true), None);
        if let Some((lane, term, found)) = poll(&mut thread.files) {
            (thread.lane, command) = (Some(lane), found.map(|command| (term, command)));
        }
        let progress = thread.keeper.progress(process.replica.view().term.0);
        if progress.recovery_point_ms == Some(time.wall_ms) {
            bucket.promise(progress.uploaded.map_or(0, |uploaded| uploaded.0));
        }

        let uploaded = progress.uploaded.filter(|_| has_sent);
        let pause_us = if process.replica.leads() { 15_000 } else { 60_000 };
        self.schedule(now_us + pause_us, Event::Bucket { node, life });
        if let Some(uploaded) = uploaded {
            self.input_of(node, life, |replica, now| replica.pin_for_upload(now, uploaded, 2))?;
        }
        let Some((term, command)) = command else { return Ok(()) };
        self.trace.line(now_us, format_args!("n{node} tells of the bucket: {command:?}"));
        self.input_of(node, life, |replica, now| replica.bucket_kept(now, term, command))
    }

    /// Restores while the faults go on. However far the bucket lags, it must have the entries up
    /// to `promised`.
    fn check_lagging(&self, bucket: &SimBucket, promised: u64) -> Checked {
        let listing = at_once(Listing::read(bucket, self.node(1).cluster)).unwrap_or_default();
        let mut ends = Vec::new();
        for base in listing.bases().into_iter().rev() {
            match at_once(self.restore((bucket, &listing), base, promised)) {
                Ok(end) if end >= promised => return Ok(()),
                end => ends.push(end),
            }
        }
        violated("P1", format!("a recovery point has covered entry {promised}, but the bases restore {ends:?}"))
    }

    /// Checks that neither the committed list nor a base needs the deleted objects.
    fn check_deletions(&mut self, bucket: &SimBucket, keys: &[String]) -> Checked {
        self.trace.line(self.now_us, format_args!("the bucket deletes {keys:?}"));
        self.stats.swept += keys.len() as u64;
        let (cluster, log) = (self.node(1).cluster, self.checkers.log());
        let mut replicas = self.nodes.iter().filter_map(|node| Some(&node.process.as_ref()?.replica));
        if let Some(list) = replicas.find(|it| it.view().readable_index == log.len() as u64).map(|it| it.archive())
            && let Some(key) = list.files.iter().filter_map(|file| list.object_of(file)).find(|key| keys.contains(key))
        {
            return violated("P1", format!("the sweep deletes the listed file {key}"));
        }
        if bucket.has_decayed() {
            return Ok(());
        }

        let listing = at_once(Listing::read(bucket, cluster)).unwrap_or_default();
        let (reached, mut complete) = (listing.reached_bases(), Vec::new());
        for name in listing.bases() {
            let files = at_once(Base::read(bucket, cluster, name)).and_then(|base| listing.files_of(&base, cluster));
            if files.is_ok() && reached.contains(&name) {
                complete.push(name);
            } else if !bucket.excuses(&name) {
                return violated("P1", format!("{name:?} lacks objects after the sweep of {keys:?}"));
            }
        }
        let horizon_ms = log.last().map_or(0, |last| last.header().timestamp_ms).saturating_sub(SETTINGS.keep_ms);
        for key in keys {
            let Some((_, Name::Base(base))) = Name::of_key(key) else { continue };
            let (earlier, later) = complete.split_at(complete.partition_point(|other| *other < base));
            let has_expired =
                later.iter().any(|later| later.timestamp_ms < horizon_ms || bucket.age_ms(later) > SETTINGS.keep_ms);
            let is_covered = earlier.iter().any(|earlier| log_end(&listing, earlier.checkpoint) >= base.index);
            if !has_expired && (!is_covered || later.is_empty()) {
                return violated("P1", format!("the sweep deletes {base:?}, for which no other base stands"));
            }
        }
        Ok(())
    }

    /// Runs until the recovery point has reached the entry `index`.
    fn await_recovery_point(&mut self, index: u64) -> Checked {
        let began = self.now_us;
        let entry_ms = self.checkers.log()[..index as usize].last().map_or(0, |entry| entry.header().timestamp_ms);
        loop {
            let process = self.leader().and_then(|leader| self.node(leader).process.as_ref());
            let progress = process.map(|it| it.bucket.keeper.progress(it.replica.view().term.0)).unwrap_or_default();
            // After a gap, the recovery point stays behind the uploads until the next base. A
            // leader's clock may be behind the log's.
            let wanted_ms = process.map_or(0, |it| it.clock.now(began).wall_ms).min(entry_ms.saturating_sub(1));
            if progress.recovery_point_ms >= Some(wanted_ms) && progress.uploaded >= Some(Index(index)) {
                return Ok(());
            }
            if self.now_us > began + CATCH_UP_US {
                let detail = format!("the bucket does not reach entry {index}: {progress:?}");
                return Err(Violation { property: "liveness", detail });
            }
            self.run_for(15_000)?;
        }
    }

    /// Lets the leader catch up, and restores every base. The newest one that has its objects is
    /// the one that a restore takes, so it must reach the recovery point.
    pub(crate) fn check_bucket(&mut self) -> Checked {
        let Some(bucket) = self.bucket.as_ref().map(SimBucket::without_faults) else { return Ok(()) };
        let (entries, cluster) = (self.checkers.log().len() as u64, self.node(1).cluster);
        self.await_recovery_point(entries)?;
        if bucket.has_decayed() {
            return self.await_true_report(&bucket, &[]);
        }

        let listing = at_once(Listing::read(&bucket, cluster)).unwrap_or_default();
        let mut reached = None;
        for base in listing.bases() {
            match at_once(self.restore((&bucket, &listing), base, entries)) {
                Ok(end) => (reached, self.stats.bases) = (Some(end), self.stats.bases + 1),
                Err(_) if bucket.excuses(&base) => self.stats.excused_bases += 1,
                Err(why) => return violated("P1", format!("{base:?} does not restore: {why}")),
            }
        }
        if reached < Some(entries) {
            return violated("P1", format!("a restore ends at {reached:?}, the recovery point is at entry {entries}"));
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
        while at.index < until.max(name.index.0) {
            let frames = walk.next(&at).await.unwrap_or_default();
            let Some(last) = frames.last().map(|frame| *frame.header()) else { break };
            if log.get(last.index as usize - 1).is_none_or(|frame| *frame.header() != last) {
                return Err(format!("its entry {} is not the committed one", last.index));
            }
            for frame in frames.iter().filter(|frame| frame.header().index <= name.index.0) {
                state.push(frame).map_err(|it| it.to_string())?;
            }
            at = graven_wal::LogBase::after(&last);
        }
        if at.index < name.index.0 || state.lacks_batches_up_to(begins.index) {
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
