//! Tells a thread of each sync that it has completed.
//!
//! One call of the log can take several syncs, for example when it rotates. A node must tell that
//! from a single sync that hangs. Syncs of other threads prove nothing about the log's thread.

use std::cell::RefCell;
use std::io;

thread_local! {
    static WATCHER: RefCell<Option<Box<dyn Fn()>>> = const { RefCell::new(None) };
}

/// Calls `watcher` after each sync of a real file or directory by the current thread.
pub fn watch_syncs(watcher: impl Fn() + 'static) {
    WATCHER.set(Some(Box::new(watcher)));
}

/// Passes on the result of a sync, after telling this thread's watcher of a success.
pub(crate) fn noted(synced: io::Result<()>) -> io::Result<()> {
    if synced.is_ok() {
        // The watcher is gone if a destructor syncs while the thread ends.
        let _ = WATCHER.try_with(|watcher| watcher.borrow().as_ref().map(|watcher| watcher()));
    }
    synced
}
