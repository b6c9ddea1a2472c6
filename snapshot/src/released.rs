//! The file `released`, which records the last entry that compaction deleted from the log. The file
//! distinguishes a compacted log from a log that lost its first files.
//!
//! The file is preallocated, because compaction must work on a full disk. It holds the same record
//! in two blocks, which are written and synced one after the other: if power fails during a write,
//! the other block is intact.

use std::cmp::Ordering;
use std::io;

use graven_frame::Chain;
use graven_wal::{Disk, DiskFile, LogBase, WriteMode, is_unreadable};

use crate::format::{is_sealed, push_crc};
use crate::spare::{RESERVED_FILES, allocate_reserves};
use crate::store::{CheckpointError, failed, remove_if_there, write_whole};

/// The name of the file that records how far the log was compacted.
pub const NAME: &str = "released";
const UNFINISHED: &str = "released.new";
const MAGIC: &[u8; 8] = b"GRVNRLSD";
const VERSION: u32 = 2;
/// Distance between the two copies of the compaction record in the file `released`. The distance is
/// one disk block, so that a torn write cannot damage both copies.
const BLOCK_BYTES: u64 = 4096;
/// Size of the compaction record. Its fields, in bytes: magic 8, version 4, zero 4, index 8, term
/// 8, chain 8, next offset 8, timestamp 8, zero 4, CRC 4.
const RECORD_BYTES: usize = 64;
/// Size of the compaction record in format version 1. Its fields, in bytes: magic 8, version 4,
/// zero 4, index 8, zero 4, CRC 4.
const OLD_BYTES: usize = 32;

/// The contents of the file `released`, which records how far the log was compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Released {
    /// The index of the last entry deleted by compaction; 0 if there is none, or the file has no
    /// valid record.
    pub index: u64,
    /// Term, running hash and next record offset of the last deleted entry, if known. These values
    /// allow recovery even if the log's first file and the checkpoint are both damaged.
    pub base: Option<LogBase>,
    /// How many of the file's two copies of the compaction record are damaged.
    pub damaged: usize,
    /// Whether the file is usable: it exists, is not empty, and has a copy that is not damaged.
    pub is_usable: bool,
    /// Whether the file's two copies of the compaction record are equal.
    alike: bool,
}

/// Reads the file `released`, which records how far the log was compacted. The file stores its
/// content twice: the newer copy is used, and a damaged copy is skipped.
///
/// # Errors
/// [`CheckpointError::Io`].
pub fn released<D: Disk>(disk: &D) -> Result<Released, CheckpointError> {
    let file = match disk.open(NAME, None) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(Released::default()),
        opened => opened.map_err(failed("open", NAME))?,
    };

    let mut blocks = [Block::Nothing; 2];
    for (at, block) in (0..).zip(&mut blocks) {
        let mut bytes = [0; RECORD_BYTES];
        *block = match file.read_at(at * BLOCK_BYTES, &mut bytes) {
            Err(cause) if is_unreadable(&cause) => Block::Damaged,
            read => Block::decode(&bytes[..read.map_err(failed("read", NAME))?]),
        };
    }

    let found = blocks.iter().map(|block| block.record()).max_by_key(|found| (found.index, found.base.is_some()));
    let damaged = blocks.iter().filter(|block| **block == Block::Damaged).count();
    let is_usable = damaged < blocks.len() && !file.is_empty().map_err(failed("read", NAME))?;
    Ok(Released { damaged, is_usable, alike: blocks[0] == blocks[1], ..found.unwrap_or_default() })
}

/// Repairs the file `released`, which records how far the log was compacted. Rewrites both copies
/// of the file's content if one copy is damaged or outdated.
///
/// `base` describes the entry just before the log's first entry. If the file stores only that
/// entry's index, this function adds the term, running hash and other fields from `base`.
///
/// # Errors
/// [`CheckpointError::Io`].
pub fn renew_released<D: Disk>(disk: &D, base: &LogBase) -> Result<(), CheckpointError> {
    let found = released(disk)?;
    let lacks_base = found.index == base.index && found.base.is_none();
    match found.index > 0 && (lacks_base || !found.alike || found.damaged > 0) {
        true => note_released(disk, found.index, lacks_base.then_some(*base)),
        false => Ok(()),
    }
}

