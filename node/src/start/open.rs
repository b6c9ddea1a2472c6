//! Opens the certificate, the log, and the replica restored from the log and its checkpoints.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;

use graven_frame::FrameError;
use graven_net::tls::{Identity as Certified, TlsIdentity};
use graven_net::transport::ResetKey;
use graven_raft::{Index, NodeId, Tick};
use graven_replica::disk::restore;
use graven_replica::workers::archive::archiver;
use graven_replica::{LostEnd, Now, RING_BYTES, Replica, ReplicaConfig, StateError};
use graven_wal::repair::Marker;
use graven_wal::{Disk, LogReader, OpenError, ReadError, RealDisk, SegmentId, SyncMethod, Wal, owner};
use tracing::{info, warn};

use crate::config::{NodeConfig, SyncMode};
use crate::disk::leftovers::open_without_leftovers;
use crate::disk::machine_files;
use crate::disk::newest_segment::find_lost_segment;
use crate::errors::StartError;
use crate::init::cold_copy::{OVER_NEWER_FILES, UNFINISHED_COPY};
use crate::transfer::divergence;

/// Number of segments to preallocate: one in reserve, plus enough for [`READY_BYTES`].
fn prepared_segments(segment_bytes: u64) -> usize {
    1 + usize::try_from(READY_BYTES.div_ceil(segment_bytes.max(1))).unwrap_or(1)
}

/// Loads the node's certificate, its key and the certificate authority.
pub fn load_tls(config: &NodeConfig) -> Result<TlsIdentity, StartError> {
    Ok(crate::certificate::load(config)?)
}

pub(crate) fn log_options(config: &NodeConfig, tls: &TlsIdentity) -> graven_wal::Options {
    // The log must belong to the cluster and node that the certificate names. This check refuses
    // another node's data directory before anything in it is modified.
    let (expect_cluster, expect_node) = match tls.current().identity() {
        Certified::Node(node) => (Some(node.cluster), Some(node.node)),
        _ => (None, None),
    };
    graven_wal::Options {
        expect_cluster,
        expect_node,
        prepared_segments: prepared_segments(config.wal.segment_bytes),
        segment_bytes: config.wal.segment_bytes,
        sync: match config.wal.sync {
            SyncMode::Fdatasync => SyncMethod::Fdatasync,
            SyncMode::Dsync => SyncMethod::Dsync,
            SyncMode::Direct => SyncMethod::Direct,
            SyncMode::None => SyncMethod::UnsafeNone,
        },
        ..graven_wal::Options::default()
    }
}

pub(crate) fn open_log(
    config: &NodeConfig,
    tls: &TlsIdentity,
) -> Result<(Wal<RealDisk>, graven_wal::Recovered), StartError> {
    let dir = config.data_dir.clone();
    let disk = RealDisk::open(&config.data_dir);
    read_marker(&disk, config)?;
    let (wal, recovered) = open_without_leftovers(disk, log_options(config, tls))
        .map_err(|source| StartError::Log { dir: dir.clone(), source })?;

    if let Some(lost) = find_lost_segment(wal.disk(), &recovered.identity, recovered.last_index) {
        let alone = "a node without peers accepts the loss with `graven wal repair --accept-data-loss`";
        let why =
            format!("{lost}; put its own segment back if you have it; {UNFINISHED_COPY}; {OVER_NEWER_FILES}; {alone}");
        return Err(StartError::InDoubt { dir, why });
    }

    let report = &recovered.report;
    info!(
        first = recovered.first_index,
        last = recovered.last_index,
        rewritten_bytes = report.rewritten_bytes,
        torn_bytes = report.torn_bytes,
        "log opened"
    );
    if let Some(file) = &report.saved_as {
        warn!(
            "an unfinished write of {} bytes was cut from the log's end; its bytes are kept in {file}",
            report.torn_bytes
        );
    }
    for damage in &report.healed {
        warn!("repaired damage in the log, check the disk: {damage}");
    }
    allocate_reserves(&wal, config.wal.segment_bytes).map_err(|cause| {
        let source = OpenError::Io { operation: "allocate the reserves in", segment: SegmentId(0), at: 0, cause };
        StartError::Log { dir, source }
    })?;
    Ok((wal, recovered))
}

