//! Space accounting of segments: which entries fit into the active segment, and where the next
//! segment must begin.
//!
//! A record fits only if it leaves room for the records that seal the segment: a sync-point record,
//! the footer and the trailer. So every segment can be sealed.

use graven_frame::{Frame, Header, Kind};

use crate::format::{Footer, OPENING_BYTES, POINT_SPACING, PREFIX_BYTES, TRAILER_BYTES, TWIN_BLOCK, extent};
use crate::reader::index::LogIndex;

/// Minimum segment size: enough for the header block, both copies of a hard state, a few entries
/// and the footer.
pub(crate) const MIN_SEGMENT_BYTES: u64 = 16 << 10;
/// An append that would need more segments gets larger ones, because all of them are open at once.
const ROTATIONS_MAX: usize = 128;

/// Tracks how full a segment is, including the space that its footer will need.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fill {
    position: u64,
    capacity: u64,
    sealed: bool,
    runs: usize,
    memberships: usize,
    points: usize,
    last_point: Option<u64>,
    last_term: Option<u64>,
    last_index: u64,
}

/// A move to a new segment in the course of one append.
pub(crate) struct Rotation {
    /// The position of the new segment's first frame among the appended frames.
    pub(crate) first_frame: usize,
    /// The new segment's minimum capacity.
    pub(crate) capacity: u64,
}

impl Fill {
    /// Measures the active segment, whose next record goes to file position `position`.
    pub(crate) fn of(index: &LogIndex, position: u64, sealed: bool, capacity: u64) -> Fill {
        let segment = index.segments.last();
        Fill {
            position,
            capacity,
            sealed,
            runs: segment.map_or(0, |segment| segment.runs.len()),
            memberships: segment.map_or(0, |segment| segment.memberships.len()),
            points: segment.map_or(0, |segment| segment.points.len()),
            last_point: segment.and_then(|segment| segment.points.last_resident()).map(|point| point.position),
            last_term: segment.and_then(|segment| segment.runs.last()).map(|run| run.term),
            last_index: index.last,
        }
    }

    fn fresh(capacity: u64, last_index: u64) -> Fill {
        Fill {
            position: OPENING_BYTES,
            capacity,
            sealed: false,
            runs: 0,
            memberships: 0,
            points: 0,
            last_point: None,
            last_term: None,
            last_index,
        }
    }

    /// Bytes left for records, after setting aside the space needed to seal the segment.
    pub(crate) fn left(&self) -> u64 {
        let footer = extent(Footer::payload_len(self.runs, self.memberships, self.points));
        let taken = self.position + PREFIX_BYTES as u64 + footer + TRAILER_BYTES;
        if self.sealed { 0 } else { self.capacity.saturating_sub(taken) }
    }

    /// Whether a record of size `bytes` fits, assuming that it adds nothing to the footer.
    pub(crate) fn takes(&self, bytes: u64) -> bool {
        let footer = extent(Footer::payload_len(self.runs, self.memberships, self.points));
        !self.sealed && self.position + bytes + PREFIX_BYTES as u64 + footer + TRAILER_BYTES <= self.capacity
    }

    /// Splits `frames` over segments. Returns one rotation for each new segment.
    pub(crate) fn plan(self, frames: &[Frame], mut segment_bytes: u64) -> Vec<Rotation> {
        loop {
            let rotations = self.split(frames, segment_bytes);
            if rotations.len() <= ROTATIONS_MAX {
                return rotations;
            }
            segment_bytes *= 2;
        }
    }

    fn split(mut self, frames: &[Frame], segment_bytes: u64) -> Vec<Rotation> {
        let mut rotations = Vec::new();
        for (at, frame) in frames.iter().enumerate() {
            let with = self.with(frame.header());
            self = if with.takes(0) {
                with
            } else {
                let capacity = segment_bytes.max(least_capacity(frame.encoded_len()));
                rotations.push(Rotation { first_frame: at, capacity });
                Fill::fresh(capacity, self.last_index).with(frame.header())
            };
        }
        rotations
    }

    /// The segment's fill level after appending this entry, even if that exceeds the capacity.
    fn with(mut self, header: &Header) -> Fill {
        let supersedes = header.index <= self.last_index;
        if supersedes || self.last_point.is_none_or(|point| self.position - point >= POINT_SPACING) {
            self.points += 1;
            self.last_point = Some(self.position);
        }
        if supersedes || self.last_term != Some(header.term) {
            self.runs += 1;
            self.last_term = Some(header.term);
        }
        self.memberships += usize::from(header.kind == Kind::Membership);
        self.position += extent(header.frame_len());
        self.last_index = header.index;
        self
    }
}

/// The size of the smallest segment that can hold an entry of `frame_len` bytes.
pub(crate) fn least_capacity(frame_len: usize) -> u64 {
    let closing = PREFIX_BYTES as u64 + extent(Footer::payload_len(1, 1, 1)) + TRAILER_BYTES;
    // Add two more disk blocks, so that a hard state still fits after the entry.
    (OPENING_BYTES + extent(frame_len) + closing + 2 * TWIN_BLOCK).next_multiple_of(4096)
}
