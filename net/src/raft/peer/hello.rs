//! The hello: the first exchange on a connection between two nodes.
//!
//! The dialling node sends a hello on the first bidirectional stream, and the accepting node
//! answers it. TLS has already verified both certificates. The accepting node compares the hello
//! with the certificate and with its list of members. Each kind of mismatch has its own
//! [`Refusal`], which tells an operator what to correct.
//!
//! The bulk protocol ([`crate::bulk`]) begins in the same way, with a hello of its own.

use graven_raft::NodeId;
use quinn::{ConnectionError, ReadError, ReadExactError, RecvStream, SendStream, WriteError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::incarnations::check_incarnation;
use super::refusals::Refusal;
use super::roster::{Roster, RosterEntry};
use crate::tls::{Identity, Verified};
use crate::wire::{self, ReadMessageError, WireError};

/// The kind of traffic on a connection between nodes. Each node dials two connections to each peer,
/// one of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Lane {
    /// The connection for votes, heartbeats and replies. It is separate, so that these small
    /// messages never wait behind large appends.
    Control,
    /// Raft appends with their log entries, which may be large.
    Append,
}

impl Lane {
    /// `control` or `append`, for log lines and error messages.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Control => "control",
            Self::Append => "append",
        }
    }
}

/// The first message on a connection between nodes, in which the dialling node introduces itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) cluster: u128,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) incarnation: u128,
    /// A random id that the sender's process draws at startup. It shows whether a reconnecting peer
    /// has restarted.
    pub(crate) boot: u64,
    pub(crate) lane: Lane,
    pub(crate) feature_level: u32,
    /// The `host:port` at which the sender accepts peers. The receiver uses this address if its own
    /// member list does not include the sender yet.
    pub(crate) advertised: String,
}

/// The accepting node's answer to the first message on a connection ([`Hello`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Welcome(Welcome),
    Refused(Refusal),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) version: u16,
    pub(crate) node: NodeId,
    pub(crate) incarnation: u128,
    pub(crate) boot: u64,
    pub(crate) feature_level: u32,
}

/// What this node tells a peer about itself when a connection is opened, in either direction.
#[derive(Debug, Clone)]
pub(crate) struct LocalNode {
    pub(crate) cluster: u128,
    pub(crate) node: NodeId,
    pub(crate) incarnation: u128,
    pub(crate) boot: u64,
    pub(crate) feature_level: u32,
    pub(crate) min_feature_level: u32,
    pub(crate) advertised: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Admitted {
    pub(crate) welcome: Welcome,
    /// Set if the peer joined too recently to appear in this node's log. Holds the peer's name and
    /// address, with which it is provisionally added to the members.
    pub(crate) unknown_member: Option<RosterEntry>,
}

impl LocalNode {
    pub(crate) fn hello(&self, to: NodeId, lane: Lane) -> Hello {
        Hello {
            cluster: self.cluster,
            from: self.node,
            to,
            incarnation: self.incarnation,
            boot: self.boot,
            lane,
            feature_level: self.feature_level,
            advertised: self.advertised.clone(),
        }
    }

    /// Decides whether the sender of `hello` may connect, based on the sender's certificate and the
    /// current members.
    pub(crate) fn admit(&self, hello: &Hello, verified: &Verified, roster: &Roster) -> Result<Admitted, Refusal> {
        let Hello { cluster, from, to, incarnation, .. } = *hello;
        let sender = Claims { cluster, from, to, incarnation }.check(self.cluster, self.node, verified, roster)?;
        self.check_level(from, hello.feature_level)?;

        let unknown_member = match sender {
            Sender::Member => None,
            Sender::Unknown { name } => Some(RosterEntry { name, address: hello.advertised.clone(), incarnation }),
        };
        let welcome = Welcome {
            version: PREAMBLE.newest,
            node: self.node,
            incarnation: self.incarnation,
            boot: self.boot,
            feature_level: self.feature_level,
        };
        Ok(Admitted { welcome, unknown_member })
    }

