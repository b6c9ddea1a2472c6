//! Runs the embedding program's code, which may block or panic.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use tokio::runtime::Handle;

/// Runs `future` on this thread, while the workers of `runtime` drive its timers and sockets.
///
/// Unlike within [`Handle::block_on`], tokio does not regard the thread as asynchronous. So the
/// state machine may call `blocking_write`, `blocking_send`, or `block_on` of any runtime.
pub(super) fn block_on<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let _entered = runtime.enter();
    let wakeup = Arc::new(Wakeup { is_due: AtomicBool::new(false), thread: std::thread::current() });
    let waker = Waker::from(Arc::clone(&wakeup));

    let mut future = std::pin::pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        while !wakeup.is_due.swap(false, Ordering::Acquire) {
            std::thread::park();
        }
    }
}

/// A waker that unparks the thread. It holds no lock, on which the woken thread could block.
struct Wakeup {
    /// Keeps the wakeup even if a machine that blocks has consumed the thread's `unpark`.
    is_due: AtomicBool,
    thread: Thread,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.is_due.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

/// The message of a caught panic.
pub(super) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}
