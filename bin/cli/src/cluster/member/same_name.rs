//! `graven member replace NAME NAME`: a new node under the name of a member whose disk is lost.
//!
//! Two members cannot have one name, so the old one is removed first, and then the new one is
//! added. It is promoted if the old one had a vote. Their ids tell them apart, so an interrupted
//! replacement can be repeated.

use graven_net::client::{Client, MemberChange, MemberEntry, MemberRole, NewMember, NodeRole};
use graven_node::init::NewNode;
use graven_node::internals::NEWEST_NODE_ID;
use graven_protocol::audit::ReadAudit;
use tokio::time::{Duration, Instant};

use super::{Loss, RETRY_EVERY, Replaced, describe, find, remove, when_caught_up};
use crate::Global;
use crate::cluster::status::number_of;
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::note;

/// A leader takes less than this to notice that a follower has died.
const SILENCE_WAIT: Duration = Duration::from_secs(10);

pub(super) async fn replace(client: &Client, node: &NewNode, loss: Loss, global: &Global) -> CliResult<Replaced> {
    let name = &node.name;
    let new = describe(node, global).await?;
    let members = client.members().await?.members;

    let role = match find(&members, name) {
        Some(same) if same.id == new.id => {
            // Ids count from 1, so a node that has succeeded another one follows a gap.
            if members.iter().filter(|member| member.id <= new.id).count() as u64 == new.id {
                return Err(replaces_itself(node));
            }
            match same.role {
                MemberRole::Voter => return Ok(Replaced::Before),
                MemberRole::Learner => past_roles(client, name).await?.removed.ok_or_else(|| {
                    let next = format!("`graven member promote {name}` gives it a vote");
                    Failure::usage(format!("{name} is a learner, and no earlier {name} is known; {next}"))
                })?,
                changing => changing,
            }
        }
        Some(old) => {
            check_members(old, &new, &members)?;
            check_at_leader(client, old, &new, global).await?;
            // Another run of this command may have gone ahead during those checks.
            if client.members().await?.members.iter().any(|member| member.id == old.id) {
                restate_role(client, old).await;
                remove(client, name, loss, global).await?;
            }
            note(
                global,
                format_args!("the old {name}, id {}, is removed; repeat this command if it fails now", old.id),
            );
            old.role
        }
        None => past_roles(client, name).await?.latest,
    };

    let id = new.id;
    client.change_members(&MemberChange::Add(new)).await?;
    if role == MemberRole::Learner {
        return Ok(Replaced::Learner);
    }

    note(global, format_args!("{name} is a learner, id {id}"));
    when_caught_up(client, &MemberChange::Promote { name: name.clone() }, loss, global).await?;
    Ok(Replaced::Now)
}

/// Makes sure that the audit log has the role of `old`, which a repeated command needs once `old`
/// is removed. A recovery changes roles without an event, and old events are dropped. Best effort:
/// the repeated command prints the role that it has given.
async fn restate_role(client: &Client, old: &MemberEntry) {
    if past_roles(client, &old.name).await.is_ok_and(|roles| roles.latest == old.role) {
        return;
    }

    // Neither change has an effect, apart from its audit event.
    let name = old.name.clone();
    let change = match (old.role, u128::from_str_radix(&old.incarnation, 16)) {
        (MemberRole::Voter, _) => MemberChange::Promote { name },
        (MemberRole::Learner, Ok(incarnation)) => MemberChange::Add(NewMember {
            id: old.id,
            name,
            peer_address: old.peer_address.clone(),
            client_address: old.address.clone(),
            incarnation: incarnation.to_le_bytes(),
        }),
        _ => return,
    };
    let _ = client.change_members(&change).await;
}

/// The roles that members of one name have had.
struct PastRoles {
    latest: MemberRole,
    /// The role of the last member that was removed.
    removed: Option<MemberRole>,
}

/// Reads the audit log, which alone keeps the names of removed members.
async fn past_roles(client: &Client, name: &str) -> CliResult<PastRoles> {
    // The members that `graven init` created are voters, and have no audit event.
    let mut roles = PastRoles { latest: MemberRole::Voter, removed: None };
    let mut after = 0;
    loop {
        let events = client.run(&ReadAudit(after)).await?;
        let Some(last) = events.last() else { return Ok(roles) };
        after = last.index;

        for event in events.iter().filter(|event| event.what == "members") {
            match Vec::from_iter(event.target.split([' ', ',']))[..] {
                ["add", member, ..] if member == name => roles.latest = MemberRole::Learner,
                ["promote", member, ..] | ["replace", _, "by", member, ..] if member == name => {
                    roles.latest = MemberRole::Voter;
                }
                ["remove", member, ..] if member == name => roles.removed = Some(roles.latest),
                _ => {}
            }
        }
    }
}

fn replaces_itself(node: &NewNode) -> Failure {
    let name = &node.name;
    let address = node.peer_address();
    Failure::usage(format!(
        "{name} cannot replace itself; make a new node with `graven init --join {name}={address} --dir DIR --replace`, \
         or if only its address changed: `graven member update {name} --address {address}`"
    ))
}

fn refuse(message: String) -> CliResult {
    Err(Failure::new(ErrorCode::Conflict, message))
}

fn check_members(old: &MemberEntry, new: &NewMember, members: &[MemberEntry]) -> CliResult {
    let NewMember { name, peer_address, .. } = new;
    let voters = members.iter().filter(|member| member.role != MemberRole::Learner).count();
    if old.role != MemberRole::Learner && voters < 3 {
        return refuse(format!("without {name}, the voters have no majority; {WITHOUT_MAJORITY}"));
    }
    match members.iter().find(|other| other.id != old.id && other.peer_address == *peer_address) {
        Some(other) => refuse(format!("{peer_address} is the address of {}; each node needs its own", other.name)),
        None => Ok(()),
    }
}

/// Checks that the leader would accept the id of `new`, and that it does not hear `old`.
async fn check_at_leader(client: &Client, old: &MemberEntry, new: &NewMember, global: &Global) -> CliResult {
    let NewMember { name, id, .. } = new;
    let deadline = Instant::now() + global.timeout.min(SILENCE_WAIT);
    loop {
        let nodes = client.status().await.nodes;
        let leader = nodes.iter().filter(|node| node.role == NodeRole::Leader).max_by_key(|node| node.term);
        let leader = leader.and_then(|leader| Some((leader, number_of(leader, NEWEST_NODE_ID)?)));
        if let Some((leader, newest)) = leader {
            if *id <= newest {
                let next = "stop it, and run `graven init --join` with --replace again";
                return refuse(format!("the {name} that answers has id {id}, which is not above {newest}; {next}"));
            }

            let peers = client.node_health(&leader.name).await?.peers;
            if leader.id != Some(old.id) && !peers.iter().any(|peer| peer.id == old.id && peer.up) {
                return Ok(());
            }
        }

        match leader {
            _ if Instant::now() < deadline => tokio::time::sleep(RETRY_EVERY).await,
            Some(_) => return refuse(format!("the leader still hears the old {name}, id {}; stop it first", old.id)),
            None => return Err(Failure::new(ErrorCode::Unavailable, "no leader answers; nothing was changed")),
        }
    }
}

/// Adds the remaining remedies to the failure to find a leader.
pub(super) fn advise_without_leader(mut failure: Failure) -> Failure {
    if let Failure::Error(error) = &mut failure
        && matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout)
    {
        error.message += &format!("; if no majority of the voters is left, {WITHOUT_MAJORITY}");
    }
    failure
}

const WITHOUT_MAJORITY: &str = "use `graven recover` on a survivor, or `graven restore`";
