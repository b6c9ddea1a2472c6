//! Reads entries while the writer appends.
//!
//! A reader locks the sparse index only to look up an index point. From that point the reader
//! follows record headers in the memory map without a lock: the log is physically append-only, so
//! these bytes do not change, even if their entries are superseded.

pub(crate) mod index;
pub(crate) mod probe;
pub(crate) mod scrub;
pub(crate) mod view;
pub(crate) mod walk;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use graven_frame::{Frame, Header, Kind};

use crate::error::{Damage, ReadError, SegmentId};
use crate::format::Point;
use crate::reader::index::{Located, LogIndex, Lookup, SegmentIndex};
use crate::reader::scrub::Files;
use crate::reader::view::{Maps, Source, read_error};
use crate::reader::walk::{ScannedEntry, approach, skip_damage, walk};
use crate::storage::disk::Lease;
use crate::types::{Counters, LogBase, ReaderStats, Waypoint};

/// State shared by the writer and its readers.
pub(crate) struct Shared {
    index: RwLock<LogIndex>,
    /// Deleted segments that readers may still have mapped. The list is pruned lazily.
    held: Mutex<Vec<PinnedSegment>>,
    held_limit_bytes: u64,
    maps: Arc<Maps>,
    /// See [`LogReader::read_past_damage`].
    skips_damage: AtomicBool,
}

/// A deleted segment whose disk space is not free yet, because readers still have it mapped.
struct PinnedSegment {
    leases: Vec<Lease>,
    bytes: u64,
}

struct HeldTotal {
    segments: u64,
    bytes: u64,
}

impl Shared {
    pub(crate) fn new(index: LogIndex, held_limit_bytes: u64, maps: Arc<Maps>) -> Shared {
        Shared { index: RwLock::new(index), held: Mutex::default(), held_limit_bytes, maps, skips_damage: false.into() }
    }

    /// Counts a deleted segment's disk space as used until the last reader has unmapped the
    /// segment.
    pub(crate) fn hold(&self, leases: Vec<Lease>, bytes: u64) {
        self.held.lock().unwrap_or_else(PoisonError::into_inner).push(PinnedSegment { leases, bytes });
    }

    /// Count and total size of the deleted segments that readers still have mapped.
    fn held(&self) -> HeldTotal {
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.retain(|held| held.leases.iter().any(|lease| lease.strong_count() > 0));
        HeldTotal { segments: held.len() as u64, bytes: held.iter().map(|held| held.bytes).sum() }
    }

    pub(crate) fn maps(&self) -> &Arc<Maps> {
        &self.maps
    }

    pub(crate) fn sweep_held(&self, counters: &Counters) {
        counters.held_bytes.store(self.held().bytes, Ordering::Relaxed);
    }

    // Ignoring lock poisoning is safe: after a panic the sparse index may lack an entry, but every
    // read verifies the record that it finds.
    pub(crate) fn read(&self) -> RwLockReadGuard<'_, LogIndex> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, LogIndex> {
        self.index.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The age of a segment, which shows whether reading it may wait for the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Age {
    /// The active segment. Its data is in memory, unless the system evicted pages.
    Current,
    /// The last sealed segment. Its data is normally in memory, unless the segment was written with
    /// direct I/O.
    Recent,
    /// A segment that is older than the last sealed segment. Reading an old segment may wait for
    /// the disk.
    Old,
}

/// Reads a log, even while the writer appends to it. Cheap to clone. Returned frames borrow from
/// the memory maps of the segments.
#[derive(Clone)]
pub struct LogReader {
    shared: Arc<Shared>,
}

impl std::fmt::Debug for LogReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "LogReader({}..={})", self.first_index(), self.last_index())
    }
}

impl LogReader {
    pub(crate) fn new(shared: Arc<Shared>) -> LogReader {
        LogReader { shared }
    }

    /// Lets all readers of this log find an intact entry after a damaged record. A journal needs
    /// this, whereas a node reports the damage and repairs it.
    pub(crate) fn read_past_damage(&self) {
        self.shared.skips_damage.store(true, Ordering::Relaxed);
    }

    fn skips_damage(&self) -> bool {
        self.shared.skips_damage.load(Ordering::Relaxed)
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.shared
    }

    pub(crate) fn files(&self) -> &dyn Files {
        self.shared.maps.files()
    }

    /// The entry just before the log's first entry; all zero when the log begins with entry 1.
    #[must_use]
    pub fn base(&self) -> LogBase {
        self.shared.read().base
    }

