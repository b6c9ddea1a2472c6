//! The frame header: the metadata of an entry.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    FORMAT_VERSION, FrameError, GROUP_HEADER_BYTES, HEADER_BYTES, KNOWN_FEATURES, MAX_BODY_BYTES, MAX_INDEX,
    RECORD_HEADER_BYTES,
};

/// A decoded frame header. Its CRC and bounds were verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Whether the entry holds records or, if not, which kind of control entry it is.
    pub kind: Kind,
    /// Feature bits that a reader must support. Decoding fails if an unknown bit is set.
    pub required_features: u32,
    /// Feature bits that a reader may ignore if it does not know them.
    pub optional_features: u32,
    /// Size in bytes of the body that follows this header; at most [`MAX_BODY_BYTES`].
    pub body_len: u32,
    /// Number of records in the body; 0 for a control entry.
    pub count: u32,
    /// Raft term, from 1.
    pub term: u64,
    /// Raft index, from 1.
    pub index: u64,
    /// The log offset of the entry's first record. An entry without records has the offset that the
    /// next record will get.
    pub base_offset: u64,
    /// The leader's clock when it created the entry, in milliseconds since 1970; never decreases
    /// along the log.
    pub timestamp_ms: u64,
    /// CRC32 of the body. The header has a separate CRC, so it can be verified without the body.
    pub body_crc: u32,
    /// Running hash of the log up to and including this entry.
    pub chain: Chain,
}

/// The header fields that the caller passes to [`crate::Frame::seal`], which computes the remaining
/// fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeaderSpec {
    /// Whether the entry holds records or, if not, which kind of control entry it is.
    pub kind: Kind,
    /// Raft term, from 1.
    pub term: u64,
    /// Raft index, from 1.
    pub index: u64,
    /// The log offset of the entry's first record. An entry without records has the offset that the
    /// next record will get.
    pub base_offset: u64,
    /// Number of records in the body; 0 for a control entry.
    pub count: u32,
    /// The leader's clock in milliseconds since 1970.
    pub timestamp_ms: u64,
}

/// Type of an entry. Zero is invalid, so that zeroed bytes never decode as an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Kind {
    /// The records of one or more append calls. All other kinds are control entries.
    Records = 1,
    /// An empty entry, which a leader appends at the start of its term.
    Noop = 2,
    /// A Raft configuration: the new members of the cluster.
    Membership = 3,
    /// A command that is accepted even on a full disk, because it may use reserved disk space. The
    /// body says which command: a trim or expiry of the records before an offset, or a change to
    /// the archive or the bucket.
    ///
    /// Two more commands have this kind while a disk is full, instead of [`Kind::Cursor`]: a stream
    /// command that frees space, and the abort of a Kafka transaction.
    Trim = 4,
    /// Opens a client session, which deduplicates retried appends. Entries that set the fencing
    /// token or change access tokens have this kind too.
    Session = 5,
    /// Commits or deletes a snapshot that an application stored under a name.
    Snapshot = 6,
    /// An ordinary command, despite the name. It must not use the reserve, the disk space that is
    /// kept back for when the disk fills up.
    ///
    /// The body says what the command changes: cursors (consumers' stored positions), work queues,
    /// keys, locks, streams, topics, consumer groups, audit events, the state of Kafka
    /// transactions, or expiry times after an outage.
    ///
    /// A transaction without records has this kind too; see [`crate::Frame::commands`].
    Cursor = 7,
    /// Uncommitted record batches of a Kafka transaction. The records get offsets only when the
    /// transaction commits and appends them again as normal records.
    Staged = 8,
}

impl Kind {
    /// The kind of an ordinary command. An entry's kind decides whether it may use the disk space
    /// that is kept back for when the disk fills up; this kind may not. An alias of
    /// [`Kind::Cursor`], which is named after the first such command.
    pub const COMMAND: Kind = Kind::Cursor;
    /// The kind of any command that may use the disk space reserved for a full disk. An alias of
    /// [`Kind::Trim`], which is named after the first such command.
    pub const RESERVE_COMMAND: Kind = Kind::Trim;

