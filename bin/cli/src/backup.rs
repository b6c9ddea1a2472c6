//! `graven backup`: copies the log and the snapshots of a running cluster into a directory, and
//! verifies backups.

use std::cell::Cell;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt as _, stream};
use graven_net::client::{BackupStream, Client, RequestError, SnapshotInfo, SnapshotReader};
use graven_net::task;
use graven_node::backup;
use graven_node::backup::{BackupError, BodyFile, FILE_BYTES, Manifest, SnapshotFile, Writer};
use graven_protocol::archive::ArchiveRange;
use graven_protocol::receipts::StoreAuthorities;
use graven_replica::archive::file::checked_chunks;
use graven_replica::disk::replay::ReplayedState;
use graven_replica::snapshots::table::SnapshotMeta;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;

use super::context::{self, Signals, quoted};
use super::error::{CliResult, ErrorCode, Failure};
use super::out::{note, print_done};
use super::progress::{BYTES, Progress};
use super::{Global, trial};
use crate::snapshots::read_failed;

/// Back up the log and the snapshots of a running cluster, or verify a backup
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  graven backup /backup/2026-11-25\n  graven backup --update /backup/2026-11-25\n  graven backup --verify /backup/2026-11-25\n  graven backup - | ssh host 'cat > backup.tar'\n\nThe backup holds all records that were acknowledged before it began, the named snapshots, and the newest saved state of embedded state machines. Appends continue meanwhile. It needs an admin's certificate, because it also contains sessions and trimmed records. `graven restore` creates a new cluster from it."
)]
pub(crate) struct Backup {
    /// The directory of the backup, new or empty; `-` writes a tar archive to stdout
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Check every byte of an existing backup, and start a node from a copy; needs no cluster
    #[arg(long, conflicts_with = "node")]
    verify: bool,
    /// Add to an existing backup what is new
    #[arg(long, conflicts_with = "verify")]
    update: bool,
    /// Copy from this node instead of any
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

impl Backup {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        if self.dir.to_str().is_some_and(|dir| dir.starts_with("s3://")) {
            let next = "for a bucket, see [bucket] in docs/bucket.md, and `graven bucket verify`";
            return Err(Failure::usage(format!("a backup is a directory; {next}")));
        }
        if self.verify {
            let (backup, replayed) = verified(&self.dir, global)?;
            let manifest = backup.manifest().clone();
            trial::run(&backup, replayed, global)?;
            return print_summary(&self.dir, &manifest, "is complete and undamaged", global);
        }

        // With --update, lock the backup directory before reading it, and hold the lock until the
        // command ends.
        let _lock = if self.update { Some(backup::lock(&self.dir).map_err(failure)?) } else { None };
        let old = if self.update { Some(verified(&self.dir, global)?) } else { None };
        let manifest = context::block_on(global, async {
            let mut signals = Signals::install()?;
            // A signal drops the `make` future, which removes the unfinished backup.
            tokio::select! {
                made = make(self, old, global) => made,
                () = signals.recv() => {
                    let left = if self.update { "backup is as it was" } else { "unfinished backup was removed" };
                    Err(Failure::new(ErrorCode::Unavailable, format!("interrupted; the {left}")))
                }
            }
        })?;

        if self.is_for_stdout() {
            note(global, format_args!("the backup is complete: {}", contents(&manifest)));
        } else {
            print_summary(&self.dir, &manifest, "is complete", global)?;
        }
        Ok(())
    }

    fn is_for_stdout(&self) -> bool {
        self.dir.as_os_str() == "-"
    }
}

pub(crate) fn verified(dir: &Path, global: &Global) -> CliResult<(backup::Backup, ReplayedState)> {
    let backup = backup::Backup::open(dir).map_err(failure)?;
    let bar = Progress::new(global, backup.manifest().bytes, BYTES);
    let replayed = backup.verify(|bytes| bar.show(bytes, "verified")).map_err(failure)?;
    Ok((backup, replayed))
}

/// Maximum number of attempts to copy the log. For example, a trim may delete entries that are not
/// copied yet, and the copy must then restart from the log's new first entry.
const ATTEMPTS: usize = 3;
/// Long enough to dial the leader and commit an entry, at round trips of 600 ms.
const AUTHORITIES_TIMEOUT: Duration = Duration::from_secs(3);

