//! The Kafka port: topics are streams, and committed offsets are their cursors. See
//! `docs/kafka.md`.
//!
//! | part | files |
//! |---|---|
//! | connections | [`connection`], [`apis`], [`session`], [`sasl`] |
//! | encodings | [`wire`], [`errors`], [`batch`], [`inflate`] |
//! | brokers and topics | [`brokers`], [`metadata`], [`topics`], [`configs`], [`settings`] |
//! | records | [`produce`], [`fetch`], [`offsets`] |
//! | members of groups, on the leader | [`groups`], [`teams`], [`coordinator`], [`membership`] |
//! | offsets and administration of groups | [`commits`], [`group_admin`] |
//!
//! The port has its own thread, and passes requests to its [`NodeHandle`].

mod apis;
mod batch;
mod brokers;
mod commits;
mod configs;
mod connection;
mod coordinator;
mod errors;
mod fetch;
mod fill;
mod group_admin;
mod groups;
mod inflate;
mod membership;
mod metadata;
mod offsets;
mod produce;
mod sasl;
mod session;
mod settings;
mod teams;
mod topics;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use graven_net::task::boxed;
use graven_net::transport;
use graven_node::handle::{NodeHandle, StartError};
use tokio::sync::oneshot;

#[doc(hidden)]
pub use self::batch::fuzz as fuzz_batch;
use self::session::KafkaPort;

/// A running Kafka port. Dropping it closes the port and its connections.
#[derive(Debug)]
pub struct KafkaServer {
    stop: oneshot::Sender<()>,
    /// Closed when the port's thread holds nothing of the node any more.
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
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(StartError::Thread)?;
        let ((stop, stopping), (running, stopped)) = (oneshot::channel(), oneshot::channel());
        let port = Arc::new(KafkaPort::new(node));
        let run = move || {
            runtime.spawn(boxed(brokers::keep_current(Arc::clone(&port))));
            runtime.spawn(boxed(coordinator::run(Arc::clone(&port))));
            runtime.spawn(boxed(connection::accept(listener, port)));
            let _ = runtime.block_on(stopping);
            // Does not wait for disk reads in flight on blocking threads.
            runtime.shutdown_background();
            drop(running);
        };
        std::thread::Builder::new().name("graven-kafka".to_owned()).spawn(run).map_err(StartError::Thread)?;
        Ok(Some(KafkaServer { stop, stopped }))
    }

    /// Closes the port and its connections. Clients retry their unanswered requests elsewhere.
    pub async fn close(self) {
        drop(self.stop);
        let _ = tokio::time::timeout(CLOSE_MAX, self.stopped).await;
    }
}

const CLOSE_MAX: Duration = Duration::from_secs(2);
