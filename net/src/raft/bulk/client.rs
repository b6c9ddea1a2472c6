//! The fetching side of the bulk protocol: requests log entries (frames), checkpoints and snapshots
//! from one node, and verifies the answers.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use graven_frame::{Chain, Frame, FrameError};
use graven_protocol::archive::ArchiveRange;
use graven_protocol::{CLOSE_PROTOCOL, CLOSE_UNAUTHENTICATED};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ConnectionError, RecvStream};

use super::wire::{
    BLOCK_HEAD_BYTES, CHECKPOINT_HEAD_BYTES_MAX, CheckpointHead, Hello, PREAMBLE, REFUSAL_BYTES_MAX, REQUEST_BYTES_MAX,
    Reply, Request, SNAPSHOT_BLOCK_BYTES_MAX, SnapshotHead, Tag, decode_block_head,
};
use super::{
    BulkIdentity, CLOSE_DONE, FrameRange, RateLimit, Refusal, SNAPSHOTS_MAX, STREAMS_MAX, SnapshotResume,
    SnapshotWanted,
};
use crate::peer::hello::{HELLO_BYTES_MAX, HelloError, write_message};
use crate::tls::{ALPN_BULK, Alert, TlsIdentity, server_name};
use crate::transport::{self, LONG_PATH_BYTES, Mtu, Profile, bandwidth_delay_bytes, var_int};
use crate::{peer, resolve, wire};

/// The node to fetch from, and the limits of the fetch.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct BulkConfig {
    /// The serving node's `HOST:PORT` for clients. Fetches use the client port, not the peer port.
    pub address: String,
    /// The name that the node's certificate must carry.
    pub name: String,
    /// The serving node's id. Connecting fails if the node at `address` reports a different id.
    pub node: u64,
    /// This node's own identity, which the serving node checks against its membership.
    pub local: BulkIdentity,
    pub mtu: Mtu,
    /// Download rate limit; 0 means unlimited.
    pub bytes_per_second: u64,
    /// Timeout of one connection attempt, including the TLS handshake and the exchange of
    /// identities.
    pub dial_timeout: Duration,
    /// A fetch fails after this time without data.
    pub stall_timeout: Duration,
}

impl BulkConfig {
    /// A configuration for fetching from the node with the given `address`, `name` and id (`node`).
    /// It has no rate limit, a dial timeout of 3 s and a stall timeout of 10 s.
    #[must_use]
    pub fn new(address: impl Into<String>, name: impl Into<String>, node: u64, local: BulkIdentity) -> BulkConfig {
        BulkConfig {
            address: address.into(),
            name: name.into(),
            node,
            local,
            mtu: Mtu::Auto,
            bytes_per_second: 0,
            dial_timeout: Duration::from_secs(3),
            stall_timeout: Duration::from_secs(10),
        }
    }
}

/// Why fetching log entries, a checkpoint or a snapshot from another node failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum BulkError {
    /// The node did not answer, or the connection was lost. Another attempt may succeed.
    #[error("node {name} at {address} cannot be reached: {reason}")]
    Unreachable { name: String, address: String, reason: String },
    /// One side refused the other's certificate, identity or protocol version.
    #[error("node {name} at {address} and this node refuse each other: {reason}")]
    Unwelcome { name: String, address: String, reason: String },
    #[error("node {name} refused the request: {refusal}")]
    Refused { name: String, refusal: Refusal },
    /// The node's answer is incomplete, or not what was requested. The invalid data was not passed
    /// to the caller.
    #[error("node {name} sent an invalid answer: {reason}")]
    Malformed { name: String, reason: String },
}

/// A connection for fetching log entries, checkpoints and snapshots from one node. Dropping it ends
/// all its fetches.
pub struct BulkClient {
    name: Arc<str>,
    address: Arc<str>,
    connection: quinn::Connection,
    endpoint: quinn::Endpoint,
    pace: Pace,
    stall_timeout: Duration,
}

