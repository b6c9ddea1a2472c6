//! Finds a node to connect to, with as few handshakes as possible.
//!
//! The first node is dialled at once. Another one is dialled only if that dial fails, or if the
//! other node answers a [probe](super::probe) and the first does not. So no further node is dialled
//! if the first is merely slow to complete the handshake, or if all nodes are down.

use std::sync::Arc;
use std::time::Duration;

use futures_core::future::BoxFuture;
use graven_protocol::{ErrorCode, Failure};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::known_nodes::Node;
use super::link::{Link, TransportChoice};
use super::pool::ConnectionPool;
use super::probe::{self, Finding};
use crate::backoff::Backoff;
use crate::lock::lock;

impl ConnectionPool {
    /// Returns a connection to one of the named nodes, preferring the first.
    pub(crate) fn link_to_first(
        self: &Arc<Self>,
        mut names: Vec<String>,
        need: TransportChoice,
    ) -> BoxFuture<'_, Result<Arc<Link>, Failure>> {
        Box::pin(async move {
            let mut failure = Failure::refused(ErrorCode::Unavailable, "no node is known");
            let mut attempts = JoinSet::new();
            let mut next = Some(0);
            let mut newest = String::new();
            let mut address = String::new();

            loop {
                if let Some(index) = next.take().filter(|index| *index < names.len()) {
                    newest = names.remove(index);
                    address = self.next_address(&newest);
                    let pool = self.clone();
                    let name = newest.clone();
                    attempts.spawn(async move { (pool.link_for(&name, need).await, name) });
                }

                let is_probing = !names.is_empty() && self.route.is_network();
                let attempt = tokio::select! {
                    biased;
                    attempt = attempts.join_next() => attempt,
                    index = self.better_node(&newest, &address, &names), if is_probing => {
                        next = Some(index);
                        continue;
                    }
                };

                match attempt {
                    None => return Err(failure),
                    Some(Ok((Ok(link), _))) => {
                        // Earlier dials keep running, because one of their nodes may be the leader.
                        // Each dial ends at its own timeout.
                        attempts.detach_all();
                        return Ok(link);
                    }
                    Some(Ok((Err(cause), name))) => {
                        if failure.code != ErrorCode::Unauthenticated {
                            failure = cause;
                        }
                        next = (name == newest).then_some(0);
                    }
                    Some(Err(_)) => next = Some(0),
                }
            }
        })
    }

    /// Resolves when one of the nodes in `others` answers a liveness probe and the node being
    /// dialled does not. Returns the answering node's index.
    async fn better_node(&self, name: &str, address: &str, others: &[String]) -> usize {
        sleep(PROBE_DELAY).await;
        let mut patience = if self.is_announced(name) { LONG_PROBE_TIMEOUT } else { probe::PROBE_TIMEOUT };
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let addresses: Vec<String> = others.iter().map(|name| self.next_address(name)).collect();
            match probe::survey(address, patience, &addresses).await {
                Finding::Alive => {
                    patience = LONG_PROBE_TIMEOUT;
                    sleep(LONG_PROBE_TIMEOUT).await;
                }
                Finding::Alternative(at) => {
                    self.mark_silent(name);
                    return at;
                }
                Finding::Closed | Finding::Silent => {
                    self.mark_silent(name);
                    others.iter().for_each(|name| self.mark_silent(name));
                    sleep(backoff.next_pause().mul_f32(rand::random_range(0.5..1.5))).await;
                }
            }
        }
    }

    /// The address at which the named node would be dialled; empty for an unknown node.
    pub(crate) fn next_address(&self, name: &str) -> String {
        lock(&self.nodes).get(name).map(Node::next_address).unwrap_or_default()
    }

    /// Whether a connected node says that the named node leads.
    pub(crate) fn is_announced(&self, name: &str) -> bool {
        let announces = |link: Arc<Link>| link.view.borrow().leader.as_deref() == Some(name);
        lock(&self.nodes).links().any(announces)
    }

    fn mark_silent(&self, name: &str) {
        if let Some(node) = lock(&self.nodes).get_mut(name) {
            node.is_silent = true;
        }
    }
}

/// Delay between starting to dial a node and sending it a liveness probe. An idle, nearby node
/// completes the handshake sooner, and so is never probed.
const PROBE_DELAY: Duration = Duration::from_millis(20);
/// Probe timeout for a node that is believed alive, because it answered an earlier probe or another
/// node names it as leader. Also the interval between such probes.
const LONG_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum delay between liveness probes while no node answers.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum delay between liveness probes while no node answers.
const BACKOFF_MAX: Duration = Duration::from_millis(300);
