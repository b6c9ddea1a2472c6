//! Measures what takes the space of the log and the archive, and why it is not freed.
//!
//! The tables know neither how well a stream compresses, nor how much of it a trim of the log has
//! taken. So a measurement samples the log and reads the indexes of archive files. It asks
//! [`LiveRecords`] about each piece, as the archiver does. Its cost does not grow with the log.
//!
//! Everything here blocks on the disk. Unreadable data is left out.

use std::collections::BTreeMap;

use graven_frame::{Frame, Kind};
use graven_raft::Index;
use graven_wal::LogReader;

use super::live::{Keeper, LiveRecords};
use super::packed::{PLAIN, plain_offset};
use super::plan::positions;
use super::reader::RecordReader;
use super::steps::is_worth_rewriting;
use crate::features::archive::table::ArchiveFile;
use crate::offsets::{LogOffset, StreamOffset};

const LOG_SAMPLES: u64 = 512;
/// Maximum number of archive files that one measurement reads. A larger archive is sampled.
const FILES_READ_MAX: u64 = 64;
/// The number of samples in an archive file of format 1, which has no index.
const FILE_SAMPLES: u64 = 16;

/// A portion of the log or archive whose bytes all stay on the disk for the same reason.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Piece {
    /// Why the piece's records are live; `None` for dead records, and for entries without records.
    pub(crate) keeper: Option<Keeper>,
    pub(crate) place: Place,
    /// The offsets after the piece's last record, in its stream and in the log.
    pub(crate) stream_end: StreamOffset,
    pub(crate) log_end: LogOffset,
    pub(crate) bytes: f64,
}

/// Where a [`Piece`] is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// The log entry `index`, which is not archived.
    Log {
        index: Index,
    },
    /// The log entry `index`, which is trimmed or archived, and awaits its deletion.
    Replaced {
        index: Index,
    },
    Archive,
}

/// How to count the dead records in an archive file that is mostly live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dead {
    /// Count the dead records as live, because they stay on the disk as long as the live ones.
    WithLive,
    Apart,
}

/// Samples the log, and calls `visit` for each `Piece` of the sampled entries. The records before
/// the offset `front` are trimmed or archived.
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

/// Visits the content of `files`.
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

/// Divides an archive file into `Piece`s. Also returns the uncompressed size of the file's dead
/// records.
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

        let dead_share = dead as f64 / row.stored_bytes.max(1) as f64;
        let piece = Piece {
            keeper: live.keeper(row.stream, row.offsets.clone(), row.log_end),
            place: Place::Archive,
            stream_end: row.offsets.end,
            log_end: row.log_end,
            bytes: row.compressed_bytes() * (1.0 - dead_share),
        };
        pieces.extend([piece, Piece { keeper: None, bytes: row.compressed_bytes() * dead_share, ..piece }]);
    }
    Some((pieces, dead_bytes))
}

/// Divides `bytes` among the appends of `entry`.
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
