//! Writes and rewrites archive files in the old format 1, which is used until all nodes support
//! packed files (format 2).

use std::ops::Range;

use graven_raft::Index;
use graven_snapshot::body::Pace;
use graven_wal::Disk;

use super::file::assemble;
use super::format_1::{Frames, frames_in};
use super::plan::{BATCH_BYTES, Built, DAY_MS, Planner};
use super::reader::RecordReadError;
use crate::features::archive::table::{ArchiveFile, FILES_MAX, Step};
use crate::offsets::LogOffset;

impl<D: Disk> Planner<'_, D> {
    /// Copies the log's records up to the offset `target` into a new archive file, or stops earlier
    /// at a size limit. Returns the file and the change to the list of archive files.
    pub(super) fn advance(&self, target: LogOffset, pace: &mut dyn Pace) -> Result<Option<Built>, RecordReadError> {
        let log = self.records.log();
        let from = self.from();
        if self.list.files.len() >= FILES_MAX {
            return Ok(None);
        }
        let Some(mut index) = log.index_of_offset(from.0)?.map(Index) else { return Ok(None) };

        let mut frames = Frames::default();
        let mut front = from;
        let mut read_bytes = 0;
        'log: while front < target && read_bytes < self.read_bytes_max() {
            if pace.admit(BATCH_BYTES) == 0 {
                return Ok(None);
            }
            for entry in log.frames(index.0, u64::MAX, BATCH_BYTES)? {
                let next_offset = LogOffset(entry.next_offset());
                if front == target || next_offset > target {
                    break 'log;
                }
                // Verify dead entries too, because corruption could make a live entry look dead.
                entry.verify(None).map_err(|_| RecordReadError::Damaged { index })?;
                assert!(LogOffset(entry.header().base_offset) <= front, "the archive would skip the offset {front}");

                let live = Frames::of(&entry, self.live);
                if frames.len() > 0 && frames.len() + live.len() > self.file_bytes {
                    break 'log;
                }
                frames.append(&live);
                index = index.next();
                front = next_offset;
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
        let today = log.header(index.previous().0)?.timestamp_ms / DAY_MS;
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
        let start = files.get(first).map_or(self.list.front(), |file| file.first_offset());
        Ok(Some(self.built(start..front, merged)))
    }

    fn built(&self, replaces: Range<LogOffset>, frames: Frames) -> Built {
        let has_only_streams = frames.len() > 0 && !frames.has_plain;
        let (file, bytes) = frames.into_file(self.list.serial + 1).unzip();
        Built { step: Step { replaces, file, ..Step::default() }, bytes: Vec::from_iter(bytes), has_only_streams }
    }

    /// Rewrites the archive file at position `at` of the file list, if trimmed, expired or dropped
    /// records fill at least half of it. Merges small neighbouring files into the new file.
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
        Ok(Some(self.built(files[first].first_offset()..files[end - 1].next_offset(), merged)))
    }

    fn live_in(&self, files: &[ArchiveFile]) -> Result<Frames, RecordReadError> {
        let mut frames = Frames::default();
        for file in files {
            let bytes = assemble(self.disk, file, |_, _| None)
                .map_err(|_| self.records.damaged(file.id, file.first_offset()))?;
            for frame in frames_in(bytes) {
                frames.append(&Frames::of(&frame, self.live));
            }
        }
        Ok(frames)
    }
}
