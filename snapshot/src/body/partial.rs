//! Receives a snapshot from another node. The transfer can be resumed after a lost connection or a
//! restart.

use std::fmt;
use std::io::IoSlice;

use graven_wal::{Disk, DiskFile, WriteMode, is_unreadable};

use super::direct::{Aligned, whole_blocks};
use super::directory::remove_if_there;
use super::error::{BodyError, BodyFlaw, failed, flawed};
use super::format::{CHUNK_BYTES, CHUNK_HEAD_BYTES, Digest, Info, chunk_at, is_chunk_valid};
use super::read::info_of;
use super::write::{Options, Paced, check_storable};

/// A partly received snapshot.
///
/// The file is created at its full length, with header and footer; chunks are added in order.
/// Progress is not stored: [`Partial::open`] rereads the file and resumes at the first invalid
/// chunk. The file must be reread anyway, to compute the digest of the chunks received so far.
///
/// Dropping this value keeps the file. A disk error removes the file, because after a failed sync
/// nobody can tell which bytes are durable.
pub struct Partial<D: Disk> {
    out: Paced<D>,
    direct: Option<Direct<D::File>>,
    info: Info,
    digest: Digest,
    next: u64,
}

/// A handle of the partly received file that is opened for direct I/O, with its write buffer.
struct Direct<F> {
    file: F,
    /// An aligned buffer that holds the whole disk blocks of one chunk for direct I/O.
    memory: Aligned,
    unsynced: u64,
}

impl<D: Disk> Partial<D> {
    /// Starts to receive a snapshot, or resumes an earlier transfer of it. If a partly received
    /// file with the same name holds a different snapshot, that file is removed.
    ///
    /// # Errors
    /// [`BodyError::is_full`] if there is no space for the whole snapshot; then no file remains.
    /// [`BodyError::Length`] if it is larger than [`super::BODY_BYTES_MAX`];
    /// [`BodyError::InvalidArgument`] if its id is 0; [`BodyError::Io`].
    pub fn open(disk: &D, info: Info, options: Options) -> Result<Partial<D>, BodyError> {
        let name = info.header.partial_name();
        check_storable(&info.header, info.bytes, &name)?;

        let existing = match disk.open(&name, Some(WriteMode::Buffered)).map_err(failed("open", &name)) {
            Ok(file) => info_of(&file, &name).map(|found| (found == info).then_some(file)),
            Err(error) if error.is_missing() => Ok(None),
            Err(error) => Err(error),
        };
        match existing {
            Ok(Some(file)) => Partial::resume(disk, file, name, info, options),
            Ok(None) | Err(BodyError::Flawed { .. }) => Partial::begin(disk, name, info, options),
            Err(error) => Err(error),
        }
    }

    fn begin(disk: &D, name: String, info: Info, options: Options) -> Result<Partial<D>, BodyError> {
        remove_if_there(disk, &name)?;
        let mut out = Paced::create(disk, name, options, Some(info.file_bytes()))?;
        let header = info.header.encode();
        out.write(0, &mut [IoSlice::new(&header)])?;
        out.write(info.footer_at(), &mut [IoSlice::new(&info.footer(&header))])?;
        out.sync()?;
        // Sync the directory, or a power failure could remove the new file and every chunk stored
        // in it.
        disk.sync_dir().map_err(failed("sync the directory of", out.name()))?;
        Partial::with(out, info, Digest::new(), 0)
    }

    fn resume(disk: &D, file: D::File, name: String, info: Info, options: Options) -> Result<Partial<D>, BodyError> {
        let out = Paced::resume(disk, file, name, options);
        let mut digest = Digest::new();
        let mut next = 0;
        let mut chunk = Vec::new();
        while next < info.chunks() {
            chunk.resize(CHUNK_HEAD_BYTES + info.chunk_bytes(next), 0);
            match out.file().read_exact_at(chunk_at(next), &mut chunk) {
                // Treat an unreadable chunk as missing, so that it is fetched again.
                Err(cause) if is_unreadable(&cause) => break,
                read => read.map_err(failed("read", out.name()))?,
            }
            if !is_chunk_valid(&info, next, &chunk) {
                break;
            }
            digest.update(&chunk[CHUNK_HEAD_BYTES..]);
            next += 1;
        }
        Partial::with(out, info, digest, next)
    }

    fn with(mut out: Paced<D>, info: Info, digest: Digest, next: u64) -> Result<Partial<D>, BodyError> {
        out.keep = true;
        let direct = out.open_direct()?;
        let direct = direct.map(|file| Direct { file, memory: Aligned::new(CHUNK_BYTES), unsynced: 0 });
        Ok(Partial { out, direct, info, digest, next })
    }

