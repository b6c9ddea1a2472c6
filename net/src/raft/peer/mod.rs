//! The peer plane: Raft messages and appends between nodes, over QUIC.
//!
//! Each node dials two connections ("lanes") to each other node: one for control messages and one
//! for appends ([`Lane`]). With a single connection a control message could wait behind an append,
//! because quinn's send window is shared by all streams. A node sends only on connections that it
//! dialled, and receives only on those that it accepted. So two nodes that dial each other need not
//! agree on which connection to keep.
//!
//! - [`PeerPlane::send`] and [`PeerPlane::send_append`] never wait for the network: they queue a
//!   message or refuse it.
//! - Send queues are bounded in bytes per peer. Received messages go to the Raft driver over a
//!   bounded channel. While that channel is full the lane is not read, so the sender's queue
//!   fills up.
//! - A lane that is lost discards its queue and sends [`PeerEvent::Down`]. It is dialled again
//!   until the peer leaves the member list ([`Roster`]).
//! - Before a certificate expires, a lane moves to a new connection without going down.
//! - The sender of a message is known from the certificate of its connection, never from the
//!   message.
//!
//! The bytes are described in `PROTOCOL.md`. The plane runs on the tokio runtime that started it;
//! one thread is enough. [`PeerPlane::start_with_senders`] moves the sending of appends elsewhere.
//!
//! | file | content |
//! |---|---|
//! | `incoming`, `accepted` | accepting connections and reading from them |
//! | `outgoing`, `links`, `queue`, `write`, `senders` | dialling peers and sending to them |
//! | `hello`, `refusals` | the first exchange on a connection, and the reasons to refuse it |
//! | `roster`, `unknown_members` | which nodes may connect |
//! | `incarnations` | detecting copied or replaced data directories |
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
mod senders;
mod stats;
mod unknown_members;
mod write;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use accepted::AcceptedConnections;
pub use append::{APPEND_BYTES_MAX, APPEND_FRAMES_MAX, APPEND_HEAD_BYTES_MAX};
use close::{CLOSE_NORMAL, CLOSE_STOPPED, shorten};
pub use context::PeerConfig;
use context::PeerContext;
pub use events::{Held, PeerEvent, SendError, SendResult};
pub use forward::{ForwardedStream, PeerStreams};
use graven_frame::Frame;
use graven_raft::{AppendHead, Message, NodeId};
pub use hello::Lane;
use hello::LocalNode;
use incarnations::FinalRefusal;
pub use incarnations::check_incarnation;
use links::{AddressSource, OtherAddress};
use refusals::RefusalLog;
pub use refusals::{Refusal, RefusedBy};
pub use roster::{Roster, RosterEntry};
use senders::Senders;
use stats::Counter;
pub use stats::{LaneStats, LinkStats, PeerStats};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::byte_budget::ByteBudget;
use crate::endpoint::runtime::EndpointRuntime;
use crate::lock::lock;
use crate::task::{boxed, supervised};
use crate::tls::{ALPN_PEER, Credentials, Identity, TlsError, TlsIdentity};
use crate::transport::{self, Profile, WINDOW_BYTES_MAX};
pub use crate::transport::{Mtu, ResetKey, SocketBuffers};
use crate::wire;
pub use crate::wire::WireError;

/// The running transport between this node and its peers. Dropping the `PeerPlane` closes every
/// connection.
pub struct PeerPlane {
    context: Arc<PeerContext>,
    tasks: Vec<JoinHandle<()>>,
    runtime: Arc<EndpointRuntime>,
}

impl PeerPlane {
    /// Binds the socket, listens, and dials all nodes in `roster`.
    ///
    /// The capacity of `events` bounds the number of received messages that wait to be processed.
    /// While that channel is full, nothing more is read from peers.
    ///
    /// # Errors
    /// The address is in use, or the certificate is not this node's.
    pub async fn start(
        config: PeerConfig,
        tls: TlsIdentity,
        roster: Roster,
        events: mpsc::Sender<PeerEvent>,
    ) -> Result<Self, StartError> {
        PeerPlane::start_with_senders(config, tls, roster, events, 0).await
    }

