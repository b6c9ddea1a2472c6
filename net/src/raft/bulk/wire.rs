//! The wire format of the bulk protocol. A request is one message; its answer is a sequence of
//! tagged, length-prefixed blocks.

use graven_protocol::archive::ArchiveRange;
use serde::{Deserialize, Serialize};

use super::{
    BATCH_BYTES, FrameRange, META_BYTES_MAX, Refusal, SNAPSHOT_CHUNK_BYTES_MAX, SNAPSHOT_HEAD_BYTES_MAX, SnapshotWanted,
};
use crate::peer::hello::Preamble;
use crate::peer::{self};
use crate::wire;

/// The magic number and version range with which a connection of the bulk protocol begins.
pub(crate) const PREAMBLE: Preamble = Preamble { magic: b"GRVBULK\0", oldest: 1, newest: 1 };

/// The first message on a connection, in which the fetching node introduces itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) cluster: u128,
    pub(crate) from: u64,
    pub(crate) to: u64,
    pub(crate) incarnation: u128,
}

/// The serving node's answer to the fetching node's first message ([`Hello`]).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Welcome(Welcome),
    Refused(peer::Refusal),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Welcome {
    pub(crate) version: u16,
    pub(crate) node: u64,
    pub(crate) incarnation: u128,
}

/// A fetch request, one for each stream. New variants go at the end, because a variant's position
/// is its number on the wire.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Requests log entries (frames): at least one, and about `max_bytes` in all.
    Frames { wanted: FrameRange, max_bytes: u64 },
    /// Requests the newest checkpoint. If that checkpoint's metadata equals `meta`, the transfer
    /// resumes at byte `at`; otherwise it starts at byte 0.
    Checkpoint { meta: Vec<u8>, at: u64 },
    /// Requests the metadata of all snapshots on the node.
    Snapshots,
    /// Requests at most `max_chunks` chunks of a snapshot. If the snapshot's metadata equals
    /// `head`, the transfer resumes at index `chunk`; otherwise it starts at 0.
    Snapshot { wanted: SnapshotWanted, head: Vec<u8>, chunk: u64, max_chunks: u64 },
    /// Requests bytes of an archive file. The answer has one chunk, or none.
    Archive(ArchiveRange),
}

/// The message before the chunks of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SnapshotHead {
    pub(crate) head: Vec<u8>,
    pub(crate) chunks: u64,
    /// The index of the first chunk that will be sent; 0 unless the fetch is resumed.
    pub(crate) chunk: u64,
}

/// The message before the bytes of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckpointHead {
    pub(crate) meta: Vec<u8>,
    pub(crate) size: u64,
    /// The file offset of the first byte that will be sent; 0 unless the fetch is resumed.
    pub(crate) at: u64,
}

/// The type byte of a block. The answer to a fetch request is a sequence of length-prefixed blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Tag {
    /// One log entry, in its on-disk format.
    Frame = 1,
    /// The end of a complete answer. It has no content.
    End = 2,
    /// A [`Refusal`] to send more, which ends the answer.
    Refused = 3,
    /// A [`CheckpointHead`], which precedes the bytes of the checkpoint file.
    Checkpoint = 4,
    /// A part of the checkpoint file.
    Bytes = 5,
    /// The metadata of one snapshot, in the answer to [`Request::Snapshots`].
    Listed = 6,
    /// A [`SnapshotHead`], which precedes the snapshot's chunks.
    Snapshot = 7,
    Chunk = 8,
}

impl Tag {
    pub(crate) fn of(number: u8) -> Option<Tag> {
        Tag::ALL.into_iter().find(|tag| *tag as u8 == number)
    }

    pub(crate) const ALL: [Tag; 8] =
        [Tag::Frame, Tag::End, Tag::Refused, Tag::Checkpoint, Tag::Bytes, Tag::Listed, Tag::Snapshot, Tag::Chunk];