/// Creates and preallocates the file `released` if it is missing. Compaction must write to this
/// file how far it deletes the log, and must work on a full disk too. Call this at each
/// start: it also allocates the holes that a sparse copy has left in this file and in the reserve
/// for checkpoints.
///
/// Does nothing if the disk is already full; call this function again later.
///
/// # Errors
/// [`CheckpointError::Io`], except for a full disk.
pub fn reserve<D: Disk>(disk: &D) -> Result<(), CheckpointError> {
    allocate_reserves(disk, &RESERVED_FILES).map_err(failed("allocate the reserves for", NAME))?;

    match disk.open(NAME, None) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {}
        opened => return opened.map(drop).map_err(failed("open", NAME)),
    }
    match make(disk) {
        Err(error) if error.is_full() => remove_if_there(disk, UNFINISHED),
        made => made,
    }
}

fn make<D: Disk>(disk: &D) -> Result<(), CheckpointError> {
    write_whole(disk, UNFINISHED, NAME, &[0; 2 * BLOCK_BYTES as usize])
}

/// Records durably that the log entries up to `index` are about to be deleted. `base` describes the
/// entry at `index`, if known. Call this before deleting any log file. The recorded index never
/// decreases, and a `base` with term 0 counts as unknown.
///
/// # Errors
/// [`CheckpointError::InvalidArgument`] if `base` has another index; [`CheckpointError::Io`]. Then
/// no file may be deleted.
pub fn note_released<D: Disk>(disk: &D, index: u64, base: Option<LogBase>) -> Result<(), CheckpointError> {
    if let Some(base) = base.filter(|base| base.index != index) {
        let reason = format!("cannot note the release of entry {index} with the base of entry {}", base.index);
        return Err(CheckpointError::InvalidArgument { reason });
    }

    // Term 0 marks an unknown base. A record with that term and other fields would read as damaged.
    let base = base.filter(|base| base.term > 0);

    // Write even if the file seems up to date. After a failed sync, the page cache may hold bytes
    // that never reached the disk, and only a new write makes the next sync cover them.
    let found = released(disk)?;
    let (index, base) = match index.cmp(&found.index) {
        Ordering::Less => (found.index, found.base),
        Ordering::Equal => (index, base.or(found.base)),
        Ordering::Greater => (index, base),
    };

    let file = match disk.open(NAME, Some(WriteMode::Buffered)) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {
            make(disk)?;
            disk.open(NAME, Some(WriteMode::Buffered))
        }
        opened => opened,
    };
    let file = file.map_err(failed("open", NAME))?;

    // Write whole disk blocks. Writing part of a block would make the system read the block first,
    // which fails if the block is unreadable.
    let mut bytes = encode(index, base);
    bytes.resize(BLOCK_BYTES as usize, 0);
    for block in 0..2 {
        file.write_at(block * BLOCK_BYTES, &bytes).map_err(failed("write", NAME))?;
        file.sync_data().map_err(failed("sync", NAME))?;
    }
    Ok(())
}

/// The content of one block of the file `released`. Each of the two blocks says how far the log was
/// compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Block {
    Nothing,
    Damaged,
    Record { index: u64, base: Option<LogBase> },
}

impl Block {
    fn decode(bytes: &[u8]) -> Block {
        if bytes.iter().all(|byte| *byte == 0) {
            return Block::Nothing;
        }
        decode(bytes).or_else(|| decode_old(bytes)).unwrap_or(Block::Damaged)
    }

    fn record(&self) -> Released {
        match *self {
            Block::Record { index, base } => Released { index, base, ..Released::default() },
            Block::Nothing | Block::Damaged => Released::default(),
        }
    }
}

/// Encodes the compaction record. An unknown `base` is stored as zeros, which is unambiguous
/// because no entry has term 0.
fn encode(index: u64, base: Option<LogBase>) -> Vec<u8> {
    let base = base.unwrap_or_default();
    let mut bytes = Vec::with_capacity(RECORD_BYTES);
    bytes.extend(MAGIC);
    bytes.extend(VERSION.to_le_bytes());
    bytes.extend(0u32.to_le_bytes());
    for word in [index, base.term, base.chain.0, base.next_offset, base.timestamp_ms] {
        bytes.extend(word.to_le_bytes());
    }
    bytes.extend(0u32.to_le_bytes());
    push_crc(&mut bytes, 0);
    bytes
}

fn decode(bytes: &[u8]) -> Option<Block> {
    let word = |at: usize| bytes.get(at..at + 8)?.try_into().ok().map(u64::from_le_bytes);
    let index = word(16)?;
    let term = word(24)?;
    let chain = Chain(word(32)?);
    let base = LogBase { index, term, chain, next_offset: word(40)?, timestamp_ms: word(48)? };
    let base = (term > 0).then_some(base);
    (bytes == encode(index, base)).then_some(Block::Record { index, base })
}

