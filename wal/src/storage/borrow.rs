//! Protects borrowed bytes that outlive the [`crate::Wal`] from which they were read.
//!
//! An open log knows its own readers, but not those of an earlier opening, which may even be in
//! another process. So each opening takes a shared `flock` on the directory, which lasts until its
//! writer and its last memory map are dropped. An opening that finds such a lock changes no
//! entry in the files that it has inherited: it removes them instead of reusing or truncating them,
//! and erases a torn write in a copy of the file.
//!
//! The types here appear in hidden methods of [`Disk`] and [`DiskFile`]. Other crates cannot name
//! them, and so can neither call nor override those methods.
#![allow(unreachable_pub, reason = "the types seal methods of public traits")]

use std::any::Any;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::format::segment_name;
use crate::repair::{put_in_place, replacement_name};
use crate::salvage::copy_range;
use crate::storage::disk::{Disk, DiskFile, LockError, RealLock, WriteMode};
use crate::storage::map::{RecordLock, record_lock};

/// An argument that only this crate can pass.
#[derive(Debug)]
pub struct Sealed;

/// The lock that the readers of one opening share.
#[derive(Debug, Default)]
pub struct ReadersLock {
    /// `None` if the directory cannot be locked. Readers then get copies.
    pub(crate) lock: Option<Arc<RealLock>>,
    /// Whether readers of an earlier opening were alive when the lock was taken.
    pub(crate) has_earlier_readers: bool,
}

impl ReadersLock {
    /// The caller must hold the writer's lock, so that no other opening runs between the two calls
    /// of `flock`.
    pub(crate) fn take(dir: &Path) -> io::Result<ReadersLock> {
        let file = File::open(dir)?;
        let is_contended = flock(&file, FlockOperation::NonBlockingLockExclusive) == Err(Errno::WOULDBLOCK);
        if flock(&file, FlockOperation::NonBlockingLockShared).is_err() {
            return Ok(ReadersLock::default());
        }
        Ok(ReadersLock { lock: Some(Arc::new(RealLock { file })), has_earlier_readers: is_contended })
    }
}

/// Keeps a second writer out even if the lock file was deleted: a record lock on the directory,
/// which is independent of the readers' `flock`. Only Linux has it.
#[derive(Debug)]
pub struct WriterMark {
    pub(super) dir: Arc<File>,
}

impl WriterMark {
    /// A directory takes only shared record locks, so this sets one and then looks for others.
    pub(crate) fn set(dir: &Path) -> Result<WriterMark, LockError> {
        let mark = WriterMark { dir: Arc::new(File::open(dir)?) };
        record_lock(&mark.dir, RecordLock::Share);
        if record_lock(&mark.dir, RecordLock::FindOther) { Err(LockError::Held { pid: 0 }) } else { Ok(mark) }
    }
}

impl Drop for WriterMark {
    fn drop(&mut self) {
        // As for `RealLock`: a child process may share the descriptor.
        record_lock(&self.dir, RecordLock::Unlock);
    }
}

/// The permission to map a segment for reads without copying.
#[derive(Debug)]
pub struct BorrowPermit {
    pub(crate) lock: Arc<RealLock>,
    /// A mapping of the same file that readers still borrow from. It is used again, so that kept
    /// bytes cost one mapping for each segment.
    pub(crate) mapping: Option<Arc<dyn Any + Send + Sync>>,
}

/// Durably replaces a segment's file by a copy, so that later writes do not reach existing maps.
pub(crate) fn replace_by_copy<D: Disk>(disk: &D, id: u64) -> io::Result<()> {
    let original = disk.open(&segment_name(id), None)?;
    let name = replacement_name(id);
    disk.remove_unfinished(&name)?;

    let copy = disk.create(&name, WriteMode::Buffered)?;
    copy_range(&original, &copy, 0, original.len()?)?;
    copy.sync_data()?;
    put_in_place(disk, id)
}
