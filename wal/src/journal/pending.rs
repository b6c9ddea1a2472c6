//! The result of a queued call, for threads and for async tasks.

use std::ops::Range;
use std::panic::catch_unwind;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};

use super::{JournalError, lock};

/// A batch from [`crate::Journal::submit`]. Call [`Pending::wait`], or `.await` it on any runtime.
///
/// # Cancel safety
/// Dropping it stops the waiting, not the append.
#[derive(Debug)]
#[must_use = "only the result tells whether the batch was appended"]
pub struct Pending {
    completion: Arc<Completion>,
    /// The positions of the batch's items among all items that share the sync.
    items: Range<u64>,
    /// The position of this future's waker in [`Completion::wakers`].
    waker_slot: Option<usize>,
}

/// The result of one operation of the writer, shared by all batches in that operation.
#[derive(Debug, Default)]
pub(super) struct Completion {
    first_number: OnceLock<Result<u64, JournalError>>,
    wakers: Mutex<Vec<Waker>>,
}

impl Pending {
    pub(super) fn new(completion: Arc<Completion>, items: Range<u64>) -> Pending {
        Pending { completion, items, waker_slot: None }
    }

    pub(super) fn refused(error: JournalError) -> Pending {
        let completion = Completion::default();
        completion.complete(Err(error));
        Pending::new(Arc::new(completion), 0..0)
    }

    /// Blocks until the batch is durable, and returns the numbers of its items.
    ///
    /// # Errors
    /// As [`crate::Journal::append_batch`], and [`JournalError::QueueFull`].
    pub fn wait(self) -> Result<Range<u64>, JournalError> {
        self.numbers(self.completion.first_number.wait())
    }

    fn numbers(&self, first_number: &Result<u64, JournalError>) -> Result<Range<u64>, JournalError> {
        first_number.clone().map(|first| first + self.items.start..first + self.items.end)
    }
}

impl Future for Pending {
    type Output = Result<Range<u64>, JournalError>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        // `complete` sets the result before it takes this lock, so no wake-up is lost.
        let mut wakers = lock(&this.completion.wakers);
        if let Some(first_number) = this.completion.first_number.get() {
            return Poll::Ready(this.numbers(first_number));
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
    pub(super) fn complete(&self, first_number: Result<u64, JournalError>) {
        self.first_number.get_or_init(|| first_number);

        let wakers = std::mem::take(&mut *lock(&self.wakers));
        for waker in wakers {
            // A waker is the program's code, and its panic must not end the journal's thread.
            let _ = catch_unwind(|| waker.wake());
        }
    }
}
