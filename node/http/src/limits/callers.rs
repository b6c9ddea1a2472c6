//! Keeps one caller from taking all connections, HTTP/2 streams or forwarded lock requests.

use std::sync::Arc;

use graven_net::transport::FORWARDED_STREAMS_MAX;
use graven_node::config::HttpSection;
use graven_node::handle::{Budget, BudgetCharge, NodeHandle};
use hyper::Version;

use hyper::header::{CONNECTION, HeaderValue};

use crate::connections::{Peer, connections_max};
use crate::errors::HttpError;

#[derive(Debug)]
pub(crate) struct CallerLimits {
    /// Maximum number of connections, and of concurrent requests over HTTP/2.
    limit: usize,
    /// The name of the setting that determines `limit`, for error messages.
    cause: &'static str,
    /// Whether callers authenticate. If not, all callers have the same name, and per-caller limits
    /// do not apply.
    has_names: bool,
    connections: Budget,
    http2_requests: Budget,
    lock_waiters: Budget,
}

impl CallerLimits {
    pub(crate) fn new(config: &HttpSection) -> CallerLimits {
        let limit = connections_max(config);

        let budget = |total| if config.plain { Budget::with_share(total, total) } else { Budget::new(total) };

        CallerLimits {
            limit,
            cause: if limit < config.connections { "its limit of open files" } else { "http.connections" },
            has_names: !config.plain,
            connections: budget(limit),
            http2_requests: budget(limit.max(HTTP2_REQUESTS_MIN)),
            lock_waiters: budget(LOCK_WAITERS_MAX),
        }
    }

    /// Checks a request against its caller's limits. For HTTP/2, returns the request's slot in the
    /// limit on concurrent requests. Keep that slot until the response is sent.
    pub(crate) fn admit(
        &self,
        peer: &Peer,
        caller: &Arc<str>,
        version: Version,
    ) -> Result<Option<BudgetCharge>, HttpError> {
        let CallerLimits { limit, cause, .. } = self;

        // On a port without authentication, refuse every connection beyond `http.connections`. With
        // authentication, only the per-caller limit below applies. Otherwise unauthenticated
        // connections could use up `http.connections`, and keep legitimate callers out.
        if peer.is_beyond_limit && !self.has_names {
            return Err(closing(
                format!("the node has reached its limit of {limit} HTTP connections ({cause})"),
                version,
            ));
        }

        if peer.charge.get().is_none() {
            let Some(charge) = self.connections.try_one(caller) else {
                let message = format!(
                    "the node's {limit} HTTP connections ({cause}) are in use, or the three quarters for one caller"
                );
                return Err(closing(message, version));
            };
            // Ignore a failure: a concurrent request on this connection has set the charge first.
            let _ = peer.charge.set(charge);
        }

        if version != Version::HTTP_2 {
            return Ok(None);
        }
        let refusal = || HttpError::too_many(format!("too many requests are open over HTTP/2 ({cause})"), 1);
        self.http2_requests.try_one(caller).map(Some).ok_or_else(refusal)
    }

    /// Checks a lock request against the limit on waiting requests. Only followers have this limit,
    /// because each waiting request there occupies a QUIC stream to the leader.
    pub(crate) fn admit_lock_waiter(
        &self,
        node: &NodeHandle,
        caller: &Arc<str>,
    ) -> Result<Option<BudgetCharge>, HttpError> {
        if node.view().borrow().leader.is_some_and(|leader| leader.0 == node.identity().node) {
            return Ok(None);
        }

        let refusal = || HttpError::too_many("too many requests wait for locks at this follower; ask the leader", 1);
        self.lock_waiters.try_one(caller).map(Some).ok_or_else(refusal)
    }
}

/// A refusal after which an HTTP/1 connection is closed, so that another caller can have its place.
fn closing(message: String, version: Version) -> HttpError {
    let close = (version < Version::HTTP_2).then_some((CONNECTION, HeaderValue::from_static("close")));
    HttpError::too_many(message, 1).with_headers(close)
}

/// Lower bound of the limit on concurrent HTTP/2 requests. One caller's share of it is enough for
/// all streams of one connection.
const HTTP2_REQUESTS_MIN: usize = 256;
/// Maximum number of requests that wait for locks at a follower. Each occupies a QUIC stream to the
/// leader, and a quarter of those streams is left for session renewals and other requests.
const LOCK_WAITERS_MAX: usize = FORWARDED_STREAMS_MAX as usize / 4 * 3;
