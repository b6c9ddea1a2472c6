//! Status reports from followers to the leader: their clocks, snapshots, archive files and free
//! disk space.
//!
//! Consensus does not depend on reports. The leader uses them only to choose what to propose: how
//! far to trim the log, and which timestamps are plausible. Reports are periodic, so a lost one
//! does not matter.

use std::collections::BTreeMap;

use graven_protocol::inventory::rebuilds_machine;
use graven_raft::{Index, Message, NodeId, Report, Tick};

use crate::context::Context;
use crate::effect::{Effect, Now};
use crate::histories::ColdCopy;
use crate::offsets::LogOffset;

/// Interval between a follower's status reports to the leader. The interval can be long, because
/// the trims that depend on the reports are not urgent.
const REPORT_EVERY_US: u64 = 1_000_000;
/// The age up to which a report shows what a follower runs. One lost report is tolerated.
const RECENT_US: u64 = 3 * REPORT_EVERY_US;
/// Shorter interval between a follower's status reports to the leader, used while the reported
/// state keeps changing.
const NEWS_EVERY_US: u64 = 50_000;
/// Maximum number of snapshot ids that the leader accepts from one follower's report. The snapshot
/// catalogue never holds more snapshots than this.
pub(crate) const HELD_MAX: usize = 256;
/// A marker in a report's list of ids; no id is 0. The follower's last index and its spare bytes of
/// disk space come after the marker. These two numbers have no fields of their own, because the
/// message's format is released and cannot change.
const ROOM_FOLLOWS: u64 = 0;
/// The number that stands for [`MachineState::Missing`] in a status report. The report has no field
/// for it, so it is sent among the snapshot ids. [`MachineState::ReachesLog`] is sent as
/// `MACHINE_STATE + 1 + as_of`.
const MACHINE_STATE: u64 = 0xFFFF_F000_0000_0000;

/// Whether a node can rebuild the state of its embedded machine from its own files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MachineState {
    Missing,
    /// The node can rebuild its state machine, because its log begins at or before its newest
    /// snapshot. `as_of` is the node's last readable index at the time of the report.
    ReachesLog {
        as_of: Index,
    },
}

impl MachineState {
    pub(crate) fn encode(self) -> u64 {
        match self {
            MachineState::Missing => MACHINE_STATE,
            MachineState::ReachesLog { as_of } => MACHINE_STATE + 1 + as_of.0,
        }
    }