async fn make(args: &Backup, old: Option<(backup::Backup, ReplayedState)>, global: &Global) -> CliResult<Manifest> {
    let client = context::connect(global).await?;
    // Try to store the certificate authorities in the log. Best effort: a backup must also work
    // without a leader, on a full disk, and with nodes of earlier versions.
    let _ = tokio::time::timeout(AUTHORITIES_TIMEOUT, client.run(&StoreAuthorities)).await;
    if let Some((backup, replayed)) = old {
        return update(&client, args, &backup, replayed, global).await;
    }

    // A backup to stdout is never retried, because written output cannot be taken back.
    let codes: &[ErrorCode] = if args.is_for_stdout() { &[] } else { &[ErrorCode::Trimmed] };
    retrying(codes, global, async || copy(&client, args, global).await).await
}

/// Runs `work` up to [`ATTEMPTS`] times, as long as it fails with one of these codes.
async fn retrying<T>(
    codes: &[ErrorCode],
    global: &Global,
    mut work: impl AsyncFnMut() -> CliResult<T>,
) -> CliResult<T> {
    for _ in 1..ATTEMPTS {
        match work().await {
            Err(Failure::Error(error)) if codes.contains(&error.code) => {
                note(global, format_args!("{}; trying again", error.message));
            }
            done => return done,
        }
    }
    work().await
}

async fn copy(client: &Client, args: &Backup, global: &Global) -> CliResult<Manifest> {
    let stream = client.backup(args.node.as_deref()).await?;
    let create = |dir: &Path| Writer::create(dir, stream.head().cluster, stream.checkpoint(), FILE_BYTES);
    let writer = if args.is_for_stdout() {
        let dir = std::env::temp_dir().join(format!("{STAGING}{:016x}", rand::random::<u64>()));
        let mut writer = create(&dir).map_err(failure)?;
        writer.pass_to(tar_to_stdout(client.clone(), args.node.clone())).map_err(failure)?;
        writer
    } else {
        create(&args.dir).map_err(failure)?
    };
    complete(client, args, stream, writer, global).await
}

/// Name prefix of the temporary directory in which `backup -` stages each file before it writes the
/// file to stdout.
const STAGING: &str = "graven-backup-";

/// Returns a callback that adds each finished file to a tar archive on stdout. The manifest is the
/// last file.
fn tar_to_stdout(client: Client, node: Option<String>) -> impl FnMut(&str, &Path) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::stdout());
    move |name, path| {
        let holding = task::spawn(hold_log(client.clone(), node.clone()));
        let written = archive.append_path_with_name(path, name);
        holding.abort();
        written?;
        if name == backup::MANIFEST {
            archive.finish()?;
        }
        archive.get_mut().flush()
    }
}

/// Keeps `node`, or all nodes, from deleting files that the backup still needs while stdout is
/// blocked. Works by repeatedly requesting archive data, because each request pins the node's files
/// for a few seconds.
async fn hold_log(client: Client, node: Option<String>) {
    let nodes = node.map_or_else(|| client.nodes(), |node| vec![node]);
    let nothing = ArchiveRange { serial: 0, crc: 0, from: 0, to: 0 };
    for _ in 0..HOLD_RENEWALS {
        tokio::time::sleep(HOLD_EVERY).await;
        // Best effort: a node may be down, or too old to have an archive.
        let _ =
            tokio::time::timeout(HOLD_TIMEOUT, join_all(nodes.iter().map(|node| client.run_at(node, &nothing)))).await;
    }
}

const HOLD_EVERY: Duration = Duration::from_secs(1);
/// Long enough to dial a distant node, and short enough to renew the other nodes' pins in time.
const HOLD_TIMEOUT: Duration = Duration::from_millis(2500);
/// Maximum number of times that a backup renews its pin on the nodes' files, which covers about
/// half an hour. After that, a stalled reader of stdout no longer keeps the nodes from freeing disk
/// space.
const HOLD_RENEWALS: u32 = 1800;

async fn update(
    client: &Client,
    args: &Backup,
    old: &backup::Backup,
    replayed: ReplayedState,
    global: &Global,
) -> CliResult<Manifest> {
    let mut stream = client.backup(args.node.as_deref()).await?;
    let backup_cluster = old.manifest().cluster_id;
    let live_cluster = stream.head().cluster;
    if backup_cluster != live_cluster {
        return Err(Failure::usage(format!(
            "{} is a backup of cluster {backup_cluster:032x}, this is {live_cluster:032x}",
            quoted(&args.dir)
        )));
    }

    let mut writer = Writer::update(old, replayed, FILE_BYTES).map_err(failure)?;
    let at = *writer.at();
    let has_moved_on = stream.head().first > at.index + 1;
    let earlier = if has_moved_on {
        writer.begin_anew(old, stream.checkpoint(), stream.head().first_offset).map_err(failure)?
    } else {
        None
    };
    if earlier.is_none() {
        stream.skip_to(at.index + 1, at.chain)?;
    }

    let manifest = complete(client, args, stream, writer, global).await?;
    if let Some(earlier) = earlier {
        let moved = format!("the earlier backup is now in {}", quoted(&earlier));
        note(global, format_args!("the log had moved beyond the end of the backup, which begins anew; {moved}"));
    }
    Ok(manifest)
}

