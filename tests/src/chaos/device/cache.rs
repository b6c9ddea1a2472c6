//! One emulated disk: an image file as its medium, behind a volatile write cache.
//!
//! Reads see the cache. The image changes only at a flush, when the cache has held data for
//! [`HOLD`], and at a power cut. A block is written whole or not at all, because ext4 and btrfs do
//! not mount with a torn superblock. `graven_wal::sim` tears single sectors.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use crate::rng::Rng;

const BLOCK_BYTES: u64 = 4096;
/// A disk that gets no flush empties its cache after this time.
const HOLD: Duration = Duration::from_secs(2);

pub(super) struct CachedDisk {
    image: File,
    /// The blocks that differ from the image, by position. At most the whole disk.
    dirty: BTreeMap<u64, Vec<u8>>,
    /// The time of the oldest write in the cache.
    dirty_since: Option<Instant>,
    has_power: bool,
}

impl CachedDisk {
    /// The length of `image` must be a multiple of the block size.
    pub(super) fn new(image: File) -> CachedDisk {
        CachedDisk { image, dirty: BTreeMap::new(), dirty_since: None, has_power: true }
    }

    pub(super) fn len(&self) -> io::Result<u64> {
        Ok(self.image.metadata()?.len())
    }

    pub(super) fn read(&self, at: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        self.image.read_exact_at(&mut bytes, at)?;

        for part in parts(at, len) {
            if let Some(block) = self.dirty.get(&part.block) {
                bytes[part.in_request].copy_from_slice(&block[part.in_block]);
            }
        }
        Ok(bytes)
    }

    pub(super) fn write(&mut self, at: u64, bytes: &[u8], now: Instant) -> io::Result<()> {
        if self.dirty_since.is_some_and(|since| now - since >= HOLD) {
            self.flush()?;
        }
        self.dirty_since.get_or_insert(now);

        for part in parts(at, bytes.len()) {
            let block = match self.dirty.entry(part.block) {
                Entry::Occupied(cached) => cached.into_mut(),
                Entry::Vacant(missing) => {
                    let mut block = vec![0; BLOCK_BYTES as usize];
                    if part.in_block.len() < block.len() {
                        self.image.read_exact_at(&mut block, part.block)?;
                    }
                    missing.insert(block)
                }
            };
            block[part.in_block].copy_from_slice(&bytes[part.in_request]);
        }
        Ok(())
    }

    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.has_power {
            self.dirty_since = None;
            for (at, block) in std::mem::take(&mut self.dirty) {
                self.image.write_all_at(&block, at)?;
            }
        }
        Ok(())
    }

    /// Stores each cached block with the probability `kept_permille`, and nothing after that. The
    /// disk still answers from its cache, so that its file system can be unmounted.
    pub(super) fn cut_power(&mut self, kept_permille: u64, rng: &mut Rng) -> io::Result<()> {
        self.has_power = false;
        for (at, block) in &self.dirty {
            if rng.chance(kept_permille) {
                self.image.write_all_at(block, *at)?;
            }
        }
        Ok(())
    }
}

/// The bytes of a request that lie in one block.
struct Part {
    /// The position of the block on the disk.
    block: u64,
    in_block: Range<usize>,
    in_request: Range<usize>,
}

fn parts(at: u64, len: usize) -> impl Iterator<Item = Part> {
    let end = at + len as u64;
    (at - at % BLOCK_BYTES..end).step_by(BLOCK_BYTES as usize).map(move |block| {
        let from = at.max(block);
        let to = end.min(block + BLOCK_BYTES);
        let relative_to = |base: u64| (from - base) as usize..(to - base) as usize;
        Part { block, in_block: relative_to(block), in_request: relative_to(at) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = BLOCK_BYTES as usize;
    const BLOCKS: usize = 64;

    fn empty_disk() -> CachedDisk {
        let image = tempfile::tempfile().expect("temporary file");
        image.set_len((BLOCKS * BLOCK) as u64).expect("free space");
        CachedDisk::new(image)
    }

    fn after_restart(disk: CachedDisk) -> Vec<u8> {
        CachedDisk::new(disk.image).read(0, BLOCKS * BLOCK).expect("readable")
    }

    #[test]
    fn reads_see_unaligned_writes_over_stored_blocks() {
        let mut disk = empty_disk();
        disk.write(0, &[1; 3 * BLOCK], Instant::now()).expect("written");
        disk.flush().expect("stored");

        disk.write(BLOCK_BYTES - 512, &[2; 1024], Instant::now()).expect("written");

        let expected = [vec![1; BLOCK - 1024], vec![2; 1024], vec![1; BLOCK]].concat();
        assert_eq!(disk.read(512, 2 * BLOCK).expect("readable"), expected);
    }

    #[test]
    fn a_cut_keeps_flushed_blocks_and_some_cached_ones_but_no_later_one() {
        let mut disk = empty_disk();
        let fill = |disk: &mut CachedDisk, byte| disk.write(0, &vec![byte; BLOCKS * BLOCK], Instant::now());
        fill(&mut disk, 1).and_then(|()| disk.flush()).expect("stored");
        fill(&mut disk, 2).expect("written");

        disk.cut_power(500, &mut Rng::new(1)).expect("stored");
        fill(&mut disk, 3).and_then(|()| disk.flush()).expect("answered");

        let image = after_restart(disk);
        let count = |byte| image.chunks(BLOCK).filter(|block| **block == [byte; BLOCK]).count();
        assert!(count(1) > 0 && count(2) > 0 && count(1) + count(2) == BLOCKS);
    }

    #[test]
    fn a_cache_without_flushes_is_stored_late() {
        let mut disk = empty_disk();
        let began = Instant::now();
        disk.write(0, &[1], began).expect("written");
        disk.write(1, &[2], began + HOLD).expect("written");

        disk.cut_power(0, &mut Rng::new(1)).expect("stored");

        assert_eq!(after_restart(disk)[..2], [1, 0]);
    }
}
