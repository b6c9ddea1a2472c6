//! Downloads a snapshot from any node, and resumes at another one if that node fails.

use std::future::pending;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use bytes::{Buf, Bytes};
use futures_core::future::BoxFuture;
use graven_protocol::inventory::rebuilds_machine;
use graven_protocol::snapshots::{
    BlockHead, BodyDigest, END_BYTES, GetAnswer, GetRequest, STATE_MACHINES, SnapshotInfo, WRITING_STATE, decode_end,
};
use graven_protocol::{ErrorCode, Failure, StreamKind};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::blocks::{Incoming, encode, open, unavailable};
use crate::client::Inner;
use crate::client::connection::link::Link;
use crate::client::connection::pool::ConnectionPool;
use crate::client::resume::{Open, Resume};
use crate::framing::error::ExchangeError;
use crate::lock::lock;
use crate::task;

/// The state of a snapshot download, including what is needed to resume it at another node.
pub(in crate::client) struct Download {
    inner: Arc<Inner>,
    resume: Resume,
    pub(in crate::client) info: SnapshotInfo,
    incoming: Option<Incoming>,
    /// Index of the next chunk to fetch. If the serving node is lost, the download resumes at this
    /// chunk.
    chunk: u64,
    digest: BodyDigest,
}

impl fmt::Debug for Download {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Download").field("info", &self.info).field("chunk", &self.chunk).finish_non_exhaustive()
    }
}

enum Piece {
    Chunk(Bytes),
    End,
}

impl Download {
    /// Starts downloading the current snapshot of this name, from any node.
    pub(in crate::client) async fn open(inner: &Arc<Inner>, name: &str) -> Result<Download, Failure> {
        if name.is_empty() {
            // The empty name is refused by the client, because a node would take it as a request
            // for the state of its embedded state machine.
            return Err(Failure::refused(
                ErrorCode::Usage,
                "the name of a snapshot is empty; `graven snapshot list` shows them",
            ));
        }

        let mut request = GetRequest { name: name.to_owned(), id: None, chunk: 0 };
        let mut resume = Resume::new(&inner.pool, WANTED, None);
        let (info, incoming) = resume.connect(&mut request).await?;
        Ok(Download { resume, incoming: Some(incoming), ..Download::unopened(inner.clone(), info, None) })
    }

    /// Opens the saved state of an embedded state machine: see `Client::own_state`. All nodes are
    /// asked concurrently, because a node that was down may have only an old saved state, or no
    /// saved state.
    pub(super) async fn open_own(
        inner: &Arc<Inner>,
        node: Option<&str>,
        min_offset: u64,
    ) -> Result<Option<Download>, Failure> {
        let names = node.map_or_else(|| inner.pool.names(), |node| vec![node.to_owned()]);
        let count = names.len();

        let mut asked = JoinSet::new();
        for name in names {
            asked.spawn(ask_for_state(inner.clone(), name, min_offset));
        }

        let mut without_state = 0;
        let mut has_machine = false;
        let mut has_daemon = false;
        let mut last_error = None;
        while let Some(answer) = asked.join_next().await {
            match answer {
                Ok(Ok((info, incoming))) if rebuilds_machine(Some(info.offset), min_offset) => {
                    let unopened = Download::unopened(inner.clone(), info, node);
                    return Ok(Some(Download { incoming: Some(incoming), ..unopened }));
                }
                Ok(Ok(_)) => has_machine = true,
                Ok(Err(failure)) if failure.code == ErrorCode::OutOfRange => {
                    match failure.number(STATE_MACHINES) {
                        // An untrimmed log needs no state, so the other nodes are not awaited.
                        Some(0) if min_offset == 0 => return Ok(None),
                        Some(0) => has_daemon = true,
                        Some(_) => has_machine = true,
                        None => {}
                    }
                    without_state += 1;
                }
                Ok(Err(failure)) => {
                    has_machine |= failure.number(STATE_MACHINES).is_some_and(|machines| machines > 0);
                    last_error = Some(failure);
                }
                Err(cause) => last_error = Some(unavailable(cause.to_string())),
            }
        }

        let needs_state = !rebuilds_machine(None, min_offset);
        if needs_state && has_machine && node.is_none() {
            return Err(last_error.unwrap_or_else(|| {
                unavailable(format!(
                    "no node that was asked has a state of its machine that reaches offset {min_offset} yet; try \
                     again when it is fetched, or see `graven doctor`"
                ))
            }));
        }

        match last_error {
            // Only plain daemons have answered. Their backups must work while other nodes are down.
            _ if has_daemon => Ok(None),
            // Some node could not be asked for its saved state. That is acceptable if nothing was
            // trimmed. It is also acceptable if a majority has no saved state, because the log is
            // trimmed only up to a state that a majority has saved.
            Some(failure) if without_state == 0 || (needs_state && without_state * 2 <= count) => Err(failure),
            _ => Ok(None),
        }
    }

