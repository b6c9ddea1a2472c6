//! The protocol thread: owns the replica and the transport to the other nodes.
//!
//! Each iteration of its loop, called a turn, passes the queued inputs to the replica, carries out
//! the resulting effects and publishes the new state. The thread never waits for the disk, not even
//! through a page fault: entries for followers are in memory, or are loaded by another thread.
//!
//! A turn must stay far shorter than a heartbeat interval. So it leaves inputs to the next turn
//! after a few milliseconds ([`turn_timer`]), and work that grows with a table goes to another
//! thread ([`background`]). `docs/decisions/replication.md` has the method.

mod background;
mod channels;
#[cfg(test)]
mod commit_notice_tests;
mod effects;
mod forwarding;
pub(crate) mod metrics;
mod peer_events;
mod publish;
mod requests;
mod startup;
mod step_down;
mod turn_timer;

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant};

use graven_net::peer::{Held, PeerEvent, PeerPlane};
use graven_net::server::{DeferredWake, Failure, ListenerHandle};
use graven_net::task;
use graven_net::wall_clock::now_ms;
use graven_protocol::Stage;
use graven_raft::{Index, NodeId, Tick};
use graven_replica::disk::jobs::DiskReport;
use graven_replica::id_map::IdMap;
use graven_replica::{Alarm, Now, Replica, Stages};
use tracing::{info, warn};

use self::background::Work;
pub(crate) use self::channels::Channels;
use self::forwarding::ForwardingThread;
use self::metrics::ProtocolMetrics;
pub(crate) use self::publish::Published;
use self::requests::Pending;
pub(crate) use self::startup::start;
use self::step_down::SteppingDown;
use self::turn_timer::TurnTimer;
use super::peer_watch::PeerWatch;
use super::turn::{self, TURN_INPUTS};
use crate::context::NodeContext;
use crate::context::applied_mark::AppliedMark;
use crate::context::peer_status::PeerStatus;
use crate::context::recent_elections::RecentElections;
use crate::context::space_state::SpaceState;
use crate::disk::background_io::LogActivity;
use crate::errors::Fatal;
use crate::requests::append_unit::Unit;
use crate::requests::input::Input;
use crate::requests::refused::Refused;
use crate::threads::log::LogReport;
use crate::transfer::divergence;

struct Protocol {
    replica: Replica,
    plane: PeerPlane,
    channels: Channels,
    /// The queue of the background thread that runs slow work on the replicated tables.
    background: SyncSender<Work>,
    timer: TurnTimer,
    metrics: ProtocolMetrics,
    stages: Arc<Stages>,
    peer_status: Arc<PeerStatus>,
    peer_watch: PeerWatch,
    log_activity: Arc<LogActivity>,
    space: Arc<SpaceState>,
    applied: Arc<AppliedMark>,
    /// The last applied index that was reported to the replica.
    known_applied: Index,
    listener: ListenerHandle,
    forwarding: ForwardingThread,
    started: Instant,
    data_dir: PathBuf,
    pending: IdMap<Pending>,
    next_request: u64,
    stepping_down: Option<SteppingDown>,
    /// The last term in which this node was the leader.
    led_in: u64,
    elections: Arc<RecentElections>,
    /// Records acknowledged in the current iteration of the protocol loop.
    answered: u64,
    /// Wakers of the client connections that have new answers. They fire at the end of the loop
    /// iteration, so that each client's answers are sent together.
    answered_streams: Vec<DeferredWake>,
    /// The batches of appends from the HTTP and Kafka ports that have new answers. Like
    /// `answered_streams`, they are handled at the end of the loop iteration.
    answered_units: Vec<Arc<Unit>>,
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
    readers_reported: Option<Instant>,
    closing: Option<Closing>,
}

impl Protocol {
    fn new(
        replica: Replica,
        plane: PeerPlane,
        channels: Channels,
        background: SyncSender<Work>,
        context: &NodeContext,
    ) -> Protocol {
        let heartbeat = Duration::from_millis(context.local.config.raft.heartbeat_ms);
        // Readers can open before the first turn, and must not take a trim for a gap.
        context.storage.space.publish_losses(&replica, &replica.view());
        Protocol {
            replica,
            plane,
            channels,
            background,
            timer: TurnTimer::new(&context.telemetry.longest_turn, heartbeat),
            metrics: ProtocolMetrics::new(&context.telemetry.metrics),
            stages: Arc::clone(&context.telemetry.stages),
            peer_status: Arc::clone(&context.log.peer_status),
            peer_watch: PeerWatch::new(Arc::clone(&context.log.peer_status), &context.telemetry.metrics),
            log_activity: Arc::clone(&context.storage.log_activity),
            space: Arc::clone(&context.storage.space),
            applied: Arc::clone(&context.log.applied),
            known_applied: Index::ZERO,
            listener: context.clients.listener.clone(),
            forwarding: ForwardingThread::default(),
            started: context.local.started,
            data_dir: context.local.config.data_dir.clone(),
            pending: IdMap::default(),
            next_request: 0,
            stepping_down: None,
            led_in: 0,
            elections: Arc::clone(&context.telemetry.elections),
            answered: 0,
            answered_streams: Vec::new(),
            answered_units: Vec::new(),
            arrived: Vec::new(),
            unsynced: VecDeque::new(),
            last_job: 0,
            last_job_done: 0,
            looked: None,
            readers_reported: None,
            closing: None,
        }
    }

