//! The leader's pipeline: when the next log entry is proposed, and how many bytes may be in flight.
//!
//! An entry is *in flight* from its proposal until it is committed. The *commit time* is the
//! average time in flight, measured on entries with few bytes ahead of them. It includes the round
//! trip to the fastest majority, and its syncs. Two rules depend on it:
//!
//! 1. **Spacing.** While an entry is in flight, the next one follows after an eighth of the commit
//!    time, and not before [`SPACING_MIN_US`]. Requests that arrive meanwhile share that entry,
//!    because each entry costs every node a sync, thread switches and packets. Appends do not
//!    wait once more bytes are queued than are in flight. Unless they are refused, their entry at
//!    least doubles the bytes in flight, so there are few such entries.
//! 2. **Window.** The bytes in flight are limited to what the cluster commits in two commit times.
//!    Fewer would leave links and disks idle. More would only queue, and delay the next append of
//!    every other client. The window exceeds [`NARROW_BYTES_MAX`] only to cover slow syncs, and
//!    only while all disks have plenty of room.
//!
//! Measurements: `docs/decisions/replication.md`.

use std::collections::VecDeque;

use graven_raft::{Index, Tick};

/// The leader's log entries in flight. From the time that they take to commit, it derives the pause
/// between two entries (spacing) and the limit on the bytes in flight (window).
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    /// Oldest first.
    entries: VecDeque<InFlight>,
    /// Total size of `entries`.
    bytes: usize,
    /// The earliest time for the next entry; `None` once it has passed, or nothing is in flight.
    next_entry_at: Option<Tick>,
    /// Moving average of the time from an entry's proposal to its commit; `None` before the first
    /// commit.
    commit_us: Option<u64>,
    /// The window size computed from the rate of recent commits, before it is clamped.
    measured_bytes: usize,
    /// The transport's window, in bytes, for the follower whose acknowledgement completes the
    /// quorum. It is a lower bound of the pipeline's window.
    path_bytes: usize,
    /// The bytes that are left for new data on the running node that has the fewest.
    disk_room: u64,
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    index: Index,
    proposed_at: Tick,
    bytes: usize,
    /// The bytes that were already in flight when this entry was proposed.
    bytes_ahead: usize,
}

impl Pipeline {
    /// Sets a lower bound of the window. A high-latency link is then fully used from the first
    /// round trip on, before any commit was measured.
    pub(crate) fn set_path_bytes(&mut self, path_bytes: u64) {
        self.path_bytes = usize::try_from(path_bytes).unwrap_or(usize::MAX);
    }

    pub(crate) fn set_disk_room(&mut self, bytes: u64) {
        self.disk_room = bytes;
    }

    /// Records that the entry at `index`, of `bytes` bytes, was proposed.
    pub(crate) fn on_proposal(&mut self, now: Tick, index: Index, bytes: usize) {
        self.entries.push_back(InFlight { index, proposed_at: now, bytes, bytes_ahead: self.bytes });
        self.bytes += bytes;

        let spacing_us = (self.commit_us.unwrap_or(0) / ENTRIES_PER_COMMIT).max(SPACING_MIN_US);
        self.next_entry_at = Some(now.after(spacing_us));
    }

    /// Advances the time. The entries up to `commit` are committed.
    pub(crate) fn advance(&mut self, now: Tick, commit: Index) {
        let mut newest = None;
        while let Some(entry) = self.entries.front().copied().filter(|entry| entry.index <= commit) {
            self.entries.pop_front();
            self.bytes -= entry.bytes;
            newest = Some(entry);

            if !entry.was_queued() {
                self.note_commit_time(now.since(entry.proposed_at));
            }
        }
        if let Some(entry) = newest {
            self.resize_window(entry, now.since(entry.proposed_at));
        }

        if self.entries.is_empty() || self.next_entry_at.is_some_and(|at| at <= now) {
            self.next_entry_at = None;
        }
    }

    /// The earliest time at which an entry of `bytes` bytes may be proposed; `None` if there is no
    /// need to wait.
    pub(crate) fn next_entry_at(&self, bytes: usize) -> Option<Tick> {
        self.next_entry_at.filter(|_| bytes <= self.bytes)
    }

