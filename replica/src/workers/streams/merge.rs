//! Merges several streams in log order, so that each log entry is looked up only once.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::directory::Entries;
use super::part::Append;
use super::reader::{Peeked, StreamCursor};
use crate::features::streams::table::Stream;
use crate::offsets::{LogOffset, LogPosition, StreamOffset};
use crate::workers::archive::reader::RecordReadError;

/// The state of a merged read of several streams. The caller owns the cursors and identifies them
/// by number.
#[derive(Debug, Default)]
pub struct Merge {
    /// A min-heap of the cursors that may have records: a lower bound of the next record's log
    /// position, and the cursor's number.
    waiting: BinaryHeap<Reverse<(LogPosition, usize)>>,
}

/// The result of [`Merge::step`].
#[derive(Debug, PartialEq, Eq)]
pub enum Merged {
    /// The cursor has read the appends that one log entry has for its stream. The first append may
    /// begin before `from`. If the cursor skipped any offsets, compaction has removed their
    /// records.
    Read {
        /// The cursor's stream offset before this step. The new records begin there.
        from: StreamOffset,
    },
    /// The cursor has moved past the trimmed records `from..to`.
    Trimmed {
        /// The first trimmed offset.
        from: StreamOffset,
        /// The first offset that still exists.
        to: StreamOffset,
    },
    /// Nothing was read: the cursor is at its end, or another cursor comes first in the log.
    Nothing,
}

impl Merge {
    /// Queues a cursor for the merged read, unless it is at the end of its stream. A step takes the
    /// cursor out of the queue, so queue it again after [`Merged::Read`] or [`Merged::Trimmed`].
    pub fn add(&mut self, number: usize, cursor: &StreamCursor, stream: &Stream) {
        if cursor.next_offset() < stream.next_offset() {
            self.waiting.push(Reverse((cursor.found, number)));
        }
    }

    /// A lower bound of the log offset of the next merged record; `None` if no cursor is queued.
    #[must_use]
    pub fn next_log_offset(&self) -> Option<LogOffset> {
        self.waiting.peek().map(|Reverse((place, _))| place.offset_or_zero())
    }

    /// Dequeues the cursor that is next in log order. Returns the number that the caller gave the
    /// cursor in `add`, and a token to pass to [`Merge::step`].
    pub fn pop(&mut self) -> Option<(usize, NextRead)> {
        self.waiting.pop().map(|Reverse((place, number))| (number, NextRead { place, number }))
    }

    /// Reads the next appends of the cursor returned by [`Merge::pop`] into `out`.
    ///
    /// A cursor is queued under a lower bound of its next log position. If its appends turn out to
    /// be later in the log, another cursor may come first. Then this call reads nothing, and queues
    /// the cursor again.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn step(
        &mut self,
        entries: &mut Entries<'_>,
        NextRead { place, number }: NextRead,
        (cursor, stream): (&mut StreamCursor, &Stream),
        out: &mut Vec<Append>,
    ) -> Result<Merged, RecordReadError> {
        if let Some(trimmed) = cursor.skip_trimmed(entries, stream)? {
            return Ok(Merged::Trimmed { from: trimmed.start, to: trimmed.end });
        }

        match cursor.peek(entries, stream)? {
            Peeked::Part(_) if cursor.found > place => self.add(number, cursor, stream),
            Peeked::Part(part) => {
                let from = cursor.next_offset();
                cursor.take(entries, stream, part.as_ref(), out)?;
                return Ok(Merged::Read { from });
            }
            Peeked::Trimmed(to) => return Ok(Merged::Trimmed { from: cursor.skip_to(to), to }),
            Peeked::End => {}
        }
        Ok(Merged::Nothing)
    }
}

/// A token that [`Merge::pop`] returns for [`Merge::step`]. It identifies the stream cursor to read
/// next, and has the log position under which that cursor was queued.
#[derive(Debug)]
pub struct NextRead {
    place: LogPosition,
    number: usize,
}
