//! Accounting of disk space, which decides whether a request is admitted.
//!
//! - [`Written`] counts the bytes that this process has added to its log.
//! - A node's *obligations* are the free bytes that it sets aside to finish accepted work.
//! - A node's *limit* is the count of written bytes at which only its obligations would be left
//!   free. Followers report their limits.
//! - *Pending copies* are staged and scheduled records, which must be written to the log a second
//!   time.
//! - *Room* is the space for new data: a limit, minus the bytes written, minus the pending copies.
//!
//! The leader charges each entry to all nodes when it proposes the entry, so admission does not
//! depend on timely reports.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;

use graven_protocol::ErrorCode;
use graven_raft::{Index, Tick};
use graven_wal::{FreeSpace, Quota};

use super::obligations::{Measurement, Obligations, UNLIMITED, copies, signed, with_padding};
use super::written::Written;
use crate::effect::Rejection;
use crate::features::list::Tables;
use crate::shares::Submitter;

/// What a request wants disk space for, with its size in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Demand {
    /// Callers' new data, which needs room.
    Data(usize),
    /// New data that will be written a second time: staged batches and scheduled records.
    Deferred(usize),
    /// Data that a consumer must write to make progress, such as a dead letter. It may use half of
    /// the working space, which a node sets aside for bookkeeping and archiving.
    Output(usize),
    /// Tombstones, which let compaction free space. Like [`Demand::Output`], they may use disk
    /// space that is closed to new data. They may use only 7/16 of the working space, so that
    /// consumers can still write their dead letters and other output.
    Tombstones(usize),
    /// Tombstones in a staged batch. They need their space twice: the batch is logged when it is
    /// staged, and copied when its transaction commits.
    DeferredTombstones(usize),
    /// The commit of a transaction whose records were logged in advance (staged). Staged and
    /// scheduled records must be written to the log a second time. The commit is admitted only if
    /// all of those writes still fit on the disks.
    Commit,
    /// A change of cursors, groups or locks. It is admitted even if there is no room for new data,
    /// but each caller is rate-limited when the disks are nearly full.
    Bookkeeping(usize),
    /// Work that finishes what the cluster has already accepted, or that frees space. It is always
    /// admitted.
    Owed,
}

impl Demand {
    /// The disk space that a typical command needs, if it gets a log entry of its own.
    pub(crate) const COMMAND: Demand = Demand::Bookkeeping(256);
}

/// A summary of one node's disk space, for operators.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Balance {
    /// The free bytes that are set aside for accepted work.
    pub owed_bytes: u64,
    /// The part of `owed_bytes` that is set aside for changes of cursors, groups and locks.
    pub margin_bytes: u64,
    /// The bytes that are left for new data; 0 if all free space is set aside.
    pub room_bytes: u64,
    /// The free space plus the node's log, checkpoints and archive.
    pub capacity_bytes: u64,
    /// Whether this node leads, and refuses new data.
    pub is_refusing: bool,
    /// The file system's quota, as inferred from allocations that failed although the file system
    /// reported free space.
    pub quota: Option<Quota>,
}

/// How urgently the leader should free space.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pressure {
    /// The bytes that are left for new data on the running node that has the fewest.
    pub(crate) room: u64,
    /// Whether a majority of the voters has space for another archive file, even if writing that
    /// file frees no part of the log.
    pub(crate) affords_step: bool,
    /// See [`Account::is_short`].
    pub(crate) is_short: bool,
}

/// How much the leader may write before disks run out of room, according to the nodes' last
/// reports. Each limit is a total of the bytes that this process has added to its log.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterLimits {
    /// The total of bytes written to the log at which either this node or a majority of the voters
    /// has no room left for new data.
    pub(super) majority: i64,
    /// The total of bytes written to the log at which the first running node has no room left for
    /// new data.
    pub(super) least: i64,
    /// The total of written bytes that the log could reach under another leader, using only the
    /// other voters' disks. It is understated a little, so that the leadership moves only for
    /// clearly more disk space.
    pub(super) elsewhere: i64,
    /// The total of written bytes that the log may soon be allowed to reach. More can fit after the
    /// leadership moves to a node with more disk space, or once a new leader has learned its
    /// followers' free space.
    pub(super) expected: i64,
}

impl Default for ClusterLimits {
    fn default() -> ClusterLimits {
        ClusterLimits { majority: UNLIMITED, least: UNLIMITED, elsewhere: -UNLIMITED, expected: -UNLIMITED }
    }
}

/// A request that was refused for lack of room.
#[derive(Debug, Clone, Copy)]
pub(super) struct RefusedRequest {
    pub(super) bytes: i64,
    pub(super) noticed: Tick,
}

