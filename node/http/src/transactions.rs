//! `POST /v1/transactions`: commits the lines of the body, all or none.
//!
//! A transaction whose outcome is unknown is retried only with an `Idempotency-Key`.

use graven_node::handle::Admitted;
use graven_node::render::transactions::{LINES_BYTES_MAX, json_committed, parse_lines};
use graven_protocol::transactions::{Retry, Transact};
use hyper::Response;
use hyper::body::Incoming;
use hyper::http::request::Parts;

use super::HttpPort;
use super::append::{digest, idempotency_key, not_stored};
use super::body::{Body, BodyLimit, json_response};
use super::errors::HttpError;
use super::query::Query;
use super::request_headers::check_storable;

const LIMIT: BodyLimit = BodyLimit { bytes: LINES_BYTES_MAX, of: "the lines of a transaction may have" };

pub(crate) async fn answer(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
) -> Result<Response<Body>, HttpError> {
    by.may_write()?;
    Query::of(parts)?.finish()?;
    check_storable(parts)?;
    let key = idempotency_key(parts)?;
    let received = port.bodies.receive(by, parts, body, LIMIT).await?;
    let retry = key.map_or(Retry::Never, |key| Retry::Key { key: key.to_vec(), digest: digest(&[&received.bytes]) });
    let committed = by.transact(Transact { retry, lines: parse_lines(&received.bytes)? }).await.map_err(not_stored)?;
    Ok(json_response(&json_committed(&committed)))
}
