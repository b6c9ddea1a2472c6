//! What the log's trims have taken from its readers.
//!
//! From feature level 16 on, the entry of a trim or an expiry ends with a [`Loss`] of 16 bytes,
//! little-endian: `last_ms` (`u64`) and `end` (`u64`). Checkpoint format: `snapshot/FORMAT.md`.

use std::ops::Range;

use graven_frame::{Frame, Kind};
use graven_protocol::levels::LOSSES_LEVEL;

use crate::codec::Fields;
use crate::codec::TableError::{self, Invalid, Malformed};
use crate::context::{Context, ControlEntry};
use crate::offsets::LogOffset;
use crate::replica::Replica;
use crate::tables::table::Table;
use crate::tables::tags;

/// The size of the tag and the offset with which the entry of a trim or an expiry begins.
const HEAD_BYTES: usize = 16;
const LOSS_BYTES: usize = 16;

/// A trim of the log, with what is known about the records that it deletes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogTrim {
    /// The log's new first offset.
    pub before: LogOffset,
    /// The records that readers lose.
    pub loss: Loss,
}

/// The last record that a trim takes from the readers of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loss {
    /// The offset after that record. From here on, the trim deletes only the records of dropped
    /// streams, which readers do not get anyway.
    pub end: LogOffset,
    /// The timestamp of that record, or a lower bound; 0 if readers lose no record.
    pub last_ms: u64,
}

impl LogTrim {
    /// A trim whose last record has at least the timestamp `last_ms`.
    #[must_use]
    pub fn new(before: LogOffset, last_ms: Option<u64>) -> LogTrim {
        LogTrim { before, loss: Loss { end: before, last_ms: last_ms.unwrap_or(1).max(1) } }
    }

    /// The entry for this trim. `tag` is [`tags::TRIM`] or [`tags::EXPIRY`].
    pub(crate) fn entry(self, tag: [u8; 8], ctx: &Context) -> ControlEntry {
        let mut body = [tag, self.before.0.to_le_bytes()].concat();
        if ctx.feature_level() >= LOSSES_LEVEL {
            body.extend(self.loss.last_ms.to_le_bytes());
            body.extend(self.loss.end.min(self.before).0.to_le_bytes());
        }
        ControlEntry::new(Kind::RESERVE_COMMAND, body)
    }
}

impl From<LogOffset> for LogTrim {
    fn from(before: LogOffset) -> LogTrim {
        LogTrim::new(before, None)
    }
}

/// The offset in the entry of a trim or an expiry; `None` unless `body` is one with this `tag`.
pub(crate) fn decode_offset(body: &[u8], tag: [u8; 8]) -> Option<LogOffset> {
    let (offset, loss) = body.strip_prefix(&tag)?.split_first_chunk()?;
    matches!(loss.len(), 0 | LOSS_BYTES).then(|| LogOffset(u64::from_le_bytes(*offset)))
}

/// The replicated summary of all trims that have stored a [`Loss`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TrimLosses {
    /// The highest [`Loss::last_ms`].
    last_ms: u64,
    /// The last trimmed offsets that had only the records of dropped streams.
    gap: Range<LogOffset>,
}

impl Table for TrimLosses {
    type Command = LogTrim;
    const KIND: Kind = Kind::RESERVE_COMMAND;
    const SECTION: Option<u32> = Some(18);

    fn concerns(frame: &Frame) -> bool {
        let has_tag = |body: &[u8]| body.starts_with(&tags::TRIM) || body.starts_with(&tags::EXPIRY);
        frame.header().kind == Self::KIND
            && frame.body().len() == HEAD_BYTES + LOSS_BYTES
            && has_tag(&frame.body().concat())
    }

    fn command(frame: &Frame) -> Option<LogTrim> {
        let body = frame.body().concat();
        let mut from = Fields::new(body.get(tags::TRIM.len()..)?);
        let before = LogOffset(from.u64()?);
        let loss = Loss { last_ms: from.u64()?, end: LogOffset(from.u64()?) };
        (loss.end <= before).then_some(LogTrim { before, loss })
    }

    fn apply(&mut self, &LogTrim { before, loss }: &LogTrim) {
        self.last_ms = self.last_ms.max(loss.last_ms);
        if loss.end < before && self.gap.end < before {
            let continues_gap = loss.end <= self.gap.end;
            self.gap = if continues_gap { self.gap.start.min(loss.end) } else { loss.end }..before;
        }
    }

    fn encode(&self) -> Option<Vec<u8>> {
        let numbers = [self.last_ms, self.gap.start.0, self.gap.end.0];
        (*self != TrimLosses::default()).then(|| numbers.map(u64::to_le_bytes).concat())
    }

    fn decode(from: &mut Fields<'_>) -> Result<TrimLosses, TableError> {
        let mut number = || from.u64().ok_or(Malformed);
        let losses = TrimLosses { last_ms: number()?, gap: LogOffset(number()?)..LogOffset(number()?) };
        if losses == TrimLosses::default() || losses.gap.start > losses.gap.end {
            return Err(Invalid("it is empty, or its gap ends before it begins"));
        }
        Ok(losses)
    }
}

impl Replica {
    /// The last record that committed trims have taken from the readers of a log that begins at
    /// `first_offset`. The time includes expired records, and is 0 if no trim has stored one.
    #[must_use]
    pub fn trim_loss(&self, first_offset: LogOffset) -> Loss {
        let TrimLosses { last_ms, gap } = self.tables.trim_losses.visible();
        let end = if first_offset <= gap.end { gap.start.min(first_offset) } else { first_offset };
        Loss { end, last_ms: *last_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trims_of_dropped_streams_form_one_gap_until_a_reader_loses_a_record() {
        let mut losses = TrimLosses::default();
        for (before, end, last_ms, gap) in [(5, 0, 0, 0..5), (9, 5, 0, 0..9), (20, 12, 70, 12..20), (30, 30, 1, 12..20)]
        {
            losses.apply(&LogTrim { before: LogOffset(before), loss: Loss { end: LogOffset(end), last_ms } });
            assert_eq!(losses.gap, LogOffset(gap.start)..LogOffset(gap.end));

            let section = losses.encode().expect("not empty");
            assert_eq!(TrimLosses::decode(&mut Fields::new(&section)).as_ref(), Ok(&losses));
        }
        assert_eq!(losses.last_ms, 70, "a trim without a time keeps the earlier one");
    }
}
