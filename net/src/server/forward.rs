//! Forwarding: for clients that cannot reach the leader, a follower relays their streams to it.
//!
//! The follower has authenticated the client, and sends the client's name and role to the leader.
//! The leader trusts them, because only a node of the cluster can open such a stream. It checks the
//! role and applies all limits as for its own clients.
//!
//! Only streams that need the leader are forwarded: requests, appends, changes of keys, calls,
//! operations and uploads of snapshots.
//!
//! Nodes use the same path for requests of their own ([`ask_node`]), and for HTTP clients
//! ([`ForwardedAppends`]).

use std::fmt::Display;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use graven_frame::Group;
use graven_protocol::append::{decode_answer, encode_prefix};
use graven_protocol::call::CallReply;
use graven_protocol::keys::KeyWrite;
use graven_protocol::{CLOSE_PROTOCOL, CLOSE_SHUTDOWN, MAX_MESSAGE_BYTES, MAX_REQUEST_BYTES, StreamKind};
use graven_raft::NodeId;
use quinn::{RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::append::{self, AppendContext};
use super::context::ServerContext;
use super::flow_control::{ReceiveWindow, WindowBudget};
use super::violation::Violation;
use super::{
    Ack, Caller, ErrorCode, Failure, KeyReply, Origin, Rejection, Request, Response, Service, call, in_process, keys,
    snapshots, streams,
};
use crate::framing::chunk_writer::{ChunkBuffer, finish};
use crate::framing::error::ExchangeError;
use crate::framing::replies::{Received, exchange, read_reply};
use crate::in_process::InProcess;
use crate::peer::{ForwardedStream, PeerStreams};
use crate::tls::{Role, Scope};
use crate::wire;

/// The first message of a forwarded stream: the client on whose behalf the follower opened it.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Head {
    name: String,
    role: Role,
}

/// Encodes a caller: its [`Head`], followed by its scope if it is restricted.
fn encode_caller(caller: &Caller) -> Result<Vec<u8>, wire::WireError> {
    let head = Head { name: caller.name.to_string(), role: caller.role };
    match (caller.scope.as_deref(), Origin::current()) {
        (scope, Some(origin)) => wire::encode_prefixed::<HEAD_BYTES_MAX>(&(head, HAS_ORIGIN, origin, scope)),
        (Some(scope), None) => wire::encode_prefixed::<HEAD_BYTES_MAX>(&(head, scope)),
        (None, None) => wire::encode_prefixed::<HEAD_BYTES_MAX>(&head),
    }
}

/// Marker byte that follows the encoded [`Head`] of a forwarded stream if the client's [`Origin`]
/// is attached. An encoded scope, which may follow instead, never begins with this byte.
const HAS_ORIGIN: u8 = 0xFF;

async fn read_caller(recv: &mut RecvStream) -> Option<(Caller, Option<Origin>)> {
    let bytes = wire::read_prefixed_bytes::<HEAD_BYTES_MAX>(recv).await.ok()?;
    if let Ok(Head { name, role }) = wire::decode::<HEAD_BYTES_MAX, _>(&bytes) {
        return Some((Caller::new(name, role), None));
    }
    if let Ok((Head { name, role }, HAS_ORIGIN, origin, scope)) =
        wire::decode::<HEAD_BYTES_MAX, (_, _, _, Option<Scope>)>(&bytes)
    {
        return Some((Caller { scope: scope.map(Arc::new), ..Caller::new(name, role) }, Some(origin)));
    }
    let (Head { name, role }, scope) = wire::decode::<HEAD_BYTES_MAX, (Head, Scope)>(&bytes).ok()?;
    Some((Caller { scope: Some(Arc::new(scope)), ..Caller::new(name, role) }, None))
}

/// A handle to the client listener, for requests that do not arrive on the listener's own
/// connections. They come from other nodes, from the node's other ports, or from its own process.
/// Such requests are refused until [`Server::serve_forwarded`](super::Server::serve_forwarded)
/// attaches the listener. Clones share their state.
#[derive(Clone, Default)]
pub struct ListenerHandle(Arc<OnceLock<Weak<dyn Serve>>>);

impl std::fmt::Debug for ListenerHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ListenerHandle")
    }
}

impl ListenerHandle {
    /// Serves a stream that another node forwards. Resets the stream if no listener is running.
    pub async fn serve(self, stream: ForwardedStream) {
        match self.get() {
            Some(server) => server.serve(stream).await,
            None => reset(stream),
        }
    }

    /// The client listener; `None` before the listener has started and after it has stopped.
    pub(super) fn get(&self) -> Option<Arc<dyn Serve>> {
        self.0.get().and_then(Weak::upgrade)
    }

