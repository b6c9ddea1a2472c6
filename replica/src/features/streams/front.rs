//! A stream's retention state: its limits, its first offset, and the time and size of its oldest
//! record.
//!
//! The stream table cannot read the log, so the leader [stores](super::trim) that time and size
//! with each trim. These values determine when the next trim is due, so that even a new leader need
//! not read any record until then.

use std::time::Duration;

use graven_protocol::stream_retention::{Keep, StreamRetention};
use graven_protocol::streams::StreamInfo;

use crate::codec::{Fields, put_varint};
use crate::offsets::{LogOffset, LogPosition, StreamOffset};

/// A stream may exceed its retention limits by a sixteenth before it is trimmed, so that trims are
/// rare.
const SLACK_PARTS: u64 = 16;
const SLACK_MS_MAX: u64 = 3_600_000;

/// The position, time and size of a stream's oldest kept record. These values determine when
/// retention must trim the stream next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Mark {
    pub(crate) offset: StreamOffset,
    /// Total size of the stream's records before `offset`.
    pub(crate) bytes_before: u64,
    /// A lower bound of the oldest kept record's position in the log.
    pub(crate) place: LogPosition,
    /// The timestamp of the oldest kept record; 0 if the leader has not read that record yet.
    pub(crate) timestamp_ms: u64,
    pub(crate) record_bytes: u64,
    /// An upper bound of the log offset at which the stream's trimmed records end; 0 if it is
    /// unknown. It tells whether a reader that resumes at a log offset has missed records. A stream
    /// that is not compacted stores it only if the link from its first kept append to the last
    /// trimmed one lacks the number of records.
    pub(crate) trimmed_end: LogOffset,
}

impl Mark {
    pub(super) fn numbers(&self) -> [u64; 5] {
        [self.offset.0, self.bytes_before, self.place.0, self.timestamp_ms, self.record_bytes]
    }

    /// Decodes a `Mark` by calling `number` once for each field, in the order of [`Mark::numbers`].
    pub(super) fn read(mut number: impl FnMut() -> Option<u64>) -> Option<Mark> {
        Some(Mark {
            offset: StreamOffset(number()?),
            bytes_before: number()?,
            place: LogPosition(number()?),
            timestamp_ms: number()?,
            record_bytes: number()?,
            trimmed_end: LogOffset::ZERO,
        })
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Front {
    pub(super) retention: StreamRetention,
    pub(super) first_offset: StreamOffset,
    /// The position, time and size of the record at `first_offset`. After a client's trim the mark
    /// is outdated, until the leader has read the new first record.
    pub(super) mark: Mark,
    /// The timestamp of the last trimmed record whose time a trim has stored; 0 if none has.
    pub(super) trimmed_ms: u64,
    /// Past offsets of the stream's slowest cursor, oldest first; at most [`SAMPLES_MAX`]. Used
    /// only for [`Keep::AfterRead`].
    samples: Vec<Sample>,
}

/// The offset of a stream's slowest cursor at one time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    offset: StreamOffset,
    time_ms: u64,
}

/// How far a stream may be trimmed, given the positions of its cursors.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Reading {
    /// The records before this offset may be trimmed.
    pub(crate) trim_bound: StreamOffset,
    /// Whether the leader should write the slowest cursor's current offset to the log. The stream
    /// uses these samples to tell how long ago its records were read.
    pub(crate) needs_sample: bool,
}

/// [`Keep::AfterRead`] keeps records for a period after they were read. To tell when that was, the
/// leader logs the slowest cursor's offset this many times per period.
const SAMPLES_PER_AGE: u64 = 4;
pub(crate) const SAMPLES_MAX: usize = SAMPLES_PER_AGE as usize + 1;

impl Front {
    pub(super) fn set_retention(&mut self, retention: StreamRetention) {
        self.retention = retention;
        if !matches!(retention.keep, Keep::AfterRead(_)) {
            self.samples.clear();
        }
    }

    /// Computes how far the stream's cursors allow it to be trimmed at `time_ms`. `slowest` is the
    /// offset of the slowest cursor.
    pub(super) fn reading(&self, slowest: StreamOffset, time_ms: u64) -> Reading {
        let age = match self.retention.keep {
            Keep::UntilRead => return Reading { trim_bound: slowest, needs_sample: false },
            Keep::AfterRead(age) => millis(age),
            _ => return Reading::default(),
        };

        let aged = self.samples.iter().rfind(|sample| sample.time_ms.saturating_add(age) <= time_ms);
        let last = self.samples.last().copied().unwrap_or(Sample { offset: self.first_offset, time_ms: 0 });
        let is_next_due =
            self.samples.len() < SAMPLES_MAX && last.time_ms.saturating_add(age / SAMPLES_PER_AGE) <= time_ms;
        let has_gone_back = slowest < last.offset && !self.samples.is_empty();
        Reading {
            trim_bound: aged.map_or(StreamOffset::ZERO, |sample| slowest.min(sample.offset)),
            needs_sample: has_gone_back || (slowest > last.offset && is_next_due),
        }
    }

    pub(super) fn note_read(&mut self, slowest: StreamOffset, now_ms: u64) {
        self.samples.retain(|sample| sample.offset < slowest);
        let is_sampled = matches!(self.retention.keep, Keep::AfterRead(_));
        if is_sampled && slowest > self.first_offset && self.samples.len() < SAMPLES_MAX {
            self.samples.push(Sample { offset: slowest, time_ms: now_ms });
        }
    }

