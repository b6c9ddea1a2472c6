//! One append for several calls, and the future with which each call awaits its share.
//!
//! Each append costs the leader a header, a session result and an answer. For small records, that
//! is most of the work. So plain calls to one target are written into one open batch, until it is
//! full or sent. The node sees an ordinary batch, and the client divides its offsets.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use graven_frame::{Group, GroupHeaderSpec};
use graven_protocol::Failure;
use graven_protocol::append::Ack;
use graven_protocol::record_fields::RecordFields;
use tokio::time::Instant;

use super::batch::Batch;
use super::{Append, AppendOptions};
use crate::client::streams::StreamMark;
use crate::lock::lock;

/// Maximum size of a batch of several calls. A larger one would save little more, and delay other
/// clients.
const GATHERED_BYTES_MAX: usize = 64 << 10;
/// The memory that a call takes besides its records.
const CALL_BYTES: usize = 32;

/// The calls that share an append.
#[derive(Debug)]
pub(super) struct Gathered {
    stream: Option<StreamMark>,
    options: AppendOptions,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The records of all calls. Empty while they are in a window.
    batch: Batch,
    calls: Vec<Call>,
    /// One for each call.
    wakers: Wakers,
    withdrawn: usize,
    /// All calls that have joined, including withdrawn ones.
    load: Load,
    /// The start of the timeout.
    since: Instant,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// Further calls may join.
    Open,
    Closed,
    /// The append is or was in a window, so no call can be withdrawn.
    Sent,
    /// All calls were withdrawn.
    Abandoned,
    Answered(Result<Ack, Failure>),
    /// Each call that was not withdrawn has moved to an append of its own.
    Split(Vec<Option<Arc<Gathered>>>),
}

#[derive(Debug, Clone, Copy)]
struct Call {
    /// The position of the call's first record in the batch.
    position: u32,
    records: u32,
    is_withdrawn: bool,
}

/// The tasks that wait for the calls of one append. Wake them after releasing all locks.
pub(super) type Wakers = Vec<Option<Waker>>;

/// The number of some calls, and the memory that they take.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) calls: usize,
    pub(super) bytes: usize,
}

impl Load {
    pub(super) fn of(batch: &Batch) -> Load {
        Load { calls: 1, bytes: batch.len_bytes() + CALL_BYTES }
    }

    pub(super) fn add(&mut self, other: Load) {
        self.calls += other.calls;
        self.bytes += other.bytes;
    }

    pub(super) fn subtract(&mut self, other: Load) {
        self.calls -= other.calls;
        self.bytes -= other.bytes;
    }
}

impl Gathered {
    /// An append whose first call is number 0.
    pub(super) fn new(Append { batch, options, stream }: Append, since: Instant) -> Arc<Gathered> {
        let state = State {
            calls: vec![Call { position: 0, records: batch.len() as u32, is_withdrawn: false }],
            wakers: vec![None],
            withdrawn: 0,
            load: Load::of(&batch),
            since,
            stage: if options.is_plain() { Stage::Open } else { Stage::Closed },
            batch,
        };
        Arc::new(Gathered { stream, options, state: Mutex::new(state) })
    }

    /// Copies the records of a plain call to the same target. Returns the call's number, or `None`
    /// if the batch is full or closed.
    pub(super) fn try_join(&self, batch: &Batch) -> Option<usize> {
        let mut state = lock(&self.state);
        if !matches!(state.stage, Stage::Open) || state.batch.len_bytes() + batch.len_bytes() > GATHERED_BYTES_MAX {
            return None;
        }

        let call = Call { position: state.batch.len() as u32, records: batch.len() as u32, is_withdrawn: false };
        state.batch.copy_from(batch.records());
        state.calls.push(call);
        state.wakers.push(None);
        state.load.add(Load::of(batch));
        Some(state.calls.len() - 1)
    }

    /// Lets no further call join.
    pub(super) fn close(&self, now: Instant) {
        lock(&self.state).close(now);
    }

    /// Takes the records for sending; `None` if all calls were withdrawn.
    pub(super) fn take_records(&self, now: Instant) -> Option<Batch> {
        let mut state = lock(&self.state);
        if matches!(state.stage, Stage::Abandoned) {
            return None;
        }

        state.close(now);
        state.stage = Stage::Sent;
        if std::mem::take(&mut state.withdrawn) > 0 {
            state.remove_withdrawn();
        }
        Some(std::mem::take(&mut state.batch))
    }

    /// Encodes the [taken](Gathered::take_records) records, under the numbers in `spec`.
    pub(super) fn encode(&self, mut batch: Batch, spec: GroupHeaderSpec) -> Group {
        let AppendOptions { expect, fence } = self.options;
        let Some(stream) = &self.stream else {
            return batch.seal(GroupHeaderSpec { expected_offset: expect, fence, ..spec });
        };

        let group = batch.seal(GroupHeaderSpec { expected_offset: expect, ..spec });
        let mut meta = stream.head(fence);
        meta.extend_from_slice(&group.first_record().borrowed_meta());
        group.with_first_meta(&meta, Some(stream.fence_field()))
    }

    /// Takes back the records of an [encoded](Gathered::encode) append that is not stored.
    pub(super) fn restore(&self, group: &Group) {
        let mut head_bytes = self.stream.as_ref().map_or(0, |stream| stream.head(self.options.fence).len());
        let mut batch = Batch::new();
        for record in group.records() {
            batch.push_deferring_error(&record.borrowed_meta()[head_bytes..], record.borrowed_payload());
            head_bytes = 0;
        }
        lock(&self.state).batch = batch;
    }

