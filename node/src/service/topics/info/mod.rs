//! Describes whole topics: this module covers their partitions, and their consumer groups are in
//! [`groups`].

mod groups;

use std::sync::Arc;

use futures_util::future::BoxFuture;
use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::Access;
use graven_protocol::scheduled::{DescribeScheduled, Scheduled};
use graven_protocol::topic_info::{DescribePartitions, GroupInfo, ListTopics, PartitionInfo, TopicInfo};
use graven_protocol::topics::{PARTITIONS_MAX, split_partition};
use graven_replica::StreamOffset;
use graven_replica::features::reports::view::TableView;
use graven_replica::features::streams::table::Stream;

use crate::context::NodeContext;
use crate::handle::NodeHandle;
use crate::requests::ask::{page_of, report, report_linearizable};
use crate::requests::refused::Refused;
use crate::service::access::reach::{Reach, check_stream};
use crate::service::operations::execute::Execute;
use crate::service::streams::feed::first_offset;

/// Maximum number of topics or consumer groups in one page of a listing. The same limit applies to
/// the metrics.
const PAGE: usize = 256;

fn may_read(tables: &TableView, reach: &Reach, stream: &Stream) -> bool {
    reach.has_stream(tables.streams(), &stream.info.name, Access::Read)
}

/// Returns partition 0 of the topic that `stream` belongs to, and the partition number of `stream`.
/// If the caller may not read that topic, `stream` is treated as a separate topic with one
/// partition.
fn topic_of<'a>(tables: &'a TableView, reach: &Reach, stream: &'a Arc<Stream>) -> (&'a Arc<Stream>, u32) {
    let (name, partition) = split_partition(&stream.info.name);
    let is_topic = |first: &&Arc<Stream>| !first.info.is_dropped && partition < first.partitions();
    let first = tables.streams().named(name).filter(is_topic).filter(|first| may_read(tables, reach, first));
    first.map_or((stream, 0), |first| (first, partition))
}

/// The partitions of a topic that the caller may read, in order: either all, or only partition 0.
fn partitions_of(tables: &TableView, reach: &Reach, first: &Stream) -> Vec<Arc<Stream>> {
    let all = (0..first.partitions()).map_while(|partition| tables.streams().partition(first, partition));
    all.take_while(|stream| may_read(tables, reach, stream)).cloned().collect()
}

/// The partitions of the topic `name`; the result is never empty.
fn partitions_named(tables: &TableView, reach: &Reach, name: &str) -> Result<Vec<Arc<Stream>>, Failure> {
    let partitions = tables.streams().named(name).map(|first| partitions_of(tables, reach, first));
    partitions
        .filter(|partitions| !partitions.is_empty())
        .ok_or_else(|| Failure::refused(ErrorCode::NotFound, format!("there is no stream {name:?}")))
}

/// The first readable offset of a partition. If the log cannot be read there, returns a lower bound
/// from the partition's own trims, so that one damaged partition does not fail the whole request.
async fn first_readable(context: &NodeContext, stream: &Arc<Stream>) -> StreamOffset {
    first_offset(context, Arc::clone(stream)).await.unwrap_or_else(|_| stream.first_offset())
}

impl Execute for DescribeScheduled {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Scheduled, Refused> {
        check_stream(&context.log, caller, &self.0, Access::Read).await?;
        let reach = Reach::of(caller);
        let count = move |tables: &TableView| {
            partitions_named(tables, &reach, &self.0).map(|partitions| tables.streams().scheduled_for(&partitions))
        };
        Ok(report_linearizable(&context.log, count).await??)
    }
}

impl Execute for DescribePartitions {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<Vec<PartitionInfo>, Refused> {
        check_stream(&context.log, caller, &self.0, Access::Read).await?;
        let reach = Reach::of(caller);
        let find = move |tables: &TableView| partitions_named(tables, &reach, &self.0);
        let mut partitions = Vec::new();
        for (partition, stream) in (0..).zip(report_linearizable(&context.log, find).await??) {
            let first_offset = first_readable(context, &stream).await;
            partitions.push(PartitionInfo {
                partition,
                first_offset: first_offset.0,
                next_offset: stream.info.next_offset,
                bytes: stream.info.bytes,
                kept_bytes: stream.kept_bytes_from(first_offset),
            });
        }
        Ok(partitions)
    }
}

impl Execute for ListTopics {
    const CHECKS_SCOPE: bool = true;

    async fn execute(self, context: &Arc<NodeContext>, caller: &Caller) -> Result<(Vec<TopicInfo>, bool), Refused> {
        let reach = Reach::of(caller);
        Ok(report_linearizable(&context.log, move |tables| list(tables, &reach, &self)).await?)
    }
}

fn list(tables: &TableView, reach: &Reach, ListTopics { prefix, after }: &ListTopics) -> (Vec<TopicInfo>, bool) {
    let streams = reach.list(tables.streams(), Access::Read, prefix, after);
    let topics = streams.filter(|stream| topic_of(tables, reach, stream).1 == 0).map(|first| {
        let partitions = partitions_of(tables, reach, first);
        let sum = |of: fn(&Stream) -> u64| partitions.iter().map(|stream| of(stream)).sum();
        TopicInfo {
            first: first.info.clone(),
            retention: first.retention(),
            partitions: partitions.len() as u32,
            appended: sum(|stream| stream.info.next_offset),
            kept_records: sum(|stream| stream.next_offset().since(stream.first_offset())),
            kept_bytes: sum(Stream::kept_bytes),
        }
    });
    // Limit the page by the total number of partitions of its topics, because that number
    // determines the work.
    page_of(topics, PARTITIONS_MAX as usize, |topic| topic.partitions as usize)
}

impl NodeHandle {
    /// Returns one page of the topics that retain the most bytes, from this node's local state.
    pub fn largest_topics(&self) -> BoxFuture<'_, Result<Vec<TopicInfo>, Failure>> {
        Box::pin(report(&self.context.log, |tables| {
            let mut largest = Vec::new();
            let mut after = String::new();
            loop {
                let (page, more) = list(tables, &Reach::default(), &ListTopics { prefix: String::new(), after });
                after = page.last().map(|last| last.first.name.clone()).unwrap_or_default();
                largest.extend(page);
                largest.sort_by_key(|topic| std::cmp::Reverse(topic.kept_bytes));
                largest.truncate(PAGE);
                if !more {
                    return largest;
                }
            }
        }))
    }

    /// Returns one page of the consumer groups with the largest lag, from this node's local state.
    pub fn lagging_groups(&self) -> BoxFuture<'_, Result<Vec<GroupInfo>, Failure>> {
        Box::pin(groups::lagging(&self.context, None))
    }
}
