//! Accounting of disk space, which decides whether a request is admitted.
//!
//! [`Written`] counts the bytes that are added to the log. A node's *limit* is the value of that
//! count at which the node's free space would just cover its own obligations (the space that it
//! sets aside for accepted work). Followers report their limits. *Room* is a limit minus the bytes
//! written, minus the pending copies of staged and scheduled records. The leader charges each entry
//! to all nodes when it proposes the entry, so admission does not depend on timely reports.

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
    /// Tombstones, which let compaction free space. They may use less of the set-aside working
    /// space than [`Demand::Output`], so that they cannot take the space that consumers need.
    Tombstones(usize),
    /// Tombstones in a staged batch, which will be written a second time.
    DeferredTombstones(usize),
    /// The decision to commit a staged transaction. It is admitted only if all pending copies of
    /// staged and scheduled records still fit on the disks.
    Commit,
    /// A change of cursors, groups or locks. It is admitted even if there is no room for new data,
    /// but each caller is rate-limited when the disks are nearly full.
    Bookkeeping(usize),
    /// Work that is already owed, or that frees space. It is always admitted.
    Owed,
}

impl Demand {
    /// The demand of a typical command, if it gets an entry of its own.
    pub(crate) const COMMAND: Demand = Demand::Bookkeeping(256);
}

/// A summary of one node's disk space, for operators.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Balance {
    /// The free bytes that are set aside for accepted work.
    pub owed_bytes: u64,
    /// The part of `owed_bytes` that is the margin for bookkeeping.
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

/// The limits that the leader has derived from the last reports.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterLimits {
    /// The highest limit on written bytes that both this node and a majority of the voters can
    /// afford.
    pub(super) majority: i64,
    /// The lowest limit on written bytes among the running nodes.
    pub(super) least: i64,
    /// The limit on written bytes that a majority of the voters can afford without this node. It is
    /// reduced by a threshold, so that a small gain causes no leadership transfer.
    pub(super) elsewhere: i64,
    /// The limit on written bytes that may soon apply: after a leadership transfer, or once a new
    /// leader has its followers' first reports.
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

/// When this leader first and last tried to hand over to a node with room.
#[derive(Debug, Clone, Copy)]
pub(super) struct HandOverAttempts {
    pub(super) first: Tick,
    pub(super) last: Tick,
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
    /// An estimate of the obligations of the node whose disk determines `limits.majority`.
    /// Bookkeeping requests use that node's margin, which may be much smaller than the leader's.
    pub(super) majority_obligations: Obligations,
    pub(super) copies: i64,
    pub(super) own_limit: Option<i64>,
    /// The value of `own_limit` in this node's last report to a leader.
    pub(super) reported_limit: Option<i64>,
    pub(super) limits: ClusterLimits,
    /// Whether the feature level allows refusing new data before a disk is full.
    pub(super) is_enforced: bool,
    /// The largest request that was refused recently.
    pub(super) wanted: Option<RefusedRequest>,
    /// The size of the largest refused request that is not in `wanted` yet.
    pub(super) refused: Cell<i64>,
    /// The value of [`Account::spent`] when there last was room for new data.
    pub(super) spent_with_room: i64,
    /// Since when this node has had no room.
    pub(super) tight_since: Option<Tick>,
    /// Whether this node has been tight for so long that it no longer keeps old data for lagging
    /// followers, backups or uploads.
    pub(crate) is_starved: bool,
    pub(super) led_since: Option<Tick>,
    pub(super) handing_over: Option<HandOverAttempts>,
    /// The bytes that each caller's bookkeeping requests have used during the current second, whose
    /// number is `rations_second`.
    rations: HashMap<Arc<str>, i64>,
    rations_second: u64,
}

impl Account {
    /// Charges a new entry, which `tables` already include.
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
        // Admit new data that exceeds the remaining room by up to a quarter of the bookkeeping
        // margin. If it had to fit exactly, small requests would keep taking the room that a larger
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
        if needed <= self.room() { Ok(()) } else { self.refuse(demand, needed) }
    }

    #[cold]
    fn refuse(&self, demand: Demand, needed: i64) -> Result<(), Rejection> {
        // A leader cannot hand over to followers that do not report their room. Until they report,
        // the leader refuses requests only to keep space for pending copies.
        let is_deferred = matches!(demand, Demand::Deferred(_) | Demand::DeferredTombstones(_));
        if !self.is_enforced && self.copies == 0 && !is_deferred {
            return Ok(());
        }

        self.refused.set(self.refused.get().max(needed));
        let may_fit_soon = needed.max(1) <= self.limits.expected - self.spent();
        Err(if may_fit_soon { Rejection::Transferring } else { Rejection::DiskFull })
    }

    /// Whether tombstones are comfortably admitted: at least a seventh of the space that
    /// [`Demand::Tombstones`] may use is left.
    pub(crate) fn takes_tombstones(&self) -> bool {
        !self.is_enforced || self.room() + self.majority_obligations.working / 16 * 6 > 0
    }

    /// Rate-limits the bookkeeping requests of the caller `by`, if the disk space that is set aside
    /// for bookkeeping runs short.
    pub(crate) fn ration(&mut self, by: &Submitter, demand: Demand, now: Tick) -> Result<(), Rejection> {
        let Demand::Bookkeeping(bytes) = demand else { return Ok(()) };

        // `is_short` counts only log entries, but checkpoints and archive files can use up the
        // bookkeeping margin too.
        let Obligations { margin, working, .. } = self.majority_obligations;
        let is_nearly_full = self.is_enforced && self.room() + working < margin / 4 * 3;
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

    /// Whether log entries have used half of the bookkeeping margin since the room for new data ran
    /// out. Low room alone does not prove that, because archiving also lowers the room temporarily.
    pub(crate) fn is_short(&self) -> bool {
        let half = self.majority_obligations.margin / 2;
        self.is_enforced && self.room() < -half && self.spent() - self.spent_with_room > half
    }

    /// Notes that old data may be deleted again, because the transaction that kept it was aborted.
    /// Freeing that data takes time, so [`Account::is_short`] stays false until another eighth of
    /// the bookkeeping margin is used.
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

    /// Whether this node's room for new data is smaller than its log. The node should then free log
    /// segments early.
    pub(crate) fn is_pressed(&self) -> bool {
        self.own_room() < self.disk.log
    }

    /// Returns the spare bytes to report to the leader, and remembers the limit as reported. The
    /// spare bytes are this node's room after its last entry, before pending copies are subtracted.
    pub(crate) fn report_spare(&mut self) -> Option<i64> {
        self.reported_limit = self.own_limit;
        Some(self.own_limit? - self.written.total())
    }

    /// Converts a follower's report into its limit on written bytes. The follower had `spare` bytes
    /// of room after storing the entry `index`.
    pub(crate) fn limit_of(&self, index: Index, spare: i64) -> i64 {
        self.written.at(index) + spare.clamp(-UNLIMITED, UNLIMITED)
    }

    /// Whether a follower whose log ends at `index` lags so far that [`Account::limit_of`] counts
    /// only a part of the entries that the follower must still store.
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

/// When the bookkeeping margin runs short, each caller may use 1/`RATION_PARTS` of it per second.
const RATION_PARTS: i64 = 16;
