//! The peer plane: Raft messages and appends between nodes, over QUIC.
//!
//! Each node dials each other node twice, once for each [`Lane`], and sends only on connections
//! that it dialled. What it receives arrives on connections that it accepted. So nodes need not
//! agree on one of two connections, and a control message never waits behind an append: quinn's
//! send window is per connection, whatever the priority of a stream.
//!
//! - [`PeerPlane::send`] and [`PeerPlane::send_append`] never wait for the network: they queue a
//!   message or refuse it.
//! - Queues are bounded in bytes per peer. Received messages go to the driver over a bounded
//!   channel; while that is full, the lane is not read, until the sender's own queue is full and
//!   its driver notices.
//! - A lane that is lost discards its queue and sends [`PeerEvent::Down`]. It is dialled again
//!   until the peer leaves the roster.
//! - The sender of a message is known from the certificate of its connection, never from the
//!   message.
//!
//! The bytes are described in `PROTOCOL.md`. The plane runs on the tokio runtime that started it;
//! one thread is enough.
//!
//! | file | content |
//! |---|---|
//! | `incoming`, `accepted` | accepting connections and reading from them |
//! | `outgoing`, `links`, `queue` | dialling peers and sending to them |
//! | `hello`, `refusals` | the first exchange on a connection, and the reasons to refuse it |
//! | `roster`, `unknown_members` | which nodes may connect |
//! | `incarnations` | which process is a node |
//! | `append`, `chunk_reader` | the bytes of an append |
//! | `forward` | streams of clients on their way to the leader |

mod accepted;
pub(crate) mod append;
pub(crate) mod chunk_reader;
mod close;
mod context;
mod events;
mod forward;
#[cfg(test)]
mod golden;
pub(crate) mod hello;
mod incarnations;
mod incoming;
mod links;
mod outgoing;
mod queue;
mod refusals;
mod roster;
mod stats;
mod unknown_members;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use graven_frame::Frame;
use graven_raft::{AppendHead, Message, NodeId};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

pub use append::{APPEND_BYTES_MAX, APPEND_FRAMES_MAX, APPEND_HEAD_BYTES_MAX};
pub use context::PeerConfig;
pub use events::{Held, PeerEvent, SendError, SendResult};
pub use forward::{ForwardedStream, PeerStreams};
pub use hello::Lane;
pub use incarnations::check_incarnation;
pub use refusals::{Refusal, RefusedBy};
pub use roster::{Roster, RosterEntry};
pub use stats::{LaneStats, LinkStats, PeerStats};

use crate::byte_budget::ByteBudget;
use crate::lock::lock;
use crate::runtime::EndpointRuntime;
use crate::tls::{ALPN_PEER, Credentials, Identity, TlsError, TlsIdentity};
use crate::transport::{self, Profile, WINDOW_BYTES_MAX};
use crate::wire;
use accepted::AcceptedConnections;
use close::{CLOSE_NORMAL, CLOSE_STOPPED, shorten};
use context::PeerContext;
use hello::LocalNode;
use incarnations::FinalRefusal;
use links::{AddressSource, OtherAddress};
use refusals::RefusalLog;
use stats::Counter;

/// The running peer plane. Dropping it closes every connection.
pub struct PeerPlane {
    context: Arc<PeerContext>,
    tasks: Vec<JoinHandle<()>>,
    runtime: Arc<EndpointRuntime>,
}