/// How the fetches of one connection read.
#[derive(Debug, Clone)]
struct Pace {
    rate_limit: Arc<RateLimit>,
    /// The most chunks of one read. At a low rate, more would be followed by a pause of many
    /// seconds.
    read_chunks: usize,
    received_bytes: Arc<AtomicU64>,
}

impl Pace {
    fn new(bytes_per_second: u64) -> Pace {
        let read_chunks = match bytes_per_second {
            0 => READ_CHUNKS,
            rate => usize::try_from(rate / RATE_PER_CHUNK).unwrap_or(READ_CHUNKS).clamp(1, READ_CHUNKS),
        };
        Pace { rate_limit: Arc::new(RateLimit::new(bytes_per_second)), read_chunks, received_bytes: Arc::default() }
    }
}

hide_connections!(BulkClient);

impl BulkClient {
    /// Connects to the node. Both sides verify each other's certificate and node id.
    ///
    /// # Errors
    /// [`BulkError::Unreachable`], [`BulkError::Unwelcome`].
    ///
    /// # Cancel safety
    /// Dropping the future closes the connection.
    pub async fn connect(config: BulkConfig, tls: &TlsIdentity) -> Result<BulkClient, BulkError> {
        let failed = |reason: String| DialError::Unreachable(reason).named(&config);
        // Fails before dialling if this node's own certificate cannot be used.
        crypto(tls).map_err(|cause| cause.named(&config))?;
        let addresses = resolve::lookup(&config.address).await.map_err(|cause| failed(cause.to_string()))?;

        let mut last = failed("its host name has no address".to_owned());
        for address in addresses.into_iter().take(ADDRESSES_MAX) {
            match dial_with_fitting_window(&config, tls, address).await {
                Ok((endpoint, connection)) => {
                    return Ok(BulkClient {
                        name: config.name.as_str().into(),
                        address: config.address.as_str().into(),
                        connection,
                        endpoint,
                        pace: Pace::new(config.bytes_per_second),
                        stall_timeout: config.stall_timeout,
                    });
                }
                Err(cause) => last = cause.named(&config),
            }
        }
        Err(last)
    }

    /// Adds each received byte to `counter`, also those of a chunk that is not complete yet.
    #[doc(hidden)]
    #[must_use]
    pub fn counting_into(mut self, counter: Arc<AtomicU64>) -> BulkClient {
        self.pace.received_bytes = counter;
        self
    }

    /// Requests a range of log entries (frames). The stream returns them in order, with checksums
    /// and hash chain verified. It ends after the last entry of the range, or earlier after about
    /// `max_bytes`.
    ///
    /// # Errors
    /// [`BulkError::Unreachable`]. A refusal of the request is the first item of the stream.
    pub async fn frames(&self, wanted: FrameRange, max_bytes: u64) -> Result<FrameStream, BulkError> {
        let blocks = self.request(&Request::Frames { wanted, max_bytes }).await?;
        Ok(FrameStream { blocks, next: wanted.first, last: wanted.last, chain: None })
    }

    /// Requests the newest checkpoint. To resume an interrupted fetch, set `resume` to the metadata
    /// of the partly received checkpoint and the number of bytes received. If the node still serves
    /// that checkpoint, it sends only the remaining bytes.
    ///
    /// # Errors
    /// As [`CheckpointStream::next`].
    pub async fn checkpoint(&self, resume: Option<(&[u8], u64)>) -> Result<CheckpointStream, BulkError> {
        let (meta, at) = resume.unwrap_or((&[], 0));
        let mut blocks = self.request(&Request::Checkpoint { meta: meta.to_vec(), at }).await?;

        let Some((Tag::Checkpoint, bytes)) = blocks.next().await? else {
            return Err(blocks.malformed("a checkpoint without its head"));
        };
        let head = wire::decode::<CHECKPOINT_HEAD_BYTES_MAX, CheckpointHead>(&bytes);
        let head = head.map_err(|cause| blocks.malformed(&cause.to_string()))?;
        if head.at > head.size || (head.at != 0 && (head.at != at || head.meta != meta)) {
            return Err(blocks.malformed("a checkpoint from another position than requested"));
        }
        Ok(CheckpointStream { blocks, meta: head.meta, size: head.size, at: head.at })
    }

