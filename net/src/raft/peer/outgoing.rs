//! The dialling side: keeps the control and append connections ("lanes") to each peer open, and
//! sends queued messages.
//!
//! Each connection has a task that repeats four steps: dial, introduce this node, send queued
//! messages until the connection is lost, back off. The backoff grows from 50 ms to two seconds. It
//! ends early when the membership changes or the peer connects to this node, so a restarted node is
//! reached within a round trip.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use graven_raft::NodeId;
use quinn::{Connection, ConnectionError, WriteError};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::error::Elapsed;
use tokio::time::timeout;

use super::close::{
    CLOSE_EXPIRED, CLOSE_NORMAL, CLOSE_PROTOCOL, CLOSE_REFUSED, CLOSE_RETIRED, CLOSE_STOPPED, CloseOnDrop, close,
};
use super::context::PeerContext;
use super::events::PeerEvent;
use super::hello::{HELLO_BYTES_MAX, HelloError, Lane, PREAMBLE, Reply, Welcome};
use super::incarnations::{IncarnationRefusals, ProcessConnection, check_incarnation};
use super::links::{AddressSource, MOVED_AFTER, OtherAddress, PeerLinks};
use super::refusals::{Refusal, RefusedBy};
use super::roster::{Roster, RosterEntry};
use super::write::{LaneError, write};
use crate::backoff::Backoff;
use crate::lock::lock;
use crate::task::boxed;
use crate::tls::{
    ALPN_PEER, Identity, NodeIdentity, UnixTime, Verified, lapsed, next_renewal, retirement, server_name,
};
use crate::transport::Profile;
use crate::wire;

/// Replaces the list of members, and dials the new members.
pub(super) fn set_members(context: &Arc<PeerContext>, members: Roster) {
    let mut unknown_members = lock(&context.unknown_members);
    let roster = unknown_members.set_members(members);
    follow_roster(context, roster);
}

/// Provisionally adds a node that joined too recently to appear in this node's log, and dials it.
/// Returns `false` if too many nodes were already added provisionally.
pub(super) fn add_unknown_member(context: &Arc<PeerContext>, node: NodeId, entry: RosterEntry) -> bool {
    let mut unknown_members = lock(&context.unknown_members);
    let Some(roster) = unknown_members.add(node, entry) else { return false };
    follow_roster(context, roster);
    true
}

/// Closes the connections to nodes that are not in `roster`, and dials the nodes that are new in
/// `roster`. The caller must hold the `unknown_members` lock, so that membership changes take
/// effect in order.
fn follow_roster(context: &Arc<PeerContext>, roster: Roster) {
    let mut peers = lock(&context.peers);
    for (_, peer) in peers.extract_if(|node, _| !roster.members.contains_key(node)) {
        let _not_awaited = peer.stop();
    }

    let is_new = |node: &&NodeId| **node != context.local.node && !peers.contains_key(node);
    let new: Vec<NodeId> = roster.members.keys().filter(is_new).copied().collect();
    context.roster.send_replace(Arc::new(roster));
    for node in new {
        let peer = Arc::new(PeerLinks::new(node, context.senders.assign()));
        let keep_up = |lane| context.runtime.spawn(boxed(keep_lane_up(Arc::downgrade(context), peer.clone(), lane)));
        peer.set_tasks(vec![keep_up(Lane::Control), keep_up(Lane::Append)]);
        peers.insert(node, peer);
    }
}

