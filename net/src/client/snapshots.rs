//! Uploads and downloads of named snapshots.
//!
//! The source of an upload cannot be read twice, so the client reads it only after the leader has
//! accepted the upload. A download can use any node, and resumes at another node with the first
//! missing chunk. Each transfer has a connection of its own.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use bytes::{Buf, Bytes};
use futures_core::future::BoxFuture;
use graven_protocol::snapshots::{
    BLOCK_BYTES, BlockHead, BodyDigest, CHUNK_BYTES, END_BYTES, GetAnswer, GetRequest, PutAnswer, PutRequest,
    STATE_MACHINES, SnapshotEntry, SnapshotInfo, WRITING_STATE, chunk_head, decode_end, end_block, message_block,
};
use graven_protocol::{ErrorCode, Failure, MAX_MESSAGE_BYTES, Request, Response, StreamKind};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::dial::Link;
use super::{Client, Inner, RequestError, unexpected};
use crate::chunk_writer::split;
use crate::lock::lock;
use crate::{task, wire};

impl Client {
    /// Uploads a snapshot: an application's state after it has applied all records before `offset`.
    /// The data is read from `body` until end of file.
    ///
    /// Returns when a majority of the nodes has stored it durably. `name` then refers to this
    /// snapshot, and readers that start from it do not need the records before `offset`. `name` has
    /// 1 to 64 letters, digits, `.`, `_` and `-`, and begins with a letter, a digit or `_`. `body`
    /// is not read before the leader has accepted the snapshot. Needs the role append.
    ///
    /// # Errors
    /// `out_of_range`: `offset` is not committed yet. `trimmed`: `offset` is before the first
    /// record. `conflict`: the name has a snapshot of a later offset, another upload for it is
    /// running or was faster, or there are too many names. `disk_full`: the leader's disk has no
    /// room. `timeout`: `body` returned nothing for 30 s, or no majority had the snapshot after the
    /// client's timeout plus a second for each MiB. `usage`: the name is invalid, or reading
    /// `body` failed. `unavailable`: there is no leader, or it was lost during the upload.
    ///
    /// Nothing is stored unless [`RequestError::outcome`] is *unknown*. Then [`Client::snapshots`]
    /// shows the result, and repeating the upload is safe.
    ///
    /// # Cancel safety
    /// When the future is dropped before the end of `body` was sent, nothing is stored. Later the
    /// snapshot may be committed. A part of `body` may have been read.
    pub async fn put_snapshot(
        &self,
        name: &str,
        offset: u64,
        body: impl AsyncRead + Send + Unpin,
    ) -> Result<SnapshotInfo, RequestError> {
        self.put_snapshot_sized(name, offset, None, body).await
    }

    /// Like [`Client::put_snapshot`], but announces the size of `body` in advance. A node without
    /// enough disk space then refuses before the upload.
    ///
    /// # Errors
    /// As [`Client::put_snapshot`]; `usage` when `body` has another size.
    ///
    /// # Cancel safety
    /// As [`Client::put_snapshot`].
    pub async fn put_snapshot_sized(
        &self,
        name: &str,
        offset: u64,
        bytes: Option<u64>,
        body: impl AsyncRead + Send + Unpin,
    ) -> Result<SnapshotInfo, RequestError> {
        let request = PutRequest { name: name.to_owned(), offset, bytes };
        let accepted = Upload::accepted(&self.inner, &request).await?;
        Ok(accepted.send(body, bytes, self.inner.pool.timeout).await?)
    }

