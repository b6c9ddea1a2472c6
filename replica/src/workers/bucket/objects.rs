//! Encodes and decodes backup manifests (called *bases*) and the objects that hold log entries.
//! Also reads and verifies all kinds of objects in the bucket.

use bytes::Bytes;
use graven_frame::Frame;
use graven_protocol::wire;
use graven_raft::Index;
use graven_snapshot::Checkpoint;
use graven_wal::LogReader;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::store::{BucketError, Store};
use crate::codec::Fields;
use crate::features::archive::encoding::{decode_command, encode_command};
use crate::features::archive::table::{ARCHIVE_BYTES_MAX, ArchiveCommand, ArchiveFile, FileList};
use crate::features::bucket::object_names::{BaseName, LogName, Name};
use crate::offsets::LogOffset;
use crate::workers::archive::packed::numbers::{Extent, put_numbers, read_numbers};

const BASE_HEAD: &[u8] = b"GRVNBASE\x01\0\0\0";
const LOG_HEAD: &[u8] = b"GRVNLOGS\x01\0\0\0";
const BASE_BYTES_MAX: usize = 2 * ARCHIVE_BYTES_MAX;
/// Entries are compressed in blocks of up to this size, or singly if they are larger.
const BLOCK_BYTES: usize = 1 << 20;
/// A log object is full once its entries reach this size.
pub(super) const LOG_OBJECT_BYTES: u64 = 128 << 20;
/// A log object is full once its compressed size reaches this limit, even if its entries are still
/// below `LOG_OBJECT_BYTES`.
const LOG_STORED_BYTES: usize = 64 << 20;

/// A backup manifest. A restore needs it and the log objects after its checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Base {
    /// The object's name.
    pub name: BaseName,
    /// The log offset after the entry [`BaseName::index`].
    pub next_offset: LogOffset,
    /// The checkpoint at which a restore begins; `None` if it replays the log from entry 1.
    pub(super) checkpoint: Option<BaseCheckpoint>,
    /// The ids of the named snapshots that were current, or being replicated, when this manifest
    /// was made.
    pub(super) snapshots: Vec<u64>,
    /// The files with the live records before the checkpoint.
    pub list: FileList,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BaseCheckpoint {
    pub(super) index: Index,
    pub(super) next_offset: LogOffset,
    pub(super) digest: u64,
}

impl BaseCheckpoint {
    pub(super) fn name(self) -> Name {
        Name::Checkpoint { index: self.index, digest: self.digest }
    }
}

/// The stored form of a [`Base`]. The field order is part of the format.
#[derive(Serialize, Deserialize)]
struct StoredBase {
    next_offset: LogOffset,
    checkpoint: Option<BaseCheckpoint>,
    snapshots: Vec<u64>,
    /// The file list, encoded as an [`ArchiveCommand::Set`].
    list: Vec<u8>,
}

impl Base {
    /// Encodes this backup manifest, and sets the digest in its name.
    pub(super) fn seal(&mut self) -> Bytes {
        let list = encode_command(&ArchiveCommand::Set(self.list.clone()));
        let stored = StoredBase {
            next_offset: self.next_offset,
            checkpoint: self.checkpoint,
            snapshots: self.snapshots.clone(),
            list,
        };
        let bytes = [BASE_HEAD, &wire::encode::<BASE_BYTES_MAX>(&stored).expect("the list is bounded")].concat();
        self.name.digest = xxh3_64(&bytes);
        bytes.into()
    }

    fn decode(name: BaseName, bytes: &[u8]) -> Option<Base> {
        let stored = bytes.strip_prefix(BASE_HEAD).filter(|_| xxh3_64(bytes) == name.digest)?;
        let StoredBase { next_offset, checkpoint, snapshots, list } = wire::decode::<BASE_BYTES_MAX, _>(stored).ok()?;
        let (ArchiveCommand::Set(list), _) = decode_command(&list)? else { return None };
        list.is_valid().then_some(Base { name, next_offset, checkpoint, snapshots, list })
    }

    /// Reads a backup manifest from the bucket, and verifies it.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn read(store: &dyn Store, cluster: u128, name: BaseName) -> Result<Base, BucketError> {
        let key = Name::Base(name).key(cluster);
        Base::decode(name, &store.get(key.clone()).await?).ok_or(BucketError::Damaged(key))
    }

    /// Reads and verifies the checkpoint that this backup manifest refers to, if there is one.
    ///
    /// # Errors
    /// [`BucketError`].
    pub async fn read_checkpoint(&self, store: &dyn Store, cluster: u128) -> Result<Option<Checkpoint>, BucketError> {
        let Some(checkpoint) = self.checkpoint else { return Ok(None) };
        let key = checkpoint.name().key(cluster);
        let bytes = store.get(key.clone()).await?;
        let found = Checkpoint::decode(&bytes).ok().filter(|_| xxh3_64(&bytes) == checkpoint.digest);
        found.map(Some).ok_or(BucketError::Damaged(key))
    }
}