    /// The number of bytes in flight at which the leader stops proposing.
    pub(crate) fn window_bytes(&self) -> usize {
        self.measured_bytes.max(self.path_bytes).clamp(WINDOW_BYTES_MIN, self.max_bytes())
    }

    /// The window, if it exceeds what the tail and each follower may always hold.
    pub(crate) fn wide_window_bytes(&self) -> Option<usize> {
        Some(self.window_bytes()).filter(|bytes| *bytes > NARROW_BYTES_MAX)
    }

    pub(crate) fn has_room(&self) -> bool {
        self.bytes < self.window_bytes()
    }

    fn max_bytes(&self) -> usize {
        // On a long or slow path, further bytes would only queue.
        let is_path_short = self.path_bytes < NARROW_BYTES_MAX / 2 && self.commit_us < Some(WIDE_COMMIT_MAX_US);
        if is_path_short && self.disk_room >= WIDE_ROOM_BYTES { WIDE_BYTES_MAX } else { NARROW_BYTES_MAX }
    }

    fn note_commit_time(&mut self, took_us: u64) {
        let smoothed_us = self.commit_us.unwrap_or(took_us);
        self.commit_us = Some((7 * smoothed_us + took_us) / 8);
    }

    /// Adapts the window to the rate at which `entry` and the bytes ahead of it were committed.
    fn resize_window(&mut self, entry: InFlight, took_us: u64) {
        let target_us = (2 * self.commit_us.unwrap_or(0)).max(WINDOW_MIN_US);
        let committed_bytes = (entry.bytes_ahead + entry.bytes) as u64;
        let covering_bytes = committed_bytes.saturating_mul(target_us) / took_us.max(1);
        // A few quick bytes do not show that the cluster needs a wide window.
        let proven_bytes = (2 * committed_bytes).clamp(NARROW_BYTES_MAX as u64, WIDE_BYTES_MAX as u64);
        let covering_bytes = covering_bytes.min(proven_bytes) as usize;

        if took_us <= target_us {
            // Never shrink the window here: the rate may be low only because the clients had no
            // more to send.
            self.measured_bytes = self.measured_bytes.max(covering_bytes);
        } else if entry.was_queued() {
            // Shrink the window by at most half, because one slow sync says little about the rate.
            self.measured_bytes = covering_bytes.max(self.measured_bytes / 2);
        }
    }
}

impl InFlight {
    /// Whether this entry may have been delayed by the entries ahead of it. Such an entry is left
    /// out of the average commit time.
    ///
    /// No entry counts as delayed while the limit on the bytes in flight is at its minimum. The
    /// average thus still gets samples after the network or disk has become slower.
    fn was_queued(&self) -> bool {
        self.bytes_ahead >= WINDOW_BYTES_MIN
    }
}

