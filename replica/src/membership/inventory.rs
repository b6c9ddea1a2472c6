//! The inventory: what every node must keep beside its log, and which members have it.
//!
//! Raft copies only the log. Named snapshots, the state of an embedded machine and the archive
//! replace trimmed parts of the log, and each node fetches them at its own pace. So a change of
//! voters waits until each joining node, and a majority of the new voters, has all of them.
//! Whatever is added during or after the change needs a majority of the new voters anyway.
//! The removal of a learner waits only while the learner may have the last copy of a file.
//!
//! An application may renew a snapshot faster than a joining node fetches it. So once a change
//! [waits](Wait) for a snapshot, later ones are treated as if the change were made: each needs a
//! majority of the new voters to be committed, and the joining node may lack it.
//!
//! A plain daemon in a cluster of embedded machines never has their state. It may become a voter,
//! but does not count towards that majority.
//!
//! The leader judges by the [reports](crate::replicate::follower_report) of the running members.
//! A member that is down does not count, because its disk may be gone.

use std::collections::BTreeSet;
use std::fmt;

use graven_protocol::inventory::{Shortfall, rebuilds_machine};
use graven_raft::{NodeId, Tick};

use super::change::ChangeRefused;
use super::{Member, MemberRole, Members};
use crate::Replica;
use crate::context::Context;
use crate::features::list::{KeptFiles, Tables};
use crate::offsets::LogOffset;
use crate::replicate::follower_report::{FollowerReports, MachineState, missing_files};

/// Whether a change of members may proceed if data is lost. Data is lost if every node must keep it
/// but no running member has it. This concerns snapshots, archive files and the state of an
/// embedded state machine. That state is also given up if too few voters run a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnLoss {
    Refuse,
    Proceed,
}

/// A change of voters that the leader has refused for a missing snapshot or state, and that its
/// caller keeps asking for.
#[derive(Debug)]
pub(crate) struct Wait {
    /// The voters after the change.
    pub(crate) voters: BTreeSet<NodeId>,
    /// Ids of the snapshots that were current when the wait began.
    snapshots: BTreeSet<u64>,
}

/// The leader's view of which members have the snapshots and archive files that every node must
/// keep.
#[derive(Clone, Copy)]
pub(crate) struct Inventory<'a> {
    reports: &'a FollowerReports,
    tables: &'a Tables,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Item<'a> {
    Snapshot { name: &'a str, id: u64 },
    MachineState,
    Archive { fingerprint: u64, files: u64 },
}

/// How much a member has of one required item: a named snapshot, the state machine's state, or the
/// archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Holding {
    /// The number of files that the member lacks; 0 if it has all of them.
    Lacks(u64),
    /// The member is running, but has not yet reported which files it has.
    Unknown,
    /// The member runs no state machine, so it has no state and will not fetch one.
    NoMachine,
    Down,
}

