//! Updates the addresses of moved members in the log: a node that reaches a member at a new address
//! asks the leader to record that address.
//!
//! An operator who moves one node edits only its `graven.toml`, because the node tells its peers
//! the new address. When all nodes move at once, they find each other through `peers.toml`, and the
//! leader that they elect updates the log. A cluster's only member records its own addresses.

use std::sync::{Arc, Weak};
use std::time::Duration;

use graven_net::server::{LeaderView, MemberChange, Request, Response, ask_leader};
use graven_net::task;
use graven_raft::Role;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use super::peers_file::{MovedPeers, infer_moved_address};
use crate::config::Advertise;
use crate::context::{NodeContext, ReplicatedLog};
use crate::requests::ask::read_index;
use crate::service::change_members;

/// Capacity of the queue that reports members reached at a new address. A cluster never has more
/// members than this capacity.
pub(crate) const REACHED_MAX: usize = 16;
/// Pause before asking the leader again to record a member's new address. The request fails during
/// an election or another membership change.
const ASK_AGAIN: Duration = Duration::from_secs(1);
const ATTEMPTS_MAX: usize = 60;

/// A member that has answered at an address other than the one in the log.
pub(crate) struct Reached {
    pub(crate) id: u64,
    pub(crate) peer_address: String,
}

/// Starts the task that records members' new addresses in the log. It ends with the node.
pub(crate) fn start(context: &NodeContext, reached: mpsc::Receiver<Reached>, moved: MovedPeers) {
    task::spawn(write_addresses(Arc::downgrade(&context.log), reached, moved));
    let name = context.local.config.name.clone();
    task::spawn(write_own_addresses(Arc::downgrade(&context.log), name, context.log.leader.clone()));
}

/// Records the addresses that this node advertises, if it is the only member when it first leads.
async fn write_own_addresses(log: Weak<ReplicatedLog>, name: String, mut leader: watch::Receiver<LeaderView>) {
    if leader.wait_for(|view| view.leader.as_ref() == Some(&name)).await.is_err() {
        return;
    }

    for _ in 0..ATTEMPTS_MAX {
        let Some(log) = log.upgrade() else { return };
        let Some(change) = own_change(&log) else { return };
        // A leader changes members only after its first commit, which a read index waits for.
        if read_index(&log).await.is_ok() && change_members(&log, change).await.is_ok() {
            return info!("this node's new addresses are in the log");
        }
        drop(log);
        tokio::time::sleep(ASK_AGAIN).await;
    }
    warn!("this node's new addresses are not in the log; record them with `graven member update`");
}

fn own_change(log: &ReplicatedLog) -> Option<MemberChange> {
    let members = log.members.borrow();
    let [only] = Vec::from_iter(members.present())[..] else { return None };
    let Advertise { peer, client } = log.local.config.advertise.clone();
    let has_moved = only.peer_address != peer || only.client_address != client;
    has_moved.then(|| MemberChange::Move { name: only.name.clone(), peer_address: peer, client_address: client })
}

async fn write_addresses(log: Weak<ReplicatedLog>, mut reached: mpsc::Receiver<Reached>, moved: MovedPeers) {
    while let Some(Reached { id, peer_address }) = reached.recv().await {
        let mut last_warning = None;
        for _ in 0..ATTEMPTS_MAX {
            let Some(log) = log.upgrade() else { return };
            let Some(change) = change_of(&log, id, &peer_address, &moved) else { break };
            match ask(&log, change.clone()).await {
                Ok(()) => {
                    info!(node = id, "the member answers at {peer_address}: its new addresses are in the log");
                    break;
                }
                Err(cause) if last_warning.as_ref() == Some(&cause) => {}
                Err(cause) => {
                    warn!(
                        node = id,
                        "the member answers at {peer_address}, but its new addresses are not in the log yet: {cause}"
                    );
                    last_warning = Some(cause);
                }
            }

            drop(log);
            tokio::time::sleep(ASK_AGAIN).await;
        }
    }
}

/// The membership change that records the new addresses of member `id`; `None` if the log already
/// has `peer_address`.
fn change_of(log: &ReplicatedLog, id: u64, peer_address: &str, moved: &MovedPeers) -> Option<MemberChange> {
    let members = log.members.borrow();
    let member = members.by_id(id).filter(|member| member.peer_address != peer_address)?;
    let edited = moved.still_moved(&members).find(|peer| peer.id == id && peer.peer_address == peer_address);
    let client_address = match edited {
        Some(peer) => peer.address.clone(),
        None => infer_moved_address(&member.peer_address, peer_address, &member.client_address)?,
    };
    Some(MemberChange::Move { name: member.name.clone(), peer_address: peer_address.to_owned(), client_address })
}

async fn ask(log: &ReplicatedLog, change: MemberChange) -> Result<(), String> {
    let view = *log.view.borrow();
    if view.role == Role::Leader {
        return change_members(log, change).await.map_err(|failure| failure.message);
    }

    let MemberChange::Move { name, peer_address, client_address } = change else { return Ok(()) };
    let leader = view.leader.ok_or("no leader is known")?;
    let streams = log.peer_streams.get().ok_or("the peers' endpoint does not run yet")?;
    let request = Request::MoveMember { name, peer_address, client_address };
    match ask_leader(streams, leader, &log.local.config.name, &request).await? {
        Response::MembersChanged => Ok(()),
        Response::Failed(failure) => Err(failure.message),
        _ => Err("the node no longer leads".to_owned()),
    }
}
