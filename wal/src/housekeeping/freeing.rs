//! Frees the space of deleted segments in small steps while the log is in use.
//!
//! While a file system discards freed blocks, it delays all syncs. On a virtual disk, the delay is
//! about a millisecond for each freed MiB.

use std::time::{Duration, Instant};

use crate::storage::disk::DiskFile;

const STEP_BYTES: u64 = 1 << 20;
/// Pause between two steps of freeing a deleted segment. Each step frees [`STEP_BYTES`], plus as
/// many bytes as were appended since the last step. Freeing thus outpaces appends by about 50 MB/s.
const STEP_PAUSE: Duration = Duration::from_millis(20);
/// If nothing was appended for this long, a deleted segment file is freed all at once instead of in
/// steps.
const IDLE_AFTER: Duration = Duration::from_millis(200);

/// The deleted segment file whose space is being freed.
pub(super) struct Freeing<F> {
    /// The open file and its remaining length.
    file: Option<(F, u64)>,
    next_step: Instant,
    /// The log counts as busy until this time, because of a recent append.
    busy_until: Instant,
    /// Bytes appended since the last step of freeing disk space. The next step frees that many
    /// extra bytes, to keep up with the appends.
    appended: u64,
}

impl<F: DiskFile> Freeing<F> {
    pub(super) fn new(now: Instant) -> Freeing<F> {
        Freeing { file: None, next_step: now, busy_until: now, appended: 0 }
    }

    /// Starts freeing the disk space of a deleted segment file. This file replaces any file that
    /// was still being freed.
    pub(super) fn begin(&mut self, file: Option<F>, now: Instant) {
        self.file = file.and_then(|file| file.len().ok().filter(|len| *len > STEP_BYTES).map(|len| (file, len)));
        if now > self.next_step + IDLE_AFTER {
            // Ignore the bytes that were appended while there was nothing to free.
            self.appended = 0;
        }
    }

    pub(super) fn note_append(&mut self, bytes: u64, now: Instant) {
        if bytes > 0 {
            self.appended = self.appended.saturating_add(bytes);
            self.busy_until = now + IDLE_AFTER;
        }
    }

    /// The time since the last append, as of `now`.
    pub(super) fn quiet_for(&self, now: Instant) -> Duration {
        (now + IDLE_AFTER).saturating_duration_since(self.busy_until)
    }

    /// When the next step of freeing disk space is due; `None` if no deleted file is left to free.
    pub(super) fn due(&self) -> Option<Instant> {
        self.file.as_ref().map(|_| self.next_step.min(self.busy_until))
    }

    pub(super) fn finish(&mut self) {
        self.file = None;
    }

    /// Frees the next part of the deleted file, if a step is due. Frees the whole file if the log
    /// is idle.
    pub(super) fn step(&mut self, now: Instant) {
        if now >= self.busy_until {
            self.file = None;
        }
        let Some((file, len)) = self.file.as_mut().filter(|_| now >= self.next_step) else { return };

        let due = STEP_BYTES + self.appended;
        self.appended = due.saturating_sub(*len);
        *len = len.saturating_sub(due);
        if *len == 0 || !file.give_back(*len) {
            self.file = None;
        }
        self.next_step = if self.appended > 0 { now } else { now + STEP_PAUSE };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::disk::{Disk, RealDisk, WriteMode};

    #[test]
    fn space_is_freed_in_steps_that_keep_up_with_appends_and_at_once_without_them() {
        let dir = tempfile::tempdir().expect("a directory");
        let (disk, now) = (RealDisk::open(dir.path()), Instant::now());
        let file = disk.create("segment", WriteMode::Buffered).expect("is created");
        file.allocate(8 * STEP_BYTES).expect("room");
        disk.remove("segment").expect("is removed");
        let mut freeing = Freeing::new(now);
        freeing.begin(Some(file), now);
        freeing.note_append(2 * STEP_BYTES, now);
        let mut left_at = |after| {
            freeing.step(now + after);
            freeing.file.as_ref().map(|(file, _)| file.len().expect("a length") / STEP_BYTES)
        };
        let times = [Duration::ZERO, STEP_PAUSE / 2, STEP_PAUSE, IDLE_AFTER];
        assert_eq!(times.map(&mut left_at), [Some(5), Some(5), Some(4), None]);
    }
}
