//! Scrubbing: reads sealed segments again while the log is in use, to find damage before the
//! entries are needed.
//!
//! Scrubbing verifies everything in a segment: header block, record prefixes, headers, bodies,
//! chain values, footer and trailer. It uses positional reads, because a bad sector in a memory map
//! would raise a signal instead of an error. Cached bytes are read from the page cache, so damage
//! on the disk is found only after the cached pages are evicted.
//!
//! The index is not locked while the disk is read, and no state is kept between calls: the caller
//! sets the pace.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use crate::error::{Damage, SegmentId};
use crate::format::{OPENING_BYTES, Opening, OpeningFound, TRAILER_BYTES, segment_name, segment_of};
use crate::open::SHORTER;
use crate::open::scan::{Content, Probe, Scanner};
use crate::reader::LogReader;
use crate::reader::view::UNREADABLE;
use crate::storage::disk::{Disk, DiskFile, DiskMap};
use crate::types::LogBase;
use crate::writer::log::follows;

/// The damage message for a segment whose file is missing.
pub(crate) const MISSING: &str = "the file is missing";

/// Object-safe access to segment files, so that readers need not be generic over the [`Disk`].
pub(crate) trait Files: Send + Sync {
    fn open(&self, segment: u64) -> io::Result<Box<dyn DiskFile>>;
    /// The ids of all segment files.
    fn segment_ids(&self) -> io::Result<BTreeSet<u64>>;
}

impl<D: Disk> Files for D {
    fn open(&self, segment: u64) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(Disk::open(self, &segment_name(segment), None)?))
    }

    fn segment_ids(&self) -> io::Result<BTreeSet<u64>> {
        Ok(self.list()?.iter().filter_map(|name| segment_of(name)).collect())
    }
}

impl DiskFile for Box<dyn DiskFile> {
    fn len(&self) -> io::Result<u64> {
        (**self).len()
    }

    fn read_at(&self, at: u64, into: &mut [u8]) -> io::Result<usize> {
        (**self).read_at(at, into)
    }

    fn write_vectored_at(&self, at: u64, slices: &mut [io::IoSlice<'_>]) -> io::Result<()> {
        (**self).write_vectored_at(at, slices)
    }

    fn sync_data(&self) -> io::Result<()> {
        (**self).sync_data()
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        (**self).allocate(len)
    }

    fn map(&self, len: u64) -> io::Result<Arc<dyn DiskMap>> {
        (**self).map(len)
    }
}

/// The position of a scrubbing pass. The default is the beginning of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ScrubPosition {
    /// Id of the segment to scrub next. If that segment was trimmed, scrubbing continues with the
    /// following segment.
    segment: u64,
    inside: Option<ResumePoint>,
}

impl ScrubPosition {
    /// The start of the segment after `segment`, to continue after [`ScrubError::Io`].
    #[must_use]
    pub fn after(segment: SegmentId) -> ScrubPosition {
        ScrubPosition { segment: segment.0.saturating_add(1), inside: None }
    }
}

/// Where scrubbing resumes within a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ResumePoint {
    /// The random number in the segment's header. A changed salt means that the file was rewritten,
    /// so scrubbing restarts at the file's beginning.
    salt: u64,
    /// File position of the next record.
    at: u64,
    /// The last entry verified.
    tail: LogBase,
}

/// The progress made by one call of [`LogReader::scrub`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScrubStep {
    /// The position at which the next scrubbing step starts; `None` after the last sealed segment.
    /// Begin the next pass with the default position.
    pub next: Option<ScrubPosition>,
    /// Number of bytes verified in this scrubbing step. The caller can use the number to limit the
    /// scrubbing rate.
    pub bytes: u64,
}

/// Why a scrubbing step failed: damage, or a segment file that could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ScrubError {
    /// A sealed segment is damaged or missing. It can be repaired while the log is open, see
    /// [`crate::repair::SegmentRepair`].
    #[error("{damage}")]
    Damaged {
        /// The damaged byte range and the affected entries. The entries may extend to the end of
        /// the segment, because scrubbing stops at the first damage.
        damage: Box<Damage>,
        /// The position from which to continue scrubbing: the start of the next segment.
        skip: ScrubPosition,
    },
    /// The file could not be opened, so its content is unknown.
    #[error("cannot open segment {segment} to read it again")]
    Io {
        /// The segment whose file could not be opened; it was not verified.
        segment: SegmentId,
        /// The error from the [`Disk`], also available as this error's `source()`.
        #[source]
        cause: io::Error,
    },
}

