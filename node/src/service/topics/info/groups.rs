//! Describes the consumer groups of topics: their members, and their lag in all partitions.
//!
//! Everything comes from the replicated state, so any node can answer. For a Kafka group, the
//! members are those that the group coordinator has stored. The coordinator stores each new
//! generation and each removal of a member, but not each join.
//!
//! A request takes three steps: [`Members::load`] decodes the members, [`Tally`] collects the
//! cursors, and [`describe`] reads the log for first offsets and ages.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use graven_net::server::{Caller, Failure};
use graven_net::tls::Access;
use graven_net::wall_clock::now_ms;
use graven_protocol::topic_info::{Assignment, DescribeGroups, GroupDetails, GroupInfo, GroupPartition};
use graven_protocol::topics::split_partition;
use graven_protocol::work::CursorName;
use graven_protocol::work::dead_letter_stream;
use graven_replica::StreamOffset;
use graven_replica::features::groups::members::{Consumers, consumers};
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::table::Stream;
use graven_replica::features::work::queue::{State, WorkQueue};

use super::{PAGE, first_readable, partitions_named, partitions_of, topic_of};
use crate::context::NodeContext;
use crate::requests::ask::{read_index, report};
use crate::requests::refused::Refused;
use crate::service::access::reach::{Reach, check_stream};
use crate::service::operations::execute::Execute;
use crate::service::work::check_cursor;
use crate::service::work::info::{self, unfinished};

/// Maximum number of log reads per request for finding the age of lagging records, divided equally
/// among the groups. A listing of all topics may make the same number of reads again, to find the
/// partitions' first offsets.
const READS_MAX: usize = 256;
/// Maximum number of unfinished records listed in a group's details, divided equally among its
/// partitions.
const UNFINISHED_SHOWN: usize = 256;

impl Execute for DescribeGroups {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(Vec<GroupInfo>, bool), Refused> {
        let (topic, names) = match self {
            DescribeGroups::Lagging => return Ok((lagging(context, Some(caller)).await?, false)),
            DescribeGroups::List { topic, after } => (topic, Names::After(after)),
            DescribeGroups::One { topic, name } => {
                check_cursor(caller, &CursorName { stream: topic.clone(), name: name.clone() })?;
                let access = Reach::of(caller).access_for_cursor(&name);
                check_stream(&context.log, caller, &topic, access).await?;
                (topic, Names::Only(name))
            }
        };
        check_stream(&context.log, caller, &topic, Access::Read).await?;
        read_index(&context.log).await?;

        let members = Members::load(context, Some(caller), Some(&topic)).await?;
        let reach = Reach::of(caller);
        let find = move |tables: &TableView| of_topic(tables, &reach, &members, &topic, &names);
        let mut found = report(&context.log, find).await??;
        let more = found.len() > PAGE;
        found.truncate(PAGE);
        Ok((describe(context, found, usize::MAX).await, more))
    }
}

/// Returns one page of the consumer groups with the largest lag, from this node's local state.
pub(super) async fn lagging(context: &NodeContext, caller: Option<&Caller>) -> Result<Vec<GroupInfo>, Failure> {
    let members = Members::load(context, caller, None).await?;
    let reach = caller.map(Reach::of).unwrap_or_default();
    let found = report(&context.log, move |tables| of_all_topics(tables, &reach, &members)).await?;
    let mut groups = describe(context, found, READS_MAX).await;
    groups.sort_by_key(|group| Reverse(group.lag));
    Ok(groups)
}

/// The Kafka consumer group members that a caller may see, by group name.
struct Members {
    groups: BTreeMap<String, Vec<Consumers>>,
    /// Whether `groups` lists only the Kafka consumers that use the caller's own credentials. True
    /// if the caller has restricted access rights.
    are_own: bool,
}

