//! Downloads the whole log from any node. If that node fails, the download continues at another
//! node.
//!
//! Each log entry is verified: its checksums, its index, and its hash chain to the previous entry,
//! also after a change of nodes. The first entry's chain can only be verified against the
//! checkpoint, which is left to the caller.

use std::sync::Arc;

use bytes::Bytes;
use futures_core::future::BoxFuture;
use graven_frame::{Chain, Frame};
pub use graven_protocol::backup::BackupHead;
use graven_protocol::backup::{BackupReply, BackupRequest, CHECKPOINT_BYTES_MAX};
use graven_protocol::feed::ItemHead;
use graven_protocol::{ErrorCode, Failure, MAX_MESSAGE_BYTES, StreamKind};

use super::connection::link::Link;
use super::connection::pool::ConnectionPool;
use super::error::RequestError;
use super::resume::{Open, Resume, lost};
use super::subscription::reader::{End, Reader};
use super::{Client, Inner};
use crate::framing::chunk_queue::body_for;
use crate::wire;

/// A download of the log in progress, which yields one entry at a time. Made by [`Client::backup`].
#[derive(Debug)]
pub struct BackupStream {
    inner: Arc<Inner>,
    resume: Resume,
    head: BackupHead,
    checkpoint: Bytes,
    reader: Option<Reader>,
    /// Index of the next log entry to receive.
    next: u64,
    prev: Option<Chain>,
    source: String,
    notices: Vec<String>,
}

impl Client {
    /// Downloads the log from `node`, or from any node, up to the last entry committed at the time
    /// of the call. The backup contains every append acknowledged before the call, the cluster's
    /// internal entries, and a checkpoint of the state before its first entry. The backup does not
    /// include archived records; `graven backup` copies those afterwards.
    ///
    /// Needs the role admin: the backup contains sessions, with which appends could be forged.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when no node sends the log, or there is no leader; `forbidden`;
    /// `usage` for an unknown node.
    pub async fn backup(&self, node: Option<&str>) -> Result<BackupStream, RequestError> {
        let mut resume = Resume::new(&self.inner.pool, "its log", node);
        let Accepted { reader, head, checkpoint } = resume.connect(&mut BackupRequest::Begin).await?;

        Ok(BackupStream {
            inner: self.inner.clone(),
            resume,
            next: head.first,
            prev: (head.first == 1).then_some(Chain::START),
            head,
            checkpoint,
            source: reader.link.name.clone(),
            reader: Some(reader),
            notices: Vec::new(),
        })
    }
}

impl BackupStream {
    /// Describes the backup: its cluster, and its range of log entries and record offsets.
    #[must_use]
    pub fn head(&self) -> &BackupHead {
        &self.head
    }

    /// The replicated state before the backup's first entry, in the format of a node's checkpoint
    /// file. Empty when the backup starts at index 1.
    #[must_use]
    pub fn checkpoint(&self) -> &Bytes {
        &self.checkpoint
    }

    /// The name of the node that most recently served this backup.
    #[must_use]
    pub fn source(&self) -> Option<&str> {
        Some(&self.source)
    }

    /// Skips the entries that an earlier backup already has, and continues at the index `next`.
    /// `prev` is the hash chain value of the earlier backup's last entry.
    ///
    /// # Errors
    /// `trimmed` if the log now starts after `next`, which also ends this stream.
    /// [`BackupStream::next`] returns `damaged` if the earlier backup is of another log.
    pub fn skip_to(&mut self, next: u64, prev: Chain) -> Result<(), RequestError> {
        if next < self.head.first {
            let message = format!(
                "the log now starts at entry {}, after the end of the earlier backup; make a new one",
                self.head.first
            );
            return Err(self.end(Failure::refused(ErrorCode::Trimmed, message)));
        }
        self.next = next;
        self.prev = Some(prev);
        self.reader = None;
        Ok(())
    }

