//! Writer of snapshot files, at a limited pace, so that the log on the same disk is not delayed.

use std::fmt;
use std::io::{self, IoSlice, Write};

use graven_wal::{DIRECT_BYTES, Disk, DiskFile, WriteMode};

use super::direct::Aligned;
use super::directory::remove_if_there;
use super::error::{BodyError, failed};
use super::format::{BODY_BYTES_MAX, CHUNK_BYTES, Digest, Header, Info, chunk_head};

/// Limits on writing a snapshot, which protect the log on the same disk.
pub struct Options {
    /// Number of bytes written through the page cache between two syncs; 0 means a single sync at
    /// the end. A sync of the log on the same disk waits for the snapshot's unsynced bytes too, so
    /// this setting bounds how long a snapshot delays an append.
    pub sync_bytes: u64,
    /// Disk space to leave free for the log. A write that would use this space fails
    /// ([`BodyError::is_full`]), and the unfinished snapshot is removed.
    pub keep_free_bytes: u64,
    /// The length of the snapshot's data, if known in advance. If set, the space is allocated
    /// first, so that a full disk is noticed before a byte is written, and data of another length
    /// is refused. [`super::Partial`] ignores this field.
    pub expected_bytes: Option<u64>,
    /// Limits the write rate; `None` writes at full speed.
    pub pace: Option<Box<dyn Pace>>,
}

/// A rate limiter for snapshot writes, which leaves disk bandwidth for other users. The limiter is
/// called on the writing thread, and may sleep.
///
/// Any `FnMut(usize)` is a `Pace`: it is called with the size of each write, and the write proceeds
/// when it returns.
pub trait Pace: Send {
    /// Blocks until the writer may write at least part of the requested `bytes`, and returns the
    /// number of bytes allowed. The writer rounds that number up to whole disk blocks
    /// ([`graven_wal::DIRECT_BYTES`]), and calls this method again for the remaining bytes.
    fn admit(&mut self, bytes: usize) -> usize;

    /// Called after the bytes that [`Pace::admit`] allowed have been written.
    fn written(&mut self) {}
}

impl<F: FnMut(usize) + Send> Pace for F {
    fn admit(&mut self, bytes: usize) -> usize {
        self(bytes);
        bytes
    }
}

/// Default of [`Options::sync_bytes`]. This amount keeps the disk busy while the next chunks are
/// produced. On a disk that writes a few hundred MiB per second, it delays a sync of the log by at
/// most tens of milliseconds.
pub const SYNC_BYTES: u64 = 4 << 20;

impl Default for Options {
    fn default() -> Options {
        Options { sync_bytes: SYNC_BYTES, keep_free_bytes: 0, expected_bytes: None, pace: None }
    }
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("sync_bytes", &self.sync_bytes)
            .field("keep_free_bytes", &self.keep_free_bytes)
            .field("expected_bytes", &self.expected_bytes)
            .field("paced", &self.pace.is_some())
            .finish()
    }
}

/// Writer of one snapshot. [`BodyWriter::finish`] makes the snapshot durable under its final name.
/// If the writer fails, or is dropped before finishing, the file is removed.
///
/// The writer holds one chunk of data and one write buffer in memory. Its methods block on the
/// disk.
pub struct BodyWriter<D: Disk> {
    out: Stream<D>,
    header: Header,
    /// Data that does not fill a whole chunk yet.
    buffer: Vec<u8>,
    digest: Digest,
    bytes: u64,
    expected: Option<u64>,
    chunks: u64,
}

impl<D: Disk> BodyWriter<D> {
    /// Creates a snapshot under a temporary name, replacing any unfinished file of that name. Two
    /// snapshots have the same temporary name if they have the same file name, or if both are named
    /// [`super::Name::OWN`]. The earlier writer then fails to finish. Two such writers must not be
    /// used from different threads at the same time.
    ///
    /// # Errors
    /// [`BodyError::Io`]; [`BodyError::Full`] if there is no space for a body of known length;
    /// [`BodyError::Length`] if it is larger than [`BODY_BYTES_MAX`];
    /// [`BodyError::InvalidArgument`] if the id is 0.
    pub fn create(disk: &D, header: Header, options: Options) -> Result<BodyWriter<D>, BodyError> {
        let temporary = header.unfinished_name();
        let expected = options.expected_bytes;
        check_storable(&header, expected.unwrap_or(0), &temporary)?;

        remove_if_there(disk, &temporary)?;
        let space = expected.map(|bytes| Info { header: header.clone(), bytes, digest: 0 }.file_bytes());
        let mut out = Stream::of(Paced::create(disk, temporary, options, space)?)?;
        out.push(&header.encode())?;
        let buffer = Vec::with_capacity(CHUNK_BYTES);
        Ok(BodyWriter { out, header, buffer, digest: Digest::new(), bytes: 0, expected, chunks: 0 })
    }