fn decode_old(bytes: &[u8]) -> Option<Block> {
    let record = bytes.get(..OLD_BYTES)?;
    let index = u64::from_le_bytes(record.get(16..24)?.try_into().ok()?);
    let is_whole = record.starts_with(MAGIC) && record.get(8..12)? == 1u32.to_le_bytes() && is_sealed(record);
    is_whole.then_some(Block::Record { index, base: None })
}

#[cfg(test)]
mod tests {
    use graven_wal::sim::SimDisk;

    use super::*;

    fn base(index: u64) -> Option<LogBase> {
        Some(LogBase { index, term: 3, chain: Chain(index * 77), next_offset: index * 10, timestamp_ms: 5 })
    }

    #[test]
    fn power_cut_at_every_call_leaves_the_old_record_or_the_new_one() {
        for cut in 0.. {
            let disk = SimDisk::new(cut);
            reserve(&disk).expect("free space");
            note_released(&disk, 5, base(5)).expect("written");
            disk.power_off_after(cut);
            let noted = note_released(&disk, 9, base(9));
            let found = released(&disk.crash(cut)).expect("readable");
            assert!(found.index == 9 || (found.index == 5 && noted.is_err()), "call {cut}: {found:?}, {noted:?}");
            assert_eq!(found.base, base(found.index));
            if noted.is_ok() {
                assert!(cut >= 4, "every step was interrupted");
                return;
            }
        }
    }

    #[test]
    fn it_is_written_on_a_full_disk_and_one_rotten_block_costs_nothing() {
        let disk = SimDisk::new(1);
        assert_eq!(released(&disk).expect("no file is no error"), Released::default());
        reserve(&disk).expect("free space");
        disk.full(Some(disk.used_bytes()));
        note_released(&disk, 7, base(7)).expect("space is reserved");
        disk.rot(NAME, 17, |byte| *byte ^= 1);
        let found = released(&disk).expect("one block is intact");
        assert_eq!((found.index, found.base, found.damaged), (7, base(7), 1));
        disk.rot(NAME, BLOCK_BYTES + 3, |byte| *byte ^= 1);
        let found = released(&disk).expect("both blocks are damaged");
        assert_eq!((found.index, found.damaged), (0, 2));
        note_released(&disk, 7, base(7)).expect("space is reserved");
        disk.refuse(NAME, 0);
        let found = released(&disk).expect("one block is intact");
        assert_eq!((found.index, found.damaged), (7, 1));
        renew_released(&disk, &LogBase::default()).expect("written");
        assert_eq!(released(&disk).expect("both blocks are intact").damaged, 0);
        let full = SimDisk::new(2);
        full.full(Some(0));
        reserve(&full).expect("a full disk is no error");
        assert!(note_released(&full, 3, None).is_err_and(|error| error.is_full()));
    }

    #[test]
    fn a_rotten_block_is_written_again_and_a_place_that_was_not_known_is_noted() {
        let disk = SimDisk::new(3);
        renew_released(&disk, &LogBase::default()).expect("no change");
        assert_eq!(released(&disk).expect("no file is no error"), Released::default());
        note_released(&disk, 7, base(7)).expect("written");
        // Damage each of the two copies in turn. The damaged copy must be repaired from the intact
        // copy.
        for block in 0..2 {
            disk.rot(NAME, block * BLOCK_BYTES + 40, |byte| *byte ^= 4);
            renew_released(&disk, &base(5).unwrap_or_default()).expect("written");
            let found = released(&disk).expect("readable");
            assert_eq!((found.index, found.base, found.damaged, found.alike), (7, base(7), 0, true));
        }
        note_released(&disk, 8, None).expect("written");
        assert_eq!(released(&disk).expect("readable").base, None);
        renew_released(&disk, &base(8).unwrap_or_default()).expect("written");
        assert_eq!(released(&disk).expect("readable").base, base(8));
        note_released(&disk, 6, base(6)).expect("an older index is ignored");
        assert_eq!(released(&disk).expect("readable").base, base(8));
    }

    /// A record in format version 1 holds only the index of the last deleted entry.
    #[test]
    fn a_record_of_version_1_is_read() {
        let disk = SimDisk::new(4);
        reserve(&disk).expect("free space");
        let mut record = Vec::from(*MAGIC);
        record.extend(1u64.to_le_bytes());
        record.extend(42u64.to_le_bytes());
        record.extend(0u32.to_le_bytes());
        record.extend(crc32fast::hash(&record).to_le_bytes());
        let file = disk.open(NAME, Some(WriteMode::Buffered)).expect("file exists");
        (0..2).for_each(|block| file.write_at(block * BLOCK_BYTES, &record).expect("written"));
        let found = released(&disk).expect("readable");
        assert_eq!((found.index, found.base, found.damaged), (42, None, 0));
    }
}
