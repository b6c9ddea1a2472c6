//! Prepared segments, so that an append neither changes file metadata nor reads the disk.
//!
//! A prepared segment has its final name and its space, but no opening block of its own. Segments
//! are prepared in small steps while the log is idle. First all of them are allocated, so that
//! appends find one in any case. Then they are filled with zeros, because the first write to an
//! allocated block changes metadata. A reused file needs neither. It is only loaded into the page
//! cache, because writing a part of a page that is not there would read it from the disk.
//!
//! The last prepared segment is the reserve for a full disk: only hard states and control entries
//! may use it.

use std::collections::VecDeque;
use std::io;

use crate::disk::{DIRECT_BYTES, Disk, DiskFile, WriteMode, is_full, is_unreadable};
use crate::error::SegmentId;
use crate::format::segment_name;
use crate::types::{Counters, Options, PrepareState, SyncMethod};

/// An I/O error with its operation and position.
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

    /// Adds operation and position to an error.
    pub(crate) fn at(operation: &'static str, segment: u64, at: u64) -> impl FnOnce(io::Error) -> Failure {
        move |cause| Failure { operation, segment: SegmentId(segment), at, cause }
    }
}

/// A prepared segment.
pub(crate) struct Prepared<F> {
    pub(crate) id: u64,
    pub(crate) file: F,
    pub(crate) capacity: u64,
    /// Whether it may have stale records.
    pub(crate) recycled: bool,
    /// All bytes before this position were written at least once since the file was allocated.
    pub(crate) filled: u64,
    /// All bytes of a reused file before this position were loaded into the page cache.
    warmed: u64,
}

impl<F> Prepared<F> {
    fn fresh(id: u64, file: F, capacity: u64) -> Prepared<F> {
        Prepared { id, file, capacity, recycled: false, filled: 0, warmed: 0 }
    }

    /// A file with unknown content. It is filled with zeros again; until then it counts as having
    /// stale records.
    fn unknown(id: u64, file: F, capacity: u64) -> Prepared<F> {
        Prepared { recycled: true, ..Prepared::fresh(id, file, capacity) }
    }

    /// Whether appending to it changes no metadata of the file.
    fn is_filled(&self) -> bool {
        self.filled == self.capacity
    }

    fn is_ready(&self) -> bool {
        self.is_filled() && (!self.recycled || self.warmed == self.capacity)
    }
}

/// A segment file without its own opening block, found when the log is opened.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoundPrepared {
    pub(crate) id: u64,
    pub(crate) len: u64,
    /// Whether it has the opening block of a trimmed segment.
    pub(crate) recycled: bool,
    /// The end of the bytes left from an unfinished first write; 0 if there was none.
    pub(crate) unfinished_to: u64,
}

/// The prepared segments, in the order in which they will be used.
pub(crate) struct Pool<D: Disk> {
    disk: D,
    mode: WriteMode,
    segment_bytes: u64,
    target: usize,
    /// The most segments to keep, including reused files.
    most: usize,
    /// Whether reused files are loaded into the page cache; not with direct I/O.
    warms: bool,
    next_id: u64,
    waiting: VecDeque<Prepared<D::File>>,
    no_space: bool,
}

/// The most bytes of one write or read, so that a sync does not wait long for it.
const STEP_BYTES: usize = 256 << 10;
static ZEROES: Zeroes = Zeroes([0; STEP_BYTES]);

/// Zeros, aligned for direct I/O.
#[repr(align(4096))]
struct Zeroes([u8; STEP_BYTES]);

impl<D: Disk> Pool<D> {
    pub(crate) fn new(disk: D, mode: WriteMode, options: &Options, next_id: u64) -> Pool<D> {
        let target = options.prepared_segments.max(1);
        let most = options.recycled_segments.max(target);
        let waiting = VecDeque::new();
        let (segment_bytes, warms) = (options.segment_bytes, options.sync != SyncMethod::Direct);
        Pool { disk, mode, segment_bytes, target, most, warms, next_id, waiting, no_space: false }
    }

    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether the next step will allocate a segment.
    pub(crate) fn wants_space(&self) -> bool {
        self.waiting.len() < self.target
    }

    /// Whether the last allocation failed because the disk was full.
    pub(crate) fn no_space(&self) -> bool {
        self.no_space
    }