    /// The header that was passed to [`BodyWriter::create`].
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Bytes of data accepted so far, including those that are still buffered.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the next bytes of the snapshot's data.
    ///
    /// # Errors
    /// [`BodyError`]; the file was closed and removed.
    pub fn put(&mut self, mut bytes: &[u8]) -> Result<(), BodyError> {
        self.out.file.check_open()?;
        let max_bytes = self.expected.unwrap_or(BODY_BYTES_MAX);
        let have = self.bytes.saturating_add(bytes.len() as u64);
        if have > max_bytes {
            return Err(self.out.file.give_up(|file| BodyError::Length { file, have, expected: max_bytes }));
        }
        self.bytes = have;

        while !bytes.is_empty() {
            if self.buffer.is_empty() && bytes.len() >= CHUNK_BYTES {
                // A whole chunk needs no copy into the buffer.
                let (chunk, rest) = bytes.split_at(CHUNK_BYTES);
                Self::write_chunk(&mut self.out, &mut self.digest, self.header.id, &mut self.chunks, chunk)?;
                bytes = rest;
                continue;
            }
            let (part, rest) = bytes.split_at(bytes.len().min(CHUNK_BYTES - self.buffer.len()));
            self.buffer.extend_from_slice(part);
            bytes = rest;
            if self.buffer.len() == CHUNK_BYTES {
                self.write_buffer()?;
            }
        }
        Ok(())
    }

    /// Completes the snapshot's data and makes the snapshot durable under [`Header::file_name`],
    /// replacing any file of that name.
    ///
    /// # Errors
    /// [`BodyError`]. If the rename or the directory's sync fails, the snapshot may exist or not
    /// after a crash; if it exists, it is complete.
    pub fn finish(mut self) -> Result<Info, BodyError> {
        self.out.file.check_open()?;
        if let Some(expected) = self.expected.filter(|expected| *expected != self.bytes) {
            let have = self.bytes;
            return Err(self.out.file.give_up(|file| BodyError::Length { file, have, expected }));
        }
        if !self.buffer.is_empty() {
            self.write_buffer()?;
        }

        let info = Info { header: self.header.clone(), bytes: self.bytes, digest: self.digest.value() };
        let footer = info.footer(&info.header.encode());
        self.out.push(&footer)?;
        self.out.end()?;
        self.out.file.publish(&info.header.file_name())?;
        Ok(info)
    }

    fn write_buffer(&mut self) -> Result<(), BodyError> {
        Self::write_chunk(&mut self.out, &mut self.digest, self.header.id, &mut self.chunks, &self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn write_chunk(
        out: &mut Stream<D>,
        digest: &mut Digest,
        id: u64,
        chunks: &mut u64,
        bytes: &[u8],
    ) -> Result<(), BodyError> {
        digest.update(bytes);
        let head = chunk_head(id, *chunks, bytes);
        out.push(&head)?;
        out.push(bytes)?;
        *chunks += 1;
        Ok(())
    }
}

impl<D: Disk> Write for BodyWriter<D> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes)?;
        Ok(bytes.len())
    }

    /// Does nothing. Only [`BodyWriter::finish`] makes the snapshot durable.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<D: Disk> fmt::Debug for BodyWriter<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BodyWriter").field("header", &self.header).field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

/// Refuses a snapshot that no reader would accept. `file` is its temporary name.
pub(super) fn check_storable(header: &Header, bytes: u64, file: &str) -> Result<(), BodyError> {
    if header.id == 0 {
        return Err(BodyError::InvalidArgument {
            reason: format!("cannot create {file} with the id 0; use a random id"),
        });
    }
    if bytes > BODY_BYTES_MAX {
        return Err(BodyError::Length { file: file.to_owned(), have: bytes, expected: BODY_BYTES_MAX });
    }
    Ok(())
}

/// A file written from front to back in large blocks, by direct I/O if the file system supports it.
///
/// With direct I/O, a sync of the log on the same disk waits for at most one block, and the log's
/// pages stay cached. Without direct I/O, the file is written through the page cache and synced at
/// intervals.
struct Stream<D: Disk> {
    file: Paced<D>,
    direct: Option<D::File>,
    block: Aligned,
    filled: usize,
    at: u64,
}

