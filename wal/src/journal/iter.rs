//! Reads a journal in order.

use std::collections::VecDeque;
use std::iter::FusedIterator;
use std::sync::Arc;

use bytes::Bytes;
use graven_frame::Frame;

use super::JournalError;
use super::contents::{Contents, Remaining};
use crate::error::ReadError;
use crate::reader::LogReader;

/// The items of a journal with their numbers; see [`crate::Journal::iter`].
///
/// The iterator returns the items as they were when it was created, and never skips one or ends
/// early. If the next item has been removed since, it returns [`JournalError::Trimmed`] or
/// [`JournalError::Truncated`]. Its other errors are those of [`crate::Journal::get`]. It ends
/// after the first error.
#[must_use = "an iterator reads nothing until it is consumed"]
pub struct Items {
    contents: Arc<Contents>,
    remaining: Arc<Remaining>,
    next: u64,
    end: u64,
    /// The verified items from `next` on.
    ahead: VecDeque<Bytes>,
    read_ahead_bytes: usize,
    copies: bool,
    is_done: bool,
}

impl Items {
    pub(super) fn new(contents: Arc<Contents>, from: u64) -> Items {
        let (range, remaining) = contents.register_iterator();
        Items {
            contents,
            remaining,
            next: from,
            end: range.end,
            ahead: VecDeque::new(),
            read_ahead_bytes: 0,
            copies: true,
            is_done: false,
        }
    }

    /// Returns bytes of the segments' memory maps instead of copies. Such bytes never change, but
    /// each keeps its whole segment on the disk until it is dropped, even after a trim.
    pub fn borrowed(self) -> Items {
        Items { copies: false, ..self }
    }

    /// Fills `ahead`, or finds out why there is no next item.
    fn refill(&mut self, log: &LogReader) -> Result<(), JournalError> {
        self.ahead.clear();
        if self.next == self.end {
            return Ok(());
        }
        if self.remaining.contains(self.next) {
            return self.read_ahead(log).map_err(|error| JournalError::of_read(&self.contents.path, error));
        }

        let range = self.contents.range().start..self.end;
        if range.contains(&self.next) {
            return Err(JournalError::Truncated { path: self.contents.path.clone(), number: self.next });
        }
        Err(self.contents.outside(self.next, range))
    }

    fn read_ahead(&mut self, log: &LogReader) -> Result<(), ReadError> {
        let index = log.index_of_record(self.next)?;
        self.take_items(&log.verified_frame(index)?);
        if self.ahead.is_empty() {
            return Err(ReadError::NotOneRecord { index });
        }

        // An error in a later entry is reported when that entry comes first.
        if self.read_ahead_bytes > 0 {
            let frames = log.frames(index + 1, u64::MAX, self.read_ahead_bytes).unwrap_or_default();
            for frame in frames.iter().take_while(|frame| frame.verify(None).is_ok()) {
                self.take_items(frame);
            }
        }
        self.read_ahead_bytes = (2 * self.read_ahead_bytes).clamp(READ_AHEAD_BYTES_MIN, READ_AHEAD_BYTES_MAX);
        Ok(())
    }

    fn take_items(&mut self, frame: &Frame) {
        for (number, record) in frame.records().flatten() {
            if number == self.next + self.ahead.len() as u64 {
                let item =
                    if self.copies { Bytes::copy_from_slice(&record.borrowed_payload()) } else { record.payload() };
                self.ahead.push_back(item);
            }
        }
    }
}

impl Iterator for Items {
    type Item = Result<(u64, Bytes), JournalError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done {
            return None;
        }

        if self.ahead.is_empty() || !self.remaining.contains(self.next) {
            let refilled = Arc::clone(&self.contents).with_log(|log| self.refill(log));
            if refilled.is_err() || self.ahead.is_empty() {
                self.is_done = true;
                self.ahead.clear();
                return refilled.err().map(Err);
            }
        }

        let item = self.ahead.pop_front()?;
        self.next += 1;
        Some(Ok((self.next - 1, item)))
    }
}

impl FusedIterator for Items {}

impl std::fmt::Debug for Items {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Items({}..{})", self.next, self.end)
    }
}

/// The read-ahead starts small, because many callers take only a few items.
const READ_AHEAD_BYTES_MIN: usize = 32 << 10;
/// Small enough that verified items are still in the processor's cache when they are returned.
const READ_AHEAD_BYTES_MAX: usize = 512 << 10;
