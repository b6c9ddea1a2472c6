//! Creates a new cluster from a backup.
//!
//! Every node gets the backup's checkpoint, with the new cluster's id, and its log entries
//! unchanged, so that records keep their offsets and timestamps. These new entries follow, the same
//! on all nodes:
//!
//! - a membership with the new nodes, which also voids the sessions;
//! - the list of the backup's archive files, which replaces the list in the restored entries;
//! - the removal of the members of consumer groups;
//! - the removal of snapshot names for which the backup has no file;
//! - the revocations of access tokens and the highest fencing token, if the backup has any from
//!   after the restore point.
//!
//! The nodes start from a checkpoint after these entries, so they replay no old entry and no old
//! membership. They also get the snapshots of applications and of an embedded state machine.
//!
//! The ids of the new nodes are higher than all ids of the old cluster. A node that is added later
//! replays the old memberships, which must not contain the id of a new node.
//!
//! All files are made in the staging directory of [`NewCluster`], and moved into the cluster's
//! directory when they are complete and durable. An error before that leaves no files. A killed
//! process leaves the staging directory, which the next run removes.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use graven_frame::Frame;
use graven_net::tls::Signer;
use graven_net::wall_clock::now_ms;
use graven_protocol::FEATURE_LEVEL;
use graven_replica::features::archive::table::FileList;
use graven_replica::features::replay::ReplayedState;
use graven_replica::membership::MembersError;
use graven_replica::workers::archive::file::store;
use graven_replica::workers::archive::remote::store_index;
use graven_snapshot::body::{self, BodyError, BodyWriter, Header, Name};
use graven_snapshot::{Checkpoint, CheckpointError};
use graven_wal::{AppendError, OpenError, Options, RealDisk};

use super::restored::{End, RestoredLog};
use super::{Created, InitError, NewCluster, OutsideRoot, STAGING};
use crate::backup::{Backup, BackupError, Prefix, SnapshotFile};
use crate::config::NodeConfig;
use crate::disk::dir_entries::names_in;

/// The subdirectory for the files that are fetched from a bucket.
const FETCHED: &str = ".graven-fetched";

/// Why a cluster was not restored. No files were left behind.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages and the names of the fields say it")]
pub enum RestoreError {
    /// Files cannot be written, or files already exist at the target paths.
    #[error(transparent)]
    Files(#[from] InitError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The membership is too large for a log entry.
    #[error(transparent)]
    Members(#[from] MembersError),
    #[error("cannot open the new log of {name}: {cause}")]
    Open {
        name: String,
        #[source]
        cause: OpenError,
    },
    #[error("cannot write the log of {name}: {cause}")]
    Append {
        name: String,
        #[source]
        cause: AppendError,
    },
    #[error("cannot write a checkpoint of {name}: {cause}")]
    Checkpoint {
        name: String,
        #[source]
        cause: CheckpointError,
    },
    #[error("cannot write a snapshot of {name}: {cause}")]
    Snapshot {
        name: String,
        #[source]
        cause: BodyError,
    },
    #[error("the backup contains no membership, so it is not the log of a cluster")]
    NoMembers,
    /// The old cluster used features that this version does not support.
    #[error(
        "the backup is of a cluster at feature level {in_force}, this software knows levels up to {FEATURE_LEVEL}; use a newer graven"
    )]
    FeatureLevel { in_force: u32 },
}

impl RestoreError {
    /// Whether a full disk or an exceeded quota is anywhere among the error's causes.
    #[must_use]
    pub fn is_full(&self) -> bool {
        if matches!(self, RestoreError::Append { cause: AppendError::DiskFull { .. }, .. }) {
            return true;
        }

        let mut cause: Option<&(dyn std::error::Error + 'static)> = Some(self);
        while let Some(error) = cause {
            let shared = error.downcast_ref::<Arc<io::Error>>().map(|shared| &**shared);
            if error.downcast_ref().or(shared).is_some_and(graven_wal::is_full) {
                return true;
            }
            cause = error.source();
        }
        false
    }
}

/// A restore of a backup into an empty or missing directory.
#[derive(Debug)]
pub struct Restoration {
    cluster: NewCluster,
    /// Whether the target directory existed before the restore. If it did not, a failed restore
    /// removes the directory.
    dir_existed: bool,
    outside: Option<OutsideRoot>,
}

impl Restoration {
    /// Checks that the new cluster can be created, without changing any file. Files left by an
    /// interrupted restore are ignored.
    ///
    /// # Errors
    /// [`RestoreError::Files`]: the nodes cannot form a cluster, or the directory is not empty.
    pub fn prepare(cluster: NewCluster) -> Result<Restoration, RestoreError> {
        let dir_existed = match names_in(&cluster.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            Err(error) => return Err(InitError::io("list", &cluster.dir)(error).into()),
            Ok(names) => {
                if names.iter().any(|name| name != STAGING && name != FETCHED) {
                    return Err(InitError::Exists { path: cluster.dir }.into());
                }
                true
            }
        };
        cluster.check()?;
        Ok(Restoration { cluster, dir_existed, outside: None })
    }

