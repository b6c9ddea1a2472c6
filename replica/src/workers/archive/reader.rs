//! Reads records by their log offset: from the log if it still has them, else from the archive.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use graven_frame::{Frame, Header};
use graven_raft::Index;
use graven_wal::{Disk, LogReader, ReadError};

use super::format_1::MappedFile;
use super::packed::window::{self, Reservation, Window, Windows};
use super::packed::{Cache, PackedFile, Row};
use super::remote::{ObjectFault, Objects, Remote, take_fault};
use crate::features::archive::table::{ArchiveFile, FileClass, FileId, FileList};
use crate::offsets::{LogOffset, LogPosition};
use crate::replica::Replica;
use crate::workers::streams::directory::Directories;

/// Maximum number of open files. Each takes a file descriptor, or up to 200 KB for its index.
const OPEN_MAX: usize = 64;
/// A file counts as at least this much of a prefetch, which thus opens only a few files.
const PREFETCHED_FILE_BYTES_MIN: u64 = 1 << 20;

/// Why records cannot be read on this node.
#[derive(Debug)]
pub enum RecordReadError {
    /// Reading the log's files failed; the cause is attached.
    Log(ReadError),
    /// A log entry fails its checksum.
    Damaged {
        /// Log index of the damaged entry.
        index: Index,
    },
    /// The record precedes the start of this node's log, and is not known to be trimmed. Either the
    /// archive file that should hold the record is damaged or not fetched yet, or this node is
    /// still catching up.
    Missing {
        /// Log offset of the record.
        offset: LogOffset,
    },
    /// The record is in a file that only the bucket has, and reading it there has failed.
    Bucket(ObjectFault),
}

impl From<ReadError> for RecordReadError {
    fn from(error: ReadError) -> RecordReadError {
        RecordReadError::Log(error)
    }
}

/// A reader of a node's log and archive. Cheap to clone. Its reads may block on the disk.
#[derive(Clone)]
pub struct RecordReader {
    log: LogReader,
    shared: Arc<Shared>,
}

struct Shared {
    open: Box<Open>,
    /// The log's first offset, which the replica raises before it deletes any segment.
    first_offset: Arc<AtomicU64>,
    /// The offset up to which the log is archived: a copy of the file list's `front` that can be
    /// read without a lock.
    front: AtomicU64,
    file_table: Mutex<FileTable>,
    directories: Directories,
    cache: Cache,
    windows: Windows,
    remote: Arc<Remote>,
}

/// Opens a listed file, or its index file if the node has no whole copy.
type Open = dyn Fn(&ArchiveFile, &FileList, &Arc<Remote>) -> Option<Opened> + Send + Sync;

#[derive(Clone)]
enum Opened {
    Mapped(Arc<MappedFile>),
    Packed(Arc<PackedFile>),
}

/// The result of [`RecordReader::find`].
pub(crate) enum InArchive {
    /// A frame from a format 1 file. It holds the requested append and the live appends adjacent to
    /// it.
    Frame(Frame),
    Row(Row, Arc<PackedFile>),
    /// The archive does not have the requested append, because it was trimmed or dropped.
    Nothing,
}

/// The file list that readers use, with the open files and the known damage.
#[derive(Default)]
struct FileTable {
    list: Arc<FileList>,
    open: BTreeMap<FileId, Opened>,
    /// Files that a reader could not read since the last [`RecordReader::take_damaged`].
    damaged: BTreeSet<FileId>,
    /// Files whose objects in the bucket were found missing or damaged since the last
    /// [`RecordReader::take_suspects`].
    suspects: BTreeSet<FileId>,
    /// The files, inherited from another cluster, that neither the bucket nor a node can supply.
    /// Each has the error from the bucket.
    lost: BTreeMap<FileId, ObjectFault>,
}

