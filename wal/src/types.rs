//! Small types of the public interface: settings, identity, recovery results, statistics.

use std::sync::atomic::{AtomicU64, Ordering};

use graven_frame::Chain;

use crate::storage::disk::WriteMode;

/// The cluster and node that own a data directory. Stored in the header of every segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id, chosen at random when the cluster was created.
    pub cluster: u128,
    /// The node's id in the cluster, from 1.
    pub node: u64,
    /// A random number, chosen when this data directory was created. It distinguishes the original
    /// node from a node whose directory was wiped or copied.
    pub incarnation: u128,
}

/// The term and vote of a Raft node. They must never be lost or rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HardState {
    /// The highest Raft term that this node has seen.
    pub term: u64,
    /// The node that this node voted for in `term`, if any. Node ids begin at 1.
    pub vote: Option<u64>,
}

/// Settings of a log, passed to [`crate::Wal::create`] and [`crate::Wal::open`].
#[derive(Debug, Clone)]
pub struct Options {
    /// Size of a segment file. A larger frame gets a larger segment. The size is rounded up to a
    /// multiple of 4 KiB, and to at least 16 KiB.
    pub segment_bytes: u64,
    /// How writes are made durable; `fdatasync` by default.
    pub sync: SyncMethod,
    /// Number of empty segment files to allocate ahead of the active one; at least 1. The last of
    /// these files is held in reserve for a full disk.
    pub prepared_segments: usize,
    /// Maximum number of spare segment files; up to this number, the files of trimmed segments are
    /// reused instead of removed. Set this number above `prepared_segments`, so that a log that is
    /// trimmed as fast as it grows creates no new files.
    pub recycled_segments: usize,
    /// Soft limit on the disk space of deleted segments that readers still pin through memory maps.
    /// The log does not enforce the limit: when [`ReaderStats::held_bytes`] exceeds this value, the
    /// caller should close its oldest reader.
    pub held_limit_bytes: u64,
    /// If set, opening fails unless the log belongs to the cluster with this id.
    pub expect_cluster: Option<u128>,
    /// If set, opening fails unless the log belongs to the node with this id.
    pub expect_node: Option<u64>,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 64 << 20,
            sync: SyncMethod::default(),
            prepared_segments: 2,
            recycled_segments: 4,
            held_limit_bytes: 1 << 30,
            expect_cluster: None,
            expect_node: None,
        }
    }
}

/// The system calls that make writes durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum SyncMethod {
    /// Write, then `fdatasync` (`F_FULLFSYNC` on macOS).
    #[default]
    Fdatasync,
    /// Segments are opened with `O_DSYNC`: a write returns when its bytes are durable.
    Dsync,
    /// Write with direct I/O (`O_DIRECT`), then `fdatasync`; Linux only, and not on every file
    /// system. The active segment is kept in memory for readers, up to [`Options::segment_bytes`].
    /// On btrfs, the writes go through the page cache; see [`WriteMode::Direct`].
    Direct,
    /// No syncs. A crash of the machine loses acknowledged records; only for tests.
    UnsafeNone,
}

impl SyncMethod {
    /// The write mode of the active segment.
    pub(crate) fn mode(self) -> WriteMode {
        match self {
            SyncMethod::Fdatasync | SyncMethod::UnsafeNone => WriteMode::Buffered,
            SyncMethod::Dsync => WriteMode::Durable,
            SyncMethod::Direct => WriteMode::Direct,
        }
    }

    /// The write mode of all files other than the active segment. Only the active segment needs
    /// direct I/O.
    pub(crate) fn mode_of_others(self) -> WriteMode {
        if self == SyncMethod::Direct { WriteMode::Buffered } else { self.mode() }
    }
}

/// The position of a log entry, with all the values that are needed to append the following entry.
/// All fields are zero for the start of the log, before entry 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogBase {
    /// Raft index of the entry; the next entry gets `index + 1`.
    pub index: u64,
    /// Raft term of the entry; the next entry must not have a lower term.
    pub term: u64,
    /// Running hash of the log up to and including the entry.
    pub chain: Chain,
    /// Log offset of the first client record after this entry.
    pub next_offset: u64,
    /// Timestamp in the entry's frame header, in milliseconds.
    pub timestamp_ms: u64,
}

