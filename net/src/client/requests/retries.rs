//! Retries of requests: the pause between attempts, when to give up, and the error that says why.

use std::time::Duration;

use graven_protocol::{ErrorCode, Failure};
use tokio::time::Instant;

use crate::client::connection::link::TransportChoice;
use crate::client::connection::pool::{ConnectionPool, client_closed};
use crate::lock::lock;

impl ConnectionPool {
    /// The delay between retries: 20 to 50 ms, cut short if the leader changes.
    pub(crate) async fn pause(&self) {
        let leader = self.view.borrow().leader.clone();
        if leader.is_some_and(|leader| self.announces_itself(&leader)) {
            self.count_suspicion();
        }
        let mut views = self.view();
        views.borrow_and_update();
        let _ = tokio::time::timeout(Duration::from_millis(rand::random_range(20..50)), views.changed()).await;
    }

    /// Sleeps before a retry. Returns an error instead if retrying is useless. Returns `too_late()`
    /// if `deadline` has passed.
    pub(crate) async fn before_retry(
        &self,
        deadline: Instant,
        too_late: impl FnOnce() -> Failure,
    ) -> Result<(), Failure> {
        if let Some(failure) = self.fatal_failure() {
            return Err(failure);
        }
        if Instant::now() >= deadline {
            return Err(too_late());
        }
        self.pause().await;
        Ok(())
    }

    /// Returns a failure if retrying is useless. That is the case if the client was closed, if its
    /// runtime has ended, if all nodes failed to connect and one failure was a certificate error,
    /// or if all nodes are incompatible with this client.
    pub(crate) fn fatal_failure(&self) -> Option<Failure> {
        if *self.closed.borrow() {
            return Some(client_closed());
        }
        if let Err(failure) = self.runtime.check() {
            return Some(failure);
        }

        let nodes = lock(&self.nodes);
        if nodes.values().any(|node| node.is_connected() || node.failure.is_none()) {
            return None;
        }
        let mut failures = nodes.values().filter_map(|node| node.failure.as_ref());
        if failures.clone().all(|failure| failure.code == ErrorCode::Config) {
            return failures.next().cloned();
        }
        failures.find(|failure| failure.code == ErrorCode::Unauthenticated).cloned()
    }

    /// Whether the cluster recovers from the cause of `failure` by itself, or through its operator.
    pub(crate) fn is_outage(&self, failure: &Failure) -> bool {
        matches!(failure.code, ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::DiskFull)
            && self.fatal_failure().is_none()
    }

    /// Returns a failure if retrying a request to the leader is useless. Besides the cases of
    /// [`ConnectionPool::fatal_failure`], this includes repeated certificate errors from the leader
    /// while no follower can forward.
    pub(crate) fn fatal_leader_failure(&self) -> Option<Failure> {
        let refused =
            || self.leader_refused(TransportChoice::Any, LEADER_REFUSED).filter(|_| !self.has_forwarding_node());
        self.fatal_failure().or_else(refused)
    }

    /// Whether some node is connected, which can forward streams to the leader.
    fn has_forwarding_node(&self) -> bool {
        lock(&self.nodes).values().any(|node| node.live(TransportChoice::Any).is_some())
    }

    /// Returns the last error from dialling the leader, if all of the leader's addresses have
    /// failed with certificate errors for at least `min_duration`, and no connection meets `need`.
    fn leader_refused(&self, need: TransportChoice, min_duration: Duration) -> Option<Failure> {
        let leader = self.view.borrow().leader.clone()?;
        let nodes = lock(&self.nodes);
        let node = nodes.get(&leader).filter(|node| node.live(need).is_none())?;
        let refused = node.refused?;
        let addresses = 1 + u32::from(node.alternative.is_some());
        if refused.count < addresses || refused.since.elapsed() < min_duration {
            return None;
        }

        let failure = node.failure.clone()?;
        Some(Failure { message: format!("{leader} leads and cannot be used: {}", failure.message), ..failure })
    }

    /// Text for an error message that explains why no leader is reachable. It gives the last dial
    /// failure of each disconnected node, and the leader that each connected node announces.
    pub(crate) fn connection_errors(&self) -> String {
        let nodes = lock(&self.nodes);
        let reasons = nodes.iter().filter_map(|(name, node)| match node.live(TransportChoice::Any) {
            None if node.failure.is_none() && node.is_silent => {
                Some(format!("node {name} at {} cannot be reached: no answer", node.address))
            }
            None => Some(node.failure.as_ref()?.message.clone()),
            Some(link) if link.tcp().is_some() && node.failure.is_some() => {
                let cause = &node.failure.as_ref()?.message;
                Some(format!("node {name} answers only over TCP, which carries only appends; over UDP, {cause}"))
            }
            Some(link) => Some(match &link.view.borrow().leader {
                None => format!("node {name} at {} answers and knows no leader", link.address),
                Some(leader) if leader == name => format!("node {name} at {} leads and does not answer", link.address),
                Some(leader) => format!("node {name} at {} says that {leader} leads", link.address),
            }),
        });
        let reasons: Vec<String> = reasons.collect();
        if reasons.is_empty() { "no node says that it leads".to_owned() } else { reasons.join("; ") }
    }

    /// Builds a failure with the message "no node {did} within N s". `did` is for example "sent its
    /// log".
    pub(crate) fn no_node(&self, did: &str, last_error: Option<String>) -> Failure {
        let waited = self.timeout.as_secs_f32();
        let cause = last_error.unwrap_or_else(|| self.connection_errors());
        Failure::refused(ErrorCode::Unavailable, format!("no node {did} within {waited} s: {cause}"))
    }

    /// The failure of a request that timed out. `asked` says whether a node may have received the
    /// request, which makes the outcome unknown.
    pub(crate) fn timed_out(&self, asked: bool) -> Failure {
        let waited = self.timeout.as_secs_f32();
        if asked {
            return Failure::unknown(ErrorCode::Timeout, format!("no answer within {waited} s; see `graven status`"));
        }
        if let Some(failure) = self.leader_refused(TransportChoice::Quic, Duration::ZERO) {
            return failure;
        }
        let last_error = self.connection_errors();
        Failure::refused(ErrorCode::Unavailable, format!("no leader was reached within {waited} s: {last_error}"))
    }
}

/// How long handshakes with the leader must fail with certificate errors before requests fail. When
/// a leader's certificate expires, its peers disconnect within a second. This delay gives them time
/// to elect a new leader.
const LEADER_REFUSED: Duration = Duration::from_secs(3);
