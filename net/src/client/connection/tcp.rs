//! The client's side of a TCP connection after the hello: sends
//! [frames](crate::framing::tcp_frames), and passes the node's frames to whoever waits for them.
//!
//! Unlike QUIC, TCP does not survive a change of the client's address, and the kernel takes long to
//! notice that. So the node sends a heartbeat when it has nothing else to send, and the client
//! closes a connection on which the node stays silent.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use graven_protocol::operation::OPERATION_BYTES_MAX;
use graven_protocol::{LeaderView, MAX_MESSAGE_BYTES};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::framing::append_io::{StreamReader, StreamWriter, TcpReader, TcpWriter};
use crate::framing::error::ExchangeError;
use crate::framing::tcp_frames::{Frame, FrameReader, FrameWriter, Kind, REQUESTS_MAX};
use crate::lock::lock;
use crate::{task, wire};

/// A TCP connection to a node. Dropping it closes the connection.
pub(crate) struct TcpConnection {
    pub(crate) remote: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    writer: FrameWriter,
    /// The channels to the tasks that await the node's frames; `None` once the connection has
    /// ended.
    recipients: Mutex<Option<Recipients>>,
    ending: watch::Sender<Option<Ending>>,
    announcements: watch::Sender<Option<LeaderView>>,
    request_permits: Arc<Semaphore>,
    /// The shortest time that the node has taken to reply.
    round_trip: Mutex<Duration>,
    /// Whether a frame has arrived from the node since [`Shared::idle_timed_out`] last checked.
    has_heard: AtomicBool,
    /// Whether appends or requests were sent since the node's last frame.
    is_awaiting: AtomicBool,
    has_carried_appends: AtomicBool,
}

/// The channels on which the node's frames are passed to the append stream and to pending requests.
#[derive(Default)]
struct Recipients {
    last_id: u32,
    /// The id of the current append stream, and the queue of its answers.
    appends: Option<(u32, mpsc::Sender<Bytes>)>,
    requests: HashMap<u32, PendingRequest>,
}

/// A request that the node has not answered yet, even if its caller has stopped waiting.
struct PendingRequest {
    reply: oneshot::Sender<Bytes>,
    sent_at: Instant,
    _permit: OwnedSemaphorePermit,
}

/// Why a connection has ended.
#[derive(Debug, Clone)]
pub(crate) struct Ending {
    pub(crate) reason: String,
    /// Whether the client closed the connection itself, as opposed to losing it.
    pub(crate) is_voluntary: bool,
}

impl TcpConnection {
    /// Starts the task that reads the node's frames.
    pub(crate) fn start(send: TcpWriter, recv: TcpReader, remote: SocketAddr, round_trip: Duration) -> TcpConnection {
        let shared = Arc::new(Shared {
            writer: FrameWriter::new(send),
            recipients: Mutex::new(Some(Recipients::default())),
            ending: watch::Sender::new(None),
            announcements: watch::Sender::new(None),
            request_permits: Arc::new(Semaphore::new(REQUESTS_MAX)),
            round_trip: Mutex::new(round_trip),
            has_heard: AtomicBool::new(false),
            is_awaiting: AtomicBool::new(false),
            has_carried_appends: AtomicBool::new(false),
        });
        task::spawn(shared.clone().run(recv));
        TcpConnection { remote, shared }
    }

    /// Opens an append stream, which replaces the previous one.
    pub(crate) fn open_appends(&self) -> (AppendWriter, AnswerReader) {
        let (answers, received) = mpsc::channel(ANSWER_PIECES_MAX);
        let mut id = 0;
        if let Some(recipients) = lock(&self.shared.recipients).as_mut() {
            id = recipients.next_id();
            recipients.appends = Some((id, answers));
        }
        (AppendWriter { shared: self.shared.clone(), id }, AnswerReader(received))
    }

    /// Sends a request or an operation and waits for the body of the reply, without a timeout.
    ///
    /// # Errors
    /// The connection was lost. The node may have received the request.
    pub(crate) async fn ask(&self, kind: Kind, request: Bytes) -> Result<Bytes, ExchangeError> {
        let shared = &self.shared;
        let ended = || ExchangeError::TcpEnded { reason: shared.reason() };
        let permit = shared.request_permits.clone().acquire_owned().await.map_err(|_| ended())?;

        let (reply, replied) = oneshot::channel();
        let id = {
            let mut recipients = lock(&shared.recipients);
            let recipients = recipients.as_mut().ok_or_else(ended)?;
            let id = recipients.next_id();
            recipients.requests.insert(id, PendingRequest { reply, sent_at: Instant::now(), _permit: permit });
            id
        };

        // The request is sent by a background task, so that it goes out even if this call is
        // cancelled. Otherwise its permit would leak, because only the reply frees the permit.
        shared.is_awaiting.store(true, Ordering::Relaxed);
        shared.send_in_background(kind, id, request);
        replied.await.map_err(|_| ended())
    }

