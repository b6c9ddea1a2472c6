//! The protocol thread: owns the replica and the transport to the other nodes.
//!
//! Each iteration of its loop, called a turn, passes the queued inputs to the replica, carries out
//! the resulting effects and publishes the new state. The thread never waits for the disk, not even
//! through a page fault: entries for followers are in memory, or are loaded by another thread.

pub(crate) mod metrics;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, TrySendError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use graven_frame::Group;
use graven_net::peer::{Held, PeerEvent, PeerPlane, Refusal, RefusedBy};
use graven_net::server::{Ack, DeferredWake, ForwardedClients, LeaderView, Rejection as Rejected};
use graven_net::task;
use graven_net::task::boxed;
use graven_protocol::{ErrorCode, Stage};
use graven_raft::{NodeId, Role, Tick};
use graven_replica::id_map::IdMap;
use graven_replica::membership::Members;
use graven_replica::snapshots::table::SnapshotCatalogue;
use graven_replica::transactions::Transacted;
use graven_replica::{Alarm, Answer, Compare, DiskJob, Effect, Load, Now, Rejection, Replica, RequestId, Stages, View};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{debug, error, info, warn};

use self::metrics::ProtocolMetrics;
use super::log::{LogInput, LogReport};
use super::peer_watch::PeerWatch;
use super::turn;
use super::turn::TURN_INPUTS;
use crate::context::NodeContext;
use crate::context::peer_status::PeerStatus;
use crate::context::recent_elections::RecentElections;
use crate::context::space_state::SpaceState;
use crate::context::stream_changes::StreamChanges;
use crate::context::stream_followers::StreamFollowers;
use crate::errors::Fatal;
use crate::input::{Input, PendingAppend, ReplyTo};
use crate::peers_file::roster_of;
use crate::refused::client_error;
use crate::replica_requests::ReplicaRequest;
use crate::transfer::checkpoints::Wanted;
use crate::transfer::divergence;
use crate::transfer::snapshot_files::SnapshotFileTask;

/// How often the protocol thread publishes the peers' state for `graven status`. At the same
/// interval, a follower that is serving subscribers asks the leader again to send new commits
/// without delay.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// How long a stopping leader waits for a successor.
const STEP_DOWN_MAX: Duration = Duration::from_secs(3);

/// How long a node waits for its peers to receive its reason for stopping. This applies when the
/// node stops permanently because its log has diverged.
const CLOSE_REASON_MAX: Duration = Duration::from_secs(1);

pub(crate) struct Channels {
    pub(crate) inputs: mpsc::Receiver<Input>,
    pub(crate) peers: mpsc::Receiver<PeerEvent>,
    pub(crate) reports: mpsc::Receiver<LogReport>,
    pub(crate) jobs: SyncSender<LogInput>,
    pub(crate) loads: SyncSender<Load>,
    pub(crate) fetches: mpsc::Sender<Wanted>,
    pub(crate) snapshot_files: mpsc::Sender<SnapshotFileTask>,
    pub(crate) comparisons: mpsc::Sender<Compare>,
    pub(crate) view: watch::Sender<View>,
    pub(crate) leader: watch::Sender<LeaderView>,
    pub(crate) members: watch::Sender<Members>,
    pub(crate) snapshot_names: watch::Sender<Arc<SnapshotCatalogue>>,
    pub(crate) keys_revision: watch::Sender<u64>,
    pub(crate) lock_changes: watch::Sender<u64>,
    pub(crate) history: watch::Sender<u64>,
    pub(crate) stream_followers: Arc<StreamFollowers>,
    pub(crate) stream_changes: Arc<StreamChanges>,
    pub(crate) fatal: mpsc::Sender<Fatal>,
    /// Reports the id and new address of a member that answered at an address other than the one in
    /// the log.
    pub(crate) reached: mpsc::Sender<(u64, String)>,
    /// The node's data directory. The marker file `diverged` is written there if the node's log
    /// turns out to have diverged.
    pub(crate) data_dir: PathBuf,
}

