//! `/v1/topics` and `/v1/groups`: topics and their consumers, with all partitions together.

use graven_net::server::{ErrorCode, Failure};
use graven_net::tls::Access;
use graven_node::handle::{Admitted, ClientFeed, StreamFeed};
use graven_node::render::topics::{JsonWhole, json_group, json_topic_in_log};
use graven_node::render::transaction_input::only_partition_zero;
use graven_protocol::archive::{CreateCompacted, IsCompacted};
use graven_protocol::scheduled::DescribeScheduled;
use graven_protocol::stream_retention::CreateStream;
use graven_protocol::topic_info::{DescribeGroups, DescribePartitions, ListTopics};
use graven_protocol::topic_work::{CountPartitions, checked_partition};
use graven_protocol::topics::{CreateTopic, PARTITIONS_MAX, Settings};
use hyper::Response;
use hyper::header::{HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use serde_json::{Value, json};

use super::body::{Body, LINES, full, json_response, typed};
use super::errors::HttpError;
use crate::request::query::{Query, Selection, path_name};

/// `GET /v1/topics`: lists topics, one line of JSON each.
pub(crate) async fn list(by: &Admitted, parts: &Parts) -> Result<Response<Body>, HttpError> {
    let mut query = Query::of(parts)?;
    let Selection { prefix, mut after, count: mut left } = query.selection()?;
    query.finish()?;

    let mut lines = String::new();
    loop {
        let (mut topics, more) = by.run(&ListTopics { prefix: prefix.clone(), after }).await?;
        topics.truncate(left);
        left -= topics.len();
        let row = |topic| json_topic_in_log(topic, by.node.log_first_offset().0);
        lines += &listed(by, topics.iter().map(|topic| (topic.first.id, row(topic))).collect()).await?;
        after = topics.pop().map(|last| last.first.name).unwrap_or_default();
        if !more || left == 0 {
            return Ok(typed(LINES, full(lines)));
        }
    }
}

/// Formats a list of streams or topics, one line each. A row is a stream's id and its JSON, to
/// which the field `compact` is added.
pub(crate) async fn listed(by: &Admitted, rows: Vec<(u64, Value)>) -> Result<String, Failure> {
    let streams = by.cached_streams_by_id(rows.iter().map(|(id, _)| *id).collect()).await?;

    let mut lines = String::new();
    for ((_, mut row), stream) in rows.into_iter().zip(streams) {
        row["compact"] = stream.is_some_and(|stream| stream.is_compacted()).into();
        lines += &format!("{row}\n");
    }
    Ok(lines)
}

/// The headers `Stream-Partitions` and `Stream-Compact` of a request that creates a stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TopicHeaders {
    partitions: Option<u32>,
    compact: Option<bool>,
}

impl TopicHeaders {
    pub(crate) fn of(headers: &HeaderMap) -> Result<TopicHeaders, HttpError> {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());

        let partitions = match text("stream-partitions").map(str::parse) {
            None => None,
            Some(Ok(count @ 1..=PARTITIONS_MAX)) => Some(count),
            Some(_) => return Err(HttpError::usage(format!("Stream-Partitions must be from 1 to {PARTITIONS_MAX}"))),
        };
        let compact = text("stream-compact").map(|text| text.to_ascii_lowercase().parse()).transpose();
        let compact = compact.map_err(|_| HttpError::usage("Stream-Compact must be true or false"))?;
        Ok(TopicHeaders { partitions, compact })
    }

    pub(crate) fn is_compacted(self) -> bool {
        self.compact == Some(true)
    }

    /// Whether the headers ask for a single stream without compaction.
    pub(crate) fn is_plain(self) -> bool {
        !self.is_compacted() && self.partitions.is_none_or(|count| count == 1)
    }

    /// Echoes `Stream-Partitions` and `Stream-Compact` in the response's `headers`.
    pub(crate) fn confirm(self, headers: &mut HeaderMap) {
        if let Some(count) = self.partitions {
            headers.insert("stream-partitions", count.into());
        }
        if let Some(is_on) = self.compact {
            headers.insert("stream-compact", HeaderValue::from_static(if is_on { "true" } else { "false" }));
        }
    }

    /// Creates the topic unless it exists. Returns its id, and whether it is new.
    pub(crate) async fn create(self, by: &Admitted, stream: CreateStream) -> Result<(u64, bool), Failure> {
        if stream.source.is_some() {
            return Err(Failure::refused(ErrorCode::Usage, "a fork can have neither partitions nor compaction"));
        }

        let topic = CreateTopic { stream, partitions: self.partitions.unwrap_or(1), settings: Settings::new() };
        if self.is_compacted() { by.run(&CreateCompacted(topic)).await } else { by.run(&topic).await }
    }

    /// Fails if the existing stream `name` has another compaction setting or number of partitions
    /// than these headers ask for.
    pub(crate) async fn check_existing(self, by: &Admitted, name: &str) -> Result<(), Failure> {
        let differs =
            |what| Failure::refused(ErrorCode::Conflict, format!("the stream {name:?} exists, and differs in {what}"));

        if self.compact.is_some() && by.run(&IsCompacted(name.to_owned())).await? != self.compact {
            return Err(differs("compaction; `graven stream set` changes that"));
        }
        if let Some(count) = self.partitions
            && by.run(&CountPartitions(name.to_owned())).await? != count
        {
            return Err(differs("its number of partitions"));
        }
        Ok(())
    }
}

