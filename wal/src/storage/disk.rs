//! The storage interface of the log: a directory of files with positional reads and writes, and
//! syncs.
//!
//! [`RealDisk`] is a directory of the operating system; [`crate::sim::SimDisk`] is a simulated one
//! that can lose power.

use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, IoSlice, Read, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;
use rustix::fs::FlockOperation;
use rustix::io::Errno;

use crate::storage::borrow::{BorrowPermit, ReadersLock, Sealed, WriterMark};
#[cfg(target_os = "linux")]
use crate::storage::btrfs;
use crate::storage::direct::{direct_alignment, is_refusal, knows_direct, no_direct};
use crate::storage::file::RealFile;
use crate::storage::inode::names_file;
use crate::storage::owner;
use crate::storage::raw::O_DSYNC;
use crate::storage::sync_watch::watched;

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!(
    "graven-wal knows how to make bytes durable on Linux and macOS only; add this system's way to `RealFile::sync_data`"
);

/// A data directory: all file access of the log goes through it, so that tests can simulate it.
///
/// A log on a [`RealDisk`] lends its readers bytes of its segments. While such bytes are alive, do
/// not write to a segment or truncate it by any other way: by this trait, by a log on your own
/// implementation of it, or by `std::fs`.
pub trait Disk: Clone + Send + Sync + 'static {
    /// A handle for positional reads and writes, returned by [`Disk::create`] and [`Disk::open`].
    type File: DiskFile;
    /// The lock of the directory; dropping it releases the lock.
    type Lock: Send + 'static;

    /// Lists the names of files and directories.
    ///
    /// # Errors
    /// `NotFound` if the directory does not exist, or a disk error.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates an empty file for reading and writing; it must not exist. Its name is durable after
    /// [`Disk::sync_dir`].
    ///
    /// # Errors
    /// `AlreadyExists` if there is such a file, or a disk error.
    fn create(&self, name: &str, mode: WriteMode) -> io::Result<Self::File>;

    /// Opens an existing file: read-only if `mode` is `None`, otherwise also for writing.
    ///
    /// # Errors
    /// `NotFound` if there is no such file, or a disk error.
    fn open(&self, name: &str, mode: Option<WriteMode>) -> io::Result<Self::File>;

    /// Opens a file only for [`DiskFile::give_back`], without preparing it for writes.
    #[doc(hidden)]
    fn open_for_deletion(&self, name: &str) -> io::Result<Self::File> {
        self.open(name, Some(WriteMode::Buffered))
    }

    /// Opens a file only for reads by direct I/O, without preparing it for writes.
    #[doc(hidden)]
    fn open_for_direct_reads(&self, name: &str) -> io::Result<Self::File> {
        self.open(name, Some(WriteMode::Direct))
    }

    /// The length of a file, which may belong to another part of the program.
    ///
    /// # Errors
    /// As [`Disk::open`].
    fn file_len(&self, name: &str) -> io::Result<u64> {
        self.open(name, None)?.len()
    }

    /// Renames a file, replacing an existing one. Durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// A disk error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Durable after [`Disk::sync_dir`].
    ///
    /// # Errors
    /// A disk error.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Durably removes a leftover temporary file, if there is one, before its name is used again.
    ///
    /// The removal is synced, because a power failure can keep any subset of unsynced directory
    /// changes. If a later rename of that name survived but this removal did not, the old,
    /// incomplete file would get the final name.
    ///
    /// # Errors
    /// A disk error.
    fn remove_unfinished(&self, name: &str) -> io::Result<()> {
        match self.remove(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.sync_dir()),
        }
    }

    /// Creates a subdirectory, if it does not exist; files in the subdirectory are named
    /// `directory/file`.
    ///
    /// # Errors
    /// A disk error.
    fn create_dir(&self, name: &str) -> io::Result<()>;

    /// Makes creations, renames and removals in a subdirectory durable.
    ///
    /// # Errors
    /// A disk error.
    fn sync_subdir(&self, name: &str) -> io::Result<()>;

    /// Makes creations, renames and removals durable.
    ///
    /// # Errors
    /// A disk error.
    fn sync_dir(&self) -> io::Result<()>;

    /// Locks the directory exclusively through the lock file `name`. Fails instead of waiting.
    ///
    /// # Errors
    /// [`LockError::Held`] if another process has locked it.
    fn lock(&self, name: &str) -> Result<Self::Lock, LockError>;

    /// The process that holds the lock, if any. Does not lock.
    ///
    /// # Errors
    /// A disk error.
    fn lock_holder(&self, name: &str) -> io::Result<Option<u32>>;

    /// Whether the open `file` was deleted, or `name` refers to a different file. Writes to such a
    /// file succeed, but are lost when the node restarts.
    ///
    /// # Errors
    /// A disk error.
    fn is_unlinked(&self, _name: &str, _file: &Self::File) -> io::Result<bool> {
        Ok(false)
    }

    /// Bytes available to this process on the directory's file system.
    ///
    /// # Errors
    /// A disk error.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Caps the value that [`Disk::free_bytes`] returns, on this handle and its clones. Used when a
    /// quota allows less space than the file system reports. `u64::MAX` removes the cap.
    fn cap_free_bytes(&self, _bytes: u64) {}

    /// An unpredictable random number. Part of this trait so that simulated disks can derive it
    /// from their seed.
    ///
    /// # Errors
    /// If the operating system's random source fails.
    fn random(&self) -> io::Result<u64>;

    #[doc(hidden)]
    fn lock_for_readers(&self, _: Sealed) -> io::Result<ReadersLock> {
        Ok(ReadersLock::default())
    }

    #[doc(hidden)]
    fn mark_writer(&self, _: Sealed) -> Result<Option<WriterMark>, LockError> {
        Ok(None)
    }

    #[doc(hidden)]
    fn is_on_device(&self, _name: &str, _range: Range<u64>, _: Sealed) -> io::Result<bool> {
        Ok(false)
    }
}

