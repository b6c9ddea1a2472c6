//! A connection to one node, over QUIC or over TCP.
//!
//! QUIC carries everything. TCP carries appends, at less cost, and the requests that precede them.
//! So a client that only appends needs only a TCP connection.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use graven_protocol::first_append::CreateForAppend;
use graven_protocol::operation::{self, Operation as _};
use graven_protocol::partitioner::FindPartitions;
use graven_protocol::positions::HistoryAge;
use graven_protocol::stream_retention::CreateStream;
use graven_protocol::{CLOSE_DONE, LeaderView, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES, Request, Response, StreamKind};
use tokio::sync::watch;

use super::seats::Seats;
use super::tcp::TcpConnection;
use crate::framing::error::ExchangeError;
use crate::framing::tcp_frames::Kind;
use crate::tls::UnixTime;
use crate::transport::{LONG_PATH_BYTES, bandwidth_delay_bytes};
use crate::wire;

/// A connection to a node, after the TLS handshake and the exchange of hello messages.
pub(crate) struct Link {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) connection: Connection,
    /// The leader, as last announced by this node.
    pub(crate) view: watch::Sender<LeaderView>,
    pub(crate) max_record_bytes: u32,
    /// Whether a request for the member list is already scheduled on this connection. Prevents
    /// duplicate requests.
    pub(crate) asking_members: AtomicBool,
    /// Whether this link reaches the leader `name` through a follower. `connection` then goes to
    /// that follower, which relays each stream.
    pub(crate) is_forwarded: bool,
    /// The last second in which the certificates of both sides are valid.
    pub(crate) not_after: UnixTime,
    /// Whether a newer connection has taken this one's place in the pool.
    pub(crate) is_replaced: watch::Sender<bool>,
    pub(crate) seats: Arc<Seats>,
}

hide_connections!(Link);

impl Link {
    pub(crate) fn is_live(&self) -> bool {
        match &self.connection {
            Connection::Quic(quic) => quic.close_reason().is_none(),
            Connection::Tcp(tcp) => tcp.is_live(),
        }
    }

    pub(crate) fn tcp(&self) -> Option<&TcpConnection> {
        match &self.connection {
            Connection::Quic(_) => None,
            Connection::Tcp(tcp) => Some(tcp),
        }
    }

    /// The link's QUIC connection. Fails for a TCP link, so request the link with
    /// [`TransportChoice::Quic`].
    pub(crate) fn quic(&self) -> Result<&quinn::Connection, ExchangeError> {
        match &self.connection {
            Connection::Quic(quic) => Ok(quic),
            Connection::Tcp(_) => Err(ExchangeError::NeedsQuic),
        }
    }

    /// The node's socket address. The dual-stack QUIC socket reports IPv4 nodes as IPv4-mapped IPv6
    /// addresses. Those are converted back to IPv4, because other sockets may not be able to use
    /// the mapped form.
    pub(crate) fn remote(&self) -> SocketAddr {
        let remote = match &self.connection {
            Connection::Quic(quic) => quic.remote_address(),
            Connection::Tcp(tcp) => tcp.remote,
        };
        SocketAddr::new(remote.ip().to_canonical(), remote.port())
    }

    /// Extra time to add to timeouts, so that they grow with distance and load. It is twice the
    /// round-trip time, which includes queueing in a busy node.
    pub(crate) fn slack(&self) -> Duration {
        match &self.connection {
            Connection::Quic(quic) => 2 * quic.rtt(),
            Connection::Tcp(tcp) => 2 * tcp.round_trip(),
        }
    }

    pub(crate) fn close(&self, reason: &str) {
        match &self.connection {
            Connection::Quic(quic) => quic.close(CLOSE_DONE.into(), reason.as_bytes()),
            Connection::Tcp(tcp) => tcp.close(reason),
        }
    }

    /// Resolves when the connection has ended, and returns the reason.
    pub(crate) async fn closed(&self) -> String {
        match &self.connection {
            Connection::Quic(quic) => quic.closed().await.to_string(),
            Connection::Tcp(tcp) => tcp.ended().await.reason,
        }
    }

    /// Resolves when a newer connection has taken this one's place.
    pub(crate) async fn replaced(&self) {
        // The wait fails only if the sender is dropped, which `self` prevents.
        let _ = self.is_replaced.subscribe().wait_for(|is_replaced| *is_replaced).await;
    }

    /// The bandwidth-delay product of the path in bytes; `None` if the default flow-control windows
    /// are large enough for the path.
    pub(crate) fn long_path_bytes(&self) -> Option<u64> {
        Some(bandwidth_delay_bytes(self.quic().ok()?.min_rtt())).filter(|bytes| *bytes >= LONG_PATH_BYTES)
    }