    /// Like [`BackupStream::skip_to`], but first compares the earlier backup's last entry with the
    /// log's, if the log still has that. Returns false if they are of different histories.
    ///
    /// # Errors
    /// As [`BackupStream::skip_to`] and [`BackupStream::next`].
    #[doc(hidden)]
    pub async fn continue_after(&mut self, index: u64, chain: Chain) -> Result<bool, RequestError> {
        if index < self.head.first {
            return self.skip_to(index + 1, chain).map(|()| true);
        }

        self.next = index;
        self.prev = None;
        self.reader = None;
        Ok(self.next().await.transpose()?.is_some_and(|frame| frame.header().chain == chain))
    }

    /// Extends the backup to the entries committed at the time of the call. [`BackupStream::next`]
    /// returns them after the earlier ones, and [`BackupStream::head`] has the new end.
    ///
    /// # Errors
    /// As [`Client::backup`], after which the stream has ended.
    ///
    /// # Cancel safety
    /// Not cancel-safe.
    pub async fn extend(&mut self) -> Result<(), RequestError> {
        self.resume.on_progress();
        // Requests a second backup only to read the log's current end from its header. The second
        // backup's data is discarded, because it would repeat the log from the start.
        let begun = self.connect(BackupRequest::Begin).await;
        self.reader = None;
        let head = begun.map_err(|failure| self.end(failure))?.head;

        // Only ever move the backup's end forward. A node may report a shorter log than the backup
        // already has, if it could not confirm its commit index with a majority.
        if head.last > self.head.last {
            self.head = BackupHead { first: self.head.first, checkpoint_bytes: self.head.checkpoint_bytes, ..head };
        }
        Ok(())
    }

    /// The next log entry, verified; `None` at the end of the backup.
    ///
    /// # Errors
    /// `unavailable` when no node sent a frame within the timeout; `trimmed` when the rest was
    /// trimmed in the meantime; `damaged` when a frame is corrupt. The stream has ended then.
    ///
    /// # Cancel safety
    /// Not cancel-safe: if the future is dropped, bytes of the stream may be lost.
    pub async fn next(&mut self) -> Option<Result<Frame, RequestError>> {
        if self.next > self.head.last {
            return None;
        }
        let frame = self.next_frame().await;
        Some(frame.map_err(|failure| self.end(failure)))
    }

    /// Returns and clears the pending messages for the user. Each reports a node that was lost
    /// during the backup.
    pub fn take_notices(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notices)
    }

    async fn next_frame(&mut self) -> Result<Frame, Failure> {
        self.resume.on_progress();
        loop {
            let mut reader = match self.reader.take() {
                Some(reader) => reader,
                None => self.connect(BackupRequest::Resume { first: self.next, last: self.head.last }).await?.reader,
            };

            let link = reader.link.clone();
            let reading = frame(&mut reader, self.next, self.prev);
            let received = self.inner.pool.unless_node_is_stale(&link, self.resume.pinned.as_deref(), reading).await;
            let failure = match received {
                Ok(Ok(frame)) => {
                    self.reader = Some(reader);
                    self.next += 1;
                    self.prev = Some(frame.header().chain);
                    return Ok(frame);
                }
                Ok(Err(end)) => end.into_failure(),
                Err(cause) => lost(cause.to_string()),
            };
            drop(reader);

            let notice = format!("{}; continuing at entry {}", link.lost(&failure.message), self.next);
            self.resume.on_failure(failure).await?;
            if self.notices.len() < NOTICES_MAX {
                self.notices.push(notice);
            }
        }
    }

    fn end(&mut self, failure: Failure) -> RequestError {
        self.next = u64::MAX;
        failure.into()
    }

    async fn connect(&mut self, mut request: BackupRequest) -> Result<Accepted, Failure> {
        let accepted = self.resume.connect(&mut request).await?;
        if accepted.head.cluster != self.head.cluster {
            return Err(Failure::refused(ErrorCode::Internal, "the nodes now belong to another cluster"));
        }

        self.source.clone_from(&accepted.reader.link.name);
        Ok(accepted)
    }
}

