//! The commit of a Kafka transaction. Its batches were *staged*: written to the log, invisibly to
//! readers. The commit reads them back and appends them to their streams, in one or more *parts*.
//!
//! The replica does no I/O, so its host does the reading. The host asks how far the commit has come
//! ([`Progress`]), reads the next [`Part`] with a `Copier`, and submits it with
//! [`Replica::copy`]. A part is accepted only if the commit has not advanced since the part was
//! read, so concurrent and repeated copies cause no duplicates.

use graven_frame::Group;
use graven_raft::Index;

use super::entry::{Change, Changes};
use super::row::{Open, Row, State};
use super::validate::{flow_id, row_to_end};
use super::{Claim, Refusal};
use crate::commands::queue::Leader;
use crate::effect::{Now, Rejection, RequestId};
use crate::features::groups::commands::commit_unchecked;
use crate::features::groups::table::GroupBatch;
use crate::features::producers::ProducerEpoch;
use crate::features::streams::table::stream_of;
use crate::features::transactions::{Extension, Step, Transaction};
use crate::replica::Replica;
use crate::shares::Submitter;
use crate::space::Demand;

/// A transaction up to this size is committed by a single log entry, which appends all its records
/// to their streams.
pub(crate) const WHOLE_BYTES: u64 = 4 << 20;
/// A transaction that is too large for one log entry is copied in entries of about this size, so
/// that other appends can interleave.
pub(crate) const PART_BYTES: u64 = 1 << 20;

/// The state of an unfinished transaction: how many of its log entries are staged, and how many are
/// already copied to their streams.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    /// The transactional id.
    pub id: String,
    /// Index of the entry that opened the transaction; 0 if the transactional id has no open
    /// transaction.
    pub begun: Index,
    /// Log index of the transaction's last staged entry. That entry must be readable on this node
    /// before a `Copier` can start.
    pub last: Index,
    pub(crate) copied: Index,
    pub(crate) bytes: u64,
}

impl Progress {
    fn of(id: &str, open: Option<&Open>) -> Progress {
        let id = id.to_owned();
        match open {
            Some(&Open { begun, last, copied, bytes, .. }) => Progress { id, begun, last, copied, bytes },
            None => Progress { id, ..Progress::default() },
        }
    }

    /// The progress from which to copy the transaction's records for a client's commit request. If
    /// the commit has already begun, the leader will refuse the request, so this returns a progress
    /// with no records to copy.
    #[must_use]
    pub fn for_client(self) -> Progress {
        if self.copied > Index::ZERO { Progress::of(&self.id, None) } else { self }
    }
}

/// The records of consecutive staged entries of a transaction.
#[derive(Debug)]
pub struct Part {
    pub(crate) from: Progress,
    /// Log index of the last entry whose records are included.
    pub(crate) through: Index,
    /// Total size of the log entries whose records are included.
    pub(crate) bytes: u64,
    pub(crate) groups: Vec<Group>,
}

impl Part {
    /// Whether appending these records completes the transaction. The completing log entry must
    /// also commit the transaction's consumer offsets. If the records exceed `WHOLE_BYTES`, those
    /// offsets do not fit, so an additional, empty `Part` completes the transaction.
    #[must_use]
    pub fn is_last(&self) -> bool {
        self.through == self.from.last && self.bytes <= WHOLE_BYTES
    }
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
        if let Some(rejection) = self.ctx.not_serving() {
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

/// The precondition for appending some of a committing transaction's records to their streams: the
/// commit must not have advanced since the records were read at position `from`. Also holds the
/// resulting change to the transactional id's state.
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
