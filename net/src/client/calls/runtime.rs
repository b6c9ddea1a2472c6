//! The tokio runtime on which a client was made. It runs all of the client's tasks, and may pause
//! or end while the client is in use.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use graven_protocol::{ErrorCode, Failure, Outcome};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::sleep;

use crate::client::since_boot;
use crate::lock::lock;
use crate::task::{self, JoinHandle};

/// How often a task of the client shows that the runtime runs.
const PULSE: Duration = Duration::from_secs(1);
/// After a longer pause, nodes may have dropped the client's connections: their idle timeout is
/// 5 s, and the last keep-alive may have been 1.5 s old.
const PAUSE_MAX: Duration = Duration::from_millis(3400);

#[derive(Debug)]
pub(crate) struct ClientRuntime {
    handle: Handle,
    timeout: Duration,
    has_ended: AtomicBool,
    pulses: AtomicU64,
    /// When the client was last seen to run, on a clock that includes a suspension of the host.
    seen: Mutex<Duration>,
}

impl ClientRuntime {
    pub(crate) fn current(timeout: Duration) -> ClientRuntime {
        ClientRuntime {
            handle: Handle::current(),
            timeout,
            has_ended: AtomicBool::new(false),
            pulses: AtomicU64::new(0),
            seen: Mutex::new(since_boot()),
        }
    }

    pub(crate) fn spawn<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        task::spawn_on(&self.handle, Box::pin(work))
    }

    pub(crate) fn on_end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
    }

    /// Refuses a call if the runtime has ended.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.has_ended.load(Ordering::SeqCst) { Err(vanished(Outcome::Refused)) } else { Ok(()) }
    }

    pub(crate) async fn next_pulse(&self) {
        sleep(PULSE).await;
        self.pulses.fetch_add(1, Ordering::Relaxed);
    }

    /// Calls `recover` if the client has not run for a while. Other threads wait for that call.
    pub(crate) fn after_pause(&self, recover: impl FnOnce()) {
        let mut seen = lock(&self.seen);
        let now = since_boot();
        if now.saturating_sub(std::mem::replace(&mut seen, now)) > PAUSE_MAX {
            recover();
        }
    }

    /// Awaits the `result` of a task of the client. Fails if the caller's runtime runs for the
    /// whole timeout while the client's does not, as a runtime without worker threads can.
    pub(crate) async fn result_of<T>(&self, result: impl Future<Output = T>) -> Result<T, Failure> {
        if self.handle.runtime_flavor() != RuntimeFlavor::CurrentThread || Handle::try_current().is_err() {
            return Ok(result.await);
        }
        // Boxed, so that the usual caller's future holds no timer.
        Box::pin(self.unless_at_standstill(result)).await
    }

    async fn unless_at_standstill<T>(&self, result: impl Future<Output = T>) -> Result<T, Failure> {
        let standstill = async {
            let mut seen = None;
            while seen != Some(self.pulses.load(Ordering::Relaxed)) {
                seen = Some(self.pulses.load(Ordering::Relaxed));
                sleep(self.timeout).await;
                // If both runtimes were paused, this gives the overdue pulse time to run.
                sleep(PULSE + PULSE / 2).await;
            }
        };
        tokio::select! {
            biased;
            result = result => Ok(result),
            () = standstill => Err(Failure::unknown(ErrorCode::Timeout, "the tokio runtime on which the client was made does not run")),
        }
    }
}

/// The failure of a call whose task has vanished.
pub(crate) fn vanished(outcome: Outcome) -> Failure {
    let message = "the tokio runtime on which the client was made has ended; connect again on a running one";
    Failure { outcome, ..Failure::refused(ErrorCode::Unavailable, message) }
}