async fn keep_lane_up(context: Weak<PeerContext>, peer: Arc<PeerLinks>, lane: Lane) {
    let mut backoff = DialBackoff::default();
    let mut disowned = None;
    let mut failures = FailedAttempts::default();
    let mut unanswered = 0;
    let Some(mut roster) = context.upgrade().map(|context| context.roster.subscribe()) else { return };

    loop {
        let Some(context) = context.upgrade() else { return };
        let Some(entry) = roster.borrow_and_update().members.get(&peer.node).cloned() else { return };
        let name = peer.address_for(&entry.address, backoff.attempts, unanswered);
        match dial(&context, &peer, lane, &entry, name, backoff.attempts / 2, None).await {
            Ok(dialled) => {
                disowned = None;
                failures = FailedAttempts::default();
                unanswered = 0;
                let since = Instant::now();
                serve(&context, &peer, lane, dialled, &entry).await;
                backoff.connected_for(since.elapsed());
            }
            Err(cause) => {
                tracing::debug!(node = peer.node.0, lane = lane.as_str(), "cannot dial: {cause}");
                // Only the control connection's task reports the failure: the append connection
                // fails for the same reason.
                if lane == Lane::Control && failures.record(&cause) {
                    let event = PeerEvent::Unreachable { node: peer.node, reason: cause.to_string() };
                    context.send_event(event).await;
                }

                let is_connected = context.accepted.of(peer.node).iter().any(ProcessConnection::is_live);
                unanswered = if is_connected { unanswered + 1 } else { 0 };
                if let DialError::Refused { address, by, refusal } = cause {
                    track_disowning(&context, &peer, by, &refusal, &mut disowned).await;
                    context.report_refusal(Some(peer.node), address, by, refusal).await;
                }
            }
        }

        drop(context);
        tokio::select! {
            () = tokio::time::sleep(backoff.next()) => {}
            () = peer.redial(lane) => {}
            changed = roster.changed() => if changed.is_err() { return },
        }
    }
}

/// Tracks how long `peer` has refused this process for running on a copied or replaced data
/// directory, and tells the Raft driver when that refusal is final. A refusal for any other reason
/// restarts the timer.
async fn track_disowning(
    context: &PeerContext,
    peer: &PeerLinks,
    by: RefusedBy,
    refusal: &Refusal,
    disowned: &mut Option<IncarnationRefusals>,
) {
    if by == RefusedBy::Them && refusal.disowns() {
        if context.final_refusal.add(disowned) {
            let event = PeerEvent::Disowned { by: peer.node, refusal: refusal.clone() };
            context.send_event(event).await;
        }
    } else {
        *disowned = None;
    }
}

/// Failed attempts to dial a peer since the last successful connection.
#[derive(Default)]
struct FailedAttempts {
    since: Option<Instant>,
    /// Failure reasons that were already reported. There can be several, because each address of
    /// the peer may fail differently.
    reported: Vec<String>,
}

impl FailedAttempts {
    /// Records a failed dial, and returns whether to report it. Each reason is reported once.
    /// Failures in the first seconds are not reported, because they are normal while nodes start.
    fn record(&mut self, cause: &DialError) -> bool {
        let begun = *self.since.get_or_insert_with(Instant::now);
        let cause = cause.to_string();
        if begun.elapsed() < REPORTED_AFTER || self.reported.contains(&cause) {
            return false;
        }
        self.reported.truncate(REASONS_MAX - 1);
        self.reported.insert(0, cause);
        true
    }
}

/// An outgoing connection that the peer has accepted.
struct Dialled {
    /// The address at which the peer answered.
    address: String,
    connection: Connection,
    welcome: Welcome,
    /// The last second in which the certificates of both sides are valid.
    not_after: UnixTime,
}

