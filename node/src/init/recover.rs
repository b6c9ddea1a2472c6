//! Turns one surviving node into the first node of a new cluster, after the loss of a majority.
//!
//! The node keeps all entries, even those not known to be committed. The new cluster has its own id
//! in all certificates, so it refuses the old cluster's nodes and clients. A new membership
//! entry makes the node the only member and ends all client sessions. A retried append therefore
//! fails with an expired session, because nobody can tell whether the lost nodes had acknowledged
//! it.
//!
//! After a crash at any point, the next run completes the recovery. The steps:
//!
//! 1. Create the new authority and certificates, or requests, in a staging directory.
//! 2. Change the identity of the log ([`graven_wal::change_identity`]). The journal of this change
//!    prevents any other use of the log until the last step.
//! 3. Rewrite the checkpoints and snapshots for the new cluster.
//! 4. Append the membership entry.
//! 5. Install the node's new certificates.
//! 6. Rename the staging directory to `recovered-<n>`, beside the configuration.
//! 7. Remove the journal.

use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use graven_net::tls::{self, OutsideRoot, Signer};
use graven_net::wall_clock::now_ms;
use graven_protocol::FEATURE_LEVEL;
use graven_protocol::levels::stored::HISTORIES_LEVEL;
use graven_replica::disk::restore::RestoreError;
use graven_replica::membership::{Member, MemberRole, MembersError};
use graven_snapshot::CheckpointError;
use graven_snapshot::body::BodyError;
use graven_wal::repair::{Marker, MarkerError};
use graven_wal::{AppendError, Identity, OpenError, Options, RealDisk, change_identity, inspect, owner};

use super::join::NEWEST_FILE;
use super::survivor::{self, SurvivorLog, Tokens};
use super::{
    CLIENT_FILE, InitError, NewNode, give_to_owner, make_dir, remove, sync_dir, sync_tree, write_client_files,
    write_file, write_node_certificates,
};
use crate::config::{NodeConfig, split_address};
use crate::disk::leftovers::find_leftovers;
use crate::disk::users_file::replace_users_file;

/// A summary of the surviving node's log, which shows the operator what a recovery would keep.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Survivor {
    pub identity: Identity,
    pub first_index: u64,
    pub last_index: u64,
    pub last_term: u64,
    /// The offset after the last record.
    pub next_offset: u64,
    /// The highest entry that this node knows to be committed.
    pub known_commit: u64,
    /// Set if a damaged tail was cut off the log: the highest index found in that tail, or 0 if
    /// unknown.
    pub was_cut: Option<u64>,
    /// Whether an earlier recovery was interrupted; [`recover`] then completes that recovery.
    pub interrupted: bool,
}

/// The single-node cluster that a recovery created.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct RecoveredCluster {
    pub cluster: u128,
    /// The directory with the new certificate authority and `client.toml`. Pass it to
    /// `graven init --join --dir` to add nodes.
    pub dir: PathBuf,
    pub client_file: PathBuf,
    /// The directory that keeps copies of the node's certificates from before the recovery.
    pub kept_files: PathBuf,
    /// Index of the membership entry that names this node as the only member.
    pub index: u64,
}

/// Why a surviving node could not be turned into a new cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages and the names of the fields say it")]
pub enum RecoverError {
    /// The log is in use or cannot be opened.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The surviving node's log is damaged. The recovery did not start, and nothing was changed.
    #[error("the log is damaged: {0}")]
    Damaged(graven_wal::Damage),
    /// The replicated state cannot be rebuilt from the log and its checkpoints.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// A checkpoint could not be written.
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    /// A snapshot of an application could not be written.
    #[error(transparent)]
    Snapshot(#[from] BodyError),
    #[error("the membership entry cannot be written: {0}")]
    Append(#[from] AppendError),
    #[error(transparent)]
    Marker(#[from] MarkerError),
    /// The membership is too large for a log entry.
    #[error(transparent)]
    Members(#[from] MembersError),
    /// A certificate or file could not be made.
    #[error(transparent)]
    Files(#[from] InitError),
    /// The node is the only voter, so there is nothing to recover from.
    #[error("this node is the only voter of its cluster and needs no other: start it with `graven start`")]
    Alone,
    #[error("the log names no members: this node was never part of a cluster, so there is nothing to recover")]
    NoMembers,
    #[error(
        "each snapshot is copied, and the largest needs {wanted} bytes, but the disk has only {free}; free some space and run this again"
    )]
    NoRoom {
        /// Size of the largest snapshot file, in bytes.
        wanted: u64,
        /// Free space on the disk, in bytes.
        free: u64,
    },
    /// An interrupted recovery must be completed, but it used a different certificate authority
    /// than the one given.
    #[error(
        "the interrupted recovery did not use this authority; complete it without naming one, then replace its authority"
    )]
    OtherAuthority,
    /// The cluster uses features that this version does not support.
    #[error(
        "the cluster is at feature level {in_force}, this software knows levels up to {FEATURE_LEVEL}; use a newer graven"
    )]
    FeatureLevel { in_force: u32 },
    /// The copied data directory's feature level is too low for `graven recover --cold-copy`. At
    /// that level, the cluster cannot record that its log was rolled back.
    #[error(
        "the copy is at feature level {in_force}, and --cold-copy needs {HISTORIES_LEVEL}; recover one node with --accept-data-loss instead"
    )]
    NoHistories { in_force: u32 },
}

