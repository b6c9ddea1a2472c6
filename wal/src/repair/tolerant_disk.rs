//! A disk wrapper that reads files with unreadable blocks.
//!
//! A read error makes opening a log fail, but repair and inspection need everything that is still
//! readable. So a failed read is retried block by block, and unreadable blocks are filled with the
//! byte [`REFUSED`]. Their ranges are remembered, to be reported as damage.

use std::io::{self, IoSlice};
use std::sync::{Arc, Mutex, PoisonError};

use crate::storage::disk::{Disk, DiskFile, DiskMap, LockError, WriteMode, is_unreadable};

/// Filler for unreadable bytes. It is nonzero, so that they do not pass for unused space.
pub(crate) const REFUSED: u8 = 0xA5;
/// Granularity of the retries after a failed read: one page of the page cache.
const BLOCK_BYTES: u64 = 4096;

/// A [`Disk`] wrapper that returns filler bytes for unreadable blocks instead of a read error.
#[derive(Clone)]
pub(crate) struct TolerantDisk<D> {
    disk: D,
    refused: Arc<Mutex<Vec<UnreadableRange>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnreadableRange {
    pub(crate) name: String,
    pub(crate) from: u64,
    pub(crate) to: u64,
}

impl<D: Disk> TolerantDisk<D> {
    pub(crate) fn new(disk: D) -> TolerantDisk<D> {
        TolerantDisk { disk, refused: Arc::default() }
    }

    /// The wrapped disk, whose reads fail at unreadable blocks.
    pub(crate) fn inner(&self) -> &D {
        &self.disk
    }

    /// Whether an unreadable block was found at or after `at` in this file.
    pub(crate) fn refuses(&self, name: &str, at: u64) -> bool {
        let refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        refused.iter().any(|range| range.name == name && range.to > at)
    }

    /// Whether this byte of the file was found unreadable.
    pub(crate) fn refuses_at(&self, name: &str, at: u64) -> bool {
        self.refused().iter().any(|range| range.name == name && (range.from..range.to).contains(&at))
    }

    pub(crate) fn refused(&self) -> Vec<UnreadableRange> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

pub(crate) struct TolerantFile<F> {
    file: F,
    name: String,
    refused: Arc<Mutex<Vec<UnreadableRange>>>,
}

impl<F: DiskFile> TolerantFile<F> {
    fn note(&self, from: u64, to: u64) {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(last) =
            refused.iter_mut().find(|range| range.name == self.name && range.to >= from && range.from <= to)
        {
            last.from = last.from.min(from);
            last.to = last.to.max(to);
        } else {
            refused.push(UnreadableRange { name: self.name.clone(), from, to });
        }
    }

    fn by_blocks(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let available = self.file.len()?.saturating_sub(at).min(into.len() as u64) as usize;
        let mut done = 0;
        while done < available {
            let from = at + done as u64;
            let len = ((BLOCK_BYTES - from % BLOCK_BYTES) as usize).min(available - done);
            match self.file.read_at(from, &mut into[done..done + len]) {
                Ok(read) if read == len => {}
                Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if is_unreadable(&error) => {
                    into[done..done + len].fill(REFUSED);
                    self.note(from, from + len as u64);
                }
                Err(error) => return Err(error),
            }
            done += len;
        }
        Ok(available)
    }
}

impl<F: DiskFile> DiskFile for TolerantFile<F> {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        match self.file.read_at(at, into) {
            Err(error) if is_unreadable(&error) => self.by_blocks(at, into),
            read => read,
        }
    }

    fn write_vectored_at(&self, at: u64, slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        self.file.write_vectored_at(at, slices)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.allocate(len)
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn DiskMap>> {
        self.file.map(len)
    }
}

impl<D: Disk> Disk for TolerantDisk<D> {
    type File = TolerantFile<D::File>;
    type Lock = D::Lock;

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn create(&self, name: &str, mode: WriteMode) -> io::Result<Self::File> {
        let file = self.disk.create(name, mode)?;
        Ok(TolerantFile { file, name: name.to_owned(), refused: Arc::clone(&self.refused) })
    }

    fn open(&self, name: &str, mode: Option<WriteMode>) -> io::Result<Self::File> {
        let file = self.disk.open(name, mode)?;
        Ok(TolerantFile { file, name: name.to_owned(), refused: Arc::clone(&self.refused) })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.disk.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.disk.create_dir(name)
    }

    fn sync_subdir(&self, name: &str) -> io::Result<()> {
        self.disk.sync_subdir(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir()
    }

    fn lock(&self, name: &str) -> Result<Self::Lock, LockError> {
        self.disk.lock(name)
    }

    fn lock_holder(&self, name: &str) -> io::Result<Option<u32>> {
        self.disk.lock_holder(name)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }

    fn random(&self) -> io::Result<u64> {
        self.disk.random()
    }
}
