//! Encoding of checkpoint files; see FORMAT.md.

use graven_frame::{Chain, Fields};
use graven_wal::LogBase;
use xxhash_rust::xxh3::xxh3_64;

use crate::store::CheckpointError;

/// The format version that this code writes, and the newest that it reads.
pub const FORMAT_VERSION: u32 = 1;
/// Maximum size of the state in a checkpoint. For comparison, a full table of client sessions takes
/// about 12 MiB.
pub const STATE_BYTES_MAX: usize = 256 << 20;
pub(crate) const HEADER_BYTES: usize = 128;
const FOOTER_BYTES: usize = 32;
const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_HEAD: usize = 8;
const MAGIC: &[u8; 8] = b"GRVNCHKP";
const DONE: &[u8; 8] = b"GRVNDONE";

/// A node's state after applying one log entry. The checkpoint replaces all log entries up to and
/// including that entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    /// The id of the cluster whose log the checkpoint belongs to.
    pub cluster: u128,
    /// The last entry that the checkpoint covers.
    pub base: LogBase,
    /// The encoded state after applying the entry `base`; at most [`STATE_BYTES_MAX`] bytes.
    pub state: Vec<u8>,
}

/// The reason why a checkpoint file failed verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Flaw {
    /// The file ends within its header, or is shorter than its header implies.
    #[error("it is truncated: {need} bytes needed, {have} available")]
    Short {
        /// The expected length in bytes: of the header if the file ends within it, otherwise of the
        /// whole file.
        need: usize,
        /// The length that the file actually has; less than `need`.
        have: usize,
    },
    /// The file does not begin with the magic bytes `GRVNCHKP`.
    #[error("it does not begin with a checkpoint header")]
    Magic,
    /// A stored checksum does not match the bytes that it covers.
    #[error("the checksum of its {part} is wrong")]
    Sum {
        /// One of "header", "chunk", "footer" and "content" (everything before the footer).
        part: &'static str,
    },
    /// The disk reports a read error for the file, which counts as damage.
    #[error("the disk cannot read it")]
    Unreadable,
    /// A length stored in the file is out of bounds, or contradicts the file's size.
    #[error("its {part} has an invalid length")]
    Length {
        /// The part whose length is invalid: "state", "chunk", "footer" or "file".
        part: &'static str,
    },
    /// A newer version of the software wrote the file, in a format that this version cannot read.
    #[error(
        "it has format version {version} with features {features:#x}, this version reads {FORMAT_VERSION} and none; upgrade first"
    )]
    Newer {
        /// The format version in the file's header.
        version: u32,
        /// The feature bits that the file requires. This version supports none.
        features: u32,
    },
    /// The log index in the file's name differs from the one in its header.
    #[error("it ends with entry {index}, which contradicts its name")]
    Misnamed {
        /// The log index in the header.
        index: u64,
    },
}

/// The size of a checkpoint file whose state has the maximum of [`STATE_BYTES_MAX`] bytes.
#[must_use]
pub fn file_bytes_max() -> usize {
    file_bytes(STATE_BYTES_MAX)
}

fn file_bytes(state: usize) -> usize {
    HEADER_BYTES + state + state.div_ceil(CHUNK_BYTES) * CHUNK_HEAD + FOOTER_BYTES
}

impl Checkpoint {
    /// Like [`Checkpoint::encode`], for a state whose size the caller has not limited.
    ///
    /// # Errors
    /// [`CheckpointError::TooLarge`].
    pub fn try_encode(&self) -> Result<Vec<u8>, CheckpointError> {
        if self.state.len() > STATE_BYTES_MAX {
            return Err(CheckpointError::TooLarge { size: self.state.len(), limit: STATE_BYTES_MAX });
        }
        Ok(self.encode())
    }

    /// Encodes the checkpoint with its checksums. The same bytes are stored on disk and sent to
    /// other nodes.
    ///
    /// # Panics
    /// If the state is larger than [`STATE_BYTES_MAX`]. [`Checkpoint::try_encode`] returns an error
    /// instead.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        assert!(self.state.len() <= STATE_BYTES_MAX, "a state of {} bytes", self.state.len());
        let total = file_bytes(self.state.len());
        let mut bytes = Vec::with_capacity(total);

