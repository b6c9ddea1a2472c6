//! Measures which records use the disk space of the log and the archive, and why they are kept.
//!
//! The replicated tables cannot tell: they know neither how well a stream compresses, nor how many
//! of its bytes a trim of the log has deleted. So a measurement samples the log and reads the
//! indexes of archive files. Like the archiver, it asks [`LiveRecords`] whether the records that it
//! finds are still needed. Its cost does not grow with the log.
//!
//! Everything here blocks on the disk. Unreadable data is left out.

use std::collections::BTreeMap;

use graven_frame::{Frame, Kind};
use graven_raft::Index;
use graven_wal::LogReader;

use super::live::{LiveReason, LiveRecords};
use super::packed::{PLAIN, plain_offset};
use super::plan::positions;
use super::reader::RecordReader;
use super::steps::is_worth_rewriting;
use crate::features::archive::table::ArchiveFile;
use crate::offsets::{LogOffset, StreamOffset};

const LOG_SAMPLES: u64 = 512;
/// Maximum number of archive files that one measurement reads. A larger archive is sampled.
const FILES_READ_MAX: u64 = 64;
/// The number of samples to take from an archive file of format 1, which has no index of its
/// streams.
const FILE_SAMPLES: u64 = 16;

/// A portion of the log or archive whose bytes all stay on the disk for the same reason.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Piece {
    /// Why these records are still needed. `None` if they are not, for example after a trim, or if
    /// the bytes belong to an entry without records.
    pub(crate) keeper: Option<LiveReason>,
    pub(crate) place: Place,
    /// The stream offset after the last of these records.
    pub(crate) stream_end: StreamOffset,
    /// The log offset after the last of these records.
    pub(crate) log_end: LogOffset,
    pub(crate) bytes: f64,
}

/// Where the measured bytes of a [`Piece`] are stored: in the log or in the archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// The bytes are in the log entry `index`, and are not archived yet.
    Log {
        index: Index,
    },
    /// The bytes are in the log entry `index`, which only awaits its deletion: its records are
    /// already trimmed, or replaced by their copy in the archive.
    Replaced {
        index: Index,
    },
    Archive,
}

/// How to count dead (trimmed or dropped) records in an archive file that has too few of them to be
/// worth rewriting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dead {
    /// Add their bytes to those of the file's records that are still needed, because the whole file
    /// stays on the disk for those.
    WithLive,
    Apart,
}

/// Estimates what uses the log's disk space by sampling its entries. Calls `visit` with each
/// portion that it finds. `front` is the offset before which all records are already trimmed or
/// archived.
pub(crate) fn of_log(log: &LogReader, live: &LiveRecords, front: LogOffset, visit: &mut dyn FnMut(Piece)) {
    let bytes = log.stats().bytes;
    // A large entry is decoded once for all its samples.
    let mut sampled = BTreeMap::<Index, (Frame, f64)>::new();
    for position in positions(bytes, LOG_SAMPLES) {
        if let Ok(Some(entry)) = log.frame_at_byte(position) {
            let index = Index(entry.header().index);
            sampled.entry(index).or_insert((entry, 0.0)).1 += bytes as f64 / LOG_SAMPLES as f64;
        }
    }

    for (index, (entry, bytes)) in sampled {
        let log_end = LogOffset(entry.next_offset());
        if LogOffset(entry.header().base_offset) < front && log_end <= front {
            let place = Place::Replaced { index };
            visit(Piece { keeper: None, place, stream_end: StreamOffset::ZERO, log_end, bytes });
        } else {
            of_entry(&entry, live, Place::Log { index }, bytes, visit);
        }
    }
}

