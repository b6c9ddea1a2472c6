//! The serving side of the bulk protocol: decides which nodes may fetch, and answers their
//! requests.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use graven_protocol::{CLOSE_BUSY, CLOSE_PROTOCOL, CLOSE_SHUTDOWN, CLOSE_UNAUTHENTICATED};
use graven_raft::NodeId;
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use super::serial_transfers::SerialTransfers;
use super::wire::{
    CHECKPOINT_HEAD_BYTES_MAX, CheckpointHead, Hello, PREAMBLE, REQUEST_BYTES_MAX, Reply, Request,
    SNAPSHOT_BLOCK_BYTES_MAX, SnapshotHead, Tag, Welcome, block, block_head, refusal_block,
};
use super::{
    BATCH_BYTES, BulkIdentity, BulkSource, CONNECTIONS_MAX, FrameRange, Refusal, SNAPSHOT_CHUNK_BYTES_MAX,
    SNAPSHOTS_MAX, STREAMS_MAX, SnapshotReader, SnapshotWanted, WRITE_STALL,
};
use crate::framing::chunk_writer::{ChunkBuffer, ChunkWriteError, write_all};
use crate::lock::lock;
use crate::peer::hello::{Claims, HELLO_BYTES_MAX, HelloError, write_message};
use crate::peer::{self, Roster};
use crate::task::{JoinHandle, boxed};
use crate::tls::{Identity, IdentityError, Verified};
use crate::transport::bandwidth_delay_bytes;
use crate::{task, wire};

/// State shared by all fetches from this node.
pub(crate) struct Bulk {
    source: Arc<dyn BulkSource>,
    transfers: SerialTransfers,
    connections: Semaphore,
    handshake_timeout: Duration,
    draining: watch::Receiver<bool>,
}

impl Bulk {
    pub(crate) fn new(
        source: Arc<dyn BulkSource>,
        handshake_timeout: Duration,
        draining: watch::Receiver<bool>,
    ) -> Bulk {
        Bulk {
            source,
            transfers: SerialTransfers::default(),
            connections: Semaphore::new(CONNECTIONS_MAX),
            handshake_timeout,
            draining,
        }
    }
}

/// Serves one fetching node's connection, whose TLS handshake is complete, until it closes or this
/// node shuts down.
pub(crate) async fn serve(bulk: Arc<Bulk>, connection: Connection) {
    let Ok(_slot) = bulk.connections.try_acquire() else {
        connection.close(CLOSE_BUSY.into(), b"the node serves as many other nodes as it can; ask again later");
        return;
    };
    let verified = match certificate_of(&connection) {
        Ok(verified) => verified,
        Err(cause) => {
            tracing::info!(address = %connection.remote_address(), "fetch refused: {cause}");
            connection.close(CLOSE_UNAUTHENTICATED.into(), cause.to_string().as_bytes());
            return;
        }
    };

    match tokio::time::timeout(bulk.handshake_timeout, answer_hello(&bulk, &connection, &verified)).await {
        Ok(Ok(())) => {}
        Ok(Err(cause)) => {
            tracing::info!(from = %verified.identity, "fetch refused: {cause}");
            // Wait for the other side to close first: closing now could discard the refusal before
            // it is delivered.
            let _ = tokio::time::timeout(REFUSAL_WAIT, connection.closed()).await;
            connection.close(CLOSE_PROTOCOL.into(), cause.to_string().as_bytes());
            return;
        }
        Err(_) => {
            connection.close(CLOSE_PROTOCOL.into(), b"no hello in time");
            return;
        }
    }

    tracing::debug!(from = %verified.identity, "node connected for a fetch");

    // The send window is the bandwidth-delay product plus a quarter, because quinn counts a written
    // chunk against the window until the whole chunk is acknowledged.
    let path = bandwidth_delay_bytes(connection.min_rtt());
    connection.set_send_window(SEND_WINDOW_BYTES.max(path + path / 4));

    let mut draining = bulk.draining.clone();
    tokio::select! {
        () = accept_streams(&bulk, &connection) => {}
        _ = draining.wait_for(|draining| *draining) => {
            // Fetches in progress are aborted. The fetching node gets the remaining data from
            // another node, or from this node after its restart.
            connection.close(CLOSE_SHUTDOWN.into(), b"the node is shutting down");
        }
    }
}

