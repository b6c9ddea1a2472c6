//! The accepting side of connections between nodes: decides which peers may connect, and reads what
//! they send.
//!
//! Until its handshake is complete, a sender is not authenticated. All it can occupy is one
//! handshake slot ([`HANDSHAKES`]), for at most [`HANDSHAKE_TIMEOUT`]. An authenticated peer has at
//! most one control and one append connection; a newer one replaces the older. The memory of
//! received appends that are not yet processed is bounded.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use graven_raft::{Message, NodeId};
use quinn::{Connection, ConnectionError, Incoming, ReadError};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::accepted::Accepted;
use super::append::{AppendReadError, ReceivedAppend, read_append};
use super::chunk_reader::{ChunkError, ChunkReader};
use super::close::{CLOSE_EXPIRED, CLOSE_PROTOCOL, CLOSE_REFUSED, CLOSE_RETIRED, CloseOnDrop, close};
use super::context::PeerContext;
use super::events::{Held, PeerEvent};
use super::hello::{HELLO_BYTES_MAX, Hello, HelloError, Lane, PREAMBLE, Reply, Welcome, write_message};
use super::links::{AddressSource, OtherAddress, PeerLinks};
use super::outgoing::add_unknown_member;
use super::refusals::{Refusal, RefusedBy};
use super::{CONTROL_MESSAGE_BYTES_MAX, forward, incarnations, server_config};
use crate::endpoint::admission::{Admission, Decision, HandshakeLimits};
use crate::task::boxed;
use crate::tls::{UnixTime, Verified, lapsed};
use crate::wire;

/// Accepts connections from peers, with admission control, until the endpoint is closed.
pub(super) async fn accept(context: Arc<PeerContext>) {
    let admission = Admission::new(HANDSHAKES);
    let mut handshakes = JoinSet::new();
    while let Some(incoming) = context.endpoint.accept().await {
        while handshakes.try_join_next().is_some() {}

        match admission.decide(incoming.remote_address(), incoming.remote_address_validated(), Instant::now()) {
            Decision::Accept(slot) => {
                let context = context.clone();
                handshakes.spawn(boxed(async move {
                    let handshake = async {
                        slot.wait_in_queue().await;
                        run_handshake(&context, incoming).await;
                    };
                    tokio::select! {
                        () = handshake => {}
                        () = slot.evicted() => context.turned_away.add(1),
                    }
                }));
            }
            // `retry` fails only for an address that is already validated, and `decide` never asks
            // to retry such an address.
            Decision::Retry => drop(incoming.retry()),
            Decision::Ignore => {
                context.turned_away.add(1);
                incoming.ignore();
            }
        }
    }
}

/// Watches the membership, and closes the incoming connections of nodes that are no longer members.
pub(super) async fn follow_roster(context: Arc<PeerContext>) {
    let mut roster = context.roster.subscribe();
    while roster.changed().await.is_ok() {
        let roster = roster.borrow_and_update().clone();
        context.accepted.retain_members(&roster);
    }
}

async fn run_handshake(context: &Arc<PeerContext>, incoming: Incoming) {
    let address = incoming.remote_address();
    // Pin the credentials for this handshake. Both sides must agree on when the connection
    // expires, even if the certificate is renewed during the handshake.
    let credentials = context.tls.current();
    let exchange = async {
        let connecting = match server_config(&context.config, &credentials) {
            Ok(config) => incoming.accept_with(Arc::new(config)),
            // The current credentials are unusable. Fall back to the endpoint's settings, which
            // have the last usable ones.
            Err(_) => incoming.accept(),
        };
        let connection = timeout(HANDSHAKE_TIMEOUT, connecting?).await.unwrap_or(Err(ConnectionError::TimedOut))?;
        let mut half_open = CloseOnDrop(Some(connection.clone()));
        let admitted = answer_hello(context, &connection, address).await?;
        half_open.0 = None;
        Ok::<_, HelloError>(admitted.map(|admitted| (admitted, connection)))
    };

    match timeout(2 * HANDSHAKE_TIMEOUT, exchange).await {
        Ok(Ok(Some((admitted, connection)))) => {
            let not_after = credentials.not_after_with(&connection);
            take_over(context, admitted, connection, not_after).await;
        }
        Ok(Ok(None)) => {}
        Ok(Err(cause)) => match cause.connection_error().and_then(Refusal::of_connection_error) {
            Some((by, refusal)) => context.report_refusal(None, address, by, refusal).await,
            None => tracing::debug!(%address, "handshake failed: {cause}"),
        },
        Err(_) => tracing::debug!(%address, "handshake took too long"),
    }
}

