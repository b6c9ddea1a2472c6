//! The writer of the log: appends entries and hard states, and syncs them.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use graven_frame::{Frame, HEADER_BYTES, Header};

use crate::error::{AppendError, CreateError, OpenError, SegmentId};
use crate::format::{
    PREFIX_BYTES, Prefix, RecordKind, SMALL_RECORD, encode_hard_state, encode_reset, extent, segment_name, twin_of,
};
use crate::limits::check_numbers;
use crate::open::LOCK_NAME;
use crate::reader::view::View;
use crate::reader::{LogReader, Shared};
use crate::space::quota::QuotaWatch;
use crate::storage::borrow::{ReadersLock, WriterMark};
use crate::storage::disk::{DIRECT_BYTES, Disk, DiskFile, Lease, WriteMode};
use crate::storage::map::Mirror;
use crate::storage::space_wait::SpaceWait;
use crate::types::{
    Counters, HardState, Identity, LogBase, Options, PrepareState, Recovered, RecoveryReport, SyncMethod, WalStats,
};
use crate::writer::deletion::Deletion;
use crate::writer::pool::{Failure, Pool, ZERO_FILL, zero_fill};
use crate::writer::segment_fill::{Fill, Rotation};

/// A log that is open for appending. [`Wal::reader`] returns readers for other threads.
///
/// Its methods block only on the disk and use no clock. The caller decides when to call
/// [`Wal::sync`], [`Wal::prepare`] and [`Wal::write_sync_point`].
pub struct Wal<D: Disk> {
    pub(crate) disk: D,
    pub(crate) options: Options,
    pub(crate) identity: Identity,
    pub(crate) shared: Arc<Shared>,
    pub(crate) active: Active<D::File>,
    pub(crate) pool: Pool<D>,
    pub(crate) quota: QuotaWatch,
    pub(crate) space_wait: SpaceWait,
    /// The last entry written, durable or not.
    pub(crate) tail: LogBase,
    pub(crate) hard_state: HardState,
    pub(crate) noted_commit: u64,
    pub(crate) durable_index: u64,
    pub(crate) counters: Arc<Counters>,
    /// The first write or sync error; nothing is written after it.
    pub(crate) closed: Option<AppendError>,
    /// Scratch buffer for the encoded record prefixes of an append, kept to reuse its allocation.
    pub(crate) staging: Vec<[u8; PREFIX_BYTES]>,
    /// With direct I/O: the in-memory copy of the previous segment, kept so that the next segment
    /// can reuse the memory.
    pub(crate) retired: Option<RetiredMirror>,
    /// Trim target: segments whose entries all have a lower index are due for deletion. It is
    /// never above the index of an entry that was written after the release.
    pub(crate) release_to: u64,
    /// The files that have left the index or the pool, and may still be on the disk.
    pub(crate) deletion: Option<Deletion<D>>,
    /// Weak reference to a token owned by the running segment repair. The token limits the log to
    /// one repair at a time.
    pub(crate) repairing: std::sync::Weak<()>,
    pub(crate) recovery: RecoveryReport,
    /// See [`Wal::unallocated_bytes`].
    pub(crate) unallocated_bytes: u64,
    /// The id of the last segment that an earlier opening has begun.
    pub(crate) last_inherited: u64,
    /// This field and the next precede `_lock`, so that they are dropped before the next opening.
    pub(crate) readers_lock: Arc<ReadersLock>,
    pub(crate) _writer_mark: Option<WriterMark>,
    pub(crate) _lock: D::Lock,
}

/// The in-memory copy of a segment that has been sealed.
pub(crate) struct RetiredMirror {
    pub(crate) mirror: Mirror,
    /// Weak reference to the buffer of `mirror`, which shows whether readers still use the buffer.
    pub(crate) lease: Lease,
    pub(crate) written: u64,
}