const STAGING: &str = ".recover-staging";
/// Name prefix of the directory that a completed recovery leaves: `recovered-1`, `recovered-2`, and
/// so on.
const DIR_PREFIX: &str = "recovered-";
/// Name of the subdirectory that keeps the node's old certificates. This name is not a valid node
/// name, so it cannot collide with a node's subdirectory.
const OLD_CERTIFICATES: &str = "certificates.before";

/// Verifies and summarises the surviving node's log, without changing it.
///
/// # Errors
/// [`RecoverError`]: the node runs, or its log is damaged.
pub fn survey(config: &NodeConfig) -> Result<Survivor, RecoverError> {
    let disk = RealDisk::open(&config.data_dir);
    if let Some(change) = change_identity::pending(&disk)? {
        let interrupted = Survivor {
            identity: change.from,
            first_index: 0,
            last_index: 0,
            last_term: 0,
            next_offset: 0,
            known_commit: 0,
            was_cut: None,
            interrupted: true,
        };
        return Ok(interrupted);
    }

    let found = inspect::verify(&find_leftovers(&disk)?.hide(disk.clone()))?;
    if let Some(damage) = found.damage.first() {
        return Err(RecoverError::Damaged(damage.clone()));
    }
    Ok(Survivor {
        identity: found.identity,
        first_index: found.base.index + 1,
        last_index: found.tail.index,
        last_term: found.tail.term,
        next_offset: found.tail.next_offset,
        known_commit: found.known_commit.min(found.tail.index),
        was_cut: cut_mark(&disk)?,
        interrupted: false,
    })
}

/// If a damaged tail was cut off the log, returns the highest index found in that tail.
fn cut_mark(disk: &RealDisk) -> Result<Option<u64>, RecoverError> {
    match Marker::read(disk) {
        Ok(marker) => Ok(marker.map(|marker| marker.highest_index)),
        // A damaged marker file need not stop the recovery. The marker also guards against voting
        // twice, but old votes mean nothing in a new cluster.
        Err(MarkerError::Damaged) => Ok(Some(0)),
        Err(error) => Err(error.into()),
    }
}

/// Makes the surviving node the only member of a new cluster, or completes an interrupted recovery.
///
/// # Errors
/// [`RecoverError`]. If the initial checks fail, nothing was changed. After any later error, the
/// next call continues the recovery.
pub fn recover(config: &NodeConfig) -> Result<RecoveredCluster, RecoverError> {
    recover_with(config, Tokens::Keep).map(|(recovered, _)| recovered)
}

/// Like [`recover`], but `tokens` selects whether access tokens are kept or revoked. Also returns
/// the names of the revoked tokens.
///
/// # Errors
/// As [`recover`].
pub fn recover_with(config: &NodeConfig, tokens: Tokens) -> Result<(RecoveredCluster, Vec<String>), RecoverError> {
    recover_under(config, tokens, None)
}

