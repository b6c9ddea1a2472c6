//! Memory maps of segment files, and the in-memory copy of a segment that is written with direct
//! I/O. Contains the `unsafe` code for both, and for [`start_writing`] and [`record_lock`].
//!
//! Segments are written by positional writes and read through these maps. A file's mapping is
//! dereferenced only under a [`BorrowPermit`], which only an open log issues, for its own segments.
//! Any other map copies with `pread`. Borrowed bytes neither change nor disappear, because:
//!
//! - readers get only entries that are written already, and the log is physically append-only;
//! - the mapping lives as long as the last `Bytes` that borrows from it;
//! - a released file is reused, or handed out to be truncated, only if no reader of this opening or
//!   of an earlier one can reach it (`Wal::release_one`, [`crate::storage::borrow`]);
//! - repair and salvage replace a file by renaming another. So does recovery before it erases a
//!   torn write, if earlier readers are alive.
//!
//! Nothing protects against writes that bypass the log, or against a disk that returns other bytes
//! when an evicted page is read again.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::Deref;
#[cfg(target_os = "linux")]
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use memmap2::{MmapOptions, MmapRaw};

use crate::storage::borrow::{BorrowPermit, Sealed};
use crate::storage::disk::{DiskMap, Lease, RealLock};

/// Mapped memory, shared by all bytes that borrow from it.
struct Mapping {
    memory: MmapRaw,
    /// Tells later openings of the log that this mapping of a file may be borrowed from.
    lock: Option<Arc<RealLock>>,
}

impl Deref for Mapping {
    type Target = MmapRaw;

    fn deref(&self) -> &MmapRaw {
        &self.memory
    }
}

/// A mapped segment file.
pub(crate) struct FileMap {
    raw: Arc<Mapping>,
    /// Cached `Bytes` for the written part of the file, so that most reads only take a slice of
    /// them. The cache is extended when a read goes beyond its end.
    known: RwLock<Bytes>,
    /// The mapped file; `None` for the anonymous memory that mirrors a segment under direct I/O.
    file: Option<File>,
    /// Bytes faulted in since the last `MADV_DONTNEED` on this map.
    loaded: AtomicU64,
    /// Bitmap of the pages faulted in since the last `MADV_DONTNEED`, so that later reads skip
    /// loading those pages.
    pages: Vec<AtomicU64>,
}

/// After this many bytes were faulted in, a map's pages are released with `MADV_DONTNEED`. This
/// keeps the resident memory small when a node reads its whole log. The pages stay in the page
/// cache.
const EVICT_AFTER_BYTES: u64 = 8 << 20;

/// In-memory copy of the active segment under direct I/O ([`crate::WriteMode::Direct`]). Readers
/// use the copy until the segment is sealed, and the writer writes whole aligned blocks from the
/// copy to the file.
///
/// The copy reserves address space for a whole segment; pages are allocated on their first write.
/// The next segment reuses the memory unless readers still borrow from it. Bytes after the write
/// position may be left from the previous segment, and are zeroed before use.
pub(crate) struct Mirror {
    raw: Arc<Mapping>,
}

