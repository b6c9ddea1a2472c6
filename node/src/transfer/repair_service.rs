//! Serves clients and other nodes while the log is being repaired: reports the status, rejects all
//! other requests of clients, and gives intact entries to other nodes.

use std::path::PathBuf;
use std::time::Instant;

use graven_frame::{Frame, Group};
use graven_net::bulk::{BulkIdentity, BulkSource, CheckpointReader, FrameFilter, FrameRange, Refusal};
use graven_net::peer::Roster;
use graven_net::server::{
    AppendReply, Busy, Caller, ErrorCode, Failure, Feed, FeedItem, LeaderView, MemberReport, NodeReport, NodeStatus,
    Opened, Rejection, Request, Response, Service, SubscribeRequest,
};
use graven_net::tls::{NodeIdentity, TlsIdentity};
use graven_raft::{Index, NodeId};
use graven_wal::RealDisk;
use graven_wal::repair::{EntryUnavailable, ReadableEntries};
use tokio::sync::watch;

use super::checkpoints::open_checkpoint;
use crate::addresses::peers_file::Peer;
use crate::config::NodeConfig;
use crate::disk::calls::free_bytes;
use crate::disk::damage::LogHealth;

/// The state of a log repair at startup, shared with the client listener that answers requests
/// during the repair.
#[derive(Debug, Clone)]
pub(crate) struct Phase {
    pub(crate) health: LogHealth,
    pub(crate) peers: Vec<Peer>,
    /// The random id of this node's data directory, as stored in its log; 0 until the log has been
    /// read.
    pub(crate) incarnation: u128,
    /// The log's intact entries, which other nodes may fetch; `None` until the log has been read.
    pub(crate) sound: Option<ReadableEntries<RealDisk>>,
    /// The index just before the log's first entry.
    pub(crate) base: Index,
}

/// Answers clients and other nodes while this node repairs its log at startup.
#[derive(Debug, Clone)]
pub(crate) struct RecoveringService {
    me: NodeIdentity,
    tls: TlsIdentity,
    started: Instant,
    data_dir: PathBuf,
    client_address: String,
    peer_address: String,
    phase: watch::Receiver<Phase>,
    leader: watch::Sender<LeaderView>,
}

impl RecoveringService {
    pub(crate) fn new(
        config: &NodeConfig,
        tls: &TlsIdentity,
        me: &NodeIdentity,
        phase: watch::Receiver<Phase>,
    ) -> RecoveringService {
        RecoveringService {
            me: me.clone(),
            tls: tls.clone(),
            started: Instant::now(),
            data_dir: config.data_dir.clone(),
            client_address: config.advertise.client.clone(),
            peer_address: config.advertise.peer.clone(),
            phase,
            leader: watch::Sender::new(LeaderView::default()),
        }
    }

    fn unavailable(&self) -> Failure {
        let message = format!(
            "node {} is recovering: its damaged log is being repaired from the other nodes; ask one of them",
            self.me.name
        );
        Failure::refused(ErrorCode::Unavailable, message)
            .with("node", self.me.name.as_str())
            .with("state", "recovering")
    }

    fn report(&self) -> NodeReport {
        let phase = self.phase.borrow().clone();
        let me = MemberReport {
            name: self.me.name.clone(),
            id: self.me.node,
            address: Some(self.client_address.clone()),
            peer_address: Some(self.peer_address.clone()),
        };
        let other = |peer: &Peer| MemberReport {
            name: peer.name.clone(),
            id: peer.id,
            address: Some(peer.address.clone()),
            peer_address: None,
        };

        let incarnation = (phase.incarnation != 0).then(|| format!("{:032x}", phase.incarnation));
        let status = NodeStatus {
            id: Some(self.me.node),
            peer_address: Some(self.peer_address.clone()),
            reachable: true,
            state: Some(phase.health.state),
            disk_free_bytes: free_bytes(&self.data_dir),
            incarnation,
            pid: Some(std::process::id()),
            version: Some(env!("CARGO_PKG_VERSION").to_owned()),
            uptime_ms: Some(u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)),
            certificate_expires: Some(self.tls.current().not_after().to_string()),
            recovering: phase.health.range.clone(),
            ..NodeStatus::unreachable(self.me.name.clone(), Some(self.client_address.clone()))
        };

        NodeReport {
            status,
            cluster_id: format!("{:032x}", self.me.cluster),
            leader: None,
            members: std::iter::once(me).chain(phase.peers.iter().map(other)).collect(),
        }
    }
}

impl Service for RecoveringService {
    type Feed = NoFeed;

    fn append(&self, _group: Group, reply: AppendReply) -> Result<(), Busy> {
        // Answers `NotLeader`, so that the client retries at another node. That is safe, because
        // nothing was written.
        reply.done(Err(Rejection::NotLeader(LeaderView::default())));
        Ok(())
    }

    async fn ready(&self) {}

    async fn unary(&self, _caller: Caller, request: Request) -> Response {
        match request {
            Request::NodeStatus => Response::NodeStatus(Box::new(self.report())),
            Request::Damage => Response::Damage(self.phase.borrow().health.range.clone()),
            _ => Response::Failed(self.unavailable()),
        }
    }

    async fn subscribe(&self, _caller: Caller, _request: SubscribeRequest) -> Result<Opened<NoFeed>, Failure> {
        Err(self.unavailable())
    }

    fn leader(&self) -> watch::Receiver<LeaderView> {
        self.leader.subscribe()
    }
}

/// A placeholder for the `Feed` type that `Service` requires. No value is ever created, because
/// subscriptions are refused during a log repair.
#[derive(Debug)]
pub(crate) struct NoFeed;

impl Feed for NoFeed {
    async fn next(&mut self, _max_bytes: usize) -> FeedItem {
        FeedItem::Done
    }
}

/// Serves intact entries to other nodes, so that several damaged nodes can repair each other.
impl BulkSource for RecoveringService {
    fn local(&self) -> BulkIdentity {
        BulkIdentity { cluster: self.me.cluster, node: self.me.node, incarnation: self.phase.borrow().incarnation }
    }

    fn roster(&self) -> Roster {
        // An empty roster admits any node with a certificate of this cluster. The real roster is
        // not used, because the damaged log may not contain the current membership.
        Roster { newest: NodeId(0), ..Roster::default() }
    }

    fn frames(&self, wanted: FrameRange, max_bytes: usize) -> Result<Vec<Frame>, Refusal> {
        // Refuse a request that is limited to committed entries, because the commit index is not
        // known for certain during the repair.
        if wanted.only == FrameFilter::Committed {
            return Err(Refusal::Busy);
        }
        let sound = self.phase.borrow().sound.clone().ok_or(Refusal::Busy)?;
        sound.frames(wanted.first, wanted.last, max_bytes).map_err(|why| match why {
            EntryUnavailable::Trimmed { first } => Refusal::Trimmed { first },
            EntryUnavailable::NotYet { last } => Refusal::NotYet { last },
            _ => Refusal::Damaged { index: wanted.first },
        })
    }

    fn checkpoint_from(&self, place: &[u8]) -> Result<Box<dyn CheckpointReader>, Refusal> {
        let base = self.phase.borrow().base;
        if self.phase.borrow().sound.is_none() {
            return Err(Refusal::Busy);
        }
        open_checkpoint(&self.data_dir, place, base, |_| {})
    }
}
