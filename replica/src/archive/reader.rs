//! Reads records by their log offset: from the log if it still has them, else from the archive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use graven_frame::{Frame, Header};
use graven_wal::{Disk, LogReader, ReadError};

use super::file::{MappedFile, Point};
use super::table::{ArchiveFile, FileId, FileList};
use crate::streams::directory::Directories;

/// Maximum number of mapped files. The index of each takes up to 200 KB of memory.
const MAPPED_MAX: usize = 128;

/// Why records cannot be read on this node.
#[derive(Debug)]
pub enum RecordReadError {
    /// Reading the log's files failed; the cause is attached.
    Log(ReadError),
    /// A log entry fails its checksum.
    Damaged {
        /// Log index of the damaged entry.
        index: u64,
    },
    /// The record is before this node's log, and is not known to be trimmed. The archive file that
    /// may have it is damaged or not fetched yet, or this node is still catching up.
    Missing {
        /// Log offset of the record.
        offset: u64,
    },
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
    shelf: Mutex<Shelf>,
    directories: Directories,
}

type Open = dyn Fn(&ArchiveFile) -> Option<MappedFile> + Send + Sync;

#[derive(Default)]
struct Shelf {
    list: Arc<FileList>,
    mapped: BTreeMap<FileId, Arc<MappedFile>>,
    /// Files that a reader could not read since the last [`RecordReader::take_damaged`].
    damaged: BTreeSet<FileId>,
}

/// All archived records from some offset up to `end`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Archived {
    pub(crate) frames: Arc<[Frame]>,
    pub(crate) end: u64,
}

impl std::fmt::Debug for RecordReader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "RecordReader({:?})", self.log)
    }
}

impl RecordReader {
    pub(crate) fn new<D: Disk>(log: LogReader, disk: D, first_offset: Arc<AtomicU64>, list: Arc<FileList>) -> Self {
        let open = Box::new(move |file: &ArchiveFile| MappedFile::open(&disk, file));
        let shelf = Mutex::new(Shelf { list, ..Shelf::default() });
        RecordReader {
            log,
            shared: Arc::new(Shared { open, first_offset, shelf, directories: Directories::default() }),
        }
    }

    /// A reader for which all records before `log` are trimmed.
    #[must_use]
    pub fn without_archive(log: LogReader) -> RecordReader {
        let first_offset = Arc::new(AtomicU64::new(u64::MAX));
        RecordReader {
            log,
            shared: Arc::new(Shared {
                open: Box::new(|_| None),
                first_offset,
                shelf: Mutex::default(),
                directories: Directories::default(),
            }),
        }
    }

    /// The reader of the log alone.
    #[must_use]
    pub fn log(&self) -> &LogReader {
        &self.log
    }

    pub(crate) fn directories(&self) -> &Directories {
        &self.shared.directories
    }

    /// Offset of the oldest record that no trim of the log has removed. Never blocks.
    #[must_use]
    pub fn first_offset(&self) -> u64 {
        self.shared.first_offset.load(Ordering::Acquire)
    }

    /// The verified entry with the record at `offset`. From the archive, it has only the adjacent
    /// live appends. `None` if the record is not written yet, or was trimmed and is deleted.
    ///
    /// # Errors
    /// [`RecordReadError`].
    pub fn frame_at(&self, offset: u64) -> Result<Option<Frame>, RecordReadError> {
        let found = self.log.index_of_offset(offset).and_then(|index| index.map(|it| self.log.frame(it)).transpose());
        match found {
            Ok(Some(frame)) if frame.verify(None).is_err() => {
                Err(RecordReadError::Damaged { index: frame.header().index })
            }
            Err(ReadError::Trimmed { .. }) => match self.archived(offset, 0) {
                Err(RecordReadError::Log(ReadError::Trimmed { .. })) => Ok(None),
                archived => Ok(archived?.frames.first().filter(|it| it.header().base_offset <= offset).cloned()),
            },
            found => Ok(found?),
        }
    }

    /// The offset of the first stored record with at least this timestamp, in an entry up to
    /// `last_index`; `None` if there is none.
    ///
    /// # Errors
    /// [`RecordReadError`].
    pub fn offset_of_time(&self, ms: u64, last_index: u64) -> Result<Option<u64>, RecordReadError> {
        let in_log = self.log.index_of_time(ms)?.filter(|index| *index <= last_index);
        let in_log = in_log.map(|index| self.log.header(index)).transpose()?.map(|header| header.base_offset);
        let base = self.log.base();
        if ms > base.timestamp_ms || base.next_offset <= self.first_offset() {
            return Ok(in_log);
        }
        let shelf = self.shelf();
        let list = Arc::clone(&shelf.list);
        match list.files.get(list.files.partition_point(|file| file.last_ms < ms)) {
            Some(file) => {
                let frames =
                    self.read(shelf, file, |point| point.timestamp_ms < ms, |it, _| it.timestamp_ms >= ms, 0)?;
                Ok(frames.first().map(|frame| frame.header().base_offset))
            }
            None if list.front >= base.next_offset => Ok(in_log),
            None => Err(RecordReadError::Missing { offset: list.front }),
        }
    }

