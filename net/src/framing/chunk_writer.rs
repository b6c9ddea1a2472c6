//! Writing to QUIC streams in chunks of a size that quinn handles cheaply.
//!
//! quinn keeps a chunk until all of it is acknowledged, and searches its chunks linearly for every
//! packet. So large chunks are split, and small ones are copied together
//! (`docs/decisions/transport.md`).

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::transport::WRITE_CHUNK_BYTES;

/// Collects bytes for one vectored write. Large chunks are referenced without a copy; small chunks
/// are copied.
#[derive(Debug, Default)]
pub(crate) struct ChunkBuffer {
    chunks: Vec<Bytes>,
    /// Buffer into which the most recent small chunks were copied. Its bytes follow those in
    /// `chunks`.
    small: BytesMut,
    /// Whether even a short chunk may keep the whole allocation of `small` alive.
    shares_buffer: bool,
}

impl ChunkBuffer {
    /// A buffer that copies small chunks once instead of twice. It suits a long-lived stream whose
    /// successive writes fill one allocation.
    #[cfg(feature = "peer")]
    pub(crate) fn sharing() -> ChunkBuffer {
        ChunkBuffer { shares_buffer: true, ..ChunkBuffer::default() }
    }

    /// A buffer for one write of `bytes` bytes. A small write needs only one allocation.
    #[cfg(feature = "peer")]
    pub(crate) fn for_write(bytes: usize) -> ChunkBuffer {
        if bytes * 2 >= WRITE_CHUNK_BYTES {
            return ChunkBuffer::default();
        }
        ChunkBuffer { small: BytesMut::with_capacity(bytes), ..ChunkBuffer::sharing() }
    }

    pub(crate) fn push(&mut self, bytes: &Bytes) {
        if bytes.len() < COPY_BELOW_BYTES {
            return self.push_copy(bytes);
        }
        self.flush();
        self.chunks.extend(split(bytes.clone()));
    }

    pub(crate) fn push_copy(&mut self, bytes: &[u8]) {
        if self.small.len() + bytes.len() > WRITE_CHUNK_BYTES {
            self.flush();
        }
        if self.small.capacity() == 0 {
            self.small.reserve(WRITE_CHUNK_BYTES);
        }
        self.small.extend_from_slice(bytes);
    }

    pub(crate) fn take(&mut self) -> Vec<Bytes> {
        self.flush();
        std::mem::take(&mut self.chunks)
    }

    fn flush(&mut self) {
        if !self.small.is_empty() {
            let chunk = self.small.split();
            // If the chunk is small, it gets an allocation of its own. Otherwise it would keep the
            // whole buffer of `self.small` allocated until the receiver acknowledges it.
            let is_wasteful = !self.shares_buffer && chunk.len() * 2 < WRITE_CHUNK_BYTES;
            self.chunks.push(if is_wasteful { Bytes::copy_from_slice(&chunk) } else { chunk.freeze() });
        }
    }
}

/// Splits `bytes` into chunks of at most [`WRITE_CHUNK_BYTES`], without copying.
pub(crate) fn split(mut bytes: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(WRITE_CHUNK_BYTES))))
}

/// Writes `bytes` in chunks. Fails if one chunk's write blocks for longer than the timeout `stall`.
#[cfg(feature = "peer")]
pub(crate) async fn write_all(
    send: &mut quinn::SendStream,
    bytes: Bytes,
    stall: Duration,
) -> Result<(), ChunkWriteError> {
    for chunk in split(bytes) {
        let written = tokio::time::timeout(stall, send.write_chunk(chunk)).await;
        written.map_err(|_| ChunkWriteError::Stalled(stall))??;
    }
    Ok(())
}

/// Resolves once `connection` has sent no stream data for the time `stall`, or after `max`, because
/// the data may be that of other streams.
///
/// The receiver grants credit in steps of up to a megabyte. So on a slow path a write can wait for
/// minutes, while earlier data is still being delivered.
pub(crate) async fn stalled(connection: &quinn::Connection, stall: Duration, max: Duration) {
    let mut waited = Duration::ZERO;
    while waited < max {
        let frames_before = connection.stats().frame_tx.stream;
        tokio::time::sleep(stall).await;
        if connection.stats().frame_tx.stream == frames_before {
            return;
        }
        waited += stall;
    }
}

/// Ends a stream and waits until the other side has received all of it: closing the connection
/// earlier would discard data in flight.
#[cfg(feature = "peer")]
pub(crate) async fn finish(send: &mut quinn::SendStream) {
    if send.finish().is_ok() {
        let _ = send.stopped().await;
    }
}

#[cfg(feature = "peer")]
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChunkWriteError {
    #[error("{0}")]
    Closed(#[from] quinn::WriteError),
    #[error("the other side read nothing for {} s", .0.as_secs())]
    Stalled(Duration),
}

/// Chunks below this size are copied into a shared buffer before they are written. In measurements,
/// copying saved 10 to 20 % CPU for 1,420-byte chunks, and cost 13 % more for 6,431-byte chunks.
const COPY_BELOW_BYTES: usize = 4 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_chunks_are_joined_and_large_ones_are_split_and_not_copied() {
        let large = Bytes::from(vec![7; 200_000]);
        let mut buffer = ChunkBuffer::default();
        let mut expected = Vec::new();
        for number in 0..300_u32 {
            let small = Bytes::from(vec![number as u8; 100]);
            buffer.push(&small);
            expected.extend_from_slice(&small);
        }
        buffer.push(&large);
        buffer.push_copy(b"end");
        expected.extend_from_slice(&large);
        expected.extend_from_slice(b"end");
        let chunks = buffer.take();
        assert!(chunks.len() <= 6, "{}", chunks.len());
        assert!(chunks.concat() == expected);
        assert!(chunks.iter().all(|chunk| chunk.len() <= WRITE_CHUNK_BYTES));
        assert!(chunks.iter().any(|chunk| chunk.as_ptr() == large.as_ptr()));
        assert!(buffer.take().is_empty());
    }
}