    /// Refuses a `peer` whose highest feature level is too low for this node.
    pub(crate) fn check_level(&self, peer: NodeId, feature_level: u32) -> Result<(), Refusal> {
        if feature_level >= self.min_feature_level {
            return Ok(());
        }
        // The reason is sent as text, because the peer could not decode a variant of its own.
        Err(Refusal::Malformed(format!(
            "node {peer} supports only feature level {feature_level}, and node {own} needs at least {needed}; \
             upgrade node {peer} to the version of node {own}",
            peer = peer.0,
            own = self.node.0,
            needed = self.min_feature_level,
        )))
    }
}

/// What a dialling node claims about itself and about the node that it wants to reach. Both the
/// peer and the bulk protocol check these fields.
pub(crate) struct Claims {
    pub(crate) cluster: u128,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) incarnation: u128,
}

/// Whether an accepted incoming connection comes from a member that this node's log already lists.
pub(crate) enum Sender {
    /// A member that this node's log lists.
    Member,
    /// A node that joined too recently to appear in this node's log. `name` is from its
    /// certificate.
    Unknown { name: String },
}

impl Claims {
    /// Checks the dialling node's claims against its certificate (`verified`), then against this
    /// node's own `cluster` and `node` id, then against the members in `roster`.
    pub(crate) fn check(
        &self,
        cluster: u128,
        node: NodeId,
        verified: &Verified,
        roster: &Roster,
    ) -> Result<Sender, Refusal> {
        let Identity::Node(certificate) = &verified.identity else {
            return Err(Refusal::NotANode(verified.identity.to_string()));
        };
        if self.cluster != cluster || certificate.cluster != cluster {
            let seen = if self.cluster == cluster { certificate.cluster } else { self.cluster };
            return Err(Refusal::Cluster { expected: format!("{cluster:032x}"), seen: format!("{seen:032x}") });
        }
        if certificate.node != self.from.0 {
            return Err(Refusal::CertificateOfOther { certificate: certificate.node, hello: self.from.0 });
        }
        if self.to != node {
            return Err(Refusal::WrongNode { expected: node.0, seen: self.to.0 });
        }

        if self.from > roster.newest && self.from != node {
            // The sender joined too recently to appear in this node's log. `roster` may hold a
            // provisional entry from the sender's last connection, but that entry is not checked:
            // only the log is authoritative.
            return Ok(Sender::Unknown { name: certificate.name.clone() });
        }

        let member = roster.members.get(&self.from).filter(|member| member.name == certificate.name);
        let Some(member) = member.filter(|_| self.from != node) else {
            return Err(Refusal::NotMember { node: self.from.0, name: certificate.name.clone() });
        };
        check_incarnation(self.from, member.incarnation, self.incarnation)?;
        Ok(Sender::Member)
    }
}

/// The first bytes that a dialling node sends: the protocol's magic number and the range of
/// versions that it speaks. This layout never changes, so an incompatible node gets a version error
/// instead of a decoding error.
pub(crate) struct Preamble {
    pub(crate) magic: &'static [u8; 8],
    pub(crate) oldest: u16,
    pub(crate) newest: u16,
}

pub(crate) const PREAMBLE: Preamble = Preamble { magic: b"GRVPEER\0", oldest: 1, newest: 1 };
pub(crate) const PREAMBLE_BYTES: usize = 12;

impl Preamble {
    pub(crate) fn encode(&self, hello: &impl Serialize) -> Result<Vec<u8>, WireError> {
        let mut bytes = self.magic.to_vec();
        bytes.extend_from_slice(&self.oldest.to_le_bytes());
        bytes.extend_from_slice(&self.newest.to_le_bytes());
        bytes.extend_from_slice(&wire::encode_prefixed::<HELLO_BYTES_MAX>(hello)?);
        Ok(bytes)
    }

