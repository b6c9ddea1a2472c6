//! The wire format of snapshot uploads and downloads.
//!
//! Both directions consist of blocks. A block is a header of [`BLOCK_BYTES`] (tag u8, three zero
//! bytes, length u32, CRC32 u32 of the payload, little-endian), then `length` bytes of payload. The
//! body of a snapshot is sent in chunks of at most [`CHUNK_BYTES`], followed by its length and its
//! digest.

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

use crate::{Failure, LeaderView, MAX_MESSAGE_BYTES};

/// Key of a [`Failure`] detail. A node sends this detail when a client asks for the saved state of
/// an embedded state machine, and the node has no such state. The value 0 means that this node
/// embeds no state machine; other members may still do so.
pub const STATE_MACHINES: &str = "state_machines";
/// Key of a [`Failure`] detail. A node sends this detail while it is still writing the requested
/// state of its embedded state machine. The client gets the state if it asks again later.
pub const WRITING_STATE: &str = "writing_state";
/// Size of the header of each block in a snapshot transfer: tag, padding, length and CRC32.
pub const BLOCK_BYTES: usize = 12;
/// Maximum size of the chunks in which a snapshot is transferred. In a download, every chunk but
/// the last has exactly this size.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Payload size of the block that ends a snapshot transfer: the snapshot's length and its digest,
/// both u64.
pub const END_BYTES: usize = 16;

/// Metadata of a named snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SnapshotInfo {
    pub name: String,
    /// Random id, which distinguishes this snapshot from others uploaded under the same name.
    pub id: u64,
    /// The snapshot includes all records before this offset.
    pub offset: u64,
    /// Size of the snapshot's data.
    pub bytes: u64,
    /// XXH3-64 hash of the snapshot's data.
    pub digest: u64,
    /// When the snapshot was committed, in milliseconds since 1970, by the leader's clock.
    pub timestamp: u64,
}

/// Whether a snapshot has been replicated to a majority of the nodes yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SnapshotState {
    /// Durable on a majority. A download by name returns this snapshot.
    Committed,
    /// The snapshot is still being replicated. Once committed, it replaces the previous snapshot
    /// with the same name.
    Spreading,
}

/// One snapshot as listed by `Client::snapshots`: its metadata and how far it is replicated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SnapshotEntry {
    pub info: SnapshotInfo,
    pub state: SnapshotState,
    /// Sorted names of the nodes that store the snapshot durably; `None` if the leader did not
    /// answer. This field is not on the wire: the client fills it in from a separate request to the
    /// leader.
    #[serde(skip)]
    pub held_by: Option<Vec<String>>,
}

/// The first message of a snapshot upload. The client sends the data after [`PutAnswer::Go`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PutRequest {
    /// The snapshot's name: 1 to 64 letters, digits, `.`, `_` and `-`, starting with a letter, a
    /// digit or `_`.
    pub name: String,
    /// The snapshot includes all records before this offset.
    pub offset: u64,
    /// Size of the snapshot's data, if known. It lets a node that lacks disk space refuse early.
    pub bytes: Option<u64>,
}

/// A node's message during a snapshot upload. A successful upload gets `Go`, then `Done`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum PutAnswer {
    /// The node accepts the upload, and the client may send the data. A second answer with the
    /// result follows once the data has arrived.
    Go,
    /// The snapshot is committed, and so durable on a majority.
    Done(SnapshotInfo),
    /// The node is not the leader. Nothing was stored.
    NotLeader(LeaderView),
    /// The upload failed. The snapshot is discarded, unless the outcome is *unknown*.
    Failed(Failure),
}

/// The client's only message in a snapshot download. The download can start at any chunk, so that
/// an interrupted download can be resumed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetRequest {
    /// The snapshot's name. The empty name requests the newest saved state of the state machine
    /// that is embedded in the node.
    pub name: String,
    /// The id of the snapshot whose download is resumed; `None` requests the current snapshot with
    /// this name.
    pub id: Option<u64>,
    /// Index of the first 1 MiB chunk to send: 0, unless a download is resumed.
    pub chunk: u64,
}

/// A node's message in a snapshot download: `Begin` before the data, or `Failed` at any point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum GetAnswer {
    /// The download is accepted. The requested chunks follow, then a block with length and digest.
    Begin(SnapshotInfo),
    Failed(Failure),
}

/// The header of a block, the unit of framing in snapshot uploads and downloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum BlockHead {
    /// The payload is a bincode message: a request or an answer.
    Message { len: usize, crc: u32 },
    /// The payload is the next piece of the snapshot's data, at most [`CHUNK_BYTES`].
    Chunk {
        /// Size of the payload, at least 1.
        len: usize,
        crc: u32,
    },
    /// The snapshot's data is complete. The payload is its total length and its digest.
    End { crc: u32 },
}

impl BlockHead {
    /// Number of payload bytes that follow this header.
    #[must_use]
    pub fn len(self) -> usize {
        match self {
            BlockHead::Message { len, .. } | BlockHead::Chunk { len, .. } => len,
            BlockHead::End { .. } => END_BYTES,
        }
    }

    /// Always false, because every block has a payload.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// Whether `bytes` have the length and the CRC32 that this header announces.
    #[must_use]
    pub fn holds(self, bytes: &[u8]) -> bool {
        let (BlockHead::Message { crc, .. } | BlockHead::Chunk { crc, .. } | BlockHead::End { crc }) = self;
        bytes.len() == self.len() && crc32fast::hash(bytes) == crc
    }

