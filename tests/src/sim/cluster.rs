//! A whole cluster on simulated time. A queue of events, ordered by time and number, determines the
//! order of all steps.
//!
//! Every event is one input to one node or client. After it, the outputs of the node are executed
//! or scheduled, and all checkers run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use graven_frame::{Body, Chain, Frame, HeaderSpec, Kind};
use graven_protocol::incarnation;
use graven_raft::invariants::check_step;
use graven_raft::{AppendHead, Index, Message, NodeId, Role};
use graven_replica::background::Job;
use graven_replica::membership::{Member, MemberRole, Members};
use graven_replica::{Alarm, Answer, DiskJob, Effect, Fetch, FileOp, Load, LogOffset, Now, Rejection, Replica};
use graven_snapshot::Checkpoint;
use graven_wal::ReadError;

use crate::bucket::SimBucket;
use crate::check::membership::Maker;
use crate::check::retention::RetentionCheck;
use crate::check::staged::TELLERS;
use crate::check::stalls::End;
use crate::check::{Checked, Checkers, Violation, bounds, violated};
use crate::client::{Subscriber, Writer};
use crate::disk_pauses::Strikes;
use crate::faults::Fault;
use crate::locks::{CLIENTS, LockClient};
use crate::network::Network;
use crate::node::{Node, RING_BYTES};
use crate::profile::Profile;
use crate::report::Stats;
use crate::rng::Rng;
use crate::rot::Damaged;
use crate::tellers::Teller;
use crate::trace::Trace;
use crate::workload::Request;

/// The simulated cluster.
pub struct Cluster {
    pub(crate) now_us: u64,
    sequence: u64,
    events: BinaryHeap<Reverse<Scheduled>>,
    pub(crate) rng: Rng,
    pub(crate) profile: Profile,
    pub(crate) network: Network,
    /// Node 1 is at position 0.
    pub(crate) nodes: Vec<Node>,
    pub(crate) bucket: Option<SimBucket>,
    pub(crate) checkers: Checkers,
    pub(crate) retention: RetentionCheck,
    pub(crate) writers: Vec<Writer>,
    pub(crate) subscribers: Vec<Subscriber>,
    /// Clients that hold locks, if the profile has them.
    pub(crate) lock_clients: Vec<LockClient>,
    pub(crate) requests: Vec<Request>,
    pub(crate) next_request: u64,
    pub(crate) tellers: [Teller; TELLERS.len()],
    /// Answers to [`Request::Outside`], by request, until a test takes them.
    pub(crate) answered: BTreeMap<u64, Result<Answer, Rejection>>,
    /// Arrival time of the last message in each direction between a writer and each node.
    pub(crate) client_lanes: Vec<[u64; 2 * LANES]>,
    pub(crate) healed_at: Option<u64>,
    /// Number of requests to leaders to hand over or to change the members.
    pub(crate) leader_requests: u64,
    pub(crate) strikes: Strikes,
    /// The node whose log was damaged.
    pub(crate) damaged: Option<Damaged>,
    /// Whether all records are being read at the end of a run, so that none may be missing.
    pub(crate) is_reading_back: bool,
    /// Whether the scrubbers only repair, and read nothing by themselves.
    pub(crate) is_scrub_paused: bool,
    /// Whether no node can fetch a snapshot or an archive file from another one.
    pub(crate) are_copies_blocked: bool,
    /// A node whose copies of snapshots take longer, and by how many microseconds.
    pub(crate) slow_copier: Option<(u64, u64)>,
    /// The append that is the input of this step: sender and head.
    appending: Option<(u64, AppendHead)>,
    /// Whether each step of the core is compared with the previous one. Only in some runs, because
    /// it copies the core.
    steps_checked: bool,
    /// Counters of events.
    pub stats: Stats,
    /// The trace of all events.
    pub trace: Trace,
}

