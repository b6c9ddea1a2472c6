//! A log without Raft, whose entries are the caller's bytes.
//!
//! Such a log has the same format as a node's. Each entry is a frame with one record, and the log
//! belongs to a fixed identity, so that a node's directory is never opened by mistake.

use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use graven_frame::{Frame, GroupBuilder, GroupHeaderSpec, HeaderSpec, Kind, MAX_RECORD_BYTES};

use crate::error::{AppendError, CreateError, OpenError, SegmentId};
use crate::limits::check_numbers;
use crate::storage::disk::{Disk, RealDisk};
use crate::types::{Identity, Options};
use crate::writer::create::has_lost_its_segments;
use crate::writer::log::Wal;

/// The default identity of a standalone log. It does not collide with real clusters, whose ids are
/// random.
const STANDALONE: Identity = Identity { cluster: u128::from_be_bytes(*b"a standalone log"), node: 1, incarnation: 1 };

impl Wal<RealDisk> {
    /// Opens and recovers the standalone log in `dir`, or creates one if `dir` is empty or missing.
    /// The parent of `dir` must exist. [`Wal::recovery`] tells what the recovery has cut.
    ///
    /// To tell several logs apart, give each its own [`Options::expect_cluster`]. A new log gets
    /// that id, and a log with another id is refused.
    ///
    /// # Errors
    /// As [`Wal::open`], with [`OpenError::WrongCluster`] or [`OpenError::WrongKind`] for the
    /// directory of a graven node or of a journal. [`OpenError::Create`] if the creation fails.
    pub fn open_or_create(dir: impl AsRef<Path>, options: Options) -> Result<Wal<RealDisk>, OpenError> {
        let dir = dir.as_ref();
        open_or_create(RealDisk::open(dir), STANDALONE, options, || create_directory(dir))
    }
}

/// Opens the log on `disk`, or else calls `create_directory` and creates a log. The ids in
/// `options` override those of `default`.
pub(crate) fn open_or_create<D: Disk>(
    disk: D,
    default: Identity,
    mut options: Options,
    create_directory: impl FnOnce() -> io::Result<()>,
) -> Result<Wal<D>, OpenError> {
    let identity = Identity {
        cluster: *options.expect_cluster.get_or_insert(default.cluster),
        node: *options.expect_node.get_or_insert(default.node),
        ..default
    };

    match Wal::open(disk.clone(), options.clone()) {
        Err(OpenError::Empty | OpenError::NotALog { .. }) if has_lost_its_segments(&disk) => {
            return Err(OpenError::MissingSegment { segment: SegmentId(1), first_index: 1 });
        }
        Err(OpenError::Missing | OpenError::Empty) => {}
        Ok((wal, _)) if wal.identity().is_journal() != default.is_journal() => return Err(OpenError::WrongKind),
        opened => return opened.map(|(wal, _)| wal),
    }

    create_directory().map_err(|cause| OpenError::Create(CreateError::Io { operation: "create the log", cause }))?;
    Wal::create(disk.clone(), identity, options.clone(), &[]).map_err(OpenError::Create)?;
    Wal::open(disk, options).map(|(wal, _)| wal)
}

impl<D: Disk> Wal<D> {
    /// Appends 0 to 16 MiB as one entry, and returns its index. The first entry has index 1.
    ///
    /// [`crate::LogReader::bytes`] can read the entry at once. It is durable after the next
    /// [`Wal::sync`]; a crash before that leaves it whole or absent.
    ///
    /// # Errors
    /// [`AppendError::Closed`] after a disk error. After any other error, such as
    /// [`AppendError::TooLarge`] or [`AppendError::DiskFull`], nothing was written.
    pub fn append_bytes(&mut self, bytes: &[u8]) -> Result<u64, AppendError> {
        let mut builder = GroupBuilder::new();
        builder.push(&[], bytes).map_err(|_| AppendError::TooLarge { size: bytes.len(), limit: MAX_RECORD_BYTES })?;
        let group = builder.finish(GroupHeaderSpec::default());

        let tail = self.tail();
        check_numbers(tail.index + 1, tail.next_offset + 1)?;
        let spec = HeaderSpec {
            kind: Kind::Records,
            term: tail.term.max(1),
            index: tail.index + 1,
            base_offset: tail.next_offset,
            count: 1,
            timestamp_ms: tail.timestamp_ms,
        };
        self.append(&[Frame::seal(spec, tail.chain, group.body().clone(), group.crc())])?;
        Ok(spec.index)
    }
}

/// Durably creates `dir`, unless it exists.
pub(crate) fn create_directory(dir: &Path) -> io::Result<()> {
    match DirBuilder::new().mode(0o755).create(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }

    // Sync the parent directory, or a power failure could lose `dir` and with it the whole log. Do
    // so even if `dir` existed, because its directory entry may not be synced yet.
    match RealDisk::open(dir.join("..")).sync_dir() {
        // A parent that may be entered but not read cannot be opened. Sync the whole file system.
        #[cfg(target_os = "linux")]
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Ok(rustix::fs::syncfs(std::fs::File::open(dir)?)?)
        }
        synced => synced,
    }
}