    /// Starts downloading the committed snapshot with this name. Returns the snapshot's metadata,
    /// and a reader of its data. The reader continues at another node if the current node is lost
    /// or has a damaged copy.
    ///
    /// # Errors
    /// `out_of_range`: no snapshot has that name. `unavailable`: no node that has it was reached
    /// within the timeout.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn get_snapshot(&self, name: &str) -> Result<(SnapshotInfo, SnapshotReader), RequestError> {
        let opened = Download::open(&self.inner, name).await?;
        Ok((opened.info.clone(), opened.read()))
    }

    /// Downloads the newest saved state of the state machine embedded in `node`, or in any node.
    /// Returns the state's metadata, in which the name is empty, and a reader of the state's bytes.
    /// `None` if there is no state, or if that of `node` is before `least`. Needs the role admin.
    ///
    /// A backup of a cluster with embedded state machines must include such a state, because the
    /// nodes trim the records that a saved state covers. A machine with its own store writes its
    /// state on this request, and the call waits for that.
    ///
    /// # Errors
    /// `unavailable`: a node that may have a state was not reached, or all states are before
    /// `least`. `forbidden`; `usage` for an unknown node.
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn own_state(
        &self,
        node: Option<&str>,
        least: u64,
    ) -> Result<Option<(SnapshotInfo, SnapshotReader)>, RequestError> {
        let opened = Download::open_own(&self.inner, node, least).await?;
        Ok(opened.map(|opened| (opened.info.clone(), opened.read())))
    }

    /// Reads the snapshot that `info` describes, from `node` or from any node. `info` comes from
    /// [`Client::snapshots`] or from the log. Must be called on a tokio runtime.
    ///
    /// The reader fails with `conflict` if the snapshot was dropped or replaced before the download
    /// began. A download that has begun can finish, as long as the node that serves it stays up.
    #[must_use]
    pub fn read_snapshot(&self, info: SnapshotInfo, node: Option<&str>) -> SnapshotReader {
        let mut download = Download::unopened(self.inner.clone(), info);
        download.node = node.map(str::to_owned);
        download.read()
    }

    /// All snapshots, sorted by name. A name is listed twice if it has both a committed snapshot
    /// and a newer snapshot that is still being replicated.
    ///
    /// [`SnapshotEntry::held_by`] comes from the leader, and is missing when the leader does not
    /// answer within a second.
    ///
    /// # Errors
    /// `unavailable` or `timeout` when no node answers.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotEntry>, RequestError> {
        let mut list = match self.inner.ask(None, &Request::Snapshots).await? {
            Response::Snapshots(list) => list,
            other => return Err(unexpected(&other).into()),
        };

        if let Ok(Some(mut holders)) = tokio::time::timeout(HOLDERS_TIMEOUT, self.snapshot_holders()).await {
            holders.sort_unstable();
            for entry in &mut list {
                let holds = holders.iter().filter(|(_, held)| held.contains(&entry.info.id));
                entry.held_by = Some(holds.map(|(name, _)| name.clone()).collect());
            }
        }
        Ok(list)
    }

    /// Asks the leader for the ids of the snapshots that each node stores. `None` if the leader is
    /// unreachable, or too old for the request.
    async fn snapshot_holders(&self) -> Option<Vec<(String, Vec<u64>)>> {
        let pool = &self.inner.pool;
        let _ = pool.view().wait_for(|view| view.leader.is_some()).await;
        let link = pool.leader_link().await.ok().filter(|link| link.feature_level >= HOLDERS_LEVEL)?;
        match link.unary(&Request::SnapshotHolders).await.ok()? {
            Response::SnapshotHolders(holders) => Some(holders),
            _ => None,
        }
    }

    /// Deletes the snapshot with this name on all nodes. The log can then be trimmed beyond the
    /// snapshot's offset. Needs the role admin.
    ///
    /// # Errors
    /// `out_of_range`: no snapshot has that name. `unavailable` or `timeout` when there is no
    /// leader; `forbidden`. With the outcome *unknown* it may be deleted. The request is not
    /// retried, because that could delete a newer snapshot of the same name.
    ///
    /// # Cancel safety
    /// Dropping the future stops the waiting, not the deletion.
    pub async fn drop_snapshot(&self, name: &str) -> Result<(), RequestError> {
        match self.inner.pool.ask_leader_once(&Request::DropSnapshot { name: name.to_owned() }).await? {
            Response::SnapshotDropped => Ok(()),
            other => Err(unexpected(&other).into()),
        }
    }
}

/// The receiving half of a snapshot upload or download, which reads blocks and verifies their CRC.
struct Incoming {
    link: Arc<Link>,
    recv: quinn::RecvStream,
}

