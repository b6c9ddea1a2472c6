//! Errors that keep a node from starting, and those that stop a running one.

pub(crate) mod log_place;

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use graven_replica::Alarm;
use graven_replica::disk::jobs::DiskError;
use graven_replica::disk::restore::RestoreError;
use graven_snapshot::CheckpointError;
use graven_wal::{AppendError, OpenError, SegmentId};

/// Why a node does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum StartError {
    /// The certificate, its key or the authority's certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] graven_net::tls::TlsError),
    /// The certificate belongs to another node, or is not a node certificate.
    #[error("{file}: {reason}; `graven certs check {file}` describes it", file = file.display())]
    WrongCertificate { file: PathBuf, reason: String },
    /// Opening or recovering the write-ahead log in the data directory `dir` failed.
    #[error("{source}")]
    Log {
        dir: PathBuf,
        #[source]
        source: OpenError,
    },
    /// The log was opened, but its entries cannot be read.
    #[error("the log in {} cannot be read: {cause}", dir.display())]
    Read { dir: PathBuf, cause: String },
    /// The replica's state cannot be restored, because the stored checkpoints do not match the log.
    #[error("{}: {source}", dir.display())]
    Restore {
        dir: PathBuf,
        #[source]
        source: RestoreError,
    },
    /// The cluster's feature level is higher than this version supports.
    #[error(
        "the cluster is at feature level {in_force}, this software knows levels up to {known}; start a newer graven \
        here"
    )]
    FeatureLevel {
        /// The cluster's current feature level, according to this node's log.
        in_force: u32,
        /// The highest level that this version supports.
        known: u32,
    },
    /// The log is damaged, and no other node has the missing entries.
    #[error("the log in {} is damaged: {damage}; nothing was deleted, and {why}", dir.display())]
    Unmendable {
        dir: PathBuf,
        /// The damaged ranges of the log, as text for the error message.
        damage: String,
        /// Why the damaged entries could not be repaired.
        why: String,
        /// Whether the cluster has no other node.
        alone: bool,
    },
    /// The damaged log was repaired, but a vote or an acknowledgement of this node may have been
    /// lost.
    #[error("the log in {} was damaged: {why}", dir.display())]
    InDoubt {
        dir: PathBuf,
        /// What the damage may have destroyed, as text for the error message.
        why: String,
    },
    /// An earlier run of this node found that its log differs from the other members'.
    #[error("{} is no longer used: {why} (recorded in its file `diverged`)", dir.display())]
    Diverged {
        dir: PathBuf,
        /// How this node's log differs, as recorded in the file `diverged`.
        why: String,
    },
    /// The disk failed during the repair of the log.
    #[error("the log in {} is damaged and cannot be repaired: {cause}", dir.display())]
    Mending { dir: PathBuf, cause: String },
    /// The configuration has a `[retention]` section, which is not allowed on a node with a state
    /// machine: snapshots decide how far its log is trimmed.
    #[error("[retention] in {} has no effect on a log with a state machine: remove it and see [snapshot]", file.display())]
    Retention { file: PathBuf },
    /// The configuration has `settings` for parts that the feature `embed` leaves out.
    #[error("{}: remove {}, or build the program with graven's feature `node`", file.display(), settings.join(" and "))]
    NotCompiled { file: PathBuf, settings: Vec<&'static str> },
    /// The store of the embedded state machine does not match the log in `dir`: it is ahead of that
    /// log, or was built from a different log. Or the only member has no state for its trimmed log.
    #[error("{}: {why}", dir.display())]
    Store { dir: PathBuf, why: String },
    /// The configuration's `[bucket]` cannot be used. An unreachable bucket is no such error.
    #[error("[bucket] in {}: {reason}", file.display())]
    Bucket { file: PathBuf, reason: String },
    /// A socket cannot be bound, or the endpoint for connections to other nodes does not start.
    #[error(transparent)]
    Peers(#[from] graven_net::peer::StartError),
    /// The QUIC listener for clients does not start, for example because its port is in use.
    #[error(transparent)]
    Clients(#[from] graven_net::server::StartError),
    /// The address in `listen.http` cannot be bound.
    #[error("cannot listen on {address} for HTTP: {cause}; change listen.http, or remove it to have no HTTP port")]
    Http {
        address: std::net::SocketAddr,
        #[source]
        cause: io::Error,
    },
    /// The address in `listen.kafka` cannot be bound.
    #[error("cannot listen on {address} for Kafka: {cause}; change listen.kafka, or remove it to have no Kafka port")]
    Kafka {
        address: std::net::SocketAddr,
        #[source]
        cause: io::Error,
    },
    /// The operating system could not create a thread or an async runtime.
    #[error("cannot start a thread: {0}")]
    Thread(#[source] io::Error),
}

impl StartError {
    /// The error for a call on the data directory `dir` that the kernel has denied; `None` if
    /// `error` has another cause. A denial says nothing about the state of the log.
    pub(crate) fn maybe_denied(dir: &Path, operation: &'static str, error: &(dyn Error + 'static)) -> Option<Self> {
        let cause = io::Error::from_raw_os_error(denial_in(error)?.raw_os_error()?);
        let source = OpenError::Io { operation, segment: SegmentId(0), at: 0, cause };
        Some(StartError::Log { dir: dir.to_owned(), source })
    }

    /// The operating system's error, if startup failed because an address could not be bound.
    pub fn bind_error(&self) -> Option<&io::Error> {
        match self {
            StartError::Peers(graven_net::peer::StartError::Bind { cause, .. })
            | StartError::Clients(graven_net::server::StartError::Bind { cause, .. })
            | StartError::Http { cause, .. }
            | StartError::Kafka { cause, .. } => Some(cause),
            _ => None,
        }
    }

    /// Whether the disk had no space for a write that the start needs. False for a failed sync.
    #[doc(hidden)]
    #[must_use]
    pub fn lacks_space(&self) -> bool {
        match self {
            StartError::Log { source: OpenError::NoRoomForCut { .. }, .. } => true,
            StartError::Log { source: OpenError::Io { operation, cause, .. }, .. }
            | StartError::Restore {
                source: RestoreError::Checkpoint(CheckpointError::Io { operation, cause, .. }),
                ..
            } => graven_wal::is_full(cause) && !operation.starts_with("sync"),
            _ => false,
        }
    }
}

/// Why a running node must stop.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Fatal {
    /// A write or sync of the log failed; the log is closed.
    Log(DiskError),
    /// The replica detected a condition in which this node must not continue.
    Alarm(Alarm),
    /// The state machine has failed, or a thread or background task of the node has panicked.
    Machine(String),
    /// The cluster's feature level rose above the highest that this version supports.
    FeatureLevel { in_force: u32, known: u32 },
    /// A peer repeatedly rejects the identity of this process.
    Disowned {
        /// The node id of the peer that rejects this process.
        by: u64,
        refusal: String,
    },
}

impl Fatal {
    /// The operating system's error, if a disk call has failed.
    #[doc(hidden)]
    #[must_use]
    pub fn disk_error(&self) -> Option<&io::Error> {
        let Fatal::Log(error) = self else { return None };
        match error {
            DiskError::Log(AppendError::Closed { cause, .. }) => Some(cause),
            DiskError::Log(_) => None,
            DiskError::Checkpoint(error) => error.source()?.downcast_ref(),
            DiskError::Marker(error) => error.source()?.downcast_ref(),
        }
    }

    /// The error for a panic on the current thread. It reuses the variant `Machine`, because a new
    /// variant would break programs that match this enum exhaustively.
    pub(crate) fn panicked() -> Fatal {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("without a name");
        Fatal::Machine(format!(
            "a background task has panicked on the thread {name}; start the node again, and report this bug"
        ))
    }
}

impl std::fmt::Display for Fatal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Name the likely cause of `ENOENT`. The error itself names only the file that the node
        // happened to access first after the deletion.
        if self.disk_error().is_some_and(|cause| cause.kind() == io::ErrorKind::NotFound) {
            f.write_str("the data directory or a file in it was deleted or moved: ")?;
        }

        match self {
            Fatal::Log(DiskError::Log(error @ AppendError::Closed { cause, .. })) => write!(f, "{error}: {cause}"),
            Fatal::Log(cause) => write!(f, "{cause}"),
            Fatal::Alarm(alarm) => write!(f, "{alarm}"),
            Fatal::Machine(sentence) => f.write_str(sentence),
            Fatal::FeatureLevel { in_force, known } => {
                StartError::FeatureLevel { in_force: *in_force, known: *known }.fmt(f)
            }
            Fatal::Disowned { by, refusal } => {
                write!(f, "node {by} rejects this process as a peer: {refusal}")
            }
        }
    }
}

