//! The readable bytes of the segments, through memory maps.
//!
//! The active segment is mapped through the writer's descriptor, because on overlay file systems
//! another descriptor may show stale content. Sealed segments are mapped on demand, at most
//! [`MAPS_MAX`] at a time, because a log may have more segments than `vm.max_map_count` allows.
//!
//! Touching a mapped byte that the disk cannot read raises SIGBUS. So [`Source`] first loads the
//! bytes with a call that can return an error. One risk remains: a loaded page may be evicted
//! before it is touched, and then be unreadable.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use bytes::Bytes;

use crate::error::{Damage, ReadError, SegmentId};
use crate::reader::scrub::Files;
use crate::storage::borrow::{BorrowPermit, ReadersLock, Sealed};
use crate::storage::disk::{DiskFile, DiskMap, Lease, is_unreadable};

/// Maximum number of sealed segments in the cache of memory maps. An evicted map lives on while
/// readers borrow from it. If more segments than this are being read at once, some readers must map
/// their segment again for every read.
const MAPS_MAX: usize = 8;

/// Read-ahead size after a seek. It is small, because often only a record header is read.
const SEEK_READ_AHEAD_BYTES: u64 = 8 << 10;
/// Read-ahead size for sequential reads. It matches the batch size in which a client's subscription
/// reads the log.
const READ_ON_BYTES: u64 = 64 << 10;

/// The damage message for a read that failed with a media error such as `EIO`.
pub(crate) const UNREADABLE: &str = "the disk cannot read it";

/// The readers' handle to one segment: its memory map, and how much of the segment is written.
pub(crate) struct View {
    pub(crate) id: u64,
    pub(crate) salt: u64,
    capacity: u64,
    /// The write position in the file. Bytes before this position never change, so readers may
    /// borrow them.
    pub(crate) written: AtomicU64,
    maps: Arc<Maps>,
    map: Mutex<OpenMap>,
}

#[derive(Default)]
struct OpenMap {
    current: Option<Arc<dyn DiskMap>>,
    /// Weak references to closed maps of this segment that readers may still borrow from.
    borrowed: Vec<Lease>,
    /// Whether the segment has left the index, so that its name may belong to another file.
    is_released: bool,
}

/// Cache that limits how many sealed segments are mapped at once.
pub(crate) struct Maps {
    files: Box<dyn Files>,
    /// The mapped segments, in the order in which they were mapped.
    open: Mutex<VecDeque<Weak<View>>>,
    /// Unset during recovery, and dead once the writer is dropped. New maps then return copies.
    writer: OnceLock<Weak<ReadersLock>>,
}

impl Maps {
    pub(crate) fn new(files: Box<dyn Files>) -> Arc<Maps> {
        Arc::new(Maps { files, open: Mutex::default(), writer: OnceLock::new() })
    }

    /// Lets readers borrow from new maps for as long as the writer keeps `lock`.
    pub(crate) fn allow_borrowing(&self, lock: &Arc<ReadersLock>) {
        self.writer.get_or_init(|| Arc::downgrade(lock));

        let copying = std::mem::take(&mut *self.open.lock().unwrap_or_else(PoisonError::into_inner));
        for view in copying.iter().filter_map(Weak::upgrade) {
            view.close_map();
        }
    }

    /// Maps a segment's file. `borrowed` has the earlier maps of that file.
    pub(crate) fn map(&self, file: &dyn DiskFile, len: u64, borrowed: &[Lease]) -> io::Result<Arc<dyn DiskMap>> {
        // If the writer is alive now, no later opening can have reused the file before it was
        // opened.
        let writer = self.writer.get().and_then(Weak::upgrade);
        match writer.and_then(|writer| writer.lock.clone()) {
            Some(lock) => {
                file.map_borrowed(len, BorrowPermit { lock, mapping: borrowed.iter().find_map(Weak::upgrade) })
            }
            None => file.map(len),
        }
    }

    fn open_file(&self, segment: u64) -> io::Result<Box<dyn DiskFile>> {
        self.files.open(segment).map_err(|cause| {
            let is_closed = self.writer.get().is_some_and(|writer| writer.strong_count() == 0);
            if is_closed && cause.kind() == io::ErrorKind::NotFound {
                // This is no damage: a later opening may have released the segment.
                return io::Error::new(
                    io::ErrorKind::NotConnected,
                    "it was deleted after this reader's log was closed",
                );
            }
            cause
        })
    }

    pub(crate) fn files(&self) -> &dyn Files {
        &*self.files
    }

    /// Registers a newly mapped segment, and closes the oldest map if the cache is full.
    fn note(&self, view: &Arc<View>) {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        open.push_back(Arc::downgrade(view));
        let oldest = if open.len() > MAPS_MAX { open.pop_front() } else { None };
        drop(open);
        if let Some(oldest) = oldest.and_then(|oldest| oldest.upgrade()) {
            oldest.close_map();
        }
    }
}

impl View {
    pub(crate) fn new(id: u64, salt: u64, capacity: u64, written: u64, maps: &Arc<Maps>) -> View {
        View { id, salt, capacity, written: AtomicU64::new(written), maps: Arc::clone(maps), map: Mutex::default() }
    }

    pub(crate) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    fn lock(&self) -> MutexGuard<'_, OpenMap> {
        self.map.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the memory map of the active segment. The map stays open until [`View::take_map`] or
    /// [`View::close_map`].
    pub(crate) fn set_map(&self, map: Arc<dyn DiskMap>) {
        self.lock().current = Some(map);
    }

    /// Removes and returns the segment's memory map. The next reader then maps the segment's file
    /// again.
    pub(crate) fn take_map(&self) -> Option<Arc<dyn DiskMap>> {
        self.lock().current.take()
    }

