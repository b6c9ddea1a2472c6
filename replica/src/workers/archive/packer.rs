//! Builds new packed archive files on the leader, from the log or from existing files.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ops::Range;

use graven_frame::{Chain, Frame};
use graven_raft::Index;
use graven_snapshot::body::Pace;
use graven_wal::Disk;

use super::file::assemble;
use super::format_1::frames_in;
use super::packed::{ArchivedBatch, Builder, PLAIN, PackedFile, Row};
use super::plan::{BATCH_BYTES, Built, DAY_MS, Planner};
use super::reader::RecordReadError;
use crate::features::archive::table::{ArchiveFile, FileClass, FileId, PackedStep, Step};
use crate::id_map::IdMap;
use crate::offsets::{LogOffset, LogPosition};

/// Limit on a file's uncompressed size, as a multiple of its size limit. It bounds the work of a
/// rewrite.
const RAW_FACTOR: u64 = 4;

/// Builds the new files for one change to the list of archive files. The files are *packed*: sorted
/// by stream, and compressed.
pub(super) struct Packer<'a, D> {
    pub(super) planner: &'a Planner<'a, D>,
    /// The ids of the streams whose new records are archived in the compacted class, a separate
    /// sequence of files.
    pub(super) compacted: IdMap<()>,
    /// The log offset after the last record that was left out of the new files so far, for example
    /// because it was trimmed.
    pub(super) omits_before: Cell<LogOffset>,
    /// The old files whose needed records were all copied into new files. No other file may be
    /// replaced.
    pub(super) copied: RefCell<BTreeSet<FileId>>,
}

/// A transformation of an append during a rewrite; returns `None` to drop the append.
pub(super) type Edit<'a> = &'a mut dyn FnMut(ArchivedBatch) -> Option<ArchivedBatch>;
/// A new file with its bytes.
type NewFile = (ArchiveFile, Vec<u8>);

/// A change to one of the archive's two sequences of files (main or compacted): the old files to
/// remove, and the new file to add.
#[derive(Default)]
struct Replacement {
    /// The files that begin in this range of log offsets are removed.
    replaces: Range<LogOffset>,
    new: Option<NewFile>,
}

/// Throttles archiving. It asks its [`Pace`] for a budget of bytes, and asks again when that budget
/// is spent. Each request may block.
pub(super) struct Paced<'a> {
    pace: &'a mut dyn Pace,
    /// Bytes left until the next pause; `None` before the first pause.
    left: Option<u64>,
}

impl<'a> Paced<'a> {
    pub(super) fn new(pace: &'a mut dyn Pace) -> Paced<'a> {
        Paced { pace, left: None }
    }

    /// Charges `bytes` of work, and pauses if necessary. If the node is stopping, returns the same
    /// error as for a missing file, to abort the work.
    pub(super) fn spend(&mut self, bytes: u64) -> Result<(), RecordReadError> {
        if self.left == Some(0) {
            self.pace.written();
        }
        if self.left.is_none_or(|left| left == 0) {
            let admitted = self.pace.admit(BATCH_BYTES);
            if admitted == 0 {
                return Err(RecordReadError::Missing { offset: LogOffset::ZERO });
            }
            self.left = Some(admitted as u64);
        }
        self.left = self.left.map(|left| left.saturating_sub(bytes));
        Ok(())
    }
}

impl<D: Disk> Packer<'_, D> {
    /// Copies the log's records up to the offset `target` into new archive files, or stops earlier
    /// at a size limit. Returns the files and the change to the list of archive files.
    pub(super) fn advance(&self, target: LogOffset, pace: &mut Paced<'_>) -> Result<Option<Built>, RecordReadError> {
        let Planner { records, list, file_bytes, .. } = *self.planner;
        let log = records.log();
        let from = self.planner.from();
        if from >= target || list.used_percent() >= 100 {
            return Ok(None);
        }
        let Some(mut index) = log.index_of_offset(from.0)?.map(Index) else { return Ok(None) };

        let mut builders = [self.builder(), self.builder()];
        let mut front = from;
        let mut read_bytes = 0;
        self.omits_before.set(LogOffset::ZERO);
        'log: while front < target && read_bytes < self.planner.read_bytes_max() {
            for entry in log.frames(index.0, u64::MAX, BATCH_BYTES)? {
                let size = builders[0].size_bound() + builders[1].size_bound();
                let bytes = entry.encoded_len() as u64;
                let raw_bytes = builders[0].raw_bytes() + builders[1].raw_bytes();
                let is_full = size > 0 && (size + bytes > file_bytes || raw_bytes + bytes > RAW_FACTOR * file_bytes);
                let next_offset = LogOffset(entry.next_offset());
                if front == target || next_offset > target || (is_full && entry.header().count > 0) {
                    break 'log;
                }

                pace.spend(bytes)?;
                // Verify even the entries that will not be archived, because corruption could make
                // a needed entry look unneeded.
                entry.verify(None).map_err(|_| RecordReadError::Damaged { index })?;
                assert!(LogOffset(entry.header().base_offset) <= front, "the archive would skip the offset {front}");
                self.add_live(&entry, &|stream| usize::from(self.compacted.contains_key(&stream)), &mut builders);

                index = index.next();
                front = next_offset;
                read_bytes += bytes;
            }
        }
        if front == from {
            return Ok(None);
        }

