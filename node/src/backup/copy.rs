//! Copies a running cluster into a backup, through a client: the log, the archive, the named
//! snapshots and the state of an embedded machine.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use graven_net::client::{BackupStream, Client, RequestError, SnapshotInfo, SnapshotReader};
use graven_protocol::archive::ArchiveRange;
use graven_protocol::receipts::StoreAuthorities;
use graven_protocol::{ErrorCode, Failure};
use graven_replica::features::snapshots::table::SnapshotMeta;
use graven_replica::workers::archive::file::checked_chunks;
use tokio::io::AsyncReadExt as _;

use super::{BackupError, BodyFile, FILE_BYTES, Manifest, Writer};

/// Maximum number of attempts to copy the log. For example, a trim may delete entries that are not
/// copied yet, and the copy must then restart from the log's new first entry.
const ATTEMPTS: usize = 3;
/// Timeout for storing the CA certificates in the log. It is long enough to connect to the leader
/// and commit an entry, at a round-trip time of 600 ms.
const AUTHORITIES_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of rounds in a backup. Each round copies the log and then its snapshots. Another
/// round is needed only if a snapshot is replaced just before the backup opens it, or a node is
/// lost.
const ROUNDS: usize = 8;
/// Number of snapshots that a backup downloads concurrently. A higher number opens each snapshot
/// sooner, which leaves less time for an application to replace it. Must not exceed 12, a node's
/// limit per client.
const BODIES_AT_ONCE: usize = 8;
const PIECE_BYTES: usize = 256 << 10;
/// Number of chunks of an archive file that are requested at once.
const CHUNKS_AT_ONCE: usize = 4;
const SHOW_EVERY: Duration = Duration::from_millis(100);

/// Copies a running cluster into a backup. Its methods write and sync files on the calling thread.
pub struct Copier<'a> {
    /// A client with the role admin.
    pub client: &'a Client,
    /// The only node to copy from; `None` for any.
    pub node: Option<&'a str>,
    /// Receives progress reports and messages for the user.
    pub observer: &'a dyn Observer,
}

