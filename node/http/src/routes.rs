//! Routing, and the checks and response headers that all routes share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use graven_net::server::Caller;
use graven_net::task;
use graven_node::handle::Admitted;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use tokio::sync::oneshot;

use super::access::{self, Origin};
use super::body::{Body, drain, empty, keeping};
use super::connections::Peer;
use super::errors::HttpError;
use super::locks::{self, LockPath};
use super::{HttpPort, append, events, keys, openapi, read, streams, topics, transactions, work};
use crate::access::tokens::{Resource, digest_of};
use crate::append::sessions;
use crate::limits::response_memory::Recipient;
use crate::limits::unread_bodies;
use crate::monitoring::{health, metrics, status};
use crate::request::headers;

/// Entry point for every HTTP request: checks host and origin, routes the request, and adds the
/// common response headers.
pub(crate) async fn answer(port: &Arc<HttpPort>, peer: &Peer, request: Request<Incoming>) -> Response<Body> {
    let (mut parts, body) = request.into_parts();
    let admitted = port.unread.admit(peer, &mut parts, &body);
    let mut body = Some(body);

    let origin = access::origin(&port.config, &parts);
    let mut response = if parts.method == Method::OPTIONS {
        preflight()
    } else {
        let checked = access::check_host(&port.config, &parts).and_then(|()| origin.check()).and(admitted);
        let answered = match checked {
            Ok(()) => route(port, peer, &parts, &mut body).await,
            Err(error) => Err(error),
        };
        answered.map_or_else(|error| events::refusal(&parts, error), |response| until_revoked(port, &parts, response))
    };

    unread_bodies::release(&parts);
    // With `Expect: 100-continue` the caller sends the body only after the server's `100 Continue`,
    // so there is no body to drain.
    if let Some(unread) = body.filter(|_| !parts.headers.contains_key(header::EXPECT)) {
        drain(unread).await;
    }
    port.requests.note(response.status());

    let headers = response.headers_mut();
    for (name, value) in DEFAULT_HEADERS {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
    if let Origin::Listed(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(EXPOSED_HEADERS));
    }
    events::unbuffered(&mut response);
    response
}

/// Truncates a streamed response when the caller's token is revoked.
fn until_revoked(port: &Arc<HttpPort>, parts: &Parts, response: Response<Body>) -> Response<Body> {
    let token = parts.headers.get(header::AUTHORIZATION).and_then(|header| digest_of(header).ok());
    let Some(token) = token.filter(|_| !port.config.plain) else { return response };
    let Ok(node) = port.node().cloned() else { return response };
    if response.body().size_hint().exact().is_some() {
        return response;
    }

    let port = Arc::clone(port);
    let (mut sender, revoked) = oneshot::channel::<()>();
    // Watch for the token's revocation in a separate task. A response body is not polled while its
    // client does not read, so a token cache refresh inside the body could stall and block all
    // other requests.
    task::spawn(async move {
        tokio::select! {
            () = port.tokens.revoked(&node, &token) => {}
            () = sender.closed() => {}
        }
    });
    events::cut_off(response, async { drop(revoked.await) })
}

/// Number of requests by status class. Responses with a 3xx status are counted as 2xx.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts([AtomicU64; CLASSES.len()]);

const CLASSES: [&str; 3] = ["2xx", "4xx", "5xx"];