impl Members {
    async fn load(context: &NodeContext, caller: Option<&Caller>, topic: Option<&str>) -> Result<Members, Failure> {
        let copy = |tables: &TableView| -> Vec<(String, Vec<u8>)> {
            let active = tables.stream_cursors().groups().iter().filter(|(_, group)| group.has_members());
            active.map(|(name, group)| (name.clone(), group.members.clone())).collect()
        };
        let own = caller.filter(|caller| caller.scope.is_some()).map(|caller| &*caller.name);

        let mut groups = BTreeMap::new();
        let split = topic.map(split_partition);
        for (name, stored) in report(&context.log, copy).await? {
            let mut teams = consumers(&stored, &|name| split.is_none_or(|(topic, _)| topic == name));
            teams.retain(|team| own.is_none() || team.restricted.as_deref() == own);
            // If the request describes a single partition other than partition 0, keep only the
            // group members that are assigned to that partition.
            if let Some((_, partition @ 1..)) = split {
                teams.retain_mut(|team| {
                    team.topic = topic.map(str::to_owned);
                    team.members.retain(|(_, partitions)| partitions.contains(&partition));
                    !team.members.is_empty()
                });
            }
            groups.insert(name, teams);
            tokio::task::yield_now().await;
        }
        Ok(Members { groups, are_own: own.is_some() })
    }

    /// The (topic, group) pairs in which a group's members subscribe to the topic, even if the
    /// group has no cursor there.
    ///
    /// A client that is restricted to certain streams can subscribe to a topic that it may not
    /// read. Its subscriptions are therefore not trusted, and are listed only to that client
    /// itself.
    fn subscriptions(&self) -> impl Iterator<Item = (&str, &str)> {
        self.groups.iter().flat_map(|(name, teams)| {
            let trusted = teams.iter().filter(|team| self.are_own || team.restricted.is_none());
            trusted.filter_map(|team| Some((team.topic.as_deref()?, name.as_str())))
        })
    }

    fn of(&self, topic: &str, name: &str) -> impl Iterator<Item = &Consumers> {
        let teams = self.groups.get(name).into_iter().flatten();
        teams.filter(move |team| team.topic.as_deref().is_none_or(|own| own == topic))
    }
}

enum Names {
    Only(String),
    After(String),
}

/// The cursors of one consumer group in one topic, each with its partition number.
#[derive(Default)]
struct Tally<'a> {
    queues: Vec<(u32, &'a WorkQueue)>,
}

/// A consumer group as found in the replicated state, before its lag is computed.
struct StoredGroup {
    info: GroupInfo,
    streams: Arc<[Arc<Stream>]>,
    /// The consumer group's position in each partition in which it has a cursor, by partition
    /// number.
    cursors: HashMap<u32, GroupPartition>,
}

/// The consumer groups of one topic, sorted by name. Returns at most one group more than fits in a
/// page; the extra group shows that more follow.
fn of_topic(
    tables: &TableView,
    reach: &Reach,
    members: &Members,
    topic: &str,
    names: &Names,
) -> Result<Vec<StoredGroup>, Failure> {
    let streams: Arc<[_]> = partitions_named(tables, reach, topic)?.into();
    let is_wanted = |name: &str| {
        let is_named = match names {
            Names::Only(only) => name == only,
            Names::After(after) => name > after.as_str(),
        };
        is_named && reach.has_cursor(tables.streams(), topic, name)
    };

    let table = tables.stream_cursors();
    let mut tallies = BTreeMap::<&str, Tally<'_>>::new();
    for (partition, stream) in (0..).zip(streams.iter()) {
        let cursors: Vec<(&str, &WorkQueue)> = match names {
            Names::Only(name) => {
                Vec::from_iter(table.get(&(stream.info.id, name.clone())).map(|queue| (&**name, queue)))
            }
            Names::After(after) => {
                table.of_stream(stream.info.id, after).filter(|(name, _)| is_wanted(name)).take(PAGE + 1).collect()
            }
        };
        for (name, queue) in cursors {
            tallies.entry(name).or_default().queues.push((partition, queue));
        }
    }
    for (_, name) in members.subscriptions().filter(|(_, name)| is_wanted(name)) {
        tallies.entry(name).or_default();
    }

    let has_details = matches!(names, Names::Only(_));
    let found = tallies.iter().take(PAGE + 1).map(|(name, tally)| {
        let mut found = tally.to_found(tables, members, &streams, name);
        if has_details {
            tally.add_details(members, &mut found);
        }
        found
    });
    Ok(found.collect())
}