    /// Requests the metadata (file header and footer) of every snapshot on the node.
    ///
    /// # Errors
    /// Any [`BulkError`].
    pub async fn snapshots(&self) -> Result<Vec<Bytes>, BulkError> {
        let mut blocks = self.request(&Request::Snapshots).await?;
        let mut heads = Vec::new();
        while let Some((tag, head)) = blocks.next().await? {
            if tag != Tag::Listed || heads.len() == SNAPSHOTS_MAX {
                return Err(blocks.malformed("a malformed or too long list of snapshots"));
            }
            heads.push(head);
        }
        Ok(heads)
    }

    /// Requests a snapshot's metadata and up to `max_chunks` of its chunks. With `resume`, the
    /// transfer continues at the first missing chunk if the node still has that snapshot. Otherwise
    /// it starts at chunk 0.
    ///
    /// # Errors
    /// As [`SnapshotStream::next`].
    pub async fn snapshot(
        &self,
        wanted: SnapshotWanted,
        resume: Option<SnapshotResume>,
        max_chunks: u64,
    ) -> Result<SnapshotStream, BulkError> {
        let (begun, chunk) = resume.map_or((Bytes::new(), 0), |resume| (resume.head, resume.chunk));
        let request = Request::Snapshot { wanted, head: begun.to_vec(), chunk, max_chunks };
        let mut blocks = self.request(&request).await?;

        let Some((Tag::Snapshot, bytes)) = blocks.next().await? else {
            return Err(blocks.malformed("a snapshot without its head"));
        };
        let head = wire::decode::<SNAPSHOT_BLOCK_BYTES_MAX, SnapshotHead>(&bytes);
        let head = head.map_err(|cause| blocks.malformed(&cause.to_string()))?;
        if head.chunk > head.chunks || (head.chunk != 0 && (head.chunk != chunk || head.head != begun)) {
            return Err(blocks.malformed("a snapshot from another chunk than requested"));
        }

        let end = head.chunks.min(head.chunk.saturating_add(max_chunks));
        Ok(SnapshotStream { blocks, head: head.head.into(), chunks: head.chunks, next: head.chunk, end })
    }

    /// Requests a range of an archive file; `None` if the node cannot read it. The caller verifies
    /// the bytes.
    ///
    /// # Errors
    /// Any [`BulkError`].
    pub async fn archive(&self, wanted: ArchiveRange) -> Result<Option<Bytes>, BulkError> {
        let mut blocks = self.request(&Request::Archive(wanted)).await?;
        match blocks.next().await? {
            Some((Tag::Chunk, bytes)) => Ok(Some(bytes)),
            Some((tag, _)) => Err(blocks.malformed(&format!("{tag:?} in place of a chunk"))),
            None => Ok(None),
        }
    }

    /// The serving node's name, which its certificate has confirmed.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    async fn request(&self, request: &Request) -> Result<Blocks, BulkError> {
        let lost = |reason: String| BulkError::Unreachable {
            name: self.name.to_string(),
            address: self.address.to_string(),
            reason,
        };
        let opened = tokio::time::timeout(self.stall_timeout, self.connection.open_bi()).await;
        let opened = opened.map_err(|_| lost("it accepts no request".to_owned()))?;
        let (mut send, receive) = opened.map_err(|cause| lost(cause.to_string()))?;
        write_message::<REQUEST_BYTES_MAX>(&mut send, request).await.map_err(|cause| lost(cause.to_string()))?;

        Ok(Blocks {
            name: self.name.clone(),
            address: self.address.clone(),
            receive,
            buffer: BytesMut::new(),
            ended: false,
            pace: self.pace.clone(),
            unpaced: 0,
            stall_timeout: self.stall_timeout,
        })
    }
}

