//! One simulated node: its disk, and its process while it is up.
//!
//! A process has the parts of the daemon without threads and sockets: the replica, its log, and the
//! queue between them. The log thread is simulated: it wakes shortly after a job is queued, takes
//! all queued jobs, and reports them one sync later.

use std::collections::{BTreeSet, VecDeque};

use graven_frame::{Frame, FrameError};
use graven_raft::{Index, NodeId};
use graven_replica::disk::jobs::{self, DiskReport};
use graven_replica::disk::restore::RestoreError;
use graven_replica::histories::ColdCopy;
use graven_replica::workers::archive::reader::RecordReader;
use graven_replica::workers::mover::Mover;
use graven_replica::{DiskJob, LogOffset, Replica, ReplicaConfig, Retention, StateError, StatesKept};
use graven_snapshot::CheckpointError;
use graven_wal::sim::SimDisk;
use graven_wal::{FreeSpace, Identity, LogReader, OpenError, Options, Recovered, SyncMethod, Wal};

use crate::archive::ArchiveThread;
use crate::bucket::BucketThread;
use crate::check::retention;
use crate::check::stalls::End;
use crate::clock::Clock;
use crate::profile::Profile;
use crate::rng::Rng;
use crate::scheduled::MOVE_BYTES;
use crate::scrub::Scrub;
use crate::slow_deletions::{self, Deleter};

/// Small, so that a short run fills many segments.
const SEGMENT_BYTES: [u64; 2] = [32 << 10, 64 << 10];
/// Small, so that followers that were down receive entries from the files.
pub(crate) const RING_BYTES: usize = 16 << 10;
/// Half a small segment, so that sometimes the next segment is not ready.
const PREPARE_BYTES: u64 = 16 << 10;
/// Small, so that windows fill up.
const WINDOW_BYTES: u64 = 32 << 10;
/// Small, so that catching up takes several appends. With the smallest, each frame is sent alone.
const APPEND_BYTES: [u32; 3] = [200, 1 << 10, 8 << 10];
/// From one message at a time to more than are ever in flight.
const WINDOW_MESSAGES: [usize; 4] = [1, 2, 8, 128];

const CLUSTER: u128 = 7;
/// Small, so that a short run makes many checkpoints.
const CHECKPOINT_BYTES: u64 = 16 << 10;

/// One simulated node.
pub struct Node {
    /// The node's id.
    pub id: u64,
    /// The node's disk, which outlives its process.
    pub disk: SimDisk,
    /// The size of the disk, if it is small for the whole run.
    pub(crate) disk_bytes: Option<u64>,
    /// How many of a thousand starts run a state machine, and not a plain daemon.
    pub(crate) machine_chance: u64,
    /// Number of processes started so far.
    pub life: u64,
    /// The highest wall-clock time at simulated time 0, over all starts of this node.
    pub(crate) fastest_clock_ms: u64,
    /// The process, if the node is up.
    pub process: Option<Process>,
    /// Reasons for which processes ended by themselves.
    pub(crate) ends: Vec<End>,
    /// Changes the default settings of each process. `None`: the sizes of appends and windows are
    /// drawn for each process, mostly tiny.
    pub(crate) configure: Option<fn(&mut graven_raft::Config)>,
    segment_bytes: u64,
    /// The incarnation of the node's data directory.
    pub(crate) incarnation: u128,
    pub(crate) cluster: u128,
    /// Ids of the named snapshots whose files are durable on its disk.
    pub(crate) snapshots: BTreeSet<u64>,
    /// Durable snapshots of the node's state machine.
    pub(crate) states: StatesKept,
    /// The offset that a snapshot of the state machine must reach, because the log begins there.
    pub(crate) needs_state: LogOffset,
    /// The operator's mark that the disk is a cold copy.
    pub(crate) cold_copy: Option<ColdCopy>,
    /// The highest feature level that its next process knows.
    pub(crate) known_level: u32,
    /// End of the current pause of the process.
    pub paused_until: u64,
    /// End of the current stall of the disk.
    pub hangs_until: u64,
    /// The time that each sync takes on top of the usual.
    pub(crate) slow_sync_us: u64,
    /// The time that the deletion of a file takes while faults last.
    pub(crate) deletion_us: u64,
}

