//! Group commit without a timer: each write takes the batches that arrived during the last sync.
//!
//! A thread writes by taking the [`Writer`] out of the queue. A lone blocking caller does that
//! itself, which saves two context switches. All other calls, and the housekeeping, are carried out
//! by the journal's thread.

use std::collections::VecDeque;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use super::batch::Batch;
use super::pending::{CallResult, Completion, Pending};
use super::writer::{CHECK_EVERY, Operation, Writer};
use super::{JournalError, lock};
use crate::storage::disk::Disk;

pub(super) struct Queue<D: Disk> {
    path: PathBuf,
    state: Mutex<State<D>>,
    wake_thread: Condvar,
}

struct State<D: Disk> {
    requests: VecDeque<Request>,
    queued_bytes: usize,
    /// At most a segment. A full disk refuses a group as a whole, and a larger batch must not take
    /// small ones with it.
    group_bytes_max: usize,
    /// `None` while a thread writes.
    writer: Option<Box<Writer<D>>>,
    housekeeping_due: Instant,
    /// Whether the last sync had several callers. They return at about the same time, and the first
    /// of them should not get a sync for itself.
    is_contended: bool,
    is_closed: bool,
    /// When the journal's thread will wake by itself; `None` if it is awake or has been notified.
    thread_wakes_at: Option<Instant>,
}

/// A queued operation. Later batches join an append until the writer takes it.
struct Request {
    operation: Operation,
    bytes: usize,
    completion: Arc<Completion>,
}

impl<D: Disk> Queue<D> {
    pub(super) fn new(path: &Path, writer: Writer<D>, segment_bytes: u64) -> Queue<D> {
        let state = State {
            requests: VecDeque::new(),
            queued_bytes: 0,
            group_bytes_max: segment_bytes.min(SYNC_BYTES_MAX) as usize,
            housekeeping_due: writer.housekeeping_due,
            writer: Some(Box::new(writer)),
            is_contended: false,
            is_closed: false,
            thread_wakes_at: None,
        };
        Queue { path: path.to_owned(), state: Mutex::new(state), wake_thread: Condvar::new() }
    }

    /// Carries out an operation after all earlier ones, and returns the numbers of its items. A
    /// full queue does not refuse it, because each blocked thread adds only one batch.
    pub(super) fn call(&self, operation: Operation) -> Result<Range<u64>, JournalError> {
        let mut state = lock(&self.state);
        let is_alone = !state.is_contended && !state.has_work(Instant::now());
        let Some(mut writer) = state.writer.take_if(|_| is_alone) else {
            return self.enqueue(state, operation).wait();
        };
        drop(state);

        let first_number = writer.run(&operation);
        self.put_back(writer);
        first_number.map(|first| first..first + operation.item_count())
    }

    pub(super) fn submit(&self, batch: Batch) -> Pending {
        let state = lock(&self.state);
        if !state.is_closed && state.queued_bytes + batch.queued_bytes() > QUEUE_BYTES_MAX {
            return Pending::refused(JournalError::QueueFull { path: self.path.clone() });
        }
        self.enqueue(state, Operation::Append(vec![batch]))
    }