    /// Like [`PeerPlane::start`], but encrypts and sends appends on threads of the plane's own: one
    /// for each peer, and at most `sender_threads`. They end with the plane.
    ///
    /// # Errors
    /// As [`PeerPlane::start`].
    pub async fn start_with_senders(
        config: PeerConfig,
        tls: TlsIdentity,
        roster: Roster,
        events: mpsc::Sender<PeerEvent>,
        sender_threads: usize,
    ) -> Result<Self, StartError> {
        // Subscribe to certificate renewals before reading the current certificate, so that no
        // renewal is missed.
        let renewals = tls.watch();
        check_certificate(&config, &tls.current())?;

        let server = server_config(&config, &tls.current())?;
        let bind_error = |cause| StartError::Bind { address: config.listen, cause };
        let bound = transport::bind(config.listen, config.socket_buffer_bytes).map_err(bind_error)?;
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
        .map_err(bind_error)?;

        let local = LocalNode {
            cluster: config.cluster,
            node: config.node,
            incarnation: config.incarnation,
            boot: rand::random(),
            feature_level: config.feature_level,
            min_feature_level: config.min_feature_level,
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
            senders: Senders::new(sender_threads),
        });

        let tasks = vec![
            tokio::spawn(supervised(boxed(incoming::accept(context.clone())))),
            tokio::spawn(supervised(boxed(incoming::follow_roster(context.clone())))),
            tokio::spawn(supervised(boxed(follow_credentials(context.clone(), renewals)))),
        ];
        let plane = Self { context, tasks, runtime };
        plane.set_roster(roster);
        Ok(plane)
    }

    /// Replaces the list of members. New members are dialled at once, and members whose entry has
    /// changed are redialled. Connections to removed members are closed without a
    /// [`PeerEvent::Down`].
    pub fn set_roster(&self, roster: Roster) {
        outgoing::set_members(&self.context, roster);
    }

    /// Queues a control message without waiting. A message that cannot be queued is dropped, as if
    /// the network had lost it.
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

    /// Discards all Raft appends to node `to` that are queued or in flight. They are useless once
    /// this node has lost its leadership. Later appends use a new QUIC stream.
    pub fn reset_append(&self, to: NodeId) {
        if let Ok(peer) = self.context.peer(to) {
            peer.append.reset();
        }
    }

    /// Makes `address` the first choice for dialling `node`, ahead of its address in the
    /// membership. An operator sets this address for a node that has moved.
    pub fn set_address(&self, node: NodeId, address: String) {
        if let Ok(peer) = self.context.peer(node) {
            // A dummy value will do: `set_other_address` ignores this argument for
            // `AddressSource::Operator`.
            let in_membership = "";
            peer.set_other_address(in_membership, OtherAddress { address, source: AddressSource::Operator });
        }
    }

    /// Returns a handle with which any thread can open streams to other nodes, to forward client
    /// traffic.
    #[must_use]
    pub fn streams(&self) -> PeerStreams {
        PeerStreams::new(&self.context)
    }

    /// The address on which this node listens for peers, with the actual port.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        self.context.endpoint.local_addr().unwrap_or(self.context.config.listen)
    }

    /// The highest feature level (version of messages and log entries) that `node` supports, as
    /// announced on its latest connection. `None` if it has not been connected.
    #[must_use]
    pub fn feature_level(&self, node: NodeId) -> Option<u32> {
        self.context.peer(node).ok()?.feature_level()
    }

    /// The name and address of `node`, if it is a connected new member that this node's log does
    /// not list yet.
    #[must_use]
    pub fn unknown_member(&self, node: NodeId) -> Option<RosterEntry> {
        lock(&self.context.unknown_members).get(node).cloned()
    }

    /// A snapshot of the traffic counters and QUIC measurements for every peer.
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

    /// The number of full packets with appends that `node` has acknowledged. It grows while a large
    /// append arrives there, and begins again at 0 with each connection.
    #[doc(hidden)]
    #[must_use]
    pub fn full_packets_acked(&self, node: NodeId) -> u64 {
        lock(&self.context.peers).get(&node).map_or(0, |peer| peer.full_packets_acked())
    }

    pub(crate) fn config(&self) -> &PeerConfig {
        &self.context.config
    }

    pub(crate) fn tls(&self) -> &TlsIdentity {
        &self.context.tls
    }

    pub(crate) fn watch_roster(&self) -> watch::Receiver<Arc<Roster>> {
        self.context.roster.subscribe()
    }

    /// Like [`PeerPlane::close`], but tells the peers that this node has stopped permanently, and
    /// why.
    pub async fn close_for_good(self, reason: &str) {
        self.context.endpoint.close(CLOSE_STOPPED, shorten(reason));
        // Wait until the close frames have been sent. The endpoint closes its connections
        // asynchronously, and a connection keeps the first close reason that it gets. Without the
        // wait, the ordinary reason of `self.close()` could get there first.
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

    /// Aborts every task and closes every connection. Await the returned handles to be sure that
    /// the tasks have ended.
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

/// Uses renewed certificates for later handshakes. The dialling side replaces open connections
/// before their certificates expire.
async fn follow_credentials(context: Arc<PeerContext>, mut renewals: watch::Receiver<Arc<Credentials>>) {
    while renewals.changed().await.is_ok() {
        match server_config(&context.config, &context.tls.current()) {
            Ok(config) => context.endpoint.set_server_config(Some(config)),
            Err(cause) => tracing::error!("new certificate is not used for peers: {cause}"),
        }
    }
}

/// Checks that the certificate names this node and its cluster.
fn check_certificate(config: &PeerConfig, credentials: &Credentials) -> Result<(), StartError> {
    match credentials.identity() {
        Identity::Node(identity) if identity.node == config.node.0 && identity.cluster == config.cluster => Ok(()),
        found => Err(StartError::WrongCertificate { found: found.clone(), node: config.node, cluster: config.cluster }),
    }
}

fn server_config(config: &PeerConfig, credentials: &Credentials) -> Result<quinn::ServerConfig, TlsError> {
    let profile = Profile { mtu: config.mtu, keep_alive: None, ..Profile::peer_append(config.window_bytes) };
    let mut server = quinn::ServerConfig::with_crypto(credentials.quic_server(ALPN_PEER)?);
    server
        .transport_config(profile.build(config.listen.ip()))
        .max_incoming(incoming::WAITING_MAX)
        .incoming_buffer_size(incoming::WAITING_BYTES_MAX)
        .incoming_buffer_size_total(incoming::WAITING_BYTES_MAX * incoming::WAITING_MAX as u64);
    Ok(server)
}

/// Why [`PeerPlane::start`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum StartError {
    #[error("cannot listen for peers on {address}: {cause}; free the port or change `listen.peer`")]
    Bind {
        address: SocketAddr,
        #[source]
        cause: io::Error,
    },
    /// This node's TLS credentials cannot be used for QUIC.
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("the certificate belongs to {found}, but this is node {} of cluster {cluster:032x}; check [tls] certificate", node.0)]
    WrongCertificate {
        /// The node or client that the configured certificate actually identifies.
        found: Identity,
        node: NodeId,
        cluster: u128,
    },
}

/// The limit on bytes of appends in flight to one follower that the benchmarks use.
pub const WINDOW_BYTES: u64 = 1 << 20;
/// Default limit of the appends queued for one peer. The limit is the most that Raft keeps in
/// flight, plus 50 % for retransmissions.
pub const QUEUE_BYTES: usize = (WINDOW_BYTES_MAX + WINDOW_BYTES_MAX / 2) as usize;
/// Memory budget for appends that were received from any peer and are not yet written or discarded.
/// A leader has at most [`WINDOW_BYTES_MAX`] in flight, but the appends of an old and a new leader
/// may overlap. The budget holds three appends of the maximum size.
pub const RECEIVED_BYTES_MAX: usize = 64 << 20;
/// The largest control message. Even a membership of seven nodes with long names takes only a few
/// hundred bytes.
pub const CONTROL_MESSAGE_BYTES_MAX: usize = 64 << 10;
/// How long a node that shuts down waits for its peers to notice the closed connections. Long
/// enough for a round trip between continents.
const CLOSE_WAIT: Duration = Duration::from_millis(300);