async fn open(link: Arc<Link>, kind: StreamKind, message: &[u8]) -> Result<(quinn::SendStream, Incoming), String> {
    if link.feature_level < SNAPSHOTS_LEVEL {
        return Err(format!("node {} does not support snapshots; upgrade it first", link.name));
    }
    let lost = |cause: &dyn fmt::Display| link.lost(&cause.to_string());
    let (mut send, recv) = link.open(kind).await.map_err(|cause| lost(&cause))?;
    send.write_all(message).await.map_err(|cause| lost(&cause))?;
    Ok((send, Incoming { link, recv }))
}

impl Incoming {
    async fn next(&mut self) -> Result<(BlockHead, Vec<u8>), String> {
        let lost = |cause: &dyn fmt::Display| self.link.lost(&cause.to_string());
        let mut head = [0; BLOCK_BYTES];
        self.recv.read_exact(&mut head).await.map_err(|cause| lost(&cause))?;
        let head = BlockHead::decode(head).map_err(|cause| lost(&cause))?;

        let mut bytes = vec![0; head.len()];
        self.recv.read_exact(&mut bytes).await.map_err(|cause| lost(&cause))?;
        if !head.holds(&bytes) {
            return Err(lost(&"the checksum of a block does not match"));
        }
        Ok((head, bytes))
    }

    async fn message<T: DeserializeOwned>(&mut self) -> Result<T, String> {
        match self.next().await? {
            (BlockHead::Message { .. }, bytes) => self.decode(&bytes),
            _ => Err(self.link.lost("a message is missing")),
        }
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, String> {
        wire::decode::<MAX_MESSAGE_BYTES, T>(bytes).map_err(|cause| self.link.lost(&cause.to_string()))
    }
}

fn encode(message: &impl Serialize) -> Result<Vec<u8>, Failure> {
    wire::encode::<MAX_MESSAGE_BYTES>(message)
        .map_err(|cause| Failure::refused(ErrorCode::Usage, format!("the request cannot be sent: {cause}")))
}

fn unavailable(sentence: impl Into<String>) -> Failure {
    Failure::refused(ErrorCode::Unavailable, sentence)
}

/// A snapshot upload that the leader has accepted, before any data is sent.
struct Upload {
    send: quinn::SendStream,
    incoming: Incoming,
}

impl Upload {
    /// Asks the leader to accept an upload, with retries across leader changes until the timeout.
    async fn accepted(inner: &Arc<Inner>, request: &PutRequest) -> Result<Upload, Failure> {
        let pool = &inner.pool;
        let message = message_block(&encode(request)?);
        let deadline = Instant::now() + pool.timeout;
        let mut last_failure = None;

        loop {
            if let Some(failure) = pool.fatal_leader_failure() {
                return Err(failure);
            }

            let attempt = async {
                let link = pool.leader_link().await.map_err(|failure| failure.message)?;
                let link = tokio::select! {
                    biased;
                    () = std::future::ready(()), if link.is_forwarded => link,
                    link = pool.dedicated_link(&link) => link.map_err(|failure| failure.message)?,
                    () = pool.superseded(&link) => return Err("another node leads now".to_owned()),
                };

                let (send, mut incoming) = open(link.clone(), StreamKind::PutSnapshot, &message).await?;
                let answer = tokio::select! {
                    answer = incoming.message::<PutAnswer>() => answer?,
                    () = pool.superseded_while_silent(&link) => return Err("another node leads now".to_owned()),
                };
                Ok((Upload { send, incoming }, answer))
            };

            match tokio::time::timeout_at(deadline, attempt).await {
                Ok(Ok((upload, PutAnswer::Go))) => return Ok(upload),
                Ok(Ok((_, PutAnswer::NotLeader(view)))) => pool.merge_view(&view),
                Ok(Ok((_, PutAnswer::Failed(failure)))) if failure.code == ErrorCode::Unavailable => {
                    last_failure = Some(failure);
                }
                Ok(Ok((_, PutAnswer::Failed(failure)))) => return Err(failure),
                Ok(Ok(_)) => last_failure = Some(unavailable("the leader answered before the snapshot was sent")),
                Ok(Err(sentence)) => last_failure = Some(unavailable(sentence)),
                Err(_) => {}
            }

            if Instant::now() >= deadline {
                return Err(last_failure.unwrap_or_else(|| pool.timed_out(false)));
            }
            pool.pause().await;
        }
    }

