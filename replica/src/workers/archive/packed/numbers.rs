//! The two encodings used throughout a packed (format 2) archive file: delta-encoded lists of
//! numbers, and zstd-compressed byte ranges, called *extents*.

use std::cell::RefCell;
use std::ops::Range;

use bytes::Bytes;

use crate::codec::{Fields, put_varint};

/// The fastest regular zstd level. Level 3 compresses 5 % better at half the speed.
const ZSTD_LEVEL: i32 = 1;
/// Maximum size of an extent after decompression. A block is at most slightly larger than the
/// largest log entry.
const RAW_BYTES_MAX: u64 = 64 << 20;

thread_local! {
    static COMPRESSOR: RefCell<zstd_safe::CCtx<'static>> = RefCell::default();
    static DECOMPRESSOR: RefCell<zstd_safe::DCtx<'static>> = RefCell::default();
}

/// Appends each of `numbers` as a zigzag varint, delta-encoded against the same element of `base`.
pub(crate) fn put_numbers<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N], base: [u64; N]) {
    for (number, base) in numbers.into_iter().zip(base) {
        let difference = number.wrapping_sub(base).cast_signed();
        put_varint(out, (difference << 1 ^ difference >> 63).cast_unsigned());
    }
}

/// The inverse of [`put_numbers`].
pub(crate) fn read_numbers<const N: usize>(from: &mut Fields<'_>, mut base: [u64; N]) -> Option<[u64; N]> {
    for number in &mut base {
        let zigzag = from.varint_u64()?;
        *number = number.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg());
    }
    Some(base)
}

/// The location of one zstd frame in a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Extent {
    pub(super) at: u64,
    pub(super) len: u64,
    /// The size after decompression.
    pub(super) raw_bytes: u64,
    pub(super) crc: u64,
}

impl Extent {
    /// Compresses `raw`. Returns the compressed bytes, and their `Extent` with the file position
    /// set to 0.
    pub(crate) fn compress(raw: &[u8]) -> (Extent, Vec<u8>) {
        let mut bytes = Vec::with_capacity(zstd_safe::compress_bound(raw.len()));
        let written = COMPRESSOR.with_borrow_mut(|context| context.compress(&mut bytes, raw, ZSTD_LEVEL));
        let len = written.expect("the buffer has room for any result") as u64;
        bytes.shrink_to_fit();
        (Extent { at: 0, len, raw_bytes: raw.len() as u64, crc: crc32fast::hash(&bytes).into() }, bytes)
    }

    /// Verifies and decompresses the extent's `bytes`; `None` if they are damaged.
    pub(crate) fn decompress(&self, bytes: &[u8]) -> Option<Bytes> {
        if u64::from(crc32fast::hash(bytes)) != self.crc || self.raw_bytes > RAW_BYTES_MAX {
            return None;
        }
        let mut raw = Vec::with_capacity(self.raw_bytes as usize);
        let len = DECOMPRESSOR.with_borrow_mut(|context| context.decompress(&mut raw, bytes)).ok()?;
        (len as u64 == self.raw_bytes).then(|| raw.into())
    }

    pub(crate) fn range(&self) -> Range<u64> {
        self.at..self.at.saturating_add(self.len)
    }

    pub(crate) fn numbers(&self) -> [u64; 4] {
        [self.at, self.len, self.raw_bytes, self.crc]
    }

    pub(crate) fn of([at, len, raw_bytes, crc]: [u64; 4]) -> Extent {
        Extent { at, len, raw_bytes, crc }
    }
}
