//! Reads integers, headers and bodies from a stream, in the chunks that quinn received.

use std::future::Future;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use graven_frame::Body;
use quinn::{ReadError, RecvStream, VarInt};

use crate::framing::chunk_queue::ChunkQueue;

/// A source of byte chunks: a QUIC stream, or an in-memory buffer in decoder tests.
pub(crate) trait ChunkSource {
    /// Fills `bufs` with the next chunks. Returns the number of chunks; `None` at the end of the
    /// stream.
    fn read(&mut self, bufs: &mut [Bytes]) -> impl Future<Output = Result<Option<usize>, ReadError>> + Send;
}

impl ChunkSource for RecvStream {
    async fn read(&mut self, bufs: &mut [Bytes]) -> Result<Option<usize>, ReadError> {
        self.read_chunks(bufs).await
    }
}

/// Reads one stream. Not cancel-safe: dropping a pending future may lose bytes.
pub(crate) struct ChunkReader<S = RecvStream> {
    stream: S,
    ready: ChunkQueue,
}

impl ChunkReader {
    pub(super) fn refuse(&mut self, code: VarInt) {
        // Fails only when the stream is closed already.
        let _closed = self.stream.stop(code);
    }
}

impl<S: ChunkSource> ChunkReader<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, ready: ChunkQueue::default() }
    }

    /// Reads an integer; `None` if the stream has ended.
    pub(crate) async fn next_u32(&mut self) -> Result<Option<u32>, ChunkError> {
        if self.ready.len() == 0 && !self.fetch().await? {
            return Ok(None);
        }
        self.u32().await.map(Some)
    }

    pub(super) async fn u32(&mut self) -> Result<u32, ChunkError> {
        let mut bytes = [0; 4];
        self.copy(&mut bytes).await?;
        Ok(u32::from_le_bytes(bytes))
    }

    pub(super) async fn copy(&mut self, into: &mut [u8]) -> Result<(), ChunkError> {
        self.wait_for(into.len()).await?;
        let mut at = 0;
        while at < into.len() {
            let piece = self.ready.take_front(into.len() - at).unwrap_or_default();
            into[at..at + piece.len()].copy_from_slice(&piece);
            at += piece.len();
        }
        Ok(())
    }

    /// Reads `len` bytes, copied into one chunk.
    pub(super) async fn bytes(&mut self, len: usize) -> Result<Bytes, ChunkError> {
        let mut joined = BytesMut::zeroed(len);
        self.copy(&mut joined).await?;
        Ok(joined.freeze())
    }

    /// Reads `len` bytes as the body of a log entry. A large body is not copied, and stays split
    /// into the chunks in which it arrived. A small body is copied into one chunk. The caller must
    /// check `len` against a limit.
    pub(super) async fn body(&mut self, len: usize) -> Result<Body, ChunkError> {
        self.wait_for(len).await?;
        let mut chunks = self.ready.take(len).unwrap_or_default();
        if len < JOIN_BELOW_BYTES && chunks.len() > 1 {
            let mut joined = BytesMut::with_capacity(len);
            chunks.iter().for_each(|chunk| joined.extend_from_slice(chunk));
            chunks = vec![joined.freeze()];
        }
        Ok(Body::from_chunks(chunks))
    }

    async fn wait_for(&mut self, len: usize) -> Result<(), ChunkError> {
        while self.ready.len() < len {
            let missing = len - self.ready.len();
            match tokio::time::timeout(MESSAGE_STALL, self.fetch()).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return Err(ChunkError::Ended { missing }),
                Ok(Err(cause)) => return Err(cause),
                Err(_) => return Err(ChunkError::Stalled { missing }),
            }
        }
        Ok(())
    }

    /// Waits for more chunks. Returns `false` at the end of the stream.
    async fn fetch(&mut self) -> Result<bool, ChunkError> {
        let mut bufs: [Bytes; FETCH_CHUNKS] = std::array::from_fn(|_| Bytes::new());
        let Some(count) = self.stream.read(&mut bufs).await? else { return Ok(false) };
        bufs.into_iter().take(count).filter(|chunk| !chunk.is_empty()).for_each(|chunk| self.ready.push(chunk));
        Ok(true)
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ChunkError {
    #[error("{0}")]
    Read(#[from] ReadError),
    #[error("stream ended {missing} bytes before the end of a message")]
    Ended { missing: usize },
    #[error("a message stopped {missing} bytes before its end, for {} s", MESSAGE_STALL.as_secs())]
    Stalled { missing: usize },
}

/// Longest pause in the middle of a received message. Peers write whole messages at once, so a
/// longer pause is a fault: the connection is closed and the partial message freed.
const MESSAGE_STALL: Duration = Duration::from_secs(10);
/// Maximum number of chunks taken from quinn in one read. Together these chunks are much smaller
/// than the stream's receive window.
const FETCH_CHUNKS: usize = 16;
/// A log entry's body that is smaller than this is copied into one chunk, because handling an extra
/// chunk would cost more than the copy.
const JOIN_BELOW_BYTES: usize = 4 << 10;
