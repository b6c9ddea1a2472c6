//! The part of the fsync benchmark that measures graven's own write-ahead log. Each batch is
//! appended as one log entry and then synced.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use graven_frame::{Body, GROUP_HEADER_BYTES, GroupBuilder, GroupHeaderSpec, RECORD_HEADER_BYTES};
use graven_wal::{CreateError, Options, PrepareState, RealDisk, SyncMethod, Wal};

use super::PREPARATION_SYNC_BYTES;
use super::measure::{Stop, Target};
use super::raw::Method;
use crate::bench::log::{append_failure, create_log, log_failure, records_after};
use crate::error::CliResult;

pub(super) struct LogTarget {
    wal: Wal<RealDisk>,
    body: Body,
    body_crc: u32,
    segment_bytes: u64,
    /// The bytes that were appended since old segments were last released.
    unreleased_bytes: u64,
    stop: Stop,
}

thread_local! {
    /// The syncs of the write that this thread has begun last.
    static SYNCS: Cell<Option<Syncs>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct Syncs {
    /// When the write began, or its last sync ended.
    since: Instant,
    longest: Duration,
    count: u32,
}

fn on_sync() {
    if let Some(Syncs { since, longest, count }) = SYNCS.get() {
        let now = Instant::now();
        SYNCS.set(Some(Syncs { since: now, longest: longest.max(now - since), count: count + 1 }));
    }
}

/// The log's sync setting that corresponds to `method`. `None` for msync, which the log does not
/// support.
pub(super) fn sync_method(method: Method) -> Option<SyncMethod> {
    match method {
        Method::Fdatasync => Some(SyncMethod::Fdatasync),
        Method::Dsync => Some(SyncMethod::Dsync),
        Method::DirectDsync => Some(SyncMethod::Direct),
        Method::Msync => None,
    }
}

impl LogTarget {
    /// Creates a log in an empty directory, and fills its first segment. Returns `None` if the sync
    /// method is not supported on this file system.
    pub(super) fn make(dir: &Path, sync: SyncMethod, segment_bytes: u64, stop: &Stop) -> CliResult<Option<LogTarget>> {
        let options = Options { segment_bytes, sync, ..Options::default() };
        match create_log(dir, &options) {
            Ok(()) => {}
            Err(CreateError::Config { .. }) => return Ok(None),
            Err(error) => return Err(log_failure(&error)),
        }
        let (wal, _) = Wal::open(RealDisk::open(dir), options).map_err(|error| log_failure(&error))?;
        graven_wal::watch_syncs(on_sync);
        let stop = stop.clone();
        let mut log = LogTarget { wal, body: Body::default(), body_crc: 0, segment_bytes, unreleased_bytes: 0, stop };

        // A log's first segment is not zero-filled like later segments. Fill it now, so that the
        // measurement starts in a zero-filled segment.
        log.begin(super::LARGEST_BATCH)?;
        log.rest()?;
        while log.wal.stats().rotations == 0 {
            log.stop.check()?;
            log.append()?;
            if log.wal.last_index().is_multiple_of(PREPARATION_SYNC_BYTES / super::LARGEST_BATCH as u64) {
                log.wal.sync().map_err(append_failure)?;
            }
        }
        log.wal.sync().map_err(append_failure)?;
        log.rest()?;
        Ok(Some(log))
    }

    fn append(&mut self) -> CliResult {
        let frame = records_after(&self.wal.tail(), 1, self.body.clone(), self.body_crc);
        self.unreleased_bytes += self.body.len() as u64;
        self.wal.append(&[frame]).map_err(append_failure)
    }

    /// Deletes or recycles all segments but the active one.
    fn release(&mut self) -> CliResult {
        self.unreleased_bytes = 0;
        self.wal.release_before(self.wal.last_index()).map(drop).map_err(append_failure)
    }
}

impl Target for LogTarget {
    fn begin(&mut self, batch_bytes: usize) -> CliResult {
        let payload = vec![0xa5; batch_bytes.saturating_sub(GROUP_HEADER_BYTES + RECORD_HEADER_BYTES)];
        let mut builder = GroupBuilder::new();
        builder.push(&[], &payload).map_err(|error| log_failure(&error))?;
        let group = builder.finish(GroupHeaderSpec::default());
        // Computes the body's checksum outside the measured time. A real node also knows the
        // checksum before the entry is built.
        self.body = group.body().clone();
        self.body_crc = group.crc();
        Ok(())
    }

    fn ready(&mut self) -> CliResult<bool> {
        Ok(true)
    }

    fn write_synced(&mut self) -> CliResult {
        SYNCS.set(Some(Syncs { since: Instant::now(), longest: Duration::ZERO, count: 0 }));

        // A log that gets no rest recycles its segments between two writes, as a busy node does.
        if self.unreleased_bytes >= self.segment_bytes {
            self.release()?;
        }
        self.append()?;
        self.wal.sync_data().map_err(append_failure)
    }

    fn longest_sync(&self) -> Option<Duration> {
        SYNCS.get().filter(|syncs| syncs.count > 1).map(|syncs| syncs.longest)
    }

    /// Deletes or recycles old segments and zero-fills the spare segments, as an idle node does.
    fn rest(&mut self) -> CliResult {
        self.release()?;
        while self.wal.prepare(PREPARATION_SYNC_BYTES).map_err(append_failure)? == PrepareState::More {
            self.stop.check()?;
        }
        Ok(())
    }
}