    /// Index of the first entry that has not been trimmed.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.shared.read().base.index + 1
    }

    /// Index of the last entry written, durable or not; one below [`LogReader::first_index`] when
    /// the log is empty.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.shared.read().last
    }

    /// The segment that holds entry `index`; `None` if the entry is trimmed or not written yet.
    #[must_use]
    pub fn segment_of(&self, index: u64) -> Option<SegmentId> {
        Some(SegmentId(self.look_up(index).ok()?.segment()))
    }

    /// The age of the segment that holds entry `index`. The age tells whether reading that entry
    /// may wait for the disk.
    #[must_use]
    pub fn age(&self, index: u64) -> Age {
        self.age_of(|first| first.index > index)
    }

    /// Like [`LogReader::age`], for the segment that holds the client record at log offset
    /// `offset`.
    #[must_use]
    pub fn age_at(&self, offset: u64) -> Age {
        self.age_of(|first| first.base_offset > offset)
    }

    fn age_of(&self, is_later: impl Fn(&Point) -> bool) -> Age {
        let index = self.shared.read();
        let mut age = match index.segments.last() {
            Some(last) if last.points.in_file() => Age::Recent,
            _ => Age::Current,
        };
        for segment in index.segments.iter().rev() {
            if age == Age::Old || segment.points.first().is_some_and(|first| !is_later(first)) {
                break;
            }
            age = if age == Age::Current { Age::Recent } else { Age::Old };
        }
        age
    }

    /// Reads one entry. Verifies the entry's header but not its body. Use [`Frame::verify`] to
    /// verify the body.
    ///
    /// # Errors
    /// If the log does not have the entry, or its record is damaged.
    pub fn frame(&self, index: u64) -> Result<Frame, ReadError> {
        let located = self.locate_near(index)?;
        let entry = walk(&located, |entry| entry.header.index >= index)?;
        frame_of(&located.source, &entry)
    }

    /// Reads the bytes that [`crate::Wal::append_bytes`] stored at `index`, and verifies their
    /// checksum. The bytes are not copied: the result keeps its segment mapped, even after the
    /// segment is deleted.
    ///
    /// # Errors
    /// If the log does not have the entry, the entry is damaged, or it is not a single record.
    pub fn bytes(&self, index: u64) -> Result<Bytes, ReadError> {
        let frame = self.verified_frame(index)?;
        match frame.records().next() {
            Some(Ok((_, record))) if frame.header().count == 1 => Ok(record.payload()),
            _ => Err(ReadError::NotOneRecord { index }),
        }
    }

    /// Like [`LogReader::frame`], but also verifies the body.
    pub(crate) fn verified_frame(&self, index: u64) -> Result<Frame, ReadError> {
        let mut located = self.locate_near(index)?;
        let entry = self.walk_to(&mut located, index)?;
        let frame = frame_of(&located.source, &entry)?;

        if frame.verify(None).is_err() {
            let range = entry.frame_at..entry.frame_at + frame.encoded_len() as u64;
            let damage = Damage::new(located.source.view.id, range, index..=index, "frame body is damaged");
            return Err(ReadError::Damaged(damage));
        }
        Ok(frame)
    }

    /// Reads only the header of an entry; cheaper than [`LogReader::frame`].
    ///
    /// # Errors
    /// As [`LogReader::frame`].
    pub fn header(&self, index: u64) -> Result<Header, ReadError> {
        let mut located = self.locate_near(index)?;
        Ok(self.walk_to(&mut located, index)?.header)
    }

    fn walk_to(&self, located: &mut Located, index: u64) -> Result<ScannedEntry, ReadError> {
        let is_wanted = |entry: &ScannedEntry| entry.header.index >= index;
        match walk(located, is_wanted) {
            Err(ReadError::Damaged(_)) if self.skips_damage() => {
                skip_damage(located, index, |header| header.index);
                walk(located, is_wanted)
            }
            walked => walked,
        }
    }

    /// Reads the entries `from..=to_inclusive`, as many as fit into `max_bytes`, but at least one.
    ///
    /// Ends early, without an error, at the end of the log and before an entry that cannot be read.
    /// A call that begins at the unreadable entry returns the error.
    ///
    /// # Errors
    /// If the first entry cannot be read.
    pub fn frames(&self, from: u64, to_inclusive: u64, max_bytes: usize) -> Result<Vec<Frame>, ReadError> {
        self.frames_by(from, to_inclusive, max_bytes, |next| self.locate(next).map(Some))
    }

    /// Like [`LogReader::frames`], but never blocks on the disk: stops at the first entry that is
    /// not in memory or cannot be read. The result may be empty.
    #[must_use]
    pub fn frames_in_memory(&self, from: u64, to_inclusive: u64, max_bytes: usize) -> Vec<Frame> {
        let locate = |next| {
            let lookup = self.look_up(next)?;
            let located = lookup.is_resident().then(|| located_in(lookup, next)).transpose()?;
            Ok(located.filter(Located::is_resident))
        };
        self.frames_by(from, to_inclusive, max_bytes, locate).unwrap_or_default()
    }

    /// Reads entries like [`LogReader::frames`], but stops early when `locate` returns `None`.
    fn frames_by(
        &self,
        from: u64,
        to_inclusive: u64,
        max_bytes: usize,
        locate: impl Fn(u64) -> Result<Option<Located>, ReadError>,
    ) -> Result<Vec<Frame>, ReadError> {
        let mut frames: Vec<Frame> = Vec::new();
        let mut next = from;
        let mut bytes = 0;
        while next <= to_inclusive {
            let located = match locate(next) {
                Ok(Some(located)) => nearer(located, next),
                Ok(None) => break,
                Err(error) if frames.is_empty() => return Err(error),
                Err(_) => break,
            };

            let mut failed = None;
            let mut full = false;
            let mut wanted = next;
            let done = walk(&located, |entry| {
                if entry.header.index < wanted {
                    return false;
                }
                bytes += entry.header.frame_len();
                full = bytes > max_bytes && !frames.is_empty();
                if full {
                    return true;
                }
                match frame_of(&located.source, entry) {
                    Ok(frame) => frames.push(frame),
                    Err(error) => failed = Some(error),
                }
                wanted += 1;
                failed.is_some() || wanted > to_inclusive || wanted >= located.until
            });
            next = wanted;

            match failed.map_or(done.map(|_| ()), Err) {
                Err(error) if frames.is_empty() => return Err(error),
                Err(_) => break,
                Ok(()) if full => break,
                Ok(()) => {}
            }
        }
        Ok(frames)
    }

    /// The index of the entry that holds the client record at log offset `offset`; `None` if that
    /// record is not written yet.
    ///
    /// # Errors
    /// [`ReadError::Trimmed`] if the record is before the first entry (`index` is then the entry
    /// before the log's first entry); [`ReadError::Damaged`].
    pub fn index_of_offset(&self, offset: u64) -> Result<Option<u64>, ReadError> {
        let lookup = {
            let index = self.shared.read();
            if offset < index.base.next_offset {
                return Err(ReadError::Trimmed { index: index.base.index, first: index.base.index + 1 });
            }
            index.look_up(|point| point.base_offset, offset)
        };
        let Some(lookup) = lookup else { return Ok(None) };

        let mut located = self.resolve(lookup, |point| point.base_offset, offset)?;
        approach(&mut located, offset, |header| header.base_offset, |point| point.base_offset);
        self.find(located, |header| header.kind == Kind::Records && header.next_offset() > offset)
    }

    /// Like [`LogReader::index_of_offset`], for a record that is known to be written.
    pub(crate) fn index_of_record(&self, offset: u64) -> Result<u64, ReadError> {
        let found = match self.index_of_offset(offset) {
            Err(ReadError::Damaged(damage)) if self.skips_damage() => {
                let mut located = self.locate(damage.first_index)?;
                skip_damage(&mut located, offset, |header| header.base_offset);
                self.find(located, |header| header.next_offset() > offset)
            }
            found => found,
        };

        found?.ok_or_else(|| {
            let last = self.last_index();
            ReadError::NotYet { index: last + 1, last }
        })
    }

    /// The index of the first entry in the segment that holds the record at `offset`; 0 if that
    /// record is trimmed. Does not read the disk.
    pub(crate) fn segment_start_of(&self, offset: u64) -> u64 {
        let index = self.shared.read();
        let starts = index.segments.iter().filter_map(|segment| segment.points.first());
        starts.take_while(|start| start.base_offset <= offset).last().map_or(0, |start| start.index)
    }

    /// The index of the first entry with at least this timestamp; `None` if there is none.
    ///
    /// # Errors
    /// [`ReadError::Damaged`].
    pub fn index_of_time(&self, timestamp_ms: u64) -> Result<Option<u64>, ReadError> {
        // Several entries may share a timestamp, so start the scan at an index point that is
        // strictly older.
        let older = timestamp_ms.checked_sub(1).and_then(|older| {
            let lookup = self.shared.read().look_up(|point| point.timestamp_ms, older);
            lookup.map(|lookup| self.resolve(lookup, |point| point.timestamp_ms, older))
        });
        let mut located = match older {
            Some(located) => located?,
            None => {
                let (first, lookup) = {
                    let index = self.shared.read();
                    (index.base.index + 1, index.locate(index.base.index + 1))
                };
                let Some(lookup) = lookup else { return Ok(None) };
                self.resolve(lookup, |point| point.index, first)?
            }
        };

        if let Some(older) = timestamp_ms.checked_sub(1) {
            approach(&mut located, older, |header| header.timestamp_ms, |point| point.timestamp_ms);
        }
        self.find(located, |header| header.timestamp_ms >= timestamp_ms)
    }

    /// The entry stored at or near byte position `byte` of the log. Positions count the written
    /// bytes of all segments, as [`ReaderStats::bytes`] does. Used to sample the log evenly.
    /// Returns `None` if the position is beyond the end of the log, or in a segment without
    /// entries.
    ///
    /// # Errors
    /// As [`LogReader::frame`].
    pub fn frame_at_byte(&self, mut byte: u64) -> Result<Option<Frame>, ReadError> {
        let mut lookup = None;
        for segment in &self.shared.read().segments {
            let Some(left) = byte.checked_sub(segment.view.written()) else {
                byte = segment.points.first().map_or(byte, |first| byte.max(first.position));
                lookup = segment.look_up(|point| point.position, byte);
                break;
            };
            byte = left;
        }
        let Some(lookup) = lookup else { return Ok(None) };

        let located = self.resolve(lookup, |point| point.position, byte)?;
        let covers_byte = |entry: &ScannedEntry| entry.frame_at + entry.header.frame_len() as u64 > byte;
        let entry = walk(&located, |entry| covers_byte(entry) || entry.header.index + 1 >= located.until)?;
        frame_of(&located.source, &entry).map(Some)
    }

    /// Lists the points at which the log could be trimmed, in ascending order up to the entry
    /// `upto`. The list has the start of each segment, the sparse index points that are in memory
    /// (one per 128 KiB), and `upto` itself. `upto` must be in the log. Reads from the disk only
    /// around `upto`.
    ///
    /// # Errors
    /// [`ReadError::Damaged`].
    pub fn waypoints(&self, upto: &LogBase) -> Result<Vec<Waypoint>, ReadError> {
        let mut found = Vec::new();
        let mut starts = Vec::new();
        let mut bytes = 0;
        {
            let index = self.shared.read();
            for segment in &index.segments {
                let points = segment.points.known();
                let Some(first) = points.first().map(|point| point.position) else { continue };
                starts.push(SegmentStart { id: segment.view.id, position: first, bytes_before: bytes });
                found.extend(points.iter().filter(|point| point.index <= upto.index).map(|point| Waypoint {
                    index: point.index.saturating_sub(1),
                    next_offset: point.base_offset,
                    bytes: bytes + point.position.saturating_sub(first),
                    timestamp_ms: point.timestamp_ms,
                }));
                bytes += segment.view.written().saturating_sub(first);
            }
        }

        if upto.index < self.last_index() {
            let located = self.locate_near(upto.index + 1)?;
            let at = walk(&located, |entry| entry.header.index > upto.index)?.frame_at;
            let start = starts.iter().find(|start| start.id == located.source.view.id);
            bytes = start.map_or(0, |start| start.bytes_before + at.saturating_sub(start.position));
        }

        let LogBase { index, next_offset, timestamp_ms, .. } = *upto;
        found.push(Waypoint { index, next_offset, bytes, timestamp_ms });
        Ok(found)
    }

    /// Prefetches the entries `from..=to` into memory. Blocks on the disk, so do not call this
    /// method on a thread that must send heartbeats.
    pub fn populate(&self, from: u64, to: u64) {
        let holding: Vec<_> = {
            let index = self.shared.read();
            let holds =
                |segment: &&SegmentIndex| segment.range().is_some_and(|(first, last)| first <= to && last >= from);
            index.segments.iter().filter(holds).map(|held| (Arc::clone(&held.view), held.points.clone())).collect()
        };

        for (view, points) in holding {
            let Ok(points) = points.to_vec(&view) else { continue };
            let after_start = points.partition_point(|point| point.index <= from);
            let start = points.get(after_start.saturating_sub(1)).map_or(0, |point| point.position);
            let end = points.iter().find(|point| point.index > to).map_or(view.written(), |point| point.position);
            if let Ok(map) = view.map() {
                map.populate(start, end);
            }
        }
    }

    /// The current size of the log, and the space of deleted segments that readers still pin.
    #[must_use]
    pub fn stats(&self) -> ReaderStats {
        let index = self.shared.read();
        let bytes = index.segments.iter().map(|segment| segment.view.written()).sum();
        let segments = index.segments.len() as u64;
        drop(index);

        let held = self.shared.held();
        ReaderStats {
            segments,
            bytes,
            held_segments: held.segments,
            held_bytes: held.bytes,
            held_limit_bytes: self.shared.held_limit_bytes,
        }
    }

    fn locate(&self, wanted: u64) -> Result<Located, ReadError> {
        // On an error, repeat the index lookup: if the segment was trimmed meanwhile, report the
        // trim instead of the original error.
        located_in(self.look_up(wanted)?, wanted).or_else(|error| self.look_up(wanted).and(Err(error)))
    }

    fn look_up(&self, wanted: u64) -> Result<Lookup, ReadError> {
        let (lookup, last) = {
            let index = self.shared.read();
            if wanted <= index.base.index {
                return Err(ReadError::Trimmed { index: wanted, first: index.base.index + 1 });
            }
            (index.locate(wanted), index.last)
        };
        lookup.ok_or(ReadError::NotYet { index: wanted, last })
    }

    /// Completes a lookup in the sparse index, which may read the disk. Reports a failure as
    /// `Trimmed` if the segment was trimmed meanwhile.
    fn resolve(&self, lookup: Lookup, key: impl Fn(&Point) -> u64, at_most: u64) -> Result<Located, ReadError> {
        let last = lookup.last;
        lookup.resolve(key, at_most).map_err(|error| {
            let base = self.base().index;
            // The segment was trimmed since it was looked up.
            if last <= base { ReadError::Trimmed { index: base, first: base + 1 } } else { error }
        })
    }

    /// Finds where to start scanning for entry `wanted`: the preceding point of the sparse index,
    /// or a closer record found by interpolation search.
    pub(crate) fn locate_near(&self, wanted: u64) -> Result<Located, ReadError> {
        Ok(nearer(self.locate(wanted)?, wanted))
    }

    /// Scans forward from the position `located`, and returns the index of the first entry for
    /// which the predicate `wanted` is true.
    fn find(&self, mut located: Located, wanted: impl Fn(&Header) -> bool) -> Result<Option<u64>, ReadError> {
        loop {
            let entry = walk(&located, |entry| wanted(&entry.header) || entry.header.index + 1 >= located.until)?;
            if wanted(&entry.header) {
                return Ok(Some(entry.header.index));
            }
            located = match self.locate(located.until) {
                Ok(located) => located,
                Err(ReadError::NotYet { .. }) => return Ok(None),
                Err(error) => return Err(error),
            };
        }
    }
}

