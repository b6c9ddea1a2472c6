//! The body of a log entry: a byte string that may be split over several buffers.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use crc32fast::Hasher;

/// A byte string stored in one or more buffers (chunks). Clones share the buffers.
#[derive(Clone)]
pub struct Body {
    chunks: Chunks,
    len: usize,
}

/// The chunks of a body. Most bodies have a single chunk, which is stored without allocating a
/// list.
#[derive(Clone)]
enum Chunks {
    One(Bytes),
    Many(Arc<[Bytes]>),
}

/// A cursor into a body's list of chunks, so that sequential reads need not search from the first
/// chunk.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Place {
    chunk: usize,
    /// The byte offset within the body at which the current chunk starts.
    start: usize,
}

impl Body {
    /// Builds a body from these chunks. Empty chunks are dropped.
    #[must_use]
    pub fn from_chunks(mut chunks: Vec<Bytes>) -> Body {
        chunks.retain(|chunk| !chunk.is_empty());
        match chunks.len() {
            0 => Body::default(),
            1 => Body::from(chunks.swap_remove(0)),
            _ => Body { len: chunks.iter().map(Bytes::len).sum(), chunks: Chunks::Many(chunks.into()) },
        }
    }

    /// The underlying buffers in order. No buffer is empty.
    #[inline]
    #[must_use]
    pub fn chunks(&self) -> &[Bytes] {
        match &self.chunks {
            Chunks::One(chunk) if chunk.is_empty() => &[],
            Chunks::One(chunk) => std::slice::from_ref(chunk),
            Chunks::Many(chunks) => chunks,
        }
    }

    /// Total length of all chunks in bytes, in constant time.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the body has no bytes, as for a no-op entry.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Computes the CRC32 of all bytes. The result is not cached.
    #[must_use]
    pub fn crc(&self) -> u32 {
        let mut hasher = Hasher::new();
        for chunk in self.chunks() {
            hasher.update(chunk);
        }
        hasher.finalize()
    }

    /// The bytes of `range`. Copies them only if they span several chunks.
    ///
    /// # Panics
    /// If the range is not within the body.
    #[must_use]
    pub fn slice(&self, range: Range<usize>) -> Bytes {
        self.slice_at(Place::default(), range)
    }

    /// Like [`Body::slice`], but starts searching at the chunk that `place` points to. The range
    /// must not begin before that chunk.
    #[inline(always)]
    pub(crate) fn slice_at(&self, place: Place, range: Range<usize>) -> Bytes {
        match self.chunks().get(place.chunk) {
            Some(chunk) if range.end <= place.start + chunk.len() => {
                chunk.slice(range.start - place.start..range.end - place.start)
            }
            _ => self.join(place, range),
        }
    }

