//! The bucket thread: runs the two lanes of the [keeper](graven_replica::bucket) while this node
//! leads, and the verification on demand.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use graven_protocol::bucket::BucketVerdict;
use graven_replica::bucket::restore::verify;
use graven_replica::bucket::{BucketError, BucketKeeper, BucketTask, FilesLane, Progress, Settings, Time};
use graven_replica::{Now, Replica};
use graven_wal::RealDisk;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{error, info, warn};

use crate::ask::look;
use crate::bucket::Bucket;
use crate::config::BucketSection;
use crate::context::NodeContext;
use crate::input::Input;
use crate::range::now_ms;

/// Pause after a round that had nothing to do, after one that had, and after one that failed.
const IDLE: Duration = Duration::from_millis(200);
const BUSY: Duration = Duration::from_millis(10);
const FAILED: Duration = Duration::from_secs(1);
const HOUR_MS: u64 = 3_600_000;
/// Time for a reader or a restore to finish with an object that nothing names any more.
const GRACE_MS: u64 = 6 * HOUR_MS;
/// Number of intervals of the log's uploads between two sweeps: an hour by default.
const SWEEP_INTERVALS: u64 = 360;
/// Maximum size of the log that is kept only because it may not be uploaded.
const HELD_BYTES_MAX: u64 = 256 << 20;
/// A follower keeps its log for one interval of uploads and this long, in case it becomes leader.
const FOLLOWER_SLACK: Duration = Duration::from_secs(5);
/// Minimum interval between two warnings.
const TOLD_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of losses that a verification names.
const LOSSES_MAX: usize = 32;

/// The thread's main loop; runs until `stopped` becomes true.
pub(crate) fn run(context: &NodeContext, section: &BucketSection, mut stopped: watch::Receiver<bool>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().map_err(|it| it.to_string());
    let (runtime, bucket) = match runtime.and_then(|it| Ok((it, Bucket::open(section).map_err(|it| it.to_string())?))) {
        Ok(both) => both,
        Err(cause) => {
            error!("nothing is uploaded while this node runs: {cause}");
            let progress = Progress { log_problem: Some(BucketError::Unavailable(cause)), ..Progress::default() };
            context.uploads.progress.send_replace(Some((progress, Instant::now())));
            return;
        }
    };
    let (every_ms, keep_ms) = (section.every.as_millis() as u64, section.keep.as_millis() as u64);
    let settings = Settings {
        every_ms,
        keep_ms,
        base_ms: keep_ms.clamp(HOUR_MS, 24 * HOUR_MS),
        log_bytes: context.config.archive.log_bytes,
        sweep_ms: (SWEEP_INTERVALS * every_ms).min(GRACE_MS),
        grace_ms: GRACE_MS,
    };
    let keeper = BucketKeeper::new(RealDisk::open(&context.config.data_dir), context.reader.clone(), settings);
    let thread = BucketThread { context, bucket, keeper };
    runtime.block_on(async {
        tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => {}
            _ = thread.upload_log() => {}
            _ = thread.upload_files() => {}
            _ = thread.watch(section.every + FOLLOWER_SLACK) => {}
            _ = thread.verify() => {}
        }
    });
}

/// Each loop ends with `None` when the node stops.
struct BucketThread<'a> {
    context: &'a NodeContext,
    bucket: Bucket,
    keeper: BucketKeeper<RealDisk>,
}

impl BucketThread<'_> {
    /// Waits until this node leads.
    async fn task(&self) -> Option<(BucketTask, Time)> {
        loop {
            let time = Time { wall_ms: now_ms(), steady_ms: self.context.started.elapsed().as_millis() as u64 };
            if let Some(task) = look(self.context, Replica::bucket_task).await.ok()? {
                return Some((task, time));
            }
            sleep(IDLE).await;
        }
    }

    async fn change(&self, change: impl FnOnce(&mut Replica, Now) + Send + 'static) -> Option<()> {
        self.context.inputs.send(Input::Bucket(Box::new(change))).await.ok()
    }

    async fn upload_log(&self) -> Option<()> {
        loop {
            let (task, time) = self.task().await?;
            let is_busy = self.keeper.log_round(&self.bucket, &task, time).await;
            sleep(pause(is_busy, self.keeper.progress(task.term()).log_problem.is_some())).await;
        }
    }

    async fn upload_files(&self) -> Option<()> {
        let mut lane = FilesLane::default();
        loop {
            let (task, time) = self.task().await?;
            let term = task.term();
            if let Some(command) = self.keeper.files_round(&mut lane, &self.bucket, &task, time).await {
                self.change(move |replica, now| replica.bucket_kept(now, term, command)).await?;
            }
            sleep(pause(lane.is_busy, self.keeper.progress(term).files_problem.is_some())).await;
        }
    }

    /// Publishes the progress, and tells the replica which entries may not be uploaded. Without
    /// knowledge, those are the ones of the last `recent`.
    async fn watch(&self, recent: Duration) -> Option<()> {
        let (config, uploads) = (&self.context.config, &self.context.uploads);
        let held_max = (HELD_BYTES_MAX.min(config.archive.log_bytes / 2) / config.wal.segment_bytes).max(2) as usize;
        let mut ends = VecDeque::from([(Instant::now(), self.context.reader.base().index)]);
        let (mut since, mut told, mut held) = (None, None::<Instant>, None);
        loop {
            let view = *self.context.view.borrow();
            let leads = view.leader.is_some_and(|leader| leader.0 == self.context.identity.node);
            since = leads.then(|| since.unwrap_or_else(Instant::now));
            let progress = self.keeper.progress(view.term.0);
            ends.push_back((Instant::now(), view.readable_index));
            while ends.get(1).is_some_and(|(at, _)| at.elapsed() >= recent) {
                ends.pop_front();
            }
            let after = progress.uploaded.filter(|_| leads).unwrap_or(ends[0].1);
            if held.replace(after) != Some(after) {
                self.change(move |replica, now| replica.hold_log(now, after, held_max)).await?;
            }
            match progress.log_problem.as_ref().or(progress.files_problem.as_ref()).filter(|_| leads) {
                Some(problem) if told.is_none_or(|at| at.elapsed() >= TOLD_EVERY) => {
                    warn!("the bucket: {problem}");
                    told = Some(Instant::now());
                }
                None if leads && told.is_some_and(|at| at.elapsed() >= TOLD_EVERY) => {
                    info!("the bucket works again");
                    told = None;
                }
                _ => {}
            }
            uploads.progress.send_replace(since.map(|since| (progress, since)));
            sleep(IDLE).await;
        }
    }

    async fn verify(&self) -> Option<()> {
        let (uploads, mut wanted) = (&self.context.uploads, self.context.uploads.wanted.subscribe());
        loop {
            let done = uploads.verdict.borrow().0;
            let run = *wanted.wait_for(|run| *run > done).await.ok()?;
            let verdict = match Box::pin(verify(&self.bucket, self.context.identity.cluster)).await {
                Ok(found) => BucketVerdict {
                    objects: found.objects,
                    bytes: found.bytes,
                    lost: found.losses.len() as u64,
                    losses: found.losses.iter().take(LOSSES_MAX).map(ToString::to_string).collect(),
                    failure: None,
                },
                Err(cause) => BucketVerdict { failure: Some(cause.to_string()), ..BucketVerdict::default() },
            };
            uploads.verdict.send_replace((run, verdict));
        }
    }
}

fn pause(is_busy: bool, has_problem: bool) -> Duration {
    match (is_busy, has_problem) {
        (true, _) => BUSY,
        (false, true) => FAILED,
        (false, false) => IDLE,
    }
}
