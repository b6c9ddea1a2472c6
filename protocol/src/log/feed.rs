//! The wire format of subscribe streams, which send frames of the log to a client.
//!
//! The client sends one [`SubscribeRequest`] and finishes its side. The node answers with items.
//! Each has a header of [`ITEM_BYTES`] (tag u8, 3 zero bytes, length u32, two numbers u64,
//! little-endian), then `length` bytes. Frames have the same bytes as on disk.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use graven_frame::{HEADER_BYTES, MAX_BODY_BYTES};
use serde::{Deserialize, Serialize};

use crate::MAX_MESSAGE_BYTES;
use crate::stream_sets::StreamSet;
use crate::streams::{STREAM_NAME_BYTES_MAX, StreamStart};

/// Size of the header of each message (log entry, heartbeat, ...) on a subscribe stream.
pub const ITEM_BYTES: usize = 24;
/// Maximum size of an encoded log entry, header included. A message on a subscribe stream that
/// announces a longer entry is malformed.
pub const MAX_FRAME_BYTES: usize = HEADER_BYTES + MAX_BODY_BYTES;

/// The position at which a subscription starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Start {
    /// Starts at the oldest record that the log still has. If earlier records were trimmed, the
    /// subscription first reports the trimmed range, so that a program that rebuilds its state
    /// notices the loss.
    Beginning,
    /// The end of the log, after every record acknowledged before the subscription began.
    End,
    /// The record with this offset. It is an error if the offset is beyond the end of the log.
    Offset(u64),
    /// Starts this many records before the end of the log, or at the oldest record if the log is
    /// shorter.
    Last(u64),
    /// The first record with this timestamp or a later one, in milliseconds since 1970.
    Time(u64),
    /// Starts with the named snapshot, and continues with the records after it. Only the client
    /// library handles this variant: it downloads the snapshot, then subscribes at the snapshot's
    /// offset. Nodes refuse the variant.
    Snapshot(String),
    /// A position in a named stream. Each frame of the subscription then contains one append to
    /// that stream.
    Stream {
        name: String,
        /// The stream's id, which distinguishes it from earlier streams with the same name.
        id: u64,
        /// Where to start. An offset here is an offset within the stream, not a log offset.
        start: StreamStart,
    },
    /// A position in a set of streams. Use `Client::subscribe_topic` or `Client::subscribe_prefix`
    /// instead of this variant.
    Set {
        set: StreamSet,
        /// Where to start. Offsets are log offsets, not offsets within a stream.
        start: StreamStart,
    },
}

/// The client's only message on a subscribe stream: the range of records that it wants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SubscribeRequest {
    pub start: Start,
    /// Exclusive end offset; `None` for a subscription without an end.
    pub until: Option<u64>,
    /// What happens if `start` was trimmed. If true, the node reports the trimmed range and
    /// continues. If false, the subscription fails.
    pub skip_trimmed: bool,
    /// Set when the client resumes an interrupted subscription. A node whose log ends before
    /// `start` then waits instead of answering `out_of_range`, because it may lag behind the node
    /// that the client read from before. A set of streams then reports the trimmed records after
    /// its start, even if that start is not an offset.
    pub resume: bool,
}

/// The fixed-size header of each message that a node sends on a subscribe stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum ItemHead {
    /// The subscription is accepted. Always the first item.
    Begin {
        /// Offset of the first record that the node will send.
        from: u64,
    },
    /// A log entry of `len` bytes follows, encoded as on disk.
    Frame { len: usize },
    /// The records `from..to` were trimmed. The stream continues at `to`.
    Trimmed {
        from: u64,
        /// Offset of the oldest record that the log still has.
        to: u64,
    },
    /// The records `from..to` in the middle of the log were deleted when their streams were
    /// trimmed.
    Gap { from: u64, to: u64 },
    /// A heartbeat: all records before this offset were sent.
    Progress { next_offset: u64 },
    /// The subscriber has caught up: the node has sent every record that it knows to be committed.
    CaughtUp { next_offset: u64 },
    /// The subscription has reached its requested end offset. Nothing follows on the stream.
    Done,
    /// The subscription has failed. An encoded [`Failure`](crate::Failure) of `len` bytes follows,
    /// and ends the stream.
    Failed { len: usize },
    /// Sent in a subscription to several streams when unread records of one stream were trimmed.
    /// `to` is that stream's new first offset. The stream's name follows, in `len` bytes. A node
    /// of 0.1.8 sends no `id`.
    StreamTrimmed { len: usize, to: u64, id: Option<u64> },
}

