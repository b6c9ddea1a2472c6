//! Opens and verifies backups, and reads their entries.

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use graven_frame::{Body, Chain, Frame, FrameError, HEADER_BYTES, decode_header};
use graven_protocol::inventory::rebuilds_machine;
use graven_raft::Index;
use graven_replica::LogOffset;
use graven_replica::features::archive::table::{ArchiveFile, FileId};
use graven_replica::features::replay::ReplayedState;
use graven_replica::workers::archive::file::assemble;
use graven_snapshot::{Checkpoint, body, file_bytes_max};
use graven_wal::RealDisk;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::manifest::{BYTES_MAX, UNFINISHED};
use super::{BackupError, CHECKPOINT, Damage, FramesFile, MANIFEST, Manifest, SnapshotFile};

/// An open backup with a valid manifest.
#[derive(Debug, Clone)]
pub struct Backup {
    dir: PathBuf,
    manifest: Manifest,
}

impl Backup {
    /// Opens a backup. Reads only its manifest.
    ///
    /// # Errors
    /// [`BackupError::Missing`], [`BackupError::Unfinished`], [`BackupError::Newer`],
    /// [`BackupError::Damaged`], [`BackupError::Io`].
    pub fn open(dir: &Path) -> Result<Backup, BackupError> {
        let path = dir.join(MANIFEST);
        let bytes = match read_up_to(&path, BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(without_manifest(dir)),
            read => read.map_err(BackupError::io("read", &path))?,
        };
        let manifest = Manifest::decode(&bytes, dir)?;
        Ok(Backup { dir: dir.to_owned(), manifest })
    }

    pub(super) fn unsealed(dir: &Path, manifest: Manifest) -> Backup {
        Backup { dir: dir.to_owned(), manifest }
    }

    /// The manifest, which was verified on opening. The listed files are not verified on opening.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The directory that was passed to [`Backup::open`].
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads and verifies the checkpoint that precedes the backup's log entries. Returns `None` if
    /// the backup begins with entry 1.
    ///
    /// # Errors
    /// [`BackupError::Damaged`], [`BackupError::Io`].
    pub fn checkpoint(&self) -> Result<Option<Checkpoint>, BackupError> {
        let Some(file) = &self.manifest.checkpoint else { return Ok(None) };
        let path = self.dir.join(&file.name);
        let damaged = |what: String| self.damaged(&file.name, 0, file.bytes, what);
        let bytes = match read_up_to(&path, file_bytes_max() as u64) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(damaged("it is missing".to_owned())),
            read => read.map_err(BackupError::io("read", &path))?,
        };
        self.check_len(&file.name, bytes.len() as u64, file.bytes)?;
        if xxh3_128(&bytes) != file.digest {
            return Err(damaged("its digest does not match".to_owned()));
        }

