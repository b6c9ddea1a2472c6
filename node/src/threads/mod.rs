//! A node's threads.
//!
//! | thread | work |
//! |---|---|
//! | protocol | the replica and the peers' endpoint ([`self::protocol`]) |
//! | send | encrypts and sends entries to followers ([`graven_net::peer`]) |
//! | tables | checkpoints and reports, from copies of the tables (`protocol::background`) |
//! | log | writes and syncs ([`self::log`]) |
//! | load | reads old entries for followers ([`self::load`]) |
//! | scrub | verifies sealed segments and repairs damage ([`self::scrub`]) |
//! | archive | writes, fetches and deletes archive files ([`self::archive`]) |
//! | bucket | uploads the log and the archive ([`self::bucket`]) |
//! | http, kafka | the ports' connections ([`self::port`]) |
//!
//! The clients' endpoint ([`crate::service`]) runs beside them on its own runtime.

pub(crate) mod archive;
mod archive_surveys;
#[cfg(feature = "s3")]
pub(crate) mod bucket;
pub(crate) mod load;
pub(crate) mod log;
mod peer_watch;
pub(crate) mod port;
pub(crate) mod protocol;
pub(crate) mod scrub;
mod turn;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use graven_net::backoff::Backoff;
use graven_net::task::Supervisor;
use tokio::sync::watch;
use tracing::error;

use crate::errors::StartError;

/// The first pause before a thread restarts its work after a panic. Each further panic doubles the
/// pause, up to `RESTART_PAUSE_MAX`.
const RESTART_PAUSE_MIN: Duration = Duration::from_secs(1);
const RESTART_PAUSE_MAX: Duration = Duration::from_secs(60);
/// How often a thread that pauses after a panic checks whether the node is stopping.
const STOP_CHECK_EVERY: Duration = Duration::from_millis(50);

/// The default of `limits.sender_threads` on this machine.
pub(crate) fn default_sender_threads() -> usize {
    sender_threads_for(std::thread::available_parallelism().map_or(1, usize::from))
}

/// On two processors, further threads would only add switches. Eight cover six voters and some
/// learners.
fn sender_threads_for(processors: usize) -> usize {
    if processors > 2 { (processors - 1).min(8) } else { 0 }
}

/// Starts a thread. The caller's [`Supervisor`], if it has one, learns of the thread's panic.
pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, StartError> {
    let supervisor = Supervisor::current();
    let supervised = move || {
        let _guard = supervisor.as_ref().map(Supervisor::guard);
        run();
    };
    std::thread::Builder::new().name(name.to_owned()).spawn(supervised).map_err(StartError::Thread)
}

/// Calls `run` until it returns without a panic, or the node stops. `report` gets the problem to
/// show during each pause.
///
/// Use this for work that can rebuild its state from the replica and the disk, and that runs mostly
/// on the leader. Without the restart, a bug in such work would crash the leader, and then each new
/// leader in turn.
fn restart_after_panics(stopped: &watch::Receiver<bool>, report: impl Fn(String), mut run: impl FnMut()) {
    let mut backoff = Backoff::new(RESTART_PAUSE_MIN, RESTART_PAUSE_MAX);
    while !*stopped.borrow() && catch_unwind(AssertUnwindSafe(&mut run)).is_err() {
        let pause = backoff.next_pause();
        let thread = std::thread::current();
        let name = thread.name().unwrap_or_default();
        let problem =
            format!("the thread {name} has panicked, and starts again in {} s; report this bug", pause.as_secs());
        error!("{problem}");
        report(problem);

        let until = Instant::now() + pause;
        while Instant::now() < until && !*stopped.borrow() {
            std::thread::sleep(STOP_CHECK_EVERY);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::errors::Fatal;

    #[test]
    fn only_machines_with_more_than_two_processors_have_sender_threads() {
        assert_eq!([1, 2, 3, 4, 64].map(sender_threads_for), [0, 0, 2, 3, 8]);
    }

    #[tokio::test]
    async fn the_panic_of_a_thread_becomes_a_fatal_error_that_names_it() {
        let supervisor = Supervisor::default();
        let (fatal, errors) = std::sync::mpsc::channel();
        supervisor.on_panic(move || drop(fatal.send(Fatal::panicked())));

        let thread = supervisor.scope(async { spawn("doomed", || panic!("a bug")) }).await;
        assert!(thread.expect("started").join().is_err());
        let said = errors.try_recv().expect("reported").to_string();
        assert!(said.starts_with("a background task has panicked on the thread doomed"), "{said}");
    }

    #[test]
    fn work_that_panics_is_reported_and_starts_again() {
        let problems = RefCell::new(Vec::new());
        let mut runs = 0;
        let run = || {
            runs += 1;
            assert!(runs > 1, "a bug");
        };
        restart_after_panics(&watch::channel(false).1, |problem| problems.borrow_mut().push(problem), run);

        assert_eq!(runs, 2);
        assert!(matches!(&problems.borrow()[..], [problem] if problem.contains("starts again in 1 s")));
    }
}
