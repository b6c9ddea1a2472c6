//! One client connection, from the end of its TLS handshake until it is closed.

use std::sync::Arc;
use std::time::Duration;

use graven_protocol::{
    Action, CLOSE_BUSY, CLOSE_PROTOCOL, CLOSE_SHUTDOWN, CLOSE_UNAUTHENTICATED, Hello, HelloReply, MAX_MESSAGE_BYTES,
    MAX_REQUEST_BYTES, StreamKind, VERSION, Welcome, role_needed,
};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use super::append::AppendContext;
use super::context::ServerContext;
use super::flow_control::{RECEIVE_WINDOW_MIN, ReceiveWindow, SendWindow, WindowBudget};
use super::in_process::Relay;
use super::message::read_message;
use super::origin::Origin;
use super::streams::{self, StreamContext};
use super::violation::Violation;
use super::{Caller, ErrorCode, Failure, LeaderView, Service};
use crate::task::boxed;
use crate::tls::{Identity, Verified, lapsed};
use crate::wire;

/// Serves a connection until it ends.
pub(super) async fn serve<S: Service>(context: Arc<ServerContext<S>>, connection: quinn::Connection) {
    let verified = Verified::of(&connection).map_err(AuthenticationError::from);
    let caller = match verified.and_then(|verified| caller_of(verified, &context.welcome)) {
        Ok(found) => found,
        Err(cause) => {
            let address = connection.remote_address();
            context.log(|more| tracing::info!(%address, "client refused: {cause}{more}"));
            connection.close(CLOSE_UNAUTHENTICATED.into(), cause.to_string().as_bytes());
            return;
        }
    };

    let _counted = match context.client_limits.connect(&caller.name) {
        Ok(reservation) => reservation,
        Err(limit) => {
            let sentence = limit.sentence("client connections", "limits.connections");
            context.log(|more| tracing::warn!(client = %caller.name, "connection refused: {sentence}{more}"));
            connection.close(CLOSE_BUSY.into(), sentence.as_bytes());
            return;
        }
    };
    let trusted = context.tls.trust_peer(&connection);
    let own_not_after = context.tls.current().not_after();
    if !is_admitted(&context, &caller, &connection).await {
        return;
    }

    let mut draining = context.draining.clone();
    if !greet(&context, &caller, &context.welcome.name, &connection, &mut draining).await {
        return;
    }
    tracing::debug!(client = %caller.name, role = %caller.role, address = %connection.remote_address(), "client connected");

    let origin =
        Origin::of_certificate(trusted.as_ref().map(|trusted| trusted.certificate()), connection.remote_address());
    tokio::select! {
        () = push_leader(context.service.leader(), &connection) => {}
        violation = accept_streams(&context, &caller, origin, &connection, None) => {
            // If the connection is already lost, a truncated stream is not the client's fault.
            if let Some(violation) = violation.filter(|_| connection.close_reason().is_none()) {
                let sentence = violation.to_string();
                if violation.is_deliberate() {
                    context.client_limits.add_violation(&caller.name);
                }
                context.log(|more| tracing::warn!(client = %caller.name, "connection closed: {sentence}{more}"));
                connection.close(CLOSE_PROTOCOL.into(), sentence.as_bytes());
            }
        }
        lapse = lapsed(trusted.as_ref()) => {
            let sentence = format!("the client's certificate {lapse}; issue a new one with `graven certs client`");
            connection.close(CLOSE_UNAUTHENTICATED.into(), sentence.as_bytes());
        }
        () = own_not_after.passed() => connection.close(CLOSE_SHUTDOWN.into(), OWN_EXPIRED),
    }

    if *draining.borrow_and_update() {
        connection.close(CLOSE_SHUTDOWN.into(), b"the node is shutting down");
    }
}

/// Applies the rate limit for clients with many protocol violations. If the connection is refused,
/// waits, closes it and returns `false`. During the wait, the connection counts against the
/// client's connection limit.
async fn is_admitted<S>(context: &ServerContext<S>, caller: &Caller, connection: &quinn::Connection) -> bool {
    let Err(wait) = context.client_limits.admit(&caller.name) else { return true };
    tokio::select! {
        () = tokio::time::sleep(wait.min(REFUSAL_DELAY_MAX)) => {}
        _ = connection.closed() => return false,
    }
    let Err(wait) = context.client_limits.admit(&caller.name) else { return true };

    let sentence = format!(
        "connections of client {} broke the protocol again and again, see the node's log; the next is let in after {} s",
        caller.name,
        wait.as_secs() + 1
    );
    context.log(|more| tracing::info!(client = %caller.name, "connection refused: {sentence}{more}"));
    connection.close(CLOSE_BUSY.into(), sentence.as_bytes());
    false
}

