//! Settings of the transport between nodes, and the state that its tasks share.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use graven_raft::NodeId;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};

use super::QUEUE_BYTES;
use super::accepted::AcceptedConnections;
use super::events::{PeerEvent, SendError};
use super::hello::LocalNode;
use super::incarnations::{FinalRefusal, ProcessConnection};
use super::links::PeerLinks;
use super::refusals::{Refusal, RefusalLog, RefusedBy};
use super::roster::Roster;
use super::senders::Senders;
use super::stats::Counter;
use super::unknown_members::UnknownMembers;
use crate::byte_budget::ByteBudget;
use crate::lock::lock;
use crate::tls::TlsIdentity;
use crate::transport::{Mtu, ResetKey, SOCKET_BUFFER_BYTES, SocketBuffers, WINDOW_BYTES_MAX};

/// Settings of the transport between nodes, passed to
/// [`PeerPlane::start`](super::PeerPlane::start).
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct PeerConfig {
    /// The address to listen on; port 0 takes any free one.
    pub listen: SocketAddr,
    pub cluster: u128,
    pub node: NodeId,
    /// The random id of this node's data directory. Peers use it to detect a replaced directory.
    pub incarnation: u128,
    /// The highest feature level that this build supports. Feature levels are version numbers that
    /// gate new messages and log entries during upgrades.
    pub feature_level: u32,
    /// The lowest feature level that a peer must support. Connections with other peers are refused,
    /// in both directions.
    pub min_feature_level: u32,
    /// The `host:port` that this node announces to its peers. A peer uses this address if its own
    /// member list does not include this node yet. If empty, the bound address is announced.
    pub advertised: String,
    /// The key for QUIC stateless resets. It is kept in the data directory, so that after a restart
    /// the node can reset its old connections and peers notice the restart at once.
    pub reset_key: Option<ResetKey>,
    pub mtu: Mtu,
    /// Maximum bytes of appends in flight to one peer. Raft's flow control enforces this limit, and
    /// QUIC's flow-control windows are sized to match.
    pub window_bytes: u64,
    /// Maximum bytes of appends that wait to be handed to quinn, for each peer. Must be at least
    /// `window_bytes`.
    pub queue_bytes: usize,
    /// Requested size of the UDP send and receive buffers. The system may grant less.
    pub socket_buffer_bytes: usize,
}

impl PeerConfig {
    /// Default settings: automatic MTU, the largest flow-control window, and no key for stateless
    /// resets.
    #[must_use]
    pub fn new(listen: SocketAddr, cluster: u128, node: NodeId, incarnation: u128) -> Self {
        Self {
            listen,
            cluster,
            node,
            incarnation,
            feature_level: 1,
            min_feature_level: 0,
            advertised: String::new(),
            reset_key: None,
            mtu: Mtu::Auto,
            window_bytes: WINDOW_BYTES_MAX,
            queue_bytes: QUEUE_BYTES,
            socket_buffer_bytes: SOCKET_BUFFER_BYTES,
        }
    }
}

pub(super) struct PeerContext {
    pub(super) config: PeerConfig,
    pub(super) local: LocalNode,
    pub(super) tls: TlsIdentity,
    pub(super) endpoint: quinn::Endpoint,
    pub(super) buffers: SocketBuffers,
    pub(super) events: mpsc::Sender<PeerEvent>,
    /// Budget for the memory of received appends.
    pub(super) received: Arc<ByteBudget>,
    /// The nodes that may connect: the members in this node's log, and connected nodes that joined
    /// too recently to appear in that log.
    pub(super) roster: watch::Sender<Arc<Roster>>,
    pub(super) unknown_members: Mutex<UnknownMembers>,
    pub(super) peers: Mutex<HashMap<NodeId, Arc<PeerLinks>>>,
    pub(super) accepted: AcceptedConnections,
    pub(super) refusals: RefusalLog,
    pub(super) final_refusal: FinalRefusal,
    /// Number of incoming handshakes that were dropped or aborted because of overload.
    pub(super) turned_away: Counter,
    pub(super) runtime: Handle,
    pub(super) senders: Senders,
}

impl PeerContext {
    pub(super) fn peer(&self, node: NodeId) -> Result<Arc<PeerLinks>, SendError> {
        lock(&self.peers).get(&node).cloned().ok_or(SendError::Unknown { node })
    }

    /// The address of `node` in the membership. If the membership lists a host name, returns the
    /// socket address that was last dialled for that node.
    pub(super) fn member_address(&self, node: NodeId) -> Option<SocketAddr> {
        let address = self.roster.borrow().members.get(&node).and_then(|entry| entry.address.parse().ok());
        address.or_else(|| self.peer(node).ok()?.dialled())
    }

    /// The connections with `node`, in both directions.
    pub(super) fn connections(&self, node: NodeId) -> Vec<ProcessConnection> {
        let mut all = self.accepted.of(node);
        if let Ok(peer) = self.peer(node) {
            all.extend(peer.connections());
        }
        all
    }

    /// Sends an event to the Raft driver. Waits while the channel is full.
    pub(super) async fn send_event(&self, event: PeerEvent) {
        let _driver_ended = self.events.send(event).await;
    }

    /// Counts a refused connection, and reports it to the Raft driver, which logs it. Repetitions
    /// of the same refusal are not reported.
    pub(super) async fn report_refusal(
        &self,
        node: Option<NodeId>,
        address: SocketAddr,
        by: RefusedBy,
        refusal: Refusal,
    ) {
        if self.refusals.add(node, address, by, &refusal) {
            tracing::debug!(?node, %address, ?by, "connection refused: {refusal}");
            self.send_event(PeerEvent::Refused { node, address, by, refusal }).await;
        }
    }
}