impl Error for Fatal {}

/// The kernel's `EACCES` or `EPERM`, if that is `error` or one of its sources.
pub fn denial_in<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a io::Error> {
    let cause = std::iter::successors(Some(error), |&error| error.source()).find_map(|error| {
        let shared = error.downcast_ref::<Arc<io::Error>>().map(Arc::as_ref);
        shared.or_else(|| error.downcast_ref::<io::Error>())
    })?;
    (cause.kind() == io::ErrorKind::PermissionDenied && cause.raw_os_error().is_some()).then_some(cause)
}

#[cfg(test)]
mod tests {
    use std::io::{Error, ErrorKind};

    use graven_snapshot::CheckpointError;
    use graven_wal::repair::MarkerError;

    use super::*;

    /// The messages for a failure of each kind of file in the data directory.
    fn messages(kind: ErrorKind) -> [String; 3] {
        let cause = || Error::from(kind);
        let operation = "create";
        let errors: [DiskError; 3] = [
            AppendError::Closed { operation, segment: SegmentId(3), at: 0, cause: Arc::new(cause()) }.into(),
            CheckpointError::Io { operation, name: "released.new".to_owned(), cause: cause() }.into(),
            MarkerError::Io { operation, cause: cause() }.into(),
        ];
        errors.map(|error| Fatal::Log(error).to_string())
    }

    #[test]
    fn a_missing_file_is_reported_as_a_deletion_and_a_failing_disk_is_not() {
        for message in messages(ErrorKind::NotFound) {
            assert!(message.starts_with("the data directory or a file in it was deleted or moved: "), "{message}");
        }
        for message in messages(ErrorKind::Other) {
            assert!(!message.contains("deleted"), "{message}");
        }
    }
}
