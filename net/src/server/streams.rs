//! Dispatches the streams of a client connection: requests, appends, subscriptions, snapshots and
//! backups.

use graven_protocol::{
    Action, CLOSE_PROTOCOL, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES, MAX_SUBSCRIBE_BYTES, StreamKind, is_newer_request,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::append::{self, AppendContext};
use super::client_limits::Reservation;
use super::context::{ServerContext, check_role};
use super::flow_control::{LongPathWindow, SendWindow};
use super::in_process::Relay;
use super::message::{Message, read_message};
use super::violation::Violation;
use super::{
    BackupRequest, Caller, ErrorCode, Failure, GetRequest, Request, Response, Service, SubscribeRequest, backup, call,
    forward, keys, snapshots, subscribe,
};
use crate::framing::chunk_writer::{ChunkWriteError, finish};
use crate::wire;

/// State shared by the streams of one connection.
pub(super) struct StreamContext {
    pub(super) appends: AppendContext,
    /// Limits how many of the connection's requests are being received at the same time.
    pub(super) reading: Semaphore,
    pub(super) sending: SendWindow,
    /// Set if the client runs in this process and has dialled another member on this connection.
    /// Its requests are then relayed to that member.
    pub(super) relay: Option<Relay>,
}

/// Reads the kind of a stream that the client has opened, and runs the handler for that kind.
pub(super) async fn serve<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    shared: &StreamContext,
    mut send: quinn::SendStream,
    mut recv: quinn::RecvStream,
) -> Result<(), Violation> {
    let StreamContext { appends, reading, sending, .. } = shared;
    // A stream that ends or is reset before its first byte is ignored.
    let Ok(Some(kind)) = tokio::time::timeout(context.handshake_timeout, read_kind(&mut recv)).await else {
        return Ok(());
    };

    if let Some(relay) = shared.relay.as_ref().filter(|_| forward::is_relayed(kind)) {
        relay.serve(context, &caller, kind, send, recv).await;
        return Ok(());
    }

    match StreamKind::from_u8(kind) {
        Some(StreamKind::Unary) => return serve_unary(context, caller, reading, send, recv).await,
        Some(StreamKind::Append) => return append::serve_checked(context, &caller, appends, send, recv).await,
        Some(StreamKind::Forward) => forward::relay(context, &caller, send, recv).await,
        Some(StreamKind::Subscribe) => match read_request(context, reading, recv, MAX_SUBSCRIBE_BYTES).await? {
            Message::Whole(bytes) => {
                // bincode counts each offset at its width in memory, which the encoding may not
                // reach.
                let request = wire::decode::<{ size_of::<u64>() * MAX_SUBSCRIBE_BYTES }, _>(&bytes)?;
                serve_subscription(context, caller, shared, request, send).await;
            }
            Message::TooLarge(size) => {
                if subscribe::fail(size.refusal(), &mut send).await.is_ok() {
                    finish(&mut send).await;
                }
            }
            Message::Reset => {}
        },
        Some(StreamKind::PutSnapshot) => snapshots::put(context, caller, &appends.window, send, recv).await?,
        Some(StreamKind::GetSnapshot) => {
            if let Some(bytes) = read_request(context, reading, recv, MAX_REQUEST_BYTES).await?.into_bytes()? {
                serve_snapshot(context, caller, sending, decode(&bytes)?, send).await;
            }
        }
        Some(StreamKind::Backup) => {
            if let Some(bytes) = read_request(context, reading, recv, MAX_REQUEST_BYTES).await?.into_bytes()? {
                serve_backup(context, caller, shared, decode(&bytes)?, send).await;
            }
        }
        Some(StreamKind::Keys) => return keys::serve(context, caller, appends, send, recv).await,
        Some(kind @ (StreamKind::Call | StreamKind::Operation)) => {
            return call::serve(context, caller, kind, appends, send, recv).await;
        }
        Some(StreamKind::Hello | StreamKind::Leader | StreamKind::NumberedAppend) => {
            return Err(Violation::UnexpectedStream);
        }
        None => return Err(Violation::UnknownStream { kind }),
    }
    Ok(())
}

