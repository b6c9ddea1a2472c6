//! Measures the bytes that count for `retention.bytes`.
//!
//! Retention keeps the newest `retention.bytes` bytes. These count towards that limit:
//!
//! - untrimmed records outside of streams;
//! - untrimmed records in streams without a retention of their own;
//! - commands, that is, log entries that change the cluster's tables.
//!
//! Other records do not count. So writing or removing them never makes retention delete anything.
//!
//! The replica knows only the total size of the log. If some of it may not count, the leader trims
//! by size only as far as a survey has confirmed. A survey blocks on the disk. It reads the indexes
//! of the archive files, and samples the log from its end backwards. Every error makes it keep
//! more: unreadable data does not count, and the sampling error is subtracted.

use std::collections::BTreeMap;

use graven_frame::{Frame, Kind};
use graven_raft::Index;
use graven_wal::LogReader;

use super::live::LiveRecords;
use super::plan::positions;
use super::reader::RecordReader;
use crate::features::archive::table::{ArchiveFile, FileId};
use crate::features::retention::survey::{Excess, SizeSurvey};
use crate::offsets::{LogOffset, StreamOffset};

/// How many log entries are sampled from the newest `retention.bytes` bytes of the log. Further
/// back, the distance between samples doubles each time this many were taken. So their total is
/// logarithmic in the size of the log.
const SAMPLES_PER_STRIDE: u64 = 256;
/// How many entries are read to estimate the contents of an archive file in the old format 1, which
/// has no index of its streams.
const FILE_SAMPLES: u64 = 32;
/// The number of standard errors by which an estimate is lowered.
const MARGIN_ERRORS: f64 = 3.0;

/// Measures how much data counts towards `retention.bytes`. Caches the result for each archive file
/// between measurements.
#[derive(Debug, Default)]
pub struct SizeSurveyor {
    file_bytes: BTreeMap<FileId, u64>,
    /// By stream id: the stream's first offset when the sizes in `file_bytes` were computed.
    first_offsets: BTreeMap<u64, StreamOffset>,
    last_id: u64,
}

impl SizeSurveyor {
    /// Runs the size measurement `survey`. Returns `None` if log segments were deleted meanwhile,
    /// because that shifts the sampled byte positions.
    pub fn run(&mut self, survey: &SizeSurvey, records: &RecordReader) -> Option<Excess> {
        let counted = LiveRecords::returned_by(&survey.streams, survey.last_id);
        let list = records.list();
        self.invalidate_files(survey);

        let base = records.log().base();
        let in_log = sample_log(survey, &counted, records.log(), list.front().max(survey.first_offset));
        if records.log().base() != base {
            return None;
        }

        let before = match in_log {
            LogSample::Exceeds { before } => before,
            LogSample::Has { bytes } => {
                let files = list.newest_first().take_while(|file| file.next_offset() > survey.first_offset);
                self.excess_in_files(files, &counted, records, survey.keep_bytes.saturating_sub(bytes))
            }
        };
        Some(Excess { term: survey.term, index: survey.index, before: before.min(survey.before_max), wanted: before })
    }

    /// Clears the cached file sizes if a stream that the last measurement included was dropped,
    /// trimmed or given another retention.
    fn invalidate_files(&mut self, survey: &SizeSurvey) {
        let first_offsets = BTreeMap::from_iter(survey.streams.iter().map(|row| (row.info.id, row.first_offset())));
        if !first_offsets.range(..=self.last_id).eq(&self.first_offsets) {
            self.file_bytes.clear();
        }
        self.first_offsets = first_offsets;
        self.last_id = survey.last_id;
    }

    /// Returns the log offset before which the archive exceeds `retention.bytes`; 0 if it does not.
    /// `missing_bytes` is the part of that limit that the log has not filled. `files` fill it,
    /// newest first, and the result is the end of the first file that is left over.
    fn excess_in_files<'a>(
        &mut self,
        files: impl Iterator<Item = &'a ArchiveFile>,
        counted: &LiveRecords,
        records: &RecordReader,
        mut missing_bytes: u64,
    ) -> LogOffset {
        let cached = std::mem::take(&mut self.file_bytes);
        for file in files {
            if missing_bytes == 0 {
                return file.next_offset();
            }
            if let Some(bytes) = cached.get(&file.id).copied().or_else(|| bytes_in_file(file, counted, records)) {
                self.file_bytes.insert(file.id, bytes);
                missing_bytes = missing_bytes.saturating_sub(bytes);
            }
        }
        LogOffset::ZERO
    }
}

