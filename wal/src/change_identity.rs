//! Changes the identity of a log, so that its entries become the start of another cluster's log.
//!
//! Every segment's header block holds the cluster, node and incarnation, and all headers must
//! agree. A crash could leave only some of them changed, so the old and the new identity are first
//! written to a journal, the file `adopting`. While the journal exists, only [`change_identity()`]
//! opens the log, and completes the change. The caller removes the journal with [`finish`] once its
//! own state for the new identity is durable.
//!
//! A header block is changed in place. Identity and checksum are in different sectors, so a power
//! failure may update only one of them. Such a block is accepted if its checksum is right for
//! either the old or the new identity.

use std::io;

use crate::error::OpenError;
use crate::format::{IDENTITY_AT, IDENTITY_BYTES, OPENING_BYTES, OPENING_MAGIC, segment_name};
use crate::limits::{InvalidOption, settled_options};
use crate::open::{identify, io_at, list_segments_under_change, lock, open_locked, survey};
use crate::reader::view::UNREADABLE;
use crate::storage::disk::{Disk, DiskFile, WriteMode, is_unreadable, remove_if_there};
use crate::types::{Identity, Options, Recovered};
use crate::writer::log::Wal;

/// Name of the journal file that exists while the log's identity is being changed.
pub(crate) const JOURNAL: &str = "adopting";
/// Temporary name of the identity-change journal, until its content is durable.
pub(crate) const UNFINISHED_JOURNAL: &str = "adopting.new";
const MAGIC: [u8; 8] = *b"GRVNADO\0";
const VERSION: u32 = 1;
/// Size of the journal file, which fits into one sector. Its fields, in bytes: magic 8, version 4,
/// flags 4, old identity 40, new identity 40, reserved 28, CRC 4.
const JOURNAL_BYTES: usize = 128;

/// A change of the log's cluster and node identity, as recorded in the journal until it is
/// finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdentityChange {
    /// The identity before the change, which some segment headers may still have.
    pub from: Identity,
    /// The identity that all segment headers have once the change of identity is complete.
    pub to: Identity,
}

/// Returns the unfinished change of identity, if any. Does not lock or change anything.
///
/// # Errors
/// [`OpenError::Journal`] if the journal is damaged or from a newer version, [`OpenError::Io`] if
/// it cannot be read.
pub fn pending<D: Disk>(disk: &D) -> Result<Option<IdentityChange>, OpenError> {
    let file = match disk.open(JOURNAL, None) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened.map_err(io_at("open the journal of", 0, 0))?,
    };
    let mut bytes = [0; JOURNAL_BYTES];
    match file.read_exact_at(0, &mut bytes) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(OpenError::Journal { what: "it is truncated" })
        }
        Err(error) if is_unreadable(&error) => Err(OpenError::Journal { what: UNREADABLE }),
        Err(error) => Err(io_at("read the journal of", 0, 0)(error)),
        Ok(()) => IdentityChange::decode(&bytes).map(Some),
    }
}

/// Changes the log's cluster and node identity to `to`, and opens the log. If an earlier change is
/// unfinished, completes the earlier change and ignores `to`; [`Recovered::identity`] holds the
/// resulting identity. [`Wal::open`] refuses the log until [`finish`] is called.
///
/// The log is opened with its old identity first, so nothing is changed if that fails.
/// [`Options::expect_cluster`] and [`Options::expect_node`] are ignored.
///
/// # Errors
/// As [`Wal::open`]. After an I/O error the change may be incomplete: call this again.
pub fn change_identity<D: Disk>(disk: D, options: Options, to: Identity) -> Result<(Wal<D>, Recovered), OpenError> {
    let options = Options { expect_cluster: None, expect_node: None, ..options };
    let settled = settled_options(&options).map_err(InvalidOption::into_open_error)?;
    list_segments_under_change(&disk)?;
    let mut lock = lock(&disk)?;

    let change = match pending(&disk)? {
        Some(change) => {
            // The earlier attempt may have ended before the journal's name was durable.
            disk.sync_dir().map_err(io_at("sync", 0, 0))?;
            change
        }
        None => {
            // Open the log with its old identity first, so that recovery is complete before the
            // change.
            let (wal, recovered) = open_locked(disk.clone(), settled.clone(), lock)?;
            lock = wal.into_lock();
            let change = IdentityChange { from: recovered.identity, to };
            change.write(&disk).map_err(io_at("write the journal of", 0, 0))?;
            change
        }
    };

    let ids = list_segments_under_change(&disk)?;
    for id in &ids {
        change.rewrite(&disk, *id, &settled)?;
    }
    // Check that all segments have the new identity.
    identify(&survey(&disk, &ids)?, &settled)?;
    open_locked(disk, settled, lock)
}

/// Commits a change of identity by durably removing its journal. [`Wal::open`] then accepts the log
/// again.
///
/// # Errors
/// [`OpenError::Io`]; the journal may still exist.
pub fn finish<D: Disk>(wal: &mut Wal<D>) -> Result<(), OpenError> {
    wal.sync().map_err(|error| io_at("sync", 0, 0)(io::Error::other(error)))?;
    let disk = wal.disk();
    remove_if_there(disk, JOURNAL).map_err(io_at("remove the journal of", 0, 0))?;
    disk.sync_dir().map_err(io_at("sync", 0, 0))
}

