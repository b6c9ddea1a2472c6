//! The result of a queued call, for threads and for async tasks.

use std::ops::Range;
use std::panic::catch_unwind;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};

use super::{JournalError, lock};

/// A batch from [`crate::Journal::submit`] or [`crate::Journal::submit_at`]. Call
/// [`Pending::wait`], or `.await` it on any runtime.
///
/// # Cancel safety
/// Dropping it stops the waiting, not the append.
#[derive(Debug)]
#[must_use = "only the result tells whether the batch was appended"]
pub struct Pending {
    completion: Arc<Completion>,
    /// The position of the batch among all batches that share the sync.
    position: usize,
    /// The position of this future's waker in [`Completion::wakers`].
    waker_slot: Option<usize>,
}

/// The result of one operation of the writer, shared by all batches in that operation.
#[derive(Debug, Default)]
pub(super) struct Completion {
    outcome: OnceLock<Outcome>,
    wakers: Mutex<Vec<Waker>>,
}

/// The result of each call in an operation, or the error of all of them.
type Outcome = Result<Vec<CallResult>, JournalError>;
pub(super) type CallResult = Result<Range<u64>, JournalError>;

impl Pending {
    pub(super) fn new(completion: Arc<Completion>, position: usize) -> Pending {
        Pending { completion, position, waker_slot: None }
    }

    pub(super) fn refused(error: JournalError) -> Pending {
        let completion = Completion::default();
        completion.complete(Err(error));
        Pending::new(Arc::new(completion), 0)
    }

    /// Blocks until the batch is durable, and returns the numbers of its items.
    ///
    /// # Errors
    /// As [`crate::Journal::append_batch`], and [`JournalError::QueueFull`] or
    /// [`JournalError::WrongNumber`].
    pub fn wait(self) -> Result<Range<u64>, JournalError> {
        self.numbers(self.completion.outcome.wait())
    }

    fn numbers(&self, outcome: &Outcome) -> CallResult {
        outcome.as_ref().map_err(JournalError::clone)?[self.position].clone()
    }
}

impl Future for Pending {
    type Output = Result<Range<u64>, JournalError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        // `complete` sets the result before it takes this lock, so no wake-up is lost.
        let mut wakers = lock(&this.completion.wakers);
        if let Some(outcome) = this.completion.outcome.get() {
            return Poll::Ready(this.numbers(outcome));
        }

        match this.waker_slot {
            Some(slot) => wakers[slot].clone_from(context.waker()),
            None => {
                this.waker_slot = Some(wakers.len());
                wakers.push(context.waker().clone());
            }
        }
        Poll::Pending
    }
}

impl Completion {
    pub(super) fn complete(&self, outcome: Outcome) {
        self.outcome.get_or_init(|| outcome);

        let wakers = std::mem::take(&mut *lock(&self.wakers));
        for waker in wakers {
            // A waker is the program's code, and its panic must not end the journal's thread.
            let _ = catch_unwind(|| waker.wake());
        }
    }
}