    /// Decodes a header. Checks the payload length against a limit, before the caller allocates
    /// memory for the payload.
    ///
    /// # Errors
    /// The bytes are not a valid header.
    pub fn decode(bytes: [u8; BLOCK_BYTES]) -> Result<BlockHead, &'static str> {
        let [tag, zeros @ .., l0, l1, l2, l3, c0, c1, c2, c3] = bytes;
        let len = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
        let crc = u32::from_le_bytes([c0, c1, c2, c3]);
        if zeros != [0; 3] {
            return Err("a block of a snapshot begins with bytes that must be zero");
        }

        match tag {
            1 if (1..=MAX_MESSAGE_BYTES).contains(&len) => Ok(BlockHead::Message { len, crc }),
            2 if (1..=CHUNK_BYTES).contains(&len) => Ok(BlockHead::Chunk { len, crc }),
            3 if len == END_BYTES => Ok(BlockHead::End { crc }),
            1..=3 => Err("a block of a snapshot has an impossible length"),
            _ => Err("a block of a snapshot has an unknown tag"),
        }
    }
}

/// Prepends a block header to an encoded request or answer.
#[must_use]
pub fn message_block(message: &[u8]) -> Bytes {
    block(1, message)
}

/// The block header to send before `bytes`, a piece of a snapshot of at most [`CHUNK_BYTES`].
#[must_use]
pub fn chunk_head(bytes: &[u8]) -> Bytes {
    head(2, bytes).freeze()
}

/// Encodes the block that ends a snapshot transfer. `total` is the snapshot's size in bytes.
#[must_use]
pub fn end_block(total: u64, digest: u64) -> Bytes {
    let mut bytes = [0; END_BYTES];
    bytes[..8].copy_from_slice(&total.to_le_bytes());
    bytes[8..].copy_from_slice(&digest.to_le_bytes());
    block(3, &bytes)
}

/// Decodes the payload of [`BlockHead::End`] into the snapshot's size and digest.
#[must_use]
pub fn decode_end(bytes: [u8; END_BYTES]) -> (u64, u64) {
    let number = |at: usize| {
        let mut eight = [0; 8];
        eight.copy_from_slice(&bytes[at..at + 8]);
        u64::from_le_bytes(eight)
    };
    (number(0), number(8))
}

fn head(tag: u8, bytes: &[u8]) -> BytesMut {
    let mut head = BytesMut::with_capacity(BLOCK_BYTES);
    head.put_u8(tag);
    head.put_bytes(0, 3);
    // The cast is lossless: all callers pass less than 4 GiB.
    head.put_u32_le(bytes.len() as u32);
    head.put_u32_le(crc32fast::hash(bytes));
    head
}

fn block(tag: u8, bytes: &[u8]) -> Bytes {
    let mut block = head(tag, bytes);
    block.extend_from_slice(bytes);
    block.freeze()
}

/// Incremental XXH3-64 digest of a snapshot's body.
#[derive(Clone, Default)]
pub struct BodyDigest {
    state: Xxh3Default,
    bytes: u64,
}

impl BodyDigest {
    /// Hashes the next bytes of the snapshot. The digest does not depend on how they are split.
    pub fn update(&mut self, bytes: &[u8]) {
        self.state.update(bytes);
        self.bytes += bytes.len() as u64;
    }

    /// The number of bytes hashed so far, and their digest.
    #[must_use]
    pub fn value(&self) -> (u64, u64) {
        (self.bytes, self.state.digest())
    }
}

impl std::fmt::Debug for BodyDigest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BodyDigest").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(block: &[u8]) -> Result<BlockHead, &'static str> {
        BlockHead::decode(block[..BLOCK_BYTES].try_into().expect("a header has a fixed size"))
    }

    #[test]
    fn every_block_survives_its_encoding() {
        let message = message_block(b"go");
        assert!(decode(&message).is_ok_and(|head| head.len() == 2 && head.holds(&message[BLOCK_BYTES..])));
        let chunk = vec![7; CHUNK_BYTES];
        let head = decode(&chunk_head(&chunk)).expect("a head");
        assert!(head.holds(&chunk) && !head.holds(&chunk[1..]) && !head.holds(&vec![8; CHUNK_BYTES]));
        let end = end_block(70_000, 0xfeed);
        assert!(decode(&end).is_ok_and(|head| head.holds(&end[BLOCK_BYTES..])));
        assert_eq!(decode_end(end[BLOCK_BYTES..].try_into().expect("an end")), (70_000, 0xfeed));
    }

    #[test]
    fn impossible_heads_are_refused() {
        let lens = [(0, 1), (4, 1), (1, 0), (1, 1 << 17), (2, 0), (2, CHUNK_BYTES as u32 + 1), (3, 15), (3, 17)];
        for (tag, len) in lens {
            let mut bytes = [0; BLOCK_BYTES];
            bytes[0] = tag;
            bytes[4..8].copy_from_slice(&u32::to_le_bytes(len));
            assert!(BlockHead::decode(bytes).is_err(), "tag {tag}, length {len}");
        }
        let mut bytes = *end_block(1, 1).first_chunk().expect("a head");
        bytes[2] = 1;
        assert!(BlockHead::decode(bytes).is_err());
    }
}