    /// Checks that the received `bytes` have this protocol's magic number, and a version range that
    /// overlaps this node's.
    pub(crate) fn check(&self, bytes: [u8; PREAMBLE_BYTES]) -> Result<(), Refusal> {
        let [magic @ .., a, b, c, d] = bytes;
        if magic != *self.magic {
            let magic = String::from_utf8_lossy(&self.magic[..7]);
            return Err(Refusal::Malformed(format!("hello is malformed: it does not begin with {magic}")));
        }

        let seen_min = u16::from_le_bytes([a, b]);
        let seen_max = u16::from_le_bytes([c, d]);
        if seen_min > self.newest || seen_max < self.oldest {
            return Err(Refusal::Version { seen_min, seen_max, known_min: self.oldest, known_max: self.newest });
        }
        Ok(())
    }

    /// Sends the protocol's magic number and version range, then `hello`, and finishes the stream.
    pub(crate) async fn write(&self, stream: &mut SendStream, hello: &impl Serialize) -> Result<(), HelloError> {
        finish_with(stream, &self.encode(hello)?).await
    }

    /// Reads the protocol's magic number and version range, and the message that follows. The outer
    /// error is a broken stream. The inner error is a refusal, which the caller sends back to the
    /// dialling node.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        stream: &mut RecvStream,
    ) -> Result<Result<T, Refusal>, HelloError> {
        let mut preamble = [0; PREAMBLE_BYTES];
        stream.read_exact(&mut preamble).await?;
        if let Err(refusal) = self.check(preamble) {
            return Ok(Err(refusal));
        }
        match wire::read_prefixed::<HELLO_BYTES_MAX, T>(stream).await {
            Ok(hello) => Ok(Ok(hello)),
            Err(ReadMessageError::Message(cause)) => {
                Ok(Err(Refusal::Malformed(format!("hello is malformed: {cause}"))))
            }
            Err(ReadMessageError::Stream(cause)) => Err(cause.into()),
        }
    }
}

/// Sends one message, and ends the stream.
pub(crate) async fn write_message<const LIMIT: usize>(
    stream: &mut SendStream,
    message: &impl Serialize,
) -> Result<(), HelloError> {
    finish_with(stream, &wire::encode_prefixed::<LIMIT>(message)?).await
}

async fn finish_with(stream: &mut SendStream, bytes: &[u8]) -> Result<(), HelloError> {
    stream.write_all(bytes).await?;
    stream.finish().map_err(|_| HelloError::Closed)
}

