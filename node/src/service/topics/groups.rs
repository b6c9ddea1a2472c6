//! Requests about consumer groups; their rules are in
//! [`graven_replica::features::groups::commands`].
//!
//! The methods that look up groups do not check the caller's rights, which depend on a group's
//! topics: the Kafka port filters their results with [`Admitted::check_offsets`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::Failure;
use graven_replica::Replica;
use graven_replica::features::groups::stored::decode_last_generation;
use graven_replica::features::groups::table::{GroupChange, GroupCommand};
use graven_replica::features::producers::ProducerWindow;

use crate::handle::NodeHandle;
use crate::requests::ask::{inspect, inspect_linearizable, report, report_linearizable, submit};
use crate::service::Admitted;
use crate::service::access::audit::audited;
use crate::service::operations::execute::{Change, Target};

impl NodeHandle {
    /// The range of log offsets in which this node still remembers the idempotent Kafka producer of
    /// every batch.
    pub fn kafka_producer_window(&self) -> BoxFuture<'_, Result<ProducerWindow, Failure>> {
        Box::pin(inspect(&self.context.log, |replica| replica.kafka_producer_window()))
    }

    /// The names and protocol types of all stored consumer groups, from this node's local state.
    pub fn groups(&self) -> BoxFuture<'_, Result<Vec<(String, String)>, Failure>> {
        Box::pin(report(&self.context.log, |tables| {
            let groups = tables.stream_cursors().groups().iter();
            groups.map(|(name, group)| (name.clone(), group.protocol_type.clone())).collect()
        }))
    }

    /// The protocol type of a consumer group; `None` if this node has no such group.
    pub fn group_type(&self, name: String) -> BoxFuture<'_, Result<Option<String>, Failure>> {
        Box::pin(inspect(&self.context.log, move |replica| {
            replica.stream_cursors().groups().get(&name).map(|group| group.protocol_type.clone())
        }))
    }

    /// Lists the consumer groups that have members, with each group's name and encoded members. The
    /// read is linearizable.
    pub fn group_members(&self) -> BoxFuture<'_, Result<GroupMembers, Failure>> {
        Box::pin(report_linearizable(&self.context.log, |tables| {
            let active = tables.stream_cursors().groups().iter().filter(|(_, group)| group.has_members());
            active.map(|(name, group)| (name.clone(), group.members.clone())).collect()
        }))
    }

    /// The last generation of a group without members, from this node's local state; 0 if none is
    /// stored.
    pub fn last_generation(&self, name: String) -> BoxFuture<'_, Result<i32, Failure>> {
        Box::pin(inspect(&self.context.log, move |replica| {
            let group = replica.stream_cursors().groups().get(&name);
            group.and_then(|group| decode_last_generation(&group.members)).unwrap_or(0)
        }))
    }

    /// The names of the streams in which a group has committed offsets, from this node's local
    /// state.
    pub fn group_streams(&self, name: String) -> BoxFuture<'_, Result<Vec<String>, Failure>> {
        Box::pin(report(&self.context.log, move |tables| {
            let ids = tables.stream_cursors().groups().get(&name).into_iter().flat_map(|group| group.offsets.keys());
            ids.filter_map(|id| Some(tables.streams().get(*id)?.info.name.clone())).collect()
        }))
    }

    /// Returns a consumer group's committed offsets in the streams with these ids. Also returns the
    /// ids of the streams for which open transactions have staged new offsets. The read is
    /// linearizable.
    pub fn group_offsets(
        &self,
        name: String,
        streams: Vec<u64>,
    ) -> BoxFuture<'_, Result<(GroupOffsets, BTreeSet<u64>), Failure>> {
        Box::pin(inspect_linearizable(&self.context.log, move |replica| {
            let offsets = streams.into_iter().filter_map(|id| Some((id, committed(replica, &name, id)?))).collect();
            (offsets, replica.transactional_ids().unstable_offsets(&name))
        }))
    }
}

/// The name and the encoded members of each group.
type GroupMembers = Vec<(String, Vec<u8>)>;
/// Committed offsets with their metadata strings, by stream id.
type GroupOffsets = BTreeMap<u64, (i64, String)>;

/// Returns a consumer group's offset in a stream, and the metadata string committed with that
/// offset. The offset is stored in a cursor, which clients of other protocols may have created or
/// moved.
fn committed(replica: &Replica, group: &str, stream: u64) -> Option<(i64, String)> {
    let cursors = replica.stream_cursors();
    let cursor = cursors.get(&(stream, group.to_owned()))?.offset();
    let committed = cursors.groups().get(group).and_then(|group| group.offsets.get(&stream));
    match committed {
        Some(committed) if committed.cursor == cursor => Some((committed.offset, committed.text.clone())),
        _ => Some((cursor.0 as i64, String::new())),
    }
}

impl Admitted {
    /// Checks the caller's right to the offsets of `group` in `topic`.
    pub fn check_offsets(&self, group: &str, topic: &str) -> Result<(), Failure> {
        self.caller.check_scope(
            |scope| scope.allows(topic, scope.access_for_cursor(group)),
            || format!("use the group {group:?} in {topic:?}"),
        )
    }

    /// Changes a consumer group. Fails unless this node leads. Does not check the caller's rights.
    pub fn change_group<'a>(&'a self, group: &'a str, change: GroupChange) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let _turn = self.node.context.clients.limits.turn(&self.caller).await;
            let is_drop = matches!(change, GroupChange::Delete | GroupChange::Forget(_));
            let node = Arc::clone(&self.node.context);
            let by = self.caller.clone();
            let command = GroupCommand::new(group.to_owned(), change);
            let work = Box::pin(async move { submit(&node.log, &by, command).await });

            if is_drop {
                let target = Target::Other(format!("cursors of group {group}"));
                audited(&self.node.context, &self.caller, Change::new("drop", target), work).await?;
            } else {
                work.await?;
            }
            Ok(())
        })
    }
}