impl IdentityChange {
    /// Writes the journal file atomically and durably, through a temporary file.
    fn write<D: Disk>(&self, disk: &D) -> io::Result<()> {
        disk.remove_unfinished(UNFINISHED_JOURNAL)?;
        let file = disk.create(UNFINISHED_JOURNAL, WriteMode::Buffered)?;
        file.write_at(0, &self.encode())?;
        file.sync_data()?;
        disk.rename(UNFINISHED_JOURNAL, JOURNAL)?;
        disk.sync_dir()
    }

    /// Writes the new identity into a segment's header block, durably. Does nothing if the file has
    /// no valid header block with the old or the new identity.
    fn rewrite<D: Disk>(&self, disk: &D, id: u64, options: &Options) -> Result<(), OpenError> {
        let mode = options.sync.mode_of_others();
        let file = disk.open(&segment_name(id), Some(mode)).map_err(io_at("open", id, 0))?;
        if file.len().map_err(io_at("read the length of", id, 0))? < OPENING_BYTES {
            return Ok(());
        }

        let mut block = [0; OPENING_BYTES as usize];
        file.read_exact_at(0, &mut block).map_err(io_at("read", id, 0))?;
        let Some(after) = self.rewritten(&block) else { return Ok(()) };
        // Write even if the new identity is in the header block already, because that block may not
        // have been synced.
        file.write_at(0, &after).map_err(io_at("write", id, 0))?;
        file.sync_data().map_err(io_at("sync", id, 0))
    }

    /// Rewrites a segment's header block with the new identity and checksum; `None` if `block` is
    /// not a valid header of this log.
    fn rewritten(&self, block: &[u8; OPENING_BYTES as usize]) -> Option<[u8; OPENING_BYTES as usize]> {
        let found = &block[IDENTITY_AT..IDENTITY_AT + IDENTITY_BYTES];
        let identities = [self.from, self.to].map(identity_bytes);
        if !block.starts_with(&OPENING_MAGIC) || !identities.iter().any(|ours| ours == found) {
            return None;
        }

        let [before, after] = identities.map(|identity| {
            let mut with = *block;
            with[IDENTITY_AT..IDENTITY_AT + IDENTITY_BYTES].copy_from_slice(&identity);
            let (content, sum) = with.split_at_mut(OPENING_BYTES as usize - SUM_BYTES);
            sum.copy_from_slice(&crc32fast::hash(content).to_le_bytes());
            with
        });
        let sum = |block: &[u8; OPENING_BYTES as usize]| block[OPENING_BYTES as usize - SUM_BYTES..].to_vec();
        [sum(&before), sum(&after)].contains(&sum(block)).then_some(after)
    }

    fn encode(&self) -> [u8; JOURNAL_BYTES] {
        let mut out = [0; JOURNAL_BYTES];
        out[..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[16..16 + IDENTITY_BYTES].copy_from_slice(&identity_bytes(self.from));
        out[16 + IDENTITY_BYTES..16 + 2 * IDENTITY_BYTES].copy_from_slice(&identity_bytes(self.to));
        let crc = crc32fast::hash(&out[..JOURNAL_BYTES - SUM_BYTES]);
        out[JOURNAL_BYTES - SUM_BYTES..].copy_from_slice(&crc.to_le_bytes());
        out
    }

    fn decode(bytes: &[u8; JOURNAL_BYTES]) -> Result<IdentityChange, OpenError> {
        let (content, crc) = bytes.split_at(JOURNAL_BYTES - SUM_BYTES);
        if content[..8] != MAGIC || crc32fast::hash(content).to_le_bytes() != *crc {
            return Err(OpenError::Journal { what: "it is damaged" });
        }
        if content[8..12] != VERSION.to_le_bytes() || content[12..16] != [0; 4] {
            return Err(OpenError::Journal { what: "a newer version wrote it; upgrade first" });
        }
        let identity = |at: usize| identity_of(content[at..].first_chunk()?);
        match (identity(16), identity(16 + IDENTITY_BYTES)) {
            (Some(from), Some(to)) => Ok(IdentityChange { from, to }),
            _ => Err(OpenError::Journal { what: "it names no node" }),
        }
    }
}

/// Size of the CRC-32 at the end of the journal and of a segment's header block.
const SUM_BYTES: usize = 4;

/// Encodes an identity in the byte layout of a segment's header block.
fn identity_bytes(identity: Identity) -> [u8; IDENTITY_BYTES] {
    let mut out = [0; IDENTITY_BYTES];
    out[..16].copy_from_slice(&identity.cluster.to_le_bytes());
    out[16..32].copy_from_slice(&identity.incarnation.to_le_bytes());
    out[32..].copy_from_slice(&identity.node.to_le_bytes());
    out
}

fn identity_of(bytes: &[u8; IDENTITY_BYTES]) -> Option<Identity> {
    let cluster = u128::from_le_bytes(*bytes.first_chunk()?);
    let incarnation = u128::from_le_bytes(*bytes[16..].first_chunk()?);
    let node = u64::from_le_bytes(*bytes[32..].first_chunk()?);
    (node > 0).then_some(Identity { cluster, node, incarnation })
}