/// Sends queued messages on a newly dialled connection until it ends. Reports to the Raft driver
/// when the peer becomes reachable and when it is lost.
async fn serve(context: &PeerContext, peer: &Arc<PeerLinks>, lane: Lane, mut dialled: Dialled, entry: &RosterEntry) {
    context.refusals.forget(peer.node, RefusedBy::Us);
    context.refusals.forget(peer.node, RefusedBy::Them);
    let both_up = peer.lane_up(lane, &dialled.connection, &dialled.welcome);
    // The process that answered at the address in the membership is the legitimate one. Close
    // incoming connections from any other process with the same node id.
    let _not_awaited = context.accepted.close_other_processes(peer.node, dialled.welcome.boot);
    let mut guard = DownGuard { peer, lane, connection: Some(dialled.connection.clone()) };
    if both_up {
        context.send_event(PeerEvent::Up { node: peer.node }).await;
        if dialled.address != entry.address {
            context.send_event(PeerEvent::ReachedAt { node: peer.node, address: dialled.address.clone() }).await;
        }
    }

    let reason = loop {
        let successor = match send_on(context, peer, lane, &dialled, entry).await {
            Ok(successor) => successor,
            Err(reason) => break reason,
        };
        peer.lane_renewed(lane, &successor.connection);
        guard.connection = Some(successor.connection.clone());
        retire(context, std::mem::replace(&mut dialled, successor));
    };

    if let Some(reason) = stop_reason(&dialled.connection) {
        context.send_event(PeerEvent::Stopped { node: peer.node, reason }).await;
    }
    if guard.down() {
        tracing::info!(node = peer.node.0, lane = lane.as_str(), "lane is down: {reason}");
        let reason = format!("{} lane: {reason}", lane.as_str());
        context.send_event(PeerEvent::Down { node: peer.node, reason }).await;
    }
}

/// Sends queued messages on one connection. After a certificate renewal, returns the new connection
/// that replaces it. If the connection is lost, returns the reason as the error.
async fn send_on(
    context: &PeerContext,
    peer: &Arc<PeerLinks>,
    lane: Lane,
    dialled: &Dialled,
    entry: &RosterEntry,
) -> Result<Dialled, String> {
    let connection = &dialled.connection;
    let trusted = context.tls.trust_peer(connection);
    let (offer, successor) = oneshot::channel();
    let renew = async {
        let _ = offer.send(dial_successor(context, peer, lane, dialled, entry).await);
        std::future::pending().await
    };

    tokio::select! {
        error = connection.closed() => Err(reason_of(&error)),
        written = write(peer, lane, connection, successor) => written.map_err(|error| {
            close(connection, CLOSE_PROTOCOL, "write failed");
            match error {
                LaneError::Write(WriteError::ConnectionLost(error)) => reason_of(&error),
                other => other.to_string(),
            }
        }),
        never = renew => never,
        lapse = lapsed(trusted.as_ref()) => {
            close(connection, CLOSE_EXPIRED, &format!("certificate {lapse}"));
            Err(format!("its certificate {lapse}"))
        }
        () = superseded(context, peer, lane, entry, &dialled.address, connection) => {
            close(connection, CLOSE_NORMAL, "roster changed");
            Err("the roster changed".to_owned())
        }
    }
}

/// Dials the connection that replaces `current` after a certificate renewal. Retries from time to
/// time, until it reaches the same peer process with certificates that expire later than those of
/// `current`.
async fn dial_successor(
    context: &PeerContext,
    peer: &PeerLinks,
    lane: Lane,
    current: &Dialled,
    entry: &RosterEntry,
) -> Dialled {
    let mut turn = 0;
    loop {
        next_renewal(current.not_after).passed().await;
        if context.tls.current().not_after() <= current.not_after {
            continue;
        }

        match dial(context, peer, lane, entry, current.address.clone(), turn, Some(current.not_after)).await {
            Ok(next) if next.welcome.boot == current.welcome.boot => return next,
            Ok(other) => close(&other.connection, CLOSE_NORMAL, "another process was expected"),
            Err(DialError::NotRenewed) => {}
            Err(cause) => {
                tracing::debug!(node = peer.node.0, lane = lane.as_str(), "cannot renew the connection: {cause}");
                turn += 1;
            }
        }
        peer.set_dialled(current.connection.remote_address());
    }
}

/// Closes a connection that was replaced after a certificate renewal. The close is delayed, so that
/// the client streams forwarded on the connection have time to end.
fn retire(context: &PeerContext, Dialled { connection, not_after, .. }: Dialled) {
    let trusted = context.tls.trust_peer(&connection);
    context.runtime.spawn(boxed(async move {
        tokio::select! {
            _ = connection.closed() => {}
            _ = lapsed(trusted.as_ref()) => {}
            () = retirement(not_after).passed() => {}
        }
        close(&connection, CLOSE_NORMAL, "new certificate");
    }));
}