/// An event in the queue.
#[derive(Debug)]
pub(crate) enum Event {
    Message { from: u64, to: u64, message: Message },
    Append { from: u64, to: u64, head: AppendHead, frames: Vec<Frame> },
    Lane { node: u64, life: u64, peer: u64, stands: bool },
    Tick { node: u64, life: u64 },
    Flush { node: u64, life: u64 },
    Applied { node: u64, life: u64, index: u64 },
    DiskStart { node: u64, life: u64 },
    DiskDone { node: u64, life: u64 },
    DiskIdle { node: u64, life: u64 },
    Deleted { node: u64, life: u64 },
    Loaded { node: u64, life: u64, load: Load },
    Fetched { node: u64, life: u64, fetch: Fetch },
    Job { node: u64, life: u64, job: Job },
    SnapshotFetched { node: u64, life: u64, id: u64 },
    StateFetched { node: u64, life: u64 },
    Scrub { node: u64, life: u64 },
    Archive { node: u64, life: u64 },
    SizeSurvey { node: u64, life: u64 },
    Bucket { node: u64, life: u64 },
    Start { node: u64 },
    Request { node: u64, request: u64 },
    Answer { request: u64, answer: Result<Answer, Rejection> },
    Writer { at: usize },
    Subscriber { at: usize },
    LockClient { client: usize },
    Read,
    MeasureLinks,
    Wake,
    Fault(Fault),
}

impl Event {
    /// The node whose process receives this event.
    fn node(&self) -> Option<u64> {
        match self {
            Event::Message { to, .. } | Event::Append { to, .. } => Some(*to),
            Event::Lane { node, .. }
            | Event::Tick { node, .. }
            | Event::Flush { node, .. }
            | Event::Applied { node, .. }
            | Event::DiskStart { node, .. }
            | Event::DiskDone { node, .. }
            | Event::DiskIdle { node, .. }
            | Event::Deleted { node, .. }
            | Event::Loaded { node, .. }
            | Event::Fetched { node, .. }
            | Event::Job { node, .. }
            | Event::SnapshotFetched { node, .. }
            | Event::StateFetched { node, .. }
            | Event::Scrub { node, .. }
            | Event::Archive { node, .. }
            | Event::SizeSurvey { node, .. }
            | Event::Bucket { node, .. }
            | Event::Request { node, .. } => Some(*node),
            Event::Start { .. }
            | Event::Answer { .. }
            | Event::Writer { .. }
            | Event::Subscriber { .. }
            | Event::LockClient { .. }
            | Event::Read
            | Event::MeasureLinks
            | Event::Wake
            | Event::Fault(_) => None,
        }
    }
}

struct Scheduled {
    at: u64,
    sequence: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Scheduled) -> bool {
        self.sequence == other.sequence
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Scheduled) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Scheduled) -> std::cmp::Ordering {
        (self.at, self.sequence).cmp(&(other.at, other.sequence))
    }
}

const SUBSCRIBERS: usize = 2;
/// Lanes of a writer in each direction. Larger than the highest node id.
pub(crate) const LANES: usize = 12;
/// Number of nodes that can be added later, in profiles with membership changes.
const NEWCOMERS: u64 = 4;
/// Share of fetched checkpoints that are not the requested one, in thousandths.
const MISTAKEN: u64 = 250;

impl Cluster {
    /// A cluster of `nodes` nodes, none of them started, and its clients.
    #[must_use]
    pub fn new(seed: u64, nodes: u64, profile: Profile, trace: Trace) -> Cluster {
        let mut cluster = Cluster::idle(seed, nodes, profile, trace);
        for at in 0..cluster.writers.len() {
            cluster.schedule(1_000, Event::Writer { at });
        }
        cluster.schedule(3_000, Event::Read);
        if cluster.profile.key_us > 0 {
            cluster.lock_clients.resize_with(CLIENTS, LockClient::default);
            (0..CLIENTS).for_each(|client| cluster.schedule(4_000, Event::LockClient { client }));
        }
        cluster
    }

