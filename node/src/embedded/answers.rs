//! The answer to one batch, and the futures with which its calls await their shares.
//!
//! A channel for each call would cost an allocation, and more instructions than the record's way
//! into the log.

use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};

use graven_net::lock::lock;
use graven_replica::LogOffset;

use super::state_machine::{NodeError, Offset};

#[derive(Debug)]
struct Answer<R> {
    /// The offset of the batch's first record, once it is committed.
    first: OnceLock<LogOffset>,
    state: Mutex<State<R>>,
}

#[derive(Debug)]
enum State<R> {
    Waiting {
        /// The waker of each call, indexed by the call's number.
        wakers: Vec<Option<Waker>>,
        /// The positions of the records whose callers have stopped waiting.
        abandoned: Vec<Range<usize>>,
    },
    /// The response to each record, until its caller takes it.
    Applied(Vec<Option<R>>),
    Failed(NodeError),
}

impl<R> Answer<R> {
    /// Drops responses that nobody will take. Their destructors run without the lock.
    fn discard(&self, positions: Range<usize>) {
        for position in positions {
            let _response = match &mut *lock(&self.state) {
                State::Applied(responses) => responses[position].take(),
                State::Waiting { .. } | State::Failed(_) => return,
            };
        }
    }
}

/// The callers whose records are in one batch, in order. If this value is dropped unanswered, the
/// callers get the error that the node has stopped.
#[derive(Debug)]
pub(super) struct Callers<R> {
    answer: Arc<Answer<R>>,
    calls: usize,
    records: usize,
}

impl<R> Callers<R> {
    pub(super) fn new() -> Callers<R> {
        let state = Mutex::new(State::Waiting { wakers: Vec::new(), abandoned: Vec::new() });
        Callers { answer: Arc::new(Answer { first: OnceLock::new(), state }), calls: 0, records: 0 }
    }

    /// Adds a call whose `records` follow those of the earlier calls.
    #[inline]
    pub(super) fn join(&mut self, records: usize) -> Share<R> {
        let positions = self.records..self.records + records;
        let share = Share { answer: Arc::clone(&self.answer), call: self.calls, positions, is_done: false };
        self.calls += 1;
        self.records += records;
        share
    }

    pub(super) fn records(&self) -> usize {
        self.records
    }

    pub(super) fn on_committed(&self, first: LogOffset) {
        let _ = self.answer.first.set(first);
    }

    /// Completes all calls, with one item of `responses` for each record.
    pub(super) fn answer(self, responses: &mut impl Iterator<Item = R>) {
        self.settle(State::Applied(responses.take(self.records).map(Some).collect()));
    }

    pub(super) fn fail(self, error: &NodeError) {
        self.settle(State::Failed(error.clone()));
    }

    /// Stores `outcome` and wakes the callers. Does nothing if the batch is answered already.
    fn settle(&self, outcome: State<R>) {
        let mut state = lock(&self.answer.state);
        let State::Waiting { wakers, abandoned } = &mut *state else { return };
        let wakers = std::mem::take(wakers);
        let abandoned = std::mem::take(abandoned);
        *state = outcome;
        drop(state);

        wakers.into_iter().flatten().for_each(Waker::wake);
        for positions in abandoned {
            self.answer.discard(positions);
        }
    }
}

impl<R> Drop for Callers<R> {
    fn drop(&mut self) {
        self.settle(State::Failed(NodeError::Stopped));
    }
}

/// One call's part of its batch's answer.
#[derive(Debug)]
pub(super) struct Share<R> {
    answer: Arc<Answer<R>>,
    call: usize,
    /// The positions of the call's records in the batch.
    positions: Range<usize>,
    is_done: bool,
}

impl<R> Share<R> {
    /// Waits for the responses to all records of the call.
    pub(super) async fn responses(mut self) -> Result<Vec<R>, NodeError> {
        let take_all = |own: &mut [Option<R>]| own.iter_mut().filter_map(Option::take).collect();
        std::future::poll_fn(|context| self.poll_with(context, take_all)).await
    }

    #[inline]
    fn poll_with<T>(
        &mut self,
        context: &Context<'_>,
        take: impl FnOnce(&mut [Option<R>]) -> T,
    ) -> Poll<Result<T, NodeError>> {
        match &mut *lock(&self.answer.state) {
            State::Waiting { wakers, .. } => {
                if wakers.len() <= self.call {
                    wakers.resize(2 * self.call + 1, None);
                }
                match &mut wakers[self.call] {
                    Some(waker) => waker.clone_from(context.waker()),
                    none => *none = Some(context.waker().clone()),
                }
                Poll::Pending
            }
            State::Applied(responses) => {
                self.is_done = true;
                Poll::Ready(Ok(take(&mut responses[self.positions.clone()])))
            }
            State::Failed(error) => Poll::Ready(Err(error.clone())),
        }
    }

    fn abandon(&mut self) {
        let mut state = lock(&self.answer.state);
        let State::Waiting { wakers, abandoned } = &mut *state else {
            drop(state);
            return self.answer.discard(self.positions.clone());
        };

        abandoned.push(self.positions.clone());
        // A waker keeps its task's memory allocated.
        let _waker = wakers.get_mut(self.call).and_then(Option::take);
        drop(state);
    }
}

impl<R> Drop for Share<R> {
    #[inline]
    fn drop(&mut self) {
        if !self.is_done {
            self.abandon();
        }
    }
}

/// A proposed record. Awaiting this value returns the state machine's response.
///
/// Dropping the proposal does not cancel it.
#[derive(Debug)]
pub struct Proposal<R>(pub(super) Share<R>);

impl<R> Proposal<R> {
    /// The record's offset, once committed.
    #[must_use]
    pub fn offset(&self) -> Option<Offset> {
        self.0.answer.first.get().map(|first| first.0 + self.0.positions.start as u64)
    }
}

impl<R> Future for Proposal<R> {
    type Output = Result<R, NodeError>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_with(context, |own| own[0].take().expect("a proposal is not polled after its response"))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn each_call_gets_its_own_responses_and_offset() {
        let mut callers = Callers::new();
        let several = callers.join(3);
        let mut one = Proposal(callers.join(1));
        assert_eq!(((&mut one).now_or_never(), one.offset()), (None, None));

        callers.on_committed(LogOffset(10));
        let mut responses = 0..9;
        callers.answer(&mut responses);
        assert_eq!((one.offset(), one.now_or_never()), (Some(13), Some(Ok(3))));
        assert_eq!(several.responses().now_or_never(), Some(Ok(vec![0, 1, 2])));
        assert_eq!(responses, 4..9);
    }

    #[test]
    fn a_kept_call_keeps_no_response_of_a_dropped_one() {
        let response = Arc::new(());
        let mut callers = Callers::new();
        let [dropped_before, _kept, dropped_after] = [2, 1, 2].map(|records| callers.join(records));

        drop(dropped_before);
        callers.answer(&mut std::iter::repeat_with(|| Arc::clone(&response)));
        drop(dropped_after);
        assert_eq!(Arc::strong_count(&response), 2);
    }

    #[test]
    fn calls_that_nobody_answers_learn_that_the_node_has_stopped() {
        let proposal = Proposal(Callers::<()>::new().join(1));
        assert_eq!(proposal.now_or_never(), Some(Err(NodeError::Stopped)));
    }
}
