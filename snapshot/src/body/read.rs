//! Reader of snapshot files. Verifies all bytes before it returns them.

use std::fmt;
use std::io::{self, Read};

use bytes::Bytes;
use graven_wal::{DIRECT_BYTES, Disk, DiskFile};

use super::direct::Aligned;
use super::error::{BodyError, BodyFlaw, failed, flawed, read_error};
use super::format::{CHUNK_HEAD_BYTES, Digest, FOOTER_BYTES, HEADER_BYTES, INFO_BYTES, Info, chunk_at, is_chunk_valid};

/// An open snapshot. Its content stays readable until this reader is dropped, even if the file is
/// renamed or removed.
///
/// [`BodyReader::next_chunk`] and [`Read`] return the data in order, and withhold the last chunk if
/// the digest of all data is wrong. [`BodyReader::read_chunk`] and [`BodyReader::encoded_chunk`]
/// return any single chunk, verified by its own checksum. The reader holds one chunk in memory.
pub struct BodyReader<D: Disk> {
    file: D::File,
    /// A second handle of the snapshot file, opened for direct I/O if the file system supports it.
    direct: Option<D::File>,
    name: String,
    info: Info,
    /// Running digest of the chunks read sequentially. After the last chunk, it is compared with
    /// the digest in the footer.
    digest: Digest,
    next: u64,
    /// The chunk that is being read sequentially, with its length and checksum. The field `taken`
    /// counts the bytes at its start that have been consumed.
    buffer: Vec<u8>,
    taken: usize,
}

impl<D: Disk> BodyReader<D> {
    /// Opens a snapshot and verifies its header and footer. Chunks are verified when they are read.
    ///
    /// # Errors
    /// [`BodyError::Io`], also for a missing file ([`BodyError::is_missing`]);
    /// [`BodyError::Flawed`].
    pub fn open(disk: &D, file_name: &str) -> Result<BodyReader<D>, BodyError> {
        let (file, info) = open(disk, file_name)?;
        // Without direct I/O, reads go through the page cache.
        let direct = disk.open_for_direct_reads(file_name).ok();
        Ok(BodyReader {
            file,
            direct,
            name: file_name.to_owned(),
            info,
            digest: Digest::new(),
            next: 0,
            buffer: Vec::new(),
            taken: 0,
        })
    }

    /// The snapshot's header and footer, which were verified when the file was opened.
    #[must_use]
    pub fn info(&self) -> &Info {
        &self.info
    }

    /// Reads the data of chunk `number`, counted from 0; empty if there is no such chunk. Does not
    /// move the position of sequential reads.
    ///
    /// # Errors
    /// [`BodyError`].
    pub fn read_chunk(&self, number: u64) -> Result<Bytes, BodyError> {
        let chunk = self.encoded_chunk(number)?;
        Ok(chunk.slice(CHUNK_HEAD_BYTES.min(chunk.len())..))
    }

    /// Reads chunk `number` with its length and checksum, as [`super::Partial::accept`] expects it;
    /// empty if there is no such chunk.
    ///
    /// # Errors
    /// [`BodyError`].
    pub fn encoded_chunk(&self, number: u64) -> Result<Bytes, BodyError> {
        if let Some(chunk) = self.load_past_cache(number) {
            return Ok(chunk);
        }
        let mut chunk = Vec::new();
        self.load(number, &mut chunk)?;
        Ok(chunk.into())
    }

    /// Reads chunk `number` by direct I/O, so that a snapshot does not displace pages of the log
    /// from the page cache.
    ///
    /// Returns `None` for a damaged chunk, and if the chunk's last disk block extends beyond the
    /// end of the file. The caller then falls back to [`BodyReader::load`], which reports any
    /// error.
    fn load_past_cache(&self, number: u64) -> Option<Bytes> {
        if number >= self.info.chunks() {
            return None;
        }

        let at = chunk_at(number);
        let len = CHUNK_HEAD_BYTES + self.info.chunk_bytes(number);
        let begin = at - at % DIRECT_BYTES;
        let end = (at + len as u64).next_multiple_of(DIRECT_BYTES);
        let direct = self.direct.as_ref().filter(|_| end <= self.info.file_bytes())?;

        let mut memory = Aligned::new((end - begin) as usize);
        direct.read_exact_at(begin, &mut memory).ok()?;
        let before = (at - begin) as usize;
        let chunk = memory.into_bytes(before..before + len);
        is_chunk_valid(&self.info, number, &chunk).then_some(chunk)
    }

    /// Returns the next part of the snapshot's data, about one chunk; `None` at the end. The last
    /// bytes are returned only if the digest of all data is correct.
    ///
    /// # Errors
    /// [`BodyError`]. The bytes returned before are intact.
    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, BodyError> {
        if self.taken == self.buffer.len() && !self.advance()? {
            return Ok(None);
        }
        let chunk = Bytes::from(std::mem::take(&mut self.buffer));
        Ok(Some(chunk.slice(std::mem::take(&mut self.taken)..)))
    }

