//! Operations: requests that share one envelope, so that a feature adds no kind of stream and no
//! variant to [`Request`](super::Request).
//!
//! The client sends a u32 length and the envelope: the length of the operation's name (u8), the
//! name, and the operation in bincode. The node answers as for a [call](super::call), with the
//! reply in bincode. A node that does not know the name answers with a failure.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use super::{ErrorCode, Failure};
use crate::tls::Role;
use crate::wire::{self, WireError};

/// The lowest feature level at which nodes accept operations.
pub const OPERATIONS_LEVEL: u32 = 7;
/// Maximum size of an envelope, and of a reply: twice the largest value of a key.
pub const OPERATION_BYTES_MAX: usize = 2 << 20;
/// Limit for the decoder, which counts each number with its size in memory.
const DECODED_BYTES_MAX: usize = 8 * OPERATION_BYTES_MAX;

/// A request with a typed reply. The encoding of a released operation never changes; a new version
/// gets a new name.
pub trait Operation: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Identifies the operation on the wire; at most 255 bytes.
    const NAME: &'static str;
    /// The least role that the caller needs.
    const ROLE: Role;
    /// Which node executes the operation, and whether it may be retried.
    const SEMANTICS: Semantics;
    /// The result of a successful operation.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
}

/// The effect of an operation on the cluster's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Semantics {
    /// It changes nothing. Any node answers it.
    Read,
    /// A repetition has no further effect, so it is retried after a lost answer.
    Idempotent,
    /// A repetition could undo a later change, so a lost answer makes the outcome unknown.
    AtMostOnce,
}

/// Encodes an operation with its name.
///
/// # Errors
/// `too_large` if the envelope exceeds [`OPERATION_BYTES_MAX`].
pub fn seal<O: Operation>(operation: &O) -> Result<Bytes, Failure> {
    let body = wire::encode::<DECODED_BYTES_MAX>(operation).ok();
    let envelope = body.map(|body| [&[O::NAME.len() as u8], O::NAME.as_bytes(), &body].concat());
    envelope.filter(|envelope| envelope.len() <= OPERATION_BYTES_MAX).map(Bytes::from).ok_or_else(|| {
        let message = format!("the request has more than {OPERATION_BYTES_MAX} bytes; send less at once");
        Failure::refused(ErrorCode::TooLarge, message).with("limit", OPERATION_BYTES_MAX as u64)
    })
}

/// Splits an envelope into the operation's name and its encoding; `None` if it is malformed.
#[must_use]
pub fn open(envelope: &[u8]) -> Option<(&str, &[u8])> {
    let (len, rest) = envelope.split_first()?;
    let (name, body) = rest.split_at_checked(usize::from(*len))?;
    Some((std::str::from_utf8(name).ok()?, body))
}

/// Decodes the operation in an envelope.
///
/// # Errors
/// `usage` if the bytes are not an `O`.
pub fn decode<O: Operation>(body: &[u8]) -> Result<O, Failure> {
    wire::decode::<DECODED_BYTES_MAX, O>(body).map_err(|cause| Failure::refused(ErrorCode::Usage, cause.to_string()))
}

/// Encodes the reply to an operation.
///
/// # Errors
/// The reply exceeds [`OPERATION_BYTES_MAX`].
pub fn encode_reply<O: Operation>(reply: &O::Reply) -> Result<Bytes, Failure> {
    wire::encode::<OPERATION_BYTES_MAX>(reply).map(Bytes::from).map_err(unusable_reply)
}

/// Decodes the reply to an operation.
///
/// # Errors
/// The bytes are not a reply to an `O`.
pub fn decode_reply<O: Operation>(reply: &[u8]) -> Result<O::Reply, Failure> {
    wire::decode::<DECODED_BYTES_MAX, O::Reply>(reply).map_err(unusable_reply)
}

/// The operation was executed, but its caller cannot learn the result.
fn unusable_reply(cause: WireError) -> Failure {
    Failure::unknown(ErrorCode::Internal, cause.to_string())
}
