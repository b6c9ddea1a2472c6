//! `/v1/keys`: the key-value store.
//!
//! `GET /v1/keys/KEY` returns a value, and its revision as `graven-revision` and `ETag`. With
//! `?list` it lists all keys with the prefix KEY, one line of JSON each. With `?watch=REVISION` it
//! sends their changes after that revision as server-sent events. A list accepts `prefix`, `after`,
//! `count` and `preview`.
//!
//! `PUT` and `DELETE` change a key. `?if=REVISION`, `If-Match` and `If-None-Match` make the change
//! conditional. `?session=ID` deletes the key when that session ends.
//!
//! `POST /v1/keys` changes several keys atomically, one for each line of JSON in the body.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use graven_net::server::{ErrorCode, Failure, KeyChange, KeyPage, KeyRange, KeyWrite};
use graven_node::handle::{Admitted, client_error};
use graven_node::render::{CHANGES_BYTES_MAX, JsonKey, parse_changes};
use graven_protocol::keys::ApplyChanges;
use graven_replica::Rejection;
use graven_replica::features::keys::table::VALUE_BYTES_MAX;
use hyper::body::Incoming;
use hyper::header::{ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, IF_MATCH};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use serde_json::json;
use tokio::time::Instant;

use super::HttpPort;
use super::body::{Body, BodyError, BodyLimit, ChunkSource, LINES, full, json_response, streamed, typed};
use super::errors::HttpError;
use super::events::{self, EVENTS};
use crate::events::{BEGIN, COMMENT, KEEP_ALIVE, LiveEvents};
use crate::request::headers::{Preconditions, check_storable, entity_tag};
use crate::request::query::{Query, Selection, path_name};

pub(crate) const PATH: &str = "/v1/keys/";
/// Response header with the revision of the returned key or key listing.
pub(crate) const REVISION: HeaderName = HeaderName::from_static("graven-revision");

/// Handles a request under `/v1/keys`. `name` is the rest of the path, still percent-encoded: a
/// key, or a key prefix for lists and watches.
pub(crate) async fn answer(
    port: &Arc<HttpPort>,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
    name: &str,
) -> Result<Response<Body>, HttpError> {
    let name = path_name(name)?;
    let mut query = Query::of(parts)?;
    let conditions = Preconditions::of(&parts.headers)?;

    match parts.method {
        Method::GET | Method::HEAD => read(port, by, parts, name, query, &conditions).await,
        Method::PUT | Method::DELETE => {
            by.may_write()?;
            let is_put = parts.method == Method::PUT;
            if !is_put {
                query.add_form(port, by, parts, body).await?;
            }
            let expected = query.number("if")?;
            let lease = if is_put { query.number("session")? } else { None };
            query.finish()?;

            let value = if is_put {
                check_storable(parts)?;
                Some(port.bodies.receive(by, parts, body, VALUE_LIMIT).await?)
            } else {
                None
            };
            let value_bytes = value.as_ref().map(|value| value.bytes.clone());
            let write = KeyWrite { key: name, value: value_bytes, expected, lease };
            let revision = change_if(by, write, &conditions).await?;

            let mut response = json_response(&json!({"revision": revision}));
            // RFC 9110, 9.3.4: no entity tag if the stored value differs from the body that was
            // sent.
            if is_put && !parts.headers.contains_key(CONTENT_ENCODING) {
                response.headers_mut().insert(ETAG, tag_value(revision));
            }
            Ok(response)
        }
        Method::POST if name.is_empty() => {
            by.may_write()?;
            query.finish()?;
            if !conditions.is_empty() {
                return Err(HttpError::usage("If-Match and If-None-Match need a single key; use \"if\" in each line"));
            }

            let limit = BodyLimit { bytes: CHANGES_BYTES_MAX, of: "changes of keys may have" };
            let received = port.bodies.receive(by, parts, body, limit).await?;
            let lines = received.bytes.clone();
            let changes = by.node.compute(lines.len(), move || parse_changes(&lines)).await?;
            let changes = ApplyChanges(changes.map_err(HttpError::usage)?);
            Ok(json_response(&json!({"revision": by.run(&changes).await?})))
        }
        _ if name.is_empty() => Err(HttpError::method("GET, HEAD, POST")),
        _ => Err(HttpError::method("GET, HEAD, PUT, DELETE")),
    }
}

