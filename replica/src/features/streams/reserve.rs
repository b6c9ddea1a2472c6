//! Chooses the trims and drops of streams that may use the reserved space while the disk is full.

use std::sync::Arc;

use super::table::{Stream, Streams};
use super::trim::{PlannedTrim, STREAMS_AT_ONCE};
use crate::space::reserve::{ReserveBudget, count};

/// Maximum number of small trims that retention may log until the full disk has room again. Trims
/// are small if together they free less than a segment. Further small trims are postponed.
const SMALL_TRIMS_MAX: usize = 64;

/// Limits the large trims that retention may log until the full disk has room again: one trim for
/// every this many bytes of the segment size. Trims are large if together they free at least a
/// segment. A trim takes about 75 bytes in the log.
const SEGMENT_BYTES_PER_TRIM: u64 = 256;

/// Number of expired streams that one round of retention drops.
const EXPIRED_AT_ONCE: usize = 16;

impl ReserveBudget {
    /// Chooses which of the planned `trims` to log on a full disk, and removes the rest. Logging a
    /// trim uses up reserved disk space, so trims that free much are preferred. The rest are
    /// planned again later, so small trims accumulate until they free a segment.
    pub(crate) fn select(&mut self, trims: &mut Vec<PlannedTrim>, streams: &Streams, segment_bytes: u64) {
        let freed = |trim: &PlannedTrim| {
            streams.latest(trim.id).map_or(0, |row| trim.mark.bytes_before.saturating_sub(row.mark().bytes_before))
        };
        // Large trims have their own allowance of the reserved space. The trims are large if
        // together they free a segment. A batch of the maximum length is treated as large too: it
        // must get through, because a later batch may hold a trim that frees much.
        let is_large = trims.iter().map(freed).sum::<u64>() >= segment_bytes || trims.len() >= STREAMS_AT_ONCE;

        let mut large_left = count(segment_bytes / SEGMENT_BYTES_PER_TRIM).saturating_sub(self.large_trims);
        trims.sort_by_key(|trim| std::cmp::Reverse(freed(trim)));
        for trim in std::mem::take(trims) {
            let Some(row) = streams.latest(trim.id) else { continue };
            // Whether this trim completes a trim that a client requested. The client's trim frees
            // no space until the leader has logged the position of the stream's new first record.
            let is_requested = row.mark().offset < row.first_offset();
            let pins_log = Some(row.mark().place.offset_or_zero()) <= streams.first_kept();

            if is_large && large_left > 0 {
                self.large_trims += 1;
                large_left -= 1;
            } else if pins_log && self.small_trims < SMALL_TRIMS_MAX {
                self.small_trims += 1;
            } else if !is_requested {
                continue;
            }
            trims.push(trim);
        }
    }
}

/// The ids of the largest streams whose fixed expiry time has passed at `time_ms`.
pub(crate) fn largest_expired(streams: &Streams, time_ms: u64) -> Vec<u64> {
    let is_expired = |stream: &&Arc<Stream>| stream.info.attributes.expires_ms.is_some_and(|end| end <= time_ms);
    let mut expired = Vec::from_iter(streams.ending_by(time_ms).filter(is_expired));
    expired.sort_by_key(|stream| std::cmp::Reverse(stream.kept_bytes()));
    expired.iter().take(EXPIRED_AT_ONCE).map(|stream| stream.info.id).collect()
}
