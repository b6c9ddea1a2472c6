//! Helpers for direct I/O, which bypasses the page cache and needs block-aligned memory and file
//! ranges.

use std::ops::{Deref, DerefMut, Range};

use bytes::Bytes;
use graven_wal::DIRECT_BYTES;

const UNIT: usize = DIRECT_BYTES as usize;

/// Memory aligned for direct reads and writes.
pub(super) struct Aligned {
    memory: Vec<u8>,
    begin: usize,
}

impl Aligned {
    /// Allocates `len` zeroed bytes that start at a block boundary.
    pub(super) fn new(len: usize) -> Aligned {
        let mut memory = vec![0; len + UNIT];
        let begin = memory.as_ptr().align_offset(UNIT);
        memory.truncate(begin + len);
        Aligned { memory, begin }
    }

    pub(super) fn into_bytes(self, range: Range<usize>) -> Bytes {
        Bytes::from(self.memory).slice(self.begin + range.start..self.begin + range.end)
    }
}

impl Deref for Aligned {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.begin..]
    }
}

impl DerefMut for Aligned {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.begin..]
    }
}

/// For a buffer of `len` bytes that is written at file offset `at`, returns the range of the buffer
/// that covers whole disk blocks. The range may be empty.
pub(super) fn whole_blocks(at: u64, len: usize) -> Range<usize> {
    let begin = (at.next_multiple_of(DIRECT_BYTES) - at) as usize;
    let tail_len = ((at + len as u64) % DIRECT_BYTES) as usize;
    begin.min(len)..len.saturating_sub(tail_len).max(begin.min(len))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_blocks_are_taken() {
        for (at, len, blocks) in [
            (0, 8192, 0..8192),
            (0, 8191, 0..4096),
            (1, 8191, 4095..8191),
            (128, 1 << 20, 3968..(1 << 20) - 128),
            (1, 4095, 4095..4095),
            (1, 10, 10..10),
            (4096, 0, 0..0),
            (100, 4096, 3996..3996),
        ] {
            assert_eq!(whole_blocks(at, len), blocks, "{len} bytes at {at}");
        }
    }

    #[test]
    fn memory_begins_at_a_block() {
        let mut memory = Aligned::new(5000);
        assert_eq!((memory.as_ptr() as usize % UNIT, memory.len()), (0, 5000));
        memory[4000] = 7;
        assert_eq!(memory.into_bytes(4000..4002).as_ref(), [7, 0]);
    }
}