impl Mirror {
    /// Allocates zeroed memory for the in-memory copy of a segment with this capacity.
    pub(crate) fn new(capacity: u64) -> io::Result<Mirror> {
        let len = usize::try_from(capacity).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))?;
        let raw = MmapRaw::from(MmapOptions::new().len(len).map_anon()?);
        // A direct write pins each memory page of its source buffer, so huge pages make direct
        // writes cheaper. This is only a hint, so errors are ignored.
        #[cfg(target_os = "linux")]
        let _ = raw.advise(memmap2::Advice::HugePage);
        Ok(Mirror { raw: Arc::new(Mapping { memory: raw, lock: None }) })
    }

    /// Whether this memory is free of borrows by readers, so that the next segment may reuse it.
    pub(crate) fn is_unborrowed(&mut self) -> bool {
        // Use `get_mut`, not the reference count, because `get_mut` synchronises with readers: all
        // their reads happen before the memory is written again.
        Arc::get_mut(&mut self.raw).is_some()
    }

    pub(crate) fn capacity(&self) -> u64 {
        self.raw.len() as u64
    }

    /// Zeroes the bytes `from..to`, which must be past the data that readers can see.
    pub(crate) fn zero(&mut self, from: u64, to: u64) {
        let from = from as usize;
        let to = to as usize;
        assert!(from <= to && to <= self.raw.len(), "bytes {from}..{to} of a segment of {}", self.raw.len());
        // SAFETY: `from..to` is inside the live, writable mapping (asserted above). Readers borrow
        // only bytes before the write position, and the caller passes a range after that position.
        // `&mut self` excludes borrows from `Mirror::block`.
        unsafe { std::ptr::write_bytes(self.raw.as_mut_ptr().add(from), 0, to - from) };
    }

    /// A read-only view of this memory, which readers use like the map of a segment file.
    pub(crate) fn view(&self) -> Arc<dyn DiskMap> {
        Arc::new(FileMap::of(Arc::clone(&self.raw), None))
    }

    /// Copies the slices one after another to position `at`, which must be past the data that
    /// readers can see.
    pub(crate) fn put<'a>(&mut self, at: u64, slices: impl Iterator<Item = &'a [u8]>) {
        let mut next = at as usize;
        for slice in slices {
            assert!(slice.len() <= self.raw.len().saturating_sub(next), "{} bytes at {next} of a segment", slice.len());
            // SAFETY: the destination is inside the live mapping (asserted above), which is private
            // and writable. Readers borrow only bytes before the write position, and the caller
            // guarantees that `at` is not before that position. `&mut self` excludes borrows from
            // `Mirror::block`. So no reference points into the destination, and `slice` cannot
            // overlap it.
            unsafe {
                std::ptr::copy_nonoverlapping(slice.as_ptr(), self.raw.as_mut_ptr().add(next), slice.len());
            }
            next += slice.len();
        }
    }

    /// Borrows the bytes `from..to` of the in-memory copy, so that they can be written to the
    /// segment file.
    pub(crate) fn block(&self, from: u64, to: u64) -> &[u8] {
        let from = from as usize;
        let to = to as usize;
        assert!(from <= to && to <= self.raw.len(), "bytes {from}..{to} of a segment of {}", self.raw.len());
        // SAFETY: inside the live mapping (asserted above). Bytes before the write position never
        // change; later bytes are changed only by `Mirror::put` and `Mirror::zero`, which need
        // `&mut self`, while this borrow holds `&self`.
        unsafe { std::slice::from_raw_parts(self.raw.as_ptr().add(from), to - from) }
    }
}

/// The first `len` bytes of a memory map, all of which have been written.
struct Written {
    raw: Arc<Mapping>,
    len: usize,
}

impl AsRef<[u8]> for Written {
    fn as_ref(&self) -> &[u8] {
        debug_assert!(self.len <= self.raw.len());
        // SAFETY: the pointer is the start of a live mapping of at least `len` bytes (checked in
        // `FileMap::upto`), which `self.raw` keeps mapped. The bytes are before the write position,
        // and the module's documentation says why such bytes stay as they are.
        unsafe { std::slice::from_raw_parts(self.raw.as_ptr(), self.len) }
    }
}

impl FileMap {
    pub(crate) fn new(file: &File, len: u64, permit: Option<BorrowPermit>) -> io::Result<FileMap> {
        let file = file.try_clone()?;
        let existing = permit.as_ref().and_then(|permit| permit.mapping.clone()?.downcast().ok());
        if let Some(mapping) = existing {
            return Ok(FileMap::of(mapping, Some(file)));
        }

        let len = usize::try_from(len).map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))?;
        let memory = MmapOptions::new().len(len).map_raw_read_only(&file)?;
        let mapping = Mapping { memory, lock: permit.map(|permit| permit.lock) };
        Ok(FileMap::of(Arc::new(mapping), Some(file)))
    }

    /// The mapped file, if its mapping must not be dereferenced.
    fn file_to_copy_from(&self) -> Option<&File> {
        self.file.as_ref().filter(|_| self.raw.lock.is_none())
    }

    fn of(raw: Arc<Mapping>, file: Option<File>) -> FileMap {
        let words = file.as_ref().map_or(0, |_| (raw.len() as u64).div_ceil(PAGE * u64::from(u64::BITS)));
        let pages = (0..words).map(|_| AtomicU64::new(0)).collect();
        FileMap { raw, known: RwLock::new(Bytes::new()), file, loaded: AtomicU64::new(0), pages }
    }

    /// For the pages that hold the bytes `from..to`: yields each affected word of the bitmap
    /// [`FileMap::pages`], with a mask of those pages' bits.
    fn bits(&self, from: u64, to: u64) -> impl Iterator<Item = (&AtomicU64, u64)> {
        let first = from / PAGE;
        let last = (to - 1) / PAGE;
        let bits = u64::from(u64::BITS);
        (first / bits..=last / bits).map(move |word| {
            let low = u64::MAX << first.saturating_sub(word * bits);
            let high = u64::MAX >> (bits - 1 - (last - word * bits).min(bits - 1));
            (&self.pages[word as usize], low & high)
        })
    }

    /// Adds the byte count `loads` to the number of bytes faulted in. Releases the map's pages once
    /// that number has reached [`EVICT_AFTER_BYTES`].
    fn maybe_evict_pages(&self, loads: u64) {
        if self.loaded.fetch_add(loads, Ordering::Relaxed) < EVICT_AFTER_BYTES {
            return;
        }
        self.loaded.store(loads, Ordering::Relaxed);
        self.pages.iter().for_each(|pages| pages.store(0, Ordering::Relaxed));
        #[cfg(target_os = "linux")]
        // SAFETY: this is a shared, read-only mapping of a file (`load` checks that). So
        // `MADV_DONTNEED` loses no data: a later access, even through a borrowed slice, faults the
        // same bytes in again.
        let _ = unsafe { self.raw.unchecked_advise(memmap2::UncheckedAdvice::DontNeed) };
    }

    /// Brings the bytes `from..to` into memory. A bad block returns an error instead of SIGBUS.
    fn read_in(&self, file: &File, from: u64, to: u64) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        match self.raw.advise_range(memmap2::Advice::PopulateRead, from as usize, (to - from) as usize) {
            // Linux before 5.14 lacks `MADV_POPULATE_READ`; fall back to plain reads.
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {}
            // These errors mean that touching the mapped bytes would raise SIGBUS.
            Err(error) if [libc::EFAULT, libc::EHWPOISON].map(Some).contains(&error.raw_os_error()) => {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            loaded => return loaded,
        }

        let mut buffer = vec![0; READ_BYTES.min((to - from) as usize)];
        for at in (from..to).step_by(READ_BYTES) {
            let len = buffer.len().min((to - at) as usize);
            file.read_exact_at(&mut buffer[..len], at)?;
        }
        Ok(())
    }

    fn upto(&self, to: u64, written: u64) -> Bytes {
        let known = self.known.read().unwrap_or_else(PoisonError::into_inner).clone();
        if to <= known.len() as u64 {
            return known;
        }
        assert!(
            to <= written && written <= self.raw.len() as u64,
            "read up to byte {to}, written {written}, mapped {}",
            self.raw.len()
        );
        let more = Bytes::from_owner(Written { raw: Arc::clone(&self.raw), len: written as usize });
        *self.known.write().unwrap_or_else(PoisonError::into_inner) = more.clone();
        more
    }
}