impl PeerPlane {
    /// Binds the socket, listens, and dials all nodes in `roster`.
    ///
    /// The capacity of `events` bounds the number of received messages that the driver has not
    /// processed. A driver that stops reading events stops the lanes and nothing else.
    ///
    /// # Errors
    /// The address is in use, or the certificate is not this node's.
    pub async fn start(
        config: PeerConfig,
        tls: TlsIdentity,
        roster: Roster,
        events: mpsc::Sender<PeerEvent>,
    ) -> Result<Self, StartError> {
        // Subscribed before the first use, so that no replacement is missed.
        let renewals = tls.watch();
        let credentials = tls.current();
        match credentials.identity() {
            Identity::Node(it) if it.node == config.node.0 && it.cluster == config.cluster => {}
            found => {
                let (node, cluster) = (config.node, config.cluster);
                return Err(StartError::WrongCertificate { found: found.clone(), node, cluster });
            }
        }
        let server = server_config(&config, &tls)?;
        let bind = |cause| StartError::Bind { address: config.listen, cause };
        let bound = transport::bind(config.listen, config.socket_buffer_bytes).map_err(bind)?;
        if bound.buffers.capped() {
            tracing::info!(?bound.buffers, "socket buffers are capped by the system; raise net.core.rmem_max and wmem_max");
        }
        let runtime = Arc::new(EndpointRuntime::default());
        let endpoint = quinn::Endpoint::new(
            transport::endpoint(bound.buffers, config.reset_key.as_ref()),
            Some(server),
            bound.socket,
            runtime.clone(),
        )
        .map_err(bind)?;
        let local = LocalNode {
            cluster: config.cluster,
            node: config.node,
            incarnation: config.incarnation,
            boot: rand::random(),
            feature_level: config.feature_level,
            advertised: match endpoint.local_addr() {
                Ok(bound) if config.advertised.is_empty() => bound.to_string(),
                _ => config.advertised.clone(),
            },
        };
        let context = Arc::new(PeerContext {
            config,
            local,
            tls,
            endpoint,
            buffers: bound.buffers,
            events,
            received: ByteBudget::new(RECEIVED_BYTES_MAX),
            roster: watch::Sender::new(Arc::default()),
            unknown_members: Mutex::default(),
            peers: Mutex::default(),
            accepted: AcceptedConnections::default(),
            refusals: RefusalLog::default(),
            final_refusal: FinalRefusal::default(),
            turned_away: Counter::default(),
            runtime: Handle::current(),
        });
        let tasks = vec![
            tokio::spawn(incoming::accept(context.clone())),
            tokio::spawn(incoming::follow_roster(context.clone())),
            tokio::spawn(follow_credentials(context.clone(), renewals)),
        ];
        let plane = Self { context, tasks, runtime };
        plane.set_roster(roster);
        Ok(plane)
    }

    /// Replaces the members. New members are dialled at once, and changed ones again. Connections
    /// to removed members are closed without a [`PeerEvent::Down`].
    pub fn set_roster(&self, roster: Roster) {
        outgoing::set_members(&self.context, roster);
    }

    /// Queues a control message without waiting. A message that cannot be queued is lost, like a
    /// packet.
    ///
    /// # Errors
    /// [`SendError::Unknown`], [`SendError::Disconnected`], [`SendError::Full`];
    /// [`SendError::Encode`] when the message exceeds 64 KiB.
    pub fn send(&self, to: NodeId, message: &Message) -> SendResult {
        let peer = self.context.peer(to)?;
        let bytes = wire::encode::<CONTROL_MESSAGE_BYTES_MAX>(message)?;
        peer.count_full(peer.control.push(to, &bytes))
    }

    /// Queues an append without waiting, and without copying its frames.
    ///
    /// # Errors
    /// [`SendError::Unknown`], [`SendError::Disconnected`], [`SendError::Full`];
    /// [`SendError::TooLarge`] for more than [`APPEND_FRAMES_MAX`] frames or [`APPEND_BYTES_MAX`]
    /// bytes.
    pub fn send_append(&self, to: NodeId, head: AppendHead, frames: Vec<Frame>) -> SendResult {
        let peer = self.context.peer(to)?;
        let (head, bytes) = append::encode_head(&head, &frames)?;
        let append = queue::Append { head, frames, bytes };
        peer.count_full(peer.append.push(to, self.context.config.queue_bytes, append))
    }

    /// Discards all appends to `to` that are queued or in flight: those of a former leader are
    /// useless. Later appends use a new stream.
    pub fn reset_append(&self, to: NodeId) {
        if let Ok(peer) = self.context.peer(to) {
            peer.append.reset();
        }
    }

    /// Dials `node` at this address before the one in the roster. An operator sets it for a node
    /// that has moved.
    pub fn set_address(&self, node: NodeId, address: String) {
        if let Ok(peer) = self.context.peer(node) {
            peer.set_other_address("", OtherAddress { address, source: AddressSource::Operator });
        }
    }

    /// Opens streams to other nodes, from any thread.
    #[must_use]
    pub fn streams(&self) -> PeerStreams {
        PeerStreams::new(&self.context)
    }

