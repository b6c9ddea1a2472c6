//! Copies of records for the state machine, which may keep them.
//!
//! A slice of the frame would keep its whole segment on the disk. An allocation for each record
//! doubles the cost of applying small ones, so a few of them share a buffer.

use bytes::{Bytes, BytesMut};

/// The number of records of one size that share a buffer.
const SHARERS: usize = 16;
/// The most memory that a kept record holds, unless it is larger itself.
const BUFFER_BYTES_MAX: usize = 2048;

#[derive(Default)]
pub(super) struct Copier {
    /// The unused end of the current buffer.
    room: BytesMut,
}

impl Copier {
    #[inline]
    pub(super) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if bytes.is_empty() {
            return Bytes::new();
        }
        if bytes.len() > BUFFER_BYTES_MAX / 4 {
            return Bytes::copy_from_slice(bytes);
        }

        if self.room.capacity() < bytes.len() {
            self.room = BytesMut::with_capacity((SHARERS * bytes.len()).min(BUFFER_BYTES_MAX));
        }
        self.room.extend_from_slice(bytes);
        self.room.split().freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_copy_holds_a_bounded_buffer() {
        let mut copier = Copier::default();
        let copies = Vec::from_iter((1..1000).map(|len| copier.copy(&vec![len as u8; len])));
        drop(copier);

        // The last owner of a buffer can reclaim all of it.
        for (len, copy) in (1..).zip(copies) {
            assert_eq!(copy, vec![len as u8; len]);
            if let Ok(mut buffer) = copy.try_into_mut() {
                buffer.clear();
                assert!(!buffer.try_reclaim(BUFFER_BYTES_MAX + 1));
            }
        }
    }
}