    /// Takes over a file that was prepared before the log was opened; its id must be the next one.
    /// Returns false if the file is shorter than a segment and the disk has no space for the rest;
    /// [`Pool::create`] tries again later.
    pub(crate) fn take_over(
        &mut self,
        found: &FoundPrepared,
        file: D::File,
        counters: &Counters,
    ) -> Result<bool, Failure> {
        debug_assert_eq!(found.id, self.next_id);
        let len = found.len.max(self.segment_bytes);
        if found.len < len {
            // Power failed while the file was created, so its full length was not durable. The
            // footer of the segment before it will say that it is.
            match file.allocate(len).and_then(|()| file.sync_data()).map_err(Failure::at("allocate", found.id, len)) {
                Err(failure) if failure.is_full() => {
                    self.no_space = true;
                    return Ok(false);
                }
                made => made?,
            }
        }
        self.next_id = found.id + 1;
        Counters::add(&counters.bytes_on_disk, len);
        self.waiting.push_back(if found.recycled && found.len == len {
            self.recycled(found.id, file, len)
        } else {
            // It is unknown how much was filled with zeros, and an opening block may have been
            // partly written, perhaps over an old one.
            Prepared::unknown(found.id, file, len)
        });
        Ok(true)
    }

    fn recycled(&self, id: u64, file: D::File, capacity: u64) -> Prepared<D::File> {
        let warmed = if self.warms { 0 } else { capacity };
        Prepared { id, file, capacity, recycled: true, filled: capacity, warmed }
    }

    /// Renames the file of a trimmed segment to reuse it. No reader may borrow from it. Returns
    /// false if no more are needed.
    ///
    /// The file is not written here. Its old opening block names a segment before all others, by
    /// which recovery recognises it as prepared.
    pub(crate) fn recycle(&mut self, id: u64, capacity: u64, counters: &Counters) -> Result<bool, Failure> {
        // On a full disk keep no more files than necessary, so that the space is free for other
        // uses.
        let most = if self.no_space { self.target } else { self.most };
        if capacity != self.segment_bytes || self.waiting.len() >= most {
            return Ok(false);
        }
        let (name, next) = (segment_name(self.next_id), self.next_id);
        // If power fails before the directory is durable, the file may still have its old name. It
        // is complete, and will be trimmed again.
        self.disk.rename(&segment_name(id), &name).map_err(Failure::at("recycle", id, 0))?;
        self.disk.sync_dir().map_err(Failure::at("sync the directory for", id, 0))?;
        let file = self.disk.open(&name, Some(self.mode)).map_err(Failure::at("open", next, 0))?;
        self.no_space = false;
        self.next_id += 1;
        Counters::add(&counters.recycled, 1);
        self.waiting.push_back(self.recycled(next, file, capacity));
        Ok(true)
    }

    /// Ensures that the next segments have these capacities and that `spare` more follow, and
    /// allocates what is missing.
    pub(crate) fn ensure(&mut self, capacities: &[u64], spare: usize, counters: &Counters) -> Result<(), Failure> {
        while self.waiting.len() < capacities.len() + spare {
            Counters::add(&counters.late_allocations, 1);
            self.create(counters)?;
        }
        for (at, capacity) in capacities.iter().enumerate() {
            let prepared = &mut self.waiting[at];
            let wanted = (*capacity).max(self.segment_bytes);
            if prepared.capacity < wanted {
                // The length must be durable before the opening block is written. After a power
                // failure an opening block that names more bytes than the file has would look like
                // damage.
                let made = prepared.file.allocate(wanted).and_then(|()| prepared.file.sync_data());
                if let Err(cause) = made {
                    return Err(self.failed(Failure::at("allocate", self.waiting[at].id, wanted)(cause)));
                }
                Counters::add(&counters.bytes_on_disk, wanted - prepared.capacity);
                prepared.capacity = wanted;
            }
        }
        Ok(())
    }

    /// Removes the next segment from the pool. Call [`Pool::ensure`] before.
    pub(crate) fn take(&mut self, counters: &Counters) -> Option<Prepared<D::File>> {
        let prepared = self.waiting.pop_front()?;
        if !prepared.is_filled() {
            Counters::add(&counters.unprepared_rotations, 1);
        }
        Some(prepared)
    }

    /// One step of preparation: creates one file, or writes at most `budget` zeros and syncs them.
    pub(crate) fn prepare(&mut self, budget: u64, counters: &Counters) -> Result<PrepareState, Failure> {
        let step = if self.waiting.len() < self.target {
            self.create(counters)
        } else {
            match self.waiting.iter_mut().find(|prepared| !prepared.is_ready()) {
                Some(prepared) if prepared.is_filled() => warm(prepared, budget, counters),
                Some(prepared) => fill(prepared, budget, counters),
                None => Ok(()),
            }
        };
        match step {
            Ok(()) => {}
            // Allocation failed, or a write into allocated space did, which some file systems do
            // not guarantee.
            Err(failure) if failure.is_full() => {
                self.no_space = true;
                return Ok(PrepareState::DiskFull);
            }
            Err(failure) => return Err(failure),
        }
        let done = self.waiting.len() >= self.target && self.waiting.iter().all(Prepared::is_ready);
        // All segments are prepared, perhaps from reused files, so no free space is needed now.
        self.no_space &= !done;
        Ok(if done { PrepareState::Ready } else { PrepareState::More })
    }

