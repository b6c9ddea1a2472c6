//! The archive thread: runs the [archiver](graven_replica::workers::archive::archiver) of this
//! node's archive files, and decides how often the archiver runs and verifies the archive files.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use graven_net::bulk::BulkClient;
use graven_net::wall_clock::now_ms;
use graven_protocol::archive::ArchiveRange;
use graven_raft::Index;
use graven_replica::features::archive::table::{ArchiveFile, FileId, FileList};
use graven_replica::features::archive::timing::{Demand, Timing};
use graven_replica::workers::archive::archiver::{Archiver, Peers, Round};
use graven_replica::workers::archive::reach::earliest_ms;
use graven_replica::workers::archive::size_survey::SizeSurveyor;
use graven_replica::{LogOffset, Replica};
use graven_snapshot::body::Pace;
use graven_wal::RealDisk;
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tracing::{debug, error, warn};

use super::archive_surveys::{Survey, SurveySchedule, rest_after};
use super::{restart_after_panics, spawn};
use crate::addresses::peers_file;
use crate::addresses::peers_file::Peer;
#[cfg(feature = "s3")]
use crate::bucket::objects::ObjectReader;
use crate::config::{ArchiveSection, NodeConfig};
use crate::context::archive_state::{ArchiveState, ArchiveSummary};
use crate::context::{LocalNode, NodeContext, ReplicatedLog, Storage};
use crate::disk::background_io::BackgroundPace;
#[cfg(feature = "s3")]
use crate::disk::calls::{WAITER, Waiter};
use crate::disk::file_checks::FileChecks;
use crate::disk::scrub_pace::Pass;
use crate::errors::StartError;
use crate::requests::ask::{ask, inspect};
use crate::requests::input::Input;
use crate::transfer::fetch_entries::Fetcher;

/// Pause between two rounds of archive maintenance while nothing changes.
const IDLE: Duration = Duration::from_secs(1);
/// The shorter pause between rounds of archive maintenance that applies for [`BUSY_FOR`] after the
/// archive has changed. It lets archiving steps follow each other quickly.
const BUSY: Duration = Duration::from_millis(25);
const BUSY_FOR: Duration = Duration::from_secs(3);
/// Pause between two rounds of archive maintenance while a node is running out of disk space. It
/// replaces [`IDLE`].
const DISK_PRESSURE_PAUSE: Duration = Duration::from_millis(200);
/// Minimum age of a record before it is archived; the actual delay is up to twice as long. The
/// archive omits records that streams have trimmed or compacted. Without the delay, a reader of the
/// whole log that lags only slightly would miss such records. The delay does not apply while
/// archiving is behind.
const SETTLING: Duration = Duration::from_secs(3);
/// Pause between two passes that verify all archive files. Between passes, readers also detect
/// damage.
const SCRUB_EVERY: Duration = Duration::from_secs(15 * 60);
/// If log segments are at most this large, the archiver reserves disk space for its work
/// permanently. Such a reserve is small, and a disk that needs such small segments can fill up
/// between two rounds of archive maintenance.
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;
/// The pause after measuring how far the log exceeds `retention.bytes`, as a multiple of that
/// measurement's duration. The pause is capped at [`SIZE_SURVEY_REST_MAX`], because the log keeps
/// growing meanwhile.
const SIZE_SURVEY_REST: u32 = 10;
const SIZE_SURVEY_REST_MAX: Duration = Duration::from_secs(5);
/// Minimum interval between two warnings about a problem with the archive.
const WARN_EVERY: Duration = Duration::from_secs(60);
/// An archive problem is logged only after it has lasted this long, because a node that is catching
/// up may briefly request files that were already replaced.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// The parts of the node that the archive thread uses.
struct ArchiveContext {
    local: Arc<LocalNode>,
    log: Arc<ReplicatedLog>,
    storage: Arc<Storage>,
    archive: Arc<ArchiveState>,
    #[cfg(feature = "s3")]
    objects: Option<Arc<ObjectReader>>,
}

