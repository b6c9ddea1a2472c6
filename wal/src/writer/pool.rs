//! The pool of prepared segments: spare files that let an append proceed without changing file
//! metadata or reading the disk.
//!
//! A prepared segment has its final name and its space, but no header block yet. Preparation runs
//! in small steps while the log is idle. First all spare files are allocated, so that appends
//! always find a spare file. Then the files are filled with zeros, because the first write to an
//! allocated block changes metadata. A reused file is only read into the page cache, so that
//! partial page writes need no disk read.
//!
//! The last prepared segment is the reserve for a full disk: only hard states and control entries
//! may use it.
//!
//! A node with small segments has hundreds of spare files. Those beyond the first [`KEPT_OPEN`] are
//! open only while they are being prepared, or when an append is about to use them.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;

use crate::error::SegmentId;
use crate::format::segment_name;
use crate::storage::borrow::Sealed;
use crate::storage::disk::{
    DIRECT_BYTES, Disk, DiskFile, WriteMode, is_full, is_unreadable, lacks_descriptors, remove_if_there,
};
use crate::storage::space_wait::SpaceWait;
use crate::types::{Counters, Options, PrepareState, SyncMethod};

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) operation: &'static str,
    pub(crate) segment: SegmentId,
    pub(crate) at: u64,
    pub(crate) cause: io::Error,
}

impl Failure {
    pub(crate) fn is_full(&self) -> bool {
        is_full(&self.cause)
    }

    /// Whether a file could not be opened or created for lack of a descriptor, which changes
    /// nothing.
    pub(crate) fn lacks_descriptors(&self) -> bool {
        matches!(self.operation, "open" | "create") && lacks_descriptors(&self.cause)
    }

    /// Returns a closure for `map_err` that adds the operation and file position to an I/O error.
    pub(crate) fn at(operation: &'static str, segment: u64, at: u64) -> impl FnOnce(io::Error) -> Failure {
        move |cause| Failure { operation, segment: SegmentId(segment), at, cause }
    }
}

/// A preallocated spare file that will become a segment.
pub(crate) struct Prepared<F> {
    pub(crate) id: u64,
    /// `None` while the file is closed.
    file: Option<F>,
    pub(crate) capacity: u64,
    /// Whether `capacity` is known to survive a power failure. The previous run may have ended
    /// between allocating a file and syncing it.
    is_len_synced: bool,
    /// Whether the file may still hold records from an earlier use.
    pub(crate) recycled: bool,
    /// All bytes before this position were written at least once since the file was allocated.
    pub(crate) filled: u64,
    /// All bytes of a reused file before this position were loaded into the page cache.
    warmed: u64,
}

impl<F: DiskFile> Prepared<F> {
    fn fresh(id: u64, file: F, capacity: u64) -> Prepared<F> {
        Prepared { id, file: Some(file), capacity, is_len_synced: true, recycled: false, filled: 0, warmed: 0 }
    }

    /// A spare file with unknown content. The file will be zero-filled from its beginning, and is
    /// treated as if it held old records.
    fn unknown(id: u64, file: F, capacity: u64) -> Prepared<F> {
        Prepared { recycled: true, ..Prepared::fresh(id, file, capacity) }
    }

    /// Whether every block was written once, so that appends change no file metadata.
    fn is_filled(&self) -> bool {
        self.filled == self.capacity
    }

    fn is_ready(&self) -> bool {
        self.is_filled() && (!self.recycled || self.warmed == self.capacity)
    }

    /// Takes the handle of the file, or opens the file if it is closed.
    fn take_file(&mut self, disk: &impl Disk<File = F>, mode: WriteMode) -> Result<F, Failure> {
        match self.file.take() {
            Some(file) => Ok(file),
            None => disk.open(&segment_name(self.id), Some(mode)).map_err(Failure::at("open", self.id, 0)),
        }
    }

    /// Whether the file was deleted or replaced from outside; false if the check fails.
    fn is_lost(&self, disk: &impl Disk<File = F>) -> bool {
        let name = segment_name(self.id);
        if let Some(file) = &self.file {
            return disk.is_unlinked(&name, file).unwrap_or(false);
        }

        match disk.file_len(&name) {
            Ok(len) => len < self.capacity,
            Err(cause) => cause.kind() == io::ErrorKind::NotFound,
        }
    }
}

