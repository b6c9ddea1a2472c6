//! Retention trims only records beyond the size limit or the age limit, regardless of the leader's
//! clock.

use std::time::Duration;

use graven_frame::Frame;
use graven_replica::Retention;
use graven_wal::FreeSpace;

use super::{Checked, violated};
use crate::clock::WALL_START_MS;

const KEEP_BYTES: u64 = 48 << 10;
const KEEP_MS: u64 = 6_000;
/// Tolerance for a record's age: clocks are up to a second off, both when a record is written and
/// when it is trimmed.
const SLACK_MS: u64 = 2_000;

/// The retention settings of every node.
#[must_use]
pub fn settings() -> Retention {
    Retention { bytes: Some(KEEP_BYTES), age: Some(Duration::from_millis(KEEP_MS)), ..Retention::default() }
}

/// Sizes and timestamps of the committed entries.
#[derive(Debug, Default)]
pub struct RetentionCheck {
    /// For each entry: the next offset, the bytes up to its end, and its timestamp.
    entries: Vec<(u64, u64, u64)>,
    first_offset: u64,
    /// Number of trims by age.
    pub by_age: u64,
}

impl RetentionCheck {
    /// Checks `frame`, the next committed entry, at the simulated time `now_us`. All trims must be
    /// by retention.
    ///
    /// # Errors
    /// The entry trims a record within both limits.
    pub fn committed(&mut self, frame: &Frame, now_us: u64) -> Checked {
        let bytes = self.entries.last().map_or(0, |(_, bytes, _)| *bytes);
        if super::trims_log(frame) {
            let body = frame.body().concat();
            let before = body.get(8..16).and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_le_bytes);
            self.trims(before, bytes, now_us)?;
        }
        let timestamp_ms = frame.header().timestamp_ms;
        self.entries.push((frame.next_offset(), bytes + FreeSpace::record_bytes(frame.encoded_len()), timestamp_ms));
        Ok(())
    }

    fn trims(&mut self, before: u64, bytes: u64, now_us: u64) -> Checked {
        if before <= self.first_offset {
            return Ok(());
        }
        self.first_offset = before;
        // The last entry with a trimmed record.
        let at = self.entries.partition_point(|(next, _, _)| *next < before);
        let Some((_, upto, since_ms)) = self.entries.get(at).copied() else { return Ok(()) };
        let (stay, age_ms) = (bytes - upto, (WALL_START_MS + now_us / 1000).saturating_sub(since_ms));
        let too_much = stay >= KEEP_BYTES;
        self.by_age += u64::from(!too_much);
        if !too_much && age_ms + SLACK_MS < KEEP_MS {
            let kept = format!("{stay} of {KEEP_BYTES} bytes stay, and it is {age_ms} of {KEEP_MS} ms old");
            return violated("retention", format!("the record before offset {before} is trimmed: {kept}"));
        }
        Ok(())
    }
}