/// Resolves when `connection` must be closed, because the peer's `entry` in the membership has
/// changed. If only the address has changed, first waits until something answers at the new
/// address. Otherwise a wrong address would cut off a peer that the cluster may need for a
/// majority.
async fn superseded(
    context: &PeerContext,
    peer: &PeerLinks,
    lane: Lane,
    entry: &RosterEntry,
    connected_at: &str,
    connection: &Connection,
) {
    let mut roster = context.roster.subscribe();
    let mut backoff = DialBackoff::default();
    let mut unanswered = 0;
    loop {
        let current = roster.borrow_and_update().members.get(&peer.node).cloned();
        let is_same_node =
            |current: &RosterEntry| current.name == entry.name && current.incarnation == entry.incarnation;
        let Some(current) = current.filter(is_same_node) else { return };

        let has_moved = current.address != entry.address && current.address != connected_at;
        if has_moved {
            let received = connection.stats().udp_rx.datagrams;
            match dial(context, peer, lane, &current, current.address.clone(), backoff.attempts, None).await {
                Ok(probe) => return close(&probe.connection, CLOSE_NORMAL, "roster changed"),
                // Another node answers at the new address. Later dials find out which node has
                // moved where.
                Err(DialError::Refused { .. } | DialError::Failed { .. }) => return,
                Err(
                    DialError::TimedOut { .. }
                    | DialError::Resolve { .. }
                    | DialError::Tls(_)
                    | DialError::Connect(_)
                    | DialError::NotRenewed,
                ) => {
                    peer.set_dialled(connection.remote_address());
                }
            }

            // The peer still answers at its old address, but not at the new one in the membership.
            // If that persists, the new address is probably wrong. Report the working address in an
            // event, so that the membership is corrected.
            if connection.stats().udp_rx.datagrams > received {
                unanswered += 1;
                if unanswered == MOVED_AFTER && lane == Lane::Control {
                    let address = connected_at.to_owned();
                    context.send_event(PeerEvent::ReachedAt { node: peer.node, address }).await;
                }
            }
        } else {
            unanswered = 0;
        }

        tokio::select! {
            () = tokio::time::sleep(backoff.next()), if has_moved => {}
            changed = roster.changed() => if changed.is_err() { return },
        }
    }
}

/// A drop guard that marks a connection to a peer as down and closes the connection. It works even
/// if the connection's task is aborted.
struct DownGuard<'a> {
    peer: &'a PeerLinks,
    lane: Lane,
    connection: Option<Connection>,
}

impl DownGuard<'_> {
    /// Marks this connection as down after it has ended. Returns whether both connections to the
    /// peer (control and append) were up until then.
    fn down(mut self) -> bool {
        self.connection = None;
        self.peer.lane_down(self.lane)
    }
}

impl Drop for DownGuard<'_> {
    fn drop(&mut self) {
        if let Some(connection) = &self.connection {
            self.peer.lane_down(self.lane);
            close(connection, CLOSE_NORMAL, "lane is stopping");
        }
    }
}