    /// Prepares a download of the whole snapshot, without connecting. The connection is made at the
    /// first read, to `node` or to any node.
    pub(super) fn unopened(inner: Arc<Inner>, info: SnapshotInfo, node: Option<&str>) -> Download {
        let resume = Resume::new(&inner.pool, WANTED, node);
        Download { inner, resume, info, incoming: None, chunk: 0, digest: BodyDigest::default() }
    }

    pub(in crate::client) fn read(self) -> SnapshotReader {
        let (chunks, received) = mpsc::channel(CHUNKS_AHEAD);
        let task = task::spawn(self.run(chunks)).abort_handle();
        SnapshotReader { chunks: received, chunk: Bytes::new(), ended: false, task }
    }

    async fn run(mut self, chunks: mpsc::Sender<Result<Bytes, Failure>>) {
        loop {
            // Reserves buffer space before fetching, so that the download advances only as the user
            // reads.
            let Ok(permit) = chunks.reserve().await else { return };
            match self.next().await {
                Ok(Piece::Chunk(bytes)) => permit.send(Ok(bytes)),
                Ok(Piece::End) => {
                    // An empty chunk tells the reader that the download is complete. If the channel
                    // closes without an empty chunk, the download was aborted.
                    permit.send(Ok(Bytes::new()));
                    return;
                }
                Err(failure) => {
                    permit.send(Err(failure));
                    return;
                }
            }
        }
    }

    /// Fetches the next chunk of the snapshot, and resumes at another node if the current one
    /// fails.
    async fn next(&mut self) -> Result<Piece, Failure> {
        self.resume.on_progress();
        let mut furthest = 0;
        loop {
            let mut incoming = match self.incoming.take() {
                Some(incoming) => incoming,
                None => self.reopen().await?,
            };

            let link = incoming.link.clone();
            let block = tokio::select! {
                biased;
                block = incoming.next(SILENCE_TIMEOUT) => block,
                () = self.node_is_gone(&link) => Err(link.error(ExchangeError::StaleNode)),
            };

            let is_lost = block.is_err();
            let failure = match block {
                Ok((BlockHead::Chunk { .. }, bytes)) => {
                    self.digest.update(&bytes);
                    self.chunk += 1;
                    self.incoming = Some(incoming);
                    return Ok(Piece::Chunk(bytes.into()));
                }
                Ok((BlockHead::End { .. }, bytes)) => return self.end(&bytes),
                Ok((BlockHead::Message { .. }, bytes)) => match incoming.decode::<GetAnswer>(&bytes) {
                    Ok(GetAnswer::Failed(failure)) => failure,
                    Ok(_) => unavailable(incoming.link.lost("an unexpected second start")),
                    Err(lost) => unavailable(lost.to_string()),
                },
                Err(lost) => unavailable(lost.to_string()),
            };
            tracing::debug!("the download has stopped at chunk {}: {failure}", self.chunk);

            // On a slow path, one chunk takes longer than the timeout. The bytes of a node's
            // failure are no progress.
            if is_lost && incoming.filled > furthest {
                furthest = incoming.filled;
                self.resume.on_progress();
            }
            self.resume.on_failure(failure).await?;
        }
    }

