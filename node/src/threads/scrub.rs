//! The scrubber: verifies sealed segments at a limited rate, and repairs damage with entries from
//! other nodes.
//!
//! The scrubber reads with `pread` on its own thread. The steps of a repair that modify the log are
//! sent to the log thread as an [`WalCall`]. Damage that readers report ([`DamageReports`]) is
//! repaired at once. The active segment is not scrubbed: its damage is found at the next start.
//!
//! A pass over a large log takes hours. So the scrubber also checks regularly that the segments and
//! the replica's [other files](NeededFile) still exist, without reading them.
//!
//! Opening a log reads little more than segment footers, so older damage is found only by the
//! scrubber's first pass. That pass runs at the configured rate, and later ones more slowly.
//!
//! While repairable damage is known, the node neither votes nor leads: see [`Abstention`].
//!
//! [`DamageReports`]: crate::disk::damage::DamageReports

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use graven_frame::Frame;
use graven_net::server::NodeState;
use graven_raft::{Index, Tick};
use graven_replica::Replica;
use graven_replica::disk::abstention::{Abstention, Unrepaired};
use graven_replica::features::reports::needed_files::NeededFile;
use graven_wal::repair::{self, Filled, RepairError, RepairStep, SegmentRepair};
use graven_wal::{Damage, LogReader, RealDisk, ScrubError, ScrubPosition, SegmentId, Wal};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{error, info, warn};

use super::log::{LogInput, WalCall};
use super::spawn;
use crate::addresses::peers_file;
use crate::addresses::peers_file::Peer;
use crate::config::SyncMode;
use crate::context::{NodeContext, ReplicatedLog};
use crate::disk::damage::LogHealth;
use crate::disk::file_checks::{FILE_CHECK_EVERY, FileChecks};
use crate::disk::newest_segment::NewestSegment;
use crate::disk::scrub_pace::{Pass, ScrubPace};
use crate::errors::StartError;
use crate::requests::ask::inspect;
use crate::requests::input::Input;
use crate::transfer::checkpoints;
use crate::transfer::fetch_entries::{Fetcher, Hole, Round};

/// Bytes that the scrubber reads at once; small enough not to delay a concurrent log write
/// noticeably.
const STEP_BYTES: u64 = 256 << 10;
/// Longest time for which unrepaired log damage keeps this node from voting and leading. A repair
/// normally takes seconds.
const ABSTAIN_MAX: Duration = Duration::from_secs(60);
/// After its first pass over the log, the scrubber slows down by this factor, because new damage
/// develops only over weeks.
const LATER_SLOWER: u64 = 4;
/// Pause between two scrub passes over the log, so that a small log is not reread continuously.
const PASS_PAUSE: Duration = Duration::from_secs(60);
/// Interval between repair attempts while no node has the missing entries.
const RETRY: Duration = Duration::from_secs(5);
/// How soon a new segment is noted in the file `newest-segment`.
const NOTE_SEGMENT_EVERY: Duration = Duration::from_millis(200);
/// Pause between the steps of a segment repair, which leaves the disk time for appends.
const REPAIR_PAUSE: Duration = Duration::from_millis(2);

/// Settings and channels of the thread that verifies the log in the background and repairs damage.
struct Scrubber {
    reader: LogReader,
    fetcher: Fetcher,
    log: Arc<ReplicatedLog>,
    jobs: Sender<LogInput>,
    /// Indexes of entries that readers found damaged.
    reported: mpsc::Receiver<Index>,
    log_health: watch::Sender<LogHealth>,
    pace: ScrubPace,
}

/// Why a damaged segment could not be repaired yet.
#[derive(Debug, thiserror::Error)]
enum NotRepaired {
    #[error("{0}")]
    Repair(#[from] RepairError),
    #[error("no other node has the missing entries: {}", .0.join("; "))]
    Nobody(Vec<String>),
    #[error("not every node can be asked now: {}", .0.join("; "))]
    Later(Vec<String>),
    #[error("this node is alone in its cluster")]
    Alone,
    #[error("the log is closed")]
    Closed,
}

impl NotRepaired {
    /// Whether an offline repair at the next startup may succeed where this online one failed. An
    /// offline repair can also replace the entries after the damage, or restart the log from its
    /// checkpoint.
    fn may_succeed_offline(&self) -> bool {
        matches!(self, NotRepaired::Nobody(_) | NotRepaired::Repair(RepairError::NotSealed { .. }))
    }
}

/// Starts the scrubber's thread.
pub(crate) fn start(
    context: &NodeContext,
    jobs: Sender<LogInput>,
    reported: mpsc::Receiver<Index>,
    log_health: watch::Sender<LogHealth>,
    stopped: watch::Receiver<bool>,
) -> Result<JoinHandle<()>, StartError> {
    let scrubber = Scrubber {
        reader: context.storage.reader.clone(),
        fetcher: Fetcher::of(&context.local),
        log: Arc::clone(&context.log),
        jobs,
        reported,
        log_health,
        pace: context.storage.scrub_pace.clone(),
    };
    spawn("graven-scrub", move || run(scrubber, stopped))
}

/// The scrubber thread's main loop; runs until `stopped` becomes true.
fn run(scrubber: Scrubber, mut stopped: watch::Receiver<bool>) {
    // The scrubber has its own runtime, so that its downloads do not depend on a runtime that may
    // be shutting down.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(cause) => return error!("cannot scrub the log while this node runs: {cause}"),
    };
    let log = Arc::clone(&scrubber.log);
    let reader = scrubber.reader.clone();
    let mut newest_segment = NewestSegment::default();
    let mut note_newest_segment = || {
        let view = *log.view.borrow();
        let stable = Index(view.commit_index.min(view.durable_index));
        // Without syncs, a power failure could take the entry and leave the note.
        if log.local.config.wal.sync != SyncMode::None {
            newest_segment.maybe_note(&log.local.config.data_dir, &log.local.identity, &reader, stable);
        }
    };