/// The active segment, which new records are written to.
pub(crate) struct Active<F> {
    pub(crate) view: Arc<View>,
    pub(crate) file: F,
    pub(crate) capacity: u64,
    pub(crate) written: u64,
    /// All bytes before this position are durable.
    pub(crate) synced: u64,
    /// A record in the segment attests that all bytes before this position were synced. Recovery
    /// treats corruption before this position as damage, not as a torn write.
    pub(crate) proven: u64,
    /// Whether the footer is written, so that the next record goes into another segment.
    pub(crate) sealed: bool,
    /// The position at which zero-filling continues.
    pub(crate) filled: u64,
    /// Whether the file is reused and may still hold old records. Every write then ends with zeros,
    /// which mark the end of the log.
    pub(crate) recycled: bool,
    /// The in-memory copy of the segment that readers use; `None` without direct I/O.
    pub(crate) mirror: Option<Mirror>,
}

impl<F: DiskFile> Active<F> {
    /// Writes at file position `at`, which must not be before `self.written`.
    ///
    /// Direct I/O writes whole blocks. The first block is rewritten with its existing bytes
    /// unchanged, so that each sector holds either its old or its new content after a power
    /// failure. The last block is padded with zeros, at least a record prefix's worth, to mark the
    /// end of the log.
    pub(crate) fn write_at(&mut self, at: u64, slices: &mut [IoSlice<'_>], wait: &SpaceWait) -> io::Result<()> {
        let Some(mirror) = &mut self.mirror else { return wait.write(&self.file, at, slices) };
        let len: u64 = slices.iter().map(|slice| slice.len() as u64).sum();
        let from = at - at % DIRECT_BYTES;
        let end = at + len;
        let to = (end + PREFIX_BYTES as u64).next_multiple_of(DIRECT_BYTES).min(self.capacity);

        if at > self.written {
            mirror.zero(from.max(self.written), at);
        }
        mirror.put(at, slices.iter().map(|slice| &slice[..]));
        mirror.zero(end, to);
        wait.repeat(|| self.file.write_at(from, mirror.block(from, to)))
    }

    /// How many zeros follow the next records, which end at `end`. The next write overwrites them.
    fn zeros_after(&self, end: u64) -> u64 {
        // A reused file still holds old records. Zeros where the next record would begin keep
        // recovery from mistaking an old record for a new one.
        let mark_bytes = if self.recycled { PREFIX_BYTES as u64 } else { 0 };

        // Write a block as a whole the first time. For a part of it, the kernel would first read
        // the block, unless it is still cached. Direct I/O pads its writes anyway.
        let block_end = (end + mark_bytes).next_multiple_of(DIRECT_BYTES);
        let enters_block = block_end > (self.written + mark_bytes).next_multiple_of(DIRECT_BYTES);
        if enters_block && self.mirror.is_none() { block_end.min(self.capacity) - end } else { mark_bytes }
    }
}

/// Padding after a record or a write, and between the two copies of a hard state.
pub(crate) static PADDING: [u8; 4096 + PREFIX_BYTES] = [0; 4096 + PREFIX_BYTES];

impl<D: Disk> Wal<D> {
    /// Durably creates a log in an empty directory. `first` holds the log's initial entries.
    ///
    /// After a crash during creation, [`Wal::open`] reports an empty directory, and `create` can be
    /// called again.
    ///
    /// # Errors
    /// If the directory is not empty, a log cannot begin with these entries, or the disk fails.
    pub fn create(disk: D, identity: Identity, options: Options, first: &[Frame]) -> Result<(), CreateError> {
        crate::writer::create::create(&disk, identity, &options, first)
    }

    /// Locks the directory, recovers the log and opens it.
    ///
    /// # Errors
    /// If there is no log, or the disk fails. Also if the log is locked, is damaged, is from a
    /// newer version, or belongs to another node.
    pub fn open(disk: D, options: Options) -> Result<(Wal<D>, Recovered), OpenError> {
        crate::open::open(disk, options)
    }