/// Copies the entries, named snapshots and state machine snapshot that the backup still lacks, and
/// finishes the backup.
async fn complete(
    client: &Client,
    args: &Backup,
    mut stream: BackupStream,
    mut writer: Writer,
    global: &Global,
) -> CliResult<Manifest> {
    let node = args.node.as_deref();
    let mut has_state = false;
    for _ in 0..ROUNDS {
        copy_entries(&mut stream, &mut writer, global).await?;
        let has_archive = copy_archive(client, node, stream.source(), &mut writer, global).await?;
        if has_archive && copy_snapshots(client, node, &mut writer, global).await? {
            if !has_state {
                let codes = [ErrorCode::Unavailable, ErrorCode::Damaged];
                let source = stream.source().map(str::to_owned);
                let copy = async || copy_newest_state(client, node, source.as_deref(), &mut writer, global).await;
                retrying(&codes, global, copy).await?;
                has_state = true;
            }
            // A state machine snapshot that was saved during the copy may be ahead of the copied
            // log. The backup is complete only when the copied log has caught up with that
            // snapshot.
            if writer.reaches_state() {
                let head = stream.head();
                return writer.finish(head.last, head.first_offset, head.next_offset).map_err(failure);
            }
        }

        // A snapshot or an archive file was replaced during the copy. Extends the log stream, so
        // that the next round of copying learns of the replacement.
        stream.extend().await?;
    }

    if let Some(file) = writer.wanted_archive().map_err(failure)?.first() {
        let message = format!(
            "no node that answers has {} intact; see `graven doctor`, or `graven bucket verify`",
            file.id.name()
        );
        return Err(Failure::new(ErrorCode::Unavailable, message));
    }
    let message = "snapshots are replaced faster than they are copied; the unfinished backup was removed, try again when fewer are stored";
    Err(Failure::new(ErrorCode::Unavailable, message))
}

/// Writes the remaining log entries of `stream` to the backup.
async fn copy_entries(stream: &mut BackupStream, writer: &mut Writer, global: &Global) -> CliResult {
    let first = writer.at().index + 1;
    let last = stream.head().last;
    let bar = Progress::new(global, (last + 1).saturating_sub(first), "{bar:30} {percent} % {msg} {elapsed}");
    while let Some(frame) = stream.next().await {
        for notice in stream.take_notices() {
            note(global, notice);
        }
        let frame = frame?;
        writer.push(&frame).map_err(failure)?;
        bar.show(frame.header().index + 1 - first, indicatif::HumanBytes(writer.bytes()));
    }
    Ok(())
}

/// Maximum number of rounds of copying the log and then its snapshots. Another round is needed only
/// if a snapshot is replaced just before the backup opens it, or a node is lost.
const ROUNDS: usize = 8;
/// Number of snapshots that a backup downloads concurrently. Opening the snapshots early keeps them
/// from being replaced during the backup. The number must not exceed 12, which is a node's limit
/// per client.
const BODIES_AT_ONCE: usize = 8;
const PIECE_BYTES: usize = 256 << 10;

/// Number of chunks of an archive file that are requested at once.
const CHUNKS_AT_ONCE: usize = 4;

/// Copies the archive files that the backup lacks. Returns `false` if a file is gone from all
/// nodes. The node `source`, which sent the log, is asked first, because that node does not delete
/// its files during the backup.
async fn copy_archive(
    client: &Client,
    node: Option<&str>,
    source: Option<&str>,
    writer: &mut Writer,
    global: &Global,
) -> CliResult<bool> {
    let wanted = writer.wanted_archive().map_err(failure)?;
    if wanted.is_empty() {
        return Ok(true);
    }

    let reachable =
        async || client.status().await.nodes.into_iter().filter(|node| node.reachable).map(|node| node.name);
    let mut nodes: Vec<_> = if let Some(node) = node { vec![node.to_owned()] } else { reachable().await.collect() };
    nodes.sort_by_key(|node| Some(node.as_str()) != source);

    let bar = Progress::new(global, wanted.iter().map(|file| file.bytes).sum::<u64>(), BYTES);
    let mut copied = 0;
    for file in &wanted {
        let fetch = async |range: std::ops::Range<u64>, crc: u32| {
            let request = ArchiveRange { serial: file.id.serial, crc: file.id.crc, from: range.start, to: range.end };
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
            Ok::<_, Option<graven_protocol::Failure>>(chunks)
        };
        let chunks = match whole.await {
            Ok(chunks) => chunks,
            Err(None) => return Ok(false),
            Err(Some(fault)) => return Err(Failure::from(fault)),
        };

        writer.keep_archive(file.id, &chunks.concat()).map_err(failure)?;
        copied += file.bytes;
        bar.show(copied, "archive");
    }
    Ok(true)
}