impl Copier<'_> {
    /// Asks the leader to store its CA certificates in the log, so that the backup includes them.
    /// Best effort: a backup must also work without a leader, and on a full disk.
    pub async fn store_authorities(&self) {
        let _ = tokio::time::timeout(AUTHORITIES_TIMEOUT, self.client.run(&StoreAuthorities)).await;
    }

    /// Makes a new backup in `dir`. Starts over if the cluster trims entries that are not copied
    /// yet.
    pub async fn create(&self, dir: &Path) -> Result<Manifest, CopyError> {
        self.retrying(&[ErrorCode::Trimmed], async || self.create_once(dir).await).await
    }

    async fn create_once(&self, dir: &Path) -> Result<Manifest, CopyError> {
        let stream = self.client.backup(self.node).await?;
        let writer = Writer::create(dir, stream.head().cluster, stream.checkpoint(), FILE_BYTES)?;
        self.complete(stream, writer).await
    }

    /// Runs `work`, and retries it while it fails with an error code in `codes`. Makes at most
    /// [`ATTEMPTS`] attempts.
    async fn retrying<T>(
        &self,
        codes: &[ErrorCode],
        mut work: impl AsyncFnMut() -> Result<T, CopyError>,
    ) -> Result<T, CopyError> {
        for _ in 1..ATTEMPTS {
            match work().await {
                Err(error) if codes.contains(&error.code()) => self.observer.note(&format!("{error}; trying again")),
                done => return done,
            }
        }
        work().await
    }

    /// Copies the entries, named snapshots and state machine snapshot that the backup still lacks,
    /// and finishes the backup.
    pub async fn complete(&self, mut stream: BackupStream, mut writer: Writer) -> Result<Manifest, CopyError> {
        let mut has_state = false;
        for _ in 0..ROUNDS {
            self.copy_entries(&mut stream, &mut writer).await?;
            let has_archive = self.copy_archive(stream.source(), &mut writer).await?;
            if has_archive && self.copy_snapshots(&mut writer).await? {
                if !has_state {
                    let codes = [ErrorCode::Unavailable, ErrorCode::Damaged];
                    let source = stream.source().map(str::to_owned);
                    let copy = async || self.copy_newest_state(source.as_deref(), &mut writer).await;
                    self.retrying(&codes, copy).await?;
                    has_state = true;
                }
                // A state machine snapshot that was saved during the copy may be ahead of the
                // copied log. The backup is complete only when the copied log has caught up with
                // that snapshot.
                if writer.reaches_state() {
                    let head = stream.head();
                    return Ok(writer.finish(head.last, head.first_offset, head.next_offset)?);
                }
            }

            // A snapshot or an archive file was replaced during the copy. Ask for the newer log
            // entries, so that the next round of copying learns of the replacement.
            stream.extend().await?;
        }

        if let Some(file) = writer.wanted_archive()?.first() {
            let message = format!(
                "no node that answers has {} intact; see `graven doctor`, or `graven bucket verify`",
                file.id.name()
            );
            return Err(Failure::refused(ErrorCode::Unavailable, message).into());
        }
        let message = "snapshots are replaced faster than they are copied; the unfinished backup was removed, try again when fewer are stored";
        Err(Failure::refused(ErrorCode::Unavailable, message).into())
    }

    /// Writes the remaining log entries of `stream` to the backup.
    async fn copy_entries(&self, stream: &mut BackupStream, writer: &mut Writer) -> Result<(), CopyError> {
        let first = writer.at().index + 1;
        let last = stream.head().last;
        let show = self.observer.begin(Part::Entries, (last + 1).saturating_sub(first));
        while let Some(frame) = stream.next().await {
            for notice in stream.take_notices() {
                self.observer.note(&notice);
            }
            let frame = frame?;
            writer.push(&frame)?;
            show(Copied { entries: frame.header().index + 1 - first, bytes: writer.bytes() });
        }
        Ok(())
    }

    /// Copies the archive files that the backup lacks. Returns `false` if a file is gone from all
    /// nodes. The node `source`, which sent the log, is asked first, because that node does not
    /// delete its files during the backup.
    async fn copy_archive(&self, source: Option<&str>, writer: &mut Writer) -> Result<bool, CopyError> {
        let wanted = writer.wanted_archive()?;
        if wanted.is_empty() {
            return Ok(true);
        }

        let client = self.client;
        let reachable =
            async || client.status().await.nodes.into_iter().filter(|node| node.reachable).map(|node| node.name);
        let mut nodes: Vec<_> =
            if let Some(node) = self.node { vec![node.to_owned()] } else { reachable().await.collect() };
        nodes.sort_by_key(|node| Some(node.as_str()) != source);

        let show = self.observer.begin(Part::Archive, wanted.iter().map(|file| file.bytes).sum());
        let mut copied = Copied::default();
        for file in &wanted {
            let fetch = async |range: std::ops::Range<u64>, crc: u32| {
                let request =
                    ArchiveRange { serial: file.id.serial, crc: file.id.crc, from: range.start, to: range.end };
                let mut fault = None;
                for node in &nodes {
                    match client.run_at(node, &request).await.map_err(RequestError::into_failure) {
                        Ok(Some(bytes)) if crc32fast::hash(&bytes) == crc => return Ok(bytes),
                        Err(failure) if failure.details.contains_key("bucket") => fault = Some(failure),
                        _ => {}
                    }
                }
                Err(fault)
            };
            let whole = async {
                let root = if let Some((range, crc)) = file.root() { fetch(range, crc).await? } else { Vec::new() };
                let chunks = stream::iter(checked_chunks(file, &root).ok_or(None)?)
                    .map(|(range, crc)| fetch(range, crc))
                    .buffered(CHUNKS_AT_ONCE);
                let mut chunks: Vec<_> = chunks.try_collect().await?;
                chunks.push(root);
                Ok::<_, Option<Failure>>(chunks)
            };
            let chunks = match whole.await {
                Ok(chunks) => chunks,
                Err(None) => return Ok(false),
                Err(Some(fault)) => return Err(fault.into()),
            };

            writer.keep_archive(file.id, &chunks.concat())?;
            copied.bytes += file.bytes;
            show(copied);
        }
        Ok(true)
    }

    /// Copies the named snapshots that the backup lacks. Returns `false` if any of them has been
    /// replaced by a newer version and is gone from all nodes.
    async fn copy_snapshots(&self, writer: &mut Writer) -> Result<bool, CopyError> {
        let wanted = writer.wanted()?;
        let dir = writer.dir().to_owned();
        let show = self.observer.begin(Part::Snapshots, wanted.iter().map(|(_, meta)| meta.bytes).sum());
        let shown = Cell::new(0);
        let mut has_all = true;

        let copies = wanted.iter().map(|(name, meta)| self.copy_snapshot(&dir, name, meta, &shown));
        let mut copies = stream::iter(copies).buffer_unordered(BODIES_AT_ONCE);
        loop {
            match with_progress(&show, &shown, copies.next()).await {
                Some(Ok(body)) => writer.keep(body)?,
                Some(Err(error)) if error.code() == ErrorCode::Conflict => has_all = false,
                Some(Err(other)) => return Err(other),
                None => return Ok(has_all),
            }
        }
    }

    async fn copy_snapshot(
        &self,
        dir: &Path,
        name: &str,
        meta: &SnapshotMeta,
        shown: &Cell<u64>,
    ) -> Result<BodyFile, CopyError> {
        let SnapshotMeta { id, offset, bytes, digest, timestamp_ms } = *meta;
        // The log stores a snapshot's digest in a 128-bit field, of which only 64 bits are used.
        let digest = digest as u64;
        let info = SnapshotInfo { name: name.to_owned(), id, offset, bytes, digest, timestamp: timestamp_ms };
        let file = BodyFile::create(dir, &info.name, meta)?;
        download(file, self.client.read_snapshot(info, self.node), shown).await
    }

    /// Copies the newest snapshot of the embedded state machine, if there is one. The backup needs
    /// this snapshot because the records that the snapshot covers may be trimmed from the log.
    async fn copy_newest_state(&self, source: Option<&str>, writer: &mut Writer) -> Result<(), CopyError> {
        let found = self.find_state(source, writer.begins_at()).await?;
        if found.is_none() && writer.lacks_state() {
            let message = "the log is trimmed, and no node that answers has a state of its machine; start the \
                embedding program on a member, or give the state up with `graven member forget-machine`";
            return Err(Failure::refused(ErrorCode::Unavailable, message).into());
        }
        let Some((info, reader)) = found.filter(|(info, _)| !writer.has_state(info.offset)) else { return Ok(()) };

        let shown = Cell::new(0);
        let show = self.observer.begin(Part::Snapshots, info.bytes);
        let SnapshotInfo { name, id, offset, bytes, digest, timestamp: timestamp_ms } = info;
        let meta = SnapshotMeta { id, offset, bytes, digest: u128::from(digest), timestamp_ms };
        let file = BodyFile::create(writer.dir(), &name, &meta)?;
        let copied = with_progress(&show, &shown, download(file, reader, &shown)).await?;
        Ok(writer.keep(copied)?)
    }

    /// Whether an embedded state machine has saved a state of at least one record. Such a cluster
    /// trims its log by itself. The node `source` is asked first.
    pub async fn has_saved_state(&self, source: Option<&str>) -> Result<bool, CopyError> {
        Ok(self.find_state(source, 1).await?.is_some())
    }

    /// Opens a state that reaches `min_offset`. `None` if nothing is trimmed, or if no member that
    /// answers runs a state machine.
    ///
    /// The node `source`, which sent the log, is asked first. A state machine with its own database
    /// writes a snapshot only on request, and asking one node spares the others that work. While
    /// `source` writes the snapshot, it retains the log entries that this backup needs.
    async fn find_state(
        &self,
        source: Option<&str>,
        min_offset: u64,
    ) -> Result<Option<(SnapshotInfo, SnapshotReader)>, CopyError> {
        let Copier { client, node, .. } = *self;
        let first_failure = match client.own_state(node.or(source), min_offset).await {
            Ok(Some(found)) => return Ok(Some(found)),
            Ok(None) if node.is_some() && min_offset == 0 => return Ok(None),
            Err(failure) if node.is_some() => return Err(failure.into()),
            Ok(None) => None,
            Err(failure) => Some(failure),
        };

        // The first node may be a plain daemon, or may still be fetching the state. Ask every
        // member. The status tells the client of the members that its configuration lacks.
        if min_offset > 0 {
            client.status().await;
        }
        let found = client.own_state(None, min_offset).await;

        // If the first node could not write its state, that is the cause to report.
        match first_failure.filter(|failure| failure.code() == ErrorCode::Internal) {
            Some(failure) if !matches!(found, Ok(Some(_))) => Err(failure.into()),
            _ => Ok(found?),
        }
    }
}