/// Estimates what uses the disk space of the archive `files`. Calls `visit` with each portion that
/// it finds, scaled so that the portions stand for all the files.
pub(crate) fn of_files(
    records: &RecordReader,
    files: &[&ArchiveFile],
    live: &LiveRecords,
    dead: Dead,
    visit: &mut dyn FnMut(Piece),
) {
    for (file, bytes) in sample_files(files) {
        let Some((mut pieces, dead_bytes)) = pieces_in(records, file, live) else { continue };
        if dead == Dead::WithLive && !is_worth_rewriting(file, dead_bytes) {
            pieces.retain(|piece| piece.keeper.is_some());
        }

        let scale = bytes as f64 / pieces.iter().map(|piece| piece.bytes).sum::<f64>().max(1.0);
        for piece in pieces {
            visit(Piece { bytes: piece.bytes * scale, ..piece });
        }
    }
}

/// Chooses the archive files to read. Returns each with the number of bytes of the archive that it
/// represents in the sample.
fn sample_files<'a>(files: &[&'a ArchiveFile]) -> Vec<(&'a ArchiveFile, u64)> {
    if files.len() as u64 <= FILES_READ_MAX {
        return files.iter().map(|file| (*file, file.bytes)).collect();
    }

    let total: u64 = files.iter().map(|file| file.bytes).sum();
    let mut positions = positions(total, FILES_READ_MAX).peekable();
    let mut sampled = Vec::new();
    let mut end = 0;
    for file in files {
        end += file.bytes;
        let hits = std::iter::from_fn(|| positions.next_if(|position| *position < end)).count() as u64;
        if hits > 0 {
            sampled.push((*file, hits * (total / FILES_READ_MAX)));
        }
    }
    sampled
}

/// Divides an archive file's bytes into portions, each with the reason why it is kept, if any. Also
/// returns the uncompressed size of the file's trimmed or dropped records.
fn pieces_in(records: &RecordReader, file: &ArchiveFile, live: &LiveRecords) -> Option<(Vec<Piece>, u64)> {
    let mut pieces = Vec::new();
    if file.packed.is_none() {
        let bytes = file.bytes as f64 / FILE_SAMPLES as f64;
        for position in positions(file.bytes, FILE_SAMPLES) {
            if let Some(entry) = records.frame_in(file, position).ok()? {
                of_entry(&entry, live, Place::Archive, bytes, &mut |piece| pieces.push(piece));
            }
        }
        let dead_bytes: f64 = pieces.iter().filter(|piece| piece.keeper.is_none()).map(|piece| piece.bytes).sum();
        return Some((pieces, dead_bytes as u64));
    }

    let mut dead_bytes = 0;
    for row in records.packed(file).ok()?.rows()? {
        let dead = live.dead_bytes(&row);
        dead_bytes += dead;

        let dead_fraction = dead as f64 / row.stored_bytes.max(1) as f64;
        let piece = Piece {
            keeper: live.keeper(row.stream, row.offsets.clone(), row.log_end),
            place: Place::Archive,
            stream_end: row.offsets.end,
            log_end: row.log_end,
            bytes: row.compressed_bytes() * (1.0 - dead_fraction),
        };
        pieces.extend([piece, Piece { keeper: None, bytes: row.compressed_bytes() * dead_fraction, ..piece }]);
    }
    Some((pieces, dead_bytes))
}

/// Calls `visit` for each append of `entry`. `bytes` is the disk space that the sampled entry
/// stands for, and is divided among the appends in proportion to their sizes.
fn of_entry(entry: &Frame, live: &LiveRecords, place: Place, bytes: f64, visit: &mut dyn FnMut(Piece)) {
    let mut log_end = LogOffset(entry.header().base_offset);
    if entry.header().kind != Kind::Records || entry.header().count == 0 {
        return visit(Piece { keeper: None, place, stream_end: StreamOffset::ZERO, log_end, bytes });
    }

    let groups = || entry.groups().map_while(Result::ok);
    let all: usize = groups().map(|group| group.body().len()).sum();
    for group in groups() {
        let count = u64::from(group.header().count);
        let (stream, first) = live.place_in_stream(&group).unwrap_or((PLAIN, plain_offset(log_end)));
        let stream_end = first.saturating_add(count);
        log_end += count;

        let keeper = live.keeper(stream, first..stream_end, log_end);
        visit(Piece { keeper, place, stream_end, log_end, bytes: bytes * group.body().len() as f64 / all as f64 });
    }
}
