//! The daemon's signal handling, on a thread of its own, so that signals work while the node opens
//! a large log or waits for a disk.

use std::io;
use std::sync::Arc;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, watch};

#[derive(Debug, Clone)]
pub(super) struct Signals {
    stop: watch::Receiver<bool>,
    pub(super) hangup: Arc<Notify>,
}

impl Signals {
    /// Listens for SIGTERM, SIGINT and SIGHUP. `at_second` runs on the second SIGTERM or SIGINT,
    /// and ends the process.
    pub(super) fn listen(at_second: impl FnOnce() + Send + 'static) -> io::Result<Signals> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let hangup = Arc::new(Notify::new());
        let (stopping, stop) = watch::channel(false);
        let signals = Signals { stop, hangup: Arc::clone(&hangup) };

        let (mut terminate, mut interrupt, mut hang_up) = {
            let _inside = runtime.enter();
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?, signal(SignalKind::hangup())?)
        };

        let listen = async move {
            loop {
                tokio::select! {
                    _ = terminate.recv() => {}
                    _ = interrupt.recv() => {}
                    _ = hang_up.recv() => {
                        hangup.notify_one();
                        continue;
                    }
                }
                if stopping.send_replace(true) {
                    return;
                }
            }
        };

        let run = move || {
            runtime.block_on(listen);
            at_second();
        };
        std::thread::Builder::new().name("graven-signals".to_owned()).spawn(run)?;
        Ok(signals)
    }

    /// Resolves on SIGTERM or SIGINT.
    pub(super) async fn stopped(&mut self) {
        // Ignore the error: the channel's sender is dropped only when a second signal ends the
        // process.
        let _ = self.stop.wait_for(|stop| *stop).await;
    }
}
