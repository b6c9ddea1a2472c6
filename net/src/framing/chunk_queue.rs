//! A queue of received bytes. It stores them in the chunks in which they arrived, without
//! concatenating the chunks.
//!
//! A chunk keeps its whole receive buffer alive: the datagram, and on most systems a batch of
//! datagrams of up to 64 KiB. A sender of tiny chunks could make a node hold 64 KiB for each chunk.
//! Chunks below [`KEEP_FROM_BYTES`] are therefore copied together, so that the memory held stays
//! close to the number of queued bytes.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use graven_frame::Body;

#[derive(Debug, Default)]
pub(crate) struct ChunkQueue {
    queue: VecDeque<Bytes>,
    /// Buffer into which the most recent small chunks were copied. Its bytes follow those in
    /// `queue`.
    tail: BytesMut,
    len: usize,
}

impl ChunkQueue {
    pub(crate) fn push(&mut self, chunk: Bytes) {
        self.len += chunk.len();
        if chunk.len() >= KEEP_FROM_BYTES {
            self.flush();
            self.queue.push_back(chunk);
        } else {
            self.copy(&chunk);
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Removes and returns the next `N` bytes. Returns `None` and removes nothing if fewer are
    /// queued.
    pub(crate) fn take_array<const N: usize>(&mut self) -> Option<[u8; N]> {
        if self.len < N {
            return None;
        }
        let mut out = [0; N];
        let mut filled = 0;
        while filled < N {
            let part = self.take_front(N - filled)?;
            out[filled..filled + part.len()].copy_from_slice(&part);
            filled += part.len();
        }
        Some(out)
    }

    /// Removes and returns the next `len` bytes without copying them. Returns `None` and removes
    /// nothing if fewer are queued.
    pub(crate) fn take(&mut self, len: usize) -> Option<Vec<Bytes>> {
        if self.len < len {
            return None;
        }
        let mut taken = Vec::new();
        let mut left = len;
        while left > 0 {
            let part = self.take_front(left)?;
            left -= part.len();
            taken.push(part);
        }
        Some(taken)
    }

    /// Takes at most `len` bytes of the first chunk; `None` when the queue is empty.
    pub(crate) fn take_front(&mut self, len: usize) -> Option<Bytes> {
        let part = match self.queue.front_mut() {
            Some(front) if front.len() > len => front.split_to(len),
            Some(_) => self.queue.pop_front()?,
            None if self.tail.is_empty() => return None,
            None => self.tail.split_to(self.tail.len().min(len)).freeze(),
        };
        self.len -= part.len();
        if self.len == 0 {
            // Frees the buffers, so that an empty queue holds no memory.
            *self = ChunkQueue::default();
        }
        Some(part)
    }

    fn copy(&mut self, mut piece: &[u8]) {
        while !piece.is_empty() {
            let room = self.tail.capacity() - self.tail.len();
            if room == 0 {
                // Each new buffer for small chunks is twice as large as the previous one, up to
                // `COPY_BUFFER_BYTES`, and at least as large as the chunk to copy.
                let next = (self.tail.len() * 2).clamp(piece.len(), COPY_BUFFER_BYTES);
                self.flush();
                self.tail = BytesMut::with_capacity(next);
                continue;
            }
            let part = room.min(piece.len());
            self.tail.extend_from_slice(&piece[..part]);
            piece.advance(part);
        }
    }

    /// Moves the contents of `tail`, the buffer for small chunks, to the end of `queue`. `tail`
    /// keeps its spare capacity.
    fn flush(&mut self) {
        if !self.tail.is_empty() {
            self.queue.push_back(self.tail.split().freeze());
        }
    }
}

/// Received chunks of at least this size are queued without a copy. Smaller chunks are copied into
/// a shared buffer. Copying them costs less than keeping their receive buffers alive, and no more
/// than forwarding them one by one (`docs/decisions/transport.md`).
pub(crate) const KEEP_FROM_BYTES: usize = 4 << 10;
/// Maximum size of a buffer into which small chunks are copied. It bounds the memory that one small
/// append can keep alive.
const COPY_BUFFER_BYTES: usize = 32 << 10;

/// Builds the body of a log entry from `chunks`. `items` is the number of records in them. Copies
/// the chunks into one buffer if the records are many and small.
///
/// Reading the records from separate chunks costs about `items * chunks.len()` nanoseconds. Copying
/// costs about one nanosecond per ten bytes. The cheaper way is chosen.
pub(crate) fn body_for(chunks: Vec<Bytes>, items: usize) -> Body {
    let len: usize = chunks.iter().map(Bytes::len).sum();
    if chunks.len() < 2 || items.saturating_mul(chunks.len()) < len / 10 {
        return Body::from_chunks(chunks);
    }
    let mut joined = BytesMut::with_capacity(len);
    chunks.iter().for_each(|chunk| joined.extend_from_slice(chunk));
    Body::from(joined.freeze())
}

/// Copies the first `N` bytes of `chunks`; `None` when there are fewer.
#[cfg(feature = "peer")]
pub(crate) fn peek<const N: usize>(chunks: &[Bytes]) -> Option<[u8; N]> {
    let mut out = [0; N];
    let mut filled = 0;
    for chunk in chunks {
        let part = chunk.len().min(N - filled);
        out[filled..filled + part].copy_from_slice(&chunk[..part]);
        filled += part;
    }
    (filled == N).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queue_returns_the_same_bytes_for_any_chunk_size() {
        let bytes: Vec<u8> = (0..=255).collect();
        for cut in [1, 3, 7, 100, 256] {
            let mut chunks = ChunkQueue::default();
            bytes.chunks(cut).for_each(|part| chunks.push(Bytes::copy_from_slice(part)));
            assert_eq!(chunks.take_array::<8>().unwrap(), bytes[..8]);
            let taken = chunks.take(200).unwrap();
            #[cfg(feature = "peer")]
            assert_eq!(peek::<4>(&taken).unwrap(), bytes[8..12]);
            assert_eq!(Body::from_chunks(taken).concat(), bytes[8..208]);
            assert_eq!(chunks.len(), 48);
            assert_eq!(chunks.take(49), None);
            assert_eq!(chunks.take_array::<48>().unwrap(), bytes[208..]);
            assert_eq!((chunks.len(), chunks.take_front(1)), (0, None));
        }
    }

    /// A hostile sender puts one byte into each packet.
    #[test]
    fn small_chunks_do_not_keep_their_packets_alive() {
        const CHUNKS: usize = 20_000;
        let mut chunks = ChunkQueue::default();
        for at in 0..CHUNKS {
            let packet = Bytes::from(vec![at as u8; 1200]);
            chunks.push(packet.slice(600..601));
            assert!(packet.is_unique(), "the packet is still referenced");
        }
        let taken = chunks.take(CHUNKS).unwrap();
        assert!(taken.len() < 20, "{} chunks", taken.len());
        let expected: Vec<u8> = (0..CHUNKS).map(|at| at as u8).collect();
        assert_eq!(Body::from_chunks(taken).concat(), expected);
        assert_eq!(chunks.tail.capacity(), 0, "an empty queue holds a buffer");
        let large = Bytes::from(vec![1; KEEP_FROM_BYTES]);
        chunks.push(large.clone());
        assert_eq!(chunks.take(KEEP_FROM_BYTES).unwrap()[0].as_ptr(), large.as_ptr(), "a large chunk was copied");
    }

    #[test]
    fn bodies_of_many_small_records_are_joined_and_of_large_ones_are_not() {
        let chunks = || vec![Bytes::from(vec![0; 1000]); 100];
        assert_eq!(body_for(chunks(), 1).chunks().len(), 100);
        assert_eq!(body_for(chunks(), 1000).chunks().len(), 1);
    }
}
