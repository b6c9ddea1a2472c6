//! Locks, leader elections and the sessions that hold them.
//!
//! `POST /v1/locks/NAME` begins a session and acquires the lock with it. This node renews the
//! session while the request waits. After the response the caller must renew the session, with `PUT
//! /v1/sessions/ID`.
//!
//! With `session=ID` the caller's own session claims the lock. Such a request can be repeated at
//! any node, and keeps its place in the lock's queue.

use std::time::Duration;

use graven_net::server::{ErrorCode, Failure, Request, Response as NodeResponse};
use graven_net::task;
use graven_node::config::{parse_duration, parse_ttl};
use graven_node::handle::Admitted;
use graven_node::render::JsonLock;
use graven_protocol::locks::{LockClaim, LockHolder, LockKind, LockName};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use serde_json::json;
use tokio::time::{Instant, timeout, timeout_at};

use super::HttpPort;
use super::body::{Body, LINES, full, json_response, typed};
use super::errors::HttpError;
use crate::request::query::{Query, Selection, path_name};

const DEFAULT_TTL: Duration = Duration::from_secs(10);

/// The lock, election or session that a URL path names. An empty name or id stands for the whole
/// collection, as in `/v1/locks`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum LockPath<'a> {
    Lock(LockKind, &'a str),
    Session(&'a str),
}

impl LockPath<'_> {
    pub(crate) fn of(path: &str) -> Option<LockPath<'_>> {
        let below = |prefix| match path.strip_prefix(prefix)? {
            "" => Some(""),
            rest => rest.strip_prefix('/'),
        };
        let kinds = [("/v1/locks", LockKind::Lock), ("/v1/elections", LockKind::Election)];
        let lock = kinds.into_iter().find_map(|(prefix, kind)| Some(LockPath::Lock(kind, below(prefix)?)));
        lock.or_else(|| below("/v1/sessions").map(LockPath::Session))
    }
}

pub(crate) async fn answer(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
    place: LockPath<'_>,
) -> Result<Response<Body>, HttpError> {
    let mut query = Query::of(parts)?;
    let reads = matches!(parts.method, Method::GET | Method::HEAD);
    if !reads {
        by.may_write()?;
        query.add_form(port, by, parts, body).await?;
    }

    match place {
        LockPath::Lock(kind, "") if reads => {
            let selection = query.selection()?;
            query.finish()?;
            list(by, kind, selection).await
        }
        LockPath::Lock(kind, name) if reads || parts.method == Method::POST && !name.is_empty() => {
            let lock = LockName { kind, name: path_name(name)? };
            if reads {
                query.finish()?;
                return match holder(by, &lock).await? {
                    Some(holder) => Ok(json_response(&json!(JsonLock::of(&holder)))),
                    None => Err(HttpError::not_held(&lock.name)),
                };
            }

            let ttl = query.parsed("ttl", parse_ttl)?;
            let wait = query.parsed("wait", parse_duration)?.unwrap_or_default();
            let value = query.take("value").unwrap_or_default();
            let session = query.number("session")?;
            query.finish()?;

            match (session, ttl) {
                (None, ttl) => take(by, lock, value, Durations { ttl: ttl.unwrap_or(DEFAULT_TTL), wait }).await,
                (Some(lease), None) => claim_in_session(by, LockClaim { lease, number: 1, lock, value }, wait).await,
                (Some(_), Some(_)) => Err(HttpError::usage("the session has its own `ttl`; leave it out")),
            }
        }
        LockPath::Lock(_, "") => Err(HttpError::method("GET, HEAD")),
        LockPath::Lock(..) => Err(HttpError::method("GET, HEAD, POST")),
        LockPath::Session("") if parts.method == Method::POST => {
            let ttl = query.parsed("ttl", parse_ttl)?.unwrap_or(DEFAULT_TTL);
            query.finish()?;
            Ok(json_response(&json!({"session": begin(by, ttl).await?})))
        }
        LockPath::Session("") => Err(HttpError::method("POST")),
        LockPath::Session(id) => {
            query.finish()?;
            let lease = id.parse().map_err(|_| HttpError::usage(format!("{id:?} is not the id of a session")))?;
            match parts.method {
                Method::PUT => renew(by, lease).await?,
                Method::DELETE => drop(by.request(&Request::EndLease { lease }).await?),
                _ => return Err(HttpError::method("PUT, DELETE")),
            }
            Ok(json_response(&json!({"session": lease})))
        }
    }
}

