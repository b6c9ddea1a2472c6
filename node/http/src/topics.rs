//! `/v1/topics` and `/v1/groups`: topics and their consumers, with all partitions together.

use graven_net::server::{ErrorCode, Failure};
use graven_net::tls::Access;
use graven_node::handle::Admitted;
use graven_node::render::topics::{JsonWhole, json_group, json_topic};
use graven_node::render::transaction_input::only_partition_zero;
use graven_protocol::scheduled::DescribeScheduled;
use graven_protocol::topic_info::{DescribeGroups, DescribePartitions, ListTopics};
use hyper::Response;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use serde_json::{Value, json};

use super::body::{Body, LINES, full, json_response, typed};
use super::errors::HttpError;
use super::query::{Query, Selection, path_name};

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
        lines.extend(topics.iter().map(|topic| format!("{}\n", json_topic(topic))));
        after = topics.pop().map(|last| last.first.name).unwrap_or_default();
        if !more || left == 0 {
            return Ok(typed(LINES, full(lines)));
        }
    }
}

/// Adds the topic's partitions and the first page of its consumer groups to `stream`, the JSON
/// description of the stream named `topic`.
pub(crate) async fn add_whole(by: &Admitted, topic: &str, stream: &mut Value) -> Result<(), Failure> {
    let partitions = by.run(&DescribePartitions(topic.to_owned())).await?;
    let (groups, more) = by.run(&DescribeGroups::List { topic: topic.to_owned(), after: String::new() }).await?;
    let whole = json!(JsonWhole::of(&partitions, &groups, by.run(&DescribeScheduled(topic.to_owned())).await?));
    if let (Some(fields), Value::Object(whole)) = (stream.as_object_mut(), whole) {
        fields.extend(whole);
        fields.insert("more_groups".to_owned(), more.into());
    }
    Ok(())
}

/// `GET /v1/groups`: lists all groups of one topic, or the groups that lag most.
pub(crate) async fn groups(by: &Admitted, parts: &Parts) -> Result<Response<Body>, HttpError> {
    let mut query = Query::of(parts)?;
    let (topic, is_lagging) = (query.take("topic"), query.take("lagging").is_some());
    query.finish()?;
    if topic.is_some() == is_lagging {
        return Err(HttpError::usage("ask for the groups of a topic with ?topic=NAME, or else for ?lagging"));
    }
    let (mut lines, mut after) = (String::new(), String::new());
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
    let (mut query, name) = (Query::of(parts)?, path_name(name)?);
    let topic = query.take("topic").ok_or_else(|| HttpError::usage("name the group's topic: ?topic=NAME"))?;
    query.finish()?;
    let missing = Failure::refused(ErrorCode::NotFound, format!("the topic {topic:?} has no group {name:?}"));
    Ok(json_response(&json_group(&by.run(&DescribeGroups::One { topic, name }).await?.0.pop().ok_or(missing)?)))
}

/// The number of a topic's partitions in this node's state, which may be outdated.
pub(crate) async fn cached_partition_count(by: &Admitted, topic: &str) -> Result<u32, Failure> {
    Ok(by.cached_partition(topic, 0, Access::Read).await?.topic.partitions())
}

/// A warning if `stream` is only the first of several partitions. Best effort.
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
