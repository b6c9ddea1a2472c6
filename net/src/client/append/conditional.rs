//! Appends with an expected offset or a fencing token.
//!
//! A refusal stops the rest of its session, so each conditional append borrows a session of its
//! own. Appends to one stream take turns. An append to the log runs alone, because every stream's
//! records move the log's end.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use graven_protocol::Failure;

use super::session::Session;
use super::sessions::Sessions;
use super::{Answer, Append, Call};
use crate::client::Inner;
use crate::client::calls::queue::{Place, Queue};
use crate::client::calls::{as_call, note_progress, progress};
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
    /// Sends `append`. The permit is held until the append is answered, even if its caller is gone
    /// by then. Only for the client's own tasks.
    pub(crate) async fn submit(self, inner: &Inner, append: Append) -> Result<Answer, Failure> {
        let place = inner.conditional.sessions.line_up_within(inner.pool.timeout).await;
        inner.pool.check_deadline()?;

        let sessions = inner.sessions.clone();
        let (mut call, answer) = Call::new(append);
        let session = send_alone(&sessions, &mut call).await?;

        inner.pool.runtime.spawn(as_call(progress(), async move {
            settle(&sessions, session).await;
            drop((self, place));
        }));
        Ok(answer)
    }
}

/// Sends `call` as the only append of a borrowed session.
async fn send_alone(sessions: &Sessions, call: &mut Call) -> Result<Arc<Session>, Failure> {
    loop {
        sessions.stream_opened().await?;
        let session = sessions.borrow(Priority::Last, 1).await?;
        let is_sent = sessions.try_send(&session, call);
        session.finish();

        if is_sent {
            return Ok(session);
        }
    }
}

/// Waits for the answer, and returns the session. Sends the append again if that had expired.
async fn settle(sessions: &Sessions, mut session: Arc<Session>) {
    loop {
        session.ended().await;
        let mut leftovers = sessions.give_back(&session);
        note_progress(leftovers.progress);

        let Some(mut call) = leftovers.calls.pop() else { return };
        match send_alone(sessions, &mut call).await {
            Ok(next) => session = next,
            Err(failure) => return call.fail(failure),
        }
    }
}