/// Gives the reserves beside the log their sizes, and the blocks that a sparse copy lacks. Warns if
/// the disk has no room for those blocks, or had none for the holes in the log.
fn allocate_reserves(wal: &Wal<RealDisk>, segment_bytes: u64) -> io::Result<()> {
    archiver::resize_reserve(wal.disk(), segment_bytes)?;

    let in_log = wal.unallocated_bytes();
    let for_checkpoints = graven_snapshot::allocate_reserves(wal.disk(), &graven_snapshot::RESERVED_FILES)?;
    let for_archive = graven_snapshot::allocate_reserves(wal.disk(), &archiver::RESERVE)?;

    let lacking = in_log + for_checkpoints + for_archive;
    if lacking > 0 {
        warn!(
            "the files in {} have holes, as after a sparse copy, and the disk has no room for {lacking} bytes of \
            their reserved space: a full disk can end this node; free more than that, and restart the node",
            wal.disk().path().display()
        );
    }
    Ok(())
}

/// Reads the repair marker file. A log repair writes this file if votes or acknowledged entries may
/// have been lost. Returns the log position that this node must reach again before it may vote.
fn read_marker<D: Disk>(disk: &D, config: &NodeConfig) -> Result<Option<LostEnd>, StartError> {
    let doubt = |why: String| Err(StartError::InDoubt { dir: config.data_dir.clone(), why });
    match Marker::read(disk) {
        Ok(None) => Ok(None),
        Ok(Some(marker)) if !marker.hard_state_certain => doubt(VOTE_IN_DOUBT.to_owned()),
        Ok(Some(marker)) => {
            warn!(
                "the log lost its end after entry {}: this node does not vote until a leader has sent it what it may \
                have acknowledged there",
                marker.last_kept
            );
            Ok(Some(LostEnd { index: Index(marker.highest_index), term: marker.highest_term }))
        }
        Err(cause) => match StartError::maybe_denied(&config.data_dir, "look for the file `recovering` in", &cause) {
            Some(denied) => Err(denied),
            None => doubt(format!("the file that describes the damage cannot be read: {cause}")),
        },
    }
}

pub(crate) fn check_divergence(config: &NodeConfig) -> Result<(), StartError> {
    match divergence::read_marker(&config.data_dir) {
        Some(why) => Err(StartError::Diverged { dir: config.data_dir.clone(), why }),
        None => Ok(()),
    }
}

/// Fails if an earlier run has recorded that this node must not start again, even with an intact
/// log.
///
/// # Errors
/// [`StartError::Diverged`] and [`StartError::InDoubt`].
pub fn check_may_start(config: &NodeConfig) -> Result<(), StartError> {
    check_divergence(config)?;
    read_marker(&RealDisk::open(&config.data_dir), config).map(drop)
}

/// Checks that the certificate is that of the configured node.
///
/// # Errors
/// [`StartError::WrongCertificate`].
pub fn check_certificate(config: &NodeConfig, tls: &TlsIdentity) -> Result<(), StartError> {
    let wrong = |reason: String| StartError::WrongCertificate { file: config.tls.certificate.clone(), reason };
    match tls.current().identity() {
        Certified::Node(node) if node.name != config.name => {
            Err(wrong(format!("the certificate belongs to node {}, but this is node {}", node.name, config.name)))
        }
        Certified::Node(_) => Ok(()),
        other => Err(wrong(format!("a node's certificate is needed, this is the certificate of {other}"))),
    }
}