/// The result of a read from the archive: all records from the requested offset up to `end`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Archived {
    pub(crate) frames: Arc<[Frame]>,
    pub(crate) end: LogOffset,
    /// The frames' reservation in the memory budget that all readers share; released on drop.
    _room: Option<Arc<Reservation>>,
}

impl std::fmt::Debug for RecordReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RecordReader({:?})", self.log)
    }
}

impl RecordReader {
    pub(crate) fn new<D: Disk>(log: LogReader, disk: D, first_offset: Arc<AtomicU64>, list: Arc<FileList>) -> Self {
        let open = move |file: &ArchiveFile, list: &FileList, remote: &Arc<Remote>| match file.packed {
            None => MappedFile::open(&disk, file).map(|mapped| Opened::Mapped(Arc::new(mapped))),
            Some(_) => PackedFile::open(&disk, file)
                .or_else(|| remote.open(&disk, file, list.object_of(file)?))
                .map(|packed| Opened::Packed(Arc::new(packed))),
        };
        RecordReader::with(log, Box::new(open), first_offset, list)
    }

    /// Creates a reader without an archive. Records before the start of `log` count as trimmed.
    #[must_use]
    pub fn without_archive(log: LogReader) -> RecordReader {
        RecordReader::with(log, Box::new(|_, _, _| None), Arc::new(AtomicU64::new(u64::MAX)), Arc::default())
    }

    fn with(log: LogReader, open: Box<Open>, first_offset: Arc<AtomicU64>, list: Arc<FileList>) -> RecordReader {
        let shared = Shared {
            open,
            first_offset,
            front: AtomicU64::new(list.front),
            file_table: Mutex::new(FileTable { list, ..FileTable::default() }),
            directories: Directories::default(),
            cache: Cache::default(),
            windows: Windows::default(),
            remote: Arc::default(),
        };
        RecordReader { log, shared: Arc::new(shared) }
    }

    /// Sets the bucket from which evicted files are read, that is, files of which this node has
    /// only the index. Later calls are ignored.
    pub fn use_bucket(&self, objects: Arc<dyn Objects>) {
        let _ = self.shared.remote.objects.set(objects);
    }

    /// The key and the size of the bucket object of the archive file `id`; `None` unless the file
    /// is in the file list and uploaded.
    #[must_use]
    pub fn object_of(&self, id: FileId) -> Option<(String, u64)> {
        let list = self.list();
        let file = list.files.iter().find(|file| file.id == id)?;
        Some((list.object_of(file)?, file.bytes))
    }

    pub(super) fn remote(&self) -> &Remote {
        &self.shared.remote
    }

    /// The underlying log reader, which does not see the archive.
    #[must_use]
    pub fn log(&self) -> &LogReader {
        &self.log
    }

    pub(crate) fn directories(&self) -> &Directories {
        &self.shared.directories
    }

    pub(crate) fn cache(&self) -> &Cache {
        &self.shared.cache
    }

    /// The log offset up to which this node's archive holds all live records. Never blocks.
    #[must_use]
    pub fn front(&self) -> LogOffset {
        LogOffset(self.shared.front.load(Ordering::Acquire))
    }

    /// Offset of the oldest record that no trim of the log has removed. Never blocks.
    #[must_use]
    pub fn first_offset(&self) -> LogOffset {
        LogOffset(self.shared.first_offset.load(Ordering::Acquire))
    }

    /// The offset at which this node's oldest segment begins.
    fn log_begins(&self) -> LogOffset {
        LogOffset(self.log.base().next_offset)
    }

    /// Reads and verifies the entry that holds the record at `offset`. An archived entry may be
    /// partial: it has only the consecutive appends around that record that the archive has kept.
    /// Returns `None` if the record is not written yet, or has been deleted after a trim.
    ///
    /// # Errors
    /// [`RecordReadError`].
    pub fn frame_at(&self, offset: LogOffset) -> Result<Option<Frame>, RecordReadError> {
        let found =
            self.log.index_of_offset(offset.0).and_then(|index| index.map(|index| self.log.frame(index)).transpose());
        match found {
            Ok(Some(frame)) if frame.verify(None).is_err() => {
                Err(RecordReadError::Damaged { index: Index(frame.header().index) })
            }
            Err(ReadError::Trimmed { .. }) if self.log_begins() <= self.first_offset() => Ok(None),
            Err(ReadError::Trimmed { .. }) => self.archived_frame_at(offset),
            found => Ok(found?),
        }
    }