async fn begin(by: &Admitted, ttl: Duration) -> Result<u64, HttpError> {
    let ttl_ms = u32::try_from(ttl.as_millis()).unwrap_or(u32::MAX);
    match by.request(&Request::OpenLease { ttl_ms }).await? {
        NodeResponse::LeaseOpened { lease } => Ok(lease),
        other => Err(Failure::unexpected(&other).into()),
    }
}

async fn renew(by: &Admitted, lease: u64) -> Result<(), HttpError> {
    match by.request(&Request::RenewLeases { leases: vec![lease] }).await? {
        NodeResponse::LeasesRenewed { ended } if ended.is_empty() => Ok(()),
        NodeResponse::LeasesRenewed { .. } => {
            let message = "the session has ended, and its locks are released; begin a new one";
            Err(Failure::refused(ErrorCode::SessionExpired, message).into())
        }
        other => Err(Failure::unexpected(&other).into()),
    }
}

/// Guards a new session until its id is sent to the HTTP client. Dropping the guard ends the
/// session, for example when the client disconnects.
struct UnsentSession {
    by: Admitted,
    lease: Option<u64>,
}

impl UnsentSession {
    /// Ends the session and waits for the leader to confirm. Ending the session also withdraws its
    /// pending lock requests. If the request fails, `drop` tries once more.
    async fn end(mut self) {
        let Some(lease) = self.lease else { return };
        if self.by.request(&Request::EndLease { lease }).await.is_ok() {
            self.lease = None;
        }
    }
}

impl Drop for UnsentSession {
    fn drop(&mut self) {
        let Some(lease) = self.lease else { return };
        let by = self.by.clone();
        // Best effort: without a leader, the session ends when its time to live is over.
        task::spawn(async move { by.request(&Request::EndLease { lease }).await });
    }
}

struct Durations {
    ttl: Duration,
    wait: Duration,
}

/// Begins a session and acquires the lock with it.
async fn take(
    by: &Admitted,
    lock: LockName,
    value: String,
    Durations { ttl, wait }: Durations,
) -> Result<Response<Body>, HttpError> {
    let until = Instant::now() + wait;
    let lease = begin(by, ttl).await?;
    let mut session = UnsentSession { by: by.clone(), lease: Some(lease) };

    let claim = Request::ClaimLock(LockClaim { lease, number: 1, lock: lock.clone(), value });
    let claimed = async {
        let mut fence = match by.request(&claim).await? {
            NodeResponse::LockClaimed { fence } => fence,
            other => return Err(Failure::unexpected(&other).into()),
        };
        while fence.is_none() && Instant::now() < until {
            // Wait for the lock in slices of at most a quarter of the session's TTL, so that the
            // session can be renewed before it expires.
            let pause = (ttl / 4).min(until.saturating_duration_since(Instant::now()));
            if let Ok(answered) = timeout(pause, by.request(&claim)).await
                && let NodeResponse::LockClaimed { fence: Some(granted) } = answered?
            {
                fence = Some(granted);
            }
            renew(by, lease).await?;
        }
        Ok(fence)
    };
    let claimed: Result<_, HttpError> = claimed.await;
    if let Ok(Some(fence)) = claimed {
        session.lease = None;
        return Ok(json_response(&json!({"session": lease, "fence": fence})));
    }

    // Ends the session before the error is sent, so that a refused client cannot be granted the
    // lock afterwards.
    session.end().await;
    claimed?;

    let holder = holder(by, &lock).await?;
    let by = holder.map(|holder| format!(" by {}", holder.owner)).unwrap_or_default();
    let message = format!("{:?} is held{by}; wait longer with ?wait=1m", lock.name);
    Err(Failure::refused(ErrorCode::Conflict, message).into())
}