pub(crate) fn restore<D: Disk>(
    config: &NodeConfig,
    disk: &D,
    recovered: &graven_wal::Recovered,
    reader: &LogReader,
    state_machine: bool,
) -> Result<Replica, StartError> {
    let dir = config.data_dir.clone();
    let (mut restored, set_aside) =
        restore::restore(disk, recovered, reader).map_err(|source| StartError::Restore { dir: dir.clone(), source })?;
    for name in set_aside {
        warn!("a damaged checkpoint or snapshot was renamed to {name}; another one is used, check the disk");
    }
    if state_machine {
        let states = machine_files::kept(&RealDisk::open(&config.data_dir));
        restored.states = machine_files::with_tail(states, reader, config.keep_bytes());
    }

    let mut raft = graven_raft::Config::new(NodeId(recovered.identity.node), rand::random());
    raft.heartbeat_us = config.raft.heartbeat_ms * 1000;
    raft.election_us = config.raft.election_ms * 1000;
    raft.disk_stall_us = config.raft.disk_stall_ms * 1000;

    let last = Index(recovered.last_index);
    let frames = Frames { reader, next: restored.next_index(), last, ready: Vec::new().into_iter() };
    let now = Now { tick: Tick(0), wall_ms: 0 };
    let replica_config = ReplicaConfig {
        raft,
        ring_bytes: RING_BYTES,
        state_machine,
        cluster: recovered.identity.cluster,
        checkpoint_bytes: config.wal.segment_bytes,
        recovering: read_marker(disk, config)?,
        retention: config.retention,
        level_wait: config.feature_level_wait,
    };
    Replica::new::<FrameOrRead>(replica_config, &restored, frames, now)
        .map_err(|cause| StartError::Read { dir, cause: cause.to_string() })
}

#[derive(Debug, thiserror::Error)]
enum FrameOrRead {
    #[error(transparent)]
    Read(#[from] ReadError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    State(#[from] StateError),
}

/// Iterates over all frames of the log, reading [`START_READ_BYTES`] at a time.
struct Frames<'a> {
    reader: &'a LogReader,
    next: Index,
    last: Index,
    ready: std::vec::IntoIter<graven_frame::Frame>,
}

impl Iterator for Frames<'_> {
    type Item = Result<graven_frame::Frame, FrameOrRead>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(frame) = self.ready.next() {
            return Some(Ok(frame));
        }
        if self.next > self.last {
            return None;
        }
        match self.reader.frames(self.next.0, self.last.0, START_READ_BYTES) {
            Ok(frames) => {
                self.next = self.next + frames.len() as u64;
                self.ready = frames.into_iter();
                self.ready.next().map(Ok)
            }
            Err(cause) => {
                self.next = self.last.next();
                Some(Err(cause.into()))
            }
        }
    }
}

/// Loads or creates the key for QUIC stateless resets (`reset.key` beside the configuration file).
/// With this key, a restarted node tells peers and clients at once that their old connections are
/// gone. Without the key, peers and clients wait for their idle timeouts.
pub(crate) fn reset_key(config: &NodeConfig) -> Option<ResetKey> {
    let path = config.file.with_file_name("reset.key");
    if let Ok(bytes) = std::fs::read(&path)
        && let Ok(key) = <[u8; 32]>::try_from(bytes.as_slice())
    {
        return Some(ResetKey(key));
    }

    let key: [u8; 32] = rand::random();
    let written = owner::open_or_create(&path, std::fs::OpenOptions::new().write(true).truncate(true).mode(0o600));
    match written.and_then(|mut file| file.write_all(&key)) {
        Ok(()) => Some(ResetKey(key)),
        Err(cause) => {
            warn!("cannot write {}: {cause}; peers notice a restart a few seconds later", path.display());
            None
        }
    }
}

/// Disk space preallocated ahead of the log's end, so that a full disk is noticed before an append
/// fails. This space is enough for the largest log entry, or for three times the limit on a
/// leader's uncommitted bytes. The log also reports the disk as full when less than this amount is
/// free.
const READY_BYTES: u64 = (16 << 20) + (256 << 10);
const START_READ_BYTES: usize = 4 << 20;
/// Error text for a node that refuses to start because the damaged part of its log may have held
/// its Raft term or vote.
pub(crate) const VOTE_IN_DOUBT: &str =
    "its entries are complete again, but a term or a vote may have stood in the damaged part: it could vote twice";