/// Answers a `GET` or `HEAD` with one key, a list or a watch.
async fn read(
    port: &Arc<HttpPort>,
    by: &Admitted,
    parts: &Parts,
    name: String,
    mut query: Query,
    conditions: &Preconditions,
) -> Result<Response<Body>, HttpError> {
    let lists = query.take("list").is_some();
    let watch = query.number("watch")?;
    let resumes = watch.is_some() || parts.headers.contains_key("last-event-id");
    let after = if resumes { last_revision(parts, &mut query)?.or(watch) } else { None };
    if after.is_none() && !lists && !name.is_empty() {
        query.finish()?;
        return get(by, name, conditions).await;
    }

    if parts.headers.contains_key(IF_MATCH) {
        return Err(HttpError::usage("If-Match needs a single key: lists and watches have no entity tag"));
    }
    match after {
        Some(_) if lists => Err(HttpError::usage("`list` and `watch` cannot be combined; send two requests")),
        Some(after) => {
            query.finish()?;
            check_reached(by, after).await?;
            by.node.check_remembered(after).await?;
            Ok(watch_events(port, by, name, after))
        }
        None => list(by, name, query).await,
    }
}

/// Fails if no change has got the revision `after` yet. A watch from there would skip changes.
async fn check_reached(by: &Admitted, after: u64) -> Result<(), Failure> {
    let revision = by.keys(&KeyRange::Key(String::new())).await?.revision;
    if after <= revision {
        return Ok(());
    }
    let message = format!("the keys are only at revision {revision}; list them again, and watch from there");
    Err(Failure::refused(ErrorCode::Conflict, message).with("revision", revision))
}

const VALUE_LIMIT: BodyLimit = BodyLimit { bytes: VALUE_BYTES_MAX, of: "a value may have" };

/// Changes a key if the key's current revision meets the preconditions of the request.
async fn change_if(by: &Admitted, write: KeyWrite, conditions: &Preconditions) -> Result<u64, HttpError> {
    if conditions.is_empty() {
        return Ok(by.change_key(&write).await?);
    }
    for _ in 0..ATTEMPTS_MAX {
        let found = by.keys(&KeyRange::Key(write.key.clone())).await?.items.pop();
        let revision = found.map_or(0, |found| found.revision);
        if !conditions.matches(revision) || !conditions.none_match(revision) {
            return Err(HttpError::precondition(&write.key, revision));
        }
        if write.expected.is_some_and(|expected| expected != revision) {
            return Err(client_error(Rejection::KeyConflict { revision }).into());
        }

        // Compare-and-swap: the leader refuses the change if the key's revision has changed since
        // it was read.
        let write = KeyWrite { expected: Some(revision), ..write.clone() };
        match by.change_key(&write).await {
            Err(failure) if failure.code == ErrorCode::Conflict && failure.number("revision").is_some() => {}
            changed => return Ok(changed?),
        }
    }

    let message = format!("the key {:?} was changed by others during every attempt; try again", write.key);
    Err(Failure::refused(ErrorCode::Unavailable, message).into())
}

/// Maximum number of compare-and-swap attempts for a conditional write, if other writers keep
/// changing the key.
const ATTEMPTS_MAX: usize = 16;

async fn get(by: &Admitted, key: String, conditions: &Preconditions) -> Result<Response<Body>, HttpError> {
    let found = by.keys(&KeyRange::Key(key.clone())).await?.items.pop();
    let Some(KeyChange { value, revision, .. }) = found else { return Err(HttpError::no_key(&key)) };
    if !conditions.matches(revision) {
        return Err(HttpError::precondition(&key, revision));
    }

    let mut response = Response::new(full(""));
    if conditions.none_match(revision) {
        *response.body_mut() = full(value.unwrap_or_default());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    } else {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    let headers = response.headers_mut();
    headers.insert(REVISION, HeaderValue::from(revision));
    headers.insert(ETAG, tag_value(revision));
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("none"));
    Ok(response)
}

fn tag_value(revision: u64) -> HeaderValue {
    HeaderValue::try_from(entity_tag(revision)).unwrap_or(HeaderValue::from_static("\"\""))
}

