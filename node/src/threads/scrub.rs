//! The scrubber: verifies sealed segments at a limited rate, and repairs damage with entries from
//! other nodes.
//!
//! The scrubber reads with `pread` on its own thread. The steps of a repair that modify the log are
//! sent to the log thread as an [`Errand`]. Damage that readers report ([`DamageReports`]) is
//! repaired at once. The active segment is not scrubbed: its damage is found at the next start.
//!
//! Opening a log reads little more than segment footers, so older damage is found only by the
//! scrubber's first pass. That pass runs at the configured rate, and later ones more slowly.
//!
//! While repairable damage is known, the node neither votes nor leads
//! ([`graven_replica::Replica::note_damage`]).
//!
//! [`DamageReports`]: crate::damage::DamageReports

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::mpsc::SyncSender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use graven_frame::Frame;
use graven_net::bulk::RateLimit;
use graven_net::server::NodeState;
use graven_replica::membership::Members;
use graven_wal::repair::{self, Filled, RepairError, RepairStep, SegmentRepair};
use graven_wal::{Damage, LogReader, RealDisk, ScrubError, ScrubPosition, SegmentId, Wal};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{error, info, warn};

use super::log::{Errand, LogInput};
use super::spawn;
use crate::context::NodeContext;
use crate::damage::LogHealth;
use crate::errors::StartError;
use crate::input::Input;
use crate::peers_file;
use crate::peers_file::Peer;
use crate::transfer::checkpoints;
use crate::transfer::fetch_entries::{Fetcher, Hole, Round};

/// Bytes that the scrubber reads at once; small enough not to delay a concurrent log write
/// noticeably.
const STEP_BYTES: u64 = 256 << 10;
/// Longest time for which unrepaired log damage keeps this node from voting and leading. A repair
/// normally takes seconds. The limit matters if all nodes have the same damage: without it, they
/// could never elect a leader.
///
/// Voting is safe despite the damage, because elections compare only the logs' ends, which are
/// intact.
const ABSTAIN_MAX: Duration = Duration::from_secs(60);
/// After its first pass over the log, the scrubber slows down by this factor, because new damage
/// develops only over weeks.
const LATER_SLOWER: u64 = 4;
/// Pause between two scrub passes over the log, so that a small log is not reread continuously.
const PASS_PAUSE: Duration = Duration::from_secs(60);
/// Interval between repair attempts while no node has the missing entries.
const RETRY: Duration = Duration::from_secs(5);
/// Pause between the steps of a segment repair, which leaves the disk time for appends.
const REPAIR_PAUSE: Duration = Duration::from_millis(2);