    runtime.block_on(async {
        let noting = async {
            loop {
                tokio::time::sleep(NOTE_SEGMENT_EVERY).await;
                note_newest_segment();
            }
        };
        let state = State {
            scrubber,
            broken: BTreeMap::new(),
            turn: 0,
            pass: None,
            position: Position::Log(ScrubPosition::default()),
            first_pass: true,
            abstention: Abstention::default(),
            started: Instant::now(),
        };
        tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => {}
            () = state.run() => {}
            () = noting => {}
        }
    });
    note_newest_segment();
}

struct State {
    scrubber: Scrubber,
    /// The damaged segments that are not repaired yet.
    broken: BTreeMap<SegmentId, Broken>,
    /// The index, in the list of peers, of the peer that last supplied missing entries. That peer
    /// is asked first the next time.
    turn: usize,
    /// The scrub pass in progress; `None` between two passes.
    pass: Option<Pass>,
    position: Position,
    first_pass: bool,
    abstention: Abstention,
    /// The origin of [`State::now`].
    started: Instant,
}

/// How far the current scrub pass has got. A pass verifies the log first, then the checkpoints.
enum Position {
    Log(ScrubPosition),
    /// The indexes of the checkpoints that this scrub pass has yet to verify.
    Checkpoints(Vec<Index>),
}

struct Broken {
    damage: Damage,
    state: Unrepaired,
    retry_at: Instant,
}

impl State {
    async fn run(mut self) {
        let pace = self.scrubber.pace.clone();
        let mut next_step = Instant::now();
        let mut next_listing = Instant::now() + FILE_CHECK_EVERY;
        let mut file_checks = FileChecks::new(&self.scrubber.log.local.config.data_dir);
        loop {
            let read = async {
                if !pace.is_on() {
                    return std::future::pending().await;
                }
                tokio::time::sleep_until(next_step.into()).await;
                pace.yield_to_readers().await;
            };
            let due = self.broken.values().map(|broken| broken.retry_at).min();
            let due = async {
                match due {
                    Some(at) => tokio::time::sleep_until(at.into()).await,
                    None => std::future::pending().await,
                }
            };

            // This `select!` is not `biased`, because readers may report the same damage
            // continuously, and their reports must not delay the repair.
            tokio::select! {
                Some(index) = self.scrubber.reported.recv() => self.on_report(index),
                () = due => self.retry().await,
                () = file_checks.due() => {
                    file_checks.begin();
                    self.find_lost_files().await;
                    file_checks.finish();
                }
                () = tokio::time::sleep_until(next_listing.into()) => {
                    self.find_missing_segments();
                    next_listing = Instant::now() + FILE_CHECK_EVERY;
                }
                () = read => {
                    let began = Instant::now();
                    next_step = began + self.step().await;
                }
            }
        }
    }

    /// Checks that the files that the replica needs still exist, and reports each missing file.
    async fn find_lost_files(&self) {
        let dir = &self.scrubber.log.local.config.data_dir;
        for file in self.needed_files().await {
            if matches!(dir.join(file.name()).try_exists(), Ok(false)) {
                self.report_lost(file).await;
            }
        }
    }

    fn find_missing_segments(&mut self) {
        match self.scrubber.reader.missing_segments() {
            Ok(missing) => missing.into_iter().for_each(|damage| self.note_damage(damage)),
            Err(cause) => error!("cannot list the segments of the log: {cause}; check the disk"),
        }
    }

