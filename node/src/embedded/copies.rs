//! Copies of records for the state machine, which may keep them.
//!
//! A slice of the frame would keep its whole segment on the disk. A copy of each record would cost
//! more than all else in applying a small one. So neighbours are copied together, and share a
//! buffer.

use std::ops::Range;

use bytes::Bytes;
use graven_frame::{Frame, RECORD_HEADER_BYTES};

/// The number of records of one size that share a buffer.
const SHARERS: usize = 32;
/// The most memory that a kept record holds, unless it is larger itself.
const BUFFER_BYTES_MAX: usize = 2048;

/// Copies parts of one frame's body, in ascending order.
pub(super) struct Copier {
    body: Bytes,
    /// A copy of the body's bytes at the positions `copied`.
    buffer: Bytes,
    copied: Range<usize>,
}

impl Copier {
    pub(super) fn new(frame: &Frame) -> Copier {
        Copier::of_body(frame.body().concat())
    }

    fn of_body(body: Bytes) -> Copier {
        Copier { body, buffer: Bytes::new(), copied: 0..0 }
    }

    #[inline]
    pub(super) fn copy(&mut self, part: Range<usize>) -> Bytes {
        if part.is_empty() {
            Bytes::new()
        } else if part.end <= self.copied.end {
            self.buffer.slice(part.start - self.copied.start..part.end - self.copied.start)
        } else {
            self.copy_with_neighbours(part)
        }
    }

    fn copy_with_neighbours(&mut self, part: Range<usize>) -> Bytes {
        let bytes = (SHARERS * (RECORD_HEADER_BYTES + part.len())).min(BUFFER_BYTES_MAX);
        let end = (part.start + bytes).min(self.body.len());
        if end - part.start < 2 * part.len() {
            return Bytes::copy_from_slice(&self.body[part]);
        }

        self.copied = part.start..end;
        self.buffer = Bytes::copy_from_slice(&self.body[part.start..end]);
        self.buffer.slice(..part.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_copy_holds_a_bounded_buffer() {
        let parts = Vec::from_iter((0..3000).chain((0..3000).rev()).map(|len| vec![len as u8; len]));
        let mut copier = Copier::of_body(parts.concat().into());
        let mut at = 0;
        let mut copies = Vec::new();
        for part in &parts {
            copies.push(copier.copy(at..at + part.len()));
            at += part.len();
        }
        drop(copier);

        // The last owner of a buffer can reclaim all of it.
        for (part, copy) in parts.iter().zip(copies) {
            assert_eq!(copy, part);
            if let Ok(mut buffer) = copy.try_into_mut() {
                buffer.clear();
                assert!(!buffer.try_reclaim(BUFFER_BYTES_MAX.max(part.len()) + 1));
            }
        }
    }
}