impl LogBase {
    /// The position in the log of the entry with this header.
    #[must_use]
    pub fn after(header: &graven_frame::Header) -> LogBase {
        LogBase {
            index: header.index,
            term: header.term,
            chain: header.chain,
            next_offset: header.next_offset(),
            timestamp_ms: header.timestamp_ms,
        }
    }
}

/// A point between two log entries at which the log could be trimmed, for retention by size or age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Waypoint {
    /// Index of the last log entry that would be removed by trimming the log at this waypoint.
    pub index: u64,
    /// Log offset of the first client record after this possible trim position.
    pub next_offset: u64,
    /// Size in bytes of the log up to this possible trim position. Only the differences between
    /// sizes from the same call of [`crate::LogReader::waypoints`] are meaningful.
    pub bytes: u64,
    /// Upper bound on the timestamps of all entries before this possible trim position.
    pub timestamp_ms: u64,
}

/// A run of consecutive entries with the same Raft term. The run ends where the next run begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TermRun {
    /// The Raft term that all entries of the run share.
    pub term: u64,
    /// Index of this term's first entry, not counting entries that were trimmed from the log.
    pub first_index: u64,
}

/// The state of a log after it was opened. All of this state is durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The cluster and node that own the log, as stored in its segment headers.
    pub identity: Identity,
    /// The Raft term and vote that were written last.
    pub hard_state: HardState,
    /// The entry just before the log's first entry; all zero when the log begins with entry 1.
    pub base: LogBase,
    /// Index of the first entry: `base.index + 1`.
    pub first_index: u64,
    /// Index of the last entry; `base.index` when the log is empty.
    pub last_index: u64,
    /// Term of the last entry; `base.term` when the log is empty.
    pub last_term: u64,
    /// Running hash of the log up to its last entry, which the next entry must continue.
    pub last_chain: Chain,
    /// Log offset that the next client record will get.
    pub next_offset: u64,
    /// Timestamp of the last entry; the timestamp of `base` when the log is empty.
    pub last_timestamp_ms: u64,
    /// The highest commit index stored in the log; at most `last_index`.
    pub known_commit: u64,
    /// The first index of each Raft term in the log, ascending.
    pub term_runs: Vec<TermRun>,
    /// Indexes of the membership entries, in order.
    pub memberships: Vec<u64>,
    /// What recovery truncated, rewrote or found damaged, for the operator.
    pub report: RecoveryReport,
}

/// What recovery did while it opened the log, for the operator.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveryReport {
    /// Number of segments that were read record by record. For the other segments, only the summary
    /// in the footer was read.
    pub scanned_segments: u64,
    /// Bytes of a torn write that were truncated from the end of the log, after a copy was saved.
    pub torn_bytes: u64,
    /// The file in the data directory with a copy of the truncated torn write, if there was one.
    pub saved_as: Option<String>,
    /// Bytes after the end of the log that are left from an earlier use of a recycled segment file.
    pub stale_bytes: u64,
    /// Number of bytes at the end of the log that recovery wrote again, because they may not have
    /// been synced.
    pub rewritten_bytes: u64,
    /// Damage that lost no data: one of the two copies of a hard state, or a footer, which can be
    /// rebuilt from its segment's records. The operator should check the disk.
    pub healed: Vec<crate::Damage>,
}

/// The result of one step of preallocating and zero-filling spare segment files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrepareState {
    /// All spare segment files are allocated and filled; nothing is left to do.
    Ready,
    /// There is more to do: call again when the log is idle.
    More,
    /// The disk has no space for another segment: call again later.
    DiskFull,
}