/// Lists the keys with a prefix. The response header gives a revision, and a watch that starts at
/// this revision sees every later change.
async fn list(by: &Admitted, path: String, mut query: Query) -> Result<Response<Body>, HttpError> {
    let Selection { prefix, after, count } = query.selection()?;
    let preview = query.preview()?;
    query.finish()?;
    if !path.is_empty() && !prefix.is_empty() {
        return Err(HttpError::usage("the prefix is in the path already; leave out the parameter prefix"));
    }

    let first = by.keys(&KeyRange::Prefix { prefix: path + &prefix, after }).await?;
    let revision = first.revision;
    let by = by.clone();
    let lines = futures_util::stream::unfold((Some(Ok(first)), count), move |(state, left)| {
        let by = by.clone();
        async move {
            let page: KeyPage = match state? {
                Ok(page) => page,
                Err(cause) => return Some((Err(cause), (None, 0))),
            };
            let mut lines = Vec::new();
            for key in page.items.iter().take(left) {
                add_line(&mut lines, &JsonKey::shortened(key, preview));
            }

            let left = left.saturating_sub(page.items.len());
            let next = match page.next.filter(|_| left > 0) {
                Some(range) => {
                    tokio::task::yield_now().await;
                    Some(by.keys(&range).await.map_err(|failure| BodyError(failure.message)))
                }
                None => None,
            };
            Some((Ok(Bytes::from(lines)), (next, left)))
        }
    });

    let mut response = typed(LINES, streamed(lines));
    response.headers_mut().insert(REVISION, HeaderValue::from(revision));
    Ok(response)
}

/// The revision of the last event that a reconnecting client has received.
fn last_revision(parts: &Parts, query: &mut Query) -> Result<Option<u64>, HttpError> {
    let revision = events::last_id(parts, query).map(|last| last.parse()).transpose();
    revision.map_err(|_| HttpError::usage("Last-Event-ID is not a revision"))
}

struct Watch {
    live: Arc<LiveEvents>,
    by: Admitted,
    range: KeyRange,
    last_id: u64,
    /// When the last event or keep-alive was sent.
    sent: Instant,
}

impl ChunkSource for Watch {
    /// Waits for the next key changes and encodes them as server-sent events. `None` ends the
    /// response, and the client reconnects. A client that has missed changes gets its error on that
    /// reconnect.
    async fn next_chunk(&mut self) -> Option<Result<Bytes, BodyError>> {
        loop {
            if self.live.is_stopped() {
                return None;
            }
            // This call is a long poll. If no key changes, it returns an empty page after a second.
            // It runs in its own task, because it may hold a mutex that all watchers share, and so
            // must go on even while this body is not polled.
            let by = self.by.clone();
            let range = self.range.clone();
            let page = graven_net::task::spawn(async move { by.keys(&range).await }).await.ok()?.ok()?;

            self.range = page.next?;
            let silence = self.sent.elapsed();
            let events = if let Some(last) = page.items.last() {
                self.last_id = last.revision;
                page.items.iter().flat_map(event).collect::<Vec<u8>>().into()
            } else if page.revision > self.last_id && silence >= POSITION_INTERVAL {
                self.last_id = page.revision;
                position(page.revision)
            } else if silence >= KEEP_ALIVE {
                Bytes::from_static(COMMENT)
            } else {
                continue;
            };
            self.sent = Instant::now();
            return Some(Ok(events));
        }
    }
}

/// How often a watch sends an id-only event while only unwatched keys change. This keeps the
/// client's resume revision within the change history that nodes retain (8 MiB, at least a second's
/// worth).
const POSITION_INTERVAL: Duration = Duration::from_secs(1);

/// A server-sent event without data. It only updates the last event id in the client's
/// `EventSource`.
fn position(revision: u64) -> Bytes {
    format!("id: {revision}\n\n").into()
}

fn watch_events(port: &Arc<HttpPort>, by: &Admitted, prefix: String, after: u64) -> Response<Body> {
    let range = KeyRange::Changes { prefix, after };
    let watch = Watch { live: Arc::clone(&port.live), by: by.clone(), range, last_id: after, sent: Instant::now() };
    typed(EVENTS, watch.into_body_after(Some(Bytes::from_static(BEGIN))))
}

fn event(change: &KeyChange) -> Vec<u8> {
    let mut event = format!("id: {}\ndata: ", change.revision).into_bytes();
    add_line(&mut event, &JsonKey::of(change));
    event.push(b'\n');
    event
}

fn add_line(out: &mut Vec<u8>, key: &JsonKey<'_>) {
    // Writing to a `Vec` cannot fail.
    let _ = serde_json::to_writer(&mut *out, key);
    out.push(b'\n');
}