    /// The inverse of `encode`; `None` if `number` does not encode a `MachineState`. `last` is the
    /// leader's last log index. A follower cannot be beyond it, so a number with a higher `as_of`
    /// must mean something else.
    fn decode(number: u64, last: Index) -> Option<MachineState> {
        match number.checked_sub(MACHINE_STATE)?.checked_sub(1).map(Index) {
            None => Some(MachineState::Missing),
            Some(as_of) => (as_of <= last).then_some(MachineState::ReachesLog { as_of }),
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct ReceivedReport {
    pub(crate) at: Now,
    pub(crate) report: Report,
    /// The total of bytes written to the leader's log at which the follower has no room left for
    /// new data; see the [account](crate::space::account) of disk space. `None` if the follower has
    /// not reported its free space.
    pub(crate) limit: Option<i64>,
    /// Whether the follower lags so far that `limit` may overstate its free disk space. Only some
    /// of the entries that it must still store were subtracted.
    pub(crate) is_far_behind: bool,
}

/// This node's own status report, and the status reports that it has received from followers while
/// it is the leader.
#[derive(Debug, Default)]
pub(crate) struct FollowerReports {
    /// What this node reports to its leader about the snapshots that it stores.
    own: Report,
    /// What this node reports about its archive files; see `features/archive/holders.rs`.
    archive: Vec<u64>,
    /// Whether this node's log begins at or before the newest snapshot of its state machine, so
    /// that there is no gap between them.
    state_reaches_log: bool,
    has_news: bool,
    sent: Option<Tick>,
    /// The latest status report of each follower, as received by this leader in its current term.
    heard: BTreeMap<NodeId, ReceivedReport>,
}

impl FollowerReports {
    /// Creates the state at startup. `held` are the ids of the stored named snapshots, and
    /// `snapshot` is the offset of the state machine's newest snapshot.
    pub(crate) fn new(held: &[u64], snapshot: LogOffset) -> FollowerReports {
        let own = Report { wall_ms: 0, snapshot: snapshot.0, held: held.to_vec() };
        FollowerReports { own, ..FollowerReports::default() }
    }

    pub(crate) fn change(&mut self, change: impl FnOnce(&mut Report)) {
        let before = self.own.clone();
        change(&mut self.own);
        self.has_news |= self.own != before;
    }

    pub(crate) fn note_news(&mut self) {
        self.has_news = true;
    }

    /// Makes the next report due at once.
    pub(crate) fn hurry(&mut self) {
        self.sent = None;
    }

    pub(crate) fn set_archive(&mut self, held: Vec<u64>) {
        self.has_news |= self.archive != held;
        self.archive = held;
    }

    /// Notes the offset at which this node's log begins; `None` while a checkpoint may be about to
    /// replace the log.
    pub(crate) fn set_log_front(&mut self, front: Option<LogOffset>) {
        let reaches_log = front.is_some_and(|front| rebuilds_machine(Some(self.own.snapshot), front.0));
        self.has_news |= self.state_reaches_log != reaches_log;
        self.state_reaches_log = reaches_log;
    }

    /// What `node` has reported about its state machine; `None` if it has none, or has not told.
    pub(crate) fn machine_of(&self, ctx: &Context, node: NodeId) -> Option<MachineState> {
        if node != ctx.id() {
            let numbers = &self.heard.get(&node)?.report.held;
            return numbers.iter().find_map(|number| MachineState::decode(*number, ctx.log.last().index));
        }

        let reaches_log = MachineState::ReachesLog { as_of: ctx.log.readable().index };
        ctx.config.state_machine.then_some(if self.state_reaches_log { reaches_log } else { MachineState::Missing })
    }

    /// The nodes that run a state machine: this node, and followers that have just reported one.
    pub(crate) fn running_machines(&self, ctx: &Context, now: Tick) -> impl Iterator<Item = NodeId> {
        let recent = self.heard.iter().filter(move |(_, heard)| now.since(heard.at.tick) < RECENT_US);
        recent.map(|(node, _)| *node).chain([ctx.id()]).filter(move |node| self.machine_of(ctx, *node).is_some())
    }

    /// The last status report of `node`, which may be this node.
    pub(crate) fn of(&self, ctx: &Context, node: NodeId) -> Option<&Report> {
        if node == ctx.id() { Some(&self.own) } else { self.heard.get(&node).map(|heard| &heard.report) }
    }

    /// The undecoded list of numbers in the last status report of `node`. The list encodes, among
    /// other things, which archive files that node stores.
    pub(crate) fn archive_of(&self, ctx: &Context, node: NodeId) -> &[u64] {
        if node == ctx.id() { &self.archive } else { self.heard.get(&node).map_or(&[], |heard| &heard.report.held) }
    }

    pub(crate) fn own(&self) -> &Report {
        &self.own
    }

    /// The followers' status reports that this node has received since it became the leader.
    pub(crate) fn heard(&self) -> &BTreeMap<NodeId, ReceivedReport> {
        &self.heard
    }

    /// The time at which this follower's next status report is due. A report is due immediately if
    /// the current leader has not been sent any yet.
    fn due(&self) -> Tick {
        let every = if self.has_news { NEWS_EVERY_US } else { REPORT_EVERY_US };
        self.sent.map_or(Tick(0), |sent| sent.after(every))
    }

    /// Sends this follower's first status report to a new leader immediately. The leader accepts no
    /// appends until a majority of the nodes have reported their clocks.
    pub(crate) fn maybe_greet(&mut self, ctx: &mut Context, now: Now) {
        if self.sent.is_none() {
            self.maybe_send(ctx, now);
        }
    }

    pub(crate) fn maybe_send(&mut self, ctx: &mut Context, now: Now) {
        let Some(leader) = ctx.core.leader().filter(|leader| *leader != ctx.id()) else { return };
        if self.deadline(ctx).is_none_or(|due| due > now.tick) {
            return;
        }

        let mut report = Report { wall_ms: now.wall_ms, ..self.own.clone() };
        report.held.extend(&self.archive);
        report.held.extend(self.machine_of(ctx, ctx.id()).map(MachineState::encode));
        report.held.extend(ctx.cold_copy.map(ColdCopy::reported));
        report.held.sort_unstable();
        if let Some(spare) = ctx.space.report_spare() {
            report.held.extend([ROOM_FOLLOWS, ctx.log.last().index.0, spare.cast_unsigned()]);
        }

        self.sent = Some(now.tick);
        self.has_news = false;
        let message = Message::Report { term: ctx.core.term(), report };
        ctx.effects.push_back(Effect::Send { to: leader, message });
    }

    /// The time at which [`FollowerReports::maybe_send`] must be called.
    pub(crate) fn deadline(&self, ctx: &Context) -> Option<Tick> {
        let follows = ctx.core.leader().is_some_and(|leader| leader != ctx.id());
        follows.then(|| self.due())
    }

    pub(crate) fn receive(&mut self, ctx: &Context, now: Now, from: NodeId, mut report: Report) {
        let known = ctx.members.newest().is_some_and(|members| members.present().any(|member| member.id == from.0));
        if ctx.leads() && known {
            let mut limit = None;
            let mut is_far_behind = false;
            if let [.., ROOM_FOLLOWS, index, spare] = report.held[..] {
                let index = Index(index);
                limit = Some(ctx.space.limit_of(index, spare.cast_signed()));
                is_far_behind = ctx.space.is_far_behind(index);
                report.held.truncate(report.held.len() - 3);
            }

            report.held.truncate(HELD_MAX);
            self.heard.insert(from, ReceivedReport { at: now, report, limit, is_far_behind });
        }
    }

    /// Discards the received status reports after a change of leader, and schedules this node's own
    /// report to the new leader.
    pub(crate) fn forget(&mut self) {
        self.heard.clear();
        self.sent = None;
    }
}

/// The number of archive files that a node lacks; `None` if the node has not reported on the
/// current list of archive files. That list has the hash `fingerprint` and the length `files`. The
/// node reports the hash plus the number that it lacks, as one of the numbers in `reported`.
pub(crate) fn missing_files(reported: &[u64], fingerprint: u64, files: u64) -> Option<u64> {
    reported.iter().map(|number| number.wrapping_sub(fingerprint)).filter(|missing| *missing <= files).min()
}