    /// Appends entries. They are readable at once and durable after the next [`Wal::sync`].
    ///
    /// An entry with an index that the log already has supersedes that entry and all later ones.
    /// Each entry's chain hash must continue from the entry before it. Bodies are not verified: the
    /// caller must have verified them.
    ///
    /// # Errors
    /// After any error but [`AppendError::Closed`] nothing was written.
    pub fn append(&mut self, frames: &[Frame]) -> Result<(), AppendError> {
        self.check_open()?;
        self.check_follow(frames)?;
        let rotations = match self.admit(frames) {
            Err(AppendError::DiskFull { .. }) if self.maybe_release_active(frames)? => self.admit(frames)?,
            admitted => admitted?,
        };

        let mut done = 0;
        for Rotation { first_frame, capacity } in rotations {
            self.write_frames(&frames[done..first_frame])?;
            self.rotate(capacity)?;
            done = first_frame;
        }

        let before = self.active.written;
        self.write_frames(&frames[done..])?;
        self.maybe_seal_ahead(self.active.written - before)
    }

    /// Writes a hard state. Durable after the next [`Wal::sync`].
    ///
    /// # Errors
    /// If the term would decrease, the vote would change within a term or is for node 0, the space
    /// reserved for a full disk is used up, or the log is closed.
    pub fn set_hard_state(&mut self, hard_state: HardState) -> Result<(), AppendError> {
        self.check_open()?;
        let current = self.hard_state;
        let changes_vote = hard_state.term == current.term && current.vote.is_some() && hard_state.vote != current.vote;
        if hard_state.term < current.term || changes_vote {
            return Err(AppendError::HardStateBack { term: hard_state.term, current });
        }
        if hard_state.vote == Some(0) {
            return Err(AppendError::OutOfRange { what: "vote", number: 0, min: 1, max: u64::MAX });
        }
        if hard_state == current {
            return Ok(());
        }

        let span = |at: u64| twin_of(at) + SMALL_RECORD - at;
        self.make_room(span)?;
        let at = self.active.written;
        let payload = encode_hard_state(hard_state);
        let mut prefix = self.prefix(RecordKind::HardState, at, payload.len(), crc32fast::hash(&payload));
        // Both copies of the hard state store the position of the first copy, so that recovery
        // cannot pair copies of different hard states.
        prefix.head_crc = (at / crate::format::BOUNDARY) as u32;
        let (_, record) = prefix.both_copies(hard_state);
        self.write(&mut [IoSlice::new(&record)], at + span(at))?;
        self.hard_state = hard_state;
        Ok(())
    }

    /// Makes sure that the next [`Wal::reset`] has space for its record, even on a full disk. May
    /// rotate to the next segment, but writes no entry.
    ///
    /// # Errors
    /// [`AppendError::DiskFull`] if even the segment reserved for a full disk is used up, or
    /// [`AppendError::OutOfDescriptors`]. Any other error closes the log for good.
    pub fn prepare_reset(&mut self) -> Result<(), AppendError> {
        self.check_open()?;
        self.make_room(|_| SMALL_RECORD)
    }

    /// Removes all entries and restarts the log after `base`, for the install of a checkpoint.
    /// Durable after the next [`Wal::sync`].
    ///
    /// The segments of the old entries are deleted by [`Wal::release_before`].
    ///
    /// # Errors
    /// If the index or offset of `base` exceeds [`graven_frame::MAX_INDEX`], the space reserved for
    /// a full disk is used up, or the log is closed.
    pub fn reset(&mut self, base: LogBase) -> Result<(), AppendError> {
        self.check_open()?;
        check_numbers(base.index, base.next_offset)?;
        self.make_room(|_| SMALL_RECORD)?;
        let payload = encode_reset(&base);
        let at = self.active.written;
        let prefix = self.prefix(RecordKind::Reset, at, payload.len(), crc32fast::hash(&payload)).encode();
        self.write(&mut [IoSlice::new(&prefix), IoSlice::new(&payload)], at + SMALL_RECORD)?;

        let mut index = self.shared.write();
        index.reset(base);
        if let Some(segment) = index.segments.last_mut() {
            segment.reset = true;
        }
        drop(index);

        self.tail = base;
        self.noted_commit = self.noted_commit.min(base.index);
        self.durable_index = self.durable_index.min(base.index);
        self.note_stable();
        Ok(())
    }