    /// A cluster without requests of clients; only the subscribers are active.
    #[must_use]
    pub(crate) fn idle(seed: u64, nodes: u64, profile: Profile, trace: Trace) -> Cluster {
        let mut rng = Rng::new(seed);
        let network = Network::new(rng.fork(), &profile);
        let first = first_frame(nodes, profile.first_level);
        let members = nodes;
        let nodes = if profile.member_us > 0 { nodes.min(LANES as u64 - 1 - NEWCOMERS) + NEWCOMERS } else { nodes };
        // These runs add one member at their end.
        let nodes = nodes + u64::from(profile.is_distant() || profile.has_lasting_faults());
        let writers: Vec<_> =
            (0..rng.between(1, 4)).map(|id| Writer::new(id, nodes, profile.tiny, rng.fork())).collect();
        let new_node = |id| Node::new(id, rng.draw(), (id <= members).then_some(&first)).in_run(seed, &profile);
        let mut cluster = Cluster {
            now_us: 0,
            sequence: 0,
            events: BinaryHeap::new(),
            network,
            nodes: (1..=nodes).map(new_node).collect(),
            bucket: (profile.archive && !profile.has_small_disks() && rng.chance(667)).then(|| SimBucket::new(seed)),
            checkers: Checkers::new(nodes, SUBSCRIBERS),
            retention: RetentionCheck::default(),
            client_lanes: vec![[0; 2 * LANES]; writers.len()],
            writers,
            lock_clients: Vec::new(),
            subscribers: (0..SUBSCRIBERS).map(|_| Subscriber::new()).collect(),
            requests: vec![Request::None],
            next_request: 0,
            tellers: Default::default(),
            answered: BTreeMap::new(),
            healed_at: None,
            leader_requests: 0,
            strikes: Strikes::default(),
            appending: None,
            damaged: None,
            is_reading_back: false,
            is_scrub_paused: false,
            are_copies_blocked: false,
            slow_copier: None,
            steps_checked: rng.chance(150),
            stats: Stats::default(),
            trace,
            rng,
            profile,
        };
        // The first entry was synced when the data directories were created.
        for id in 1..=nodes {
            if id <= members {
                cluster.checkers.durability.synced(id, &first);
            }
            cluster.schedule(cluster.now_us + id, Event::Start { node: id });
        }
        for at in 0..SUBSCRIBERS {
            cluster.schedule(2_000, Event::Subscriber { at });
        }
        cluster
    }

    /// Cancels the scheduled events for which `keeps` returns false.
    pub(crate) fn retain_events(&mut self, keeps: impl Fn(&Event) -> bool) {
        self.events.retain(|Reverse(next)| keeps(&next.event));
    }

    /// The leader of the highest term, if any node leads.
    #[must_use]
    pub fn leader(&self) -> Option<u64> {
        let replicas = self.nodes.iter().filter_map(|node| Some((node.id, &node.process.as_ref()?.replica)));
        let leaders = replicas.filter(|(_, replica)| replica.leads());
        leaders.max_by_key(|(_, replica)| replica.view().term).map(|(id, _)| id)
    }

    /// The members according to the log of the leader.
    pub(crate) fn members(&self) -> Option<&Members> {
        self.replica(self.leader()?)?.members()
    }

    /// The replica of `node`, if it is up.
    #[must_use]
    pub fn replica(&self, node: u64) -> Option<&Replica> {
        Some(&self.node(node).process.as_ref()?.replica)
    }

    /// The network, for tests that cut and heal links.
    pub fn network(&mut self) -> &mut Network {
        &mut self.network
    }

    /// The committed log, from entry 1 on.
    pub(crate) fn checkers_log(&self) -> &[Frame] {
        self.checkers.log()
    }

    /// Number of committed records.
    #[must_use]
    pub fn committed_records(&self) -> u64 {
        self.checkers.committed_records()
    }

    /// Number of repeated appends.
    #[must_use]
    pub fn retries(&self) -> u64 {
        self.writers.iter().map(|writer| writer.retries).sum()
    }

    pub(crate) fn node(&self, id: u64) -> &Node {
        &self.nodes[id as usize - 1]
    }

    pub(crate) fn node_mut(&mut self, id: u64) -> &mut Node {
        &mut self.nodes[id as usize - 1]
    }

    pub(crate) fn schedule(&mut self, at: u64, event: Event) {
        self.sequence += 1;
        self.events.push(Reverse(Scheduled { at: at.max(self.now_us), sequence: self.sequence, event }));
    }

    pub(crate) fn after(&mut self, low_us: u64, high_us: u64, event: Event) {
        let at = self.now_us + self.rng.between(low_us, high_us);
        self.schedule(at, event);
    }