    /// The next time at which records may be trimmed under [`Keep::AfterRead`], which keeps them
    /// for a period after they were read. That period counts from the oldest stored cursor
    /// position.
    pub(super) fn replay_end_ms(&self) -> Option<u64> {
        let Keep::AfterRead(age) = self.retention.keep else { return None };
        Some(self.samples.first()?.time_ms.saturating_add(millis(age)))
    }

    /// Keeps already read records for `ms` milliseconds longer, to make up for a cluster outage.
    /// This moves forward the stored times at which the records were read.
    pub(super) fn exclude_time(&mut self, ms: u64, now_ms: u64) {
        for sample in &mut self.samples {
            sample.time_ms = sample.time_ms.saturating_add(ms).min(now_ms.max(sample.time_ms));
        }
    }

    pub(super) fn trim(&mut self, offset: StreamOffset, info: &StreamInfo) {
        self.first_offset = offset;
        self.samples.retain(|sample| sample.offset > offset);
        if offset == StreamOffset(info.next_offset) {
            self.mark = Mark { offset, bytes_before: info.bytes, ..Mark::default() };
        }
    }

    /// The log position from which this stream keeps the log from being trimmed; `None` if the
    /// stream needs no part of the log. A stream needs the log in two cases: it has its own
    /// retention setting, or a client has just trimmed it. In the second case, the leader must
    /// still read the log to count the bytes that the trim removed.
    pub(super) fn pin(&self, info: &StreamInfo) -> Option<LogPosition> {
        let is_needed = self.retention != StreamRetention::default() || self.mark.offset < self.first_offset;
        (is_needed && !info.is_dropped && self.mark.offset < StreamOffset(info.next_offset)).then_some(self.mark.place)
    }

    /// The time at which the leader must next check this stream for records to trim. 0 means at
    /// once; `None` means that no check is scheduled.
    pub(super) fn due_ms(&self, info: &StreamInfo) -> Option<u64> {
        self.pin(info)?;
        let Front { retention, first_offset, mark, .. } = self;
        let after_first = info.bytes.saturating_sub(mark.bytes_before + mark.record_bytes);
        let is_too_large =
            retention.keep_bytes.is_some_and(|keep| after_first >= keep.saturating_add(keep / SLACK_PARTS));
        if is_too_large || mark.timestamp_ms == 0 || mark.offset < *first_offset {
            return Some(0);
        }

        let age = age_ms(retention)?;
        Some(mark.timestamp_ms.saturating_add(age).saturating_add((age / SLACK_PARTS).clamp(1, SLACK_MS_MAX)))
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_retention(&self.retention, out);
        put_varint(out, self.first_offset.0);
        for number in self.mark.numbers() {
            put_varint(out, number);
        }
        if let Keep::AfterRead(_) = self.retention.keep {
            put_varint(out, self.samples.len() as u64);
            for sample in &self.samples {
                put_varint(out, sample.offset.0);
                put_varint(out, sample.time_ms);
            }
        }
    }

    pub(super) fn decode(from: &mut Fields<'_>, next_offset: StreamOffset) -> Option<Front> {
        let retention = read_retention(from)?;
        let first_offset = StreamOffset(from.varint_u64()?);
        let mark = Mark::read(|| from.varint_u64())?;

        let is_sampled = matches!(retention.keep, Keep::AfterRead(_));
        let count = if is_sampled { from.varint_u64().filter(|count| *count <= SAMPLES_MAX as u64)? } else { 0 };
        let samples = (0..count)
            .map(|_| Some(Sample { offset: StreamOffset(from.varint_u64()?), time_ms: from.varint_u64()? }))
            .collect::<Option<_>>()?;
        let front = Front { retention, first_offset, mark, trimmed_ms: 0, samples };
        (mark.offset..=next_offset).contains(&first_offset).then_some(front)
    }
}

/// The age beyond which records are trimmed, if there is one.
pub(crate) fn age_ms(retention: &StreamRetention) -> Option<u64> {
    match retention.keep {
        Keep::For(age) => Some(millis(age)),
        _ => None,
    }
}

fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn put_retention(retention: &StreamRetention, out: &mut Vec<u8>) {
    let (kind, age) = match retention.keep {
        Keep::AsLog => (0, 0),
        Keep::For(age) => (2, millis(age)),
        Keep::UntilRead => (3, 0),
        Keep::AfterRead(age) => (4, millis(age)),
        _ => (1, 0),
    };
    out.push(kind);
    out.extend(age.to_le_bytes());
    out.extend(retention.keep_bytes.unwrap_or(0).to_le_bytes());
}

pub(super) fn read_retention(from: &mut Fields<'_>) -> Option<StreamRetention> {
    let keep = match (from.bytes(1)?, from.u64()?) {
        ([0], 0) => Keep::AsLog,
        ([1], 0) => Keep::Forever,
        ([2], ms) => Keep::For(Duration::from_millis(ms)),
        ([3], 0) => Keep::UntilRead,
        ([4], ms) => Keep::AfterRead(Duration::from_millis(ms)),
        _ => return None,
    };
    Some(StreamRetention { keep, keep_bytes: Some(from.u64()?).filter(|bytes| *bytes > 0) })
}
