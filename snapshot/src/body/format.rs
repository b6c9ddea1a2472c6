//! Encoding of snapshot files: header, chunks, footer. See FORMAT.md.

use std::fmt;
use std::ops::Range;

use xxhash_rust::xxh3::Xxh3Default;

use super::error::BodyFlaw;
use crate::format::{is_sealed, seal};

/// The format version that this code writes, and the newest that it reads.
pub const BODY_FORMAT_VERSION: u32 = 1;
/// Size of the header at the start of a snapshot file, including its CRC.
pub const HEADER_BYTES: usize = 128;
/// Number of data bytes in each chunk of a snapshot, except the last chunk. The size is large
/// enough that the overhead per chunk is negligible, and small enough that chunks are cheap to
/// buffer and to resend.
pub const CHUNK_BYTES: usize = 1 << 20;
/// Size of the length and checksum before a chunk's bytes.
pub const CHUNK_HEAD_BYTES: usize = 8;
/// Maximum size of a snapshot's data: 8 TiB, half of the largest file on ext4.
pub const BODY_BYTES_MAX: u64 = 8 << 40;
/// Maximum length of a snapshot's name, which must fit into the file's header.
pub const NAME_BYTES_MAX: usize = 64;
/// Size of an encoded [`Info`]: a snapshot file's header followed by its footer.
pub const INFO_BYTES: usize = HEADER_BYTES + FOOTER_BYTES;
pub(super) const FOOTER_BYTES: usize = 40;
const MAGIC: &[u8; 8] = b"GRVNSNAP";
const DONE: &[u8; 8] = b"GRVNDONE";
const NAME_AT: usize = 57;

/// The name of an application's series of snapshots: 1 to 64 characters of `A-Z a-z 0-9 . _ -`. The
/// empty name, [`Name::OWN`], is reserved for snapshots of a node's embedded state machine.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Name(String);

/// A snapshot name that is empty, too long, or has a forbidden character.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a snapshot cannot be named {0:?}: 1 to {NAME_BYTES_MAX} of A-Z a-z 0-9 . _ - are needed")]
pub struct NameError(String);

impl Name {
    /// The name for snapshots of a node's embedded state machine.
    pub const OWN: Name = Name(String::new());

    /// Validates the name of an application's snapshots.
    ///
    /// # Errors
    /// [`NameError`]: empty, too long, or with other characters.
    pub fn new(name: &str) -> Result<Name, NameError> {
        match !name.is_empty() && is_name(name.as_bytes()) {
            true => Ok(Name(name.to_owned())),
            false => Err(NameError(name.chars().take(NAME_BYTES_MAX).collect())),
        }
    }

    /// The name as a string; empty for [`Name::OWN`].
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether this is [`Name::OWN`].
    #[must_use]
    pub fn is_own(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

fn is_name(bytes: &[u8]) -> bool {
    bytes.len() <= NAME_BYTES_MAX && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(byte))
}

/// Identity of a snapshot, and its position in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Header {
    /// The id of the cluster whose log the snapshot was built from.
    pub cluster: u128,
    /// The snapshot's id: random, never 0.
    pub id: u64,
    /// The name under which the application stores its snapshots; empty for a node's embedded state
    /// machine.
    pub name: Name,
    /// The offset of the first record that the snapshot does not include. Replay resumes at this
    /// offset.
    pub offset: u64,
    /// Timestamp of the record before `offset`, milliseconds since the epoch; 0 when there is none.
    pub timestamp_ms: u64,
}

/// The file name of an application's snapshot: `snapshot-` and the id in 16 hexadecimal digits.
#[must_use]
pub fn file_of(id: u64) -> String {
    format!("{SNAPSHOT_PREFIX}{id:016x}")
}

/// Parses the snapshot id from the file name of an application's snapshot; `None` for other files.
#[must_use]
pub fn id_of(file_name: &str) -> Option<u64> {
    let id = u64::from_str_radix(file_name.strip_prefix(SNAPSHOT_PREFIX)?, 16).ok()?;
    (file_of(id) == file_name).then_some(id)
}

/// The file name of the snapshot that a node's embedded state machine took at `offset`.
#[must_use]
pub fn own_file_at(offset: u64) -> String {
    format!("{STATE_PREFIX}{offset:016x}")
}

impl Header {
    /// The name of the complete file: `snapshot-<id>`, or `state-<offset>` for a node's embedded
    /// state machine. The number has 16 hexadecimal digits.
    #[must_use]
    pub fn file_name(&self) -> String {
        match self.name.is_own() {
            true => own_file_at(self.offset),
            false => file_of(self.id),
        }
    }

    /// The file name while the snapshot is being written.
    pub(super) fn unfinished_name(&self) -> String {
        match self.name.is_own() {
            // A fixed temporary file name suffices: the embedded state machine writes only one
            // snapshot at a time.
            true => format!("{OWN_UNFINISHED}{UNFINISHED}"),
            false => self.file_name() + UNFINISHED,
        }
    }

