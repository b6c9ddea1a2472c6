//! The connections that peers have dialled to this node. Each peer has at most one connection for
//! control messages and one for Raft appends. During a certificate renewal, each may briefly
//! coexist with the older connection that it replaces.

use std::collections::HashMap;
use std::sync::Mutex;

use graven_raft::NodeId;
use quinn::{Connection, VarInt};
use tokio::task::JoinHandle;

use super::close::{CLOSE_NORMAL, CLOSE_REFUSED, close};
use super::hello::Lane;
use super::incarnations::ProcessConnection;
use super::roster::{Roster, RosterEntry};
use crate::lock::lock;
use crate::tls::UnixTime;

#[derive(Default)]
pub(super) struct AcceptedConnections {
    connections: Mutex<HashMap<(NodeId, Lane), Accepted>>,
    /// Held while a peer's new connection replaces its old connection, so that replacements happen
    /// one at a time.
    pub(super) replacing: tokio::sync::Mutex<()>,
}

pub(super) struct Accepted {
    pub(super) connection: Connection,
    /// The random id that the peer's process drew at startup. It changes when the peer restarts.
    pub(super) boot: u64,
    /// The peer's name, address and data directory id, as the membership listed them when the peer
    /// connected.
    pub(super) entry: RosterEntry,
    pub(super) reader: JoinHandle<()>,
    /// The last second in which the certificates of both sides are valid.
    pub(super) not_after: UnixTime,
    /// The connection with older certificates that this connection has replaced. The peer closes
    /// the old connection once the client streams forwarded over it have had time to end.
    pub(super) predecessor: Option<Box<Accepted>>,
}

impl Accepted {
    /// Closes the connection and aborts the task that reads it. Await the returned handle to be
    /// sure that no more messages from this connection are delivered.
    pub(super) fn close(self, code: VarInt, reason: &str) -> JoinHandle<()> {
        if let Some(predecessor) = self.predecessor {
            let _not_awaited = predecessor.close(code, reason);
        }
        self.reader.abort();
        close(&self.connection, code, reason);
        self.reader
    }
}

impl AcceptedConnections {
    pub(super) fn insert(&self, node: NodeId, lane: Lane, accepted: Accepted) {
        lock(&self.connections).insert((node, lane), accepted);
    }

    pub(super) fn remove(&self, node: NodeId, lane: Lane) -> Option<Accepted> {
        lock(&self.connections).remove(&(node, lane))
    }

    /// Closes all connections. Returns the tasks that read from them.
    pub(super) fn stop(&self) -> Vec<JoinHandle<()>> {
        let all = std::mem::take(&mut *lock(&self.connections));
        all.into_values().map(|accepted| accepted.close(CLOSE_NORMAL, "node is stopping")).collect()
    }

    pub(super) fn of(&self, node: NodeId) -> Vec<ProcessConnection> {
        let all = lock(&self.connections);
        let of_node = all.iter().filter(|((from, _), _)| *from == node);
        let connection = |accepted: &Accepted| ProcessConnection {
            connection: accepted.connection.clone(),
            boot: accepted.boot,
            dialled: false,
        };
        of_node.map(|(_, accepted)| connection(accepted)).collect()
    }

    /// Closes the connections from `node`, except those from the process with the random startup id
    /// `boot`. Returns the aborted tasks that were reading the closed connections.
    pub(super) fn close_other_processes(&self, node: NodeId, boot: u64) -> Vec<JoinHandle<()>> {
        let other = |(from, _): &(NodeId, Lane), accepted: &mut Accepted| *from == node && accepted.boot != boot;
        let closed = lock(&self.connections).extract_if(other).collect::<Vec<_>>();
        let reason = "another process of this node took its place";
        closed.into_iter().map(|(_, accepted)| accepted.close(CLOSE_REFUSED, reason)).collect()
    }

    /// Closes the connections of nodes that are no longer members, or whose name or data directory
    /// id in the membership has changed.
    pub(super) fn retain_members(&self, roster: &Roster) {
        let is_stale = |(node, _): &(NodeId, Lane), accepted: &mut Accepted| {
            roster.members.get(node).is_none_or(|entry| {
                let was = &accepted.entry;
                entry.name != was.name || (was.incarnation != 0 && entry.incarnation != was.incarnation)
            })
        };
        for (_, accepted) in lock(&self.connections).extract_if(is_stale) {
            let _not_awaited = accepted.close(CLOSE_REFUSED, "no longer a member");
        }
    }
}