        let found = Checkpoint::decode(&bytes).map_err(|flaw| damaged(flaw.to_string()))?;
        let fits = found.cluster == self.manifest.cluster_id
            && found.base.index.saturating_add(1) == self.manifest.first_index
            && found.base.chain.0 == self.manifest.base_chain;
        if fits { Ok(Some(found)) } else { Err(damaged("the first entry does not follow it".to_owned())) }
    }

    /// Iterates over all log entries of the backup in order, verifying each entry before returning
    /// it. The iteration ends after the first error.
    #[must_use]
    pub fn frames(&self) -> Frames<'_> {
        Frames { backup: self, file: 0, open: None, prev: Chain(self.manifest.base_chain), failed: false }
    }

    /// Verifies every byte of the backup and returns the state after the last entry. `progress` is
    /// called every few MiB with the number of bytes read.
    ///
    /// # Errors
    /// [`BackupError::Damaged`] with the first damage of the first damaged file,
    /// [`BackupError::Io`].
    pub fn verify(&self, mut progress: impl FnMut(u64)) -> Result<ReplayedState, BackupError> {
        let checkpoint = self.checkpoint()?;
        let (name, checkpoint_bytes) =
            self.manifest.checkpoint.as_ref().map_or(("", 0), |file| (&file.name, file.bytes));
        let invalid = |what: String| self.damaged(name, 0, checkpoint_bytes, what);
        let mut replayed = ReplayedState::new(checkpoint.as_ref()).map_err(|cause| invalid(cause.to_string()))?;
        let begins_at = LogOffset(replayed.at().next_offset);

        let mut read = checkpoint_bytes;
        let mut reported = 0;
        let mut frames = self.frames();
        while let Some(frame) = frames.next() {
            let frame = frame?;
            replayed.push(&frame).map_err(|cause| frames.damaged_entry(&frame, cause.to_string()))?;
            read += frame.encoded_len() as u64;
            if read - reported >= PROGRESS_BYTES {
                reported = read;
                progress(read);
            }
        }
        progress(read);

        self.check_end(&replayed)?;
        self.check_state(begins_at, &replayed)?;
        self.verify_other_files(&replayed, |bytes| {
            read += bytes.len() as u64;
            progress(read);
            Ok(())
        })?;
        if replayed.lacks_records_before(begins_at.0, self.manifest.archive.as_ref()) {
            return Err(self.damaged(MANIFEST, 0, 0, format!("it lists no files for the records before {begins_at}")));
        }
        Ok(replayed)
    }

    /// Verifies the snapshots and the archive files. Passes all bytes that it reads to `count`.
    fn verify_other_files(
        &self,
        replayed: &ReplayedState,
        mut count: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        for (file, (name, meta)) in self.manifest.snapshots.iter().zip(replayed.snapshots()) {
            let digest = self.body(file, &mut count)?;
            // The digest field in the log entry is 128 bits wide, but holds a 64-bit XXH3.
            if digest != meta.digest as u64 {
                let what = format!("it is not the snapshot that the log has under {name}");
                return Err(self.damaged(&file.name, 0, file.bytes, what));
            }
        }
        if let Some(file) = &self.manifest.state {
            self.body(file, &mut count)?;
        }

        for file in self.manifest.archive.iter().flat_map(|list| &list.files) {
            count(&self.archive_file(file)?)?;
        }
        Ok(())
    }

    /// Reads and verifies a file of the backup's archive.
    #[doc(hidden)]
    pub fn archive_file(&self, file: &ArchiveFile) -> Result<Vec<u8>, BackupError> {
        let name = file.id.name();
        let len = fs::metadata(self.dir.join(&name)).map(|found| found.len());
        let len = len.map_err(|_| self.damaged(&name, 0, file.bytes, "it is missing".to_owned()))?;
        self.check_len(&name, len, file.bytes)?;
        assemble(&RealDisk::open(&self.dir), file, |_, _| None)
            .map_err(|chunk| self.damaged(&name, chunk.start, chunk.end, "its checksum does not match".to_owned()))
    }

    /// Reads a snapshot file of the backup and passes its bytes to `take` in pieces. Returns the
    /// XXH3-64 of the snapshot's bytes.
    ///
    /// The digest is verified only at the end, so the caller must discard the pieces if this
    /// function fails.
    ///
    /// # Errors
    /// [`BackupError::Damaged`], [`BackupError::Io`], and the errors of `take`.
    pub fn body<E: From<BackupError>>(
        &self,
        file: &SnapshotFile,
        mut take: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<u64, E> {
        let path = self.dir.join(&file.name);
        let damaged = |what: &str| self.damaged(&file.name, 0, file.bytes, format!("{what}; it is {}", file.title()));
        let mut from = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(damaged("it is missing").into()),
            opened => opened.map_err(BackupError::io("open", &path))?,
        };
        let len = from.metadata().map_err(BackupError::io("look at", &path))?.len();
        self.check_len(&file.name, len, file.bytes)?;

        let mut digest = Xxh3::new();
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = match from.read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                read => read.map_err(BackupError::io("read", &path))?,
            };
            if count == 0 {
                break;
            }
            digest.update(&buffer[..count]);
            take(&buffer[..count])?;
        }

        if digest.digest128() == file.digest {
            Ok(digest.digest())
        } else {
            Err(damaged("its digest does not match").into())
        }
    }

    /// Checks the replayed state against the manifest: the last entry, the offsets and the
    /// snapshots must match.
    fn check_end(&self, replayed: &ReplayedState) -> Result<(), BackupError> {
        let manifest = &self.manifest;
        let at = replayed.at();
        let is_same_end = manifest.last_index == at.index
            && manifest.last_term == at.term
            && manifest.last_chain == at.chain.0
            && manifest.first_offset == replayed.first_offset()
            && manifest.next_offset == at.next_offset;

        let named = replayed.snapshots();
        let has_all = match manifest.version {
            1 => manifest.skipped_snapshots == replayed.names(),
            _ => {
                let is_same = |(file, (name, meta)): (&SnapshotFile, &(String, _))| file.is(name, meta);
                manifest.snapshots.len() == named.len() && manifest.snapshots.iter().zip(&named).all(is_same)
            }
        };

        if is_same_end && has_all {
            return Ok(());
        }
        Err(self.damaged(MANIFEST, 0, 0, "it contradicts the other files".to_owned()))
    }

    /// Checks that the embedded state machine can resume from its snapshot. The snapshot's offset
    /// must lie within the backup's records, which start at `begins_at`.
    fn check_state(&self, begins_at: LogOffset, replayed: &ReplayedState) -> Result<(), BackupError> {
        let ends_at = LogOffset(replayed.at().next_offset);
        match &self.manifest.state {
            None if replayed.lacks_state(None, begins_at.0) => {
                let what = format!("it lists no state of the machine for the records before {begins_at}");
                Err(self.damaged(MANIFEST, 0, 0, what))
            }
            Some(file) if !rebuilds_machine(Some(file.offset), begins_at.0) || LogOffset(file.offset) > ends_at => {
                let what = format!("{} does not belong to its records {begins_at} to {ends_at}", file.title());
                Err(self.damaged(MANIFEST, 0, 0, what))
            }
            _ => Ok(()),
        }
    }

    fn damaged(&self, file: &str, from: u64, to: u64, what: String) -> BackupError {
        BackupError::Damaged { dir: self.dir.clone(), damage: Damage { file: file.to_owned(), from, to, what } }
    }

    fn check_len(&self, file: &str, have: u64, need: u64) -> Result<(), BackupError> {
        match have.cmp(&need) {
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Less => Err(self.damaged(file, have, need, format!("it has {have} of {need} bytes"))),
            std::cmp::Ordering::Greater => {
                Err(self.damaged(file, need, have, format!("it has {have} bytes, {need} were written")))
            }
        }
    }
}

