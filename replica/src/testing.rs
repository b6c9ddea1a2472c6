//! A replica with a simulated disk and clock, for unit tests.

use std::collections::VecDeque;
use std::time::Duration;

use graven_frame::{Body, Chain, Frame, GroupBuilder, GroupHeaderSpec, Header, HeaderSpec, Kind};
use graven_protocol::levels::MIN_LEVEL;
use graven_raft::{Message, NodeId, Tick};
use graven_wal::sim::SimDisk;
use graven_wal::{Identity, Options, PrepareState, Wal};
use rustix::time::{ClockId, clock_gettime};

use crate::config::{ReplicaConfig, Retention};
use crate::disk::jobs::{self, DiskReport};
use crate::disk::restore;
use crate::effect::{Answer, DiskJob, Effect, Now, Rejection, RequestId};
use crate::membership::{Member, MemberRole, Members, NEWEST_LEVEL};
use crate::offsets::LogOffset;
use crate::replica::Replica;
use crate::shared_map::VISITED;
use crate::space::Measurement;
use crate::workers::archive::reader::RecordReader;
use crate::workers::archive::size_survey::SizeSurveyor;

/// Size of a log segment in tests. A checkpoint is made each time the log grows by this much.
pub(crate) const SEGMENT_BYTES: u64 = 64 << 10;

/// A test replica that is node 1 of a cluster, with a disk that completes jobs synchronously. The
/// other nodes are simulated, and do nothing but grant votes.
pub(crate) struct TestNode {
    pub(crate) replica: Replica,
    pub(crate) wal: Wal<SimDisk>,
    pub(crate) now: Now,
    jobs: VecDeque<DiskJob>,
    pub(crate) answers: Vec<Result<Answer, Rejection>>,
    /// Headers of the entries that the node wrote.
    pub(crate) written: Vec<Header>,
    /// The most work that one [`TestNode::input`] has taken.
    pub(crate) most_work: Work,
}

/// The cost of an input.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Work {
    /// The sum of allocations, frees, allocated kilobytes and visited rows. Unlike processor time,
    /// it does not depend on the machine.
    pub(crate) steps: u64,
    pub(crate) processor_time: Duration,
}

impl TestNode {
    /// Creates a cluster of `nodes` and starts its leader.
    pub(crate) fn start(disk: &SimDisk, nodes: u64, now: Now) -> TestNode {
        TestNode::start_at_level(disk, nodes, now, NEWEST_LEVEL)
    }

    /// Like [`TestNode::start`], but the cluster stays at `feature_level`. A restart raises a level
    /// below [`MIN_LEVEL`].
    pub(crate) fn start_at_level(disk: &SimDisk, nodes: u64, now: Now, feature_level: u32) -> TestNode {
        let member = |id| Member {
            id,
            name: format!("n{id}"),
            peer_address: format!("a:{id}"),
            client_address: format!("b:{id}"),
            incarnation: [1; 16],
            role: MemberRole::Voter,
        };
        let members = Members { nodes: (1..=nodes).map(member).collect(), feature_level };
        let body = Body::from_chunks(vec![members.encode().expect("small").into()]);
        let spec = HeaderSpec { kind: Kind::Membership, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 0 };
        let crc = body.crc();
        let first = Frame::seal(spec, Chain::START, body, crc);
        let identity = Identity { cluster: 7, node: 1, incarnation: 1 };
        Wal::create(disk.clone(), identity, options(), &[first]).expect("new");

        let mut node = TestNode::open_with_floor(disk, now, feature_level);
        node.settle();
        node
    }

    /// Starts the node from `disk` and makes it the leader.
    pub(crate) fn open(disk: &SimDisk, now: Now) -> TestNode {
        let mut node = TestNode::open_without_writes(disk, now);
        node.settle();
        node
    }

    /// Like [`TestNode::open`], but returns before the new leader's first entries are written.
    pub(crate) fn open_without_writes(disk: &SimDisk, now: Now) -> TestNode {
        TestNode::open_with_floor(disk, now, MIN_LEVEL)
    }

    fn open_with_floor(disk: &SimDisk, now: Now, floor: u32) -> TestNode {
        let (wal, recovered) = Wal::open(disk.clone(), options()).expect("opens");
        let (restored, _) = restore::restore(disk, &recovered, &wal.reader()).expect("a whole log");

        let config = ReplicaConfig {
            raft: graven_raft::Config::new(NodeId(1), 1),
            ring_bytes: 1 << 20,
            state_machine: false,
            cluster: 7,
            checkpoint_bytes: SEGMENT_BYTES,
            recovering: None,
            retention: Retention::default(),
            level_wait: Duration::ZERO,
        };

        let reader = wal.reader();
        let frames = (restored.next_index().0..=recovered.last_index)
            .map(|index| Ok::<_, Box<dyn std::error::Error>>(reader.frame(index)?));
        let mut replica = Replica::new(config, &restored, frames, now).expect("a whole log");
        replica.knows_level(replica.feature_level().max(floor));
        replica.use_background();

        let mut node = TestNode {
            replica,
            wal,
            now,
            jobs: VecDeque::new(),
            answers: Vec::new(),
            written: Vec::new(),
            most_work: Work::default(),
        };
        while !node.replica.leads() {
            if !node.step() {
                let due = node.replica.next_deadline().expect("an election is due");
                node.now.tick = node.now.tick.max(due);
                node.input(Replica::tick);
            }
        }
        node
    }

