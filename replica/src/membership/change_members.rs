//! Membership changes, on the leader's side.
//!
//! A request results in one or two log entries. A change of voters first creates a joint
//! membership. Once the joint membership is committed, the leader completes the change
//! automatically (Raft paper 6; thesis 4.3); if the leader fails in between, the next leader
//! completes the change. The request is answered when its last entry is committed.
//!
//! [`Members::changed`] computes the new members; this module decides when the change may start. A
//! learner becomes a voter only after it has [caught up](super::catch_up). A change of voters
//! starts only after a majority of the new voters has answered a heartbeat sent after the request.
//! Otherwise the new voters might have no quorum, not even to revert the change. They must also
//! have the files of the [inventory](super::inventory).

use std::collections::BTreeSet;

use graven_frame::Kind;
use graven_raft::{Follower, NodeId, ProposeError, Tick};

use crate::context::{Context, ControlEntry};
use crate::effect::{Answer, Now, Rejection, RequestId};
use crate::membership::catch_up::CatchUps;
use crate::membership::change::{ChangeRefused, MemberChange};
use crate::membership::inventory::{Inventory, OnLoss, Wait};
use crate::membership::{MemberRole, Members};
use crate::replicate::follower_lag::entries_lacking;

/// While a membership change waits for the new voters to fetch snapshots and archive files, the
/// leader checks their progress at most this often. Followers do not report more often.
const RECHECK_US: u64 = 50_000;
/// A change of voters stops waiting for files when nobody has asked for it for this long. The
/// command asks again within seconds, even over the longest path.
const WAIT_LAPSES_US: u64 = 10_000_000;

#[derive(Debug, Default)]
pub(crate) struct MembershipChange {
    /// A change of voters that waits for a majority of the new voters to answer a heartbeat.
    asking: Option<Asking>,
    /// The client request for a membership change that is answered once the current joint
    /// membership is completed.
    pub(crate) joint: Option<RequestId>,
    catch_ups: CatchUps,
    /// The change that waits for files, and when that wait lapses.
    wait: Option<(Wait, Tick)>,
}

#[derive(Debug)]
struct Asking {
    request: RequestId,
    change: MemberChange,
    /// The sequence number of the latest heartbeat when the membership change was requested. A
    /// voter counts as alive only if it answers a later heartbeat.
    round: u64,
    until: Tick,
    on_loss: OnLoss,
    /// The earliest time at which to check again whether the new voters have the required snapshots
    /// and archive files.
    recheck_at: Tick,
}

impl MembershipChange {
    pub(crate) fn is_asking(&self) -> bool {
        self.asking.is_some()
    }

    pub(crate) fn deadline(&self) -> Option<Tick> {
        self.asking.as_ref().map(|asking| asking.until)
    }

    /// Handles a request to change the members. Returns the new members if they can be proposed
    /// immediately.
    pub(crate) fn request(
        &mut self,
        ctx: &mut Context,
        inventory: Inventory<'_>,
        now: Now,
        request: RequestId,
        change: &MemberChange,
        on_loss: OnLoss,
    ) -> Option<Members> {
        if let Some(rejection) = ctx.not_serving() {
            ctx.answer(request, Err(rejection));
            return None;
        }
        if self.asking.is_some() {
            ctx.answer(request, Err(Rejection::MembersChanging));
            return None;
        }

        // Delays an answer for which no log entry is written. Such an answer relies on this
        // leader's view of the members, so it must wait until a quorum has confirmed the leader.
        let defer = |ctx: &mut Context, answer| ctx.defer_answers(now, ctx.members.index(), vec![(request, answer)]);
        match self.validate(ctx, now, change) {
            Ok(Some(next)) if ctx.core.membership().voters == next.membership().voters => {
                match inventory.check_removed_learner(ctx, now.tick, &next) {
                    Err(why) if on_loss == OnLoss::Refuse => defer(ctx, Err(Rejection::Change(Box::new(why)))),
                    _ => return Some(next),
                }
            }
            Ok(Some(_)) => self.ask_voters(ctx, now, request, change, on_loss),
            Ok(None) => defer(ctx, Ok(Answer::MembersChanged)),
            Err(rejection @ Rejection::MembersChanging) => ctx.answer(request, Err(rejection)),
            Err(rejection) => defer(ctx, Err(rejection)),
        }
        None
    }