    /// Notes that entries up to `index` are committed, so that appends may not overwrite them.
    /// Later records store this commit index, capped at the last durable entry. Entries that are
    /// not written yet do not become committed.
    pub fn note_commit(&mut self, index: u64) {
        self.noted_commit = self.noted_commit.max(index.min(self.tail.index));
    }

    /// Makes everything written so far durable, and checks that the file was not deleted or moved.
    ///
    /// # Errors
    /// The first error closes the log for good. Entries written since the last success may or may
    /// not be durable.
    pub fn sync(&mut self) -> Result<(), AppendError> {
        self.check_open()?;
        // The check costs no time while the disk is busy with the write.
        self.start_write_back();
        self.check_active_in_place()?;
        self.sync_data()
    }

    /// Starts to write the unsynced bytes from the page cache to the disk, without waiting.
    fn start_write_back(&self) {
        let Active { file, synced, written, .. } = &self.active;
        if self.options.sync == SyncMethod::Fdatasync && synced < written {
            file.write_back(*synced, written - synced);
        }
    }

    /// [`Wal::sync`] without its check, for a caller that runs [`Wal::check_in_place`] by a timer.
    #[doc(hidden)]
    pub fn sync_data(&mut self) -> Result<(), AppendError> {
        self.check_open()?;
        self.maybe_finish_deletion()?;
        if self.options.sync == SyncMethod::UnsafeNone || self.active.synced == self.active.written {
            return Ok(());
        }
        Counters::add(&self.counters.syncs, 1);
        let synced = self.active.file.sync_data();
        synced.map_err(|cause| self.close_for(Failure::at("sync", self.active.view.id, self.active.synced)(cause)))?;
        self.mark_synced();
        Ok(())
    }

    /// Whether the log lacks a record which attests that the last sync happened. Recovery needs
    /// such a record to tell damage from a torn write. If true, the caller should call
    /// [`Wal::write_sync_point`], unless it writes something else within 10 ms.
    #[must_use]
    pub fn sync_point_due(&self) -> bool {
        let Active { written, synced, proven, .. } = self.active;
        self.closed.is_none()
            && written == synced
            && synced > proven
            && self.options.sync != SyncMethod::UnsafeNone
            // If the active segment is full, recording the sync needs a new segment. The last spare
            // segment is reserved for a full disk and must not be used for a sync point.
            && (self.takes_sync_point() || self.pool.len() > 1)
    }

    /// Whether the active segment has room for a sync point, the empty record that marks earlier
    /// writes as synced. Appends leave room for one sync point, but repeated restarts can use that
    /// room up.
    fn takes_sync_point(&self) -> bool {
        self.fill().takes(0)
    }

    pub(crate) fn fill(&self) -> Fill {
        Fill::of(&self.shared.read(), self.active.written, self.active.sealed, self.active.capacity)
    }

