//! Reaches the leader, directly or through a follower, and notices when another node has taken its
//! place.

use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure, LeaderView};

use super::connection_pool::ConnectionPool;
use super::dial::Link;
use super::known_nodes::Node;
use crate::lock::lock;

impl ConnectionPool {
    /// Returns a connection to the leader, or to a follower that forwards if the leader cannot be
    /// reached directly. If a new leader is announced during the dial, connects to the new leader
    /// instead.
    pub(super) fn leader_link(self: &Arc<Self>) -> BoxFuture<'_, Result<Arc<Link>, Failure>> {
        Box::pin(async move {
            let mut views = self.view();
            loop {
                let leader = views.borrow_and_update().leader.clone();
                // Ignores a leader that is unreachable and that no connected node names as leader.
                // Such a leader has probably been replaced.
                let Some(leader) = leader.filter(|name| !self.is_failing(name) || self.is_announced(name)) else {
                    // The `maintain` task dials one node after another, until one of them announces
                    // a leader.
                    if tokio::time::timeout(LEADER_WAIT, views.changed()).await.is_ok() {
                        continue;
                    }
                    return Err(Failure::refused(ErrorCode::Unavailable, "no leader is known"));
                };

                let link = async {
                    if self.is_failing(&leader)
                        && let Some(link) = self.link_through_follower(&leader).await
                    {
                        return Ok(link);
                    }
                    match self.link_to(&leader).await {
                        Ok(link) => Ok(link),
                        Err(failure) => self.link_through_follower(&leader).await.ok_or(failure),
                    }
                };
                tokio::select! {
                    link = link => return link,
                    _ = views.wait_for(|view| view.leader.as_ref().is_some_and(|name| *name != leader)) => {}
                }
            }
        })
    }

    /// Whether the named node is disconnected, and the last attempt to dial it failed.
    fn is_failing(&self, name: &str) -> bool {
        lock(&self.nodes).get(name).is_some_and(|node| node.live().is_none() && node.failure.is_some())
    }

    /// A connection to a follower that forwards streams to `leader`. A follower may be able to
    /// reach the leader even if this client cannot.
    async fn link_through_follower(&self, leader: &str) -> Option<Arc<Link>> {
        let follows = |link: &Arc<Link>| link.name != leader && link.view.borrow().leader.as_deref() == Some(leader);
        let followers: Vec<Arc<Link>> = lock(&self.nodes).values().filter_map(Node::live).filter(follows).collect();
        for follower in followers {
            if follower.can_forward().await {
                return Some(Arc::new(follower.forwarding_to(leader)));
            }
        }
        None
    }

    /// If `link` reaches the leader through a follower, resolves when the leader can be reached
    /// directly again. Never resolves if `link` is a direct connection.
    pub(super) async fn leader_reachable(&self, link: &Link) {
        if !link.is_forwarded {
            std::future::pending::<()>().await;
        }
        while self.is_failing(&link.name) {
            tokio::time::sleep(DIRECT_INTERVAL).await;
        }
    }

    /// Resolves when the client learns of a leader other than the node of `link`.
    pub(super) async fn superseded(&self, link: &Link) {
        tokio::select! {
            () = self.other_leader(link) => {}
            () = self.watch_after(SILENT_LEADER_TIMEOUT, link) => {}
        }
    }

    /// Like [`ConnectionPool::superseded`], but sends no liveness probes. The caller must check
    /// that the node is alive.
    pub(super) async fn other_leader(&self, link: &Link) {
        let mut views = self.view();
        // The wait fails only if the pool is dropped, which cannot happen while `self` is borrowed.
        let _ = views.wait_for(|view| view.leader.as_ref().is_some_and(|leader| *leader != link.name)).await;
    }

    /// Resolves shortly after the node of `link` is replaced as leader. Callers await this together
    /// with the node's answer, so that they stop waiting for a former leader.
    pub(super) async fn superseded_while_silent(&self, link: &Link) {
        tokio::time::sleep(SILENT_LEADER_TIMEOUT + link.slack()).await;
        tokio::select! {
            () = self.other_leader(link) => {}
            () = self.watch_after(Duration::ZERO, link) => {}
        }
    }

    /// Awaits `answer` from the node of `link`. Gives up if that node fails to announce a leader
    /// change that other nodes announced. Such a node is probably dead, although its connection
    /// looks open for seconds. Never gives up if the user selected the node (`chosen`).
    pub(super) async fn unless_left_behind<T>(
        &self,
        link: &Link,
        chosen: Option<&str>,
        answer: impl Future<Output = T>,
    ) -> Result<T, String> {
        tokio::select! {
            biased;
            answer = answer => Ok(answer),
            () = self.missed_leader_change(link), if chosen.is_none() => {
                Err("silent while another node leads".to_owned())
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
/// How long a client keeps waiting for a former leader's answer, after it has learned of a new
/// leader.
pub(super) const SILENT_LEADER_TIMEOUT: Duration = Duration::from_millis(100);
/// How often a client that reaches the leader through a follower checks whether a direct connection
/// works again.
const DIRECT_INTERVAL: Duration = Duration::from_millis(500);
