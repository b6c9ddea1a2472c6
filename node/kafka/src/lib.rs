//! The Kafka port: topics are streams, and committed offsets are cursors in those streams. See
//! `docs/use/kafka.md`.
//!
//! `apis` lists the requests. The port has its own threads, and passes work to its [`NodeHandle`].

mod apis;
mod batch;
mod cluster;
mod connection;
mod errors;
mod fetch;
mod groups;
mod offsets;
mod produce;
mod topics;
mod transactions;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use graven_net::{task, transport};
use graven_node::handle::{NodeHandle, PortThreads, StartError};
use tokio::sync::oneshot;

#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub use self::batch::fuzz as fuzz_batch;
use self::connection::session::KafkaPort;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub use self::wire::fuzzing::fuzz as fuzz_request;

/// A running Kafka port. Dropping it closes the port and its connections.
#[derive(Debug)]
pub struct KafkaServer {
    stop: oneshot::Sender<()>,
    /// This channel is closed once the port's threads have dropped all references to the node.
    stopped: oneshot::Receiver<()>,
}

impl KafkaServer {
    /// Opens the Kafka port, if one is configured.
    ///
    /// # Errors
    /// The address cannot be bound, or the thread cannot be started.
    pub fn start(node: &NodeHandle) -> Result<Option<KafkaServer>, StartError> {
        let Some(address) = node.config().kafka.listen else { return Ok(None) };
        let listener = transport::listen(address).map_err(|cause| StartError::Kafka { address, cause })?;

        let (stop, stopping) = oneshot::channel();
        let (running, stopped) = oneshot::channel();
        let port = Arc::new(KafkaPort::new(node));
        let serve = async move {
            task::spawn(cluster::brokers::keep_current(Arc::clone(&port)));
            task::spawn(produce::evictions::watch(port.node.clone()));
            task::spawn(connection::accept(listener, Arc::clone(&port)));
            task::spawn(async move {
                port.coordinator.serially(Box::pin(groups::coordinator::run(Arc::clone(&port)))).await
            });
            let _ = stopping.await;
        };

        let threads = PortThreads::new("graven-kafka", node.config().limits.port_threads);
        threads.start(Box::pin(node.supervisor().scope(serve)), Box::new(running)).map_err(StartError::Thread)?;
        Ok(Some(KafkaServer { stop, stopped }))
    }

    /// Closes the port and its connections. Clients retry their unanswered requests elsewhere.
    pub async fn close(self) {
        drop(self.stop);
        let _ = tokio::time::timeout(CLOSE_MAX, self.stopped).await;
    }
}

const CLOSE_MAX: Duration = Duration::from_secs(2);
