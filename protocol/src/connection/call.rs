//! The wire format of calls: requests to the program that embeds the nodes.
//!
//! The client sends the length of its request as a u32, then the request. The node answers with a
//! length-prefixed [`CallReply`]. If that is [`CallReply::Answered`], the program's answer follows.

use serde::{Deserialize, Serialize};

use crate::{Failure, LeaderView};

/// Maximum size of a request to the application that embeds graven's nodes as a library, and of
/// that application's answer.
pub const CALL_BYTES_MAX: usize = 1 << 20;

/// A node's reply to an `Operation`, or to a request for the program that embeds the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum CallReply {
    /// The request succeeded. The bytes of the answer follow this message on the stream.
    Answered {
        /// Length of the answer that follows this message.
        bytes: u32,
    },
    /// The node is not the leader, so it did not execute the request.
    NotLeader(LeaderView),
    Failed(Failure),
}