    /// Moves each call of a [restored](Gathered::restore) append to an append of its own.
    pub(super) fn split(&self) -> (Vec<Arc<Gathered>>, Wakers) {
        let mut state = lock(&self.state);
        let whole = std::mem::take(&mut state.batch);
        let mut records = whole.records();

        let mut parts = Vec::with_capacity(state.calls.len());
        for call in &state.calls {
            let mut batch = Batch::new();
            batch.copy_from(records.by_ref().take(call.records as usize));
            let append = Append { batch, options: self.options, stream: self.stream.clone() };
            parts.push((!call.is_withdrawn).then(|| Gathered::new(append, state.since)));
        }

        let singles = Vec::from_iter(parts.iter().flatten().cloned());
        for single in &singles {
            lock(&single.state).stage = Stage::Sent;
        }
        state.stage = Stage::Split(parts);
        (singles, std::mem::take(&mut state.wakers))
    }

    /// Gives all calls their answer, and frees the records.
    pub(super) fn answer(&self, answer: Result<Ack, Failure>) -> Wakers {
        let mut state = lock(&self.state);
        state.batch = Batch::new();
        state.stage = Stage::Answered(answer);
        std::mem::take(&mut state.wakers)
    }

    /// The last call's share of `ack`.
    pub(super) fn last_share(&self, ack: Ack) -> Option<Ack> {
        lock(&self.state).calls.last().map(|call| call.share(ack))
    }

    /// The id of the stream; `None` for the log.
    pub(super) fn target(&self) -> Option<u64> {
        self.stream.as_ref().map(|stream| stream.id)
    }

    pub(super) fn load(&self) -> Load {
        lock(&self.state).load
    }

    pub(super) fn since(&self) -> Instant {
        lock(&self.state).since
    }

    pub(super) fn is_abandoned(&self) -> bool {
        matches!(lock(&self.state).stage, Stage::Abandoned)
    }

    pub(super) fn has_tombstone(&self) -> bool {
        lock(&self.state).batch.records().any(|(meta, _)| RecordFields::of(meta).is_null)
    }
}

impl State {
    fn close(&mut self, now: Instant) {
        if matches!(self.stage, Stage::Open) {
            self.stage = Stage::Closed;
            // Calls that join do not read the clock, and none may time out early.
            if self.calls.len() > 1 {
                self.since = now;
            }
        }
    }

    fn remove_withdrawn(&mut self) {
        let whole = std::mem::take(&mut self.batch);
        let mut records = whole.records();
        for call in &mut self.calls {
            let own = records.by_ref().take(call.records as usize);
            call.position = self.batch.len() as u32;
            if call.is_withdrawn {
                own.for_each(drop);
                call.records = 0;
            } else {
                self.batch.copy_from(own);
            }
        }
    }

    /// Withdraws a call, unless it was sent. Returns whether it is withdrawn.
    fn withdraw(&mut self, call: usize) -> bool {
        if !matches!(self.stage, Stage::Open | Stage::Closed) {
            return false;
        }

        self.calls[call].is_withdrawn = true;
        self.withdrawn += 1;
        if self.withdrawn == self.calls.len() {
            self.batch = Batch::new();
            self.stage = Stage::Abandoned;
        }
        true
    }
}

impl Call {
    fn share(self, ack: Ack) -> Ack {
        let first = ack.first + u64::from(self.position);
        let records = u64::from(self.records);
        Ack { first, last: first + records - 1, records, ..ack }
    }
}

/// What happens to an unsent call whose [`Answer`] is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OnDrop {
    Withdraw,
    Send,
}

/// The answer to one call.
#[derive(Debug)]
pub(crate) struct Answer {
    gathered: Arc<Gathered>,
    call: usize,
    on_drop: OnDrop,
    has_waker: bool,
}

impl Answer {
    pub(super) fn new(gathered: Arc<Gathered>, call: usize, on_drop: OnDrop) -> Answer {
        Answer { gathered, call, on_drop, has_waker: false }
    }

    /// Withdraws the call now, if dropping this value would. Returns whether it has done so.
    pub(super) fn try_withdraw(&mut self) -> bool {
        let on_drop = std::mem::replace(&mut self.on_drop, OnDrop::Send);
        on_drop == OnDrop::Withdraw && lock(&self.gathered.state).withdraw(self.call)
    }
}

impl Future for Answer {
    type Output = Result<Ack, Failure>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let mut state = lock(&this.gathered.state);
        match &state.stage {
            Stage::Answered(answer) => {
                this.on_drop = OnDrop::Send;
                this.has_waker = false;
                Poll::Ready(answer.clone().map(|ack| state.calls[this.call].share(ack)))
            }
            Stage::Split(parts) => {
                let own = parts[this.call].clone().expect("a withdrawn call is not polled");
                drop(state);
                *this = Answer::new(own, 0, OnDrop::Send);
                Pin::new(this).poll(context)
            }
            _ => {
                let waker = &mut state.wakers[this.call];
                if !waker.as_ref().is_some_and(|waker| waker.will_wake(context.waker())) {
                    *waker = Some(context.waker().clone());
                }
                this.has_waker = true;
                Poll::Pending
            }
        }
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        self.try_withdraw();
        if self.has_waker {
            // A waker keeps its task's memory allocated.
            let _waker = lock(&self.gathered.state).wakers.get_mut(self.call).and_then(Option::take);
        }
    }
}