/// Runs `work`, and periodically passes its progress to `show`. `work` counts the bytes that it has
/// copied in `shown`.
async fn with_progress<T>(show: &ShowProgress, shown: &Cell<u64>, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            () = tokio::time::sleep(SHOW_EVERY) => show(Copied { entries: 0, bytes: shown.get() }),
        }
    }
}

async fn download(mut file: BodyFile, mut reader: SnapshotReader, shown: &Cell<u64>) -> Result<BodyFile, CopyError> {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let count = reader.read(&mut piece).await.map_err(|cause| not_copied(&file, &cause))?;
        if count == 0 {
            return Ok(file);
        }
        file.write(&piece[..count])?;
        shown.set(shown.get() + count as u64);
    }
}

fn not_copied(file: &BodyFile, cause: &std::io::Error) -> Failure {
    let mut failure = match cause.get_ref().and_then(|inner| inner.downcast_ref::<Failure>()) {
        Some(failure) => failure.clone(),
        None => Failure::refused(ErrorCode::Internal, format!("cannot read the snapshot: {cause}")),
    };
    if failure.code != ErrorCode::Conflict {
        failure.message = format!("{} was not copied: {}", file.title(), failure.message);
    }
    failure
}

/// Receives progress reports and messages from a [`Copier`].
pub trait Observer {
    /// Receives a message for the user, such as the cause of a retry.
    fn note(&self, message: &str);

