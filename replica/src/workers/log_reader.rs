//! A reader's position in the log.
//!
//! A read cursor returns the committed records in order and never skips one silently: it reports
//! trimmed records as [`Step::Trimmed`]. It reads only entries that are committed and durable on
//! this node. Gaps in the archive, where streams have trimmed records, are reported the same way.
//! The caller calls [`ReadCursor::step`] and carries out the result.

use graven_frame::{Frame, Kind};
use graven_raft::Index;
use graven_wal::ReadError;

use crate::effect::View;
use crate::offsets::LogOffset;
use crate::workers::archive::reader::{Archived, RecordReadError, RecordReader};

/// Maximum number of archived bytes that are downloaded ahead of a reader. A bucket that is 50 ms
/// away can then deliver about 300 MB/s.
const PREFETCH_BYTES_MAX: u64 = 16 << 20;
/// A reader gets this multiple of the archived bytes that it has read downloaded ahead, so that a
/// short read causes few downloads.
const PREFETCH_FACTOR: u64 = 8;

/// A reader's position in the log. It yields committed records in order, and reports any that were
/// trimmed before they could be read.
#[derive(Debug, Clone)]
pub struct ReadCursor {
    next: LogOffset,
    /// Index of the next log entry to read; `None` if it must be looked up from the offset `next`.
    entry: Option<Index>,
    /// The offset that was last reported in a [`Step::CaughtUp`]. It is kept so that no offset is
    /// reported twice.
    told: Option<LogOffset>,
    /// All records in the log entries up to this index have been returned to the reader.
    passed: Index,
    /// Records that were prefetched from the archive and not yet returned to the reader.
    archived: Archived,
    /// The size of the frames that the reader has received from the archive.
    archived_bytes: u64,
}

/// What the owner of a [`ReadCursor`] must do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Read records with [`ReadCursor::read`].
    Read,
    /// Tell the reader that the records `from..to` were trimmed. Reading continues at `to`.
    Trimmed {
        /// The offset of the first trimmed record that the reader will not receive.
        from: LogOffset,
        /// The offset of the first record that still exists after the trimmed range.
        to: LogOffset,
    },
    /// Tell the reader that it has all committed records.
    CaughtUp {
        /// The next offset of the committed log, which is also the reader's current position.
        next_offset: LogOffset,
    },
    /// There is nothing to read. Wait until the replica publishes a new [`View`].
    Wait,
}

impl ReadCursor {
    /// A cursor that starts at offset `next`, which may be beyond the end of the log.
    #[must_use]
    pub fn new(next: LogOffset) -> ReadCursor {
        ReadCursor {
            next,
            entry: None,
            told: None,
            passed: Index::ZERO,
            archived: Archived::default(),
            archived_bytes: 0,
        }
    }

    /// Offset of the next record to return. The offset jumps forward if records are trimmed before
    /// the reader gets them.
    #[must_use]
    pub fn next_offset(&self) -> LogOffset {
        self.next
    }

    /// Index of the next log entry to read; `None` before the first read, and after the cursor has
    /// skipped trimmed records.
    #[must_use]
    pub fn entry(&self) -> Option<Index> {
        self.entry
    }

    /// The log index up to which the reader has received all records.
    #[must_use]
    pub fn passed(&self) -> Index {
        self.passed
    }

    /// The next action, given the replica's current `view`.
    #[must_use]
    pub fn step(&mut self, view: &View) -> Step {
        let first_offset = LogOffset(view.first_offset);
        let to = if self.next < first_offset { first_offset } else { self.next_stored() };
        if self.next < to {
            let from = std::mem::replace(&mut self.next, to);
            self.entry = None;
            self.forget_archived();
            return Step::Trimmed { from, to: self.next };
        }

        let next_offset = LogOffset(view.next_offset);
        if self.next < next_offset {
            return Step::Read;
        }

        // The read cursor may be beyond the committed end of the log, because a state machine that
        // was restored from a snapshot can be ahead of the commit index that this node knows.
        if self.next >= next_offset {
            self.passed = self.passed.max(Index(view.readable_index));
        }
        if self.next == next_offset && self.told != Some(self.next) {
            self.told = Some(self.next);
            return Step::CaughtUp { next_offset: self.next };
        }
        Step::Wait
    }

