//! The threads of the HTTP port and of the Kafka port.

use std::io;
use std::num::NonZero;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::{Builder, Runtime};

/// Number of processors that the default of `limits.port_threads` leaves free for the protocol
/// thread and the log thread.
const SERIAL_THREADS: usize = 2;
/// Upper limit for the default number of threads of the HTTP or Kafka port. Additional threads
/// would only wait for the protocol thread.
const DEFAULT_THREADS_MAX: usize = 8;
/// How long the HTTP or Kafka port waits at shutdown for its threads to drop their tasks. The wait
/// is limited because a disk read may block for longer.
const STOP_MAX: Duration = Duration::from_secs(1);

/// The default of `limits.port_threads` on this machine.
pub(crate) fn default_threads() -> usize {
    threads_for(std::thread::available_parallelism().map_or(1, NonZero::get))
}

fn threads_for(processors: usize) -> usize {
    processors.saturating_sub(SERIAL_THREADS).clamp(1, DEFAULT_THREADS_MAX)
}

/// The threads that serve the connections of the HTTP port or the Kafka port. They run at normal
/// priority, because lease renewals and health checks would otherwise starve on a busy host.
#[derive(Debug, Clone, Copy)]
pub struct PortThreads {
    name: &'static str,
    count: usize,
}

impl PortThreads {
    /// Prepares `count` threads, all called `name`.
    #[must_use]
    pub fn new(name: &'static str, count: usize) -> PortThreads {
        PortThreads { name, count }
    }

    /// Runs `serve` on a new thread. When `serve` returns, the thread cancels the spawned tasks and
    /// drops `running`.
    ///
    /// # Errors
    /// The thread or its runtime cannot be started.
    pub fn start(self, serve: BoxFuture<'static, ()>, running: Box<dyn Send>) -> io::Result<JoinHandle<()>> {
        let (tell, started) = mpsc::sync_channel(1);
        let run = move || {
            let runtime = match self.runtime() {
                Ok(runtime) => runtime,
                Err(cause) => return drop(tell.send(Err(cause))),
            };
            let _ = tell.send(Ok(()));
            runtime.block_on(serve);
            // A single-threaded runtime drops its tasks on this thread, so it needs no timeout.
            runtime.shutdown_timeout(if self.count > 1 { STOP_MAX } else { Duration::ZERO });
            drop(running);
        };

        let thread = std::thread::Builder::new().name(self.name.to_owned()).spawn(run)?;
        started.recv().map_err(io::Error::other)?.map(|()| thread)
    }

    fn runtime(self) -> io::Result<Runtime> {
        if self.count > 1 {
            Builder::new_multi_thread().worker_threads(self.count).thread_name(self.name).enable_all().build()
        } else {
            Builder::new_current_thread().enable_all().build()
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier};

    use graven_net::task;

    use super::*;

    #[test]
    fn small_machines_have_one_thread_for_each_port() {
        assert_eq!([1, 2, 3, 4, 8, 64].map(threads_for), [1, 1, 1, 2, 6, 8]);
    }

    #[test]
    fn the_tasks_of_a_port_run_at_the_same_time() {
        let serve = async {
            let all = Arc::new(Barrier::new(3));
            let tasks = [(); 3].map(|()| Arc::clone(&all)).map(|all| task::spawn(async move { all.wait() }));
            futures_util::future::join_all(tasks).await;
        };
        let (running, ended) = mpsc::channel::<()>();
        PortThreads { name: "port", count: 3 }.start(Box::pin(serve), Box::new(running)).expect("started");
        assert_eq!(ended.recv_timeout(Duration::from_secs(60)), Err(mpsc::RecvTimeoutError::Disconnected));
    }
}