    pub(super) fn set(&self, server: Weak<dyn Serve>) {
        // `set` fails only if a listener is already attached. That cannot happen, because a node
        // has only one client listener.
        let _ = self.0.set(server);
    }
}

/// The client listener as a trait object, which erases the type of its [`Service`].
pub(super) trait Serve: Send + Sync {
    fn serve_in_process(self: Arc<Self>, caller: Caller) -> Result<InProcess, Failure>;
    fn serve(self: Arc<Self>, stream: ForwardedStream) -> Answering<()>;
    fn ask(self: Arc<Self>, caller: Caller, request: Request) -> Answering<Response>;
    fn change_key(self: Arc<Self>, caller: Caller, write: KeyWrite) -> Answering<KeyReply>;
}

type Answering<T> = Pin<Box<dyn Future<Output = T> + Send>>;

impl<S: Service> Serve for ServerContext<S> {
    fn serve_in_process(self: Arc<Self>, caller: Caller) -> Result<InProcess, Failure> {
        in_process::start(self, caller)
    }

    fn ask(self: Arc<Self>, caller: Caller, request: Request) -> Answering<Response> {
        Box::pin(async move { streams::answer(&self, caller, request).await })
    }

    fn change_key(self: Arc<Self>, caller: Caller, write: KeyWrite) -> Answering<KeyReply> {
        Box::pin(async move { keys::change(&self, caller, write).await })
    }

    fn serve(self: Arc<Self>, stream: ForwardedStream) -> Answering<()> {
        Box::pin(async move {
            if let Err(violation) = serve(&self, stream).await {
                self.log(|more| tracing::warn!("a forwarded stream was closed: {violation}{more}"));
            }
        })
    }
}

async fn serve<S: Service>(context: &ServerContext<S>, stream: ForwardedStream) -> Result<(), Violation> {
    let ForwardedStream { mut send, mut recv } = stream;
    let begin = async {
        let caller = read_caller(&mut recv).await?;
        send.write_all(&[ACCEPTED]).await.ok()?;
        Some((caller, streams::read_kind(&mut recv).await?))
    };
    let Ok(Some(((caller, origin), kind))) = timeout(context.handshake_timeout, begin).await else { return Ok(()) };
    Origin::scope(origin, serve_as(context, caller, kind, send, recv)).await
}

async fn serve_as<S: Service>(
    context: &ServerContext<S>,
    caller: Caller,
    kind: u8,
    send: SendStream,
    recv: RecvStream,
) -> Result<(), Violation> {
    let budget = WindowBudget { limits: context.client_limits.clone(), name: caller.name.clone() };
    let mut appends = AppendContext::new(context, &caller, ReceiveWindow::of_another_connection(budget));
    appends.is_numbered = kind == StreamKind::NumberedAppend as u8;
    appends.is_relayed = !appends.is_numbered;

    match StreamKind::from_u8(kind) {
        Some(StreamKind::Unary) => streams::serve_unary(context, caller, &Semaphore::new(1), send, recv).await,
        Some(StreamKind::Append | StreamKind::NumberedAppend) => {
            append::serve_checked(context, &caller, &appends, send, recv).await
        }
        Some(StreamKind::Keys) => keys::serve(context, caller, &appends, send, recv).await,
        Some(kind @ (StreamKind::Call | StreamKind::Operation)) => {
            call::serve(context, caller, kind, &appends, send, recv).await
        }
        Some(StreamKind::PutSnapshot) => snapshots::put(context, caller, &appends.window, send, recv).await,
        _ => Err(Violation::NotForwardable { kind }),
    }
}

/// Relays a client's stream to the leader, and relays the leader's answers back, until the leader
/// ends the stream.
pub(super) async fn relay<S: Service>(
    context: &ServerContext<S>,
    caller: &Caller,
    send: SendStream,
    mut recv: RecvStream,
) {
    let opened = async { open_relayed(context.service.forward().await?, caller).await };
    let stream = match opened.await {
        Ok(stream) => stream,
        Err(cause) => {
            tracing::debug!(client = %caller.name, "a stream was not forwarded: {cause}");
            let cause = format!("the leader was not reached: {cause}");
            let refused = async { refuse(cause, streams::read_kind(&mut recv).await, send).await };
            return drop(timeout(context.handshake_timeout, refused).await);
        }
    };

    let mut kind = None;
    if caller.scope.is_some() {
        // Restricted clients may not open a `NumberedAppend` stream, because they could then append
        // in another client's session. On such a stream the leader trusts the session field, which
        // a node normally derives from the caller's name.
        kind = timeout(context.handshake_timeout, streams::read_kind(&mut recv)).await.ok().flatten();
        if kind.is_none_or(|kind| kind == StreamKind::NumberedAppend as u8) {
            return;
        }
    }
    splice(stream, kind, send, recv).await;
}

