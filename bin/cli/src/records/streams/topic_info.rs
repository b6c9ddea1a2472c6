//! The information about topics and their consumer groups that `stream list`, `stream info` and
//! `doctor` show.

use graven_net::client::{Client, Consistency, RequestError};
use graven_net::tls::UnixTime;
use graven_node::render::topics::{JsonWhole, json_topic_in_log};
use graven_protocol::scheduled::{DescribeScheduled, Scheduled};
use graven_protocol::topic_info::{
    DescribeGroups, DescribePartitions, GroupInfo, ListTopics, PartitionInfo, TopicInfo,
};

use crate::error::CliResult;
use crate::{Global, out};

/// The partitions and consumer groups of a topic.
pub(crate) struct TopicDetails {
    partitions: Vec<PartitionInfo>,
    groups: Vec<GroupInfo>,
    scheduled: Scheduled,
}

impl TopicDetails {
    /// Queries the partitions and consumer groups of `topic`.
    pub(crate) async fn of(client: &Client, topic: &str) -> CliResult<TopicDetails> {
        let partitions = client.run(&DescribePartitions(topic.to_owned())).await?;
        let scheduled = client.run(&DescribeScheduled(topic.to_owned())).await?;

        let mut groups: Vec<GroupInfo> = Vec::new();
        loop {
            let after = groups.last().map(|last| last.name.clone()).unwrap_or_default();
            let (page, more) = client.run(&DescribeGroups::List { topic: topic.to_owned(), after }).await?;
            groups.extend(page);
            if !more {
                return Ok(TopicDetails { partitions, groups, scheduled });
            }
        }
    }

    pub(crate) fn json(&self) -> JsonWhole<'_> {
        JsonWhole::of(&self.partitions, &self.groups, self.scheduled)
    }

    /// Formats a table of the partitions and a table of the consumer groups, each preceded by an
    /// empty line.
    pub(crate) fn tables(&self) -> String {
        let row = |info: &PartitionInfo| {
            [info.partition.into(), info.first_offset, info.next_offset, info.records(), info.bytes]
                .map(|number| number.to_string())
        };
        let records = self.json().records;
        let bytes = self.partitions.iter().map(|info| info.bytes).sum::<u64>();
        let all = ["all".to_owned(), "-".to_owned(), "-".to_owned(), records.to_string(), bytes.to_string()];
        let rows = self.partitions.iter().map(row).chain((self.partitions.len() > 1).then_some(all));
        let mut partitions = out::table(&["partition", "first_offset", "next_offset", "records", "bytes"], 0.., rows);
        if let Some(due_ms) = self.scheduled.next_due_ms {
            let row = [self.scheduled.records.to_string(), UnixTime((due_ms / 1000).cast_signed()).to_string()];
            partitions += &format!("\n{}", out::table(&["scheduled", "next_due"], 0..1, [row]));
        }
        if self.groups.is_empty() {
            return format!("\n{partitions}");
        }

        let row = |group: &GroupInfo| {
            let numbers = [group.members, group.lag, group.lag_ms / 1000, group.uncommitted.into()]
                .map(|number| number.to_string());
            [&[out::column(&group.name), group.kind.clone(), group.state.clone()][..], &numbers].concat()
        };
        let headings = ["group", "kind", "state", "members", "lag", "lag_seconds", "uncommitted"];
        format!("\n{partitions}\n{}", out::table(&headings, 3.., self.groups.iter().map(row)))
    }
}

/// The topics whose names begin with `prefix`, in order of name.
pub(crate) async fn topics(client: &Client, prefix: &str) -> Result<Vec<TopicInfo>, RequestError> {
    let mut all: Vec<TopicInfo> = Vec::new();
    loop {
        let after = all.last().map(|last| last.first.name.clone()).unwrap_or_default();
        let (page, more) = client.run(&ListTopics { prefix: prefix.to_owned(), after }).await?;
        all.extend(page);
        if !more {
            return Ok(all);
        }
    }
}

/// Implements `graven stream list --topics`.
pub(crate) async fn print_topics(client: &Client, prefix: &str, global: &Global) -> CliResult {
    let topics = topics(client, prefix).await?;
    let row = |topic: &TopicInfo| {
        let numbers = [topic.partitions.into(), topic.appended, topic.kept_records, topic.kept_bytes]
            .map(|number| number.to_string());
        [&[out::column(&topic.first.name)][..], &numbers].concat()
    };
    let log_first = client.bounds(Consistency::Local, None).await?.first_offset;
    if log_first > 0 && !global.json {
        out::note(
            global,
            "kept_records and kept_bytes include what trims of the log have taken; `stream info` does not",
        );
    }
    let listed = topics.iter().map(|topic| json_topic_in_log(topic, log_first));
    out::print_list(global, "topics", listed, || {
        out::table(&["name", "partitions", "appended", "kept_records", "kept_bytes"], 1.., topics.iter().map(row))
    })
}