    /// The file name while the snapshot is being received.
    pub(super) fn partial_name(&self) -> String {
        self.file_name() + PARTIAL
    }

    /// Encodes the header as it is stored at the start of the file, with its CRC.
    #[must_use]
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        let name = self.name.0.as_bytes();
        let fields: [(usize, &[u8]); 9] = [
            (0, MAGIC),
            (8, &BODY_FORMAT_VERSION.to_le_bytes()),
            (12, &0u32.to_le_bytes()),
            (16, &self.cluster.to_le_bytes()),
            (32, &self.id.to_le_bytes()),
            (40, &self.offset.to_le_bytes()),
            (48, &self.timestamp_ms.to_le_bytes()),
            // The cast is safe: a name has at most 64 bytes.
            (56, &[name.len() as u8]),
            (NAME_AT, name),
        ];
        for (at, field) in fields {
            bytes[at..at + field.len()].copy_from_slice(field);
        }
        seal(&mut bytes);
        bytes
    }

    /// Decodes and verifies the bytes of [`Header::encode`].
    ///
    /// # Errors
    /// [`BodyFlaw`].
    pub fn decode(bytes: &[u8]) -> Result<Header, BodyFlaw> {
        let header = bytes.first_chunk::<HEADER_BYTES>().ok_or(BodyFlaw::Short { have: bytes.len() as u64 })?;
        if !header.starts_with(MAGIC) {
            return Err(BodyFlaw::Magic);
        }
        if !is_sealed(header) {
            return Err(BodyFlaw::Sum { part: "header" });
        }

        let version = u32::from_le_bytes(field(header, 8));
        let features = u32::from_le_bytes(field(header, 12));
        if version != BODY_FORMAT_VERSION || features != 0 {
            return Err(BodyFlaw::Newer { version, features });
        }

        let name_end = NAME_AT + usize::from(header[56]);
        let (name, zero) = match header[..HEADER_BYTES - 4].split_at_checked(name_end) {
            Some((before, zero)) => (&before[NAME_AT..], zero),
            None => return Err(BodyFlaw::Length { part: "name" }),
        };
        if !is_name(name) || zero.iter().any(|byte| *byte != 0) {
            return Err(BodyFlaw::Field { part: "name" });
        }

        let id = u64::from_le_bytes(field(header, 32));
        if id == 0 {
            return Err(BodyFlaw::Field { part: "id" });
        }
        Ok(Header {
            cluster: u128::from_le_bytes(field(header, 16)),
            id,
            name: Name(String::from_utf8_lossy(name).into_owned()),
            offset: u64::from_le_bytes(field(header, 40)),
            timestamp_ms: u64::from_le_bytes(field(header, 48)),
        })
    }
}

/// Metadata of a complete snapshot, from its header and footer. Lengths and positions that are
/// computed from it saturate at `u64::MAX`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Info {
    /// The snapshot's id, name and position in the log.
    pub header: Header,
    /// Length of the snapshot's data, without header, footer and chunk checksums.
    pub bytes: u64,
    /// The XXH3-64 hash of the snapshot's data, as computed by [`Digest`].
    pub digest: u64,
}

impl Info {
    /// Number of chunks in the snapshot. Every chunk except the last one has the full chunk size.
    #[must_use]
    pub fn chunks(&self) -> u64 {
        self.bytes.div_ceil(CHUNK_BYTES as u64)
    }

