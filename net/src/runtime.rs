//! The tokio tasks of one QUIC endpoint, and a shutdown that frees its port.
//!
//! quinn keeps an endpoint's socket open until its last connection has drained, which takes three
//! probe timeouts after the close (RFC 9000, 10.2). That can be more than a second. Every
//! connection and stream also holds the socket, even on another tokio runtime that drops its tasks
//! later. So without an explicit shutdown, a node that restarts in the same process would find its
//! port still in use.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
#[cfg(feature = "peer")]
use std::time::Duration;
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::sync::watch;
use tokio::task::JoinSet;

#[cfg(feature = "peer")]
use crate::fair_schedule::{FairSchedule, FairTask};
use crate::lock::lock;
use crate::socket::QuicSocket;

/// quinn's runtime for one endpoint. It runs on tokio, and tracks the endpoint's tasks and socket
/// so that a shutdown can free the port.
#[derive(Debug, Default)]
pub(crate) struct EndpointRuntime {
    tasks: Mutex<JoinSet<()>>,
    /// A channel that closes when the UDP socket is closed, because the socket owns its sender.
    socket: Mutex<Option<watch::Receiver<()>>>,
    /// If set, the connections' tasks are scheduled fairly, so that a busy connection does not
    /// delay the others.
    #[cfg(feature = "peer")]
    schedule: Option<Arc<FairSchedule>>,
}

impl EndpointRuntime {
    /// A runtime under which connections with much to send do not delay those with little: see
    /// [`crate::fair_schedule`].
    #[cfg(feature = "peer")]
    pub(crate) fn fair() -> EndpointRuntime {
        EndpointRuntime { schedule: Some(Arc::default()), ..EndpointRuntime::default() }
    }

    /// Ends every task, and waits until the socket is closed and its port is free.
    ///
    /// The caller must have dropped its handles of the endpoint. If a stream elsewhere still holds
    /// the socket, this waits for at most [`SOCKET_CLOSE_MAX`].
    ///
    /// # Cancel safety
    /// When the future is dropped, the tasks still end, some time later.
    #[cfg(feature = "peer")]
    pub(crate) async fn shutdown(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks());
        tasks.shutdown().await;
        let Some(mut socket) = lock(&self.socket).take() else { return };
        // Nothing is ever sent on this channel: `changed` returns when the socket, which owns the
        // sender, is dropped.
        if tokio::time::timeout(SOCKET_CLOSE_MAX, socket.changed()).await.is_err() {
            tracing::warn!(
                "a connection still holds the socket of a closed port, which stays in use until the connection ends"
            );
        }
    }

    fn tasks(&self) -> MutexGuard<'_, JoinSet<()>> {
        lock(&self.tasks)
    }
}

impl Runtime for EndpointRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let mut tasks = self.tasks();
        // Reaps finished tasks: each connection has one.
        while tasks.try_join_next().is_some() {}
        #[cfg(feature = "peer")]
        if let Some(schedule) = &self.schedule
            // quinn first spawns the endpoint's own task. That task reads packets for all
            // connections, so it is exempt from fair scheduling.
            && !tasks.is_empty()
        {
            tasks.spawn(FairTask::new(schedule.clone(), future));
            return;
        }
        tasks.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        let (open, is_open) = watch::channel(());
        *lock(&self.socket) = Some(is_open);
        QuicSocket::wrap(socket, open)
    }
}

/// How long a shutdown waits for the last stream or connection to release the UDP socket. This
/// normally takes milliseconds. The limit must fit into the nine seconds that a node has to stop.
#[cfg(feature = "peer")]
const SOCKET_CLOSE_MAX: Duration = Duration::from_secs(2);

#[cfg(all(test, feature = "peer"))]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    /// A stream on another runtime holds the socket until that runtime drops its tasks.
    #[tokio::test]
    async fn shutdown_waits_for_the_last_holder_of_the_socket() {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        socket.set_nonblocking(true).unwrap();
        let address = socket.local_addr().unwrap();
        let runtime = EndpointRuntime::default();
        let held = runtime.wrap_udp_socket(socket).unwrap();
        let holder = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(100));
            drop(held);
        });
        runtime.shutdown().await;
        std::net::UdpSocket::bind(address).expect("the port is still in use");
        holder.join().unwrap();
    }
}
