//! Writes new backups, and updates existing ones incrementally.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use graven_frame::Frame;
use graven_net::wall_clock::now_ms;
use graven_protocol::inventory::rebuilds_machine;
use graven_raft::Index;
use graven_replica::LogOffset;
use graven_replica::features::archive::table::{ArchiveFile, FileId, FileList};
use graven_replica::features::replay::ReplayedState;
use graven_replica::features::snapshots::table::SnapshotMeta;
use graven_snapshot::{Checkpoint, body};
use graven_wal::LogBase;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use super::manifest::UNFINISHED;
use super::read::is_part;
use super::{
    Backup, BackupError, CHECKPOINT, FORMAT_VERSION, FramesFile, MANIFEST, Manifest, PlainFile, SnapshotFile, earlier,
    frames_name, later_checkpoint_name,
};
use crate::disk::dir_entries::{create_dirs, names_in};

/// Writes a backup into an empty directory, or updates a finished one.
///
/// Dropping the writer before [`Writer::finish`] succeeds removes all files that it wrote. A killed
/// process leaves a directory without a manifest, or a finished backup with unlisted files.
#[derive(Debug)]
pub struct Writer {
    dir: PathBuf,
    /// Whether this writer created the directory. If so, a failed backup removes the directory too.
    made_dir: bool,
    file_bytes: u64,
    cluster: u128,
    replayed: ReplayedState,
    first_index: Index,
    /// The offset of the first record in the backup's log entries, even if that record is trimmed.
    begins_at: LogOffset,
    base_chain: u64,
    checkpoint: Option<PlainFile>,
    frames: Vec<FramesFile>,
    snapshots: Vec<SnapshotFile>,
    state: Option<SnapshotFile>,
    /// The old backup's list of archive files, if this update continues the old backup; `None` if
    /// the backup starts over.
    kept_archive: Option<Option<FileList>>,
    /// The archive files that were copied into the backup directory, or already passed to the
    /// receiver of a streamed backup.
    archived: BTreeSet<FileId>,
    /// The manifest of the old backup, if an incremental update had to start over as a full backup.
    earlier: Option<Manifest>,
    open: Option<OpenFile>,
    /// Total size of the checkpoint and the log entries, without snapshots.
    bytes: u64,
    /// Files to remove if the backup is not finished.
    written: Vec<String>,
    /// Whether an existing backup is being updated. The old backup stays valid until the new
    /// manifest replaces the old one.
    is_update: bool,
    /// Files of the old backup that this update makes obsolete. They are removed once the new
    /// manifest is durable.
    replaced: Vec<String>,
    /// If set, each completed file is handed to this callback, for example to stream an archive,
    /// and then removed from the directory.
    sink: Option<Sink>,
}

/// A callback that receives the name and path of each completed backup file.
type Take = dyn FnMut(&str, &Path) -> io::Result<()> + Send;

struct Sink(Box<Take>);

impl std::fmt::Debug for Sink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sink")
    }
}

#[derive(Debug)]
struct OpenFile {
    path: PathBuf,
    out: BufWriter<File>,
    digest: Hasher,
    entry: FramesFile,
}

struct Hasher(Xxh3);

impl std::fmt::Debug for Hasher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Hasher")
    }
}

const BUFFER_BYTES: usize = 1 << 20;
/// Bytes written to a snapshot file between two syncs. Without intermediate syncs, one long final
/// sync would delay the other snapshots that are being copied.
const SYNC_BYTES: u64 = 64 << 20;

impl Writer {
    /// Begins a backup of `cluster` in `dir`, which must be empty or missing. `checkpoint` is the
    /// encoded checkpoint that precedes the backup's log entries; it is empty if the entries begin
    /// with entry 1. A new file of entries is started after every `file_bytes`.
    ///
    /// # Errors
    /// [`BackupError::NotEmpty`], [`BackupError::Source`] for an invalid checkpoint,
    /// [`BackupError::Io`].
    pub fn create(dir: &Path, cluster: u128, checkpoint: &[u8], file_bytes: u64) -> Result<Writer, BackupError> {
        let replayed = state_in(checkpoint, cluster)?;
        let made_dir = claim(dir)?;
        let mut writer = Writer {
            dir: dir.to_owned(),
            made_dir,
            file_bytes,
            cluster,
            first_index: Index(replayed.at().index).next(),
            begins_at: LogOffset(replayed.at().next_offset),
            base_chain: replayed.at().chain.0,
            replayed,
            checkpoint: None,
            frames: Vec::new(),
            snapshots: Vec::new(),
            state: None,
            kept_archive: None,
            archived: BTreeSet::new(),
            earlier: None,
            open: None,
            bytes: 0,
            written: Vec::new(),
            is_update: false,
            replaced: Vec::new(),
            sink: None,
        };
        writer.write_checkpoint(CHECKPOINT.to_owned(), checkpoint)?;
        Ok(writer)
    }