    /// Sends the snapshot's data, and waits until it is committed. `bytes` is the announced size,
    /// and `patience` the timeout for writing one chunk.
    async fn send(
        self,
        mut body: impl AsyncRead + Send + Unpin,
        bytes: Option<u64>,
        patience: Duration,
    ) -> Result<SnapshotInfo, Failure> {
        let Upload { mut send, mut incoming } = self;
        let link = incoming.link.clone();
        // The node's answer is polled while the data is sent, because the node may refuse the
        // upload at any point.
        let mut answer = Box::pin(async move { incoming.message::<PutAnswer>().await });

        let mut digest = BodyDigest::default();
        loop {
            let chunk = tokio::select! {
                biased;
                early = &mut answer => return early_end(early, &link),
                chunk = next_chunk(&mut body) => chunk,
            };
            let chunk = chunk.map_err(|cause| {
                let message = format!("the snapshot's source cannot be read: {cause}; nothing was stored");
                Failure::refused(ErrorCode::Usage, message)
            })?;

            digest.update(&chunk);
            let (total, value) = digest.value();
            let is_end = chunk.is_empty();
            if bytes.is_some_and(|bytes| total > bytes || (is_end && total != bytes)) {
                let message = format!("the snapshot has {total} bytes or more, {} were announced", bytes.unwrap_or(0));
                return Err(Failure::refused(ErrorCode::Usage, message));
            }

            let head = if is_end { end_block(total, value) } else { chunk_head(&chunk) };
            let write = async {
                for bytes in std::iter::once(head).chain(split(chunk)) {
                    send.write_chunk(bytes).await?;
                }
                Ok::<_, quinn::WriteError>(())
            };

            // Also waits for the node's answer: if the node has stopped reading, the write blocks,
            // and the answer says why.
            let written = tokio::select! {
                biased;
                early = &mut answer => return early_end(early, &link),
                written = tokio::time::timeout(patience, write) => written,
            };
            match written {
                Ok(Ok(())) if is_end => break,
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => {
                    let early = tokio::time::timeout(REASON_TIMEOUT, &mut answer).await;
                    let silent = || Err(link.lost("it stopped reading the snapshot"));
                    return early_end(early.unwrap_or_else(|_| silent()), &link);
                }
            }
        }

        // Fails only if the node has stopped the stream. The node's answer, which is awaited next,
        // gives the reason.
        let _ = send.finish();

        let (total, _) = digest.value();
        let wait = patience.saturating_add(Duration::from_secs(total / SPREAD_BYTES_PER_SECOND));
        let Ok(answer) = tokio::time::timeout(wait, answer).await else {
            let message = format!(
                "the snapshot has not reached a majority of the nodes within {wait:?}, and may still do so; see \
                 `graven snapshot list` and `graven space`"
            );
            return Err(Failure::unknown(ErrorCode::Timeout, message));
        };
        upload_result(answer, &link)
    }
}

/// The result of an upload whose data was sent completely.
fn upload_result(answer: Result<PutAnswer, String>, link: &Link) -> Result<SnapshotInfo, Failure> {
    match answer {
        Ok(PutAnswer::Done(info)) => Ok(info),
        Ok(PutAnswer::Failed(failure)) => Err(failure),
        Ok(PutAnswer::NotLeader(_)) => Err(unavailable(format!(
            "node {} was not the leader any more at the end of the upload; put it again",
            link.name
        ))),
        Ok(_) => Err(Failure::unknown(ErrorCode::Internal, "the node sent an unexpected answer")),
        Err(lost) => Err(Failure::unknown(
            ErrorCode::Unavailable,
            format!("{lost}; the snapshot may be stored: see `graven snapshot list`, or put it again, which is safe"),
        )),
    }
}

/// The error for an upload that ended before all data was sent, because the node answered early or
/// the connection was lost.
fn early_end(answer: Result<PutAnswer, String>, link: &Link) -> Result<SnapshotInfo, Failure> {
    match answer {
        Ok(PutAnswer::Failed(failure)) => Err(failure),
        Ok(PutAnswer::NotLeader(_)) => {
            Err(unavailable(format!("node {} is not the leader any more; put it again", link.name)))
        }
        Ok(_) => Err(Failure::unknown(ErrorCode::Internal, "the node sent an unexpected answer")),
        Err(lost) => Err(unavailable(format!("{lost}; nothing was stored, put it again"))),
    }
}

/// Reads up to [`CHUNK_BYTES`] from `body`. The result is shorter only at the end of `body`, and
/// empty after it.
async fn next_chunk(body: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    while chunk.len() < CHUNK_BYTES {
        let mut room = (&mut *body).take((CHUNK_BYTES - chunk.len()) as u64);
        if room.read_buf(&mut chunk).await? == 0 {
            break;
        }
    }
    Ok(chunk.into())
}

/// The state of a snapshot download, including what is needed to resume it at another node.
pub(super) struct Download {
    inner: Arc<Inner>,
    /// The only node to download from; `None` allows any node.
    node: Option<String>,
    pub(super) info: SnapshotInfo,
    incoming: Option<Incoming>,
    /// Index of the next chunk to fetch. If the serving node is lost, the download resumes at this
    /// chunk.
    chunk: u64,
    digest: BodyDigest,
    /// The nodes that have failed since the last chunk arrived. A reconnect prefers other nodes.
    avoid: Vec<String>,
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
    pub(super) async fn open(inner: &Arc<Inner>, name: &str) -> Result<Download, Failure> {
        if name.is_empty() {
            // The empty name is refused by the client, because a node would take it as a request
            // for the state of its embedded state machine.
            return Err(Failure::refused(
                ErrorCode::Usage,
                "the name of a snapshot is empty; `graven snapshot list` shows them",
            ));
        }

        let request = GetRequest { name: name.to_owned(), id: None, chunk: 0 };
        let deadline = Instant::now() + inner.pool.timeout;
        let (info, incoming) = connect(inner, None, &request, &mut Vec::new(), deadline).await?;
        Ok(Download { incoming: Some(incoming), ..Download::unopened(inner.clone(), info) })
    }