    /// The checkpoints and other files that the replica believes to be on disk. Empty if the node
    /// is stopping.
    async fn needed_files(&self) -> Vec<NeededFile> {
        inspect(&self.scrubber.log, Replica::needed_files).await.unwrap_or_default()
    }

    async fn report_lost(&self, file: NeededFile) {
        // The channel is closed if the node is stopping.
        let _ = self.scrubber.log.inputs.send(Input::FileLost(file)).await;
    }

    /// Verifies the next piece of the log, or the next checkpoint. Returns the interval from the
    /// start of this call to the start of the next call.
    async fn step(&mut self) -> Duration {
        let Some(pass) = self.pass.take().or_else(|| self.scrubber.pace.begin()) else { return PASS_PAUSE };
        let bytes = match &mut self.position {
            Position::Log(position) => {
                let position = *position;
                self.verify_log(position).await
            }
            Position::Checkpoints(left) => match left.pop() {
                Some(index) => self.verify_checkpoint(index).await,
                None => return self.finish_pass(),
            },
        };

        let time = pass.time_for(if self.first_pass { bytes } else { bytes * LATER_SLOWER });
        self.pass = Some(pass);
        time
    }

    /// Verifies about `STEP_BYTES` of the log at `position`. Returns the number of bytes that count
    /// against the scrubber's rate limit.
    async fn verify_log(&mut self, position: ScrubPosition) -> u64 {
        let (next, bytes) = match self.scrubber.reader.scrub(position, STEP_BYTES) {
            Ok(step) => (step.next, step.bytes),
            Err(ScrubError::Damaged { damage, skip }) => {
                self.note_damage(*damage);
                (Some(skip), STEP_BYTES)
            }
            Err(ScrubError::Io { segment, cause }) => {
                error!("cannot open segment {segment} to verify it: {cause}; check the disk");
                (Some(ScrubPosition::after(segment)), STEP_BYTES)
            }
            Err(cause) => {
                error!("cannot verify the log: {cause}");
                (None, STEP_BYTES)
            }
        };

        let index_of = |file| if let NeededFile::Checkpoint(index) = file { Some(index) } else { None };
        self.position = match next {
            Some(next) => Position::Log(next),
            None => Position::Checkpoints(self.needed_files().await.into_iter().filter_map(index_of).collect()),
        };
        bytes
    }

    /// Verifies a checkpoint, and returns its size. A damaged file is renamed and reported.
    async fn verify_checkpoint(&self, index: Index) -> u64 {
        let dir = &self.scrubber.log.local.config.data_dir;
        let bytes = std::fs::metadata(dir.join(graven_snapshot::name_of(index.0))).map_or(0, |file| file.len());
        if checkpoints::is_damaged(dir, index) {
            self.report_lost(NeededFile::Checkpoint(index)).await;
        }
        bytes
    }

    /// Ends a scrub pass and rewinds to the start of the log. Returns the pause before the next
    /// pass.
    fn finish_pass(&mut self) -> Duration {
        if std::mem::take(&mut self.first_pass) {
            info!("verified all sealed segments once since the start");
        }
        self.position = Position::Log(ScrubPosition::default());
        PASS_PAUSE
    }

    /// Handles a reader's report that entry `index` is damaged.
    fn on_report(&mut self, index: Index) {
        let Some(segment) = self.scrubber.reader.segment_of(index.0) else { return };
        let what = "an entry is damaged";
        self.note_damage(Damage { segment, from: 0, to: 0, first_index: index.0, last_index: index.0, what });
    }

    /// Schedules the immediate repair of a damaged segment, unless the segment is already known to
    /// be damaged.
    fn note_damage(&mut self, damage: Damage) {
        if self.broken.contains_key(&damage.segment) {
            return;
        }

        error!("damage found in the log of this running node: {damage}; its entries are fetched from other nodes");
        let state = Unrepaired { since: self.now(), is_hopeless: self.others().is_empty() };
        self.broken.insert(damage.segment, Broken { damage, state, retry_at: Instant::now() });
    }

    /// Retries the repair of each damaged segment whose retry time has come.
    async fn retry(&mut self) {
        let now = Instant::now();
        let due: Vec<Damage> =
            self.broken.values().filter(|broken| broken.retry_at <= now).map(|broken| broken.damage.clone()).collect();

        // Repair the newest segment first, because the repair of a segment needs the header of the
        // following segment.
        for damage in due.into_iter().rev() {
            self.scrubber.log_health.send_replace(LogHealth::repairing(&damage));
            self.tell_protocol().await;
            match self.repair(damage.segment).await {
                Ok(()) => {
                    info!("segment {} is repaired", damage.segment);
                    self.broken.remove(&damage.segment);
                }
                Err(NotRepaired::Repair(RepairError::Gone { segment })) => {
                    info!("segment {segment} was removed; nothing is left to repair");
                    self.broken.remove(&damage.segment);
                }
                Err(NotRepaired::Repair(RepairError::Whole { segment })) => {
                    warn!("segment {segment} is intact when read again: a single read failed, check the disk");
                    self.broken.remove(&damage.segment);
                }
                Err(why) => {
                    warn!("segment {} cannot be repaired now: {why}", damage.segment);
                    if why.may_succeed_offline() {
                        self.request_repair_at_start();
                    }
                    if let Some(broken) = self.broken.get_mut(&damage.segment) {
                        broken.state.is_hopeless = matches!(why, NotRepaired::Nobody(_) | NotRepaired::Alone);
                        broken.retry_at = Instant::now() + RETRY;
                    }
                }
            }
        }

        self.publish_health();
        self.tell_protocol().await;
    }