/// Whether client streams of this `kind` can be relayed to another node.
pub(super) fn is_relayed(kind: u8) -> bool {
    use StreamKind::{Append, Call, Keys, Operation, PutSnapshot, Unary};
    matches!(StreamKind::from_u8(kind), Some(Unary | Append | Keys | Call | Operation | PutSnapshot))
}

/// Prepares `stream` for relaying a client's stream: sends the identity of `caller`, and waits
/// until the other node accepts.
pub(super) async fn open_relayed(stream: ForwardedStream, caller: &Caller) -> Result<ForwardedStream, String> {
    open(stream, caller, RELAY_ROUND_TRIP).await.map_err(|cause| cause.to_string())
}

/// Relays a client's stream to another node, and that node's answers back. `kind` is the first byte
/// of the client's stream, if the caller has already read that byte.
pub(super) async fn splice(mut stream: ForwardedStream, kind: Option<u8>, send: SendStream, recv: RecvStream) {
    if stream.send.write_all(kind.as_slice()).await.is_err() {
        return;
    }

    let requests = async {
        copy(recv, stream.send).await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = copy(stream.recv, send) => {}
        () = requests => {}
    }
}

/// Tells the client that its request of this `kind` was not relayed, so that the client can retry.
pub(super) async fn refuse(cause: String, kind: Option<u8>, mut send: SendStream) {
    let failure = Failure::refused(ErrorCode::Unavailable, cause);
    let reply = match kind.and_then(StreamKind::from_u8) {
        Some(StreamKind::Unary) => wire::encode::<MAX_MESSAGE_BYTES>(&Response::Failed(failure)),
        Some(StreamKind::Keys) => wire::encode_prefixed::<MAX_MESSAGE_BYTES>(&KeyReply::Failed(failure)),
        Some(StreamKind::Call | StreamKind::Operation) => {
            wire::encode_prefixed::<MAX_MESSAGE_BYTES>(&CallReply::Failed(failure))
        }
        // Streams of other kinds are reset without an error message. The client retries appends and
        // uploads after a lost stream.
        _ => return drop(send.reset(CLOSE_SHUTDOWN.into())),
    };

    if let Ok(reply) = reply
        && send.write_chunk(reply.into()).await.is_ok()
    {
        finish(&mut send).await;
    }
}

/// Copies `from` to `to`. Finishes `to` when `from` ends normally, and resets it otherwise.
async fn copy(mut from: RecvStream, mut to: SendStream) {
    loop {
        match from.read_chunk(CHUNK_BYTES, true).await {
            Ok(Some(chunk)) => {
                if to.write_chunk(chunk.bytes).await.is_err() {
                    let _ = from.stop(CLOSE_PROTOCOL.into());
                    return;
                }
            }
            Ok(None) => return finish(&mut to).await,
            Err(_) => return drop(to.reset(CLOSE_PROTOCOL.into())),
        }
    }
}

/// Sends a request to the leader on this node's own behalf. The leader sees a caller with the name
/// `name` and the role admin.
///
/// # Errors
/// The leader cannot be reached, or did not answer in time. It may have received the request.
pub async fn ask_leader(
    streams: &PeerStreams,
    leader: NodeId,
    name: &str,
    request: &Request,
) -> Result<Response, String> {
    let caller = Caller::new(name, Role::Admin);
    ask_node(streams, leader, &caller, request).await
}

/// Sends a request to another node on behalf of `caller`.
///
/// # Errors
/// The node cannot be reached, or did not answer in time. It may have received the request.
pub async fn ask_node(
    streams: &PeerStreams,
    node: NodeId,
    caller: &Caller,
    request: &Request,
) -> Result<Response, String> {
    request_at(streams, node, caller, request).await.map_err(|failure| failure.message)
}

/// Sends a request to another node on behalf of `caller`, without retrying.
///
/// # Errors
/// The failure's outcome is *refused* if the node cannot be reached, and *unknown* if it did not
/// answer in time.
pub async fn request_at(
    streams: &PeerStreams,
    node: NodeId,
    caller: &Caller,
    request: &Request,
) -> Result<Response, Failure> {
    // A lock claim is a long poll, and so needs a permit: the leader answers only when the lock is
    // free, or after some seconds.
    let _permit = if matches!(request, Request::ClaimLock(_)) { streams.long_poll_permit().await } else { None };

    let request = wire::encode::<MAX_REQUEST_BYTES>(request)
        .map_err(|cause| Failure::refused(ErrorCode::Usage, cause.to_string()))?;
    let ask = async |mut send: SendStream, mut recv: RecvStream| {
        send.write_chunk(request.into()).await?;
        let _ = send.finish();
        let answer = recv.read_to_end(MAX_MESSAGE_BYTES).await?;
        Ok(wire::decode::<MAX_MESSAGE_BYTES, Response>(&answer)?)
    };
    forward_once(streams, node, StreamKind::Unary, caller, ask).await
}

