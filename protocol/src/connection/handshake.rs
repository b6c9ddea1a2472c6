//! Messages and constants of a client connection: protocol versions, the handshake, leader
//! announcements, and close codes.

use serde::{Deserialize, Serialize};

use crate::levels::MIN_LEVEL;
use crate::{ErrorCode, Failure};

/// ALPN name of the client protocol in the TLS handshake.
pub const ALPN: &[u8] = b"graven-client/1";
/// The version of the client protocol.
pub const VERSION: u16 = 4;

/// Close code: a regular close, without an error.
pub const CLOSE_DONE: u32 = 0;
/// Close code: the node is shutting down. The client connects to another one.
pub const CLOSE_SHUTDOWN: u32 = 1;
/// Close code: the node has reached its connection limit, or the client's earlier connections
/// violated the protocol too often.
pub const CLOSE_BUSY: u32 = 2;
/// Close code: the client has violated the protocol. The close reason says how.
pub const CLOSE_PROTOCOL: u32 = 3;
/// Close code: the certificate is valid, but does not belong to a client of this cluster.
pub const CLOSE_UNAUTHENTICATED: u32 = 4;

/// The first message of a client on a connection. It negotiates the protocol version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Hello {
    pub oldest: u16,
    pub newest: u16,
    pub feature_level: u32,
    /// Version of the client library, for the node's log.
    pub software: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum HelloReply {
    Welcome(Welcome),
    /// The connection is refused, for example because there is no common protocol version.
    Refused(Failure),
}

/// A node's answer to an accepted [`Hello`]: its identity, the protocol version, and its limits.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Welcome {
    /// The protocol version chosen for this connection.
    pub version: u16,
    pub feature_level: u32,
    pub cluster: u128,
    pub node: u64,
    pub name: String,
    pub software: String,
    /// The node's limit for the payload of one record. Appends with a larger record are refused.
    pub max_record_bytes: u32,
}

impl Hello {
    /// Checks that the client's feature level is high enough for a node.
    ///
    /// # Errors
    /// `config`, with the advice to upgrade the client.
    pub fn check_level(&self) -> Result<(), Failure> {
        check_level("this client", self.feature_level)
    }
}

impl Welcome {
    /// Checks that the node's feature level is high enough for a client.
    ///
    /// # Errors
    /// `config`, with the advice to upgrade the node.
    pub fn check_level(&self) -> Result<(), Failure> {
        let node = self.name.as_str();
        check_level(&format!("node {node}"), self.feature_level).map_err(|failure| failure.with("node", node))
    }
}

fn check_level(program: &str, feature_level: u32) -> Result<(), Failure> {
    if feature_level >= MIN_LEVEL {
        return Ok(());
    }
    let message = format!(
        "{program} supports only feature level {feature_level}, and at least {MIN_LEVEL} is needed; upgrade it to \
         graven {LAST_RELEASE}, or see docs/operate/upgrade.md"
    );
    Err(Failure::refused(ErrorCode::Config, message))
}

/// The release from which a rolling upgrade to this one works.
const LAST_RELEASE: &str = "0.1.8";

/// The cluster's leader, as one node knows it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct LeaderView {
    pub term: u64,
    /// The leader's node name; `None` if the leader of this term is unknown.
    pub leader: Option<String>,
    /// `HOST:PORT` at which clients reach the leader.
    pub address: Option<String>,
}

impl LeaderView {
    /// The `LeaderView` of a node that is in `term` but knows no leader.
    #[must_use]
    pub fn unknown(term: u64) -> LeaderView {
        LeaderView { term, leader: None, address: None }
    }
}