        bytes.extend(MAGIC);
        bytes.extend(FORMAT_VERSION.to_le_bytes());
        bytes.extend(0u32.to_le_bytes());
        bytes.extend(self.cluster.to_le_bytes());
        bytes.extend(self.base.index.to_le_bytes());
        bytes.extend(self.base.term.to_le_bytes());
        bytes.extend(u128::from(self.base.chain.0).to_le_bytes());
        bytes.extend(self.base.next_offset.to_le_bytes());
        bytes.extend(self.base.timestamp_ms.to_le_bytes());
        bytes.extend((self.state.len() as u64).to_le_bytes());
        bytes.resize(HEADER_BYTES - 4, 0);
        push_crc(&mut bytes, 0);

        for chunk in self.state.chunks(CHUNK_BYTES) {
            bytes.extend((chunk.len() as u32).to_le_bytes());
            bytes.extend(crc32fast::hash(chunk).to_le_bytes());
            bytes.extend(chunk);
        }

        let digest = xxh3_64(&bytes);
        let footer_at = bytes.len();
        bytes.extend(DONE);
        bytes.extend((total as u64).to_le_bytes());
        bytes.extend(digest.to_le_bytes());
        bytes.extend(0u32.to_le_bytes());
        push_crc(&mut bytes, footer_at);
        bytes
    }

    /// Decodes and verifies the bytes of [`Checkpoint::encode`].
    ///
    /// # Errors
    /// [`Flaw`].
    pub fn decode(bytes: &[u8]) -> Result<Checkpoint, Flaw> {
        let head = Head::decode(bytes)?;
        let total = file_bytes(head.state_bytes);
        if bytes.len() < total {
            return Err(Flaw::Short { need: total, have: bytes.len() });
        }
        if bytes.len() > total {
            return Err(Flaw::Length { part: "file" });
        }

        let (content, footer) = bytes.split_at(total - FOOTER_BYTES);
        verify_footer(content, footer)?;
        let state = decode_chunks(&content[HEADER_BYTES..], head.state_bytes)?;
        Ok(Checkpoint { cluster: head.cluster, base: head.base, state })
    }
}

/// Verifies the footer's checksum, and checks the length and digest in the footer against
/// `content`, the rest of the file.
fn verify_footer(content: &[u8], footer: &[u8]) -> Result<(), Flaw> {
    if !footer.starts_with(DONE) || !is_sealed(footer) {
        return Err(Flaw::Sum { part: "footer" });
    }

    let mut fields = Fields::new(&footer[DONE.len()..]);
    let file_len = fields.u64();
    let digest = fields.u64();
    if file_len != Some((content.len() + footer.len()) as u64) {
        return Err(Flaw::Length { part: "footer" });
    }
    if digest != Some(xxh3_64(content)) {
        return Err(Flaw::Sum { part: "content" });
    }
    Ok(())
}

/// Verifies and concatenates the chunks that hold a state of `state_bytes` bytes.
fn decode_chunks(chunks: &[u8], state_bytes: usize) -> Result<Vec<u8>, Flaw> {
    let wrong_length = Flaw::Length { part: "chunk" };
    let mut state = Vec::with_capacity(state_bytes);
    let mut fields = Fields::new(chunks);
    while state.len() < state_bytes {
        let len = fields.u32().ok_or(wrong_length)? as usize;
        let crc = fields.u32().ok_or(wrong_length)?;
        if len != CHUNK_BYTES.min(state_bytes - state.len()) {
            return Err(wrong_length);
        }

        let chunk = fields.bytes(len).ok_or(wrong_length)?;
        if crc32fast::hash(chunk) != crc {
            return Err(Flaw::Sum { part: "chunk" });
        }
        state.extend(chunk);
    }
    Ok(state)
}

pub(crate) struct Head {
    pub(crate) cluster: u128,
    pub(crate) base: LogBase,
    pub(crate) state_bytes: usize,
}

