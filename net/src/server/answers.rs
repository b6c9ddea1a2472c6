//! The queue of answers that a node sends on one append stream, and the count of unanswered
//! appends.

use std::sync::{Arc, Mutex};

use bytes::BytesMut;
use graven_protocol::append::{ANSWER_BYTES, Ack, Answer, Rejection, encode_answer};
use graven_protocol::{ErrorCode, Failure};
use tokio::sync::Notify;

use super::client_limits::UNTRUSTED_GROUPS;
use crate::byte_budget::Charge;
use crate::lock::lock;

/// The handle with which the service answers one append, from any thread. Answering spawns no task
/// and allocates no memory.
#[derive(Debug)]
pub struct AppendReply {
    answers: Arc<Answers>,
    /// Counts the append's bytes against three memory limits until the append is answered: the
    /// connection's, the client's and the node's limit.
    _charges: [Charge; 3],
    client: u64,
    session: u64,
    sequence: u64,
    answered: bool,
    /// If set, this failure is sent to the client instead of a `conflict` answer from the service:
    /// see [`AppendReply::refuse_with`].
    refusal: Option<Box<Failure>>,
}

impl AppendReply {
    /// Answers the append. The answer is sent in one write together with all other answers that are
    /// ready.
    pub fn done(self, result: Result<Ack, Rejection>) {
        drop(self.done_deferred(result));
    }

    /// Queues the answer without waking the task that sends it. Dropping the returned value wakes
    /// that task, so a caller can queue several answers and have them sent in one write.
    ///
    /// Returns `None` if no wake-up is needed, because earlier answers are still queued.
    pub fn done_deferred(mut self, result: Result<Ack, Rejection>) -> Option<DeferredWake> {
        self.answer(result)
    }

    /// A number, from 1, that identifies the appending client on this node. All connections of a
    /// client share the number. A client that disconnects completely may get a new number.
    #[must_use]
    pub fn client(&self) -> u64 {
        self.client
    }

    /// The id of the append's session, which is the index of the log entry that opened the session.
    #[must_use]
    pub fn session(&self) -> u64 {
        self.session
    }

    /// The append's sequence number within its session, from 1.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Makes this reply send `refusal` if the service answers `conflict`. Other answers are
    /// unchanged.
    pub(super) fn refuse_with(mut self, refusal: Failure) -> AppendReply {
        self.refusal = Some(Box::new(refusal));
        self
    }

    fn answer(&mut self, mut result: Result<Ack, Rejection>) -> Option<DeferredWake> {
        self.answered = true;
        if let Err(Rejection::Failed(failure)) = &mut result
            && failure.code == ErrorCode::Conflict
            && let Some(refusal) = self.refusal.take()
        {
            *failure = *refusal;
        }

        let must_wake = self.answers.push(Answer { session: self.session, sequence: self.sequence, result });
        must_wake.then(|| DeferredWake(self.answers.clone()))
    }
}

impl Drop for AppendReply {
    fn drop(&mut self) {
        if !self.answered {
            // The service dropped this handle without answering because it is shutting down, so the
            // append may or may not be stored. The client can retry safely, because its session
            // detects duplicates.
            drop(self.answer(Err(Rejection::Unsure)));
        }
    }
}

/// When dropped, wakes the task that sends the queued answers of an append stream.
#[derive(Debug)]
#[must_use = "if it is dropped at once, each answer is sent alone"]
pub struct DeferredWake(Arc<Answers>);

impl Drop for DeferredWake {
    fn drop(&mut self) {
        self.0.ready.notify_one();
    }
}

/// The answers of one append stream, in the order in which the service returned them.
#[derive(Debug, Default)]
pub(super) struct Answers {
    state: Mutex<State>,
    ready: Notify,
    /// Wakes [`Answers::room`] when the stream's limits may allow reading another append. That is
    /// the case after answers were sent, or after an append was accepted.
    room_changed: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Encoded answers that are ready to be sent.
    buffer: BytesMut,
    unanswered: usize,
    /// Number of appends refused because of a client error. [`Answers::room`] and
    /// [`Answers::take_refused`] reset this count.
    refused: u32,
    /// Whether the most recently answered append was accepted. While this is false, the stream is
    /// limited to a few unanswered appends.
    trusted: bool,
    /// No more appends will be read from the stream.
    complete: bool,
    /// The client has stopped reading, so answers are discarded.
    closed: bool,
}

impl State {
    fn has_room(&self) -> bool {
        let max_unanswered = if self.trusted { usize::MAX } else { UNTRUSTED_GROUPS };
        self.unanswered < max_unanswered && self.buffer.len() + self.unanswered * ANSWER_BYTES < UNREAD_BYTES_MAX
    }
}

