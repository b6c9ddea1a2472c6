//! A write-ahead log for any program: numbered items, group commit, exact trims and truncations.
//!
//! An item is a record of a [`Wal`](crate::Wal), and its number is the record's offset.
//!
//! | file | job |
//! |---|---|
//! | `batch` | encodes items as entries |
//! | `queue` | orders the calls, and decides which thread writes |
//! | `pending` | hands a result to the callers that wait for it |
//! | `writer` | carries out a call on the log |
//! | `state` | the file with the front, the metadata and an unfinished truncation |
//! | `contents`, `iter` | what readers see |
//! | `salvage` | keeps the intact items after damage |

mod batch;
mod contents;
mod error;
mod iter;
mod pending;
mod queue;
pub(crate) mod salvage;
pub(crate) mod state;
mod writer;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Duration;

use bytes::Bytes;

use self::batch::Batch;
use self::contents::Contents;
pub use self::error::JournalError;
pub use self::iter::Items;
pub use self::pending::Pending;
use self::queue::Queue;
use self::state::METADATA_BYTES_MAX;
use self::writer::{Operation, Writer};
use crate::error::OpenError;
use crate::inspect;
use crate::open::{io_at, list_segments};
use crate::storage::disk::{Disk, RealDisk};
use crate::types::{Counters, Identity, Options, RecoveryReport, SyncMethod, WalStats};
use crate::writer::create::remove_unused;
use crate::writer::standalone::{create_directory, open_or_create};

/// A durable sequence of byte strings, called items, which are numbered from 0.
///
/// Clones share one journal, and concurrent appends share their syncs. All changes are atomic, are
/// durable when they return, and take effect in the order of the calls. Readers see only durable
/// items. The journal owns one thread, and a second one while it deletes a file. Dropping the last
/// clone [closes](Journal::close) it.
///
/// Every method that returns a `Result` fails with [`JournalError::Closed`] after a close. Every
/// change fails with [`JournalError::Failed`] after a disk error.
pub struct Journal<D: Disk = RealDisk> {
    inner: Arc<Inner<D>>,
}

struct Inner<D: Disk> {
    queue: Arc<Queue<D>>,
    contents: Arc<Contents>,
    thread: Mutex<Option<JoinHandle<Result<(), JournalError>>>>,
    thread_id: ThreadId,
    process_id: u32,
    recovery: RecoveryReport,
    unallocated_bytes: u64,
    counters: Arc<Counters>,
}

impl Journal {
    /// Opens and recovers the journal in `dir`. Creates it, with its parents, if `dir` is missing
    /// or empty.
    ///
    /// # Errors
    /// [`JournalError::Open`] if `dir` is locked or holds something else, or if `options` are
    /// invalid or do not sync. [`JournalError::Damaged`]. [`JournalError::DiskFull`] if a new
    /// journal has no room for two segments; its files are then removed.
    pub fn open(dir: impl AsRef<Path>, options: Options) -> Result<Journal, JournalError> {
        let dir = dir.as_ref();
        Journal::start(RealDisk::open(dir), dir, options, || create_with_parents(&std::path::absolute(dir)?))
    }
}

impl<D: Disk> Journal<D> {
    /// Like [`Journal::open`], on another [`Disk`] such as [`crate::sim::SimDisk`]. Errors give
    /// `name` as the path.
    ///
    /// # Errors
    /// As [`Journal::open`].
    pub fn open_on(disk: D, name: impl AsRef<Path>, options: Options) -> Result<Journal<D>, JournalError> {
        Journal::start(disk, name.as_ref(), options, || Ok(()))
    }

    fn start(
        disk: D,
        path: &Path,
        options: Options,
        create_directory: impl FnOnce() -> io::Result<()>,
    ) -> Result<Journal<D>, JournalError> {
        let is_new = matches!(list_segments(&disk), Err(OpenError::Missing | OpenError::Empty));
        let started = Journal::try_start(&disk, path, options, create_directory);

        if is_new && matches!(started, Err(JournalError::DiskFull { .. })) {
            // Best effort: the next opening completes what is left.
            let _ = remove_unused(&disk, &[state::UNFINISHED_NAME, state::FILE_NAME]);
        }
        started
    }

