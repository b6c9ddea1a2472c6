//! Frees the space of deleted segments in small steps while the log is in use.
//!
//! While a file system discards freed blocks, it delays all syncs. On a virtual disk, the delay is
//! about a millisecond for each freed MiB.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::storage::disk::DiskFile;

const STEP_BYTES: u64 = 1 << 20;
/// Pause between two steps of freeing a deleted segment. Each step frees [`STEP_BYTES`], plus as
/// many bytes as were appended since the last step. Freeing thus outpaces appends by about 50 MB/s.
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// If nothing was appended for this long, a deleted segment file is freed all at once instead of in
/// steps.
const IDLE_AFTER: Duration = Duration::from_millis(200);

/// The pace of freeing, which the log's writer sets and the deleting thread follows.
pub struct Freeing {
    pace: Mutex<Pace>,
}

struct Pace {
    stepped_at: Instant,
    /// The log counts as busy until this time, because of a recent append.
    busy_until: Instant,
    /// Bytes appended since the last step of freeing disk space. The next step frees that many
    /// extra bytes, to keep up with the appends.
    appended: u64,
    is_urgent: bool,
}

impl Freeing {
    pub(super) fn new(now: Instant) -> Freeing {
        Freeing { pace: Mutex::new(Pace { stepped_at: now, busy_until: now, appended: 0, is_urgent: false }) }
    }

    pub(super) fn note_append(&self, bytes: u64, now: Instant) {
        if bytes > 0 {
            let mut pace = self.pace();
            pace.appended = pace.appended.saturating_add(bytes);
            pace.busy_until = now + IDLE_AFTER;
        }
    }

    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.pace().is_urgent = is_urgent;
    }

    /// The time since the last append, as of `now`.
    pub(super) fn quiet_for(&self, now: Instant) -> Duration {
        (now + IDLE_AFTER).saturating_duration_since(self.pace().busy_until)
    }

    /// Frees the space of a deleted file, and sleeps between the steps.
    pub fn free(&self, file: impl DiskFile) {
        let mut len = file.len().unwrap_or(0);
        while len > STEP_BYTES {
            len -= self.next_step_bytes(len, Instant::now());
            if len == 0 || !file.give_back(len) {
                return;
            }
            std::thread::sleep(STEP_PAUSE);
        }
    }

    /// How many of the `len` remaining bytes of a file to free now.
    fn next_step_bytes(&self, len: u64, now: Instant) -> u64 {
        let mut pace = self.pace();
        if now > pace.stepped_at + IDLE_AFTER {
            // Ignore the bytes that were appended while there was nothing to free.
            pace.appended = 0;
        }

        let due = STEP_BYTES + pace.appended;
        pace.appended = due.saturating_sub(len);
        pace.stepped_at = now;
        if pace.is_urgent || now >= pace.busy_until { len } else { due.min(len) }
    }

    fn pace(&self) -> MutexGuard<'_, Pace> {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_is_freed_in_steps_that_keep_up_with_appends_and_at_once_without_them() {
        let now = Instant::now();
        let freeing = Freeing::new(now);
        freeing.note_append(2 * STEP_BYTES, now);

        let steps_after = |time| freeing.next_step_bytes(8 * STEP_BYTES, now + time) / STEP_BYTES;
        assert_eq!([Duration::ZERO, STEP_PAUSE, IDLE_AFTER].map(steps_after), [3, 1, 8]);
    }

    #[test]
    fn space_that_is_needed_is_freed_at_once() {
        let now = Instant::now();
        let freeing = Freeing::new(now);
        freeing.note_append(1, now);
        freeing.set_urgent(true);

        assert_eq!(freeing.next_step_bytes(8 * STEP_BYTES, now), 8 * STEP_BYTES);
    }
}