    /// Like [`RecordReader::frame_at`], but reads from the archive even if a segment still has the
    /// record. `offset` must be in the archived part of the log.
    ///
    /// # Errors
    /// [`RecordReadError`].
    pub fn archived_frame_at(&self, offset: LogOffset) -> Result<Option<Frame>, RecordReadError> {
        let archived = self.archived_in(offset..offset.next(), 0)?;
        Ok(archived.frames.first().filter(|frame| LogOffset(frame.header().base_offset) <= offset).cloned())
    }

    /// Looks up the archived append at the log position `place`. Tries each of `streams` in order,
    /// until one has an index row for that position.
    pub(crate) fn find(
        &self,
        place: LogPosition,
        streams: &mut dyn Iterator<Item = u64>,
    ) -> Result<InArchive, RecordReadError> {
        let offset = place.offset_or_zero();
        let log_begins = self.log_begins();
        if offset < log_begins && log_begins <= self.first_offset() {
            return Ok(InArchive::Nothing);
        }

        let mut file_table = self.file_table();
        let list = Arc::clone(&file_table.list);
        let opened: Vec<_> = files_at(&list, offset).map(|file| (file, self.open(&mut file_table, file))).collect();
        drop(file_table);

        let streams = Vec::from_iter(streams);
        let mut missing = offset >= list.front();
        let mut loss = None;
        for (file, opened) in opened {
            match opened.and_then(|opened| self.find_in(opened, place, &streams)) {
                Some(Some(found)) => return Ok(found),
                Some(None) => {}
                None => {
                    self.note_damage(file.id);
                    missing = true;
                    loss = loss.or_else(|| self.loss_of(file.id));
                }
            }
        }
        if missing { Err(loss.unwrap_or(RecordReadError::Missing { offset })) } else { Ok(InArchive::Nothing) }
    }

    /// Like [`RecordReader::find`], for one file. Returns `None` if the file is damaged, and
    /// `Some(None)` if it does not have the append.
    fn find_in(&self, opened: Opened, place: LogPosition, streams: &[u64]) -> Option<Option<InArchive>> {
        match opened {
            Opened::Mapped(mapped) => {
                let offset = place.offset_or_zero();
                let is_wanted = |header: &Header, _| LogOffset(header.next_offset()) > offset;
                let frame = mapped.frames(|point| point.offset <= offset, is_wanted, 0)?.pop();
                Some(frame.filter(|frame| LogOffset(frame.header().base_offset) <= offset).map(InArchive::Frame))
            }
            Opened::Packed(packed) => {
                for stream in streams {
                    if let Some(row) = packed.row_at(self.cache(), *stream, place)? {
                        return Some(Some(InArchive::Row(row, packed)));
                    }
                }
                Some(None)
            }
        }
    }

    /// A lower bound for the log offset at which the append containing `offset` begins: the first
    /// offset of the archive files that cover `offset`.
    pub(crate) fn file_begins(&self, offset: LogOffset) -> LogOffset {
        let list = self.list();
        // A node that is catching up may not know the archive file yet. Use offset 0 as the bound
        // then. A search from there hits the missing file and fails, whereas a higher bound could
        // make it skip records silently.
        let bound = if offset < list.front() { offset } else { LogOffset::ZERO };
        files_at(&list, offset).map(|file| file.first_offset()).fold(bound, LogOffset::min)
    }