impl Drop for BulkClient {
    fn drop(&mut self) {
        self.connection.close(CLOSE_DONE.into(), b"done");
        self.endpoint.close(CLOSE_DONE.into(), b"done");
    }
}

/// The log entries (frames) that a node sends in answer to [`BulkClient::frames`].
#[derive(Debug)]
pub struct FrameStream {
    blocks: Blocks,
    next: u64,
    last: u64,
    /// The hash-chain value of the previously received entry, which the next entry must continue.
    chain: Option<Chain>,
}

impl FrameStream {
    /// Waits for the next log entry; `None` at the end. Verifies its checksum, its index, and that
    /// it continues the hash chain of the previous entry.
    ///
    /// # Errors
    /// Any [`BulkError`], after which the stream has ended. Entries returned earlier remain valid.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<Frame, BulkError>> {
        match self.blocks.next().await {
            Ok(Some((Tag::Frame, bytes))) => Some(self.verify(bytes)),
            Ok(Some((tag, _))) => Some(Err(self.blocks.malformed(&format!("{tag:?} among frames")))),
            Ok(None) => None,
            Err(error) => Some(Err(error)),
        }
    }

    fn verify(&mut self, bytes: Bytes) -> Result<Frame, BulkError> {
        let len = bytes.len();
        let parsed = Frame::parse(bytes).and_then(|(frame, used)| {
            if used != len {
                return Err(FrameError::Malformed { what: "bytes after the frame", at: used });
            }
            frame.verify(self.chain)?;
            Ok(frame)
        });
        let frame = parsed.map_err(|cause| self.blocks.malformed(&cause.to_string()))?;

        let index = frame.header().index;
        if index != self.next || index > self.last {
            let reason = format!("entry {index}, expected entry {} of at most {}", self.next, self.last);
            return Err(self.blocks.malformed(&reason));
        }

        self.next += 1;
        self.chain = Some(frame.header().chain);
        Ok(frame)
    }
}

/// A checkpoint file that is being downloaded, returned by [`BulkClient::checkpoint`].
#[derive(Debug)]
pub struct CheckpointStream {
    blocks: Blocks,
    meta: Vec<u8>,
    size: u64,
    at: u64,
}

impl CheckpointStream {
    /// The metadata that identifies the checkpoint. Pass it to [`BulkClient::checkpoint`] to resume
    /// an interrupted fetch.
    #[must_use]
    pub fn meta(&self) -> &[u8] {
        &self.meta
    }

    /// The size of the whole checkpoint file in bytes, including any part fetched before a resume.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The byte offset in the checkpoint file at which the next received piece starts. Initially 0,
    /// unless the fetch was resumed.
    #[must_use]
    pub fn at(&self) -> u64 {
        self.at
    }

    /// Waits for the next piece of the file; `None` at its end.
    ///
    /// # Errors
    /// Any [`BulkError`]. The fetch can be resumed with [`BulkClient::checkpoint`] from
    /// [`CheckpointStream::at`].
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<Bytes, BulkError>> {
        match self.blocks.next().await {
            Ok(Some((Tag::Bytes, bytes))) if bytes.len() as u64 <= self.size - self.at => {
                self.at += bytes.len() as u64;
                Some(Ok(bytes))
            }
            Ok(Some((tag, _))) => Some(Err(self.blocks.malformed(&format!("{tag:?} inside a checkpoint")))),
            Ok(None) if self.at < self.size => Some(Err(self.blocks.malformed("an incomplete checkpoint"))),
            Ok(None) => None,
            Err(error) => Some(Err(error)),
        }
    }
}

/// A snapshot that is being downloaded in chunks, returned by [`BulkClient::snapshot`].
#[derive(Debug)]
pub struct SnapshotStream {
    blocks: Blocks,
    head: Bytes,
    chunks: u64,
    next: u64,
    end: u64,
}