    /// Writes and syncs a sync point: an empty record which attests that all earlier records were
    /// synced. Recovery then treats corruption in those records as damage, not as a torn write.
    ///
    /// If the active segment is sealed or full, begins the next segment instead, whose header block
    /// attests the same. Does nothing unless [`Wal::sync_point_due`].
    ///
    /// # Errors
    /// As [`Wal::sync`].
    pub fn write_sync_point(&mut self) -> Result<(), AppendError> {
        self.check_open()?;
        if !self.sync_point_due() {
            return Ok(());
        }

        if !self.takes_sync_point() {
            return match self.ensure(&[self.options.segment_bytes], 1) {
                Ok(()) => self.rotate(self.options.segment_bytes).and_then(|()| self.sync()),
                // A sync point is not urgent, so ignore the refusal. The next call retries.
                Err(AppendError::DiskFull { .. } | AppendError::OutOfDescriptors) => Ok(()),
                Err(error) => Err(error),
            };
        }

        let at = self.active.written;
        let prefix = self.prefix(RecordKind::SyncPoint, at, 0, crc32fast::hash(b"")).encode();
        self.write(&mut [IoSlice::new(&prefix)], at + PREFIX_BYTES as u64)?;
        self.sync()?;
        self.active.proven = self.active.synced;
        Ok(())
    }

    /// Whether the next [`Wal::prepare`] will allocate a segment.
    #[must_use]
    pub fn wants_space(&self) -> bool {
        self.pool.wants_space()
    }

    /// Does one step of preallocating and zero-filling spare segment files, writing at most
    /// `budget_bytes` of zeros. Call this method when the log is idle.
    ///
    /// # Errors
    /// After [`AppendError::OutOfDescriptors`], call it again later. Any other error closes the log
    /// for good. A full disk is no error.
    pub fn prepare(&mut self, budget_bytes: u64) -> Result<PrepareState, AppendError> {
        self.check_open()?;
        self.shared.sweep_held(&self.counters);
        if self.pool.wants_space() {
            self.finish_spare_deletion()?;
        }

        let state = match self.fill_active(budget_bytes) {
            Ok(true) => Ok(PrepareState::More),
            Ok(false) => self.pool.prepare(budget_bytes, &self.counters),
            Err(failure) => Err(failure),
        };
        state.map_err(|failure| self.refuse_or_close(failure))
    }

    /// Zero-fills a part of the active segment's unused space, if the segment became active before
    /// its zero-filling was complete. Does nothing while a spare segment still has to be allocated.
    /// Returns whether anything was written.
    fn fill_active(&mut self, budget_bytes: u64) -> Result<bool, Failure> {
        let mut from = self.active.filled.max(self.active.written);
        if self.options.sync.mode() == WriteMode::Direct {
            // Skip the rest of the current block: the next direct write pads it with zeros anyway.
            from = from.next_multiple_of(DIRECT_BYTES);
        }
        if self.active.sealed || from >= self.active.capacity || self.pool.wants_space() {
            return Ok(false);
        }

        let Active { view, file, capacity, .. } = &self.active;
        self.active.filled = match zero_fill(file, view.id, from..*capacity, budget_bytes, &self.counters) {
            // The zeros only make appends faster, so this segment does without the rest.
            Err(failure) if failure.operation == ZERO_FILL && failure.is_full() && self.space_wait.is_enabled() => {
                *capacity
            }
            filled => filled?,
        };
        Ok(true)
    }

    /// Checks that the active segment is still in the data directory. Also recreates spare segments
    /// and the lock file if they were deleted.
    ///
    /// # Errors
    /// The active segment or its directory was deleted, moved or replaced, or the disk fails. The
    /// log is closed for good.
    pub fn check_in_place(&mut self) -> Result<(), AppendError> {
        self.check_open()?;
        self.check_active_in_place()?;

        // Recreate a deleted lock file, or a second process could open the log. If that fails, the
        // next call retries.
        if self.disk.open(LOCK_NAME, None).is_err_and(|cause| cause.kind() == io::ErrorKind::NotFound)
            && let Ok(lock) = self.disk.lock(LOCK_NAME)
        {
            self._lock = lock;
        }
        self.pool.replace_deleted(&self.space_wait).map_err(|failure| self.close_for(failure))
    }