    /// Opens the saved state of an embedded state machine: see [`Client::own_state`]. All nodes are
    /// asked concurrently, because a node that was down may have only an old saved state, or no
    /// saved state.
    async fn open_own(inner: &Arc<Inner>, node: Option<&str>, min_offset: u64) -> Result<Option<Download>, Failure> {
        let names = node.map_or_else(|| inner.pool.names(), |node| vec![node.to_owned()]);
        let count = names.len();
        let is_known = node.is_none_or(|node| inner.pool.address(node).is_some());

        let mut asked = JoinSet::new();
        for name in names {
            asked.spawn(ask_for_state(inner.clone(), name, min_offset));
        }

        let mut without_state = 0;
        let mut has_older = false;
        let mut last_error = None;
        while let Some(answer) = asked.join_next().await {
            match answer {
                Ok(Ok((info, incoming))) if info.offset >= min_offset => {
                    let unopened = Download::unopened(inner.clone(), info);
                    return Ok(Some(Download { node: node.map(str::to_owned), incoming: Some(incoming), ..unopened }));
                }
                Ok(Ok(_)) => has_older = true,
                Ok(Err(failure)) if failure.code == ErrorCode::OutOfRange => {
                    // The node that answered runs no embedded state machine. So no node of the
                    // cluster runs one, and there is no saved state to look for.
                    if failure.number(STATE_MACHINES) == Some(0) {
                        return Ok(None);
                    }
                    without_state += 1;
                }
                // Nodes of earlier versions refuse the empty name as invalid.
                Ok(Err(failure)) if failure.code == ErrorCode::Usage && is_known => without_state += 1,
                Ok(Err(failure)) => last_error = Some(failure),
                Err(cause) => last_error = Some(unavailable(cause.to_string())),
            }
        }

        match last_error {
            // Some node could not be asked for its saved state. That is acceptable if nothing was
            // trimmed (`min_offset` is 0). It is also acceptable if a majority has no saved state,
            // because the log is trimmed only up to a state that a majority has saved.
            Some(failure) if has_older || without_state == 0 || (min_offset > 0 && without_state * 2 <= count) => {
                Err(failure)
            }
            None if has_older && node.is_none() => {
                Err(unavailable(format!("no node has a state of its machine that reaches offset {min_offset} yet")))
            }
            _ => Ok(None),
        }
    }