    /// The offset of the first stored record with at least this timestamp, in an entry up to
    /// `last_index`; `None` if there is none.
    ///
    /// # Errors
    /// [`RecordReadError`].
    pub fn offset_of_time(&self, ms: u64, last_index: Index) -> Result<Option<LogOffset>, RecordReadError> {
        let in_log = self.log.index_of_time(ms)?.filter(|index| Index(*index) <= last_index);
        let in_log = in_log.map(|index| self.log.header(index)).transpose()?;
        let in_log = in_log.map(|header| LogOffset(header.base_offset));
        let base = self.log.base();
        let log_begins = LogOffset(base.next_offset);
        if ms > base.timestamp_ms || log_begins <= self.first_offset() {
            return Ok(in_log);
        }

        let list = self.list();
        let mut found = Vec::new();
        for files in [FileClass::Main, FileClass::Compacted].map(|class| list.files_of(class)) {
            // Try the later files too, because compaction may have removed a file's last records.
            let later = files[files.partition_point(|file| file.last_ms < ms)..].iter();
            found.extend(later.map(|file| self.time_in(file, ms)).find_map(Result::transpose).transpose()?);
        }
        match found.into_iter().min() {
            Some(offset) => Ok(Some(offset)),
            None if list.front() >= log_begins => Ok(in_log),
            None => Err(RecordReadError::Missing { offset: list.front() }),
        }
    }

    fn time_in(&self, file: &ArchiveFile, ms: u64) -> Result<Option<LogOffset>, RecordReadError> {
        // The file table is not locked during the search, which may wait for the bucket.
        let opened = self.open(&mut self.file_table(), file);
        let found = opened.and_then(|opened| match opened {
            Opened::Mapped(mapped) => {
                let frames =
                    mapped.frames(|point| point.timestamp_ms < ms, |header, _| header.timestamp_ms >= ms, 0)?;
                Some(frames.first().map(|frame| LogOffset(frame.header().base_offset)))
            }
            Opened::Packed(packed) => packed.offset_of_time(self.cache(), ms),
        });
        found.ok_or_else(|| self.damaged(file.id, file.first_offset()))
    }

    /// Reads about `max_bytes` or more of archived records, starting at `offset`, which must
    /// precede the log. Fails with [`ReadError::Trimmed`] if all records before the log are
    /// trimmed.
    pub(crate) fn archived(&self, offset: LogOffset, max_bytes: usize) -> Result<Archived, RecordReadError> {
        let base = self.log.base();
        let log_begins = LogOffset(base.next_offset);
        if log_begins <= self.first_offset() {
            return Err(ReadError::Trimmed { index: base.index, first: base.index + 1 }.into());
        }
        // A reader can switch from the archive to the log only at an entry boundary. The start of
        // the log is such a boundary, so stop there.
        self.archived_in(offset..log_begins, max_bytes)
    }

    /// Begins to download the next `max_bytes` of the archive for a reader of the log that is at
    /// `offset`. Best effort: the read of a file reports its faults.
    pub(crate) fn prefetch(&self, offset: LogOffset, max_bytes: u64) {
        if self.shared.remote.objects.get().is_none() {
            return;
        }

        for class in [FileClass::Main, FileClass::Compacted] {
            let mut start = offset;
            let mut left = max_bytes;
            while left > 0
                && let Some((file, end)) = self.packed_from(class, start)
                && let Some(bytes) = window::prefetch(&file, self.cache(), start, left)
            {
                left = left.saturating_sub(bytes.max(PREFETCHED_FILE_BYTES_MIN));
                start = end;
            }
        }
    }

    /// The first file of `class` that ends after `offset`, with the offset of that end. `None`
    /// unless it is a packed file that can be opened.
    fn packed_from(&self, class: FileClass, offset: LogOffset) -> Option<(Arc<PackedFile>, LogOffset)> {
        let mut file_table = self.file_table();
        let list = Arc::clone(&file_table.list);
        let file = next_file(&list, class, offset)?;
        let Opened::Packed(packed) = self.open(&mut file_table, file)? else { return None };
        Some((packed, file.next_offset()))
    }