struct AdmittedPeer {
    hello: Hello,
    /// Startup ids of other processes with the same node id. Their connections must be closed.
    replaced: Vec<u64>,
}

/// Reads the dialling node's first message and answers it. Returns `None` if the node was refused.
async fn answer_hello(
    context: &Arc<PeerContext>,
    connection: &Connection,
    address: SocketAddr,
) -> Result<Option<AdmittedPeer>, HelloError> {
    let (mut send, mut receive) = connection.accept_bi().await?;
    let hello = PREAMBLE.read::<Hello>(&mut receive).await?;
    let from = hello.as_ref().ok().map(|hello| hello.from);
    let admitted = match hello {
        Ok(hello) => admit(context, connection, address, hello).await,
        Err(refusal) => Err(refusal),
    };

    match admitted {
        Ok((admitted, welcome)) => {
            write_message::<HELLO_BYTES_MAX>(&mut send, &Reply::Welcome(welcome)).await?;
            Ok(Some(admitted))
        }
        Err(refusal) => {
            // A refused sender can claim any node id, so the id is reported only if it belongs to a
            // member.
            let known = from.filter(|from| context.roster.borrow().members.contains_key(from));
            context.report_refusal(known, address, RefusedBy::Us, refusal.clone()).await;
            write_message::<HELLO_BYTES_MAX>(&mut send, &Reply::Refused(refusal.clone())).await?;
            // Wait for the other side to close first: closing now could discard the refusal before
            // it is delivered.
            let _closed_by_them = timeout(REFUSAL_WAIT, connection.closed()).await;
            close(connection, CLOSE_REFUSED, &refusal.to_string());
            Ok(None)
        }
    }
}

async fn admit(
    context: &Arc<PeerContext>,
    connection: &Connection,
    address: SocketAddr,
    hello: Hello,
) -> Result<(AdmittedPeer, Welcome), Refusal> {
    let from = hello.from;
    let verified = Verified::of(connection).map_err(|cause| Refusal::Certificate(cause.to_string()))?;
    let admitted = context.local.admit(&hello, &verified, &context.roster.borrow())?;
    if let Some(entry) = admitted.unknown_member {
        let name = entry.name.clone();
        if !add_unknown_member(context, from, entry) {
            return Err(Refusal::NotMember { node: from.0, name });
        }
    }

    let member_address = || context.member_address(from);
    let connections = || context.connections(from);
    let replaced = incarnations::decide(hello.boot, address, member_address, connections).await;
    let replaced = replaced.map_err(|stays| stays.refusal(from))?;
    Ok((AdmittedPeer { hello, replaced }, admitted.welcome))
}