/// A spare segment file from the previous run, found when the log is opened.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoundPrepared {
    pub(crate) id: u64,
    pub(crate) len: u64,
    /// Whether the file was kept for reuse, and still has the header block of a trimmed segment.
    pub(crate) recycled: bool,
    /// The end position of a torn first write into the file; 0 if there was no such write.
    pub(crate) unfinished_to: u64,
}

/// The preallocated spare segment files, in the order in which they will be used.
pub(crate) struct Pool<D: Disk> {
    disk: D,
    mode: WriteMode,
    segment_bytes: u64,
    target: usize,
    /// Maximum number of spare files. A trimmed segment's file is recycled only if the pool has
    /// fewer files than this.
    max_files: usize,
    /// Whether reused segment files are prefetched into the page cache; false with direct I/O.
    warms: bool,
    next_id: u64,
    waiting: VecDeque<Prepared<D::File>>,
    no_space: bool,
    /// Whether the last measurement found so little free space that other files may need that of
    /// the spares beyond `target`.
    is_space_scarce: bool,
    /// Bytes of the spare files from the previous run that could not get blocks.
    unallocated_bytes: u64,
}

/// Number of spare files that may stay open. With the default options, that is all of them.
const KEPT_OPEN: usize = 4;
/// Surplus spare segments are deleted when the free disk space is less than this many segments.
const SCARCE_SEGMENTS: u64 = 6;
/// Maximum size of one read or write while preparing a file, so that a sync of the log is not
/// delayed for long.
const STEP_BYTES: usize = 256 << 10;
/// The operation of a [`Failure`] to write zeros, as opposed to a failure to sync them.
pub(crate) const ZERO_FILL: &str = "zero-fill";
static ZEROES: Zeroes = Zeroes([0; STEP_BYTES]);

#[repr(align(4096))]
struct Zeroes([u8; STEP_BYTES]);

