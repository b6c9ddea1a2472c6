//! Appends with an expected offset or a fencing token.
//!
//! A refusal stops the rest of its session, so each conditional append borrows a session of its
//! own. Appends to one stream take turns. An append to the log runs alone, because every stream's
//! records move the log's end.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use graven_protocol::Failure;
use graven_protocol::append::Ack;

use super::Append;
use super::gathered::{Answer, OnDrop};
use super::owned_lane::OwnedLane;
use crate::client::Inner;
use crate::client::calls::queue::{Place, Queue};
use crate::client::calls::{as_call, note_answer, progress};
use crate::client::connection::pool::ConnectionPool;
use crate::client::session_pool::Priority;
use crate::lock::lock;

/// Maximum number of conditional appends in flight, and so of their sessions.
const SESSIONS_MAX: usize = 64;
/// An append to the log takes all of these places, and an append to a stream takes one.
const LOG_PLACES: u32 = 1 << 28;

#[derive(Debug)]
pub(crate) struct Conditionals {
    log: Arc<Queue>,
    streams: Mutex<HashMap<String, Arc<Queue>>>,
    sessions: Arc<Queue>,
}

/// The right to send one conditional append.
pub(crate) struct SendPermit {
    _log: Place,
    _stream: Option<Place>,
}

impl Default for Conditionals {
    fn default() -> Conditionals {
        Conditionals {
            log: Queue::new(LOG_PLACES as usize),
            streams: Mutex::default(),
            sessions: Queue::new(SESSIONS_MAX),
        }
    }
}

impl Conditionals {
    /// Like [`Queue::line_up`], for an append to the named `stream`, or else to the log.
    pub(crate) fn line_up(&self, stream: Option<&str>) -> impl Future<Output = SendPermit> + Send + use<> {
        // Both queues are joined under this lock, so that they agree on the order.
        let mut streams = lock(&self.streams);
        if streams.len() == streams.capacity() {
            streams.retain(|_, queue| Arc::strong_count(queue) > 1);
        }
        let log = self.log.line_up(if stream.is_some() { 1 } else { LOG_PLACES });
        let stream = stream.map(|name| streams.entry(name.to_owned()).or_insert_with(|| Queue::new(1)).line_up(1));

        async {
            let log = log.await;
            let stream = if let Some(stream) = stream { Some(stream.await) } else { None };
            SendPermit { _log: log, _stream: stream }
        }
    }
}

impl SendPermit {
    /// Sends `append`, and waits for the answer. Only for the client's own tasks.
    pub(crate) async fn append(self, inner: &Inner, append: Append) -> Result<Ack, Failure> {
        let place = inner.conditional.sessions.line_up_within(inner.pool.timeout).await;
        inner.pool.check_deadline()?;

        if !inner.appends.lanes().is_stream_open {
            inner.appends.expect_appends();
        }
        let lane = OwnedLane::open(&inner.appends, inner.appends.sessions.take(Priority::Last).await?);
        let answer = lane.send(append, OnDrop::Withdraw).await?;

        let turn = Turn { answer, _lane: lane, _place: place, _permit: self };
        let mut call = Cancellable { pool: &inner.pool, turn: None };
        let result = call.turn.insert(turn).answered().await;
        call.turn = None;
        result
    }
}

/// A conditional append, and what it holds until it is answered.
struct Turn {
    answer: Answer,
    _lane: OwnedLane,
    _place: Option<Place>,
    _permit: SendPermit,
}

impl Turn {
    async fn answered(&mut self) -> Result<Ack, Failure> {
        let result = (&mut self.answer).await;
        note_answer(&result);
        result
    }
}

/// Keeps the turn of a cancelled call until its append is answered, unless that can be withdrawn.
struct Cancellable<'a> {
    pool: &'a ConnectionPool,
    turn: Option<Turn>,
}

impl Drop for Cancellable<'_> {
    fn drop(&mut self) {
        if let Some(mut turn) = self.turn.take()
            && !turn.answer.try_withdraw()
        {
            self.pool.runtime.spawn(as_call(progress(), async move { turn.answered().await }));
        }
    }
}
