//! Downloads the whole log from any node. If that node fails, the download continues at another
//! node.
//!
//! Each log entry is verified: its checksums, its index, and its hash chain to the previous entry,
//! also after a change of nodes. The first entry's chain can only be verified against the
//! checkpoint, which is left to the caller.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_core::future::BoxFuture;
use graven_frame::{Chain, Frame};
pub use graven_protocol::backup::BackupHead;
use graven_protocol::backup::{BackupReply, BackupRequest, CHECKPOINT_BYTES_MAX};
use graven_protocol::feed::ItemHead;
use graven_protocol::{ErrorCode, Failure, MAX_MESSAGE_BYTES, StreamKind};
use tokio::time::Instant;

use super::connection::link::TransportChoice;
use super::error::RequestError;
use super::subscription::ACCEPT_TIMEOUT;
use super::subscription::reader::{End, Reader};
use super::{Client, Inner};
use crate::framing::chunk_queue::body_for;
use crate::wire;

/// A download of the log in progress, which yields one entry at a time. Made by [`Client::backup`].
#[derive(Debug)]
pub struct BackupStream {
    inner: Arc<Inner>,
    node: Option<String>,
    head: BackupHead,
    checkpoint: Bytes,
    reader: Option<Reader>,
    /// Index of the next log entry to receive.
    next: u64,
    prev: Option<Chain>,
    /// When the last entry arrived, or the backup started. The timeout is measured from this time.
    progress: Instant,
    /// The nodes that have failed since the last entry arrived. A reconnect prefers the others.
    avoid: BTreeSet<String>,
    source: Option<String>,
    /// Why the last download stream was lost. This error is returned to the user if no other node
    /// sends entries in time.
    last_error: Option<Failure>,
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
        let empty = BackupHead { cluster: 0, first: 0, last: 0, first_offset: 0, next_offset: 0, checkpoint_bytes: 0 };
        let mut stream = BackupStream {
            inner: self.inner.clone(),
            node: node.map(str::to_owned),
            head: empty,
            checkpoint: Bytes::new(),
            reader: None,
            next: 0,
            prev: None,
            progress: Instant::now(),
            avoid: BTreeSet::new(),
            source: None,
            last_error: None,
            notices: Vec::new(),
        };

        (stream.head, stream.checkpoint) = stream.connect(BackupRequest::Begin).await?;
        stream.next = stream.head.first;
        stream.prev = (stream.head.first == 1).then_some(Chain::START);
        Ok(stream)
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
        self.source.as_deref()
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
        self.progress = Instant::now();
        // Requests a second backup only to read the log's current end from its header. The second
        // backup's data is discarded, because it would repeat the log from the start.
        let begun = self.connect(BackupRequest::Begin).await;
        self.reader = None;
        self.progress = Instant::now();

