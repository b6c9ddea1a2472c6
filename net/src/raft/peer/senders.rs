//! The threads that encrypt and send appends.
//!
//! Such a thread runs two tasks for each of its peers: quinn's driver of the dialled append
//! connection, and the writer that feeds it. Dialling, events, control messages and all receiving
//! stay on the plane's runtime, so their order does not depend on these threads.

use std::io;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::lock::lock;

/// Up to `limit` threads, which are started as peers need them.
pub(super) struct Senders {
    limit: usize,
    threads: Mutex<Vec<SenderThread>>,
}

impl Senders {
    pub(super) fn new(limit: usize) -> Senders {
        Senders { limit, threads: Mutex::default() }
    }

    /// Chooses the thread with the fewest peers for a new peer, which counts until it drops the
    /// result. Returns `None` if there is no thread.
    pub(super) fn assign(&self) -> Option<Arc<Handle>> {
        let mut threads = lock(&self.threads);
        if threads.len() < self.limit && threads.iter().all(|thread| thread.peers() > 0) {
            match SenderThread::start() {
                Ok(thread) => threads.push(thread),
                Err(cause) => tracing::warn!("cannot start a thread that sends entries, so peers share one: {cause}"),
            }
        }

        threads.iter().min_by_key(|thread| thread.peers()).map(|thread| Arc::clone(&thread.runtime))
    }
}

impl Drop for Senders {
    fn drop(&mut self) {
        // The tasks never block, so the threads end at once.
        for SenderThread { stop, thread, .. } in lock(&self.threads).drain(..) {
            drop(stop);
            let _panic_was_printed = thread.join();
        }
    }
}

struct SenderThread {
    runtime: Arc<Handle>,
    /// Dropping this ends the thread.
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl SenderThread {
    fn start() -> io::Result<SenderThread> {
        let (stop, stopped) = oneshot::channel();
        let (report, started) = std::sync::mpsc::sync_channel(1);

        // The thread builds its runtime, because a runtime may not be dropped inside another one.
        // It needs no I/O driver: the socket is registered with the plane's runtime.
        let run = move || match Builder::new_current_thread().enable_time().build() {
            Ok(runtime) => {
                let _ = report.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(stopped);
            }
            Err(cause) => drop(report.send(Err(cause))),
        };

        let thread = std::thread::Builder::new().name("graven-send".to_owned()).spawn(run)?;
        let runtime = started.recv().map_err(io::Error::other)??;
        Ok(SenderThread { runtime: Arc::new(runtime), stop, thread })
    }

    fn peers(&self) -> usize {
        Arc::strong_count(&self.runtime) - 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peers(senders: &Senders) -> Vec<usize> {
        lock(&senders.threads).iter().map(SenderThread::peers).collect()
    }

    #[test]
    fn peers_share_a_thread_only_beyond_the_limit() {
        assert!(Senders::new(0).assign().is_none());

        let senders = Senders::new(3);
        let mut assigned = vec![senders.assign(), senders.assign()];
        assigned.remove(0);
        assigned.push(senders.assign());
        assert_eq!(peers(&senders), [1, 1], "a new member takes the thread of a removed one");

        assigned.extend((0..3).map(|_| senders.assign()));
        assert_eq!(peers(&senders), [2, 2, 1]);
    }
}