    /// Validates `change` and returns the members to propose; `None` if the change is already made.
    fn validate(&self, ctx: &Context, now: Now, change: &MemberChange) -> Result<Option<Members>, Rejection> {
        let Some(members) = ctx.members.newest() else { return Err(Rejection::MembersChanging) };
        if members.is_joint() || !ctx.core.may_change_membership() {
            return Err(Rejection::MembersChanging);
        }

        let refused = |why: ChangeRefused| Rejection::Change(Box::new(why));
        let next = members.changed(change).map_err(refused)?;
        if next == *members {
            return Ok(None);
        }

        self.check_caught_up(ctx, now, &next).map_err(refused)?;
        Ok(Some(next))
    }

    fn ask_voters(&mut self, ctx: &mut Context, now: Now, request: RequestId, change: &MemberChange, on_loss: OnLoss) {
        let timeouts_us = ctx.core.progress().map(|follower| ctx.core.peer_timeout_us(follower.node));
        let until = now.tick.after(timeouts_us.max().unwrap_or(ctx.config.raft.election_us));
        let round = ctx.core.heartbeat_round();
        self.asking = Some(Asking { request, change: change.clone(), round, until, on_loss, recheck_at: now.tick });

        // Start a linearizable read (ReadIndex) only because it triggers an immediate round of
        // heartbeats. If the read is refused, the next regular heartbeat serves the same purpose.
        let id = ctx.next_round();
        let _ = ctx.core.read(now.tick, id);
    }

    /// Returns the pending change of voters once a majority of the new voters has answered a
    /// heartbeat, and has the required snapshots and archive files. Refuses the request after an
    /// election timeout.
    pub(crate) fn next_asked(
        &mut self,
        ctx: &mut Context,
        inventory: Inventory<'_>,
        now: Now,
    ) -> Option<(RequestId, Members)> {
        let mut asking = self.asking.take_if(|asking| now.tick >= asking.recheck_at.min(asking.until))?;
        let rejection = match self.validate(ctx, now, &asking.change) {
            Ok(Some(next)) => match self.check_voters(&mut asking, ctx, inventory, now.tick, &next) {
                Ok(()) => return Some((asking.request, next)),
                Err(_) if now.tick < asking.until => {
                    self.asking = Some(asking);
                    return None;
                }
                Err(why) => Rejection::Change(Box::new(why)),
            },
            // The membership changed while this request waited for heartbeat replies, so the client
            // has to repeat the request.
            Ok(None) => Rejection::MembersChanging,
            Err(rejection) => rejection,
        };
        ctx.answer(asking.request, Err(rejection));
        None
    }

    /// Checks that enough voters of the membership `next` are alive, and have the required
    /// snapshots and archive files.
    fn check_voters(
        &mut self,
        asking: &mut Asking,
        ctx: &Context,
        inventory: Inventory<'_>,
        now: Tick,
        next: &Members,
    ) -> Result<(), ChangeRefused> {
        check_alive(ctx, asking.round, next)?;
        asking.recheck_at = now.after(RECHECK_US);

        let voters = next.membership().voters;
        let wait = self.wait.take().filter(|(wait, lapses)| wait.voters == voters && now < *lapses);
        let wait = wait.map(|(wait, _)| wait);
        let checked = inventory.check_voters(ctx, now, next, asking.on_loss, wait.as_ref());

        if let Err(ChangeRefused::Lacks { .. }) = checked {
            let wait = wait.unwrap_or_else(|| inventory.begin_wait(voters));
            self.wait = Some((wait, now.after(WAIT_LAPSES_US)));
        }
        checked
    }

    /// The voters after the change that waits for files. A majority of them must have a new
    /// snapshot too, before it is committed.
    pub(crate) fn awaited_voters(&self, now: Tick) -> Option<&BTreeSet<NodeId>> {
        self.wait.as_ref().filter(|(_, lapses)| now < *lapses).map(|(wait, _)| &wait.voters)
    }