impl ItemHead {
    /// Encodes the header into [`ITEM_BYTES`] bytes. The caller sends the payload, if any, after
    /// it.
    #[must_use]
    pub fn encode(self) -> Bytes {
        let (tag, len, a, b) = match self {
            ItemHead::Begin { from } => (1, 0, from, 0),
            ItemHead::Frame { len } => (2, len, 0, 0),
            ItemHead::Trimmed { from, to } | ItemHead::Gap { from, to } => (3, 0, from, to),
            ItemHead::Progress { next_offset } => (4, 0, next_offset, 0),
            ItemHead::CaughtUp { next_offset } => (5, 0, next_offset, 0),
            ItemHead::Done => (6, 0, 0, 0),
            ItemHead::Failed { len } => (7, len, 0, 0),
            ItemHead::StreamTrimmed { len, to, id } => (8, len, to, id.unwrap_or(0)),
        };

        let mut bytes = BytesMut::with_capacity(ITEM_BYTES);
        bytes.put_u8(tag);
        bytes.put_u8(matches!(self, ItemHead::Gap { .. }).into());
        bytes.put_bytes(0, 2);
        bytes.put_u32_le(len as u32);
        bytes.put_u64_le(a);
        bytes.put_u64_le(b);
        bytes.freeze()
    }

    /// Decodes an item's header. Checks the payload length against a limit, before the caller
    /// buffers the payload.
    ///
    /// # Errors
    /// The bytes are not a valid header.
    pub fn decode(bytes: [u8; ITEM_BYTES]) -> Result<ItemHead, &'static str> {
        let mut bytes = &bytes[..];
        let tag = bytes.get_u8();
        let flags = bytes.get_u8();
        bytes.advance(2);
        let len = bytes.get_u32_le() as usize;
        let a = bytes.get_u64_le();
        let b = bytes.get_u64_le();

        match tag {
            1 => Ok(ItemHead::Begin { from: a }),
            2 if (HEADER_BYTES..=MAX_FRAME_BYTES).contains(&len) => Ok(ItemHead::Frame { len }),
            2 => Err("a frame has an impossible length"),
            3 if a < b && flags & 1 == 1 => Ok(ItemHead::Gap { from: a, to: b }),
            3 if a < b => Ok(ItemHead::Trimmed { from: a, to: b }),
            3 => Err("a trimmed range is empty"),
            4 => Ok(ItemHead::Progress { next_offset: a }),
            5 => Ok(ItemHead::CaughtUp { next_offset: a }),
            6 => Ok(ItemHead::Done),
            7 if len <= MAX_MESSAGE_BYTES => Ok(ItemHead::Failed { len }),
            7 => Err("a failure is too long"),
            8 if (1..=STREAM_NAME_BYTES_MAX).contains(&len) => {
                Ok(ItemHead::StreamTrimmed { len, to: a, id: (b > 0).then_some(b) })
            }
            _ => Err("an item has an unknown tag"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_head_survives_its_encoding() {
        let heads = [
            ItemHead::Begin { from: 1 },
            ItemHead::Frame { len: MAX_FRAME_BYTES },
            ItemHead::Trimmed { from: 2, to: 5 },
            ItemHead::Gap { from: 2, to: 5 },
            ItemHead::Progress { next_offset: 3 },
            ItemHead::CaughtUp { next_offset: u64::MAX },
            ItemHead::Done,
            ItemHead::Failed { len: 9 },
            ItemHead::StreamTrimmed { len: 3, to: 4, id: None },
            ItemHead::StreamTrimmed { len: 3, to: 4, id: Some(5) },
        ];
        for head in heads {
            let bytes: [u8; ITEM_BYTES] = head.encode()[..].try_into().expect("a header has a fixed size");
            assert_eq!(ItemHead::decode(bytes), Ok(head));
        }
    }

    #[test]
    fn impossible_heads_are_refused() {
        for (tag, len) in [(0, 0), (8, 0), (9, 1), (2, 0), (2, u32::MAX), (3, 0), (7, u32::MAX)] {
            let mut bytes = [0; ITEM_BYTES];
            bytes[0] = tag;
            bytes[4..8].copy_from_slice(&u32::to_le_bytes(len));
            assert!(ItemHead::decode(bytes).is_err(), "tag {tag}, length {len}");
        }
    }
}