impl RequestCounts {
    fn note(&self, status: StatusCode) {
        let class = match status.as_u16() {
            ..400 => 0,
            400..500 => 1,
            _ => 2,
        };
        self.0[class].fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> Vec<(&'static str, u64)> {
        CLASSES.into_iter().zip(&self.0).map(|(class, count)| (class, count.load(Ordering::Relaxed))).collect()
    }
}

/// Default security and caching headers of every response. They stop browsers from running stored
/// data as a script, and stop other sites from reading the data.
const DEFAULT_HEADERS: [(HeaderName, &str); 5] = [
    (header::CONTENT_SECURITY_POLICY, "sandbox"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::CACHE_CONTROL, "no-store"),
    (header::VARY, "origin"),
];

async fn route(
    port: &Arc<HttpPort>,
    peer: &Peer,
    parts: &Parts,
    body: &mut Option<Incoming>,
) -> Result<Response<Body>, HttpError> {
    let path = parts.uri.path();
    let reads = matches!(parts.method, Method::GET | Method::HEAD);
    match path {
        "/livez" | "/readyz" if !reads => return Err(HttpError::method("GET, HEAD")),
        "/livez" => return Ok(health::livez(port).await),
        "/readyz" => return Ok(health::readyz(port, parts).await),
        _ => {}
    }

    let is_data = path.starts_with("/v1/") && !matches!(path, "/v1/status" | "/v1/openapi.json");
    let resource = if is_data { Resource::Data } else { Resource::Status };
    if resource == Resource::Data {
        port.started().await;
    }

    let caller = access::caller(port, peer, parts, resource).await?;
    headers::check(parts)?;
    if path == "/metrics" {
        // The labels contain the names of all topics and cursors.
        caller.check_monitoring("read the metrics")?;
        return if reads { metrics::answer(port).await } else { Err(HttpError::method("GET, HEAD")) };
    }

    let is_renewal = parts.method == Method::PUT && path.starts_with("/v1/sessions/");
    let charge = if is_renewal { None } else { port.callers.admit(peer, &caller.name, parts.version)? };
    let recipient = Recipient { caller: Arc::clone(&caller.name), eviction: Arc::clone(&peer.eviction) };

    let response = dispatch(port, caller, parts, body).await?;
    let response = port.responses.meter(parts, recipient, response)?;
    Ok(match charge {
        Some(charge) => response.map(|body| keeping(body, charge).boxed_unsync()),
        None => response,
    })
}

/// Passes an admitted request to the handler of its path.
async fn dispatch(
    port: &Arc<HttpPort>,
    caller: Caller,
    parts: &Parts,
    body: &mut Option<Incoming>,
) -> Result<Response<Body>, HttpError> {
    let path = parts.uri.path();
    let reads = matches!(parts.method, Method::GET | Method::HEAD);
    let by = || port.node().map(|node| node.admit(caller));

    match path {
        "/v1/log" if parts.method == Method::POST => append::answer(port, &by()?, parts, body).await,
        "/v1/log" if reads => read::answer(port, &by()?, parts).await,
        "/v1/log" => Err(HttpError::method("GET, HEAD, POST")),
        "/v1/transactions" if parts.method == Method::POST => transactions::answer(port, &by()?, parts, body).await,
        "/v1/append-sessions" if parts.method == Method::POST => sessions::open(&by()?, parts).await,
        "/v1/transactions" | "/v1/append-sessions" => Err(HttpError::method("POST")),
        "/v1/streams" if reads => streams::list(&by()?, parts).await,
        "/v1/topics" if reads => topics::list(&by()?, parts).await,
        "/v1/groups" if reads => topics::groups(&by()?, parts).await,
        "/v1/cursors" if reads => work::list(&by()?, parts).await,
        "/v1/streams" | "/v1/topics" | "/v1/groups" | "/v1/cursors" => Err(HttpError::method("GET, HEAD")),
        "/v1/keys" => keys::answer(port, &by()?, parts, body, "").await,
        "/" | "/v1/status" | "/v1/openapi.json" if !reads => Err(HttpError::method("GET, HEAD")),
        "/" => Ok(status::page()),
        "/v1/openapi.json" => Ok(openapi::answer()),
        "/v1/status" => Ok(status::answer(port, &by()?).await),
        _ => dispatch_named(port, by, parts, body).await,
    }
}

/// Routes a request whose path ends with the name of a stream, key or similar resource. The closure
/// `by` returns the caller's access to the node.
async fn dispatch_named(
    port: &Arc<HttpPort>,
    by: impl FnOnce() -> Result<Admitted, HttpError>,
    parts: &Parts,
    body: &mut Option<Incoming>,
) -> Result<Response<Body>, HttpError> {
    let path = parts.uri.path();
    let reads = matches!(parts.method, Method::GET | Method::HEAD);

    if let Some(name) = path.strip_prefix("/v1/streams/") {
        return if reads { streams::info(&by()?, parts, name).await } else { Err(HttpError::method("GET, HEAD")) };
    }
    if let Some(name) = path.strip_prefix("/v1/groups/") {
        return if reads { topics::group(&by()?, parts, name).await } else { Err(HttpError::method("GET, HEAD")) };
    }
    if let Some(name) = path.strip_prefix("/v1/cursors/") {
        return work::cursor(port, &by()?, parts, body, name).await;
    }
    if let Some(key) = path.strip_prefix(keys::PATH) {
        return keys::answer(port, &by()?, parts, body, key).await;
    }
    if let Some(name) = path.strip_prefix(streams::PATH) {
        return streams::answer(port, &by()?, parts, body, name).await;
    }

    if let Some(rest) = path.strip_prefix("/v1/work/") {
        let by = by()?;
        // Wait for memory before leasing records, so that the leased records can be sent.
        let is_take = !rest.contains('/');
        if is_take {
            Arc::clone(&port.responses).wait_for_room(Arc::clone(&by.caller.name)).await;
        }
        return work::answer(port, &by, parts, body, rest).await;
    }

    if let Some(place) = LockPath::of(path) {
        let by = by()?;
        let may_wait = !reads && matches!(place, LockPath::Lock(..));
        let _waiter = if may_wait { port.callers.admit_lock_waiter(&by.node, &by.caller.name)? } else { None };
        return locks::answer(port, &by, parts, body, place).await;
    }

    Err(HttpError::not_found(path))
}

/// The response headers that CORS exposes to web pages from the origins in `http.origins`.
const EXPOSED_HEADERS: &str = "graven-revision, graven-queue, etag, location, stream-next-offset, stream-cursor, \
                               stream-up-to-date, stream-closed, stream-ttl, stream-expires-at, \
                               stream-sse-data-encoding, producer-epoch, producer-seq, \
                               producer-expected-seq, producer-received-seq, graven-compacted, \
                               graven-compacted-end, graven-tombstones-end, graven-tombstones-version, \
                               graven-source, graven-stream-id, graven-warning, stream-compact, stream-partitions";
/// Request headers that pages of listed origins may send.
const ALLOWED_HEADERS: &str = "authorization, content-encoding, content-type, idempotency-key, if-match, \
                               if-none-match, last-event-id, producer-id, producer-epoch, producer-seq, \
                               stream-closed, stream-expires-at, stream-fork-offset, \
                               stream-fork-sub-offset, stream-forked-from, stream-keep, \
                               stream-keep-bytes, stream-compact, stream-partitions, stream-seq, stream-ttl";

/// The response to a CORS preflight. [`answer`] adds `Access-Control-Allow-Origin` for listed
/// origins only; without that header, the browser blocks the request.
fn preflight() -> Response<Body> {
    let mut response = empty(StatusCode::NO_CONTENT);
    let headers = response.headers_mut();
    let mut allow = |name, value| headers.insert(name, HeaderValue::from_static(value));
    allow(header::ACCESS_CONTROL_ALLOW_METHODS, "GET, HEAD, POST, PUT, DELETE");
    allow(header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS);
    allow(header::ACCESS_CONTROL_MAX_AGE, "600");
    response
}