/// Starts the archive thread.
pub(crate) fn start(node: &NodeContext, stopped: watch::Receiver<bool>) -> Result<JoinHandle<()>, StartError> {
    let context = ArchiveContext {
        local: Arc::clone(&node.local),
        log: Arc::clone(&node.log),
        storage: Arc::clone(&node.storage),
        archive: Arc::clone(&node.archive),
        #[cfg(feature = "s3")]
        objects: node.bucket.objects.clone(),
    };
    spawn("graven-archive", move || {
        let report = |problem| context.archive.summary.send_modify(|summary| summary.problem = Some(problem));
        restart_after_panics(&stopped, report, || run(&context, stopped.clone()));
    })
}

/// The archive thread's main loop; runs until `stopped` becomes true.
fn run(context: &ArchiveContext, stopped: watch::Receiver<bool>) {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(cause) => return error!("cannot keep the archive while this node runs: {cause}"),
    };
    let _entered = runtime.enter();

    let mut thread = ArchiveThread::new(context, &runtime, stopped);
    thread.wait_until_added();
    while let Some(pause) = thread.round() {
        let has_files = thread.serial > 0;
        thread.nodes.wait(async {
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = context.archive.demanded.notified() => {}
                () = thread.file_checks.due(), if has_files => {}
            }
        });
    }
}

struct ArchiveThread<'a> {
    archiver: Archiver<RealDisk>,
    nodes: Nodes<'a>,
    /// Serial number of the last archive step (a change of the archive files) seen by this thread.
    serial: u64,
    busy_until: Instant,
    /// The offset up to which records are old enough to be archived.
    settled: LogOffset,
    /// The log's end offset at the time `settling_since`. Once the records before it are old enough
    /// to be archived, it replaces `settled`.
    settling: LogOffset,
    settling_since: Instant,
    /// The smallest size that the log has had since this thread started.
    min_log_bytes: u64,
    surveys: SurveySchedule,
    size_surveyor: SizeSurveyor,
    next_size_survey: Instant,
    /// The index of the next archive file to verify.
    scrub_index: usize,
    next_scrub: Instant,
    /// The running pass that verifies all archive files; `None` between two passes.
    scrub_pass: Option<Pass>,
    file_checks: FileChecks,
    /// When to log the next warning about the archive's current problem; `None` if there is no
    /// problem.
    next_warning: Option<Instant>,
    reach: Option<KnownReach>,
}

/// The cached result of the search for the earliest time to which a backup can be restored.
struct KnownReach {
    /// The version ([`FileList::as_of`]) of the archive for which `earliest_ms` was computed;
    /// `None` if `earliest_ms` is only an upper bound.
    as_of: Option<Index>,
    earliest_ms: u64,
    next_search: Instant,
}

impl<'a> ArchiveThread<'a> {
    fn new(context: &'a ArchiveContext, runtime: &'a Runtime, stopped: watch::Receiver<bool>) -> ArchiveThread<'a> {
        let disk = RealDisk::open(&context.local.config.data_dir);
        let now = Instant::now();
        let mut archiver = Archiver::new(disk, context.storage.records.clone(), context.local.config.wal.segment_bytes);
        if context.local.config.wal.segment_bytes <= SMALL_SEGMENT_BYTES && !context.local.is_embedded {
            archiver.reserve_permanently();
        }
        #[cfg(feature = "s3")]
        if let Some(objects) = &context.objects {
            let local_bytes = context.local.config.archive.local_bytes.unwrap_or(u64::MAX);
            archiver.use_bucket(
                Arc::clone(objects) as _,
                graven_replica::workers::archive::archiver::Placement {
                    cluster: context.local.identity.cluster,
                    local_bytes,
                },
            );
            WAITER.set(Waiter::Archive);
        }

