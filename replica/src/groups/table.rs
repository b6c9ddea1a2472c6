//! Kafka's consumer groups: the members after the last rebalance, and the metadata of each
//! committed offset. The offsets themselves are [cursors](crate::work::table) with the group's
//! name, so both share a table.
//!
//! Commands are stored in `Cursor` entries. The body: version 6 (`u32`, little-endian), then a
//! [`GroupBatch`] in bincode's standard encoding.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::shares::Owner;
use crate::work::table::CursorKey;

pub(crate) const ENTRY_VERSION: u32 = 6;
/// Maximum length of a group's name.
pub const GROUP_NAME_BYTES_MAX: usize = 255;
/// Maximum size of a group's encoded members.
pub const MEMBERS_BYTES_MAX: usize = 1 << 20;
/// Maximum length of the text that is committed with an offset; as in Kafka.
pub const COMMIT_TEXT_BYTES_MAX: usize = 4096;
/// A group without members is deleted with its cursors after this long without a commit.
const IDLE_MS_MAX: u64 = 7 * 86_400_000;
/// In [`Committed::cursor`]: a consumer of another protocol has taken the cursor over.
pub(crate) const CLAIMED: u64 = u64::MAX;
/// Upper bound of the numbers and lengths of a group, or of a committed offset, in a checkpoint.
const FIXED_BYTES: usize = 40;

/// A consumer group. Its fields and those of [`Committed`] are part of the checkpoint format.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerGroup {
    pub(crate) owner: Owner,
    /// The kind of its last members, such as `consumer`; empty if it never had any.
    pub protocol_type: String,
    /// Generation, members and assignments in the coordinator's encoding; empty without members.
    pub members: Vec<u8>,
    /// When the group was last changed, in milliseconds since 1970.
    pub(crate) used_ms: u64,
    /// The committed offsets, by stream id.
    pub offsets: BTreeMap<u64, Committed>,
}

/// A committed offset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committed {
    /// The client's number, which may lie outside the stream.
    pub offset: i64,
    /// Where the commit put the cursor: the nearest offset within the stream. The leader fills it
    /// in. `u64::MAX` once a consumer of another protocol has taken the cursor over.
    pub cursor: u64,
    /// The text that the client committed with the offset.
    pub text: String,
}

/// A change of one group; see [`Replica::submit`](crate::Replica::submit). Part of the log's
/// format.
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
    /// Sets the group's cursors in these streams, forward or back.
    Commit(Vec<(u64, Committed)>),
    /// Drops the group's cursors in these streams.
    Forget(Vec<u64>),
    /// Drops the group and its cursors.
    Delete,
}

/// The group commands in one log entry, and the time at which all nodes apply them.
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
    /// Whether the group has committed in this stream, and nobody has claimed the cursor since.
    pub(crate) fn is_unclaimed(&self, stream: u64) -> bool {
        self.offsets.get(&stream).is_some_and(|it| it.cursor != CLAIMED)
    }

    /// Whether the group is due for deletion at `time_ms`.
    pub(crate) fn is_expired(&self, time_ms: u64) -> bool {
        self.members.is_empty() && self.used_ms.saturating_add(IDLE_MS_MAX) <= time_ms
    }

    /// Upper bound of the size in a checkpoint of the group `name`.
    pub(crate) fn cost(&self, name: &str) -> usize {
        let offsets: usize = self.offsets.values().map(|committed| committed.cost(name)).sum();
        FIXED_BYTES + name.len() + self.protocol_type.len() + self.members.len() + offsets
    }
}

impl Committed {
    /// The nearest offset within a stream that ends at `end`.
    pub(crate) fn cursor_within(&self, end: u64) -> u64 {
        u64::try_from(self.offset).unwrap_or(0).min(end)
    }

    /// Includes the group's name, because it may be longer than that of an ordinary cursor.
    pub(crate) fn cost(&self, group: &str) -> usize {
        FIXED_BYTES + group.len() + self.text.len()
    }
}

/// All groups by name.
#[derive(Debug, Clone, Default)]
pub struct ConsumerGroups {
    pub(crate) rows: BTreeMap<String, ConsumerGroup>,
    /// Last use and name of the groups without members.
    idle: BTreeSet<(u64, String)>,
}

impl ConsumerGroups {
    /// Looks up a group by name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&ConsumerGroup> {
        self.rows.get(name)
    }

    /// All groups in order of name.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &ConsumerGroup)> {
        self.rows.iter()
    }

    /// Whether a group has committed to this cursor, and no other consumer has claimed it since.
    pub(crate) fn is_unclaimed(&self, (stream, name): &CursorKey) -> bool {
        self.get(name).is_some_and(|group| group.is_unclaimed(*stream))
    }

    pub(crate) fn claim(&mut self, (stream, name): &CursorKey) {
        if let Some(committed) = self.rows.get_mut(name).and_then(|group| group.offsets.get_mut(stream)) {
            committed.cursor = CLAIMED;
        }
    }

    /// Subtracts an outage of `ms` milliseconds from the idle time of the groups without members.
    pub(crate) fn exclude_time(&mut self, ms: u64, time_ms: u64) {
        for (used_ms, name) in std::mem::take(&mut self.idle) {
            if let Some(group) = self.rows.get_mut(&name) {
                group.used_ms = used_ms.saturating_add(ms).min(time_ms.max(used_ms));
                self.idle.insert((group.used_ms, name));
            }
        }
    }

    /// The time at which the next group expires.
    pub(crate) fn next_end(&self) -> Option<u64> {
        self.idle.first().map(|(used_ms, _)| used_ms.saturating_add(IDLE_MS_MAX))
    }

    /// The name of a group that is due for deletion at `time_ms`.
    pub(crate) fn expired(&self, time_ms: u64) -> Option<&str> {
        self.idle.first().map(|(_, name)| &**name).filter(|name| self.rows[*name].is_expired(time_ms))
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<ConsumerGroup> {
        let (name, group) = self.rows.remove_entry(name)?;
        self.idle.remove(&(group.used_ms, name));
        Some(group)
    }

    pub(crate) fn insert(&mut self, name: String, group: ConsumerGroup) {
        self.idle.extend(group.members.is_empty().then(|| (group.used_ms, name.clone())));
        self.rows.insert(name, group);
    }
}