    fn write_checkpoint(&mut self, name: String, checkpoint: &[u8]) -> Result<(), BackupError> {
        self.bytes = checkpoint.len() as u64;
        if !checkpoint.is_empty() {
            self.write_whole(&name, checkpoint)?;
            self.checkpoint = Some(PlainFile { name, bytes: self.bytes, digest: xxh3_128(checkpoint) });
        }
        Ok(())
    }

    /// Begins an update of a finished backup. The caller holds the [`lock`], and `replayed` is the
    /// result of [`Backup::verify`]. Removes the files of an interrupted update.
    ///
    /// # Errors
    /// [`BackupError::Damaged`], [`BackupError::Io`].
    pub fn update(backup: &Backup, replayed: ReplayedState, file_bytes: u64) -> Result<Writer, BackupError> {
        let begins_at = LogOffset(backup.checkpoint()?.map_or(0, |checkpoint| checkpoint.base.next_offset));
        let manifest = backup.manifest().clone();
        remove_unlisted(backup.dir(), &manifest)?;
        let frames_bytes = manifest.frames.iter().map(|file| file.bytes).sum::<u64>();
        Ok(Writer {
            dir: backup.dir().to_owned(),
            made_dir: false,
            file_bytes,
            cluster: manifest.cluster_id,
            first_index: Index(manifest.first_index),
            begins_at,
            base_chain: manifest.base_chain,
            replayed,
            bytes: frames_bytes + manifest.checkpoint.as_ref().map_or(0, |file| file.bytes),
            checkpoint: manifest.checkpoint,
            frames: manifest.frames,
            snapshots: manifest.snapshots,
            state: manifest.state,
            archived: manifest.archive.iter().flat_map(|list| &list.files).map(|file| file.id).collect(),
            kept_archive: Some(manifest.archive),
            earlier: None,
            open: None,
            written: Vec::new(),
            is_update: true,
            replaced: Vec::new(),
            sink: None,
        })
    }

    /// Restarts the update of the backup `old` as a full backup from `checkpoint`. This is needed
    /// when the cluster's log no longer has the entries that come after `old`. Returns the
    /// directory to which the old backup will move.
    ///
    /// Returns `None` and changes nothing if records were trimmed before they were backed up, and
    /// the cluster never had streams. Unless it has a state machine, such a cluster trims only if
    /// a user asks for it, so the gap indicates a user's mistake.
    #[doc(hidden)]
    pub fn begin_anew(
        &mut self,
        old: &Backup,
        checkpoint: &[u8],
        first_offset: LogOffset,
    ) -> Result<Option<PathBuf>, BackupError> {
        let replayed = state_in(checkpoint, self.cluster)?;
        if replayed.streams().committed_last_id() == 0 && first_offset > LogOffset(self.replayed.at().next_offset) {
            return Ok(None);
        }
        self.start_over(old, checkpoint).map(Some)
    }

    /// Like [`Writer::begin_anew`], but accepts a gap in any cluster.
    #[doc(hidden)]
    pub fn start_over(&mut self, old: &Backup, checkpoint: &[u8]) -> Result<PathBuf, BackupError> {
        let replayed = state_in(checkpoint, self.cluster)?;
        let at = *replayed.at();
        self.first_index = Index(at.index).next();
        self.begins_at = LogOffset(at.next_offset);
        self.base_chain = at.chain.0;
        self.replayed = replayed;
        self.kept_archive = None;
        self.earlier = Some(old.manifest().clone());

        self.replaced.extend(self.frames.drain(..).map(|file| file.name));
        self.replaced.extend(self.checkpoint.take().map(|file| file.name));
        self.write_checkpoint(later_checkpoint_name(Index(at.index)), checkpoint)?;
        Ok(earlier::place(&self.dir, old.manifest()))
    }