/// Why a fetch was refused or ended early.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Connection(#[from] quinn::ConnectionError),
    #[error(transparent)]
    Hello(#[from] HelloError),
    #[error(transparent)]
    Wire(#[from] wire::WireError),
    #[error(transparent)]
    Write(#[from] ChunkWriteError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
    #[error("{0}")]
    Refused(peer::Refusal),
    #[error("{0} cannot fetch, only nodes of the cluster can; use the client protocol")]
    NotANode(Identity),
    #[error("no request in time")]
    RequestTimeout,
    #[error("the checkpoint cannot be read: {0}")]
    Checkpoint(std::io::Error),
}

fn certificate_of(connection: &Connection) -> Result<Verified, ServeError> {
    let verified = Verified::of(connection)?;
    match verified.identity {
        Identity::Node(_) => Ok(verified),
        other => Err(ServeError::NotANode(other)),
    }
}

async fn answer_hello(bulk: &Bulk, connection: &Connection, verified: &Verified) -> Result<(), ServeError> {
    let (mut send, mut receive) = connection.accept_bi().await?;
    let hello = PREAMBLE.read::<Hello>(&mut receive).await?;
    let local = bulk.source.local();
    let admitted = hello.and_then(|hello| admit(&hello, verified, local, &bulk.source.roster()));

    let reply = match &admitted {
        Ok(()) => {
            Reply::Welcome(Welcome { version: PREAMBLE.newest, node: local.node, incarnation: local.incarnation })
        }
        Err(refusal) => Reply::Refused(refusal.clone()),
    };
    write_message::<HELLO_BYTES_MAX>(&mut send, &reply).await?;
    admitted.map_err(ServeError::Refused)
}

/// Checks that the sender of `hello` may fetch. The sender must be a member according to this
/// node's log, or a new member that the log does not list yet.
pub(crate) fn admit(
    hello: &Hello,
    verified: &Verified,
    local: BulkIdentity,
    roster: &Roster,
) -> Result<(), peer::Refusal> {
    let Hello { cluster, from, to, incarnation } = *hello;
    let claims = Claims { cluster, from: NodeId(from), to: NodeId(to), incarnation };
    claims.check(local.cluster, NodeId(local.node), verified, roster).map(|_sender| ())
}

async fn accept_streams(bulk: &Arc<Bulk>, connection: &Connection) {
    let slots = Arc::new(Semaphore::new(STREAMS_MAX));
    // Each request runs in its own task, and QUIC's stream limit bounds the number of tasks.
    // Dropping the `JoinSet` aborts the tasks.
    let mut streams = JoinSet::new();
    loop {
        tokio::select! {
            accepted = connection.accept_bi() => {
                let Ok((send, receive)) = accepted else { return };
                let slot = slots.clone().try_acquire_owned().ok();
                streams.spawn(boxed(serve_stream(bulk.clone(), slot, send, receive)));
            }
            Some(_) = streams.join_next() => {}
        }
    }
}

/// Answers one request, then ends the stream. `slot` is the request's permit under the concurrency
/// limit; without a permit the request is refused as `Busy`.
async fn serve_stream(bulk: Arc<Bulk>, slot: Option<OwnedSemaphorePermit>, mut send: SendStream, receive: RecvStream) {
    let ended = match slot {
        Some(_slot) => answer(&bulk, &mut send, receive).await,
        None => write(&mut send, refusal_block(&Refusal::Busy).into()).await,
    };

    match ended {
        Ok(()) => {
            let _ = send.finish();
            let _ = tokio::time::timeout(WRITE_STALL, send.stopped()).await;
        }
        Err(cause) => {
            tracing::debug!("fetch ended: {cause}");
            let _ = send.reset(CLOSE_PROTOCOL.into());
        }
    }
}

async fn answer(bulk: &Bulk, send: &mut SendStream, mut receive: RecvStream) -> Result<(), ServeError> {
    let request = wire::read_prefixed::<REQUEST_BYTES_MAX, Request>(&mut receive);
    let request = match tokio::time::timeout(bulk.handshake_timeout, request).await {
        Ok(Ok(request)) => request,
        Ok(Err(cause)) => return write(send, refusal_block(&Refusal::Malformed(cause.to_string())).into()).await,
        Err(_) => return Err(ServeError::RequestTimeout),
    };

    let refused = match request {
        Request::Frames { wanted, max_bytes } => send_frames(bulk, send, wanted, max_bytes).await?,
        Request::Checkpoint { meta, at } => send_checkpoint(bulk, send, &meta, at).await?,
        Request::Snapshots => send_snapshot_list(bulk, send).await?,
        Request::Snapshot { wanted, head, chunk, max_chunks } => {
            send_snapshot(bulk, send, wanted, head, chunk, max_chunks).await?
        }
        Request::Archive(wanted) => {
            let source = bulk.source.clone();
            if let Some(bytes) = blocking(move || source.archive(wanted)).await? {
                write(send, Bytes::copy_from_slice(&block_head(Tag::Chunk, bytes.len()))).await?;
                write(send, bytes.into()).await?;
            }
            None
        }
    };

    match refused {
        Some(refusal) => write(send, refusal_block(&refusal).into()).await,
        None => write(send, block(Tag::End, &[]).into()).await,
    }
}

/// Sends the log entries in `wanted`, stopping after about `max_bytes`. Returns the refusal if an
/// entry cannot be served.
async fn send_frames(
    bulk: &Bulk,
    send: &mut SendStream,
    mut wanted: FrameRange,
    max_bytes: u64,
) -> Result<Option<Refusal>, ServeError> {
    if wanted.first == 0 || wanted.last < wanted.first {
        return Ok(Some(Refusal::Malformed(format!("entries {} to {}", wanted.first, wanted.last))));
    }

    let mut sent = 0;
    let mut buffer = ChunkBuffer::default();
    while wanted.first <= wanted.last && (sent == 0 || sent < max_bytes) {
        let source = bulk.source.clone();
        let range = wanted;
        let room = usize::try_from(max_bytes - sent.min(max_bytes)).unwrap_or(usize::MAX).min(BATCH_BYTES);
        let frames = match blocking(move || source.frames(range, room)).await? {
            Ok(frames) if frames.is_empty() => return Ok(Some(Refusal::NotYet { last: wanted.first - 1 })),
            Ok(frames) => frames,
            Err(refusal) => return Ok(Some(refusal)),
        };

        for frame in &frames {
            sent += frame.encoded_len() as u64;
            wanted.first = frame.header().index + 1;
            buffer.push_copy(&block_head(Tag::Frame, frame.encoded_len()));
            buffer.push(frame.head());
            frame.body().chunks().iter().for_each(|chunk| buffer.push(chunk));
            for chunk in buffer.take() {
                write(send, chunk).await?;
            }
        }
    }
    Ok(None)
}

async fn send_checkpoint(
    bulk: &Bulk,
    send: &mut SendStream,
    meta: &[u8],
    at: u64,
) -> Result<Option<Refusal>, ServeError> {
    let source = bulk.source.clone();
    let place = meta.to_vec();
    let reader = match blocking(move || source.checkpoint_from(&place)).await? {
        Ok(reader) => reader,
        Err(refusal) => return Ok(Some(refusal)),
    };

    let size = reader.size();
    let mut at = if reader.meta() == meta && at <= size { at } else { 0 };
    let head = CheckpointHead { meta: reader.meta().to_vec(), size, at };
    let head = wire::encode::<CHECKPOINT_HEAD_BYTES_MAX>(&head)?;
    write(send, block(Tag::Checkpoint, &head).into()).await?;

    let reader = Arc::new(Mutex::new(reader));
    while at < size {
        let len = usize::try_from(size - at).unwrap_or(usize::MAX).min(BATCH_BYTES);
        let reader = reader.clone();
        let read = blocking(move || {
            let mut bytes = vec![0; len];
            lock(&reader).read_at(at, &mut bytes).map(|()| bytes)
        });
        let bytes = read.await?.map_err(ServeError::Checkpoint)?;
        write(send, Bytes::copy_from_slice(&block_head(Tag::Bytes, len))).await?;
        write(send, bytes.into()).await?;
        at += len as u64;
    }
    Ok(None)
}

async fn send_snapshot_list(bulk: &Bulk, send: &mut SendStream) -> Result<Option<Refusal>, ServeError> {
    let source = bulk.source.clone();
    let heads = match blocking(move || source.snapshots()).await? {
        Ok(heads) => heads,
        Err(refusal) => return Ok(Some(refusal)),
    };
    for head in heads.into_iter().take(SNAPSHOTS_MAX) {
        write(send, block(Tag::Listed, &head).into()).await?;
    }
    Ok(None)
}

/// Sends a snapshot's metadata, then up to `max_chunks` chunks. `head` is the metadata of a
/// snapshot that the receiver has partly fetched. If that is the same snapshot, the transfer
/// resumes at index `chunk`; otherwise it starts at 0.
async fn send_snapshot(
    bulk: &Bulk,
    send: &mut SendStream,
    wanted: SnapshotWanted,
    head: Vec<u8>,
    chunk: u64,
    max_chunks: u64,
) -> Result<Option<Refusal>, ServeError> {
    let source = bulk.source.clone();
    let begun = head.clone();
    let reader = match blocking(move || source.snapshot(wanted, &begun)).await? {
        Ok(reader) => reader,
        Err(refusal) => return Ok(Some(refusal)),
    };

    let chunks = reader.chunks();
    let first = if reader.head() == head && chunk <= chunks { chunk } else { 0 };
    let head = SnapshotHead { head: reader.head().to_vec(), chunks, chunk: first };
    let head = wire::encode::<SNAPSHOT_BLOCK_BYTES_MAX>(&head)?;
    write(send, block(Tag::Snapshot, &head).into()).await?;

    let reader = Arc::new(Mutex::new(reader));
    let end = chunks.min(first.saturating_add(max_chunks));
    // Reads run one chunk ahead, so that reading from the disk overlaps with sending.
    let mut next = (first < end).then(|| read_chunk(&reader, first));
    let mut transfer = bulk.transfers.begin();
    for number in first..end {
        let Some(reading) = next.take() else { break };
        let chunk = match reading.await? {
            Ok(chunk) => chunk,
            Err(refusal) => return Ok(Some(refusal)),
        };
        next = (number + 1 < end).then(|| read_chunk(&reader, number + 1));

        let sending = async {
            write(send, Bytes::copy_from_slice(&block_head(Tag::Chunk, chunk.len()))).await?;
            write(send, chunk).await
        };
        transfer.send(sending).await?;
    }
    Ok(None)
}

/// Reads a snapshot chunk on a blocking thread.
fn read_chunk(reader: &Arc<Mutex<Box<dyn SnapshotReader>>>, number: u64) -> JoinHandle<Result<Bytes, Refusal>> {
    let reader = reader.clone();
    task::spawn_blocking(move || {
        let chunk = lock(&reader).chunk(number)?;
        if chunk.len() > SNAPSHOT_CHUNK_BYTES_MAX {
            return Err(Refusal::SnapshotDamaged { chunk: number });
        }
        Ok(chunk)
    })
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ServeError> {
    Ok(task::spawn_blocking(work).await?)
}

async fn write(send: &mut SendStream, bytes: Bytes) -> Result<(), ServeError> {
    Ok(write_all(send, bytes, WRITE_STALL).await?)
}

/// Send window of a connection with a nearby node: 512 KiB for each of [`STREAMS_MAX`] requests.
const SEND_WINDOW_BYTES: u64 = 2 << 20;
/// How long a refused node has to read the refusal and close the connection.
const REFUSAL_WAIT: Duration = Duration::from_millis(500);
