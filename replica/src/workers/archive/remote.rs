//! Files of which a node has only the index, and whose blocks it reads from the bucket.
//!
//! A local *index file* holds the end of an archive file: the pages of its index, and its footer. A
//! CRC-32 of those bytes follows. Every byte from the bucket is verified by a chain of checksums:
//! the file list has the footer's, the footer has each page's, and the pages have each block's.
//! Format: `snapshot/FORMAT.md`.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use graven_snapshot::body::Pace;
use graven_wal::{Disk, DiskFile};

use super::file::store_as;
use super::packed::{PackedFile, Row};
use crate::features::archive::table::{ArchiveFile, FileId, PACKED_BYTES_MAX};

/// A node's access to the archive's files in the bucket. Its reads block.
pub trait Objects: Send + Sync {
    /// Reads `range` of the object `key`. May read ahead, but not beyond `limit`.
    ///
    /// # Errors
    /// [`ObjectFault`].
    fn read(&self, key: &str, range: Range<u64>, limit: u64) -> Result<Vec<u8>, ObjectFault>;

    /// Announces that `range` will probably be read from its start on. Does not block.
    fn announce(&self, _key: &str, _range: Range<u64>) {}

    /// Requests `range` ahead of its read, if there is room for it. Does not block.
    fn prefetch(&self, _key: &str, _range: Range<u64>) {}

    /// Forgets all cached bytes of the object.
    fn discard(&self, key: &str);
}

/// Why an object cannot be read. Each string is a complete message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ObjectFault {
    /// The bucket does not answer, or refuses the request.
    #[error("{0}")]
    Unavailable(String),
    /// The object is missing, or has other bytes than the file.
    #[error("{0}")]
    Damaged(String),
    /// The caller has stopped waiting. The request goes on, so a later read may find the bytes.
    #[error("the bucket has not answered yet; try again")]
    Pending,
}

thread_local! {
    /// Why this thread's last read of a block from the bucket has failed. A [`PackedFile`] reports
    /// only that a read has failed. The cause is thread-local, because concurrent readers of one
    /// file may fail for different reasons.
    static FAULT: Cell<Option<(FileId, ObjectFault)>> = const { Cell::new(None) };
}

/// The reason why this thread's read of the file `id` has just failed, if the bucket is the cause.
pub(super) fn take_fault(id: FileId) -> Option<ObjectFault> {
    FAULT.take().filter(|(failed, _)| *failed == id).map(|(_, fault)| fault)
}

/// The access to the bucket that all readers of a node share.
#[derive(Default)]
pub(super) struct Remote {
    pub(super) objects: OnceLock<Arc<dyn Objects>>,
}

impl Remote {
    /// Reads a range of `key`, which must have the checksum `crc`.
    pub(super) fn read(&self, key: &str, range: Range<u64>, crc: u32, limit: u64) -> Result<Vec<u8>, ObjectFault> {
        let objects = self.objects()?;
        let bytes = objects.read(key, range.clone(), limit)?;
        if crc32fast::hash(&bytes) != crc {
            objects.discard(key);
            return Err(damaged(key, &range));
        }
        Ok(bytes)
    }

    /// Reads and verifies the index of `file`. Returns the bytes of its index file.
    pub(super) fn index(&self, key: &str, file: &ArchiveFile) -> Result<Vec<u8>, ObjectFault> {
        let objects = self.objects()?;
        let range = file.index();
        let read = objects.read(key, range.clone(), file.bytes);
        objects.discard(key);
        index_file(file, read?).ok_or_else(|| damaged(key, &range))
    }

    /// Like [`Remote::index`], but reads and verifies the whole object.
    pub(super) fn index_of_intact(&self, key: &str, file: &ArchiveFile) -> Result<Vec<u8>, ObjectFault> {
        let whole = self.read(key, 0..file.bytes, file.id.crc, file.bytes)?;
        self.objects()?.discard(key);
        index_file(file, whole[file.index().start as usize..].to_vec()).ok_or_else(|| damaged(key, &file.index()))
    }

    fn objects(&self) -> Result<&dyn Objects, ObjectFault> {
        let unset = || ObjectFault::Unavailable("this node's configuration has no [bucket]".to_owned());
        self.objects.get().map(Arc::as_ref).ok_or_else(unset)
    }