/// What the in-memory index says about a sealed segment; scrubbing checks the file against it.
struct Sealed {
    id: u64,
    salt: u64,
    capacity: u64,
    opened_at: LogBase,
    /// File position at which the segment's footer ends.
    written: u64,
    /// The log's last entry when the next segment was begun. The footer must name the same entry.
    next: LogBase,
    /// Index of the segment's last entry that is not overwritten. A damage report names no entry
    /// above this index.
    last: u64,
}

impl LogReader {
    /// Verifies about `max_bytes` of the sealed segments, starting at `from`, but at least one
    /// record. Never reads the active segment.
    ///
    /// Waits for the disk, so do not call this method on a thread that must send heartbeats. Skips
    /// segments that were trimmed meanwhile.
    ///
    /// # Errors
    /// [`ScrubError::Damaged`] describes the first damage in a segment.
    pub fn scrub(&self, from: ScrubPosition, max_bytes: u64) -> Result<ScrubStep, ScrubError> {
        let Some(sealed) = self.sealed_from(from.segment) else { return Ok(ScrubStep { next: None, bytes: 0 }) };
        let start = from.inside.filter(|point| from.segment == sealed.id && point.salt == sealed.salt);
        let file = match self.files().open(sealed.id) {
            Ok(file) => file,
            Err(_) if !self.still_there(&sealed) => return Ok(step(Some(after(&sealed)), 0)),
            Err(cause) if cause.kind() == io::ErrorKind::NotFound => {
                let damage =
                    Damage::new(sealed.id, 0..sealed.written, sealed.opened_at.index + 1..=sealed.last, MISSING);
                return Err(ScrubError::Damaged { damage: Box::new(damage), skip: after(&sealed) });
            }
            Err(cause) => return Err(ScrubError::Io { segment: SegmentId(sealed.id), cause }),
        };

        let mut scrub = Scrub {
            scanner: Scanner::new(&file, sealed.id, Some(sealed.salt), sealed.capacity),
            at: start.map_or(OPENING_BYTES, |point| point.at),
            tail: start.map_or(sealed.opened_at, |point| point.tail),
            sealed: &sealed,
            bytes: 0,
        };
        scrub.scanner.read_ahead_bytes = (max_bytes.clamp(64 << 10, 1 << 20)) as usize;
        let found = if start.is_none() { scrub.opening() } else { Ok(()) };
        let found = found.and_then(|()| scrub.records(max_bytes));

        let bytes = scrub.bytes;
        match found {
            Ok(Some(inside)) => Ok(step(Some(ScrubPosition { segment: sealed.id, inside: Some(inside) }), bytes)),
            Ok(None) => Ok(step(Some(after(&sealed)), bytes)),
            // The segment was trimmed or repaired while it was read.
            Err(_) if !self.still_there(&sealed) => Ok(step(Some(after(&sealed)), bytes)),
            Err(damage) => Err(ScrubError::Damaged { damage: Box::new(damage), skip: after(&sealed) }),
        }
    }

    /// Finds the sealed segments whose files are missing, without reading the others. Waits for the
    /// disk.
    ///
    /// # Errors
    /// The directory cannot be listed.
    pub fn missing_segments(&self) -> io::Result<Vec<Damage>> {
        let mut absent = Vec::from_iter(self.shared().read().segments.iter().map(|segment| segment.view.id));
        let present = self.files().segment_ids()?;
        absent.retain(|id| !present.contains(id));

        // Confirm each missing file by a scrubbing step, because its segment may have been trimmed
        // in the meantime.
        let confirm = |segment| match self.scrub(ScrubPosition { segment, inside: None }, 0) {
            Err(ScrubError::Damaged { damage, .. }) => Some(*damage),
            _ => None,
        };
        Ok(absent.into_iter().filter_map(confirm).collect())
    }

    fn sealed_from(&self, from: u64) -> Option<Sealed> {
        let index = self.shared().read();
        let [sealed @ .., _] = index.segments.as_slice() else { return None };
        let nth = sealed.iter().position(|segment| segment.view.id >= from)?;
        let segment = &sealed[nth];
        let next = &index.segments[nth + 1];
        Some(Sealed {
            id: segment.view.id,
            salt: segment.view.salt,
            capacity: segment.capacity,
            opened_at: segment.opened_at,
            written: segment.view.written(),
            next: next.opened_at,
            last: segment.range().map_or(0, |(_, last)| last),
        })
    }

