//! Encoding of segment files, except for the frames. See `FORMAT.md`.

use graven_frame::{Chain, Fields, Header, MAX_INDEX};

use crate::reader::index::{Points, PointsInFile, ascend};
use crate::types::{HardState, Identity, LogBase, TermRun};
use crate::writer::segment_fill::MIN_SEGMENT_BYTES;

/// The segment format version that this code writes, and the newest that it reads.
pub(crate) const FORMAT_VERSION: u32 = 1;
/// Size of the header block at the start of a segment file. Most disks write this many bytes at
/// once.
pub(crate) const OPENING_BYTES: u64 = 4096;
/// Alignment of records in a segment file. A search for the next record after damaged bytes needs
/// to check only multiples of this value.
pub(crate) const BOUNDARY: u64 = 64;
/// Size of the fixed header ("prefix") that precedes each record in a segment file.
pub(crate) const PREFIX_BYTES: usize = 64;
/// Payload size of the fixed-size record kinds: hard state, reset and trailer.
pub(crate) const SMALL_PAYLOAD: usize = 64;
/// The disk block size that separates the two copies of a hard state (term and vote). The copies
/// lie in different blocks, so that one bad block cannot destroy both.
pub(crate) const TWIN_BLOCK: u64 = 4096;
/// Size of a hard-state, reset or trailer record: prefix and payload.
pub(crate) const SMALL_RECORD: u64 = PREFIX_BYTES as u64 + SMALL_PAYLOAD as u64;
/// Size of the trailer: the last record of a sealed segment file, which points to the footer.
pub(crate) const TRAILER_BYTES: u64 = SMALL_RECORD;
/// Spacing of the sparse index: one entry is indexed per this many bytes of records. A search for
/// an entry scans at most this many bytes.
pub(crate) const POINT_SPACING: u64 = 128 << 10;

pub(crate) const OPENING_MAGIC: [u8; 8] = *b"GRVNSEG\0";
/// Byte position of cluster id, incarnation and node id in a segment's header block.
pub(crate) const IDENTITY_AT: usize = 32;
/// Size of the log's identity in a segment's header block: cluster id, incarnation and node id.
pub(crate) const IDENTITY_BYTES: usize = 40;
const PREFIX_MAGIC: [u8; 4] = *b"GRVR";
/// Encoded size of one point of the sparse index in a segment's footer.
pub(crate) const POINT_BYTES: usize = 32;
const FOOTER_FIXED: usize = 96;
const BASE_BYTES: usize = 48;

/// The header block of a segment file ("opening block" in `FORMAT.md`): the segment's identity, and
/// the state of the log when the segment was begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Opening {
    pub(crate) segment: u64,
    pub(crate) salt: u64,
    pub(crate) identity: Identity,
    pub(crate) capacity: u64,
    pub(crate) hard_state: HardState,
    pub(crate) base: LogBase,
    pub(crate) known_commit: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OpeningFound {
    Zero,
    Bad,
    Newer(u32),
    Good(Opening),
}

impl Opening {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(OPENING_BYTES as usize);
        out.extend_from_slice(&OPENING_MAGIC);
        out.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        out.extend_from_slice(&0_u32.to_le_bytes());
        out.extend_from_slice(&self.segment.to_le_bytes());
        out.extend_from_slice(&self.salt.to_le_bytes());
        out.extend_from_slice(&self.identity.cluster.to_le_bytes());
        out.extend_from_slice(&self.identity.incarnation.to_le_bytes());
        out.extend_from_slice(&self.identity.node.to_le_bytes());
        out.extend_from_slice(&self.capacity.to_le_bytes());
        put_hard_state(&mut out, self.hard_state);
        put_base(&mut out, &self.base);
        out.extend_from_slice(&self.known_commit.to_le_bytes());