pub(super) async fn serve_unary<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    reading: &Semaphore,
    mut send: quinn::SendStream,
    recv: quinn::RecvStream,
) -> Result<(), Violation> {
    let bytes = match read_request(context, reading, recv, MAX_REQUEST_BYTES).await? {
        Message::Whole(bytes) => bytes,
        Message::TooLarge(size) => {
            write_message(&mut send, &Response::Failed(size.refusal())).await;
            return Ok(());
        }
        Message::Reset => return Ok(()),
    };
    if is_newer_request(&bytes) {
        write_message(&mut send, &unknown_request()).await;
        return Ok(());
    }
    serve_request(context, caller, decode(&bytes)?, send).await;
    Ok(())
}

/// The answer to a request from a newer client, of a kind that this build does not know.
pub(super) fn unknown_request() -> Response {
    Response::Failed(Failure::unknown_request())
}

async fn serve_request<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    request: Request,
    mut send: quinn::SendStream,
) {
    // Resolves if the client cancels. The pending request is then dropped.
    let stopped = send.stopped();
    let response = tokio::select! {
        response = answer(context, caller, request) => response,
        _ = stopped => return,
    };
    write_message(&mut send, &response).await;
}

/// Answers a request, subject to the caller's role and limits.
pub(super) async fn answer<S: Service>(context: &ServerContext<S>, caller: Caller, request: Request) -> Response {
    if let Err(failure) = check_role(&caller, Action::Unary(&request)) {
        return Response::Failed(failure);
    }
    if request == Request::OpenSession {
        context.client_limits.admit_session(&caller.name).await;
    }

    // A lease renewal takes no concurrency permit, because the same client's slow requests could
    // hold all permits.
    if matches!(request, Request::RenewLeases { .. }) {
        wait_for_rate_limit(context, &caller).await;
        return context.service.unary(caller, request).await;
    }

    let permit = acquire_permit(context, &caller).await;
    // A long poll for a lock releases its concurrency permit at once. It waits for other clients,
    // and would block this client's other requests meanwhile.
    let _permit = permit.filter(|_| !matches!(request, Request::ClaimLock(_) | Request::LockHolder { .. }));
    context.service.unary(caller, request).await
}

/// Waits until the caller's rate and concurrency limits allow another request. The request counts
/// as running until the permit is dropped.
pub(super) async fn acquire_permit<S>(context: &ServerContext<S>, caller: &Caller) -> Option<OwnedSemaphorePermit> {
    wait_for_rate_limit(context, caller).await;
    // Fails only if the semaphore is closed, which never happens.
    context.client_limits.active_requests(&caller.name).acquire_owned().await.ok()
}

async fn wait_for_rate_limit<S>(context: &ServerContext<S>, caller: &Caller) {
    while let Err(wait) = context.client_limits.admit_request(&caller.name) {
        tokio::time::sleep(wait).await;
    }
}

/// Checks the caller's role, and takes one of the node's subscription slots. Backups and key
/// watches take such a slot, too.
pub(super) fn reserve<S>(
    context: &ServerContext<S>,
    caller: &Caller,
    action: Action<'_>,
) -> Result<Reservation, Failure> {
    check_role(caller, action)?;
    context.client_limits.subscribe(&caller.name).map_err(|limit| {
        let sentence = limit.sentence("subscriptions", "twice limits.connections");
        Failure::refused(ErrorCode::Unavailable, sentence)
    })
}

