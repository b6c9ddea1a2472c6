//! Requests about membership and leadership: `graven member` and `graven transfer`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use graven_net::server::{
    Caller, ErrorCode, Failure, MemberChange, MemberEntry, MemberList, MemberRole as Shown, Request, Response,
};
use graven_protocol::inventory::{ChangeAllowingLoss, ForgetMachine, ListShortfalls, Shortfall};
use graven_raft::{NodeId, Role, Tick};
use graven_replica::membership::{Member, MemberRole};
use graven_replica::{Answer, Rejection, Replica};

use crate::context::{NodeContext, ReplicatedLog};
use crate::disk::file_checks::DELETION_NOTICED;
use crate::requests::ask::{ask, inspect};
use crate::requests::refused::Refused;
use crate::service::access::audit::describe_members;
use crate::service::operations::execute::{Change, Execute, Target};

/// How long a leadership transfer is retried if the target is alive but does not take over. Shorter
/// than the clients' request timeout.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Transfers the leadership to the node named `node`, and returns when that node leads. Fails
/// unless this node is the leader.
pub(crate) async fn transfer(log: &ReplicatedLog, node: &str) -> Result<Answer, Refused> {
    let member = log.members.borrow().by_name(node).map(|member| member.id);
    let Some(id) = member else {
        let message = format!("no node is named {node}; `graven status` lists them");
        return Err(Failure::refused(ErrorCode::Usage, message).into());
    };

    // Pause between two transfer attempts so that appends can proceed. The leader refuses appends
    // during a leadership transfer.
    let pause = 2 * Duration::from_millis(log.local.config.raft.election_ms);
    let until = Instant::now() + TRANSFER_TIMEOUT;
    loop {
        match ask(log, move |replica, now, request| replica.transfer(now, request, NodeId(id))).await {
            // The transfer timed out, probably because the target node's disk or CPU was busy.
            // Another attempt may succeed.
            Err(Refused::Rejected(Rejection::TransferLate)) if Instant::now() + pause < until => {}
            answered => return answered,
        }
        tokio::time::sleep(pause).await;
    }
}

/// Changes the membership on this node's own initiative and waits for the commit. Fails unless this
/// node is the leader.
pub(crate) async fn change_members(log: &ReplicatedLog, change: MemberChange) -> Result<(), Failure> {
    self::change(log, change).await.map(drop).map_err(Failure::from)
}

/// Changes the membership and waits for the commit. Fails unless this node is the leader.
pub(crate) async fn change(log: &ReplicatedLog, change: MemberChange) -> Result<Answer, Refused> {
    await_file_checks(log, &change).await;
    ask(log, move |replica, now, request| replica.change_members(now, request, &change)).await
}

/// Whether `request` repeats the addition of a member that has a vote by now. That changes nothing,
/// but its audit event would read as if the member were a learner again.
pub(crate) fn adds_a_voter_again(log: &ReplicatedLog, request: &Request) -> bool {
    let Request::ChangeMembers(MemberChange::Add(new) | MemberChange::AddInPlace { new, .. }) = request else {
        return false;
    };
    log.members.borrow().by_id(new.id).is_some_and(Member::votes)
}

/// Waits before a change of voters, so that members can report snapshot or archive files that were
/// just deleted. The leader uses these reports to check that the change loses no such file.
async fn await_file_checks(log: &ReplicatedLog, change: &MemberChange) {
    let changes_voters =
        matches!(change, MemberChange::Promote { .. } | MemberChange::Remove { .. } | MemberChange::Replace { .. });
    if changes_voters && inspect(log, Replica::has_inventory).await.is_ok_and(|has_inventory| has_inventory) {
        tokio::time::sleep(DELETION_NOTICED).await;
    }
}

impl Execute for ChangeAllowingLoss {
    fn change(&self) -> Option<Change> {
        Some(Change::new("members", Target::Other(format!("{}, allowing loss", describe_members(&self.0)))))
    }

    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<(), Refused> {
        let ChangeAllowingLoss(change) = self;
        await_file_checks(&context.log, &change).await;
        ask(&context.log, move |replica, now, request| replica.change_members_allowing_loss(now, request, &change))
            .await
            .map(drop)
    }
}

impl Execute for ForgetMachine {
    fn change(&self) -> Option<Change> {
        Some(Change::new("members", Target::Other("forget the state machine".to_owned())))
    }

    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<(), Refused> {
        ask(&context.log, Replica::forget_machine).await.map(drop)
    }
}

impl Execute for ListShortfalls {
    async fn execute(self, context: &Arc<NodeContext>, _: &Caller) -> Result<Vec<Shortfall>, Refused> {
        Ok(list_shortfalls(context).await?.ok_or(Rejection::NotLeader { leader: None })?)
    }
}

/// The snapshots that have too few copies; `None` unless this node leads.
pub(crate) async fn list_shortfalls(context: &NodeContext) -> Result<Option<Vec<Shortfall>>, Failure> {
    let started = context.local.started;
    inspect(&context.log, move |replica: &Replica| replica.shortfalls(Tick(started.elapsed().as_micros() as u64))).await
}

/// Lists the cluster's members. Only the leader answers, because a partitioned node may have an
/// outdated list.
pub(crate) fn list(log: &ReplicatedLog) -> Result<Response, Refused> {
    if log.view.borrow().role != Role::Leader {
        return Err(Rejection::NotLeader { leader: None }.into());
    }

    let members = log.members.borrow();
    let entry = |member: &Member| MemberEntry {
        name: member.name.clone(),
        id: member.id,
        role: match member.role {
            MemberRole::Voter => Shown::Voter,
            MemberRole::Joining => Shown::Joining,
            MemberRole::Leaving => Shown::Leaving,
            MemberRole::Learner | MemberRole::Removed => Shown::Learner,
        },
        address: member.client_address.clone(),
        peer_address: member.peer_address.clone(),
        incarnation: format!("{:032x}", member.incarnation()),
    };
    let members = MemberList { members: members.present().map(entry).collect(), changing: members.is_joint() };
    Ok(Response::Members(members))
}
