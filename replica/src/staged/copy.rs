//! The commit of a staged transaction: its batches are read back from the log, and appended to
//! their streams.
//!
//! The replica does no I/O, so its host takes a [`Progress`], lets a [`Copier`] read the next
//! [`Part`], and submits that with [`Replica::copy`]. A part is conditional on the progress that it
//! was read for, so concurrent and repeated copies store nothing twice.

use bytes::Bytes;
use graven_frame::{Body, Group};
use graven_protocol::streams::StreamHeadRef;
use graven_protocol::transactions::TRANSACTIONS_LEVEL;
use graven_wal::{LogReader, ReadError};

use super::entry::{Change, Changes, Staged};
use super::judge::{lane, row_to_end};
use super::row::{Open, Row, State};
use super::{Claim, ProducerEpoch, Refusal};
use crate::commands::queue::Leader;
use crate::effect::{Now, Rejection, RequestId};
use crate::groups::commands::commit_unchecked;
use crate::groups::table::GroupBatch;
use crate::replica::Replica;
use crate::shares::Submitter;
use crate::streams::table::stream_of;
use crate::transactions::{Extension, Step, Transaction};

/// A transaction up to this size is copied in one entry.
const WHOLE_BYTES: u64 = 4 << 20;
/// A larger transaction is copied in entries of about this size, so that other appends can
/// interleave.
const PART_BYTES: u64 = 1 << 20;
/// Maximum number of indexes of staged entries that a copier collects at once.
const INDEXES_MAX: usize = 65_536;

/// How far an unfinished transaction is staged and copied.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// The transactional id.
    pub id: String,
    /// Index of the entry that opened the transaction; 0 if the id has no open one.
    pub begun: u64,
    /// Index of the last staged entry. A [`Copier`] needs it to be readable on this node.
    pub last: u64,
    copied: u64,
    bytes: u64,
}

impl Progress {
    fn of(id: &str, open: Option<&Open>) -> Progress {
        let (begun, last, copied, bytes) = open.map_or((0, 0, 0, 0), |it| (it.begun, it.last, it.copied, it.bytes));
        Progress { id: id.to_owned(), begun, last, copied, bytes }
    }

    /// The progress for a client's commit. Its part is empty if the copy has begun, because the
    /// leader will refuse it anyway.
    #[must_use]
    pub fn for_client(self) -> Progress {
        if self.copied > 0 { Progress::of(&self.id, None) } else { self }
    }
}

/// The records of consecutive staged entries of a transaction.
#[derive(Debug)]
pub struct Part {
    from: Progress,
    /// Log index of the last staged entry in this part, and the total size of the part's entries.
    through: u64,
    bytes: u64,
    groups: Vec<Group>,
}

impl Part {
    /// Whether this part completes the transaction. A large one leaves no room for the offsets of
    /// groups, so an empty part follows it.
    #[must_use]
    pub fn is_last(&self) -> bool {
        self.through == self.from.last && self.bytes <= WHOLE_BYTES
    }
}

/// Why the next part of a transaction cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The entry with this index is damaged on this node.
    #[error("the staged entry {0} is damaged")]
    Damaged(u64),
    /// The log no longer has the entry with this index. If the transaction is still unfinished, the
    /// cluster was recovered from a node that had not caught up.
    #[error("the staged entry {0} is missing")]
    Lost(u64),
    /// Any other failure of the log's reader.
    #[error(transparent)]
    Read(ReadError),
}

impl CopyError {
    fn of(index: u64, cause: ReadError) -> CopyError {
        match cause {
            ReadError::Trimmed { .. } => CopyError::Lost(index),
            ReadError::Damaged(damage) => CopyError::Damaged(damage.first_index),
            cause => CopyError::Read(cause),
        }
    }
}