    /// The node's latest leader announcement; `None` before the first.
    pub(crate) fn announcements(&self) -> watch::Receiver<Option<LeaderView>> {
        self.shared.announcements.subscribe()
    }

    pub(crate) fn round_trip(&self) -> Duration {
        *lock(&self.shared.round_trip)
    }

    pub(crate) fn has_carried_appends(&self) -> bool {
        self.shared.has_carried_appends.load(Ordering::Relaxed)
    }

    pub(crate) fn is_live(&self) -> bool {
        self.shared.ending.borrow().is_none()
    }

    pub(crate) fn close(&self, reason: &str) {
        self.shared.end(Ending { reason: reason.to_owned(), is_voluntary: true });
    }

    /// Sends TLS's `close_notify` to the node, and waits a limited time for that to complete.
    pub(crate) async fn deliver_close(&self) {
        self.shared.writer.close().await;
    }

    pub(crate) async fn ended(&self) -> Ending {
        self.shared.ended().await
    }
}

impl Drop for TcpConnection {
    fn drop(&mut self) {
        self.close("done");
    }
}

impl Shared {
    async fn run(self: Arc<Self>, recv: TcpReader) {
        let reason = tokio::select! {
            biased;
            reason = self.receive(recv) => reason,
            () = self.idle_timed_out() => "it has fallen silent over TCP".to_owned(),
            ending = self.ended() => ending.reason,
        };
        self.end(Ending { reason, is_voluntary: false });
        self.writer.close().await;
    }

    /// Dispatches the node's frames until the connection ends. Returns why it ended.
    async fn receive(&self, recv: TcpReader) -> String {
        let mut frames = FrameReader::new(recv, REPLY_BYTES_MAX);
        loop {
            let frame = match frames.next().await {
                Ok(Some(frame)) => frame,
                Ok(None) => return "its TCP connection has ended".to_owned(),
                Err(cause) => return cause.to_string(),
            };
            self.has_heard.store(true, Ordering::Relaxed);
            self.is_awaiting.store(false, Ordering::Relaxed);

            if let Err(cause) = self.deliver(frame).await {
                return cause.to_string();
            }
        }
    }

    async fn deliver(&self, Frame { kind, id, body }: Frame) -> Result<(), ExchangeError> {
        match kind {
            Kind::Appends => {
                // Answers on an abandoned stream are dropped: they say nothing about the appends
                // that were sent again.
                let current = lock(&self.recipients).as_ref().and_then(|recipients| recipients.appends.clone());
                if let Some((_, answers)) = current.filter(|(current, _)| *current == id) {
                    let _ = answers.send(body).await;
                }
            }
            Kind::EndOfAppends => {
                if let Some(recipients) = lock(&self.recipients).as_mut() {
                    recipients.appends.take_if(|(current, _)| *current == id);
                }
            }
            Kind::Request | Kind::Operation => {
                let pending = lock(&self.recipients).as_mut().and_then(|recipients| recipients.requests.remove(&id));
                let pending = pending.ok_or(ExchangeError::UnsolicitedAnswer)?;

                let mut round_trip = lock(&self.round_trip);
                *round_trip = pending.sent_at.elapsed().min(*round_trip);
                let _ = pending.reply.send(body);
            }
            Kind::Leader => {
                let view = wire::decode::<MAX_MESSAGE_BYTES, _>(&body)?;
                self.announcements.send_replace(Some(view));
            }
            Kind::Alive => {}
        }
        Ok(())
    }