/// One process of a node.
pub struct Process {
    /// The replica.
    pub replica: Replica,
    /// The node's log.
    pub wal: Wal<SimDisk>,
    /// Reader of that log.
    pub reader: LogReader,
    /// Reader of that log and of the archive.
    pub records: RecordReader,
    pub(crate) archive: ArchiveThread,
    pub(crate) bucket: BucketThread,
    pub(crate) mover: Mover,
    /// Whether a survey of scheduled records is not planned yet.
    pub(crate) is_surveying: bool,
    /// The clock of the process.
    pub clock: Clock,
    /// Maximum number of bytes in flight to a follower.
    pub window_bytes: u64,
    /// Jobs queued for the log thread.
    pub queue: VecDeque<DiskJob>,
    /// Jobs in progress.
    pub running: VecDeque<DiskJob>,
    /// Whether the log thread runs jobs or is about to.
    pub disk_busy: bool,
    /// Whether the process crashes in its next write, and whether its disk then loses power.
    pub doomed: Option<bool>,
    /// The last report to the replica.
    pub reported: DiskReport,
    /// For a slow process: the delay of each message. Each sync takes up to six times as long too.
    pub lag_us: Option<u64>,
    /// Time of the next tick.
    pub tick_at: Option<u64>,
    /// Whether a flush of gathered appends is scheduled.
    pub flushing: bool,
    /// Whether it has a state machine.
    pub state_machine: bool,
    /// Whether that state machine is applying entries.
    pub applying: bool,
    /// The version of the snapshot names at the last check.
    pub(crate) names_seen: Option<u64>,
    /// The version of the cursors at the last check.
    pub(crate) cursors_seen: Option<u64>,
    /// The revision of the keys at the last check.
    pub(crate) keys_seen: Option<u64>,
    /// The first entry of the log at the last check.
    pub(crate) first_seen: u64,
    /// Last entry whose segments may be deleted, while some of them remain.
    pub(crate) released: Option<Index>,
    /// The running deletion.
    pub(crate) deleter: Option<Deleter>,
    /// The time until which the log thread itself deletes files.
    pub(crate) deletes_until: u64,
    pub(crate) scrub: Scrub,
}

fn options(segment_bytes: u64) -> Options {
    Options { segment_bytes, ..Options::default() }
}

/// Creates a disk with a new log that holds `first`, if any.
fn new_log(seed: u64, identity: Identity, segment_bytes: u64, first: Option<&Frame>) -> SimDisk {
    let disk = SimDisk::new(seed);
    let created = Wal::create(disk.clone(), identity, options(segment_bytes), first.map_or(&[], std::slice::from_ref));
    assert!(created.is_ok(), "a simulated disk refuses a new log: {created:?}");
    disk
}

impl Node {
    pub(crate) fn options(&self) -> Options {
        options(self.segment_bytes)
    }

    /// A node with a new log that holds `first`; a node that joins later begins with an empty one.
    ///
    /// # Panics
    /// If the log cannot be created, which no injected fault causes.
    #[must_use]
    pub fn new(id: u64, seed: u64, first: Option<&Frame>) -> Node {
        Node::of_cluster(CLUSTER, id, seed, first)
    }

    /// Adapts the feature level and the share of machines to the run with `seed`. Once the log is
    /// trimmed, a change of voters needs a majority of machines, if there was ever one. So a run
    /// that has both trims and changes has either mostly machines or none.
    pub(crate) fn in_run(mut self, seed: u64, profile: &Profile) -> Node {
        self.known_level = profile.first_level;
        if profile.member_us > 0 && profile.trim_us > 0 {
            self.machine_chance = if Rng::new(!seed).chance(300) { 750 } else { 0 };
        }
        self
    }

