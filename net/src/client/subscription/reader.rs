//! Reads the log entries and heartbeats that one node sends for a subscription or a backup.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use graven_frame::HEADER_BYTES;
use graven_protocol::feed::{ITEM_BYTES, ItemHead, SubscribeRequest};
use graven_protocol::{ErrorCode, Failure, MAX_MESSAGE_BYTES, StreamKind};
use serde::Serialize;

use crate::client::connection::link::Link;
use crate::client::connection::seats::Seat;
use crate::client::resume::lost;
use crate::framing::chunk_queue::ChunkQueue;
use crate::wire;

/// Why a subscription's or backup's QUIC stream ended. The reason decides whether the client
/// retries at another node.
pub(crate) enum End {
    /// Everything was delivered, or the user dropped the subscription.
    Done,
    /// The QUIC stream was lost. Reading can continue at another node, or on a new connection.
    Lost(String),
    /// The node's copy of the next log entry is damaged. Another node may have an intact copy.
    Damaged(Failure),
    /// The next record was trimmed. The subscription can continue from a newer snapshot.
    NeedsSnapshot(Failure),
    /// A permanent failure: retrying at another node would not help.
    Failed(Failure),
}

impl End {
    /// Classifies a failure that a node sent, which decides whether the client tries another node.
    pub(crate) fn of(failure: Failure) -> End {
        match failure.code {
            // Treated like a lost connection, because another node may succeed.
            ErrorCode::Unavailable | ErrorCode::Timeout => End::Lost(failure.message),
            ErrorCode::Damaged => End::Damaged(failure),
            _ => End::Failed(failure),
        }
    }

    pub(crate) fn into_failure(self) -> Failure {
        match self {
            End::Done => lost("the stream ended early"),
            End::Lost(sentence) => lost(sentence),
            End::Damaged(failure) | End::Failed(failure) | End::NeedsSnapshot(failure) => failure,
        }
    }
}

pub(crate) struct Reader {
    pub(crate) link: Arc<Link>,
    recv: quinn::RecvStream,
    chunks: ChunkQueue,
    seat: Option<Seat>,
}

hide_connections!(Reader);

impl Reader {
    pub(crate) async fn open(seat: Seat, request: &SubscribeRequest) -> Result<(Reader, u64), End> {
        let mut reader = Reader::begin(seat.link.clone(), StreamKind::Subscribe, request).await?;
        reader.seat = Some(seat);
        match reader.head().await? {
            ItemHead::Begin { from } => Ok((reader, from)),
            ItemHead::Failed { len } => Err(reader.failure(len).await),
            _ => Err(End::Lost("the first item of the subscription is missing".to_owned())),
        }
    }

    pub(crate) async fn begin(link: Arc<Link>, kind: StreamKind, request: &impl Serialize) -> Result<Reader, End> {
        let lost = |cause: &dyn std::fmt::Display| End::Lost(cause.to_string());
        let (mut send, recv) =
            link.quic().map_err(|cause| lost(&cause))?.open_bi().await.map_err(|cause| lost(&cause))?;
        let request = wire::encode::<MAX_MESSAGE_BYTES>(request).map_err(|cause| lost(&cause))?;
        let mut chunks = [Bytes::copy_from_slice(&[kind as u8]), request.into()];
        send.write_all_chunks(&mut chunks).await.map_err(|cause| lost(&cause))?;
        send.finish().map_err(|cause| lost(&cause))?;
        Ok(Reader { link, recv, chunks: ChunkQueue::default(), seat: None })
    }

    /// Whether the next `len` bytes have arrived.
    pub(crate) fn has(&self, len: usize) -> bool {
        self.chunks.len() >= len
    }

    /// Reads the header of the node's next message. Fails if the node sends nothing for
    /// [`SILENCE_TIMEOUT`].
    pub(crate) async fn head_within_timeout(&mut self) -> Result<ItemHead, End> {
        while self.chunks.len() < ITEM_BYTES {
            self.fill_within_timeout().await?;
        }
        self.head().await
    }

    /// Reads the next `len` bytes into memory. The caller must bound `len`.
    pub(crate) async fn bytes(&mut self, len: usize) -> Result<Bytes, End> {
        while self.chunks.len() < len {
            self.fill_within_timeout().await?;
        }
        Ok(self.chunks.take(len).unwrap_or_default().concat().into())
    }

    pub(crate) async fn head(&mut self) -> Result<ItemHead, End> {
        loop {
            if let Some(bytes) = self.chunks.take_array::<ITEM_BYTES>() {
                let bad = |sentence| End::Failed(Failure::refused(ErrorCode::Internal, self.link.lost(sentence)));
                return ItemHead::decode(bytes).map_err(bad);
            }
            self.fill().await?;
        }
    }

    pub(crate) async fn frame(&mut self, len: usize) -> Result<([u8; HEADER_BYTES], Vec<Bytes>), End> {
        // Buffering `len` bytes is safe: `ItemHead::decode` has checked `len` against a limit.
        while self.chunks.len() < len {
            self.fill_within_timeout().await?;
        }
        let parts = self.chunks.take_array::<HEADER_BYTES>().zip(self.chunks.take(len - HEADER_BYTES));
        parts.ok_or_else(|| End::Lost("a frame is truncated".to_owned()))
    }

    /// Reads an encoded [`Failure`] of `len` bytes, and decides from it whether the client may
    /// retry.
    pub(crate) async fn failure(&mut self, len: usize) -> End {
        while self.chunks.len() < len {
            if let Err(end) = self.fill_within_timeout().await {
                return end;
            }
        }
        let bytes: Vec<u8> = self.chunks.take(len).unwrap_or_default().concat();
        match wire::decode::<MAX_MESSAGE_BYTES, Failure>(&bytes) {
            Ok(failure) => End::of(failure),
            Err(cause) => End::Lost(cause.to_string()),
        }
    }

    async fn fill_within_timeout(&mut self) -> Result<(), End> {
        let silent = || End::Lost(format!("silent for {} s", SILENCE_TIMEOUT.as_secs()));
        tokio::time::timeout(SILENCE_TIMEOUT, self.fill()).await.unwrap_or_else(|_| Err(silent()))
    }

    async fn fill(&mut self) -> Result<(), End> {
        let mut parts = [const { Bytes::new() }; CHUNKS_PER_READ];
        match self.recv.read_chunks(&mut parts).await {
            Ok(Some(count)) => {
                parts.into_iter().take(count).for_each(|part| self.chunks.push(part));
                Ok(())
            }
            Ok(None) => Err(End::Lost("the stream ended".to_owned())),
            Err(cause) => Err(End::Lost(cause.to_string())),
        }
    }

    /// The `damaged` failure for corrupt data that this node sent at the record offset `next`.
    pub(crate) fn damage(&self, next: u64, what: &str) -> Failure {
        let message = format!(
            "node {} sent damaged data at offset {next}: {what}; read from another node (--node), and check this one with `graven wal verify`",
            self.link.name
        );
        Failure::refused(ErrorCode::Damaged, message).with("node", self.link.name.as_str()).with("next_offset", next)
    }
}

/// Maximum number of chunks per read from a QUIC stream. On most systems, one read of the socket
/// returns at most this many packets.
const CHUNKS_PER_READ: usize = 32;
/// A node that sends nothing on a subscription for this long is considered lost. Healthy nodes send
/// a heartbeat every second.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