    /// Requests a repair of the whole log at the node's next startup.
    fn request_repair_at_start(&self) {
        let disk = RealDisk::open(&self.scrubber.log.local.config.data_dir);
        if repair::is_requested(&disk) {
            return;
        }
        match repair::request_at_start(&disk) {
            Ok(()) => {
                warn!("restart this node when the others are up: it then repairs its whole log before it takes part")
            }
            Err(cause) => error!("cannot request a repair of the log at the next start: {cause}"),
        }
    }

    /// Tells the protocol thread whether log damage keeps this node from voting and leading.
    async fn tell_protocol(&mut self) {
        let has_abstained = self.abstention.is_abstaining();
        let segments = self.broken.values().map(|broken| broken.state);
        let Some(abstains) = self.abstention.update(self.now(), ABSTAIN_MAX, segments) else { return };

        if !abstains {
            info!("this node votes again");
        } else if !has_abstained {
            warn!("this node neither votes nor leads until its log is repaired");
        }
        // The channel is closed if the node is stopping.
        let _ = self.scrubber.log.inputs.send(Input::Damaged(abstains)).await;
    }

    fn now(&self) -> Tick {
        Tick(self.started.elapsed().as_micros() as u64)
    }

    fn publish_health(&self) {
        let health = match self.broken.values().next() {
            None => LogHealth::whole(),
            Some(broken) => LogHealth { state: NodeState::Damaged, ..LogHealth::repairing(&broken.damage) },
        };
        self.scrubber.log_health.send_if_modified(|published| {
            let changed = *published != health;
            *published = health;
            changed
        });
    }

    fn others(&self) -> Vec<Peer> {
        peers_file::others(&self.scrubber.log.members.borrow(), self.scrubber.fetcher.local.node)
    }

    async fn repair(&mut self, segment: SegmentId) -> Result<(), NotRepaired> {
        let repair = self.on_log_thread(move |wal| wal.repair_segment(segment)).await??;
        let mut segment = SegmentHole { repair };
        loop {
            match segment.repair.step()? {
                RepairStep::More => tokio::time::sleep(REPAIR_PAUSE).await,
                RepairStep::Wants { .. } => self.fetch(&mut segment).await?,
                RepairStep::Ready => break,
            }
        }
        self.on_log_thread(move |wal| wal.finish_segment_repair(segment.repair)).await??;
        Ok(())
    }

    async fn fetch(&mut self, segment: &mut SegmentHole) -> Result<(), NotRepaired> {
        let peers = self.others();
        if peers.is_empty() {
            return Err(NotRepaired::Alone);
        }
        match self.scrubber.fetcher.round(&peers, &mut self.turn, segment).await? {
            Round::Closed => Ok(()),
            Round::Nobody { reasons, .. } => Err(NotRepaired::Nobody(reasons)),
            Round::Later(reasons) => Err(NotRepaired::Later(reasons)),
        }
    }

    /// Runs `work` on the log thread, with exclusive access to the log, and returns its result.
    async fn on_log_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Wal<RealDisk>) -> T + Send + 'static,
    ) -> Result<T, NotRepaired> {
        let (done, answer) = oneshot::channel();
        let call = WalCall::new(move |wal| drop(done.send(work(wal))));
        self.scrubber.jobs.send(LogInput::WalCall(call)).map_err(|_| NotRepaired::Closed)?;
        answer.await.map_err(|_| NotRepaired::Closed)
    }
}

/// Adapts the repair of a sealed segment to the code that fetches missing entries from peers.
struct SegmentHole {
    repair: SegmentRepair<RealDisk>,
}

impl Hole for SegmentHole {
    fn wanted(&mut self) -> Result<Option<RangeInclusive<Index>>, RepairError> {
        Ok(match self.repair.step()? {
            RepairStep::Wants { first, last } => Some(Index(first)..=Index(last)),
            _ => None,
        })
    }

    fn fill(&mut self, frames: &[Frame]) -> Result<Filled, RepairError> {
        self.repair.fill(frames)
    }
}