    /// All kinds of entries, in the order of their encoded numbers.
    pub const ALL: [Kind; 8] = [
        Kind::Records,
        Kind::Noop,
        Kind::Membership,
        Kind::Trim,
        Kind::Session,
        Kind::Snapshot,
        Kind::Cursor,
        Kind::Staged,
    ];

    /// Whether entries of this kind may use the disk space that is reserved for a full disk. False
    /// for the kinds of entries that clients can create in unlimited numbers.
    #[must_use]
    pub fn may_use_reserve(self) -> bool {
        !matches!(self, Kind::Records | Kind::Cursor | Kind::Staged)
    }

    /// Decodes the kind byte of a header; `None` for zero and for unknown kinds.
    #[must_use]
    pub fn from_u8(number: u8) -> Option<Kind> {
        Kind::ALL.into_iter().find(|kind| *kind as u8 == number)
    }
}

/// A running hash of the log up to one entry. The hash is the XXH3-64 of the entry's header, with
/// the previous entry's hash and the body's CRC included in the hashed bytes.
///
/// The hash detects accidental differences between logs, but not tampering.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Chain(pub u64);

impl Chain {
    /// The running hash of an empty log, from which the hash of entry 1 is computed.
    pub const START: Chain = Chain(0);
}

impl fmt::Debug for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Chain({:016x})", self.0)
    }
}

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

const MAGIC: [u8; 4] = *b"GRVF";
/// The value in a frame header that identifies XXH3-64 as the algorithm of the log's running hash.
/// No other algorithm is defined yet.
const CHAIN_XXH3_64: u8 = 1;

const VERSION_AT: usize = 4;
const KIND_AT: usize = 5;
const CHAIN_ALGORITHM_AT: usize = 6;
const REQUIRED_AT: usize = 8;
const OPTIONAL_AT: usize = 12;
const BODY_LEN_AT: usize = 16;
const COUNT_AT: usize = 20;
const TERM_AT: usize = 24;
const INDEX_AT: usize = 32;
const BASE_OFFSET_AT: usize = 40;
const TIMESTAMP_AT: usize = 48;
const BODY_CRC_AT: usize = 56;
const CHAIN_AT: usize = 64;
const CRC_AT: usize = HEADER_BYTES - 4;
/// The byte ranges of the header that are unused, and must be zero in format version 1.
const RESERVED: [std::ops::Range<usize>; 3] = [7..8, 60..64, 72..CRC_AT];

/// Decodes and verifies the frame header at the start of `bytes`.
///
/// # Errors
/// The first failed check, in this order: magic, version, CRC, features, bounds.
pub fn decode_header(bytes: &[u8]) -> Result<Header, FrameError> {
    let Some(head) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Err(FrameError::Truncated { need: HEADER_BYTES, have: bytes.len() });
    };
    if head[..4] != MAGIC {
        return Err(FrameError::Magic);
    }

    let crc_holds = crc32fast::hash(&head[..CRC_AT]) == read_u32(head, CRC_AT);
    if head[VERSION_AT] > FORMAT_VERSION && crc_holds {
        return Err(FrameError::NewerVersion { seen: head[VERSION_AT], known: FORMAT_VERSION });
    }
    if !crc_holds {
        return Err(FrameError::HeaderCrc);
    }

    let header = Header {
        kind: Kind::from_u8(head[KIND_AT]).ok_or(FrameError::Malformed { what: "unknown entry kind", at: KIND_AT })?,
        required_features: read_u32(head, REQUIRED_AT),
        optional_features: read_u32(head, OPTIONAL_AT),
        body_len: read_u32(head, BODY_LEN_AT),
        count: read_u32(head, COUNT_AT),
        term: read_u64(head, TERM_AT),
        index: read_u64(head, INDEX_AT),
        base_offset: read_u64(head, BASE_OFFSET_AT),
        timestamp_ms: read_u64(head, TIMESTAMP_AT),
        body_crc: read_u32(head, BODY_CRC_AT),
        chain: Chain(read_u64(head, CHAIN_AT)),
    };

    let unknown = header.required_features & !KNOWN_FEATURES;
    if unknown != 0 {
        return Err(FrameError::UnknownFeature { bit: unknown.trailing_zeros() });
    }
    check_bounds(head, &header)?;
    Ok(header)
}