/// An I/O or encoding error in the opening exchange of a connection between nodes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HelloError {
    #[error("{0}")]
    Write(#[from] WriteError),
    #[error("{0}")]
    Read(#[from] ReadExactError),
    #[error("{0}")]
    Wire(#[from] WireError),
    #[error("{0}")]
    Connection(#[from] ConnectionError),
    #[error("the stream of the hello was closed")]
    Closed,
}

impl From<ReadMessageError> for HelloError {
    fn from(error: ReadMessageError) -> Self {
        match error {
            ReadMessageError::Stream(cause) => Self::Read(cause),
            ReadMessageError::Message(cause) => Self::Wire(cause),
        }
    }
}

impl HelloError {
    /// The QUIC connection error, if the cause was a lost connection.
    pub(super) fn connection_error(&self) -> Option<&ConnectionError> {
        match self {
            Self::Connection(error)
            | Self::Write(WriteError::ConnectionLost(error))
            | Self::Read(ReadExactError::ReadError(ReadError::ConnectionLost(error))) => Some(error),
            _ => None,
        }
    }
}

/// Maximum encoded size of the first message between nodes, and of the answer to that message. Node
/// names have at most 40 bytes, and a refusal is a sentence or two.
pub(crate) const HELLO_BYTES_MAX: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::{ClientIdentity, NodeIdentity, Role, UnixTime};

    const CLUSTER: u128 = 0xc1;

    fn node_certificate(cluster: u128, node: u64, name: &str) -> Verified {
        let identity = Identity::Node(NodeIdentity { cluster, node, name: name.into() });
        Verified { identity, not_after: UnixTime(0), scope: None }
    }

    fn local(node: u64) -> LocalNode {
        let advertised = format!("h:{node}");
        LocalNode {
            cluster: CLUSTER,
            node: NodeId(node),
            incarnation: 11,
            boot: 1,
            feature_level: 1,
            min_feature_level: 0,
            advertised,
        }
    }

    fn roster() -> Roster {
        let entry = |node: u64, incarnation| {
            (NodeId(node), RosterEntry { name: format!("n{node}"), address: "h:1".into(), incarnation })
        };
        Roster { members: [entry(1, 11), entry(2, 22), entry(3, 0)].into(), newest: NodeId(9) }
    }

    /// Builds the opening message from node 2 to node 1, applies `change` to it, and returns node
    /// 1's decision.
    fn admit(change: impl FnOnce(&mut Hello), certificate: &Verified) -> Result<Admitted, Refusal> {
        let mut hello = LocalNode { incarnation: 22, ..local(2) }.hello(NodeId(1), Lane::Control);
        change(&mut hello);
        local(1).admit(&hello, certificate, &roster())
    }

    #[test]
    fn member_with_its_certificate_is_admitted() {
        let admitted = admit(|_| (), &node_certificate(CLUSTER, 2, "n2")).unwrap();
        assert_eq!((admitted.welcome.node, admitted.unknown_member), (NodeId(1), None));
    }

    #[test]
    fn any_incarnation_is_admitted_while_the_member_has_none() {
        let change = |hello: &mut Hello| (hello.from, hello.incarnation) = (NodeId(3), 99);
        assert!(admit(change, &node_certificate(CLUSTER, 3, "n3")).is_ok());
    }

    #[test]
    fn node_that_is_newer_than_the_roster_is_admitted_with_the_address_in_its_hello() {
        let change = |hello: &mut Hello| (hello.from, hello.incarnation) = (NodeId(10), 77);
        let unknown = admit(change, &node_certificate(CLUSTER, 10, "n10")).unwrap().unknown_member.unwrap();
        assert_eq!((unknown.name.as_str(), unknown.address.as_str(), unknown.incarnation), ("n10", "h:2", 77));
        let other = node_certificate(7, 10, "n10");
        assert!(matches!(admit(change, &other), Err(Refusal::Cluster { .. })));
    }

    #[test]
    fn every_mismatch_has_its_own_refusal() {
        let own = node_certificate(CLUSTER, 2, "n2");
        let client = ClientIdentity { cluster: CLUSTER, name: "c".into(), role: Role::Admin };
        let client = Verified { identity: Identity::Client(client), not_after: UnixTime(0), scope: None };
        assert!(matches!(admit(|_| (), &client), Err(Refusal::NotANode(_))));
        assert!(matches!(admit(|h| h.cluster = 7, &own), Err(Refusal::Cluster { .. })));
        assert!(matches!(admit(|_| (), &node_certificate(7, 2, "n2")), Err(Refusal::Cluster { .. })));
        assert!(matches!(admit(|h| h.from = NodeId(3), &own), Err(Refusal::CertificateOfOther { .. })));
        assert!(matches!(admit(|h| h.to = NodeId(3), &own), Err(Refusal::WrongNode { .. })));
        assert!(matches!(admit(|h| h.incarnation = 23, &own), Err(Refusal::Incarnation { .. })));
        assert!(matches!(admit(|_| (), &node_certificate(CLUSTER, 2, "other")), Err(Refusal::NotMember { .. })));
        let removed = node_certificate(CLUSTER, 9, "n9");
        assert!(matches!(admit(|h| h.from = NodeId(9), &removed), Err(Refusal::NotMember { .. })));
        let myself = node_certificate(CLUSTER, 1, "n1");
        assert!(matches!(admit(|h| h.from = NodeId(1), &myself), Err(Refusal::NotMember { .. })));
    }
}
