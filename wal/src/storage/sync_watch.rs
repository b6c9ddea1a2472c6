//! Reports the syncs of real files and directories.
//!
//! One call of the log can take several syncs, for example when it rotates. A node must tell that
//! from a single sync that hangs. It watches only the log's thread, because syncs of other threads
//! prove nothing about that one. A benchmark times the syncs of all threads.

use std::cell::RefCell;
use std::io;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

thread_local! {
    static WATCHER: RefCell<Option<Box<dyn Fn()>>> = const { RefCell::new(None) };
}

static TIMER: OnceLock<fn(Duration)> = OnceLock::new();

/// Calls `watcher` after each sync of a real file or directory by the current thread.
pub fn watch_syncs(watcher: impl Fn() + 'static) {
    WATCHER.set(Some(Box::new(watcher)));
}

/// Calls `timer` with the duration of each sync of a real file or directory, on the thread that
/// made the sync. A process has one timer: later calls have no effect.
pub fn time_syncs(timer: fn(Duration)) {
    TIMER.get_or_init(|| timer);
}

/// Runs `sync`, and reports a success to the timer and to this thread's watcher.
pub(crate) fn watched(sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let timing = TIMER.get().map(|timer| (timer, Instant::now()));
    sync()?;

    if let Some((timer, began)) = timing {
        timer(began.elapsed());
    }
    // The watcher is gone if a destructor syncs while the thread ends.
    let _ = WATCHER.try_with(|watcher| watcher.borrow().as_ref().map(|watcher| watcher()));
    Ok(())
}