/// Sends an encoded operation to the leader on behalf of `caller`, without retrying.
///
/// # Errors
/// The leader's own failure, or `unavailable`. Its outcome is *refused* if the leader was not
/// reached, and *unknown* if it did not answer.
pub async fn operation_at(
    streams: &PeerStreams,
    leader: NodeId,
    caller: &Caller,
    envelope: Bytes,
) -> Result<Bytes, Failure> {
    let ask = |send, recv| exchange(send, recv, envelope);
    match forward_once(streams, leader, StreamKind::Operation, caller, ask).await? {
        (CallReply::Answered { .. }, reply) => Ok(reply),
        (CallReply::NotLeader(_), _) => Err(Failure::leader_changed()),
        (CallReply::Failed(failure), _) => Err(failure),
        (other, _) => Err(Failure::unexpected(&other)),
    }
}

/// Opens a stream to `node` on behalf of `caller`, and runs `ask` on it with a timeout. A failure
/// to open the stream has the outcome *refused*; any later failure has the outcome *unknown*.
async fn forward_once<T, F: Future<Output = Result<T, ExchangeError>>>(
    streams: &PeerStreams,
    node: NodeId,
    kind: StreamKind,
    caller: &Caller,
    ask: impl FnOnce(SendStream, RecvStream) -> F,
) -> Result<T, Failure> {
    let opened = open_as(streams, node, caller, kind).await;
    let ForwardedStream { send, recv } =
        opened.map_err(|cause| Failure::refused(ErrorCode::Unavailable, cause.to_string()))?;

    let answered = timeout(ANSWER_TIMEOUT + 8 * streams.round_trip(node), ask(send, recv)).await;
    let unknown = |cause: &dyn Display| {
        let message = format!("node {} did not answer, and may have executed the request: {cause}", node.0);
        Failure::unknown(ErrorCode::Unavailable, message)
    };
    answered.map_err(|_| unknown(&"no answer came in time"))?.map_err(|cause| unknown(&cause))
}

