//! `/v1/cursors` and `/v1/work/NAME`: cursors of streams and topics, and work queues.

pub(crate) mod target;

use std::time::Duration;

use graven_net::server::{ErrorCode, Failure};
use graven_net::text_file::without_mark;
use graven_node::config::parse_duration;
use graven_node::handle::{Admitted, Pace};
use graven_node::render::range::{From, parse_from};
use graven_node::render::topic_work::{add_partition, json_info, json_listed, json_offsets};
use graven_node::render::{RecordId, json_listed_cursor, json_task};
use graven_protocol::positions::{CheckPosition, ReadSource};
use graven_protocol::streams::StreamStart;
use graven_protocol::topic_work::{
    DescribeTopicCursor, ListTopicCursors, ManageTopicCursor, TakenFromTopic, TopicManagement,
};
use graven_protocol::work::{
    CursorName, DescribeCursors, FinishWork, Finished, ManageCursor, Management, MoveCursor, MoveCursorOf, Report,
    Terms,
};
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use serde_json::json;
use tokio::time::Instant;

use self::target::{Extent, Target, streams_of};
use super::HttpPort;
use super::body::{Body, BodyLimit, LINES, empty, full, json_response, typed};
use super::errors::HttpError;
use super::streams::existing;
use super::topics::{Naming, check_not_topic};
use crate::request::query::Query;

const BODY_LIMIT: BodyLimit = BodyLimit { bytes: 64 << 10, of: "a list of offsets may have" };
/// A response header that has the value `full` if a worker gets no records because the work queue
/// has too many unfinished records.
const QUEUE: HeaderName = HeaderName::from_static("graven-queue");
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The pause after a worker's request got no records although this node saw available records. That
/// happens if another worker was faster, or if this node's clock is ahead.
const PAUSE: Duration = Duration::from_millis(10);
/// The bytes of a take's answer that are written before other connections get a turn.
const RENDERED_AT_ONCE: usize = 64 << 10;

fn milliseconds(query: &mut Query, name: &str) -> Result<Option<u64>, HttpError> {
    let parse = |text: &str| if text == "0" { Ok(Duration::ZERO) } else { parse_duration(text) };
    Ok(query.parsed(name, parse)?.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)))
}

pub(crate) fn flag(text: &str) -> Result<bool, String> {
    text.parse().map_err(|_| format!("{text:?} is neither true nor false"))
}

/// `GET /v1/cursors`: lists the cursors of a stream, a topic or all streams, one line of JSON each.
pub(crate) async fn list(by: &Admitted, parts: &Parts) -> Result<Response<Body>, HttpError> {
    let mut query = Query::of(parts)?;
    let streams = streams_of(by, &mut query).await?;
    let is_lagging = query.take("lagging").is_some();
    query.finish()?;
    if is_lagging {
        by.catch_up().await?;
    }

    let stream = match streams {
        Some((_, Extent::Topic | Extent::Partition(_))) if is_lagging => {
            return Err(HttpError::usage("the parameter lagging is for all streams, not for a topic"));
        }
        Some((topic, Extent::Topic)) => return list_of_topic(by, topic).await,
        Some((stream, Extent::Stream)) => {
            by.catch_up_on_routing(Some(vec![stream.clone()])).await?;
            check_not_topic(by, &stream, Naming::New).await?;
            Some(stream)
        }
        streams => streams.map(|(stream, _)| stream),
    };

    let mut lines = String::new();
    let mut after = None;
    loop {
        let request =
            if is_lagging { DescribeCursors::Lagging } else { DescribeCursors::List { stream: stream.clone(), after } };
        let (mut page, more) = by.run(&request).await?;
        lines.extend(page.iter().map(|info| format!("{}\n", json_listed_cursor(info))));
        after = page.pop().map(|last| CursorName { stream: last.stream, name: last.name });
        if !more {
            return Ok(typed(LINES, full(lines)));
        }
    }
}

async fn list_of_topic(by: &Admitted, topic: String) -> Result<Response<Body>, HttpError> {
    let mut lines = String::new();
    let mut after = CursorName { stream: topic, name: String::new() };
    loop {
        let (mut page, more) = by.run(&ListTopicCursors(after.clone())).await?;
        lines.extend(page.iter().map(|info| format!("{}\n", json_listed(info))));
        match page.pop().filter(|_| more) {
            Some(last) => after.name = last.name,
            None => return Ok(typed(LINES, full(lines))),
        }
    }
}