    /// Prepares a download of the whole snapshot, without connecting. The connection is made at the
    /// first read.
    fn unopened(inner: Arc<Inner>, info: SnapshotInfo) -> Download {
        Download { inner, node: None, info, incoming: None, chunk: 0, digest: BodyDigest::default(), avoid: Vec::new() }
    }

    pub(super) fn read(self) -> SnapshotReader {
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
        let deadline = Instant::now() + self.inner.pool.timeout;
        loop {
            let mut incoming = match self.incoming.take() {
                Some(incoming) => incoming,
                None => self.resume(deadline).await?,
            };

            let silent = incoming.link.lost("it stopped sending the snapshot");
            let link = incoming.link.clone();
            let block = self.inner.pool.unless_left_behind(&link, self.node.as_deref(), incoming.next());
            let block = tokio::time::timeout(SILENCE_TIMEOUT, block).await.ok().and_then(Result::ok);
            let block = block.unwrap_or(Err(silent));

            let lost = match block {
                Ok((BlockHead::Chunk { .. }, bytes)) => {
                    self.digest.update(&bytes);
                    self.chunk += 1;
                    self.avoid.clear();
                    self.incoming = Some(incoming);
                    return Ok(Piece::Chunk(bytes.into()));
                }
                Ok((BlockHead::End { .. }, bytes)) => return self.end(&bytes),
                Ok((BlockHead::Message { .. }, bytes)) => match incoming.decode::<GetAnswer>(&bytes) {
                    Ok(GetAnswer::Failed(failure)) if may_succeed_elsewhere(&failure) => failure.message,
                    Ok(GetAnswer::Failed(failure)) => return Err(failure),
                    Ok(_) => incoming.link.lost("an unexpected second start"),
                    Err(lost) => lost,
                },
                Err(lost) => lost,
            };

            tracing::debug!("{lost}; continuing with chunk {}", self.chunk);
            self.avoid.push(incoming.link.name.clone());
            if Instant::now() >= deadline {
                return Err(unavailable(lost));
            }
        }
    }