/// Copies the named snapshots that the backup lacks. Returns `false` if any of them has been
/// replaced by a newer version and is gone from all nodes.
async fn copy_snapshots(client: &Client, node: Option<&str>, writer: &mut Writer, global: &Global) -> CliResult<bool> {
    let wanted = writer.wanted().map_err(failure)?;
    let dir = writer.dir().to_owned();
    let size = wanted.iter().map(|(_, meta)| meta.bytes).sum::<u64>();
    let bar = Progress::new(global, size, BYTES);
    let shown = Cell::new(0);
    let mut has_all = true;

    let copies = wanted.iter().map(|(name, meta)| copy_snapshot(client, node, &dir, name, meta, &shown));
    let mut copies = stream::iter(copies).buffer_unordered(BODIES_AT_ONCE);
    loop {
        match with_progress(&bar, &shown, copies.next()).await {
            Some(Ok(body)) => writer.keep(body).map_err(failure)?,
            Some(Err(Failure::Error(error))) if error.code == ErrorCode::Conflict => has_all = false,
            Some(Err(other)) => return Err(other),
            None => return Ok(has_all),
        }
    }
}

/// Copies the newest snapshot of the embedded state machine, if there is one. The backup needs this
/// snapshot because the records that the snapshot covers may be trimmed from the log.
///
/// Asks `source`, which has sent the log, first. So only one machine with its own store writes its
/// state, and that node keeps the log for this backup meanwhile.
async fn copy_newest_state(
    client: &Client,
    node: Option<&str>,
    source: Option<&str>,
    writer: &mut Writer,
    global: &Global,
) -> CliResult {
    let min_offset = writer.begins_at();
    let found = match client.own_state(node.or(source), min_offset).await {
        Ok(Some(found)) => Some(found),
        Ok(None) if node.is_some() && min_offset == 0 => None,
        Err(failure) if node.is_some() => return Err(failure.into()),
        // That node may have just installed a checkpoint, and not have the state yet.
        Ok(None) => client.own_state(None, min_offset).await?,
        Err(failure) => match client.own_state(None, min_offset).await? {
            // Members that are joining have no state either, which proves nothing.
            None if failure.code() == ErrorCode::Internal => return Err(failure.into()),
            found => found,
        },
    };
    let Some((info, reader)) = found.filter(|(info, _)| !writer.has_state(info.offset)) else { return Ok(()) };

    let shown = Cell::new(0);
    let bar = Progress::new(global, info.bytes, BYTES);
    let SnapshotInfo { name, id, offset, bytes, digest, timestamp: timestamp_ms } = info;
    let meta = SnapshotMeta { id, offset, bytes, digest: u128::from(digest), timestamp_ms };
    let file = BodyFile::create(writer.dir(), &name, &meta).map_err(failure)?;
    let copied = with_progress(&bar, &shown, download(file, reader, &shown)).await?;
    writer.keep(copied).map_err(failure)
}

/// Runs `work`, and updates the progress bar from `shown`, the counter in which `work` reports the
/// bytes copied.
async fn with_progress<T>(bar: &Progress, shown: &Cell<u64>, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            () = tokio::time::sleep(SHOW_EVERY) => bar.show(shown.get(), "snapshots"),
        }
    }
}

const SHOW_EVERY: Duration = Duration::from_millis(100);

async fn copy_snapshot(
    client: &Client,
    node: Option<&str>,
    dir: &Path,
    name: &str,
    meta: &SnapshotMeta,
    shown: &Cell<u64>,
) -> CliResult<BodyFile> {
    let SnapshotMeta { id, offset, bytes, digest, timestamp_ms } = *meta;
    // The log stores a snapshot's digest in a 128-bit field, of which only 64 bits are used.
    let digest = digest as u64;
    let info = SnapshotInfo { name: name.to_owned(), id, offset, bytes, digest, timestamp: timestamp_ms };
    let file = BodyFile::create(dir, &info.name, meta).map_err(failure)?;
    download(file, client.read_snapshot(info, node), shown).await
}