/// The number of entries to propose in the time that one entry takes to commit. A request waits
/// half an interval between entries on average, which is a sixteenth of that time.
const ENTRIES_PER_COMMIT: u64 = 8;
/// Minimum time between two entries. Even a small entry costs a three-node cluster almost a
/// millisecond of processor time. Coarse timers may lengthen the spacing by a millisecond.
const SPACING_MIN_US: u64 = 1_000;
/// The window holds at least the bytes that the cluster commits in this time. With fast disks, this
/// keeps the nodes busy while one of their threads waits for a processor.
const WINDOW_MIN_US: u64 = 10_000;
/// Minimum size of the window: one full entry.
const WINDOW_BYTES_MIN: usize = 256 << 10;
/// Maximum size of the window if a disk is short of room. A trim entry must still fit on a full
/// disk after the bytes in flight.
pub(super) const NARROW_BYTES_MAX: usize = 4 << 20;
/// Maximum size of the window, which bounds memory. It covers 500 MB/s with syncs of 10 ms. With a
/// last append of [`NARROW_BYTES_MAX`], the bytes in flight are those of one largest append.
const WIDE_BYTES_MAX: usize = 12 << 20;
/// The room that every disk needs for a wide window.
const WIDE_ROOM_BYTES: u64 = 1 << 30;
/// The longest commit time with a wide window, which bounds the wait of a light client.
const WIDE_COMMIT_MAX_US: u64 = 50_000;

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY_BYTES: usize = 64 << 10;

    /// Simulates a leader that always has more to propose. Its entries pass a bottleneck with the
    /// rate `bytes_per_us`, and each is committed `delay_us` after passing it.
    #[derive(Default)]
    struct Saturated {
        pipeline: Pipeline,
        now: Tick,
        last_index: Index,
        busy_until: Tick,
        commits: VecDeque<(Tick, Index)>,
    }

    impl Saturated {
        /// Commits 2,000 entries, and returns the resulting window size.
        fn run(&mut self, bytes_per_us: usize, delay_us: u64) -> usize {
            for _ in 0..2000 {
                while self.pipeline.has_room() {
                    self.last_index = self.last_index.next();
                    self.pipeline.on_proposal(self.now, self.last_index, ENTRY_BYTES);
                    self.busy_until = self.busy_until.max(self.now).after((ENTRY_BYTES / bytes_per_us) as u64);
                    self.commits.push_back((self.busy_until.after(delay_us), self.last_index));
                }

                let (at, index) = self.commits.pop_front().expect("the window is full");
                self.now = self.now.max(at);
                self.pipeline.advance(self.now, index);
            }
            self.pipeline.window_bytes()
        }
    }

    #[test]
    fn an_entry_waits_for_an_eighth_of_the_commit_time_or_for_an_empty_pipeline() {
        let mut pipeline = Pipeline::default();
        pipeline.on_proposal(Tick(0), Index(1), 100);
        assert_eq!(pipeline.next_entry_at(100), Some(Tick(SPACING_MIN_US)));

        pipeline.advance(Tick(80_000), Index(1));
        pipeline.on_proposal(Tick(80_000), Index(2), 100);
        pipeline.advance(Tick(89_999), Index(1));
        assert_eq!(pipeline.next_entry_at(100), Some(Tick(90_000)));
        pipeline.advance(Tick(90_000), Index(1));
        assert_eq!(pipeline.next_entry_at(100), None);

        pipeline.on_proposal(Tick(90_000), Index(3), 100);
        pipeline.advance(Tick(90_001), Index(3));
        assert_eq!(pipeline.next_entry_at(100), None);
    }

    #[test]
    fn the_window_follows_the_delay_and_the_rate_under_constant_load() {
        let mut leader = Saturated::default();

        let window = leader.run(100, 3_000);
        assert!((600_000..2_000_000).contains(&window), "{window} bytes for 300 kB on the path");
        let window = leader.run(100, 30_000);
        assert!(window >= 3_000_000, "{window} bytes for 3 MB on the path");
        let window = leader.run(5, 30_000);
        assert!(window < 1_000_000, "{window} bytes for 150 kB on the path");
    }

    #[test]
    fn the_window_keeps_its_bound() {
        assert_eq!(Saturated::default().run(1000, 100_000), NARROW_BYTES_MAX);
    }

    #[test]
    fn a_light_load_does_not_shrink_the_window() {
        let mut leader = Saturated::default();
        leader.run(100, 10_000);
        let pipeline = &mut leader.pipeline;
        pipeline.advance(leader.now, leader.last_index);
        let window = pipeline.window_bytes();

        for (nth, took_us) in (1..).zip([10_000, 1_000_000, 10_000]) {
            let index = leader.last_index + nth;
            pipeline.on_proposal(leader.now, index, 100);
            leader.now = leader.now.after(took_us);
            pipeline.advance(leader.now, index);
        }
        assert_eq!(pipeline.window_bytes(), window);
    }

    #[test]
    fn the_window_is_wide_only_for_slow_syncs_on_roomy_disks() {
        let window = |disk_room, path_bytes, delay_us| {
            let mut leader = Saturated::default();
            leader.pipeline.set_disk_room(disk_room);
            leader.pipeline.set_path_bytes(path_bytes);
            leader.run(400, delay_us)
        };

        assert_eq!(window(WIDE_ROOM_BYTES, 0, 20_000), WIDE_BYTES_MAX);
        assert_eq!(window(WIDE_ROOM_BYTES - 1, 0, 20_000), NARROW_BYTES_MAX);
        assert_eq!(window(WIDE_ROOM_BYTES, 4 << 20, 20_000), NARROW_BYTES_MAX);
        assert_eq!(window(WIDE_ROOM_BYTES, 0, 100_000), NARROW_BYTES_MAX);
        assert!(window(WIDE_ROOM_BYTES, 0, 500) <= NARROW_BYTES_MAX);
    }
}
