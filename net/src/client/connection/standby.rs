//! Decides when a client opens its standby connection. That is a connection to a second node, from
//! which the client learns the next leader if the first node fails.
//!
//! Without a standby connection, the client is connected to only one node. It sends liveness probes
//! to that node while it waits for an answer. A probe costs a fiftieth of a handshake.
//!
//! A *suspicion* is a wait or a retry for which the client finds no cause. For example, the node
//! answers a probe, but has not answered the request.
//!
//! | observation | the standby is dialled |
//! |---|---|
//! | none | after about [`DELAY`] |
//! | the node does not answer a probe, and another node does | at once |
//! | suspicions | after [`suspicions_allowed`] of them |
//! | the node's port is closed, and no other node answers | after the usual delay |
//!
//! Counting suspicions detects a hung leader whose port still answers probes. It also stops an idle
//! reader from probing forever.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::leader::SILENT_LEADER_TIMEOUT;
use super::link::Link;
use super::pool::ConnectionPool;
use super::probe::{self, Finding};
use crate::lock::lock;

#[derive(Debug, Default)]
pub(crate) struct Standby {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// When to dial the standby connection. `None` unless exactly one node is connected.
    due: Option<Instant>,
    is_connected: bool,
    suspicions_left: u32,
    /// When the last liveness probe was sent. Concurrent requests share one probe instead of each
    /// sending their own.
    probed_at: Option<Instant>,
}

impl Standby {
    /// Updates the schedule for the current number of connected nodes, and returns whether the
    /// standby connection should be dialled now. The delay restarts when the standby connection or
    /// all connections are lost, so that clients do not all dial at once.
    pub(crate) fn update(&self, links: usize) -> bool {
        let mut state = lock(&self.state);
        let now = Instant::now();
        state.is_connected = links > 1;
        if links != 1 {
            state.due = None;
        } else if state.due.is_none() {
            state.due = Some(now + DELAY.mul_f32(rand::random_range(0.5..1.5)));
            state.suspicions_left = suspicions_allowed();
        }
        state.due.is_some_and(|due| due <= now)
    }

    /// Postpones the standby connection after a successful dial. A client that has just connected
    /// to a new leader does not need a standby connection right away.
    pub(crate) fn reset(&self) {
        lock(&self.state).due = None;
    }

    /// The time until the standby connection is dialled; `Duration::MAX` if no dial is scheduled,
    /// or if the dial is already due.
    pub(crate) fn time_left(&self) -> Duration {
        lock(&self.state).due.and_then(|due| due.checked_duration_since(Instant::now())).unwrap_or(Duration::MAX)
    }

    /// Whether to send a liveness probe now. Probes are needed only until the client dials a second
    /// node (the standby connection). Returns `false` once that dial is due, or if a probe was sent
    /// recently.
    fn begin_probe(&self) -> bool {
        let mut state = lock(&self.state);
        let now = Instant::now();
        let is_recent = state.probed_at.is_some_and(|at| now - at < SILENT_LEADER_TIMEOUT);
        if is_recent || state.due.is_none_or(|due| due <= now) {
            return false;
        }
        state.probed_at = Some(now);
        true
    }
}

impl ConnectionPool {
    /// Probes the node of `link` periodically, starting after `delay`, while the caller waits for
    /// that node's answer. Never resolves.
    pub(crate) async fn watch_after(&self, delay: Duration, link: &Link) {
        if !delay.is_zero() {
            // With a standby connection there is nothing to probe for.
            sleep(if lock(&self.standby.state).is_connected { IDLE_INTERVAL } else { delay }).await;
        }
        loop {
            sleep(link.slack()).await;
            if self.is_suspect(link).await {
                self.count_suspicion();
            }
            // Polls less often if the standby connection is already open, so that an idle client
            // rarely wakes up.
            let is_scheduled = self.standby.time_left() < Duration::MAX;
            sleep(if is_scheduled { SILENT_LEADER_TIMEOUT } else { IDLE_INTERVAL }).await;
        }
    }

    /// Tries to find out why the node of `link` has not answered a request yet. Returns `true` if
    /// the cause stays unknown: that node answers a liveness probe, or no node does.
    ///
    /// Probes only if no other node is connected. If that node does not answer its probe, the other
    /// nodes are probed too. If one of them answers, the standby connection is dialled.
    pub(crate) async fn is_suspect(&self, link: &Link) -> bool {
        if link.is_forwarded || !self.route.is_network() || !self.standby.begin_probe() {
            return false;
        }
        let others: Vec<String> = self.disconnected().iter().map(|name| self.next_address(name)).collect();
        if others.is_empty() {
            return false;
        }

        let patience = probe::PROBE_TIMEOUT + 2 * link.slack();
        match Box::pin(probe::survey(&link.remote().to_string(), patience, &others)).await {
            Finding::Alive | Finding::Silent => true,
            Finding::Closed => false,
            Finding::Alternative(_) => {
                self.want_standby();
                false
            }
        }
    }

    pub(crate) fn count_suspicion(&self) {
        let mut state = lock(&self.standby.state);
        let was_last = state.suspicions_left == 1;
        state.suspicions_left = state.suspicions_left.saturating_sub(1);
        drop(state);
        if was_last {
            self.want_standby();
        }
    }

    pub(crate) fn want_standby(&self) {
        lock(&self.standby.state).due = Some(Instant::now());
        self.changed.notify_one();
    }
}

/// How many waits and retries without a known cause (*suspicions*) the client tolerates before it
/// dials a second node. The client reaches this number in 1 to 3 s if its node is idle and nearby,
/// and later if the node is busy. The number is random, so that a node's clients do not all dial at
/// once.
pub(crate) fn suspicions_allowed() -> u32 {
    rand::random_range(10..30)
}

/// Mean time until a client opens its standby connection to a second node. Short-lived clients exit
/// before that.
const DELAY: Duration = Duration::from_secs(40);
/// How often a long-running request checks whether the standby connection was lost.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_starts_anew_whenever_one_node_remains() {
        let standby = Standby::default();
        for between in [0, 2] {
            assert!(!standby.update(1));
            assert!((DELAY / 4..2 * DELAY).contains(&standby.time_left()));
            lock(&standby.state).due = Some(Instant::now());
            assert!(standby.update(1));
            assert!(!standby.update(between));
        }
        assert!(!standby.update(1));
    }
}