        match begun {
            Ok((head, _)) if head.cluster == self.head.cluster => {
                // Only ever move the backup's end forward. A node may report a shorter log than the
                // backup already has, if it could not confirm its commit index with a majority.
                if head.last > self.head.last {
                    self.head =
                        BackupHead { first: self.head.first, checkpoint_bytes: self.head.checkpoint_bytes, ..head };
                }
                Ok(())
            }
            Ok(_) => Err(self.end(Failure::refused(ErrorCode::Internal, "the nodes now belong to another cluster"))),
            Err(failure) => Err(self.end(failure)),
        }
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
        loop {
            if self.next > self.head.last {
                return None;
            }

            let Some(reader) = &mut self.reader else {
                // Gives up after the timeout, even if nodes keep accepting the request and then
                // send nothing.
                if self.progress.elapsed() > self.inner.pool.timeout
                    && let Some(failure) = self.last_error.take()
                {
                    return Some(Err(self.end(failure)));
                }

                let request = BackupRequest::Resume { first: self.next, last: self.head.last };
                match self.connect(request).await {
                    Ok(_) => continue,
                    // The timeout may pass while a damaged node is asked again.
                    Err(failure) if failure.code == ErrorCode::Unavailable => {
                        let damage = self.last_error.take().filter(|last| last.code == ErrorCode::Damaged);
                        return Some(Err(self.end(damage.unwrap_or(failure))));
                    }
                    Err(failure) => return Some(Err(self.end(failure))),
                }
            };

            let link = reader.link.clone();
            let reading = frame(reader, self.next, self.prev);
            let received = self.inner.pool.unless_node_is_stale(&link, self.node.as_deref(), reading).await;
            match received.unwrap_or_else(|cause| Err(End::Lost(cause.to_string()))) {
                Ok(frame) => {
                    self.progress = Instant::now();
                    self.avoid.clear();
                    self.next += 1;
                    self.prev = Some(frame.header().chain);
                    return Some(Ok(frame));
                }
                Err(End::Lost(sentence)) => self.lost(Failure::refused(ErrorCode::Unavailable, sentence)).await,
                Err(End::Damaged(failure)) if self.node.is_none() => self.lost(failure).await,
                Err(End::Damaged(failure) | End::Failed(failure) | End::NeedsSnapshot(failure)) => {
                    return Some(Err(self.end(failure)));
                }
                Err(End::Done) => self.lost(Failure::refused(ErrorCode::Unavailable, "the stream ended early")).await,
            }
        }
    }

    /// Returns and clears the pending messages for the user. Each reports a node that was lost
    /// during the backup.
    pub fn take_notices(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notices)
    }

    async fn lost(&mut self, failure: Failure) {
        let Some(reader) = self.reader.take() else { return };
        self.avoid.insert(reader.link.name.clone());
        if self.notices.len() < NOTICES_MAX {
            self.notices.push(format!("{}; continuing at entry {}", reader.link.lost(&failure.message), self.next));
        }
        self.last_error = Some(failure);
        self.inner.pool.pause().await;
    }

    fn end(&mut self, failure: Failure) -> RequestError {
        self.next = u64::MAX;
        failure.into()
    }

    /// Requests the backup, with retries until the timeout. Returns the backup's header and the
    /// checkpoint.
    fn connect(&mut self, request: BackupRequest) -> BoxFuture<'_, Result<(BackupHead, Bytes), Failure>> {
        Box::pin(async move {
            let pool = self.inner.pool.clone();
            let deadline = self.progress + pool.timeout;
            let mut last_error = None;
            loop {
                match tokio::time::timeout_at(deadline, self.try_connect(request)).await {
                    Ok(Ok(begun)) => return Ok(begun),
                    Ok(Err(End::Failed(failure) | End::NeedsSnapshot(failure))) => return Err(failure),
                    Ok(Err(End::Lost(sentence))) => last_error = Some(sentence),
                    Ok(Err(End::Damaged(failure))) => last_error = Some(failure.message),
                    Ok(Err(End::Done)) | Err(_) => {}
                }
                pool.before_retry(deadline, || pool.no_node("sent its log", last_error.take())).await?;
            }
        })
    }

    async fn try_connect(&mut self, request: BackupRequest) -> Result<(BackupHead, Bytes), End> {
        let pool = self.inner.pool.clone();
        let link = match &self.node {
            Some(node) => pool.link_to(node).await,
            None => pool.any_link_for(TransportChoice::Quic, |name| self.avoid.contains(name)).await,
        };
        let link = link.map_err(|failure| match failure.code {
            ErrorCode::Unavailable => End::Lost(failure.message),
            // A rejected client certificate is treated as a temporary failure, because another node
            // may accept it. The retry loop gives up once every node has failed.
            ErrorCode::Unauthenticated if self.node.is_none() => End::Lost(failure.message),
            _ => End::Failed(failure),
        })?;
        if self.avoid.contains(&link.name) {
            // Every node that answers has had its turn.
            self.avoid.clear();
        }
        self.avoid.insert(link.name.clone());

        let opened = async {
            let link = pool.link_for_transfer(link.clone()).await;
            let mut reader = Reader::begin(link, StreamKind::Backup, &request).await?;
            let head = reply(&mut reader).await?;
            Ok((reader, head))
        };
        let opened = async {
            pool.unless_node_is_stale(&link, self.node.as_deref(), opened)
                .await
                .map_err(|cause| End::Lost(cause.to_string()))?
        };
        let opened = tokio::time::timeout(ACCEPT_TIMEOUT.max(pool.timeout), opened).await;
        let (mut reader, head) =
            opened.unwrap_or_else(|_| Err(End::Lost("the request was not answered".to_owned())))?;

        let matches_request = match request {
            BackupRequest::Begin => {
                head.first > 0 && head.first <= head.last && head.checkpoint_bytes <= CHECKPOINT_BYTES_MAX
            }
            BackupRequest::Resume { first, last } => {
                (head.first, head.last, head.cluster, head.checkpoint_bytes) == (first, last, self.head.cluster, 0)
            }
        };
        if !matches_request {
            return Err(unexpected_backup(&reader));
        }

        // The cast is lossless: `checkpoint_bytes` was checked to be at most
        // `CHECKPOINT_BYTES_MAX`.
        let checkpoint = reader.bytes(head.checkpoint_bytes as usize).await?;

        // The remote node has accepted the backup and retains the log entries for it. So it becomes
        // the backup's source, and a reconnect no longer prefers other nodes.
        self.source = self.avoid.take(&link.name);
        self.reader = Some(reader);
        Ok((head, checkpoint))
    }
}

fn unexpected_backup(reader: &Reader) -> End {
    End::Lost(format!("node {} announced another backup than the requested one", reader.link.name))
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
