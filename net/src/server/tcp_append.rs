//! Accepts append streams over TCP: see [`crate::append_io`].
//!
//! Each TCP connection is one append stream. The client also has a QUIC connection, on which it has
//! exchanged hello messages and receives leader announcements. TCP and QUIC connections share the
//! per-client limits.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::append::{self, AppendContext};
use super::connection::caller_of;
use super::context::{ServerContext, Violation};
use super::flow_control::{ReceiveWindow, WindowBudget};
use super::{Caller, Service, tcp_executor};
use crate::admission::{Admission, Decision, HandshakeSlot};
use crate::socket::BoundSocket;
use crate::task::boxed;
use crate::tls::{ALPN_APPEND, Credentials, Trusted, Verified, lapsed};
use crate::{append_io, transport};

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
    let acceptor = |credentials: &Credentials| credentials.tcp_server(ALPN_APPEND).map(TlsAcceptor::from);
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
        // Drops a connection that took a reserved file descriptor. Its client stays with QUIC,
        // which needs no descriptor.
        if crate::open_files::is_reserved(&stream) {
            continue;
        }

        // Passes `true` for "address validated": the TCP handshake has proven the client's address.
        let Decision::Accept(slot) = admission.decide(address, true, Instant::now()) else { continue };
        let Some(acceptor) = current.clone() else { continue };
        tasks.spawn(boxed(serve(context.clone(), acceptor, stream, slot)));
    }

    drop(listener);
    while tasks.join_next().await.is_some() {}
}

/// A client's TCP connection after its TLS handshake.
struct Authenticated {
    stream: tokio_rustls::server::TlsStream<TcpStream>,
    caller: Caller,
    trusted: Option<Trusted>,
}

/// Completes a TLS handshake. Returns `None` if the handshake fails, or is evicted to make room for
/// another handshake.
async fn shake_hands<S>(
    context: Arc<ServerContext<S>>,
    acceptor: TlsAcceptor,
    stream: TcpStream,
    slot: HandshakeSlot,
) -> Option<Authenticated> {
    let handshake = async {
        slot.wait_in_queue().await;

        append_io::prepare(&stream).map_err(|cause| cause.to_string())?;
        let stream = acceptor.accept(stream).await.map_err(|cause| cause.to_string())?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let verified = Verified::of_chain(chain).map_err(|cause| cause.to_string())?;
        let trusted = Some(context.tls.trust_chain(chain));
        Ok::<_, String>(Authenticated { stream, caller: caller_of(verified, &context.welcome)?, trusted })
    };

    let mut draining = context.draining.clone();
    let greeted = tokio::select! {
        greeted = tokio::time::timeout(context.handshake_timeout, handshake) => greeted,
        () = slot.evicted() => return None,
        _ = draining.wait_for(|draining| *draining) => return None,
    };
    greeted.ok()?.inspect_err(|cause| tracing::debug!("handshake over TCP failed: {cause}")).ok()
}

async fn serve<S: Service>(
    context: Arc<ServerContext<S>>,
    acceptor: TlsAcceptor,
    stream: TcpStream,
    slot: HandshakeSlot,
) {
    let handshake = boxed(shake_hands(context.clone(), acceptor, stream, slot));
    let Some(Authenticated { mut stream, caller, trusted }) = context.handshake_threads.run(handshake).await else {
        return;
    };

    // Drops the connection of a client that is throttled for protocol violations. The client keeps
    // appending over QUIC.
    if context.client_limits.admit(&caller.name).is_err() {
        return;
    }
    let Some(_counted) = context.client_limits.connect_tcp(&caller.name) else { return };

    let Some(executor) = context.tcp_executor.get().cloned() else {
        return serve_appends(&context, &caller, trusted, stream.into()).await;
    };
    let moved = async move {
        if tcp_executor::adopt(stream.get_mut().0).is_ok() {
            serve_appends(&context, &caller, trusted, stream.into()).await;
        }
    };
    executor.run(moved).await;
}

async fn serve_appends<S: Service>(
    context: &ServerContext<S>,
    caller: &Caller,
    trusted: Option<Trusted>,
    stream: tokio_rustls::TlsStream<TcpStream>,
) {
    let budget = WindowBudget { limits: context.client_limits.clone(), name: caller.name.clone() };
    let appends = AppendContext::new(context, caller, ReceiveWindow::of_another_connection(budget));
    let (send, recv) = append_io::split(stream);
    let ended = tokio::select! {
        ended = append::serve_checked(context, caller, &appends, send, recv) => ended,
        _ = lapsed(trusted.as_ref()) => Ok(()),
        () = context.tls.current().not_after().passed() => Ok(()),
    };

    if let Err(Violation { sentence, is_deliberate }) = ended {
        if is_deliberate {
            context.client_limits.add_violation(&caller.name);
        }
        context.log(|more| tracing::warn!(client = %caller.name, "connection closed: {sentence}{more}"));
    }
}

/// If the configured port is 0, up to this many ports are tried to find a port that is free for
/// both UDP and TCP. If no such port is found, the last port is used for UDP only.
const PORT_CHOICES: u32 = 16;
/// Interval between attempts to bind the TCP port while it is in use.
const BIND_AGAIN: Duration = Duration::from_secs(1);
/// Delay before accepting TCP connections again after `accept` has failed.
const ACCEPT_AGAIN: Duration = Duration::from_millis(100);
