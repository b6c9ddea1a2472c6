//! The thread that serves clients whose connections other nodes forward to this node.

use graven_net::task::boxed;
use tokio::runtime::{Builder, Runtime};
use tracing::warn;

/// A separate thread, started on first use, that serves clients whose connections other nodes
/// forward to this node.
///
/// The protocol thread is unsuitable, because requests may block on the disk. The regular client
/// thread is unsuitable too, because clients may be forwarded precisely when that thread hangs.
#[derive(Default)]
pub(super) struct ForwardingThread {
    runtime: Option<Runtime>,
}

impl ForwardingThread {
    /// Runs `serve` on the forwarding thread, starting the thread if necessary. If the thread
    /// cannot be started, `serve` is dropped and its client retries.
    pub(super) fn spawn(&mut self, serve: impl Future<Output = ()> + Send + 'static) {
        if self.runtime.is_none() {
            let started =
                Builder::new_multi_thread().worker_threads(1).thread_name("graven-forward").enable_all().build();
            self.runtime = started.map_err(|cause| warn!("cannot start a thread for forwarded clients: {cause}")).ok();
        }
        if let Some(runtime) = &self.runtime {
            drop(runtime.spawn(boxed(serve)));
        }
    }
}

impl Drop for ForwardingThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
