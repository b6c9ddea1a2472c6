//! Finds dead records on the leader, and builds format 1 files until all nodes support
//! packed files.
//!
//! Nothing counts the dead bytes of a segment or a file. The leader estimates them from samples at
//! evenly spaced byte positions, so that an estimate costs the same for a log of any size.

use std::ops::Range;

use graven_frame::Frame;
use graven_snapshot::body::Pace;
use graven_wal::Disk;

use super::file::{Frames, assemble, frames_in};
use super::live::LiveRecords;
use super::reader::{RecordReadError, RecordReader};
use super::table::{ArchiveFile, FILES_MAX, FileList, Step};

const LOG_SAMPLES: u64 = 256;
const FILE_SAMPLES: u64 = 32;
/// A prefix of the log is archived if at least this fraction of it is dead, after subtracting the
/// sampling error. For the whole log, this means that about 50 % of the samples must be dead.
const DEAD_SHARE: f64 = 0.4;
/// Minimum number of segments that an archive step must be expected to free.
const GAIN_SEGMENTS: u64 = 2;
/// Limit on the log bytes that one archive step reads, as a multiple of the file size limit.
const READ_FACTOR: u64 = 8;
/// Lower bound of the limit on the log bytes that one archive step reads, so that small segments do
/// not cause many small steps.
const READ_BYTES_MIN: u64 = 256 << 20;
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// One day. Files of the main class are merged only if they end on the same day, because after a
/// restart the log's retention can remove only whole files.
pub(super) const DAY_MS: u64 = 86_400_000;

/// Plans the next archive step.
pub(super) struct Planner<'a, D> {
    pub(super) disk: &'a D,
    pub(super) records: &'a RecordReader,
    pub(super) list: &'a FileList,
    pub(super) live: &'a LiveRecords,
    /// The log's first offset at the time when `live` was computed.
    pub(super) first_offset: u64,
    pub(super) segment_bytes: u64,
    /// Whether a node has too little room for a log of this size.
    pub(super) is_pressed: bool,
    /// Limit on the total size of the frames in one archive file. A file may exceed the limit only
    /// if it holds a single entry.
    pub(super) file_bytes: u64,
}

/// A planned archive step with the contents of its new files. The step's serial number and index
/// are filled in later.
pub(super) struct Built {
    pub(super) step: Step,
    pub(super) bytes: Vec<Vec<u8>>,
    /// Whether the new file is in format 1 and all its records belong to streams.
    pub(super) has_only_streams: bool,
}

