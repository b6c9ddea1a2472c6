//! The wire format of a Raft append. Its fixed layout lets record bytes pass without being
//! serialized or copied. A frame is one log entry, as it is stored on disk.
//!
//! ```text
//! u32 length of the head | head (bincode AppendHead) | u32 number of frames | frames
//! frame: 96-byte header | body
//! ```
//!
//! The sender passes the frames' own `Bytes` to quinn, and the receiver cuts frames out of quinn's
//! chunks. Every length is checked against a constant of this file before memory is allocated for
//! it.

use bytes::{Bytes, BytesMut};
use graven_frame::{Frame, FrameError, HEADER_BYTES, MAX_BODY_BYTES, decode_header};
use graven_raft::AppendHead;

use super::chunk_reader::{ChunkError, ChunkReader, ChunkSource};
use super::events::SendError;
use crate::wire;

/// Encodes the header of a Raft append, which precedes the log entries (`frames`). Returns the
/// header and the size of the whole append. Fails if the append exceeds a receiver's limits.
pub(crate) fn encode_head(head: &AppendHead, frames: &[Frame]) -> Result<(Bytes, usize), SendError> {
    let body = wire::encode::<APPEND_HEAD_BYTES_MAX>(head)?;
    let too_many = SendError::TooLarge { size: frames.len(), limit: APPEND_FRAMES_MAX };
    if frames.len() > APPEND_FRAMES_MAX {
        return Err(too_many);
    }
    let count = u32::try_from(frames.len()).map_err(|_| too_many)?;
    let size: usize = frames.iter().map(Frame::encoded_len).sum();
    if size > APPEND_BYTES_MAX {
        return Err(SendError::TooLarge { size, limit: APPEND_BYTES_MAX });
    }

    let mut bytes = BytesMut::with_capacity(body.len() + 8);
    bytes.extend_from_slice(&u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes());
    bytes.extend_from_slice(&body);
    bytes.extend_from_slice(&count.to_le_bytes());
    let total = bytes.len() + size;
    Ok((bytes.freeze(), total))
}

/// A Raft append, as read from a peer's stream.
pub(crate) struct ReceivedAppend {
    pub(crate) head: AppendHead,
    pub(crate) frames: Vec<Frame>,
    /// The size of the append on the wire.
    pub(crate) bytes: usize,
}

/// Reads the next append; `None` at the end of the stream.
pub(crate) async fn read_append<S: ChunkSource>(
    reader: &mut ChunkReader<S>,
) -> Result<Option<ReceivedAppend>, AppendReadError> {
    let Some(head_len) = reader.next_u32().await? else { return Ok(None) };
    let head_len = bounded(head_len, APPEND_HEAD_BYTES_MAX, "append head")?;
    let head = reader.bytes(head_len).await?;
    let head: AppendHead = wire::decode::<APPEND_HEAD_BYTES_MAX, _>(&head)?;
    let count = bounded(reader.u32().await?, APPEND_FRAMES_MAX, "number of frames")?;

    // No capacity is reserved for `count` frames: the sender could announce many and send none.
    let mut frames = Vec::new();
    let mut total = 0_usize;
    for _ in 0..count {
        let mut header = [0_u8; HEADER_BYTES];
        reader.copy(&mut header).await?;
        let body_len = bounded(decode_header(&header)?.body_len, MAX_BODY_BYTES, "frame body")?;
        total = total.saturating_add(HEADER_BYTES).saturating_add(body_len);
        if total > APPEND_BYTES_MAX {
            return Err(AppendReadError::TooLarge { what: "append", size: total, limit: APPEND_BYTES_MAX });
        }

        let frame = Frame::from_parts(&header, reader.body(body_len).await?)?;
        frame.verify(None)?;
        frames.push(frame);
    }
    Ok(Some(ReceivedAppend { head, frames, bytes: total + head_len + 8 }))
}

fn bounded(seen: u32, limit: usize, what: &'static str) -> Result<usize, AppendReadError> {
    let size = usize::try_from(seen).unwrap_or(usize::MAX);
    if size > limit {
        return Err(AppendReadError::TooLarge { what, size, limit });
    }
    Ok(size)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum AppendReadError {
    #[error(transparent)]
    Chunk(#[from] ChunkError),
    #[error("append head: {0}")]
    Head(#[from] wire::WireError),
    #[error("{what} of {size}, the limit is {limit}")]
    TooLarge { what: &'static str, size: usize, limit: usize },
    #[error("frame: {0}")]
    Frame(#[from] FrameError),
}

/// Maximum size of an encoded [`AppendHead`]: seven integers of at most ten bytes, and room for
/// later versions.
pub const APPEND_HEAD_BYTES_MAX: usize = 256;
/// Maximum number of log entries (frames) in one Raft append. A leader usually sends a few entries,
/// but may send hundreds of small entries to a follower that is catching up.
pub const APPEND_FRAMES_MAX: usize = 4096;
/// Maximum total size of the log entries in one Raft append. It leaves room for a batch of 1 MiB
/// plus one entry of the largest size.
pub const APPEND_BYTES_MAX: usize = MAX_BODY_BYTES + (1 << 20);