    /// Closes the log if the active segment has lost its name. Writes to such a file still succeed.
    fn check_active_in_place(&mut self) -> Result<(), AppendError> {
        let id = self.active.view.id;
        // If `is_unlinked` fails, assume that the file is in place. On a failing file system, the
        // next write reports the error.
        if self.disk.is_unlinked(&segment_name(id), &self.active.file).unwrap_or(false) {
            let cause = io::Error::other("the file or the data directory was deleted, moved or replaced");
            return Err(self.close_for(Failure::at("check", id, 0)(cause)));
        }
        Ok(())
    }

    /// The segment that new records are written to. Used by the simulator.
    #[doc(hidden)]
    #[must_use]
    pub fn active_segment(&self) -> SegmentId {
        SegmentId(self.active.view.id)
    }

    /// The configured segment size. An entry that exceeds this size gets a larger segment.
    #[must_use]
    pub fn segment_bytes(&self) -> u64 {
        self.options.segment_bytes
    }

    /// The log's data directory, in which callers also keep files such as checkpoints.
    #[must_use]
    pub fn disk(&self) -> &D {
        &self.disk
    }

    /// Creates a reader that can be used on any thread while this writer appends.
    #[must_use]
    pub fn reader(&self) -> LogReader {
        LogReader::new(Arc::clone(&self.shared))
    }

    /// Index of the last entry written, durable or not.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.tail.index
    }

    /// Index of the last entry that is synced and so survives a crash.
    #[must_use]
    pub fn durable_index(&self) -> u64 {
        self.durable_index
    }

    /// Index, term, chain hash and offset of the last entry written, which are needed to build the
    /// next entry.
    #[must_use]
    pub fn tail(&self) -> LogBase {
        self.tail
    }

    /// The Raft term and vote written last, which may not be synced yet.
    #[must_use]
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The cluster and node that own the log, as stored in its segment headers.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// What the recovery cut, rewrote or found damaged when the log was opened.
    #[must_use]
    pub fn recovery(&self) -> &RecoveryReport {
        &self.recovery
    }

