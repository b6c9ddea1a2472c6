//! An open file of the operating system: positional reads and writes, syncs, and allocation.

use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;

#[cfg(target_os = "linux")]
use rustix::fs::FallocateFlags;
use rustix::fs::FlockOperation;
use rustix::io::Errno;

use crate::storage::borrow::{BorrowPermit, Sealed};
#[cfg(target_os = "linux")]
use crate::storage::btrfs;
use crate::storage::disk::{DiskFile, DiskMap, WriteMode, is_full};
use crate::storage::map::FileMap;
use crate::storage::sync_watch::watched;

/// A file opened by [`RealDisk`](crate::RealDisk), accessed with `pread` and `pwritev`.
#[derive(Debug)]
pub struct RealFile {
    pub(super) file: File,
    mode: WriteMode,
}

impl RealFile {
    pub(super) fn new(file: File, mode: WriteMode) -> RealFile {
        RealFile { file, mode }
    }

    fn write_all(&self, mut at: u64, mut slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        IoSlice::advance_slices(&mut slices, 0);
        while !slices.is_empty() {
            let count = slices.len().min(MAX_SLICES);
            match self.write_some(at, &slices[..count]) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => {
                    at += written as u64;
                    IoSlice::advance_slices(&mut slices, written);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Writes a prefix of `slices`, and returns its length.
    fn write_some(&self, at: u64, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let write = || Ok(rustix::io::pwritev(&self.file, slices, at)?);
        let written = write();

        // Only on btrfs: a network file system may report the failure of an earlier write here.
        #[cfg(target_os = "linux")]
        if written.as_ref().is_err_and(btrfs::is_quota) && self.mode != WriteMode::Durable && btrfs::holds(&self.file) {
            return btrfs::retry_on_quota(write);
        }
        written
    }
}

/// Maximum number of slices in one vectored write on Linux and macOS (`IOV_MAX`).
const MAX_SLICES: usize = 1024;
/// The unit of `st_blocks` on every file system.
const STAT_BLOCK_BYTES: u64 = 512;
/// Space that stays free after large holes are allocated, for the small files that a start writes.
const LEFT_FREE_BYTES: u64 = 1 << 20;

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let mut filled = 0;
        while filled < into.len() {
            match FileExt::read_at(&self.file, &mut into[filled..], at + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn write_vectored_at(&self, at: u64, slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        // Each system call would be a sync of its own, which costs more than a copy.
        if self.mode == WriteMode::Durable && slices.len() > MAX_SLICES {
            let parts: Vec<&[u8]> = slices.iter().map(|slice| &**slice).collect();
            return self.write_at(at, &parts.concat());
        }

        match self.mode {
            // On macOS, `O_DSYNC` does not flush the drive's cache.
            WriteMode::Durable if cfg!(target_os = "macos") => {
                self.write_all(at, slices).and_then(|()| self.sync_data())
            }
            WriteMode::Durable => watched(|| self.write_all(at, slices)),
            _ => self.write_all(at, slices),
        }
    }

    #[cfg(target_os = "linux")]
    fn ignores_direct_mode(&self) -> bool {
        self.mode == WriteMode::Direct && btrfs::holds(&self.file)
    }

    #[cfg(target_os = "macos")]
    fn sync_data(&self) -> io::Result<()> {
        // On macOS a plain fsync leaves the bytes in the drive's cache.
        watched(|| rustix::fs::fcntl_fullfsync(&self.file).map_err(io::Error::from))
    }

    #[cfg(not(target_os = "macos"))]
    fn sync_data(&self) -> io::Result<()> {
        watched(|| self.file.sync_data())
    }

    #[cfg(target_os = "linux")]
    fn write_back(&self, at: u64, len: u64) {
        crate::storage::map::start_writing(&self.file, at, len);
    }

    fn hold(&self) -> io::Result<()> {
        match rustix::fs::flock(&self.file, FlockOperation::NonBlockingLockShared) {
            Err(Errno::WOULDBLOCK) => Err(io::ErrorKind::NotFound.into()),
            // The file was removed after it was opened, and may have been truncated since.
            _ if self.file.metadata()?.nlink() == 0 => Err(io::ErrorKind::NotFound.into()),
            // Succeed even if `flock` is not supported. The shared lock only stops `give_back`,
            // which truncates a removed file to free its space. Without `flock`, `give_back` cannot
            // get its exclusive lock, and truncates nothing.
            _ => Ok(()),
        }
    }

    fn give_back(&self, from: u64) -> bool {
        // Truncate only if the file has no directory entry left: it may have other hard links.
        let is_unnamed = self.file.metadata().is_ok_and(|found| found.nlink() == 0);
        // Readers that called `hold` have a shared lock, so the exclusive lock succeeds only if
        // there is no such reader. No new reader can open a removed file.
        let is_ours = || rustix::fs::flock(&self.file, FlockOperation::NonBlockingLockExclusive).is_ok();
        is_unnamed && is_ours() && self.file.set_len(from).is_ok()
    }

    #[cfg(target_os = "linux")]
    fn allocate(&self, len: u64) -> io::Result<()> {
        if len == 0 {
            return Ok(());
        }
        let allocate = || match rustix::fs::fallocate(&self.file, FallocateFlags::empty(), 0, len) {
            // This file system lacks `fallocate`, so only set the length. The space is allocated
            // later, when the segment is filled with zeros.
            Err(Errno::OPNOTSUPP) if self.len()? < len => self.file.set_len(len),
            Err(Errno::OPNOTSUPP) => Ok(()),
            done => Ok(done?),
        };

        if btrfs::holds(&self.file) && self.len()? < len {
            return btrfs::with_slack(&self.file, len, allocate);
        }
        allocate()
    }

    #[cfg(not(target_os = "linux"))]
    fn allocate(&self, len: u64) -> io::Result<()> {
        if self.len()? < len { self.file.set_len(len) } else { Ok(()) }
    }

    fn allocate_holes(&self) -> io::Result<u64> {
        let metadata = self.file.metadata()?;
        // `SEEK_HOLE` would also count the blocks that are allocated but were never written.
        let holes = metadata.len().saturating_sub(metadata.blocks().saturating_mul(STAT_BLOCK_BYTES));
        if holes == 0 {
            return Ok(0);
        }

        // An allocation that fails halfway keeps its blocks, and would leave the disk full.
        let free = rustix::fs::fstatvfs(&self.file).map(|stat| stat.f_bavail.saturating_mul(stat.f_frsize));
        if free.is_ok_and(|free| free < holes + holes.min(LEFT_FREE_BYTES)) {
            return Ok(holes);
        }
        match self.allocate(metadata.len()) {
            Err(cause) if is_full(&cause) => Ok(holes),
            allocated => allocated.map(|()| 0),
        }
    }

    fn shorten_reserve(&self, len: u64, _: Sealed) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn DiskMap>> {
        Ok(Arc::new(FileMap::new(&self.file, len, None)?))
    }

    fn map_borrowed(&self, len: u64, permit: BorrowPermit) -> io::Result<Arc<dyn DiskMap>> {
        Ok(Arc::new(FileMap::new(&self.file, len, Some(permit))?))
    }
}