    /// The archive files that hold the records before the backup's first log entry, if the backup
    /// needs any.
    fn archive(&self) -> Option<&FileList> {
        match &self.kept_archive {
            Some(kept) => kept.as_ref(),
            None => Some(self.replayed.archive())
                .filter(|list| list.serial > 0 && self.begins_at.0 > self.replayed.first_offset()),
        }
    }

    /// Lists the archive files that still have to be copied. The newest files come first, because
    /// the node replaces them soonest. Also discards copied files that are no longer needed.
    #[doc(hidden)]
    pub fn wanted_archive(&mut self) -> Result<Vec<ArchiveFile>, BackupError> {
        let mut files = self.archive().map(|list| list.files.clone()).unwrap_or_default();
        let needed: BTreeSet<FileId> = files.iter().map(|file| file.id).collect();
        for id in &self.archived - &needed {
            self.archived.remove(&id);
            // A file that was already passed to the receiver of a streamed backup cannot be
            // removed; the backup just ignores that file.
            if self.sink.is_none() {
                self.discard(id.name())?;
            }
        }

        files.retain(|file| !self.archived.contains(&file.id));
        files.reverse();
        Ok(files)
    }

    /// Adds an archive file, whose `bytes` the caller has verified.
    #[doc(hidden)]
    pub fn keep_archive(&mut self, id: FileId, bytes: &[u8]) -> Result<(), BackupError> {
        self.write_whole(&id.name(), bytes)?;
        self.archived.insert(id);
        self.pass(&id.name())
    }