    fn create(&mut self, counters: &Counters) -> Result<(), Failure> {
        let id = self.next_id;
        let name = segment_name(id);
        // The file may exist, left by a failed attempt or because [`Pool::take_over`] had no space
        // to complete it. It has no records.
        let (created, existed) = match self.disk.create(&name, self.mode) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                (self.disk.open(&name, Some(self.mode)), true)
            }
            created => (created, false),
        };
        // Make its length durable before the previous segment is sealed. After that a missing or
        // shorter file counts as lost, see `check_successor`.
        let made = created.and_then(|file| {
            file.allocate(self.segment_bytes)?;
            file.sync_data()?;
            Ok(file)
        });
        let file = match made {
            Ok(file) => file,
            Err(cause) => {
                // Remove the new file to free its space. If that fails too, the next open finds and
                // uses it. Keep a file that existed before: a missing file after a sealed segment
                // would look like lost records.
                if !existed {
                    let _ = self.disk.remove(&name);
                }
                return Err(self.failed(Failure::at("create", id, 0)(cause)));
            }
        };
        // If power fails before this, the file may disappear, but it has no records yet.
        self.disk.sync_dir().map_err(Failure::at("sync the directory for", id, 0))?;
        self.no_space = false;
        self.next_id += 1;
        Counters::add(&counters.bytes_on_disk, self.segment_bytes);
        Counters::add(&counters.created, 1);
        let made = if existed { Prepared::unknown } else { Prepared::fresh };
        self.waiting.push_back(made(id, file, self.segment_bytes));
        Ok(())
    }

    fn failed(&mut self, failure: Failure) -> Failure {
        self.no_space |= failure.is_full();
        failure
    }
}

fn fill<F: DiskFile>(prepared: &mut Prepared<F>, budget: u64, counters: &Counters) -> Result<(), Failure> {
    let Prepared { id, file, capacity, filled, .. } = prepared;
    *filled = zero_fill(file, *id, (*filled, *capacity), budget, counters)?;
    Ok(())
}

/// Writes at most `budget` zeros from the start of a range, and syncs them. Returns the position
/// after them.
pub(crate) fn zero_fill<F: DiskFile>(
    file: &F,
    id: u64,
    (from, to): (u64, u64),
    budget: u64,
    counters: &Counters,
) -> Result<u64, Failure> {
    // Whole blocks where possible, because direct I/O needs them.
    let stop = to.min(to.min(from.saturating_add(budget.max(1))).next_multiple_of(DIRECT_BYTES));
    let mut at = from;
    while at < stop {
        let some = (stop - at).min(STEP_BYTES as u64);
        file.write_at(at, &ZEROES.0[..some as usize]).map_err(Failure::at("zero-fill", id, at))?;
        at += some;
        Counters::add(&counters.bytes_prepared, some);
    }
    // Sync after each step, so that no single sync has to write a whole segment.
    file.sync_data().map_err(Failure::at("sync", id, at))?;
    Counters::add(&counters.preparing_syncs, 1);
    Ok(at)
}

fn warm<F: DiskFile>(prepared: &mut Prepared<F>, budget: u64, counters: &Counters) -> Result<(), Failure> {
    let stop = prepared.capacity.min(prepared.warmed.saturating_add(budget.max(1)));
    let mut buffer = vec![0; STEP_BYTES.min((stop - prepared.warmed) as usize)];
    while prepared.warmed < stop {
        let some = buffer.len().min((stop - prepared.warmed) as usize);
        match prepared.file.read_exact_at(prepared.warmed, &mut buffer[..some]) {
            // A later write to a part of such a block would fail. The file has only records of a
            // trimmed segment.
            Err(cause) if is_unreadable(&cause) => {
                let from = prepared.warmed - prepared.warmed % DIRECT_BYTES;
                let to = (prepared.warmed + some as u64).next_multiple_of(DIRECT_BYTES).min(prepared.capacity);
                zero_fill(&prepared.file, prepared.id, (from, to), to - from, counters)?;
            }
            read => read.map_err(Failure::at("read", prepared.id, prepared.warmed))?,
        }
        prepared.warmed += some as u64;
    }
    Ok(())
}
