//! Serves the key-value store: puts, deletes, lists and watches.

use std::time::Duration;

use bytes::Bytes;
use graven_protocol::keys::{KeyChange, KeyRange, KeyReply, KeyRequest, KeyWrite, VALUE_BYTES_MAX};
use graven_protocol::{Action, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES};
use tokio::time::timeout;

use super::append::AppendContext;
use super::context::{ServerContext, check_role};
use super::violation::Violation;
use super::{Caller, ErrorCode, Failure, KeyPage, Service, streams};
use crate::byte_budget::Charge;
use crate::framing::chunk_writer::{ChunkBuffer, finish};
use crate::wire::{self, ReadMessageError};

/// Serves one request to the key-value store: a put, a delete, a read or a watch.
///
/// # Errors
/// The client's bytes are not a valid request.
pub(super) async fn serve<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    appends: &AppendContext,
    mut send: quinn::SendStream,
    mut recv: quinn::RecvStream,
) -> Result<(), Violation> {
    let request = timeout(context.handshake_timeout, wire::read_prefixed::<MAX_REQUEST_BYTES, _>(&mut recv)).await;
    let request = match request {
        Ok(Ok(request)) => request,
        Ok(Err(ReadMessageError::Message(cause))) => return Err(cause.into()),
        // The client has disconnected.
        Ok(Err(ReadMessageError::Stream(_))) => return Ok(()),
        Err(_) => return Err(Violation::RequestTimeout(context.handshake_timeout)),
    };

    // Resolves if the client cancels. The pending request is then dropped.
    let stopped = send.stopped();
    let serve = async {
        let range = match request {
            KeyRequest::Read(range) => range,
            KeyRequest::Delete { key, expected } => {
                let reply = change(context, caller, KeyWrite { key, value: None, expected, lease: None }).await;
                write(&mut send, &reply).await;
                return Ok(());
            }
            KeyRequest::Put { .. } | KeyRequest::PutOnLease { .. } => {
                let (key, expected, value_bytes, lease) = match request {
                    KeyRequest::PutOnLease { key, expected, value_bytes, lease } => {
                        (key, expected, value_bytes, Some(lease))
                    }
                    KeyRequest::Put { key, expected, value_bytes } => (key, expected, value_bytes, None),
                    _ => return Ok(()),
                };

                let read = read_value(context, appends, &mut recv, value_bytes as usize, VALUE_BYTES_MAX).await?;
                let Some((value, _charge)) = read else { return Ok(()) };
                let reply = change(context, caller, KeyWrite { key, value: Some(value), expected, lease }).await;
                write(&mut send, &reply).await;
                return Ok(());
            }
            other => {
                write(&mut send, &KeyReply::Failed(Failure::unexpected(&other))).await;
                return Ok(());
            }
        };

        if let Err(failure) = send_range(context, caller, range, &mut send).await {
            write(&mut send, &KeyReply::Failed(failure)).await;
        }
        Ok(())
    };

    tokio::select! {
        served = serve => served,
        _ = stopped => Ok(()),
    }
}

/// Reads the `len`-byte payload that follows a request. A `len` above `limit` is a protocol
/// violation. Returns `None` if the client has disconnected.
///
/// The payload counts against the node's memory budget until the returned `Charge`s are dropped.
pub(super) async fn read_value<S>(
    context: &ServerContext<S>,
    appends: &AppendContext,
    recv: &mut quinn::RecvStream,
    len: usize,
    limit: usize,
) -> Result<Option<(Bytes, [Charge; 2])>, Violation> {
    if len > limit {
        return Err(Violation::ValueTooLarge { len });
    }

    let charge = [appends.client.charge(len).await, context.appends.charge(len).await];
    let mut value = vec![0; len];
    let read = async {
        let mut filled = 0;
        while filled < len {
            let Ok(Some(read)) = recv.read(&mut value[filled..]).await else { return false };
            appends.window.read(read);
            filled += read;
        }
        true
    };

    match timeout(VALUE_TIMEOUT, read).await {
        Ok(true) => Ok(Some((value.into(), charge))),
        Ok(false) => Ok(None),
        Err(_) => Err(Violation::ValueTimeout { len, seconds: VALUE_TIMEOUT.as_secs() }),
    }
}

/// Changes a key, subject to the caller's role and limits.
pub(super) async fn change<S: Service>(context: &ServerContext<S>, caller: Caller, write: KeyWrite) -> KeyReply {
    if let Err(failure) = check_role(&caller, Action::Append) {
        return KeyReply::Failed(failure);
    }
    let _permit = streams::acquire_permit(context, &caller).await;
    context.service.change_key(caller, write).await
}

/// Sends the answer to a get, a list or a watch, page by page.
async fn send_range<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    range: KeyRange,
    send: &mut quinn::SendStream,
) -> Result<(), Failure> {
    check_role(&caller, Action::Subscribe)?;
    // A watch counts against the subscription limit. A get or a list counts against the request
    // limits.
    let is_watch = matches!(range, KeyRange::Changes { .. });
    let _reserved = is_watch.then(|| streams::reserve(context, &caller, Action::Subscribe)).transpose()?;
    let _permit = if is_watch { None } else { streams::acquire_permit(context, &caller).await };

    let mut next = Some(range);
    while let Some(range) = next {
        let page = context.service.keys_of(&caller, range).await?;
        let mut out = page_bytes(&page)?;
        if !matches!(timeout(READER_STALL, send.write_all_chunks(&mut out)).await, Ok(Ok(()))) {
            return Ok(());
        }
        next = page.next;
    }
    finish(send).await;
    Ok(())
}

fn page_bytes(page: &KeyPage) -> Result<Vec<Bytes>, Failure> {
    let mut out = ChunkBuffer::default();
    for KeyChange { key, value, revision } in &page.items {
        let value_bytes = value.as_ref().map(|value| value.len() as u32);
        out.push_copy(&encode(&KeyReply::Item { key: key.clone(), revision: *revision, value_bytes })?);
        if let Some(value) = value {
            out.push(value);
        }
    }
    out.push_copy(&encode(&KeyReply::UpTo { revision: page.revision, more: page.next.is_some() })?);
    Ok(out.take())
}

fn encode(reply: &KeyReply) -> Result<Vec<u8>, Failure> {
    let encoded = wire::encode_prefixed::<MAX_MESSAGE_BYTES>(reply);
    encoded.map_err(|cause| Failure::refused(ErrorCode::Internal, cause.to_string()))
}

/// Sends `reply`, and finishes the stream.
async fn write(send: &mut quinn::SendStream, reply: &KeyReply) {
    let Ok(bytes) = encode(reply) else { return };
    if send.write_chunk(bytes.into()).await.is_ok() {
        finish(send).await;
    }
}

/// Timeout for receiving a value. The largest value, 1 MiB, takes 16 s at the slowest supported
/// rate.
const VALUE_TIMEOUT: Duration = Duration::from_secs(30);
/// A list or a watch is ended if the client takes longer than this to accept a page. The client can
/// continue after the last revision that it received.
const READER_STALL: Duration = Duration::from_secs(30);