    async fn run(mut self) {
        let mut inputs = Vec::with_capacity(TURN_INPUTS);
        let mut events = Vec::with_capacity(TURN_INPUTS);
        let mut last_turn = self.now().tick;
        self.turn_end();

        loop {
            let deadline = self.deadline();
            let Channels { reports, peers, inputs: clients, .. } = &mut self.channels;
            let turn = turn::next(reports, peers, &mut events, clients, &mut inputs, deadline).await;
            let Some(turn) = turn else { break };

            self.timer.begin();
            if let Some(report) = turn.report {
                if self.on_report(report).is_break() {
                    break;
                }
                self.timer.step("a completed write");
            }
            self.on_events(&mut events);
            if self.on_inputs(&mut inputs).is_break() {
                break;
            }
            let now = self.now();
            self.maybe_exclude_pause(now, std::mem::replace(&mut last_turn, now.tick));
            self.maybe_report_applied(now);
            if turn.is_due {
                self.replica.sync_completed(now, self.tick_of(self.log_activity.last_sync()));
                self.replica.tick(now);
                self.timer.step("timers");
            }
            self.turn_end();
            self.timer.end();

            if let Some(closing) = self.closing.take() {
                return self.close_for_good(closing).await;
            }
        }

        // Drop the forwarded client streams first, including the streams in unread peer events.
        // Open streams would keep the peer connections from closing.
        drop(self.forwarding);
        drop(self.channels.peers);
        self.plane.close().await;
    }

    /// Tells the replica if the process was frozen since `last_turn`. This thread never waits for
    /// the disk, so a hanging disk cannot cause such a gap between two turns.
    fn maybe_exclude_pause(&mut self, now: Now, last_turn: Tick) {
        let gap = Duration::from_micros(now.tick.since(last_turn));
        if gap > 2 * SLEEP_MAX {
            tracing::warn!("this process did not run for {} s; was it or its host paused?", gap.as_secs());
            self.replica.exclude_pause(now, now.tick.since(last_turn));
        }
    }

    fn maybe_report_applied(&mut self, now: Now) {
        let applied = self.applied.index();
        if applied > self.known_applied {
            self.known_applied = applied;
            self.replica.applied(now, applied);
        }
    }

    /// Stops this node permanently, because its log has diverged.
    async fn close_for_good(self, Closing { alarm, reason }: Closing) {
        // Write the `diverged` marker file before telling the peers that this node stops.
        // Once the peers report the stop, an operator or supervisor may restart this node,
        // and the marker file must prevent that restart.
        let data_dir = self.data_dir.clone();
        let why = alarm.clone();
        // Write the marker file on the blocking pool, so that this thread can keep the peer
        // connections alive meanwhile.
        let _ = task::spawn_blocking(move || divergence::note(&data_dir, &why)).await;

        // Sends the peers the reason for stopping, so that their status can show it after
        // this process has exited.
        let _ = tokio::time::timeout(CLOSE_REASON_MAX, self.plane.close_for_good(&reason)).await;
        let _ = self.channels.fatal.try_send(Fatal::Alarm(alarm));
    }

    fn now(&self) -> Now {
        Now { tick: Tick(u64::try_from(self.started.elapsed().as_micros()).unwrap_or(u64::MAX)), wall_ms: now_ms() }
    }

    fn tick_of(&self, moment: Instant) -> Tick {
        Tick(u64::try_from(moment.duration_since(self.started).as_micros()).unwrap_or(u64::MAX))
    }

    fn deadline(&self) -> Instant {
        let far = Instant::now() + SLEEP_MAX;
        let wanted = self.replica.next_deadline().map_or(far, |tick| self.started + Duration::from_micros(tick.0));
        let wanted = match &self.stepping_down {
            Some(stepping) => wanted.min(stepping.until),
            None => wanted,
        };
        wanted.min(far)
    }

