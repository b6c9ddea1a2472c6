//! A reader's position in the log.
//!
//! A read cursor returns the committed records in order and never skips one silently (P4): it
//! reports trimmed records as [`Step::Trimmed`], and never reads above the readable index. The
//! driver calls [`ReadCursor::step`] and carries out the result.

use graven_frame::{Frame, Kind};
use graven_wal::{LogReader, ReadError};

use crate::effect::View;

/// A reader's position in the log; see the module's documentation.
#[derive(Debug, Clone)]
pub struct ReadCursor {
    /// Offset of the next record to return.
    next: u64,
    /// Index of the next entry to read, if known.
    entry: Option<u64>,
    /// The offset of the last [`Step::CaughtUp`].
    told: Option<u64>,
    /// All records up to this index were returned.
    passed: u64,
}

/// The next action for a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Read records with [`ReadCursor::read`].
    Read,
    /// Tell the reader that the records `from..to` were trimmed. Reading continues at `to`.
    Trimmed {
        /// The first trimmed offset.
        from: u64,
        /// The first offset that still exists.
        to: u64,
    },
    /// Tell the reader that it has all committed records.
    CaughtUp {
        /// Offset that the next record gets.
        next_offset: u64,
    },
    /// Wait until the view changes.
    Wait,
}

impl ReadCursor {
    /// A cursor that starts at offset `next`, which may be beyond the end of the log.
    #[must_use]
    pub fn new(next: u64) -> ReadCursor {
        ReadCursor { next, entry: None, told: None, passed: 0 }
    }

    /// Offset of the next record to return.
    #[must_use]
    pub fn next_offset(&self) -> u64 {
        self.next
    }

    /// Index of the next entry to read, if known.
    #[must_use]
    pub fn entry(&self) -> Option<u64> {
        self.entry
    }

    /// The index up to which all records were returned.
    #[must_use]
    pub fn passed(&self) -> u64 {
        self.passed
    }

    /// The next action, given the replica's current `view`.
    #[must_use]
    pub fn step(&mut self, view: &View) -> Step {
        if self.next < view.first_offset {
            let from = self.next;
            self.next = view.first_offset;
            self.entry = None;
            return Step::Trimmed { from, to: self.next };
        }
        if self.next < view.next_offset {
            return Step::Read;
        }
        // `next` may exceed the view's: a state machine restored from a snapshot may be ahead of
        // the commit index that this node knows.
        if self.next >= view.next_offset {
            self.passed = self.passed.max(view.readable_index);
        }
        if self.next == view.next_offset && self.told != Some(self.next) {
            self.told = Some(self.next);
            return Step::CaughtUp { next_offset: self.next };
        }
        Step::Wait
    }

    /// Reads the next frames with records, up to about `max_bytes` and the readable index of
    /// `view`. The first frame may start before [`ReadCursor::next_offset`]; the reader discards
    /// those records.
    ///
    /// # Errors
    /// The log's files cannot be read.
    pub fn read(&mut self, reader: &LogReader, view: &View, max_bytes: usize) -> Result<Vec<Frame>, ReadError> {
        let mut found = Vec::new();
        while found.is_empty() && self.next < view.next_offset {
            let from = match self.entry {
                Some(index) => index,
                None => match reader.index_of_offset(self.next)? {
                    Some(index) => index,
                    None => return Ok(found),
                },
            };
            if from > view.readable_index {
                return Ok(found);
            }
            let frames = match reader.frames(from, view.readable_index, max_bytes) {
                // The trimmed entries may contain no records. Look up the next record's entry
                // again, which may still exist.
                Err(ReadError::Trimmed { .. }) if self.entry.take().is_some() => continue,
                read => read?,
            };
            if frames.is_empty() {
                return Ok(found);
            }
            found = self.take(frames);
        }
        Ok(found)
    }

    /// Like [`ReadCursor::read`], but never waits for the disk. Returns nothing if a disk read is
    /// needed or an error occurs; then call [`ReadCursor::read`].
    #[must_use]
    pub fn read_in_memory(&mut self, reader: &LogReader, view: &View, max_bytes: usize) -> Vec<Frame> {
        while let Some(from) = self.entry {
            let frames = reader.frames_in_memory(from, view.readable_index, max_bytes);
            if frames.is_empty() {
                break;
            }
            let found = self.take(frames);
            if !found.is_empty() {
                return found;
            }
        }
        Vec::new()
    }

    /// Moves the cursor past these frames; returns those that contain records.
    fn take(&mut self, mut frames: Vec<Frame>) -> Vec<Frame> {
        let Some(last) = frames.last() else { return frames };
        self.entry = Some(last.header().index + 1);
        self.passed = last.header().index;
        self.next = self.next.max(last.next_offset());
        frames.retain(|frame| frame.header().kind == Kind::Records);
        frames
    }
}
