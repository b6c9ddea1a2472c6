//! Correction of checksums, without which nearly every changed input fails the first check.

use graven_wal::Bytes;
use graven_wal::frame::Body;

/// The CRC of the log's formats.
pub fn of(bytes: &[u8]) -> [u8; 4] {
    Body::from(Bytes::copy_from_slice(bytes)).crc().to_le_bytes()
}

/// A copy of `bytes` whose first `block_len` bytes end with their correct CRC.
pub fn corrected(bytes: &[u8], block_len: usize) -> Vec<u8> {
    let mut copy = bytes.to_vec();
    if let Some((content, crc)) = copy.get_mut(..block_len).and_then(<[u8]>::split_last_chunk_mut) {
        *crc = of(content);
    }
    copy
}