    /// Streams the backup: each completed file is passed to `take` and then removed from the
    /// directory. The manifest comes last.
    ///
    /// # Errors
    /// [`BackupError::Output`]: `take` failed. The writer's other methods report its later failures
    /// the same way.
    pub fn pass_to(
        &mut self,
        take: impl FnMut(&str, &Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), BackupError> {
        self.sink = Some(Sink(Box::new(take)));
        if self.checkpoint.is_some() { self.pass(CHECKPOINT) } else { Ok(()) }
    }

    /// The log position of the last entry in the backup so far. The next pushed entry must follow
    /// it.
    #[must_use]
    pub fn at(&self) -> &LogBase {
        self.replayed.at()
    }

    /// Adds the next log entry to the backup. The caller must have verified the entry.
    ///
    /// # Errors
    /// [`BackupError::Source`] if it does not follow the last entry, [`BackupError::Io`].
    pub fn push(&mut self, frame: &Frame) -> Result<(), BackupError> {
        self.replayed.push(frame).map_err(|cause| BackupError::Source(cause.to_string()))?;
        let index = frame.header().index;
        if self.open.is_none() {
            let name = frames_name(Index(index));
            let path = self.dir.join(&name);
            let file = new_file(&path).map_err(BackupError::io("make", &path))?;
            self.written.push(name.clone());
            let entry = FramesFile { name, bytes: 0, digest: 0, first_index: index, last_index: index };
            let out = BufWriter::with_capacity(BUFFER_BYTES, file);
            self.open = Some(OpenFile { path, out, digest: Hasher(Xxh3::new()), entry });
        }

        let Some(open) = &mut self.open else { return Ok(()) };
        for piece in std::iter::once(frame.head()).chain(frame.body().chunks()) {
            open.digest.0.update(piece);
            open.out.write_all(piece).map_err(BackupError::io("write", &open.path))?;
        }

        open.entry.bytes += frame.encoded_len() as u64;
        open.entry.last_index = index;
        self.bytes += frame.encoded_len() as u64;
        if open.entry.bytes >= self.file_bytes { self.end_file() } else { Ok(()) }
    }

    /// Total size of the checkpoint and the log entries so far, without snapshots.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Lists the snapshots that still have to be copied: those that are current at the last pushed
    /// entry and not in the backup yet. Also discards copied snapshots that are no longer current.
    ///
    /// # Errors
    /// [`BackupError::Io`].
    pub fn wanted(&mut self) -> Result<Vec<(String, SnapshotMeta)>, BackupError> {
        let mut named = self.replayed.snapshots();
        let is_named = |file: &SnapshotFile| named.iter().any(|(name, meta)| file.is(name, meta));
        let (current, obsolete): (Vec<_>, Vec<_>) = self.snapshots.drain(..).partition(is_named);
        self.snapshots = current;
        for file in obsolete {
            self.discard(file.name)?;
        }

        named.retain(|(name, meta)| !self.snapshots.iter().any(|file| file.is(name, meta)));
        Ok(named)
    }

    /// Removes an obsolete file. If the old backup's manifest lists it, the removal waits until the
    /// new manifest is durable.
    fn discard(&mut self, name: String) -> Result<(), BackupError> {
        if !self.written.contains(&name) {
            self.replaced.push(name);
            return Ok(());
        }
        self.remove_written(&name)
    }

    fn remove_written(&mut self, name: &str) -> Result<(), BackupError> {
        remove(&self.dir.join(name))?;
        self.written.retain(|written| written != name);
        Ok(())
    }

    /// Whether the backup already has the embedded state machine's snapshot at `offset`.
    #[must_use]
    pub fn has_state(&self, offset: u64) -> bool {
        self.state.as_ref().is_some_and(|file| file.offset == offset)
    }

    /// The offset of the first record in the backup's log entries, even if that record is trimmed.
    /// The embedded state machine's snapshot must not be older than this offset.
    #[must_use]
    pub fn begins_at(&self) -> u64 {
        self.begins_at.0
    }

    /// Whether the log entries written so far reach the offset of the embedded state machine's
    /// snapshot. True if the backup has no such snapshot.
    #[must_use]
    pub fn reaches_state(&self) -> bool {
        self.state.as_ref().is_none_or(|file| file.offset <= self.replayed.at().next_offset)
    }

    /// Whether the log entries written so far need a state of the machine that the backup lacks.
    pub(super) fn lacks_state(&self) -> bool {
        self.replayed.lacks_state(self.state.as_ref().map(|file| file.offset), self.begins_at.0)
    }

    /// The backup's directory, to pass to [`BodyFile::create`].
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Verifies and syncs a fully copied snapshot, and adds it to the backup. A snapshot with an
    /// empty name belongs to the embedded state machine, and replaces that machine's previous
    /// snapshot.
    ///
    /// # Errors
    /// [`BackupError::Source`] if its size or digest is wrong, [`BackupError::Io`]. The file is
    /// removed then.
    pub fn keep(&mut self, mut body: BodyFile) -> Result<(), BackupError> {
        let digest = &body.digest.0;
        let entry = &mut body.entry;
        if body.received_bytes != entry.bytes || digest.digest() != body.expected_digest {
            return Err(BackupError::Source(format!(
                "{} arrived damaged, with {} bytes; {} were stored",
                entry.title(),
                body.received_bytes,
                entry.bytes
            )));
        }

        entry.digest = digest.digest128();
        body.file.sync_all().map_err(BackupError::io("sync", &body.path))?;

        // The backup writer now owns the snapshot file, and removes the file if the backup fails.
        body.is_kept = true;
        self.written.push(body.entry.name.clone());
        if body.entry.snapshot.is_empty() {
            if let Some(old) = self.state.replace(body.entry.clone()) {
                self.discard(old.name)?;
            }
        } else {
            self.snapshots.push(body.entry.clone());
        }
        Ok(())
    }

    /// Completes the backup durably. The backup must contain all entries up to `last`, all
    /// snapshots of [`Writer::wanted`], and the records from `first_offset` to before
    /// `next_offset`.
    ///
    /// # Errors
    /// [`BackupError::Source`] if something is missing, [`BackupError::Io`].
    pub fn finish(mut self, last: u64, first_offset: u64, next_offset: u64) -> Result<Manifest, BackupError> {
        self.end_file()?;

        let at = *self.replayed.at();
        if at.index != last
            || self.replayed.first_offset() != first_offset
            || at.next_offset != next_offset
            || self.frames.is_empty()
        {
            return Err(BackupError::Source(format!(
                "expected the log to end at entry {} with the records {}..{}, but it ended at entry {} with {}..{}",
                last,
                first_offset,
                next_offset,
                at.index,
                self.replayed.first_offset(),
                at.next_offset
            )));
        }

        if let Some((name, _)) = self.wanted()?.first() {
            return Err(BackupError::Source(format!("the snapshot {name} is missing")));
        }
        if self.lacks_state() {
            return Err(BackupError::Source("the state of the embedded machine is missing".to_owned()));
        }
        let is_outside =
            |file: &&SnapshotFile| !rebuilds_machine(Some(file.offset), self.begins_at.0) || !self.reaches_state();
        if let Some(state) = self.state.as_ref().filter(is_outside) {
            let from = self.begins_at;
            let to = at.next_offset;
            return Err(BackupError::Source(format!(
                "{} does not belong to its records {from} to {to}",
                state.title()
            )));
        }

        let archive = self.archive().cloned().map(FileList::without_homes);
        if self.replayed.lacks_records_before(self.begins_at.0, archive.as_ref()) || !self.wanted_archive()?.is_empty()
        {
            return Err(BackupError::Source(format!("records before offset {} are missing", self.begins_at)));
        }

        self.bytes += archive.as_ref().map_or(0, FileList::bytes);
        let manifest = self.manifest(archive);
        let text = manifest.encode().map_err(BackupError::Source)?;
        if self.sink.is_some() {
            self.write_whole(MANIFEST, &text)?;
            let bodies = manifest.snapshots.iter().chain(&manifest.state).map(|file| file.name.as_str());
            bodies.chain([MANIFEST]).try_for_each(|name| self.pass(name))?;
            return Ok(manifest);
        }
        self.complete(&text)?;
        Ok(manifest)
    }

    /// Returns the files written so far as a backup, with `list` as its archive. That backup is
    /// valid only while this writer lives.
    pub(crate) fn so_far(&mut self, list: &FileList) -> Result<Backup, BackupError> {
        self.end_file()?;
        let manifest = self.manifest((list.serial > 0).then(|| list.clone()));
        Ok(Backup::unsealed(&self.dir, Manifest { created_ms: self.replayed.at().timestamp_ms, ..manifest }))
    }

    fn manifest(&mut self, archive: Option<FileList>) -> Manifest {
        let at = *self.replayed.at();
        let is_plain = archive.is_none() && self.checkpoint.as_ref().is_none_or(|file| file.name == CHECKPOINT);
        self.snapshots.sort_by(|one, other| one.snapshot.cmp(&other.snapshot));
        Manifest {
            version: if archive.as_ref().is_some_and(FileList::is_packed) {
                FORMAT_VERSION
            } else if is_plain {
                3
            } else {
                4
            },
            software: env!("CARGO_PKG_VERSION").to_owned(),
            created_ms: now_ms(),
            cluster_id: self.cluster,
            first_index: self.first_index.0,
            last_index: at.index,
            last_term: at.term,
            base_chain: self.base_chain,
            last_chain: at.chain.0,
            first_offset: self.replayed.first_offset(),
            next_offset: at.next_offset,
            bytes: self.bytes + self.snapshots.iter().chain(&self.state).map(|file| file.bytes).sum::<u64>(),
            skipped_snapshots: Vec::new(),
            snapshots: self.snapshots.clone(),
            state: self.state.clone(),
            checkpoint: self.checkpoint.clone(),
            frames: self.frames.clone(),
            archive,
        }
    }

    /// Writes the manifest atomically and durably, which completes the backup.
    fn complete(&mut self, manifest: &[u8]) -> Result<(), BackupError> {
        if let Some(old) = &self.earlier {
            earlier::preserve(&self.dir, old).map_err(BackupError::io("make", &earlier::place(&self.dir, old)))?;
        }

        // Sync the directory first, so that a durable manifest never lists a file that a crash
        // lost.
        sync_dir(&self.dir)?;
        self.write_whole(UNFINISHED, manifest)?;
        let from = self.dir.join(UNFINISHED);
        let to = self.dir.join(MANIFEST);
        fs::rename(&from, &to).map_err(BackupError::io("name", &to))?;
        if self.is_update {
            // The old manifest is gone, so the new files must stay even if a later step fails.
            self.written.clear();
        } else {
            self.written.push(MANIFEST.to_owned());
        }
        sync_dir(&self.dir)?;
        if let Some(parent) = parent_of(&self.dir).filter(|_| self.made_dir) {
            sync_dir(parent)?;
        }

        // The backup is complete: dropping the writer must not remove it.
        self.written.clear();
        self.made_dir = false;

        // Remove the obsolete files only now. Until the directory was synced, a power failure could
        // have brought back the old manifest, which lists the obsolete files.
        self.replaced.drain(..).try_for_each(|name| remove(&self.dir.join(name)))
    }

    /// If the backup is streamed, hands a completed file to the callback and then removes the file.
    fn pass(&mut self, name: &str) -> Result<(), BackupError> {
        let Some(Sink(take)) = &mut self.sink else { return Ok(()) };
        let path = self.dir.join(name);
        take(name, &path).map_err(BackupError::Output)?;
        self.remove_written(name)
    }

    fn end_file(&mut self) -> Result<(), BackupError> {
        let Some(open) = self.open.take() else { return Ok(()) };
        let OpenFile { path, out, digest, mut entry } = open;
        let file = out.into_inner().map_err(|error| BackupError::io("write", &path)(error.into_error()))?;
        file.sync_all().map_err(BackupError::io("sync", &path))?;
        entry.digest = digest.0.digest128();
        let name = entry.name.clone();
        self.frames.push(entry);
        self.pass(&name)
    }

    pub(crate) fn write_whole(&mut self, name: &str, bytes: &[u8]) -> Result<(), BackupError> {
        let path = self.dir.join(name);
        let mut file = new_file(&path).map_err(BackupError::io("make", &path))?;
        self.written.push(name.to_owned());
        file.write_all(bytes).map_err(BackupError::io("write", &path))?;
        file.sync_all().map_err(BackupError::io("sync", &path))
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        drop(self.open.take());
        // Remove the files in reverse order, the manifest first. If a later removal fails, the
        // directory is then recognised as an unfinished backup.
        for name in self.written.drain(..).rev() {
            let _ = fs::remove_file(self.dir.join(name));
        }
        if self.made_dir {
            let _ = fs::remove_dir(&self.dir);
        }
    }
}

/// A snapshot file that is being copied into a backup. Dropping it before [`Writer::keep`] removes
/// the file.
#[derive(Debug)]
pub struct BodyFile {
    path: PathBuf,
    file: File,
    digest: Hasher,
    received_bytes: u64,
    unsynced: u64,
    entry: SnapshotFile,
    /// The expected XXH3-64 of the snapshot. For an application's snapshot, the digest comes from
    /// the log. For the embedded state machine's snapshot, it comes from the sending node.
    expected_digest: u64,
    is_kept: bool,
}

impl BodyFile {
    /// Creates the file for the snapshot `name` in the backup directory `dir`. An empty name means
    /// the embedded state machine's snapshot.
    ///
    /// # Errors
    /// [`BackupError::Io`].
    pub fn create(dir: &Path, name: &str, meta: &SnapshotMeta) -> Result<BodyFile, BackupError> {
        let SnapshotMeta { id, offset, bytes, digest, .. } = *meta;
        let file_name = if name.is_empty() { body::own_file_at(offset) } else { body::file_of(id) };
        let entry = SnapshotFile { name: file_name, bytes, digest: 0, snapshot: name.to_owned(), offset };
        let path = dir.join(&entry.name);
        let file = new_file(&path).map_err(BackupError::io("make", &path))?;
        // The digest field in the log entry is 128 bits wide, but holds a 64-bit XXH3.
        let expected_digest = digest as u64;
        Ok(BodyFile {
            path,
            file,
            digest: Hasher(Xxh3::new()),
            received_bytes: 0,
            unsynced: 0,
            entry,
            expected_digest,
            is_kept: false,
        })
    }