/// Size of one write to a snapshot file. The size is large enough to saturate a disk with one write
/// at a time, and small enough not to delay other writes much.
const BLOCK_BYTES: usize = 1 << 20;

impl<D: Disk> Stream<D> {
    fn of(file: Paced<D>) -> Result<Stream<D>, BodyError> {
        let direct = file.open_direct()?;
        Ok(Stream { file, direct, block: Aligned::new(BLOCK_BYTES), filled: 0, at: 0 })
    }

    fn push(&mut self, mut bytes: &[u8]) -> Result<(), BodyError> {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(BLOCK_BYTES - self.filled));
            self.block[self.filled..self.filled + part.len()].copy_from_slice(part);
            self.filled += part.len();
            bytes = rest;
            if self.filled == BLOCK_BYTES {
                match &self.direct {
                    Some(direct) => self.file.write_direct(direct, self.at, &self.block)?,
                    None => self.file.write(self.at, &mut [IoSlice::new(&self.block)])?,
                }
                self.at += BLOCK_BYTES as u64;
                self.filled = 0;
            }
        }
        Ok(())
    }

    /// Writes the final partial block. Direct I/O needs whole blocks, so this write goes through
    /// the page cache. Mixing the two modes is safe, because no page of this block was written by
    /// direct I/O.
    fn end(&mut self) -> Result<(), BodyError> {
        let rest = &self.block[..self.filled];
        self.file.write(self.at, &mut [IoSlice::new(rest)])
    }
}

/// A temporary file whose writes are rate-limited and synced as [`Options`] says. The file is
/// removed after an error.
pub(super) struct Paced<D: Disk> {
    disk: D,
    file: D::File,
    name: String,
    options: Options,
    unsynced: u64,
    /// Bytes that may be written before the free space is checked again; `u64::MAX` if the space
    /// was allocated in advance.
    granted: u64,
    state: State,
    /// Whether to keep the unfinished file on drop, so that a transfer can resume.
    pub(super) keep: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// The file was closed after an error. It has been removed, or the next [`super::sweep`] will
    /// remove it.
    Closed,
    /// The file is complete and was renamed to its final name.
    Published,
}

impl<D: Disk> Paced<D> {
    /// Creates the file. If `space` is given, preallocates that many bytes.
    pub(super) fn create(disk: &D, name: String, options: Options, space: Option<u64>) -> Result<Paced<D>, BodyError> {
        let file = disk.create(&name, WriteMode::Buffered).map_err(failed("create", &name))?;
        let mut made = Paced::of(disk, file, name, options, 0);
        if let Some(space) = space {
            made.grant(space)?;
            let taken = made.file.allocate(space);
            made.done("allocate space for", taken)?;
            made.granted = u64::MAX;
        }
        Ok(made)
    }

    /// Wraps a partly written file whose space is already allocated.
    pub(super) fn resume(disk: &D, file: D::File, name: String, options: Options) -> Paced<D> {
        Paced::of(disk, file, name, options, u64::MAX)
    }

    fn of(disk: &D, file: D::File, name: String, options: Options, granted: u64) -> Paced<D> {
        Paced { disk: disk.clone(), file, name, options, unsynced: 0, granted, state: State::Open, keep: false }
    }