fn check_bounds(head: &[u8; HEADER_BYTES], header: &Header) -> Result<(), FrameError> {
    let malformed = |what, at| Err(FrameError::Malformed { what, at });
    if head[VERSION_AT] == 0 {
        return malformed("format version is zero", VERSION_AT);
    }
    if head[CHAIN_ALGORITHM_AT] != CHAIN_XXH3_64 {
        return malformed("unknown chain algorithm", CHAIN_ALGORITHM_AT);
    }
    for range in RESERVED {
        if head[range.clone()].iter().any(|byte| *byte != 0) {
            return malformed("reserved bytes are not zero", range.start);
        }
    }

    if header.body_len as usize > MAX_BODY_BYTES {
        return Err(FrameError::TooLarge {
            what: "frame body",
            size: header.body_len.into(),
            limit: MAX_BODY_BYTES as u64,
        });
    }
    if header.term == 0 {
        return malformed("term is zero", TERM_AT);
    }
    if header.index == 0 {
        return malformed("index is zero", INDEX_AT);
    }
    if header.index > MAX_INDEX {
        return malformed("index is beyond any log", INDEX_AT);
    }
    if header.base_offset.checked_add(header.count.into()).is_none_or(|next| next > MAX_INDEX) {
        return malformed("offsets are beyond any log", BASE_OFFSET_AT);
    }

    let min_body_len = GROUP_HEADER_BYTES as u64 + u64::from(header.count) * RECORD_HEADER_BYTES as u64;
    match header.kind {
        Kind::Records if header.count == 0 => malformed("records entry without a record", COUNT_AT),
        Kind::Records if u64::from(header.body_len) < min_body_len => {
            malformed("more records than the body can hold", COUNT_AT)
        }
        Kind::Records => Ok(()),
        _ if header.count != 0 => malformed("control entry with records", COUNT_AT),
        _ => Ok(()),
    }
}

impl Header {
    /// Encodes the header. The last four bytes hold the CRC of the preceding bytes.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut head = self.encode_with(self.chain);
        let crc = crc32fast::hash(&head[..CRC_AT]);
        head[CRC_AT..].copy_from_slice(&crc.to_le_bytes());
        head
    }

    /// Computes the running hash that this entry must have, given the previous entry's hash `prev`.
    #[must_use]
    pub fn chain_after(&self, prev: Chain) -> Chain {
        Chain(xxh3_64(&self.encode_with(prev)))
    }

    /// The log offset that the first record after this entry gets.
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        self.base_offset + u64::from(self.count)
    }

    /// Length of the whole frame: header and body.
    #[must_use]
    pub fn frame_len(&self) -> usize {
        HEADER_BYTES + self.body_len as usize
    }

    fn encode_with(&self, chain: Chain) -> [u8; HEADER_BYTES] {
        let mut head = [0; HEADER_BYTES];
        head[..4].copy_from_slice(&MAGIC);
        head[VERSION_AT] = FORMAT_VERSION;
        head[KIND_AT] = self.kind as u8;
        head[CHAIN_ALGORITHM_AT] = CHAIN_XXH3_64;

        let mut put = |at: usize, bytes: &[u8]| head[at..at + bytes.len()].copy_from_slice(bytes);
        put(REQUIRED_AT, &self.required_features.to_le_bytes());
        put(OPTIONAL_AT, &self.optional_features.to_le_bytes());
        put(BODY_LEN_AT, &self.body_len.to_le_bytes());
        put(COUNT_AT, &self.count.to_le_bytes());
        put(TERM_AT, &self.term.to_le_bytes());
        put(INDEX_AT, &self.index.to_le_bytes());
        put(BASE_OFFSET_AT, &self.base_offset.to_le_bytes());
        put(TIMESTAMP_AT, &self.timestamp_ms.to_le_bytes());
        put(BODY_CRC_AT, &self.body_crc.to_le_bytes());
        put(CHAIN_AT, &chain.0.to_le_bytes());
        head
    }
}

pub(crate) fn read_u32(bytes: &[u8], at: usize) -> u32 {
    let mut number = [0; 4];
    number.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(number)
}

pub(crate) fn read_u64(bytes: &[u8], at: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(number)
}