/// The consumer groups with the largest lag over all topics. The lag is estimated without reading
/// the log.
fn of_all_topics(tables: &TableView, reach: &Reach, members: &Members) -> Vec<StoredGroup> {
    let is_allowed = |first: &Stream, name| reach.has_cursor(tables.streams(), &first.info.name, name);
    let mut tallies = BTreeMap::<(u64, &str), Tally<'_>>::new();
    for ((id, name), queue) in tables.stream_cursors().iter() {
        let Some(stream) = tables.streams().get(*id) else { continue };
        let (first, partition) = topic_of(tables, reach, stream);
        if is_allowed(first, name) && is_allowed(stream, name) {
            tallies.entry((first.info.id, name)).or_default().queues.push((partition, queue));
        }
    }
    for (topic, name) in members.subscriptions() {
        if let Some(first) = tables.streams().named(topic).filter(|first| is_allowed(first, name)) {
            tallies.entry((first.info.id, name)).or_default();
        }
    }

    let kept = |stream: &Stream| stream.next_offset().since(stream.first_offset());
    let mut topics = HashMap::new();
    let mut ranked = Vec::new();
    for ((id, name), tally) in &tallies {
        let (streams, all_kept) = topics.entry(*id).or_insert_with(|| {
            let streams = tables.streams().get(*id).map(|first| partitions_of(tables, reach, first));
            let streams: Arc<[_]> = streams.unwrap_or_default().into();
            let all_kept: u64 = streams.iter().map(|stream| kept(stream)).sum();
            (streams, all_kept)
        });
        let committed =
            tally.queues.iter().filter_map(|(partition, queue)| Some((streams.get(*partition as usize)?, queue)));
        let lag = committed.fold(*all_kept, |lag, (stream, queue)| lag - kept(stream) + lag_of(stream, queue));
        if !streams.is_empty() {
            ranked.push((lag, Arc::clone(streams), *name, tally));
        }
    }

    ranked.sort_by_key(|(lag, ..)| Reverse(*lag));
    let page = ranked.into_iter().take(PAGE);
    page.map(|(_, streams, name, tally)| tally.to_found(tables, members, &streams, name)).collect()
}

fn lag_of(stream: &Stream, queue: &WorkQueue) -> u64 {
    stream.next_offset().since(queue.next) + queue.unfinished.len() as u64
}

impl Tally<'_> {
    fn to_found(&self, tables: &TableView, members: &Members, streams: &Arc<[Arc<Stream>]>, name: &str) -> StoredGroup {
        let table = tables.stream_cursors();
        let topic = &streams[0].info.name;
        let now_ms = now_ms();
        let mut info = GroupInfo { name: name.to_owned(), topic: topic.clone(), ..GroupInfo::default() };

        let mut cursors = HashMap::new();
        let mut workers = HashSet::new();
        let mut is_queue = false;
        let mut is_kafka = self.queues.is_empty();
        for &(partition, queue) in &self.queues {
            let Some(stream) = streams.get(partition as usize) else { continue };
            is_queue |= queue.has_workers;
            is_kafka |= table.group_of(stream.info.id, name, queue).is_some();
            let held = queue
                .unfinished
                .values()
                .filter(|delivery| delivery.state == State::Held && delivery.until_ms > now_ms);
            workers.extend(held.map(|delivery| &delivery.holder));
            info.unfinished += queue.unfinished.len() as u64;
            info.failed += queue.failed;
            info.full |= table.is_full(queue);

            let offset = Some(queue.offset().0);
            let still_ms = Some(now_ms.saturating_sub(queue.moved_ms));
            let lag = lag_of(stream, queue);
            cursors.insert(partition, GroupPartition { offset, lag, still_ms, ..GroupPartition::default() });
        }

        let consumers: usize = members.of(topic, name).map(|team| team.members.len()).sum();
        info.members = (consumers + workers.len()) as u64;
        info.uncommitted = (streams.len() - cursors.len()) as u32;

        let kind = if is_queue {
            "queue"
        } else if is_kafka || consumers > 0 {
            "kafka"
        } else {
            "cursor"
        };
        let state = if info.members == 0 {
            "Empty"
        } else if members.of(topic, name).any(|team| team.is_rebalancing) {
            "PreparingRebalance"
        } else {
            "Stable"
        };
        info.kind = kind.to_owned();
        info.state = state.to_owned();
        StoredGroup { info, streams: Arc::clone(streams), cursors }
    }

    fn add_details(&self, members: &Members, StoredGroup { info, streams, cursors }: &mut StoredGroup) {
        let busy = self.queues.iter().filter(|(_, queue)| !queue.unfinished.is_empty()).count();
        for (partition, queue) in &self.queues {
            let Some(cursor) = cursors.get_mut(partition) else { continue };
            let oldest = queue.unfinished.iter().take(UNFINISHED_SHOWN.div_ceil(busy.max(1)));
            cursor.unfinished = oldest.map(unfinished).collect();
            cursor.dead_letters =
                (queue.failed > 0).then(|| dead_letter_stream(&streams[*partition as usize].info.name));
        }

        let assignments = members.of(&info.topic, &info.name).flat_map(|team| &team.members);
        let assignments =
            assignments.map(|(member, own)| Assignment { partitions: own.clone(), ..(**member).clone() }).collect();
        info.details = Some(GroupDetails { partitions: Vec::new(), assignments });
    }
}