/// Settings and channels of the thread that verifies the log in the background and repairs damage.
struct Scrubber {
    reader: LogReader,
    fetcher: Fetcher,
    members: watch::Receiver<Members>,
    jobs: SyncSender<LogInput>,
    /// Indexes of entries that readers found damaged.
    reported: mpsc::Receiver<u64>,
    log_health: watch::Sender<LogHealth>,
    inputs: mpsc::Sender<Input>,
    data_dir: PathBuf,
    /// Rate limit for scrubbing. 0 disables scrubbing, but damage that readers report is still
    /// repaired.
    bytes_per_second: u64,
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
    jobs: SyncSender<LogInput>,
    reported: mpsc::Receiver<u64>,
    log_health: watch::Sender<LogHealth>,
    stopped: watch::Receiver<bool>,
) -> Result<JoinHandle<()>, StartError> {
    let scrubber = Scrubber {
        reader: context.storage.reader.clone(),
        fetcher: Fetcher::of(&context.local),
        members: context.log.members.clone(),
        jobs,
        reported,
        log_health,
        inputs: context.log.inputs.clone(),
        data_dir: context.local.config.data_dir.clone(),
        bytes_per_second: context.local.config.wal.scrub_bytes_per_second,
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
    runtime.block_on(async {
        let state = State {
            scrubber,
            broken: BTreeMap::new(),
            turn: 0,
            position: ScrubPosition::default(),
            first_pass: true,
            is_abstaining: false,
        };
        tokio::select! {
            _ = stopped.wait_for(|stopped| *stopped) => {}
            () = state.run() => {}
        }
    });
}

struct State {
    scrubber: Scrubber,
    /// The damaged segments that are not repaired yet.
    broken: BTreeMap<SegmentId, Broken>,
    /// The position in the peer list of the node to ask first for missing entries. This is the peer
    /// that last supplied entries.
    turn: usize,
    position: ScrubPosition,
    first_pass: bool,
    /// The damage flag as last sent to the protocol thread. While the flag is true, the node does
    /// not vote.
    is_abstaining: bool,
}

struct Broken {
    damage: Damage,
    since: Instant,
    retry_at: Instant,
    /// Whether the last attempt showed that no other node has the missing entries.
    hopeless: bool,
}

impl Broken {
    /// Whether this node must abstain from elections because of this damage.
    fn keeps_from_voting(&self, now: Instant) -> bool {
        !self.hopeless && now.saturating_duration_since(self.since) < ABSTAIN_MAX
    }
}

impl State {
    async fn run(mut self) {
        let rate = self.scrubber.bytes_per_second;
        let mut pace = RateLimit::new(rate);
        let mut next = Instant::now();
        loop {
            let read = async {
                if rate == 0 {
                    return std::future::pending().await;
                }
                tokio::time::sleep_until(next.into()).await;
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
                Some(index) = self.scrubber.reported.recv() => self.on_report(index).await,
                () = due => self.retry().await,
                () = read => {
                    let wait = self.step(&mut pace).await;
                    next = Instant::now() + wait;
                }
            }
        }
    }

    /// Verifies the next piece of the log. Returns how long to pause before verifying the piece
    /// after that.
    async fn step(&mut self, pace: &mut RateLimit) -> Duration {
        match self.scrubber.reader.scrub(self.position, STEP_BYTES) {
            Ok(step) => {
                let wait = pace.take(usize::try_from(step.bytes).unwrap_or(usize::MAX), Instant::now());
                match step.next {
                    Some(next) => {
                        self.position = next;
                        wait
                    }
                    None => {
                        self.finish_pass(pace).await;
                        wait + PASS_PAUSE
                    }
                }
            }
            Err(ScrubError::Damaged { damage, skip }) => {
                self.position = skip;
                self.on_damage(*damage).await;
                Duration::ZERO
            }
            Err(ScrubError::Io { segment, cause }) => {
                error!("cannot open segment {segment} to verify it: {cause}; check the disk");
                self.position = ScrubPosition::after(segment);
                RETRY
            }
            Err(cause) => {
                error!("cannot verify the log: {cause}");
                PASS_PAUSE
            }
        }
    }

    /// Ends a pass over the log by verifying the checkpoints, and prepares the next pass.
    async fn finish_pass(&mut self, pace: &mut RateLimit) {
        self.check_checkpoints(pace).await;
        if std::mem::take(&mut self.first_pass) {
            info!("verified all sealed segments once since the start");
        }
        self.position = ScrubPosition::default();
        *pace = RateLimit::new((self.scrubber.bytes_per_second / LATER_SLOWER).max(1));
    }

    /// Verifies all checkpoint files. A damaged file is renamed and reported to the replica, which
    /// then writes a new checkpoint.
    async fn check_checkpoints(&self, pace: &mut RateLimit) {
        let dir = &self.scrubber.data_dir;
        let Ok(stored) = graven_snapshot::stored(&RealDisk::open(dir)) else { return };
        for index in stored {
            let size = std::fs::metadata(dir.join(graven_snapshot::name_of(index))).map_or(0, |file| file.len());
            pace.pass(usize::try_from(size).unwrap_or(usize::MAX)).await;
            if checkpoints::is_damaged(dir, index) {
                // The channel is closed if the node is stopping.
                let _ = self.scrubber.inputs.send(Input::CheckpointLost(index)).await;
            }
        }
    }

    /// Handles a reader's report that entry `index` is damaged: starts repairing the entry's
    /// segment, unless the segment is already known to be damaged.
    async fn on_report(&mut self, index: u64) {
        let Some(segment) = self.scrubber.reader.segment_of(index) else { return };
        if self.broken.contains_key(&segment) {
            return;
        }
        let what = "an entry is damaged";
        self.on_damage(Damage { segment, from: 0, to: 0, first_index: index, last_index: index, what }).await;
    }

    async fn on_damage(&mut self, damage: Damage) {
        error!("damage found in the log of this running node: {damage}; its entries are fetched from other nodes");
        let now = Instant::now();
        let hopeless = self.others().is_empty();
        self.broken.insert(damage.segment, Broken { damage, since: now, retry_at: now, hopeless });
        self.retry().await;
    }

    /// Retries the repair of each damaged segment whose retry time has come.
    async fn retry(&mut self) {
        let now = Instant::now();
        let due: Vec<Damage> =
            self.broken.values().filter(|broken| broken.retry_at <= now).map(|broken| broken.damage.clone()).collect();

        for damage in due {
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
                        broken.hopeless = matches!(why, NotRepaired::Nobody(_) | NotRepaired::Alone);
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
        let disk = RealDisk::open(&self.scrubber.data_dir);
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

    /// Tells the protocol thread whether log damage keeps this node from voting and leading. The
    /// message is repeated while the damage lasts, so that a damaged leader retries a failed
    /// leadership transfer.
    async fn tell_protocol(&mut self) {
        let now = Instant::now();
        let damaged = self.broken.values().any(|broken| broken.keeps_from_voting(now));
        if damaged != self.is_abstaining {
            if damaged {
                warn!("this node neither votes nor leads until its log is repaired");
            } else {
                info!("this node votes again");
            }
        }

        if damaged || self.is_abstaining {
            self.is_abstaining = damaged;
            // The channel is closed if the node is stopping.
            let _ = self.scrubber.inputs.send(Input::Damaged(damaged)).await;
        }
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
        peers_file::others(&self.scrubber.members.borrow(), self.scrubber.fetcher.local.node)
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
        let errand = Errand::new(move |wal| drop(done.send(work(wal))));
        self.scrubber.jobs.send(LogInput::Errand(errand)).map_err(|_| NotRepaired::Closed)?;
        answer.await.map_err(|_| NotRepaired::Closed)
    }
}

/// Adapts the repair of a sealed segment to the code that fetches missing entries from peers.
struct SegmentHole {
    repair: SegmentRepair<RealDisk>,
}

impl Hole for SegmentHole {
    fn wanted(&mut self) -> Result<Option<RangeInclusive<u64>>, RepairError> {
        Ok(match self.repair.step()? {
            RepairStep::Wants { first, last } => Some(first..=last),
            _ => None,
        })
    }

    fn fill(&mut self, frames: &[Frame]) -> Result<Filled, RepairError> {
        self.repair.fill(frames)
    }
}