async fn serve_subscription<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    StreamContext { sending, .. }: &StreamContext,
    request: SubscribeRequest,
    mut send: quinn::SendStream,
) {
    // An idle subscription writes nothing, so write errors cannot reveal that the client is gone.
    // The future `stopped` resolves in that case.
    let stopped = send.stopped();
    let serve = async {
        // The subscription slot and the send window stay reserved until the client has acknowledged
        // all bytes, because quinn buffers them until then.
        let reserved = reserve(context, &caller, Action::Subscribe).map(|counted| (counted, sending.add_transfer()));
        let mut long_path = LongPathWindow::new(sending);
        let served = match &reserved {
            Ok(_) => subscribe::serve(&context.service, caller, request, &mut send, &mut long_path).await,
            Err(failure) => subscribe::fail(failure.clone(), &mut send).await,
        };
        if served.is_ok() {
            finish(&mut send).await;
        }
    };
    until_stopped(stopped, serve).await;
}

async fn serve_snapshot<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    sending: &SendWindow,
    request: GetRequest,
    mut send: quinn::SendStream,
) {
    let stopped = send.stopped();
    // The extra send window reserved for this transfer. It is kept until the client has
    // acknowledged all bytes.
    let mut window = None;
    let serve = async {
        let widen = || {
            window.get_or_insert_with(|| (sending.add_transfer(), sending.add_long_path()));
        };
        snapshots::get(context, caller, request, &mut send, widen).await;
        finish(&mut send).await;
    };
    until_stopped(stopped, serve).await;
}

/// Runs `serve` until it is done or the client has stopped reading.
async fn until_stopped<T>(stopped: impl Future<Output = T>, serve: impl Future<Output = ()>) {
    tokio::select! {
        () = serve => {}
        _ = stopped => {}
    }
}

/// Serves a backup. A backup counts against the subscription limit, because it costs the node at
/// least as much as a subscription.
async fn serve_backup<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    StreamContext { sending, .. }: &StreamContext,
    request: BackupRequest,
    mut send: quinn::SendStream,
) {
    let stopped = send.stopped();
    let serve = async {
        let reserved = reserve(context, &caller, Action::Backup);
        let reserved = reserved.map(|counted| (counted, sending.add_transfer(), sending.add_long_path()));
        let name = caller.name.clone();
        let served = match &reserved {
            Ok(_) => backup::serve(&context.service, caller, request, &mut send).await,
            Err(failure) => backup::refuse(failure.clone(), &mut send).await,
        };

        match served {
            Ok(()) => finish(&mut send).await,
            Err(ChunkWriteError::Stalled(_)) => {
                context.log(|more| tracing::warn!(client = %name, "a backup was aborted, because its client does not read it{more}"));
                let _ = send.reset(CLOSE_PROTOCOL.into());
            }
            Err(ChunkWriteError::Closed(_)) => {}
        }
    };
    until_stopped(stopped, serve).await;
}

/// Reads the request of a stream, with a timeout. `reading` limits the concurrent reads on a
/// connection.
async fn read_request<S>(
    context: &ServerContext<S>,
    reading: &Semaphore,
    mut recv: quinn::RecvStream,
    max_bytes: usize,
) -> Result<Message, Violation> {
    // Fails only if the semaphore is closed, which never happens.
    let _slot = reading.acquire().await;
    let message = tokio::time::timeout(context.handshake_timeout, read_message(&mut recv, max_bytes)).await;
    message.unwrap_or(Err(Violation::RequestTimeout(context.handshake_timeout)))
}

/// Reads the first byte of a stream, which gives the stream's kind. `None` if the stream has ended
/// or was reset.
pub(super) async fn read_kind(recv: &mut quinn::RecvStream) -> Option<u8> {
    let mut kind = [0];
    recv.read_exact(&mut kind).await.ok()?;
    Some(kind[0])
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Violation> {
    Ok(wire::decode::<MAX_REQUEST_BYTES, T>(bytes)?)
}

pub(super) async fn write_message<T: Serialize>(send: &mut quinn::SendStream, message: &T) {
    let Ok(bytes) = wire::encode::<MAX_MESSAGE_BYTES>(message) else {
        tracing::error!("an answer exceeds {MAX_MESSAGE_BYTES} bytes and was not sent");
        return;
    };
    if send.write_chunk(bytes.into()).await.is_ok() {
        finish(send).await;
    }
}