    /// Checks that each new voter has nearly the whole log. Otherwise appends would have to wait
    /// while the new voters catch up (thesis 4.2.1).
    fn check_caught_up(&self, ctx: &Context, now: Now, next: &Members) -> Result<(), ChangeRefused> {
        let last = ctx.log.last().index;
        for joining in next.nodes.iter().filter(|member| member.role == MemberRole::Joining) {
            let follower = follower(ctx, joining.id);
            let timeout_us = ctx.core.peer_timeout_us(NodeId(joining.id));
            let alive = follower.is_some_and(|follower| now.tick.since(follower.heard) < timeout_us);

            if !(alive && self.catch_ups.has_caught_up(&ctx.core, now.tick, NodeId(joining.id))) {
                let name = joining.name.clone();
                return Err(match follower.and_then(|follower| entries_lacking(&follower, last)) {
                    Some(entries) => ChangeRefused::Behind { name, entries, alive },
                    None => ChangeRefused::NotHeard { name, entries_max: last.0 },
                });
            }
        }
        Ok(())
    }

    /// If the newest membership is joint and committed, returns the final members that this leader
    /// must propose next. An earlier leader may have started the change.
    pub(crate) fn settled(&self, ctx: &Context) -> Option<Members> {
        if !ctx.core.may_change_membership() {
            return None;
        }
        ctx.members.newest().filter(|members| members.is_joint()).map(Members::settled)
    }

    /// Fails the pending membership request after a loss of leadership. The next leader may still
    /// complete or undo a change that is in the log.
    pub(crate) fn deposed(&mut self, ctx: &mut Context, rejection: &Rejection) {
        self.catch_ups = CatchUps::default();
        self.wait = None;
        if let Some(asking) = self.asking.take() {
            let not_leader = ctx.not_leader();
            ctx.replies.ready.push((asking.request, Err(not_leader)));
        }
        if let Some(request) = self.joint.take() {
            ctx.replies.ready.push((request, Err(rejection.clone())));
        }
    }

    /// Follows the progress of the learners, to decide later whether they have caught up.
    pub(crate) fn watch_learners(&mut self, ctx: &Context, now: Tick) {
        if ctx.leads() {
            self.catch_ups.update(&ctx.core, now);
        }
    }
}

/// Checks that a majority of the new voters has answered a heartbeat with a sequence number above
/// `asked_in`. Otherwise the change could leave the cluster without a quorum, for example by
/// removing a live node while another is dead.
fn check_alive(ctx: &Context, asked_in: u64, next: &Members) -> Result<(), ChangeRefused> {
    let voters = next.membership().voters;
    let is_alive =
        |node: &NodeId| *node == ctx.id() || follower(ctx, node.0).is_some_and(|follower| follower.round > asked_in);
    let alive = voters.iter().filter(|node| is_alive(node)).count();
    let needed = voters.len() / 2 + 1;
    if alive < needed {
        return Err(ChangeRefused::NoQuorum { alive, voters: voters.len(), needed });
    }
    Ok(())
}

fn follower(ctx: &Context, id: u64) -> Option<Follower> {
    ctx.core.progress().find(|follower| follower.node.0 == id)
}

pub(crate) fn member_entry(next: &Members) -> Result<ControlEntry, Rejection> {
    let body = next
        .encode()
        .map_err(|error| Rejection::Change(Box::new(ChangeRefused::Encoding { reason: error.to_string() })))?;
    Ok(ControlEntry { kind: Kind::Membership, body, membership: Some(next.membership()) })
}

/// Maps the Raft core's refusal of a membership entry to the rejection that the client gets.
pub(crate) fn not_changed(error: &ProposeError) -> Rejection {
    match error {
        ProposeError::Transferring { .. } => Rejection::Transferring,
        ProposeError::NotLeader { leader } => Rejection::NotLeader { leader: *leader },
        _ => Rejection::MembersChanging,
    }
}