/// Connects to the peer at the address `name`. If `outlast` is set, the new connection's
/// certificates must expire after that time. If they do not, the dial fails before the hello
/// message is sent, because a hello makes the peer replace the existing connection.
async fn dial(
    context: &PeerContext,
    peer: &PeerLinks,
    lane: Lane,
    entry: &RosterEntry,
    name: String,
    turn: u32,
    outlast: Option<UnixTime>,
) -> Result<Dialled, DialError> {
    let answered = Arc::new(OnceLock::new());
    let address = resolve(context, &name, turn).await?;
    peer.set_dialled(address);

    let mtu = context.config.mtu;
    let transport = match lane {
        Lane::Control => Profile { mtu, ..Profile::peer_control() }.build(address.ip()),
        Lane::Append => Profile { mtu, ..Profile::peer_append(context.config.window_bytes) }.build_bulk(address.ip()),
    };
    let credentials = context.tls.current();
    let crypto = credentials.quic_client_noting(ALPN_PEER, answered.clone());
    let crypto = crypto.map_err(|cause| DialError::Tls(Box::new(cause)))?;
    let mut config = quinn::ClientConfig::new(crypto);
    config.transport_config(transport);
    let connecting = {
        // quinn spawns the connection's driver, which encrypts and sends, on the current runtime.
        let _entered = peer.sender(lane).map(Handle::enter);
        context.endpoint.connect_with(config, address, &server_name(&entry.name))
    };
    let connecting = connecting.map_err(DialError::Connect)?;

    let run_handshake = async {
        let connection = match timeout(DIAL_TIMEOUT, connecting).await? {
            Ok(connection) => connection,
            Err(cause) => return Ok(Err(cause.into())),
        };

        let mut half_open = CloseOnDrop(Some(connection.clone()));
        let not_after = credentials.not_after_with(&connection);
        if outlast.is_some_and(|present| not_after <= present) {
            return Ok(Err(HandshakeError::NotRenewed));
        }

        let hello_timeout = DIAL_TIMEOUT + 2 * connection.rtt();
        let welcome = timeout(hello_timeout, send_hello(context, peer, lane, entry, &connection)).await?;
        if welcome.is_ok() {
            half_open.0 = None;
        }
        Ok::<_, Elapsed>(welcome.map(|welcome| Dialled { address: name.clone(), connection, welcome, not_after }))
    };
    let ended = run_handshake.await;
    if let Some(other) = answered.get() {
        learn_address(context, peer.node, &name, other);
    }

    match ended {
        Err(_) => Err(DialError::TimedOut { address }),
        Ok(Ok(dialled)) => Ok(dialled),
        Ok(Err(HandshakeError::NotRenewed)) => Err(DialError::NotRenewed),
        Ok(Err(HandshakeError::Refused(by, refusal))) => Err(DialError::Refused { address, by, refusal }),
        Ok(Err(HandshakeError::Hello(cause))) => {
            Err(match cause.connection_error().and_then(Refusal::of_connection_error) {
                Some((by, refusal)) => DialError::Refused { address, by, refusal },
                None => DialError::Failed { address, cause: cause.to_string() },
            })
        }
    }
}

/// Guesses a node's new address after a dial reached the wrong node: `peer` was dialled at
/// `address`, but `other` answered.
///
/// Normally `other` has moved to `address`. If this node reached itself, it may have swapped
/// addresses with `peer`, so `peer` is tried at this node's old address. A wrong guess is harmless,
/// because every dial verifies the certificate.
fn learn_address(context: &PeerContext, peer: NodeId, address: &str, other: &NodeIdentity) {
    let roster = context.roster.borrow().clone();
    let (moved, address, source) = match (NodeId(other.node), roster.members.get(&context.local.node)) {
        (node, Some(ours)) if node == context.local.node => (peer, ours.address.clone(), AddressSource::Swap),
        (node, _) => (node, address.to_owned(), AddressSource::Answer),
    };
    let Some(entry) = roster.members.get(&moved) else { return };
    let Ok(links) = context.peer(moved) else { return };
    if entry.address != address {
        links.set_other_address(&entry.address, OtherAddress { address, source });
    }
}

