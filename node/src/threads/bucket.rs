//! The bucket thread: runs the tasks of the [uploader](graven_replica::workers::bucket), the
//! verification on demand, and a last upload when the node stops.
//!
//! Uploads of the log are not recorded in the log, so followers poll the leader for its progress.
//! This tells them which entries to retain because they are not uploaded yet. It also tells them
//! the *recovery point*, the latest moment that a restore from the bucket reaches. A follower thus
//! knows that point even if it is elected while the bucket is unreachable.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use graven_net::wall_clock::now_ms;
use graven_protocol::bucket::BucketVerdict;
use graven_protocol::{NodeValue, NodeValues, Request, Response};
use graven_raft::Index;
use graven_replica::features::bucket::findings::Findings;
use graven_replica::features::bucket::object_names::folder;
use graven_replica::features::bucket::task::BucketTask;
use graven_replica::workers::bucket::files::FileUploads;
use graven_replica::workers::bucket::listing::Listing;
use graven_replica::workers::bucket::repair::Repairs;
use graven_replica::workers::bucket::restore::{Verified, verify_without};
use graven_replica::workers::bucket::store::BucketError;
use graven_replica::workers::bucket::uploader::{BucketUploader, Progress, Settings, Time};
use graven_replica::{Now, Replica};
use graven_wal::RealDisk;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::{restart_after_panics, spawn};
use crate::bucket::Bucket;
use crate::bucket::notes::{AgesFile, ExtentFile, RestoreWindow};
use crate::config::{BucketSection, NodeConfig};
use crate::context::uploads::{Extent, Uploads, Verification};
use crate::context::{LocalNode, NodeContext, ReplicatedLog, Storage};
use crate::errors::StartError;
use crate::requests::ask::inspect;
use crate::requests::input::Input;
use crate::service::status::cluster::ask_other_member;
use crate::service::status::fields::{BUCKET_NUMBERS, BUCKET_UPLOADED, BUCKET_URL};

/// Pause after a round that had nothing to do.
const IDLE: Duration = Duration::from_millis(200);
/// Pause between two rounds of uploads or repairs, if the last round did some work.
const BUSY: Duration = Duration::from_millis(10);
/// Pause after a round that failed.
const FAILED: Duration = Duration::from_secs(1);
/// Pause after a round of the scrub that had nothing to do, or that failed.
const REPAIR_IDLE_PAUSE: Duration = Duration::from_secs(1);
const HOUR_MS: u64 = 3_600_000;
/// How long an unneeded object stays in the bucket, so that a reader or a restore can finish
/// reading it.
const GRACE_MS: u64 = 6 * HOUR_MS;
/// The value of the monotonic clock at startup. It is far above zero, so that the clock can also
/// express times before the start, as the saved ages of objects require.
const STEADY_START_MS: u64 = 1 << 50;
/// Interval at which the ages of bucket objects are saved to disk. The backup's recovery point is
/// saved as often while it advances.
const SAVE_EVERY: Duration = Duration::from_secs(60);
/// How long a node that stops tries to upload its last entries.
const LAST_UPLOAD_MAX: Duration = Duration::from_secs(5);
/// How long a verification of the bucket waits until the losses that it found are committed.
const COMMIT_WAIT_MAX: Duration = Duration::from_secs(3);
/// The interval between sweeps, which delete unneeded objects from the bucket, as a multiple of
/// `bucket.every`. By default, that is an hour.
const SWEEP_INTERVALS: u64 = 360;
/// Maximum size of the log entries that a node keeps only because they might not be uploaded yet.
const HELD_BYTES_MAX: u64 = 256 << 20;
/// Interval at which a follower asks the leader how much of the log is uploaded.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Minimum interval between two warnings.
const WARN_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of lost objects that the result of a bucket verification lists.
const LOSSES_MAX: usize = 32;

/// The parts of the node that the bucket thread uses.
struct BucketContext {
    local: Arc<LocalNode>,
    log: Arc<ReplicatedLog>,
    storage: Arc<Storage>,
    uploads: Arc<Uploads>,
}

