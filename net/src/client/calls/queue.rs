//! A fair queue of calls, which passes progress on.
//!
//! A call's first queue needs no timer. The calls ahead began earlier, so each ends by the waiter's
//! deadline, unless it gets an answer; and then the waiter's deadline moves too.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::{PROGRESS, note_progress, progress};
use crate::lock::lock;

#[derive(Debug)]
pub(crate) struct Queue {
    places: Arc<Semaphore>,
    /// The latest answer to any call that has left its place.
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

    /// Like [`Queue::line_up`], for a call that may be older than those ahead of it. `None` once it
    /// has made no progress for `timeout`.
    pub(crate) fn line_up_within(
        self: &Arc<Queue>,
        timeout: Duration,
    ) -> impl Future<Output = Option<Place>> + Send + use<> {
        let turn = self.line_up(1);
        let queue = self.clone();
        async move {
            let mut turn = pin!(turn);
            while progress().elapsed() < timeout {
                match timeout_at(progress() + timeout, &mut turn).await {
                    Ok(place) => return Some(place),
                    Err(_) => note_progress(*lock(&queue.progress)),
                }
            }
            None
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
            *progress = own.get().answered.unwrap_or(*progress).max(*progress);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::as_call;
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

    #[tokio::test]
    async fn a_newer_call_without_an_answer_extends_no_deadline() {
        let queue = Queue::new(1);
        let began = Instant::now();
        as_call(began + Duration::from_secs(3600), async { drop(queue.line_up(1).await) }).await;

        let _ahead = queue.line_up(1).await;
        let waiter = as_call(began, queue.line_up_within(Duration::from_millis(20)));
        assert!(matches!(timeout_at(began + Duration::from_secs(60), waiter).await, Ok(None)));
    }
}