/// Sends this node's hello message on a new connection. Checks that the other side's certificate
/// and answer match `entry`, the peer's entry in the membership.
async fn send_hello(
    context: &PeerContext,
    peer: &PeerLinks,
    lane: Lane,
    entry: &RosterEntry,
    connection: &Connection,
) -> Result<Welcome, HandshakeError> {
    let refuse = |refusal: Refusal| {
        close(connection, CLOSE_REFUSED, &refusal.to_string());
        HandshakeError::Refused(RefusedBy::Us, refusal)
    };

    let verified = Verified::of(connection).map_err(|cause| refuse(Refusal::Certificate(cause.to_string())))?;
    match &verified.identity {
        Identity::Node(identity) if identity.node == peer.node.0 => {}
        Identity::Node(identity) => {
            return Err(refuse(Refusal::CertificateOfOther { certificate: identity.node, hello: peer.node.0 }));
        }
        other => return Err(refuse(Refusal::NotANode(other.to_string()))),
    }

    let (mut send, mut receive) = connection.open_bi().await.map_err(HelloError::from)?;
    PREAMBLE.write(&mut send, &context.local.hello(peer.node, lane)).await?;
    match wire::read_prefixed::<HELLO_BYTES_MAX, Reply>(&mut receive).await? {
        Reply::Refused(refusal) => Err(HandshakeError::Refused(RefusedBy::Them, refusal)),
        Reply::Welcome(welcome) => {
            if welcome.node != peer.node {
                return Err(refuse(Refusal::WrongNode { expected: peer.node.0, seen: welcome.node.0 }));
            }
            check_incarnation(peer.node, entry.incarnation, welcome.incarnation).map_err(&refuse)?;
            context.local.check_level(peer.node, welcome.feature_level).map_err(&refuse)?;
            Ok(welcome)
        }
    }
}

/// Resolves a member's address. If a host name has several IP addresses, successive attempts rotate
/// through them. IPv4 comes first, because a node may be configured to listen on IPv4 only.
async fn resolve(context: &PeerContext, address: &str, attempt: u32) -> Result<SocketAddr, DialError> {
    let failed = |what: String| DialError::Resolve { address: address.to_owned(), what };
    let found = crate::resolve::lookup(address).await.map_err(|cause| failed(cause.to_string()))?;
    // Use the socket's bound address, not the configured address: on a host without IPv6 the socket
    // falls back to IPv4.
    let ours = context.endpoint.local_addr().unwrap_or(context.config.listen);
    choose_address(found, ours, attempt).map_err(|other_kind| {
        if context.config.listen.is_ipv6() && ours.is_ipv4() {
            return failed(format!("{other_kind}, and this host has no IPv6"));
        }
        let port = ours.port();
        failed(format!("{other_kind}, and this node listens on {ours}; set listen.peer to \"[::]:{port}\""))
    })
}

/// Picks the address to dial in this `attempt`. Successive attempts rotate through the addresses in
/// `found`, skipping those that a socket bound to `ours` cannot reach. Only a socket at the IPv6
/// wildcard address reaches both IPv4 and IPv6.
fn choose_address(mut found: Vec<SocketAddr>, ours: SocketAddr, attempt: u32) -> Result<SocketAddr, &'static str> {
    found.sort_by_key(SocketAddr::is_ipv6);
    let is_ipv4 = ours.ip().to_canonical().is_ipv4();
    if is_ipv4 || !ours.ip().is_unspecified() {
        found.retain(|address| address.is_ipv4() == is_ipv4);
    }
    let turn = usize::try_from(attempt).unwrap_or(0).checked_rem(found.len());
    let only = if is_ipv4 { "it has IPv6 addresses only" } else { "it has IPv4 addresses only" };
    turn.and_then(|turn| found.get(turn).copied()).ok_or(only)
}

/// Returns the reason that the peer gave, if the peer closed the connection because it has stopped
/// permanently.
fn stop_reason(connection: &Connection) -> Option<String> {
    match connection.close_reason()? {
        ConnectionError::ApplicationClosed(close) if close.error_code == CLOSE_STOPPED => {
            Some(String::from_utf8_lossy(&close.reason).chars().filter(|character| !character.is_control()).collect())
        }
        _ => None,
    }
}