    fn archived_in(&self, offsets: Range<LogOffset>, max_bytes: usize) -> Result<Archived, RecordReadError> {
        let offset = offsets.start;
        let mut file_table = self.file_table();
        let list = Arc::clone(&file_table.list);
        if offset >= list.front() {
            return Err(RecordReadError::Missing { offset });
        }

        // Stop reading at the next offset where any archive file begins or ends.
        let edges = next_files(&list, offset)
            .map(|file| if file.first_offset() > offset { file.first_offset() } else { file.next_offset() });
        let end = edges.fold(offsets.end.min(list.front()), LogOffset::min);
        let opened: Vec<_> = files_at(&list, offset).map(|file| (file, self.open(&mut file_table, file))).collect();
        drop(file_table);

        let mut packed = Vec::new();
        for (file, opened) in opened {
            let damaged = || self.damaged(file.id, file.first_offset());
            match opened.ok_or_else(damaged)? {
                Opened::Packed(file) => packed.push(file),
                // No other file has records in this range, because a format 1 file never overlaps a
                // file of compacted streams.
                Opened::Mapped(mapped) => {
                    let is_wanted = |header: &Header, _| LogOffset(header.next_offset()) > offset;
                    let mut frames =
                        mapped.frames(|point| point.offset <= offset, is_wanted, max_bytes).ok_or_else(damaged)?;
                    frames.retain(|frame| LogOffset(frame.header().base_offset) < end);
                    let end = frames.last().map_or(end, |frame| LogOffset(frame.next_offset()));
                    return Ok(Archived { end, frames: frames.into(), _room: None });
                }
            }
        }

        let files = Vec::from_iter(packed.iter().map(Arc::as_ref));
        let read = window::read(&files, self.cache(), &self.shared.windows, offset..end, max_bytes);
        let Window { frames, end, room } = read.map_err(|file| self.damaged(file.id, file.first_offset))?;
        Ok(Archived { frames: frames.into(), end, _room: room.map(Arc::new) })
    }

    /// The frame at the byte `position` of an uncompressed archive file (format 1). Used to
    /// estimate from samples how much of the file is still needed.
    pub(super) fn frame_in(&self, file: &ArchiveFile, position: u64) -> Result<Option<Frame>, RecordReadError> {
        let is_wanted = |header: &Header, end| end > position || LogOffset(header.next_offset()) == file.next_offset();
        let opened = self.open(&mut self.file_table(), file);
        let frames = match opened {
            Some(Opened::Mapped(mapped)) => mapped.frames(|point| point.position <= position, is_wanted, 0),
            _ => None,
        };
        Ok(frames.ok_or_else(|| self.damaged(file.id, file.first_offset()))?.pop())
    }

    /// Opens a packed archive file for the `Archiver`.
    pub(super) fn packed(&self, file: &ArchiveFile) -> Result<Arc<PackedFile>, RecordReadError> {
        let opened = self.open(&mut self.file_table(), file);
        let Some(Opened::Packed(packed)) = opened else { return Err(self.damaged(file.id, file.first_offset())) };
        Ok(packed)
    }

    /// Opens a file; `None` if it is damaged or missing. The caller must keep `file_table` locked
    /// between reading the file list and this call. Otherwise the archiver could delete the file in
    /// between.
    fn open(&self, file_table: &mut FileTable, file: &ArchiveFile) -> Option<Opened> {
        if !file_table.open.contains_key(&file.id) {
            if file_table.open.len() >= OPEN_MAX {
                file_table.open.clear();
            }
            let opened = (self.shared.open)(file, &file_table.list, &self.shared.remote)?;
            file_table.open.insert(file.id, opened);
        }
        file_table.open.get(&file.id).cloned()
    }

