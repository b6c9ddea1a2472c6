//! Sparse index of the entries, shared by the writer and its readers.
//!
//! There is one index point for about 128 KiB of records. Entries superseded by a new leader stay
//! in the files, but are not in the index. An entry that supersedes others always has its own index
//! point (see [`crate::reader::walk`]). Invariants, checked by [`LogIndex::check`] in tests:
//!
//! - the entries of the segments follow each other without a gap, from `base.index + 1` to `last`;
//! - a segment with entries has an index point for its first entry, and points ascend by index and
//!   by position.
//!
//! The points of a sealed segment are read from its footer through the memory map ([`Points`]), so
//! a segment needs only a few hundred bytes of memory. The footer's checksum is verified when the
//! log is opened. To catch later damage, each lookup checks the points that it has found against
//! checksums in memory.

use std::collections::VecDeque;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use graven_frame::{Header, Kind};

use crate::error::{Damage, ReadError};
use crate::format::{Footer, OPENING_BYTES, POINT_BYTES, POINT_SPACING, Point};
use crate::reader::view::{Source, View, read_error};
use crate::types::{LogBase, TermRun};

/// The number of newest entries whose positions are kept, so that a live reader needs no search.
const NEWEST_MAX: usize = 64;

/// The sparse index of one segment. The index omits entries that were overwritten.
pub(crate) struct SegmentIndex {
    pub(crate) view: Arc<View>,
    pub(crate) capacity: u64,
    /// The log's last entry at the time when this segment was begun.
    pub(crate) opened_at: LogBase,
    /// Index of the segment's last entry; meaningless if the segment has no entries.
    pub(crate) last: u64,
    pub(crate) points: Points,
    /// The file positions of the entries up to `last`, at most [`NEWEST_MAX`].
    newest: VecDeque<u64>,
    pub(crate) runs: Vec<TermRun>,
    pub(crate) memberships: Vec<u64>,
    /// Whether the segment has a reset record, which discards all earlier entries of the log.
    pub(crate) reset: bool,
}

impl SegmentIndex {
    pub(crate) fn new(view: Arc<View>, capacity: u64, opened_at: LogBase) -> SegmentIndex {
        SegmentIndex {
            view,
            capacity,
            opened_at,
            last: 0,
            points: Points::default(),
            newest: VecDeque::new(),
            runs: Vec::new(),
            memberships: Vec::new(),
            reset: false,
        }
    }

    /// Indexes of the segment's first and last entry; `None` if it has no entries.
    pub(crate) fn range(&self) -> Option<(u64, u64)> {
        self.points.first().map(|point| (point.index, self.last))
    }

    /// Looks up the segment's last index point for which `key` returns a value of `at_most` or
    /// less.
    pub(crate) fn look_up(&self, key: impl Fn(&Point) -> u64, at_most: u64) -> Option<Lookup> {
        let view = Arc::clone(&self.view);
        let last = self.last;
        let points = match &self.points {
            Points::Resident(points) => points,
            Points::InFile(points) => return Some(Lookup::new(view, last, FoundPoint::InFile(*points))),
        };
        let after = points.partition_point(|point| key(point) <= at_most);
        let found = FoundPoint::Known(points[after.checked_sub(1)?], points.get(after).copied());
        Some(Lookup::new(view, last, found))
    }

    /// The file position of entry `index`, if it is one of the newest.
    fn position_of(&self, index: u64) -> Option<u64> {
        let later = usize::try_from(self.last.checked_sub(index)?).ok()?;
        self.newest.iter().nth_back(later).copied()
    }

    /// Drops the segment's sparse index from memory. Call this after the footer was written; `at`
    /// is the file position of the footer's copy of the index.
    pub(crate) fn leave_points_in_file(&mut self, at: u64) {
        self.newest = VecDeque::new();
        if let Points::Resident(points) = &self.points
            && let Some(stored) = PointsInFile::new(at, points, self.last)
        {
            self.points = Points::InFile(stored);
        }
    }

    fn cut(&mut self, from: u64) {
        if self.points.first().is_some_and(|first| first.index >= from) {
            self.points = Points::default();
        } else if let Points::Resident(points) = &mut self.points {
            // A footer keeps the points of overwritten entries, and lookups skip them. Copying the
            // others could fail, and without them a scan would return overwritten entries.
            points.retain(|point| point.index < from);
        }
        self.newest.clear();
        self.runs.retain(|run| run.first_index < from);
        self.memberships.retain(|index| *index < from);
        self.last = self.last.min(from - 1);
    }

