//! Loads that read a cleanly closed log from the page cache.

use std::path::Path;
use std::time::{Duration, Instant};

use graven_wal::{Journal, Options};
use tempfile::TempDir;

use crate::logs::{Files, Library, Log, journal};
use crate::report::Sample;
use crate::writing::{BATCH_ITEMS, append_batches};
use crate::{Result, scratch_dir};

const ITEM_BYTES: usize = 1000;

pub struct StoredLog {
    library: Library,
    dir: TempDir,
    items: u64,
}

impl StoredLog {
    pub fn write(library: Library, parent: &Path, batches: usize) -> Result<StoredLog> {
        let stored = StoredLog { library, dir: scratch_dir(parent)?, items: (batches * BATCH_ITEMS) as u64 };
        append_batches(stored.open()?.as_ref(), batches, ITEM_BYTES)?;
        Ok(stored)
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    fn open(&self) -> Result<Box<dyn Log>> {
        self.library.open(self.path(), Files::Default)
    }

    pub fn reopen(&self) -> Result<Vec<Sample>> {
        let started = Instant::now();
        let log = self.open()?;
        let elapsed = started.elapsed();

        ensure_length(log.read(self.items - 1)?, ITEM_BYTES)?;
        Ok(vec![Sample::cost("open, ms", elapsed.as_secs_f64() * 1e3)])
    }

    /// The time includes opening, because okaywal reads in order only while it opens.
    pub fn read_in_order(&self) -> Result<Vec<Sample>> {
        let started = Instant::now();
        let log = self.open()?;
        let copied = self.scan_rate(log.scan()?, started)?;
        drop(log);

        // The peers cannot lend their bytes, so both rows compare with their copies.
        let borrowed = if self.library == Library::Journal { self.borrowed_scan_rate()? } else { copied };
        Ok(vec![Sample::rate("scan copied, MB/s", copied), Sample::rate("scan borrowed, MB/s", borrowed)])
    }

    fn borrowed_scan_rate(&self) -> Result<f64> {
        let started = Instant::now();
        let log = Journal::open(self.path(), Options::default())?;
        let rate = self.scan_rate(journal::total_bytes(log.iter(0).borrowed())?, started)?;

        log.close()?;
        Ok(rate)
    }

    fn scan_rate(&self, read_bytes: usize, started: Instant) -> Result<f64> {
        self.ensure_complete(read_bytes)?;
        Ok(read_bytes as f64 / 1e6 / started.elapsed().as_secs_f64())
    }

    pub fn read_at_random(&self, duration: Duration) -> Result<Vec<Sample>> {
        let log = self.open()?;
        // Warms the library's indexes and caches.
        self.ensure_complete(log.scan()?)?;

        let mut numbers = fastrand::Rng::with_seed(2);
        let mut reads = 0_u64;
        let started = Instant::now();
        while started.elapsed() < duration {
            ensure_length(log.read(numbers.u64(..self.items))?, ITEM_BYTES)?;
            reads += 1;
        }

        let mut sample = Sample::rate("random, reads/s", reads as f64 / started.elapsed().as_secs_f64());
        // raft-log answers some reads from a cache, without verifying a checksum.
        sample.is_comparable = self.library != Library::RaftLog;
        Ok(vec![sample])
    }

    pub fn ensure_complete(&self, read_bytes: usize) -> Result<()> {
        ensure_length(read_bytes, self.items as usize * ITEM_BYTES)
    }
}

fn ensure_length(actual: usize, expected: usize) -> Result<()> {
    if actual != expected {
        return Err(format!("a read has returned {actual} bytes instead of {expected}").into());
    }
    Ok(())
}