    /// Resolves when the node has sent nothing for too long. Counts ticks instead of reading the
    /// clock, so that a pause of this process is not held against the connection.
    async fn idle_timed_out(self: &Arc<Self>) {
        let mut silent = Duration::ZERO;
        let mut awaited = Duration::ZERO;
        loop {
            tokio::time::sleep(TICK).await;
            if self.has_heard.swap(false, Ordering::Relaxed) {
                silent = Duration::ZERO;
                awaited = Duration::ZERO;
                continue;
            }

            silent += TICK;
            if self.is_awaiting.load(Ordering::Relaxed) {
                awaited += TICK;
            }
            if silent == HEARTBEAT_AFTER {
                self.send_in_background(Kind::Alive, 0, Bytes::new());
            }

            let slack = 4 * *lock(&self.round_trip);
            if awaited > REPLY_TIMEOUT + slack || silent > IDLE_TIMEOUT + slack {
                return;
            }
        }
    }

    /// Sends a frame. Returns `false` if the connection has ended, or ends while the write is
    /// blocked.
    async fn send(&self, kind: Kind, id: u32, chunks: &[Bytes]) -> bool {
        tokio::select! {
            biased;
            is_sent = self.writer.send(kind, id, chunks) => is_sent,
            _ = self.ended() => false,
        }
    }

    fn send_in_background(self: &Arc<Self>, kind: Kind, id: u32, body: Bytes) {
        let shared = self.clone();
        task::spawn(async move { shared.send(kind, id, &[body]).await });
    }

    /// Marks the connection as ended, and wakes all tasks that wait for a frame. Only the first
    /// call's reason is kept.
    fn end(&self, ending: Ending) {
        self.ending.send_if_modified(|known| {
            let is_first = known.is_none();
            known.get_or_insert(ending);
            is_first
        });
        *lock(&self.recipients) = None;
        self.request_permits.close();
    }

    async fn ended(&self) -> Ending {
        let mut endings = self.ending.subscribe();
        loop {
            let ending = endings.borrow_and_update().clone();
            if let Some(ending) = ending {
                return ending;
            }
            // The wait fails only if the sender is dropped, which `self` prevents.
            let _ = endings.changed().await;
        }
    }

    fn reason(&self) -> String {
        self.ending.borrow().as_ref().map(|ending| ending.reason.clone()).unwrap_or_default()
    }
}

impl Recipients {
    fn next_id(&mut self) -> u32 {
        self.last_id = self.last_id.wrapping_add(1);
        self.last_id
    }
}

/// The sending half of an append stream.
pub(crate) struct AppendWriter {
    shared: Arc<Shared>,
    id: u32,
}

impl StreamWriter for AppendWriter {
    async fn write(&mut self, chunks: &mut [Bytes]) -> bool {
        self.shared.is_awaiting.store(true, Ordering::Relaxed);
        self.shared.has_carried_appends.store(true, Ordering::Relaxed);
        self.shared.send(Kind::Appends, self.id, chunks).await
    }

    #[cfg(feature = "peer")]
    async fn finish(&mut self) {
        self.reset();
    }

    #[cfg(feature = "peer")]
    fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        // Never resolves: the reading half detects that the stream has ended.
        std::future::pending()
    }

    fn reset(&mut self) {
        // Sending `EndOfAppends` also flushes the rest of any partly written frame, for which the
        // node would otherwise keep waiting.
        self.shared.send_in_background(Kind::EndOfAppends, self.id, Bytes::new());
    }
}

/// The receiving half of an append stream.
pub(crate) struct AnswerReader(mpsc::Receiver<Bytes>);

impl StreamReader for AnswerReader {
    async fn read(&mut self, parts: &mut [Bytes]) -> usize {
        let Some(bytes) = self.0.recv().await else { return 0 };
        parts[0] = bytes;
        1
    }
}

/// How often the client checks that it has heard from the node.
const TICK: Duration = Duration::from_millis(500);
/// After the node was silent for this long, the client sends a heartbeat, which the node echoes.
/// Must be a multiple of [`TICK`].
const HEARTBEAT_AFTER: Duration = Duration::from_secs(1);
/// How long the node may stay silent after the client has sent an append or a request. Four round
/// trips are added.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long the node may stay silent while no answer is awaited. The client starts counting up to
/// one `TICK` after the last frame, so this is one `TICK` less than QUIC's idle timeout.
const IDLE_TIMEOUT: Duration = Duration::from_millis(4500);
/// Maximum size of a reply frame. The largest is the reply to an operation: a length prefix, a
/// `CallReply`, and the operation's result.
const REPLY_BYTES_MAX: usize = 4 + MAX_MESSAGE_BYTES + OPERATION_BYTES_MAX;
/// Maximum number of frames with answers to appends that are buffered for the task that sends
/// appends. Each frame has up to 16 KiB.
const ANSWER_PIECES_MAX: usize = 16;
