//! Operations: named requests in a generic envelope. A new feature can add one without a new kind
//! of stream or a new variant of [`Request`](crate::Request).
//!
//! The client sends a u32 length and the envelope: the length of the operation's name (u8), the
//! name, and the operation in bincode. The node answers as for a [call](super::call), with the
//! reply in bincode. A node that does not know the name answers with a failure.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::access::Role;
use crate::wire::WireError;
use crate::{ErrorCode, Failure, wire};

/// Maximum size of an encoded operation, and of its reply. This is twice the size limit for a value
/// in the key-value store.
pub const OPERATION_BYTES_MAX: usize = 2 << 20;
/// Size limit for bincode's decoder. It is larger than the limit on encoded bytes, because the
/// decoder counts the in-memory size of each integer, which is up to 8 times the encoded size.
const DECODED_BYTES_MAX: usize = 8 * OPERATION_BYTES_MAX;

/// A request with a typed reply. The encoding of a released operation never changes; a changed
/// operation gets a new name.
pub trait Operation: Serialize + DeserializeOwned + Send + Sync + 'static {
    /// Identifies the operation on the wire; at most 255 bytes.
    const NAME: &'static str;
    /// The lowest role that may run the operation.
    const ROLE: Role;
    /// Which node executes the operation, and whether it may be retried.
    const SEMANTICS: Semantics;
    /// What the node sends back if the operation succeeds; at most [`OPERATION_BYTES_MAX`] encoded.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
}

/// Whether an operation changes the cluster's state, which decides whether the client may retry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Semantics {
    /// The operation changes nothing. Any node answers it.
    Read,
    /// Repeating the operation has no further effect, so the client retries after a lost answer.
    Idempotent,
    /// Repeating the operation could undo a later change. After a lost answer the client does not
    /// retry, and reports an unknown outcome.
    AtMostOnce,
}

/// Encodes an operation for the wire: the length of its name (u8), the name, and the operation in
/// bincode.
///
/// # Errors
/// `too_large` if the envelope exceeds [`OPERATION_BYTES_MAX`].
pub fn seal<O: Operation>(operation: &O) -> Result<Bytes, Failure> {
    let body = wire::encode::<DECODED_BYTES_MAX>(operation).ok();
    let envelope = body.map(|body| [&[O::NAME.len() as u8], O::NAME.as_bytes(), &body].concat());
    check_fits(envelope.as_ref().map_or(usize::MAX, Vec::len))?;
    Ok(envelope.unwrap_or_default().into())
}

/// Checks the size of an encoded operation.
///
/// # Errors
/// `too_large` for more than [`OPERATION_BYTES_MAX`] bytes.
pub fn check_fits(bytes: usize) -> Result<(), Failure> {
    if bytes <= OPERATION_BYTES_MAX {
        return Ok(());
    }
    let message = format!("the request has more than {OPERATION_BYTES_MAX} bytes; send less at once");
    Err(Failure::refused(ErrorCode::TooLarge, message).with("limit", OPERATION_BYTES_MAX as u64))
}

/// Splits a received operation into its name and its bincode body; `None` if it is malformed.
#[must_use]
pub fn open(envelope: &[u8]) -> Option<(&str, &[u8])> {
    let (len, rest) = envelope.split_first()?;
    let (name, body) = rest.split_at_checked(usize::from(*len))?;
    Some((std::str::from_utf8(name).ok()?, body))
}

/// Decodes the bincode body that [`open`] returned.
///
/// # Errors
/// `usage` if the bytes are not an `O`.
pub fn decode<O: Operation>(body: &[u8]) -> Result<O, Failure> {
    wire::decode::<DECODED_BYTES_MAX, O>(body).map_err(|cause| Failure::refused(ErrorCode::Usage, cause.to_string()))
}

/// Encodes an operation's reply in bincode, on the node.
///
/// # Errors
/// The reply exceeds [`OPERATION_BYTES_MAX`].
pub fn encode_reply<O: Operation>(reply: &O::Reply) -> Result<Bytes, Failure> {
    wire::encode::<OPERATION_BYTES_MAX>(reply).map(Bytes::from).map_err(unusable_reply)
}

/// Decodes an operation's reply from bincode, on the caller's side.
///
/// # Errors
/// The bytes are not a reply to an `O`.
pub fn decode_reply<O: Operation>(reply: &[u8]) -> Result<O::Reply, Failure> {
    wire::decode::<DECODED_BYTES_MAX, O::Reply>(reply).map_err(unusable_reply)
}

/// The failure for a reply that cannot be encoded or decoded. Its outcome is not *refused*, because
/// the node has executed the operation.
fn unusable_reply(cause: WireError) -> Failure {
    Failure::unknown(ErrorCode::Internal, cause.to_string())
}
