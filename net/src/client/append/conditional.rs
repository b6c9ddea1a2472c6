//! Appends with an expected offset or a fencing token.
//!
//! A refusal stops the rest of its session, so each conditional append borrows a session of its
//! own. Appends to one stream take turns. An append to the log runs alone, because every stream's
//! records move the log's end.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use graven_protocol::Failure;
use tokio::sync::oneshot;

use super::session::{Conditions, Session};
use super::{Answer, Append};
use crate::client::Inner;
use crate::client::calls::queue::{Place, Queue};
use crate::client::calls::{as_call, note_progress, progress};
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
    idle: Arc<Mutex<Vec<Arc<Session>>>>,
}

/// The right to send one conditional append.
pub(crate) struct Turn {
    _log: Place,
    _stream: Option<Place>,
}

impl Default for Conditionals {
    fn default() -> Conditionals {
        Conditionals {
            log: Queue::new(LOG_PLACES as usize),
            streams: Mutex::default(),
            sessions: Queue::new(SESSIONS_MAX),
            idle: Arc::default(),
        }
    }
}

impl Conditionals {
    /// Like [`Queue::line_up`], for an append to the named `stream`, or else to the log.
    pub(crate) fn line_up(&self, stream: Option<&str>) -> impl Future<Output = Turn> + Send + use<> {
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
            Turn { _log: log, _stream: stream }
        }
    }
}

impl Turn {
    /// Sends `append`. The turn lasts until the append is answered or withdrawn, even if its caller
    /// is gone by then. Only for the client's own tasks.
    pub(crate) async fn submit(self, inner: &Inner, mut append: Append) -> Result<Answer, Failure> {
        let conditions = Conditions::of(append.options, append.stream.as_ref());
        inner.check_meta(&append.batch, conditions).await?;
        let place = inner.conditional.sessions.line_up_within(inner.pool.timeout).await;
        inner.pool.check_deadline()?;

        let idle = inner.conditional.idle.clone();
        let (waiter, answer) = oneshot::channel();
        let mut waiter = Some(waiter);
        let session = loop {
            let borrowed = lock(&idle).pop();
            let session = if let Some(session) = borrowed { session } else { inner.open_session().await? };
            match session.push(&mut append.batch, conditions, &mut waiter).await {
                Ok(_) => break session,
                Err(_) => inner.sessions.remove(&session),
            }
        };
        inner.sessions.announce(&session);

        inner.pool.runtime.spawn(as_call(progress(), async move {
            let _ = session.drained().await;
            note_progress(session.progress());
            lock(&idle).push(session);
            drop((self, place));
        }));
        Ok(answer)
    }
}