    /// Resolves when the node of `link` has missed a change of leader, and has stopped sending. On
    /// a slow path, its news of the leader may only be queued behind the snapshot.
    async fn node_is_gone(&self, link: &Link) {
        let received = || link.quic().map_or(0, |connection| connection.stats().frame_rx.stream);
        loop {
            let _stale =
                self.inner.pool.unless_node_is_stale(link, self.resume.pinned.as_deref(), pending::<()>()).await;

            let received_before = received();
            tokio::time::sleep(STALE_SILENCE + link.slack()).await;
            if received() == received_before {
                return;
            }
        }
    }

    /// Requests the rest of the snapshot, starting at the first missing chunk.
    async fn reopen(&mut self) -> Result<Incoming, Failure> {
        let mut request = GetRequest { name: self.info.name.clone(), id: Some(self.info.id), chunk: self.chunk };
        let (info, incoming) = self.resume.connect(&mut request).await?;
        if (info.id, info.bytes, info.digest) != (self.info.id, self.info.bytes, self.info.digest) {
            let message = format!("node {} sent another snapshot than the requested one", incoming.link.name);
            return Err(Failure::refused(ErrorCode::Internal, message));
        }
        Ok(incoming)
    }

    fn end(&self, bytes: &[u8]) -> Result<Piece, Failure> {
        let received = bytes.first_chunk::<END_BYTES>().copied().map(decode_end);
        let info = &self.info;
        let (total, digest) = self.digest.value();
        if received == Some((total, digest)) && total == info.bytes && digest == info.digest {
            return Ok(Piece::End);
        }

        let message =
            format!("the snapshot {} does not match its digest after {total} bytes; download it again", info.name);
        Err(Failure::refused(ErrorCode::Damaged, message))
    }
}

/// Requests the newest saved state of the state machine embedded in `node`. Keeps polling while the
/// node is still writing that state.
async fn ask_for_state(inner: Arc<Inner>, node: String, min_offset: u64) -> Result<(SnapshotInfo, Incoming), Failure> {
    let mut request = GetRequest { name: String::new(), id: None, chunk: 0 };
    // If the node offers a state before `min_offset`, ask once more. A state machine with its own
    // store may first offer an older state that it wrote for another request.
    let mut may_be_outdated = true;
    loop {
        let mut resume = Resume::new(&inner.pool, "its state", Some(&node));
        resume.deadline = Some(Instant::now() + inner.pool.timeout.min(ACCEPT_TIMEOUT));
        match resume.connect(&mut request).await {
            Ok((info, _)) if info.offset < min_offset && may_be_outdated => may_be_outdated = false,
            Err(failure) if failure.number(WRITING_STATE).is_some() => tokio::time::sleep(STATE_POLL).await,
            answer => return answer,
        }
    }
}

/// How often a client polls a node that is still writing the saved state of its state machine.
const STATE_POLL: Duration = Duration::from_millis(250);

impl Open for GetRequest {
    type Stream = (SnapshotInfo, Incoming);

    fn open<'a>(
        &'a mut self,
        pool: &'a ConnectionPool,
        link: Arc<Link>,
    ) -> BoxFuture<'a, Result<Self::Stream, Failure>> {
        Box::pin(async move {
            let message = encode(self)?;
            let link = pool.dedicated_link(&link).await?;
            let (mut send, mut incoming) = open(link, StreamKind::GetSnapshot, &message).await?;
            // Fails only if the node has stopped the stream. The node's answer, which is read next,
            // gives the reason.
            let _ = send.finish();

            match tokio::time::timeout(ACCEPT_TIMEOUT, incoming.message::<GetAnswer>()).await {
                Ok(Ok(GetAnswer::Begin(info))) => Ok((info, incoming)),
                Ok(Ok(GetAnswer::Failed(failure))) => Err(failure),
                Ok(Ok(_)) => Err(unavailable(incoming.link.lost("an unexpected answer"))),
                Ok(Err(lost)) => Err(unavailable(lost.to_string())),
                Err(_) => Err(unavailable(incoming.link.lost("no answer"))),
            }
        })
    }
}

