//! One client's TCP connection after its TLS handshake: the hello, then
//! [frames](crate::framing::tcp_frames) of appends and requests.
//!
//! The frames may be read on the protocol thread ([`super::tcp_executor`]), which runs Raft and
//! must not be held up for long. So requests, leader announcements and heartbeats run as tasks on
//! the listener's runtime.

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use graven_protocol::operation::OPERATION_BYTES_MAX;
use graven_protocol::{Hello, HelloReply, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES, is_newer_request};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;

use super::append::{self, AppendContext};
use super::connection::{DRAIN, welcome_for};
use super::context::ServerContext;
use super::violation::Violation;
use super::{Caller, ErrorCode, Failure, LeaderView, Origin, Request, Response, Service, call, streams};
use crate::framing::append_io::{StreamReader, StreamWriter, TcpReader, TcpWriter};
use crate::framing::tcp_frames::{Frame, FrameReader, FrameWriter, Kind, REQUESTS_MAX, read_greeting};
use crate::task::boxed;
use crate::wire;

/// Reads the client's hello message and replies to it. If `refusal` is set, the reply is that
/// failure. Returns whether the client was accepted.
pub(super) async fn greet<S>(
    context: &ServerContext<S>,
    stream: &mut TlsStream<TcpStream>,
    refusal: Option<Failure>,
) -> bool {
    let exchange = async {
        let hello: Hello = read_greeting::<MAX_REQUEST_BYTES, _>(stream).await.ok()?;
        let welcome = refusal.map_or_else(|| welcome_for(context, &context.welcome.name, &hello), Err);
        let is_welcome = welcome.is_ok();

        let reply = welcome.map_or_else(HelloReply::Refused, HelloReply::Welcome);
        stream.write_all(&wire::encode_prefixed::<MAX_MESSAGE_BYTES>(&reply).ok()?).await.ok()?;
        stream.flush().await.ok()?;
        Some(is_welcome)
    };

    let mut draining = context.draining.clone();
    tokio::select! {
        greeted = tokio::time::timeout(context.handshake_timeout, exchange) => greeted == Ok(Some(true)),
        _ = draining.wait_for(|draining| *draining) => false,
    }
}

/// The client at the other end of a connection, and the node that serves it.
pub(super) struct ConnectionContext<S> {
    pub(super) context: Arc<ServerContext<S>>,
    pub(super) caller: Caller,
    pub(super) origin: Origin,
    pub(super) listener: Handle,
}

/// Serves frames until the connection ends or the node shuts down.
///
/// # Errors
/// The client has violated the protocol.
pub(super) async fn serve<S: Service>(
    parties: &Arc<ConnectionContext<S>>,
    appends: &AppendContext,
    send: TcpWriter,
    recv: TcpReader,
) -> Result<(), Violation> {
    let shared =
        Arc::new(Shared { writer: FrameWriter::new(send), received: Notify::new(), is_reading: AtomicBool::new(true) });
    let incoming = Incoming {
        frames: FrameReader::new(recv, MAX_REQUEST_BYTES),
        parties: parties.clone(),
        shared: shared.clone(),
        requests: JoinSet::new(),
        put_back: None,
    };

    let mut background = JoinSet::new();
    background.spawn_on(boxed(send_announcements(parties.clone(), shared.clone())), &parties.listener);
    let ended = tokio::select! {
        ended = serve_append_streams(parties, appends, incoming) => ended,
        _ = background.join_next() => Ok(()),
    };

    drop(background);
    shared.writer.close().await;
    ended
}

/// State shared by the tasks of one connection.
struct Shared {
    writer: FrameWriter,
    /// Notified for each frame, or piece of a frame, from the client.
    received: Notify,
    /// Whether the node is waiting for bytes from the client. False while it has paused reading,
    /// for example because the client's appends have reached a limit.
    is_reading: AtomicBool,
}

