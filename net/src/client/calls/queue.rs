//! A fair queue of calls, which passes progress on.
//!
//! A wait needs no timer. The calls ahead began earlier, so each ends by the waiter's deadline,
//! unless it makes progress; and then the waiter's deadline moves too.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::{PROGRESS, note_progress};
use crate::lock::lock;

#[derive(Debug)]
pub(crate) struct Queue {
    places: Arc<Semaphore>,
    /// The latest progress of any call that has left its place.
    progress: Mutex<Instant>,
}

/// A call's place at the head of a [`Queue`], until this value is dropped.
#[derive(Debug)]
pub(crate) struct Place {
    queue: Arc<Queue>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl Queue {
    pub(crate) fn new(places: usize) -> Arc<Queue> {
        Arc::new(Queue { places: Arc::new(Semaphore::new(places)), progress: Mutex::new(Instant::now()) })
    }

    /// Joins the queue now, for `places` places. Pass the future to a task of the client before the
    /// next await: the order is then that of the callers, whichever task starts first.
    pub(crate) fn line_up(self: &Arc<Queue>, places: u32) -> impl Future<Output = Place> + Send + use<> {
        // Without `unconstrained`, a task that has used up its budget would not join the queue.
        let mut acquire = Box::pin(tokio::task::unconstrained(self.places.clone().acquire_many_owned(places)));
        let first_poll = acquire.as_mut().poll(&mut Context::from_waker(Waker::noop()));

        let queue = self.clone();
        async move {
            let permit = match first_poll {
                Poll::Ready(permit) => permit,
                Poll::Pending => acquire.await,
            };
            note_progress(*lock(&queue.progress));
            // The semaphore is never closed.
            Place { queue, _permit: permit.ok() }
        }
    }

    /// Whether a call would get a place at once.
    pub(crate) fn has_room(&self) -> bool {
        self.places.available_permits() > 0
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let _ = PROGRESS.try_with(|own| {
            let mut progress = lock(&self.queue.progress);
            *progress = own.get().max(*progress);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::{as_call, progress};
    use super::*;

    #[tokio::test]
    async fn a_waiter_follows_those_who_lined_up_before_it_and_inherits_their_progress() {
        let queue = Queue::new(1);
        let began = Instant::now();
        let later = began + Duration::from_secs(60);
        let [first, cancelled, last] = [(); 3].map(|()| queue.line_up(1));
        drop(cancelled);

        let waiter = as_call(began, async {
            last.await;
            progress()
        });
        let holder = as_call(began, async {
            let _place = first.await;
            note_progress(later);
        });
        assert_eq!(tokio::join!(waiter, holder).0, later);
    }
}
