//! `POST /v1/log` with `at` or `in`: schedules the records of one body, as one transaction.

use std::sync::Arc;

use graven_node::config::parse_duration;
use graven_node::handle::{Admitted, WriteError};
use graven_node::render::range::parse_due_time;
use graven_protocol::scheduled::{Due, Placement};
use graven_protocol::transactions::{Line, Retry, Transact};
use hyper::{Response, StatusCode};

use super::sessions::Sequenced;
use super::{LogAppend, digest, not_stored, pack};
use crate::body::{Body, json_response};
use crate::errors::HttpError;
use crate::request::query::Query;

/// The time at which an append is due.
pub(crate) struct When {
    pub(crate) due: Due,
    /// The original text of the `at` or `in` parameter. Retries are recognised by this text instead
    /// of by the due time, because a relative time such as `at=@-1m` resolves differently each
    /// time.
    text: String,
}

/// The stream or topic for which records are scheduled.
pub(crate) struct Destination {
    pub(crate) name: String,
    pub(crate) stream_id: u64,
    pub(crate) placement: Placement,
}

impl When {
    /// Parses and removes the query parameters `at` and `in`; `None` for an ordinary append.
    pub(crate) fn of(query: &mut Query) -> Result<Option<When>, HttpError> {
        let at = |text: &str| Ok(When { due: Due::AtMs(parse_due_time(text)?), text: format!("at={text}") });
        let delay = |text: &str| Ok(When { due: parse_duration(text)?.into(), text: format!("in={text}") });
        match (query.parsed("at", at)?, query.parsed("in", delay)?) {
            (Some(_), Some(_)) => Err(HttpError::usage("an append takes either `at` or `in`")),
            (at, delay) => Ok(at.or(delay)),
        }
    }

    /// Schedules the records of `request` for `destination`.
    pub(crate) async fn schedule(
        &self,
        by: &Admitted,
        destination: Destination,
        request: &Arc<LogAppend>,
        is_json: bool,
    ) -> Result<Response<Body>, HttpError> {
        let Destination { name, stream_id, placement } = destination;
        let mut builder = request.undivided_records(by, is_json).await?;
        let count = builder.count();
        let records = by.node.compute(builder.len_bytes(), move || pack(&mut builder)).await?;

        let spec = request.spec(by, Some(stream_id));
        let retry = spec.session.zip(spec.sequence).map_or(Retry::Never, |(key, records)| {
            let parts = [&records.to_le_bytes(), &[u8::from(placement == Placement::ByKey)][..], self.text.as_bytes()];
            // Start the idempotency key with a zero byte, which cannot occur in an HTTP header. The
            // key then never collides with the idempotency key of a transaction.
            Retry::Key { key: [&[0], &key.to_le_bytes()[..]].concat(), digest: digest(&parts) }
        });
        let retry = request.sequenced.map_or(retry, Sequenced::retry);

        let line = Line::Schedule { name, placement, due: self.due, records };
        let lines = (1..).zip([line].into_iter().chain(request.lock.map(Line::Lock))).collect();
        let transaction = Transact { retry, lines };
        by.transact(transaction)
            .await
            .map_err(|error| not_stored(WriteError { failure: error.failure.without_line(), ..error }))?;

        let mut response = json_response(&format_args!("{{\"scheduled\":{count}}}"));
        *response.status_mut() = StatusCode::ACCEPTED;
        Ok(response)
    }
}