/// Reads the staged entries of a transaction in order, in bounded memory. They are linked
/// backwards, so it keeps the indexes of the next ones between its calls.
#[derive(Debug)]
pub struct Copier {
    whole_bytes: u64,
    part_bytes: u64,
    indexes_max: usize,
    /// The transaction's last staged entry, and the last one that was read.
    at: (u64, u64),
    /// Stack of the indexes of the staged entries to read next; the earliest is on top.
    next: Vec<u64>,
    /// The last entry of each further run of `indexes_max` entries, the first run last.
    runs: Vec<u64>,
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
        Copier { whole_bytes, part_bytes, indexes_max, at: (0, 0), next: Vec::new(), runs: Vec::new() }
    }

    /// Reads the part that follows `from`. Blocks on the disk.
    ///
    /// # Errors
    /// [`CopyError`].
    pub fn read(&mut self, log: &LogReader, from: &Progress) -> Result<Part, CopyError> {
        // After an error, the next call starts over.
        if std::mem::take(&mut self.at) != (from.last, from.copied) {
            (self.next, self.runs) = (Vec::new(), vec![from.last]);
        }
        let most = if from.copied == 0 && from.bytes <= self.whole_bytes { u64::MAX } else { self.part_bytes };
        let mut part = Part { from: from.clone(), through: from.copied, bytes: 0, groups: Vec::new() };
        while part.through < from.last {
            let index = self.next_index(log, part.through)?;
            let frame = log.frame(index).map_err(|cause| CopyError::of(index, cause))?;
            let bytes = frame.body().len() as u64;
            if part.bytes > 0 && part.bytes + bytes > most {
                break;
            }
            // The copy keeps the protocol thread from faulting on a page of the log.
            let body = Body::from(Bytes::copy_from_slice(&frame.body().concat()));
            let staged = (body.crc() == frame.header().body_crc).then(|| Staged::decode(&body)).flatten();
            let staged = staged.ok_or(CopyError::Damaged(index))?;
            if staged.id != from.id || staged.previous != part.through {
                return Err(CopyError::Damaged(damaged_link(log, from.last, index)));
            }
            part.groups.extend(staged.batches.iter().map(|(_, group)| without_producer(group)));
            (part.through, part.bytes) = (index, part.bytes + bytes);
            self.next.pop();
        }
        self.at = (from.last, part.through);
        Ok(part)
    }

    /// The index of the transaction's staged entry after the one at `done`. The links are not
    /// verified here, because that would read all records.
    fn next_index(&mut self, log: &LogReader, done: u64) -> Result<u64, CopyError> {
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
fn previous(log: &LogReader, index: u64) -> Result<u64, CopyError> {
    let frame = log.frame(index).map_err(|cause| CopyError::of(index, cause))?;
    let previous = Staged::previous_of(&frame).filter(|previous| *previous < index).ok_or(CopyError::Damaged(index))?;
    // A damaged link must not be mistaken for a lost entry.
    if (1..log.first_index()).contains(&previous) && frame.verify(None).is_err() {
        return Err(CopyError::Damaged(index));
    }
    Ok(previous)
}

/// The damaged entry whose link has led from `last` to the wrong entry `wrong`.
fn damaged_link(log: &LogReader, last: u64, wrong: u64) -> u64 {
    let mut index = last;
    while index > wrong
        && log.frame(index).is_ok_and(|frame| frame.verify(None).is_ok())
        && let Ok(before) = previous(log, index)
    {
        index = before;
    }
    index
}

/// Removes the producer from a batch, whose sequence number the table of ids has already counted.
fn without_producer(group: &Group) -> Group {
    let meta = group.first_record().borrowed_meta();
    let Some(head) = StreamHeadRef::decode(&meta) else { return group.clone() };
    let mut changed = Vec::with_capacity(meta.len());
    StreamHeadRef { producer: None, ..head }.encode(&mut changed);
    changed.extend_from_slice(&meta[head.len..]);
    let group = group.with_first_meta(&changed, group.header().fence);
    // The group caches its CRC, so the protocol thread need not read the records for it.
    let _ = group.crc();
    group
}

impl Replica {
    /// The progress of the transaction of `id`, at the end of the log.
    #[must_use]
    pub fn progress_of(&self, id: &str) -> Progress {
        Progress::of(id, self.tables.transactional_ids.latest().get(id).and_then(Row::open))
    }

    /// The progress of the decided transactions at the end of the log, if this node leads.
    pub fn copies(&self) -> impl Iterator<Item = Progress> {
        let unfinished = self.tables.transactional_ids.latest().unfinished().take_while(|_| self.ctx.leads());
        unfinished.filter(|(_, row, _)| row.is_copying()).map(|(id, _, open)| Progress::of(id, Some(open)))
    }

    /// Submits a part of a commit. The first part needs the `client` that commits; without one, the
    /// transaction must be decided. Answered when the part is committed.
    pub fn copy(&mut self, now: Now, request: RequestId, client: Option<(Claim, ProducerEpoch)>, part: Part) {
        if let Some(rejection) = self.ctx.not_serving().or_else(|| self.ctx.below_level(TRANSACTIONS_LEVEL)) {
            return self.ctx.answer(request, Err(rejection));
        }
        let by = client.as_ref().map_or_else(|| Submitter::from(""), |(claim, _)| claim.by.clone());
        let change =
            if part.is_last() { Change::Commit } else { Change::Copied { through: part.through, bytes: part.bytes } };
        let mut transaction = Transaction::new(part.groups.into_iter().map(|it| (0, Step::Append(it))).collect(), None);
        transaction.extension = Some(Box::new(Condition { client, from: part.from, change }));
        self.transact(lane(&by), request, by, transaction);
        self.settle(now);
    }
}

/// The condition of a part, and its change of the id.
#[derive(Debug)]
struct Condition {
    client: Option<(Claim, ProducerEpoch)>,
    from: Progress,
    change: Change,
}

impl Extension for Condition {
    fn copies_staged(&self) -> bool {
        true
    }

    fn judge(self: Box<Self>, leader: &Leader<'_>, steps: &mut Vec<(u32, Step)>) -> Result<Vec<Vec<u8>>, Rejection> {
        let (Condition { client, from, change }, &Leader { tables, time_ms, .. }) = (*self, leader);
        let ids = tables.transactional_ids.latest();
        let row = match &client {
            Some((claim, producer)) => row_to_end(ids, claim, *producer)?,
            None => ids.get(&from.id).filter(|row| row.is_copying()).ok_or(Refusal::WrongState)?,
        };
        let open = match &row.state {
            State::Open(open) => open,
            State::Committed => {
                steps.clear();
                return Ok(Vec::new());
            }
            State::Empty | State::Aborted => return Err(Refusal::WrongState.into()),
        };
        if Progress::of(&from.id, Some(open)) != from {
            return Err(Refusal::Busy.into());
        }
        let exists = |id| tables.streams.latest(id).is_some_and(|stream| !stream.info.is_dropped);
        steps.retain(|(_, step)| matches!(step, Step::Append(it) if stream_of(it.header().fence).is_some_and(exists)));
        let mut commands = Vec::new();
        if matches!(change, Change::Commit) && !open.offsets.is_empty() {
            let commits = open.offsets.iter().map(|(group, it)| commit_unchecked(tables, row.creator.owner, group, it));
            commands.extend(GroupBatch { time_ms, commands: commits.collect() }.encode());
        }
        commands.push(Changes::of(&from.id, change, time_ms).encode());
        Ok(commands)
    }
}