    /// Like [`Body::slice_at`], but borrows the bytes if they lie in the chunk that `place` points
    /// to.
    #[inline]
    pub(crate) fn borrow_at(&self, place: Place, range: Range<usize>) -> Cow<'_, [u8]> {
        let within = range.start - place.start..range.end - place.start;
        match self.chunks().get(place.chunk).and_then(|chunk| chunk.get(within)) {
            Some(bytes) => Cow::Borrowed(bytes),
            None => Cow::Owned(self.join(place, range).into()),
        }
    }

    fn join(&self, place: Place, range: Range<usize>) -> Bytes {
        self.assert_within(&range);
        let mut parts = self.parts(place, range.clone());
        let Some(first) = parts.next() else {
            return Bytes::new();
        };
        if first.len() == range.len() {
            return first;
        }

        let mut joined = BytesMut::with_capacity(range.len());
        joined.extend_from_slice(&first);
        parts.for_each(|part| joined.extend_from_slice(&part));
        joined.freeze()
    }

    /// The bytes of `range` as a body that shares the chunks, without copying.
    ///
    /// # Panics
    /// If the range is not within the body.
    #[must_use]
    pub fn share(&self, range: Range<usize>) -> Body {
        self.share_at(Place::default(), range)
    }

    /// Like [`Body::share`], but starts searching at the chunk that `place` points to. The range
    /// must not begin before that chunk.
    pub(crate) fn share_at(&self, place: Place, range: Range<usize>) -> Body {
        self.assert_within(&range);
        match self.chunks().get(place.chunk) {
            Some(chunk) if range.end <= place.start + chunk.len() => {
                Body::from(chunk.slice(range.start - place.start..range.end - place.start))
            }
            _ => Body::from_chunks(self.parts(place, range).collect()),
        }
    }

    /// Returns all bytes in one contiguous buffer. The bytes are copied only if the body has
    /// several chunks.
    #[must_use]
    pub fn concat(&self) -> Bytes {
        self.slice(0..self.len)
    }

    /// Reads `N` bytes at offset `at`; `None` if the body is too short. The search starts at the
    /// chunk that the cursor `place` points to, and moves `place` to the chunk that contains `at`.
    #[inline]
    pub(crate) fn read<const N: usize>(&self, place: &mut Place, at: usize) -> Option<[u8; N]> {
        let chunk = self.chunks().get(place.chunk)?;
        match chunk.get(at - place.start..).and_then(|rest| rest.first_chunk()) {
            Some(bytes) => Some(*bytes),
            None => self.read_across_chunks(place, at),
        }
    }

    /// Slow path of [`Body::read`], for bytes that do not lie entirely in the chunk that `place`
    /// points to.
    #[cold]
    fn read_across_chunks<const N: usize>(&self, place: &mut Place, at: usize) -> Option<[u8; N]> {
        if at.checked_add(N).is_none_or(|end| end > self.len) {
            return None;
        }

        let chunks = self.chunks();
        while at - place.start >= chunks[place.chunk].len() {
            place.start += chunks[place.chunk].len();
            place.chunk += 1;
        }

        let mut from = at - place.start;
        let mut filled = 0;
        let mut bytes = [0; N];
        for chunk in &chunks[place.chunk..] {
            let len = (chunk.len() - from).min(N - filled);
            bytes[filled..filled + len].copy_from_slice(&chunk[from..from + len]);
            filled += len;
            if filled == N {
                break;
            }
            from = 0;
        }
        Some(bytes)
    }

    fn assert_within(&self, range: &Range<usize>) {
        assert!(range.start <= range.end && range.end <= self.len, "{range:?} of a body of {} bytes", self.len);
    }

    fn parts(&self, place: Place, range: Range<usize>) -> impl Iterator<Item = Bytes> + '_ {
        let chunks = self.chunks().iter().skip(place.chunk).scan(place.start, |next_start, chunk| {
            let start = *next_start;
            *next_start += chunk.len();
            Some((start, chunk))
        });

        chunks.take_while(move |(start, _)| *start < range.end).filter_map(move |(start, chunk)| {
            let from = range.start.max(start);
            let to = range.end.min(start + chunk.len());
            (from < to).then(|| chunk.slice(from - start..to - start))
        })
    }
}

impl Default for Body {
    fn default() -> Body {
        Body::from(Bytes::new())
    }
}

impl From<Bytes> for Body {
    fn from(chunk: Bytes) -> Body {
        Body { len: chunk.len(), chunks: Chunks::One(chunk) }
    }
}

impl PartialEq for Body {
    fn eq(&self, other: &Body) -> bool {
        self.len == other.len && self.chunks().iter().flatten().eq(other.chunks().iter().flatten())
    }
}

impl Eq for Body {}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Body({} bytes in {} chunks)", self.len, self.chunks().len())
    }
}

/// The CRC32 of two concatenated byte strings, from the CRC of each.
///
/// ```
/// let a = b"gra";
/// let b = b"ven";
/// let whole = graven_frame::combine_crc(crc32fast::hash(a), crc32fast::hash(b), b.len());
/// assert_eq!(whole, crc32fast::hash(b"graven"));
/// ```
#[must_use]
pub fn combine_crc(a: u32, b: u32, len_b: usize) -> u32 {
    let mut hasher = Hasher::new_with_initial(a);
    hasher.combine(&Hasher::new_with_initial_len(b, len_b as u64));
    hasher.finalize()
}