    /// Opens the archive file `file` for reading from the bucket. The index is read from the local
    /// index file, and the blocks from the object `key`.
    pub(super) fn open<D: Disk>(self: &Arc<Self>, disk: &D, file: &ArchiveFile, key: String) -> Option<PackedFile> {
        let opened = disk.open(&file.id.index_name(), None).ok()?;
        let remote = Arc::clone(self);
        let id = file.id;
        let index_at = file.index().start;
        let object = self.objects.get().map(|objects| RemoteObject { objects: Arc::clone(objects), key: key.clone() });

        let read = move |range: Range<u64>, crc: u32| {
            if let Some(at) = range.start.checked_sub(index_at) {
                let mut bytes = vec![0; (range.end - range.start) as usize];
                return opened.read_exact_at(at, &mut bytes).ok().map(|()| bytes.into());
            }
            let read = remote.read(&key, range, crc, index_at);
            FAULT.set(read.as_ref().err().map(|fault| (id, fault.clone())));
            read.ok().map(Bytes::from)
        };

        let mut packed = PackedFile::new(file, Box::new(read))?;
        packed.object = object;
        Some(packed)
    }
}

/// The bucket's object that holds the blocks of a [`PackedFile`].
pub(super) struct RemoteObject {
    pub(super) objects: Arc<dyn Objects>,
    pub(super) key: String,
}

fn damaged(key: &str, Range { start, end }: &Range<u64>) -> ObjectFault {
    ObjectFault::Damaged(format!("the bytes {start} to {end} of the bucket's object {key} are damaged"))
}

impl FileId {
    /// The name of the local file that holds only the index of this archive file.
    #[must_use]
    pub fn index_name(self) -> String {
        format!("{}.index", self.name())
    }

    /// Parses the output of [`FileId::index_name`].
    #[must_use]
    pub fn of_index_name(name: &str) -> Option<FileId> {
        FileId::of_name(name.strip_suffix(".index")?)
    }
}

impl ArchiveFile {
    /// The byte range of a packed file's index pages and root (footer). The range is empty for a
    /// file of format 1.
    #[must_use]
    pub fn index(&self) -> Range<u64> {
        self.bytes.saturating_sub(self.packed.map_or(0, |packed| packed.index_bytes))..self.bytes
    }

    /// Whether `bytes` are an intact copy of this file's index, which is stored at the byte range
    /// [`ArchiveFile::index`].
    #[must_use]
    pub fn has_index(&self, bytes: &[u8]) -> bool {
        rows_in(self, bytes).is_some()
    }
}

/// Verifies and decodes the bytes `index` into rows; `None` if they are not the index of `file`.
pub(crate) fn rows_in(file: &ArchiveFile, index: &[u8]) -> Option<Vec<Row>> {
    let Range { start, end } = file.index();
    let bytes = Bytes::copy_from_slice(index);
    let read = move |range: Range<u64>, _| {
        let part = bytes.get(range.start.checked_sub(start)? as usize..range.end.checked_sub(start)? as usize)?;
        Some(bytes.slice_ref(part))
    };
    PackedFile::new(file, Box::new(read)).filter(|_| index.len() as u64 == end - start)?.rows()
}

/// Builds the contents of an index file: the bytes `index` and their CRC. `None` if they are not
/// the index of `file`.
fn index_file(file: &ArchiveFile, mut index: Vec<u8>) -> Option<Vec<u8>> {
    rows_in(file, &index)?;
    index.extend(crc32fast::hash(&index).to_le_bytes());
    Some(index)
}

/// Verifies `index`, and stores it durably as the local index file of `file`. The node then reads
/// the rest of `file` from the bucket. `index` must have been read from the byte range
/// [`ArchiveFile::index`] of the file's object.
///
/// # Errors
/// A disk error, or `InvalidData` if the bytes are not the file's.
pub fn store_index<D: Disk>(disk: &D, file: &ArchiveFile, index: Vec<u8>, pace: &mut dyn Pace) -> io::Result<()> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidData, format!("the index of {} is damaged", file.id.name()));
    store_as(disk, &file.id.index_name(), &index_file(file, index).ok_or_else(invalid)?, pace)
}

/// Whether `disk` has an index file for `id` that matches its own checksum.
pub fn has_intact_index<D: Disk>(disk: &D, id: FileId) -> bool {
    let check = || {
        let opened = disk.open(&id.index_name(), None).ok()?;
        let mut bytes = vec![0; opened.len().ok().filter(|len| *len <= PACKED_BYTES_MAX)? as usize];
        opened.read_exact_at(0, &mut bytes).ok()?;
        let (index, crc) = bytes.split_last_chunk()?;
        Some(!index.is_empty() && crc32fast::hash(index) == u32::from_le_bytes(*crc))
    };
    check() == Some(true)
}