/// The number of an archive file's bytes that count towards `retention.bytes`; `None` if the file
/// cannot be read.
fn bytes_in_file(file: &ArchiveFile, counted: &LiveRecords, records: &RecordReader) -> Option<u64> {
    let share = if file.packed.is_some() {
        let rows = records.packed(file).ok()?.rows()?;
        let all: u64 = rows.iter().map(|row| row.stored_bytes).sum();
        let uncounted: u64 = rows.iter().map(|row| counted.dead_bytes(row)).sum();
        all.saturating_sub(uncounted) as f64 / all.max(1) as f64
    } else {
        let mut sum = 0.0;
        for position in positions(file.bytes, FILE_SAMPLES) {
            sum += records.frame_in(file, position).ok()?.map_or(0.0, |entry| counted_share(&entry, counted));
        }
        sum / FILE_SAMPLES as f64
    };
    Some((file.bytes as f64 * share) as u64)
}

/// The fraction of an entry's bytes that counts towards `retention.bytes`, from 0 to 1.
fn counted_share(entry: &Frame, counted: &LiveRecords) -> f64 {
    match entry.header().kind {
        Kind::Records => 1.0 - counted.dead_fraction(entry),
        // Staged records count once they are copied into their streams.
        Kind::Staged => 0.0,
        _ => 1.0,
    }
}

enum LogSample {
    /// The log alone fills `retention.bytes`. The records below the offset `before` exceed that
    /// limit, and may be trimmed.
    Exceeds { before: LogOffset },
    /// The log does not fill `retention.bytes`. At least `bytes` bytes of the log count towards
    /// that limit.
    Has { bytes: u64 },
}

/// Samples the log backwards, from its end to the offset `from`.
fn sample_log(survey: &SizeSurvey, counted: &LiveRecords, log: &LogReader, from: LogOffset) -> LogSample {
    let mut estimate = Estimate::default();
    let mut stride = (survey.keep_bytes / SAMPLES_PER_STRIDE).max(1);
    let mut end = log.stats().bytes;
    // The index of the last sampled entry. A large entry is decoded once for all its samples.
    let mut sampled = None;

    while let Some(start) = end.checked_sub(stride) {
        // The jitter keeps the samples from lining up with a periodic pattern of appends.
        let jitter = (start.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 8) % stride;
        let entry = log.frame_at_byte(start + jitter).ok().flatten();
        let entry = entry.filter(|entry| Index(entry.header().index) <= survey.index);

        let share = match &entry {
            None => 0.0,
            Some(entry) if LogOffset(entry.header().base_offset) < from => break,
            Some(entry) if estimate.lower_bound() >= survey.keep_bytes => {
                // The limit is reached. Allow a trim only up to the start of `entry`, because some
                // of the bytes counted so far may be in that entry.
                return LogSample::Exceeds { before: LogOffset(entry.header().base_offset) };
            }
            Some(entry) if sampled == Some(entry.header().index) => estimate.last_share,
            Some(entry) => counted_share(entry, counted),
        };
        sampled = entry.map(|entry| entry.header().index);
        estimate.add(share, stride);

        end = start;
        if estimate.samples % SAMPLES_PER_STRIDE == 0 {
            stride = stride.saturating_mul(2);
        }
    }
    LogSample::Has { bytes: estimate.lower_bound() }
}

/// An estimate, from a stratified sample, of the bytes that count towards `retention.bytes`. The
/// variance is estimated from the differences between successive samples, so the error is small if
/// long runs of entries are alike.
#[derive(Debug, Default)]
struct Estimate {
    samples: u64,
    bytes: f64,
    variance: f64,
    last_share: f64,
}

impl Estimate {
    fn add(&mut self, share: f64, stride: u64) {
        self.samples += 1;
        self.bytes += share * stride as f64;
        self.variance += ((share - self.last_share) * stride as f64).powi(2) / 2.0;
        self.last_share = share;
    }

    fn lower_bound(&self) -> u64 {
        (self.bytes - MARGIN_ERRORS * self.variance.sqrt()) as u64
    }
}
