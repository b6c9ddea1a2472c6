//! Starts the protocol thread, and the transport between nodes, which runs on that thread.

use std::sync::Arc;
use std::thread::JoinHandle;

use graven_net::peer::{PeerConfig, PeerEvent, PeerPlane, Roster};
use graven_net::server::TcpExecutor;
use graven_net::task;
use graven_raft::NodeId;
use graven_replica::Replica;
use tokio::runtime::Builder;
use tokio::sync::{mpsc, oneshot};
use tracing::warn;

use super::{Channels, Protocol, background};
use crate::addresses::peers_file::{MovedPeers, roster_of};
use crate::context::{LocalNode, NodeContext, ReplicatedLog};
use crate::errors::StartError;
use crate::threads::spawn;

/// Starts the protocol thread, and waits until it listens for peers.
pub(crate) async fn start(
    context: &Arc<NodeContext>,
    replica: Replica,
    channels: Channels,
    events: mpsc::Sender<PeerEvent>,
    moved: &MovedPeers,
) -> Result<JoinHandle<()>, StartError> {
    let roster = roster_of(&replica.all_members());
    let members = replica.members().cloned().unwrap_or_default();
    let moved_to = moved.still_moved(&members).map(|peer| (NodeId(peer.id), peer.peer_address.clone())).collect();

    let (background, tables_thread) = background::start(context.log.inputs.clone())?;
    let (ready, is_ready) = oneshot::channel();
    let context = Arc::clone(context);
    let thread = spawn("graven-protocol", move || {
        let runtime = match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime,
            Err(cause) => return drop(ready.send(Err(StartError::Thread(cause)))),
        };
        runtime.block_on(async move {
            let supervisor = context.telemetry.supervisor.clone();
            let plane = match supervisor.scope(start_transport(&context.log, roster, moved_to, events)).await {
                Ok(plane) => plane,
                Err(cause) => return drop(ready.send(Err(cause))),
            };
            let (executor, tcp_appends) = TcpExecutor::new();
            let _ = context.clients.tcp_executor.set(executor);
            let _ = ready.send(Ok(()));

            let protocol = Protocol::new(replica, plane, channels, background, &context);
            // Drop this reference to the node context, because the context holds a sender
            // to this thread's queue. Keeping the reference would prevent the queue from
            // ever closing.
            drop(context);

            // `Protocol` runs in a spawned task, not directly in `block_on`. Otherwise each of its
            // wakeups would make tokio poll for I/O.
            let mut running = task::spawn(supervisor.watch(Box::pin(protocol.run())));
            tokio::select! {
                _ = &mut running => {}
                () = tcp_appends => drop(running.await),
            }
        });
        // Shut down without waiting for the runtime's helper threads, which may be busy with a slow
        // DNS lookup.
        runtime.shutdown_background();
        // If the thread panicked, its message has been printed already.
        let _ = tables_thread.join();
    })?;

    match is_ready.await {
        Ok(result) => result.map(|()| thread),
        Err(_) => Err(StartError::Thread(std::io::Error::other("the protocol thread ended during startup"))),
    }
}

/// Starts the transport between nodes. `moved_to` has the peer addresses that an operator has
/// changed in `peers.toml`; they override the addresses in `roster`.
async fn start_transport(
    log: &ReplicatedLog,
    roster: Roster,
    moved_to: Vec<(NodeId, String)>,
    events: mpsc::Sender<PeerEvent>,
) -> Result<PeerPlane, StartError> {
    let config = peer_config(&log.local);
    let sender_threads = log.local.config.limits.sender_threads;
    let plane = PeerPlane::start_with_senders(config, log.local.tls.clone(), roster, events, sender_threads).await?;

    warn_of_small_buffers(&plane);
    // `set` cannot fail: the peer transport starts only once per node context.
    let _ = log.peer_streams.set(plane.streams());
    for (node, address) in moved_to {
        plane.set_address(node, address);
    }
    Ok(plane)
}

fn warn_of_small_buffers(plane: &PeerPlane) {
    let socket = plane.stats().socket;
    if socket.capped() {
        warn!(
            "the socket buffers have {} bytes for receiving and {} for sending instead of {}, so packets may be \
            dropped under load; raise net.core.rmem_max and net.core.wmem_max to {}",
            socket.receive, socket.send, socket.wanted, socket.wanted
        );
    }
}

fn peer_config(local: &LocalNode) -> PeerConfig {
    let mut config = PeerConfig::new(
        local.config.listen.peer,
        local.identity.cluster,
        NodeId(local.identity.node),
        local.identity.incarnation,
    );
    config.reset_key = local.reset_key;
    config.feature_level = local.config.feature_level;
    config.min_feature_level = graven_protocol::levels::MIN_LEVEL;
    config.advertised.clone_from(&local.config.advertise.peer);
    config
}
