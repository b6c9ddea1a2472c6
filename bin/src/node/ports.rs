//! Starts and stops the threads and the ports of an embedded node.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

#[cfg(feature = "node")]
use graven_http::HttpServer;
use graven_net::server::Server;
use graven_node::StartError;
use graven_node::config::NodeConfig;
use graven_node::start::NodeThreads;

/// A node's threads and open ports, without its state machine.
#[derive(Debug)]
pub(super) struct Started {
    pub(super) threads: NodeThreads,
    server: Server,
    #[cfg(feature = "node")]
    http: Option<HttpServer>,
}

impl Started {
    pub(super) async fn stop(self) {
        self.server.close().await;
        #[cfg(feature = "node")]
        close(self.http).await;
        self.threads.stop().await;
    }
}

/// Starts the node, retrying for up to [`PORT_WAIT`] while a port is in use. A node that this
/// process stopped earlier may still occupy the port: a forked child keeps copies of the old node's
/// sockets until `exec`.
pub(super) async fn start_when_ports_are_free(config: NodeConfig) -> Result<Started, StartError> {
    let until = Instant::now() + PORT_WAIT;
    loop {
        let started = start_with_ports(config.clone()).await;
        let error = started.as_ref().err().and_then(StartError::bind_error);
        if error.is_none_or(|cause| cause.kind() != ErrorKind::AddrInUse) || Instant::now() > until {
            return started;
        }
        tokio::time::sleep(PORT_RETRY).await;
    }
}

/// How long startup waits for a port in use. A forked child holds inherited sockets until `exec`,
/// which can take a few hundred milliseconds on a busy host.
const PORT_WAIT: Duration = Duration::from_secs(5);
const PORT_RETRY: Duration = Duration::from_millis(100);

/// Starts the node's threads and opens its ports. On error everything is released again for the
/// next attempt.
#[cfg(feature = "node")]
async fn start_with_ports(config: NodeConfig) -> Result<Started, StartError> {
    let early = HttpServer::start(&config);
    let threads = match NodeThreads::start(config, true, Box::new(|| {})).await {
        Ok(threads) => threads,
        Err(cause) => {
            close(early.ok().flatten()).await;
            return Err(cause);
        }
    };

    let node = threads.handle();
    let cause = match early.or_else(|_| HttpServer::start(node.config())) {
        Ok(http) => match threads.listen().await {
            Ok(server) => {
                if let Some(http) = &http {
                    http.serve(node);
                }
                return Ok(Started { threads, server, http });
            }
            Err(cause) => {
                close(http).await;
                cause
            }
        },
        Err(cause) => cause,
    };

    threads.stop().await;
    Err(cause)
}

#[cfg(feature = "node")]
async fn close(http: Option<HttpServer>) {
    if let Some(http) = http {
        http.close().await;
    }
}

/// Starts the node's threads and opens its port for clients. Refuses the settings of the parts that
/// are not compiled.
#[cfg(not(feature = "node"))]
async fn start_with_ports(config: NodeConfig) -> Result<Started, StartError> {
    let settings = [
        config.http.listen.map(|_| "listen.http"),
        config.kafka.listen.map(|_| "listen.kafka"),
        config.bucket.as_ref().map(|_| "[bucket]"),
    ];
    let settings = Vec::from_iter(settings.into_iter().flatten());
    if !settings.is_empty() {
        return Err(StartError::NotCompiled { file: config.file, settings });
    }

    let threads = NodeThreads::start(config, true, Box::new(|| {})).await?;
    match threads.listen().await {
        Ok(server) => Ok(Started { threads, server }),
        Err(cause) => {
            threads.stop().await;
            Err(cause)
        }
    }
}