    pub(crate) fn limit(self) -> usize {
        match self {
            Tag::Frame => graven_frame::HEADER_BYTES + graven_frame::MAX_BODY_BYTES,
            Tag::End => 0,
            Tag::Refused => REFUSAL_BYTES_MAX,
            Tag::Checkpoint => CHECKPOINT_HEAD_BYTES_MAX,
            Tag::Bytes => BATCH_BYTES,
            Tag::Listed => SNAPSHOT_HEAD_BYTES_MAX,
            Tag::Snapshot => SNAPSHOT_BLOCK_BYTES_MAX,
            Tag::Chunk => SNAPSHOT_CHUNK_BYTES_MAX,
        }
    }
}

pub(crate) fn block_head(tag: Tag, len: usize) -> [u8; BLOCK_HEAD_BYTES] {
    let len = u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes();
    [tag as u8, len[0], len[1], len[2], len[3]]
}

pub(crate) fn block(tag: Tag, bytes: &[u8]) -> Vec<u8> {
    [&block_head(tag, bytes.len())[..], bytes].concat()
}

/// An invalid block head.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BlockHeadError {
    #[error("a block of the unknown kind {tag}")]
    UnknownKind { tag: u8 },
    #[error("a block of {len} bytes, the limit of its kind ({tag:?}) is {}", .tag.limit())]
    TooLarge { tag: Tag, len: usize },
}

/// Decodes a block's type and content length, and checks the length against the limit for that
/// type.
pub(crate) fn decode_block_head(bytes: [u8; BLOCK_HEAD_BYTES]) -> Result<(Tag, usize), BlockHeadError> {
    let [tag, len @ ..] = bytes;
    let tag = Tag::of(tag).ok_or(BlockHeadError::UnknownKind { tag })?;
    let len = usize::try_from(u32::from_le_bytes(len)).unwrap_or(usize::MAX);
    if len > tag.limit() {
        return Err(BlockHeadError::TooLarge { tag, len });
    }
    Ok((tag, len))
}

/// The block that ends an answer with a refusal.
pub(crate) fn refusal_block(refusal: &Refusal) -> Vec<u8> {
    let refusal = match refusal {
        // The refusal's text may quote the request, so the text is truncated to fit into a block.
        Refusal::Malformed(words) => Refusal::Malformed(words.chars().take(QUOTE_CHARS_MAX).collect()),
        other => other.clone(),
    };
    block(Tag::Refused, &wire::encode::<REFUSAL_BYTES_MAX>(&refusal).unwrap_or_default())
}

pub(crate) const BLOCK_HEAD_BYTES: usize = 5;
/// Maximum size of an encoded request: the metadata of a checkpoint to resume, plus a few numbers.
pub(crate) const REQUEST_BYTES_MAX: usize = META_BYTES_MAX + 64;
pub(crate) const REFUSAL_BYTES_MAX: usize = 1024;
/// Maximum size of an encoded [`CheckpointHead`]: the checkpoint's metadata, its length prefix and
/// two numbers.
pub(crate) const CHECKPOINT_HEAD_BYTES_MAX: usize = META_BYTES_MAX + 32;
/// Maximum size of an encoded [`SnapshotHead`]: the snapshot's metadata, its length prefix and two
/// numbers.
pub(crate) const SNAPSHOT_BLOCK_BYTES_MAX: usize = SNAPSHOT_HEAD_BYTES_MAX + 32;
const QUOTE_CHARS_MAX: usize = 200;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_beyond_the_limit_of_their_kind_are_refused() {
        assert_eq!(decode_block_head(block_head(Tag::Frame, 96)), Ok((Tag::Frame, 96)));
        for tag in Tag::ALL {
            assert!(decode_block_head(block_head(tag, tag.limit())).is_ok());
            assert!(decode_block_head(block_head(tag, tag.limit() + 1)).is_err());
        }
        assert!(decode_block_head([9, 0, 0, 0, 0]).is_err());
        assert!(decode_block_head([1, 255, 255, 255, 255]).is_err());
    }

    #[test]
    fn a_refusal_fits_its_block_whatever_it_quotes() {
        let block = refusal_block(&Refusal::Malformed("\u{1F5FF}".repeat(5000)));
        assert!(block.len() > BLOCK_HEAD_BYTES && block.len() < REFUSAL_BYTES_MAX);
    }
}