    /// Notes that a file cannot be read, and returns the error for the records from `offset` on.
    pub(crate) fn damaged(&self, id: FileId, offset: LogOffset) -> RecordReadError {
        if let Some(fault) = take_fault(id) {
            self.note_fault(id, &fault);
            return RecordReadError::Bucket(fault);
        }
        self.note_damage(id);
        self.loss_of(id).unwrap_or(RecordReadError::Missing { offset })
    }

    fn loss_of(&self, id: FileId) -> Option<RecordReadError> {
        self.file_table().lost.get(&id).cloned().map(RecordReadError::Bucket)
    }

    /// Notes that neither the bucket nor another node can supply the archive file `id`. Reads of
    /// its records fail with `fault` until this node has stored a copy.
    pub(super) fn note_loss(&self, id: FileId, fault: ObjectFault) {
        self.file_table().lost.insert(id, fault);
    }

    pub(super) fn note_fault(&self, id: FileId, fault: &ObjectFault) {
        if matches!(fault, ObjectFault::Damaged(_)) {
            self.file_table().suspects.insert(id);
        }
    }

    /// The files whose objects a read has found missing or damaged since the last call.
    #[must_use]
    pub fn take_suspects(&self) -> BTreeSet<FileId> {
        std::mem::take(&mut self.file_table().suspects)
    }

    pub(super) fn note_damage(&self, id: FileId) {
        self.file_table().damaged.insert(id);
    }

    pub(super) fn take_damaged(&self) -> BTreeSet<FileId> {
        std::mem::take(&mut self.file_table().damaged)
    }

    /// Closes an archive file that was replaced on the disk, so that the next read opens the new
    /// copy.
    pub(super) fn reopen(&self, id: FileId) {
        let mut file_table = self.file_table();
        file_table.open.remove(&id);
        file_table.damaged.remove(&id);
        file_table.lost.remove(&id);
    }

    /// The list of archive files that this reader currently uses.
    pub fn list(&self) -> Arc<FileList> {
        Arc::clone(&self.file_table().list)
    }

    pub(super) fn set_list(&self, list: &Arc<FileList>) {
        let mut file_table = self.file_table();
        if !Arc::ptr_eq(&file_table.list, list) {
            // Close the files that are not in the new list. Also close those that were copied to
            // another folder of the bucket, because an open file would keep reading from the old
            // key.
            let object =
                |list: &FileList, id| list.files.iter().find(|file| file.id == id).map(|file| list.home_of(file));
            let FileTable { list: old, open, .. } = &mut *file_table;
            open.retain(|id, _| object(list, *id).is_some_and(|home| object(old, *id) == Some(home)));
            file_table.list = Arc::clone(list);
            self.shared.front.store(list.front, Ordering::Release);
        }
    }

    fn file_table(&self) -> MutexGuard<'_, FileTable> {
        self.shared.file_table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The first file that ends after `offset`, in each of the archive's two sequences of files (main
/// and compacted).
fn next_files(list: &FileList, offset: LogOffset) -> impl Iterator<Item = &ArchiveFile> {
    [FileClass::Main, FileClass::Compacted].into_iter().filter_map(move |class| next_file(list, class, offset))
}

fn next_file(list: &FileList, class: FileClass, offset: LogOffset) -> Option<&ArchiveFile> {
    let files = list.files_of(class);
    files.get(files.partition_point(|file| file.next_offset() <= offset))
}

/// The archive files whose offset ranges include `offset`.
fn files_at(list: &FileList, offset: LogOffset) -> impl Iterator<Item = &ArchiveFile> {
    next_files(list, offset).filter(move |file| file.first_offset() <= offset)
}

impl Replica {
    /// A reader of this replica's `log`, and of its archive files on `disk`.
    #[must_use]
    pub fn record_reader<D: Disk>(&self, log: LogReader, disk: D) -> RecordReader {
        RecordReader::new(log, disk, Arc::clone(&self.checkpoints.first_offset), Arc::clone(self.archive()))
    }
}