/// Serves the client's append streams, one after the other.
async fn serve_append_streams<S: Service>(
    ConnectionContext { context, caller, .. }: &ConnectionContext<S>,
    appends: &AppendContext,
    mut incoming: Incoming<S>,
) -> Result<(), Violation> {
    let mut draining = context.draining.clone();
    let mut newest = None;
    loop {
        let event = tokio::select! {
            biased;
            _ = draining.wait_for(|draining| *draining) => return Ok(()),
            event = incoming.next() => event,
        };
        let id = match event {
            Event::Appends { id, .. } if newest != Some(id) => id,
            // Discards the remaining frames of an append stream that is already over.
            Event::Appends { .. } | Event::EndOfAppends { .. } => continue,
            Event::Closed(ended) => return ended,
        };
        newest = Some(id);
        incoming.put_back = Some(event);

        let abandoned = Arc::new(Notify::new());
        let send = AnswerWriter { shared: incoming.shared.clone(), id, abandoned: abandoned.clone() };
        let recv = GroupReader { incoming: &mut incoming, id, abandoned };
        append::serve_checked(context, caller, appends, send, recv).await?;
    }
}

/// Reads the client's frames. It returns those of append streams, and spawns a task for each
/// request.
struct Incoming<S> {
    frames: FrameReader<TcpReader>,
    parties: Arc<ConnectionContext<S>>,
    shared: Arc<Shared>,
    requests: JoinSet<()>,
    /// An event that was read but not handled. The next call of `next` returns it again.
    put_back: Option<Event>,
}

enum Event {
    Appends { id: u32, bytes: Bytes },
    EndOfAppends { id: u32 },
    Closed(Result<(), Violation>),
}

impl<S: Service> Incoming<S> {
    /// Waits for the next event that concerns append streams. Spawns a task for each request that
    /// arrives in the meantime.
    async fn next(&mut self) -> Event {
        if let Some(event) = self.put_back.take() {
            return event;
        }
        self.read().await.unwrap_or_else(|violation| Event::Closed(Err(violation)))
    }

    async fn read(&mut self) -> Result<Event, Violation> {
        loop {
            while self.requests.len() > REQUESTS_MAX {
                self.requests.join_next().await;
            }

            self.shared.is_reading.store(true, Ordering::Relaxed);
            let frame = self.frames.next().await?;
            self.shared.is_reading.store(false, Ordering::Relaxed);
            self.shared.received.notify_one();

            let Some(Frame { kind, id, body }) = frame else { return Ok(Event::Closed(Ok(()))) };
            let asked = match kind {
                Kind::Appends => return Ok(Event::Appends { id, bytes: body }),
                Kind::EndOfAppends => return Ok(Event::EndOfAppends { id }),
                Kind::Alive => continue,
                Kind::Leader => return Err(Violation::UnexpectedFrame),
                Kind::Request if is_newer_request(&body) => DecodedRequest::NewerRequest,
                Kind::Request => DecodedRequest::Request(streams::decode(&body)?),
                Kind::Operation => DecodedRequest::Operation(body),
            };

            while self.requests.try_join_next().is_some() {}
            let answer = answer(self.parties.clone(), self.shared.clone(), id, asked);
            self.requests.spawn_on(boxed(answer), &self.parties.listener);
        }
    }
}

enum DecodedRequest {
    Request(Request),
    /// A request from a newer client, of a kind that this build does not know.
    NewerRequest,
    Operation(Bytes),
}

/// Executes a request or an operation, with the same checks and limits as over QUIC, and sends the
/// reply.
async fn answer<S: Service>(parties: Arc<ConnectionContext<S>>, shared: Arc<Shared>, id: u32, asked: DecodedRequest) {
    let ConnectionContext { context, caller, origin, .. } = &*parties;
    let origin = Some(*origin);

    let response = match asked {
        DecodedRequest::Request(request) => {
            Origin::scope(origin, streams::answer(context, caller.clone(), request)).await
        }
        DecodedRequest::NewerRequest => streams::unknown_request(),
        DecodedRequest::Operation(envelope) => {
            let permit = streams::acquire_permit(context, caller).await;
            let answer = Origin::scope(origin, async { context.service.operate(caller.clone(), envelope).await });
            let Some(reply) = call::encode_reply(answer.await, OPERATION_BYTES_MAX) else { return };

            // A large answer holds the request's concurrency permit until it is sent. That bounds
            // the memory of answers that the client has not read.
            let _permit = permit.filter(|_| reply[1].len() > MAX_MESSAGE_BYTES);
            shared.writer.send(Kind::Operation, id, &reply).await;
            return;
        }
    };

    let encode = |response: &Response| wire::encode::<MAX_MESSAGE_BYTES>(response);
    let unsendable = |cause| Failure::unknown(ErrorCode::Internal, format!("the answer cannot be sent: {cause}"));
    let Ok(bytes) = encode(&response).or_else(|cause| encode(&Response::Failed(unsendable(cause)))) else { return };
    shared.writer.send(Kind::Request, id, &[bytes.into()]).await;
}