/// Starts the bucket thread, if this node has a bucket.
pub(crate) fn maybe_start(
    node: &NodeContext,
    stopped: watch::Receiver<bool>,
) -> Result<Option<JoinHandle<()>>, StartError> {
    let Some(section) = node.local.config.bucket.clone().filter(|_| !node.local.is_embedded) else { return Ok(None) };
    let context = BucketContext {
        local: Arc::clone(&node.local),
        log: Arc::clone(&node.log),
        storage: Arc::clone(&node.storage),
        uploads: Arc::clone(&node.bucket.uploads),
    };
    let work = move || {
        let report = |problem| report_stop(&context, problem);
        restart_after_panics(&stopped, report, || run(&context, &section, stopped.clone()));
    };
    spawn("graven-bucket", work).map(Some)
}

/// Why a stopping node has not uploaded its last entries.
#[derive(Debug, thiserror::Error)]
enum NotUploaded {
    #[error("this node knows no recovery point")]
    NoRecoveryPoint,
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("their upload takes longer than {} s", LAST_UPLOAD_MAX.as_secs())]
    Timeout,
}

/// Publishes why this thread uploads nothing.
fn report_stop(context: &BucketContext, problem: String) {
    let progress = Progress { log_problem: Some(BucketError::Unavailable(problem)), ..Progress::default() };
    context.uploads.report(Some(progress), Some(Instant::now()));
}

/// The thread's main loop; runs until `stopped` becomes true.
fn run(context: &BucketContext, section: &BucketSection, mut stopped: watch::Receiver<bool>) {
    let (runtime, bucket) = match open(section) {
        Ok(both) => both,
        Err(cause) => {
            error!("nothing is uploaded while this node runs: {cause}");
            return report_stop(context, cause);
        }
    };

    let settings = settings(&context.local.config, section);
    let uploader =
        BucketUploader::new(RealDisk::open(&context.local.config.data_dir), context.storage.reader.clone(), settings);
    let folder_url = format!("{}/{}", bucket.url(), folder(context.local.identity.cluster));
    let extent_file = RefCell::new(ExtentFile::open(&context.local.config.data_dir, folder_url));
    let thread = BucketThread {
        context,
        bucket,
        uploader,
        has_idle_leader: Cell::default(),
        findings: RefCell::default(),
        extent_file,
    };

    let mut ages = Ages::open(&context.local);
    let mut uploads = ages.resume(thread.time());
    runtime.block_on(async {
        tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => {}
            _ = thread.upload_log() => {}
            _ = thread.upload_files(&mut uploads, &mut ages) => {}
            _ = thread.run_repairs() => {}
            _ = thread.watch() => {}
            _ = thread.ask_others() => {}
            _ = thread.verify() => {}
        }

        ages.save(&uploads, thread.time());
        thread.maybe_save_extent(Duration::ZERO);
        if let Err(cause) = thread.upload_rest().await {
            warn!("the last entries may not be in the bucket: {cause}");
        }
    });
}

fn open(section: &BucketSection) -> Result<(Runtime, Bucket), String> {
    let runtime = Builder::new_current_thread().enable_time().build().map_err(|cause| cause.to_string())?;
    let bucket = Bucket::open(section).map_err(|cause| cause.to_string())?;
    Ok((runtime, bucket))
}

fn settings(config: &NodeConfig, section: &BucketSection) -> Settings {
    let every_ms = section.every.as_millis() as u64;
    let keep_ms = section.keep.as_millis() as u64;
    Settings {
        every_ms,
        keep_ms,
        base_ms: keep_ms.clamp(HOUR_MS, 24 * HOUR_MS),
        log_bytes: config.archive.log_bytes,
        sweep_ms: (SWEEP_INTERVALS * every_ms).min(GRACE_MS),
        grace_ms: GRACE_MS,
        scrub_ms: section.scrub.as_millis() as u64,
    }
}

