//! Runs a listener's TLS handshakes on threads of their own, so that they do not hold up the
//! connected clients.
//!
//! quinn does most of a handshake's cryptography in the connection's task, which it spawns when the
//! connection is accepted. That task is intercepted, and polled here until the handshake ends. Then
//! it moves to the listener's runtime, together with its timer.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use futures_core::future::BoxFuture;
use quinn::{AsyncTimer, Connection, ConnectionError, Incoming, ServerConfig};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;
use tokio::time::{Sleep, sleep_until};

use crate::endpoint::runtime::EndpointRuntime;

type Task = BoxFuture<'static, ()>;

tokio::task_local! {
    /// Set only while [`HandshakeThreads::accept`] runs. Captures the connection task that quinn
    /// spawns during that call.
    static SPAWNED: Cell<Option<Task>>;
}

/// The threads for the handshakes of one listener. They end when this value is dropped.
#[derive(Debug)]
pub(crate) struct HandshakeThreads {
    /// The runtime of the handshake threads. `None` only while this struct is being dropped.
    threads: Option<Runtime>,
    /// The runtime that serves established connections.
    listener: Handle,
    endpoint: Arc<EndpointRuntime>,
}

impl HandshakeThreads {
    /// Starts the threads for a listener that runs on the current runtime.
    pub(crate) fn start(endpoint: Arc<EndpointRuntime>) -> io::Result<HandshakeThreads> {
        let listener = Handle::current();
        let threads = Builder::new_multi_thread()
            .worker_threads(listener.metrics().num_workers().min(THREADS_MAX))
            .thread_name("graven-tls")
            .enable_time()
            .build()?;
        Ok(HandshakeThreads { threads: Some(threads), listener, endpoint })
    }

    /// Runs `handshake` on the handshake threads. Dropping the returned future cancels it.
    pub(crate) async fn run<T: Send + 'static>(&self, handshake: BoxFuture<'static, Option<T>>) -> Option<T> {
        let mut task = JoinSet::new();
        task.spawn_on(handshake, self.threads.as_ref()?.handle());
        task.join_next().await?.ok()?
    }

    /// Accepts a QUIC connection and completes its handshake, all in the calling task. If `config`
    /// is set, it overrides the endpoint's settings. `None` if the first packet is refused.
    pub(crate) async fn accept(
        &self,
        incoming: Incoming,
        config: Option<Arc<ServerConfig>>,
    ) -> Option<Result<Connection, ConnectionError>> {
        let handshake = async {
            let connecting = match config {
                Some(config) => incoming.accept_with(config),
                None => incoming.accept(),
            };
            let mut borrowed = BorrowedTask { task: SPAWNED.with(Cell::take), threads: self };
            let mut connecting = connecting.ok()?;
            let ended = poll_fn(|context| {
                borrowed.poll(context);
                Pin::new(&mut connecting).poll(context)
            });
            Some(ended.await)
        };
        SPAWNED.scope(Cell::new(None), handshake).await
    }
}

impl Drop for HandshakeThreads {
    fn drop(&mut self) {
        // Dropping the runtime normally would block, which tokio forbids inside a task.
        if let Some(threads) = self.threads.take() {
            threads.shutdown_background();
        }
    }
}

/// quinn's task for a connection, while it is polled on a handshake thread. On drop, the task moves
/// to the listener's runtime. It moves even after a failed handshake, because it still has to close
/// the connection.
struct BorrowedTask<'a> {
    task: Option<Task>,
    threads: &'a HandshakeThreads,
}

impl BorrowedTask<'_> {
    fn poll(&mut self, context: &mut Context<'_>) {
        // The task is moved out of `self.task` while it is polled, so that it is not polled again
        // after a panic.
        if let Some(mut task) = self.task.take()
            && task.as_mut().poll(context).is_pending()
        {
            self.task = Some(task);
        }
    }
}

impl Drop for BorrowedTask<'_> {
    fn drop(&mut self) {
        if let Some(task) = self.task.take() {
            let _entered = self.threads.listener.enter();
            self.threads.endpoint.spawn_here(task);
        }
    }
}

/// Captures a task that quinn spawns during [`HandshakeThreads::accept`]. Any other task is handed
/// back to the caller.
pub(crate) fn intercept(task: Task) -> Option<Task> {
    if !is_in_handshake() {
        return Some(task);
    }
    SPAWNED.with(|spawned| spawned.set(Some(task)));
    None
}

/// Creates a timer that can move between runtimes, if called from within
/// [`HandshakeThreads::accept`]. Returns `None` otherwise.
pub(crate) fn movable_timer(at: Instant) -> Option<Pin<Box<dyn AsyncTimer>>> {
    is_in_handshake().then(|| Box::pin(MovableTimer { sleep: Box::pin(sleep_until(at.into())), has_moved: false }) as _)
}

fn is_in_handshake() -> bool {
    SPAWNED.try_with(|_| ()).is_ok()
}

/// A timer that moves with its task to the listener's runtime. A plain tokio timer would stay bound
/// to the runtime that created it.
#[derive(Debug)]
struct MovableTimer {
    sleep: Pin<Box<Sleep>>,
    has_moved: bool,
}

impl AsyncTimer for MovableTimer {
    fn reset(mut self: Pin<&mut Self>, at: Instant) {
        self.sleep.as_mut().reset(at.into());
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if !self.has_moved && !is_in_handshake() {
            self.sleep = Box::pin(sleep_until(self.sleep.deadline()));
            self.has_moved = true;
        }
        Future::poll(self.sleep.as_mut(), context)
    }
}

/// Maximum number of handshake threads: one for QUIC and one for TCP.
const THREADS_MAX: usize = 2;