/// Stratified sampling: splits `0..bytes` into `count` equal parts and picks one position in each.
/// The positions are jittered, so that they do not line up with a periodic pattern of appends.
pub(super) fn positions(bytes: u64, count: u64) -> impl Iterator<Item = u64> {
    let part = (bytes / count).max(1);
    (0..count).map(move |nth| nth * part + ((nth + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24) % part)
}

impl<D: Disk> Planner<'_, D> {
    /// The first offset that is neither archived nor trimmed.
    pub(super) fn from(&self) -> u64 {
        self.list.front.max(self.first_offset)
    }

    /// Maximum number of log bytes that one archive step reads.
    pub(super) fn read_bytes_max(&self) -> u64 {
        (READ_FACTOR * self.file_bytes).max(READ_BYTES_MIN)
    }

    /// Builds an archive step that archives the log up to the offset `target`, or less if the step
    /// reaches its size limits first.
    pub(super) fn advance(&self, target: u64, pace: &mut dyn Pace) -> Result<Option<Built>, RecordReadError> {
        let log = self.records.log();
        let from = self.from();
        if self.list.files.len() >= FILES_MAX {
            return Ok(None);
        }
        let Some(mut index) = log.index_of_offset(from)? else { return Ok(None) };

        let mut frames = Frames::default();
        let mut front = from;
        let mut read_bytes = 0;
        'log: while front < target && read_bytes < self.read_bytes_max() {
            if pace.admit(BATCH_BYTES) == 0 {
                return Ok(None);
            }
            for entry in log.frames(index, u64::MAX, BATCH_BYTES)? {
                if front == target || entry.next_offset() > target {
                    break 'log;
                }
                // Verify dead entries too, because corruption could make a live entry look dead.
                entry.verify(None).map_err(|_| RecordReadError::Damaged { index })?;
                assert!(entry.header().base_offset <= front, "the archive would skip the offset {front}");

                let live = Frames::of(&entry, self.live);
                if frames.len() > 0 && frames.len() + live.len() > self.file_bytes {
                    break 'log;
                }
                frames.append(&live);
                index += 1;
                front = entry.next_offset();
                read_bytes += entry.encoded_len() as u64;
            }
            pace.written();
        }
        if front == from {
            return Ok(None);
        }

        // Merge the new file with the newest archive files, as long as each is at most twice as
        // large as the result so far. This keeps both the number of small files and the number of
        // rewrites per record logarithmic.
        let files = &self.list.files;
        let today = log.header(index - 1)?.timestamp_ms / DAY_MS;
        let mut first = files.len();
        let mut bytes = frames.len();
        while let Some(file) = files[..first].last()
            && file.bytes <= 2 * bytes
            && bytes + file.bytes <= self.file_bytes
            && file.last_ms / DAY_MS == today
        {
            first -= 1;
            bytes += file.bytes;
        }

        let mut merged = self.live_in(&files[first..])?;
        merged.append(&frames);
        let start = files.get(first).map_or(self.list.front, |file| file.first_offset);
        Ok(Some(self.built(start..front, merged)))
    }

    fn built(&self, replaces: Range<u64>, frames: Frames) -> Built {
        let has_only_streams = frames.len() > 0 && !frames.has_plain;
        let (file, bytes) = frames.into_file(self.list.serial + 1).unzip();
        Built { step: Step { replaces, file, ..Step::default() }, bytes: Vec::from_iter(bytes), has_only_streams }
    }

    /// Finds the prefix of the log that is most worth archiving because its records are mostly
    /// dead. Returns the prefix's end offset, which is at most `until`.
    ///
    /// Entries without visible records are dead too. They count only when disk space is short,
    /// because archiving limits how far back a backup can be restored.
    pub(super) fn dead_prefix(&self, until: u64) -> Result<Option<u64>, RecordReadError> {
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
        let mut last = 0;
        let mut best = None::<(f64, u64)>;
        for position in positions(bytes, LOG_SAMPLES) {
            let Some(entry) = log.frame_at_byte(position)?.filter(|entry| entry.next_offset() > offsets.start) else {
                continue;
            };
            if entry.next_offset() > offsets.end {
                break;
            }
            if !self.is_pressed && self.live.is_housekeeping(&entry) {
                continue;
            }

            count += 1.0;
            dead += self.live.dead_share(&entry);
            last = entry.next_offset();
            let gain = dead - DEAD_SHARE * count;
            if dead >= min_dead && gain >= 1.5 * count.sqrt() && best.is_none_or(|(best, _)| gain > best) {
                best = Some((gain, last));
            }
        }
        Ok(best.map(|(_, end)| if end == last { offsets.end } else { end }))
    }

    /// Estimates the dead bytes in a file of format 1.
    pub(super) fn sampled_dead_bytes(&self, file: &ArchiveFile) -> Result<u64, RecordReadError> {
        let mut dead = 0.0;
        for position in positions(file.bytes, FILE_SAMPLES) {
            dead += self
                .records
                .frame_in(file, position)?
                .as_ref()
                .map_or(0.0, |frame: &Frame| self.live.dead_share(frame));
        }
        Ok((file.bytes as f64 * dead / FILE_SAMPLES as f64) as u64)
    }

    /// If at least half of the archive file at position `at` of the file list is dead, rewrites the
    /// file, merging it with small neighbouring files.
    pub(super) fn rewrite(&self, at: usize) -> Result<Option<Built>, RecordReadError> {
        let files = &self.list.files;
        let file = &files[at];
        let freed = self.sampled_dead_bytes(file)?;
        if 2 * freed < file.bytes {
            return Ok(None);
        }

        // Merge neighbouring files only while their total size is at most the space that the
        // rewrite frees. This keeps write amplification at about one.
        let mut frames = self.live_in(std::slice::from_ref(file))?;
        let mut room = freed.min(self.file_bytes.saturating_sub(frames.len()));
        let fits =
            |other: &ArchiveFile, room: u64| other.bytes <= room && other.last_ms / DAY_MS == file.last_ms / DAY_MS;
        let mut first = at;
        while first > 0 && fits(&files[first - 1], room) {
            first -= 1;
            room -= files[first].bytes;
        }
        let mut end = at + 1;
        while end < files.len() && fits(&files[end], room) {
            room -= files[end].bytes;
            end += 1;
        }

        frames.append(&self.live_in(&files[at + 1..end])?);
        let mut merged = self.live_in(&files[first..at])?;
        merged.append(&frames);
        Ok(Some(self.built(files[first].first_offset..files[end - 1].next_offset, merged)))
    }

    fn live_in(&self, files: &[ArchiveFile]) -> Result<Frames, RecordReadError> {
        let mut frames = Frames::default();
        for file in files {
            let bytes =
                assemble(self.disk, file, |_, _| None).map_err(|_| self.records.damaged(file.id, file.first_offset))?;
            for frame in frames_in(bytes) {
                frames.append(&Frames::of(&frame, self.live));
            }
        }
        Ok(frames)
    }
}