/// A request that a node has accepted. The node retains the log entries for it.
pub(crate) struct Accepted {
    reader: Reader,
    head: BackupHead,
    checkpoint: Bytes,
}

impl Open for BackupRequest {
    type Stream = Accepted;

    fn open<'a>(&'a mut self, pool: &'a ConnectionPool, link: Arc<Link>) -> BoxFuture<'a, Result<Accepted, Failure>> {
        Box::pin(async move { begin(pool.link_for_transfer(link).await, *self).await.map_err(End::into_failure) })
    }
}

async fn begin(link: Arc<Link>, request: BackupRequest) -> Result<Accepted, End> {
    let mut reader = Reader::begin(link, StreamKind::Backup, &request).await?;
    let head = reply(&mut reader).await?;

    let matches_request = match request {
        BackupRequest::Begin => {
            head.first > 0 && head.first <= head.last && head.checkpoint_bytes <= CHECKPOINT_BYTES_MAX
        }
        BackupRequest::Resume { first, last } => (head.first, head.last, head.checkpoint_bytes) == (first, last, 0),
    };
    if !matches_request {
        return Err(End::Lost(format!("node {} announced another backup than the requested one", reader.link.name)));
    }

    // The cast is lossless: `checkpoint_bytes` was checked to be at most `CHECKPOINT_BYTES_MAX`.
    let checkpoint = reader.bytes(head.checkpoint_bytes as usize).await?;
    Ok(Accepted { reader, head, checkpoint })
}

async fn reply(reader: &mut Reader) -> Result<BackupHead, End> {
    let malformed = |cause: String| End::Lost(format!("a malformed answer: {cause}"));
    let len = reader.bytes(4).await?;
    let len = <[u8; 4]>::try_from(&len[..]).map_or(u32::MAX, u32::from_le_bytes) as usize;
    if len > MAX_MESSAGE_BYTES {
        return Err(malformed(format!("{len} bytes")));
    }

    let bytes = reader.bytes(len).await?;
    match wire::decode::<MAX_MESSAGE_BYTES, BackupReply>(&bytes) {
        Ok(BackupReply::Accepted(head)) => Ok(head),
        Ok(BackupReply::Refused(failure)) => Err(End::of(failure)),
        Err(cause) => Err(malformed(cause.to_string())),
    }
}

/// Reads and verifies the next log entry. It must have the index `next`, and its hash chain must
/// continue from `prev`.
async fn frame(reader: &mut Reader, next: u64, prev: Option<Chain>) -> Result<Frame, End> {
    let len = match reader.head_within_timeout().await? {
        ItemHead::Frame { len } => len,
        ItemHead::Failed { len } => return Err(reader.failure(len).await),
        _ => return Err(End::Lost("the stream ended before the last entry".to_owned())),
    };
    let (head, body) = reader.frame(len).await?;

    // `End::Damaged` makes the caller retry at another node, whose log may be intact.
    let damaged = |what: String| {
        let message = format!("node {} sent a damaged entry {next}: {what}", reader.link.name);
        End::Damaged(Failure::refused(ErrorCode::Damaged, message))
    };
    let header = graven_frame::decode_header(&head).map_err(|cause| damaged(cause.to_string()))?;
    if header.frame_len() != len || header.index != next {
        return Err(damaged(format!("its header says entry {} with {} bytes", header.index, header.frame_len())));
    }

    let frame =
        Frame::from_parts(&head, body_for(body, header.count as usize)).map_err(|cause| damaged(cause.to_string()))?;
    frame.verify(prev).and_then(|()| frame.check_groups()).map_err(|cause| damaged(cause.to_string()))?;
    Ok(frame)
}

/// Maximum number of buffered user messages about lost nodes. Further messages are dropped.
const NOTICES_MAX: usize = 16;
