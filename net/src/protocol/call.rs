//! The wire format of calls: requests to the program that embeds the nodes.
//!
//! The client sends the length of its request as a u32, then the request. The node answers with a
//! length-prefixed [`CallReply`]. If that is [`CallReply::Answered`], the program's answer follows.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::operation::OPERATION_BYTES_MAX;
use super::{Failure, LeaderView, MAX_MESSAGE_BYTES};
use crate::wire;

/// Maximum size of a request to the program that embeds the nodes, and of the program's answer.
pub const CALL_BYTES_MAX: usize = 1 << 20;
/// The lowest cluster feature level at which nodes accept calls to the program that embeds them.
pub const CALLS_LEVEL: u32 = 6;

/// A node's reply to an operation, or to a call to the program that embeds the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum CallReply {
    /// The request succeeded. The bytes of the answer follow this message on the stream.
    Answered {
        /// Length of the answer that follows this message.
        bytes: u32,
    },
    /// The node is not the leader, and the program was not called.
    NotLeader(LeaderView),
    Failed(Failure),
}

/// Sends a call or an operation, and returns the node's reply with the answer that follows it. The
/// caller has already written the stream's first byte, its [`StreamKind`](super::StreamKind).
///
/// # Errors
/// The stream was lost, or the reply is malformed. The node may have executed the request.
pub(crate) async fn exchange(
    (mut send, mut recv): (quinn::SendStream, quinn::RecvStream),
    request: Bytes,
) -> Result<(CallReply, Bytes), String> {
    let mut chunks = [Bytes::copy_from_slice(&(request.len() as u32).to_le_bytes()), request];
    send.write_all_chunks(&mut chunks).await.map_err(|cause| cause.to_string())?;
    send.finish().map_err(|cause| cause.to_string())?;
    let reply = wire::read_prefixed::<MAX_MESSAGE_BYTES, CallReply>(&mut recv).await;
    let reply = reply.map_err(|cause| cause.to_string())?;
    let len = if let CallReply::Answered { bytes } = reply { bytes as usize } else { 0 };
    if len > OPERATION_BYTES_MAX {
        return Err(format!("the answer has {len} bytes, more than allowed"));
    }
    let mut answer = vec![0; len];
    recv.read_exact(&mut answer).await.map_err(|cause| cause.to_string())?;
    Ok((reply, answer.into()))
}