    /// Processes the next event.
    ///
    /// # Errors
    /// The violated property.
    pub fn step(&mut self) -> Checked {
        let Some(Reverse(next)) = self.events.pop() else {
            return Err(Violation { property: "liveness", detail: "the event queue is empty".into() });
        };
        self.now_us = next.at;
        // A paused process receives all its events, in order, when it resumes.
        if let Some(until) = next.event.node().and_then(|node| self.node(node).paused_until(next.at)) {
            self.schedule(until, next.event);
            return Ok(());
        }
        self.stats.steps += 1;
        self.checkers.step = self.stats.steps;
        match next.event {
            Event::Message { from, to, .. } | Event::Append { from, to, .. } if !self.admits(to, from) => Ok(()),
            Event::Message { from, to, message } => {
                self.trace.line(next.at, format_args!("n{from}->n{to} {message:?}"));
                self.input(to, |replica, now| replica.receive(now, NodeId(from), message))
            }
            Event::Append { from, to, head, frames } => {
                self.trace.line(next.at, format_args!("n{from}->n{to} {head:?} +{}", frames.len()));
                self.appending = Some((from, head));
                let checked = self.input(to, |replica, now| replica.receive_append(now, NodeId(from), head, frames));
                self.appending = None;
                checked
            }
            Event::Lane { node, life, peer, stands } => self.input_of(node, life, |replica, now| match stands {
                true => replica.reachable(now, NodeId(peer)),
                false => replica.unreachable(now, NodeId(peer)),
            }),
            Event::Tick { node, life } => self.on_tick(node, life),
            Event::Flush { node, life } => self.on_flush(node, life),
            Event::Applied { node, life, index } => self.on_applied(node, life, index),
            Event::DiskStart { node, life } => self.on_disk_start(node, life),
            Event::DiskDone { node, life } => self.on_disk_done(node, life),
            Event::DiskIdle { node, life } => self.on_disk_idle(node, life),
            Event::Deleted { node, life } => self.on_deleted(node, life),
            Event::Loaded { node, life, load } => self.on_loaded(node, life, load),
            Event::Fetched { node, life, fetch } => self.on_fetched(node, life, fetch),
            Event::Job { node, life, job } => {
                self.input_of(node, life, |replica, now| replica.job_done(now, job.run()))
            }
            Event::SnapshotFetched { node, life, id } => self.on_snapshot_fetched(node, life, id),
            Event::StateFetched { node, life } => self.on_state_fetched(node, life),
            Event::Scrub { node, life } => self.on_scrub(node, life),
            Event::Archive { node, life } => self.on_archive(node, life),
            Event::SizeSurvey { node, life } => self.on_size_survey(node, life),
            Event::Bucket { node, life } => self.on_bucket(node, life),
            Event::Start { node } => self.on_start(node),
            Event::Request { node, request } => self.on_request(node, request),
            Event::Answer { request, answer } => {
                if let Request::Open { writer } | Request::Append { writer, .. } = self.requests[request as usize] {
                    self.writers[writer].answered(request, answer);
                }
                Ok(())
            }
            Event::Writer { at } => self.on_writer(at),
            Event::Subscriber { at } => self.on_subscriber(at),
            Event::LockClient { client } => self.on_lock_client(client),
            Event::Read => self.on_read(),
            Event::MeasureLinks => self.on_measure_links(),
            // Returns control to a test at this time.
            Event::Wake => Ok(()),
            Event::Fault(fault) => self.on_fault(fault),
        }
    }

    pub(crate) fn input(&mut self, node: u64, with: impl FnOnce(&mut Replica, Now)) -> Checked {
        let life = self.node(node).life;
        self.input_of(node, life, with)
    }

    /// Passes an input to process `life`, if it is still up, and executes its outputs.
    pub(crate) fn input_of(&mut self, node: u64, life: u64, with: impl FnOnce(&mut Replica, Now)) -> Checked {
        let (now_us, steps_checked) = (self.now_us, self.steps_checked);
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let now = process.clock.now(now_us);
        let before = steps_checked.then(|| process.replica.core().clone());
        with(&mut process.replica, now);
        if let Some(before) = before
            && let Err(detail) = check_step(&before, process.replica.core())
        {
            return Err(Violation { property: "invariant", detail });
        }
        self.carry_out(node)
    }

