//! Kafka's consumer groups: the members after the last rebalance, and the metadata of each
//! committed offset. The offsets themselves are [cursors](crate::features::work::table) with the
//! group's name, so groups and cursors share one table.
//!
//! Commands are stored in `Cursor` entries. The body: version 6 (`u32`, little-endian), then a
//! `GroupBatch` in bincode's standard encoding.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::stored::decode_last_generation;
use crate::features::idle_time::parts::{OutagePart, Position};
use crate::features::names::CursorKey;
use crate::offsets::StreamOffset;
use crate::shared_map::{SharedMap, SharedSet};
use crate::shares::Owner;

/// Maximum length of a group's name.
pub const GROUP_NAME_BYTES_MAX: usize = 255;
/// Maximum size of a group's encoded members.
pub const MEMBERS_BYTES_MAX: usize = 1 << 20;
/// Maximum length of the metadata string that is committed with an offset; as in Kafka.
pub const COMMIT_TEXT_BYTES_MAX: usize = 4096;
/// A group without members is deleted with its cursors after this long without a commit.
const IDLE_MS_MAX: u64 = 7 * 86_400_000;
/// The value of [`Committed::cursor`] after a non-Kafka consumer has taken over the group's cursor.
pub(crate) const CLAIMED: StreamOffset = StreamOffset::MAX;
/// Upper bound of the checkpoint bytes for the integer fields and length prefixes of one group or
/// one committed offset.
const FIXED_BYTES: usize = 40;

/// A consumer group. Its fields and those of [`Committed`] are part of the checkpoint format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerGroup {
    pub(crate) owner: Owner,
    /// The protocol type of the group's last members, such as `consumer`; empty if it never had
    /// any.
    pub protocol_type: String,
    /// Generation, members and assignments in their [stored form](super::stored). Without
    /// members, it is empty or has only the last generation.
    pub members: Vec<u8>,
    /// When the group was last changed, in milliseconds since 1970.
    pub(crate) used_ms: u64,
    /// The committed offsets, by stream id.
    pub offsets: BTreeMap<u64, Committed>,
}

/// A committed offset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The offset exactly as the client committed it. It may be outside the stream's range of
    /// offsets.
    pub offset: i64,
    /// The position to which the commit moved the cursor: the committed offset, if that is within
    /// the stream. The leader sets this field. It is [`StreamOffset::MAX`] after a non-Kafka
    /// consumer has taken over the cursor.
    pub cursor: StreamOffset,
    /// The metadata string that the client committed with the offset.
    pub text: String,
}

/// A change of one group; see [`Replica::submit`](crate::Replica::submit). This type is part of the
/// log format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupCommand {
    pub(crate) name: String,
    pub(crate) change: GroupChange,
    pub(crate) owner: Owner,
}

/// The operation of a [`GroupCommand`]. New variants go last.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupChange {
    /// Stores [`ConsumerGroup::protocol_type`] and [`ConsumerGroup::members`].
    Members(String, Vec<u8>),
    /// Commits offsets: moves the group's cursor in each listed stream, forward or back.
    Commit(Vec<(u64, Committed)>),
    /// Drops the group's cursors in the streams with these ids.
    Forget(Vec<u64>),
    /// Drops the group and its cursors.
    Delete,
}

/// The group commands in one log entry, and the timestamp that all nodes use when applying them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct GroupBatch {
    pub(crate) time_ms: u64,
    pub(crate) commands: Vec<GroupCommand>,
}

impl GroupCommand {
    /// A change of the group `name`, which is created if necessary.
    #[must_use]
    pub fn new(name: String, change: GroupChange) -> GroupCommand {
        GroupCommand { name, change, owner: Owner::default() }
    }
}

impl ConsumerGroup {
    /// Whether any consumer is a member of the group.
    #[must_use]
    pub fn has_members(&self) -> bool {
        !self.members.is_empty() && decode_last_generation(&self.members).is_none()
    }

    /// Whether the group has committed an offset for `stream`, and no other consumer has taken over
    /// the cursor since that commit.
    pub(crate) fn is_unclaimed(&self, stream: u64) -> bool {
        self.offsets.get(&stream).is_some_and(|committed| committed.cursor != CLAIMED)
    }

    /// Whether the group is due for deletion at `time_ms`.
    pub(crate) fn is_expired(&self, time_ms: u64) -> bool {
        !self.has_members() && self.used_ms.saturating_add(IDLE_MS_MAX) <= time_ms
    }

    /// Upper bound of this group's size in a checkpoint, including its `name`.
    pub(crate) fn cost(&self, name: &str) -> usize {
        let offsets: usize = self.offsets.values().map(|committed| committed.cost(name)).sum();
        FIXED_BYTES + name.len() + self.protocol_type.len() + self.members.len() + offsets
    }
}

impl Committed {
    /// The offset to which this commit moves the group's cursor, which is at `current` in a stream
    /// that ends at `end`. A committed offset beyond `end` comes from an earlier topic or from
    /// before a restore. Such an offset does not show that any record was read, so it must not let
    /// the retention `until-read` trim records.
    pub(crate) fn next_cursor(&self, current: Option<StreamOffset>, end: StreamOffset) -> StreamOffset {
        let offset = StreamOffset(u64::try_from(self.offset).unwrap_or(0));
        if offset > end { current.unwrap_or(StreamOffset::ZERO) } else { offset }
    }

