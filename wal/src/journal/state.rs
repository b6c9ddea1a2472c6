//! The file `journal`: the front, the metadata, the intent of an unfinished truncation, and the
//! synced end of the log.
//!
//! The file is preallocated, so that it can change on a full disk. It has two slots, and each
//! change is synced to the first and then to the second. So a power failure tears at most one slot,
//! and damage to one slot never brings back an older state.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use graven_frame::{Fields, MAX_INDEX};

use super::IDENTITY;
use crate::error::{Damage, OpenError, SegmentId};
use crate::format::{put_base, take_base};
use crate::open::io_at;
use crate::storage::disk::{Disk, DiskFile, WriteMode, is_unreadable};
use crate::types::{Identity, LogBase};

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct State {
    /// The number of the first item.
    pub(crate) front: u64,
    /// If set, the journal ends here, and the log has yet to be cut. If equal to `front`, the log
    /// has yet to be reset, and its offsets mean nothing.
    pub(crate) intended_end: Option<u64>,
    pub(crate) metadata: Bytes,
    pub(crate) synced: SyncedLog,
}

/// The durable log at the time when the state was stored. A sync point can share a bad block with
/// the entries that it proves; this proof cannot. The default, for version 1, proves nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SyncedLog {
    /// A copy of the identity, for a salvage that finds no intact header block.
    pub(crate) identity: Identity,
    /// All entries up to this index were removed by a trim or a reset.
    pub(crate) base_index: u64,
    pub(crate) tail: LogBase,
}

/// The content of the file, compared with the log.
#[derive(Default)]
pub(crate) struct Loaded {
    /// `None` if the file is missing, or both slots are invalid.
    pub(crate) state: Option<State>,
    /// Damage that keeps the journal from opening.
    pub(crate) damage: Option<Damage>,
    /// An invalid slot beside a valid one.
    pub(crate) healed: Option<Damage>,
}

/// Reads the state of a journal whose log is between `base` and `tail`.
pub(crate) fn load<D: Disk>(disk: &D, base: LogBase, tail: LogBase) -> Result<Loaded, OpenError> {
    let file = match disk.open(FILE_NAME, None) {
        // The log's first entry is written once the file is durable.
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {
            let damage = (tail.index > 0).then(|| damage(0..0, "it is missing"));
            return Ok(Loaded { damage, ..Loaded::default() });
        }
        opened => opened.map_err(io_at("open the file journal in", 0, 0))?,
    };

    let mut loaded = Loaded::default();
    for at in SLOTS {
        match read_slot(&file, at)? {
            Some(state) => loaded.state = loaded.state.or(Some(state)),
            None => loaded.healed = Some(damage(at..at + SLOT_BYTES, "one slot is torn or damaged; the other is used")),
        }
    }

    match &loaded.state {
        None => {
            loaded.healed = None;
            loaded.damage = Some(damage(0..FILE_BYTES, "both slots are damaged"));
        }
        Some(state) if state.front < base.next_offset && !state.awaits_reset() => {
            loaded.damage = Some(damage(0..0, "the segment with the first item is missing"));
        }
        Some(state) if order_of(tail) < order_of(state.synced.tail) => {
            loaded.damage = Some(damage(0..0, "it names a synced entry that is missing at the end of the log"));
        }
        Some(_) => {}
    }
    Ok(loaded)
}

/// Orders a journal's entries by the time of their write: a truncation raises the term, and every
/// other change raises the index.
pub(super) fn order_of(entry: LogBase) -> impl Ord {
    (entry.term, entry.index)
}

/// Durably creates or replaces the file.
pub(crate) fn create<D: Disk>(disk: &D, state: &State) -> io::Result<()> {
    let mut slot = state.encode();
    slot.resize(SLOT_BYTES as usize, 0);

    disk.remove_unfinished(UNFINISHED_NAME)?;
    let file = disk.create(UNFINISHED_NAME, WriteMode::Buffered)?;
    file.write_at(0, &slot.repeat(SLOTS.len()))?;
    file.sync_data()?;

    disk.rename(UNFINISHED_NAME, FILE_NAME)?;
    disk.sync_dir()
}

/// Durably overwrites both slots.
pub(super) fn store(file: &impl DiskFile, state: &State) -> io::Result<()> {
    let slot = state.encode();
    for at in SLOTS {
        file.write_at(at, &slot)?;
        file.sync_data()?;
    }
    Ok(())
}