    /// Length of the whole file: data, header, footer, and each chunk's length and checksum.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.footer_at().saturating_add(FOOTER_BYTES as u64)
    }

    /// Number of data bytes in chunk `number`; 0 if the snapshot has no such chunk.
    #[must_use]
    pub fn chunk_bytes(&self, number: u64) -> usize {
        let before = number.saturating_mul(CHUNK_BYTES as u64);
        self.bytes.saturating_sub(before).min(CHUNK_BYTES as u64) as usize
    }

    /// The byte range of chunk `number` in the file, including the chunk's length and checksum.
    #[must_use]
    pub fn chunk_range(&self, number: u64) -> Range<u64> {
        let from = chunk_at(number);
        from..from.saturating_add((CHUNK_HEAD_BYTES + self.chunk_bytes(number)) as u64)
    }

    /// Encodes the snapshot's header and footer. A sender uses these bytes to announce the snapshot
    /// to the receiving node.
    #[must_use]
    pub fn encode(&self) -> [u8; INFO_BYTES] {
        let mut bytes = [0; INFO_BYTES];
        let header = self.header.encode();
        bytes[..HEADER_BYTES].copy_from_slice(&header);
        bytes[HEADER_BYTES..].copy_from_slice(&self.footer(&header));
        bytes
    }

    /// Decodes and verifies the bytes of [`Info::encode`].
    ///
    /// # Errors
    /// [`BodyFlaw`].
    pub fn decode(bytes: &[u8]) -> Result<Info, BodyFlaw> {
        let have = bytes.len() as u64;
        let (header, footer) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(BodyFlaw::Short { have })?;
        let parsed = Header::decode(header)?;

        let footer: &[u8; FOOTER_BYTES] = match footer.try_into() {
            Ok(footer) => footer,
            Err(_) if footer.len() < FOOTER_BYTES => return Err(BodyFlaw::Short { have }),
            Err(_) => return Err(BodyFlaw::Length { part: "footer" }),
        };
        if !footer.starts_with(DONE) || !is_sealed(footer) || footer[32..36] != header[HEADER_BYTES - 4..] {
            return Err(BodyFlaw::Sum { part: "footer" });
        }

        let bytes = u64::from_le_bytes(field(footer, 16));
        let info = Info { header: parsed, bytes, digest: u64::from_le_bytes(field(footer, 24)) };
        let claimed = u64::from_le_bytes(field(footer, 8));
        match bytes <= BODY_BYTES_MAX && claimed == info.file_bytes() {
            true => Ok(info),
            false => Err(BodyFlaw::Length { part: "footer" }),
        }
    }

    pub(super) fn footer_at(&self) -> u64 {
        self.bytes.saturating_add(HEADER_BYTES as u64 + self.chunks() * CHUNK_HEAD_BYTES as u64)
    }

    /// Encodes the footer, which includes the header's checksum.
    pub(super) fn footer(&self, header: &[u8; HEADER_BYTES]) -> [u8; FOOTER_BYTES] {
        let mut bytes = [0; FOOTER_BYTES];
        bytes[..8].copy_from_slice(DONE);
        bytes[8..16].copy_from_slice(&self.file_bytes().to_le_bytes());
        bytes[16..24].copy_from_slice(&self.bytes.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.digest.to_le_bytes());
        bytes[32..36].copy_from_slice(&field::<4>(header, HEADER_BYTES - 4));
        seal(&mut bytes);
        bytes
    }
}

/// The file offset at which chunk `number` begins.
pub(super) fn chunk_at(number: u64) -> u64 {
    number.saturating_mul((CHUNK_HEAD_BYTES + CHUNK_BYTES) as u64).saturating_add(HEADER_BYTES as u64)
}

/// Encodes the length and checksum that precede a chunk. The checksum also covers the snapshot id
/// and the chunk number, so that a misplaced chunk is detected.
pub(super) fn chunk_head(id: u64, number: u64, bytes: &[u8]) -> [u8; CHUNK_HEAD_BYTES] {
    // The cast is safe: a chunk has at most 1 MiB.
    let len = (bytes.len() as u32).to_le_bytes();
    let mut sum = crc32fast::Hasher::new();
    let mut place = [0; 20];
    place[..8].copy_from_slice(&id.to_le_bytes());
    place[8..16].copy_from_slice(&number.to_le_bytes());
    place[16..].copy_from_slice(&len);
    sum.update(&place);
    sum.update(bytes);

    let mut head = [0; CHUNK_HEAD_BYTES];
    head[..4].copy_from_slice(&len);
    head[4..].copy_from_slice(&sum.finalize().to_le_bytes());
    head
}

/// Whether `chunk` has the right length and checksum for chunk `number` of this snapshot.
pub(super) fn is_chunk_valid(info: &Info, number: u64, chunk: &[u8]) -> bool {
    let Some((head, bytes)) = chunk.split_first_chunk::<CHUNK_HEAD_BYTES>() else { return false };
    number < info.chunks()
        && bytes.len() == info.chunk_bytes(number)
        && *head == chunk_head(info.header.id, number, bytes)
}

/// Incremental XXH3-64 of a snapshot's data, as in [`Info::digest`].
///
/// The digest detects accidental damage, but not tampering. That suffices, because only nodes with
/// a certificate can send snapshots. Computing the digest costs about as much as reading the bytes
/// from memory once.
#[derive(Clone, Default)]
pub struct Digest(Xxh3Default);

impl Digest {
    /// Creates a digest to which no bytes have been added yet.
    #[must_use]
    pub fn new() -> Digest {
        Digest::default()
    }

    /// Hashes the next bytes. The result does not depend on how the input is split.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The digest of the bytes added so far. More bytes may be added afterwards.
    #[must_use]
    pub fn value(&self) -> u64 {
        self.0.digest()
    }

    /// Hashes `bytes` in one call, with the same result as incremental updates.
    #[must_use]
    pub fn of(bytes: &[u8]) -> u64 {
        xxhash_rust::xxh3::xxh3_64(bytes)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Digest({:016x})", self.value())
    }
}

fn field<const N: usize>(block: &[u8], at: usize) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&block[at..at + N]);
    bytes
}

pub(super) const SNAPSHOT_PREFIX: &str = "snapshot-";
pub(super) const STATE_PREFIX: &str = "state-";
/// Suffix of a file that is being written.
pub(super) const UNFINISHED: &str = ".new";
pub(super) const OWN_UNFINISHED: &str = "state";
/// Suffix of a file that is being received.
pub(super) const PARTIAL: &str = ".part";