    /// Passes an input to the replica, and measures its [`Work`].
    pub(crate) fn input<T>(&mut self, input: impl FnOnce(&mut Replica, Now) -> T) -> T {
        let mut result = None;
        VISITED.set(0);
        let began = processor_time();
        let counted = allocation_counter::measure(|| result = Some(input(&mut self.replica, self.now)));
        let took = processor_time() - began;

        let frees = counted.count_total.saturating_add_signed(-counted.count_current);
        let steps = counted.count_total + frees + counted.bytes_total / 1024 + VISITED.get();
        self.most_work.steps = self.most_work.steps.max(steps);
        self.most_work.processor_time = self.most_work.processor_time.max(took);
        result.expect("the input has run")
    }

    pub(crate) fn stop(self) {
        self.wal.close().expect("no fault");
    }

    pub(crate) fn pass(&mut self, ms: u64) {
        self.now = Now { tick: self.now.tick.after(ms * 1000), wall_ms: self.now.wall_ms + ms };
        self.input(Replica::tick);
        self.settle();
    }

    /// Takes steps until the replica is idle.
    pub(crate) fn settle(&mut self) {
        while self.step() {}
    }

    /// Runs the replica's waiting jobs, grants its vote requests and collects its answers. Returns
    /// whether the replica got an input.
    pub(crate) fn step(&mut self) -> bool {
        while let Some(job) = self.replica.poll_job() {
            let done = job.run();
            self.input(|replica, now| replica.job_done(now, done));
        }

        let mut replies = Vec::new();
        while let Some(effect) = self.replica.poll() {
            match effect {
                Effect::Disk(job) => {
                    self.written.extend(job.frames.iter().map(|frame| *frame.header()));
                    self.jobs.push_back(job);
                }
                Effect::Answer { answer, .. } => self.answers.push(answer),
                Effect::Send { to, message: Message::PreVote { term, campaign, .. } } => {
                    replies.push((to, Message::PreVoteReply { term, campaign, granted: true }));
                }
                Effect::Send { to, message: Message::Vote { term, .. } } => {
                    replies.push((to, Message::VoteReply { term, granted: true }));
                }
                _ => {}
            }
        }

        let has_input = !self.jobs.is_empty() || !replies.is_empty();
        if !self.jobs.is_empty() {
            self.write();
        }
        for (from, message) in replies {
            self.input(|replica, now| replica.receive(now, from, message));
        }
        has_input
    }

    fn write(&mut self) {
        let ran = jobs::run(&mut self.wal, &mut self.jobs).expect("no fault");
        jobs::delete_released(&mut self.wal, ran.released);
        while self.wal.prepare(SEGMENT_BYTES).expect("no fault") == PrepareState::More {}
        let room = self.wal.free_space();
        let sequence = ran.done.expect("control entries have their reserve");
        let report = DiskReport { sequence, room, waits: ran.disk_full, saved: ran.saved };
        self.input(|replica, now| replica.disk_done(now, report));
    }

    /// Tells the replica how much of the disk is free.
    pub(crate) fn measure(&mut self) {
        let disk = Measurement::of(&mut self.wal).expect("no fault").expect("a simulated disk knows its size");
        self.replica.disk_measured(self.now, disk);
        self.settle();
    }

    /// Appends a 4 KiB record; returns whether it was accepted.
    pub(crate) fn append(&mut self) -> bool {
        let mut builder = GroupBuilder::new();
        builder.push(&[], &[7; 4096]).expect("small");
        self.replica.append(RequestId(1), builder.finish(GroupHeaderSpec::default()));
        self.replica.flush(self.now);
        self.settle();
        matches!(self.answers.pop(), Some(Ok(Answer::Appended(_))))
    }

    /// Runs the pending size survey, if any: the measurement that retention by size waits for.
    pub(crate) fn survey_size(&mut self, records: &RecordReader) {
        if let Some(survey) = self.replica.size_survey() {
            let excess = SizeSurveyor::default().run(&survey, records).expect("no segment is deleted meanwhile");
            self.replica.size_surveyed(self.now, excess);
            self.settle();
        }
    }

    /// For each stored checkpoint, the offset of the first record after it.
    pub(crate) fn checkpoints(&self) -> Vec<LogOffset> {
        self.replica.checkpoints.kept.iter().map(|kept| kept.next_offset).collect()
    }
}

fn processor_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).expect("not negative")
}

fn options() -> Options {
    Options { segment_bytes: SEGMENT_BYTES, ..Options::default() }
}

pub(crate) const START: Now = Now { tick: Tick(0), wall_ms: 1 };