    fn on_report(&mut self, report: LogReport) -> ControlFlow<()> {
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
                ControlFlow::Continue(())
            }
            LogReport::Refused => {
                self.replica.disk_done(self.now(), DiskReport::waiting_after(self.last_job_done));
                ControlFlow::Continue(())
            }
            LogReport::Measured(disk) => {
                self.replica.disk_measured(self.now(), disk);
                self.space.publish(&self.replica);
                ControlFlow::Continue(())
            }
            LogReport::Failed(cause) => {
                // No message or answer is sent from here on, so nothing that failed to sync can be
                // acknowledged.
                let _ = self.channels.fatal.try_send(Fatal::Log(cause));
                ControlFlow::Break(())
            }
        }
    }

    /// Handles `events` until the time budget of this loop iteration is spent, but at least one.
    fn on_events(&mut self, events: &mut Vec<PeerEvent>) {
        let mut waiting = events.drain(..);
        for event in waiting.by_ref() {
            self.on_peer(event);
            if !self.timer.step("a message from a peer") {
                break;
            }
        }

        let left = Vec::from_iter(waiting);
        events.extend(left);
    }

    /// Handles `inputs` until the time budget of this loop iteration is spent. The budget is
    /// checked after each input except an append, which is only queued.
    fn on_inputs(&mut self, inputs: &mut Vec<Input>) -> ControlFlow<()> {
        let now = self.now();
        let mut waiting = inputs.drain(..);
        for input in waiting.by_ref() {
            if let Input::Append(group, pending) = input {
                self.append(group, pending);
                continue;
            }

            let name = input.name();
            self.on_input(now, input)?;
            if !self.timer.step(name) {
                break;
            }
        }

        let left = Vec::from_iter(waiting);
        inputs.extend(left);
        ControlFlow::Continue(())
    }

    fn on_input(&mut self, now: Now, input: Input) -> ControlFlow<()> {
        match input {
            Input::Append(group, pending) => self.append(group, pending),
            Input::Appends(appends) => self.append_all(appends),
            Input::Proposals(collect) => self.append_all(collect()),
            Input::Request(request) => self.start_request(now, request),
            Input::Inspect(inspect) => inspect(&self.replica),
            Input::Report(report) => self.start_report(now, report),
            Input::JobDone(done) => self.replica.job_done(now, done),

            Input::SnapshotFetched { id, succeeded } => self.replica.snapshot_fetched(now, id, succeeded),
            Input::FileLost(file) => self.replica.file_lost(now, file),
            Input::SizeSurveyed(excess) => self.replica.size_surveyed(now, excess),
            Input::ArchiveKept(report) => self.replica.archive_kept(now, *report),
            Input::Bucket(call) => call(&mut self.replica, now),
            Input::StatesKept(kept) => self.replica.states_kept(now, kept),
            Input::CheckpointFetched { token, checkpoint } => {
                self.replica.fetched(now, token, checkpoint.map(|boxed| *boxed))
            }
            Input::Compared(said) => self.replica.compared(now, &said),
            Input::Damaged(damaged) => self.replica.note_damage(now, damaged),
            Input::Placements { own, peers } => self.replica.set_placements(&own, &peers),

            Input::Applied => self.maybe_report_applied(now),
            Input::Loaded { token, frames } => self.replica.loaded(now, token, frames),
            Input::StepDown(done) => self.step_down(now, done),
            Input::Stop => return ControlFlow::Break(()),
        }
        ControlFlow::Continue(())
    }

    /// Ends one iteration of the protocol loop: carries out the replica's pending effects and
    /// publishes its new state.
    fn turn_end(&mut self) {
        let now = self.now();
        self.maybe_report_readers(now);
        self.publish_peers();
        self.replica.flush(now);
        self.carry_out_effects(now);

        for line in self.replica.take_log_lines() {
            info!("{line}");
        }
        if let Some((node, rejection)) = self.replica.take_failed_hand_over() {
            warn!("{} has not taken over: {}", self.name_of(node), Failure::from(Refused::Rejected(rejection)).message);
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
        self.answered_units.clear();
        self.maybe_stepped_down();
    }

    fn name_of(&self, node: NodeId) -> String {
        let member = self.replica.members().and_then(|members| members.by_id(node.0));
        member.map_or_else(|| format!("unknown node {}", node.0), |member| member.name.clone())
    }
}

/// The reason why this node must stop permanently.
struct Closing {
    alarm: Alarm,
    /// The text to send to the peers.
    reason: String,
}

/// How long a node waits for its peers to receive its reason for stopping. This applies when the
/// node stops permanently because its log has diverged.
const CLOSE_REASON_MAX: Duration = Duration::from_secs(1);

/// The longest time for which the protocol thread sleeps.
const SLEEP_MAX: Duration = Duration::from_secs(1);
