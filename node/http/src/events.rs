//! Server-sent events: the code shared by all routes that send events.
//!
//! The client is the browser's `EventSource` or works like it (HTML standard, 9.2). It reconnects
//! when a response with status 200 ends or the connection is lost, and sends the last event id that
//! it received. After any other status it gives up for good. Therefore:
//!
//! - a temporary error is answered with 200 and a response that ends early, see [`refusal`];
//! - an event id is sent even before the first record, so that the client can resume.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use graven_node::handle::Headcount;
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Frame as BodyFrame;
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use tokio::sync::SetOnce;

use super::body::{Body, BodyError};
use super::errors::HttpError;
use super::keys;
use crate::request::query::Query;

pub(crate) const EVENTS: &str = "text/event-stream";

/// Disables buffering in nginx, which by default holds a response back until it has 4 KiB.
const UNBUFFERED: (HeaderName, HeaderValue) =
    (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no"));

/// How long an event stream client is told to wait before it reconnects after a temporary error.
/// The response also stays open this long, to slow down clients that ignore the hint.
const PAUSE: Duration = Duration::from_secs(1);

/// How often an idle event stream sends an SSE comment, so that both sides notice a dead
/// connection. It is short enough for clients to notice a silent node within ten seconds.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(4);
/// The first bytes of an event stream, sent at once. They set the browser's reconnection delay to
/// one second.
pub(crate) const BEGIN: &[u8] = b"retry: 1000\n\n";
/// An empty SSE comment, sent as a keep-alive. Clients ignore it.
pub(crate) const COMMENT: &[u8] = b":\n\n";

/// The state that all live responses of the port share.
#[derive(Debug, Default)]
pub(crate) struct LiveEvents {
    /// The live readers of `/v1/log`.
    pub(crate) followers: Headcount,
    stopped: SetOnce<()>,
}

impl LiveEvents {
    /// Ends all live responses, because the HTTP port is shutting down.
    pub(crate) fn stop(&self) {
        let _ = self.stopped.set(());
    }

    pub(crate) async fn stopped(&self) {
        self.stopped.wait().await;
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.initialized()
    }
}

/// The id of the last event that a reconnecting client has received. Browsers send it as the header
/// `Last-Event-ID`, polyfills of `EventSource` as the parameter `lastEventId`. The header takes
/// precedence, because a browser reconnects with its original URL.
pub(crate) fn last_id(parts: &Parts, query: &mut Query) -> Option<String> {
    let header = parts.headers.get("last-event-id").map(|id| String::from_utf8_lossy(id.as_bytes()).into_owned());
    [header, query.take(LAST_ID)].into_iter().flatten().find(|id| !id.is_empty())
}

pub(crate) const LAST_ID: &str = "lastEventId";

/// Turns an error into a response. A temporary error on a request for server-sent events becomes a
/// short event stream with status 200, because `EventSource` does not reconnect after an error
/// status.
pub(crate) fn refusal(parts: &Parts, error: HttpError) -> Response<Body> {
    let comment = error_comment(&error);
    let response = error.into_response();
    let is_temporary = matches!(response.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS);
    if !is_temporary || !wants_events(parts) {
        return response;
    }

    let text = format!("retry: {}\n\n{comment}", PAUSE.as_millis());
    let first = futures_util::stream::iter([Ok(BodyFrame::data(Bytes::from(text)))]);
    let end = futures_util::stream::once(async { tokio::time::sleep(PAUSE).await }).filter_map(async |()| None);
    let closes = response.headers().get(CONNECTION).map(|value| (CONNECTION, value.clone()));

    let mut response = Response::new(StreamBody::new(first.chain(end)).boxed_unsync());
    response.headers_mut().extend(closes);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(EVENTS));
    response
}

/// An error as a comment of an event stream.
pub(crate) fn error_comment(error: &HttpError) -> String {
    format!(": {}\n", error.to_json())
}

fn wants_events(parts: &Parts) -> bool {
    let Ok(mut query) = Query::of(parts) else { return false };
    let watches_keys = || parts.uri.path().starts_with(keys::PATH.trim_end_matches('/'));
    parts.method == Method::GET
        && (query.take("live").as_deref() == Some("sse") || (watches_keys() && query.take("watch").is_some()))
}