impl DiskMap for FileMap {
    fn slice(&self, from: u64, to: u64, written: u64) -> Bytes {
        if self.file_to_copy_from().is_some() {
            let mut bytes = vec![0; (to - from) as usize];
            self.copy(from, &mut bytes, written);
            return bytes.into();
        }
        self.upto(to, written).slice(from as usize..to as usize)
    }

    fn copy(&self, at: u64, into: &mut [u8], written: u64) {
        if let Some(file) = self.file_to_copy_from() {
            // `load` reports errors. The bytes after one stay zero, and fail their checksum.
            into.fill(0);
            let _ = file.read_exact_at(into, at);
            return;
        }

        let end = at + into.len() as u64;
        assert!(
            end <= written && written <= self.raw.len() as u64,
            "read up to byte {end}, written {written}, mapped {}",
            self.raw.len()
        );
        // SAFETY: `at..end` is inside the live mapping and before the write position (checked
        // above), so no write changes these bytes now; `into` is borrowed mutably and cannot
        // overlap a read-only mapping.
        unsafe { std::ptr::copy_nonoverlapping(self.raw.as_ptr().add(at as usize), into.as_mut_ptr(), into.len()) };
    }

    fn read_unmapped(&self, from: u64, to: u64, _: Sealed) -> Option<io::Result<Bytes>> {
        let file = self.file.as_ref()?;
        let mut bytes = vec![0; (to - from) as usize];
        Some(file.read_exact_at(&mut bytes, from).map(|()| bytes.into()))
    }

    fn populate(&self, from: u64, to: u64) {
        // Ignore errors: this is only a prefetch, and the actual read reports them.
        let _ = self.load(from, to);
    }

    fn load(&self, from: u64, to: u64) -> io::Result<()> {
        let to = to.min(self.raw.len() as u64);
        let Some(file) = self.file.as_ref().filter(|_| from < to) else { return Ok(()) };
        if self.bits(from, to).all(|(pages, wanted)| pages.load(Ordering::Relaxed) & wanted == wanted) {
            return Ok(());
        }

        self.maybe_evict_pages(to - from);
        self.read_in(file, from, to)?;
        for (pages, loaded) in self.bits(from, to) {
            pages.fetch_or(loaded, Ordering::Relaxed);
        }
        Ok(())
    }