async fn download(mut file: BodyFile, mut reader: SnapshotReader, shown: &Cell<u64>) -> CliResult<BodyFile> {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        let count = reader.read(&mut piece).await.map_err(|cause| match read_failed(cause) {
            Failure::Error(mut error) if error.code != ErrorCode::Conflict => {
                error.message = format!("{} was not copied: {}", file.title(), error.message);
                Failure::Error(error)
            }
            other => other,
        })?;
        if count == 0 {
            return Ok(file);
        }
        file.write(&piece[..count]).map_err(failure)?;
        shown.set(shown.get() + count as u64);
    }
}

fn print_summary(dir: &Path, manifest: &Manifest, state: &str, global: &Global) -> CliResult {
    let contents = contents(manifest);
    print_done(global, &to_json(dir, manifest), format_args!("the backup in {} {state}: {contents}", quoted(dir)))?;
    if !global.json {
        note_skipped(&manifest.skipped_snapshots, global);
    }
    Ok(())
}

fn contents(manifest: &Manifest) -> String {
    let Manifest { first_offset, next_offset, bytes, cluster_id, .. } = manifest;
    let records = match manifest.records() {
        0 => format!("no records, the next one gets offset {next_offset}"),
        count => format!("{count} records, {first_offset}..{}", next_offset - 1),
    };
    let names: Vec<&str> = manifest.snapshots.iter().map(|file| file.snapshot.as_str()).collect();
    let snapshots = if names.is_empty() { String::new() } else { format!(", the snapshots {}", names.join(", ")) };
    let state_file = manifest.state.as_ref().map_or(String::new(), |file| format!(", {}", file.title()));
    format!("{records}{snapshots}{state_file}, {bytes} bytes, of cluster {cluster_id:032x}")
}

/// Warns the user of the named snapshots that a backup lacks, if there are any.
pub(crate) fn note_skipped(names: &[String], global: &Global) {
    let names = names.join(", ");
    if !names.is_empty() {
        note(
            global,
            format_args!("the backup does not contain these snapshots; store them again after a restore: {names}"),
        );
    }
}

pub(crate) fn to_json(dir: &Path, manifest: &Manifest) -> Value {
    let state = |file: &SnapshotFile| json!({"offset": file.offset, "bytes": file.bytes, "file": file.name});
    let snapshot = |file: &SnapshotFile| {
        let mut value = state(file);
        value["name"] = json!(file.snapshot);
        value
    };
    json!({
        "dir": dir.display().to_string(),
        "cluster_id": format!("{:032x}", manifest.cluster_id),
        "created_ms": manifest.created_ms,
        "first_index": manifest.first_index,
        "last_index": manifest.last_index,
        "first_offset": manifest.first_offset,
        "next_offset": manifest.next_offset,
        "records": manifest.records(),
        "bytes": manifest.bytes,
        "files": manifest.files().len() + 1,
        "archive_bytes": manifest.archive.as_ref().map_or(0, |list| list.bytes()),
        "snapshots": manifest.snapshots.iter().map(snapshot).collect::<Vec<_>>(),
        "state": manifest.state.as_ref().map(state),
        "skipped_snapshots": manifest.skipped_snapshots,
    })
}

/// Converts a backup error to a command error: exit status 2 for a request that the user can
/// correct, 6 for a damaged backup, 4 for a full disk.
pub(crate) fn failure(error: BackupError) -> Failure {
    let sentence = error.to_string();
    match error {
        BackupError::Damaged { damage, .. } => Failure::new(ErrorCode::Damaged, sentence)
            .with("file", damage.file)
            .with("from", damage.from)
            .with("to", damage.to),
        BackupError::Source(_) => Failure::new(ErrorCode::Damaged, sentence),
        BackupError::Output(cause) => Failure::io("write the backup to stdout", &cause),
        BackupError::Io { ref path, .. } if error.is_full() => {
            let is_staged = path.iter().any(|part| part.to_str().is_some_and(|part| part.starts_with(STAGING)));
            let next = if is_staged && path.starts_with(std::env::temp_dir()) {
                "each file is completed there before it goes to stdout; set TMPDIR to a directory with more space"
            } else {
                "what this run wrote was removed; choose a directory with more space"
            };
            let message = format!("the disk under {} is full; {next}", path.display());
            Failure::new(ErrorCode::DiskFull, message)
        }
        BackupError::Io { cause, .. } if cause.kind() != io::ErrorKind::NotADirectory => Failure::internal(sentence),
        _ => Failure::usage(sentence),
    }
}