    /// Drops this view's reference to the segment's map. The file stays mapped until the last
    /// reader that borrows from the map is gone.
    pub(crate) fn close_map(&self) {
        let mut open = self.lock();
        let closed = open.current.take();
        open.borrowed.retain(|lease| lease.strong_count() > 0);
        if let Some(closed) = closed {
            let lease = closed.lease();
            drop(closed);
            if lease.strong_count() > 0 && !open.borrowed.iter().any(|known| known.ptr_eq(&lease)) {
                open.borrowed.push(lease);
            }
        }
    }

    /// Closes this handle after its segment was removed from the log's index. Returns weak
    /// references that stay alive as long as any reader can still read the segment's file.
    pub(crate) fn release(self: Arc<View>) -> Vec<Lease> {
        let view: Arc<dyn std::any::Any + Send + Sync> = Arc::clone(&self) as _;
        let lease = Arc::downgrade(&view);
        drop(view);

        self.lock().is_released = true;
        self.close_map();
        let mut leases = self.lock().borrowed.clone();
        match Arc::into_inner(self) {
            // This was the last reference to the segment's `View`. Close the memory map a second
            // time, because a reader may have mapped the file again in the meantime.
            Some(view) => {
                view.close_map();
                leases.clone_from(&view.lock().borrowed);
            }
            None => leases.push(lease),
        }
        leases
    }

    /// The segment's memory map, if it is mapped already. Never blocks.
    pub(crate) fn open_map(&self) -> Option<Arc<dyn DiskMap>> {
        // Use `try_lock`: a thread that holds the lock may be blocked on the disk.
        self.map.try_lock().ok()?.current.clone()
    }

    /// The segment's memory map. Maps the file first if necessary, which may block.
    ///
    /// # Errors
    /// `NotFound` if the segment was trimmed, or a disk error.
    pub(crate) fn map(self: &Arc<View>) -> io::Result<Arc<dyn DiskMap>> {
        let mut open = self.lock();
        if let Some(map) = &open.current {
            return Ok(Arc::clone(map));
        }

        let file = self.maps.open_file(self.id)?;
        let map = if open.is_released {
            file.map(self.capacity)?
        } else {
            self.maps.map(&*file, self.capacity, &open.borrowed)?
        };
        open.current = Some(Arc::clone(&map));
        drop(open);
        self.maps.note(self);
        Ok(map)
    }
}

/// A memory-mapped segment, opened for one read of the log. Pages are loaded explicitly before they
/// are accessed, so that a bad disk block gives an I/O error instead of SIGBUS.
pub(crate) struct Source {
    pub(crate) view: Arc<View>,
    map: Arc<dyn DiskMap>,
    /// The segment's write position when this `Source` was opened; reads must stay below this
    /// position.
    pub(crate) written: u64,
    /// File position beyond which nothing is read ahead.
    ahead_to: u64,
    /// The byte range that was most recently loaded into memory. Reads inside this range need no
    /// further loading.
    loaded: Cell<(u64, u64)>,
}

impl Source {
    /// Opens the segment for reading. Waits for the disk if the segment is not memory-mapped yet.
    pub(crate) fn open(view: Arc<View>) -> io::Result<Source> {
        let map = view.map()?;
        Ok(Source { map, written: view.written(), view, ahead_to: 0, loaded: Cell::new((0, 0)) })
    }

    pub(crate) fn ahead_to(self, to: u64) -> Source {
        Source { ahead_to: to, ..self }
    }

    /// Loads the bytes `from..to`, with some read-ahead.
    fn ensure(&self, from: u64, to: u64) -> io::Result<()> {
        let (start, end) = self.loaded.get();
        if start <= from && to <= end {
            return Ok(());
        }

        let is_sequential = start <= from && from < end + READ_ON_BYTES;
        let ahead = from + if is_sequential { READ_ON_BYTES } else { SEEK_READ_AHEAD_BYTES };
        let ahead = ahead.min(self.ahead_to).max(to);
        match self.map.load(from, ahead) {
            Ok(()) => self.loaded.set((from, ahead)),
            // The error may come from the read-ahead, so retry with only the requested bytes.
            Err(_) => self.map.load(from, to)?,
        }
        Ok(())
    }

    /// The bytes `from..to`, without copying if possible.
    pub(crate) fn slice(&self, from: u64, to: u64) -> io::Result<Bytes> {
        self.ensure(from, to)?;
        Ok(self.map.slice(from, to, self.written))
    }

    /// The bytes `from..to`, without mapping their pages if possible.
    pub(crate) fn read(&self, from: u64, to: u64) -> io::Result<Bytes> {
        self.map.read_unmapped(from, to, Sealed).unwrap_or_else(|| self.slice(from, to))
    }

    /// Copies bytes from `at`; cheaper than [`Source::slice`] for the few bytes of a record's
    /// header.
    pub(crate) fn copy(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.ensure(at, at + into.len() as u64)?;
        self.map.copy(at, into, self.written);
        Ok(())
    }

    pub(crate) fn is_resident(&self, from: u64, to: u64) -> bool {
        self.map.is_resident(from, to)
    }
}

/// Converts an I/O error from reading a segment into a [`ReadError`]. Only a media error or a
/// missing file counts as damage; other errors, such as a lack of memory, may be temporary.
pub(crate) fn read_error(
    segment: u64,
    bytes: Range<u64>,
    entries: RangeInclusive<u64>,
    cause: &io::Error,
) -> ReadError {
    let what = match cause.kind() {
        io::ErrorKind::NotFound => "the file is missing",
        _ if is_unreadable(cause) => UNREADABLE,
        _ => return ReadError::Unavailable { segment: SegmentId(segment), cause: cause.to_string() },
    };
    ReadError::Damaged(Damage::new(segment, bytes, entries, what))
}
