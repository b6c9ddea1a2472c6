//! Bounds the memory of responses that their callers have not read yet.
//!
//! Each large chunk of a response counts against a memory limit, from when it is encoded until the
//! connection has written it. Its size is not known earlier, because a body encodes whole
//! records. So each thread can exceed the limit by one chunk. Small chunks are not counted,
//! because the limit on connections bounds their memory.
//!
//! While the total or a caller's share is at its limit, that caller's bodies are not polled. While
//! a body waits for memory, connections that read their large chunks too slowly are closed.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use graven_net::lock::lock;
use graven_net::server::{ErrorCode, Failure};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Frame, SizeHint};
use hyper::http::request::Parts;
use hyper::{Method, Response};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::body::{Body, BodyError};
use crate::errors::HttpError;
use crate::streams;

/// The memory budget for the large chunks of all HTTP responses. One caller may hold three quarters
/// of the budget.
#[derive(Debug)]
pub(crate) struct ResponseMemory {
    limit: usize,
    /// The total size of all large response chunks in memory, in bytes. It is outside of the mutex,
    /// because every poll of a body reads it.
    used: AtomicUsize,
    state: Mutex<State>,
    released: Notify,
}

#[derive(Debug, Default)]
struct State {
    chunks: BTreeMap<u64, Unread>,
    last_id: u64,
    /// For each caller, a queue of the response bodies that wait for memory. Only the first body in
    /// a queue checks whether memory is free.
    queues: HashMap<Arc<str>, Arc<tokio::sync::Mutex<()>>>,
}

#[derive(Debug)]
struct Unread {
    recipient: Recipient,
    bytes: usize,
    deadline: Instant,
}

/// The caller and the connection that a response goes to.
#[derive(Debug, Clone)]
pub(crate) struct Recipient {
    pub(crate) caller: Arc<str>,
    /// Notified to close the connection, if its client reads too slowly.
    pub(crate) eviction: Arc<Notify>,
}

impl ResponseMemory {
    pub(crate) fn new(limit: usize) -> Arc<ResponseMemory> {
        let limit = limit.max(LIMIT_MIN);
        Arc::new(ResponseMemory { limit, used: AtomicUsize::new(0), state: Mutex::default(), released: Notify::new() })
    }

    /// Makes the body of `response` count against the memory limit for unread responses.
    ///
    /// # Errors
    /// The body already holds a large chunk, and the budget has no room for it. The request fails
    /// instead of waiting, because the chunk would occupy memory during the wait.
    pub(crate) fn meter(
        self: &Arc<Self>,
        request: &Parts,
        recipient: Recipient,
        response: Response<Body>,
    ) -> Result<Response<Body>, HttpError> {
        let size = response.body().size_hint().exact();
        if size.is_some_and(|bytes| bytes <= SMALL_BYTES as u64) {
            return Ok(response);
        }

        let (head, body) = response.into_parts();
        let mut body = Metered { body, ready: VecDeque::new(), memory: Arc::clone(self), recipient, waiting: None };

        // These bodies hold data before their first poll: those of a known size, and those of
        // Durable Streams reads, which fetch their first messages before the response begins.
        if size.is_some() || request.uri.path().starts_with(streams::PATH) {
            let refusal = self.refusal(&request.method, &body.recipient.caller);
            if body.take_ready_chunks() > SMALL_BYTES
                && let Some(refusal) = refusal
            {
                self.evict_slow_readers();
                return Err(refusal);
            }
        }
        Ok(Response::from_parts(head, body.boxed_unsync()))
    }

    /// The error to send instead of a large response, if the memory budget has no room for it.
    /// `None` if the response may be sent.
    fn refusal(&self, method: &Method, caller: &Arc<str>) -> Option<HttpError> {
        let message = "the node's memory for unread responses is in use; try again soon";
        if self.has_room(caller) {
            None
        } else if method.is_safe() {
            Some(HttpError::too_many(message, 1))
        } else {
            // The request may have changed data already, and an error would hide its result from
            // the caller. So send the error only if memory use is at least 50 % above the limit.
            let is_far_beyond = self.used.load(Ordering::Acquire) >= self.limit / 2 * 3;
            is_far_beyond.then(|| Failure::unknown(ErrorCode::Unavailable, message).into())
        }
    }

    /// Waits until `caller` may get another large chunk.
    pub(crate) async fn wait_for_room(self: Arc<Self>, caller: Arc<str>) {
        if self.has_room(&caller) {
            return;
        }

        let queue = self.queue_of(&caller);
        let _turn = queue.lock().await;
        loop {
            let released = self.released.notified();
            if self.has_room(&caller) {
                return;
            }

            self.evict_slow_readers();
            let _ = timeout(EVICT_EVERY, released).await;
        }
    }

