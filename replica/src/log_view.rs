//! In-memory view of the log, used without disk reads.
//!
//! The view holds a [`Mark`] (index, term, hash and offset) for each entry that is not yet visible
//! to readers, to validate new entries and undo truncated ones. It also holds a bounded ring buffer
//! of recent frames for followers. Another thread reads older frames from the log's files.
//!
//! Invariants, checked by [`LogView::check`]: marks are contiguous from `readable + 1` to `last`;
//! the ring is contiguous and ends at `last`; every frame that is not durable yet is in the ring,
//! because the files may not contain it.

use std::collections::VecDeque;

use graven_frame::{Chain, Frame};
use graven_raft::{Index, Tick};
use graven_wal::LogBase;

use crate::offsets::LogOffset;

/// The state of the log just after one entry: its index, term, running hash and next record offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mark {
    /// Index of the entry; 0 for the empty log, whose first entry gets index 1.
    pub index: Index,
    /// Raft term in which the entry was proposed.
    pub term: u64,
    /// Running hash of the log, which covers this entry and all entries before it.
    pub chain: Chain,
    /// Offset of the first record after this entry.
    pub next_offset: LogOffset,
    /// The leader's timestamp of the entry, in milliseconds since the epoch.
    pub timestamp_ms: u64,
}

impl Mark {
    /// The state of the log just after `frame`, taken from the frame's header.
    #[must_use]
    pub fn of(frame: &Frame) -> Mark {
        let header = frame.header();
        Mark {
            index: Index(header.index),
            term: header.term,
            chain: header.chain,
            next_offset: LogOffset(frame.next_offset()),
            timestamp_ms: header.timestamp_ms,
        }
    }
}

impl From<Mark> for LogBase {
    fn from(mark: Mark) -> LogBase {
        let Mark { index, term, chain, next_offset, timestamp_ms } = mark;
        LogBase { index: index.0, term, chain, next_offset: next_offset.0, timestamp_ms }
    }
}

impl From<LogBase> for Mark {
    fn from(base: LogBase) -> Mark {
        let LogBase { index, term, chain, next_offset, timestamp_ms } = base;
        Mark { index: Index(index), term, chain, next_offset: LogOffset(next_offset), timestamp_ms }
    }
}

/// The recent part of the log, kept in memory so that the replica never reads from disk.
#[derive(Debug)]
pub struct LogView {
    /// The newest entry that readers may see: committed, and durable on this node.
    readable: Mark,
    /// Position and hash of each log entry that is not yet visible to readers, oldest first.
    tail: VecDeque<Mark>,
    ring: VecDeque<Frame>,
    ring_bytes: usize,
    ring_bytes_max: usize,
    tail_bytes: usize,
    /// The log's last index at the last call of [`LogView::maybe_release`].
    idle_index: Index,
    /// The time at which `idle_index` last changed.
    idle_since: Tick,
}

/// The cache of recent frames is emptied after the log has not grown for this long.
const IDLE_US: u64 = 1_000_000;

impl LogView {
    /// Creates a view of a log that ends at `readable`, an entry that is committed and durable. The
    /// caller then pushes any later entries.
    #[must_use]
    pub fn new(readable: Mark, ring_bytes_max: usize) -> LogView {
        LogView {
            readable,
            tail: VecDeque::new(),
            ring: VecDeque::new(),
            ring_bytes: 0,
            ring_bytes_max,
            tail_bytes: 0,
            idle_index: Index::ZERO,
            idle_since: Tick(0),
        }
    }

    /// Position and hash of the log's last entry, committed or not.
    #[must_use]
    pub fn last(&self) -> Mark {
        self.tail.back().copied().unwrap_or(self.readable)
    }

    /// Position and hash of the newest entry that readers may see: committed, and durable on this
    /// node.
    #[must_use]
    pub fn readable(&self) -> Mark {
        self.readable
    }

