//! The nodes that a client knows: the configured ones, and those that other nodes reported.
//!
//! Over the years, all nodes may be replaced by ones with new names. When the list of known nodes
//! is full, the node that was reported least recently is evicted. Configured nodes always stay: the
//! client falls back to them when no other node answers.

use std::collections::BTreeMap;
use std::sync::Arc;

use graven_protocol::Failure;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use super::dial::Link;

#[derive(Debug, Default)]
pub(super) struct KnownNodes {
    nodes: BTreeMap<String, Node>,
    /// Logical clock for evicting the least recently reported node. It advances whenever a node's
    /// address is reported.
    clock: u64,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) address: String,
    /// A second address that other nodes reported for this node. Dials alternate between the
    /// primary address and this one.
    pub(super) alternative: Option<String>,
    pub(super) link: Option<Arc<Link>>,
    /// Deadline for this node's first leader announcement after connecting. Once it passes, the
    /// client dials more nodes.
    pub(super) announcement_due: Instant,
    /// Whether the node has failed to answer a liveness probe since the client last finished
    /// dialling it.
    pub(super) is_silent: bool,
    /// Held while the node is dialled, so that concurrent callers wait for that dial instead of
    /// starting their own.
    pub(super) dialling: Arc<AsyncMutex<()>>,
    pub(super) failures: u32,
    /// Number of dials since the last successful dial, including cancelled ones. If the number is
    /// odd, the next dial uses the alternative address.
    pub(super) attempts: u32,
    pub(super) next_try: Instant,
    pub(super) failure: Option<Failure>,
    /// Set while dials keep failing with certificate errors.
    pub(super) refused: Option<CertificateFailures>,
    /// The value of [`KnownNodes::clock`] when another node last reported this node. `None` for a
    /// configured node, which is never evicted.
    reported_at: Option<u64>,
}

/// Consecutive dials of one node that failed with certificate errors.
#[derive(Debug, Clone, Copy)]
pub(super) struct CertificateFailures {
    pub(super) since: Instant,
    pub(super) count: u32,
}

impl KnownNodes {
    pub(super) fn configure(&mut self, name: &str, address: &str) {
        self.nodes.insert(name.to_owned(), Node::new(address, None));
    }

    /// Adds a node, or an alternative address of a known one. Returns whether the node is new.
    ///
    /// A reported address never replaces a configured one, because the reported address may not be
    /// reachable from this client.
    pub(super) fn discover(&mut self, name: &str, address: &str) -> bool {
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
    pub(super) fn take_links(&mut self) -> Vec<Arc<Link>> {
        self.nodes.values_mut().filter_map(|node| node.link.take()).collect()
    }

    pub(super) fn get_mut(&mut self, name: &str) -> Option<&mut Node> {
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
            link: None,
            announcement_due: Instant::now(),
            is_silent: false,
            dialling: Arc::default(),
            failures: 0,
            attempts: 0,
            next_try: Instant::now(),
            failure: None,
            refused: None,
            reported_at,
        }
    }

    /// The address that the next dial will use.
    pub(super) fn next_address(&self) -> String {
        let alternative = self.alternative.as_ref().filter(|_| self.attempts % 2 == 1);
        alternative.unwrap_or(&self.address).clone()
    }

    /// Counts a dial attempt, and returns the address to dial.
    pub(super) fn begin_dial(&mut self) -> String {
        let address = self.next_address();
        self.attempts = self.attempts.wrapping_add(1);
        address
    }

    pub(super) fn live(&self) -> Option<Arc<Link>> {
        self.link.clone().filter(|link| link.is_live())
    }
}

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