/// Removes a file, unless it is missing. Durable after [`Disk::sync_dir`].
pub(crate) fn remove_if_there<D: Disk>(disk: &D, name: &str) -> io::Result<()> {
    match disk.remove(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// An open file with positional I/O; it has no cursor, so threads can share it.
pub trait DiskFile: Send + Sync + 'static {
    /// The length of the file in bytes, including preallocated space.
    ///
    /// # Errors
    /// A disk error.
    fn len(&self) -> io::Result<u64>;

    /// Reads up to `into.len()` bytes; fewer only at the end of the file.
    ///
    /// # Errors
    /// A disk error.
    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize>;

    /// Writes all slices consecutively, beginning at `at`.
    ///
    /// # Errors
    /// A disk error; some bytes may have been written.
    fn write_vectored_at(&self, at: u64, slices: &mut [IoSlice<'_>]) -> io::Result<()>;

    /// Makes everything written to this file durable.
    ///
    /// # Errors
    /// A disk error. Bytes written since the last success may be lost, even if a later sync
    /// succeeds.
    fn sync_data(&self) -> io::Result<()>;

    /// Starts to write the given byte range to the disk without waiting, so that a later
    /// [`DiskFile::sync_data`] has less to do. Only a hint; errors are reported by that sync.
    fn write_back(&self, _at: u64, _len: u64) {}

    /// Protects the file's content while this handle is open, even if the file is removed:
    /// [`DiskFile::give_back`] on another handle then does not truncate the file.
    ///
    /// # Errors
    /// `NotFound` if the file was removed already.
    fn hold(&self) -> io::Result<()> {
        Ok(())
    }

    /// Truncates a removed file to the length `from`, to free disk space. Does nothing if another
    /// handle protects the file with [`DiskFile::hold`]. Returns whether it truncated the file.
    fn give_back(&self, _from: u64) -> bool {
        false
    }

    /// Allocates space so that the file has at least `len` bytes; new bytes are zero.
    ///
    /// # Errors
    /// `StorageFull` if the disk is full, or another disk error.
    fn allocate(&self, len: u64) -> io::Result<()>;

    /// Allocates the holes that a sparse copy has left in a file that is open for writing. Returns
    /// the number of bytes that still lack blocks, because the disk has no room for them.
    ///
    /// Each start calls this for every reserve and writable segment, so it needs no sync.
    ///
    /// # Errors
    /// A disk error other than a lack of room.
    #[doc(hidden)]
    fn allocate_holes(&self) -> io::Result<u64> {
        Ok(0)
    }

    /// Whether the file was opened with [`WriteMode::Direct`], but writes through the page cache.
    #[doc(hidden)]
    fn ignores_direct_mode(&self) -> bool {
        false
    }

    /// Shortens a file of reserved space, such as a spare segment, to `len` bytes.
    #[doc(hidden)]
    fn shorten_reserve(&self, _len: u64, _: Sealed) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Gives read access to the file's first `len` bytes, also to those that are written later.
    ///
    /// The map of a [`RealFile`] returns copies, which no later write changes. Bytes that cannot be
    /// read, or lie beyond the file's end, are zeros; [`DiskMap::load`] reports such pages.
    ///
    /// # Errors
    /// A disk error.
    fn map(&self, len: u64) -> io::Result<Arc<dyn DiskMap>>;

    #[doc(hidden)]
    fn map_borrowed(&self, len: u64, _: BorrowPermit) -> io::Result<Arc<dyn DiskMap>> {
        self.map(len)
    }

    /// Whether [`DiskFile::len`] is 0. A preallocated file is not empty.
    ///
    /// # Errors
    /// A disk error.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Writes all of `bytes` at file position `at`; there are no short writes.
    ///
    /// # Errors
    /// A disk error; some bytes may have been written.
    fn write_at(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_vectored_at(at, &mut [IoSlice::new(bytes)])
    }

    /// Reads exactly `into.len()` bytes at file position `at`.
    ///
    /// # Errors
    /// `UnexpectedEof` if the file is too short, or a disk error.
    fn read_exact_at(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        if self.read_at(at, into)? == into.len() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}

/// A read-only memory map of a file that is still being written.
///
/// Callers read only bytes that are completely written; written bytes never change again.
pub trait DiskMap: Send + Sync + 'static {
    /// The bytes `from..to`, without copying if possible. `written` is the length of the file's
    /// immutable prefix, and `to` must not exceed it.
    fn slice(&self, from: u64, to: u64, written: u64) -> Bytes;

    /// Fills `into` with the bytes at file position `at`. Cheaper than [`DiskMap::slice`] for a few
    /// bytes, such as a record's header. `written` is the length of the file's immutable prefix.
    fn copy(&self, at: u64, into: &mut [u8], written: u64);

    /// Loads the bytes `from..to` into memory, so that later reads do not wait for the disk.
    fn populate(&self, from: u64, to: u64);

    /// Loads the bytes `from..to` into memory, returning an error for a bad block. Call this method
    /// before accessing mapped bytes: touching an unreadable mapped byte kills the process with
    /// SIGBUS.
    ///
    /// # Errors
    /// A disk error. [`is_unreadable`] tells whether the bytes are damaged.
    fn load(&self, from: u64, to: u64) -> io::Result<()> {
        self.populate(from, to);
        Ok(())
    }

    /// Whether the bytes `from..to` are in the page cache. On Linux, `mincore` always answers yes
    /// for a file that this process has no permission to write.
    fn is_resident(&self, from: u64, to: u64) -> bool;

    /// A weak reference that stays alive as long as this memory map exists, or any bytes borrowed
    /// from the map exist.
    fn lease(&self) -> Lease;

    /// Whether all bytes borrowed from this memory map have been dropped. The caller must own the
    /// only reference to the map.
    fn is_unborrowed(&mut self) -> bool;

    #[doc(hidden)]
    fn read_unmapped(&self, _from: u64, _to: u64, _: Sealed) -> Option<io::Result<Bytes>> {
        None
    }
}

/// A weak reference to a memory map. Its strong count drops to zero once no reader can access the
/// mapped bytes.
pub type Lease = Weak<dyn std::any::Any + Send + Sync>;

/// How writes to a file reach the disk; chosen when the file is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WriteMode {
    /// Through the page cache; durable after a sync.
    #[default]
    Buffered,
    /// Durable when the write returns (`O_DSYNC`).
    Durable,
    /// Without the page cache (`O_DIRECT`); durable after a sync. Position, length and memory
    /// address of each write must be multiples of [`DIRECT_BYTES`].
    ///
    /// On btrfs, [`RealDisk`] uses the page cache instead, because direct writes can leave that
    /// file system unmountable after a power cut.
    Direct,
}

/// The block size of direct I/O. This size suffices for common devices; smaller writes would force
/// some devices into a read-modify-write. If a file needs larger blocks, direct I/O counts as
/// unsupported for it.
pub const DIRECT_BYTES: u64 = 4096;

/// Why [`Disk::lock`] failed: contention, or an I/O error.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// The lock file is held already, usually by a node that is running on this directory.
    #[error("locked by process {pid}")]
    Held {
        /// The process that holds the lock; 0 if unknown.
        pid: u32,
    },
    /// The lock file could not be opened, locked or written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The [`Disk`] used in production: a directory in the operating system's file system.
#[derive(Debug, Clone)]
pub struct RealDisk {
    path: Arc<PathBuf>,
    pub(crate) absolute: Arc<PathBuf>,
    /// See [`Disk::cap_free_bytes`].
    free_bytes_max: Arc<AtomicU64>,
    /// The directory, while a log is open in it. It is synced if the process has no descriptor
    /// left.
    open_dir: Arc<Mutex<Weak<File>>>,
}

impl RealDisk {
    /// Creates a handle for the directory at `path`, which need not exist yet. A relative path is
    /// resolved now, so that a later change of the working directory has no effect.
    #[must_use]
    pub fn open(path: impl Into<PathBuf>) -> RealDisk {
        let path = path.into();
        // This fails for an empty path or a deleted working directory, as the first access will.
        let absolute = std::path::absolute(&path).unwrap_or_else(|_| path.clone());
        RealDisk {
            path: Arc::new(path),
            absolute: Arc::new(absolute),
            free_bytes_max: Arc::new(u64::MAX.into()),
            open_dir: Arc::default(),
        }
    }

    /// The path as it was passed to [`RealDisk::open`], not canonicalised.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    fn open_dir(&self) -> MutexGuard<'_, Weak<File>> {
        self.open_dir.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn options(mode: WriteMode) -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(true).write(true).mode(0o644);
        match mode {
            WriteMode::Buffered => {}
            WriteMode::Durable => {
                options.custom_flags(O_DSYNC);
            }
            #[cfg(target_os = "linux")]
            WriteMode::Direct => {
                options.custom_flags(rustix::fs::OFlags::DIRECT.bits() as i32);
            }
            #[cfg(not(target_os = "linux"))]
            WriteMode::Direct => {}
        }
        options
    }

    /// Returns an error of kind `Unsupported` for direct I/O on a file system that does not support
    /// it.
    fn check_direct(&self, mode: WriteMode) -> io::Result<()> {
        if mode == WriteMode::Direct && !knows_direct(&self.absolute)? {
            return Err(no_direct());
        }
        Ok(())
    }

    /// Opens an existing file with `options`, which must be those of `mode`.
    fn open_with(&self, name: &str, mode: WriteMode, options: &OpenOptions) -> io::Result<File> {
        self.check_direct(mode)?;
        match options.open(self.absolute.join(name)) {
            Err(error) if mode == WriteMode::Direct && is_refusal(&error) => Err(no_direct()),
            Ok(file) if mode == WriteMode::Direct && direct_alignment(&file) > DIRECT_BYTES => Err(no_direct()),
            opened => opened,
        }
    }

    /// Wraps a file that may be written, and that was opened with the options of `mode`.
    fn writable(file: File, mode: WriteMode) -> io::Result<RealFile> {
        #[cfg(target_os = "linux")]
        if mode == WriteMode::Direct {
            btrfs::write_through_cache(&file)?;
        }
        Ok(RealFile::new(file, mode))
    }

    fn holder(file: &File) -> u32 {
        let mut text = String::new();
        let mut from = file;
        // The lock holder may not have written its process id yet; return 0 for unknown.
        let read = from.rewind().and_then(|()| from.take(32).read_to_string(&mut text));
        read.ok().and_then(|_| text.trim().parse().ok()).unwrap_or(0)
    }
}

/// A locked lock file. Dropping it releases the lock.
#[derive(Debug)]
pub struct RealLock {
    pub(crate) file: File,
}

impl Drop for RealLock {
    fn drop(&mut self) {
        // Unlock explicitly: a child process being spawned by another thread shares the descriptor
        // until `exec`, so closing alone could leave the log locked.
        let _ = rustix::fs::flock(&self.file, FlockOperation::Unlock);
    }
}

impl Disk for RealDisk {
    type File = RealFile;
    type Lock = RealLock;

    fn list(&self) -> io::Result<Vec<String>> {
        let names =
            std::fs::read_dir(&*self.absolute)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.collect()
    }

    fn create(&self, name: &str, mode: WriteMode) -> io::Result<RealFile> {
        self.check_direct(mode)?;
        let file = owner::create_new(&self.absolute.join(name), &Self::options(mode))?;
        #[cfg(target_os = "linux")]
        btrfs::overwrite_in_place(&file);
        Self::writable(file, mode)
    }

    fn open(&self, name: &str, mode: Option<WriteMode>) -> io::Result<RealFile> {
        let Some(mode) = mode else {
            return Ok(RealFile::new(File::open(self.absolute.join(name))?, WriteMode::Buffered));
        };

        let file = self.open_with(name, mode, &Self::options(mode))?;
        #[cfg(target_os = "linux")]
        crate::storage::xfs::unshare(&file);
        Self::writable(file, mode)
    }

    fn open_for_deletion(&self, name: &str) -> io::Result<RealFile> {
        // On XFS, `open` would first copy all blocks that the file shares with another.
        let file = Self::options(WriteMode::Buffered).open(self.absolute.join(name))?;
        Ok(RealFile::new(file, WriteMode::Buffered))
    }

    fn open_for_direct_reads(&self, name: &str) -> io::Result<RealFile> {
        let file = self.open_with(name, WriteMode::Direct, Self::options(WriteMode::Direct).write(false))?;
        Ok(RealFile::new(file, WriteMode::Direct))
    }

    #[cfg(target_os = "linux")]
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        // A refused rename has changed nothing, so it can be repeated on any file system.
        btrfs::retry_on_quota(|| std::fs::rename(self.absolute.join(from), self.absolute.join(to)))
    }

    #[cfg(not(target_os = "linux"))]
    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.absolute.join(from), self.absolute.join(to))
    }

    fn file_len(&self, name: &str) -> io::Result<u64> {
        // Closing any descriptor of a file releases the process's POSIX locks on it, on which
        // databases such as SQLite rely. So the file is not opened.
        Ok(std::fs::metadata(self.absolute.join(name))?.len())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.absolute.join(name))
    }

    fn create_dir(&self, name: &str) -> io::Result<()> {
        match owner::create_dir(&self.absolute.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    fn sync_subdir(&self, name: &str) -> io::Result<()> {
        File::open(self.absolute.join(name))?.sync_all()
    }

    fn sync_dir(&self) -> io::Result<()> {
        // Prefer a new descriptor: an error is reported only once for each, and threads share the
        // open one.
        let dir = match File::open(&*self.absolute) {
            Err(error) if lacks_descriptors(&error) => self.open_dir().upgrade().ok_or(error)?,
            opened => Arc::new(opened?),
        };
        watched(|| dir.sync_all())
    }

    fn lock(&self, name: &str) -> Result<RealLock, LockError> {
        let file = owner::open_or_create(&self.absolute.join(name), &Self::options(WriteMode::Buffered))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(Errno::WOULDBLOCK) => return Err(LockError::Held { pid: Self::holder(&file) }),
            Err(error) => return Err(io::Error::from(error).into()),
        }

        let mut lock = RealLock { file };
        let noted =
            lock.file.set_len(0).and_then(|()| lock.file.write_all(format!("{}\n", std::process::id()).as_bytes()));
        match noted {
            // If the disk is too full to store the process id, continue: the lock is held anyway,
            // and a full disk must not keep a node from starting.
            Err(error) if is_full(&error) => {}
            noted => noted?,
        }
        Ok(lock)
    }

    fn lock_holder(&self, name: &str) -> io::Result<Option<u32>> {
        let file = match File::open(self.absolute.join(name)) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => {
                drop(RealLock { file });
                Ok(None)
            }
            Err(Errno::WOULDBLOCK) => Ok(Some(Self::holder(&file))),
            Err(error) => Err(error.into()),
        }
    }

    fn is_unlinked(&self, name: &str, file: &RealFile) -> io::Result<bool> {
        match names_file(&self.absolute.join(name), &file.file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
            is_named => Ok(!is_named?),
        }
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(&*self.absolute)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize).min(self.free_bytes_max.load(Ordering::Relaxed)))
    }

    fn cap_free_bytes(&self, bytes: u64) {
        self.free_bytes_max.store(bytes, Ordering::Relaxed);
    }

    fn random(&self) -> io::Result<u64> {
        let mut number = [0; 8];
        match File::open("/dev/urandom") {
            // The standard library keys its hashers from the same source, without a descriptor.
            Err(error) if lacks_descriptors(&error) => return Ok(RandomState::new().hash_one(std::process::id())),
            opened => opened?.read_exact(&mut number)?,
        }
        Ok(u64::from_ne_bytes(number))
    }

    fn lock_for_readers(&self, _: Sealed) -> io::Result<ReadersLock> {
        ReadersLock::take(&self.absolute)
    }

    fn mark_writer(&self, _: Sealed) -> Result<Option<WriterMark>, LockError> {
        let mark = WriterMark::set(&self.absolute)?;
        *self.open_dir() = Arc::downgrade(&mark.dir);
        Ok(Some(mark))
    }

    fn is_on_device(&self, name: &str, range: Range<u64>, _: Sealed) -> io::Result<bool> {
        crate::storage::space_wait::is_on_device(self, name, range)
    }
}

