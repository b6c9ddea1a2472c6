//! Accepts clients' TCP connections, and completes their handshakes.
//!
//! A connection carries [frames](super::tcp_connection). A client's limits, such as its memory for
//! appends, cover TCP and QUIC together. Only the number of connections is limited for each
//! transport separately.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::append::AppendContext;
use super::client_limits::Reservation;
use super::connection::{AuthenticationError, caller_of};
use super::context::ServerContext;
use super::flow_control::{ReceiveWindow, WindowBudget};
use super::tcp_connection::{self, ConnectionContext};
use super::{Caller, ErrorCode, Failure, Origin, Service, tcp_executor};
use crate::endpoint::admission::{Admission, Decision, HandshakeSlot};
use crate::endpoint::socket::BoundSocket;
use crate::framing::append_io;
use crate::framing::tcp_frames::HANDSHAKE_QUEUED;
use crate::task::boxed;
use crate::tls::{ALPN_TCP, Credentials, Trusted, UnixTime, Verified, lapsed};
use crate::transport;

/// Binds the same port for UDP and TCP. With port 0, tries several ports to find a port that is
/// free for both protocols. A failure to bind TCP is not fatal, and is returned in the inner
/// result.
///
/// # Errors
/// The port is in use for UDP.
pub(super) fn bind(address: SocketAddr) -> io::Result<(BoundSocket, io::Result<TcpListener>)> {
    let mut choices = if address.port() == 0 { PORT_CHOICES } else { 1 };
    loop {
        let bound = transport::bind(address, transport::SOCKET_BUFFER_BYTES)?;
        let listener = listen(bound.socket.local_addr()?);
        choices -= 1;
        if listener.is_ok() || choices == 0 {
            return Ok((bound, listener));
        }
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    transport::listen(address).and_then(TcpListener::from_std)
}

/// Retries binding the TCP port until it succeeds. Meanwhile clients append over QUIC.
async fn bind_with_retries(mut listener: io::Result<TcpListener>, address: SocketAddr) -> TcpListener {
    let mut has_warned = false;
    loop {
        match listener {
            Ok(listener) => return listener,
            Err(cause) if !has_warned => {
                tracing::warn!(
                    "no appends over TCP while {address} cannot be bound: {cause}; stop the process that uses the port"
                );
                has_warned = true;
            }
            Err(_) => {}
        }
        tokio::time::sleep(BIND_AGAIN).await;
        listener = listen(address);
    }
}

/// Accepts TCP connections until the node shuts down, then waits for the open connections to end.
pub(super) async fn accept<S: Service>(
    listener: io::Result<TcpListener>,
    address: SocketAddr,
    mut renewals: watch::Receiver<Arc<Credentials>>,
    context: Arc<ServerContext<S>>,
    admission: Arc<Admission>,
) {
    let acceptor = |credentials: &Credentials| {
        let config = credentials.tcp_server(&[ALPN_TCP]);
        config.map(|config| Acceptor { tls: config.into(), not_after: credentials.not_after() })
    };
    let mut current = acceptor(&renewals.borrow()).ok();
    let mut draining = context.draining.clone();
    let listener = tokio::select! {
        listener = bind_with_retries(listener, address) => listener,
        _ = draining.wait_for(|draining| *draining) => return,
    };

    let mut tasks = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = tasks.join_next() => continue,
            Ok(()) = renewals.changed() => {
                // If the renewed certificate is unusable, keeps the old certificate. The QUIC
                // listener logs the error.
                current = acceptor(&renewals.borrow_and_update()).ok().or(current);
                continue;
            }
            _ = draining.wait_for(|draining| *draining) => break,
        };

        let Ok((stream, address)) = accepted else {
            // Usually the process is out of file descriptors. Waits for other connections to close.
            tokio::time::sleep(ACCEPT_AGAIN).await;
            continue;
        };
        // Drops the connection if its file descriptor is one of those reserved for the node's own
        // use. The client then falls back to QUIC, which needs no extra descriptor.
        if crate::open_files::is_reserved(&stream) {
            continue;
        }

        // Passes `true` for "address validated": the TCP handshake has proven the client's address.
        let Decision::Accept(slot) = admission.decide(address, true, Instant::now()) else { continue };
        let Some(acceptor) = current.clone() else { continue };
        tasks.spawn(boxed(serve(context.clone(), acceptor, stream, address, slot)));
    }

    drop(listener);
    while tasks.join_next().await.is_some() {}
}

/// Accepts TLS handshakes with one certificate of this node, which expires at `not_after`.
#[derive(Clone)]
struct Acceptor {
    tls: TlsAcceptor,
    not_after: UnixTime,
}

/// A client's TCP connection after its TLS handshake.
struct Authenticated {
    stream: TlsStream<TcpStream>,
    caller: Caller,
    trusted: Trusted,
}

