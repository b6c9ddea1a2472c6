//! Client streams that a follower forwards to the leader, over the connection that carries Raft
//! appends.
//!
//! A client may be able to reach a follower but not the leader. The cause can be a firewall, or a
//! leader whose clock says that the client's certificate is not valid yet. The follower then opens
//! one stream to the leader for each stream of the client.

use std::sync::{Arc, Weak};
use std::time::Duration;

use graven_raft::NodeId;
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::context::PeerContext;
use super::events::PeerEvent;
use crate::transport::FORWARDED_STREAMS_MAX;

/// A stream between a follower and the leader that carries one stream of a client.
pub struct ForwardedStream {
    pub(crate) send: SendStream,
    pub(crate) recv: RecvStream,
}

impl std::fmt::Debug for ForwardedStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ForwardedStream")
    }
}

/// A handle for opening streams to other nodes, to forward client traffic. It holds a weak
/// reference, so it does not keep the transport running.
#[derive(Clone)]
pub struct PeerStreams {
    context: Weak<PeerContext>,
    /// Limits the number of long polls that this node forwards to the leader, so that they cannot
    /// use up the QUIC streams that other requests need.
    long_polls: Arc<Semaphore>,
}

impl std::fmt::Debug for PeerStreams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PeerStreams")
    }
}

impl PeerStreams {
    pub(super) fn new(context: &Arc<PeerContext>) -> PeerStreams {
        PeerStreams {
            context: Arc::downgrade(context),
            long_polls: Arc::new(Semaphore::new(FORWARDED_STREAMS_MAX as usize / 2)),
        }
    }

    /// Acquires a permit for a long poll at the leader.
    pub(crate) async fn long_poll_permit(&self) -> Option<SemaphorePermit<'_>> {
        self.long_polls.acquire().await.ok()
    }

    /// Opens a stream on the connection that carries appends to `node`. That node receives it as
    /// [`PeerEvent::Forwarded`].
    ///
    /// # Errors
    /// A message for people: the node is not connected, or accepts no more streams.
    pub async fn open(&self, node: NodeId) -> Result<ForwardedStream, String> {
        let connection = self.connection(node).ok_or_else(|| format!("node {} is not connected", node.0))?;
        match timeout(OPEN_TIMEOUT + 4 * connection.rtt(), connection.open_bi()).await {
            Ok(Ok((send, recv))) => Ok(ForwardedStream { send, recv }),
            Ok(Err(cause)) => Err(format!("the connection to node {} is lost: {cause}", node.0)),
            Err(_) => Err(format!("node {} accepts no more streams", node.0)),
        }
    }

    /// Resolves the next time that the connection to `node` is replaced because of a certificate
    /// renewal. The caller must then reopen its long-lived streams.
    pub fn renewed(&self, node: NodeId) -> impl Future<Output = ()> + use<> {
        let renewals = self.context.upgrade().and_then(|context| Some(context.peer(node).ok()?.renewed.subscribe()));
        async move {
            if let Some(mut renewals) = renewals
                && renewals.changed().await.is_ok()
            {
                return;
            }
            std::future::pending::<()>().await;
        }
    }

    /// The smoothed round trip to `node`; zero if it is not connected.
    pub(crate) fn round_trip(&self, node: NodeId) -> Duration {
        self.connection(node).map_or(Duration::ZERO, |connection| connection.rtt())
    }

    fn connection(&self, node: NodeId) -> Option<Connection> {
        self.context.upgrade()?.peer(node).ok()?.append_connection()
    }
}

/// Accepts the client streams that a peer forwards on `connection`, and passes them to the Raft
/// driver. Never returns: the caller's read loop handles the end of the connection.
pub(super) async fn accept(context: &PeerContext, connection: &Connection) {
    while let Ok((send, recv)) = connection.accept_bi().await {
        context.send_event(PeerEvent::Forwarded(ForwardedStream { send, recv })).await;
    }
    std::future::pending::<()>().await;
}

const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