    /// Puts the new cluster under an outside authority, as [`NewCluster::create_under`] does.
    #[must_use]
    pub fn under(self, root: OutsideRoot) -> Restoration {
        Restoration { outside: Some(root), ..self }
    }

    /// The directory into which files are downloaded from a bucket. It may still hold files from an
    /// earlier attempt to restore.
    #[doc(hidden)]
    #[must_use]
    pub fn fetch_dir(&self) -> std::path::PathBuf {
        self.cluster.dir.join(FETCHED)
    }

    /// Creates the cluster from the whole backup. `replayed` is the result of [`Backup::verify`].
    /// `progress` is called with the number of bytes written so far for all nodes.
    ///
    /// # Errors
    /// [`RestoreError`]; no files are left then.
    pub fn restore(
        &self,
        backup: &Backup,
        replayed: ReplayedState,
        progress: impl FnMut(u64),
    ) -> Result<Created, RestoreError> {
        self.restore_prefix(backup, Prefix::whole(backup, replayed), progress)
    }

    /// Point-in-time restore: creates the cluster from the part of the backup that `prefix`
    /// selects.
    ///
    /// # Errors
    /// As [`Restoration::restore`].
    pub fn restore_prefix(
        &self,
        backup: &Backup,
        prefix: Prefix,
        mut progress: impl FnMut(u64),
    ) -> Result<Created, RestoreError> {
        let Prefix { state: mut replayed, entries, .. } = prefix;
        let archive = backup.manifest().archive.clone().unwrap_or_default();
        replayed.restore_archive(archive.clone());

        let before = replayed.members().ok_or(RestoreError::NoMembers)?;
        if before.feature_level > FEATURE_LEVEL {
            return Err(RestoreError::FeatureLevel { in_force: before.feature_level });
        }
        // The new cluster starts at the newest feature level, because all its nodes run this
        // version of the software.
        let members = self.cluster.members(before.newest_id() + 1, FEATURE_LEVEL);

        let made = self.cluster.create_with(|staging, cluster| {
            let signer = Signer::create(cluster, self.outside.as_ref()).map_err(InitError::from)?;
            self.cluster.stage_nodes(staging, &signer, &members, &[])?;

            let manifest = backup.manifest();
            let named: BTreeSet<u64> = replayed.snapshots().iter().map(|(_, meta)| meta.id).collect();
            let held = manifest.snapshots.iter().filter(|file| named.contains(&file.id()));
            // Skip the embedded state machine's snapshot if it was taken after the restore point.
            let state = manifest.state.iter().filter(|file| file.offset <= replayed.at().next_offset);
            let mut snapshots: Vec<CopiedSnapshot<'_>> = held.clone().chain(state).map(CopiedSnapshot::of).collect();
            let end = End::of(replayed, &held.map(SnapshotFile::id).collect(), &members, cluster, now_ms())?;
            let base = backup.checkpoint()?.map(|found| Checkpoint { cluster, ..found });

            let mut written = 0;
            for node in &self.cluster.nodes {
                let config =
                    NodeConfig::load(staging.join(&node.name).join("graven.toml")).map_err(InitError::Setting)?;
                let options = Options { segment_bytes: config.wal.segment_bytes, ..Options::default() };
                let disk = RealDisk::open(&config.data_dir);
                let log = RestoredLog::open(&config.name, disk.clone(), options)?;

                let mut wrote = |bytes| {
                    written += bytes;
                    progress(written);
                };
                let frames = entries.frames(backup).inspect(|frame| {
                    if let Ok(frame) = frame {
                        for snapshot in &mut snapshots {
                            snapshot.note_timestamp(frame);
                        }
                    }
                });
                log.fill(frames, base.as_ref(), &end, &mut wrote)?;

                copy_archive(backup, &archive, &disk, &config.data_dir, &mut wrote)?;
                for snapshot in &snapshots {
                    snapshot.write(backup, &disk, &config.name, cluster, &mut wrote)?;
                }
            }
            Ok(())
        });

        if made.is_err() {
            self.clean();
        }
        made
    }

