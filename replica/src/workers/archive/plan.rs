//! Finds *dead* records on the leader: those that were trimmed, expired or dropped.
//!
//! Nothing counts the dead bytes of a segment or a file. The leader estimates them from samples at
//! evenly spaced byte positions, so that an estimate costs the same for a log of any size.

use graven_frame::Frame;
use graven_wal::Disk;

use super::live::LiveRecords;
use super::reader::{RecordReadError, RecordReader};
use crate::features::archive::table::{ArchiveFile, FileList, Step};
use crate::offsets::LogOffset;

const LOG_SAMPLES: u64 = 256;
const FILE_SAMPLES: u64 = 32;
/// A prefix of the log is archived if at least this fraction of it is dead (trimmed, expired or
/// dropped). A margin for the sampling error comes on top: about 10 percentage points if the prefix
/// is the whole log, so that about 50 % of the samples must be dead.
const DEAD_FRACTION_MIN: f64 = 0.4;
/// A prefix of the log is archived to free space only if that is expected to free at least this
/// many segments.
const GAIN_SEGMENTS: u64 = 2;
/// Limit on the log bytes that one archive step reads, as a multiple of the file size limit.
const READ_FACTOR: u64 = 8;
/// One archiving run may always read this many bytes of the log. Its read limit otherwise scales
/// with the file size, so small segments would cause many small runs.
const READ_BYTES_MIN: u64 = 256 << 20;
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// One day. Archive files, except those of compacted streams, are merged only if they end on the
/// same day. This keeps retention precise: after a restart, it knows only the end time of each
/// archive file, and so can remove only whole files.
pub(super) const DAY_MS: u64 = 86_400_000;

/// Plans the next change to the list of archive files.
pub(super) struct Planner<'a, D> {
    pub(super) disk: &'a D,
    pub(super) records: &'a RecordReader,
    pub(super) list: &'a FileList,
    pub(super) live: &'a LiveRecords,
    /// The log's first offset at the time when `live` was computed.
    pub(super) first_offset: LogOffset,
    pub(super) segment_bytes: u64,
    /// Whether the log is too large for the free disk space of some node.
    pub(super) has_disk_pressure: bool,
    /// Limit on the total size of the frames in one archive file. A file may exceed the limit only
    /// if it holds a single entry.
    pub(super) file_bytes: u64,
}

/// A planned change to the list of archive files, with the contents of its new files. The fields
/// `step.serial` and `step.as_of` are filled in later.
pub(super) struct Built {
    pub(super) step: Step,
    pub(super) bytes: Vec<Vec<u8>>,
}

/// Stratified sampling: splits `0..bytes` into `count` equal parts and picks one position in each.
/// The positions are jittered, so that they do not line up with a periodic pattern of appends.
pub(super) fn positions(bytes: u64, count: u64) -> impl Iterator<Item = u64> {
    let part = (bytes / count).max(1);
    (0..count).map(move |nth| nth * part + ((nth + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24) % part)
}

impl<D: Disk> Planner<'_, D> {
    /// The first offset that is neither archived nor trimmed.
    pub(super) fn from(&self) -> LogOffset {
        self.list.front().max(self.first_offset)
    }

    /// Maximum number of log bytes that are read for one change to the list of archive files.
    pub(super) fn read_bytes_max(&self) -> u64 {
        (READ_FACTOR * self.file_bytes).max(READ_BYTES_MIN)
    }

    /// Finds the prefix of the log that is most worth archiving, because most of its records are
    /// trimmed, expired or dropped. Returns the prefix's end offset, which is at most `until`.
    ///
    /// Archiving also frees entries without visible records, such as commands. They count only when
    /// disk space is short. Otherwise they are not worth the cost, which is that a backup cannot be
    /// restored as far back.
    pub(super) fn dead_prefix(&self, until: LogOffset) -> Result<Option<LogOffset>, RecordReadError> {
        let offsets = self.from()..until;
        if offsets.is_empty() {
            return Ok(None);
        }

        let log = self.records.log();
        let bytes = log.stats().bytes;
        let min_dead = (GAIN_SEGMENTS * self.segment_bytes * LOG_SAMPLES) as f64 / bytes.max(1) as f64;
        if min_dead > LOG_SAMPLES as f64 {
            return Ok(None);
        }

        let mut count = 0.0_f64;
        let mut dead = 0.0;
        let mut last = LogOffset::ZERO;
        let mut best = None::<(f64, LogOffset)>;
        for position in positions(bytes, LOG_SAMPLES) {
            let Some(entry) = log.frame_at_byte(position)? else { continue };
            let next_offset = LogOffset(entry.next_offset());
            if next_offset <= offsets.start {
                continue;
            }
            if next_offset > offsets.end {
                break;
            }
            if !self.has_disk_pressure && self.live.is_housekeeping(&entry) {
                continue;
            }

            count += 1.0;
            dead += self.live.dead_fraction(&entry);
            last = next_offset;
            let gain = dead - DEAD_FRACTION_MIN * count;
            if dead >= min_dead && gain >= 1.5 * count.sqrt() && best.is_none_or(|(best, _)| gain > best) {
                best = Some((gain, last));
            }
        }
        Ok(best.map(|(_, end)| if end == last { offsets.end } else { end }))
    }

    /// Estimates how many bytes of `file` belong to trimmed, expired or dropped records. `file`
    /// must be in the old, uncompressed format 1.
    pub(super) fn sampled_dead_bytes(&self, file: &ArchiveFile) -> Result<u64, RecordReadError> {
        let mut dead = 0.0;
        for position in positions(file.bytes, FILE_SAMPLES) {
            dead += self
                .records
                .frame_in(file, position)?
                .as_ref()
                .map_or(0.0, |frame: &Frame| self.live.dead_fraction(frame));
        }
        Ok((file.bytes as f64 * dead / FILE_SAMPLES as f64) as u64)
    }
}