/// Describes the end of a connection for a log line.
fn reason_of(error: &ConnectionError) -> String {
    match error {
        ConnectionError::TimedOut => "no packet arrived within the idle timeout".to_owned(),
        ConnectionError::Reset => "the peer restarted and does not know this connection".to_owned(),
        ConnectionError::ApplicationClosed(close) if close.error_code == CLOSE_RETIRED => {
            "the peer replaced it with a newer connection; is a copy of this node running?".to_owned()
        }
        ConnectionError::ApplicationClosed(close) => {
            format!("closed by the peer: {}", String::from_utf8_lossy(&close.reason).escape_debug())
        }
        other => {
            Refusal::of_connection_error(other).map_or_else(|| other.to_string(), |(_, refusal)| refusal.to_string())
        }
    }
}

/// The delay between dial attempts. The first few delays are short; then the delay doubles, up to
/// [`BACKOFF_LONGEST`].
#[derive(Default)]
struct DialBackoff {
    attempts: u32,
}

impl DialBackoff {
    fn connected_for(&mut self, time: Duration) {
        // Only a connection that stayed up for a while resets the backoff. Otherwise two processes
        // with the same node id could displace each other's connections in a tight loop.
        if time >= STABLE_AFTER {
            self.attempts = 0;
        }
    }

    fn next(&mut self) -> Duration {
        let doublings = self.attempts.saturating_sub(QUICK_ATTEMPTS);
        self.attempts = self.attempts.saturating_add(1);
        let wait = Backoff::new(BACKOFF_FIRST, BACKOFF_LONGEST).pause_after(doublings);
        wait.mul_f64(rand::random_range(0.5..1.0))
    }
}

#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("{address}: refused: {refusal}")]
    Refused { address: SocketAddr, by: RefusedBy, refusal: Refusal },
    #[error("{address}: no answer")]
    TimedOut { address: SocketAddr },
    #[error("{address}: {cause}")]
    Failed { address: SocketAddr, cause: String },
    #[error("{address}: {what}")]
    Resolve { address: String, what: String },
    #[error(transparent)]
    Tls(Box<crate::tls::TlsError>),
    #[error(transparent)]
    Connect(quinn::ConnectError),
    #[error("the certificates are not renewed yet")]
    NotRenewed,
}

enum HandshakeError {
    Refused(RefusedBy, Refusal),
    Hello(HelloError),
    NotRenewed,
}

impl<E: Into<HelloError>> From<E> for HandshakeError {
    fn from(error: E) -> Self {
        Self::Hello(error.into())
    }
}

/// Timeout for the TLS handshake, which takes up to two round trips. The exchange of hello messages
/// after it has a separate timeout of the same length, plus two round trips.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer must be unreachable for this long before that is reported to the Raft driver.
const REPORTED_AFTER: Duration = Duration::from_secs(3);
/// Number of failure reasons remembered for a peer: enough for two addresses with two reasons each.
const REASONS_MAX: usize = 4;
const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_LONGEST: Duration = Duration::from_secs(2);
/// Number of retries before the backoff begins to double. A restarting node is usually back by
/// then.
const QUICK_ATTEMPTS: u32 = 4;
const STABLE_AFTER: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_rotate_through_the_reachable_addresses_of_a_name() {
        let address = |text: &str| text.parse::<SocketAddr>().unwrap();
        let found = vec![address("[fd00::2]:5470"), address("10.0.0.2:5470")];
        let dialled = |ours: &str, attempt| choose_address(found.clone(), address(ours), attempt).unwrap().to_string();
        assert_eq!([0, 1, 2].map(|it| dialled("[::]:5470", it)), ["10.0.0.2:5470", "[fd00::2]:5470", "10.0.0.2:5470"]);
        assert_eq!([0, 1].map(|it| dialled("0.0.0.0:5470", it)), ["10.0.0.2:5470"; 2]);
        assert_eq!([0, 1].map(|it| dialled("[fd00::1]:5470", it)), ["[fd00::2]:5470"; 2]);
        assert!(choose_address(found[..1].to_vec(), address("0.0.0.0:5470"), 0).is_err());
        assert!(choose_address(found[1..].to_vec(), address("[fd00::1]:5470"), 0).is_err());
    }
}
