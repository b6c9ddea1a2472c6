//! A runtime whose tasks do not run until it is released.
//!
//! A client loads its certificates when it is created, and then dials at once. On this runtime, a
//! benchmark can create its clients before the clock starts, and still time all their connecting.

use std::sync::{Arc, OnceLock};

use tokio::runtime::{Builder, Handle, Runtime};

use crate::error::{CliResult, Failure};

/// Dropping this value ends the runtime's tasks.
pub(super) struct HeldRuntime {
    /// `None` only during the drop.
    runtime: Option<Runtime>,
    pub(super) handle: Handle,
    released: Arc<OnceLock<()>>,
}

impl HeldRuntime {
    /// Creates a runtime with as many threads as the current one.
    pub(super) fn new() -> CliResult<HeldRuntime> {
        let released = Arc::new(OnceLock::new());
        let for_threads = Arc::clone(&released);
        let runtime = Builder::new_multi_thread()
            .worker_threads(Handle::current().metrics().num_workers())
            .on_thread_start(move || *for_threads.wait())
            .enable_all()
            .build()
            .map_err(|error| Failure::io("start threads", &error))?;
        Ok(HeldRuntime { handle: runtime.handle().clone(), runtime: Some(runtime), released })
    }

    pub(super) fn release(&self) {
        self.released.get_or_init(|| ());
    }
}

impl Drop for HeldRuntime {
    fn drop(&mut self) {
        self.release();
        // A plain drop would block, which tokio forbids inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_runs_only_after_the_release() {
        let held = HeldRuntime::new().expect("threads");
        let released = Arc::clone(&held.released);
        let task = held.handle.spawn(async move { released.get().is_some() });

        held.release();

        assert!(task.await.expect("the task ends"));
    }
}
