//! The cursors of a topic's new partitions.
//!
//! A new partition gets each cursor that all older partitions have, at offset 0. Otherwise its
//! records could be deleted as read, before that cursor's consumer has seen the partition. The
//! cursors of consumer groups are left out: [`Slowest`](super::slowest::Slowest) waits for those.
//!
//! The leader refuses a growth whose cursors do not fit. It logs them as ordinary commands, in the
//! entry after the one that adds the partitions.

use std::collections::{BTreeMap, BTreeSet};

use graven_protocol::ErrorCode;
use graven_protocol::topics::partition_name;

use super::commands::CursorBudget;
use super::queue::WorkQueue;
use super::slowest::topic_of;
use super::table::{CURSOR_BYTES, CursorChange, CursorCommand, StreamCursors};
use crate::effect::Rejection;
use crate::features::streams::table::{Stream, Streams};
use crate::offsets::StreamOffset;
use crate::shares::Submitter;

/// Maximum number of cursors that one log entry creates in new partitions. This many add up to 1.5
/// MB to the entry.
pub(super) const INHERITED_MAX: usize = 16_384;

/// The room for the cursors of the partitions that one log entry adds.
pub(crate) struct GrowthBudget<'a> {
    streams: &'a Streams,
    pub(crate) cursors: &'a StreamCursors,
    room: CursorBudget<'a>,
    inherited: usize,
}

impl<'a> GrowthBudget<'a> {
    pub(crate) fn new(streams: &'a Streams, cursors: &'a StreamCursors) -> GrowthBudget<'a> {
        GrowthBudget { streams, cursors, room: CursorBudget::new(cursors), inherited: 0 }
    }

    /// Reserves room for the cursors that `topic` gains by growing to `partitions`.
    pub(crate) fn reserve(&mut self, topic: &Stream, partitions: u32) -> Result<(), Rejection> {
        let added = partitions.saturating_sub(topic.partitions()) as usize;
        if added == 0 {
            return Ok(());
        }

        let old = partition_ids(self.streams, &topic.info.name).collect();
        let owners = Vec::from_iter(cursors_of_all(self.cursors, old).map(|(_, row)| row.owner));
        let count = owners.len() * added;
        let refusal = |remedy: &str| {
            let message = format!("the new partitions need {count} cursors, which do not fit; {remedy}");
            Rejection::refused(ErrorCode::Conflict, message)
        };
        if self.inherited + count > INHERITED_MAX {
            return Err(refusal(&format!("add fewer partitions at a time, with at most {INHERITED_MAX} cursors")));
        }

        let mut room = self.room.clone();
        for &owner in &owners {
            room.take(&Submitter::for_owner("".into(), owner), owner, added * CURSOR_BYTES).map_err(|_| {
                refusal("the table of cursors or their owner's share is full, see `graven cursor list --all`")
            })?;
        }
        self.room = room;
        self.inherited += count;
        Ok(())
    }
}

/// Builds the commands that create the cursors of new partitions. A partition is new if it is
/// uncommitted and its id is above `known_id`.
pub(super) fn inherited_cursors<'a>(
    streams: &'a Streams,
    cursors: &'a StreamCursors,
    known_id: u64,
) -> impl Iterator<Item = CursorCommand> + 'a {
    let mut grown = BTreeMap::<&str, BTreeSet<u64>>::new();
    for stream in streams.uncommitted_after(known_id) {
        grown.entry(topic_of(streams, stream)).or_default().insert(stream.info.id);
    }

    grown.into_iter().flat_map(move |(topic, new)| {
        let old = partition_ids(streams, topic).filter(|id| !new.contains(id)).collect();
        cursors_of_all(cursors, old).flat_map(move |(name, row)| {
            let create = move |id| CursorCommand {
                key: (id, name.to_owned()),
                change: CursorChange::Create(StreamOffset::ZERO),
                owner: row.owner,
            };
            new.clone().into_iter().map(create)
        })
    })
}

/// The stream ids of the partitions of `topic`, including uncommitted ones.
fn partition_ids<'a>(streams: &'a Streams, topic: &'a str) -> impl Iterator<Item = u64> + 'a {
    let partitions = 0..streams.latest_named(topic).map_or(0, |first| first.partitions());
    partitions.filter_map(move |at| Some(streams.latest_named(&partition_name(topic, at))?.info.id))
}

/// The cursors of the first of the streams `ids` that all others have too, without those of groups.
fn cursors_of_all(cursors: &StreamCursors, ids: Vec<u64>) -> impl Iterator<Item = (&str, &WorkQueue)> {
    let first = ids.first().copied().unwrap_or(0);
    cursors.of_stream(first, "").filter(move |(name, row)| {
        let mut key = (first, (*name).to_owned());
        let has_cursor = |id: &u64| {
            key.0 = *id;
            cursors.get(&key).is_some()
        };
        cursors.group_of(first, name, row).is_none() && ids.iter().all(has_cursor)
    })
}
