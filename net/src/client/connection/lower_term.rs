//! Forgets a term that the cluster no longer has.
//!
//! The client follows the leader of the highest term that it has seen, so that a deposed leader
//! cannot mislead it. After a return to a cold copy, the nodes are in an earlier term, or in the
//! same term with another leader. The client would then ignore their leader for ever.
//!
//! A linearizable read tells the two cases apart. A majority has voted in the term that the client
//! knows, so a leader of an earlier term can be confirmed by a majority only if the nodes have lost
//! those votes.

use std::sync::Arc;
use std::time::Duration;

use graven_protocol::{LeaderView, Request, Response};

use super::link::Link;
use super::pool::ConnectionPool;
use crate::lock::lock;

impl ConnectionPool {
    /// Starts a check in the background if the connected node with the highest term announces a
    /// leader that the client ignores.
    pub(super) fn maybe_forget_term(self: &Arc<Self>) {
        let known = self.view.borrow().clone();
        let rank = |link: &Arc<Link>| {
            let view = link.view.borrow();
            (view.term, view.leader.is_some())
        };
        let Some(link) = lock(&self.nodes).links().max_by_key(rank) else { return };

        let announced = link.view.borrow().clone();
        if announced.leader.is_none() || is_same_leader(&announced, &known) {
            return;
        }

        let pool = Arc::downgrade(self);
        self.runtime.spawn(async move {
            if is_confirmed(&link, &announced).await
                && let Some(pool) = pool.upgrade()
            {
                pool.replace_view(&known, announced);
            }
        });
    }

    /// Replaces the view, unless it has changed since it was `known`. A later term may have begun
    /// after the confirmation of `confirmed`.
    fn replace_view(&self, known: &LeaderView, confirmed: LeaderView) {
        let is_replaced = self.view.send_if_modified(|view| {
            let is_unchanged = view == known;
            if is_unchanged {
                *view = confirmed;
            }
            is_unchanged
        });
        if !is_replaced {
            return;
        }

        tracing::debug!("the cluster has returned to a state from before term {}", known.term);

        // Announcements that came during the check were compared with the outdated term.
        let links: Vec<Arc<Link>> = lock(&self.nodes).links().collect();
        for link in links {
            let announced = link.view.borrow().clone();
            self.merge_view(&announced);
        }
    }
}

/// Whether the leader that the node of `link` has `announced` still has a majority in its term.
async fn is_confirmed(link: &Link, announced: &LeaderView) -> bool {
    let request = Request::Bounds { linearizable: true };
    let answer = tokio::time::timeout(CONFIRM_TIMEOUT + 4 * link.slack(), link.unary(&request)).await;
    let Ok(Ok(Response::Bounds(bounds))) = answer else { return false };
    bounds.term == announced.term && bounds.leader == announced.leader
}

fn is_same_leader(one: &LeaderView, other: &LeaderView) -> bool {
    one.term == other.term && one.leader == other.leader
}

/// As long as a node waits to catch up for a linearizable read.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