    /// Executes or schedules all outputs of `node`, then runs all checkers on it.
    fn carry_out(&mut self, node: u64) -> Checked {
        let life = self.node(node).life;
        let mut answers = Vec::new();
        let mut dead = false;
        while let Some(effect) = self.node_mut(node).process.as_mut().and_then(|process| process.replica.poll()) {
            match effect {
                Effect::Send { to, .. } | Effect::SendAppend { to, .. } if !self.admits(node, to.0) => {}
                Effect::Send { to, message } => {
                    match message {
                        Message::VoteReply { term, granted: true } => self.checkers.voted(node, term.0, to.0)?,
                        Message::Vote { term, .. } => self.checkers.voted(node, term.0, node)?,
                        Message::AppendReply { success: false, request, .. } => self.on_refusal(node, to.0, request)?,
                        _ => {}
                    }
                    let lag = self.node(to.0).lag_us();
                    let arrivals = self.network.send_message(self.now_us + lag, node, to.0, &message);
                    for at in arrivals.second.into_iter().chain(arrivals.first) {
                        self.schedule(at, Event::Message { from: node, to: to.0, message: message.clone() });
                    }
                }
                Effect::SendAppend { to, head, frames } => {
                    let lag = self.node(to.0).lag_us();
                    let arrivals = self.network.send_append(self.now_us + lag, node, to.0, &head, &frames);
                    for at in arrivals.second.into_iter().chain(arrivals.first) {
                        self.schedule(at, Event::Append { from: node, to: to.0, head, frames: frames.clone() });
                    }
                }
                Effect::Disk(job) => {
                    self.check_job(node, &job)?;
                    let Some(process) = self.node_mut(node).process.as_mut() else { continue };
                    process.queue.push_back(job);
                    if !std::mem::replace(&mut process.disk_busy, true) {
                        self.after(0, 30, Event::DiskStart { node, life });
                    }
                }
                Effect::Load(load) => self.after(50, 800, Event::Loaded { node, life, load }),
                Effect::Fetch(fetch) => self.after(200, 20_000, Event::Fetched { node, life, fetch }),
                Effect::FetchSnapshot { snapshot, .. } => self.begin_copy(node, snapshot.id),
                Effect::DeleteSnapshot(id) => {
                    self.nodes[node as usize - 1].snapshots.remove(&id);
                }
                // An alarm has already reported that two logs differ.
                Effect::Recovered | Effect::Compare(_) => {}
                Effect::Answer { request, answer } => answers.push((request, answer)),
                Effect::Role { role, term, leader } => {
                    self.trace.line(self.now_us, format_args!("n{node} is {role:?} in term {term}, leader {leader:?}"));
                    if role == Role::Leader {
                        self.stats.elections += 1;
                        self.checkers.elected(node, term.0)?;
                        self.maybe_depose(node);
                    } else {
                        self.checkers.deposed(node);
                    }
                }
                Effect::Alarm(Alarm::DiskStalled) => dead = true,
                Effect::Alarm(alarm) => self.on_alarm(node, &alarm)?,
                Effect::NotApplied(alarm) => {
                    return Err(Violation { property: "alarm", detail: format!("node {node} raised {alarm:?}") });
                }
            }
        }
        while let Some(job) = self.node_mut(node).process.as_mut().and_then(|process| process.replica.poll_job()) {
            // Sometimes as long as a large table takes, so that other inputs overtake the job.
            let max_us = if self.rng.chance(50) { 100_000 } else { 300 };
            self.after(20, max_us, Event::Job { node, life, job });
        }
        self.look(node)?;
        for (request, answer) in answers {
            self.on_answer(node, request, answer)?;
        }
        if dead {
            self.node_mut(node).ends.push(End::DiskStalled);
            self.crash(node, false);
        }
        Ok(())
    }

