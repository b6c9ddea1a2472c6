//! Keeps one caller from taking all connections, HTTP/2 streams or forwarded lock requests.

use std::sync::Arc;

use graven_net::transport::FORWARDED_STREAMS_MAX;
use graven_node::config::HttpSection;
use graven_node::handle::{Budget, Charge, NodeHandle};
use hyper::Version;

use hyper::header::{CONNECTION, HeaderValue};

use super::connections::{Peer, connections_max};
use super::errors::HttpError;

#[derive(Debug)]
pub(crate) struct CallerLimits {
    /// Maximum number of connections, and of concurrent requests over HTTP/2.
    limit: usize,
    /// The setting from which `limit` follows.
    cause: &'static str,
    /// Whether callers have credentials. Otherwise all have one name, and there are no shares.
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

    /// Admits a request. Returns a charge that must last until its response is sent.
    pub(crate) fn admit(&self, peer: &Peer, caller: &Arc<str>, version: Version) -> Result<Option<Charge>, HttpError> {
        let CallerLimits { limit, cause, .. } = self;

        // With credentials, only the caller's share counts. Otherwise unauthenticated connections
        // could keep out a caller that is within its share.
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
            // A concurrent request on this connection may have been faster.
            let _ = peer.charge.set(charge);
        }

        if version != Version::HTTP_2 {
            return Ok(None);
        }
        let refusal = || HttpError::too_many(format!("too many requests are open over HTTP/2 ({cause})"), 1);
        self.http2_requests.try_one(caller).map(Some).ok_or_else(refusal)
    }

    /// Admits a request for a lock. At a follower, a waiting request holds a stream to the leader.
    pub(crate) fn admit_lock_waiter(&self, node: &NodeHandle, caller: &Arc<str>) -> Result<Option<Charge>, HttpError> {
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

/// Enough for all streams of one connection, within one caller's share.
const HTTP2_REQUESTS_MIN: usize = 256;
/// Leaves a quarter of the forwarded streams to renewals and other requests.
const LOCK_WAITERS_MAX: usize = FORWARDED_STREAMS_MAX as usize / 4 * 3;