impl<'a> Inventory<'a> {
    pub(crate) fn new(reports: &'a FollowerReports, tables: &'a Tables) -> Inventory<'a> {
        Inventory { reports, tables }
    }

    pub(crate) fn begin_wait(self, voters: BTreeSet<NodeId>) -> Wait {
        Wait { voters, snapshots: self.tables.kept_snapshots().map(|(_, id)| id).collect() }
    }

    /// Checks that all required snapshots and archive files are held by each joining member of
    /// `next`, and by a majority of the voters of `next`. A joining member may lack the snapshots
    /// that are newer than `wait`.
    pub(crate) fn check_voters(
        self,
        ctx: &Context,
        now: Tick,
        next: &Members,
        on_loss: OnLoss,
        wait: Option<&Wait>,
    ) -> Result<(), ChangeRefused> {
        let items = self.items(ctx);
        if items.is_empty() {
            return Ok(());
        }

        let lost: Vec<u64> = items.iter().map(|item| self.lost_files(ctx, now, *item)).collect();
        if on_loss == OnLoss::Refuse && lost.iter().any(|files| *files > 0) {
            let items = items.iter().zip(&lost).filter(|(_, files)| **files > 0);
            return Err(ChangeRefused::Lost { items: items.map(|(item, _)| item.to_string()).collect() });
        }

        let voters = next.membership().voters;
        let mut complete = 0;
        let mut awaited = None;
        let mut daemon = None;
        let needs_machines = on_loss == OnLoss::Refuse && items.contains(&Item::MachineState);
        for member in next.present().filter(|member| voters.contains(&NodeId(member.id))) {
            let mut lacks = items.iter().zip(&lost).filter_map(|(item, lost)| {
                let files = match self.holding(ctx, now, member, *item) {
                    Holding::Lacks(files) => files,
                    Holding::Unknown | Holding::Down => item.files(),
                    Holding::NoMachine => 0,
                };
                (files > *lost).then_some((*item, files))
            });

            let required = lacks.clone().find(|(item, _)| !wait.is_some_and(|wait| wait.excuses(*item)));
            if let Some((item, files)) = required.filter(|_| member.role == MemberRole::Joining) {
                return Err(item.lacked_by(member, files));
            }

            match lacks.next().map(|(item, files)| item.lacked_by(member, files)) {
                None if needs_machines && self.holding(ctx, now, member, Item::MachineState) == Holding::NoMachine => {
                    daemon = Some(ChangeRefused::NoMachine { name: member.name.clone() });
                }
                None => complete += 1,
                Some(refusal) if awaited.is_none() || is_running(ctx, now, member) => awaited = Some(refusal),
                Some(_) => {}
            }
        }
        awaited.or(daemon).filter(|_| 2 * complete <= voters.len()).map_or(Ok(()), Err)
    }

    /// Checks that a running learner that `next` removes does not have the last copy of a file.
    /// Nodes fetch files only from members.
    pub(crate) fn check_removed_learner(self, ctx: &Context, now: Tick, next: &Members) -> Result<(), ChangeRefused> {
        let mut members = ctx.members.newest().into_iter().flat_map(Members::present);
        let Some(learner) = members.find(|member| next.by_name(&member.name).is_none()) else { return Ok(()) };

        for item in self.items(ctx) {
            let may_have_files = match self.holding(ctx, now, learner, item) {
                Holding::Lacks(files) => files < item.files(),
                Holding::Unknown => true,
                Holding::NoMachine | Holding::Down => false,
            };
            let holding = |member: &Member| self.holding(ctx, now, member, item);
            if !may_have_files || next.present().any(|member| holding(member) == Holding::Lacks(0)) {
                continue;
            }

            let lacks = |member: &&Member| matches!(holding(member), Holding::Lacks(_) | Holding::NoMachine);
            if let Some(lacking) = next.present().find(lacks) {
                return Err(ChangeRefused::LastCopy {
                    learner: learner.name.clone(),
                    lacking: lacking.name.clone(),
                    item: item.to_string(),
                });
            }
        }
        Ok(())
    }

    /// Lists the snapshots that have too few copies: a running member lacks them, or no majority of
    /// the voters has them. The embedded state machine's state counts as a snapshot here. A running
    /// member that has not reported yet is assumed to have a copy.
    ///
    /// The archive is left out, because each node reports its missing files in its status.
    fn shortfalls(self, ctx: &Context, now: Tick) -> Vec<Shortfall> {
        let Some(members) = ctx.members.newest() else { return Vec::new() };
        let voters = &ctx.core.membership().voters;

        let shortfall = |item: Item<'_>| {
            let may_have =
                |member: &&Member| matches!(self.holding(ctx, now, member, item), Holding::Lacks(0) | Holding::Unknown);
            let is_voter = |member: &&Member| voters.contains(&NodeId(member.id));
            let copies = members.present().filter(is_voter).filter(may_have).count();
            let lacking = members.present().filter(|member| self.reports_lack(ctx, now, member, item));
            let lacking = Vec::from_iter(lacking.map(|member| member.name.clone()));

            (2 * copies <= voters.len() || !lacking.is_empty()).then(|| Shortfall {
                item: item.to_string(),
                copies: copies as u64,
                voters: voters.len() as u64,
                is_lost: self.lost_files(ctx, now, item) > 0,
                lacking,
                is_checkpoint: false,
            })
        };
        self.items(ctx).into_iter().filter(|item| !matches!(item, Item::Archive { .. })).filter_map(shortfall).collect()
    }

    /// Whether `member` is running and has reported that it lacks `item`. The state machine's state
    /// counts as lacking only if the member has reported it as missing. An outdated report that the
    /// member had the state does not show that it is gone.
    fn reports_lack(self, ctx: &Context, now: Tick, member: &Member, item: Item<'_>) -> bool {
        let is_current = item != Item::MachineState
            || self.reports.machine_of(ctx, NodeId(member.id)) == Some(MachineState::Missing);
        is_current && matches!(self.holding(ctx, now, member, item), Holding::Lacks(1..))
    }

    /// Everything that each node must keep beside its log, according to all log entries, committed
    /// or not.
    fn items(self, ctx: &Context) -> Vec<Item<'a>> {
        let snapshots = self.tables.kept_snapshots().map(|(name, id)| Item::Snapshot { name, id });
        let mut items: Vec<Item<'a>> = snapshots.collect();

        let is_embedded = ctx.config.state_machine || self.tables.machine.latest().is_present();
        let is_trimmed = self.tables.trims.latest().first_offset > LogOffset::ZERO;
        if is_embedded && is_trimmed {
            items.push(Item::MachineState);
        }

        if let Some(KeptFiles { fingerprint, files }) = self.tables.kept_files() {
            items.push(Item::Archive { fingerprint, files });
        }
        items
    }

    /// Counts the files of `item` (a snapshot, the state machine's state or the archive) that each
    /// running member lacks, and returns the minimum. Returns 0 as long as some running member has
    /// not reported.
    fn lost_files(self, ctx: &Context, now: Tick, item: Item<'_>) -> u64 {
        let members = ctx.members.newest().into_iter().flat_map(Members::present);
        let lacking = members.filter_map(|member| match self.holding(ctx, now, member, item) {
            Holding::Lacks(files) => Some(files),
            Holding::Unknown => Some(0),
            Holding::NoMachine | Holding::Down => None,
        });
        lacking.min().unwrap_or(item.files())
    }

    fn holding(self, ctx: &Context, now: Tick, member: &Member, item: Item<'_>) -> Holding {
        let node = NodeId(member.id);
        if !is_running(ctx, now, member) {
            return Holding::Down;
        }
        let Some(report) = self.reports.of(ctx, node) else { return Holding::Unknown };

        match item {
            Item::Snapshot { id, .. } => Holding::Lacks(u64::from(!report.held.contains(&id))),
            Item::MachineState => {
                let Some(state) = self.reports.machine_of(ctx, node) else { return Holding::NoMachine };

                // A member can rebuild its state machine if its log continues where its snapshot
                // ends. Do not trust a report that says so if this leader may since have replaced
                // the member's log by a checkpoint.
                let reaches_own_log =
                    matches!(state, MachineState::ReachesLog { as_of } if as_of >= ctx.core.base().index);
                let covers_trims = rebuilds_machine(Some(report.snapshot), self.tables.trims.latest().first_offset.0);
                Holding::Lacks(u64::from(!reaches_own_log && !covers_trims))
            }
            Item::Archive { fingerprint, files } => {
                let missing = missing_files(self.reports.archive_of(ctx, node), fingerprint, files);
                missing.map_or(Holding::Unknown, Holding::Lacks)
            }
        }
    }
}