/// Replaces the peer's older connections with this new connection, and starts reading from the new
/// connection.
async fn take_over(context: &Arc<PeerContext>, admitted: AdmittedPeer, connection: Connection, not_after: UnixTime) {
    let AdmittedPeer { hello, replaced } = admitted;
    let accepted = &context.accepted;
    let replacing = accepted.replacing.lock().await;
    let entry = context.roster.borrow().members.get(&hello.from).cloned();
    let (Some(entry), Ok(peer)) = (entry, context.peer(hello.from)) else {
        close(&connection, CLOSE_REFUSED, "no longer a member");
        return;
    };

    let is_undecided = |boot: u64| boot != hello.boot && !replaced.contains(&boot);
    if let Some(other) = accepted.of(hello.from).into_iter().find(|other| other.is_live() && is_undecided(other.boot)) {
        // Another process with this node id was accepted during this handshake. Refuse the new
        // connection for now: the conflict is resolved when the refused process dials again.
        close(&connection, CLOSE_REFUSED, &other.refusal(hello.from).to_string());
        return;
    }

    for reader in accepted.close_other_processes(hello.from, hello.boot) {
        let _aborted = reader.await;
    }

    let mut older = accepted.remove(hello.from, hello.lane).map(Box::new);
    let mut oldest = older.as_mut().and_then(|older| older.predecessor.take());

    // When a peer reconnects with renewed certificates, keep its old connection open, because
    // messages and forwarded streams are still in flight on it. Usually that is `older`, the peer's
    // previous connection. But `older` may be an abandoned attempt to reconnect, and then the peer
    // still uses `oldest`, the connection before it.
    let is_in_use = |other: &mut Box<Accepted>| {
        other.boot == hello.boot && other.not_after < not_after && other.connection.close_reason().is_none()
    };
    let predecessor = older.take_if(is_in_use).or_else(|| oldest.take_if(is_in_use));
    let readers = [older, oldest].map(|other| other.map(|other| other.close(CLOSE_RETIRED, TAKEN_OVER)));
    if predecessor.is_none() {
        // Wait for the old readers to end, so that their messages are all delivered before those of
        // the new connection.
        for reader in readers.into_iter().flatten() {
            let _aborted = reader.await;
        }
    }

    context.refusals.forget(hello.from, RefusedBy::Us);
    if !hello.advertised.is_empty() && hello.advertised != entry.address {
        // The peer announces a different address than the membership lists, so it may have moved.
        // Trying that address is safe, because every dial verifies the certificate.
        let announced = OtherAddress { address: hello.advertised.clone(), source: AddressSource::Announcement };
        peer.set_other_address(&entry.address, announced);
    }
    peer.connected_to_us(hello.boot);

    let reader = read_lane(context.clone(), peer, hello.from, hello.lane, connection.clone());
    let reader = context.runtime.spawn(boxed(reader));
    accepted.insert(
        hello.from,
        hello.lane,
        Accepted { connection, boot: hello.boot, entry, reader, not_after, predecessor },
    );
    drop(replacing);
}

async fn read_lane(context: Arc<PeerContext>, peer: Arc<PeerLinks>, from: NodeId, lane: Lane, connection: Connection) {
    let trusted = context.tls.trust_peer(&connection);
    let read = async {
        loop {
            // Read the peer's streams one after the other. When the peer resets a stream, it
            // continues on a new stream.
            let mut reader = ChunkReader::new(connection.accept_uni().await?);
            let ended = match lane {
                Lane::Control => read_messages(&context, &peer, from, &mut reader).await,
                Lane::Append => read_appends(&context, &peer, from, &mut reader).await,
            };
            match ended {
                Ok(()) | Err(ReadLaneError::Chunk(ChunkError::Read(ReadError::Reset(_)))) => {}
                Err(error) => {
                    reader.refuse(CLOSE_PROTOCOL);
                    return Err::<std::convert::Infallible, _>(error);
                }
            }
        }
    };

    tokio::select! {
        ended = read => {
            let Err(error) = ended;
            if let Some(violation) = error.violation() {
                if let Some(left_out) = context.refusals.allow_line() {
                    tracing::warn!(node = from.0, lane = lane.as_str(), left_out, "connection of a peer is closed: {violation}");
                }
                close(&connection, CLOSE_PROTOCOL, &violation);
            }
        }
        () = forward::accept(&context, &connection) => {}
        lapse = lapsed(trusted.as_ref()) => {
            tracing::warn!(node = from.0, lane = lane.as_str(), "connection of a peer is closed: its certificate {lapse}");
            close(&connection, CLOSE_EXPIRED, &format!("certificate {lapse}"));
        }
    }
}