/// Reads the bytes of one append stream from the client's frames.
struct GroupReader<'a, S> {
    incoming: &'a mut Incoming<S>,
    id: u32,
    abandoned: Arc<Notify>,
}

impl<S: Service> StreamReader for GroupReader<'_, S> {
    async fn read(&mut self, parts: &mut [Bytes]) -> usize {
        loop {
            match self.incoming.next().await {
                Event::Appends { id, bytes } if id == self.id => {
                    parts[0] = bytes;
                    return 1;
                }
                Event::EndOfAppends { id } if id != self.id => {}
                // The client has left this stream, and reads no more answers on it. So the stream
                // is abandoned. After a normal end of stream, the node would first send all pending
                // answers, which would delay the client's next stream.
                other => {
                    self.incoming.put_back = Some(other);
                    self.abandoned.notify_one();
                    return pending().await;
                }
            }
        }
    }
}

/// The node's answers on one append stream.
struct AnswerWriter {
    shared: Arc<Shared>,
    id: u32,
    abandoned: Arc<Notify>,
}

impl StreamWriter for AnswerWriter {
    async fn write(&mut self, chunks: &mut [Bytes]) -> bool {
        self.shared.writer.send(Kind::Appends, self.id, chunks).await
    }

    async fn finish(&mut self) {
        self.shared.writer.send(Kind::EndOfAppends, self.id, &[]).await;
    }

    fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let abandoned = self.abandoned.clone();
        async move { abandoned.notified().await }
    }

    fn reset(&mut self) {
        // Does nothing: over TCP a node never resets an append stream, it only finishes it.
    }
}

/// Sends leader announcements and heartbeats. Resolves when the connection is lost, or when the
/// node has been shutting down for the duration [`DRAIN`].
async fn send_announcements<S: Service>(parties: Arc<ConnectionContext<S>>, shared: Arc<Shared>) {
    let mut draining = parties.context.draining.clone();
    let drained = async {
        let _ = draining.wait_for(|draining| *draining).await;
        tokio::time::sleep(DRAIN).await;
    };

    tokio::select! {
        () = push_leader(parties.context.service.leader(), &shared.writer) => {}
        () = send_heartbeats(&shared) => {}
        () = drained => {}
    }
}

/// Tells the client who the leader is, once at the start and again after every change.
async fn push_leader(mut views: watch::Receiver<LeaderView>, writer: &FrameWriter) {
    loop {
        let view = views.borrow_and_update().clone();
        let Ok(bytes) = wire::encode::<MAX_MESSAGE_BYTES>(&view) else { return };
        if !writer.send(Kind::Leader, 0, &[bytes.into()]).await {
            return;
        }

        // An error means that the service is closing. The connection stays open, because the
        // service may still answer appends.
        if views.changed().await.is_err() {
            return pending().await;
        }
    }
}

/// Sends heartbeats, so that a client can distinguish a slow node from a broken network path. A
/// heartbeat is due one interval after bytes from the client have arrived, and once per interval
/// while the node has paused reading. It is skipped if another frame was sent in that interval.
async fn send_heartbeats(shared: &Shared) {
    loop {
        if shared.is_reading.load(Ordering::Relaxed) {
            shared.received.notified().await;
        }

        shared.writer.take_has_sent();
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        if !shared.writer.take_has_sent() && !shared.writer.send(Kind::Alive, 0, &[]).await {
            return;
        }
    }
}

/// A heartbeat is sent after a whole interval of this length in which nothing else was sent. The
/// silence can thus last up to two intervals. A client drops the connection after 1.5 s of silence.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(400);