    /// Makes a `Link` to `leader` that reuses the connection to this follower. The follower relays
    /// the link's streams to the leader. `None` over TCP, where nothing is relayed.
    pub(crate) fn forwarding_to(&self, leader: &str) -> Option<Link> {
        Some(Link {
            name: leader.to_owned(),
            address: format!("{} through node {}", self.address, self.name),
            connection: Connection::Quic(self.quic().ok()?.clone()),
            view: self.view.clone(),
            max_record_bytes: self.max_record_bytes,
            asking_members: AtomicBool::new(false),
            is_forwarded: true,
            not_after: self.not_after,
            is_replaced: self.is_replaced.clone(),
            seats: self.seats.clone(),
        })
    }

    pub(crate) async fn open(&self, kind: StreamKind) -> Result<(quinn::SendStream, quinn::RecvStream), ExchangeError> {
        let (mut send, recv) = self.quic()?.open_bi().await?;
        let kinds = [StreamKind::Forward as u8, kind as u8];
        let kinds = if self.is_forwarded { &kinds[..] } else { &kinds[1..] };
        send.write_all(kinds).await?;
        Ok((send, recv))
    }

    /// Sends a request and waits for its answer, without a timeout.
    ///
    /// # Errors
    /// The connection was lost. The node may have received the request.
    pub(crate) async fn unary(&self, request: &Request) -> Result<Response, UnaryError> {
        let request = wire::encode::<MAX_MESSAGE_BYTES>(request)?;
        let answer = async {
            if let Some(tcp) = self.tcp() {
                let response = tcp.ask(Kind::Request, request.into()).await?;
                return Ok(wire::decode::<MAX_MESSAGE_BYTES, _>(&response)?);
            }
            let (send, recv) = self.open(StreamKind::Unary).await?;
            exchange(send, recv, request).await
        };
        answer.await.map_err(|cause| UnaryError::Link(self.error(cause)))
    }

    pub(crate) fn error<E>(&self, cause: E) -> LinkError<E> {
        LinkError { name: self.name.clone(), address: self.address.clone(), cause }
    }

    /// The text of [`Link::error`], for failures and notices.
    pub(crate) fn lost(&self, cause: impl Display) -> String {
        self.error(cause).to_string()
    }
}

/// The error of [`Link::unary`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnaryError {
    #[error(transparent)]
    Encode(#[from] wire::WireError),
    #[error(transparent)]
    Link(#[from] LinkError),
}

/// An error on a link, with the node's name and address.
#[derive(Debug, thiserror::Error)]
#[error("lost node {name} at {address}: {cause}")]
pub(crate) struct LinkError<E = ExchangeError> {
    name: String,
    address: String,
    cause: E,
}

pub(crate) enum Connection {
    Quic(quinn::Connection),
    Tcp(TcpConnection),
}

/// Which of a node's connections a caller can use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransportChoice {
    Quic,
    /// Either transport. Prefers QUIC, where a request does not queue behind appends.
    Any,
    /// Either transport, for appends. Prefers TCP.
    Appends,
}

impl TransportChoice {
    /// The transport that `request` needs. The requests that a client makes before it appends may
    /// use TCP, because they are short and safe to repeat. All others need QUIC.
    pub(crate) fn of_request(request: &Request) -> TransportChoice {
        match request {
            Request::OpenSession | Request::CreateStream { .. } | Request::NodeStatus => TransportChoice::Any,
            _ => TransportChoice::Quic,
        }
    }

    /// Like [`TransportChoice::of_request`], for an encoded operation.
    pub(crate) fn of_operation(envelope: &[u8]) -> TransportChoice {
        let names = [CreateStream::NAME, CreateForAppend::NAME, FindPartitions::NAME, HistoryAge::NAME];
        let precedes_appends = operation::open(envelope).is_some_and(|(name, _)| names.contains(&name));
        if precedes_appends && envelope.len() <= MAX_REQUEST_BYTES {
            TransportChoice::Any
        } else {
            TransportChoice::Quic
        }
    }
}

/// Writes `message`, finishes the stream, and reads the node's answer.
pub(crate) async fn exchange<T: serde::de::DeserializeOwned>(
    send: quinn::SendStream,
    mut recv: quinn::RecvStream,
    message: Vec<u8>,
) -> Result<T, ExchangeError> {
    let mut send = ResetOnDrop(send);
    send.0.write_chunk(message.into()).await?;
    // Fails only if the node has stopped the stream. Reading the answer then reveals why.
    let _ = send.0.finish();

    let answer = recv.read_to_end(MAX_MESSAGE_BYTES).await?;
    Ok(wire::decode::<MAX_MESSAGE_BYTES, T>(&answer)?)
}

/// Resets the QUIC send stream on drop. By default quinn would finish the stream, and the node
/// would mistake a partly written request for a complete one.
struct ResetOnDrop(quinn::SendStream);

impl Drop for ResetOnDrop {
    fn drop(&mut self) {
        // The reset has no effect if the node has already received the whole stream.
        let _ = self.0.reset(0u32.into());
    }
}