/// Completes a TLS handshake. Returns `None` if the handshake fails, or is evicted to make room for
/// another handshake.
async fn run_handshake<S>(
    context: Arc<ServerContext<S>>,
    acceptor: TlsAcceptor,
    mut stream: TcpStream,
    slot: HandshakeSlot,
) -> Option<Authenticated> {
    let handshake = async {
        append_io::prepare(&stream)?;
        // An error or a timeout is ignored here: the TLS handshake that follows reports the cause.
        let _ = tokio::time::timeout(CLIENT_HELLO_WAIT, confirm_arrival(&mut stream)).await;
        slot.wait_in_queue().await;

        let stream = acceptor.accept(stream).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let verified = Verified::of_chain(chain)?;
        let address = stream.get_ref().0.peer_addr()?;
        let trusted = context.tls.trust_from(address.ip(), chain);
        Ok::<_, AuthenticationError>(Authenticated { stream, caller: caller_of(verified, &context.welcome)?, trusted })
    };

    let mut draining = context.draining.clone();
    let greeted = tokio::select! {
        greeted = tokio::time::timeout(context.handshake_timeout, handshake) => greeted,
        () = slot.evicted() => return None,
        _ = draining.wait_for(|draining| *draining) => return None,
    };
    greeted.ok()?.inspect_err(|cause| tracing::debug!("handshake over TCP failed: {cause}")).ok()
}

/// Waits for the client's TLS `ClientHello`, and leaves it unread. Sends [`HANDSHAKE_QUEUED`] if
/// the client expects that signal, so that the client does not also dial QUIC while its handshake
/// is queued.
async fn confirm_arrival(stream: &mut TcpStream) -> io::Result<()> {
    let mut bytes = vec![0; CLIENT_HELLO_BYTES_MAX];
    let len = stream.peek(&mut bytes).await?;
    if offers_frames(&bytes[..len]) {
        stream.write_all(&HANDSHAKE_QUEUED).await?;
    }
    Ok(())
}

/// Whether `bytes` are a whole `ClientHello` that offers [`ALPN_TCP`]. The check only parses, and
/// does no cryptographic work.
fn offers_frames(mut bytes: &[u8]) -> bool {
    let mut acceptor = rustls::server::Acceptor::default();
    let Ok(Ok(Some(accepted))) = acceptor.read_tls(&mut bytes).map(|_| acceptor.accept()) else { return false };
    let hello = accepted.client_hello();
    hello.alpn().is_some_and(|mut names| names.any(|name| name == ALPN_TCP))
}

async fn serve<S: Service>(
    context: Arc<ServerContext<S>>,
    acceptor: Acceptor,
    stream: TcpStream,
    address: SocketAddr,
    slot: HandshakeSlot,
) {
    let handshake = boxed(run_handshake(context.clone(), acceptor.tls, stream, slot));
    let Some(Authenticated { mut stream, caller, trusted }) = context.handshake_threads.run(handshake).await else {
        return;
    };

    let counted = admit(&context, &caller);
    if !tcp_connection::greet(&context, &mut stream, counted.as_ref().err().cloned()).await {
        return;
    }
    tracing::debug!(client = %caller.name, role = %caller.role, %address, "client connected over TCP");

    let origin = Origin::of_certificate(Some(trusted.certificate()), address);
    let parties = Arc::new(ConnectionContext { context: context.clone(), caller, origin, listener: Handle::current() });
    let served = async {
        let Some(executor) = context.tcp_executor.get() else { return serve_client(parties, stream).await };
        let moved = async move {
            if tcp_executor::adopt(stream.get_mut().0).is_ok() {
                serve_client(parties, stream).await;
            }
        };
        executor.run(moved).await;
    };

    tokio::select! {
        () = served => {}
        _ = lapsed(Some(&trusted)) => {}
        () = acceptor.not_after.passed() => {}
    }
}

/// Counts the connection against the client's limits. A client that is refused tries QUIC.
fn admit<S>(context: &ServerContext<S>, caller: &Caller) -> Result<Reservation, Failure> {
    let refused = |sentence: String| Failure::refused(ErrorCode::Unavailable, sentence);
    let counted = context.client_limits.connect_tcp(&caller.name);
    let counted = counted.map_err(|limit| refused(limit.sentence("TCP connections", "limits.connections")))?;

    if context.client_limits.admit(&caller.name).is_err() {
        let name = &caller.name;
        return Err(refused(format!("connections of client {name} broke the protocol again and again")));
    }
    Ok(counted)
}

async fn serve_client<S: Service>(parties: Arc<ConnectionContext<S>>, stream: TlsStream<TcpStream>) {
    let ConnectionContext { context, caller, .. } = &*parties;
    let budget = WindowBudget { limits: context.client_limits.clone(), name: caller.name.clone() };
    let appends = AppendContext::new(context, caller, ReceiveWindow::of_another_connection(budget));

    let (send, recv) = append_io::split(stream);
    if let Err(violation) = tcp_connection::serve(&parties, &appends, send, recv).await {
        if violation.is_deliberate() {
            context.client_limits.add_violation(&caller.name);
        }
        context.log(|more| tracing::warn!(client = %caller.name, "connection closed: {violation}{more}"));
    }
}

/// How long the node waits for a client's `ClientHello` before it queues the TLS handshake anyway.
/// The wait must be limited, because a silent client holds a handshake slot that no other client
/// can take over during this wait.
const CLIENT_HELLO_WAIT: Duration = Duration::from_secs(1);
/// Maximum size of a `ClientHello` that is inspected; enough for a post-quantum key share.
const CLIENT_HELLO_BYTES_MAX: usize = 2048;
/// If the configured port is 0, up to this many ports are tried to find a port that is free for
/// both UDP and TCP. If no such port is found, the last port is used for UDP only.
const PORT_CHOICES: u32 = 16;
/// Interval between attempts to bind the TCP port while it is in use.
const BIND_AGAIN: Duration = Duration::from_secs(1);
/// Delay before accepting TCP connections again after `accept` has failed.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