impl SnapshotStream {
    /// The snapshot's metadata: the header and footer of its file. The metadata identifies the
    /// snapshot when a fetch is resumed.
    #[must_use]
    pub fn head(&self) -> &Bytes {
        &self.head
    }

    /// The number of chunks in the whole snapshot, which may be more than this request returns.
    #[must_use]
    pub fn chunks(&self) -> u64 {
        self.chunks
    }

    /// The index, from 0, of the chunk that [`SnapshotStream::next`] returns next.
    #[must_use]
    pub fn at(&self) -> u64 {
        self.next
    }

    /// Waits for the next chunk, and returns it with its number; `None` after the last requested
    /// one. The bytes are not verified.
    ///
    /// # Errors
    /// Any [`BulkError`]. The fetch can be resumed with [`BulkClient::snapshot`] at the first
    /// missing chunk.
    ///
    /// # Cancel safety
    /// Dropping the future loses nothing.
    pub async fn next(&mut self) -> Option<Result<(u64, Bytes), BulkError>> {
        match self.blocks.next().await {
            Ok(Some((Tag::Chunk, bytes))) if self.next < self.end => {
                self.next += 1;
                Some(Ok((self.next - 1, bytes)))
            }
            Ok(Some((tag, _))) => Some(Err(self.blocks.malformed(&format!("{tag:?} inside a snapshot")))),
            Ok(None) if self.next < self.end => Some(Err(self.blocks.malformed("an incomplete snapshot"))),
            Ok(None) => None,
            Err(error) => Some(Err(error)),
        }
    }
}

#[derive(Debug)]
struct Blocks {
    name: Arc<str>,
    address: Arc<str>,
    receive: RecvStream,
    /// Bytes that were received and not yet returned to the caller. Holds at most one block of the
    /// node's answer, plus any later bytes that arrived in the same read.
    buffer: BytesMut,
    ended: bool,
    pace: Pace,
    /// Received bytes that were not charged to the rate limit yet.
    unpaced: usize,
    stall_timeout: Duration,
}

impl Blocks {
    /// Waits for the next block of the node's answer, and returns its type and content. `None`
    /// after the last block, and after an error. Cancel-safe.
    async fn next(&mut self) -> Result<Option<(Tag, Bytes)>, BulkError> {
        if self.ended {
            return Ok(None);
        }
        loop {
            let head = self.buffer.first_chunk::<BLOCK_HEAD_BYTES>().copied();
            if let Some(head) = head {
                let (tag, len) = decode_block_head(head).map_err(|cause| self.malformed(&cause.to_string()))?;
                if self.buffer.len() >= BLOCK_HEAD_BYTES + len {
                    let block = self.buffer.split_to(BLOCK_HEAD_BYTES + len).freeze();
                    return self.take(tag, block.slice(BLOCK_HEAD_BYTES..));
                }
                // Reserve room for the whole block now, to avoid repeated copies. The block's
                // length was checked against a limit. One receive window is added for bytes of
                // later blocks that arrive in the same read.
                self.buffer.reserve(BLOCK_HEAD_BYTES + len - self.buffer.len() + STREAM_WINDOW_BYTES as usize);
            }
            self.fill().await?;
        }
    }

    fn take(&mut self, tag: Tag, bytes: Bytes) -> Result<Option<(Tag, Bytes)>, BulkError> {
        match tag {
            Tag::End => {
                self.ended = true;
                Ok(None)
            }
            Tag::Refused => {
                let refusal = wire::decode::<REFUSAL_BYTES_MAX, Refusal>(&bytes);
                let refusal = refusal.map_err(|cause| self.malformed(&cause.to_string()))?;
                self.ended = true;
                Err(BulkError::Refused { name: self.name.to_string(), refusal })
            }
            other => Ok(Some((other, bytes))),
        }
    }