        out.resize(OPENING_BYTES as usize - 4, 0);
        let crc = crc32fast::hash(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    pub(crate) fn decode(block: &[u8]) -> OpeningFound {
        if block.len() < OPENING_BYTES as usize {
            return if is_zero(block) { OpeningFound::Zero } else { OpeningFound::Bad };
        }
        let block = &block[..OPENING_BYTES as usize];
        if is_zero(block) {
            return OpeningFound::Zero;
        }

        let (content, crc) = block.split_at(OPENING_BYTES as usize - 4);
        if content[..8] != OPENING_MAGIC || crc32fast::hash(content).to_le_bytes() != *crc {
            return OpeningFound::Bad;
        }
        Opening::decode_fields(Fields::new(&content[8..])).unwrap_or(OpeningFound::Bad)
    }

    /// Decodes the fields after the magic bytes.
    fn decode_fields(mut fields: Fields<'_>) -> Option<OpeningFound> {
        let version = fields.u32()?;
        // No feature is defined yet, so any set bit means that a newer version wrote the block.
        let required_features = fields.u32()?;
        if version > FORMAT_VERSION || required_features != 0 {
            return Some(OpeningFound::Newer(version.max(FORMAT_VERSION + 1)));
        }

        let opening = Opening {
            segment: fields.u64()?,
            salt: fields.u64()?,
            identity: Identity { cluster: fields.u128()?, incarnation: fields.u128()?, node: fields.u64()? },
            capacity: fields.u64()?,
            hard_state: take_hard_state(&mut fields)?,
            base: take_base(&mut fields)?,
            known_commit: fields.u64()?,
        };

        // Reject impossible numbers even if the CRC is right, so that later arithmetic cannot
        // overflow.
        let possible = is_possible(&opening.base) && opening.capacity >= MIN_SEGMENT_BYTES;
        Some(if possible { OpeningFound::Good(opening) } else { OpeningFound::Bad })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordKind {
    Frame = 1,
    HardState = 2,
    SyncPoint = 3,
    Reset = 4,
    Footer = 5,
    Trailer = 6,
}

impl RecordKind {
    fn from_u8(number: u8) -> Option<RecordKind> {
        use RecordKind::{Footer, Frame, HardState, Reset, SyncPoint, Trailer};
        [Frame, HardState, SyncPoint, Reset, Footer, Trailer].into_iter().find(|kind| *kind as u8 == number)
    }
}

/// The fixed-size header that precedes every record in a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Prefix {
    pub(crate) kind: RecordKind,
    /// Which copy of a hard state this record is (hard states are written twice): 1 for the second
    /// copy, 0 for the first copy and for all other records.
    pub(crate) copy: u8,
    pub(crate) salt: u64,
    pub(crate) segment: u64,
    pub(crate) position: u64,
    pub(crate) watermark: u64,
    pub(crate) known_commit: u64,
    pub(crate) head_crc: u32,
    pub(crate) body_crc: u32,
    pub(crate) payload_len: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PrefixFound {
    Zero,
    Bad,
    Good(Prefix),
}

impl Prefix {
    pub(crate) fn encode(&self) -> [u8; PREFIX_BYTES] {
        let mut out = [0; PREFIX_BYTES];
        out[..4].copy_from_slice(&PREFIX_MAGIC);
        out[4] = self.kind as u8;
        out[5] = self.copy;
        for (slot, number) in out[8..48].chunks_exact_mut(8).zip([
            self.salt,
            self.segment,
            self.position,
            self.watermark,
            self.known_commit,
        ]) {
            slot.copy_from_slice(&number.to_le_bytes());
        }
        out[48..52].copy_from_slice(&self.head_crc.to_le_bytes());
        out[52..56].copy_from_slice(&self.body_crc.to_le_bytes());
        out[56..60].copy_from_slice(&self.payload_len.to_le_bytes());

        let crc = crc32fast::hash(&out[..60]);
        out[60..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    pub(crate) fn decode(bytes: &[u8; PREFIX_BYTES]) -> PrefixFound {
        if bytes[..4] != PREFIX_MAGIC {
            return if is_zero(bytes) { PrefixFound::Zero } else { PrefixFound::Bad };
        }
        if crc32fast::hash(&bytes[..60]).to_le_bytes() != bytes[60..] {
            return PrefixFound::Bad;
        }
        Prefix::decode_fields(bytes).map_or(PrefixFound::Bad, PrefixFound::Good)
    }

    /// Decodes a prefix whose CRC is verified; `None` if the record's kind is unknown.
    fn decode_fields(bytes: &[u8; PREFIX_BYTES]) -> Option<Prefix> {
        let mut fields = Fields::new(&bytes[8..]);
        Some(Prefix {
            kind: RecordKind::from_u8(bytes[4])?,
            copy: bytes[5],
            salt: fields.u64()?,
            segment: fields.u64()?,
            position: fields.u64()?,
            watermark: fields.u64()?,
            known_commit: fields.u64()?,
            head_crc: fields.u32()?,
            body_crc: fields.u32()?,
            payload_len: fields.u32()?,
        })
    }

    /// Whether these bytes begin like a record prefix: a cheap test before [`Prefix::decode`].
    pub(crate) fn looks_like(bytes: &[u8]) -> bool {
        bytes.starts_with(&PREFIX_MAGIC)
    }

    /// Whether this record prefix belongs to the second copy of the hard state whose first copy is
    /// at file position `first`.
    pub(crate) fn second_copy_of(&self, first: u64) -> bool {
        self.kind == RecordKind::HardState && self.copy == 1 && u64::from(self.head_crc) * BOUNDARY == first
    }

    /// Encodes both copies of a hard-state record, given the prefix of either copy. Returns the
    /// file position of the first copy, and the bytes to write there.
    pub(crate) fn both_copies(&self, hard_state: HardState) -> (u64, Vec<u8>) {
        let first = u64::from(self.head_crc) * BOUNDARY;
        let second = twin_of(first);
        let payload = encode_hard_state(hard_state);
        let mut bytes = Prefix { copy: 0, position: first, ..*self }.encode().to_vec();
        bytes.extend_from_slice(&payload);
        bytes.resize((second - first) as usize, 0);
        bytes.extend_from_slice(&Prefix { copy: 1, position: second, ..*self }.encode());
        bytes.extend_from_slice(&payload);
        (first, bytes)
    }

    /// The file position after this record, where the next record begins.
    pub(crate) fn end(&self) -> u64 {
        match (self.kind, self.copy) {
            (RecordKind::HardState, 0) => twin_of(self.position) + SMALL_RECORD,
            _ => self.position + extent(self.payload_len as usize),
        }
    }
}

/// Bytes that a record with a payload of `payload_len` bytes takes in a segment file, including its
/// prefix and padding.
pub(crate) fn extent(payload_len: usize) -> u64 {
    (PREFIX_BYTES as u64 + payload_len as u64).next_multiple_of(BOUNDARY)
}

/// The file position of a hard state's second copy, given the position of its first copy.
pub(crate) fn twin_of(position: u64) -> u64 {
    (position + SMALL_RECORD).next_multiple_of(TWIN_BLOCK)
}

pub(crate) fn encode_hard_state(hard_state: HardState) -> [u8; SMALL_PAYLOAD] {
    let mut out = Vec::with_capacity(SMALL_PAYLOAD);
    put_hard_state(&mut out, hard_state);
    small_payload(out)
}

pub(crate) fn decode_hard_state(payload: &[u8]) -> Option<HardState> {
    take_hard_state(&mut small_fields(payload)?)
}

pub(crate) fn encode_reset(base: &LogBase) -> [u8; SMALL_PAYLOAD] {
    let mut out = Vec::with_capacity(SMALL_PAYLOAD);
    put_base(&mut out, base);
    small_payload(out)
}

pub(crate) fn decode_reset(payload: &[u8]) -> Option<LogBase> {
    take_base(&mut small_fields(payload)?).filter(is_possible)
}

/// Whether the log index and the log offset in `base` are at most [`MAX_INDEX`].
fn is_possible(base: &LogBase) -> bool {
    base.index <= MAX_INDEX && base.next_offset <= MAX_INDEX
}

pub(crate) fn encode_trailer(footer_at: u64) -> [u8; SMALL_PAYLOAD] {
    small_payload(footer_at.to_le_bytes().to_vec())
}

pub(crate) fn decode_trailer(payload: &[u8]) -> Option<u64> {
    small_fields(payload)?.u64()
}

/// The fields of a fixed-size record's payload; `None` if the payload has another size.
fn small_fields(payload: &[u8]) -> Option<Fields<'_>> {
    (payload.len() == SMALL_PAYLOAD).then(|| Fields::new(payload))
}

fn small_payload(mut out: Vec<u8>) -> [u8; SMALL_PAYLOAD] {
    out.resize(SMALL_PAYLOAD, 0);
    let mut payload = [0; SMALL_PAYLOAD];
    payload.copy_from_slice(&out);
    payload
}

/// One element of the sparse index: maps a log entry to its byte position in the segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Point {
    pub(crate) index: u64,
    pub(crate) position: u64,
    pub(crate) base_offset: u64,
    pub(crate) timestamp_ms: u64,
}

impl Point {
    /// The index point of the entry whose record begins at file position `position`.
    pub(crate) fn of(header: &Header, position: u64) -> Point {
        Point { index: header.index, position, base_offset: header.base_offset, timestamp_ms: header.timestamp_ms }
    }

    pub(crate) fn encode(&self) -> [u8; POINT_BYTES] {
        let mut out = [0; POINT_BYTES];
        let numbers = [self.index, self.position, self.base_offset, self.timestamp_ms];
        for (slot, number) in out.chunks_exact_mut(8).zip(numbers) {
            slot.copy_from_slice(&number.to_le_bytes());
        }
        out
    }

    pub(crate) fn decode(bytes: &[u8; POINT_BYTES]) -> Point {
        let mut fields = Fields::new(bytes);
        let mut next = || fields.u64().expect("a point has room for four numbers");
        Point { index: next(), position: next(), base_offset: next(), timestamp_ms: next() }
    }
}

/// The footer of a sealed segment: a summary that spares recovery from reading the records. The
/// summary omits entries that were overwritten.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Footer {
    /// Whether the segment has a reset record, which discards all earlier entries of the log.
    pub(crate) reset: bool,
    /// The entry just before the log's first entry, at the time when the segment was sealed.
    pub(crate) base: LogBase,
    /// The log's last entry when the segment was sealed; that entry may be in an earlier segment.
    pub(crate) tail: LogBase,
    pub(crate) hard_state: HardState,
    pub(crate) known_commit: u64,
    /// Whether the next segment's file was durable at its full length when this footer was written.
    /// If true, a next file that is shorter than its full length is damaged. Old versions always
    /// wrote false. If false, a next file that is too short for a header block counts as never
    /// used.
    pub(crate) successor_ready: bool,
    pub(crate) runs: Vec<TermRun>,
    pub(crate) memberships: Vec<u64>,
    /// The segment's sparse index. Decoding a footer does not load the index, but only records its
    /// file position.
    pub(crate) points: Points,
}

impl Footer {
    /// Size of a footer's payload, given its numbers of term runs (ranges of entries with the same
    /// Raft term), membership entries and index points.
    pub(crate) fn payload_len(runs: usize, memberships: usize, points: usize) -> usize {
        FOOTER_FIXED + 2 * BASE_BYTES + runs * 16 + memberships * 8 + points * POINT_BYTES
    }

    /// Encodes the footer's payload, taking the sparse index from `points` instead of
    /// `self.points`.
    pub(crate) fn encode(&self, points: &[Point]) -> Vec<u8> {
        let len = Footer::payload_len(self.runs.len(), self.memberships.len(), points.len());
        let mut out = Vec::with_capacity(len);
        for number in
            [u64::from(self.reset), self.runs.len() as u64, self.memberships.len() as u64, points.len() as u64]
        {
            out.extend_from_slice(&number.to_le_bytes());
        }
        put_hard_state(&mut out, self.hard_state);
        out.extend_from_slice(&self.known_commit.to_le_bytes());
        out.extend_from_slice(&u64::from(self.successor_ready).to_le_bytes());
        out.resize(FOOTER_FIXED, 0);

        put_base(&mut out, &self.base);
        put_base(&mut out, &self.tail);
        for run in &self.runs {
            out.extend_from_slice(&run.term.to_le_bytes());
            out.extend_from_slice(&run.first_index.to_le_bytes());
        }
        for index in &self.memberships {
            out.extend_from_slice(&index.to_le_bytes());
        }
        for point in points {
            out.extend_from_slice(&point.encode());
        }

        debug_assert_eq!(out.len(), len);
        out
    }

    /// Decodes a footer's payload, which was read from file position `at`; `None` if it holds
    /// impossible values.
    pub(crate) fn decode(payload: &[u8], at: u64) -> Option<Footer> {
        let (fixed, rest) = payload.split_at_checked(FOOTER_FIXED)?;
        let mut fields = Fields::new(fixed);
        let reset = fields.u64()? != 0;

        // Bound the element counts first, so that computing the length cannot overflow.
        let mut next_count = || usize::try_from(fields.u64()?).ok().filter(|count| *count <= payload.len());
        let run_count = next_count()?;
        let membership_count = next_count()?;
        let point_count = next_count()?;
        if payload.len() != Footer::payload_len(run_count, membership_count, point_count) {
            return None;
        }

        let hard_state = take_hard_state(&mut fields)?;
        let known_commit = fields.u64()?;
        let successor_ready = fields.u64()? != 0;

        let mut fields = Fields::new(rest);
        let base = take_base(&mut fields)?;
        let tail = take_base(&mut fields)?;
        let mut runs = Vec::with_capacity(run_count);
        for _ in 0..run_count {
            runs.push(TermRun { term: fields.u64()?, first_index: fields.u64()? });
        }
        let mut memberships = Vec::with_capacity(membership_count);
        for _ in 0..membership_count {
            memberships.push(fields.u64()?);
        }

        let points_at = at + (payload.len() - fields.rest().len()) as u64;
        let points =
            fields.rest().chunks_exact(POINT_BYTES).filter_map(|bytes| Some(Point::decode(bytes.first_chunk()?)));
        let mut possible = ascend(points.clone());
        for point in points.clone() {
            possible &= point.position <= MAX_INDEX && point.index <= tail.index;
        }
        let stored = PointsInFile::new(points_at, &Vec::from_iter(points), tail.index);
        let points = stored.map_or_else(Points::default, Points::InFile);

        let footer = Footer { reset, base, tail, hard_state, known_commit, successor_ready, runs, memberships, points };
        (possible && is_possible(&footer.base) && is_possible(&footer.tail)).then_some(footer)
    }
}

fn put_hard_state(out: &mut Vec<u8>, hard_state: HardState) {
    out.extend_from_slice(&hard_state.term.to_le_bytes());
    // Node ids begin at 1, so zero means no vote.
    out.extend_from_slice(&hard_state.vote.unwrap_or(0).to_le_bytes());
}

pub(crate) fn put_base(out: &mut Vec<u8>, base: &LogBase) {
    // The format reserves 16 bytes for the chain hash. XXH3-64 needs 8, so the other 8 bytes are
    // zero.
    for number in [base.index, base.term, base.chain.0, 0, base.next_offset, base.timestamp_ms] {
        out.extend_from_slice(&number.to_le_bytes());
    }
}

fn take_hard_state(fields: &mut Fields<'_>) -> Option<HardState> {
    let term = fields.u64()?;
    let vote = fields.u64()?;
    Some(HardState { term, vote: (vote != 0).then_some(vote) })
}

pub(crate) fn take_base(fields: &mut Fields<'_>) -> Option<LogBase> {
    let index = fields.u64()?;
    let term = fields.u64()?;
    let chain = Chain(fields.u64()?);
    let _reserved = fields.u64()?;
    Some(LogBase { index, term, chain, next_offset: fields.u64()?, timestamp_ms: fields.u64()? })
}

pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // Slices are compared by `memcmp`, which is fast also in a build without optimisation.
    static ZEROS: [u8; 4096] = [0; 4096];
    bytes.chunks(ZEROS.len()).all(|piece| piece == &ZEROS[..piece.len()])
}

pub(crate) fn segment_name(id: u64) -> String {
    format!("{id:016x}.seg")
}

/// The segment id in a file name; `None` for other files.
pub(crate) fn segment_of(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".seg")?;
    let canonical =
        digits.len() == 16 && digits.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
    canonical.then(|| u64::from_str_radix(digits, 16).ok()).flatten().filter(|id| *id > 0)
}
