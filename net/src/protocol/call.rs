//! The wire format of calls: requests to the program that embeds the nodes.
//!
//! The client sends the length of its request as a u32, then the request. The node answers with a
//! length-prefixed [`CallReply`]; after [`CallReply::Answered`] follows the program's answer.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::operation::OPERATION_BYTES_MAX;
use super::{Failure, LeaderView, MAX_MESSAGE_BYTES};
use crate::wire;

/// Maximum size of a request, and of an answer.
pub const CALL_BYTES_MAX: usize = 1 << 20;
/// The lowest feature level at which nodes accept calls.
pub const CALLS_LEVEL: u32 = 6;

/// The result of a call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum CallReply {
    /// The program's answer follows this message.
    Answered {
        /// Length of the answer.
        bytes: u32,
    },
    /// The node is not the leader, and the program was not called.
    NotLeader(LeaderView),
    Failed(Failure),
}

/// Sends a call or an operation on a stream whose kind is written, and reads the reply with the
/// bytes that follow it.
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