    /// Whether the read cursor has reached a gap in the archive, that is, a range of trimmed
    /// records that the last read found.
    #[must_use]
    pub fn is_at_gap(&self) -> bool {
        self.next < self.next_stored()
    }

    /// The offset of the next record, skipping any known gap in the archive.
    fn next_stored(&self) -> LogOffset {
        self.archived_ahead().first().map_or(self.archived.end, |frame| LogOffset(frame.header().base_offset))
    }

    fn archived_ahead(&self) -> &[Frame] {
        let frames = &self.archived.frames;
        &frames[frames.partition_point(|frame| LogOffset(frame.next_offset()) <= self.next)..]
    }

    /// Returns about `max_bytes` of the frames that were prefetched from the archive, and moves the
    /// read cursor past them. Stops early at a gap in the archive.
    fn take_archived(&mut self, max_bytes: usize) -> Vec<Frame> {
        let mut found = Vec::new();
        let mut bytes = 0;
        while bytes <= max_bytes
            && let Some(frame) = self
                .archived_ahead()
                .first()
                .filter(|frame| LogOffset(frame.header().base_offset) <= self.next)
                .cloned()
        {
            bytes += frame.encoded_len();
            self.next = LogOffset(frame.next_offset());
            found.push(frame);
        }
        self.archived_bytes += bytes as u64;
        self.forget_archived();
        found
    }

    /// Frees the archive frames that the reader has already received, because they use memory or
    /// keep their archive file open.
    fn forget_archived(&mut self) {
        if LogOffset::ZERO < self.archived.end && self.archived.end <= self.next {
            self.archived = Archived::default();
        }
    }

    /// Reads the next frames that contain records, up to about `max_bytes` and up to the last
    /// readable entry in `view`. The first frame may begin with records before
    /// [`ReadCursor::next_offset`], which the caller must skip.
    ///
    /// # Errors
    /// The files cannot be read.
    pub fn read(
        &mut self,
        records: &RecordReader,
        view: &View,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, RecordReadError> {
        let reader = records.log();
        let mut found = self.take_archived(max_bytes);
        while found.is_empty() && self.next < LogOffset(view.next_offset) && !self.is_at_gap() {
            let from = match self.entry {
                Some(index) => index,
                None => match reader.index_of_offset(self.next.0) {
                    Ok(Some(index)) => Index(index),
                    Ok(None) => return Ok(found),
                    Err(ReadError::Trimmed { .. }) => {
                        records.prefetch(self.next, PREFETCH_BYTES_MAX.min(PREFETCH_FACTOR * self.archived_bytes));
                        self.archived = records.archived(self.next, max_bytes)?;
                        return Ok(self.take_archived(max_bytes));
                    }
                    Err(cause) => return Err(cause.into()),
                },
            };

            if from > Index(view.readable_index) {
                return Ok(found);
            }
            let frames = match reader.frames(from.0, view.readable_index, max_bytes) {
                // The entry was deleted, but the next record may still exist in a later entry or in
                // the archive. Look that record up again by its offset.
                Err(ReadError::Trimmed { .. }) => {
                    self.entry = None;
                    continue;
                }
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
    pub fn read_in_memory(&mut self, records: &RecordReader, view: &View, max_bytes: usize) -> Vec<Frame> {
        while let Some(from) = self.entry {
            let frames = records.log().frames_in_memory(from.0, view.readable_index, max_bytes);
            if frames.is_empty() {
                break;
            }
            let found = self.take(frames);
            if !found.is_empty() {
                return found;
            }
        }
        self.take_archived(max_bytes)
    }

    /// Moves the read cursor past `frames`, and returns the frames that contain records.
    fn take(&mut self, mut frames: Vec<Frame>) -> Vec<Frame> {
        let Some(last) = frames.last() else { return frames };
        let index = Index(last.header().index);
        self.entry = Some(index.next());
        self.passed = index;
        self.next = self.next.max(LogOffset(last.next_offset()));
        frames.retain(|frame| frame.header().kind == Kind::Records);
        frames
    }
}
