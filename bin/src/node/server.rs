//! Runs a node with all features of `graven start` inside another program.

use std::sync::Arc;

use graven_net::task;
use graven_node::config::NodeConfig;
use graven_node::start::daemon::DaemonError;
use graven_node::{Fatal, StartError};
use tokio::task::AbortHandle;

use super::started::{ADDRESS_WAIT, Started, reload, start};

/// An embedded node with the features of `graven start`: streams, HTTP and the Kafka port, but no
/// state machine. It runs on the program's runtime, handles no signals, and writes no pid file.
///
/// Dropping it stops the node at once, as a crash would.
pub struct Server {
    /// `None` only during [`Server::shutdown`].
    started: Option<Started>,
    reloading: AbortHandle,
    has_failed: bool,
}

impl Server {
    /// Starts the node from the directory that `graven init` created. Returns when the log is
    /// recovered and all ports are open. Waits up to ten seconds for a port that is in use.
    ///
    /// # Errors
    /// [`StartError`], with the message that `graven start` prints.
    ///
    /// # Cancel safety
    /// Not cancel-safe: the log may stay locked until it has been opened or repaired.
    pub async fn start(config: NodeConfig) -> Result<Server, StartError> {
        let started = Box::pin(start(config, ADDRESS_WAIT, Arc::new(|| {}))).await?;
        let reloading = task::spawn(reload(started.threads.handle(), Arc::default(), None)).abort_handle();
        Ok(Server { started: Some(started), reloading, has_failed: false })
    }

    /// Resolves if the node has to stop, for example because its disk has failed.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub async fn failed(&mut self) -> Fatal {
        if let Some(started) = &mut self.started
            && let Some(fatal) = started.threads.fatal.recv().await
        {
            started.threads.abort();
            self.has_failed = true;
            return fatal;
        }
        std::future::pending().await
    }

    /// Stops the node gracefully: transfers the leadership, closes the ports, then syncs and closes
    /// the log. The same node can then be started again.
    ///
    /// # Errors
    /// [`DaemonError::Fatal`] if the node had failed, and [`Server::failed`] has not reported that.
    pub async fn shutdown(mut self) -> Result<(), DaemonError> {
        let Some(mut started) = self.started.take() else { return Ok(()) };
        let fatal = started.threads.fatal.try_recv().ok();
        if fatal.is_some() {
            started.threads.abort();
        }

        Box::pin(started.shutdown()).await;
        fatal.filter(|_| !self.has_failed).map_or(Ok(()), |fatal| Err(DaemonError::Fatal(fatal)))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.reloading.abort();
        if let Some(started) = &self.started {
            started.threads.abort();
        }
    }
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Server").field(&self.started.as_ref().map(|started| &started.threads)).finish()
    }
}