/// Why a connection has no authenticated client.
#[derive(Debug, thiserror::Error)]
pub(super) enum AuthenticationError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Identity(#[from] crate::tls::IdentityError),
    #[error("{0} is no client of this cluster; use a certificate made by `graven certs client`")]
    NotAClient(Identity),
}

/// Returns the client identified by a verified certificate. Fails unless the certificate is a
/// client certificate of this cluster.
pub(super) fn caller_of(verified: Verified, welcome: &Welcome) -> Result<Caller, AuthenticationError> {
    match verified.identity {
        Identity::Client(client) if client.cluster == welcome.cluster => {
            Ok(Caller { name: client.name.into(), role: client.role, scope: verified.scope.map(Arc::new) })
        }
        other => Err(AuthenticationError::NotAClient(other)),
    }
}

/// Exchanges the hello messages within the handshake timeout. If that fails or the node shuts down,
/// closes the connection and returns `false`. `node` is the name with which the client is welcomed.
pub(super) async fn greet<S: Service>(
    context: &ServerContext<S>,
    caller: &Caller,
    node: &str,
    connection: &quinn::Connection,
    draining: &mut watch::Receiver<bool>,
) -> bool {
    let greeted = tokio::select! {
        greeted = tokio::time::timeout(context.handshake_timeout, exchange_hellos(context, node, connection)) => greeted,
        // At shutdown, do not wait for the client's hello message, which may never come. A client
        // dials several nodes, and does not send a hello to all of them.
        _ = draining.wait_for(|draining| *draining) => {
            connection.close(CLOSE_SHUTDOWN.into(), b"the node is shutting down");
            return false;
        }
    };

    match greeted {
        Ok(Ok(())) => true,
        Ok(Err(cause)) => {
            // Clients often close a connection before sending their hello message, so this is
            // logged only at debug level: a client dials several nodes and keeps the first that
            // answers.
            if connection.close_reason().is_some() && !matches!(cause, Violation::Incompatible(_)) {
                tracing::debug!(client = %caller.name, "connection lost before the hello: {cause}");
            } else {
                context.log(|more| tracing::info!(client = %caller.name, "connection closed: {cause}{more}"));
            }
            connection.close(CLOSE_PROTOCOL.into(), cause.to_string().as_bytes());
            false
        }
        Err(_) => {
            connection.close(CLOSE_PROTOCOL.into(), b"no hello in time");
            false
        }
    }
}

/// Receives the client's hello message on the connection's first stream, and sends the reply.
async fn exchange_hellos<S: Service>(
    context: &ServerContext<S>,
    node: &str,
    connection: &quinn::Connection,
) -> Result<(), Violation> {
    let (mut send, mut recv) = connection.accept_bi().await?;
    if streams::read_kind(&mut recv).await != Some(StreamKind::Hello as u8) {
        return Err(Violation::MissingHello);
    }
    let hello = read_message(&mut recv, MAX_REQUEST_BYTES).await?.into_bytes()?.ok_or(Violation::HelloReset)?;
    let hello: Hello = streams::decode(&hello)?;

    let welcome = match welcome_for(context, node, &hello) {
        Ok(welcome) => welcome,
        Err(failure) => {
            let violation = Violation::Incompatible(failure.message.clone());
            streams::write_message(&mut send, &HelloReply::Refused(failure)).await;
            return Err(violation);
        }
    };

    let welcome = wire::encode::<MAX_MESSAGE_BYTES>(&HelloReply::Welcome(welcome))?;
    // Does not wait for the client's ACK, which would delay the first leader announcement by a
    // round trip. Errors mean that the client has stopped the stream or closed the connection.
    if send.write_chunk(welcome.into()).await.is_ok() {
        let _ = send.finish();
    }
    Ok(())
}

