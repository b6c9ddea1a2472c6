//! Runs TCP append streams on another thread than the listener's.
//!
//! With few processors, it is faster to serve these streams on the Raft thread. Passing each append
//! and its answer between two threads would cost more than the second thread gains
//! (`docs/decisions/transport.md`).

use std::io;
use std::os::fd::AsFd as _;
use std::pin::Pin;

use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::task::LocalSet;

/// A handle to a thread that serves TCP append streams; see
/// [`Server::serve_tcp_appends_on`](super::Server::serve_tcp_appends_on).
#[derive(Debug, Clone)]
pub struct TcpExecutor(mpsc::UnboundedSender<Task>);

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

impl TcpExecutor {
    /// Creates the handle, and a future that runs the streams on whichever thread polls it. The
    /// future yields to that thread's other tasks after every 61 polls of the streams' tasks.
    pub fn new() -> (TcpExecutor, impl Future<Output = ()>) {
        // The channel needs no bound of its own, because the connection limit bounds the number of
        // queued tasks.
        let (tasks, mut queue) = mpsc::unbounded_channel::<Task>();
        let streams = async move {
            let spawning = async {
                while let Some(task) = queue.recv().await {
                    tokio::task::spawn_local(task);
                }
            };
            LocalSet::new().run_until(spawning).await;
        };
        (TcpExecutor(tasks), streams)
    }

    /// Runs `task` on the executor's thread. Dropping the returned future cancels the task.
    pub(super) async fn run(&self, task: impl Future<Output = ()> + Send + 'static) {
        let (mut running, ended) = oneshot::channel::<()>();
        let task = async move {
            tokio::select! {
                biased;
                () = task => {}
                () = running.closed() => {}
            }
        };
        if self.0.send(Box::pin(task)).is_ok() {
            let _ = ended.await;
        }
    }
}

/// Moves a socket to the current thread's event loop.
pub(super) fn adopt(socket: &mut TcpStream) -> io::Result<()> {
    *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
    Ok(())
}