pub(crate) struct Protocol {
    replica: Replica,
    plane: PeerPlane,
    channels: Channels,
    metrics: ProtocolMetrics,
    stages: Arc<Stages>,
    peer_status: Arc<PeerStatus>,
    peer_watch: PeerWatch,
    space: Arc<SpaceState>,
    forwarded_clients: ForwardedClients,
    forwarding: ForwardingThread,
    started: Instant,
    pending: IdMap<Pending>,
    next_request: u64,
    members_version: u64,
    names_version: u64,
    stepping_down: Option<SteppingDown>,
    led_in: u64,
    elections: Arc<RecentElections>,
    /// Records acknowledged in the current iteration of the protocol loop.
    answered: u64,
    /// Wakers of the client connections that have new answers. They fire at the end of the loop
    /// iteration, so that each client's answers are sent together.
    answered_streams: Vec<DeferredWake>,
    /// Memory reservations for the replication messages received in this loop iteration. They count
    /// against the limit for data from peers.
    arrived: Vec<Held>,
    /// Memory reservations for received entries that are not durable yet. Each reservation is
    /// released when the disk job with the given sequence number is done.
    unsynced: VecDeque<(u64, Vec<Held>)>,
    /// Sequence number of the last job sent to the log thread.
    last_job: u64,
    /// Sequence number of the last job that the log thread has reported as durable.
    last_job_done: u64,
    /// When the peers' state was last published for `graven status`.
    looked: Option<Instant>,
    /// Term, leader and membership version as last published.
    leadership: Option<(u64, Option<NodeId>, u64)>,
    /// Set when this node must stop permanently: the alarm that caused it, and the reason to send
    /// to the peers.
    closing: Option<(Alarm, String)>,
}

/// A separate thread, started on first use, that serves clients whose connections other nodes
/// forward to this node.
///
/// The protocol thread is unsuitable, because requests may block on the disk. The regular client
/// thread is unsuitable too, because clients may be forwarded precisely when that thread hangs.
#[derive(Default)]
struct ForwardingThread(Option<Runtime>);

impl ForwardingThread {
    /// Runs `serve` on the forwarding thread, starting the thread if necessary. If the thread
    /// cannot be started, `serve` is dropped and its client retries.
    fn spawn(&mut self, serve: impl Future<Output = ()> + Send + 'static) {
        if self.0.is_none() {
            let started =
                Builder::new_multi_thread().worker_threads(1).thread_name("graven-forward").enable_all().build();
            self.0 = started.map_err(|cause| warn!("cannot start a thread for forwarded clients: {cause}")).ok();
        }
        if let Some(runtime) = &self.0 {
            drop(runtime.spawn(boxed(serve)));
        }
    }
}

impl Drop for ForwardingThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A leadership transfer in progress, started because the node is shutting down.
struct SteppingDown {
    until: Instant,
    answer: oneshot::Receiver<Result<Answer, Rejection>>,
    done: oneshot::Sender<()>,
}

/// The sends and disk reads that the replica requested, but that could not be started. They are
/// reported back to the replica as failures.
#[derive(Default)]
struct Undone {
    /// Peers to which an append could not be sent.
    lost: Vec<NodeId>,
    /// Ids of the disk reads that were dropped because the load thread's queue was full.
    loads: Vec<u64>,
}

enum Pending {
    Append(PendingAppend),
    Other(oneshot::Sender<Result<Answer, Rejection>>),
}

#[derive(PartialEq, Eq)]
enum Go {
    On,
    Stop,
}

impl Protocol {
    pub(crate) fn new(replica: Replica, plane: PeerPlane, channels: Channels, context: &NodeContext) -> Protocol {
        Protocol {
            replica,
            plane,
            channels,
            metrics: ProtocolMetrics::new(&context.telemetry.metrics),
            stages: Arc::clone(&context.telemetry.stages),
            peer_status: Arc::clone(&context.log.peer_status),
            peer_watch: PeerWatch::new(context),
            space: Arc::clone(&context.storage.space),
            forwarded_clients: context.clients.forwarded.clone(),
            forwarding: ForwardingThread::default(),
            started: context.local.started,
            pending: IdMap::default(),
            next_request: 0,
            members_version: 0,
            names_version: 0,
            stepping_down: None,
            led_in: 0,
            elections: Arc::clone(&context.telemetry.elections),
            answered: 0,
            answered_streams: Vec::new(),
            arrived: Vec::new(),
            unsynced: VecDeque::new(),
            last_job: 0,
            last_job_done: 0,
            looked: None,
            leadership: None,
            closing: None,
        }
    }