    /// Total size of the entries that are not yet both committed and durable on this node.
    #[must_use]
    pub fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    /// Position and hash of entry `index`; `None` if the entry is beyond the end of the log or no
    /// longer in memory.
    #[must_use]
    pub fn mark(&self, index: Index) -> Option<Mark> {
        if index == self.readable.index {
            return Some(self.readable);
        }
        if index > self.readable.index {
            return self.tail.get(usize::try_from(index - self.readable.index - 1).ok()?).copied();
        }
        self.frame(index).map(Mark::of)
    }

    /// The frame of entry `index`; `None` if it is not in the cache of recent frames.
    #[must_use]
    pub fn frame(&self, index: Index) -> Option<&Frame> {
        let first = self.ring.front()?.header().index;
        self.ring.get(usize::try_from(index.0.checked_sub(first)?).ok()?)
    }

    /// Appends a frame in memory. Readers see it only after [`LogView::advance_readable`].
    ///
    /// # Panics
    /// If the frame does not continue the log: a log with a gap must never reach the disk.
    pub fn push(&mut self, frame: Frame) {
        let last = self.last();
        assert_eq!(frame.header().index, last.index.next().0, "an entry that does not continue the log");
        assert_eq!(frame.header().base_offset, last.next_offset.0, "an entry whose offsets do not continue the log");
        self.tail.push_back(Mark::of(&frame));
        self.tail_bytes += frame.encoded_len();
        self.ring_bytes += frame.encoded_len();
        self.ring.push_back(frame);
    }

    /// Removes the entries from `index` on, which a new leader has overwritten.
    ///
    /// # Panics
    /// If `index` is already visible to readers: committed entries must never be truncated.
    pub fn truncate(&mut self, index: Index) {
        assert!(index > self.readable.index, "truncation at {index} of entries that were committed");
        while self.tail.back().is_some_and(|mark| mark.index >= index) {
            self.tail.pop_back();
        }
        while let Some(frame) = self.ring.pop_back() {
            if Index(frame.header().index) < index {
                self.ring.push_back(frame);
                break;
            }
            self.ring_bytes -= frame.encoded_len();
            self.tail_bytes = self.tail_bytes.saturating_sub(frame.encoded_len());
        }
    }

    /// Lets readers see the entries up to `index`. Returns whether any became visible.
    pub fn advance_readable(&mut self, index: Index) -> bool {
        let before = self.readable.index;
        while let Some(mark) = self.tail.front().copied()
            && mark.index <= index
        {
            if let Some(bytes) = self.frame(mark.index).map(Frame::encoded_len) {
                self.tail_bytes = self.tail_bytes.saturating_sub(bytes);
            }
            self.readable = mark;
            self.tail.pop_front();
        }
        self.readable.index != before
    }

    /// Evicts the oldest frames until the cache is within its size limit. Frames above index
    /// `durable` stay, because they may not be on disk yet.
    pub fn shrink(&mut self, durable: Index) {
        while self.ring_bytes > self.ring_bytes_max
            && let Some(front) = self.ring.front()
            && Index(front.header().index) <= durable.min(self.readable.index)
        {
            self.ring_bytes -= front.encoded_len();
            self.ring.pop_front();
        }
    }

    /// Evicts all committed, durable frames from the cache if the log has not grown for
    /// [`IDLE_US`]. This saves memory, because a cached frame holds a reference to its network
    /// buffers, which are several times larger than the frame.
    pub(crate) fn maybe_release(&mut self, durable: Index, now: Tick) {
        let last = self.last().index;
        if self.idle_index != last {
            self.idle_index = last;
            self.idle_since = now;
        } else if now.since(self.idle_since) >= IDLE_US {
            let max_bytes = std::mem::replace(&mut self.ring_bytes_max, 0);
            self.shrink(durable);
            self.ring_bytes_max = max_bytes;
            if self.ring.is_empty() {
                self.ring.shrink_to_fit();
            }
        }
    }