        ArchiveThread {
            archiver,
            nodes: Nodes {
                context,
                runtime,
                stopped,
                pace: BackgroundPace::new(&context.storage.log_activity, 0),
                is_behind: false,
                clients: BTreeMap::new(),
            },
            serial: 0,
            busy_until: now,
            settled: LogOffset::ZERO,
            settling: LogOffset::ZERO,
            settling_since: now,
            min_log_bytes: u64::MAX,
            surveys: SurveySchedule::new(now),
            size_surveyor: SizeSurveyor::default(),
            next_size_survey: now,
            scrub_index: 0,
            next_scrub: now,
            scrub_pass: None,
            file_checks: FileChecks::new(&context.local.config.data_dir),
            next_warning: None,
            reach: None,
        }
    }

    /// Waits until this node's addition to the cluster is committed. If the cluster was restored
    /// from a backup, earlier log entries may overstate how much of the log is archived. A new node
    /// that acted on those entries would delete unarchived records.
    fn wait_until_added(&self) {
        let context = self.nodes.context;
        let me = context.local.identity.node;
        let is_added = move |replica: &Replica| {
            let is_named = replica.members().is_some_and(|members| members.by_id(me).is_some());
            is_named && replica.members_index() <= Index(replica.view().readable_index)
        };
        while let Some(Ok(false)) = self.nodes.wait(inspect(&context.log, is_added)) {
            self.nodes.wait(tokio::time::sleep(IDLE));
        }
    }

    /// Runs one round of archive maintenance. Returns the pause before the next round; `None` if
    /// the node stops.
    fn round(&mut self) -> Option<Duration> {
        self.maybe_find_deleted();
        self.maybe_survey_size()?;

        let context = self.nodes.context;
        let began = Instant::now();
        if began >= self.settling_since + SETTLING {
            self.settled = self.settling;
            self.settling = LogOffset(context.log.view.borrow().next_offset);
            self.settling_since = began;
        }

        let demand = context.archive.demand();
        let timing = timing(&context.local.config, demand);
        self.nodes.is_behind = self.is_behind(timing) || self.surveys.has_disk_pressure();
        if self.nodes.is_behind {
            self.settled = LogOffset(context.log.view.borrow().next_offset);
        }

        let is_refusing = context.storage.space.balance().is_some_and(|balance| balance.is_refusing);
        let until = (self.surveys.is_due(began, is_refusing) || demand.is_some()).then_some(self.settled);
        let mut task =
            self.nodes.wait(inspect(&context.log, move |replica| replica.deferred_archive_task(until)))?.ok()?();
        task.is_backed_up = context.archive.is_backed_up();
        task.timing = timing;

        let mut round = self.archiver.round(&task, &mut self.nodes);
        let list = task.archive.list();
        let now = Instant::now();
        if !round.trims.is_empty() {
            // `trims` are commands that update the streams' sizes after compaction. If submitting
            // them fails, a stream's size is recomputed at its next trim or in the next compaction
            // pass.
            let trims = std::mem::take(&mut round.trims);
            let _ =
                self.nodes.wait(ask(&context.log, |replica, now, request| replica.submit(now, request, "", trims)))?;
        }

        self.update_reach(list);
        self.publish(list, &round);
        self.log_round(&round);

        let has_changed = std::mem::replace(&mut self.serial, list.serial) != list.serial;
        let is_busy = has_changed || round.fetched + round.placed > 0 || round.report.step.is_some() || round.is_busy;
        if is_busy {
            self.busy_until = now + BUSY_FOR;
        }
        if until.is_some() && task.archive.offered().is_none() {
            let has_failed = round.problem.is_some();
            self.surveys.record(Survey {
                began,
                ended: now,
                is_busy,
                has_disk_pressure: round.has_disk_pressure,
                has_failed,
            });
        }

        // `placed` counts the files that were evicted to the bucket or fetched back. An eviction
        // frees disk space, so retry at once any archiving that lacked space.
        if round.placed > 0 {
            self.surveys.end_rest(now);
        }
        if now >= self.busy_until || round.problem.is_some() {
            self.nodes.clients.clear();
        }

        self.nodes.wait(context.log.inputs.send(Input::ArchiveKept(Box::new(round.report))))?.ok()?;
        self.maybe_scrub(now);
        #[cfg(feature = "s3")]
        if let Some(objects) = &context.objects {
            objects.evict_unused();
        }

        Some(if round.problem.is_some() {
            IDLE
        } else if now < self.busy_until || demand.is_some() {
            BUSY
        } else if self.surveys.has_disk_pressure() {
            DISK_PRESSURE_PAUSE
        } else {
            IDLE
        })
    }

    /// Measures how far the log exceeds `retention.bytes`, if the replica is waiting for that
    /// measurement. Returns `None` if the node stops.
    fn maybe_survey_size(&mut self) -> Option<()> {
        let context = self.nodes.context;
        if context.local.config.retention.bytes.is_none() || Instant::now() < self.next_size_survey {
            return Some(());
        }
        let survey = self.nodes.wait(inspect(&context.log, Replica::deferred_size_survey))?.ok()?;
        let Some(survey) = survey.map(|complete| complete()) else { return Some(()) };

        let began = Instant::now();
        let excess = self.size_surveyor.run(&survey, &context.storage.records);
        self.next_size_survey = Instant::now() + (began.elapsed() * SIZE_SURVEY_REST).min(SIZE_SURVEY_REST_MAX);

        if let Some(excess) = excess {
            self.nodes.wait(context.log.inputs.send(Input::SizeSurveyed(excess)))?.ok()?;
        }
        Some(())
    }

    fn update_reach(&mut self, list: &FileList) {
        if list.front() == LogOffset::ZERO || self.reach.as_ref().is_some_and(|known| known.as_of == Some(list.as_of()))
        {
            return;
        }

        let context = self.nodes.context;
        let began = Instant::now();
        if let Some(known) = self.reach.as_mut().filter(|known| began < known.next_search) {
            known.as_of = None;
            known.earliest_ms = now_ms();
            return;
        }

        let found = earliest_ms(&context.storage.reader, list, context.storage.records.first_offset()).ok();
        self.reach = Some(KnownReach {
            as_of: found.map(|_| list.as_of()),
            earliest_ms: found.unwrap_or_else(now_ms),
            next_search: Instant::now() + rest_after(began.elapsed()),
        });
    }

    /// Whether the log is so large that archiving must stop yielding to appends.
    ///
    /// A log may be too large already at startup, for example after an upgrade. For such a log, the
    /// result is true only if it grows further. This exception does not apply if
    /// `archive.local_bytes` limits the use of the local disk.
    fn is_behind(&mut self, timing: Timing) -> bool {
        let context = self.nodes.context;
        self.min_log_bytes = self.min_log_bytes.min(context.storage.reader.stats().bytes);
        let backlog = if context.local.config.archive.local_bytes.is_some() { 0 } else { self.min_log_bytes };
        self.archiver.is_behind(Timing { log_bytes: timing.log_bytes.max(backlog), ..timing })
    }

    fn publish(&self, list: &FileList, round: &Round) {
        let archive = &self.nodes.context.archive;
        if round.is_busy {
            archive.note_work();
        }

        let served = round.served.or(archive.summary.borrow().served);
        archive.summary.send_replace(ArchiveSummary {
            bytes: list.bytes(),
            raw_bytes: list.raw_bytes(),
            missing_files: round.missing as u64,
            front: list.front(),
            step: round.step_in_use,
            used_percent: list.used_percent(),
            is_compacting: self.archiver.is_compacting(),
            restore_earliest_ms: self.reach.as_ref().map(|known| known.earliest_ms),
            served,
            problem: round.problem.clone(),
        });
    }

    fn log_round(&mut self, round: &Round) {
        for file in &round.damaged {
            error!("{} is damaged or missing; it is fetched from the other nodes, check the disk", file.name());
        }
        if let Some(index) = round.damaged_entry {
            self.nodes.context.storage.damage_reports.report(index);
        }
        if let Some(step) = &round.report.step {
            let bytes = step.files().map(ArchiveFile::raw_bytes).sum::<u64>();
            let Range { start, end } = step.replaces;
            debug!("archiving the offsets {start}..{end}, of which {bytes} bytes are live");
        }
        let now = Instant::now();
        match (&round.problem, self.next_warning) {
            (None, _) => self.next_warning = None,
            (Some(_), None) => self.next_warning = Some(now + WARN_AFTER),
            (Some(problem), Some(due)) if due <= now => {
                warn!("{problem}");
                self.next_warning = Some(now + WARN_EVERY);
            }
            (Some(_), Some(_)) => {}
        }
    }

    fn maybe_find_deleted(&mut self) {
        if !self.file_checks.is_due() {
            return;
        }

        self.file_checks.begin();
        if let Err(cause) = self.archiver.find_deleted() {
            error!("cannot list the files of the archive: {cause}; check the disk");
        }
        self.file_checks.finish();
    }

    fn maybe_scrub(&mut self, now: Instant) {
        let pace = &self.nodes.context.storage.scrub_pace;
        // Let the scrub use the time that it has left unused since the last round, up to `IDLE`.
        // One round can then verify several small archive files within the rate limit.
        self.next_scrub = self.next_scrub.max(now.checked_sub(IDLE).unwrap_or(now));

        while self.next_scrub <= now && now.elapsed() < IDLE {
            let Some(pass) = self.scrub_pass.take().or_else(|| pace.begin()) else { return };
            let Some(bytes) = self.archiver.scrub(self.scrub_index) else {
                if std::mem::take(&mut self.scrub_index) > 0 {
                    self.next_scrub = now + SCRUB_EVERY;
                }
                return;
            };

            self.scrub_index += 1;
            self.next_scrub += pass.time_for(bytes);
            self.scrub_pass = Some(pass);
            self.nodes.wait(pace.yield_to_readers());
        }
    }
}