/// Where a segment's entries begin.
struct SegmentStart {
    id: u64,
    /// File position of the segment's first entry.
    position: u64,
    /// Size in bytes of the log before the segment's first entry.
    bytes_before: u64,
}

/// The last index point at or before entry `wanted`.
fn located_in(lookup: Lookup, wanted: u64) -> Result<Located, ReadError> {
    lookup.resolve(|point| point.index, wanted)
}

/// Advances the start of a scan to entry `wanted`, or towards it by interpolation search.
fn nearer(mut located: Located, wanted: u64) -> Located {
    if let Some(position) = located.wanted_at {
        return Located { position, index: wanted, ..located };
    }
    approach(&mut located, wanted, |header| header.index, |point| point.index);
    located
}

fn frame_of(source: &Source, entry: &ScannedEntry) -> Result<Frame, ReadError> {
    let end = entry.frame_at + entry.header.frame_len() as u64;
    let index = entry.header.index;
    let bytes = source.slice(entry.frame_at, end);
    let bytes = bytes.map_err(|cause| read_error(source.view.id, entry.frame_at..end, index..=index, &cause))?;
    Frame::parse(bytes).map(|(frame, _)| frame).map_err(|_| {
        ReadError::Damaged(Damage::new(source.view.id, entry.frame_at..end, index..=index, "frame header is damaged"))
    })
}
