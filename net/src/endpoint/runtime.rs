//! The tokio tasks of one QUIC endpoint, and a shutdown that frees its port.
//!
//! quinn keeps an endpoint's socket open until its last connection has drained, which takes three
//! probe timeouts after the close (RFC 9000, 10.2). That can be more than a second. Every
//! connection and stream also holds the socket, even on another tokio runtime that drops its tasks
//! later. So without an explicit shutdown, a node that restarts in the same process would find its
//! port still in use.

#[cfg(feature = "peer")]
use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
#[cfg(feature = "peer")]
use std::time::Duration;
use std::time::Instant;

use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
#[cfg(feature = "peer")]
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;

#[cfg(feature = "peer")]
use crate::endpoint::handshake_threads;
use crate::endpoint::socket::QuicSocket;
#[cfg(feature = "peer")]
use crate::limits::fair_schedule::{FairSchedule, FairTask};
use crate::lock::lock;

/// The `quinn::Runtime` of one QUIC endpoint. It runs on tokio, and tracks the endpoint's tasks and
/// socket so that a shutdown can free the port.
#[derive(Debug, Default)]
pub(crate) struct EndpointRuntime {
    tasks: Mutex<JoinSet<()>>,
    /// A channel that signals when the UDP socket is closed. The socket owns the channel's sender,
    /// so both are dropped together.
    socket: Mutex<Option<watch::Receiver<()>>>,
    /// One `FairSchedule` for each thread, which keeps a busy connection from delaying the others.
    /// New tasks are assigned to the schedules round-robin. Empty if fair scheduling is off.
    #[cfg(feature = "peer")]
    schedules: Mutex<VecDeque<Arc<FairSchedule>>>,
}

impl EndpointRuntime {
    /// A runtime with fair scheduling, so that busy connections do not delay quiet ones: see
    /// [`crate::limits::fair_schedule`].
    #[cfg(feature = "peer")]
    pub(crate) fn fair() -> EndpointRuntime {
        let threads = Handle::current().metrics().num_workers();
        let schedules = Mutex::new((0..threads).map(|_| Arc::default()).collect());
        EndpointRuntime { schedules, ..EndpointRuntime::default() }
    }

    #[cfg(feature = "peer")]
    fn next_schedule(&self) -> Option<Arc<FairSchedule>> {
        let mut schedules = lock(&self.schedules);
        let next = schedules.pop_front()?;
        schedules.push_back(next.clone());
        Some(next)
    }

    /// Spawns one of quinn's tasks on the current tokio runtime.
    pub(crate) fn spawn_here(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        let mut tasks = self.tasks();
        // Reaps finished tasks. Every closed connection leaves one behind.
        while tasks.try_join_next().is_some() {}
        // The first task that quinn spawns is the endpoint's driver. That task reads packets for
        // all connections, so it is exempt from fair scheduling.
        #[cfg(feature = "peer")]
        if !tasks.is_empty()
            && let Some(schedule) = self.next_schedule()
        {
            tasks.spawn(FairTask::new(schedule, future));
            return;
        }
        tasks.spawn(future);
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
        #[cfg(feature = "peer")]
        if let Some(timer) = handshake_threads::movable_timer(at) {
            return timer;
        }
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        #[cfg(feature = "peer")]
        let Some(future) = handshake_threads::intercept(future) else { return };
        self.spawn_here(future);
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

    /// A QUIC stream owned by a task on another tokio runtime keeps the socket open until that
    /// runtime drops its tasks.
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
