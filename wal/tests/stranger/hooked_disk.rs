//! A simulated disk that calls a test's closure before every change, on whichever thread makes it.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use graven_wal::sim::{Op, SimDisk, SimFile, SimLock};
use graven_wal::{Disk, DiskFile, DiskMap, LockError, WriteMode};

#[derive(Clone)]
pub(crate) struct Hooked<T> {
    inner: T,
    hook: Arc<dyn Fn(Op) + Send + Sync>,
    refuses_readers: Arc<AtomicBool>,
}

impl<T> Hooked<T> {
    pub(crate) fn new(inner: T, hook: impl Fn(Op) + Send + Sync + 'static) -> Hooked<T> {
        Hooked { inner, hook: Arc::new(hook), refuses_readers: Arc::default() }
    }

    /// Sets whether opening a file for reading fails, as in a process without free descriptors.
    pub(crate) fn refuse_readers(&self, refuses: bool) {
        self.refuses_readers.store(refuses, Ordering::Relaxed);
    }

    fn before(&self, op: Op) -> &T {
        (self.hook)(op);
        &self.inner
    }

    fn wrap(&self, file: SimFile) -> Hooked<SimFile> {
        Hooked { inner: file, hook: Arc::clone(&self.hook), refuses_readers: Arc::default() }
    }
}

impl Disk for Hooked<SimDisk> {
    type File = Hooked<SimFile>;
    type Lock = SimLock;

    fn list(&self) -> io::Result<Vec<String>> {
        self.inner.list()
    }

    fn create(&self, name: &str, mode: WriteMode) -> io::Result<Self::File> {
        Ok(self.wrap(self.before(Op::Create).create(name, mode)?))
    }

    fn open(&self, name: &str, mode: Option<WriteMode>) -> io::Result<Self::File> {
        if mode.is_none() && self.refuses_readers.load(Ordering::Relaxed) {
            return Err(rustix::io::Errno::MFILE.into());
        }
        Ok(self.wrap(self.inner.open(name, mode)?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.before(Op::Rename).rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.before(Op::Remove).remove(name)
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        self.inner.create_dir(name)
    }

    fn sync_subdir(&self, name: &str) -> io::Result<()> {
        self.before(Op::SyncDir).sync_subdir(name)
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.before(Op::SyncDir).sync_dir()
    }

    fn lock(&self, name: &str) -> Result<SimLock, LockError> {
        self.inner.lock(name)
    }

    fn lock_holder(&self, name: &str) -> io::Result<Option<u32>> {
        self.inner.lock_holder(name)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.inner.free_bytes()
    }

    fn random(&self) -> io::Result<u64> {
        self.inner.random()
    }
}

impl DiskFile for Hooked<SimFile> {
    fn len(&self) -> io::Result<u64> {
        self.inner.len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        self.inner.read_at(at, into)
    }

    fn write_vectored_at(&self, at: u64, slices: &mut [IoSlice<'_>]) -> io::Result<()> {
        self.before(Op::Write).write_vectored_at(at, slices)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.before(Op::Sync).sync_data()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.before(Op::Allocate).allocate(len)
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn DiskMap>> {
        self.inner.map(len)
    }
}
