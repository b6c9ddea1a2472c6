//! Append sessions: `POST /v1/append-sessions`, and the parameters `session` and `sequence`.
//!
//! The leader does not compare the records of two attempts. So a caller may reuse a number for
//! different records only if no earlier attempt with that number can still arrive. The node never
//! repeats an attempt whose outcome is unknown, so the caller knows of every attempt that can still
//! arrive.

use graven_net::server::{ErrorCode, Failure, Request, Response as NodeResponse};
use graven_node::handle::Admitted;
use graven_protocol::transactions::Retry;
use graven_replica::append::idempotency_keys::KEY_BIT;
use hyper::Response;
use hyper::http::request::Parts;
use serde_json::json;

use super::idempotency_key;
use crate::body::{Body, json_response};
use crate::errors::HttpError;
use crate::request::query::Query;

/// Opens a session, and identifies it to the caller as `CLUSTER_ID-SESSION_ID`. The cluster's id is
/// needed because a restored or recreated cluster gives the same session ids to other callers.
pub(crate) async fn open(by: &Admitted, parts: &Parts) -> Result<Response<Body>, HttpError> {
    by.may_write()?;
    Query::of(parts)?.finish()?;

    match by.request(&Request::OpenSession).await? {
        NodeResponse::SessionOpened { session } => {
            Ok(json_response(&json!({"session": format!("{:x}-{session:x}", by.node.identity().cluster)})))
        }
        other => Err(Failure::unexpected(&other).into()),
    }
}

/// The append session of a write, and the write's sequence number in that session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Sequenced {
    pub(crate) session: u64,
    pub(crate) sequence: u64,
}

impl Sequenced {
    /// Removes and checks the parameters `session` and `sequence`; `None` if there are none.
    pub(crate) fn of(by: &Admitted, parts: &Parts, query: &mut Query) -> Result<Option<Sequenced>, HttpError> {
        let (name, sequence) = match (query.take("session"), query.number("sequence")?) {
            (None, None) => return Ok(None),
            (Some(name), Some(sequence @ 1..)) => (name, sequence),
            _ => return Err(HttpError::usage("`session` and `sequence` go together, and `sequence` counts from 1")),
        };
        if idempotency_key(parts)?.is_some() {
            return Err(HttpError::usage("a write takes either a session or an Idempotency-Key"));
        }

        let Some((cluster, session)) = parse_name(&name) else {
            return Err(HttpError::usage(format!("{name:?} is not a session from POST /v1/append-sessions")));
        };
        if cluster != by.node.identity().cluster {
            return Err(expired().into());
        }
        by.caller.check_session(session)?;
        Ok(Some(Sequenced { session, sequence }))
    }

    pub(crate) fn retry(self) -> Retry {
        Retry::Session { session: self.session, sequence: self.sequence }
    }
}

/// The error for an expired session. Its outcome "refused" applies only to this attempt. An earlier
/// attempt of the same write may have been stored, and only the caller knows whether it made one.
pub(crate) fn expired() -> Failure {
    Failure::refused(ErrorCode::SessionExpired, "the session has expired; open a new one")
}

/// Splits a session's name into the ids of the cluster and of the session.
fn parse_name(name: &str) -> Option<(u128, u64)> {
    let (cluster, session) = name.split_once('-')?;
    let session = u64::from_str_radix(session, 16).ok().filter(|id| (1..KEY_BIT).contains(id))?;
    Some((u128::from_str_radix(cluster, 16).ok()?, session))
}