impl Wait {
    fn excuses(&self, item: Item<'_>) -> bool {
        matches!(item, Item::Snapshot { id, .. } if !self.snapshots.contains(&id))
    }
}

impl Item<'_> {
    fn files(self) -> u64 {
        match self {
            Item::Snapshot { .. } | Item::MachineState => 1,
            Item::Archive { files, .. } => files,
        }
    }

    fn lacked_by(self, member: &Member, files: u64) -> ChangeRefused {
        let name = member.name.clone();
        match self {
            Item::Snapshot { .. } | Item::MachineState => ChangeRefused::Lacks { name, item: self.to_string() },
            Item::Archive { .. } => ChangeRefused::LacksArchive { name, files },
        }
    }
}

impl fmt::Display for Item<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Item::Snapshot { name, .. } => write!(out, "the snapshot {name}"),
            Item::MachineState => out.write_str("the state of the embedded machine"),
            Item::Archive { .. } => out.write_str("the whole archive"),
        }
    }
}

/// Whether `member` has answered this leader within an election timeout. A new leader assumes so.
fn is_running(ctx: &Context, now: Tick, member: &Member) -> bool {
    let node = NodeId(member.id);
    let timeout_us = ctx.core.peer_timeout_us(node);
    node == ctx.id()
        || ctx.core.progress().any(|follower| follower.node == node && now.since(follower.heard) < timeout_us)
}