    /// Removes the staging directory, unless files were already moved out of it. In that case the
    /// cluster may be complete, so nothing is removed.
    #[doc(hidden)]
    pub fn clean(&self) {
        let staging = self.cluster.dir.join(STAGING);
        if staging.join(super::MOVING).exists() {
            return;
        }
        let _ = fs::remove_dir_all(&staging);
        if !self.dir_existed {
            // The removal fails, as intended, if the cluster's directory is not empty.
            let _ = fs::remove_dir(&self.cluster.dir);
        }
    }
}

/// Copies the archive's files from the backup into a node's data directory.
fn copy_archive(
    backup: &Backup,
    archive: &FileList,
    disk: &RealDisk,
    data_dir: &Path,
    wrote: &mut impl FnMut(u64),
) -> Result<(), RestoreError> {
    for file in &archive.files {
        // For an archive file that stays in the bucket, only the index was downloaded. An empty
        // index means that the archive file is lost.
        let stored = match archive.home_of(file) {
            Some(_) => fs::read(backup.dir().join(file.id.index_name()))
                .and_then(|index| if index.is_empty() { Ok(()) } else { store_index(disk, file, index, &mut |_| {}) }),
            None => store(disk, file.id, &backup.archive_file(file)?, &mut |_| {}),
        };
        stored.map_err(InitError::io("write", &data_dir.join(file.id.name())))?;
        wrote(file.bytes);
    }
    Ok(())
}

/// A snapshot from the backup that is copied to every restored node.
struct CopiedSnapshot<'a> {
    file: &'a SnapshotFile,
    /// The snapshot's id. An application's snapshot keeps its old id, because log entries refer to
    /// that id. The embedded state machine's snapshot gets a random id.
    id: u64,
    /// Timestamp of the last record in the snapshot; 0 if the log does not contain that record.
    timestamp_ms: u64,
}

impl CopiedSnapshot<'_> {
    fn of(file: &SnapshotFile) -> CopiedSnapshot<'_> {
        let id = if file.snapshot.is_empty() { rand::random_range(1..=u64::MAX) } else { file.id() };
        CopiedSnapshot { file, id, timestamp_ms: 0 }
    }

    /// Remembers the timestamp of `frame` if that entry holds the last record that the snapshot
    /// covers. The restore calls this method for each log entry.
    fn note_timestamp(&mut self, frame: &Frame) {
        let header = frame.header();
        if header.base_offset < self.file.offset && self.file.offset <= header.next_offset() {
            self.timestamp_ms = header.timestamp_ms;
        }
    }

    /// Writes the snapshot durably beside the log of `node`, with the new cluster's id.
    fn write(
        &self,
        backup: &Backup,
        disk: &RealDisk,
        node: &str,
        cluster: u128,
        wrote: &mut impl FnMut(u64),
    ) -> Result<(), RestoreError> {
        let failed = |cause| RestoreError::Snapshot { name: node.to_owned(), cause };
        let SnapshotFile { snapshot, bytes, offset, .. } = self.file;
        let name = match snapshot.as_str() {
            "" => Name::OWN,
            // Cannot fail: the name was validated when the snapshot was first stored.
            name => Name::new(name).map_err(|cause| BackupError::Source(cause.to_string()))?,
        };
        let header = Header { cluster, id: self.id, name, offset: *offset, timestamp_ms: self.timestamp_ms };
        let options = body::Options { expected_bytes: Some(*bytes), ..body::Options::default() };

        let mut writer = BodyWriter::create(disk, header, options).map_err(failed)?;
        backup.body(self.file, |piece| {
            writer.put(piece).map_err(failed)?;
            wrote(piece.len() as u64);
            Ok::<_, RestoreError>(())
        })?;
        writer.finish().map_err(failed)?;
        Ok(())
    }
}