/// Computes the lag of each consumer group. In a partition where a group has no cursor, all records
/// count as lag. For at most `seeks_max` such partitions, the log is searched for the first
/// readable record. For the other partitions, the lag may include records that a log trim has
/// removed.
async fn describe(context: &NodeContext, found: Vec<StoredGroup>, seeks_max: usize) -> Vec<GroupInfo> {
    let reads = (READS_MAX / found.len().max(1)).max(1);
    let mut groups = Vec::new();
    let mut firsts = HashMap::new();
    let mut timestamps = HashMap::new();

    for StoredGroup { mut info, streams, mut cursors } in found {
        let mut partitions = Vec::new();
        for (partition, stream) in (0..).zip(streams.iter()) {
            let id = stream.info.id;
            let next_offset = stream.next_offset();
            let mut position = cursors.remove(&partition).unwrap_or_default();
            if position.offset.is_none() && stream.first_offset() < next_offset {
                if firsts.len() < seeks_max && !firsts.contains_key(&id) {
                    firsts.insert(id, first_readable(context, stream).await);
                }
                position.lag = next_offset.since(firsts.get(&id).copied().unwrap_or(stream.first_offset()));
            }
            info.lag += position.lag;
            partitions.push(GroupPartition { partition, next_offset: next_offset.0, ..position });
        }

        // The cursors that have been idle the longest are the most likely to point at the oldest
        // unread record.
        let mut lagging: Vec<_> = partitions.iter().filter(|position| position.lag > 0).collect();
        lagging.sort_by_key(|position| Reverse(position.still_ms.unwrap_or(u64::MAX)));
        for position in lagging.into_iter().take(reads) {
            let stream = &streams[position.partition as usize];
            let oldest = (stream.info.id, StreamOffset(position.offset.unwrap_or(position.next_offset - position.lag)));
            let timestamp = match timestamps.get(&oldest) {
                Some(known) => *known,
                None => info::timestamps(context, &[(Arc::clone(stream), oldest.1)]).await[0],
            };
            timestamps.insert(oldest, timestamp);

            let age_ms = timestamp.map(|timestamp| now_ms().saturating_sub(timestamp));
            // If the oldest unread record is trimmed or unreadable, use the time since the cursor
            // last moved as the record's age.
            let age_ms = age_ms.or(position.still_ms).unwrap_or(0);
            info.lag_ms = info.lag_ms.max(age_ms);
            info.stalled_ms = info.stalled_ms.max(age_ms.min(position.still_ms.unwrap_or(u64::MAX)));
        }

        if let Some(details) = &mut info.details {
            details.partitions = partitions;
        }
        groups.push(info);
    }
    groups
}