    /// Whether `node` accepts messages of `peer`. It refuses another incarnation than the one in
    /// its member list, which real nodes compare in their hello, and accepts a node that is no
    /// member.
    fn admits(&self, node: u64, peer: u64) -> bool {
        let member = self.replica(node).and_then(|replica| replica.members()?.by_id(peer));
        let seen = self.node(peer).incarnation;
        member.is_none_or(|member| incarnation::matches(member.incarnation(), seen))
    }

    /// Checks that `node` may refuse the append of this step.
    fn on_refusal(&mut self, node: u64, to: u64, request: u64) -> Checked {
        let Some((from, head)) = self.appending.filter(|(_, head)| head.request == request) else { return Ok(()) };
        let leads = |replica: &Replica| replica.leads() && replica.view().term == head.term;
        // Only refusals by a follower of this term count. An append that begins after the end of
        // the follower's log does not: an install that found the disk full leaves a log that short.
        let follows = |replica: &Replica| {
            let view = replica.view();
            view.term == head.term && head.prev.index.0 <= view.last_index
        };
        if from != to || !self.replica(to).is_some_and(leads) || !self.replica(node).is_some_and(follows) {
            return Ok(());
        }
        let life = self.node(node).life;
        self.checkers.append_refused((node, life), to, &head)
    }

    /// Checks a disk job before `node` runs it.
    fn check_job(&mut self, node: u64, job: &DiskJob) -> Checked {
        let Some(replica) = self.nodes[node as usize - 1].process.as_ref().map(|process| &process.replica) else {
            return Ok(());
        };
        let view = replica.view();
        let maker = Maker { commit: view.commit_index, established: replica.core().is_established() };
        if let Some(FileOp::Install(checkpoint)) = &job.file_op {
            self.stats.installs += 1;
            self.checkers.installing(node, &checkpoint.base)?;
        }
        for frame in &job.frames {
            let made = replica.leads() && frame.header().term == view.term.0;
            self.checkers.writing(node, frame, made.then_some(maker))?;
            if made {
                self.check_states_of_voters(frame)?;
            }
        }
        Ok(())
    }

    /// Runs the checkers on `node`, and schedules its next tick.
    fn look(&mut self, node: u64) -> Checked {
        let now_us = self.now_us;
        let peers = self.nodes.len() - 1;
        let place = &mut self.nodes[node as usize - 1];
        let life = place.life;
        let Some(process) = place.process.as_mut() else { return Ok(()) };
        process.replica.check();
        let view = process.replica.view();
        let standing = bounds::Standing {
            ring_bytes: RING_BYTES,
            window_bytes: process.window_bytes,
            peers,
            last: view.last_index,
            readable: view.readable_index,
        };
        bounds::check(node, &process.replica.footprint(), &standing, process.replica.core().progress())?;
        let mut tick_at = None;
        if let Some(deadline) = process.replica.next_deadline() {
            // A deadline in the past is moved to the near future, because simulated time must
            // advance.
            let at = process.clock.reaches(deadline).max(now_us + 20);
            if process.tick_at.is_none_or(|pending| at < pending) {
                process.tick_at = Some(at);
                tick_at = Some(at);
            }
        }
        let applies = process.state_machine && !process.applying && view.applied_index < view.readable_index;
        process.applying |= applies;
        if let Some(at) = tick_at {
            self.schedule(at, Event::Tick { node, life });
        }
        if applies {
            self.after(0, 3_000, Event::Applied { node, life, index: view.readable_index });
        }
        let known = self.checkers.log().len();
        self.checkers.committed(node, view.term.0, view.commit_index)?;
        for frame in &self.checkers.log()[known..] {
            if self.profile.retention {
                self.retention.committed(frame, self.now_us)?;
            }
            if let Some(before) = trimmed_by(frame) {
                self.states_reach(frame.header().index, before)?;
            }
        }
        (known..self.checkers.log().len()).try_for_each(|at| self.check_completion(at))?;
        self.check_names(node)?;
        self.maybe_repaired(node)?;
        self.check_cursors(node)?;
        self.check_keys(node)?;
        self.checkers.begins(node, view.readable_index, view.first_offset)?;
        self.checkers.readable(node, view.readable_index, view.next_offset)
    }

