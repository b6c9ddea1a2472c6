//! `POST /v1/transactions`: commits the lines of the body, all or none.
//!
//! A transaction whose outcome is unknown is retried only with an `Idempotency-Key`.

use std::collections::BTreeMap;

use graven_net::server::{ErrorCode, Failure};
use graven_node::handle::Admitted;
use graven_node::render::transaction_input::PlacedTransaction;
use graven_node::render::transactions::{LINES_BYTES_MAX, json_committed, parse_lines};
use graven_protocol::scheduled::Placement;
use graven_protocol::transactions::{Retry, Transact};
use hyper::Response;
use hyper::body::Incoming;
use hyper::http::request::Parts;

use super::HttpPort;
use super::append::{digest, idempotency_key, not_stored};
use super::body::{Body, BodyLimit, json_response};
use super::errors::HttpError;
use super::topics::{cached_partition_count, with_warning};
use crate::append::sessions::Sequenced;
use crate::request::headers::check_storable;
use crate::request::query::Query;

const LIMIT: BodyLimit = BodyLimit { bytes: LINES_BYTES_MAX, of: "the lines of a transaction may have" };

pub(crate) async fn answer(
    port: &HttpPort,
    by: &Admitted,
    parts: &Parts,
    body: &mut Option<Incoming>,
) -> Result<Response<Body>, HttpError> {
    by.may_write()?;
    let mut query = Query::of(parts)?;
    let sequenced = Sequenced::of(by, parts, &mut query)?;
    query.finish()?;
    check_storable(parts)?;
    let key = idempotency_key(parts)?.map(<[u8]>::to_vec);

    let received = port.bodies.receive(by, parts, body, LIMIT).await?;
    let retry = sequenced.map_or(Retry::Never, Sequenced::retry);
    let text = received.bytes.clone();
    let bytes = text.len();
    let parse = move || {
        let retry = key.map_or(retry, |key| Retry::Key { key, digest: digest(&[&text]) });
        let input = parse_lines(&text)?;
        Ok::<_, Failure>((retry, input.names()?, input))
    };
    let (retry, names, input) = by.node.compute(bytes, parse).await??;

    let partitions = partition_counts(by, names).await?;
    let PlacedTransaction { lines, warning } = by.node.compute(bytes, move || input.place(&partitions)).await?;

    let committed = by.transact(Transact { retry, lines }).await.map_err(not_stored)?;
    Ok(with_warning(json_response(&json_committed(&committed)), warning))
}

async fn partition_counts(by: &Admitted, names: BTreeMap<String, Placement>) -> Result<BTreeMap<String, u32>, Failure> {
    if names.values().any(|placement| *placement == Placement::ByKey) {
        by.catch_up_on_routing(Some(names.keys().cloned().collect())).await?;
    }

    let mut partitions = BTreeMap::new();
    for name in names.into_keys() {
        match cached_partition_count(by, &name).await {
            Ok(count) => _ = partitions.insert(name, count),
            // Ignore a missing or forbidden stream here. The leader reports that error, together
            // with the number of the transaction's line.
            Err(failure) if matches!(failure.code, ErrorCode::NotFound | ErrorCode::Forbidden) => {}
            Err(failure) => return Err(failure),
        }
    }
    Ok(partitions)
}