/// Maximum number of checkpoints that a node keeps only because their entries might not be uploaded
/// yet.
pub(crate) fn held_checkpoints_max(config: &NodeConfig) -> usize {
    (HELD_BYTES_MAX.min(config.archive.log_bytes / 2) / config.wal.segment_bytes).max(2) as usize
}

/// The files that preserve the ages of bucket objects across restarts. These ages decide when the
/// objects are deleted.
struct Ages {
    unneeded: AgesFile,
    ahead: AgesFile,
}

impl Ages {
    fn open(local: &LocalNode) -> Ages {
        let open = |name| AgesFile::open(local.config.data_dir.join(name), local.identity.cluster);
        Ages { unneeded: open("bucket-unneeded"), ahead: open("bucket-ahead") }
    }

    fn resume(&self, time: Time) -> FileUploads {
        let mut uploads = FileUploads::resuming(self.unneeded.load(time.steady_ms));
        uploads.resume_ahead(self.ahead.load(time.steady_ms));
        uploads
    }

    fn save(&mut self, uploads: &FileUploads, time: Time) {
        self.unneeded.save(uploads.unneeded(), time.steady_ms, GRACE_MS);
        self.ahead.save(uploads.ahead(), time.steady_ms, u64::MAX);
    }
}

/// The state that the thread's loops share. Each loop returns `None` when the node stops.
struct BucketThread<'a> {
    context: &'a BucketContext,
    bucket: Bucket,
    uploader: BucketUploader<RealDisk>,
    /// Whether another node leads, and has no bucket.
    has_idle_leader: Cell<bool>,
    /// The missing, damaged or unreadable objects of the bucket, as committed to the log.
    findings: RefCell<Findings>,
    extent_file: RefCell<ExtentFile>,
}