    /// The address on which this node listens for peers, with the actual port.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.context.endpoint.local_addr().unwrap_or(self.context.config.listen)
    }

    /// The feature level that `node` announced when it was last connected.
    #[must_use]
    pub fn feature_level(&self, node: NodeId) -> Option<u32> {
        self.context.peer(node).ok()?.feature_level()
    }

    /// The entry of a connected node that this node's log does not name yet.
    #[must_use]
    pub fn unknown_member(&self, node: NodeId) -> Option<RosterEntry> {
        lock(&self.context.unknown_members).get(node).cloned()
    }

    /// The former name of [`PeerPlane::unknown_member`].
    #[deprecated(note = "renamed to `unknown_member`")]
    #[must_use]
    pub fn guest(&self, node: NodeId) -> Option<RosterEntry> {
        self.unknown_member(node)
    }

    /// Counters and measurements.
    #[must_use]
    pub fn stats(&self) -> PeerStats {
        let peers = lock(&self.context.peers);
        PeerStats {
            socket: self.context.buffers,
            refused: self.context.refusals.count(),
            turned_away: self.context.turned_away.value(),
            peers: peers.iter().map(|(node, peer)| (*node, peer.stats())).collect(),
        }
    }

    /// As [`PeerPlane::close`], for a node that has stopped for good. The peers receive the reason.
    pub async fn close_for_good(self, reason: &str) {
        self.context.endpoint.close(CLOSE_STOPPED, shorten(reason));
        // The first close of a connection determines its reason, so this one must be processed
        // before the close below.
        let _silent_peers = timeout(CLOSE_WAIT, self.context.endpoint.wait_idle()).await;
        self.close().await;
    }

    /// Closes every connection, waits a moment until the peers have noticed, and frees the port.
    pub async fn close(mut self) {
        let tasks = self.stop();
        let _silent_peers = timeout(CLOSE_WAIT, self.context.endpoint.wait_idle()).await;
        for task in tasks {
            let _aborted = task.await;
        }
        let runtime = self.runtime.clone();
        drop(self);
        runtime.shutdown().await;
    }

    /// Aborts every task and closes every connection. The tasks have ended when the returned
    /// handles are awaited.
    fn stop(&mut self) -> Vec<JoinHandle<()>> {
        let mut tasks = std::mem::take(&mut self.tasks);
        tasks.iter().for_each(JoinHandle::abort);
        for (_, peer) in lock(&self.context.peers).drain() {
            tasks.extend(peer.stop());
        }
        tasks.extend(self.context.accepted.stop());
        self.context.endpoint.close(CLOSE_NORMAL, b"node is stopping");
        tasks
    }
}

impl Drop for PeerPlane {
    fn drop(&mut self) {
        let _not_awaited = self.stop();
    }
}

/// Uses renewed certificates for later handshakes. Open connections keep their certificate until it
/// expires.
async fn follow_credentials(context: Arc<PeerContext>, mut renewals: watch::Receiver<Arc<Credentials>>) {
    while renewals.changed().await.is_ok() {
        match server_config(&context.config, &context.tls) {
            Ok(config) => context.endpoint.set_server_config(Some(config)),
            Err(cause) => tracing::error!("new certificate is not used for peers: {cause}"),
        }
    }
}

fn server_config(config: &PeerConfig, tls: &TlsIdentity) -> Result<quinn::ServerConfig, TlsError> {
    let profile = Profile { mtu: config.mtu, keep_alive: None, ..Profile::peer_append(config.window_bytes) };
    let mut server = quinn::ServerConfig::with_crypto(tls.current().quic_server(ALPN_PEER)?);
    server
        .transport_config(profile.build(config.listen.ip()))
        .migration(false)
        .max_incoming(incoming::WAITING_MAX)
        .incoming_buffer_size(incoming::WAITING_BYTES_MAX)
        .incoming_buffer_size_total(incoming::WAITING_BYTES_MAX * incoming::WAITING_MAX as u64);
    Ok(server)
}

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum StartError {
    /// The address cannot be bound.
    #[error("cannot listen for peers on {address}: {cause}; free the port or change `listen.peer`")]
    Bind {
        address: SocketAddr,
        #[source]
        cause: io::Error,
    },
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The certificate is not this node's.
    #[error("the certificate belongs to {found}, but this is node {} of cluster {cluster:032x}; check [tls] certificate", node.0)]
    WrongCertificate {
        /// The holder of the certificate.
        found: Identity,
        node: NodeId,
        cluster: u128,
    },
}

/// Window for one follower in benchmarks.
pub const WINDOW_BYTES: u64 = 1 << 20;
/// Default queue for one peer: a window of appends, and half a window of retransmissions.
pub const QUEUE_BYTES: usize = (WINDOW_BYTES_MAX + WINDOW_BYTES_MAX / 2) as usize;
/// Bound on received appends of all peers that are neither on disk nor refused yet. A leader has at
/// most [`WINDOW_BYTES_MAX`] in flight, and the appends of two leaders may overlap. The largest
/// possible append fits three times.
pub const RECEIVED_BYTES_MAX: usize = 64 << 20;
/// The largest control message. Even a membership of seven nodes with long names takes only a few
/// hundred bytes.
pub const CONTROL_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// How long a closing node waits for its peers: a round trip between continents.
const CLOSE_WAIT: Duration = Duration::from_millis(300);
