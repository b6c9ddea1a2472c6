//! Serves a client in the node's own process: see [`crate::in_process`].
//!
//! The client has a separate connection for each member, but all of them end at this node. Requests
//! on a connection meant for another member are relayed to that member, in the same way as a
//! follower [forwards](super::forward) them. Streams that cannot be forwarded are served here.

use std::net::Ipv4Addr;
use std::sync::Arc;

use graven_protocol::{ALPN, CLOSE_SHUTDOWN};
use quinn::{RecvStream, SendStream};
use tokio::task::JoinSet;

use super::connection::{accept_streams, greet, push_leader};
use super::context::ServerContext;
use super::{Caller, ErrorCode, Failure, Origin, Service, forward};
use crate::in_process::InProcess;
use crate::task;
use crate::tls::TlsError;
use crate::transport::Profile;

/// Creates an in-memory QUIC endpoint for a client with the identity `caller`. A task serves the
/// endpoint until it is closed or the node stops.
pub(super) fn start<S: Service>(context: Arc<ServerContext<S>>, caller: Caller) -> Result<InProcess, Failure> {
    let failed = |cause: String| Failure::refused(ErrorCode::Internal, format!("cannot set up a client: {cause}"));
    let config = quic_config(&context).map_err(|cause| failed(cause.to_string()))?;
    let local = InProcess::new(&context.welcome.name, config).map_err(|cause| failed(cause.to_string()))?;

    task::spawn(accept(context, caller, local.clone()));
    Ok(local)
}

fn quic_config<S>(context: &ServerContext<S>) -> Result<quinn::ServerConfig, TlsError> {
    let mut config = quinn::ServerConfig::with_crypto(context.tls.current().quic_server(ALPN)?);
    let mut profile = Profile::client(context.transfer_bytes);
    profile.streams.bidirectional = STREAMS_MAX;
    config.transport_config(profile.build_bulk(Ipv4Addr::LOCALHOST.into()));
    Ok(config)
}

async fn accept<S: Service>(context: Arc<ServerContext<S>>, caller: Caller, local: InProcess) {
    let mut draining = context.draining.clone();
    let mut connections = JoinSet::new();
    loop {
        let incoming = tokio::select! {
            incoming = local.endpoint.accept() => incoming,
            Some(_) = connections.join_next() => continue,
            _ = draining.wait_for(|draining| *draining) => None,
        };
        let Some(incoming) = incoming else { break };

        // The QUIC settings are rebuilt for each connection, because the certificate may have been
        // renewed.
        let member = local.member_at(incoming.remote_address());
        if let (Some(member), Ok(config)) = (member, quic_config(&context))
            && let Ok(connecting) = incoming.accept_with(Arc::new(config))
        {
            connections.spawn(task::boxed(serve(context.clone(), caller.clone(), member, connecting)));
        }
    }

    local.endpoint.set_server_config(None);
    while connections.join_next().await.is_some() {}
}

async fn serve<S: Service>(
    context: Arc<ServerContext<S>>,
    caller: Caller,
    member: String,
    connecting: quinn::Connecting,
) {
    let Ok(connection) = connecting.await else { return };
    let relay =
        (member != context.welcome.name).then(|| Relay { member: member.clone(), connection: connection.clone() });
    if let Some(relay) = &relay
        && let Err(cause) = context.service.forward_to(&relay.member).await
    {
        return connection.close(CLOSE_SHUTDOWN.into(), cause.as_bytes());
    }

    let mut draining = context.draining.clone();
    if !greet(&context, &caller, &member, &connection, &mut draining).await {
        return;
    }

    let trusted = context.tls.trust_peer(&connection);
    let origin = Origin::of_certificate(trusted.as_ref().map(|own| own.certificate()), connection.remote_address());
    tokio::select! {
        () = push_leader(context.service.leader(), &connection) => {}
        _ = accept_streams(&context, &caller, origin, &connection, relay) => {}
    }
    connection.close(CLOSE_SHUTDOWN.into(), b"the node is shutting down");
}

/// Relays the streams of an in-process client's connection to the member that the client has
/// dialled.
pub(super) struct Relay {
    member: String,
    connection: quinn::Connection,
}

impl Relay {
    /// Relays a stream whose first byte, `kind`, has been read. If the member cannot be reached,
    /// closes the connection, so that the client tries another member.
    pub(super) async fn serve<S: Service>(
        &self,
        context: &ServerContext<S>,
        caller: &Caller,
        kind: u8,
        send: SendStream,
        recv: RecvStream,
    ) {
        let opened = async { forward::open_relayed(context.service.forward_to(&self.member).await?, caller).await };
        match opened.await {
            Ok(stream) => forward::splice(stream, Some(kind), send, recv).await,
            Err(cause) => {
                let cause = format!("node {} was not reached: {cause}", self.member);
                let refused = forward::refuse(cause.clone(), Some(kind), send);
                let _ = tokio::time::timeout(context.handshake_timeout, refused).await;
                self.connection.close(CLOSE_SHUTDOWN.into(), cause.as_bytes());
            }
        }
    }
}

/// Maximum number of concurrent streams on a connection, as for other clients.
const STREAMS_MAX: u32 = 256;