/// Like [`recover_with`], but `outside` may name an external certificate authority for the new
/// cluster. The node then gets a certificate signing request (`.csr`) instead of a certificate.
///
/// # Errors
/// As [`recover`].
pub fn recover_under(
    config: &NodeConfig,
    tokens: Tokens,
    outside: Option<&OutsideRoot>,
) -> Result<(RecoveredCluster, Vec<String>), RecoverError> {
    let disk = RealDisk::open(&config.data_dir);
    let home = config.file.parent().unwrap_or(Path::new(".")).to_owned();
    let options = Options { segment_bytes: config.wal.segment_bytes, ..Options::default() };
    let wanted = match change_identity::pending(&disk)? {
        Some(change) => change.to,
        None => survivor::new_identity(&disk, &options, rand::random())?,
    };

    let place = RecoveryDir::prepare(&home, config, wanted, outside)?;
    let (log, voided) =
        SurvivorLog::adopt_with(disk, options, (wanted, tokens), |identity| member_of(config, identity), now_ms())?;
    place.note_newest(log.newest_id)?;
    log.forget_lost_end()?;
    place.install(config, wanted.cluster)?;
    let dir = place.settle()?;
    let index = log.settle()?;

    // Remove the staged copy of the node's private key. The key is installed now, and a second copy
    // would only be a risk.
    let _ = fs::remove_file(dir.join(&config.name).join("node.key"));
    let recovered = RecoveredCluster {
        cluster: wanted.cluster,
        client_file: dir.join(CLIENT_FILE),
        kept_files: dir.join(OLD_CERTIFICATES),
        dir,
        index,
    };
    Ok((recovered, voided))
}

/// Builds this node's member description for the new cluster, with the role of a voter.
fn member_of(config: &NodeConfig, identity: &Identity) -> Member {
    Member {
        id: identity.node,
        name: config.name.clone(),
        peer_address: config.advertise.peer.clone(),
        client_address: config.advertise.client.clone(),
        incarnation: identity.incarnation.to_le_bytes(),
        role: MemberRole::Voter,
    }
}

/// The directory that a recovery creates, with the new certificate authority and copies of the
/// node's old certificates.
struct RecoveryDir {
    home: PathBuf,
    at: PathBuf,
}

impl RecoveryDir {
    /// Durably creates the new certificate authority and certificates in a staging directory.
    /// Reuses the files of an interrupted run with the same cluster id.
    fn prepare(
        home: &Path,
        config: &NodeConfig,
        identity: Identity,
        outside: Option<&OutsideRoot>,
    ) -> Result<RecoveryDir, RecoverError> {
        let staging = home.join(STAGING);
        let made = places(home).into_iter().map(|(_, path)| path).chain([staging.clone()]);
        // The certificate authority is written last, so a directory that contains the authority is
        // complete.
        let mut complete = made.into_iter().filter_map(|at| Some((Signer::load(at.join("ca")).ok()?, at)));
        let home = home.to_owned();
        if let Some((signer, at)) = complete.find(|(signer, _)| signer.cluster() == identity.cluster) {
            let is_other = outside.is_some_and(|root| !signer.is(root));
            return if is_other { Err(RecoverError::OtherAuthority) } else { Ok(RecoveryDir { home, at }) };
        }

        remove(&staging, fs::remove_dir_all)?;
        let place = RecoveryDir { home, at: staging };
        place.fill(config, identity, outside)?;
        Ok(place)
    }

    fn fill(&self, config: &NodeConfig, identity: Identity, outside: Option<&OutsideRoot>) -> Result<(), InitError> {
        let at = &self.at;
        let before = at.join(OLD_CERTIFICATES);
        let node = at.join(&config.name);
        for dir in [at, &at.join("ca"), &before, &node] {
            make_dir(dir, 0o700)?;
        }

        let signer = Signer::create(identity.cluster, outside)?;
        write_client_files(at, &signer, &[new_node(config)?])?;
        write_node_certificates(&node, &signer, config, identity.node)?;

        // Keep a copy of the node's configuration next to its certificate. Nodes that join later
        // take their settings from this copy, and reissuing this node's certificate needs the
        // node's id.
        copy(&config.file, &node.join("graven.toml"))?;
        for (name, path) in files(config) {
            // A missing certificate must not prevent the recovery.
            if path.exists() {
                copy(path, &before.join(name))?;
            }
        }

        sync_tree(at)?;
        signer.save(at.join("ca"))?;
        give_to_owner(at, &self.home);
        sync_tree(at)?;
        sync_dir(&self.home)
    }

