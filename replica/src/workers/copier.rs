//! Reads the batches of a staged transaction back from the log, for its
//! [commit](crate::features::staged::copy).

use bytes::Bytes;
use graven_frame::{Body, Group};
use graven_protocol::streams::StreamHeadRef;
use graven_raft::Index;
use graven_wal::{LogReader, ReadError};

use crate::features::staged::copy::{PART_BYTES, Part, Progress, WHOLE_BYTES};
use crate::features::staged::entry::Staged;
use crate::features::streams::survey::survey;

/// Maximum number of log indexes that a `Copier` caches at a time. Each index locates a *staged
/// entry*: a log entry with uncommitted records of a Kafka transaction.
const INDEXES_MAX: usize = 65_536;

/// Why the next part of a transaction cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The entry with this index is damaged on this node.
    #[error("the staged entry {0} is damaged")]
    Damaged(Index),
    /// The log no longer has the entry with this index. Every node that can be elected keeps the
    /// entries of unfinished transactions. So an unfinished transaction gets this error only if the
    /// cluster was recovered from a node that had not caught up.
    #[error("the staged entry {0} is missing")]
    Lost(Index),
    /// Any other failure of the log's reader.
    #[error(transparent)]
    Read(ReadError),
}

impl CopyError {
    fn of(index: Index, cause: ReadError) -> CopyError {
        match cause {
            ReadError::Trimmed { .. } => CopyError::Lost(index),
            ReadError::Damaged(damage) => CopyError::Damaged(Index(damage.first_index)),
            cause => CopyError::Read(cause),
        }
    }
}

/// Reads the staged entries of a transaction in order, in bounded memory. The entries are linked
/// backwards, so the copier caches the indexes of the upcoming entries.
#[derive(Debug)]
pub struct Copier {
    whole_bytes: u64,
    part_bytes: u64,
    indexes_max: usize,
    at: ReadPosition,
    /// Stack of the indexes of the staged entries to read next; the earliest is on top.
    next: Vec<Index>,
    /// A large transaction has more log entries than fit into `next`. The remaining entries are
    /// split into runs of `indexes_max`, and `next` is refilled one run at a time. This stack holds
    /// the last log index of each run; the earliest is on top.
    runs: Vec<Index>,
}

/// Where the last successful read of a [`Copier`] has stopped.
#[derive(Debug, Default)]
struct ReadPosition {
    /// Index of the transaction's last staged entry.
    last: Index,
    /// Index of the last entry that was read.
    through: Index,
}

impl Default for Copier {
    fn default() -> Copier {
        Copier::with_limits(WHOLE_BYTES, PART_BYTES, INDEXES_MAX)
    }
}

impl Copier {
    /// A copier with smaller limits, for tests.
    #[doc(hidden)]
    #[must_use]
    pub fn with_limits(whole_bytes: u64, part_bytes: u64, indexes_max: usize) -> Copier {
        Copier { whole_bytes, part_bytes, indexes_max, at: ReadPosition::default(), next: Vec::new(), runs: Vec::new() }
    }

    /// Reads the next part of a staged transaction, after the progress `from`. Blocks on the disk.
    ///
    /// # Errors
    /// [`CopyError`].
    pub fn read(&mut self, log: &LogReader, from: &Progress) -> Result<Part, CopyError> {
        // Rebuild the cached indexes unless this call continues where the previous call stopped.
        // `self.at` is cleared here and set again only on success, so the call after an error
        // rebuilds them too.
        let stopped_at = std::mem::take(&mut self.at);
        if stopped_at.last != from.last || stopped_at.through != from.copied {
            self.next = Vec::new();
            self.runs = vec![from.last];
        }

        let max_bytes =
            if from.copied == Index::ZERO && from.bytes <= self.whole_bytes { u64::MAX } else { self.part_bytes };
        let mut part = Part { from: from.clone(), through: from.copied, bytes: 0, groups: Vec::new() };
        while part.through < from.last {
            let index = self.next_index(log, part.through)?;
            let frame = log.frame(index.0).map_err(|cause| CopyError::of(index, cause))?;
            let bytes = frame.body().len() as u64;
            if part.bytes > 0 && part.bytes + bytes > max_bytes {
                break;
            }

            // Copy the bytes out of the mapped log, so that the protocol thread takes no page fault
            // on them.
            let body = Body::from(Bytes::copy_from_slice(&frame.body().concat()));
            let staged = (body.crc() == frame.header().body_crc).then(|| Staged::decode(&body)).flatten();
            let staged = staged.ok_or(CopyError::Damaged(index))?;
            if staged.id != from.id || staged.previous != part.through {
                return Err(CopyError::Damaged(damaged_link(log, from.last, index)));
            }

            for (_, group) in &staged.batches {
                survey(group);
                part.groups.push(without_producer(group));
            }
            part.through = index;
            part.bytes += bytes;
            self.next.pop();
        }

        self.at = ReadPosition { last: from.last, through: part.through };
        Ok(part)
    }

    /// The index of the transaction's next staged entry after `done`. Follows the links without
    /// verifying checksums, which would require reading all records.
    fn next_index(&mut self, log: &LogReader, done: Index) -> Result<Index, CopyError> {
        if self.next.is_empty() {
            let mut index = self.runs.pop().unwrap_or(done);
            while index > done {
                if self.next.len() == self.indexes_max {
                    self.runs.push(self.next[0]);
                    self.next.clear();
                }
                self.next.push(index);
                index = previous(log, index)?;
            }
        }
        self.next.last().copied().ok_or(CopyError::Damaged(done))
    }
}

/// The index of the staged entry before the one at `index`, in the same transaction.
fn previous(log: &LogReader, index: Index) -> Result<Index, CopyError> {
    let frame = log.frame(index.0).map_err(|cause| CopyError::of(index, cause))?;
    let previous = Staged::previous_of(&frame).filter(|previous| *previous < index).ok_or(CopyError::Damaged(index))?;
    // If the previous entry seems to be deleted, verify this entry's checksum: the stored index of
    // the previous entry may be corrupt.
    if (1..log.first_index()).contains(&previous.0) && frame.verify(None).is_err() {
        return Err(CopyError::Damaged(index));
    }
    Ok(previous)
}

/// Finds the damaged log entry whose corrupt back link led from the staged entry `last` to the
/// unrelated entry `wrong`.
fn damaged_link(log: &LogReader, last: Index, wrong: Index) -> Index {
    let mut index = last;
    while index > wrong
        && log.frame(index.0).is_ok_and(|frame| frame.verify(None).is_ok())
        && let Ok(before) = previous(log, index)
    {
        index = before;
    }
    index
}

/// Removes the producer fields from a batch. The batch's sequence number was already checked when
/// the batch was staged.
fn without_producer(group: &Group) -> Group {
    let meta = group.first_record().borrowed_meta();
    let Some(head) = StreamHeadRef::decode(&meta) else { return group.clone() };
    let mut changed = Vec::with_capacity(meta.len());
    StreamHeadRef { producer: None, ..head }.encode(&mut changed);
    changed.extend_from_slice(&meta[head.len..]);
    let group = group.with_first_meta(&changed, group.header().fence);
    // Compute the CRC here. The group caches it, so the protocol thread need not read the records.
    let _ = group.crc();
    group
}