/// `/v1/cursors/NAME`: shows, creates, moves or deletes a cursor.
pub(crate) async fn cursor(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
    name: &str,
) -> Result<Response<Body>, HttpError> {
    let mut query = Query::of(parts)?;
    let target = Target::of(by, name, &mut query).await?;
    if parts.method == Method::POST {
        query.add_form(port, by, parts, body).await?;
        let start = query.parsed("from", parse_from)?.map_or(StreamStart::Beginning, From::in_stream);
        let expected_id = query.number("stream_id")?;
        let skips_trimmed = query.parsed("skip_trimmed", flag)?.unwrap_or(false);
        query.finish()?;

        target.confirm_extent(by).await?;
        let id = target.stream_id(by, expected_id).await?;
        let offsets = match target.create(by, start).await {
            Err(failure) if failure.code == ErrorCode::Trimmed && skips_trimmed => {
                target.create(by, target.pass_trims(by, start).await?).await?
            }
            created => created?,
        };
        let mut response = json_response(&json!({"offsets": offsets}));
        if let Some(id) = id {
            response.headers_mut().insert("graven-stream-id", id.into());
        }
        return Ok(response);
    }

    let sets = parts.method == Method::PUT && query.parsed("set", flag)?.unwrap_or(false);
    let advances = parts.method == Method::PUT && !sets;
    let expected = if advances { query.number("expect")? } else { None };
    let stream_id = if advances { query.number("stream_id")? } else { None };
    query.finish()?;

    // A reader whose stream has become a topic may still store how far it has got.
    if stream_id.is_none() {
        target.confirm_extent(by).await?;
    }

    let Target { cursor, extent } = target;
    match parts.method {
        Method::GET | Method::HEAD if extent == Extent::Topic => {
            let missing = Failure::refused(ErrorCode::NotFound, format!("the topic has no cursor {:?}", cursor.name));
            Ok(json_response(&json_info(&by.run(&DescribeTopicCursor::Named(cursor)).await?.ok_or(missing)?)))
        }
        Method::GET | Method::HEAD => {
            let missing = Failure::refused(ErrorCode::NotFound, format!("the stream has no cursor {:?}", cursor.name));
            let (mut cursors, _) = by.run(&DescribeCursors::One(cursor)).await?;
            Ok(json_response(&json!(cursors.pop().ok_or(missing)?)))
        }
        Method::PUT if extent == Extent::Topic && !sets => {
            Err(HttpError::usage("each partition has its own offsets; add &partition=NUMBER, or &set=true"))
        }
        Method::PUT => {
            let received = port.bodies.receive(by, parts, body, BODY_LIMIT).await?;
            let text = String::from_utf8_lossy(without_mark(&received.bytes));
            let start = match RecordId::parse(text.trim()) {
                Ok(id) if advances => From::Offset(offset_after(by, &cursor.stream, stream_id, id).await?),
                _ => parse_from(text.trim()).map_err(HttpError::usage)?,
            };

            let offset = match start {
                start if extent == Extent::Topic => {
                    let set = ManageTopicCursor(cursor.clone(), TopicManagement::Set(start.in_stream()));
                    return Ok(json_response(&json_offsets(&cursor.name, &cursor.stream, &by.run(&set).await?)));
                }
                start if sets => by.run(&ManageCursor(cursor.clone(), Management::Set(start.in_stream()))).await?,
                From::Offset(offset) => {
                    let request = MoveCursor::Advance { cursor: cursor.clone(), offset, expected };
                    match stream_id {
                        Some(stream_id) => by.run(&MoveCursorOf { stream_id, request }).await?.0,
                        None => by.run(&request).await?.0,
                    }
                }
                _ => return Err(HttpError::usage("the body must be an offset or an id, unless the URL has &set=true")),
            };
            Ok(json_response(&json!({"name": cursor.name, "stream": cursor.stream, "offset": offset})))
        }
        Method::DELETE if extent == Extent::Topic => {
            by.run(&ManageTopicCursor(cursor, TopicManagement::Drop)).await?;
            Ok(empty(StatusCode::NO_CONTENT))
        }
        Method::DELETE => {
            by.run(&ManageCursor(cursor, Management::Drop)).await?;
            Ok(empty(StatusCode::NO_CONTENT))
        }
        _ => Err(HttpError::method("GET, HEAD, POST, PUT, DELETE")),
    }
}

/// The offset after the record `id` of `stream`. Fails if a restore has lost that record, because
/// the cursor would pass other records in its place.
async fn offset_after(by: &Admitted, stream: &str, stream_id: Option<u64>, id: RecordId) -> Result<u64, HttpError> {
    // Without a restore, the stream's id already rules out other records.
    if stream_id.is_none() || by.node.history() != 0 {
        // For a partition, `stream_id` is that of its topic.
        let source = ReadSource::Stream(existing(by, stream).await?.id);
        by.run(&CheckPosition { source, offset: id.offset, timestamp_ms: id.timestamp }).await?;
    }
    Ok(id.offset.saturating_add(1))
}