/// Adds the topic's partitions and the first page of its consumer groups to `stream`, the JSON
/// description of the stream named `topic`.
pub(crate) async fn add_whole(by: &Admitted, topic: &str, stream: &mut Value) -> Result<(), Failure> {
    let partitions = by.run(&DescribePartitions(topic.to_owned())).await?;
    let (groups, more) = by.run(&DescribeGroups::List { topic: topic.to_owned(), after: String::new() }).await?;
    let whole = json!(JsonWhole::of(&partitions, &groups, by.run(&DescribeScheduled(topic.to_owned())).await?));
    let is_compacted = by.run(&IsCompacted(topic.to_owned())).await?.unwrap_or(false);

    if let (Some(fields), Value::Object(whole)) = (stream.as_object_mut(), whole) {
        fields.extend(whole);
        fields.insert("compact".to_owned(), is_compacted.into());
        fields.insert("more_groups".to_owned(), more.into());
    }
    Ok(())
}

/// `GET /v1/groups`: lists all groups of one topic, or the groups that lag most.
pub(crate) async fn groups(by: &Admitted, parts: &Parts) -> Result<Response<Body>, HttpError> {
    let mut query = Query::of(parts)?;
    let topic = query.take("topic");
    let is_lagging = query.take("lagging").is_some();
    query.finish()?;
    if topic.is_some() == is_lagging {
        return Err(HttpError::usage("ask for the groups of a topic with ?topic=NAME, or else for ?lagging"));
    }
    if is_lagging {
        by.catch_up().await?;
    }

    let mut lines = String::new();
    let mut after = String::new();
    loop {
        let request = topic.clone().map_or(DescribeGroups::Lagging, |topic| DescribeGroups::List { topic, after });
        let (mut page, more) = by.run(&request).await?;
        lines.extend(page.iter().map(|group| format!("{}\n", json_group(group))));
        after = page.pop().map(|last| last.name).unwrap_or_default();
        if !more {
            return Ok(typed(LINES, full(lines)));
        }
    }
}

/// `GET /v1/groups/NAME`: one group with its partitions and members.
pub(crate) async fn group(by: &Admitted, parts: &Parts, name: &str) -> Result<Response<Body>, HttpError> {
    let mut query = Query::of(parts)?;
    let name = path_name(name)?;
    let topic = query.take("topic").ok_or_else(|| HttpError::usage("name the group's topic: ?topic=NAME"))?;
    query.finish()?;
    let missing = Failure::refused(ErrorCode::NotFound, format!("the topic {topic:?} has no group {name:?}"));
    let (mut groups, _) = by.run(&DescribeGroups::One { topic, name }).await?;
    Ok(json_response(&json_group(&groups.pop().ok_or(missing)?)))
}

/// The number of a topic's partitions in this node's state, which may be outdated.
pub(crate) async fn cached_partition_count(by: &Admitted, topic: &str) -> Result<u32, Failure> {
    Ok(by.cached_partition(topic, 0, Access::Read).await?.topic.partitions())
}

/// The name of the stream that is partition `number` of `topic`.
pub(crate) async fn partition_stream(by: &Admitted, topic: &str, number: u32) -> Result<String, Failure> {
    match by.cached_partition(topic, number, Access::Read).await {
        Ok(partition) => Ok(partition.stream.info.name.clone()),
        Err(_) => checked_partition(topic, number, by.run(&CountPartitions(topic.to_owned())).await?),
    }
}

/// Whether a request names a stream for the first time.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Naming {
    New,
    /// The caller has been following the stream.
    Followed,
}

/// Fails if `stream` is only partition 0 of a topic with several partitions, as far as this node
/// knows. A missing or forbidden stream is left to the request itself.
pub(crate) async fn check_not_topic(by: &Admitted, stream: &str, naming: Naming) -> Result<(), Failure> {
    check_partitions(stream, cached_partition_count(by, stream).await.unwrap_or(1), naming)
}

/// Fails if `stream`, which `feed` follows, has become a topic with several partitions.
pub(crate) fn check_not_grown(stream: &str, feed: &ClientFeed) -> Result<(), Failure> {
    check_partitions(stream, feed.stream().map_or(1, StreamFeed::partitions), Naming::Followed)
}

fn check_partitions(stream: &str, count: u32, naming: Naming) -> Result<(), Failure> {
    if count <= 1 {
        return Ok(());
    }

    let (code, verb) = match naming {
        Naming::New => (ErrorCode::Usage, "is"),
        Naming::Followed => (ErrorCode::Conflict, "has become"),
    };
    let message = format!(
        "{stream:?} {verb} a topic of {count} partitions; name all with topic={stream}, or one with \
         topic={stream}&partition=0. In a client, use topic(NAME) or topic(NAME, 0); at /v1/stream/NAME, partition=0"
    );
    Err(Failure::refused(code, message).with("partitions", u64::from(count)))
}

/// A warning for an append of keyed records to `stream`, if that stream is only partition 0 of a
/// topic with several partitions. `None` also if the lookup fails.
pub(crate) async fn partition_warning(by: &Admitted, stream: &str) -> Option<String> {
    let count = cached_partition_count(by, stream).await.ok()?;
    (count > 1).then(|| only_partition_zero(stream, count))
}

/// Adds the header `Graven-Warning`, which clients show to their users.
pub(crate) fn with_warning(mut response: Response<Body>, warning: Option<String>) -> Response<Body> {
    if let Some(value) = warning.and_then(|text| HeaderValue::try_from(text).ok()) {
        response.headers_mut().insert("graven-warning", value);
    }
    response
}