/// Why a forwarded stream was not opened. `NoStream` has the error of [`PeerStreams::open`].
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Wire(#[from] wire::WireError),
    #[error(transparent)]
    Write(#[from] quinn::WriteError),
    #[error(transparent)]
    Read(#[from] quinn::ReadExactError),
    #[error("{0}")]
    NoStream(String),
    #[error("node {} does not read the request", .0.0)]
    NotRead(NodeId),
    #[error("the leader does not accept forwarded streams")]
    NotAccepted,
}

/// Opens a forwarded stream to `node`, and sends the caller's identity and the stream's kind.
async fn open_as(
    streams: &PeerStreams,
    node: NodeId,
    caller: &Caller,
    kind: StreamKind,
) -> Result<ForwardedStream, OpenError> {
    let stream = streams.open(node).await.map_err(OpenError::NoStream)?;
    let mut stream = open(stream, caller, streams.round_trip(node)).await?;
    let written = timeout(ANSWER_TIMEOUT, stream.send.write_all(&[kind as u8])).await;
    written.map_err(|_| OpenError::NotRead(node))??;
    Ok(stream)
}

/// Changes a key at the leader on behalf of `caller`, and returns the revision of the change.
///
/// # Errors
/// The failure's outcome is *refused* if the leader was not reached, and *unknown* if it did not
/// answer.
pub async fn change_key_at(
    streams: &PeerStreams,
    leader: NodeId,
    caller: &Caller,
    write: &KeyWrite,
) -> Result<u64, Failure> {
    let head = write.request().encode().map_err(|cause| Failure::refused(ErrorCode::Usage, cause))?;
    let mut chunks = [head.into(), write.value.clone().unwrap_or_default()];

    let ask = async |mut send: SendStream, mut recv: RecvStream| {
        send.write_all_chunks(&mut chunks).await?;
        let _ = send.finish();
        match read_reply(&mut recv).await? {
            Received::Other(reply) => Ok(reply),
            Received::Item(item) => Err(ExchangeError::UnexpectedKey { key: item.key }),
        }
    };
    forward_once(streams, leader, StreamKind::Keys, caller, ask).await?.into_revision()
}

/// A stream on which a node forwards the appends of its HTTP clients to the leader. These appends
/// need no session, because each answer identifies its append by the append's position on the
/// stream.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ForwardedAppends {
    pub groups: GroupSender,
    pub answers: AnswerReceiver,
}

/// The half of [`ForwardedAppends`] that writes appends to the leader.
#[derive(Debug)]
pub struct GroupSender(SendStream);

/// The half of [`ForwardedAppends`] that reads the leader's answers.
#[derive(Debug)]
pub struct AnswerReceiver {
    recv: RecvStream,
    bytes: BytesMut,
}

impl ForwardedAppends {
    /// Opens the stream on behalf of `caller`.
    ///
    /// # Errors
    /// The leader cannot be reached.
    pub async fn open(streams: &PeerStreams, leader: NodeId, caller: &Caller) -> Result<ForwardedAppends, String> {
        let ForwardedStream { send, recv } =
            open_as(streams, leader, caller, StreamKind::NumberedAppend).await.map_err(|cause| cause.to_string())?;
        Ok(ForwardedAppends { groups: GroupSender(send), answers: AnswerReceiver { recv, bytes: BytesMut::new() } })
    }
}

impl GroupSender {
    /// Sends appends to the leader, in order. The stream numbers its appends from 1, and answers
    /// refer to these numbers.
    ///
    /// # Errors
    /// The stream is lost. The leader may have received the appends.
    ///
    /// # Cancel safety
    /// Not cancel-safe: after a cancelled call the stream is unusable.
    pub async fn send(&mut self, groups: &[Group]) -> Result<(), String> {
        let mut out = ChunkBuffer::default();
        for group in groups {
            out.push_copy(&encode_prefix(group.body().len(), group.crc()));
            group.body().chunks().iter().for_each(|chunk| out.push(chunk));
        }
        self.0.write_all_chunks(&mut out.take()).await.map_err(|cause| cause.to_string())
    }
}

impl AnswerReceiver {
    /// Waits for more answers, which may arrive in any order. Each answer comes with the position
    /// of its append on the stream, from 1. Position 0 means that the leader rejects the whole
    /// stream. Returns an empty list when the stream has ended.
    pub async fn next(&mut self) -> Vec<(u64, Result<Ack, Rejection>)> {
        let mut answers = Vec::new();
        while answers.is_empty() {
            match self.recv.read_chunk(CHUNK_BYTES, true).await {
                Ok(Some(chunk)) => self.bytes.extend_from_slice(&chunk.bytes),
                Ok(None) | Err(_) => return answers,
            }
            loop {
                match decode_answer(&mut self.bytes) {
                    Ok(Some(answer)) => answers.push((answer.sequence, answer.result)),
                    Ok(None) => break,
                    // Nothing after a malformed answer can be decoded, so the stream ends.
                    Err(_) => return Vec::new(),
                }
            }
        }
        answers
    }
}

/// Sends the client's name and role, and waits until the leader accepts the stream.
async fn open(
    mut stream: ForwardedStream,
    caller: &Caller,
    round_trip: Duration,
) -> Result<ForwardedStream, OpenError> {
    let head = encode_caller(caller)?;
    stream.send.write_all(&head).await?;

    let mut accepted = [0];
    match timeout(ACCEPT_TIMEOUT + 4 * round_trip, stream.recv.read_exact(&mut accepted)).await {
        Ok(Ok(())) => Ok(stream),
        Ok(Err(cause)) => Err(cause.into()),
        Err(_) => Err(OpenError::NotAccepted),
    }
}

fn reset(mut stream: ForwardedStream) {
    let _ = stream.send.reset(CLOSE_SHUTDOWN.into());
}

/// The byte with which the leader confirms that it accepts a forwarded stream.
const ACCEPTED: u8 = 1;
/// How long a follower waits for the leader to accept a forwarded stream. Four round-trip times are
/// added to this timeout.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);
/// The assumed round-trip time between two nodes, for the timeout of opening a relayed stream. A
/// long timeout does little harm: if the leader has failed, the client stops waiting as soon as it
/// learns of the new leader.
const RELAY_ROUND_TRIP: Duration = Duration::from_millis(400);
/// How long this node waits for the answer to a request that it sent to another node: four
/// syncs of 2 s, and less than a client's timeout. Eight round-trip times are added.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum size of the encoded client identity at the start of a forwarded stream: a name of 64
/// bytes, a role, the client's address and credential, and the largest scope.
const HEAD_BYTES_MAX: usize = 2048;
const CHUNK_BYTES: usize = 64 << 10;
