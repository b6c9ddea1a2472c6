//! The commit of a staged transaction: its batches are read back from the log, and appended to
//! their streams.
//!
//! The replica does no I/O, so its host takes a [`Progress`], lets a [`Copier`] read the next
//! [`Part`], and submits the part with [`Replica::copy`]. A part is accepted only if the progress
//! has not changed since the part was read, so concurrent and repeated copies cause no duplicates.

use bytes::Bytes;
use graven_frame::{Body, Group};
use graven_protocol::streams::StreamHeadRef;
use graven_protocol::transactions::TRANSACTIONS_LEVEL;
use graven_wal::{LogReader, ReadError};

use super::entry::{Change, Changes, Staged};
use super::row::{Open, Row, State};
use super::validate::{flow_id, row_to_end};
use super::{Claim, ProducerEpoch, Refusal};
use crate::commands::queue::Leader;
use crate::effect::{Now, Rejection, RequestId};
use crate::features::groups::commands::commit_unchecked;
use crate::features::groups::table::GroupBatch;
use crate::features::streams::table::stream_of;
use crate::features::transactions::{Extension, Step, Transaction};
use crate::replica::Replica;
use crate::shares::Submitter;
use crate::space::Demand;

/// A transaction up to this size is copied in one entry.
const WHOLE_BYTES: u64 = 4 << 20;
/// A transaction that is too large for one log entry is copied in entries of about this size, so
/// that other appends can interleave.
pub(crate) const PART_BYTES: u64 = 1 << 20;
/// Maximum number of log indexes of staged entries that a `Copier` caches at a time.
const INDEXES_MAX: usize = 65_536;

/// The state of an unfinished transaction: how many of its log entries are staged, and how many are
/// already copied to their streams.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// The transactional id.
    pub id: String,
    /// Index of the entry that opened the transaction; 0 if the transactional id has no open
    /// transaction.
    pub begun: u64,
    /// Log index of the transaction's last staged entry. That entry must be readable on this node
    /// before a [`Copier`] can start.
    pub last: u64,
    copied: u64,
    bytes: u64,
}

impl Progress {
    fn of(id: &str, open: Option<&Open>) -> Progress {
        let id = id.to_owned();
        match open {
            Some(&Open { begun, last, copied, bytes, .. }) => Progress { id, begun, last, copied, bytes },
            None => Progress { id, ..Progress::default() },
        }
    }

    /// The progress from which to read the first `Part` for a client's commit request. If copying
    /// has already begun, returns an empty progress so that nothing is read, because the leader
    /// will refuse the request anyway.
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
    /// Whether this part completes the transaction. An oversized part never does, because its log
    /// entry has no room for the consumer groups' offsets. An empty part then completes the
    /// transaction.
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

/// Reads the staged entries of a transaction in order, in bounded memory. The entries are linked
/// backwards, so the copier caches the indexes of the upcoming entries.
#[derive(Debug)]
pub struct Copier {
    whole_bytes: u64,
    part_bytes: u64,
    indexes_max: usize,
    at: ReadPosition,
    /// Stack of the indexes of the staged entries to read next; the earliest is on top.
    next: Vec<u64>,
    /// The staged entries after those in `next` are split into runs of `indexes_max` entries. This
    /// stack holds the last log index of each run, with the earliest run on top.
    runs: Vec<u64>,
}

/// Where the last successful read of a [`Copier`] has stopped.
#[derive(Debug, Default)]
struct ReadPosition {
    /// Index of the transaction's last staged entry.
    last: u64,
    /// Index of the last entry that was read.
    through: u64,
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

