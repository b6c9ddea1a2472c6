//! The marker file `recovering` in the data directory, which records that damage destroyed the end
//! of the log.
//!
//! The marker is made durable before the log is truncated. While the marker exists, the node may
//! have acknowledged entries, or given a vote, that its log does not contain. So the node must not
//! vote until a leader has resent all entries that the node may have acknowledged. Then the node
//! removes the marker.

use std::io;

use crate::storage::disk::{Disk, DiskFile, WriteMode, is_unreadable, remove_if_there};

pub(crate) const MARKER: &str = "recovering";
/// Temporary name of the `recovering` marker file, until its content is durable.
pub(crate) const UNFINISHED_MARKER: &str = "recovering.new";
const MAGIC: [u8; 8] = *b"GRVNMRK\0";
const VERSION: u32 = 1;
/// Size of the marker file. Layout: magic (8 bytes), version (4), flags (4), the four `u64` fields
/// of [`Marker`] (32), reserved (12), CRC (4).
const MARKER_BYTES: usize = 64;
/// The bit in the file's flags field that stores [`Marker::hard_state_certain`].
const CERTAIN: u32 = 1;

/// Content of the file `recovering`, which records that disk damage may have destroyed this node's
/// vote or entries that the node acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// Index of the last entry that survived the truncation of the log.
    pub last_kept: u64,
    /// The highest entry index seen anywhere in the damaged log; at least `last_kept`.
    pub highest_index: u64,
    /// Upper bound on the index that this node may have acknowledged, computed from how many
    /// entries fit into the damaged bytes. `u64::MAX` if the size of the damage is unknown.
    pub possible_index: u64,
    /// The highest Raft term in any readable entry or hard state of the damaged log.
    pub highest_term: u64,
    /// Whether it is proven that no term or vote was lost. If not, this node must never vote again
    /// under its identity, and should be replaced.
    pub hard_state_certain: bool,
}

/// Why the marker file `recovering` could not be read, written or removed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum MarkerError {
    /// The marker file exists but is corrupt. The caller must assume that a vote was lost.
    #[error(
        "the file {MARKER} in the data directory is damaged: this node lost the end of its log and must not vote; replace it with `graven member replace`"
    )]
    Damaged,
    /// The marker file has a format version that this build cannot read.
    #[error(
        "the file {MARKER} in the data directory has version {seen}, the newest this version reads is {VERSION}; upgrade first"
    )]
    Newer { seen: u32 },
    #[error("cannot {operation} the file {MARKER} in the data directory")]
    Io {
        operation: &'static str,
        #[source]
        cause: io::Error,
    },
}

fn io_in(operation: &'static str) -> impl FnOnce(io::Error) -> MarkerError {
    move |cause| MarkerError::Io { operation, cause }
}

impl Marker {
    /// Reads the marker file, which records lost entries or votes; `None` if there is none. Does
    /// not lock the directory.
    ///
    /// # Errors
    /// If the marker exists but cannot be read. Then the extent of the loss is unknown, and the
    /// node must not vote.
    pub fn read<D: Disk>(disk: &D) -> Result<Option<Marker>, MarkerError> {
        let file = match disk.open(MARKER, None) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(io_in("open"))?,
        };
        let mut bytes = [0; MARKER_BYTES];
        match file.read_exact_at(0, &mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof || is_unreadable(&error) => {
                Err(MarkerError::Damaged)
            }
            Err(error) => Err(io_in("read")(error)),
            Ok(()) => Marker::decode(&bytes).map(Some),
        }
    }

    /// Durably removes the marker file, if it exists. Call this function only while the log is
    /// open, and after a leader has resent all entries that this node may have acknowledged.
    ///
    /// # Errors
    /// Disk errors; the marker may still exist.
    pub fn remove<D: Disk>(disk: &D) -> Result<(), MarkerError> {
        remove_if_there(disk, MARKER).map_err(io_in("remove"))?;
        disk.sync_dir().map_err(io_in("sync the directory of"))
    }

    /// Writes the marker file durably. If a marker exists already, merges both markers by keeping
    /// the more pessimistic value of each field.
    pub(crate) fn write<D: Disk>(mut self, disk: &D) -> Result<Marker, MarkerError> {
        match Marker::read(disk) {
            Ok(None) => {}
            Ok(Some(existing)) => {
                self.last_kept = self.last_kept.min(existing.last_kept);
                self.highest_index = self.highest_index.max(existing.highest_index);
                self.possible_index = self.possible_index.max(existing.possible_index);
                self.highest_term = self.highest_term.max(existing.highest_term);
                self.hard_state_certain &= existing.hard_state_certain;
            }
            Err(MarkerError::Damaged) => self.hard_state_certain = false,
            Err(error) => return Err(error),
        }

        disk.remove_unfinished(UNFINISHED_MARKER).map_err(io_in("write"))?;
        let file = disk.create(UNFINISHED_MARKER, WriteMode::Buffered).map_err(io_in("create"))?;
        file.write_at(0, &self.encode()).map_err(io_in("write"))?;
        file.sync_data().map_err(io_in("sync"))?;
        disk.rename(UNFINISHED_MARKER, MARKER).map_err(io_in("name"))?;
        disk.sync_dir().map_err(io_in("sync the directory of"))?;
        Ok(self)
    }

    fn encode(&self) -> [u8; MARKER_BYTES] {
        let mut out = [0; MARKER_BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&(if self.hard_state_certain { CERTAIN } else { 0 }).to_le_bytes());
        let numbers = [self.last_kept, self.highest_index, self.possible_index, self.highest_term];
        for (slot, number) in out[16..48].chunks_exact_mut(8).zip(numbers) {
            slot.copy_from_slice(&number.to_le_bytes());
        }
        let crc = crc32fast::hash(&out[..MARKER_BYTES - 4]);
        out[MARKER_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8; MARKER_BYTES]) -> Result<Marker, MarkerError> {
        let (content, crc) = bytes.split_at(MARKER_BYTES - 4);
        if content[..8] != MAGIC || crc32fast::hash(content).to_le_bytes() != *crc {
            return Err(MarkerError::Damaged);
        }

        let u32_at = |at: usize| content[at..at + 4].first_chunk().copied().map_or(0, u32::from_le_bytes);
        let u64_at = |at: usize| content[at..at + 8].first_chunk().copied().map_or(0, u64::from_le_bytes);
        let seen = u32_at(8);
        if seen > VERSION {
            return Err(MarkerError::Newer { seen });
        }
        Ok(Marker {
            last_kept: u64_at(16),
            highest_index: u64_at(24),
            possible_index: u64_at(32),
            highest_term: u64_at(40),
            hard_state_certain: u32_at(12) & CERTAIN != 0,
        })
    }
}
