//! Keeps a large request from holding a thread that serves other requests too.
//!
//! A single long step, such as parsing a body, moves to another thread with [`compute`]. A loop
//! whose steps are short lets other tasks run with a [`Pace`].

use graven_frame::{Group, RECORD_HEADER_BYTES};
use graven_net::server::Failure;
use graven_net::task;
use graven_protocol::streams::is_of_stream;
use graven_replica::features::streams::survey::survey;

use crate::context::NodeContext;
use crate::disk::calls::with_permit;
use crate::handle::NodeHandle;

/// The largest input that is processed on the caller's thread. It takes about a millisecond, even
/// as tiny records in JSON.
pub(crate) const INLINE_BYTES: usize = 64 << 10;

/// Runs `work`, whose duration grows with `bytes`. Large work runs on another thread.
///
/// # Errors
/// The node is stopping.
pub(crate) async fn compute<T: Send + 'static>(
    context: &NodeContext,
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Failure> {
    if bytes <= INLINE_BYTES { Ok(work()) } else { with_permit(&context.clients.computations, work).await }
}

/// Surveys an append of many records to a stream on another thread, so that the protocol thread
/// finds the result in it.
///
/// # Errors
/// The node is stopping.
pub(crate) async fn survey_if_large(context: &NodeContext, group: &Group) -> Result<(), Failure> {
    let bytes = group.header().count as usize * RECORD_HEADER_BYTES;
    if bytes > INLINE_BYTES && group.header().fence.is_some_and(is_of_stream) {
        let copy = group.clone();
        let found = task::boxed(compute(context, bytes, move || survey(&copy))).await?;
        group.cached_survey().get_or_init(|| found);
    }
    Ok(())
}

impl NodeHandle {
    /// Runs `work`, whose duration grows with `bytes`. Large work runs on another thread.
    ///
    /// # Errors
    /// The node is stopping.
    pub fn compute<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = Result<T, Failure>> + Send {
        compute(&self.context, bytes, work)
    }
}

/// Lets the other tasks of a thread run whenever a task has handled a number of bytes.
#[derive(Debug)]
pub struct Pace {
    turn_bytes: usize,
    handled_bytes: usize,
}

impl Pace {
    /// A pace that yields after every `turn_bytes`.
    #[must_use]
    pub fn new(turn_bytes: usize) -> Pace {
        Pace { turn_bytes, handled_bytes: 0 }
    }

    /// Counts handled bytes.
    pub fn add(&mut self, bytes: usize) {
        self.handled_bytes += bytes;
    }

    /// Yields if the task has used up its turn. Cancel safe.
    pub async fn maybe_yield(&mut self) {
        if self.handled_bytes >= self.turn_bytes {
            self.handled_bytes = 0;
            // A plain yield ends at the next poll, and hyper polls a response body again at once.
            // Another task's yield lasts until the runtime has looked at its sockets.
            let _ = task::spawn(tokio::task::yield_now()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn another_poll_does_not_end_a_yield() {
        let mut pace = Pace::new(10);
        pace.add(9);
        assert!(pace.maybe_yield().now_or_never().is_some());

        pace.add(1);
        let mut yielding = pin!(pace.maybe_yield());
        for _ in 0..3 {
            assert!(yielding.as_mut().now_or_never().is_none());
        }
        yielding.await;
    }
}