    /// Reads the part that follows `from`. Blocks on the disk.
    ///
    /// # Errors
    /// [`CopyError`].
    pub fn read(&mut self, log: &LogReader, from: &Progress) -> Result<Part, CopyError> {
        // Rebuild the cached indexes unless this call continues the previous one. Taking `at`
        // ensures that the call after an error starts over.
        let stopped_at = std::mem::take(&mut self.at);
        if stopped_at.last != from.last || stopped_at.through != from.copied {
            self.next = Vec::new();
            self.runs = vec![from.last];
        }

        let max_bytes = if from.copied == 0 && from.bytes <= self.whole_bytes { u64::MAX } else { self.part_bytes };
        let mut part = Part { from: from.clone(), through: from.copied, bytes: 0, groups: Vec::new() };
        while part.through < from.last {
            let index = self.next_index(log, part.through)?;
            let frame = log.frame(index).map_err(|cause| CopyError::of(index, cause))?;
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

            part.groups.extend(staged.batches.iter().map(|(_, group)| without_producer(group)));
            part.through = index;
            part.bytes += bytes;
            self.next.pop();
        }

        self.at = ReadPosition { last: from.last, through: part.through };
        Ok(part)
    }

    /// The index of the transaction's next staged entry after `done`. Follows the links without
    /// verifying checksums, which would require reading all records.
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

/// Finds the damaged log entry whose corrupt back link led from the staged entry `last` to the
/// unrelated entry `wrong`.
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

impl Replica {
    /// The progress of the open transaction of the transactional id `id`, including uncommitted log
    /// entries.
    #[must_use]
    pub fn progress_of(&self, id: &str) -> Progress {
        Progress::of(id, self.tables.transactional_ids.latest().get(id).and_then(Row::open))
    }

    /// The progress of the transactions that are certain to commit, but whose records are not all
    /// copied to their streams yet. Empty unless this node is the leader.
    pub fn copies(&self) -> impl Iterator<Item = Progress> {
        let unfinished = self.tables.transactional_ids.latest().unfinished().take_while(|_| self.ctx.leads());
        unfinished.filter(|(_, row, _)| row.is_copying()).map(|(id, _, open)| Progress::of(id, Some(open)))
    }

    /// Submits one part of a committing transaction's records, to be appended to their streams. The
    /// first part requires `client`, the producer that requests the commit. Later parts do not,
    /// because the first part decides the commit. The request is answered when the part is
    /// committed.
    pub fn copy(&mut self, now: Now, request: RequestId, client: Option<(Claim, ProducerEpoch)>, part: Part) {
        if let Some(rejection) = self.ctx.not_serving().or_else(|| self.ctx.below_level(TRANSACTIONS_LEVEL)) {
            return self.ctx.answer(request, Err(rejection));
        }

        let by = client.as_ref().map_or_else(|| Submitter::from(""), |(claim, _)| claim.by.clone());
        let change =
            if part.is_last() { Change::Commit } else { Change::Copied { through: part.through, bytes: part.bytes } };
        let steps = part.groups.into_iter().map(|group| (0, Step::Append(group))).collect();
        let mut transaction = Transaction::new(steps, None);
        transaction.extension = Some(Box::new(Condition { client, from: part.from, change }));
        self.transact(flow_id(&by), request, by, transaction);
        self.settle(now);
    }
}

/// The precondition for copying a `Part`: the transaction's progress must still equal `from`. Also
/// holds the resulting change to the transactional id's state.
#[derive(Debug)]
struct Condition {
    client: Option<(Claim, ProducerEpoch)>,
    from: Progress,
    change: Change,
}

impl Extension for Condition {
    fn demand(&self) -> Demand {
        if self.client.is_some() { Demand::Commit } else { Demand::Owed }
    }

    fn validate(self: Box<Self>, leader: &Leader<'_>, steps: &mut Vec<(u32, Step)>) -> Result<Vec<Vec<u8>>, Rejection> {
        let Condition { client, from, change } = *self;
        let &Leader { tables, time_ms, .. } = leader;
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
        let has_stream = |group: &Group| stream_of(group.header().fence).is_some_and(exists);
        steps.retain(|(_, step)| matches!(step, Step::Append(group) if has_stream(group)));

        let mut commands = Vec::new();
        if matches!(change, Change::Commit) && !open.offsets.is_empty() {
            let commits =
                open.offsets.iter().map(|(group, offsets)| commit_unchecked(leader, row.creator.owner, group, offsets));
            commands.extend(GroupBatch { time_ms, commands: commits.collect() }.encode());
        }
        commands.push(Changes::of(&from.id, change, time_ms).encode());
        Ok(commands)
    }
}
