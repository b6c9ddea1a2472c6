//! Tracks a subscription's position in the log, and checks that no record is skipped or delivered
//! twice.

use std::ops::Range;

use graven_frame::{Frame, Kind};

#[derive(Debug)]
pub(crate) struct Position {
    /// The offset of the next record to deliver; `None` until a node has reported the offset at
    /// which the subscription starts.
    pub(crate) next: Option<u64>,
    pub(crate) until: Option<u64>,
    /// The offset at which the next log entry must start, which is the end of the previous entry.
    /// `None` after a reconnect or a trimmed range.
    pub(crate) next_entry_offset: Option<u64>,
    /// Whether offsets may have gaps, as in a subscription to a set of streams.
    pub(crate) has_gaps: bool,
}

impl Position {
    /// Called when a node accepts the subscription, which goes on at the offset `next`.
    pub(crate) fn begin(&mut self, next: u64) {
        self.next_entry_offset = None;
        self.next = Some(next);
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!((self.next, self.until), (Some(next), Some(until)) if next >= until)
    }

    /// Checks that the log entry `frame` follows the previous entry without a gap, and advances the
    /// position. Returns the range of offsets to deliver, or `None` if the entry has no record to
    /// deliver.
    pub(crate) fn frame(&mut self, frame: &Frame) -> Result<Option<Range<u64>>, OffsetError> {
        let header = frame.header();
        let base = header.base_offset;
        let end = header.next_offset();

        let previous_end = self.next_entry_offset.replace(end);
        if let Some(expected) = previous_end
            && (base < expected || base > expected && !self.has_gaps)
        {
            return Err(OffsetError::Discontinuous { base, expected });
        }

        self.maybe_pass(base);
        let next = self.next.unwrap_or(base);
        if base > next {
            return Err(OffsetError::Missing { next, last: base - 1 });
        }

        if header.kind != Kind::Records {
            return Ok(None);
        }
        let to = end.min(self.until.unwrap_or(u64::MAX));
        if to <= next {
            return Ok(None);
        }

        self.next = Some(to);
        Ok(Some(next..to))
    }

    /// Advances the position to `offset`, if the subscription allows gaps.
    pub(crate) fn maybe_pass(&mut self, offset: u64) {
        if self.has_gaps {
            self.next = self.next.max(Some(offset));
        }
    }

    /// Advances the position past a trimmed range. Returns the part of that range that the
    /// subscriber has not received.
    pub(crate) fn trimmed(&mut self, from: u64, to: u64) -> Option<Range<u64>> {
        self.next_entry_offset = None;
        let next = self.next.unwrap_or(from);
        if to <= next {
            return None;
        }
        // The trimmed range reported to the user starts at `next`, even if `from` is higher, so
        // that no offset is skipped silently.
        self.next = Some(to);
        Some(next..to)
    }
}

/// A frame that does not continue the subscription.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OffsetError {
    #[error("a frame starts at offset {base}, the one before it ended at {expected}")]
    Discontinuous { base: u64, expected: u64 },
    #[error("offsets {next} to {last} are missing")]
    Missing { next: u64, last: u64 },
}