    fn on_alarm(&mut self, node: u64, alarm: &Alarm) -> Checked {
        self.trace.line(self.now_us, format_args!("n{node} alarm {alarm:?}"));
        match alarm {
            // A slow disk is one of the faults.
            Alarm::DiskSlow { .. } => Ok(()),
            // A log that lost its end is one too.
            Alarm::LostEntries { .. } if self.stats.cut_ends > 0 => Ok(()),
            // So is a peer that dies, is cut off or takes too long while it gets a checkpoint and
            // the entries behind it.
            Alarm::FetchStartsOver { .. } | Alarm::TransferStartsOver { .. } => {
                self.stats.started_over += 1;
                Ok(())
            }
            // A full disk is one too, and the checkpoint is offered again.
            Alarm::NotFetched { .. } | Alarm::NoRoomForCheckpoint { .. } => Ok(()),
            other => Err(Violation { property: "alarm", detail: format!("node {node} raised {other:?}") }),
        }
    }

    fn on_tick(&mut self, node: u64, life: u64) -> Checked {
        let now_us = self.now_us;
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        // A later tick replaced this one. After a pause the valid tick may be late.
        if process.tick_at.is_none_or(|at| at > now_us) {
            return Ok(());
        }
        process.tick_at = None;
        self.input_of(node, life, Replica::tick)
    }

    fn on_flush(&mut self, node: u64, life: u64) -> Checked {
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        process.flushing = false;
        self.input_of(node, life, Replica::flush)
    }

    fn on_applied(&mut self, node: u64, life: u64, index: u64) -> Checked {
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        process.applying = false;
        let offset = self.checkers.log().get(index as usize - 1).map_or(0, Frame::next_offset);
        self.input_of(node, life, |replica, now| replica.applied(now, Index(index)))?;
        self.maybe_save_state(node, life, LogOffset(offset))
    }

    fn on_loaded(&mut self, node: u64, life: u64, load: Load) -> Checked {
        let Some(process) = self.node_mut(node).alive(life) else { return Ok(()) };
        let mut frames = match process.reader.frames(load.first.0, load.last.0, load.max_bytes) {
            Ok(frames) => frames,
            Err(error) => {
                if let ReadError::Damaged(damage) = error {
                    self.suspect(node, damage.first_index);
                }
                Vec::new()
            }
        };
        if let Some(index) = first_broken(&mut frames) {
            self.suspect(node, index);
        }
        self.trace
            .line(self.now_us, format_args!("n{node} loads {} from {}: {}", load.token, load.first, frames.len()));
        self.input_of(node, life, |replica, now| replica.loaded(now, load.token, frames))
    }

    /// Handles a fetched checkpoint, or a failed transfer.
    fn on_fetched(&mut self, node: u64, life: u64, fetch: Fetch) -> Checked {
        let peer = self.node(fetch.from.0);
        let reached = peer.process.is_some() && !self.network.is_cut(peer.id, node);
        let found = reached.then(|| graven_snapshot::load(&peer.disk, fetch.base.index.0).ok()).flatten();
        let found = found.map(|found| self.maybe_mistaken(fetch.from.0, found));
        let words = match &found {
            Some(found) if found.base.index == fetch.base.index.0 && found.cluster == self.node(node).cluster => {
                "fetches"
            }
            Some(_) => "is given another one than",
            None => "does not get",
        };
        self.trace.line(self.now_us, format_args!("n{node} {words} checkpoint {:?} of n{}", fetch.base, fetch.from.0));
        self.input_of(node, life, |replica, now| replica.fetched(now, fetch.token, found))
    }

    /// Sometimes replaces the checkpoint from `from` by a wrong one: of another index, or of
    /// another cluster.
    fn maybe_mistaken(&mut self, from: u64, asked: Checkpoint) -> Checkpoint {
        if self.healed_at.is_some() || !self.rng.chance(MISTAKEN) {
            return asked;
        }
        let disk = &self.nodes[from as usize - 1].disk;
        let others = graven_snapshot::stored(disk).unwrap_or_default();
        let others: Vec<u64> = others.into_iter().filter(|index| *index != asked.base.index).collect();
        if others.is_empty() || self.rng.chance(200) {
            return Checkpoint { cluster: !asked.cluster, ..asked };
        }
        graven_snapshot::load(disk, *self.rng.pick(&others)).unwrap_or(asked)
    }