#[derive(Debug, Default)]
pub(crate) struct Account {
    pub(super) written: Written,
    pub(crate) disk: Measurement,
    /// The size of the archive's files on this disk.
    pub(crate) archive_bytes: u64,
    /// See [`Balance::capacity_bytes`]; `None` before the first measurement.
    pub(crate) capacity: Option<u64>,
    pub(super) obligations: Obligations,
    /// An estimate of the space that is set aside on the fullest disk that a majority needs.
    /// Admission uses these sizes instead of the leader's own, which may be much larger.
    pub(super) majority_obligations: Obligations,
    pub(super) copies: i64,
    /// The total of bytes written to the log at which this node has no room left for new data.
    pub(super) own_limit: Option<i64>,
    /// The value of `own_limit` when this node last reported its free space to a leader.
    pub(super) reported_limit: Option<i64>,
    pub(super) limits: ClusterLimits,
    /// The largest request that was refused recently.
    pub(super) wanted: Option<RefusedRequest>,
    /// The size of the largest request that was refused since `watch_space` last ran. That method
    /// moves it to the field `wanted`.
    pub(super) refused: Cell<i64>,
    /// The bytes that were written or promised to the log ([`Account::spent`]) when the disks last
    /// had room for new data.
    pub(super) spent_with_room: i64,
    /// Since when this node has had no room.
    pub(super) tight_since: Option<Tick>,
    /// Whether this node has been short of disk space for so long that it stops keeping old data
    /// for lagging followers, backups or uploads.
    pub(crate) is_starved: bool,
    /// Whether the cluster has had hardly any room for new data while this process led it.
    pub(crate) was_short: bool,
    pub(super) led_since: Option<Tick>,
    /// Since when this leader has lacked room that another leader would have.
    pub(super) handing_over_since: Option<Tick>,
    /// The log bytes that each caller has used for changes of cursors, groups and locks during the
    /// current second. `rations_second` is the number of that second.
    rations: HashMap<Arc<str>, i64>,
    rations_second: u64,
}

impl Account {
    /// Counts a new log entry against the free disk space. The entry must already be applied to
    /// `tables`.
    pub(crate) fn note_entry(&mut self, index: Index, frame_len: usize, tables: &Tables) {
        let had_room = self.room() > 0;
        self.written.add(index, signed(FreeSpace::record_bytes(frame_len)));
        self.copies = copies(tables, self.disk.segment);

        if had_room {
            self.spent_with_room = self.spent();
        }
    }

    /// Decides whether the leader may log a request.
    #[inline]
    pub(crate) fn admit(&self, demand: Demand) -> Result<(), Rejection> {
        let Obligations { margin, working, .. } = self.majority_obligations;
        // Let new data overshoot the remaining room a little: by a quarter of `margin`, the space
        // set aside for cursors, groups and locks. All requests up to that size are then admitted
        // alike. If each had to fit exactly, small ones would keep taking the room that a larger
        // one is waiting for.
        let for_data = |bytes: i64| (bytes - margin / 4).max(1);
        let for_tombstones = |bytes: i64| for_data(bytes).min(bytes - working / 16 * 7);
        let with_copy = |bytes: usize| bytes as i64 + with_padding(bytes as i64, self.disk.segment);

        let needed = match demand {
            Demand::Data(bytes) => for_data(bytes as i64),
            Demand::Deferred(bytes) => for_data(with_copy(bytes)),
            Demand::Output(bytes) => bytes as i64 - working / 2,
            Demand::Tombstones(bytes) => for_tombstones(bytes as i64),
            Demand::DeferredTombstones(bytes) => for_tombstones(with_copy(bytes)),
            Demand::Commit => -working - self.majority_obligations.checkpoint,
            Demand::Bookkeeping(_) | Demand::Owed => return Ok(()),
        };
        if needed <= self.room() { Ok(()) } else { self.refuse(needed) }
    }

    #[cold]
    fn refuse(&self, needed: i64) -> Result<(), Rejection> {
        self.refused.set(self.refused.get().max(needed));
        let may_fit_soon = needed.max(1) <= self.limits.expected - self.spent();
        Err(if may_fit_soon { Rejection::Transferring } else { Rejection::DiskFull })
    }

    /// Whether the disks have enough space left to advise writing tombstones: at least a seventh of
    /// the space that [`Demand::Tombstones`] may use.
    pub(crate) fn takes_tombstones(&self) -> bool {
        self.room() + self.majority_obligations.working / 16 * 6 > 0
    }

