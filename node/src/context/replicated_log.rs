//! The handle to the replicated log: the queue to the protocol thread, and the state of the cluster
//! that this thread publishes. The functions of [`crate::requests::ask`] make requests through the
//! handle.

use std::sync::{Arc, OnceLock};

use graven_net::peer::PeerStreams;
use graven_net::server::{Failure, LeaderView};
use graven_replica::View;
use graven_replica::features::streams::table::DroppedRecords;
use graven_replica::membership::Members;
use tokio::sync::{Semaphore, mpsc, watch};

use super::applied_mark::AppliedMark;
use super::local_node::LocalNode;
use super::peer_status::PeerStatus;
use super::readers::Readers;
use crate::handle::last_answer::LastAnswer;
use crate::requests::input::Input;

/// The handle to the replicated log. A node has exactly one, in an `Arc`.
pub(crate) struct ReplicatedLog {
    /// The node that holds this replica of the log.
    pub(crate) local: Arc<LocalNode>,
    pub(crate) inputs: mpsc::Sender<Input>,
    /// Limits the queued or running queries on the tables thread to [`ReplicatedLog::REPORTS_MAX`].
    pub(crate) report_permits: Arc<Semaphore>,
    /// State of the replica: role, term, commit and other positions.
    pub(crate) view: watch::Receiver<View>,
    pub(crate) leader: watch::Receiver<LeaderView>,
    pub(crate) members: watch::Receiver<Members>,
    /// The id of the log's current [history](graven_replica::histories). The id changes with each
    /// restore or recovery, because those may reuse offsets.
    pub(crate) history: watch::Receiver<u64>,
    /// The records that readers of the whole log must not get. Published before `view`.
    pub(crate) dropped: watch::Receiver<Arc<DroppedRecords>>,
    pub(crate) readers: Arc<Readers>,
    pub(crate) applied: Arc<AppliedMark>,
    /// Cached result of the check that this node has every acknowledged append.
    pub(crate) up_to_date: LastAnswer<(), Result<(), Failure>>,
    pub(crate) peer_status: Arc<PeerStatus>,
    /// Opens network streams to other nodes. This field is set once the endpoint for peer
    /// connections has started.
    pub(crate) peer_streams: OnceLock<PeerStreams>,
}

impl ReplicatedLog {
    /// Maximum number of queued or running background queries on the replicated tables (keys, locks
    /// and so on). Each query keeps a view of the tables alive, and delays the next checkpoint.
    pub(crate) const REPORTS_MAX: usize = 2;

    /// The last applied index. `view` has the state machine's progress only as of the protocol
    /// thread's last turn.
    pub(crate) fn applied_index(&self, view: &View) -> u64 {
        view.applied_index.max(self.applied.index().0.min(view.commit_index))
    }

    /// Ends the protocol thread without a graceful shutdown. Does not wait.
    pub(crate) fn stop(&self) {
        let inputs = self.inputs.clone();
        // A closed queue means that the protocol thread has ended already.
        if let Err(mpsc::error::TrySendError::Full(stop)) = inputs.try_send(Input::Stop) {
            // The caller may be a destructor on a runtime's thread, which must not block.
            std::thread::spawn(move || drop(inputs.blocking_send(stop)));
        }
    }

    /// The specific reason why this node has no leader; `None` if the node knows only that too few
    /// members answer.
    pub(crate) fn exclusion(&self) -> Option<String> {
        let refusals = self.peer_status.read().refusals;
        let is_recovering = self.view.borrow().recovering;
        let members = self.members.borrow();
        if members.by_id(self.local.identity.node).is_none() && !is_recovering {
            let advice = "if it was removed, stop it; else add it with `graven member add`";
            return Some(format!("{} is not a member of the cluster; {advice}", self.local.config.name));
        }
        refusals.into_iter().find(|(node, _)| members.by_id(*node).is_some()).map(|(_, cause)| cause)
    }

    /// Whether at least half of the other members refuse this node as a former member. The node's
    /// own log cannot tell, because the leader stops sending entries to a removed node.
    pub(crate) fn was_removed(&self) -> bool {
        let removed_by = self.peer_status.read().removed_by;
        let members = self.members.borrow();
        let others = || members.present().filter(|member| member.id != self.local.identity.node);
        let refusing = others().filter(|member| removed_by.contains(&member.id)).count();
        refusing > 0 && 2 * refusing >= others().count()
    }

    /// The error message for requests while no leader is known. It names the likeliest cause.
    pub(crate) fn no_leader(&self) -> String {
        format!("no leader is known; {}", self.exclusion().as_deref().unwrap_or("is a majority of the nodes up?"))
    }
}