    /// Creates a node of the given cluster.
    pub(crate) fn of_cluster(cluster: u128, id: u64, seed: u64, first: Option<&Frame>) -> Node {
        let segment_bytes = *Rng::new(seed).pick(&SEGMENT_BYTES);
        let identity = Identity { cluster, node: id, incarnation: u128::from(id) };
        Node {
            id,
            disk: new_log(seed, identity, segment_bytes, first),
            disk_bytes: None,
            machine_chance: 250,
            life: 0,
            fastest_clock_ms: 0,
            process: None,
            ends: Vec::new(),
            configure: None,
            segment_bytes,
            incarnation: identity.incarnation,
            cluster,
            snapshots: BTreeSet::new(),
            states: StatesKept::default(),
            needs_state: LogOffset::ZERO,
            cold_copy: None,
            known_level: graven_protocol::FEATURE_LEVEL,
            paused_until: 0,
            hangs_until: 0,
            slow_sync_us: 0,
            deletion_us: slow_deletions::draw_us(seed),
        }
    }

    /// Replaces the data directory by an empty one with the same id and a new incarnation.
    #[cfg(all(test, feature = "all-tests"))]
    pub(crate) fn wipe(&mut self, seed: u64) {
        self.incarnation += 1 << 64;
        let identity = Identity { cluster: self.cluster, node: self.id, incarnation: self.incarnation };
        self.disk = new_log(seed, identity, self.segment_bytes, None);
    }

    /// Moves the node to another cluster, to which its disk already belongs.
    #[cfg(all(test, feature = "all-tests"))]
    pub(crate) fn join_cluster(&mut self, cluster: u128) {
        self.cluster = cluster;
    }

    /// Opens the log on its disk and starts a process. Returns the recovered state and entries.
    ///
    /// # Errors
    /// The log cannot be opened or read.
    pub fn start(
        &mut self,
        rng: &mut Rng,
        now_us: u64,
        profile: &Profile,
    ) -> Result<(Recovered, Vec<Frame>), StartError> {
        let sync = if rng.chance(150) { SyncMethod::Dsync } else { SyncMethod::Fdatasync };
        let options = Options { sync, ..self.options() };
        let (wal, recovered) = Wal::open(self.disk.clone(), options).map_err(StartError::Open)?;
        let reader = wal.reader();
        let mut frames = Vec::new();
        for index in recovered.first_index..=recovered.last_index {
            let frame = reader.frame(index).map_err(|error| StartError::Read(format!("entry {index}: {error}")))?;
            frame.verify(None).map_err(|error| StartError::Read(format!("entry {index}: {error}")))?;
            frames.push(frame);
        }
        let (mut restored, _) =
            graven_replica::disk::restore::restore(&self.disk, &recovered, &reader).map_err(StartError::Restore)?;
        restored.snapshots = self.snapshots.iter().copied().collect();
        restored.states = self.states;
        self.life += 1;
        let clock = Clock::start(rng, now_us, profile.drift);
        let clock = if profile.retention { clock.off(rng, self.id == 1) } else { clock };
        self.fastest_clock_ms = self.fastest_clock_ms.max(clock.now(0).wall_ms);
        let mut raft = graven_raft::Config::new(NodeId(self.id), rng.draw());
        if let Some(configure) = self.configure {
            configure(&mut raft);
        } else {
            raft.window_bytes = WINDOW_BYTES;
            raft.max_append_bytes = if profile.tiny { APPEND_BYTES[0] } else { *rng.pick(&APPEND_BYTES) };
            raft.window_messages = *rng.pick(&WINDOW_MESSAGES);
        }
        let window_bytes = raft.window_bytes;
        let may_mix = !profile.retention && !profile.archive;
        let state_machine = (rng.chance(self.machine_chance) && may_mix) || profile.states > 0;
        let config = ReplicaConfig {
            raft,
            ring_bytes: RING_BYTES,
            state_machine,
            cluster: self.cluster,
            checkpoint_bytes: CHECKPOINT_BYTES,
            recovering: crate::rot::recovering(&self.disk)?,
            retention: if profile.retention { retention::settings() } else { Retention::default() },
            level_wait: std::time::Duration::ZERO,
        };
        let behind = frames.iter().filter(|frame| frame.header().index >= restored.next_index().0);
        let mut replica = Replica::new(config, &restored, behind.cloned().map(Ok::<_, FoundError>), clock.now(now_us))
            .map_err(|error| StartError::Read(error.0))?;
        replica.use_background();
        replica.knows_level(self.known_level);
        if let Some(copy) = self.cold_copy {
            replica.started_from(copy);
        }
        let records = replica.record_reader(reader.clone(), self.disk.clone());
        self.process = Some(Process {
            archive: ArchiveThread::new(self.disk.clone(), records.clone(), profile),
            bucket: BucketThread::new(self.disk.clone(), reader.clone()),
            mover: Mover::with_limit(MOVE_BYTES),
            is_surveying: false,
            records,
            replica,
            wal,
            reader,
            clock,
            window_bytes,
            queue: VecDeque::new(),
            running: VecDeque::new(),
            disk_busy: false,
            doomed: None,
            reported: DiskReport {
                sequence: 0,
                room: FreeSpace::unlimited(),
                waits: false,
                saved: jobs::Saved::default(),
            },
            lag_us: None,
            tick_at: None,
            flushing: false,
            state_machine,
            applying: false,
            names_seen: None,
            cursors_seen: None,
            keys_seen: None,
            first_seen: recovered.first_index,
            released: None,
            deleter: None,
            deletes_until: 0,
            scrub: Scrub::default(),
        });
        Ok((recovered, frames))
    }