fn read_slot(file: &impl DiskFile, at: u64) -> Result<Option<State>, OpenError> {
    let mut slot = vec![0; SLOT_BYTES as usize];
    let len = match file.read_at(at, &mut slot) {
        Err(cause) if is_unreadable(&cause) => return Ok(None),
        read => read.map_err(io_at("read the file journal in", 0, 0))?,
    };

    let Some(mut fields) = verified(&slot[..len]) else { return Ok(None) };
    match fields.u32() {
        Some(seen) if seen > VERSION => Err(OpenError::NewerVersion { segment: SegmentId(0), seen, known: VERSION }),
        Some(version) => Ok(State::decode(fields, version)),
        None => Ok(None),
    }
}

/// The content of a slot, if its magic and its checksum are right.
fn verified(slot: &[u8]) -> Option<Fields<'_>> {
    let mut fields = Fields::new(slot.strip_prefix(MAGIC)?);
    let len = fields.u32()?;
    let crc = fields.u32()?;
    let content = fields.bytes(len as usize)?;
    (crc32fast::hash(content) == crc).then(|| Fields::new(content))
}

fn damage(bytes: Range<u64>, what: &'static str) -> Damage {
    Damage { segment: SegmentId(0), from: bytes.start, to: bytes.end, first_index: 1, last_index: 0, what }
}

impl State {
    pub(super) fn awaits_reset(&self) -> bool {
        self.intended_end == Some(self.front)
    }

    /// Encodes a slot in whole blocks, so that writing it needs no read.
    fn encode(&self) -> Vec<u8> {
        let mut content = VERSION.to_le_bytes().to_vec();
        content.extend(self.front.to_le_bytes());
        content.extend(self.intended_end.unwrap_or(NO_INTENT).to_le_bytes());
        self.synced.encode(&mut content);
        content.extend_from_slice(&self.metadata);

        let mut slot = MAGIC.to_vec();
        slot.extend((content.len() as u32).to_le_bytes());
        slot.extend(crc32fast::hash(&content).to_le_bytes());
        slot.extend(content);
        slot.resize(slot.len().next_multiple_of(BLOCK_BYTES), 0);
        slot
    }

    fn decode(mut fields: Fields<'_>, version: u32) -> Option<State> {
        let front = fields.u64().filter(|front| *front <= MAX_INDEX)?;
        let intended_end = Some(fields.u64()?).filter(|end| *end != NO_INTENT);
        let synced = if version < 2 { SyncedLog::default() } else { SyncedLog::decode(&mut fields)? };
        Some(State { front, intended_end, metadata: Bytes::copy_from_slice(fields.rest()), synced })
    }
}

impl SyncedLog {
    fn encode(&self, content: &mut Vec<u8>) {
        content.extend(self.identity.cluster.to_le_bytes());
        content.extend(self.identity.node.to_le_bytes());
        content.extend(self.base_index.to_le_bytes());
        put_base(content, &self.tail);
    }

    fn decode(fields: &mut Fields<'_>) -> Option<SyncedLog> {
        let identity = Identity { cluster: fields.u128()?, node: fields.u64()?, ..IDENTITY };
        let base_index = fields.u64().filter(|index| *index <= MAX_INDEX)?;
        let tail = take_base(fields).filter(|tail| tail.index <= MAX_INDEX && tail.next_offset <= MAX_INDEX)?;
        Some(SyncedLog { identity, base_index, tail })
    }
}

impl Default for SyncedLog {
    fn default() -> SyncedLog {
        SyncedLog { identity: IDENTITY, base_index: 0, tail: LogBase::default() }
    }
}

pub(crate) const FILE_NAME: &str = "journal";
pub(super) const UNFINISHED_NAME: &str = "journal.new";
const MAGIC: &[u8; 8] = b"GRVNJNL\0";
const VERSION: u32 = 2;
const NO_INTENT: u64 = u64::MAX;

pub(super) const METADATA_BYTES_MAX: usize = 64 << 10;
const BLOCK_BYTES: usize = 4096;
const SLOT_BYTES: u64 = (METADATA_BYTES_MAX + BLOCK_BYTES) as u64;
const SLOTS: [u64; 2] = [0, SLOT_BYTES];
const FILE_BYTES: u64 = 2 * SLOT_BYTES;