    fn has_room(&self, caller: &Arc<str>) -> bool {
        let used = self.used.load(Ordering::Acquire);
        let share = self.limit / 4 * 3;
        if used < share {
            return true;
        }

        let state = self.state();
        let own = state.chunks.values().filter(|chunk| chunk.recipient.caller == *caller);
        let own_bytes: usize = own.map(|chunk| chunk.bytes).sum();
        // One huge chunk can exceed the limit by itself, and must not block all other callers. So a
        // caller that holds no chunk may get one until twice the limit is in use.
        (used < self.limit && own_bytes < share) || (used < 2 * self.limit && own_bytes == 0)
    }

    fn queue_of(&self, caller: &Arc<str>) -> Arc<tokio::sync::Mutex<()>> {
        let queues = &mut self.state().queues;
        queues.retain(|_, queue| Arc::strong_count(queue) > 1);
        Arc::clone(queues.entry(Arc::clone(caller)).or_default())
    }

    fn evict_slow_readers(&self) {
        let now = Instant::now();
        for chunk in self.state().chunks.values().filter(|chunk| chunk.deadline < now) {
            chunk.recipient.eviction.notify_one();
        }
    }

    /// Counts `data` against the memory limit, if it is large. It stays counted until the last
    /// clone of the result is dropped.
    fn count(self: &Arc<Self>, recipient: &Recipient, data: Bytes) -> Bytes {
        let bytes = data.len();
        if bytes <= SMALL_BYTES {
            return data;
        }

        let deadline = Instant::now() + GRACE + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64);
        let mut state = self.state();
        state.last_id += 1;
        let id = state.last_id;
        state.chunks.insert(id, Unread { recipient: recipient.clone(), bytes, deadline });
        self.used.fetch_add(bytes, Ordering::AcqRel);

        Bytes::from_owner(Counted { data, id, memory: Arc::clone(self) })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// A chunk that counts against the limit until it is dropped.
struct Counted {
    data: Bytes,
    id: u64,
    memory: Arc<ResponseMemory>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.memory.state().chunks.remove(&self.id);
        self.memory.used.fetch_sub(self.data.len(), Ordering::AcqRel);
        self.memory.released.notify_waiters();
    }
}

/// A response body whose large chunks count against the memory limit.
struct Metered {
    body: Body,
    /// The frames that were taken from `body` in advance.
    ready: VecDeque<Result<Frame<Bytes>, BodyError>>,
    memory: Arc<ResponseMemory>,
    recipient: Recipient,
    waiting: Option<BoxFuture<'static, ()>>,
}

impl Metered {
    /// Takes the chunks that the body has ready, counts them against the limit, and returns their
    /// size in bytes. An HTTP/2 connection may never poll the body, which would leave these chunks
    /// uncounted.
    fn take_ready_chunks(&mut self) -> usize {
        while self.ready.len() < READY_CHUNKS_MAX && self.ready_bytes() <= SMALL_BYTES {
            match self.poll_counted(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(frame)) => self.ready.push_back(frame),
                Poll::Ready(None) => {
                    // A finished stream must not be polled again.
                    self.body = StreamBody::new(futures_util::stream::empty()).boxed_unsync();
                    break;
                }
                Poll::Pending => break,
            }
        }
        self.ready_bytes()
    }

    fn ready_bytes(&self) -> usize {
        self.ready.iter().flatten().filter_map(Frame::data_ref).map(Bytes::len).sum()
    }

    fn poll_counted(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let count = |data| self.memory.count(&self.recipient, data);
        Pin::new(&mut self.body).poll_frame(cx).map_ok(|frame| frame.map_data(count))
    }
}

impl hyper::body::Body for Metered {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if !self.ready.is_empty() || self.body.is_end_stream() {
            return Poll::Ready(self.ready.pop_front());
        }

        let caller = &self.recipient.caller;
        if self.waiting.is_none() && !self.memory.has_room(caller) {
            self.waiting = Some(Box::pin(Arc::clone(&self.memory).wait_for_room(Arc::clone(caller))));
        }
        if let Some(wait) = &mut self.waiting {
            ready!(wait.as_mut().poll(cx));
            self.waiting = None;
        }

        self.poll_counted(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.ready.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::new, |bytes| SizeHint::with_exact(bytes + self.ready_bytes() as u64))
    }
}

/// Maximum number of chunks that `take_ready_chunks` takes from a new body, to count them against
/// the memory limit. An event stream needs two: one for its opening bytes, and one for its first
/// messages.
const READY_CHUNKS_MAX: usize = 2;

/// Chunks up to this size, which ordinary records yield, are not counted. The limit on connections
/// bounds their memory.
const SMALL_BYTES: usize = 128 << 10;
/// Lower bound of the memory limit, in bytes. It is enough for the largest log entry in base64.
const LIMIT_MIN: usize = 32 << 20;

/// Minimum rate at which a client must read a large response chunk. While memory is short, a slower
/// client's connection is closed.
const BYTES_PER_SECOND_MIN: usize = 1 << 20;
/// Extra time that a client gets to read each large chunk.
const GRACE: Duration = Duration::from_secs(5);
const EVICT_EVERY: Duration = Duration::from_secs(1);