/// Maximum total size of the unsent answers of one append stream, including the future answers to
/// pending appends. That is about 20,000 answers, more than a busy client has in flight. The limit
/// stops a client that appends without reading answers.
const UNREAD_BYTES_MAX: usize = 1 << 20;

impl Answers {
    /// Counts one more unanswered append, and returns the handle that answers it.
    pub(super) fn reply(
        self: &Arc<Self>,
        client: u64,
        session: u64,
        sequence: u64,
        charges: [Charge; 3],
    ) -> AppendReply {
        lock(&self.state).unanswered += 1;
        AppendReply {
            answers: self.clone(),
            _charges: charges,
            client,
            session,
            sequence,
            answered: false,
            refusal: None,
        }
    }

    /// Queues a rejection of the whole append stream. On the wire it is an answer with session 0
    /// and sequence 0.
    pub(super) fn push_for_stream(&self, rejection: Rejection) {
        lock(&self.state).unanswered += 1;
        self.push(Answer { session: 0, sequence: 0, result: Err(rejection) });
        self.ready.notify_one();
    }

    /// Signals that no more appends will arrive. [`Answers::next`] ends once all received appends
    /// are answered.
    pub(super) fn finish(&self) {
        lock(&self.state).complete = true;
        self.ready.notify_one();
    }

    /// Discards all answers, because the client has stopped reading them.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.closed = true;
        state.buffer = BytesMut::new();
    }

    /// Waits until the stream is below its limits on unanswered appends and unsent answers. Returns
    /// the number of appends refused since the last call.
    pub(super) async fn room(&self) -> u32 {
        loop {
            {
                let mut state = lock(&self.state);
                if state.has_room() {
                    return std::mem::take(&mut state.refused);
                }
            }
            self.room_changed.notified().await;
        }
    }

    /// Returns the number of refused appends, and resets that count. [`Answers::room`] also resets
    /// the count.
    pub(super) fn take_refused(&self) -> u32 {
        std::mem::take(&mut lock(&self.state).refused)
    }

    /// Waits for at least one answer, and takes all queued answers. `None` when all appends are
    /// answered and no more will arrive.
    pub(super) async fn next(&self) -> Option<BytesMut> {
        loop {
            {
                let mut state = lock(&self.state);
                if !state.buffer.is_empty() {
                    self.room_changed.notify_one();
                    return Some(std::mem::take(&mut state.buffer));
                }
                if state.complete && state.unanswered == 0 {
                    return None;
                }
            }
            self.ready.notified().await;
        }
    }

    /// Queues an answer. Returns whether the task that sends answers must be woken.
    fn push(&self, answer: Answer) -> bool {
        let mut state = lock(&self.state);
        state.unanswered = state.unanswered.saturating_sub(1);
        let is_refused = matches!(answer.result, Err(Rejection::Gap { .. } | Rejection::Failed(_)));
        state.refused = state.refused.saturating_add(u32::from(is_refused));

        let may_have_room = !state.trusted && (answer.result.is_ok() || state.unanswered == 0);
        state.trusted = answer.result.is_ok() || state.trusted && !is_refused;
        if may_have_room {
            self.room_changed.notify_one();
        }

        if state.closed {
            return false;
        }

        let must_wake = state.buffer.is_empty();
        encode_answer(&answer, &mut state.buffer);
        must_wake
    }
}

#[cfg(test)]
mod tests {
    use graven_protocol::append::decode_answer;

    use super::*;
    use crate::byte_budget::ByteBudget;

    fn decoded(mut bytes: BytesMut) -> Vec<(u64, bool)> {
        std::iter::from_fn(|| decode_answer(&mut bytes).unwrap())
            .map(|answer| (answer.sequence, answer.result.is_ok()))
            .collect()
    }

    #[tokio::test]
    async fn ready_answers_are_sent_together_and_dropped_replies_are_answered() {
        let (answers, budget) = (Arc::new(Answers::default()), ByteBudget::new(100));
        let mut replies = Vec::new();
        for sequence in 1..=3 {
            let charges = [budget.charge(10).await, budget.charge(10).await, budget.charge(10).await];
            replies.push(answers.reply(1, 7, sequence, charges));
        }
        assert_eq!(budget.used(), 90);
        answers.finish();
        let ack = Ack { first: 0, last: 0, records: 1, term: 1, timestamp: 1 };
        let lost = replies.pop();
        replies.into_iter().for_each(|reply| reply.done(Ok(ack)));
        assert_eq!(decoded(answers.next().await.unwrap()), [(1, true), (2, true)]);
        drop(lost);
        assert_eq!(decoded(answers.next().await.unwrap()), [(3, false)]);
        assert!(answers.next().await.is_none());
        assert_eq!(budget.used(), 0);
    }