    /// The cached frames from index `first` to `last`, up to `max_bytes` but at least one. Empty if
    /// `first` is not cached.
    #[must_use]
    pub fn frames(&self, first: Index, last: Index, max_bytes: usize) -> Vec<Frame> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in (first.0..=last.0).map(Index) {
            let Some(frame) = self.frame(index) else { break };
            if !found.is_empty() && bytes + frame.encoded_len() > max_bytes {
                break;
            }
            bytes += frame.encoded_len();
            found.push(frame.clone());
        }
        found
    }

    /// Index of the oldest cached frame; one past the log's last index if the cache is empty.
    #[must_use]
    pub fn ring_first(&self) -> Index {
        self.ring.front().map_or(self.last().index.next(), |frame| Index(frame.header().index))
    }

    /// Total size of the cached frames.
    pub(crate) fn ring_bytes(&self) -> usize {
        self.ring_bytes
    }

    /// Number of entries that are not yet visible to readers.
    pub(crate) fn tail_len(&self) -> usize {
        self.tail.len()
    }

    /// Asserts that the entries in memory have no gaps, and that every entry above index `durable`
    /// is still cached.
    ///
    /// # Panics
    /// If either invariant is violated.
    pub fn check(&self, durable: Index) {
        for (index, mark) in (self.readable.index.next().0..).zip(&self.tail) {
            assert_eq!(mark.index.0, index, "marks have a hole");
        }
        let first = self.ring_first();
        for (index, frame) in (first.0..).zip(&self.ring) {
            assert_eq!(frame.header().index, index, "the ring has a hole");
        }
        assert!(first <= durable.max(self.readable.index).next(), "an entry that is not durable left the ring");
    }
}

#[cfg(test)]
mod tests {
    use graven_frame::{Body, Chain, HeaderSpec, Kind};

    use super::*;

    fn view_of(entries: u64, ring_bytes_max: usize) -> LogView {
        let start =
            Mark { index: Index::ZERO, term: 0, chain: Chain::START, next_offset: LogOffset::ZERO, timestamp_ms: 0 };
        let mut log = LogView::new(start, ring_bytes_max);
        (1..=entries).for_each(|_| push(&mut log));
        log
    }

    fn push(log: &mut LogView) {
        let last = log.last();
        let index = last.index.next().0;
        let base_offset = last.next_offset.0;
        let spec = HeaderSpec { kind: Kind::Noop, term: 1, index, base_offset, count: 0, timestamp_ms: 0 };
        log.push(Frame::seal(spec, last.chain, Body::default(), 0));
    }

    #[test]
    fn a_released_ring_keeps_what_the_files_may_not_have_and_goes_on() {
        let mut log = view_of(10, 1 << 20);
        log.advance_readable(Index(8));
        log.maybe_release(Index(6), Tick(0));
        log.maybe_release(Index(6), Tick(IDLE_US));
        assert_eq!(log.ring_first(), Index(7), "7 is not durable, 9 is not committed");
        log.check(Index(6));
        log.maybe_release(Index(10), Tick(0));
        log.maybe_release(Index(10), Tick(IDLE_US));
        assert_eq!(log.ring_first(), Index(9));
        assert!(log.frames(Index(8), Index(10), 1 << 20).is_empty(), "older frames are loaded from the files");
        push(&mut log);
        log.check(Index(10));
        assert_eq!(log.frames(Index(9), Index(11), 1 << 20).len(), 3);
    }

    #[test]
    fn a_truncation_takes_marks_and_frames_and_stops_at_the_readable_index() {
        let mut log = view_of(10, 1 << 20);
        log.advance_readable(Index(4));
        log.truncate(Index(5));
        assert_eq!((log.last().index, log.ring_first()), (Index(4), Index(1)));
        push(&mut log);
        log.check(Index(5));
        let shortened = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| log.truncate(Index(4))));
        assert!(shortened.is_err(), "an entry that readers were allowed to see");
    }
}
