//! Reads a node's replies to calls, operations and key requests. Used by clients, and by nodes that
//! forward such requests.

use bytes::{Buf as _, Bytes};
use graven_protocol::MAX_MESSAGE_BYTES;
use graven_protocol::call::CallReply;
use graven_protocol::keys::{KeyChange, KeyReply, VALUE_BYTES_MAX};
use graven_protocol::operation::OPERATION_BYTES_MAX;
use quinn::RecvStream;

use crate::framing::error::ExchangeError;
use crate::wire;

/// Sends a request to a node (an operation) or to its application (a call). Returns the
/// `CallReply`, which says how the request ended, and the bytes of the result. The caller has
/// already written the stream's first byte, its [`StreamKind`](graven_protocol::StreamKind).
///
/// # Errors
/// The stream was lost, or the reply is malformed. The node may have executed the request.
pub(crate) async fn exchange(
    mut send: quinn::SendStream,
    mut recv: RecvStream,
    request: Bytes,
) -> Result<(CallReply, Bytes), ExchangeError> {
    let mut chunks = [Bytes::copy_from_slice(&(request.len() as u32).to_le_bytes()), request];
    send.write_all_chunks(&mut chunks).await?;
    send.finish()?;

    let reply = wire::read_prefixed::<MAX_MESSAGE_BYTES, CallReply>(&mut recv).await?;
    let len = if let CallReply::Answered { bytes } = reply { bytes as usize } else { 0 };
    if len > OPERATION_BYTES_MAX {
        return Err(ExchangeError::AnswerTooLarge { len });
    }

    let mut answer = vec![0; len];
    recv.read_exact(&mut answer).await?;
    Ok((reply, answer.into()))
}

/// Decodes a reply that is already complete in memory. Returns the `CallReply` and the answer bytes
/// after it, as [`exchange`] does.
///
/// # Errors
/// The reply is malformed. The node may have executed the request.
pub(crate) fn decode(mut bytes: Bytes) -> Result<(CallReply, Bytes), ExchangeError> {
    let len = bytes.try_get_u32_le().map_err(|_| ExchangeError::ReplyLength)? as usize;
    let head = bytes.get(..len).ok_or(ExchangeError::ReplyLength)?;
    let reply = wire::decode::<MAX_MESSAGE_BYTES, CallReply>(head)?;

    let answer = bytes.slice(len..);
    let announced = if let CallReply::Answered { bytes } = reply { bytes as usize } else { 0 };
    if answer.len() == announced { Ok((reply, answer)) } else { Err(ExchangeError::ReplyLength) }
}

/// A [`KeyReply`] as read from the stream. A `KeyReply::Item` is returned together with the key's
/// value, which follows it on the wire.
#[derive(Debug)]
pub(crate) enum Received {
    Item(KeyChange),
    Other(KeyReply),
}

/// Reads the next [`KeyReply`]. For a `KeyReply::Item`, also reads the key's value that follows.
///
/// # Errors
/// The stream ended or was lost, or the reply is malformed.
pub(crate) async fn read_reply(recv: &mut RecvStream) -> Result<Received, ExchangeError> {
    let reply = wire::read_prefixed::<MAX_MESSAGE_BYTES, KeyReply>(recv).await?;
    let KeyReply::Item { key, revision, value_bytes } = reply else { return Ok(Received::Other(reply)) };

    let value = match value_bytes {
        Some(len) if len as usize > VALUE_BYTES_MAX => return Err(ExchangeError::ValueTooLarge { len }),
        Some(len) => {
            let mut value = vec![0; len as usize];
            recv.read_exact(&mut value).await?;
            Some(value.into())
        }
        None => None,
    };
    Ok(Received::Item(KeyChange { key, value, revision }))
}
