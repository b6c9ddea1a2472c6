//! The pool's background work: keeps the leader and a standby connected, follows the nodes'
//! announcements, forgets an outdated term, and reloads the certificate.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use graven_protocol::{LeaderView, MAX_MESSAGE_BYTES, Request, Response, StreamKind};
use tokio::sync::watch;
use tokio::time::Instant;

use super::known_nodes::Node;
use super::link::{Connection, Link, TransportChoice};
use super::pool::ConnectionPool;
use crate::lock::lock;
use crate::tls::Reload;
use crate::{task, wire};

impl ConnectionPool {
    /// Maintains connections to the leader and to a second node, until the client is dropped.
    pub(crate) async fn maintain(self: Arc<Self>) {
        let renewals = async {
            loop {
                tokio::time::sleep(RELOAD_INTERVAL).await;
                self.reload_certificate();
            }
        };
        let pulses = async {
            loop {
                self.runtime.next_pulse().await;
                self.maybe_reconnect_after_pause();
                self.maybe_forget_term();
            }
        };
        tokio::join!(renewals, pulses, self.keep_connected());
    }

    /// Replaces all connections if the client has not run for a while. They still look open, but a
    /// request on one that its node has dropped would have an unknown outcome.
    pub(crate) fn maybe_reconnect_after_pause(&self) {
        self.runtime.after_pause(|| {
            for link in self.retire_links("the client has paused", PAUSED_GRACE) {
                link.is_replaced.send_replace(true);
            }
        });
    }

    /// Takes all connections out of the pool, and closes them after a `grace` period for the
    /// requests in flight.
    fn retire_links(&self, reason: &'static str, grace: Duration) -> Vec<Arc<Link>> {
        let outdated = lock(&self.nodes).take_links();
        let closing = outdated.clone();
        let grace = self.timeout.min(grace);
        self.runtime.spawn(async move {
            tokio::time::sleep(grace).await;
            closing.iter().for_each(|link| link.close(reason));
        });

        self.changed.notify_one();
        outdated
    }

    /// Reloads the certificate files if they have changed. If the client's permissions or the
    /// trusted CAs have changed, existing connections get no new requests. They are closed after a
    /// grace period for requests in flight. After a routine renewal, connections are replaced
    /// [later](super::renewal).
    pub(crate) fn reload_certificate(&self) {
        let previous_error = self.tls.reload_error();
        let previous = self.tls.current();
        match self.tls.reload_if_changed() {
            Ok(Reload::Unchanged) => return,
            Ok(Reload::Replaced) if self.tls.current().is_renewal_of(&previous) => return,
            Ok(Reload::Replaced) => {}
            Err(cause) if previous_error == Some(cause.to_string()) => return,
            Err(cause) => return tracing::warn!("certificate files changed and cannot be used: {cause}"),
        }

        self.retire_links("new certificate", RELOAD_INTERVAL);
    }

    async fn keep_connected(self: &Arc<Self>) {
        let mut views = self.view();
        loop {
            views.borrow_and_update();
            let satisfied = self.connect_enough().await;
            let retry = Duration::from_millis(rand::random_range(100..300));
            let delay = if satisfied { self.standby.time_left() } else { retry };
            tokio::select! {
                _ = views.changed() => {}
                () = self.changed.notified() => {}
                () = tokio::time::sleep(delay) => {}
            }
        }
    }

    /// Dials at most one more node. Returns whether the client already had all the connections that
    /// it needs.
    async fn connect_enough(self: &Arc<Self>) -> bool {
        let LeaderView { leader, term, .. } = self.view.borrow().clone();
        let current_links = self.links_in_term(term);
        let mut disconnected = self.disconnected();

        // A connection to the leader suffices only if the leader itself confirms that it leads.
        // Otherwise the other nodes are dialled one after another, because the connected nodes may
        // be outdated, partitioned, or no longer members.
        let is_leader_confirmed = leader.as_ref().is_some_and(|leader| self.announces_itself(leader));
        let needs_standby = self.standby.update(current_links);
        let is_enough = disconnected.is_empty() || (is_leader_confirmed && !needs_standby);
        if is_enough || self.awaits_announcement() {
            return is_leader_confirmed && is_enough;
        }

        disconnected.sort_by_key(|name| leader.as_ref() != Some(name));
        // One new connection is enough for now: the caller tries again if more are needed.
        let _ = self.link_to_first(disconnected, TransportChoice::Any).await;
        false
    }

    /// The number of connected nodes that have announced `term` or a later one.
    pub(crate) fn links_in_term(&self, term: u64) -> usize {
        lock(&self.nodes).values().filter(|node| node.links().any(|link| link.view.borrow().term >= term)).count()
    }