    /// Begins to show the progress of `part`. `total` counts entries for [`Part::Entries`], and
    /// bytes otherwise. The result is dropped when the part ends.
    fn begin(&self, part: Part, total: u64) -> ShowProgress;
}

/// A callback that shows the progress of one [`Part`] of a backup: the log entries, the archive or
/// the snapshots.
pub type ShowProgress = Box<dyn Fn(Copied)>;

/// A part of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after their content")]
pub enum Part {
    Entries,
    Archive,
    Snapshots,
}

/// How much of a [`Part`] is copied.
#[derive(Debug, Clone, Copy, Default)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Copied {
    pub entries: u64,
    pub bytes: u64,
}

/// Why a running cluster was not copied into a backup.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The cluster did not deliver a part of the backup.
    #[error(transparent)]
    Cluster(#[from] Failure),
    /// The backup could not be written.
    #[error(transparent)]
    Backup(#[from] BackupError),
}

impl CopyError {
    /// The error code that decides whether the copy is retried.
    fn code(&self) -> ErrorCode {
        match self {
            CopyError::Cluster(failure) => failure.code,
            CopyError::Backup(BackupError::Damaged { .. } | BackupError::Source(_)) => ErrorCode::Damaged,
            CopyError::Backup(_) => ErrorCode::Internal,
        }
    }
}

impl From<RequestError> for CopyError {
    fn from(error: RequestError) -> CopyError {
        CopyError::Cluster(error.into_failure())
    }
}