    /// Upper bound of this committed offset's size in a checkpoint. The group's name is counted
    /// too: it also names the offset's cursor, and may exceed the usual limit for cursor names.
    pub(crate) fn cost(&self, group: &str) -> usize {
        FIXED_BYTES + group.len() + self.text.len()
    }
}

/// All groups by name.
#[derive(Debug, Clone, Default)]
pub struct ConsumerGroups {
    rows: SharedMap<String, Arc<ConsumerGroup>>,
    /// The groups without members, as (time of last use, name).
    idle: SharedSet<(u64, String)>,
    /// The names of the groups that have members.
    active: SharedSet<String>,
}

impl ConsumerGroups {
    /// Looks up a group by name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&ConsumerGroup> {
        self.rows.get(name).map(Arc::as_ref)
    }

    /// All groups in order of name.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &ConsumerGroup)> {
        self.rows.iter().map(|(name, group)| (name, &**group))
    }

    /// The groups that have members, in order of name.
    pub(crate) fn with_members(&self) -> impl Iterator<Item = (&String, &ConsumerGroup)> {
        self.active.iter().filter_map(|name| Some((name, self.get(name)?)))
    }

    /// Removes a group's offset in one stream. Returns the group's owner and the freed bytes.
    pub(crate) fn forget_commit(&mut self, (stream, name): &CursorKey) -> Option<(Owner, usize)> {
        let group = Arc::make_mut(self.rows.get_mut(name)?);
        Some((group.owner, group.offsets.remove(stream)?.cost(name)))
    }

    /// Whether a consumer group has committed an offset to this cursor, and no other consumer has
    /// taken over the cursor since that commit.
    pub(crate) fn is_unclaimed(&self, (stream, name): &CursorKey) -> bool {
        self.get(name).is_some_and(|group| group.is_unclaimed(*stream))
    }

    pub(crate) fn claim(&mut self, (stream, name): &CursorKey) {
        if let Some(committed) = self.rows.get_mut(name).and_then(|group| Arc::make_mut(group).offsets.get_mut(stream))
        {
            committed.cursor = CLAIMED;
        }
    }

    /// The consumer groups in the range of rows whose expiry the log entry `part` postpones after
    /// an outage. Empty if all groups have members, because then no group can expire.
    pub(crate) fn rows_in<'a>(&'a self, part: &'a OutagePart) -> impl Iterator<Item = (&'a String, &'a ConsumerGroup)> {
        let later = self.rows.range_from(Bound::Included(part.first_group())).map(|(name, group)| (name, &**group));
        later.take_while(|(name, _)| !self.idle.is_empty() && part.ends_after(&Position::Group((*name).clone())))
    }

    /// Subtracts an outage from the idle time of consumer groups without members. `part` gives the
    /// outage's length and the range of groups.
    pub(crate) fn exclude_time(&mut self, part: &OutagePart) {
        let idle = self.rows_in(part).filter(|(_, group)| !group.has_members());

        for name in Vec::from_iter(idle.map(|(name, _)| name.clone())) {
            if let Some(mut group) = self.remove(&name) {
                group.used_ms = group.used_ms.saturating_add(part.outage.ms).min(part.now_ms.max(group.used_ms));
                self.insert(name, group);
            }
        }
    }

    /// The time at which the next group expires.
    pub(crate) fn next_end(&self) -> Option<u64> {
        self.idle.first().map(|(used_ms, _)| used_ms.saturating_add(IDLE_MS_MAX))
    }

    /// The name of a group that is due for deletion at `time_ms`.
    pub(crate) fn expired(&self, time_ms: u64) -> Option<&str> {
        let (_, name) = self.idle.first()?;
        self.get(name)?.is_expired(time_ms).then_some(name.as_str())
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<ConsumerGroup> {
        let (name, group) = self.rows.remove_entry(name)?;
        self.active.remove(&name);
        self.idle.remove(&(group.used_ms, name));
        Some(Arc::unwrap_or_clone(group))
    }

    pub(crate) fn insert(&mut self, name: String, group: ConsumerGroup) {
        if group.has_members() {
            self.active.insert(name.clone());
        } else {
            self.idle.insert((group.used_ms, name.clone()));
        }
        self.rows.insert(name, Arc::new(group));
    }
}

/// Bodies of the `Cursor` entries that remove the members of all `groups`.
pub(crate) fn group_dismissals(groups: &ConsumerGroups, time_ms: u64) -> Vec<Vec<u8>> {
    let commands = groups.iter().filter(|(_, group)| group.has_members()).map(|(name, group)| GroupCommand {
        name: name.clone(),
        change: GroupChange::Members(group.protocol_type.clone(), Vec::new()),
        owner: group.owner,
    });
    commands.map(|command| GroupBatch { time_ms, commands: vec![command] }.encode().expect("small")).collect()
}
