//! Reaches the leader, directly or through a follower, and notices when another node has taken its
//! place.

use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure, LeaderView};
use tokio::time::Instant;

use super::link::{Link, TransportChoice};
use super::pool::ConnectionPool;
use crate::framing::error::ExchangeError;
use crate::lock::lock;
use crate::task;

impl ConnectionPool {
    /// Returns a QUIC connection that reaches the leader: see [`ConnectionPool::leader_link_for`].
    pub(crate) fn leader_link(self: &Arc<Self>) -> BoxFuture<'_, Result<Arc<Link>, Failure>> {
        self.leader_link_for(TransportChoice::Quic)
    }

    /// Returns a connection to the leader, or to a follower that forwards if the leader cannot be
    /// reached directly. If a new leader is announced during the dial, connects to the new leader
    /// instead.
    pub(crate) fn leader_link_for(
        self: &Arc<Self>,
        need: TransportChoice,
    ) -> BoxFuture<'_, Result<Arc<Link>, Failure>> {
        Box::pin(async move {
            self.expect(need);
            let mut views = self.view();
            loop {
                let leader = views.borrow_and_update().leader.clone();
                // Ignores a leader that is unreachable and that no connected node names as leader.
                // Such a leader has probably been replaced.
                let Some(leader) = leader.filter(|name| !self.is_failing(name, need) || self.is_announced(name)) else {
                    // The `maintain` task dials one node after another, until one of them announces
                    // a leader.
                    if tokio::time::timeout(LEADER_WAIT, views.changed()).await.is_ok() {
                        continue;
                    }
                    return Err(Failure::refused(ErrorCode::Unavailable, "no leader is known"));
                };

                let link = async {
                    if self.is_failing(&leader, need)
                        && let Some(link) = self.link_through_follower(&leader).await
                    {
                        self.maybe_redial_quic(&leader);
                        return Ok(link);
                    }
                    match self.link_for(&leader, need).await {
                        Ok(link) => Ok(link),
                        Err(failure) => self.link_through_follower(&leader).await.ok_or(failure),
                    }
                };
                tokio::select! {
                    biased;
                    link = link => return link,
                    () = self.watch_while_dialling(&leader) => {}
                    _ = views.wait_for(|view| view.leader.as_ref().is_some_and(|name| *name != leader)) => {}
                }
            }
        })
    }

    /// Whether no connection to the named node meets `need`, and the last attempt to dial one
    /// failed.
    fn is_failing(&self, name: &str, need: TransportChoice) -> bool {
        let nodes = lock(&self.nodes);
        nodes.get(name).is_some_and(|node| node.live(need).is_none() && self.failure_for(node, need).is_some())
    }

    /// Redials QUIC in the background, if the named node is connected only over TCP. The `maintain`
    /// task would not do that, because it dials only nodes without any connection.
    fn maybe_redial_quic(self: &Arc<Self>, name: &str) {
        let is_due = lock(&self.nodes).get(name).is_some_and(|node| {
            node.is_connected() && node.next_try <= Instant::now() && node.dialling.try_lock().is_ok()
        });
        if is_due {
            let pool = self.clone();
            let name = name.to_owned();
            task::spawn(async move { drop(pool.link_to(&name).await) });
        }
    }

    /// Sends liveness probes to the leader while a QUIC dial to it is in progress. An existing TCP
    /// connection would otherwise make a dead leader look alive. Never resolves.
    async fn watch_while_dialling(&self, leader: &str) {
        loop {
            tokio::time::sleep(SILENT_LEADER_TIMEOUT).await;
            if let Some(link) = self.live(leader, TransportChoice::Any) {
                self.is_suspect(&link).await;
            }
        }
    }

    /// A connection to a follower that forwards streams to `leader`. A follower may be able to
    /// reach the leader even if this client cannot.
    async fn link_through_follower(self: &Arc<Self>, leader: &str) -> Option<Arc<Link>> {
        let follows = |link: &Arc<Link>| link.name != leader && link.view.borrow().leader.as_deref() == Some(leader);
        let mut followers: Vec<Arc<Link>> = lock(&self.nodes).links().filter(follows).collect();
        followers.sort_by_key(|link| link.tcp().is_some());

        for follower in followers {
            if let Ok(follower) = self.link_to(&follower.name).await {
                return follower.forwarding_to(leader).map(Arc::new);
            }
        }
        None
    }

    /// If `link` reaches the leader through a follower, resolves when the leader can be reached
    /// directly again. Never resolves if `link` is a direct connection.
    pub(crate) async fn leader_reachable(&self, link: &Link) {
        if !link.is_forwarded {
            std::future::pending::<()>().await;
        }
        while self.is_failing(&link.name, TransportChoice::Appends) {
            tokio::time::sleep(DIRECT_INTERVAL).await;
        }
    }

    /// Resolves when the client learns of a leader other than the node of `link`.
    pub(crate) async fn superseded(&self, link: &Link) {
        tokio::select! {
            () = self.other_leader(link) => {}
            () = self.watch_after(SILENT_LEADER_TIMEOUT, link) => {}
        }
    }

    /// Resolves when a node other than the node of `link` is known to be the leader. Unlike
    /// [`ConnectionPool::superseded`], this sends no liveness probes, so the caller must check that
    /// the node of `link` is alive.
    pub(crate) async fn other_leader(&self, link: &Link) {
        let mut views = self.view();
        // The wait fails only if the pool is dropped, which cannot happen while `self` is borrowed.
        let _ = views.wait_for(|view| view.leader.as_ref().is_some_and(|leader| *leader != link.name)).await;
    }

    /// Resolves when the caller should stop waiting for an answer on `link`: another node has
    /// become leader, or a request sent over TCP should be repeated over QUIC. The node always gets
    /// a short time to answer first.
    pub(crate) async fn superseded_while_silent(self: &Arc<Self>, link: &Link) {
        tokio::time::sleep(SILENT_LEADER_TIMEOUT + link.slack()).await;
        tokio::select! {
            () = self.other_leader(link) => {}
            () = self.watch_after(Duration::ZERO, link) => {}
            () = self.bypass_appends(link) => {}
        }
    }

    /// Dials QUIC if a request has waited long on a TCP connection, where it may be queued behind
    /// megabytes of appends. Resolves when the QUIC connection is ready.
    async fn bypass_appends(self: &Arc<Self>, link: &Link) {
        if let Some(tcp) = link.tcp() {
            tokio::time::sleep(BYPASS_AFTER).await;
            if tcp.has_carried_appends() && self.link_to(&link.name).await.is_ok() {
                return;
            }
        }
        std::future::pending().await
    }

    /// Awaits `answer` from the node of `link`. Gives up if that node fails to announce a leader
    /// change that other nodes announced. Such a node is probably dead, although its connection
    /// looks open for seconds. Never gives up if the user selected the node (`chosen`).
    pub(crate) async fn unless_node_is_stale<T>(
        &self,
        link: &Link,
        chosen: Option<&str>,
        answer: impl Future<Output = T>,
    ) -> Result<T, ExchangeError> {
        tokio::select! {
            biased;
            answer = answer => Ok(answer),
            () = self.missed_leader_change(link), if chosen.is_none() => {
                Err(ExchangeError::StaleNode)
            }
        }
    }

    /// Resolves when the node of `link` has remained for a while in an older term than the known
    /// leader. Such a node is dead or partitioned.
    async fn missed_leader_change(&self, link: &Link) {
        let mut views = self.view();
        let is_behind = |view: &LeaderView| view.leader.is_some() && view.term > link.view.borrow().term;
        loop {
            // The wait fails only if the pool is dropped, which cannot happen while `self` is
            // borrowed.
            tokio::select! {
                _ = views.wait_for(is_behind) => {}
                () = self.watch_after(SILENT_LEADER_TIMEOUT, link) => {}
            }
            tokio::time::sleep(SILENT_LEADER_TIMEOUT + link.slack()).await;
            if is_behind(&views.borrow()) {
                return;
            }
        }
    }
}

/// How long a request waits for a leader to become known, before the client checks for errors that
/// make further waiting useless.
const LEADER_WAIT: Duration = Duration::from_millis(100);
/// How long a client waits for a node's answer before it sends liveness probes, or gives up because
/// another node has become leader. Also the minimum interval between those probes.
pub(crate) const SILENT_LEADER_TIMEOUT: Duration = Duration::from_millis(100);
/// How often a client that reaches the leader through a follower checks whether a direct connection
/// works again.
const DIRECT_INTERVAL: Duration = Duration::from_millis(500);
/// How long a request may be queued behind appends on a TCP connection, before the client dials
/// QUIC to repeat the request there.
const BYPASS_AFTER: Duration = Duration::from_secs(1);