    /// Loads the next chunk in order. Returns false at the end.
    fn advance(&mut self) -> Result<bool, BodyError> {
        if self.next == self.info.chunks() {
            return Ok(false);
        }

        let mut buffer = std::mem::take(&mut self.buffer);
        self.taken = 0;
        self.load(self.next, &mut buffer)?;
        self.digest.update(&buffer[CHUNK_HEAD_BYTES..]);
        if self.next + 1 == self.info.chunks() {
            let have = self.digest.value();
            let expected = self.info.digest;
            if have != expected {
                // `self.buffer` stays empty, so that the unverified bytes are never returned.
                return Err(flawed(&self.name)(BodyFlaw::Digest { have, expected }));
            }
        }

        self.next += 1;
        self.buffer = buffer;
        self.taken = CHUNK_HEAD_BYTES;
        Ok(true)
    }

    fn load(&self, number: u64, into: &mut Vec<u8>) -> Result<(), BodyError> {
        if number >= self.info.chunks() {
            into.clear();
            return Ok(());
        }

        let len = CHUNK_HEAD_BYTES + self.info.chunk_bytes(number);
        if into.capacity() < len {
            // `vec!` gets zeroed memory from the system, which is cheaper than zeroing the buffer
            // with `resize`.
            *into = vec![0; len];
        }
        into.resize(len, 0);

        let read = self.file.read_exact_at(chunk_at(number), into);
        read.map_err(read_error(&self.name, BodyFlaw::Chunk { number }))?;
        match is_chunk_valid(&self.info, number, into) {
            true => Ok(()),
            false => Err(flawed(&self.name)(BodyFlaw::Chunk { number })),
        }
    }
}

impl<D: Disk> Read for BodyReader<D> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if into.is_empty() || (self.taken == self.buffer.len() && !self.advance()?) {
            return Ok(0);
        }
        let len = into.len().min(self.buffer.len() - self.taken);
        into[..len].copy_from_slice(&self.buffer[self.taken..self.taken + len]);
        self.taken += len;
        Ok(len)
    }
}

impl<D: Disk> fmt::Debug for BodyReader<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BodyReader").field("info", &self.info).field("next", &self.next).finish_non_exhaustive()
    }
}

/// Reads a whole snapshot, and verifies the checksum of each chunk and the digest of all data.
///
/// # Errors
/// [`BodyError`].
pub fn verify<D: Disk>(disk: &D, file_name: &str) -> Result<Info, BodyError> {
    let mut reader = BodyReader::open(disk, file_name)?;
    while reader.advance()? {}
    Ok(reader.info)
}

/// Reads a snapshot's header and footer. Does not verify its chunks.
///
/// # Errors
/// As [`BodyReader::open`].
pub fn info<D: Disk>(disk: &D, file_name: &str) -> Result<Info, BodyError> {
    open(disk, file_name).map(|(_, info)| info)
}

fn open<D: Disk>(disk: &D, file_name: &str) -> Result<(D::File, Info), BodyError> {
    let file = disk.open(file_name, None).map_err(failed("open", file_name))?;
    file.hold().map_err(failed("open", file_name))?;
    let info = info_of(&file, file_name)?;
    if info.header.file_name() != file_name {
        return Err(flawed(file_name)(BodyFlaw::Other));
    }
    if info.bytes == 0 && info.digest != Digest::new().value() {
        return Err(flawed(file_name)(BodyFlaw::Digest { have: Digest::new().value(), expected: info.digest }));
    }
    Ok((file, info))
}

pub(super) fn info_of<F: DiskFile>(file: &F, name: &str) -> Result<Info, BodyError> {
    let len = file.len().map_err(failed("read the length of", name))?;
    let mut bytes = [0; INFO_BYTES];
    if len < INFO_BYTES as u64 {
        // The file is too short for this format. Decode its header anyway, so that a file of a
        // newer format is reported as newer, and not as truncated.
        let have = file.read_at(0, &mut bytes).map_err(read_error(name, BodyFlaw::Unreadable { part: "header" }))?;
        let flaw = super::Header::decode(&bytes[..have]).err();
        return Err(flawed(name)(flaw.unwrap_or(BodyFlaw::Short { have: len })));
    }

    let (header, footer) = bytes.split_at_mut(HEADER_BYTES);
    file.read_exact_at(0, header).map_err(read_error(name, BodyFlaw::Unreadable { part: "header" }))?;
    super::Header::decode(header).map_err(flawed(name))?;
    let read = file.read_exact_at(len - FOOTER_BYTES as u64, footer);
    read.map_err(read_error(name, BodyFlaw::Unreadable { part: "footer" }))?;

    let info = Info::decode(&bytes).map_err(flawed(name))?;
    if info.file_bytes() != len {
        let flaw =
            if info.file_bytes() > len { BodyFlaw::Short { have: len } } else { BodyFlaw::Length { part: "file" } };
        return Err(flawed(name)(flaw));
    }
    Ok(info)
}