pub(crate) fn has_events(response: &Response<Body>) -> bool {
    response.headers().get(CONTENT_TYPE).is_some_and(|content_type| content_type == EVENTS)
}

/// Disables proxy buffering for event streams.
pub(crate) fn unbuffered(response: &mut Response<Body>) {
    if has_events(response) {
        response.headers_mut().extend([UNBUFFERED]);
    }
}

/// Ends a response body early when the future `revoked` resolves, that is, when the caller's token
/// is revoked. An event stream ends normally. Any other body ends with an error, so that the body
/// does not look complete.
pub(crate) fn cut_off(response: Response<Body>, revoked: impl Future<Output = ()> + Send + 'static) -> Response<Body> {
    let ends_cleanly = has_events(&response);
    response.map(|body| {
        let state = Some((BodyStream::new(body), Box::pin(revoked)));
        let frames = futures_util::stream::unfold(state, move |state| async move {
            let (mut frames, mut revoked) = state?;
            let frame = tokio::select! {
                biased;
                () = &mut revoked => None,
                frame = frames.next() => Some(frame?),
            };
            match frame {
                Some(frame) => Some((frame, Some((frames, revoked)))),
                None if ends_cleanly => None,
                None => Some((Err(BodyError("the caller's token is no longer accepted".to_owned())), None)),
            }
        });
        StreamBody::new(frames).boxed_unsync()
    })
}

#[cfg(test)]
mod tests {
    use graven_net::server::{ErrorCode, Failure};
    use hyper::Request;

    use super::super::body::{full, typed};
    use super::*;

    fn endless(content_type: &'static str) -> Response<Body> {
        let frames = futures_util::stream::iter([Ok(BodyFrame::data(Bytes::from_static(b"a")))]);
        let body = StreamBody::new(frames.chain(futures_util::stream::pending())).boxed_unsync();
        typed(content_type, body)
    }

    /// Whether a response body of this content type ends without an error, if the caller's token is
    /// revoked after the first frame was sent.
    async fn looks_complete(content_type: &'static str) -> bool {
        let (revoke, revoked) = tokio::sync::oneshot::channel::<()>();
        let mut body = cut_off(endless(content_type), async { drop(revoked.await) }).into_body();
        assert!(body.frame().await.is_some_and(|frame| frame.is_ok()));
        revoke.send(()).expect("the body is still open");
        match body.frame().await {
            None => true,
            Some(end) => end.is_err().then_some(false).expect("no more data"),
        }
    }

    #[tokio::test]
    async fn a_truncated_response_looks_complete_only_if_its_reader_reconnects() {
        assert!(!looks_complete("application/x-ndjson").await);
        assert!(!looks_complete("application/json").await);
        assert!(looks_complete(EVENTS).await);
        let whole = cut_off(Response::new(full("all")), std::future::pending());
        assert_eq!(whole.into_body().collect().await.expect("complete").to_bytes(), "all");
    }

    #[test]
    fn only_temporary_errors_are_sent_as_an_event_stream() {
        let status = |uri: &str, code| {
            let parts = Request::get(uri).body(()).expect("a request").into_parts().0;
            refusal(&parts, Failure::refused(code, "no").into()).status().as_u16()
        };
        for live in ["/v1/log?from=end&live=sse", "/v1/stream/s?offset=now&live=sse", "/v1/keys/a?watch=0"] {
            assert_eq!((status(live, ErrorCode::Unavailable), status(live, ErrorCode::Trimmed)), (200, 410), "{live}");
        }
        for once in ["/v1/log", "/v1/stream/s?offset=-1&live=long-poll", "/v1/keys/a", "/v1/log?watch=0"] {
            assert_eq!(status(once, ErrorCode::Unavailable), 503, "{once}");
        }
    }

    #[test]
    fn the_last_id_is_taken_from_the_header_or_else_from_the_url() {
        let last = |parameter: &str, header: &str| {
            let request = Request::get(format!("/v1/log?lastEventId={parameter}")).header("last-event-id", header);
            let parts = request.body(()).expect("a request").into_parts().0;
            let mut query = Query::of(&parts).expect("good");
            let id = last_id(&parts, &mut query);
            query.finish().expect("the parameter was consumed");
            id
        };
        assert_eq!([last("1", "2"), last("1%407", ""), last("", "")], [Some("2".into()), Some("1@7".into()), None]);
    }
}