    /// Rate-limits changes of cursors, groups and locks by the caller `by`, if the disk space that
    /// is set aside for such changes runs short.
    pub(crate) fn throttle(&mut self, by: &Submitter, demand: Demand, now: Tick) -> Result<(), Rejection> {
        let Demand::Bookkeeping(bytes) = demand else { return Ok(()) };

        // Check the remaining space as well as `is_short`, which counts only log entries.
        // Checkpoints and archive files can also use up the space that is set aside.
        let Obligations { margin, working, .. } = self.majority_obligations;
        let is_nearly_full = self.room() + working < margin / 4 * 3;
        if !self.is_short() && !is_nearly_full {
            return Ok(());
        }

        let second = now.0 / 1_000_000;
        if self.rations_second != second {
            self.rations_second = second;
            self.rations.clear();
        }

        let used = self.rations.entry(Arc::clone(&by.name)).or_default();
        if *used > self.majority_obligations.margin / RATION_PARTS {
            let message = "the disks are nearly full, so each caller may make only a few changes a second; try again";
            return Err(Rejection::refused(ErrorCode::Unavailable, message));
        }
        *used += bytes as i64;
        Ok(())
    }

    /// Whether the space set aside for changes of cursors, groups and locks is running short. That
    /// is so if log entries have used half of it since the disks stopped taking new data. Low free
    /// space alone is not enough, because archiving also takes space for a while.
    pub(crate) fn is_short(&self) -> bool {
        let half = self.majority_obligations.margin / 2;
        self.room() < -half && self.spent() - self.spent_with_room > half
    }

    /// Called when an aborted transaction stops blocking the deletion of old data. Deleting takes
    /// time, so this grants a grace period: [`Account::is_short`] stays false until another eighth
    /// of the space for cursors, groups and locks is used.
    pub(crate) fn note_release(&mut self) {
        self.spent_with_room = self.spent() - self.majority_obligations.margin / 8 * 3;
    }

    pub(crate) fn pressure(&self) -> Pressure {
        let Obligations { file, margin, working, .. } = self.majority_obligations;
        Pressure {
            room: unsigned(self.limits.least - self.spent() - self.wanted()),
            affords_step: self.room() + working >= file + margin / 4,
            is_short: self.is_short(),
        }
    }

    /// The room for optional files: reserve files, extra checkpoints and copies from the bucket.
    pub(crate) fn room_for_files(&self) -> u64 {
        unsigned(self.own_room())
    }

    /// Whether disk space is getting scarce: the log takes more bytes than this node has left for
    /// new data. The node should then free log segments early.
    pub(crate) fn has_disk_pressure(&self) -> bool {
        self.own_room() < self.disk.log
    }

    /// Returns the free bytes to report to the leader, and remembers the limit that was reported.
    /// The bytes are those left for new data once this node's last entry is stored. They still
    /// include the space for the copies that staged and scheduled records need when they are
    /// published.
    pub(crate) fn report_spare(&mut self) -> Option<i64> {
        self.reported_limit = self.own_limit;
        Some(self.own_limit? - self.written.total())
    }

    /// Computes the total of bytes written to this leader's log at which a follower has no room
    /// left for new data. The follower has reported `spare` bytes of room after storing the entry
    /// `index`.
    pub(crate) fn limit_of(&self, index: Index, spare: i64) -> i64 {
        self.written.at(index) + spare.clamp(-UNLIMITED, UNLIMITED)
    }

    /// Whether a follower whose log ends at `index` lags so far that [`Account::limit_of`] may
    /// overstate its free space. That method subtracts only a bounded amount for the entries that
    /// the follower must still store.
    pub(crate) fn is_far_behind(&self, index: Index) -> bool {
        self.written.has_forgotten(index)
    }

    pub(super) fn spent(&self) -> i64 {
        self.written.total() + self.copies
    }

    /// The bytes of new data that both this node and a majority of the voters can still store.
    pub(super) fn room(&self) -> i64 {
        self.limits.majority - self.spent()
    }

    pub(super) fn own_room(&self) -> i64 {
        self.own_limit.unwrap_or(UNLIMITED) - self.spent()
    }

    /// The room that recent requests need; at least one byte.
    pub(super) fn wanted(&self) -> i64 {
        self.wanted.map_or(1, |request| request.bytes)
    }
}

pub(super) fn unsigned(bytes: i64) -> u64 {
    bytes.max(0).cast_unsigned()
}

/// When the disk space set aside for changes of cursors, groups and locks runs short, each caller
/// may use 1/`RATION_PARTS` of that space per second.
const RATION_PARTS: i64 = 16;