    pub(super) fn file(&self) -> &D::File {
        &self.file
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn sync_bytes(&self) -> u64 {
        self.options.sync_bytes
    }

    pub(super) fn check_open(&self) -> Result<(), BodyError> {
        match self.state {
            State::Open => Ok(()),
            _ => Err(BodyError::Closed { file: self.name.clone() }),
        }
    }

    /// Fails if the temporary name no longer refers to this file, because another call has removed,
    /// replaced or published the file.
    pub(super) fn check_in_place(&mut self) -> Result<(), BodyError> {
        let found = self.find_in_place();
        self.done("continue writing", found)
    }

    fn find_in_place(&self) -> io::Result<()> {
        if self.disk.is_unlinked(&self.name, &self.file)? {
            return Err(io::Error::new(io::ErrorKind::NotFound, "it was removed or replaced; start again"));
        }
        Ok(())
    }

    /// Removes the file, but never a successor with the same name. Best effort: the next
    /// [`super::sweep`] removes a file that stays.
    fn remove(&self) {
        let _ = self.find_in_place().and_then(|()| self.disk.remove(&self.name));
    }

    /// Writes through the page cache, with the rate limit and the periodic syncs of [`Options`].
    pub(super) fn write(&mut self, at: u64, slices: &mut [IoSlice<'_>]) -> Result<(), BodyError> {
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        let mut admitted = 0;
        while admitted < bytes {
            admitted += self.admit(bytes - admitted)?;
        }

        let written = self.file.write_vectored_at(at, slices);
        self.done("write", written)?;
        if self.options.sync_bytes > 0 {
            // Start flushing the written pages to the disk now, so that the next sync has little
            // left to wait for.
            self.file.write_back(at, bytes as u64);
            self.unsynced += bytes as u64;
            if self.unsynced >= self.options.sync_bytes {
                self.sync()?;
            }
        }
        self.tell_written();
        Ok(())
    }

    /// Opens a second handle of the file, for [`Paced::write_direct`]; `None` if its writes would
    /// not bypass the page cache.
    pub(super) fn open_direct(&self) -> Result<Option<D::File>, BodyError> {
        match self.disk.open(&self.name, Some(WriteMode::Direct)) {
            Err(cause) if cause.kind() == io::ErrorKind::Unsupported => Ok(None),
            Ok(file) if file.ignores_direct_mode() => Ok(None),
            opened => opened.map(Some).map_err(failed("open", &self.name)),
        }
    }

    /// Writes whole blocks by direct I/O, with the rate limit of [`Options`]. A later sync only has
    /// to write the file's metadata.
    pub(super) fn write_direct(&mut self, file: &D::File, mut at: u64, mut blocks: &[u8]) -> Result<(), BodyError> {
        while !blocks.is_empty() {
            let (part, rest) = blocks.split_at(self.admit(blocks.len())?);
            let written = file.write_at(at, part);
            self.done("write", written)?;
            self.tell_written();
            at += part.len() as u64;
            blocks = rest;
        }
        Ok(())
    }

    /// Waits for the rate limit and checks the free disk space. Returns how many of `bytes` may be
    /// written now: all of them, or a multiple of the block size.
    fn admit(&mut self, bytes: usize) -> Result<usize, BodyError> {
        let admitted = self.options.pace.as_mut().map_or(bytes, |pace| pace.admit(bytes));
        let admitted = admitted.min(bytes).max(1).next_multiple_of(DIRECT_BYTES as usize).min(bytes);
        if self.granted < admitted as u64 {
            self.grant((admitted as u64).max(SYNC_BYTES))?;
        }
        if self.granted != u64::MAX {
            self.granted -= admitted as u64;
        }
        Ok(admitted)
    }

    fn tell_written(&mut self) {
        if let Some(pace) = &mut self.options.pace {
            pace.written();
        }
    }

    pub(super) fn sync(&mut self) -> Result<(), BodyError> {
        let synced = self.file.sync_data();
        self.done("sync", synced)?;
        self.unsynced = 0;
        Ok(())
    }

    /// Makes the file durable under its final name.
    pub(super) fn publish(&mut self, name: &str) -> Result<(), BodyError> {
        self.sync()?;
        self.check_in_place()?;
        let renamed = self.disk.rename(&self.name, name);
        self.done("rename", renamed)?;
        // From here on, an error or a drop must not remove the file: it is complete under its final
        // name.
        self.state = State::Published;
        self.disk.sync_dir().map_err(failed("sync the directory of", name))
    }

    /// Abandons the write and removes the file. Returns the result of calling `error` with the
    /// file's name.
    pub(super) fn give_up(&mut self, error: impl FnOnce(String) -> BodyError) -> BodyError {
        self.state = State::Closed;
        self.remove();
        error(self.name.clone())
    }

    /// Checks that a write of `bytes` bytes would leave free the disk space that is reserved for
    /// the log. If not, removes the file and fails.
    fn grant(&mut self, bytes: u64) -> Result<(), BodyError> {
        let keep = self.options.keep_free_bytes;
        if keep > 0 {
            let free = self.disk.free_bytes();
            let free = self.done("check the free space for", free)?;
            if free < keep.saturating_add(bytes) {
                return Err(self.give_up(|file| BodyError::Full { file, free, keep }));
            }
        }
        self.granted = bytes;
        Ok(())
    }

    fn done<T>(&mut self, operation: &'static str, done: io::Result<T>) -> Result<T, BodyError> {
        done.map_err(|cause| self.give_up(|file| BodyError::Io { operation, file, cause }))
    }
}

impl<D: Disk> Drop for Paced<D> {
    fn drop(&mut self) {
        if self.state == State::Open && !self.keep {
            self.remove();
        }
    }
}
