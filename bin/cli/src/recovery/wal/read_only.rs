//! A read-only view of a data directory: every write fails, and reads update a progress bar.

use std::io::{self, IoSlice};
use std::sync::Arc;

use graven_wal::{Disk, DiskFile, DiskMap, LockError, RealDisk, RealFile, RealLock, WriteMode};

use crate::Global;
use crate::progress::{BYTES, Progress};

#[derive(Debug, Clone)]
pub(super) struct ReadOnlyDisk {
    disk: RealDisk,
    progress: Arc<Progress>,
}

#[derive(Debug)]
pub(super) struct ReadOnlyFile {
    file: RealFile,
    progress: Arc<Progress>,
}

impl ReadOnlyDisk {
    pub(super) fn open(dir: &std::path::Path, global: &Global) -> ReadOnlyDisk {
        let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
        let bytes: u64 = files.filter_map(|entry| entry.metadata().ok()).map(|found| found.len()).sum();
        ReadOnlyDisk { disk: RealDisk::open(dir), progress: Arc::new(Progress::new(global, bytes, BYTES)) }
    }
}

fn refused<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "the command does not write to this directory"))
}

impl Disk for ReadOnlyDisk {
    type File = ReadOnlyFile;
    type Lock = RealLock;

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn create(&self, _: &str, _: WriteMode) -> io::Result<ReadOnlyFile> {
        refused()
    }

    fn open(&self, name: &str, mode: Option<WriteMode>) -> io::Result<ReadOnlyFile> {
        if mode.is_some() {
            return refused();
        }
        Ok(ReadOnlyFile { file: self.disk.open(name, None)?, progress: Arc::clone(&self.progress) })
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        refused()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        refused()
    }

    fn sync_dir(&self) -> io::Result<()> {
        refused()
    }

    fn create_dir(&self, _: &str) -> io::Result<()> {
        refused()
    }

    fn sync_subdir(&self, _: &str) -> io::Result<()> {
        refused()
    }

    fn lock(&self, _: &str) -> Result<RealLock, LockError> {
        Ok(refused()?)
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

impl DiskFile for ReadOnlyFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(at, into)?;
        self.progress.add(read as u64);
        Ok(read)
    }

    fn write_vectored_at(&self, _: u64, _: &mut [IoSlice<'_>]) -> io::Result<()> {
        refused()
    }

    fn sync_data(&self) -> io::Result<()> {
        refused()
    }

    fn allocate(&self, _: u64) -> io::Result<()> {
        refused()
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn DiskMap>> {
        self.file.map(len)
    }
}