impl<D: Disk> Pool<D> {
    pub(crate) fn new(disk: D, mode: WriteMode, options: &Options, next_id: u64) -> Pool<D> {
        let target = options.prepared_segments.max(1);
        Pool {
            disk,
            mode,
            segment_bytes: options.segment_bytes,
            target,
            max_files: options.recycled_segments.max(target),
            warms: options.sync != SyncMethod::Direct,
            next_id,
            waiting: VecDeque::new(),
            no_space: false,
            is_space_scarce: false,
            unallocated_bytes: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether spare files are missing, so that the next [`Pool::prepare`] will allocate one.
    pub(crate) fn wants_space(&self) -> bool {
        self.waiting.len() < self.target
    }

    /// Whether the next spare file exists, and has its full length even after a power failure.
    pub(crate) fn is_next_durable(&self) -> bool {
        self.waiting.front().is_some_and(|next| next.is_len_synced)
    }

    /// Whether the last allocation failed because the disk was full.
    pub(crate) fn no_space(&self) -> bool {
        self.no_space
    }

    pub(crate) fn unallocated_bytes(&self) -> u64 {
        self.unallocated_bytes
    }

    /// Whether the pool has enough files without `found`, and would have to resize that file.
    pub(crate) fn is_surplus_of_other_size(&self, found: &FoundPrepared) -> bool {
        !self.wants_space() && found.len != self.segment_bytes
    }

    /// Adds a spare file that recovery found to the pool; the file must have the next consecutive
    /// segment id. Returns false if the file is too short and the disk is too full to extend it.
    /// [`Pool::create`] then tries to extend the file later.
    pub(crate) fn take_over(
        &mut self,
        found: &FoundPrepared,
        file: D::File,
        counters: &Counters,
    ) -> Result<bool, Failure> {
        debug_assert_eq!(found.id, self.next_id);
        let len = self.maybe_shorten(found, &file)?.max(self.segment_bytes);
        if found.len < len {
            // The file is short, for example after a power failure during its creation. Extend and
            // sync the file, because the previous segment's footer will state that this file has
            // its full length.
            match file.allocate(len).and_then(|()| file.sync_data()).map_err(Failure::at("allocate", found.id, len)) {
                Err(failure) if failure.is_full() => {
                    self.no_space = true;
                    return Ok(false);
                }
                made => made?,
            }
        }

        self.unallocated_bytes += file.allocate_holes().map_err(Failure::at("allocate", found.id, 0))?;
        self.next_id = found.id + 1;
        Counters::add(&counters.bytes_on_disk, len);
        self.push(if found.recycled && found.len == len {
            self.recycled(found.id, Some(file), len)
        } else {
            // The file's content is unknown: zero-filling may be incomplete, and a header block may
            // be partly written. Its length is synced before its first use, because a sync for each
            // of hundreds of spares would delay the start.
            Prepared { is_len_synced: found.len < len, ..Prepared::unknown(found.id, file, len) }
        });
        Ok(true)
    }

    /// Shortens a spare file that is longer than a segment, and returns its length. A deletion
    /// would let other programs take the space of the reserve.
    fn maybe_shorten(&self, found: &FoundPrepared, file: &D::File) -> Result<u64, Failure> {
        if found.len <= self.segment_bytes {
            return Ok(found.len);
        }

        // Power fails here: the file has no records, so recovery accepts either length.
        match file.shorten_reserve(self.segment_bytes, Sealed) {
            Ok(()) => Ok(self.segment_bytes),
            Err(cause) if cause.kind() == io::ErrorKind::Unsupported || is_full(&cause) => Ok(found.len),
            Err(cause) => Err(Failure::at("shorten", found.id, self.segment_bytes)(cause)),
        }
    }

    fn push(&mut self, prepared: Prepared<D::File>) {
        self.waiting.push_back(prepared);
        self.maybe_close(self.waiting.len() - 1);
    }

    fn maybe_close(&mut self, at: usize) {
        if at >= KEPT_OPEN {
            self.waiting[at].file = None;
        }
    }

    /// Calls `change` with the spare at position `at` in the pool and its open file. Returns false
    /// if the file was deleted. [`Pool::replace_deleted`] then recreates it before any rotation.
    ///
    /// `change` must sync its writes, because closing a file may hide their errors.
    fn with_file(
        &mut self,
        at: usize,
        change: impl FnOnce(&mut Prepared<D::File>, &D::File) -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        let prepared = &mut self.waiting[at];
        let file = match prepared.take_file(&self.disk, self.mode) {
            Err(failure) if failure.cause.kind() == io::ErrorKind::NotFound => return Ok(false),
            opened => opened?,
        };

        let changed = change(prepared, &file);
        prepared.file = Some(file);
        self.maybe_close(at);
        changed.map(|()| true)
    }

    fn recycled(&self, id: u64, file: Option<D::File>, capacity: u64) -> Prepared<D::File> {
        let warmed = if self.warms { 0 } else { capacity };
        Prepared { id, file, capacity, is_len_synced: true, recycled: true, filled: capacity, warmed }
    }

    /// Renames the file of a trimmed segment to turn the file into a spare segment. The caller must
    /// ensure that no reader still maps the file. Returns false if the pool is full, or if the file
    /// is missing, has the wrong size, or lacks the space for its holes or its new name.
    ///
    /// The content stays as it is. Recovery recognises the file as a spare because its old header
    /// block has a lower id than all segments in use.
    pub(crate) fn recycle(&mut self, id: u64, capacity: u64, counters: &Counters) -> Result<bool, Failure> {
        // On a full disk keep no more spare files than necessary, so that the space is free for
        // other uses.
        let max_files = if self.no_space || self.is_space_scarce { self.target } else { self.max_files };
        if capacity != self.segment_bytes || self.waiting.len() >= max_files {
            return Ok(false);
        }

        // If this fails, the file is opened when it is needed.
        let file = self.disk.open(&segment_name(id), Some(self.mode)).ok();
        let unallocated_bytes = file.as_ref().map_or(Ok(0), DiskFile::allocate_holes);
        if unallocated_bytes.map_err(Failure::at("allocate", id, 0))? > 0 {
            return Ok(false);
        }

        let next = self.next_id;
        let name = segment_name(next);
        // A power failure may undo the rename. That is harmless: the old segment is still intact,
        // and will be trimmed again.
        match self.disk.rename(&segment_name(id), &name) {
            Err(cause) if cause.kind() == io::ErrorKind::NotFound || is_full(&cause) => return Ok(false),
            renamed => renamed.map_err(Failure::at("recycle", id, 0))?,
        }
        self.disk.sync_dir().map_err(Failure::at("sync the directory for", id, 0))?;

        self.no_space = false;
        self.next_id += 1;
        Counters::add(&counters.recycled, 1);
        self.push(self.recycled(next, file, capacity));
        Ok(true)
    }

    /// Whether [`Pool::ensure`] would allocate nothing.
    pub(crate) fn has(&self, capacities: &[u64], spare: usize) -> bool {
        self.waiting.len() >= capacities.len() + spare
            && self.waiting.iter().zip(capacities).all(|(prepared, capacity)| prepared.capacity >= *capacity)
    }

    /// Makes sure that the pool has one file for each element of `capacities`, with at least that
    /// durable size, followed by `spare` further files. Allocates or extends files as needed, and
    /// opens the former ones, so that the rotations into them need no descriptor.
    pub(crate) fn ensure(&mut self, capacities: &[u64], spare: usize, counters: &Counters) -> Result<(), Failure> {
        while self.waiting.len() < capacities.len() + spare {
            Counters::add(&counters.late_allocations, 1);
            self.create(counters)?;
        }

        for (at, capacity) in capacities.iter().enumerate() {
            let mut extended = self.extend(at, *capacity, counters);
            if extended.as_ref().is_err_and(Failure::is_full) {
                let missing = capacity.saturating_sub(self.waiting[at].capacity);
                if self.delete_spares(missing, capacities.len() + spare, counters)? {
                    extended = self.extend(at, *capacity, counters);
                }
            }
            extended?;
        }
        self.open_first(capacities.len())
    }

    /// Opens the first `count` spare files. After an error, no more than usual stay open.
    pub(crate) fn open_first(&mut self, count: usize) -> Result<(), Failure> {
        for at in 0..count.min(self.waiting.len()) {
            match self.waiting[at].take_file(&self.disk, self.mode) {
                Ok(file) => self.waiting[at].file = Some(file),
                // `replace_deleted` recreates the file before any rotation.
                Err(failure) if failure.cause.kind() == io::ErrorKind::NotFound => {}
                Err(failure) => {
                    (0..at).for_each(|opened| self.maybe_close(opened));
                    return Err(failure);
                }
            }
        }
        Ok(())
    }

    /// Durably extends the spare file at position `at` in the pool to at least `capacity` bytes.
    fn extend(&mut self, at: usize, capacity: u64, counters: &Counters) -> Result<(), Failure> {
        let wanted = capacity.max(self.segment_bytes);
        let missing = wanted.saturating_sub(self.waiting[at].capacity);
        if missing == 0 && self.waiting[at].is_len_synced {
            return Ok(());
        }

        // Sync the length before the header block is written. Otherwise a power failure could
        // leave the file shorter than its header says, which looks like damage.
        let extended = self.with_file(at, |prepared, file| {
            if missing > 0 {
                file.allocate(wanted).map_err(Failure::at("allocate", prepared.id, wanted))?;
            }
            file.sync_data().map_err(Failure::at("allocate", prepared.id, wanted))
        });
        extended.map_err(|failure| self.failed(failure))?;

        Counters::add(&counters.bytes_on_disk, missing);
        self.waiting[at].capacity += missing;
        self.waiting[at].is_len_synced = true;
        Ok(())
    }

    /// Deletes spare files from the end of the pool to free at least `bytes` bytes, for example for
    /// an entry that is larger than a segment. Returns false, and deletes nothing, if fewer files
    /// than `keep` would be left.
    fn delete_spares(&mut self, bytes: u64, keep: usize, counters: &Counters) -> Result<bool, Failure> {
        let count = usize::try_from(bytes.div_ceil(self.segment_bytes)).unwrap_or(usize::MAX);
        let Some(left) = self.waiting.len().checked_sub(count).filter(|left| *left >= keep) else { return Ok(false) };

        while self.waiting.len() > left
            && let Some(Prepared { id, file, capacity, .. }) = self.waiting.pop_back()
        {
            drop(file);
            remove_if_there(&self.disk, &segment_name(id)).map_err(Failure::at("remove", id, 0))?;
            // Sync each removal, so that a power failure leaves no gap in the ids of the spare
            // files.
            self.disk.sync_dir().map_err(Failure::at("sync the directory for", id, 0))?;
            self.next_id = id;
            counters.bytes_on_disk.fetch_sub(capacity, Ordering::Relaxed);
        }
        Ok(true)
    }

    /// Like [`Pool::delete_spares`], for another file on a full disk.
    pub(crate) fn give_up(&mut self, bytes: u64, keep: usize, counters: &Counters) -> Result<bool, Failure> {
        let has_deleted = self.delete_spares(bytes, keep, counters)?;
        self.no_space |= has_deleted;
        Ok(has_deleted)
    }

    /// The number of spare files that the pool keeps ready.
    pub(crate) fn target(&self) -> usize {
        self.target
    }

    /// Changes the number of spare files that the pool keeps ready.
    pub(crate) fn set_target(&mut self, target: usize) {
        self.target = target;
        self.no_space &= self.waiting.len() < target;
    }

    /// Deletes the spare files that exceed the number that the pool keeps ready (`target`).
    pub(crate) fn delete_surplus(&mut self, counters: &Counters) -> Result<(), Failure> {
        let surplus = self.waiting.len().saturating_sub(self.target) as u64;
        self.delete_spares(surplus * self.segment_bytes, self.target, counters).map(drop)
    }

    /// Notes the number of bytes that the disk has free.
    pub(crate) fn note_free_bytes(&mut self, free: u64) {
        self.is_space_scarce = free < SCARCE_SEGMENTS * self.segment_bytes;
    }

    /// Whether the pool has more spare files than it keeps ready, although space is scarce.
    pub(crate) fn has_unaffordable_spare(&self) -> bool {
        self.is_space_scarce && self.waiting.len() > self.target
    }

    /// Takes the last spare out of the pool, if [`Pool::has_unaffordable_spare`]. The caller must
    /// delete its file before the pool creates or deletes another one.
    pub(crate) fn take_unaffordable_spare(&mut self) -> Option<Prepared<D::File>> {
        if !self.has_unaffordable_spare() {
            return None;
        }
        let spare = self.waiting.pop_back()?;
        self.next_id = spare.id;
        Some(spare)
    }

    /// Recreates spare files that were deleted from outside while the log was open.
    pub(crate) fn replace_deleted(&mut self, wait: &SpaceWait) -> Result<(), Failure> {
        for at in 0..self.waiting.len() {
            let prepared = &mut self.waiting[at];
            if !prepared.is_lost(&self.disk) {
                continue;
            }

            // Close the deleted file first, because the new one may need its space.
            prepared.file = None;
            let Prepared { id, capacity, .. } = *prepared;
            let name = segment_name(id);
            let file = wait.repeat(|| self.disk.create(&name, self.mode)).map_err(Failure::at("create", id, 0))?;

            let made = wait.repeat(|| file.allocate(capacity)).and_then(|()| file.sync_data());
            made.map_err(Failure::at("allocate", id, capacity))?;
            self.disk.sync_dir().map_err(Failure::at("sync the directory for", id, 0))?;

            *prepared = Prepared::fresh(id, file, capacity);
            self.maybe_close(at);
        }
        Ok(())
    }

    /// Returns the open file of a spare that [`Pool::take`] has returned.
    pub(crate) fn open(&self, taken: &mut Prepared<D::File>) -> Result<D::File, Failure> {
        taken.take_file(&self.disk, self.mode)
    }

    /// Takes the next spare file out of the pool. Call [`Pool::ensure`] first.
    pub(crate) fn take(&mut self, counters: &Counters) -> Option<Prepared<D::File>> {
        let prepared = self.waiting.pop_front()?;
        if !prepared.is_filled() {
            Counters::add(&counters.unprepared_rotations, 1);
        }
        Some(prepared)
    }

    /// Does one step of preparing spare files: creates a spare file, or zero-fills or prefetches at
    /// most `budget` bytes of a spare file.
    pub(crate) fn prepare(&mut self, budget: u64, counters: &Counters) -> Result<PrepareState, Failure> {
        let step =
            if self.waiting.len() < self.target { self.create(counters) } else { self.fill_or_warm(budget, counters) };
        match step {
            Ok(()) => {}
            // Zero-filling can hit a full disk too: some file systems do not guarantee writes into
            // allocated space.
            Err(failure) if failure.is_full() => {
                self.no_space = true;
                return Ok(PrepareState::DiskFull);
            }
            Err(failure) => return Err(failure),
        }

        let done = self.waiting.len() >= self.target && self.waiting.iter().all(Prepared::is_ready);
        // Clear the disk-full flag once all spare files are ready. That can happen without a
        // successful allocation, because recycled files refill the pool.
        self.no_space &= !done;
        Ok(if done { PrepareState::Ready } else { PrepareState::More })
    }

    fn fill_or_warm(&mut self, budget: u64, counters: &Counters) -> Result<(), Failure> {
        let Some(at) = self.waiting.iter().position(|prepared| !prepared.is_ready()) else { return Ok(()) };
        let step = if self.waiting[at].is_filled() { warm } else { fill };

        if !self.with_file(at, |prepared, file| step(prepared, file, budget, counters))? {
            // A deleted file needs no preparation. Its replacement will start over.
            let deleted = &mut self.waiting[at];
            deleted.filled = deleted.capacity;
            deleted.warmed = deleted.capacity;
        }
        Ok(())
    }

    fn create(&mut self, counters: &Counters) -> Result<(), Failure> {
        let id = self.next_id;
        let name = segment_name(id);
        // The file may exist already, without records: after a failed attempt, or because
        // [`Pool::take_over`] had no space to extend it.
        let (created, existed) = match self.disk.create(&name, self.mode) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                (self.disk.open(&name, Some(self.mode)), true)
            }
            created => (created, false),
        };
        // Remove nothing after this error: it does not tell whether the file exists.
        let file = created.map_err(|cause| self.failed(Failure::at("create", id, 0)(cause)))?;

        // Sync the file's length now. Once the previous segment is sealed, recovery treats a
        // missing or short file for the next segment as data loss (see `check_successor`).
        if let Err(cause) = file.allocate(self.segment_bytes).and_then(|()| file.sync_data()) {
            // Remove a file that was just created, to free its space; best effort. Keep a file that
            // existed before: recovery treats a missing file after a sealed segment as data loss.
            drop(file);
            if !existed {
                let _ = self.disk.remove(&name);
            }
            return Err(self.failed(Failure::at("create", id, 0)(cause)));
        }

        // A power failure before this sync may lose the file, which has no records yet.
        self.disk.sync_dir().map_err(Failure::at("sync the directory for", id, 0))?;
        self.no_space = false;
        self.next_id += 1;
        Counters::add(&counters.bytes_on_disk, self.segment_bytes);
        Counters::add(&counters.created, 1);
        let made = if existed { Prepared::unknown } else { Prepared::fresh };
        self.push(made(id, file, self.segment_bytes));
        Ok(())
    }