/// Whether this error means that the disk, or the quota, is full.
#[must_use]
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether this error means that the process or the system has too many open files.
pub(crate) fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Whether a read error means that the data on the disk is lost or corrupt, such as `EIO` or a file
/// system checksum failure. Other errors, like a lack of memory, may be temporary.
#[must_use]
pub fn is_unreadable(error: &io::Error) -> bool {
    let Some(number) = error.raw_os_error() else { return error.kind() == io::ErrorKind::Other };
    let known = [Errno::IO, Errno::NODATA, Errno::ILSEQ, Errno::BADMSG];
    #[cfg(target_os = "linux")]
    let known = [known.as_slice(), &[Errno::UCLEAN, Errno::REMOTEIO]].concat();
    known.iter().any(|known| known.raw_os_error() == number)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A child process between `fork` and `exec` shares its parent's descriptors. The child's
    /// descriptor must not keep the lock held. In this test, a duplicated descriptor simulates the
    /// child.
    #[test]
    fn a_lock_is_free_when_dropped_though_another_process_has_its_file() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let disk = RealDisk::open(dir.path());
        let lock = disk.lock("lock").expect("lock is free");
        let _forked = lock.file.try_clone().expect("duplicated descriptor");
        assert!(matches!(disk.lock("lock"), Err(LockError::Held { pid }) if pid == std::process::id()));
        assert_eq!(disk.lock_holder("lock").expect("readable"), Some(std::process::id()));
        drop(lock);
        assert_eq!(disk.lock_holder("lock").expect("readable"), None);
        disk.lock("lock").expect("lock is released");
    }
}