    async fn fill(&mut self) -> Result<(), BulkError> {
        if self.unpaced > 0 {
            self.pace.rate_limit.pass(self.unpaced).await;
            self.unpaced = 0;
        }

        let mut chunks: [Bytes; READ_CHUNKS] = std::array::from_fn(|_| Bytes::new());
        let read = self.receive.read_chunks(&mut chunks[..self.pace.read_chunks]);
        match tokio::time::timeout(self.stall_timeout, read).await {
            Ok(Ok(Some(count))) => {
                for chunk in &chunks[..count] {
                    self.unpaced += chunk.len();
                    self.buffer.extend_from_slice(chunk);
                }
                self.pace.received_bytes.fetch_add(self.unpaced as u64, Ordering::Relaxed);
                Ok(())
            }
            Ok(Ok(None)) => Err(self.lost("it ended the answer half-way".to_owned())),
            Ok(Err(cause)) => Err(self.lost(cause.to_string())),
            Err(_) => Err(self.lost(format!("it sent nothing for {} s", self.stall_timeout.as_secs_f32()))),
        }
    }

    fn lost(&mut self, reason: String) -> BulkError {
        self.ended = true;
        BulkError::Unreachable { name: self.name.to_string(), address: self.address.to_string(), reason }
    }

    /// Stops reading an answer that violates the protocol, and returns the error to report.
    fn malformed(&mut self, reason: &str) -> BulkError {
        self.ended = true;
        // Fails only when the stream is closed already.
        let _ = self.receive.stop(CLOSE_PROTOCOL.into());
        BulkError::Malformed { name: self.name.to_string(), reason: reason.to_owned() }
    }
}

enum DialError {
    Unreachable(String),
    Unwelcome(String),
}

impl DialError {
    fn named(self, config: &BulkConfig) -> BulkError {
        let name = config.name.clone();
        let address = config.address.clone();
        match self {
            DialError::Unreachable(reason) => BulkError::Unreachable { name, address, reason },
            DialError::Unwelcome(reason) => BulkError::Unwelcome { name, address, reason },
        }
    }

    fn of(cause: &ConnectionError) -> DialError {
        if let ConnectionError::ApplicationClosed(close) = cause
            && close.error_code == CLOSE_UNAUTHENTICATED.into()
        {
            return DialError::Unwelcome(String::from_utf8_lossy(&close.reason).into_owned());
        }
        match Alert::of(cause).filter(Alert::is_about_certificate) {
            Some(alert) => DialError::Unwelcome(alert.sentence),
            None => DialError::Unreachable(cause.to_string()),
        }
    }
}

fn crypto(tls: &TlsIdentity) -> Result<Arc<QuicClientConfig>, DialError> {
    tls.current().quic_client(ALPN_BULK).map_err(|cause| DialError::Unwelcome(cause.to_string()))
}

/// Builds the QUIC settings for fetching. `window` is the flow-control window of each stream, in
/// bytes.
fn quic_config(
    config: &BulkConfig,
    tls: &TlsIdentity,
    window: u64,
    remote: IpAddr,
) -> Result<quinn::ClientConfig, DialError> {
    let mut quic = quinn::ClientConfig::new(crypto(tls)?);
    let mut profile = Profile::peer_append(REQUEST_WINDOW_BYTES);
    profile.mtu = config.mtu;
    // The serving node opens no streams.
    profile.streams.bidirectional = 0;
    profile.streams.unidirectional = 0;

    let mut transport = profile.build(remote);
    if let Some(transport) = Arc::get_mut(&mut transport) {
        // The connection's receive window is the sum of all stream windows, so that an unread
        // stream cannot block the others. The sum includes one extra stream, on which the node can
        // send a `Busy` refusal.
        transport.stream_receive_window(var_int(window)).receive_window(var_int(window * (STREAMS_MAX as u64 + 1)));
    }
    quic.transport_config(transport);
    Ok(quic)
}

