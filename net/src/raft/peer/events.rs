//! Events that the transport between nodes sends to the Raft driver, and errors of its send
//! functions.

use std::net::SocketAddr;

use graven_frame::Frame;
use graven_raft::{AppendHead, Message, NodeId};

use super::forward::ForwardedStream;
use super::refusals::{Refusal, RefusedBy};
use crate::byte_budget::Charge;
use crate::wire;

/// An event from the transport between nodes to the Raft driver. The events of one connection
/// arrive in order.
#[derive(Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum PeerEvent {
    /// Both connections to `node` (control and append) are established, so messages may be sent.
    Up { node: NodeId },
    /// One of the two connections to `node` was lost, with all messages in flight on it. It is
    /// dialled again automatically.
    Down {
        node: NodeId,
        /// Why the connection was lost, as text for a log line.
        reason: String,
    },
    /// `node` has stopped permanently and closed its connections. This event is sent for both the
    /// control and the append connection, each time before the corresponding [`PeerEvent::Down`].
    Stopped {
        node: NodeId,
        /// The peer's explanation of why it stopped, as one sentence.
        reason: String,
    },
    /// A Raft message other than an append has arrived.
    Message {
        /// The sender, as authenticated by its TLS certificate.
        from: NodeId,
        message: Message,
    },
    /// A Raft append has arrived. The checksum of each entry is verified. The hash chain that links
    /// each entry to the previous one is not verified yet.
    Append {
        /// The sender, as authenticated by its TLS certificate.
        from: NodeId,
        head: AppendHead,
        /// The log entries. They share quinn's receive buffers where possible, to avoid copies.
        frames: Vec<Frame>,
        /// Counts the entries' memory against [`RECEIVED_BYTES_MAX`](super::RECEIVED_BYTES_MAX).
        /// Drop this guard when the entries are on disk or discarded.
        held: Held,
    },
    /// This node or a peer refused a connection. The same reason is not reported again until that
    /// peer has connected successfully.
    Refused {
        /// The other side's node id; `None` if the other side was not identified as a member.
        node: Option<NodeId>,
        address: SocketAddr,
        by: RefusedBy,
        refusal: Refusal,
    },
    /// A peer has been unreachable for some seconds. Sent again when the reason changes.
    Unreachable {
        node: NodeId,
        /// The dialled address, and the error.
        reason: String,
    },
    /// `node` was reached at a different address than the membership lists for it, so it may have
    /// moved.
    ReachedAt {
        node: NodeId,
        /// The `host:port` at which the peer answered.
        address: String,
    },
    /// A follower has opened a stream to relay the traffic of a client that cannot reach this node
    /// directly.
    Forwarded(ForwardedStream),
    /// A peer has refused this process for several seconds, because the process runs on a copied or
    /// replaced data directory. The peer will never accept this process. This event is sent once.
    Disowned {
        /// The peer that keeps refusing this process's connections.
        by: NodeId,
        refusal: Refusal,
    },
}

/// A guard that counts a received append against the memory budget until the guard is dropped.
/// While the budget is exhausted, no appends are read from any peer.
#[derive(Debug)]
pub struct Held(#[expect(dead_code, reason = "kept for its drop")] pub(super) Charge);

/// The result of a send. `Ok` only means queued: the message is lost if the connection breaks.
pub type SendResult = Result<(), SendError>;

/// Why a message to a peer was dropped instead of queued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum SendError {
    /// The destination node is not a member, as far as this node knows.
    #[error("node {} is not in the roster", node.0)]
    Unknown { node: NodeId },
    /// The connection to the node is down. Sending works again after [`PeerEvent::Up`].
    #[error("node {} is not connected", node.0)]
    Disconnected { node: NodeId },
    /// The send queue for the peer is full: the peer does not read, or the network is slow.
    #[error("the queue for node {} is full: {queued} bytes", node.0)]
    Full {
        node: NodeId,
        /// Bytes that were already waiting in the queue.
        queued: usize,
    },
    /// The append is larger than a receiving node accepts.
    #[error("append of {size}, the limit is {limit}")]
    TooLarge {
        /// The value that exceeded its limit: either the total bytes of the append's log entries,
        /// or their number.
        size: usize,
        limit: usize,
    },
    /// The message exceeds the limit of control messages.
    #[error(transparent)]
    Encode(#[from] wire::WireError),
}