impl BucketThread<'_> {
    fn time(&self) -> Time {
        Time { wall_ms: now_ms(), steady_ms: STEADY_START_MS + self.context.local.started.elapsed().as_millis() as u64 }
    }

    /// Waits until this node leads.
    async fn task(&self) -> Option<(BucketTask, Time)> {
        loop {
            let time = self.time();
            if let Some(task) = inspect(&self.context.log, Replica::bucket_task).await.ok()? {
                return Some((task, time));
            }
            sleep(IDLE).await;
        }
    }

    async fn change(&self, change: impl FnOnce(&mut Replica, Now) + Send + 'static) -> Option<()> {
        self.context.log.inputs.send(Input::Bucket(Box::new(change))).await.ok()
    }

    async fn upload_log(&self) -> Option<()> {
        loop {
            let (task, time) = self.task().await?;
            let is_busy = self.uploader.log_round(&self.bucket, &task, time).await;
            sleep(pause(is_busy, self.uploader.progress(task.term()).log_problem.is_some())).await;
        }
    }

    /// Uploads the committed entries that are not known to be in the bucket. Every node does so
    /// when it stops, because the last node of a cluster has no majority, and so no leader.
    async fn upload_rest(&self) -> Result<(), NotUploaded> {
        let extent = self.context.uploads.extent();
        let uploaded = extent.map_or(Index::ZERO, |extent| extent.uploaded);
        let committed = Index(self.context.log.view.borrow().readable_index);
        if uploaded >= committed {
            return Ok(());
        }
        // Upload only if this node knows a recovery point, the latest moment that a restore
        // reaches. A leader reports one only after verifying that the bucket's folder belongs to
        // this cluster, and this node has no other proof of that.
        if extent.is_none_or(|extent| extent.recovery_point_ms.is_none()) {
            return Err(NotUploaded::NoRecoveryPoint);
        }

        let upload = self.uploader.upload_rest(&self.bucket, self.context.local.identity.cluster, uploaded, committed);
        Ok(timeout(LAST_UPLOAD_MAX, upload).await.map_err(|_| NotUploaded::Timeout)??)
    }

    async fn run_repairs(&self) -> Option<()> {
        let mut repairs = Repairs::default();
        loop {
            let time = self.time();
            let task = inspect(&self.context.log, Replica::repair_task).await.ok()?;
            repairs.suspect(self.context.storage.records.take_suspects());
            let is_busy = self.uploader.repair_round(&mut repairs, &self.bucket, &task, time).await;
            sleep(if is_busy { BUSY } else { REPAIR_IDLE_PAUSE }).await;
        }
    }

    async fn upload_files(&self, uploads: &mut FileUploads, ages: &mut Ages) -> Option<()> {
        let mut saved = Instant::now();
        loop {
            if saved.elapsed() >= SAVE_EVERY {
                ages.save(uploads, self.time());
                saved = Instant::now();
            }

            let Ok(task) = timeout(SAVE_EVERY, self.task()).await else { continue };
            let (task, time) = task?;
            let term = task.term();
            if let Some(command) = self.uploader.files_round(uploads, &self.bucket, &task, time).await {
                self.change(move |replica, now| replica.bucket_kept(now, term, command)).await?;
            }
            sleep(if uploads.is_busy { BUSY } else { IDLE }).await;
        }
    }

    /// The current term, if this node leads.
    fn own_term(&self) -> Option<u64> {
        let view = *self.context.log.view.borrow();
        view.leader.filter(|leader| leader.0 == self.context.local.identity.node).map(|_| view.term.0)
    }

    /// Keeps publishing the upload progress, and tells the replica to keep the entries that might
    /// not be uploaded yet.
    async fn watch(&self) -> Option<()> {
        let uploads = &self.context.uploads;
        let held_max = held_checkpoints_max(&self.context.local.config);
        let mut since = None;
        let mut warned_at: Option<Instant> = None;
        let mut held = None;
        loop {
            self.findings.replace(inspect(&self.context.log, Replica::repair_task).await.ok()?.findings());
            let progress = self.progress();
            since = progress.is_some().then(|| since.unwrap_or_else(Instant::now));

            let after =
                progress.as_ref().and_then(|progress| progress.uploaded).unwrap_or_else(|| self.known_uploaded());
            if held != Some(after) {
                held = Some(after);
                self.change(move |replica, now| replica.pin_for_upload(now, after, held_max)).await?;
            }

            let is_quiet = warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY);
            match progress.as_ref().map(|progress| progress.log_problem.as_ref().or(progress.files_problem.as_ref())) {
                Some(Some(problem)) if is_quiet => {
                    warn!("the bucket: {problem}");
                    warned_at = Some(Instant::now());
                }
                Some(None) if is_quiet && warned_at.is_some() => {
                    info!("the bucket works again");
                    warned_at = None;
                }
                _ => {}
            }

            self.maybe_save_extent(SAVE_EVERY);
            uploads.report(progress, since);
            sleep(IDLE).await;
        }
    }

    /// Saves the range of times to which the backup can be restored. Skips the write if the saved
    /// range begins at the right time, and its end lags by at most `slack`.
    fn maybe_save_extent(&self, slack: Duration) {
        let Some(extent) = self.context.uploads.extent() else { return };
        let both = extent.recovery_point_ms.zip(extent.earliest_ms);
        let moments = both.map(|(recovery_point_ms, earliest_ms)| RestoreWindow { recovery_point_ms, earliest_ms });

        let mut file = self.extent_file.borrow_mut();
        let suffices = file.load().zip(moments).is_some_and(|(saved, now)| {
            let lag_ms = now.recovery_point_ms.checked_sub(saved.recovery_point_ms);
            saved.earliest_ms == now.earliest_ms && lag_ms.is_some_and(|ms| Duration::from_millis(ms) <= slack)
        });
        if !suffices {
            file.save(moments);
        }
    }

    /// The index of the last entry that is known to be in the bucket, or that this node's log has
    /// already deleted.
    fn known_uploaded(&self) -> Index {
        let uploaded = self.context.uploads.extent().map_or(Index::ZERO, |extent| extent.uploaded);
        uploaded.max(Index(self.context.storage.reader.base().index))
    }

    /// The upload progress that this node reports. Only the leader uploads, so a follower normally
    /// returns `None`. But if the leader has no bucket, the follower reports that as a problem.
    fn progress(&self) -> Option<Progress> {
        let uploads = &self.context.uploads;
        let term = self.own_term();
        if term.is_none() && !self.has_idle_leader.get() {
            return None;
        }

        let mut progress = term.map(|term| self.uploader.progress(term)).unwrap_or_default();
        if let Progress { uploaded: Some(uploaded), recovery_point_ms, earliest_ms, .. } = progress {
            uploads.extent.send_replace(Some(Extent { recovery_point_ms, uploaded, earliest_ms }));
        } else {
            progress.recovery_point_ms = uploads.extent().and_then(|extent| extent.recovery_point_ms);
            progress.earliest_ms = uploads.extent().and_then(|extent| extent.earliest_ms);

            // If all nodes have restarted while the bucket is unreachable, none knows which moments
            // a restore can reach. Report the range last saved in `extent_file`. It only informs
            // the operator, and does not prove that the bucket's folder still matches this log.
            if uploads.extent().is_none()
                && progress.failing.contains_key("listing")
                && let Some(saved) = self.extent_file.borrow().load()
            {
                progress.recovery_point_ms = Some(saved.recovery_point_ms);
                progress.earliest_ms = Some(saved.earliest_ms);
            }

            progress.waiting_log_bytes = self.uploader.bytes_from(self.known_uploaded().next()).max(1);
            progress.findings = self.findings.borrow().clone();
            progress.files_problem = progress.files_problem.or(progress.findings.first_error());
        }

        if term.is_none() {
            let why = "the leader has no [bucket] in its graven.toml, so nothing is uploaded";
            progress.log_problem = Some(BucketError::Unavailable(why.to_owned()));
        }
        Some(progress)
    }

    /// Polls the leader for how far the backup in the bucket reaches. A leader that has not listed
    /// the bucket yet polls all other members instead, because it may have just started.
    async fn ask_others(&self) -> Option<()> {
        let me = self.context.local.identity.node;
        loop {
            let view = *self.context.log.view.borrow();
            let mut has_idle_leader = false;
            match view.leader.map(|leader| leader.0) {
                Some(leader) if leader != me => has_idle_leader = self.ask(leader).await == Some(false),
                Some(_) if self.uploader.progress(view.term.0).uploaded.is_none() => {
                    let ids: Vec<u64> = self.context.log.members.borrow().present().map(|member| member.id).collect();
                    for id in ids.into_iter().filter(|id| *id != me) {
                        self.ask(id).await;
                    }
                }
                _ => {}
            }
            self.has_idle_leader.set(has_idle_leader);
            sleep(if view.leader.is_some() { ASK_EVERY } else { IDLE }).await;
        }
    }

    /// Asks `node` how far the backup reaches. Always adopts the leader's answer, but another
    /// node's answer only if it is newer. Returns whether `node` has a bucket; `None` if it does
    /// not answer.
    async fn ask(&self, node: u64) -> Option<bool> {
        let answer = Box::pin(ask_other_member(&self.context.log, node, Request::NodeValues)).await;
        let Ok(Response::NodeValues(NodeValues { status, .. })) = answer else { return None };
        let field = |name: &str| status.iter().find(|(key, _)| key == name).map(|(_, value)| value);
        let number = |name| if let NodeValue::Number(number) = field(name)? { Some(*number) } else { None };

        let is_same = matches!(field(BUCKET_URL), Some(NodeValue::Text(url)) if url == self.bucket.url());
        if let Some(uploaded) = number(BUCKET_UPLOADED).map(Index).filter(|_| is_same) {
            let [recovery_point_ms, earliest_ms, ..] = BUCKET_NUMBERS.map(number);
            let reported = Some(Extent { recovery_point_ms, uploaded, earliest_ms });
            // Adopt the leader's report even if its recovery point, the latest moment that a
            // restore reaches, is older. That point moves back if an uploaded object turns out to
            // be missing.
            let leads = self.context.log.view.borrow().leader.is_some_and(|leader| leader.0 == node);
            let adopt = |extent: &mut Option<Extent>| *extent = if leads { reported } else { reported.max(*extent) };
            self.context.uploads.extent.send_modify(adopt);
        }
        Some(field(BUCKET_URL).is_some())
    }

    async fn verify(&self) -> Option<()> {
        let uploads = &self.context.uploads;
        let mut wanted = self.context.uploads.requested_run.subscribe();
        loop {
            let done = uploads.verified.borrow().run;
            let run = *wanted.wait_for(|run| *run > done).await.ok()?;
            let term = self.context.log.view.borrow().term.0;
            let verdict = match Box::pin(self.verify_once(term)).await {
                Ok(found) => {
                    self.adopt(&found.losses).await?;
                    BucketVerdict {
                        objects: found.objects,
                        bytes: found.bytes,
                        lost: found.losses.len() as u64,
                        losses: found.losses.iter().take(LOSSES_MAX).map(ToString::to_string).collect(),
                        failure: None,
                    }
                }
                Err(cause) => BucketVerdict { failure: Some(cause.to_string()), ..BucketVerdict::default() },
            };

            // Publish the upload progress, which includes the lost objects just found, before the
            // result of the verification. The client that gets the result then sees these objects
            // in its next request.
            let since = uploads.progress.borrow().as_ref().map(|reported| reported.since);
            uploads.report(self.progress(), since);
            uploads.verified.send_replace(Verification { run, verdict });
        }
    }

    /// Records the lost objects that a verification of the bucket has found. Waits a limited time
    /// until they are committed to the log.
    async fn adopt(&self, losses: &[BucketError]) -> Option<()> {
        let Some(task) = inspect(&self.context.log, Replica::bucket_task).await.ok()? else { return Some(()) };
        self.uploader.on_verified(&task, losses);

        let began = Instant::now();
        while self.uploader.progress(task.term()).findings != *self.findings.borrow()
            && began.elapsed() < COMMIT_WAIT_MAX
        {
            sleep(BUSY).await;
        }
        Some(())
    }

    /// Verifies this cluster's folder in the bucket, and compares it with the leader's upload
    /// progress. Without that comparison, a folder that has lost its last log objects or all its
    /// backup manifests (bases) would look complete.
    async fn verify_once(&self, term: u64) -> Result<Verified, BucketError> {
        let cluster = self.context.local.identity.cluster;
        let progress = self.uploader.progress(term);
        let mut found = verify_without(&self.bucket, cluster, &self.uploader.unneeded_bases()).await?;

        let is_current = progress.recovery_point_ms.is_some() && progress.log_problem.is_none();
        if let Some(uploaded) = progress.uploaded.filter(|_| is_current && found.losses.is_empty()) {
            let listing = Listing::read(&self.bucket, cluster).await?;
            let last = listing.logs().map(|log| log.last).max().unwrap_or(Index::ZERO);
            if listing.bases().is_empty() {
                found.losses.push(BucketError::Missing(format!("{}/base/*", folder(cluster))));
            } else if last < uploaded {
                found.losses.push(BucketError::Missing(format!("{}/log/{:016x}-*", folder(cluster), last.next().0)));
            }
        } else if found.losses.is_empty() && Listing::read(&self.bucket, cluster).await?.bases().is_empty() {
            return Err(BucketError::Unavailable("the folder has no base yet, so it cannot be restored".to_owned()));
        }
        Ok(found)
    }
}

fn pause(is_busy: bool, has_problem: bool) -> Duration {
    if is_busy {
        BUSY
    } else if has_problem {
        FAILED
    } else {
        IDLE
    }
}