    /// Statistics since the log was opened.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        self.counters.load()
    }

    /// A handle to the counters behind [`Wal::stats`], which other threads can read.
    #[must_use]
    pub fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }

    /// Syncs, records that sync in the log ([`Wal::write_sync_point`]), and unlocks the directory.
    ///
    /// # Errors
    /// As [`Wal::sync`].
    pub fn close(mut self) -> Result<(), AppendError> {
        self.sync()?;
        self.write_sync_point()?;
        self.finish_deletion()
    }

    /// Closes the log but keeps the directory locked.
    pub(crate) fn into_lock(self) -> D::Lock {
        self._lock
    }

    pub(crate) fn check_open(&self) -> Result<(), AppendError> {
        self.closed.clone().map_or(Ok(()), Err)
    }

    pub(crate) fn close_for(&mut self, failure: Failure) -> AppendError {
        let Failure { operation, segment, at, cause } = failure;
        let closed = AppendError::Closed { operation, segment, at, cause: Arc::new(cause) };
        self.closed = Some(closed.clone());
        closed
    }

    /// Refuses entries that would not continue the log.
    fn check_follow(&self, frames: &[Frame]) -> Result<(), AppendError> {
        let Some(first) = frames.first().map(Frame::header) else { return Ok(()) };
        if first.index > self.tail.index + 1 {
            return Err(AppendError::Gap { index: first.index, last: self.tail.index });
        }
        let base = self.shared.read().base;
        let settled = base.index.max(self.noted_commit.min(self.tail.index));
        if first.index <= settled {
            return Err(AppendError::Settled { index: first.index, settled });
        }

        let mut before = self.tail;
        if first.index <= self.tail.index {
            before = if first.index == base.index + 1 {
                base
            } else {
                let index = first.index - 1;
                let header = self.reader().header(index);
                LogBase::after(&header.map_err(|cause| AppendError::Unreadable { index, cause: Arc::new(cause) })?)
            };
        }

        for frame in frames {
            let header = frame.header();
            follows(&before, header).map_err(|what| AppendError::WrongChain { index: header.index, what })?;
            before = LogBase::after(header);
        }
        Ok(())
    }

    /// Allocates the segments that `frames` need, or fails if the disk is full. Returns one
    /// rotation for each new segment.
    fn admit(&mut self, frames: &[Frame]) -> Result<Vec<Rotation>, AppendError> {
        let has_client_data = frames.iter().any(|frame| !frame.header().kind.may_use_reserve());
        // Client data must leave one spare segment, as the reserve for a full disk.
        self.allocate_for(frames, usize::from(has_client_data))
    }

    /// Allocates the segments that `frames` need and, if they need any, `spare` more.
    pub(crate) fn allocate_for(&mut self, frames: &[Frame], spare: usize) -> Result<Vec<Rotation>, AppendError> {
        let rotations = self.fill().plan(frames, self.options.segment_bytes);
        if !rotations.is_empty() {
            let capacities: Vec<u64> = rotations.iter().map(|rotation| rotation.capacity).collect();
            self.ensure(&capacities, spare)?;
        }
        Ok(rotations)
    }

    pub(crate) fn ensure(&mut self, capacities: &[u64], spare: usize) -> Result<(), AppendError> {
        if !self.pool.has(capacities, spare) {
            self.finish_spare_deletion()?;
        }

        match self.pool.ensure(capacities, spare, &self.counters) {
            Ok(()) => Ok(()),
            Err(failure) if failure.is_full() => {
                Err(AppendError::DiskFull { segment_bytes: self.options.segment_bytes })
            }
            Err(failure) => Err(self.refuse_or_close(failure)),
        }
    }

    /// Handles a failure of the pool that came before any change of the log.
    fn refuse_or_close(&mut self, failure: Failure) -> AppendError {
        if failure.lacks_descriptors() { AppendError::OutOfDescriptors } else { self.close_for(failure) }
    }

    /// Rotates to the next segment if a metadata record does not fit into the active segment.
    /// `span` computes the record's size in bytes, given the file position at which it would start.
    fn make_room(&mut self, span: impl Fn(u64) -> u64) -> Result<(), AppendError> {
        if self.fill().takes(span(self.active.written)) {
            return Ok(());
        }
        self.ensure(&[self.options.segment_bytes], 0)?;
        self.rotate(self.options.segment_bytes)
    }

    pub(crate) fn prefix(&self, kind: RecordKind, position: u64, payload_len: usize, body_crc: u32) -> Prefix {
        Prefix {
            kind,
            copy: 0,
            salt: self.active.view.salt,
            segment: self.active.view.id,
            position,
            watermark: self.active.synced,
            // Cap the commit index at the last durable entry, because recovery takes a stored
            // commit index as proof that all committed entries were synced.
            known_commit: self.noted_commit.min(self.durable_index),
            head_crc: 0,
            body_crc,
            payload_len: payload_len as u32,
        }
    }

    /// Writes entries that fit into the active segment, in one vectored write.
    fn write_frames(&mut self, frames: &[Frame]) -> Result<(), AppendError> {
        let Some(first) = frames.first() else { return Ok(()) };
        let mut staging = std::mem::take(&mut self.staging);
        staging.clear();
        self.release_to = self.release_to.min(first.header().index);

        // The new entries may overwrite durable entries. Lower the durable index before building
        // the record prefixes, because the durable index caps the commit index that the prefixes
        // store.
        self.durable_index = self.durable_index.min(first.header().index - 1);
        let mut at = self.active.written;
        for frame in frames {
            let mut prefix = self.prefix(RecordKind::Frame, at, frame.encoded_len(), frame.header().body_crc);
            prefix.head_crc = head_crc(frame.head());
            staging.push(prefix.encode());
            at += extent(frame.encoded_len());
        }

        let chunks: usize = frames.iter().map(|frame| 3 + frame.body().chunks().len()).sum();
        let mut slices = Vec::with_capacity(chunks);
        for (prefix, frame) in staging.iter().zip(frames) {
            slices.push(IoSlice::new(prefix));
            slices.push(IoSlice::new(frame.head()));
            slices.extend(frame.body().chunks().iter().map(|chunk| IoSlice::new(chunk)));
            let len = frame.encoded_len();
            let padding = extent(len) - (PREFIX_BYTES + len) as u64;
            if padding > 0 {
                slices.push(IoSlice::new(&PADDING[..padding as usize]));
            }
        }

        let start = self.active.written;
        self.write(&mut slices, at)?;
        self.staging = staging;
        self.publish(frames, start);
        Ok(())
    }

    /// Adds written entries to the sparse index, which makes them visible to readers.
    fn publish(&mut self, frames: &[Frame], start: u64) {
        let mut at = start;
        let mut index = self.shared.write();
        for frame in frames {
            index.push(frame.header(), at);
            at += extent(frame.encoded_len());
        }
        drop(index);

        if let Some(last) = frames.last() {
            self.tail = LogBase::after(last.header());
        }
        Counters::add(&self.counters.frames, frames.len() as u64);
        self.note_stable();
    }

    /// Writes records at the end of the active segment; `end` is the file position after them.
    pub(crate) fn write(&mut self, slices: &mut [IoSlice<'_>], end: u64) -> Result<(), AppendError> {
        let at = self.active.written;
        let zeros = self.active.zeros_after(end);
        let written = if zeros > 0 {
            let mut padded = slices.to_vec();
            padded.push(IoSlice::new(&PADDING[..zeros as usize]));
            self.active.write_at(at, &mut padded, &self.space_wait)
        } else {
            self.active.write_at(at, slices, &self.space_wait)
        };
        written.map_err(|cause| self.close_for(Failure::at("write", self.active.view.id, at)(cause)))?;

        Counters::add(&self.counters.bytes_written, end - at);
        self.active.proven = self.active.proven.max(self.active.synced);
        self.active.written = end;
        self.active.view.written.store(end, Ordering::Release);
        if self.options.sync == SyncMethod::Dsync {
            self.active.synced = end;
        }
        Ok(())
    }

    /// If the file was opened with `O_DSYNC`, marks everything written as durable. Call this method
    /// after `self.tail` is updated.
    fn note_stable(&mut self) {
        if self.options.sync == SyncMethod::Dsync {
            self.mark_synced();
        }
    }

    fn mark_synced(&mut self) {
        self.active.synced = self.active.written;
        self.durable_index = self.tail.index;
    }
}

/// Checks whether the entry with this header may follow `before`; the error names the field that
/// does not match.
pub(crate) fn follows(before: &LogBase, header: &Header) -> Result<(), &'static str> {
    if header.index != before.index + 1 {
        Err("its index is not the next one")
    } else if header.term < before.term {
        Err("its term is lower")
    } else if header.base_offset != before.next_offset {
        Err("its offset is not the next one")
    } else if header.chain_after(before.chain) != header.chain {
        Err("its chain does not match")
    } else {
        Ok(())
    }
}

/// Extracts the CRC of an encoded frame header, which is stored in its last four bytes.
pub(crate) fn head_crc(head: &[u8]) -> u32 {
    let mut crc = [0; 4];
    crc.copy_from_slice(&head[HEADER_BYTES - 4..HEADER_BYTES]);
    u32::from_le_bytes(crc)
}

impl<D: Disk> std::fmt::Debug for Wal<D> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let segment = SegmentId(self.active.view.id);
        f.debug_struct("Wal")
            .field("segment", &segment)
            .field("tail", &self.tail)
            .field("closed", &self.closed)
            .finish_non_exhaustive()
    }
}