    /// End of the pause of the process, if it is paused at `now_us`.
    #[must_use]
    pub fn paused_until(&self, now_us: u64) -> Option<u64> {
        (self.process.is_some() && now_us < self.paused_until).then_some(self.paused_until)
    }

    /// Delay of each message to the process.
    #[must_use]
    pub fn lag_us(&self) -> u64 {
        self.process.as_ref().and_then(|process| process.lag_us).unwrap_or(0)
    }

    /// Process number `life`, if it is still up.
    pub fn alive(&mut self, life: u64) -> Option<&mut Process> {
        if self.life == life { self.process.as_mut() } else { None }
    }
}

impl Process {
    /// Runs the jobs of the log thread.
    ///
    /// # Errors
    /// The log's error; the log is closed.
    pub fn run_disk(&mut self) -> Result<jobs::JobsOutcome, jobs::DiskError> {
        let ran = jobs::run(&mut self.wal, &mut self.running)?;
        let sequence = ran.done.unwrap_or(self.reported.sequence);
        self.released = ran.released.or(self.released);
        self.maybe_begin_deletion()?;
        self.reported = DiskReport { sequence, room: self.wal.free_space(), waits: ran.disk_full, saved: ran.saved };
        Ok(ran)
    }

    /// Does the daemon's background work of an idle log thread.
    ///
    /// # Errors
    /// The log's error; the log is closed.
    pub fn use_idle(&mut self) -> Result<(), jobs::DiskError> {
        if self.is_deletion_due() {
            return self.maybe_begin_deletion();
        }
        if self.wal.sync_point_due() {
            return Ok(self.wal.write_sync_point()?);
        }
        self.wal.prepare(PREPARE_BYTES)?;
        Ok(())
    }

    pub(crate) fn is_deletion_due(&self) -> bool {
        self.deleter.is_none() && (self.released.is_some() || self.wal.is_deletion_due())
    }

    fn maybe_begin_deletion(&mut self) -> Result<(), jobs::DiskError> {
        if self.deleter.is_none() {
            self.deleter = jobs::next_deletion(&mut self.wal, &mut self.released)?.map(Deleter::new);
        }
        Ok(())
    }
}

/// Why a node does not start.
#[derive(Debug)]
pub enum StartError {
    /// The log cannot be opened.
    Open(OpenError),
    /// No state can be restored from the files beside the log.
    Restore(RestoreError),
    /// An entry of the log cannot be read.
    Read(String),
}

impl StartError {
    /// Whether the cause is an injected I/O error; the files are intact then.
    pub(crate) fn is_fault(&self) -> bool {
        matches!(
            self,
            StartError::Open(OpenError::Io { .. })
                | StartError::Restore(RestoreError::Checkpoint(CheckpointError::Io { .. }))
        )
    }
}

/// Why a replica refuses the entries it is started with.
struct FoundError(String);

impl From<FrameError> for FoundError {
    fn from(error: FrameError) -> FoundError {
        FoundError(error.to_string())
    }
}

impl From<StateError> for FoundError {
    fn from(error: StateError) -> FoundError {
        FoundError(error.to_string())
    }
}