        let [main, compacted] = builders;
        let main = self.finish(main, FileClass::Main);
        let compacted = self.finish(compacted, FileClass::Compacted);

        // The two new files (main and compacted) must together fit into `file_bytes`, the reserve
        // that lets archiving continue when the disk is full.
        let size = |file: &Option<NewFile>| file.as_ref().map_or(0, |(file, _)| file.bytes);
        let room = file_bytes.saturating_sub(size(&compacted));
        let (main_from, main) = self.merge_with_previous(main, list.front(), room, pace)?;
        let room = file_bytes.saturating_sub(size(&main));
        let (compacted_from, compacted) = self.merge_with_previous(compacted, list.front(), room, pace)?;
        Ok(Some(self.built([
            Replacement { replaces: main_from..front, new: main },
            Replacement { replaces: compacted_from..front, new: compacted },
        ])))
    }

    /// Adds the live appends of a verified entry to `builders`. `builder_of` selects the builder by
    /// stream id.
    fn add_live(&self, entry: &Frame, builder_of: &dyn Fn(u64) -> usize, builders: &mut [Builder]) {
        let live = self.planner.live;
        let header = entry.header();
        let mut reached = LogOffset(header.base_offset);
        for (log_offset, group) in live.appends(entry) {
            self.omit(reached..log_offset);
            let batch = ArchivedBatch::of(header, log_offset, live.place_in_stream(&group), &group);
            reached = batch.log_end();
            builders[builder_of(batch.stream)].add(Row::of(&batch), &[batch], &|_| header.chain);
        }
        self.omit(reached..LogOffset(entry.next_offset()));
    }

    /// Notes that the records at these log offsets are left out of the new files.
    pub(super) fn omit(&self, offsets: Range<LogOffset>) {
        if !offsets.is_empty() {
            self.omits_before.set(self.omits_before.get().max(offsets.end));
        }
    }

    /// Rewrites an archive file in the packed format, keeping its live appends and applying `edit`
    /// to each.
    pub(super) fn rewrite(
        &self,
        file: &ArchiveFile,
        edit: Edit<'_>,
        pace: &mut Paced<'_>,
    ) -> Result<Built, RecordReadError> {
        let Planner { disk, records, file_bytes, .. } = self.planner;
        let mut builder = [self.builder()];
        self.omits_before.set(LogOffset::ZERO);
        if file.packed.is_some() {
            self.copy(&*records.packed(file)?, edit, &mut builder[0], pace)?;
        } else {
            let bytes =
                assemble(*disk, file, |_, _| None).map_err(|_| records.damaged(file.id, file.first_offset()))?;
            for frame in frames_in(bytes) {
                pace.spend(frame.encoded_len() as u64)?;
                self.add_live(&frame, &|_| 0, &mut builder);
            }
            self.copied.borrow_mut().insert(file.id);
        }

        let [builder] = builder;
        let (from, new) =
            self.merge_with_previous(self.finish(builder, file.class()), file.first_offset(), *file_bytes, pace)?;
        let mut by_class: [Replacement; 2] = Default::default();
        by_class[file.class() as usize] = Replacement { replaces: from..file.next_offset(), new };
        Ok(self.built(by_class))
    }

    /// Merges the file `new` with the archive files that begin before the offset `from`, going
    /// backwards. An older file is included as long as it is at most twice as large as the result
    /// so far. This keeps both the number of small files and the number of rewrites per record
    /// logarithmic.
    ///
    /// Returns the first offset of the oldest merged file (`from` if there is none), and the
    /// resulting file of at most about `room` bytes.
    fn merge_with_previous(
        &self,
        new: Option<NewFile>,
        from: LogOffset,
        room: u64,
        pace: &mut Paced<'_>,
    ) -> Result<(LogOffset, Option<NewFile>), RecordReadError> {
        let Some((new, new_bytes)) = new else { return Ok((from, None)) };
        let Planner { records, list, file_bytes, .. } = *self.planner;
        let files = list.files_of(new.class());
        let files = &files[..files.partition_point(|file| file.first_offset() < from)];

        let mut first = files.len();
        let mut bytes = new.bytes;
        let mut raw_bytes = new.raw_bytes();
        while let Some(file) = files[..first].last().filter(|file| file.packed.is_some())
            && file.bytes <= 2 * bytes
            && bytes + file.bytes <= room
            && raw_bytes + file.raw_bytes() <= RAW_FACTOR * file_bytes
            && (file.class() == FileClass::Compacted || file.last_ms / DAY_MS == new.last_ms / DAY_MS)
        {
            first -= 1;
            bytes += file.bytes;
            raw_bytes += file.raw_bytes();
        }
        let Some(start) = files.get(first).map(|file| file.first_offset()) else {
            return Ok((from, Some((new, new_bytes))));
        };

        let mut builder = self.builder();
        for file in &files[first..] {
            match self.copy(&*records.packed(file)?, &mut Some, &mut builder, pace) {
                // Skip the merge: archiving the log must not wait for the bucket.
                Err(RecordReadError::Bucket(_)) => return Ok((from, Some((new, new_bytes)))),
                copied => copied?,
            }
        }
        let own = PackedFile::in_memory(&new, new_bytes).ok_or(RecordReadError::Missing { offset: from })?;
        self.copy(&own, &mut Some, &mut builder, pace)?;
        Ok((start, self.finish(builder, new.class())))
    }

    /// Copies the appends that are still needed from `file` into `builder`, together with their
    /// rows in the file's index.
    fn copy(
        &self,
        file: &PackedFile,
        edit: Edit<'_>,
        builder: &mut Builder,
        pace: &mut Paced<'_>,
    ) -> Result<(), RecordReadError> {
        let Planner { records, live, .. } = *self.planner;
        let damaged = || records.damaged(file.id, file.first_offset);
        let rows = file.rows().ok_or_else(damaged)?;

        // If none of the file's records is still needed, read nothing but its index. The file can
        // then be removed even if its object in the bucket is lost.
        let has_live = rows.iter().any(|row| live.has_any(row.stream, row.offsets.clone(), row.log_end));
        let entries = if has_live { file.entries().ok_or_else(damaged)? } else { Vec::new() };
        let chain_of = |index| {
            entries.binary_search_by_key(&index, |entry| entry.index).map_or(Chain::START, |at| entries[at].chain)
        };

        for row in rows {
            if !live.has_any(row.stream, row.offsets.clone(), row.log_end) {
                self.omit(LogOffset::ZERO..row.log_end);
                continue;
            }
            pace.spend(row.stored_bytes)?;
            let batches = file.batches(records.cache(), &row).ok_or_else(damaged)?;
            let (row, batches) = self.without_dead_ends(row, batches);
            if !row.offsets.is_empty() {
                builder.add(row, &Vec::from_iter(batches.into_iter().filter_map(&mut *edit)), &chain_of);
            }
        }
        self.copied.borrow_mut().insert(file.id);
        Ok(())
    }

    /// Removes the dead appends at both ends of an index row. Dead appends in the middle are rare,
    /// and are kept.
    fn without_dead_ends(&self, mut row: Row, mut batches: Vec<ArchivedBatch>) -> (Row, Vec<ArchivedBatch>) {
        let is_live =
            |batch: &ArchivedBatch| self.planner.live.has_any(batch.stream, batch.number..batch.end(), batch.log_end());

        // Remove the unneeded appends after the last needed one. This case arises only if a fork
        // still reads the earlier part of its source stream. A forked stream is never compacted, so
        // rows with gaps from compaction can be skipped.
        if let Some(last) = batches.iter().rposition(is_live).filter(|last| last + 1 < batches.len() && !row.has_gaps())
        {
            self.omit(LogOffset::ZERO..row.log_end);
            row.end_like(&Row::of(&batches[last]));
            assert!(!batches[last + 1..].iter().any(is_live), "a rewrite would lose a live append");
            batches.truncate(last + 1);
        }

        // At the start of the row, remove only the appends from log entries before the first needed
        // append. A fork of this stream that an older release created points to the stream's first
        // append in an entry, even if nobody can read that append.
        let live_index = batches.iter().find(|batch| is_live(batch)).map_or(Index::MAX, |batch| batch.index);
        let first = batches.partition_point(|batch| batch.index < live_index);
        if let Some(dead) = batches[..first].last() {
            self.omit(LogOffset::ZERO..dead.log_end());
            let next = batches.get(first).filter(|next| next.number == dead.end() || row.stream == PLAIN);
            row.offsets.start = dead.end();
            row.previous = dead.place();
            row.first = next.map_or(LogPosition::of(dead.log_end()), ArchivedBatch::place);
            assert!(!batches[..first].iter().any(is_live), "a rewrite would lose a live append");
            batches.drain(..first);
        }
        (row, batches)
    }

    fn builder(&self) -> Builder {
        Builder::new(self.planner.file_bytes)
    }

    fn finish(&self, builder: Builder, class: FileClass) -> Option<NewFile> {
        builder.finish(self.planner.list.serial + 1, class)
    }

    /// Combines the replacements for the main files and for the compacted files into one change to
    /// the list of archive files.
    fn built(&self, by_class: [Replacement; 2]) -> Built {
        for file in &self.planner.list.files {
            let replaces = &by_class[file.class() as usize].replaces;
            let is_lost = replaces.contains(&file.first_offset()) && !self.copied.borrow().contains(&file.id);
            assert!(!is_lost, "{} would be replaced without its records", file.id.name());
        }

        let [main, compacted] = by_class;
        let (main_file, main_bytes) = main.new.unzip();
        let (compacted_file, compacted_bytes) = compacted.new.unzip();
        let packed =
            PackedStep { replaces: compacted.replaces, file: compacted_file, omits_before: self.omits_before.get() };
        Built {
            step: Step { replaces: main.replaces, file: main_file, packed: Some(packed), ..Step::default() },
            bytes: main_bytes.into_iter().chain(compacted_bytes).collect(),
        }
    }
}