impl Replica {
    /// Lists the data that has too few copies: a running member lacks it, or no majority of the
    /// voters has it. This covers named snapshots and the state of an embedded state machine. Also
    /// lists the checkpoint that a follower needs, if this node has lost it. `None` unless this
    /// node leads.
    #[must_use]
    pub fn shortfalls(&self, now: Tick) -> Option<Vec<Shortfall>> {
        if !self.leads() {
            return None;
        }

        let mut shortfalls = Inventory::new(&self.reports, &self.tables).shortfalls(&self.ctx, now);
        if self.installs.lacks_checkpoint() {
            let own = self.ctx.members.newest().and_then(|members| members.by_id(self.ctx.id().0));
            shortfalls.push(Shortfall {
                item: "the checkpoint at which its log begins".to_owned(),
                copies: 0,
                voters: self.ctx.core.membership().voters.len() as u64,
                is_lost: false,
                lacking: Vec::from_iter(own.map(|member| member.name.clone())),
                is_checkpoint: true,
            });
        }
        Some(shortfalls)
    }

    /// Whether this node leads, and new voters would need snapshots or archive files in addition to
    /// the log.
    #[must_use]
    pub fn has_inventory(&self) -> bool {
        self.leads() && !Inventory::new(&self.reports, &self.tables).items(&self.ctx).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use graven_raft::{Index, Message, Report};
    use graven_wal::sim::SimDisk;

    use super::*;
    use crate::testing::{START, TestNode};

    #[test]
    fn a_member_without_a_state_is_named_and_a_daemon_is_no_copy() {
        let mut leader = TestNode::start(&SimDisk::new(1), 3, START);
        leader.replica.tables.trims.change(|trims| trims.first_offset = LogOffset(1));
        let mut lacking_after = |node: u64, state: MachineState| {
            let report = Report { wall_ms: START.wall_ms, snapshot: 0, held: vec![state.encode()] };
            let message = Message::Report { term: leader.replica.view().term, report };
            leader.replica.receive(leader.now, NodeId(node), message);

            let shortfalls = leader.replica.shortfalls(leader.now.tick).expect("the node leads");
            Vec::from_iter(shortfalls.into_iter().map(|shortfall| (shortfall.copies, shortfall.lacking)))
        };

        let whole = MachineState::ReachesLog { as_of: Index(1) };
        assert_eq!(lacking_after(2, whole), []);
        // The leader is a plain daemon, so only n2 has a state.
        assert_eq!(lacking_after(3, MachineState::Missing), [(1, vec!["n3".to_owned()])]);
        assert_eq!(lacking_after(3, whole), []);
    }
}