    #[tokio::test]
    async fn deferred_answers_wake_their_stream_once() {
        let (answers, budget) = (Arc::new(Answers::default()), ByteBudget::new(100));
        let ack = Ack { first: 0, last: 0, records: 1, term: 1, timestamp: 1 };
        let mut replies = Vec::new();
        for sequence in 1..=3 {
            let charges = [budget.charge(10).await, budget.charge(10).await, budget.charge(10).await];
            replies.push(answers.reply(1, 7, sequence, charges));
        }
        let reader = answers.clone();
        let read = tokio::spawn(async move { decoded(reader.next().await.unwrap()).len() });
        // Yields so that the spawned reader starts waiting. The test can then detect whether the
        // first answer wakes the reader.
        tokio::task::yield_now().await;
        let mut deferred = Vec::new();
        for reply in replies {
            deferred.extend(reply.done_deferred(Ok(ack)));
            tokio::task::yield_now().await;
        }
        assert_eq!(deferred.len(), 1);
        assert!(!read.is_finished());
        drop(deferred);
        assert_eq!(read.await.unwrap(), 3);
    }

    #[tokio::test]
    async fn a_refusal_replaces_a_conflict_and_nothing_else() {
        let (answers, budget) = (Arc::new(Answers::default()), ByteBudget::new(100));
        let ack = Ack { first: 0, last: 0, records: 1, term: 1, timestamp: 1 };
        let failed = |code, text| Err(Rejection::Failed(Failure::refused(code, text)));
        for (told, expected) in [
            (failed(ErrorCode::Conflict, "offset"), failed(ErrorCode::Conflict, "no JSON")),
            // An acknowledgement is not replaced by the refusal, because it means that an earlier
            // attempt stored the append.
            (Ok(ack), Ok(ack)),
            (failed(ErrorCode::DiskFull, "full"), failed(ErrorCode::DiskFull, "full")),
        ] {
            let charges = [budget.charge(1).await, budget.charge(1).await, budget.charge(1).await];
            let reply = answers.reply(1, 7, 1, charges);
            reply.refuse_with(Failure::refused(ErrorCode::Conflict, "no JSON")).done(told);
            let answer = decode_answer(&mut answers.next().await.unwrap()).unwrap().unwrap();
            assert_eq!(answer.result, expected);
        }
    }

    #[tokio::test]
    async fn unread_answers_delay_later_groups() {
        let (answers, budget) = (Arc::new(Answers::default()), ByteBudget::new(1 << 20));
        let waits = |answers: &Arc<Answers>| {
            let answers = answers.clone();
            async move { tokio::time::timeout(std::time::Duration::from_millis(1), answers.room()).await.is_err() }
        };
        let mut sequence = 0;
        while !waits(&answers).await {
            for _ in 0..1000 {
                sequence += 1;
                let charges = [budget.charge(1).await, budget.charge(1).await, budget.charge(1).await];
                answers.reply(1, 7, sequence, charges).done(Err(Rejection::Again));
            }
        }
        assert_eq!(sequence, (UNREAD_BYTES_MAX / ANSWER_BYTES).next_multiple_of(1000) as u64);
        assert_eq!(decoded(answers.next().await.unwrap()).len() as u64, sequence);
        assert!(!waits(&answers).await, "sent answers make room");
    }

    #[tokio::test]
    async fn a_stream_is_read_far_ahead_only_while_its_groups_are_accepted() {
        let (answers, budget) = (Arc::new(Answers::default()), ByteBudget::new(1 << 20));
        let ack = Ack { first: 0, last: 0, records: 1, term: 1, timestamp: 1 };
        let gap = || Err(Rejection::Gap { expected: 1 });
        let mut unanswered = std::collections::VecDeque::new();
        let read = async |unanswered: &mut std::collections::VecDeque<AppendReply>, most: usize| {
            let mut count = 0;
            while count < most
                && tokio::time::timeout(std::time::Duration::from_millis(1), answers.room()).await.is_ok()
            {
                let charges = [budget.charge(1).await, budget.charge(1).await, budget.charge(1).await];
                unanswered.push_back(answers.reply(1, 7, 1, charges));
                count += 1;
            }
            count
        };
        assert_eq!(read(&mut unanswered, 1000).await, UNTRUSTED_GROUPS, "nothing was answered yet");
        unanswered.pop_front().unwrap().done(Ok(ack));
        assert_eq!(read(&mut unanswered, 1000).await, 1000);
        unanswered.pop_front().unwrap().done(gap());
        assert_eq!(read(&mut unanswered, 1000).await, 0, "one was refused, the others are not answered");
        unanswered.drain(..).for_each(|reply| reply.done(gap()));
        assert_eq!(read(&mut unanswered, 1000).await, UNTRUSTED_GROUPS);
    }
}
