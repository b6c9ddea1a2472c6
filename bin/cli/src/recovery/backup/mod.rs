//! `graven backup`: copies the log and the snapshots of a running cluster into a directory, and
//! verifies backups.

pub(crate) mod trial;

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures_util::future::join_all;
use graven_net::client::Client;
use graven_net::task;
use graven_node::backup;
use graven_node::backup::copy::{Copied, Copier, Observer, Part, ShowProgress};
use graven_node::backup::{BackupError, CopyError, FILE_BYTES, Manifest, SnapshotFile, Writer};
use graven_protocol::archive::ArchiveRange;
use graven_protocol::inventory::rebuilds_machine;
use graven_replica::LogOffset;
use graven_replica::features::replay::ReplayedState;
use graven_snapshot::Checkpoint;
use serde_json::{Value, json};

use crate::Global;
use crate::context::{self, Signals, quoted};
use crate::error::{CliResult, ErrorCode, Failure};
use crate::out::{note, print_done};
use crate::progress::{BYTES, Progress};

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
    /// Update an existing backup with the data that is new since it was made
    #[arg(long, conflicts_with = "verify")]
    update: bool,
    /// Copy from this node instead of any
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
}

impl Backup {
    pub(crate) fn run(&self, global: &Global) -> CliResult {
        if self.dir.to_str().is_some_and(|dir| dir.starts_with("s3://")) {
            let next = "for a bucket, see [bucket] in docs/operate/bucket.md, and `graven bucket verify`";
            return Err(Failure::usage(format!("a backup is a directory; {next}")));
        }
        if self.verify {
            let (backup, replayed) = verified(&self.dir, global)?;
            let manifest = backup.manifest().clone();
            note_missing_state(&backup, &replayed, global)?;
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

async fn make(args: &Backup, old: Option<(backup::Backup, ReplayedState)>, global: &Global) -> CliResult<Manifest> {
    let client = context::connect(global).await?;
    let copier = Copier { client: &client, node: args.node.as_deref(), observer: global };
    copier.store_authorities().await;

    if let Some((backup, replayed)) = old {
        update(&copier, args, &backup, replayed, global).await
    } else if args.is_for_stdout() {
        copy_to_stdout(&copier).await
    } else {
        copier.create(&args.dir).await.map_err(copy_failure)
    }
}

impl Observer for Global {
    fn note(&self, message: &str) {
        note(self, message);
    }

    fn begin(&self, part: Part, total: u64) -> ShowProgress {
        let template = if part == Part::Entries { "{bar:30} {percent} % {msg} {elapsed}" } else { BYTES };
        let bar = Progress::new(self, total, template);
        Box::new(move |copied: Copied| match part {
            Part::Entries => bar.show(copied.entries, indicatif::HumanBytes(copied.bytes)),
            Part::Archive => bar.show(copied.bytes, "archive"),
            Part::Snapshots => bar.show(copied.bytes, "snapshots"),
        })
    }
}

/// Writes a backup to stdout as a tar archive. Never retries, because written output cannot be
/// taken back.
async fn copy_to_stdout(copier: &Copier<'_>) -> CliResult<Manifest> {
    let stream = copier.client.backup(copier.node).await?;
    let dir = std::env::temp_dir().join(format!("{STAGING}{:016x}", rand::random::<u64>()));
    let mut writer = Writer::create(&dir, stream.head().cluster, stream.checkpoint(), FILE_BYTES).map_err(failure)?;
    writer.pass_to(tar_to_stdout(copier.client.clone(), copier.node.map(str::to_owned))).map_err(failure)?;
    copier.complete(stream, writer).await.map_err(copy_failure)
}

/// Name prefix of the temporary directory in which `backup -` stages each file before it writes the
/// file to stdout.
const STAGING: &str = "graven-backup-";

/// Returns a callback that adds each finished file to a tar archive on stdout. The manifest is the
/// last file.
fn tar_to_stdout(client: Client, node: Option<String>) -> impl FnMut(&str, &Path) -> io::Result<()> {
    let mut archive = tar::Builder::new(io::stdout());
    move |name, path| {
        let holding = task::spawn(keep_files_pinned(client.clone(), node.clone()));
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
async fn keep_files_pinned(client: Client, node: Option<String>) {
    let nodes = node.map_or_else(|| client.nodes(), |node| vec![node]);
    let nothing = ArchiveRange { serial: 0, crc: 0, from: 0, to: 0 };
    for _ in 0..HOLD_RENEWALS {
        tokio::time::sleep(HOLD_EVERY).await;
        // Best effort: a node may be down.
        let _ =
            tokio::time::timeout(HOLD_TIMEOUT, join_all(nodes.iter().map(|node| client.run_at(node, &nothing)))).await;
    }
}

const HOLD_EVERY: Duration = Duration::from_secs(1);
/// Timeout for one round of the requests that pin the nodes' files during a backup. It allows for
/// connecting to a distant node, but ends before the pins on the other nodes expire.
const HOLD_TIMEOUT: Duration = Duration::from_millis(2500);
/// Maximum number of times that a backup renews its pin on the nodes' files, which covers about
/// half an hour. After that, a stalled reader of stdout no longer keeps the nodes from freeing disk
/// space.
const HOLD_RENEWALS: u32 = 1800;

async fn update(
    copier: &Copier<'_>,
    args: &Backup,
    old: &backup::Backup,
    replayed: ReplayedState,
    global: &Global,
) -> CliResult<Manifest> {
    let mut stream = copier.client.backup(copier.node).await?;
    let backup_cluster = old.manifest().cluster_id;
    let live_cluster = stream.head().cluster;
    if backup_cluster != live_cluster {
        return Err(Failure::usage(format!(
            "{} is a backup of cluster {backup_cluster:032x}, this is {live_cluster:032x}; a restored cluster has \
            a new id, so move that backup away, and make a new one without --update",
            quoted(&args.dir)
        )));
    }

    let mut writer = Writer::update(old, replayed, FILE_BYTES).map_err(failure)?;
    let at = *writer.at();
    let has_moved_on = stream.head().first > at.index + 1;
    let mut earlier = if has_moved_on {
        writer.begin_anew(old, stream.checkpoint(), LogOffset(stream.head().first_offset)).map_err(failure)?
    } else {
        None
    };
    if has_moved_on && earlier.is_none() && copier.has_saved_state(stream.source()).await.map_err(copy_failure)? {
        earlier = Some(writer.start_over(old, stream.checkpoint()).map_err(failure)?);
    }
    if earlier.is_none() {
        let base = Checkpoint::decode(stream.checkpoint()).map(|checkpoint| checkpoint.base);
        let is_other_base = base.is_ok_and(|base| base.index == at.index && base.chain != at.chain);
        if is_other_base || !stream.continue_after(at.index, at.chain).await? {
            let what = format!("{} has entries that the cluster's history lacks", quoted(&args.dir));
            let message = format!("{what}, as after a return to a cold copy; move it away, and make a new backup");
            return Err(Failure::new(ErrorCode::Conflict, message));
        }
    }

    let manifest = copier.complete(stream, writer).await.map_err(copy_failure)?;
    if let Some(earlier) = earlier {
        let moved = format!("the earlier backup is now in {}", quoted(&earlier));
        note(global, format_args!("the log had moved beyond the end of the backup, which begins anew; {moved}"));
    }
    Ok(manifest)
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
        count => format!("{}, {first_offset}..{}", crate::out::records(count), next_offset - 1),
    };
    let names: Vec<&str> = manifest.snapshots.iter().map(|file| file.snapshot.as_str()).collect();
    let snapshots = if names.is_empty() { String::new() } else { format!(", the snapshots {}", names.join(", ")) };
    let state_file = manifest.state.as_ref().map_or(String::new(), |file| format!(", {}", file.title()));
    format!("{records}{snapshots}{state_file}, {bytes} bytes, of cluster {cluster_id:032x}")
}

/// Tells the user if `backup` cannot restore an embedded state machine. Says nothing about a backup
/// with streams or an archive, which only daemons have.
pub(crate) fn note_missing_state(backup: &backup::Backup, replayed: &ReplayedState, global: &Global) -> CliResult {
    let manifest = backup.manifest();
    if global.json || manifest.archive.is_some() || replayed.streams().committed_last_id() > 0 {
        return Ok(());
    }

    let front = backup.checkpoint().map_err(failure)?.map_or(0, |checkpoint| checkpoint.base.next_offset);
    if !rebuilds_machine(manifest.state.as_ref().map(|file| file.offset), front) {
        let effect = "it suits `graven start`, but cannot restore an embedded state machine";
        note(global, format_args!("the backup begins at offset {front} and has no saved state; {effect}"));
    }
    Ok(())
}

/// Warns the user that the backup lacks the snapshots in `names`, unless the list is empty.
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

fn copy_failure(error: CopyError) -> Failure {
    match error {
        CopyError::Cluster(cause) => cause.into(),
        CopyError::Backup(cause) => failure(cause),
    }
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
