//! The nodes that a client knows: the configured ones, and those that other nodes reported.
//!
//! Over the years, all nodes may be replaced by ones with new names. When the list of known nodes
//! is full, the node that was reported least recently is evicted. Configured nodes always stay: the
//! client falls back to them when no other node answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use graven_protocol::Failure;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use super::link::{Link, TransportChoice};

#[derive(Debug, Default)]
pub(crate) struct KnownNodes {
    nodes: BTreeMap<String, Node>,
    /// Logical clock for evicting the least recently reported node. It advances whenever a node's
    /// address is reported.
    clock: u64,
}

#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) address: String,
    /// A second address that other nodes reported for this node. Dials alternate between the
    /// primary address and this one.
    pub(crate) alternative: Option<String>,
    quic: Option<Arc<Link>>,
    tcp: Option<Arc<Link>>,
    pub(crate) tcp_backoff: TcpBackoff,
    /// Deadline for this node's first leader announcement after connecting. Once it passes, the
    /// client dials more nodes.
    pub(crate) announcement_due: Instant,
    /// Whether the node has failed to answer a liveness probe since the client last finished
    /// dialling it.
    pub(crate) is_silent: bool,
    /// Held while the node is dialled, so that concurrent callers wait for that dial instead of
    /// starting their own.
    pub(crate) dialling: Arc<AsyncMutex<()>>,
    pub(crate) failures: u32,
    /// Number of dials since the last successful dial, including cancelled ones. If the number is
    /// odd, the next dial uses the alternative address.
    pub(crate) attempts: u32,
    pub(crate) next_try: Instant,
    pub(crate) failure: Option<Failure>,
    /// Whether TCP was also tried in one of the failed dials of this node, and not only QUIC.
    pub(crate) has_tcp_failed_too: bool,
    /// Set while dials keep failing with certificate errors.
    pub(crate) refused: Option<CertificateFailures>,
    /// The value of [`KnownNodes::clock`] when another node last reported this node. `None` for a
    /// configured node, which is never evicted.
    reported_at: Option<u64>,
}

/// Consecutive dials of one node that failed with certificate errors.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CertificateFailures {
    pub(crate) since: Instant,
    pub(crate) count: u32,
}

/// Backoff for dialling TCP to a node that is up, but whose TCP dials or connections have failed.
/// Appends use QUIC meanwhile.
#[derive(Debug, Default)]
pub(crate) struct TcpBackoff {
    failures: u32,
    /// The time before which TCP is not dialled.
    pub(crate) until: Option<Instant>,
}

impl TcpBackoff {
    /// Counts a failed TCP dial or a lost TCP connection, and delays the next TCP dial. The first
    /// failure causes no delay, and the second about 0.8 s. Each further failure quadruples the
    /// delay.
    pub(crate) fn on_failure(&mut self) {
        if self.failures > 0 {
            let delay = TCP_BACKOFF_UNIT.saturating_mul(4_u32.saturating_pow(self.failures)).min(TCP_BACKOFF_MAX);
            self.until = Some(Instant::now() + delay.mul_f32(rand::random_range(0.75..1.0)));
        }
        self.failures = self.failures.saturating_add(1);
    }

    /// Counts a lost TCP connection as a failure. If the connection had lasted long, the earlier
    /// failures are forgotten first.
    pub(crate) fn on_loss(&mut self, lifetime: Duration) {
        if lifetime > TCP_PROVEN_AFTER {
            *self = TcpBackoff::default();
        }
        self.on_failure();
    }

    pub(crate) fn is_over(&self) -> bool {
        self.until.is_none_or(|until| until <= Instant::now())
    }
}

impl KnownNodes {
    pub(crate) fn configure(&mut self, name: &str, address: &str) {
        self.nodes.insert(name.to_owned(), Node::new(address, None));
    }

    /// Adds a node, or an alternative address of a known one. Returns whether the node is new.
    ///
    /// A reported address never replaces a configured one, because the reported address may not be
    /// reachable from this client.
    pub(crate) fn discover(&mut self, name: &str, address: &str) -> bool {
        self.clock += 1;
        if let Some(node) = self.nodes.get_mut(name) {
            if let Some(reported_at) = &mut node.reported_at {
                *reported_at = self.clock;
            }
            if node.address != address && node.alternative.as_deref() != Some(address) {
                node.alternative = Some(address.to_owned());
                // If dials have been failing, the node may have moved. The next dial tries the new
                // address, without backoff.
                if node.attempts > 0 {
                    node.attempts = 1;
                    node.next_try = Instant::now();
                }
            }
            return false;
        }

        let discovered = self.nodes.iter().filter_map(|(name, node)| Some((node.reported_at?, name)));
        if discovered.clone().count() >= DISCOVERED_MAX
            && let Some((_, oldest)) = discovered.min()
        {
            let oldest = oldest.clone();
            self.nodes.remove(&oldest);
        }

        self.nodes.insert(name.to_owned(), Node::new(address, Some(self.clock)));
        true
    }