/// Statistics of the log's writer since the log was opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct WalStats {
    /// Number of file syncs, not counting syncs for zero-filling spare segments.
    pub syncs: u64,
    /// Number of log entries appended, including those that were overwritten later.
    pub frames: u64,
    /// Bytes written for entries, hard states and segment metadata, not counting the zeros that
    /// fill spare segments.
    pub bytes_written: u64,
    /// Bytes of zeros written to fill segment files ahead of their use.
    pub bytes_prepared: u64,
    /// Number of times that the writer moved on to the next segment file.
    pub rotations: u64,
    /// Number of segments whose footer was written together with their last records, which saves a
    /// sync at rotation.
    pub sealed_ahead: u64,
    /// Number of syncs made while zero-filling segment files ahead of their use.
    pub preparing_syncs: u64,
    /// Rotations into a segment that was allocated but not yet filled with zeros.
    pub unprepared_rotations: u64,
    /// Number of segment files allocated during an append, because no spare segment was ready.
    pub late_allocations: u64,
    /// Number of segment files newly created, as opposed to recycled.
    pub created: u64,
    /// Number of files of trimmed segments that were kept for reuse instead of removed.
    pub recycled: u64,
    /// Disk space of deleted segments that readers still pin through memory maps.
    pub held_bytes: u64,
    /// Current number of sealed and active segments, not counting spare files.
    pub segments: u64,
    /// Current size of all segment files, including the preallocated spare files.
    pub bytes_on_disk: u64,
}

/// Statistics that any thread can get from [`crate::LogReader::stats`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ReaderStats {
    /// Number of sealed and active segments, not counting spare files.
    pub segments: u64,
    /// Bytes written to the sealed and active segments, not counting their unused space.
    pub bytes: u64,
    /// Number of deleted segments that stay on the disk because readers still have them mapped.
    pub held_segments: u64,
    /// Disk space of the deleted segments that readers still have mapped.
    pub held_bytes: u64,
    /// A copy of [`Options::held_limit_bytes`]. When `held_bytes` exceeds this limit, the caller
    /// should close its oldest reader.
    pub held_limit_bytes: u64,
}

/// The counters of [`WalStats`], shared with other threads.
#[derive(Debug, Default)]
pub struct Counters {
    pub(crate) syncs: AtomicU64,
    pub(crate) frames: AtomicU64,
    pub(crate) bytes_written: AtomicU64,
    pub(crate) bytes_prepared: AtomicU64,
    pub(crate) rotations: AtomicU64,
    pub(crate) sealed_ahead: AtomicU64,
    pub(crate) preparing_syncs: AtomicU64,
    pub(crate) unprepared_rotations: AtomicU64,
    pub(crate) late_allocations: AtomicU64,
    pub(crate) created: AtomicU64,
    pub(crate) recycled: AtomicU64,
    pub(crate) held_bytes: AtomicU64,
    pub(crate) segments: AtomicU64,
    pub(crate) bytes_on_disk: AtomicU64,
}

impl Counters {
    /// Reads the counters one by one, so the result is not an atomic snapshot.
    #[must_use]
    pub fn load(&self) -> WalStats {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        WalStats {
            syncs: load(&self.syncs),
            frames: load(&self.frames),
            bytes_written: load(&self.bytes_written),
            bytes_prepared: load(&self.bytes_prepared),
            rotations: load(&self.rotations),
            sealed_ahead: load(&self.sealed_ahead),
            preparing_syncs: load(&self.preparing_syncs),
            unprepared_rotations: load(&self.unprepared_rotations),
            late_allocations: load(&self.late_allocations),
            created: load(&self.created),
            recycled: load(&self.recycled),
            held_bytes: load(&self.held_bytes),
            segments: load(&self.segments),
            bytes_on_disk: load(&self.bytes_on_disk),
        }
    }

    pub(crate) fn add(counter: &AtomicU64, number: u64) {
        counter.fetch_add(number, Ordering::Relaxed);
    }

    pub(crate) fn sub(counter: &AtomicU64, number: u64) {
        counter.fetch_sub(number, Ordering::Relaxed);
    }
}