async fn read_messages(
    context: &PeerContext,
    peer: &PeerLinks,
    from: NodeId,
    reader: &mut ChunkReader,
) -> Result<(), ReadLaneError> {
    while let Some(len) = reader.next_u32().await? {
        let size = usize::try_from(len).unwrap_or(usize::MAX);
        if size > CONTROL_MESSAGE_BYTES_MAX {
            return Err(ReadLaneError::TooLarge { size });
        }
        let message: Message = wire::decode::<CONTROL_MESSAGE_BYTES_MAX, _>(&reader.bytes(size).await?)?;
        peer.counters.messages_received.add(1);
        peer.counters.bytes_received.add(size as u64 + 4);
        context.events.send(PeerEvent::Message { from, message }).await.map_err(|_| ReadLaneError::DriverEnded)?;
    }
    Ok(())
}

async fn read_appends(
    context: &PeerContext,
    peer: &PeerLinks,
    from: NodeId,
    reader: &mut ChunkReader,
) -> Result<(), ReadLaneError> {
    while let Some(ReceivedAppend { head, frames, bytes }) = read_append(reader).await? {
        peer.counters.appends_received.add(1);
        peer.counters.bytes_received.add(bytes as u64);
        let held = Held(context.received.charge(bytes).await);
        let event = PeerEvent::Append { from, head, frames, held };
        context.events.send(event).await.map_err(|_| ReadLaneError::DriverEnded)?;
    }
    Ok(())
}

#[derive(Debug, thiserror::Error)]
enum ReadLaneError {
    #[error(transparent)]
    Chunk(#[from] ChunkError),
    #[error(transparent)]
    Append(AppendReadError),
    #[error(transparent)]
    Message(#[from] wire::WireError),
    #[error("control message of {size} bytes, the limit is {CONTROL_MESSAGE_BYTES_MAX}")]
    TooLarge { size: usize },
    #[error("driver has ended")]
    DriverEnded,
    #[error("{0}")]
    Connection(#[from] ConnectionError),
}

impl From<AppendReadError> for ReadLaneError {
    fn from(error: AppendReadError) -> Self {
        match error {
            AppendReadError::Chunk(error) => Self::Chunk(error),
            other => Self::Append(other),
        }
    }
}

impl ReadLaneError {
    /// Describes the sender's protocol violation, if this read error is a violation.
    fn violation(&self) -> Option<String> {
        match self {
            Self::Connection(_) | Self::DriverEnded | Self::Chunk(ChunkError::Read(ReadError::ConnectionLost(_))) => {
                None
            }
            other => Some(other.to_string()),
        }
    }
}

const TAKEN_OVER: &str = "a newer connection took over";
/// Handshake limits on the port for peers. 24 concurrent handshakes are enough for six peers with
/// two connections each to restart twice. A handshake takes about 1 ms on the thread that also
/// sends heartbeats. The rate limit keeps unauthenticated senders to a few percent of that thread's
/// time.
const HANDSHAKES: HandshakeLimits = HandshakeLimits { slots: 24, per_second: 24, burst: 48 };
/// Timeout for the TLS handshake: three round trips of 600 ms, and a retransmission. A peer that
/// has proved its certificate gets at least as long again for its first message.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a refused peer has to read the refusal and close the connection.
const REFUSAL_WAIT: Duration = Duration::from_millis(500);
/// Maximum number of connection attempts that quinn buffers until [`accept`] admits or drops them.
pub(super) const WAITING_MAX: usize = 32;
/// Bytes that quinn buffers for each waiting connection attempt. Enough for the first handshake
/// packets with a certificate chain.
pub(super) const WAITING_BYTES_MAX: u64 = 16 << 10;