    fn failed(&mut self, failure: Failure) -> Failure {
        self.no_space |= failure.is_full();
        failure
    }
}

fn fill<F: DiskFile>(prepared: &mut Prepared<F>, file: &F, budget: u64, counters: &Counters) -> Result<(), Failure> {
    let Prepared { id, capacity, filled, is_len_synced, .. } = prepared;
    *filled = zero_fill(file, *id, *filled..*capacity, budget, counters)?;
    *is_len_synced = true;
    Ok(())
}

/// Zero-fills about `budget` bytes at the start of `range`, and syncs them. Returns the position
/// at which to continue.
pub(crate) fn zero_fill<F: DiskFile>(
    file: &F,
    id: u64,
    range: Range<u64>,
    budget: u64,
    counters: &Counters,
) -> Result<u64, Failure> {
    // Round up to a block boundary, because direct I/O needs whole blocks.
    let stop = range.end.min(range.end.min(range.start.saturating_add(budget.max(1))).next_multiple_of(DIRECT_BYTES));
    let mut at = range.start;
    while at < stop {
        let len = (stop - at).min(STEP_BYTES as u64);
        file.write_at(at, &ZEROES.0[..len as usize]).map_err(Failure::at(ZERO_FILL, id, at))?;
        at += len;
        Counters::add(&counters.bytes_prepared, len);
    }

    // Sync after each step, so that no single sync has to write a whole segment.
    file.sync_data().map_err(Failure::at("sync", id, at))?;
    Counters::add(&counters.preparing_syncs, 1);
    Ok(at)
}

fn warm<F: DiskFile>(prepared: &mut Prepared<F>, file: &F, budget: u64, counters: &Counters) -> Result<(), Failure> {
    let stop = prepared.capacity.min(prepared.warmed.saturating_add(budget.max(1)));
    let mut buffer = vec![0; STEP_BYTES.min((stop - prepared.warmed) as usize)];
    while prepared.warmed < stop {
        let len = buffer.len().min((stop - prepared.warmed) as usize);
        match file.read_exact_at(prepared.warmed, &mut buffer[..len]) {
            // Overwrite unreadable blocks with zeros, or a later partial write to them would fail.
            // Nothing is lost: the file holds only records of a trimmed segment.
            Err(cause) if is_unreadable(&cause) => {
                let from = prepared.warmed - prepared.warmed % DIRECT_BYTES;
                let to = (prepared.warmed + len as u64).next_multiple_of(DIRECT_BYTES).min(prepared.capacity);
                zero_fill(file, prepared.id, from..to, to - from, counters)?;
            }
            read => read.map_err(Failure::at("read", prepared.id, prepared.warmed))?,
        }
        prepared.warmed += len as u64;
    }
    Ok(())
}