    fn push(&mut self, header: &Header, position: u64, fresh_start: bool) {
        let points = self.points.resident();
        let due = points.last().is_none_or(|last| position - last.position >= POINT_SPACING);
        if due || fresh_start {
            points.push(Point::of(header, position));
        }
        if self.runs.last().is_none_or(|run| run.term != header.term) {
            self.runs.push(TermRun { term: header.term, first_index: header.index });
        }
        if header.kind == Kind::Membership {
            self.memberships.push(header.index);
        }

        if self.newest.len() == NEWEST_MAX {
            self.newest.pop_front();
        }
        self.newest.push_back(position);
        self.last = header.index;
    }
}

/// The sparse index of one segment, either in memory or in the segment's footer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Points {
    /// The index points are in memory. Used for the active segment, and for sealed segments that
    /// were scanned, or whose last entries were overwritten during a repair.
    Resident(Vec<Point>),
    /// The index points are read on demand from the footer of a sealed segment.
    InFile(PointsInFile),
}

/// The location of a sealed segment's sparse index within its footer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PointsInFile {
    /// File position of the first encoded index point.
    pub(crate) at: u64,
    /// Number of index points; at least 1.
    pub(crate) count: usize,
    pub(crate) first: Point,
    /// Index of the segment's last entry when it was sealed. It may have been overwritten since.
    pub(crate) last: u64,
    /// The CRC of each block of encoded points.
    checksums: [u32; BLOCKS],
}

/// A footer's points have this many checksums, so that a lookup reads only a small part of them:
/// 1 KiB for a segment of 64 MiB.
const BLOCKS: usize = 16;

impl Default for Points {
    fn default() -> Points {
        Points::Resident(Vec::new())
    }
}

impl Points {
    pub(crate) fn len(&self) -> usize {
        match self {
            Points::Resident(points) => points.len(),
            Points::InFile(stored) => stored.count,
        }
    }

    pub(crate) fn first(&self) -> Option<&Point> {
        match self {
            Points::Resident(points) => points.first(),
            Points::InFile(stored) => Some(&stored.first),
        }
    }

    /// Whether the index points are stored in a footer, which implies that the segment is sealed.
    pub(crate) fn in_file(&self) -> bool {
        matches!(self, Points::InFile(_))
    }

    pub(crate) fn last_resident(&self) -> Option<&Point> {
        match self {
            Points::Resident(points) => points.last(),
            Points::InFile(_) => None,
        }
    }

    /// The index points that are available without disk access: all points if they are held in
    /// memory, otherwise only the first point.
    pub(crate) fn known(&self) -> &[Point] {
        match self {
            Points::Resident(points) => points,
            Points::InFile(stored) => std::slice::from_ref(&stored.first),
        }
    }

    /// All index points, read from the footer if necessary. A footer may also have points of
    /// overwritten entries.
    pub(crate) fn to_vec(&self, view: &Arc<View>) -> io::Result<Vec<Point>> {
        match self {
            Points::Resident(points) => Ok(points.clone()),
            Points::InFile(stored) => {
                let points = stored.read(&Source::open(Arc::clone(view))?)?;
                Ok((0..stored.count).map(|nth| points.nth(nth)).collect())
            }
        }
    }

    /// The active segment's index points, for appending. They are always in memory, because that
    /// segment has no footer yet.
    fn resident(&mut self) -> &mut Vec<Point> {
        if let Points::InFile(_) = self {
            *self = Points::default();
        }
        match self {
            Points::Resident(points) => points,
            Points::InFile(_) => unreachable!("replaced above"),
        }
    }
}

impl PointsInFile {
    /// Describes `points`, which a footer has at the file position `at`. `None` if there are none.
    pub(crate) fn new(at: u64, points: &[Point], last: u64) -> Option<PointsInFile> {
        let first = *points.first()?;
        let mut stored = PointsInFile { at, count: points.len(), first, last, checksums: [0; BLOCKS] };

        let blocks = points.chunks(stored.points_per_block());
        for (checksum, block) in stored.checksums.iter_mut().zip(blocks) {
            *checksum = crc32fast::hash(&Vec::from_iter(block.iter().flat_map(Point::encode)));
        }
        Some(stored)
    }

    fn points_per_block(&self) -> usize {
        self.count.div_ceil(BLOCKS)
    }