    /// A phrase for error messages, such as "the snapshot orders".
    #[must_use]
    pub fn title(&self) -> String {
        self.entry.title()
    }

    /// Appends the next bytes of the snapshot, and syncs the file every 64 MiB.
    ///
    /// # Errors
    /// [`BackupError::Io`].
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), BackupError> {
        self.digest.0.update(bytes);
        self.received_bytes += bytes.len() as u64;
        self.unsynced += bytes.len() as u64;
        self.file.write_all(bytes).map_err(BackupError::io("write", &self.path))?;
        if self.unsynced < SYNC_BYTES {
            return Ok(());
        }
        self.unsynced = 0;
        self.file.sync_data().map_err(BackupError::io("sync", &self.path))
    }
}

impl Drop for BodyFile {
    fn drop(&mut self) {
        if !self.is_kept {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Decodes the replicated state from a checkpoint of `cluster`. Returns the initial state if
/// `checkpoint` is empty.
fn state_in(checkpoint: &[u8], cluster: u128) -> Result<ReplayedState, BackupError> {
    let found = (!checkpoint.is_empty()).then(|| Checkpoint::decode(checkpoint)).transpose();
    let found = found.map_err(|flaw| BackupError::Source(format!("its checkpoint: {flaw}")))?;
    if found.as_ref().is_some_and(|found| found.cluster != cluster) {
        return Err(BackupError::Source("its checkpoint is of another cluster".to_owned()));
    }
    ReplayedState::new(found.as_ref()).map_err(|cause| BackupError::Source(cause.to_string()))
}

/// Creates the backup directory, accessible only to its owner. An existing directory must be empty.
/// Returns whether this call created the directory.
fn claim(dir: &Path) -> Result<bool, BackupError> {
    match names_in(dir) {
        Ok(names) if names.is_empty() => Ok(false),
        Ok(_) => Err(BackupError::NotEmpty { dir: dir.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if let Some(parent) = parent_of(dir) {
                create_dirs(parent).map_err(BackupError::io("make", parent))?;
            }
            fs::DirBuilder::new().mode(0o700).create(dir).map_err(BackupError::io("make", dir))?;
            Ok(true)
        }
        Err(error) => Err(BackupError::io("list", dir)(error)),
    }
}

fn parent_of(dir: &Path) -> Option<&Path> {
    dir.parent().map(|parent| if parent.as_os_str().is_empty() { Path::new(".") } else { parent })
}

/// Locks a finished backup until the returned file is dropped, because two concurrent updates would
/// write the same files. Lock before reading the backup.
///
/// # Errors
/// [`BackupError::Busy`]; as [`Backup::open`].
pub fn lock(dir: &Path) -> Result<File, BackupError> {
    Backup::open(dir)?;
    let path = dir.join(MANIFEST);
    let file = OpenOptions::new().read(true).write(true).open(&path).map_err(BackupError::io("open", &path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => return Err(BackupError::Busy { dir: dir.to_owned() }),
        locked => locked.map_err(|cause| BackupError::io("lock", &path)(cause.into()))?,
    }

    // Check that the locked file is still the manifest: another update may have replaced it between
    // the open and the lock.
    let inode = |found: io::Result<fs::Metadata>| {
        found.map(|metadata| metadata.ino()).map_err(BackupError::io("look at", &path))
    };
    if inode(file.metadata())? == inode(fs::metadata(&path))? {
        Ok(file)
    } else {
        Err(BackupError::Busy { dir: dir.to_owned() })
    }
}

/// Removes backup files that the manifest does not list. Interrupted updates leave such files
/// behind.
fn remove_unlisted(dir: &Path, manifest: &Manifest) -> Result<(), BackupError> {
    let listed: BTreeSet<String> = manifest.files().into_iter().collect();
    for entry in fs::read_dir(dir).map_err(BackupError::io("list", dir))? {
        let name = entry.map_err(BackupError::io("list", dir))?.file_name();
        let Some(name) = name.to_str().filter(|name| is_part(name)) else { continue };
        if !listed.contains(name) {
            remove(&dir.join(name))?;
        }
    }
    Ok(())
}

fn new_file(path: &Path) -> io::Result<File> {
    graven_wal::owner::create_new(path, OpenOptions::new().write(true).mode(0o600))
}

fn remove(path: &Path) -> Result<(), BackupError> {
    fs::remove_file(path).map_err(BackupError::io("remove", path))
}

fn sync_dir(dir: &Path) -> Result<(), BackupError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(BackupError::io("sync", dir))
}