/// `POST /v1/work/NAME` leases records to a worker. `POST /v1/work/NAME/ACTION` reports the result
/// of processing leased records.
pub(crate) async fn answer(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
    path: &str,
) -> Result<Response<Body>, HttpError> {
    if parts.method != Method::POST {
        return Err(HttpError::method("POST"));
    }
    by.may_write()?;
    let mut query = Query::of(parts)?;
    let Some((name, action)) = path.split_once('/') else {
        query.add_form(port, by, parts, body).await?;
        return take(port, by, Target::of(by, path, &mut query).await?, query).await;
    };

    let Target { cursor, extent } = Target::of(by, name, &mut query).await?;
    let report = match action {
        "ack" => Report::Ack,
        "extend" => Report::Extend(milliseconds(&mut query, "lease")?.unwrap_or(Terms::default().lease_ms)),
        "fail" => Report::Fail(query.take("error").unwrap_or_default()),
        "release" => Report::Release(milliseconds(&mut query, "delay")?.unwrap_or(0)),
        _ => return Err(HttpError::not_found(parts.uri.path())),
    };
    let hold = query.number("hold")?.ok_or_else(|| HttpError::usage("name the hold of the records: &hold=NUMBER"))?;
    query.finish()?;

    let received = port.bodies.receive(by, parts, body, BODY_LIMIT).await?;
    let wrong = |why| HttpError::usage(format!("the body is not a JSON array of offsets: {why}"));
    let offsets: Vec<u64> = if received.bytes.is_empty() {
        Vec::new()
    } else {
        serde_json::from_slice(without_mark(&received.bytes)).map_err(wrong)?
    };

    // An empty array selects no record, whereas a missing body selects all records of the lease.
    let stream = if offsets.is_empty() && !received.bytes.is_empty() && action != "extend" {
        None
    } else if extent == Extent::Topic {
        by.stream_of_hold(&cursor, hold, &offsets).await?
    } else {
        Some(cursor.stream)
    };
    let finished = match stream {
        Some(stream) => {
            by.run(&FinishWork { cursor: CursorName { stream, name: cursor.name }, hold, offsets, report }).await?
        }
        None => Finished::default(),
    };

    Ok(match finished {
        Finished { foreign, .. } if !foreign.is_empty() => {
            let message = "some of the records do not belong to this hold, or no longer do, or follow an unfinished \
                           one in an ordered queue; the others are done";
            let error =
                json!({"code": "conflict", "message": message, "outcome": "refused", "details": {"offsets": foreign}});
            let mut response = json_response(&json!({"error": error}));
            *response.status_mut() = StatusCode::CONFLICT;
            response
        }
        Finished { held, .. } if action == "extend" => json_response(&json!(held)),
        Finished { .. } => empty(StatusCode::NO_CONTENT),
    })
}

async fn take(port: &HttpPort, by: &Admitted, target: Target, mut query: Query) -> Result<Response<Body>, HttpError> {
    let default = Terms::default();
    let to_u32 = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    let terms = Terms {
        max: query.number("max")?.map_or(default.max, to_u32),
        lease_ms: milliseconds(&mut query, "lease")?.unwrap_or(default.lease_ms),
        attempts: query.number("attempts")?.map_or(default.attempts, to_u32),
        retry_ms: milliseconds(&mut query, "retry")?.unwrap_or(default.retry_ms),
        worker: query.take("worker").unwrap_or_default(),
        take: query.number("take")?.unwrap_or(0),
    };
    let is_ordered = query.parsed("ordered", flag)?.unwrap_or(false);
    let start = query.parsed("from", parse_from)?.map_or(StreamStart::Beginning, From::in_stream);
    let wait = Duration::from_millis(milliseconds(&mut query, "wait")?.unwrap_or(0));
    query.finish()?;
    if wait > WAIT_MAX {
        return Err(HttpError::usage("the parameter wait is at most 60s"));
    }
    if terms.take > 0 && terms.worker.is_empty() {
        return Err(HttpError::usage("the parameter take needs the parameter worker"));
    }

    target.check_extent(by).await?;
    let until = Instant::now() + wait;
    let mut reply = match target.take(by, &terms, is_ordered).await {
        Err(failure) if failure.code == ErrorCode::NotFound => {
            target.create_queue(by, start).await?;
            target.take(by, &terms, is_ordered).await?
        }
        reply => reply?,
    };

    while reply.taken.records.is_empty() {
        let permit = tokio::select! {
            permit = target.wait(by, until) => permit?,
            () = port.live.stopped() => None,
        };
        let Some(_permit) = permit else {
            target.check_extent(by).await?;
            let mut response = empty(StatusCode::NO_CONTENT);
            if reply.is_full || by.is_queue_full(&target.cursor).await.unwrap_or(false) {
                response.headers_mut().insert(QUEUE, HeaderValue::from_static("full"));
            }
            return Ok(response);
        };

        reply = target.take(by, &terms, is_ordered).await?;
        if reply.taken.records.is_empty() {
            tokio::time::sleep(PAUSE).await;
        }
    }

    let TakenFromTopic { partition, taken, .. } = reply;
    let is_topic = target.extent != Extent::Stream;
    let bytes = taken.records.iter().map(|record| record.meta.len() + record.payload.len()).sum();
    let mut lines = Vec::with_capacity(bytes);
    // The leases are running, so the answer must not queue behind other large work.
    let mut pace = Pace::new(RENDERED_AT_ONCE);
    for record in &taken.records {
        pace.maybe_yield().await;
        let before = lines.len();
        json_task(&mut lines, record, taken.hold);
        if is_topic {
            add_partition(&mut lines, partition);
        }
        pace.add(lines.len() - before);
    }
    Ok(typed(LINES, full(lines)))
}