    /// The names of the nodes without a connection.
    pub(crate) fn disconnected(&self) -> Vec<String> {
        lock(&self.nodes).iter().filter(|(_, node)| !node.is_connected()).map(|(name, _)| name.clone()).collect()
    }

    /// Whether a node was connected a moment ago, and has not yet said which node is the leader.
    fn awaits_announcement(&self) -> bool {
        let is_silent = |link: Arc<Link>| link.view.borrow().leader.is_none();
        let is_new = |node: &&Node| Instant::now() < node.announcement_due;
        lock(&self.nodes).values().filter(is_new).any(|node| node.is_connected() && node.links().all(is_silent))
    }

    /// Whether the named node is connected and announces itself as leader.
    pub(crate) fn announces_itself(&self, name: &str) -> bool {
        let announces = |link: Arc<Link>| link.view.borrow().leader.as_deref() == Some(name);
        lock(&self.nodes).get(name).is_some_and(|node| node.links().any(announces))
    }
}

/// Receives the leader announcements of a node until its connection ends. Closes the connection
/// when the client is closed, even if the pool has already dropped that connection.
pub(crate) async fn follow(pool: Weak<ConnectionPool>, link: Arc<Link>, mut closed: watch::Receiver<bool>) {
    let begun = Instant::now();
    let announcements = async {
        receive_announcements(&pool, &link).await;
        std::future::pending().await
    };
    let reason = tokio::select! {
        biased;
        () = announcements => return,
        reason = link.closed() => reason,
        _ = closed.wait_for(|closed| *closed) => return link.close("done"),
    };
    tracing::debug!("{}", link.lost(&reason));

    let is_tcp_lost = match link.tcp() {
        Some(tcp) => !tcp.ended().await.is_voluntary,
        None => false,
    };
    let Some(pool) = pool.upgrade() else { return };
    if is_tcp_lost && let Some(node) = lock(&pool.nodes).get_mut(&link.name) {
        node.tcp_backoff.on_loss(begun.elapsed());
    }
    pool.changed.notify_one();
}

async fn receive_announcements(pool: &Weak<ConnectionPool>, link: &Arc<Link>) -> Option<()> {
    match &link.connection {
        Connection::Quic(quic) => {
            let mut recv = quic.accept_uni().await.ok()?;
            let mut kind = [0];
            recv.read_exact(&mut kind).await.ok()?;
            if StreamKind::from_u8(kind[0]) != Some(StreamKind::Leader) {
                return None;
            }
            loop {
                let view = wire::read_prefixed::<MAX_MESSAGE_BYTES, LeaderView>(&mut recv).await.ok()?;
                on_announcement(pool, link, &view);
            }
        }
        Connection::Tcp(tcp) => {
            let mut views = tcp.announcements();
            loop {
                let view = views.borrow_and_update().clone();
                if let Some(view) = view {
                    on_announcement(pool, link, &view);
                }
                views.changed().await.ok()?;
            }
        }
    }
}

fn on_announcement(pool: &Weak<ConnectionPool>, link: &Arc<Link>, view: &LeaderView) {
    link.view.send_replace(view.clone());
    let Some(live_pool) = pool.upgrade() else { return };
    live_pool.merge_view(view);

    // Wakes the `maintain` task, which dials more nodes if the leader has stepped down.
    live_pool.changed.notify_one();
    // Nodes also send a leader announcement after each membership change, so the member list is
    // refreshed now.
    task::spawn(discover_members(pool.clone(), link.clone()));
}

/// Asks a node for the current members. That keeps a long-running client connected even if all
/// configured nodes are replaced over time.
///
/// A random delay spreads the requests of many clients after an election.
async fn discover_members(pool: Weak<ConnectionPool>, link: Arc<Link>) {
    if link.asking_members.swap(true, Ordering::AcqRel) {
        return;
    }
    tokio::time::sleep(Duration::from_millis(rand::random_range(20..200))).await;

    // The flag is cleared before the member list is requested. If the membership changes while that
    // request is in flight, a second request is then sent.
    link.asking_members.store(false, Ordering::Release);
    let answer = tokio::time::timeout(MEMBERS_TIMEOUT + link.slack(), link.unary(&Request::NodeStatus)).await;
    let Some(pool) = pool.upgrade() else { return };
    let Ok(Ok(Response::NodeStatus(report))) = answer else { return };
    pool.discover_members(&report);
}

/// How often the client checks its certificate files for changes. Nodes use the same interval.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// How long connections from before a pause stay open at most, in case they still work.
const PAUSED_GRACE: Duration = Duration::from_secs(60);
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(2);
