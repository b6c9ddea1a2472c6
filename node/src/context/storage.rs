//! Read access to this node's copy of the log, and the state of its disk.

use std::sync::Arc;

use graven_replica::LogOffset;
use graven_replica::workers::archive::reader::RecordReader;
use graven_wal::Age;
use graven_wal::LogReader;
use tokio::sync::watch;

use super::space_state::SpaceState;
use super::write_times::WriteTimes;
use crate::disk::background_io::LogActivity;
use crate::disk::calls::DiskReads;
use crate::disk::damage::{DamageReports, LogHealth};
use crate::disk::scrub_pace::ScrubPace;

pub(crate) struct Storage {
    pub(crate) reader: LogReader,
    /// Reads records by offset, also from the archive.
    pub(crate) records: RecordReader,
    pub(crate) disk_reads: DiskReads,
    pub(crate) scrub_pace: ScrubPace,
    pub(crate) damage_reports: DamageReports,
    pub(crate) log_health: watch::Receiver<LogHealth>,
    pub(crate) space: Arc<SpaceState>,
    pub(crate) log_activity: Arc<LogActivity>,
    pub(crate) write_times: Arc<WriteTimes>,
}

impl Storage {
    pub(crate) fn new(
        reader: LogReader,
        records: RecordReader,
        damage_reports: DamageReports,
        log_health: watch::Receiver<LogHealth>,
        scrub_bytes_per_second: u64,
    ) -> Storage {
        let disk_reads = DiskReads::default();
        Storage {
            reader,
            records,
            scrub_pace: ScrubPace::new(scrub_bytes_per_second, &disk_reads),
            disk_reads,
            damage_reports,
            log_health,
            space: Arc::default(),
            log_activity: Arc::default(),
            write_times: Arc::default(),
        }
    }

    /// Whether the log from `log_offset` on can be read without waiting for the disk.
    pub(crate) fn is_in_memory(&self, log_offset: LogOffset) -> bool {
        log_offset >= self.records.front() && self.reader.age_at(log_offset.0) == Age::Current
    }
}