    /// Reads about `max_bytes` of archived records from `offset` on, which is before the log. Fails
    /// with [`ReadError::Trimmed`] if all records before the log are trimmed.
    pub(crate) fn archived(&self, offset: u64, max_bytes: usize) -> Result<Archived, RecordReadError> {
        let base = self.log.base();
        if base.next_offset <= self.first_offset() {
            return Err(ReadError::Trimmed { index: base.index, first: base.index + 1 }.into());
        }
        let shelf = self.shelf();
        let list = Arc::clone(&shelf.list);
        // Ends where the log begins, because a reader can continue in the log only with a whole
        // entry.
        let without_records = |end: u64| Ok(Archived { end: end.min(base.next_offset), ..Archived::default() });
        match list.files.get(list.files.partition_point(|file| file.next_offset <= offset)) {
            Some(file) if file.first_offset <= offset => {
                let is_wanted = |header: &Header, _| header.next_offset() > offset;
                let mut frames = self.read(shelf, file, |point| point.offset <= offset, is_wanted, max_bytes)?;
                frames.retain(|frame| frame.header().base_offset < base.next_offset);
                Ok(Archived { end: frames.last().map_or(base.next_offset, Frame::next_offset), frames: frames.into() })
            }
            Some(file) => without_records(file.first_offset),
            None if offset < list.front => without_records(list.front),
            None => Err(RecordReadError::Missing { offset }),
        }
    }

    /// The frame at the byte `position` of a file, for sampling.
    pub(super) fn frame_in(&self, file: &ArchiveFile, position: u64) -> Result<Option<Frame>, RecordReadError> {
        let is_wanted = |header: &Header, end| end > position || header.next_offset() == file.next_offset;
        Ok(self.read(self.shelf(), file, |point| point.position <= position, is_wanted, 0)?.pop())
    }

    /// Calls [`MappedFile::frames`]. Opens the file before it unlocks `shelf`, because the keeper
    /// deletes a file after it has replaced the list.
    fn read(
        &self,
        mut shelf: MutexGuard<'_, Shelf>,
        file: &ArchiveFile,
        is_before: impl Fn(&Point) -> bool,
        is_wanted: impl Fn(&Header, u64) -> bool,
        max_bytes: usize,
    ) -> Result<Vec<Frame>, RecordReadError> {
        let mut mapped = shelf.mapped.get(&file.id).cloned();
        if mapped.is_none() {
            if shelf.mapped.len() >= MAPPED_MAX {
                shelf.mapped.clear();
            }
            mapped = (self.shared.open)(file).map(Arc::new);
            shelf.mapped.extend(mapped.clone().map(|mapped| (file.id, mapped)));
        }
        drop(shelf);
        mapped.and_then(|mapped| mapped.frames(is_before, is_wanted, max_bytes)).ok_or_else(|| {
            self.note_damage(file.id);
            RecordReadError::Missing { offset: file.first_offset }
        })
    }

    pub(super) fn note_damage(&self, id: FileId) {
        self.shelf().damaged.insert(id);
    }

    pub(super) fn take_damaged(&self) -> BTreeSet<FileId> {
        std::mem::take(&mut self.shelf().damaged)
    }

    /// Closes a file that was replaced on the disk.
    pub(super) fn reopen(&self, id: FileId) {
        let mut shelf = self.shelf();
        shelf.mapped.remove(&id);
        shelf.damaged.remove(&id);
    }

    /// The files from which records are read.
    pub(super) fn list(&self) -> Arc<FileList> {
        Arc::clone(&self.shelf().list)
    }

    pub(super) fn set_list(&self, list: &Arc<FileList>) {
        let mut shelf = self.shelf();
        if !Arc::ptr_eq(&shelf.list, list) {
            shelf.mapped.retain(|id, _| list.files.iter().any(|file| file.id == *id));
            shelf.list = Arc::clone(list);
        }
    }

    fn shelf(&self) -> MutexGuard<'_, Shelf> {
        self.shared.shelf.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