/// Builds the reply to the client's `hello`, with `node` as the node's name. Fails if the client's
/// feature level is too low, or if there is no common protocol version.
pub(super) fn welcome_for<S>(context: &ServerContext<S>, node: &str, hello: &Hello) -> Result<Welcome, Failure> {
    hello.check_level()?;
    if hello.oldest > VERSION || hello.newest < VERSION {
        let message = format!(
            "client speaks versions {} to {} of the client protocol, node {} speaks version {VERSION}; upgrade the older one",
            hello.oldest, hello.newest, context.welcome.name
        );
        return Err(Failure::refused(ErrorCode::Config, message));
    }
    Ok(Welcome { name: node.to_owned(), ..context.welcome.clone() })
}

/// Tells the client who the leader is, once at the start and again after every leader change.
pub(super) async fn push_leader(mut views: watch::Receiver<LeaderView>, connection: &quinn::Connection) {
    let push = async {
        let mut send = connection.open_uni().await.ok()?;
        send.write_all(&[StreamKind::Leader as u8]).await.ok()?;
        loop {
            let view = views.borrow_and_update().clone();
            send.write_all(&wire::encode_prefixed::<MAX_MESSAGE_BYTES>(&view).ok()?).await.ok()?;
            views.changed().await.ok()?;
        }
    };
    let _: Option<()> = push.await;
    // Leader announcements have stopped, because the connection or the service is closing. Waits
    // for the connection to close, because returning now would cancel its other streams.
    connection.closed().await;
}

/// Accepts streams until the connection ends or the node shuts down. Returns `Some` if a stream
/// violated the protocol. The caller must then close the connection.
pub(super) async fn accept_streams<S: Service>(
    context: &Arc<ServerContext<S>>,
    caller: &Caller,
    origin: Origin,
    connection: &quinn::Connection,
    relay: Option<Relay>,
) -> Option<Violation> {
    let limits = &context.client_limits;
    let budget = WindowBudget { limits: limits.clone(), name: caller.name.clone() };
    // A read-only client sends only small requests, so its receive window never needs to grow.
    let may_append = caller.role >= role_needed(Action::Append);
    let largest = if may_append { context.receive_bytes } else { RECEIVE_WINDOW_MIN };
    let window = ReceiveWindow::new(connection.clone(), budget.clone(), largest);
    let appends = AppendContext::new(context, caller, window);
    let sending = SendWindow::new(connection.clone(), budget, context.transfer_bytes);
    let reading = Semaphore::new(REQUESTS_READ_AT_ONCE);
    let shared = Arc::new(StreamContext { appends, reading, sending, relay });

    let mut draining = context.draining.clone();
    // Dropping the `JoinSet` cancels its tasks. QUIC's stream limit bounds the number of tasks.
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            accepted = connection.accept_bi() => {
                let (send, recv) = accepted.ok()?;
                let context = context.clone();
                let caller = caller.clone();
                let shared = shared.clone();
                tasks.spawn(boxed(Origin::scope(Some(origin), async move { streams::serve(&context, caller, &shared, send, recv).await })));
            }
            Some(ended) = tasks.join_next() => {
                if let Ok(Err(violation)) = ended {
                    return Some(violation);
                }
            }
            _ = draining.wait_for(|draining| *draining) => break,
        }
    }

    drain(&shared.appends, &mut tasks).await;
    None
}

/// At shutdown, waits a limited time for the client to receive the answers to its appends. Other
/// streams are cancelled.
async fn drain(appends: &AppendContext, tasks: &mut JoinSet<Result<(), Violation>>) {
    let answered = async {
        while appends.connection.used() > 0 && tasks.join_next().await.is_some() {}
        // Gives the answers time to arrive: closing the connection discards answers that are still
        // in transit.
        tokio::time::timeout(DELIVERY, async { while tasks.join_next().await.is_some() {} }).await
    };
    let _ = tokio::time::timeout(DRAIN, answered).await;
}

/// The close reason for a connection on which this node's own certificate has expired.
pub(super) const OWN_EXPIRED: &[u8] = b"the certificate that the node presented has expired";
/// A client with many protocol violations has its new connections refused after a delay. This is
/// the maximum of that delay.
const REFUSAL_DELAY_MAX: Duration = Duration::from_secs(1);
/// Maximum number of requests on a connection that are read concurrently. It bounds the memory held
/// by partly received requests.
const REQUESTS_READ_AT_ONCE: usize = 8;
/// How long a node that shuts down waits for the service to answer appends.
pub(super) const DRAIN: Duration = Duration::from_secs(3);
/// How long a node that shuts down waits for its last answers to reach the client.
const DELIVERY: Duration = Duration::from_millis(500);