    fn still_there(&self, sealed: &Sealed) -> bool {
        let index = self.shared().read();
        index.segments.iter().any(|segment| {
            (segment.view.id, segment.view.salt, segment.view.written()) == (sealed.id, sealed.salt, sealed.written)
        })
    }
}

fn step(next: Option<ScrubPosition>, bytes: u64) -> ScrubStep {
    ScrubStep { next, bytes }
}

fn after(sealed: &Sealed) -> ScrubPosition {
    ScrubPosition::after(SegmentId(sealed.id))
}

struct Scrub<'a> {
    scanner: Scanner<'a, Box<dyn DiskFile>>,
    sealed: &'a Sealed,
    at: u64,
    tail: LogBase,
    bytes: u64,
}

impl Scrub<'_> {
    fn opening(&mut self) -> Result<(), Damage> {
        let sealed = self.sealed;
        let block = match self.scanner.bytes(0, OPENING_BYTES as usize) {
            Ok(block) => block,
            Err(error) => return Err(self.damage(0, OPENING_BYTES, refused(&error))),
        };
        let right = match Opening::decode(block) {
            OpeningFound::Good(opening) => {
                (opening.segment, opening.salt, opening.base) == (sealed.id, sealed.salt, sealed.opened_at)
            }
            _ => false,
        };
        self.bytes += OPENING_BYTES;
        if right { Ok(()) } else { Err(self.damage(0, OPENING_BYTES, "the opening block is damaged")) }
    }

    /// Verifies records. Returns the position to continue from, or `None` at the end of the
    /// segment.
    fn records(&mut self, max_bytes: u64) -> Result<Option<ResumePoint>, Damage> {
        let mut has_progressed = false;
        while self.at < self.sealed.written {
            if has_progressed && self.bytes >= max_bytes {
                return Ok(Some(ResumePoint { salt: self.sealed.salt, at: self.at, tail: self.tail }));
            }
            has_progressed = true;

            let at = self.at;
            let record = match self.scanner.probe(at) {
                Ok(Probe::Good(record)) => record,
                Ok(Probe::Bad(what)) => return Err(self.damage_at(at, what)),
                Ok(_) => return Err(self.damage_at(at, "no record where one was written")),
                Err(error) => return Err(self.damage_at(at, refused(&error))),
            };
            if let Some((from, to)) = record.healed {
                return Err(self.damage(from, to, "one of two copies of a hard state is damaged"));
            }

            self.bytes += record.end - at;
            self.at = record.end;
            match &record.content {
                // Check continuity only for entries that extend the log. An entry that overwrites
                // others continues from an earlier entry, which is not available here.
                Content::Frame(header) if header.index > self.tail.index && follows(&self.tail, header).is_err() => {
                    return Err(self.damage(at, record.end, "the entry does not continue the one before it"));
                }
                Content::Frame(header) => self.tail = LogBase::after(header),
                Content::Reset(base) => self.tail = *base,
                Content::Footer(footer) if footer.tail != self.tail || footer.tail != self.sealed.next => {
                    return Err(self.damage(at, record.end, "the footer names another entry than the last one"));
                }
                Content::Footer(_) => return self.trailer(at).map(|()| None),
                _ => {}
            }
        }
        // The segment ended without a valid footer. Recovery already reported the missing footer
        // when it opened the log.
        Ok(None)
    }

    fn trailer(&mut self, footer_at: u64) -> Result<(), Damage> {
        let at = self.sealed.capacity - TRAILER_BYTES;
        self.bytes += TRAILER_BYTES;
        match self.scanner.probe(at) {
            Ok(Probe::Good(record)) if record.content == Content::Trailer(footer_at) => Ok(()),
            Ok(_) => Err(self.damage(at, self.sealed.capacity, "the trailer is damaged")),
            Err(error) => Err(self.damage(at, self.sealed.capacity, refused(&error))),
        }
    }

    /// Builds the damage report for the bytes from `at` up to the next valid record.
    fn damage_at(&mut self, at: u64, what: &'static str) -> Damage {
        let next = self.scanner.next_good(at, self.sealed.written);
        let to = match next {
            Ok(Some(next)) => next.position(),
            _ => self.sealed.written,
        };
        Damage::new(self.sealed.id, at..to, self.tail.index + 1..=self.sealed.last, what)
    }

    fn damage(&self, from: u64, to: u64, what: &'static str) -> Damage {
        Damage::new(self.sealed.id, from..to, self.tail.index + 1..=self.tail.index, what)
    }
}

fn refused(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => SHORTER,
        _ => UNREADABLE,
    }
}
