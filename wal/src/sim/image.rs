//! The contents of a simulated file: what reads see, and what survives a crash.

use std::collections::BTreeSet;
use std::io;

use super::{SECTOR_BYTES, next_random};

#[derive(Default, Clone)]
pub(super) struct Image {
    pub(super) live: Vec<u8>,
    pub(super) durable: Vec<u8>,
    /// Length of the simulated file. It may exceed `live.len()`; the rest reads as zeros.
    pub(super) len: u64,
    pub(super) durable_len: u64,
    pub(super) dirty: BTreeSet<u64>,
    /// Numbers of the blocks that fail to read with `EIO`, in units of [`BLOCK_BYTES`].
    pub(super) refused: BTreeSet<u64>,
}

impl Image {
    /// A file with these bytes, all of them durable.
    pub(super) fn settled(bytes: Vec<u8>, len: u64) -> Image {
        Image { live: bytes.clone(), durable: bytes, len, durable_len: len, ..Image::default() }
    }

    pub(super) fn check_readable(&self, from: u64, to: u64) -> io::Result<()> {
        match from < to && self.refused.range(from / BLOCK_BYTES..=(to - 1) / BLOCK_BYTES).next().is_some() {
            true => Err(io::Error::from_raw_os_error(EIO)),
            false => Ok(()),
        }
    }

    /// Heals the bad blocks that a write of `from..to` covers completely. Fails if the write covers
    /// a bad block only partly, because a real system would have to read that block first.
    pub(super) fn rewrite(&mut self, from: u64, to: u64) -> io::Result<()> {
        let whole = from.div_ceil(BLOCK_BYTES)..to / BLOCK_BYTES;
        self.refused.retain(|block| !whole.contains(block));
        self.check_readable(from, to)
    }

    pub(super) fn write(&mut self, at: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let end = at as usize + bytes.len();
        if self.live.len() < end {
            // Do not store trailing zeros, so that zero-filling a segment needs no memory.
            if bytes.iter().all(|byte| *byte == 0)
                && self.live.len() <= at as usize
                && self.durable.len() <= at as usize
            {
                self.len = self.len.max(end as u64);
                return;
            }
            self.live.resize(end, 0);
        }
        self.live[at as usize..end].copy_from_slice(bytes);
        self.len = self.len.max(end as u64);
        self.dirty.extend(at / SECTOR_BYTES as u64..=(end as u64 - 1) / SECTOR_BYTES as u64);
    }

    pub(super) fn read(&self, at: u64, into: &mut [u8]) -> usize {
        let available = into.len().min(self.len.saturating_sub(at) as usize);
        let stored = self.live.get(at as usize..).unwrap_or_default();
        let copied = available.min(stored.len());
        into[..copied].copy_from_slice(&stored[..copied]);
        into[copied..available].fill(0);
        available
    }

    /// The numbers of the sectors whose content has changed since the last sync.
    pub(super) fn changed(&self) -> impl Iterator<Item = u64> {
        let sector = |bytes: &[u8], sector: u64| {
            let start = (sector as usize * SECTOR_BYTES).min(bytes.len());
            let mut copy = bytes[start..(start + SECTOR_BYTES).min(bytes.len())].to_vec();
            copy.resize(SECTOR_BYTES, 0);
            copy
        };
        self.dirty.iter().copied().filter(move |at| sector(&self.live, *at) != sector(&self.durable, *at))
    }

    pub(super) fn sync(&mut self) {
        for sector in std::mem::take(&mut self.dirty) {
            copy_sector(&self.live, &mut self.durable, sector);
        }
        self.durable_len = self.len;
    }

    pub(super) fn after_crash(&self, random: &mut u64) -> Image {
        let mut kept = self.durable.clone();
        // Vary the fraction of unsynced changes that survive a crash, from nearly none to nearly
        // all, because different fractions find different bugs.
        let odds = next_random(random) % 5;
        for sector in &self.dirty {
            if next_random(random) % 4 < odds {
                copy_sector(&self.live, &mut kept, *sector);
            }
        }

        let len = if self.len > self.durable_len && next_random(random).is_multiple_of(2) {
            self.durable_len
        } else {
            self.len
        };
        kept.truncate(len as usize);
        Image { refused: self.refused.clone(), ..Image::settled(kept, len) }
    }
}

pub(super) fn copy_sector(from: &[u8], to: &mut Vec<u8>, sector: u64) {
    let start = (sector as usize * SECTOR_BYTES).min(from.len());
    let end = (start + SECTOR_BYTES).min(from.len());
    if to.len() < end {
        to.resize(end, 0);
    }
    to[start..end].copy_from_slice(&from[start..end]);
}

/// The granularity of simulated bad blocks: one page.
pub(super) const BLOCK_BYTES: u64 = 4096;
const EIO: i32 = 5;