    pub(crate) async fn run(mut self) {
        let mut inputs = Vec::with_capacity(TURN_INPUTS);
        let mut events = Vec::with_capacity(TURN_INPUTS);
        self.turn_end();
        loop {
            let deadline = self.deadline();
            let Channels { reports, peers, inputs: clients, .. } = &mut self.channels;
            let turn = turn::next(reports, (peers, &mut events), (clients, &mut inputs), deadline).await;
            let Some(turn) = turn else { break };
            if turn.report.is_some_and(|report| self.on_report(report) == Go::Stop) {
                break;
            }
            for event in events.drain(..) {
                self.on_peer(event);
            }
            if self.on_inputs(&mut inputs) == Go::Stop {
                break;
            }
            if turn.is_due {
                let now = self.now();
                self.replica.tick(now);
            }
            self.turn_end();
            if let Some((alarm, reason)) = self.closing.take() {
                // Write the `diverged` marker file before telling the peers that this node stops.
                // Once the peers report the stop, an operator or supervisor may restart this node,
                // and the marker file must prevent that restart.
                let (data_dir, why) = (self.channels.data_dir.clone(), alarm.clone());
                // Write the marker file on the blocking pool, so that this thread can keep the peer
                // connections alive meanwhile.
                let _ = task::spawn_blocking(move || divergence::note(&data_dir, &why)).await;
                // Sends the peers the reason for stopping, so that their status can show it after
                // this process has exited.
                let _ = tokio::time::timeout(CLOSE_REASON_MAX, self.plane.close_for_good(&reason)).await;
                let _ = self.channels.fatal.try_send(Fatal::Alarm(alarm));
                return;
            }
        }
        // Drop the forwarded client streams first, including the streams in unread peer events.
        // Open streams would keep the peer connections from closing.
        drop(self.forwarding);
        drop(self.channels.peers);
        self.plane.close().await;
    }

    fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Now {
            tick: Tick(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)),
            wall_ms: u64::try_from(wall.as_millis()).unwrap_or(u64::MAX),
        }
    }

    fn tick_of(&self, moment: Instant) -> Tick {
        Tick(u64::try_from(moment.duration_since(self.started).as_micros()).unwrap_or(u64::MAX))
    }

    fn deadline(&self) -> Instant {
        let far = Instant::now() + Duration::from_secs(1);
        let wanted = self.replica.next_deadline().map_or(far, |tick| self.started + Duration::from_micros(tick.0));
        let wanted = match &self.stepping_down {
            Some(stepping) => wanted.min(stepping.until),
            None => wanted,
        };
        wanted.min(far)
    }

    fn on_report(&mut self, report: LogReport) -> Go {
        match report {
            LogReport::Done(report, synced) => {
                let now = self.now();
                let took_us = now.tick.since(self.tick_of(synced.at));
                self.stages.note(Stage::Report, took_us, synced.records);
                self.replica.disk_done(now, report);
                self.last_job_done = report.sequence;
                while self.unsynced.front().is_some_and(|(last, _)| *last <= report.sequence) {
                    self.unsynced.pop_front();
                }
                Go::On
            }
            LogReport::Measured(disk) => {
                self.replica.disk_measured(self.now(), disk);
                self.space.publish(&self.replica);
                Go::On
            }
            LogReport::Failed(cause) => {
                // No message or answer is sent from here on, so nothing that failed to sync can be
                // acknowledged.
                let _ = self.channels.fatal.try_send(Fatal::Log(cause));
                Go::Stop
            }
        }
    }

    fn on_peer(&mut self, event: PeerEvent) {
        let now = self.now();
        match event {
            PeerEvent::Message { from, message } => self.replica.receive(now, from, message),
            PeerEvent::Append { from, head, frames, held } => {
                self.replica.receive_append(now, from, head, frames);
                self.arrived.push(held);
            }
            PeerEvent::Up { node } => {
                debug!(node = node.0, "peer connected");
                self.peer_status.update(|seen| {
                    seen.trouble = None;
                    seen.refusals.remove(&node.0);
                    seen.stopped.remove(&node.0);
                    seen.unreachable.remove(&node.0);
                });
                if let Some(level) = self.plane.feature_level(node) {
                    self.replica.announced(now, node, level);
                }
                self.replica.reachable(now, node);
                // Pass the new connection's round trip to the replica at the end of this turn.
                self.looked = None;
            }
            PeerEvent::Down { node, reason } => {
                debug!(node = node.0, %reason, "peer disconnected");
                self.replica.unreachable(now, node);
            }
            PeerEvent::Stopped { node, reason } => self.peer_status.update(|seen| {
                if seen.stopped.insert(node.0, reason.clone()).is_none() {
                    error!("{} has stopped for good: {reason}", self.name_of(node));
                }
            }),
            PeerEvent::Refused { node, address, by, refusal } => {
                if by == RefusedBy::Them && refusal.disowns() {
                    self.peer_status.update(|seen| seen.trouble = Some(refusal.to_string()));
                }
                let peer = node.map_or_else(|| "another node".to_owned(), |node| self.name_of(node));
                if let Some(node) = node.filter(|_| by == RefusedBy::Them || matches!(refusal, Refusal::Certificate(_)))
                {
                    let cause = format!("the connection with {peer} is refused: {refusal}");
                    self.peer_status.update(|seen| drop(seen.refusals.insert(node.0, cause)));
                }
                match by {
                    RefusedBy::Us => warn!("the connection of {peer} from {address} was refused: {refusal}"),
                    RefusedBy::Them => warn!("{peer} at {address} refused the connection of this node: {refusal}"),
                }
            }
            PeerEvent::Unreachable { node, reason } => {
                let name = self.name_of(node);
                warn!("{name} cannot be reached: {reason}");
                self.peer_status.update(|seen| drop(seen.unreachable.insert(node.0, format!("{name} at {reason}"))));
            }
            // Best effort: if the queue is full, a later connection reports the address again.
            PeerEvent::ReachedAt { node, address } => drop(self.channels.reached.try_send((node.0, address))),
            PeerEvent::Forwarded(stream) => self.forwarding.spawn(self.forwarded_clients.clone().serve(stream)),
            PeerEvent::Disowned { by, refusal } => {
                let fatal = Fatal::Disowned { by: by.0, refusal: refusal.to_string() };
                let _ = self.channels.fatal.try_send(fatal);
            }
            other => debug!("peer event {other:?}"),
        }
    }

    fn on_inputs(&mut self, inputs: &mut Vec<Input>) -> Go {
        let now = self.now();
        for input in inputs.drain(..) {
            match input {
                Input::Append(group, pending) => self.append(group, pending),
                Input::Appends(appends) => appends.into_iter().for_each(|(group, pending)| self.append(group, pending)),
                Input::Request(request) => self.start(now, request),
                Input::Look(look) => look(&self.replica),
                Input::SnapshotFetched(id, fetched) => self.replica.snapshot_fetched(now, id, fetched),
                Input::SnapshotLost(id) => self.replica.snapshot_lost(now, id),
                Input::ArchiveKept(report) => self.replica.archive_kept(now, *report),
                Input::Bucket(call) => call(&mut self.replica, now),
                Input::StatesKept(kept) => self.replica.states_kept(now, kept),
                Input::Fetched(token, checkpoint) => self.replica.fetched(now, token, checkpoint.map(|it| *it)),
                Input::CheckpointLost(index) => self.replica.checkpoint_lost(now, index),
                Input::Compared(said) => self.replica.compared(now, &said),
                Input::Damaged(damaged) => self.replica.note_damage(now, damaged),

                Input::Applied(index) => self.replica.applied(now, index),
                Input::Loaded(token, frames) => self.replica.loaded(now, token, frames),
                Input::StepDown(done) => self.step_down(now, done),
                Input::Stop => return Go::Stop,
            }
        }
        Go::On
    }

    fn append(&mut self, group: Group, pending: PendingAppend) {
        let client = pending.reply_to.client();
        let request = self.register(Pending::Append(pending));
        self.replica.append_of(client, request, group);
    }

    fn start(&mut self, now: Now, request: ReplicaRequest) {
        let ReplicaRequest { start, reply } = request;
        let request = self.register(Pending::Other(reply));
        start(&mut self.replica, now, request);
    }

    fn register(&mut self, pending: Pending) -> RequestId {
        self.next_request += 1;
        let request = RequestId(self.next_request);
        self.pending.insert(request.0, pending);
        request
    }

    /// Transfers the leadership to the most up-to-date voter, so that clients need not wait for an
    /// election timeout.
    fn step_down(&mut self, now: Now, done: oneshot::Sender<()>) {
        let Some(successor) = self.replica.core().best_follower() else {
            // No leadership transfer is possible: either this node is not the leader, or there is
            // no other live voter.
            let _ = done.send(());
            return;
        };
        let (request, answer) =
            ReplicaRequest::new(move |replica, now, request| replica.transfer(now, request, successor));
        self.start(now, request);
        self.stepping_down = Some(SteppingDown { until: Instant::now() + STEP_DOWN_MAX, answer, done });
    }

    /// If the node is waiting for a leadership transfer before shutting down, ends that wait once
    /// the transfer has finished or timed out. Losing the leadership is not enough: the successor
    /// may need this node's vote, and this node's clients should learn who leads.
    fn maybe_stepped_down(&mut self) {
        let Some(stepping) = &mut self.stepping_down else { return };
        let answered = !matches!(stepping.answer.try_recv(), Err(oneshot::error::TryRecvError::Empty));
        if (answered || Instant::now() >= stepping.until)
            && let Some(stepping) = self.stepping_down.take()
        {
            let _ = stepping.done.send(());
        }
    }

    /// Ends one iteration of the protocol loop: carries out the replica's pending effects and
    /// publishes its new state.
    fn turn_end(&mut self) {
        let now = self.now();
        self.look_at_peers();
        self.replica.flush(now);
        let mut undone = Undone::default();
        loop {
            // Publishes snapshots, keys, locks and streams before any answer is sent. A client that
            // receives a read index must already find all state up to that index.
            self.publish_names();
            let revision = self.replica.keys().revision();
            let counter = self.replica.locks().counter();
            for (number, channel) in [(revision, &self.channels.keys_revision), (counter, &self.channels.lock_changes)]
            {
                channel.send_if_modified(|published| std::mem::replace(published, number) != number);
            }
            let (changed, streams) = (self.replica.take_changed_streams(), self.replica.streams());
            self.channels.stream_changes.publish(changed.as_ref(), streams, self.replica.view().next_offset);
            self.channels.stream_followers.publish(changed, |id| streams.get(id).cloned());
            while let Some(effect) = self.replica.poll() {
                self.carry_out(effect, &mut undone);
            }
            if undone.lost.is_empty() && undone.loads.is_empty() {
                break;
            }
            for peer in undone.lost.drain(..) {
                self.replica.unreachable(now, peer);
            }
            for token in undone.loads.drain(..) {
                self.replica.loaded(now, token, Vec::new());
            }
        }
        for line in self.replica.take_journal() {
            info!("{line}");
        }
        if self.answered > 0 {
            self.replica.note_answered(std::mem::take(&mut self.answered), self.tick_of(Instant::now()));
        }
        let arrived = std::mem::take(&mut self.arrived);
        if !arrived.is_empty() && self.last_job > self.last_job_done {
            self.unsynced.push_back((self.last_job, arrived));
        }
        self.publish();
        self.answered_streams.clear();
        self.maybe_stepped_down();
    }

    fn carry_out(&mut self, effect: Effect, undone: &mut Undone) {
        match effect {
            Effect::Send { to, message } => {
                // Best effort: the protocol repeats important control messages.
                let _ = self.plane.send(to, &message);
            }
            Effect::SendAppend { to, head, frames } => {
                if self.plane.send_append(to, head, frames).is_err() {
                    self.metrics.appends_dropped.add(1);
                    if !undone.lost.contains(&to) {
                        undone.lost.push(to);
                    }
                }
            }
            Effect::Disk(job) => {
                self.last_job = job.sequence;
                self.hand_to_disk(job);
            }
            Effect::Load(load) => self.load(load, undone),
            Effect::Fetch(fetch) => {
                // The download task reports its result later. If the task's queue is full or
                // closed, the download is reported as failed at once.
                let guest = self.plane.unknown_member(fetch.from);
                if self.channels.fetches.try_send((fetch, guest)).is_err() {
                    let now = self.now();
                    self.replica.fetched(now, fetch.token, None);
                }
            }
            Effect::FetchSnapshot { name, snapshot } => {
                if self.channels.snapshot_files.try_send(SnapshotFileTask::Fetch { name, snapshot }).is_err() {
                    let now = self.now();
                    self.replica.snapshot_fetched(now, snapshot.id, false);
                }
            }
            // `try_send` fails only if the node is stopping: only one log comparison runs at a
            // time, so the queue has room.
            Effect::Compare(wanted) => drop(self.channels.comparisons.try_send(wanted)),
            // Best effort: if the queue is full, the snapshot's file is removed at the next
            // startup.
            Effect::DeleteSnapshot(id) => drop(self.channels.snapshot_files.try_send(SnapshotFileTask::Remove(id))),
            Effect::Recovered => info!("this node has again all entries that it may have acknowledged, and votes"),
            Effect::Answer { request, answer: Err(Rejection::DiskFull) } => {
                let message = self.space.explain(&self.replica);
                self.answer(request, Err(Rejection::refused(ErrorCode::DiskFull, message)));
            }
            Effect::Answer { request, answer } => self.answer(request, answer),
            Effect::Role { role, term, leader } => self.on_role(role, term.0, leader),
            Effect::Alarm(alarm) => {
                let words = alarm.describe(|node| self.name_of(node));
                match &alarm {
                    Alarm::DiskSlow { .. } => warn!("{words} ({})", self.channels.data_dir.display()),
                    _ => error!("{words}"),
                }
                if let Some(reason) = divergence::stop_reason(&alarm) {
                    self.closing = Some((alarm, reason));
                } else if Replica::must_stop(&alarm) {
                    let _ = self.channels.fatal.try_send(Fatal::Alarm(alarm));
                }
            }
        }
    }

    /// Queues a job for the log thread. Never blocks, because heartbeats must continue while the
    /// disk hangs.
    fn hand_to_disk(&mut self, job: DiskJob) {
        let handed = Instant::now();
        self.replica.note_handed(&job, self.tick_of(handed));
        // A closed channel means that the log thread has failed; the log thread's error report will
        // follow.
        if let Err(TrySendError::Full(_)) = self.channels.jobs.try_send(LogInput::Job(job, handed)) {
            let _ = self.channels.fatal.try_send(Fatal::Alarm(Alarm::DiskStalled));
        }
    }

    /// Queues a disk read for a lagging follower, without blocking. If the queue is full, the read
    /// is reported as failed and the replica retries it.
    fn load(&mut self, load: Load, undone: &mut Undone) {
        self.metrics.cold_loads.add(1);
        if let Err(TrySendError::Full(load)) = self.channels.loads.try_send(load) {
            undone.loads.push(load.token);
        }
    }

    fn on_role(&mut self, role: Role, term: u64, leader: Option<NodeId>) {
        self.elections.on_role(role);
        if role == Role::Leader && self.led_in != term {
            self.led_in = term;
            self.metrics.elections.add(1);
            info!(term, "this node leads");
        } else if role != Role::Leader {
            match (role, leader) {
                (_, Some(leader)) => info!(term, "this node follows {}", self.name_of(leader)),
                (Role::Candidate, None) => info!(term, "no leader is known: this node starts an election"),
                (Role::PreCandidate, None) => {
                    info!(term, "no leader is known: this node asks whether it could win an election")
                }
                (Role::Follower | Role::Leader, None) => info!(term, "no leader is known"),
            }
            for member in self.replica.members().into_iter().flat_map(Members::present) {
                self.plane.reset_append(NodeId(member.id));
            }
        }
    }

    fn name_of(&self, node: NodeId) -> String {
        let member = self.replica.members().and_then(|members| members.by_id(node.0));
        member.map_or_else(|| format!("unknown node {}", node.0), |member| member.name.clone())
    }

    fn answer(&mut self, request: RequestId, answer: Result<Answer, Rejection>) {
        match self.pending.remove(&request.0) {
            Some(Pending::Other(reply)) => {
                if let Some(Transacted::Committed(effects)) = answer.as_ref().ok().and_then(Answer::as_typed) {
                    self.metrics.appends_acked.add(effects.appended.len() as u64);
                    self.metrics.records_acked.add(effects.appended.iter().map(|(_, it)| it.end - it.start).sum());
                }
                // The send fails if the client has disconnected, and the answer is then discarded.
                drop(reply.send(answer));
            }
            Some(Pending::Append(pending)) => self.answer_append(pending, answer),
            None => debug!(request = request.0, "an answer nobody waits for"),
        }
    }

    fn answer_append(&mut self, pending: PendingAppend, answer: Result<Answer, Rejection>) {
        let PendingAppend { reply_to, charge, arrived } = pending;
        let answer = match answer {
            Ok(Answer::Appended(placed)) => {
                self.answered += u64::from(placed.count);
                if let Some(arrived) = arrived {
                    self.replica.note_arrived(&placed, self.tick_of(arrived));
                    self.metrics.append_duration.note(arrived.elapsed());
                }
                self.metrics.appends_acked.add(1);
                self.metrics.records_acked.add(u64::from(placed.count));
                Ok(placed)
            }
            Ok(other) => {
                debug_assert!(false, "an append was answered {other:?}");
                Err(Rejection::SessionExpired)
            }
            Err(rejection) => Err(rejection),
        };
        match reply_to {
            ReplyTo::Local(reply) => reply.done(answer),
            ReplyTo::Client(reply) => {
                let answer = match answer {
                    Ok(placed) => Ok(Ack {
                        first: placed.first,
                        last: placed.first + u64::from(placed.count) - 1,
                        records: u64::from(placed.count),
                        term: placed.term,
                        timestamp: placed.timestamp_ms,
                    }),
                    Err(rejection) => Err(self.rejected(rejection)),
                };
                self.answered_streams.extend(reply.done_deferred(answer));
            }
        }
        drop(charge);
    }

    fn rejected(&self, rejection: Rejection) -> Rejected {
        match rejection {
            Rejection::NotLeader { .. } => Rejected::NotLeader(self.leader_view()),
            Rejection::LostLeadership { .. } => Rejected::Unsure,
            Rejection::Gap { expected } => Rejected::Gap { expected },
            Rejection::Transferring | Rejection::ReadFailed => Rejected::Again,
            other => Rejected::Failed(client_error(other)),
        }
    }

    fn leader_view(&self) -> LeaderView {
        let leader = self.replica.core().leader();
        let member = leader.and_then(|id| self.replica.members()?.by_id(id.0));
        LeaderView {
            term: self.replica.core().term().0,
            leader: member.map(|member| member.name.clone()),
            address: member.map(|member| member.client_address.clone()),
        }
    }

    fn publish_names(&mut self) {
        if self.names_version != self.replica.names_version() {
            self.names_version = self.replica.names_version();
            self.channels.snapshot_names.send_replace(Arc::new(self.replica.names().clone()));
        }
    }

    fn publish(&mut self) {
        if self.members_version != self.replica.members_version() {
            self.members_version = self.replica.members_version();
            let members = self.replica.members().cloned().unwrap_or_default();
            self.peer_status.update(|seen| {
                seen.stopped.retain(|id, _| members.by_id(*id).is_some());
                seen.unreachable.retain(|id, _| members.by_id(*id).is_some());
            });
            self.plane.set_roster(roster_of(&self.replica.all_members()));
            if let Some((in_force, known)) = self.replica.outgrown() {
                let _ = self.channels.fatal.try_send(Fatal::FeatureLevel { in_force, known });
            }
            self.channels.history.send_replace(self.replica.histories().current());
            self.channels.members.send_replace(members);
        }
        self.publish_names();
        self.space.publish_expiry(&self.replica);
        let view = self.replica.view();
        // Always stores the new view, but wakes subscribers only if a field that matters to reading
        // the log has changed.
        self.channels.view.send_if_modified(|published| {
            let readers = |view: &View| (view.readable_index, view.first_offset, view.diverged);
            let changed = readers(published) != readers(&view);
            *published = view;
            changed
        });
        let leadership = (view.term.0, view.leader, self.members_version);
        if self.leadership != Some(leadership) {
            let is_new = view.leader.is_some() && self.leadership.is_none_or(|(_, before, _)| before != view.leader);
            self.metrics.leader_changes.add(u64::from(is_new));
            self.leadership = Some(leadership);
            self.channels.leader.send_replace(self.leader_view());
        }
    }
}

impl Protocol {
    /// Every [`LOOK_EVERY`], publishes the state of the peers. Also tells the leader if this node
    /// is serving subscribers or other readers, so that the leader sends commits without delay.
    fn look_at_peers(&mut self) {
        if self.looked.is_some_and(|at| at.elapsed() < LOOK_EVERY) {
            return;
        }
        self.looked = Some(Instant::now());
        let now = self.now();

        // True if this node has active readers: each reader holds a receiver of `view`, and
        // `NodeContext` holds one more.
        if self.channels.view.receiver_count() > 1 {
            self.replica.tell_of_readers(now);
        }

        self.space.publish(&self.replica);
        self.peer_watch.look(&mut self.replica, &self.plane.stats(), now.tick);
    }
}
