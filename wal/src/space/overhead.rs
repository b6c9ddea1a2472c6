//! Estimates the size of a log's entries alone, without reading all of them.
//!
//! The sparse index has file positions. The distance between two of them also covers sync points,
//! footers, hard states and superseded entries. This module subtracts an upper bound of those. So
//! the estimate can be too low, by up to 64 bytes for each entry and about 9 KiB for each election.

use crate::error::ReadError;
use crate::format::{Footer, PREFIX_BYTES, SMALL_RECORD, TWIN_BLOCK, extent};
use crate::reader::LogReader;
use crate::reader::walk::walk;
use crate::types::{LogBase, TermRun, Waypoint};

/// Bytes other than entries, which lie somewhere before the entry that follows `index`.
struct Overhead {
    index: u64,
    bytes: u64,
}

impl LogReader {
    /// Like [`LogReader::waypoints`], but the bytes from a waypoint to the last one are a lower
    /// bound of the [size](crate::FreeSpace::record_bytes) of the entries there. `term` is that of
    /// the hard state. Also reads from the disk around each change of the term.
    ///
    /// # Errors
    /// As [`LogReader::waypoints`].
    pub fn entry_waypoints(&self, upto: &LogBase, term: u64) -> Result<Vec<Waypoint>, ReadError> {
        let mut points = self.waypoints(upto)?;
        let mut overheads = self.overheads(upto.index, term).into_iter().rev().peekable();
        let Some(mut later) = points.last().copied() else { return Ok(points) };
        let mut bytes = later.bytes;
        // The overhead that is not subtracted yet. The last waypoint may include a record's prefix.
        let mut owed = PREFIX_BYTES as u64;

        for point in points.iter_mut().rev() {
            owed += later.index.saturating_sub(point.index) * SYNC_POINT_BYTES;
            while let Some(overhead) = overheads.next_if(|overhead| overhead.index > point.index) {
                owed += overhead.bytes;
            }

            let distance = later.bytes.saturating_sub(point.bytes);
            bytes = bytes.saturating_sub(distance.saturating_sub(owed));
            owed = owed.saturating_sub(distance);
            later = *point;
            point.bytes = bytes;
        }
        Ok(points)
    }

    /// All overhead but sync points that may lie before the entry after `last`, in order of index.
    fn overheads(&self, last: u64, term: u64) -> Vec<Overhead> {
        let mut overheads = Vec::new();
        let mut runs: Vec<TermRun> = Vec::new();
        for segment in &self.shared().read().segments {
            runs.extend(&segment.runs);
            if segment.last <= last {
                let footer = Footer::payload_len(segment.runs.len(), segment.memberships.len(), segment.points.len());
                overheads.push(Overhead { index: segment.last, bytes: extent(footer) });
            }
        }
        runs.dedup_by_key(|run| run.term);

        // A term's hard states precede its entries, by far if the node was catching up.
        let hard_states = |from: u64, to: u64| to.saturating_sub(from).min(TERMS_MAX) * TERM_BYTES;
        for (earlier, run) in runs.iter().zip(runs.iter().skip(1)) {
            let index = run.first_index.saturating_sub(1);
            // A damaged entry must not keep the log from opening, so the estimate does without it.
            let superseded = if index <= last { self.bytes_after(index).unwrap_or(0) } else { 0 };
            overheads.push(Overhead { index, bytes: superseded + hard_states(earlier.term, run.term) });
        }
        overheads.extend(runs.last().map(|run| Overhead { index: last, bytes: hard_states(run.term, term) }));

        overheads.sort_by_key(|overhead| overhead.index);
        overheads
    }

    /// The bytes from the end of the entry `index` to the next entry, or to the end of its segment.
    fn bytes_after(&self, index: u64) -> Result<u64, ReadError> {
        let located = self.locate_near(index)?;
        let entry = walk(&located, |entry| entry.header.index >= index)?;
        let end = entry.frame_at - PREFIX_BYTES as u64 + extent(entry.header.frame_len());

        // An entry that supersedes others has an index point of its own.
        let next = located.next.map_or(located.source.written, |point| point.position);
        Ok(if index + 1 == located.until { next.saturating_sub(end) } else { 0 })
    }
}

/// At most one sync point follows each entry.
const SYNC_POINT_BYTES: u64 = PREFIX_BYTES as u64;
/// A node stores a term and then its vote, each in two copies and with a sync point.
const TERM_BYTES: u64 = 2 * (TWIN_BLOCK + 2 * SMALL_RECORD + SYNC_POINT_BYTES);
/// The most terms that count between two entries. A longer jump was not made one term at a time.
const TERMS_MAX: u64 = 64;