    /// Makes all nodes count as disconnected, and returns their connections.
    pub(crate) fn take_links(&mut self) -> Vec<Arc<Link>> {
        self.nodes.values_mut().flat_map(|node| [node.quic.take(), node.tcp.take()]).flatten().collect()
    }

    /// The live connections to all nodes.
    pub(crate) fn links(&self) -> impl Iterator<Item = Arc<Link>> {
        self.nodes.values().flat_map(Node::links)
    }

    pub(crate) fn get_mut(&mut self, name: &str) -> Option<&mut Node> {
        self.nodes.get_mut(name)
    }
}

impl std::ops::Deref for KnownNodes {
    type Target = BTreeMap<String, Node>;

    fn deref(&self) -> &BTreeMap<String, Node> {
        &self.nodes
    }
}

impl Node {
    fn new(address: &str, reported_at: Option<u64>) -> Node {
        Node {
            address: address.to_owned(),
            alternative: None,
            quic: None,
            tcp: None,
            tcp_backoff: TcpBackoff::default(),
            announcement_due: Instant::now(),
            is_silent: false,
            dialling: Arc::default(),
            failures: 0,
            attempts: 0,
            next_try: Instant::now(),
            failure: None,
            has_tcp_failed_too: false,
            refused: None,
            reported_at,
        }
    }

    /// The address that the next dial will use. If the node is already connected over the other
    /// transport, that connection's address is tried first.
    pub(crate) fn next_address(&self) -> String {
        if let Some(link) = self.live(TransportChoice::Any).filter(|_| self.failure.is_none()) {
            return link.address.clone();
        }
        let alternative = self.alternative.as_ref().filter(|_| self.attempts % 2 == 1);
        alternative.unwrap_or(&self.address).clone()
    }

    /// Counts a dial attempt, and returns the address to dial.
    pub(crate) fn begin_dial(&mut self) -> String {
        let address = self.next_address();
        self.attempts = self.attempts.wrapping_add(1);
        address
    }

    pub(crate) fn live(&self, need: TransportChoice) -> Option<Arc<Link>> {
        let live = |link: &Option<Arc<Link>>| link.clone().filter(|link| link.is_live());
        match need {
            TransportChoice::Quic => live(&self.quic),
            TransportChoice::Any => live(&self.quic).or_else(|| live(&self.tcp)),
            TransportChoice::Appends => live(&self.tcp).or_else(|| live(&self.quic)),
        }
    }

    /// The live connections to this node.
    pub(crate) fn links(&self) -> impl Iterator<Item = Arc<Link>> {
        self.quic.iter().chain(&self.tcp).filter(|link| link.is_live()).cloned()
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.links().next().is_some()
    }

    /// The field that holds this node's TCP or QUIC connection, whichever transport `link` uses.
    pub(crate) fn slot_for(&mut self, link: &Link) -> &mut Option<Arc<Link>> {
        if link.tcp().is_some() { &mut self.tcp } else { &mut self.quic }
    }

    /// The TCP connection, even if it has ended.
    pub(crate) fn tcp_link(&self) -> Option<Arc<Link>> {
        self.tcp.clone()
    }
}

const TCP_BACKOFF_UNIT: Duration = Duration::from_millis(200);
/// Maximum delay before TCP is dialled again. It is long because some networks pass TCP handshakes
/// but drop appends, and there each new attempt stalls appends for 2 s.
const TCP_BACKOFF_MAX: Duration = Duration::from_secs(600);
/// A TCP connection that has lasted this long shows that TCP works.
const TCP_PROVEN_AFTER: Duration = Duration::from_secs(60);

/// Maximum number of discovered nodes that a client remembers, besides the configured ones. Several
/// times the size of the largest cluster.
const DISCOVERED_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn present_members_are_known_after_any_number_of_replacements() {
        let mut nodes = KnownNodes::default();
        nodes.configure("first", "host:1");
        for newest in 2..=10 * DISCOVERED_MAX {
            // Each round reports three members. Compared with the previous round, a new member
            // replaces the oldest.
            let members: Vec<String> = (newest - 2..=newest).map(|number| format!("n{number}")).collect();
            for name in &members {
                nodes.discover(name, "host:2");
            }
            assert!(members.iter().all(|name| nodes.contains_key(name)), "{members:?}");
            assert!(nodes.contains_key("first"), "the configured node");
            assert!(nodes.len() <= 1 + DISCOVERED_MAX);
        }
    }

    #[test]
    fn a_configuration_with_many_old_names_leaves_room_for_new_ones() {
        let mut nodes = KnownNodes::default();
        (0..2 * DISCOVERED_MAX).for_each(|number| nodes.configure(&format!("old{number}"), "host:1"));
        assert!(nodes.discover("new", "host:2"));
        assert!(nodes.contains_key("new") && nodes.len() == 2 * DISCOVERED_MAX + 1);
    }
}