    #[cfg(target_os = "linux")]
    fn is_resident(&self, from: u64, to: u64) -> bool {
        let page = rustix::param::page_size();
        let to = to.min(self.raw.len() as u64) as usize;
        let mut at = from as usize / page * page;
        let mut pages = [0; PAGES_AT_ONCE];
        while at < to {
            // Limit `len` so that `pages` has a byte for every page, even of the smallest size:
            // under emulation the kernel's pages may be smaller than `page`. The limit is still a
            // multiple of `page`.
            let len = (to - at).min(PAGES_AT_ONCE * PAGE as usize);
            // SAFETY: `at..at + len` is inside the live mapping and begins at a page boundary.
            // `mincore` writes one byte per page, and `len` covers at most `pages.len()` pages.
            let answer = unsafe { libc::mincore(self.raw.as_mut_ptr().add(at).cast(), len, pages.as_mut_ptr()) };
            if answer != 0 || pages[..len.div_ceil(page)].iter().any(|page| page & 1 == 0) {
                return false;
            }
            at += len;
        }
        true
    }

    #[cfg(not(target_os = "linux"))]
    fn is_resident(&self, _from: u64, _to: u64) -> bool {
        false
    }

    fn lease(&self) -> Lease {
        let raw: Arc<dyn std::any::Any + Send + Sync> = Arc::clone(&self.raw) as _;
        Arc::downgrade(&raw)
    }

    fn is_unborrowed(&mut self) -> bool {
        *self.known.get_mut().unwrap_or_else(PoisonError::into_inner) = Bytes::new();
        // Use `get_mut`, not the reference count, because `get_mut` synchronises with readers: all
        // their reads happen before writes into the reused file. `get_mut` also fails while a weak
        // reference (`Lease`) exists, so callers must drop all leases first.
        Arc::get_mut(&mut self.raw).is_some()
    }
}

/// Number of pages (of [`PAGE`] bytes) that one `mincore` call checks. That covers most byte ranges
/// between two points of the sparse index.
#[cfg(target_os = "linux")]
const PAGES_AT_ONCE: usize = 128;

/// The smallest page size of supported systems.
const PAGE: u64 = 4096;

/// Chunk size of the plain reads that replace `MADV_POPULATE_READ` on systems that lack it.
const READ_BYTES: usize = 64 << 10;

/// Starts to write the bytes `at..at + len` of a file to the disk, without waiting for it.
#[cfg(target_os = "linux")]
pub(crate) fn start_writing(file: &File, at: u64, len: u64) {
    let Ok(at) = i64::try_from(at) else { return };
    let Ok(len) = i64::try_from(len) else { return };
    // SAFETY: the call takes no pointer, and the descriptor is open as long as `file` is borrowed.
    let _ = unsafe { libc::sync_file_range(file.as_raw_fd(), at, len, libc::SYNC_FILE_RANGE_WRITE) };
}

/// An operation on the record lock (`F_OFD_SETLK`) of a whole file.
#[derive(Clone, Copy)]
pub(crate) enum RecordLock {
    Share,
    FindOther,
    Unlock,
}

/// Returns whether a lock was set or found. False if the file system has no such locks.
#[cfg(target_os = "linux")]
pub(crate) fn record_lock(file: &File, operation: RecordLock) -> bool {
    let (command, kind) = match operation {
        RecordLock::Share => (libc::F_OFD_SETLK, libc::F_RDLCK),
        RecordLock::FindOther => (libc::F_OFD_GETLK, libc::F_WRLCK),
        RecordLock::Unlock => (libc::F_OFD_SETLK, libc::F_UNLCK),
    };
    let mut lock = libc::flock { l_type: kind as _, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    // SAFETY: both commands take a pointer to a `flock`, which lives until the call returns.
    let status = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
    status == 0 && i32::from(lock.l_type) != libc::F_UNLCK
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn record_lock(_: &File, _: RecordLock) -> bool {
    false
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn bytes_that_were_not_accessed_are_not_in_memory() {
        let file = tempfile::tempfile().expect("temporary file");
        let page = rustix::param::page_size() as u64;
        let len = 3 * PAGES_AT_ONCE as u64 * page;
        file.set_len(len).expect("free space");
        let map = FileMap::new(&file, len, None).expect("mapped");

        let mut first_page = 0;
        // SAFETY: the first page is mapped, and `mincore` writes one byte for it.
        let status = unsafe { libc::mincore(map.raw.as_mut_ptr().cast(), 1, &raw mut first_page) };
        if status != 0 || first_page & 1 == 1 {
            return graven_test_support::skipped("this kernel's mincore does not report absent pages");
        }

        assert!(!map.is_resident(0, 1));
        let missing = len - 2 * page;
        file.write_all_at(&vec![1; missing as usize], 0).expect("written");
        file.write_all_at(&[1], len - page).expect("written");
        assert!(map.is_resident(1, missing) && map.is_resident(len - 1, len), "what was just written is");
        assert!(!map.is_resident(0, missing + 1), "one page is missing");
        map.populate(missing, missing + 1);
        assert!(map.is_resident(0, len));
    }
}