    /// Writes the highest node id in use into the certificate authority's directory. Does nothing
    /// if the staging directory already has its final name, because a higher id may have been
    /// assigned after the rename.
    fn note_newest(&self, newest: u64) -> Result<(), InitError> {
        if !self.is_staging() {
            return Ok(());
        }
        let ca = self.at.join("ca");
        let file = ca.join(NEWEST_FILE);
        remove(&file, fs::remove_file)?;
        write_file(&file, newest.to_string().as_bytes())?;
        sync_dir(&ca)
    }

    fn is_staging(&self) -> bool {
        self.at.file_name().is_some_and(|name| name == STAGING)
    }

    /// Copies the new certificates to the paths in the node's configuration. If the node has a
    /// certificate signing request instead, puts it beside the old certificate, and removes the old
    /// certificate.
    fn install(&self, config: &NodeConfig, cluster: u128) -> Result<(), InitError> {
        let node = self.at.join(&config.name);
        let certificate = &config.tls.certificate;
        let request = certificate.with_extension("csr");
        let mut files = files(config);
        if node.join("node.csr").exists() {
            files[1] = ("node.csr", &request);
            let reports = tls::check([certificate]).unwrap_or_default();
            if reports.iter().all(|report| report.cluster() != Some(cluster)) {
                remove(certificate, fs::remove_file)?;
            }
        } else {
            // Remove any certificate signing request from before the recovery, because it names the
            // old cluster.
            remove(&request, fs::remove_file)?;
        }

        for (name, path) in files {
            // The target of a link may serve other nodes too, so only the link is replaced.
            if path.is_symlink() {
                remove(path, fs::remove_file)?;
            }
            let staged = node.join(name);
            let mode = fs::metadata(&staged).map_err(InitError::io("copy", &staged))?.mode();
            let bytes = fs::read(&staged).map_err(InitError::io("copy", &staged))?;
            replace_users_file(path, &bytes, mode & 0o777).map_err(InitError::io("replace", path))?;
        }
        Ok(())
    }

    /// Renames the staging directory to `recovered-<n>` with the next free number, unless an
    /// interrupted run has already renamed it.
    fn settle(self) -> Result<PathBuf, InitError> {
        if !self.is_staging() {
            return Ok(self.at);
        }
        let number = places(&self.home).iter().map(|(number, _)| *number).max().unwrap_or(0) + 1;
        let place = self.home.join(format!("{DIR_PREFIX}{number}"));
        fs::rename(&self.at, &place).map_err(InitError::io("move into place", &place))?;
        sync_dir(&self.home)?;
        Ok(place)
    }
}

/// Lists the node's key file, certificate file and CA certificate file. Each item has the file's
/// name in the staging directory, and the file's path in the node's configuration.
fn files(config: &NodeConfig) -> [(&'static str, &Path); 3] {
    let tls = &config.tls;
    [("node.key", tls.key.as_path()), ("node.crt", &tls.certificate), ("ca.crt", &tls.ca)]
}

fn new_node(config: &NodeConfig) -> Result<NewNode, InitError> {
    let (host, port) = split_address(&config.advertise.client).map_err(InitError::Request)?;
    Ok(NewNode { name: config.name.clone(), host: host.to_owned(), port: port.saturating_sub(1) })
}

/// The `recovered-<n>` directories that earlier recoveries left in `home`, each with its number.
fn places(home: &Path) -> Vec<(u64, PathBuf)> {
    let entries = fs::read_dir(home).into_iter().flatten().flatten();
    let numbered = entries.filter_map(|entry| {
        let number = entry.file_name().to_str()?.strip_prefix(DIR_PREFIX)?.parse().ok()?;
        Some((number, entry.path()))
    });
    numbered.collect()
}

/// The newest `recovered-<n>` directory in `home`, which holds the current certificate authority.
/// `None` if the node was never recovered.
#[must_use]
pub fn newest_place(home: &Path) -> Option<PathBuf> {
    places(home).into_iter().max_by_key(|(number, _)| *number).map(|(_, path)| path)
}

/// Copies a file with its permissions to a new one, and syncs the copy. The caller must sync the
/// target directory.
fn copy(from: &Path, to: &Path) -> Result<(), InitError> {
    let mut source = fs::File::open(from).map_err(InitError::io("copy", from))?;
    let mut write = || {
        let mut file = owner::create_new(to, fs::File::options().write(true).mode(0o600))?;
        file.set_permissions(source.metadata()?.permissions())?;
        io::copy(&mut source, &mut file)?;
        file.sync_all()
    };
    write().map_err(InitError::io("write", to))
}
