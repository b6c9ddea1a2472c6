//! Describes a cursor in all partitions of a topic.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use graven_net::server::{Caller, Failure};
use graven_net::tls::Access;
use graven_protocol::topic_work::{DescribeTopicCursor, ListTopicCursors, PartitionCursor, TopicCursorInfo};
use graven_protocol::work::{CursorInfo, CursorName};
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::table::Stream;
use graven_replica::features::work::queue::{UNFINISHED_MAX, WorkQueue};
use graven_replica::features::work::topic::partitions_of;

use super::info::{CursorRows, PAGE, describe, holders, unfinished, with_ages};
use super::named;
use super::topic::{TopicCursor, partitions_max};
use crate::context::NodeContext;
use crate::requests::ask::{read_index, report};
use crate::requests::refused::Refused;
use crate::service::access::reach::Reach;
use crate::service::operations::execute::Execute;
use crate::service::streams::feed::first_offset;

/// The size of a page of a listing, counted in the partitions of its cursors.
const PAGE_ROWS: usize = 2048;

/// A topic's cursor without its lag, and its state in each partition.
type Summary = (TopicCursorInfo, CursorRows);

impl Execute for DescribeTopicCursor {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Self::Reply, Refused> {
        read_index(&context.log).await?;
        let found = match self {
            DescribeTopicCursor::Named(cursor) => {
                let (id, name) = TopicCursor::open(context, caller, &cursor).await?.key;
                Vec::from_iter(report(&context.log, move |tables| summary(tables, id, name, UNFINISHED_MAX)).await?)
            }
            DescribeTopicCursor::After(cursor) => list(context, caller, cursor, 1).await?.0,
        };
        Ok(with_lags(context, found).await.pop())
    }
}

impl Execute for ListTopicCursors {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Self::Reply, Refused> {
        read_index(&context.log).await?;
        let (found, more) = list(context, caller, self.0, PAGE).await?;
        Ok((with_lags(context, found).await, more))
    }
}

/// Up to `count` cursors of a topic whose names sort after that of `last`, and whether more may
/// follow.
async fn list(
    context: &NodeContext,
    caller: &Caller,
    last: CursorName,
    count: usize,
) -> Result<(Vec<Summary>, bool), Failure> {
    let id = named(&context.log, caller, &last.stream, Access::Read).await?.info.id;
    let reach = Reach::of(caller);
    let page = move |tables: &TableView| {
        let mut page: Vec<Summary> = Vec::new();
        let mut rows = 0;
        while page.len() < count && rows < PAGE_ROWS {
            let name = page.last().map_or(&last.name, |(info, _)| &info.name);
            let Some(next) = after(tables, &reach, id, name).and_then(|name| summary(tables, id, name, 0)) else {
                return (page, false);
            };
            rows += next.1.len();
            page.push(next);
        }
        (page, true)
    };
    report(&context.log, page).await
}

/// The first cursor name after `name` in the topic `id`, skipping the cursors that `scope` does not
/// permit.
fn after(tables: &TableView, reach: &Reach, id: u64, name: &str) -> Option<String> {
    let partitions = partitions_of(tables.streams(), id);
    let topic = partitions.first()?;
    let is_allowed = |name: &&str| {
        reach.has_cursor(tables.streams(), &topic.info.name, name)
            && topic.partitions() <= partitions_max(reach.scope(), &topic.info.name, name)
    };
    let next = |stream: &&Arc<Stream>| {
        tables.stream_cursors().of_stream(stream.info.id, name).map(|(name, _)| name).find(is_allowed)
    };
    partitions.iter().filter_map(next).min().map(str::to_owned)
}

/// Describes a topic's cursor from the replicated state alone: a summary with up to `listed`
/// unfinished records, and the cursor's state in each partition. Returns `None` if no partition has
/// the cursor.
fn summary(tables: &TableView, id: u64, name: String, listed: usize) -> Option<Summary> {
    let partitions = partitions_of(tables.streams(), id);
    let queues = tables.stream_cursors().in_each(&partitions, &name);
    let numbered = || (0..).zip(&queues).filter_map(|(number, queue)| Some((number, (*queue)?)));
    let records = || numbered().flat_map(|(number, queue)| queue.unfinished.iter().map(move |record| (number, record)));

    let describe = |(stream, queue): (&&Arc<Stream>, &Option<&WorkQueue>)| match queue {
        Some(queue) => describe(tables, stream, &name, queue),
        None => (Arc::clone(stream), CursorInfo::default()),
    };
    let found: CursorRows = partitions.iter().zip(&queues).map(describe).collect();
    let row = |(partition, queue): (u32, &Option<&WorkQueue>)| {
        let CursorInfo { offset, failed, .. } = found[partition as usize].1;
        PartitionCursor { partition, offset: queue.map(|_| offset), failed, ..PartitionCursor::default() }
    };

    let is_ordered = queues.iter().flatten().any(|queue| queue.is_ordered());
    let info = TopicCursorInfo {
        still_ms: numbered().map(|(number, _): (u32, _)| found[number as usize].1.still_ms).min()?,
        topic: partitions[0].info.name.clone(),
        workers: numbered().flat_map(|(_, queue)| holders(queue)).collect::<HashSet<_>>().len() as u64,
        failed: found.iter().map(|(_, info)| info.failed).sum(),
        full: records().count() >= UNFINISHED_MAX && !is_ordered || found.iter().any(|(_, info)| info.full),
        partitions: (0..).zip(&queues).map(row).collect(),
        unfinished: records().take(listed).map(|(number, record)| (number, unfinished(record))).collect(),
        name,
        ..TopicCursorInfo::default()
    };
    Some((info, found))
}

/// Fills in the lags of a topic's cursors. In a partition where a cursor does not exist, all
/// records count as lag.
async fn with_lags(context: &NodeContext, found: Vec<Summary>) -> Vec<TopicCursorInfo> {
    let (mut infos, rows): (Vec<_>, Vec<_>) = found.into_iter().unzip();
    let mut rows: CursorRows = rows.into_iter().flatten().collect();

    let mut firsts = HashMap::new();
    let partitions = infos.iter().flat_map(|info| &info.partitions);
    let is_missing: Vec<bool> = partitions.map(|partition| partition.offset.is_none()).collect();
    for ((stream, cursor), _) in rows.iter_mut().zip(is_missing).filter(|(_, is_missing)| *is_missing) {
        let first = match firsts.entry(stream.info.id) {
            Entry::Occupied(known) => *known.get(),
            // Ignore a read error here, so that one unreadable partition does not fail the whole
            // request.
            Entry::Vacant(new) => {
                *new.insert(first_offset(context, Arc::clone(stream)).await.unwrap_or(stream.first_offset()))
            }
        };
        cursor.offset = first.0;
        cursor.lag = stream.next_offset().since(first);
    }

    let mut cursors = with_ages(context, rows).await.into_iter();
    for info in &mut infos {
        for (row, cursor) in info.partitions.iter_mut().zip(&mut cursors) {
            row.lag = cursor.lag;
            row.lag_ms = cursor.lag_ms;
            info.lag += cursor.lag;
            info.lag_ms = info.lag_ms.max(cursor.lag_ms);
        }
    }
    infos
}