/// Dials the node. If the round trip turns out to be long, dials again with larger receive windows.
///
/// A second connection is needed because a stream's receive window is fixed in the handshake,
/// before the round trip is known. With the default window, a node 50 ms away sends only 10 MB/s.
async fn dial_with_fitting_window(
    config: &BulkConfig,
    tls: &TlsIdentity,
    address: SocketAddr,
) -> Result<(quinn::Endpoint, quinn::Connection), DialError> {
    let endpoint = transport::dialling(address).map_err(|cause| DialError::Unreachable(cause.to_string()))?;
    let near = dial(config, &endpoint, quic_config(config, tls, STREAM_WINDOW_BYTES, address.ip())?, address);
    let silent = |_| DialError::Unreachable(format!("no answer within {} ms", config.dial_timeout.as_millis()));
    let near = tokio::time::timeout(config.dial_timeout, near).await.map_err(silent)??;

    let window = bandwidth_delay_bytes(near.min_rtt());
    if window < LONG_PATH_BYTES {
        return Ok((endpoint, near));
    }

    let far = dial(config, &endpoint, quic_config(config, tls, window, address.ip())?, address);
    // If the second connection, with larger windows, fails, keep the first one (`near`). It works,
    // only more slowly.
    let Ok(Ok(far)) = tokio::time::timeout(config.dial_timeout / 2 + 3 * near.rtt(), far).await else {
        return Ok((endpoint, near));
    };
    near.close(CLOSE_DONE.into(), b"dialled again with a larger window");
    Ok((endpoint, far))
}

async fn dial(
    config: &BulkConfig,
    endpoint: &quinn::Endpoint,
    quic: quinn::ClientConfig,
    address: SocketAddr,
) -> Result<quinn::Connection, DialError> {
    let connecting = endpoint.connect_with(quic, address, &server_name(&config.name));
    let connection = connecting
        .map_err(|cause| DialError::Unreachable(cause.to_string()))?
        .await
        .map_err(|cause| DialError::of(&cause))?;

    match exchange_hellos(config, &connection).await {
        Ok(Reply::Welcome(welcome)) if welcome.node == config.node => Ok(connection),
        Ok(Reply::Welcome(welcome)) => {
            Err(DialError::Unwelcome(format!("it is node {}, expected node {}", welcome.node, config.node)))
        }
        Ok(Reply::Refused(peer::Refusal::Malformed(reason))) => Err(DialError::Unreachable(reason)),
        Ok(Reply::Refused(refusal)) => Err(DialError::Unwelcome(refusal.to_string())),
        // In TLS 1.3 the dialling side completes its handshake before the other side has verified
        // the certificate. A refused certificate then appears as the close reason of the
        // connection.
        Err(cause) => Err(connection
            .close_reason()
            .map_or(DialError::Unreachable(cause.to_string()), |cause| DialError::of(&cause))),
    }
}

async fn exchange_hellos(config: &BulkConfig, connection: &quinn::Connection) -> Result<Reply, HelloError> {
    let BulkIdentity { cluster, node, incarnation } = config.local;
    let (mut send, mut receive) = connection.open_bi().await?;
    PREAMBLE.write(&mut send, &Hello { cluster, from: node, to: config.node, incarnation }).await?;
    Ok(wire::read_prefixed::<HELLO_BYTES_MAX, _>(&mut receive).await?)
}

/// Maximum number of IP addresses tried for one host name.
const ADDRESSES_MAX: usize = 8;
/// Flow-control window for the sending direction, which carries only small requests.
const REQUEST_WINDOW_BYTES: u64 = 64 << 10;
/// Receive window of each stream from a nearby node: several times the bandwidth-delay product
/// within a data centre. All streams of a connection together buffer at most 2.5 MiB.
const STREAM_WINDOW_BYTES: u64 = 512 << 10;
/// Maximum number of chunks per read from a QUIC stream. Each chunk comes from one datagram.
const READ_CHUNKS: usize = 32;
/// A rate limit allows one chunk per read for each this many bytes a second, so that a read lasts
/// for about 20 ms: much longer than the timer's resolution.
const RATE_PER_CHUNK: u64 = 64 << 10;