    /// Requests the rest of the snapshot, starting at the first missing chunk.
    async fn resume(&mut self, deadline: Instant) -> Result<Incoming, Failure> {
        let request = GetRequest { name: self.info.name.clone(), id: Some(self.info.id), chunk: self.chunk };
        let node = self.node.as_deref();
        let (info, incoming) = connect(&self.inner, node, &request, &mut self.avoid, deadline).await?;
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

fn may_succeed_elsewhere(failure: &Failure) -> bool {
    matches!(
        failure.code,
        ErrorCode::Unavailable | ErrorCode::Timeout | ErrorCode::Damaged | ErrorCode::Unauthenticated
    )
}

/// Requests the newest state of the machine in `node`, and waits as long as the node is writing it.
async fn ask_for_state(inner: Arc<Inner>, node: String, min_offset: u64) -> Result<(SnapshotInfo, Incoming), Failure> {
    let request = GetRequest { name: String::new(), id: None, chunk: 0 };
    // A machine with its own store may first offer a state that it wrote for somebody else.
    let mut may_be_outdated = true;
    loop {
        let deadline = Instant::now() + inner.pool.timeout.min(ACCEPT_TIMEOUT);
        match connect(&inner, Some(&node), &request, &mut Vec::new(), deadline).await {
            Ok((info, _)) if info.offset < min_offset && may_be_outdated => may_be_outdated = false,
            Err(failure) if failure.number(WRITING_STATE).is_some() => tokio::time::sleep(STATE_POLL).await,
            answer => return answer,
        }
    }
}

/// How often a client asks a node that is writing the state of its machine.
const STATE_POLL: Duration = Duration::from_millis(250);

/// Requests the snapshot from `node`, or from any node, with retries until `deadline`. Adds the
/// nodes that fail to `avoid`.
fn connect<'a>(
    inner: &'a Arc<Inner>,
    node: Option<&'a str>,
    request: &'a GetRequest,
    avoid: &'a mut Vec<String>,
    deadline: Instant,
) -> BoxFuture<'a, Result<(SnapshotInfo, Incoming), Failure>> {
    Box::pin(async move {
        let pool = &inner.pool;
        let message = encode(request)?;
        let mut last_failure = None;

        loop {
            let mut asked = None;
            let attempt = async {
                let link = match node {
                    Some(node) => pool.link_to(node).await?,
                    None => pool.any_link_except(|name| avoid.iter().any(|other| other == name)).await?,
                };
                asked = Some(link.name.clone());

                let link = pool.dedicated_link(&link).await?;
                let (mut send, mut incoming) =
                    open(link, StreamKind::GetSnapshot, &message).await.map_err(unavailable)?;
                // Fails only if the node has stopped the stream. The node's answer, which is read
                // next, gives the reason.
                let _ = send.finish();

                match tokio::time::timeout(ACCEPT_TIMEOUT, incoming.message::<GetAnswer>()).await {
                    Ok(Ok(GetAnswer::Begin(info))) => Ok((info, incoming)),
                    Ok(Ok(GetAnswer::Failed(failure))) => Err(failure),
                    Ok(Ok(_)) => Err(unavailable(incoming.link.lost("an unexpected answer"))),
                    Ok(Err(lost)) => Err(unavailable(lost)),
                    Err(_) => Err(unavailable(incoming.link.lost("no answer"))),
                }
            };

            match tokio::time::timeout_at(deadline, attempt).await {
                Ok(Ok(opened)) => return Ok(opened),
                Ok(Err(failure)) if may_succeed_elsewhere(&failure) => last_failure = Some(failure),
                Ok(Err(failure)) => return Err(failure),
                Err(_) => {}
            }

            if let Some(name) = asked {
                avoid.push(name);
                if pool.names().iter().all(|name| avoid.contains(name)) {
                    // Every node has failed once. Clears the list of nodes to avoid, because some
                    // of them may have recovered.
                    avoid.clear();
                }
            }
            pool.before_retry(deadline, || last_failure.take().unwrap_or_else(|| pool.timed_out(false))).await?;
        }
    })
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
    pub(super) fn new(download: Download) -> SnapshotItem {
        let info = download.info.clone();
        let inner = download.inner.clone();
        let opened = Arc::new(Mutex::new(Some(download)));
        SnapshotItem { name: info.name.clone(), offset: info.offset, info, inner, opened }
    }

    /// Reads the snapshot's data from the beginning. The subscription continues whether or not the
    /// data is read. Must be called on a tokio runtime.
    ///
    /// The first call uses the download that the subscription has already opened. That download
    /// works even if the snapshot is replaced meanwhile, as long as the node that serves it stays
    /// up.
    #[must_use]
    pub fn reader(&self) -> SnapshotReader {
        let opened = lock(&self.opened).take();
        opened.unwrap_or_else(|| Download::unopened(self.inner.clone(), self.info.clone())).read()
    }
}

/// How long `Client::snapshots` waits for the leader to report which nodes store each snapshot. The
/// timeout is short, because that information is optional.
const HOLDERS_TIMEOUT: Duration = Duration::from_secs(1);
/// The lowest feature level at which a leader reports which nodes store each snapshot.
const HOLDERS_LEVEL: u32 = 3;
/// The lowest feature level at which nodes support snapshots.
const SNAPSHOTS_LEVEL: u32 = 2;
/// Number of snapshot chunks that a download fetches before the user reads them.
const CHUNKS_AHEAD: usize = 1;
/// How long a node may take to accept a download. The node must first ask the leader which snapshot
/// is the newest.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(5);
/// A download that gets no chunk for this long continues at another node.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an upload waits for the node's error message, after a write has failed or timed out.
const REASON_TIMEOUT: Duration = Duration::from_secs(1);
/// The slowest rate at which the nodes are expected to copy a snapshot from their leader.
const SPREAD_BYTES_PER_SECOND: u64 = 1 << 20;