    fn try_start(
        disk: &D,
        path: &Path,
        options: Options,
        create_directory: impl FnOnce() -> io::Result<()>,
    ) -> Result<Journal<D>, JournalError> {
        let refused = |cause| JournalError::of_open(path, cause);
        if options.sync == SyncMethod::UnsafeNone {
            return Err(refused(OpenError::Config { setting: "sync", why: "a journal needs a method that syncs" }));
        }

        let is_other_log = || inspect::identity(disk).is_ok_and(|identity| !identity.is_journal());
        let opened = match open_or_create(disk.clone(), IDENTITY, options, create_directory) {
            Err(OpenError::WrongCluster { .. }) if is_other_log() => Err(OpenError::WrongKind),
            opened => opened,
        };
        let wal = opened.map_err(refused)?;
        wal.reader().read_past_damage();

        let segment_bytes = wal.segment_bytes();
        let counters = wal.counters();
        let mut recovery = wal.recovery().clone();
        let contents = Arc::new(Contents::new(path, wal.reader()));
        let writer = Writer::recover(wal, Arc::clone(&contents), &mut recovery)?;
        let unallocated_bytes = writer.unallocated_bytes();

        let queue = Arc::new(Queue::new(path, writer, segment_bytes));
        let served = Arc::clone(&queue);
        let spawned = thread::Builder::new().name("graven-journal".to_owned()).spawn(move || served.serve());
        let thread = spawned.map_err(io_at("start a thread for", 0, 0)).map_err(refused)?;

        let process_id = std::process::id();
        let thread_id = thread.thread().id();
        let thread = Mutex::new(Some(thread));
        let inner = Inner { queue, contents, thread, thread_id, process_id, recovery, unallocated_bytes, counters };
        Ok(Journal { inner: Arc::new(inner) })
    }

    /// Appends an item of 0 to 16 MiB, and returns its number once it is durable.
    ///
    /// # Errors
    /// As [`Journal::append_batch`].
    pub fn append(&self, item: impl AsRef<[u8]>) -> Result<u64, JournalError> {
        Ok(self.append_batch([item])?.start)
    }

    /// Appends all of `items` or none, and returns their consecutive numbers once they are durable.
    ///
    /// A batch has at most 16 MiB and 2,097,152 items. An empty batch only waits for earlier calls.
    ///
    /// # Errors
    /// [`JournalError::TooLarge`], [`JournalError::DiskFull`] or
    /// [`JournalError::OutOfDescriptors`], and nothing was appended.
    pub fn append_batch(&self, items: impl IntoIterator<Item: AsRef<[u8]>>) -> Result<Range<u64>, JournalError> {
        let batch = Batch::encode(items, self.path())?;
        self.call(Operation::Append(vec![batch]))
    }

    /// Queues a batch like [`Journal::append_batch`], without waiting for the disk. The batch is
    /// appended even if the result is dropped.
    ///
    /// While 64 MiB are queued, the result is [`JournalError::QueueFull`] at once. A refused batch
    /// takes no numbers, and does not stop later batches. Use [`Journal::submit_at`] for batches
    /// that depend on each other.
    pub fn submit(&self, items: impl IntoIterator<Item: AsRef<[u8]>>) -> Pending {
        let batch = self.inner.check_process().and_then(|()| Batch::encode(items, self.path()));
        batch.map_or_else(Pending::refused, |batch| self.inner.queue.submit(batch))
    }

    /// Like [`Journal::submit`], but appends the batch only if its first item gets `number`. So a
    /// refused batch also stops the batches that were numbered to follow it.
    ///
    /// The number is compared when the batch's turn comes, even if the batch is empty. A mismatch
    /// gives [`JournalError::WrongNumber`], changes nothing, and fails no other batch.
    pub fn submit_at(&self, number: u64, items: impl IntoIterator<Item: AsRef<[u8]>>) -> Pending {
        let batch = self.inner.check_process().and_then(|()| Batch::encode(items, self.path()));
        batch.map_or_else(Pending::refused, |batch| self.inner.queue.submit(batch.at(number)))
    }

    /// The numbers of the items that are durable and not trimmed.
    #[must_use]
    pub fn range(&self) -> Range<u64> {
        self.inner.contents.range()
    }

    /// Returns a verified copy of an item.
    ///
    /// # Errors
    /// [`JournalError::Trimmed`] or [`JournalError::BeyondEnd`] outside [`Journal::range`];
    /// [`JournalError::Damaged`].
    pub fn get(&self, number: u64) -> Result<Bytes, JournalError> {
        self.inner.contents.get(number)
    }

    /// Iterates over verified copies of the items from `from` to the durable end at the time of
    /// this call. See [`Items`] for its errors.
    pub fn iter(&self, from: u64) -> Items {
        Items::new(Arc::clone(&self.inner.contents), from)
    }

    /// Waits until the durable end is beyond item `number`. Returns false after `timeout`.
    ///
    /// # Errors
    /// If the journal is closed, or fails before the item arrives.
    pub fn wait_for(&self, number: u64, timeout: Duration) -> Result<bool, JournalError> {
        self.inner.check_may_block()?;
        self.inner.contents.wait_for(number, timeout)
    }

    /// Removes the items before `number`; does nothing if there are none. Works on a full disk.
    /// Segments without a remaining item are deleted in the background.
    ///
    /// # Errors
    /// [`JournalError::BeyondEnd`], and nothing has changed.
    pub fn trim_before(&self, number: u64) -> Result<(), JournalError> {
        self.call(Operation::Trim(number)).map(drop)
    }

    /// Removes item `number` and all later items, so that the next item gets `number`. Works on a
    /// full disk, but their space is freed only by a later trim.
    ///
    /// # Errors
    /// [`JournalError::Trimmed`], [`JournalError::BeyondEnd`] or [`JournalError::Damaged`], and
    /// nothing has changed.
    pub fn truncate_from(&self, number: u64) -> Result<(), JournalError> {
        self.call(Operation::Truncate(number)).map(drop)
    }