/// Bytes of log entries verified between two progress reports.
const PROGRESS_BYTES: u64 = 4 << 20;
const BUFFER_BYTES: usize = 1 << 20;

/// Iterator that reads and verifies a backup's log entries, file by file; see [`Backup::frames`].
#[derive(Debug)]
pub struct Frames<'a> {
    backup: &'a Backup,
    /// The position in [`Manifest::frames`] of the file that is being read, or is opened next.
    file: usize,
    open: Option<OpenFile>,
    prev: Chain,
    failed: bool,
}

struct OpenFile {
    from: BufReader<File>,
    digest: Xxh3,
    at: u64,
    next: Index,
}

impl std::fmt::Debug for OpenFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "OpenFile(byte {}, entry {})", self.at, self.next)
    }
}

impl Frames<'_> {
    /// The error for damage in `frame`, which must be the entry that the iterator returned last.
    fn damaged_entry(&self, frame: &Frame, what: String) -> BackupError {
        let len = frame.encoded_len() as u64;
        let files = &self.backup.manifest.frames;
        match &self.open {
            Some(open) => self.backup.damaged(&files[self.file].name, open.at - len, open.at, what),
            // No file is open, so `frame` was the last entry of the previous file.
            None => {
                let file = &files[self.file - 1];
                self.backup.damaged(&file.name, file.bytes.saturating_sub(len), file.bytes, what)
            }
        }
    }

    fn step(&mut self) -> Result<Option<Frame>, BackupError> {
        let Some(entry) = self.backup.manifest.frames.get(self.file) else { return Ok(None) };
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.begin(entry)?,
        };
        let frame = self.read(&mut open, entry)?;
        if open.at < entry.bytes {
            self.open = Some(open);
            return Ok(Some(frame));
        }

        let whole = |from, what: &str| self.backup.damaged(&entry.name, from, entry.bytes, what.to_owned());
        if open.next != Index(entry.last_index).next() {
            return Err(whole(0, "it does not contain the entries that the manifest lists"));
        }
        if open.digest.digest128() != entry.digest {
            return Err(whole(0, "its digest does not match"));
        }
        self.file += 1;
        Ok(Some(frame))
    }

    fn begin(&self, entry: &FramesFile) -> Result<OpenFile, BackupError> {
        let path = self.backup.dir.join(&entry.name);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(self.backup.damaged(&entry.name, 0, entry.bytes, "it is missing".to_owned()));
            }
            opened => opened.map_err(BackupError::io("open", &path))?,
        };
        let len = file.metadata().map_err(BackupError::io("look at", &path))?.len();
        // Only a file that is too long is refused here. A truncated file fails later, when reading
        // reaches the missing bytes.
        if len > entry.bytes {
            self.backup.check_len(&entry.name, len, entry.bytes)?;
        }

        let from = BufReader::with_capacity(BUFFER_BYTES, file);
        Ok(OpenFile { from, digest: Xxh3::new(), at: 0, next: Index(entry.first_index) })
    }

    fn read(&self, open: &mut OpenFile, entry: &FramesFile) -> Result<Frame, BackupError> {
        let at = open.at;
        let damaged = |to: u64, what: String| self.backup.damaged(&entry.name, at, to.min(entry.bytes), what);
        let head_end = at + HEADER_BYTES as u64;
        let mut head = [0; HEADER_BYTES];
        self.fill(open, entry, &mut head)?;
        let header = decode_header(&head).map_err(|cause| damaged(head_end, cause.to_string()))?;
        let end = at + header.frame_len() as u64;
        if Index(header.index) != open.next || end > entry.bytes {
            return Err(damaged(
                head_end,
                format!("entry {} of {} bytes does not belong here", header.index, header.frame_len()),
            ));
        }

        // This allocation is bounded: decoding the header checked `body_len` against the maximum.
        let mut body = vec![0; header.body_len as usize];
        self.fill(open, entry, &mut body)?;
        let whole = |cause: FrameError| damaged(end, cause.to_string());
        let frame = Frame::from_parts(&head, Body::from(Bytes::from(body))).map_err(whole)?;
        frame.verify(Some(self.prev)).map_err(whole)?;

        open.at = end;
        open.next = open.next.next();
        Ok(frame)
    }

    fn fill(&self, open: &mut OpenFile, entry: &FramesFile, into: &mut [u8]) -> Result<(), BackupError> {
        let path = self.backup.dir.join(&entry.name);
        match open.from.read_exact(into) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                let have = fs::metadata(&path).map_or(open.at, |found| found.len());
                Err(self.backup.damaged(&entry.name, have.min(entry.bytes), entry.bytes, "it is truncated".to_owned()))
            }
            read => {
                read.map_err(BackupError::io("read", &path))?;
                open.digest.update(into);
                Ok(())
            }
        }
    }
}

impl Iterator for Frames<'_> {
    type Item = Result<Frame, BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let step = self.step();
        match &step {
            Ok(Some(frame)) => self.prev = frame.header().chain,
            Ok(None) => {}
            Err(_) => self.failed = true,
        }
        step.transpose()
    }
}

/// The error for a directory without a manifest: `Unfinished` if it has other backup files,
/// `Missing` if it has none.
fn without_manifest(dir: &Path) -> BackupError {
    let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let begun = names.into_iter().any(|name| name.to_str().is_some_and(is_part));
    let dir = dir.to_owned();
    if begun { BackupError::Unfinished { dir } } else { BackupError::Missing { dir } }
}

/// Whether `name` is one of the file names that a backup uses, other than the finished manifest.
pub(super) fn is_part(name: &str) -> bool {
    let is_number = |text: &str| text.len() == 16 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    name == CHECKPOINT
        || name == UNFINISHED
        || ["frames-", "state-", "checkpoint-"].iter().any(|prefix| name.strip_prefix(prefix).is_some_and(is_number))
        || FileId::of_name(name).is_some()
        || body::id_of(name).is_some()
}

/// Reads at most `max_bytes + 1` bytes. The extra byte shows that the file is too long.
fn read_up_to(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(max_bytes + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}