    /// Whether the points with the numbers `wanted` are unchanged in `points`.
    fn are_intact(&self, points: &EncodedPoints, wanted: RangeInclusive<usize>) -> bool {
        let per_block = self.points_per_block();
        (wanted.start() / per_block..=wanted.end() / per_block).all(|block| {
            let bytes = points.0.chunks(per_block * POINT_BYTES).nth(block);
            bytes.map(crc32fast::hash) == Some(self.checksums[block])
        })
    }

    /// The file position after the last encoded index point.
    fn end(&self) -> u64 {
        self.at + (self.count * POINT_BYTES) as u64
    }

    /// Reads the index points from the footer, which may block on the disk. Do not call this
    /// method while holding the lock of the sparse index.
    fn read(&self, source: &Source) -> io::Result<EncodedPoints> {
        source.slice(self.at, self.end()).map(EncodedPoints)
    }
}

/// A footer's array of index points, decoded one at a time on access.
struct EncodedPoints(Bytes);

impl EncodedPoints {
    fn nth(&self, nth: usize) -> Point {
        self.0[nth * POINT_BYTES..].first_chunk().map(Point::decode).unwrap_or_default()
    }

    fn partition_point(&self, test: impl Fn(&Point) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.0.len() / POINT_BYTES;
        while low < high {
            let middle = low + (high - low) / 2;
            if test(&self.nth(middle)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

/// The result of the in-memory part of a sparse index lookup. [`Lookup::resolve`] completes the
/// lookup after the index is unlocked, because completing it may read the disk.
pub(crate) struct Lookup {
    view: Arc<View>,
    /// Log index of the last entry of the segment that the lookup selected.
    pub(crate) last: u64,
    point: FoundPoint,
    /// See [`Located::wanted_at`].
    wanted_at: Option<u64>,
}

enum FoundPoint {
    /// The matching index point, and the next one in the same segment, if any.
    Known(Point, Option<Point>),
    /// The segment's index points are in its footer, and have yet to be searched.
    InFile(PointsInFile),
}

impl Lookup {
    fn new(view: Arc<View>, last: u64, point: FoundPoint) -> Lookup {
        Lookup { view, last, point, wanted_at: None }
    }

    pub(crate) fn segment(&self) -> u64 {
        self.view.id
    }

    /// Whether [`Lookup::resolve`] will not wait for the disk.
    pub(crate) fn is_resident(&self) -> bool {
        let Some(map) = self.view.open_map() else { return false };
        match &self.point {
            FoundPoint::Known(..) => true,
            FoundPoint::InFile(points) => map.is_resident(points.at, points.end()),
        }
    }

    /// Completes the lookup: finds the last index point for which `key` returns a value of
    /// `at_most` or less. `key` must be the function that was passed to [`LogIndex::look_up`].
    ///
    /// # Errors
    /// If the segment cannot be read, or its footer was damaged after it was verified.
    pub(crate) fn resolve(self, key: impl Fn(&Point) -> u64, at_most: u64) -> Result<Located, ReadError> {
        let Lookup { view, last, point, wanted_at } = self;
        let id = view.id;
        let first_index = point.first_index();
        let opened = Source::open(view);
        let located = |source: Source, point: Point, next: Option<Point>| {
            let until = next.map_or(last + 1, |next| next.index);
            let end = next.map_or(source.written, |next| next.position);
            let source = source.ahead_to(end);
            Located { source, position: point.position, index: point.index, until, next, point, wanted_at }
        };

        let points = match point {
            FoundPoint::Known(point, next) => {
                let source = opened
                    .map_err(|cause| read_error(id, point.position..point.position, first_index..=last, &cause))?;
                return Ok(located(source, point, next));
            }
            FoundPoint::InFile(points) => points,
        };

        let read = opened.and_then(|source| Ok((points.read(&source)?, source)));
        let (all, source) =
            read.map_err(|cause| read_error(id, points.at..points.end(), first_index..=last, &cause))?;
        let after = all.partition_point(|point| point.index <= last && key(point) <= at_most);
        let point = if after > 1 { all.nth(after - 1) } else { points.first };
        let next = (after > 0 && after < points.count).then(|| all.nth(after));

        // A damaged point may mislead the search, but not if the search ends between two intact
        // ones.
        let is_intact = after > 0 && points.are_intact(&all, after - 1..=after.min(points.count - 1));
        let inside = |point: &Point| {
            (first_index..=points.last).contains(&point.index) && (OPENING_BYTES..points.at).contains(&point.position)
        };
        let ordered = next.is_none_or(|next| next.index > point.index && next.position > point.position);
        if !is_intact || !inside(&point) || !next.as_ref().is_none_or(inside) || !ordered || key(&point) > at_most {
            let what = "the index in the footer has changed since it was checked; the entries may be intact";
            return Err(ReadError::Damaged(Damage::new(id, points.at..points.end(), first_index..=last, what)));
        }
        Ok(located(source, point, next.filter(|next| next.index <= last)))
    }
}

impl FoundPoint {
    fn first_index(&self) -> u64 {
        match self {
            FoundPoint::Known(point, _) => point.index,
            FoundPoint::InFile(points) => points.first.index,
        }
    }
}

/// The sparse index of all segments, which the writer and its readers share behind a lock.
pub(crate) struct LogIndex {
    pub(crate) base: LogBase,
    pub(crate) last: u64,
    pub(crate) segments: Vec<SegmentIndex>,
}

/// The starting point of a scan: the record at file position `position` holds entry `index`, and
/// consecutive entries follow up to index `until`, exclusive.
pub(crate) struct Located {
    pub(crate) source: Source,
    pub(crate) position: u64,
    pub(crate) index: u64,
    /// Log index at which this scan must stop; reading the entry at that index needs a new lookup
    /// in the sparse index.
    pub(crate) until: u64,
    /// The next point of the sparse index, if it is in the same segment.
    pub(crate) next: Option<Point>,
    /// The point of the sparse index at which the search for the wanted entry began.
    pub(crate) point: Point,
    /// The file position of the wanted entry, if it is known without a search.
    pub(crate) wanted_at: Option<u64>,
}

impl Located {
    /// Whether the bytes up to the next index point are in memory, so that a scan will not block.
    pub(crate) fn is_resident(&self) -> bool {
        let end = self.next.map_or(self.source.written, |next| next.position);
        self.source.is_resident(self.position, end)
    }
}

impl LogIndex {
    /// Adds an entry to the sparse index. The entry was written at the file position `position` of
    /// the last segment. First removes any entries with the same or a higher log index.
    pub(crate) fn push(&mut self, header: &Header, position: u64) {
        let supersedes = header.index <= self.last;
        if supersedes {
            self.cut(header.index);
        }
        if let Some(segment) = self.segments.last_mut() {
            segment.push(header, position, supersedes);
        }
        self.last = header.index;
    }

    /// Removes all entries with a log index of at least `from` from the sparse index.
    fn cut(&mut self, from: u64) {
        for segment in self.segments.iter_mut().rev() {
            let Some((first, last)) = segment.range() else { continue };
            if last < from {
                break;
            }
            segment.cut(from);
            if first < from {
                break;
            }
        }
    }

    /// Removes all entries from the sparse index, so that the log continues after the entry `base`.
    pub(crate) fn reset(&mut self, base: LogBase) {
        for segment in &mut self.segments {
            segment.cut(1);
        }
        self.base = base;
        self.last = base.index;
    }

    /// Adds a sealed segment using only the summary in its footer, without reading its records.
    pub(crate) fn push_sealed(&mut self, mut segment: SegmentIndex, footer: Footer) {
        if footer.reset {
            self.reset(footer.base);
            segment.reset = true;
        }
        if let Some(first) = footer.points.first().copied() {
            self.cut(first.index);
            segment.last = footer.tail.index;
        }
        segment.points = footer.points;
        segment.runs = footer.runs;
        segment.memberships = footer.memberships;
        self.last = footer.tail.index;
        self.segments.push(segment);
    }

    /// Looks up entry `index` in the sparse index. Does not wait for the disk, but the later
    /// [`Lookup::resolve`] may wait.
    pub(crate) fn locate(&self, index: u64) -> Option<Lookup> {
        let lookup = self.look_up(|point| point.index, index).filter(|lookup| index <= lookup.last)?;
        Some(Lookup { wanted_at: self.segments.last()?.position_of(index), ..lookup })
    }

    /// Looks up the last index point for which `key` returns a value of `at_most` or less. `key`
    /// selects the point's log index, offset or timestamp, and must never decrease along the log.
    pub(crate) fn look_up(&self, key: impl Fn(&Point) -> u64, at_most: u64) -> Option<Lookup> {
        self.segments[self.last_segment(|point| key(point) <= at_most)?].look_up(key, at_most)
    }

    /// Binary search for the last segment whose first index point passes `test`. `test` must hold
    /// for a prefix of the log and fail for the rest.
    fn last_segment(&self, test: impl Fn(&Point) -> bool) -> Option<usize> {
        let mut low = 0;
        let mut high = self.segments.len();
        let mut found = None;
        while low < high {
            let middle = low + (high - low) / 2;
            let first = |at: usize| self.segments[at].points.first().map(|first| (at, first));
            match (middle..high).find_map(first) {
                Some((at, first)) if test(first) => {
                    found = Some(at);
                    low = at + 1;
                }
                _ => high = middle,
            }
        }
        found
    }

    /// The first index of each Raft term in the log, merged across segments.
    pub(crate) fn term_runs(&self) -> Vec<TermRun> {
        let mut runs: Vec<TermRun> = Vec::new();
        for run in self.segments.iter().flat_map(|segment| &segment.runs) {
            if runs.last().is_none_or(|last| last.term != run.term) {
                runs.push(*run);
            }
        }
        runs
    }

    /// The smallest number of oldest segments that can be deleted together; `None` if no deletion
    /// is possible. All entries of those segments must be below `index`, and recovery must still be
    /// able to tell where the log begins.
    pub(crate) fn releasable(&self, index: u64) -> Option<usize> {
        for (count, segment) in (1..self.segments.len()).zip(&self.segments) {
            if segment.range().is_some_and(|(_, last)| last >= index) {
                return None;
            }
            if self.can_begin_at(count) {
                return Some(count);
            }
        }
        None
    }

    /// Whether recovery could still tell where the log begins if the first `at` segments were
    /// deleted.
    ///
    /// Recovery learns the start from a reset record, or from the first segment's header block.
    /// That block names the last entry before the segment. So the result is false if the named
    /// entry was overwritten later, and no remaining segment has a reset record.
    fn can_begin_at(&self, at: usize) -> bool {
        let rest = &self.segments[at..];
        let first_remaining = rest.iter().find_map(SegmentIndex::range).map_or(self.last + 1, |(first, _)| first);
        first_remaining == rest[0].opened_at.index + 1 || rest.iter().any(|segment| segment.reset)
    }

    /// Whether the sealed segments have only entries below `index`, and must stay all the same,
    /// because the active segment supersedes entries of theirs.
    pub(crate) fn is_held_by_tie(&self, index: u64) -> bool {
        let [sealed @ .., _] = self.segments.as_slice() else { return false };
        let is_released = |segment: &SegmentIndex| segment.range().is_none_or(|(_, last)| last < index);
        !sealed.is_empty() && sealed.iter().all(is_released) && !self.can_begin_at(sealed.len())
    }

    /// If the last three segments can only be deleted together: the bytes in the two sealed ones.
    pub(crate) fn bytes_tied_to_active(&self) -> Option<u64> {
        let first = self.segments.len().checked_sub(3)?;
        let is_tied = !self.can_begin_at(first + 1) && !self.can_begin_at(first + 2);
        is_tied.then(|| self.segments[first].view.written() + self.segments[first + 1].view.written())
    }

    /// Removes the first `count` segments, which must be [`LogIndex::releasable`].
    pub(crate) fn drop_first(&mut self, count: usize) -> Vec<SegmentIndex> {
        let dropped = self.segments.drain(..count).collect();
        if !self.segments.iter().any(|segment| segment.reset) {
            self.base = self.segments[0].opened_at;
        }
        dropped
    }

    /// Checks that the segments cover the log without gaps, and that their index points ascend.
    pub(crate) fn check(&self) -> Result<(), &'static str> {
        let mut next = self.base.index + 1;
        for segment in &self.segments {
            let Some((first, last)) = segment.range() else { continue };
            if first != next {
                return Err("a gap between two segments");
            }

            // Index points in a footer were already checked when the footer was decoded.
            let resident = match &segment.points {
                Points::Resident(points) => points.as_slice(),
                Points::InFile(_) => &[],
            };
            if !ascend(resident.iter().copied()) {
                return Err("points do not ascend");
            }
            if resident.iter().any(|point| point.index > last)
                || segment.runs.first().is_none_or(|run| run.first_index != first)
            {
                return Err("a segment's points or runs do not fit its entries");
            }
            next = last + 1;
        }
        if next == self.last + 1 { Ok(()) } else { Err("the last entry is in no segment") }
    }
}

/// Whether the log index and the file position increase from each index point to the next.
pub(crate) fn ascend(points: impl Iterator<Item = Point>) -> bool {
    let mut before: Option<Point> = None;
    for point in points {
        if before.is_some_and(|before| before.index >= point.index || before.position >= point.position) {
            return false;
        }
        before = Some(point);
    }
    true
}