impl Head {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Head, Flaw> {
        let short = Flaw::Short { need: HEADER_BYTES, have: bytes.len() };
        let header = bytes.get(..HEADER_BYTES).ok_or(short)?;
        if !header.starts_with(MAGIC) {
            return Err(Flaw::Magic);
        }
        if !is_sealed(header) {
            return Err(Flaw::Sum { part: "header" });
        }

        let mut fields = Fields::new(&header[MAGIC.len()..]);
        let version = fields.u32().ok_or(short)?;
        let features = fields.u32().ok_or(short)?;
        if version != FORMAT_VERSION || features != 0 {
            return Err(Flaw::Newer { version, features });
        }

        let cluster = fields.u128().ok_or(short)?;
        let base = take_base(&mut fields).ok_or(short)?;
        let state_bytes = fields.u64().ok_or(short)?;
        let state_bytes = usize::try_from(state_bytes).ok().filter(|bytes| *bytes <= STATE_BYTES_MAX);
        let state_bytes = state_bytes.ok_or(Flaw::Length { part: "state" })?;
        Ok(Head { cluster, base, state_bytes })
    }
}

fn take_base(fields: &mut Fields<'_>) -> Option<LogBase> {
    let index = fields.u64()?;
    let term = fields.u64()?;
    let chain = Chain(fields.u64()?);
    let _reserved = fields.u64()?;
    Some(LogBase { index, term, chain, next_offset: fields.u64()?, timestamp_ms: fields.u64()? })
}

pub(crate) fn push_crc(bytes: &mut Vec<u8>, from: usize) {
    let crc = crc32fast::hash(&bytes[from..]);
    bytes.extend(crc.to_le_bytes());
}

/// Overwrites the last four bytes of `block` with the CRC of the bytes before them.
pub(crate) fn seal(block: &mut [u8]) {
    if let Some((before, sum)) = block.split_last_chunk_mut::<4>() {
        *sum = crc32fast::hash(before).to_le_bytes();
    }
}

pub(crate) fn is_sealed(block: &[u8]) -> bool {
    block.split_last_chunk::<4>().is_some_and(|(before, crc)| crc32fast::hash(before) == u32::from_le_bytes(*crc))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(state: usize) -> Checkpoint {
        let base = LogBase { index: 9, term: 3, chain: Chain(77), next_offset: 1234, timestamp_ms: 5 };
        Checkpoint { cluster: 0xfeed, base, state: (0..state).map(|at| (at % 251) as u8).collect() }
    }

    #[test]
    fn what_is_encoded_is_decoded() {
        for state in [0, 1, 1000, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let whole = checkpoint(state);
            assert_eq!(Checkpoint::decode(&whole.encode()), Ok(whole), "{state} bytes");
        }
    }

    #[test]
    fn no_changed_bit_and_no_cut_goes_unnoticed() {
        let bytes = checkpoint(300).encode();
        for at in 0..bytes.len() {
            for bit in 0..8 {
                let mut changed = bytes.clone();
                changed[at] ^= 1 << bit;
                assert!(Checkpoint::decode(&changed).is_err(), "bit {bit} of byte {at}");
            }
            assert!(Checkpoint::decode(&bytes[..at]).is_err(), "cut at {at}");
        }
        let longer = [bytes.as_slice(), &[0]].concat();
        assert_eq!(Checkpoint::decode(&longer), Err(Flaw::Length { part: "file" }));
    }

    #[test]
    fn a_newer_version_and_a_huge_length_are_refused_by_name() {
        let patched = |at: usize, with: &[u8]| {
            let mut bytes = checkpoint(10).encode();
            bytes[at..at + with.len()].copy_from_slice(with);
            let crc = crc32fast::hash(&bytes[..HEADER_BYTES - 4]);
            bytes[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
            Checkpoint::decode(&bytes)
        };
        assert_eq!(patched(8, &[2]), Err(Flaw::Newer { version: 2, features: 0 }));
        assert_eq!(patched(12, &[4]), Err(Flaw::Newer { version: 1, features: 4 }));
        assert_eq!(patched(80, &[0xff; 8]), Err(Flaw::Length { part: "state" }));
    }
}