/// Claims a lock for a session that the caller renews. Answers 202 if the claim is still queued
/// after `wait`.
async fn claim_in_session(by: &Admitted, claim: LockClaim, wait: Duration) -> Result<Response<Body>, HttpError> {
    let until = Instant::now() + wait;
    let request = Request::ClaimLock(claim.clone());
    let ask = async || match by.request(&request).await? {
        NodeResponse::LockClaimed { fence } => Ok(fence),
        other => Err(Failure::unexpected(&other)),
    };

    let mut fence = ask().await?;
    while fence.is_none() && Instant::now() < until {
        fence = timeout_at(until, ask()).await.unwrap_or(Ok(None))?;
    }
    let Some(fence) = fence else {
        let mut response = json_response(&json!({"session": claim.lease}));
        *response.status_mut() = StatusCode::ACCEPTED;
        return Ok(response);
    };

    // Check that the fencing token belongs to this lock. The leader recognises a retried claim by
    // its session and its sequence number, which is always 1 over HTTP. So if the session has
    // claimed another lock before, the leader returns that other lock's token.
    let holder = holder(by, &claim.lock).await.map_err(|error| error.after("the session may hold the lock"))?;
    if holder.is_none_or(|holder| holder.fence != fence) {
        renew(by, claim.lease).await?;
        return Err(HttpError::usage("the session has claimed another lock; begin a session for each lock"));
    }
    Ok(json_response(&json!({"session": claim.lease, "fence": fence})))
}

async fn holder(by: &Admitted, lock: &LockName) -> Result<Option<LockHolder>, HttpError> {
    match by.query(&Request::LockHolder { lock: lock.clone(), known: None }).await? {
        NodeResponse::LockHolder(holder) => Ok(holder),
        other => Err(Failure::unexpected(&other).into()),
    }
}

/// Lists locks or elections, one line of JSON each.
async fn list(by: &Admitted, kind: LockKind, selection: Selection) -> Result<Response<Body>, HttpError> {
    let Selection { prefix, after, count: mut left } = selection;
    let mut lines = String::new();
    let mut after = after.max(just_before(&prefix));
    loop {
        let (holders, more) = match by.query(&Request::Locks { kind, after }).await? {
            NodeResponse::Locks { holders, more } => (holders, more),
            other => return Err(Failure::unexpected(&other).into()),
        };
        for holder in holders.iter().filter(|holder| holder.name.starts_with(&prefix)).take(left) {
            lines += &format!("{}\n", json!(JsonLock::of(holder)));
            left -= 1;
        }

        after = holders.last().map(|last| last.name.clone()).unwrap_or_default();
        let is_past_prefix = after > prefix && !after.starts_with(&prefix);
        if !more || left == 0 || is_past_prefix {
            return Ok(typed(LINES, full(lines)));
        }
    }
}

/// A name that sorts shortly before all names with this prefix. A listing that starts after this
/// name skips the locks that sort before the prefix.
fn just_before(prefix: &str) -> String {
    let mut name = prefix.to_owned();
    if let Some(previous) = name.pop().and_then(|last| char::from_u32(u32::from(last).checked_sub(1)?)) {
        name.extend([previous, char::MAX]);
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_name_a_lock_an_election_or_a_session() {
        assert_eq!(LockPath::of("/v1/locks/a/b"), Some(LockPath::Lock(LockKind::Lock, "a/b")));
        assert_eq!(LockPath::of("/v1/elections"), Some(LockPath::Lock(LockKind::Election, "")));
        assert_eq!(LockPath::of("/v1/sessions/7"), Some(LockPath::Session("7")));
        assert_eq!((LockPath::of("/v1/locksmith"), LockPath::of("/v1/log")), (None, None));
    }
}