fn timing(config: &NodeConfig, demand: Option<Demand>) -> Timing {
    let ArchiveSection { after, log_bytes, .. } = config.archive;
    let after_ms = after.map(|after| after.as_millis() as u64);
    // Only packed files are uploaded, so a bucket needs files in the older format to be converted.
    let converts = config.bucket.is_some();
    Timing { time_ms: now_ms(), after_ms, log_bytes, demand, converts, ..Timing::default() }
}

/// The archiver's connections to the other nodes, and its I/O pacing.
struct Nodes<'a> {
    context: &'a ArchiveContext,
    runtime: &'a Runtime,
    stopped: watch::Receiver<bool>,
    pace: BackgroundPace,
    /// Whether the log is so large that archiving runs at full speed, without yielding to appends.
    is_behind: bool,
    /// Connections by node id; `None` for a node that did not answer.
    clients: BTreeMap<u64, Option<BulkClient>>,
}

impl Nodes<'_> {
    /// Runs the future `work` to completion. Returns `None` if the node stops first.
    fn wait<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut stopped = self.stopped.clone();
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                _ = stopped.wait_for(|stopped| *stopped) => None,
                done = work => Some(done),
            }
        })
    }

    fn fetch_from(&mut self, peer: &Peer, wanted: ArchiveRange) -> Option<Vec<u8>> {
        if !self.clients.contains_key(&peer.id) {
            let fetcher = Fetcher::of(&self.context.local);
            let connected = self.wait(BulkClient::connect(fetcher.config_for(peer), &fetcher.tls))?;
            let counter = self.context.local.fetched_bytes.shared();
            self.clients.insert(peer.id, connected.ok().map(|client| client.counting_into(counter)));
        }
        let fetched = self.wait(self.clients.get(&peer.id)?.as_ref()?.archive(wanted))?;
        if fetched.is_err() {
            self.clients.insert(peer.id, None);
        }

        Some(fetched.ok()??.into())
    }
}

impl Pace for Nodes<'_> {
    fn admit(&mut self, bytes: usize) -> usize {
        self.context.archive.note_work();
        match (*self.stopped.borrow(), self.is_behind) {
            (true, _) => 0,
            (false, true) => bytes,
            (false, false) => self.pace.admit(bytes),
        }
    }

    fn written(&mut self) {
        if !self.is_behind {
            self.pace.written();
        }
    }
}

impl Peers for Nodes<'_> {
    fn fetch(&mut self, file: FileId, range: Range<u64>, crc: u32) -> Option<Vec<u8>> {
        let wanted = ArchiveRange { serial: file.serial, crc: file.crc, from: range.start, to: range.end };
        let leader = self.context.log.view.borrow().leader;
        let me = self.context.local.identity.node;
        let peers = peers_file::others_from_leader(&self.context.log.members.borrow(), me, leader);
        peers.iter().find_map(|peer| self.fetch_from(peer, wanted).filter(|bytes| crc32fast::hash(bytes) == crc))
    }
}
