//! The state of one transactional id. All types here are part of the checkpoint format.

use std::collections::BTreeMap;

use graven_raft::Index;
use serde::{Deserialize, Serialize};

use super::{Claim, Refusal};
use crate::features::groups::table::{Committed, ConsumerGroup};
use crate::features::producers::{self, ProducerEpoch};
use crate::features::work::table::CURSOR_BYTES;
use crate::offsets::LogOffset;
use crate::shares::Owner;

/// The epoch at which a producer id is used up, as in Kafka. This epoch is never assigned; the
/// producer gets a new producer id instead.
pub(super) const EXHAUSTED_EPOCH: u16 = i16::MAX as u16;
/// Upper bound of the checkpoint bytes for the integer fields and length prefixes of one
/// transactional id.
const ROW_BYTES: usize = 192;
/// Upper bound of the checkpoint bytes for each stream that a producer writes to. It covers one map
/// entry in [`Row::sequences`] and one in [`Open::counts`].
pub(super) const STREAM_BYTES: usize = 144;

/// The client that has created a transactional id.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Creator {
    pub(super) owner: Owner,
    /// The client's name, if the client has restricted permissions.
    pub(super) restricted: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(super) creator: Creator,
    pub(super) producer: ProducerEpoch,
    /// The previous producer id and epoch. A producer that presents them is told the current epoch.
    /// Either it missed the answer that assigned the current epoch, or its transaction has timed
    /// out.
    pub(super) previous: Option<ProducerEpoch>,
    pub(super) timeout_ms: u32,
    /// When the transactional id entered its current state, measured on a clock that stops during
    /// outages.
    pub(super) since_ms: i64,
    pub(super) state: State,
    /// The producer's last batches in this epoch, by stream id, for detecting duplicates.
    pub(super) sequences: BTreeMap<u64, producers::Row>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) enum State {
    /// No transaction has begun in this epoch.
    #[default]
    Empty,
    Open(Box<Open>),
    Committed,
    Aborted,
}

/// An unfinished transaction.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Open {
    /// Index of the log entry that opened the transaction.
    pub(super) begun: Index,
    /// The position of the transaction's first staged entry.
    pub(super) first: Option<EntryPosition>,
    /// Index of the last staged entry; 0 if there is none.
    pub(super) last: Index,
    /// Log index of the last staged entry whose records have been copied to their streams. Once
    /// this is above 0, the transaction is certain to commit.
    pub(super) copied: Index,
    /// Size of the staged entries whose records are not copied to their streams yet.
    pub(super) bytes: u64,
    /// Number of staged records, by the id of their stream.
    pub(super) counts: BTreeMap<u64, u64>,
    /// The staged consumer offsets, by consumer group and then by stream id.
    pub(super) offsets: BTreeMap<String, BTreeMap<u64, Committed>>,
}

/// The position of a *staged* entry: a log entry that holds records of an open transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct EntryPosition {
    pub(super) index: Index,
    /// The log's next record offset at this entry. The entry's own records have no offsets, because
    /// they are not committed yet.
    pub(super) offset: LogOffset,
}

impl Creator {
    pub(super) fn of(claim: &Claim) -> Creator {
        Creator { owner: claim.by.owner, restricted: claim.is_restricted.then(|| claim.by.name.to_string()) }
    }

    /// Whether a client may use this transactional id. `restricted` is the client's name; `None`
    /// for an unrestricted client.
    pub(super) fn admits(&self, restricted: Option<&str>) -> bool {
        restricted.is_none() || self.restricted.as_deref() == restricted
    }
}

impl Row {
    pub(super) fn open(&self) -> Option<&Open> {
        if let State::Open(open) = &self.state { Some(open) } else { None }
    }

    pub(super) fn enter(&mut self, state: State, now_ms: i64) {
        self.state = state;
        self.since_ms = now_ms;
    }

    pub(super) fn is_copying(&self) -> bool {
        self.open().is_some_and(|open| open.copied > Index::ZERO)
    }

    /// Fails unless the client of `claim` may use this transactional id now.
    pub(super) fn check_claim(&self, claim: &Claim) -> Result<(), Refusal> {
        if !self.creator.admits(claim.is_restricted.then_some(&claim.by.name)) {
            return Err(Refusal::Foreign);
        }
        if self.is_copying() { Err(Refusal::Busy) } else { Ok(()) }
    }

    /// Fails unless `producer` matches the current producer id and epoch.
    pub(super) fn check_producer(&self, producer: ProducerEpoch) -> Result<(), Refusal> {
        if producer == self.producer && producer.epoch < EXHAUSTED_EPOCH {
            Ok(())
        } else if producer.id == self.producer.id || self.previous.is_some_and(|previous| previous.id == producer.id) {
            Err(Refusal::Fenced)
        } else {
            Err(Refusal::UnknownProducer)
        }
    }

    /// Upper bound of this row's size in a checkpoint, including its `id`.
    pub(super) fn cost(&self, id: &str) -> usize {
        let own = id.len() + self.creator.restricted.as_ref().map_or(0, String::len);
        ROW_BYTES + own + self.sequences.len() * STREAM_BYTES + self.open().map_or(0, Open::offsets_cost)
    }
}

impl Open {
    /// Upper bound of the size of the transaction's staged consumer offsets. The bound holds both
    /// while they are staged, and after the commit moves them to the cursor table.
    pub(super) fn offsets_cost(&self) -> usize {
        self.offsets.iter().map(|(group, offsets)| offsets_cost(group, &mut offsets.values())).sum()
    }
}

/// Upper bound of the size of one consumer group's staged offsets; see [`Open::offsets_cost`].
pub(super) fn offsets_cost(group: &str, offsets: &mut dyn Iterator<Item = &Committed>) -> usize {
    ConsumerGroup::default().cost(group) + offsets.map(|committed| committed.cost(group) + CURSOR_BYTES).sum::<usize>()
}