    /// The header and footer that the sender announced, known before any chunk arrives.
    #[must_use]
    pub fn info(&self) -> &Info {
        &self.info
    }

    /// The number of the next missing chunk; `None` if all were received.
    #[must_use]
    pub fn wanted(&self) -> Option<u64> {
        (self.next < self.info.chunks()).then_some(self.next)
    }

    /// Bytes of the snapshot's data received so far, including bytes received before the transfer
    /// was resumed.
    #[must_use]
    pub fn received_bytes(&self) -> u64 {
        self.info.bytes.min(self.next * CHUNK_BYTES as u64)
    }

    /// Verifies and stores chunk `number`, as returned by [`super::BodyReader::encoded_chunk`].
    ///
    /// # Errors
    /// [`BodyError::Refused`]: the chunk is out of order or damaged; nothing was changed. After
    /// any other error, the file was closed and removed. [`BodyError::is_missing`] means that
    /// another call has removed, replaced or finished the file.
    pub fn accept(&mut self, number: u64, chunk: &[u8]) -> Result<(), BodyError> {
        self.out.check_open()?;
        if number != self.next || !is_chunk_valid(&self.info, number, chunk) {
            return Err(BodyError::Refused { file: self.out.name().to_owned(), number });
        }

        // Another receiver may have published the file, and a published file must never change.
        self.out.check_in_place()?;
        self.store(chunk_at(number), chunk)?;
        self.digest.update(&chunk[CHUNK_HEAD_BYTES..]);
        self.next += 1;
        Ok(())
    }

    /// Writes a chunk, using direct I/O for its whole disk blocks. Writing those blocks through the
    /// page cache would delay the log's next sync and evict the log's cached pages. The unaligned
    /// start and end of the chunk go through the page cache.
    fn store(&mut self, at: u64, chunk: &[u8]) -> Result<(), BodyError> {
        let blocks = whole_blocks(at, chunk.len());
        let Some(direct) = self.direct.as_mut().filter(|_| !blocks.is_empty()) else {
            return self.out.write(at, &mut [IoSlice::new(chunk)]);
        };

        let memory = &mut direct.memory[..blocks.len()];
        memory.copy_from_slice(&chunk[blocks.clone()]);
        self.out.write_direct(&direct.file, at + blocks.start as u64, memory)?;
        for end in [0..blocks.start, blocks.end..chunk.len()] {
            self.out.write(at + end.start as u64, &mut [IoSlice::new(&chunk[end])])?;
        }

        direct.unsynced += chunk.len() as u64;
        let step = self.out.sync_bytes().saturating_mul(DIRECT_STEPS);
        if step > 0 && direct.unsynced >= step {
            self.out.sync()?;
            direct.unsynced = 0;
        }
        Ok(())
    }

    /// Makes the complete snapshot durable under [`super::Header::file_name`], replacing any file
    /// of that name.
    ///
    /// # Errors
    /// [`BodyError::Incomplete`]: chunks are missing; the file stays. [`BodyError::Flawed`]: the
    /// chunks do not match the announced digest, so the sender has no such snapshot; the file was
    /// removed. Other errors are as for [`super::BodyWriter::finish`].
    pub fn finish(mut self) -> Result<Info, BodyError> {
        self.out.check_open()?;
        if let Some(wanted) = self.wanted() {
            return Err(BodyError::Incomplete { file: self.out.name().to_owned(), wanted });
        }

        let have = self.digest.value();
        let expected = self.info.digest;
        if have != expected {
            let flaw = BodyFlaw::Digest { have, expected };
            return Err(self.out.give_up(|file| flawed(&file)(flaw)));
        }
        self.out.publish(&self.info.header.file_name())?;
        Ok(self.info)
    }

    /// Aborts the transfer and removes the partly received file. Merely dropping this value would
    /// keep the file.
    pub fn discard(mut self) {
        self.out.keep = false;
    }
}

/// With direct I/O, the sync interval [`Options::sync_bytes`] is multiplied by this factor.
///
/// Buffered writes need frequent syncs, because a sync of the log waits for their unsynced bytes
/// too. Direct writes do not delay the log's syncs, but each sync of this file does. Some syncs
/// remain, because after a power failure the data since the last sync must be received again.
const DIRECT_STEPS: u64 = 16;

impl<D: Disk> fmt::Debug for Partial<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Partial").field("info", &self.info).field("next", &self.next).finish_non_exhaustive()
    }
}