    fn on_start(&mut self, node: u64) -> Checked {
        let (now_us, profile) = (self.now_us, self.profile);
        let mut rng = self.rng.fork();
        let place = self.node_mut(node);
        if place.process.is_some() || self.mend_what_was_left(node)? {
            return Ok(());
        }
        let place = self.node_mut(node);
        let (recovered, frames) = match place.start(&mut rng, now_us, &profile) {
            Ok(found) => found,
            Err(error) => {
                if self.maybe_mend(node, Err(&error))? {
                    return Ok(());
                }
                return self.on_failed_start(node, &error);
            }
        };
        if self.maybe_mend(node, Ok(&recovered))? {
            return Ok(());
        }
        self.trace.line(
            self.now_us,
            format_args!("n{node} starts: {} entries, {:?}", recovered.last_index, recovered.hard_state),
        );
        if self.rng.chance(self.profile.slow_lives) {
            let lag = self.rng.between(1_000, 30_000);
            self.stats.slow_lives += 1;
            self.trace.line(self.now_us, format_args!("n{node} is slow, by {lag}"));
            if let Some(process) = &mut self.node_mut(node).process {
                process.lag_us = Some(lag);
            }
        }
        let hard_state = recovered.hard_state;
        self.checkers.durability.recovered_hard_state(node, hard_state.term, hard_state.vote)?;
        // A term must be durable before its entries. `Core::new` would silently raise a lower one.
        if let Some(last) = frames.last().filter(|last| last.header().term > hard_state.term) {
            let entry_term = last.header().term;
            return violated(
                "P1",
                format!("node {node} has an entry of term {entry_term}, but recovered {hard_state:?}"),
            );
        }
        if self.damaged.as_ref().is_some_and(|damaged| damaged.is_cut(node)) {
            // The lost end may have held entries that superseded others, which are valid again.
            self.checkers.lost_end(node, &recovered.base, &frames)?;
        }
        self.checkers.started(node, &recovered.base, &frames, recovered.known_commit)?;
        self.begins_elsewhere(node, recovered.base.next_offset)?;
        let life = self.node(node).life;
        if self.profile.scrubs {
            self.after(1_000, 20_000, Event::Scrub { node, life });
        }
        if self.profile.archive {
            self.after(0, 8_000, Event::Archive { node, life });
        }
        if self.profile.retention && self.profile.schedule_us > 0 {
            self.after(0, 8_000, Event::SizeSurvey { node, life });
        }
        if let Some(bucket) = self.bucket.clone() {
            self.use_bucket(node, bucket);
            self.after(0, 8_000, Event::Bucket { node, life });
        }
        self.carry_out(node)
    }
}

/// Drops frames from the first one with a damaged body on, and returns its index.
pub(crate) fn first_broken(frames: &mut Vec<Frame>) -> Option<u64> {
    let at = frames.iter().position(|frame| frame.verify(None).is_err())?;
    let index = frames[at].header().index;
    frames.truncate(at);
    Some(index)
}

/// The first entry of every log, the same on all nodes.
fn first_frame(nodes: u64, feature_level: u32) -> Frame {
    let member = |id| Member {
        id,
        name: format!("n{id}"),
        peer_address: format!("n{id}:1"),
        client_address: format!("n{id}:2"),
        incarnation: u128::from(id).to_le_bytes(),
        role: MemberRole::Voter,
    };
    let members = Members { nodes: (1..=nodes).map(member).collect(), feature_level };
    let body = Body::from_chunks(vec![members.encode().unwrap_or_default().into()]);
    let crc = body.crc();
    let spec = HeaderSpec { kind: Kind::Membership, term: 1, index: 1, base_offset: 0, count: 0, timestamp_ms: 0 };
    Frame::seal(spec, Chain::START, body, crc)
}

/// The first offset that a trim entry keeps.
fn trimmed_by(frame: &Frame) -> Option<u64> {
    let body = crate::check::trims_log(frame).then(|| frame.body().concat())?;
    body.get(8..16)?.try_into().ok().map(u64::from_le_bytes)
}
