//! The frame codec: the encoding of a log entry, which is the same on disk, on the network and in
//! the client.
//!
//! - [`Frame`] is an entry in memory: a 96-byte [`Header`] and a [`Body`] in the chunks in which it
//!   arrived.
//! - The body of a records frame is one or more append [`Group`]s. The client encodes each group
//!   once ([`GroupBuilder`]).
//! - The header has a CRC of its own bytes, which detects damage, and a [`Chain`] value, which
//!   depends on every frame before it. If two nodes have the same chain value at an index, their
//!   logs are equal up to that index.
//!
//! The codec does no I/O, copies only what spans several chunks, and checks every length before it
//! uses it. [`decode_header`] checks the header and its bounds, [`Frame::verify`] the body and the
//! chain value, [`Frame::check_groups`] the structure of the body.
//!
//! ```
//! use graven_frame::{Chain, Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind};
//!
//! let mut builder = GroupBuilder::new();
//! builder.push(b"", b"hello")?;
//! let group = builder.finish(GroupHeaderSpec::default());
//! let count = group.header().count;
//! let kind = Kind::Records;
//! let spec = HeaderSpec { kind, term: 1, index: 2, base_offset: 0, count, timestamp_ms: 7 };
//! let frame = Frame::seal(spec, Chain::START, group.body().clone(), group.crc());
//! frame.verify(Some(Chain::START))?;
//! let payload = frame.records().next().transpose()?.map(|(_, record)| record.payload());
//! assert_eq!(payload.as_deref(), Some(&b"hello"[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! `wal/FORMAT.md` describes the bytes; it is included in the documentation of `graven-wal`.

mod body;
mod fields;
mod frame;
mod group;
mod header;
mod section;

pub use body::{Body, combine_crc};
#[doc(hidden)]
pub use fields::Fields;
pub use frame::{Frame, Groups, Records};
pub use group::{Group, GroupBuilder, GroupHeader, GroupHeaderSpec, GroupRecords, RecordError, RecordRef, Survey};
pub use header::{Chain, Header, HeaderSpec, Kind, decode_header};
pub use section::encode_commands;

/// Size of the [`Header`] that begins every log entry, including its CRC.
pub const HEADER_BYTES: usize = 96;
/// Size of the [`GroupHeader`] that precedes the records of each append call.
pub const GROUP_HEADER_BYTES: usize = 64;
/// Size of the two length fields that precede each record's metadata and payload.
pub const RECORD_HEADER_BYTES: usize = 8;
/// Maximum payload of one record: 16 MiB, not counting its metadata.
pub const MAX_RECORD_BYTES: usize = 16 << 20;
/// Maximum metadata of one record in a frame without [`FEATURE_LARGE_META`]: 64 KiB, in addition to
/// its payload.
pub const MAX_META_BYTES: usize = 64 << 10;
/// Maximum metadata of one record in a frame with [`FEATURE_LARGE_META`]: the maximum payload size,
/// plus room for a stream header.
pub const MAX_LARGE_META_BYTES: usize = MAX_RECORD_BYTES + MAX_META_BYTES;
/// Maximum encoded size of the records of one append call. A record of maximum size fits, with its
/// metadata and all headers.
pub const MAX_GROUP_BYTES: usize = (16 << 20) + (128 << 10);
/// Maximum size of a log entry without its header. An append call of maximum size just fits.
pub const MAX_BODY_BYTES: usize = MAX_GROUP_BYTES;
/// Upper bound for log indexes and record offsets. No real log reaches this bound, which only keeps
/// arithmetic on decoded values from overflowing.
pub const MAX_INDEX: u64 = u64::MAX >> 1;
/// The frame format version that this code writes, and the newest that it reads.
pub const FORMAT_VERSION: u8 = 1;
/// The required feature bit of a frame in which metadata may exceed [`MAX_META_BYTES`].
pub const FEATURE_LARGE_META: u32 = 1;
/// The required feature bit of a frame that ends with a command section; see [`Frame::commands`].
pub const FEATURE_COMMANDS: u32 = 2;
/// The required feature bits that this code supports.
pub const KNOWN_FEATURES: u32 = FEATURE_LARGE_META | FEATURE_COMMANDS;

/// Why bytes are not a valid frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The input ends before the frame does. If the input came from disk or was a complete message,
    /// this indicates damage.
    #[error("truncated: {need} bytes needed, {have} available")]
    Truncated {
        /// The minimum number of bytes that the input must have.
        need: usize,
        /// The number of bytes that the input actually has; less than `need`.
        have: usize,
    },
    /// The input does not begin with the magic bytes `GRVF`.
    #[error("no frame starts here (wrong magic)")]
    Magic,
    /// The frame header fails its CRC, so none of its fields can be trusted.
    #[error("frame header is damaged (CRC mismatch)")]
    HeaderCrc,
    /// A newer version of the software wrote the frame.
    #[error("frame format version {seen} is newer than {known}, the newest this version reads; upgrade first")]
    NewerVersion {
        /// The format version in the frame's header.
        seen: u8,
        /// The newest version that this code reads: [`FORMAT_VERSION`].
        known: u8,
    },
    /// The frame needs a feature that this version does not support.
    #[error("frame needs feature bit {bit}, which this version does not know; upgrade first")]
    UnknownFeature {
        /// The position of the lowest required feature bit that this version does not know.
        bit: u32,
    },
    /// The frame's header is intact, but its body does not match the CRC in the header.
    #[error("body of entry {index} is damaged (CRC mismatch)")]
    BodyCrc {
        /// The Raft index of the damaged entry, taken from its intact header.
        index: u64,
    },
    /// The records of an append call do not match the CRC that the client sent with them.
    #[error("append group is damaged (CRC mismatch)")]
    GroupCrc,
    /// The entry's running hash does not follow from the previous entry's, so the two come from
    /// different logs.
    #[error("entry {index} does not continue the chain of the entry before it")]
    Chain {
        /// The Raft index of the entry whose running hash does not follow from the previous entry's
        /// hash.
        index: u64,
    },
    /// A length field exceeds the maximum that the format allows.
    #[error("{what} of {size} bytes is larger than the limit of {limit}")]
    TooLarge {
        /// One of "frame body", "append group", "record" and "record meta".
        what: &'static str,
        /// The size in bytes that the invalid length field claims.
        size: u64,
        /// The format's limit in bytes, such as [`MAX_RECORD_BYTES`].
        limit: u64,
    },
    /// Lengths or fields contradict each other.
    #[error("malformed at byte {at}: {what}")]
    Malformed {
        /// The violated rule, as text for the error message.
        what: &'static str,
        /// Byte offset of the fault within the header or body that was being decoded.
        at: usize,
    },
}