/// Builds the log object that begins with the entry `first`, and ends with `last` or when it is
/// full. `Err` has the index of an entry that cannot be read.
pub(super) fn build_log(log: &LogReader, first: Index, last: Index) -> Result<(LogName, Bytes), Index> {
    let mut name = LogName { first, last: first.previous(), chain: 0 };
    let mut out = LOG_HEAD.to_vec();
    let mut raw_bytes = 0;
    while name.last < last && raw_bytes < LOG_OBJECT_BYTES && out.len() < LOG_STORED_BYTES {
        let frames = log.frames(name.last.next().0, last.0, BLOCK_BYTES).unwrap_or_default();
        let mut raw = Vec::new();
        for frame in &frames {
            frame.verify(None).map_err(|_| Index(frame.header().index))?;
            raw.extend_from_slice(frame.head());
            for chunk in frame.body().chunks() {
                raw.extend_from_slice(chunk);
            }
        }

        let end = frames.last().ok_or(name.last.next())?.header();
        name.last = Index(end.index);
        name.chain = end.chain.0;
        raw_bytes += raw.len() as u64;

        let (extent, block) = Extent::compress(&raw);
        put_numbers(&mut out, extent.numbers(), [0; 4]);
        out.extend(block);
    }
    Ok((name, out.into()))
}

fn decode_log(name: LogName, bytes: &[u8]) -> Option<Vec<Frame>> {
    let mut from = Fields::new(bytes.strip_prefix(LOG_HEAD)?);
    let mut frames = Vec::<Frame>::new();
    while !from.rest().is_empty() {
        let extent = Extent::of(read_numbers(&mut from, [0; 4])?);
        let mut raw = extent.decompress(from.bytes(usize::try_from(extent.range().end).ok()?)?)?;
        while !raw.is_empty() {
            let (frame, len) = Frame::parse(raw.clone()).ok()?;
            frame.verify(frames.last().map(|before| before.header().chain)).ok()?;
            frames.push(frame);
            raw = raw.slice(len..);
        }
    }

    let first = frames.first()?.header();
    let last = frames.last()?.header();
    (LogName { first: Index(first.index), last: Index(last.index), chain: last.chain.0 } == name).then_some(frames)
}

/// Verifies and decodes the bytes of a log object.
pub(super) fn log_in(cluster: u128, name: LogName, bytes: &[u8]) -> Result<Vec<Frame>, BucketError> {
    decode_log(name, bytes).ok_or_else(|| BucketError::Damaged(Name::Log(name).key(cluster)))
}

pub(super) async fn read_log(store: &dyn Store, cluster: u128, name: LogName) -> Result<Vec<Frame>, BucketError> {
    log_in(cluster, name, &store.get(Name::Log(name).key(cluster)).await?)
}

/// Reads and verifies an archive file in the folder of `home`.
pub(super) async fn read_file(store: &dyn Store, home: u128, file: &ArchiveFile) -> Result<Bytes, BucketError> {
    let key = Name::Archive(file.id).key(home);
    let bytes = store.get(key.clone()).await?;
    let is_intact = bytes.len() as u64 == file.bytes && crc32fast::hash(&bytes) == file.id.crc;
    if is_intact { Ok(bytes) } else { Err(BucketError::Damaged(key)) }
}

impl Name {
    /// Whether `bytes` match the checksum in this object name. Always true for the objects of a
    /// snapshot, whose names have no checksum.
    #[must_use]
    pub fn matches(&self, bytes: &[u8]) -> bool {
        match *self {
            Name::Archive(id) => crc32fast::hash(bytes) == id.crc,
            Name::Base(BaseName { digest, .. }) | Name::Checkpoint { digest, .. } => xxh3_64(bytes) == digest,
            Name::Log(log) => decode_log(log, bytes).is_some(),
            Name::Snapshot { .. } => true,
        }
    }
}

/// Reads an object of any kind, and verifies it against the checksum in its name, if there is one.
pub(super) async fn read_object(store: &dyn Store, cluster: u128, name: Name) -> Result<Bytes, BucketError> {
    let bytes = store.get(name.key(cluster)).await?;
    if name.matches(&bytes) { Ok(bytes) } else { Err(BucketError::Damaged(name.key(cluster))) }
}
