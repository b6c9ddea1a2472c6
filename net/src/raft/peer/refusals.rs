//! Reasons for which nodes refuse each other's connections, and the deduplication of log lines
//! about such refusals.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;

use graven_raft::NodeId;
use quinn::ConnectionError;
use serde::{Deserialize, Serialize};

use super::close::CLOSE_REFUSED;
use super::stats::Counter;
use crate::limits::rate_limit::LogLimiter;
use crate::lock::lock;
use crate::tls::{Alert, sentence};

/// The reason for which one node refuses the connection of another. The refused node keeps trying,
/// because the cause may be corrected on either side.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Refusal {
    /// A certificate was refused in the TLS handshake.
    #[error("{0}")]
    Certificate(String),
    #[error("{0} is on the port for peers; clients use the client port")]
    NotANode(String),
    /// The other side's certificate has a different node id than the id that it claims or that was
    /// dialled.
    #[error(
        "certificate is of node {certificate}, the hello says node {hello}, which was expected; if it is to replace that node, finish with `graven member replace`, else check the address in the membership"
    )]
    CertificateOfOther {
        /// The node id for which the certificate was issued.
        certificate: u64,
        /// The node id that was claimed or dialled, which differs from the id in the certificate.
        hello: u64,
    },
    #[error("node of cluster {seen}, this is cluster {expected}; check the address in the membership")]
    Cluster {
        /// The refusing node's cluster, in hex.
        expected: String,
        /// The refused node's cluster, in hex.
        seen: String,
    },
    /// The dialling node has reached a different node than it intended to.
    #[error("this is node {expected}, not node {seen}; check the address in the membership")]
    WrongNode {
        /// The id of the node that refuses the connection.
        expected: u64,
        /// The id that the dialling node wanted to reach.
        seen: u64,
    },
    #[error("node {node} ({name}) is not a member under that name here; if it was removed, stop it")]
    NotMember {
        node: u64,
        /// The name in the refused node's certificate.
        name: String,
    },
    /// The member's data directory was wiped, copied or restored.
    #[error(
        "node {node} has incarnation {seen}, the membership has {expected}: its data directory was replaced or copied; start it with its own, or make a new node with `graven init --join` and swap it in with `graven member replace`"
    )]
    Incarnation {
        node: u64,
        /// The data directory id that the membership records for the node, in hex.
        expected: String,
        /// The id of the data directory that the node runs on, in hex.
        seen: String,
    },
    #[error(
        "peer protocol versions {seen_min} to {seen_max} have nothing in common with {known_min} to {known_max}; upgrade one version at a time"
    )]
    Version {
        /// The oldest protocol version that the refused node speaks.
        seen_min: u16,
        /// The newest protocol version that the refused node speaks.
        seen_max: u16,
        /// The oldest protocol version that the refusing node speaks.
        known_min: u16,
        /// The newest protocol version that the refusing node speaks.
        known_max: u16,
    },
    /// A reason that is only known as text: the first message on the connection does not decode,
    /// the other side speaks another protocol, a feature level is too low, or the other side has
    /// closed the connection with this reason.
    #[error("{0}")]
    Malformed(String),
    /// A process with the same node id is already connected. One of the two processes runs on a
    /// copy of the data directory.
    #[error(
        "node {node} runs already, in another process that is heard at {address}: this one was started from a copy of its directory; stop it and remove the copy, or, if the other is the copy, stop that one"
    )]
    OtherLife {
        node: u64,
        /// The address of the process that is already connected.
        address: String,
    },
}

impl Refusal {
    /// Whether the refusal says that the process runs on a copied or replaced data directory.
    /// Retrying is then useless.
    #[must_use]
    pub fn disowns(&self) -> bool {
        matches!(self, Self::OtherLife { .. } | Self::Incarnation { .. })
    }

    /// Extracts the refusal from a connection error, together with the side that refused. `None` if
    /// the connection ended for another reason.
    pub(super) fn of_connection_error(error: &ConnectionError) -> Option<(RefusedBy, Refusal)> {
        if let ConnectionError::ApplicationClosed(close) = error {
            let reason = sentence(&String::from_utf8_lossy(&close.reason));
            return (close.error_code == CLOSE_REFUSED).then_some((RefusedBy::Them, Refusal::Malformed(reason)));
        }
        let alert = Alert::of(error)?;
        let by = if alert.is_ours { RefusedBy::Us } else { RefusedBy::Them };
        if alert.is_no_common_protocol() {
            let reason = "the two sides speak different protocols; clients use the client port";
            return Some((by, Refusal::Malformed(reason.to_owned())));
        }
        Some((by, Refusal::Certificate(alert.sentence)))
    }
}

/// Which side refused a connection: this node, or the remote node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusedBy {
    /// This node refused the other side's certificate or first message.
    Us,
    /// The other side refused this node's certificate or first message.
    Them,
}

/// Deduplicates and rate-limits reports of refused connections. A reason is reported once for each
/// node, until that node connects successfully.
#[derive(Default)]
pub(super) struct RefusalLog {
    reported: Mutex<VecDeque<Reported>>,
    count: Counter,
    lines: LogLimiter,
}

#[derive(PartialEq, Eq)]
struct Reported {
    /// The other side's node id, or its IP address if the id is not known. The port is left out,
    /// because it differs between connection attempts.
    peer: Result<NodeId, IpAddr>,
    by: RefusedBy,
    refusal: Refusal,
}

impl RefusalLog {
    /// Counts a refusal. Returns whether to report it.
    pub(super) fn add(&self, node: Option<NodeId>, address: SocketAddr, by: RefusedBy, refusal: &Refusal) -> bool {
        self.count.add(1);
        let entry = Reported { peer: node.ok_or(address.ip()), by, refusal: refusal.clone() };
        let mut reported = lock(&self.reported);
        if reported.contains(&entry) || self.lines.allow().is_none() {
            return false;
        }
        if reported.len() >= REPORTED_MAX {
            reported.pop_front();
        }
        reported.push_back(entry);
        true
    }

    /// Forgets the reported refusals of `node` once that node has connected, so that a later
    /// refusal is reported again.
    pub(super) fn forget(&self, node: NodeId, by: RefusedBy) {
        lock(&self.reported).retain(|entry| entry.peer != Ok(node) || entry.by != by);
    }

    /// Rate-limits log lines about protocol violations by peers. Returns `None` if the line must be
    /// suppressed. Otherwise returns the number of lines suppressed since the last logged line.
    pub(super) fn allow_line(&self) -> Option<u64> {
        self.lines.allow()
    }

    pub(super) fn count(&self) -> u64 {
        self.count.value()
    }
}

/// Number of refusals remembered for deduplication: enough for a few reasons for each of six peers.
const REPORTED_MAX: usize = 64;