/// Reads the body of a snapshot, as an [`AsyncRead`].
///
/// The reader buffers a few chunks of at most 1 MiB, and fetches no more until they are read. If
/// the serving node is lost, the download continues at another node. End of file is reported only
/// after the snapshot's size and digest were verified. Dropping the reader ends the download.
///
/// Errors contain a [`Failure`]: `conflict` when the snapshot was dropped or replaced, `damaged`
/// when the received bytes differ from the uploaded ones, and `unavailable`.
#[derive(Debug)]
pub struct SnapshotReader {
    chunks: mpsc::Receiver<Result<Bytes, Failure>>,
    /// The bytes of the last received chunk that the user has not read yet.
    chunk: Bytes,
    ended: bool,
    task: AbortHandle,
}

impl AsyncRead for SnapshotReader {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.chunk.is_empty() && !self.ended {
            match ready!(self.chunks.poll_recv(cx)) {
                Some(Ok(chunk)) => {
                    self.ended = chunk.is_empty();
                    self.chunk = chunk;
                }
                Some(Err(failure)) => return Poll::Ready(Err(io_error(failure))),
                None => return Poll::Ready(Err(io_error(unavailable("the download was aborted")))),
            }
        }

        let len = self.chunk.len().min(buf.remaining());
        buf.put_slice(&self.chunk[..len]);
        self.chunk.advance(len);
        Poll::Ready(Ok(()))
    }
}

impl Drop for SnapshotReader {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn io_error(failure: Failure) -> io::Error {
    let kind = match failure.code {
        ErrorCode::Damaged => io::ErrorKind::InvalidData,
        ErrorCode::Conflict | ErrorCode::OutOfRange => io::ErrorKind::NotFound,
        ErrorCode::Timeout => io::ErrorKind::TimedOut,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, failure)
}

/// A snapshot delivered by a subscription: the application's state after all records before
/// [`SnapshotItem::offset`]. The subscriber should replace its state with the snapshot. The
/// subscription then continues with the record at that offset. Cheap to clone.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SnapshotItem {
    pub name: String,
    /// The offset of the first record that the snapshot does not include.
    pub offset: u64,
    pub info: SnapshotInfo,
    inner: Arc<Inner>,
    opened: Arc<Mutex<Option<Download>>>,
}

impl SnapshotItem {
    pub(in crate::client) fn new(download: Download) -> SnapshotItem {
        let info = download.info.clone();
        let inner = download.inner.clone();
        let opened = Arc::new(Mutex::new(Some(download)));
        SnapshotItem { name: info.name.clone(), offset: info.offset, info, inner, opened }
    }

    /// Reads the snapshot's data from the beginning. The subscription that delivered this item
    /// continues whether or not the data is read. Must be called on a tokio runtime.
    ///
    /// The first call uses the download that the subscription has already opened. That download
    /// works even if the snapshot is replaced meanwhile, as long as the node that serves it stays
    /// up. The node ends a download that is not read for 30 s, and a replaced snapshot then fails
    /// with `conflict`.
    #[must_use]
    pub fn reader(&self) -> SnapshotReader {
        let opened = lock(&self.opened).take();
        opened.unwrap_or_else(|| Download::unopened(self.inner.clone(), self.info.clone(), None)).read()
    }
}

const WANTED: &str = "the snapshot";
/// Number of snapshot chunks that a download fetches before the user reads them.
const CHUNKS_AHEAD: usize = 1;
/// How long a node may take to accept a download. The node must first ask the leader which snapshot
/// is the newest.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// A download that gets no byte for this long continues at another node.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same, for a node that has missed a change of leader.
const STALE_SILENCE: Duration = Duration::from_millis(300);