    /// Refuses further calls. The journal's thread finishes the queued calls and ends.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        self.maybe_wake_thread(state);
    }

    /// The main loop of the journal's thread. Returns the result of closing the log.
    pub(super) fn serve(&self) -> Result<(), JournalError> {
        loop {
            let mut writer = self.wait_for_work();
            writer.maybe_keep_house();

            let mut state = lock(&self.state);
            let request = state.pop();
            let is_closed = state.is_closed;
            drop(state);

            match request {
                Some(mut request) => {
                    let results = self.assign_numbers(&mut request.operation, writer.end());
                    let outcome = writer.run(&request.operation).map(|_| results);
                    // In this order, a lone caller finds the writer free for its next call.
                    self.put_back(writer);
                    request.completion.complete(outcome);
                }
                None if is_closed => return writer.close(),
                None => self.put_back(writer),
            }
        }
    }

    /// Numbers the batches of `operation` from `next` on, and removes each batch that requires
    /// another number. Returns the results of all calls, which hold if the operation succeeds.
    fn assign_numbers(&self, operation: &mut Operation, mut next: u64) -> Vec<CallResult> {
        let Operation::Append(batches) = operation else { return vec![Ok(next..next)] };

        let mut results = Vec::with_capacity(batches.len());
        let mut accepted = Vec::with_capacity(batches.len());
        for batch in batches.drain(..) {
            match batch.required_number {
                Some(number) if number != next => {
                    results.push(Err(JournalError::WrongNumber { path: self.path.clone(), number, next }));
                }
                _ => {
                    results.push(Ok(next..next + batch.count));
                    next += batch.count;
                    accepted.push(batch);
                }
            }
        }

        *batches = accepted;
        results
    }

    fn wait_for_work(&self) -> Box<Writer<D>> {
        let mut state = lock(&self.state);
        loop {
            let now = Instant::now();
            let has_work = state.has_work(now);
            if has_work && let Some(writer) = state.writer.take() {
                return writer;
            }

            // If a caller has the writer, `put_back` ends this wait.
            let wakes_at = if has_work { now + CHECK_EVERY } else { state.housekeeping_due };
            state.thread_wakes_at = Some(wakes_at);
            (state, _) = self.wake_thread.wait_timeout(state, wakes_at - now).unwrap_or_else(PoisonError::into_inner);
            state.thread_wakes_at = None;
        }
    }

    fn enqueue(&self, mut state: MutexGuard<'_, State<D>>, operation: Operation) -> Pending {
        if state.is_closed {
            return Pending::refused(JournalError::closed(&self.path));
        }
        let pending = state.push(operation);
        self.maybe_wake_thread(state);
        pending
    }

    fn put_back(&self, writer: Box<Writer<D>>) {
        let mut state = lock(&self.state);
        state.housekeeping_due = writer.housekeeping_due;
        state.writer = Some(writer);
        self.maybe_wake_thread(state);
    }

    fn maybe_wake_thread(&self, mut state: MutexGuard<'_, State<D>>) {
        let Some(wakes_at) = state.thread_wakes_at else { return };
        if state.writer.is_some() && state.has_work(wakes_at) {
            state.thread_wakes_at = None;
            drop(state);
            self.wake_thread.notify_one();
        }
    }
}

impl<D: Disk> State<D> {
    /// Whether the journal's thread has something to do before `time`.
    fn has_work(&self, time: Instant) -> bool {
        !self.requests.is_empty() || self.is_closed || self.housekeeping_due < time
    }

    fn push(&mut self, mut operation: Operation) -> Pending {
        let bytes = operation.batches().iter().map(Batch::queued_bytes).sum();
        self.queued_bytes += bytes;

        if let Some(last) = self.requests.back_mut()
            && let Operation::Append(queued) = &mut last.operation
            && let Operation::Append(batches) = &mut operation
            && last.bytes + bytes <= self.group_bytes_max
        {
            queued.append(batches);
            last.bytes += bytes;
            return Pending::new(Arc::clone(&last.completion), queued.len() - 1);
        }

        let completion = Arc::default();
        self.requests.push_back(Request { operation, bytes, completion: Arc::clone(&completion) });
        Pending::new(completion, 0)
    }

    fn pop(&mut self) -> Option<Request> {
        let request = self.requests.pop_front()?;
        self.queued_bytes -= request.bytes;
        self.is_contended = request.operation.batches().len() > 1;
        Some(request)
    }
}

/// Bounds the memory of submitted batches. Several of the largest batches fit.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Bounds how long the first batch of a group waits for the write of the others.
const SYNC_BYTES_MAX: u64 = 8 << 20;
