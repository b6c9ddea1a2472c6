//! Runs the embedding program's code, which may block or panic.

use std::any::Any;
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::task::{Context, Poll, Wake, Waker};

use tokio::runtime::Handle;

/// Runs `future` on this thread, while the workers of `runtime` drive its timers and sockets.
///
/// Unlike within [`Handle::block_on`], tokio does not regard the thread as asynchronous. So the
/// state machine may call `blocking_write`, `blocking_send`, or `block_on` of any runtime.
pub(super) fn block_on<T>(runtime: &Handle, future: impl Future<Output = T>) -> T {
    let _entered = runtime.enter();
    let (wake, woken) = sync_channel(1);
    let waker = Waker::from(Arc::new(Wakeup(wake)));

    let mut future = std::pin::pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
            return output;
        }
        // Cannot fail, because `waker` holds the sender.
        let _ = woken.recv();
    }
}

/// Wakes through a channel. With `Thread::unpark`, a machine that blocks could consume the wakeup.
struct Wakeup(SyncSender<()>);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        // If the channel is full, a wakeup is pending already.
        let _ = self.0.try_send(());
    }
}

/// The message of a caught panic.
pub(super) fn panic_text(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}