    /// Removes all items, and keeps the metadata. The next item gets `number`, which may be lower
    /// than before. Works on a full disk.
    ///
    /// # Errors
    /// [`JournalError::TooLarge`] for a number of 2^63 or more, and nothing has changed.
    pub fn reset(&self, number: u64) -> Result<(), JournalError> {
        self.call(Operation::Reset(number)).map(drop)
    }

    /// Replaces the program's own bytes beside the items, such as a vote. Works on a full disk.
    ///
    /// # Errors
    /// [`JournalError::TooLarge`] above 64 KiB, and nothing has changed.
    pub fn set_metadata(&self, metadata: impl AsRef<[u8]>) -> Result<(), JournalError> {
        let metadata = metadata.as_ref();
        if metadata.len() > METADATA_BYTES_MAX {
            return Err(JournalError::too_large(self.path(), "the bytes of the metadata", METADATA_BYTES_MAX as u64));
        }
        self.call(Operation::SetMetadata(Bytes::copy_from_slice(metadata))).map(drop)
    }

    /// The durable metadata; empty if it was never set.
    #[must_use]
    pub fn metadata(&self) -> Bytes {
        self.inner.contents.metadata()
    }

    /// What the recovery cut, rewrote or found damaged when the journal was opened. `torn_bytes`
    /// includes the intact part of an unfinished batch.
    #[must_use]
    pub fn recovery(&self) -> &RecoveryReport {
        &self.inner.recovery
    }

    /// The reserved bytes that a sparse copy had lost, and that the disk had no room for when the
    /// journal was opened. Unless this is 0, a full disk can make the journal fail: free more than
    /// that, and open it again.
    #[must_use]
    pub fn unallocated_bytes(&self) -> u64 {
        self.inner.unallocated_bytes
    }

    /// Statistics of the segments since the journal was opened, such as syncs and bytes on disk.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        self.inner.counters.load()
    }

    /// Finishes the queued calls and unlocks the directory. All clones and iterators then get
    /// [`JournalError::Closed`].
    ///
    /// # Errors
    /// [`JournalError::Failed`]. The directory is unlocked all the same.
    pub fn close(&self) -> Result<(), JournalError> {
        self.inner.close()
    }

    fn call(&self, operation: Operation) -> Result<Range<u64>, JournalError> {
        self.inner.check_may_block()?;
        self.inner.queue.call(operation)
    }

    fn path(&self) -> &Path {
        &self.inner.contents.path
    }
}

impl<D: Disk> Inner<D> {
    /// A forked process has the journal's files, but not its thread.
    fn check_process(&self) -> Result<(), JournalError> {
        if std::process::id() != self.process_id {
            return Err(JournalError::WrongThread { path: self.contents.path.clone(), place: "in a forked process" });
        }
        Ok(())
    }

    /// Wakers run on the journal's thread, and can poll or drop a task there.
    fn check_may_block(&self) -> Result<(), JournalError> {
        if thread::current().id() == self.thread_id {
            return Err(JournalError::WrongThread {
                path: self.contents.path.clone(),
                place: "in a waker, except to submit",
            });
        }
        self.check_process()
    }

    fn close(&self) -> Result<(), JournalError> {
        self.check_process()?;
        self.queue.close();
        self.check_may_block()?;

        // The guard makes concurrent calls wait until the directory is unlocked.
        let mut thread = lock(&self.thread);
        let path = &self.contents.path;
        let thread = thread.take().ok_or_else(|| JournalError::closed(path))?;
        thread.join().unwrap_or_else(|_| Err(JournalError::panicked(path)))
    }
}

impl<D: Disk> Drop for Inner<D> {
    fn drop(&mut self) {
        // An error loses nothing that was acknowledged.
        let _ = self.close();
    }
}

impl<D: Disk> Clone for Journal<D> {
    fn clone(&self) -> Journal<D> {
        Journal { inner: Arc::clone(&self.inner) }
    }
}

impl<D: Disk> std::fmt::Debug for Journal<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Journal").field("path", &self.path()).field("range", &self.range()).finish()
    }
}

impl Identity {
    /// Whether the log belongs to a [`Journal`].
    #[must_use]
    pub fn is_journal(&self) -> bool {
        self.incarnation == IDENTITY.incarnation
    }
}

fn create_with_parents(dir: &Path) -> io::Result<()> {
    if let Some(parent) = dir.parent().filter(|parent| !parent.exists()) {
        create_with_parents(parent)?;
    }
    create_directory(dir)
}

/// Ignores poisoning: no update under the journal's locks can be left half done.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

const JOURNAL_ID: u128 = u128::from_be_bytes(*b"a graven journal");
/// The options can override the cluster and the node, so the incarnation marks a journal.
const IDENTITY: Identity = Identity { cluster: JOURNAL_ID, node: 1, incarnation: JOURNAL_ID };
