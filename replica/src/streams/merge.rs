//! Reads several streams in the order of the log, so that each entry is located once for all.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::directory::Entries;
use super::part::Append;
use super::reader::{Peeked, StreamCursor};
use super::table::Stream;
use crate::archive::RecordReadError;

/// The state of one read of several streams. The caller owns the cursors, and knows each by a
/// number.
#[derive(Debug, Default)]
pub struct Merge {
    /// For each cursor that may have records: a lower bound of their place, and the cursor's
    /// number.
    waiting: BinaryHeap<Reverse<(u64, usize)>>,
}

/// The result of [`Merge::step`].
#[derive(Debug, PartialEq, Eq)]
pub enum Merged {
    /// The cursor has moved past its stream's appends in one entry. The first may begin before this
    /// offset, at which the cursor was. Any record that was passed and not returned is compacted.
    Read {
        /// The stream offset of the first new record.
        from: u64,
    },
    /// The cursor has moved past the trimmed records `from..to`.
    Trimmed {
        /// The first trimmed offset.
        from: u64,
        /// The first offset that still exists.
        to: u64,
    },
    /// Nothing was read: the cursor is at its end, or it is another one's turn.
    Nothing,
}

impl Merge {
    /// Adds a cursor, or adds it again after [`Merged::Read`] or [`Merged::Trimmed`].
    pub fn add(&mut self, number: usize, cursor: &StreamCursor, stream: &Stream) {
        if cursor.next_offset() < stream.info.next_offset {
            self.waiting.push(Reverse((cursor.found, number)));
        }
    }

    /// A log offset before which no waiting cursor has a record; `None` if none is waiting.
    #[must_use]
    pub fn next_log_offset(&self) -> Option<u64> {
        self.waiting.peek().map(|Reverse((place, _))| place.saturating_sub(1))
    }

    /// Removes the cursor whose turn it is. Returns its number, and its turn for [`Merge::step`].
    pub fn pop(&mut self) -> Option<(usize, Turn)> {
        self.waiting.pop().map(|Reverse((place, number))| (number, Turn { place, number }))
    }

    /// Reads the next appends of the cursor that [`Merge::pop`] has named into `out`, unless they
    /// turn out to be later in the log than the cursor's turn.
    ///
    /// # Errors
    /// The log cannot be read.
    pub fn step(
        &mut self,
        entries: &mut Entries<'_>,
        Turn { place, number }: Turn,
        (cursor, stream): (&mut StreamCursor, &Stream),
        out: &mut Vec<Append>,
    ) -> Result<Merged, RecordReadError> {
        if let Some((from, to)) = cursor.skip_trimmed(entries, stream)? {
            return Ok(Merged::Trimmed { from, to });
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

/// The turn of one cursor in a [`Merge`].
#[derive(Debug)]
pub struct Turn {
    place: u64,
    number: usize,
}
