//! Request and response bodies.
//!
//! Request bodies share a memory budget while they are received. Each body must arrive at a minimum
//! rate, because an incomplete body keeps its memory reserved. Gzip bodies are decompressed here,
//! so that no route stores compressed data.

use std::fmt::Display;
use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, stream};
use graven_net::server::{ErrorCode, Failure};
use graven_node::handle::{Admitted, Budget, BudgetCharge, Pace};
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout, timeout_at};

use super::errors::HttpError;
use crate::limits::unread_bodies;

/// A response body. An error while sending the body aborts the connection, so that the caller
/// notices the truncation.
pub(crate) type Body = http_body_util::combinators::UnsyncBoxBody<Bytes, BodyError>;

/// The reason why a response body is truncated.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct BodyError(pub(super) String);

pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A producer of a response body's chunks. It is polled while the response is being sent.
pub(crate) trait ChunkSource: Sized + Send + 'static {
    /// Waits for the next chunk. `None` ends the body.
    fn next_chunk(&mut self) -> impl Future<Output = Option<Result<Bytes, BodyError>>> + Send;

    /// Makes a body of `first`, followed by this source's chunks up to the first error.
    fn into_body_after(self, first: Option<Bytes>) -> Body {
        let rest = stream::unfold(Some(self), |source| async move {
            let mut source = source?;
            let chunk = source.next_chunk().await?;
            let source = chunk.is_ok().then_some(source);
            Some((chunk, source))
        });
        streamed(stream::iter(first.map(Ok)).chain(rest))
    }
}

pub(crate) fn streamed(chunks: impl Stream<Item = Result<Bytes, BodyError>> + Send + 'static) -> Body {
    StreamBody::new(chunks.map_ok(Frame::data)).boxed_unsync()
}

pub(crate) fn typed(content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) fn json_response(value: &impl Display) -> Response<Body> {
    typed("application/json", full(format!("{value}\n")))
}

pub(crate) fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(full(""));
    *response.status_mut() = status;
    response
}

/// Keeps `guard` until the whole body is sent.
pub(crate) fn keeping(body: Body, guard: impl Send) -> impl hyper::body::Body<Data = Bytes, Error = BodyError> + Send {
    body.map_err(move |cause| {
        let _ = &guard;
        cause
    })
}

/// The media type of responses with one JSON value per line.
pub(crate) const LINES: &str = "application/x-ndjson";

/// Drains the rest of a request body, up to [`DRAINED_BYTES_MAX`]. Many clients send the whole body
/// before they read the response, and lose the response if the connection is closed meanwhile.
pub(crate) async fn drain(mut body: Incoming) {
    let mut left = DRAINED_BYTES_MAX;
    let read = async {
        while let Some(Ok(frame)) = body.frame().await {
            left = match left.checked_sub(frame.data_ref().map_or(0, Bytes::len)) {
                Some(left) => left,
                None => return,
            };
        }
    };
    let _ = timeout(DRAIN_TIMEOUT, read).await;
}

const DRAINED_BYTES_MAX: usize = 32 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum size of a body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BodyLimit {
    pub(crate) bytes: usize,
    /// What the limit applies to, as the end of the error message "the body has more than N bytes,
    /// the most that ...".
    pub(crate) of: &'static str,
}

impl BodyLimit {
    fn exceeded(self) -> HttpError {
        let BodyLimit { bytes, of } = self;
        let message = format!("the body has more than {bytes} bytes, the most that {of}");
        Failure::refused(ErrorCode::TooLarge, message).with("limit", bytes as u64).into()
    }
}

/// The memory budget shared by all request bodies that are being received or appended.
#[derive(Debug)]
pub(crate) struct BodyBudget(Budget);

/// A fully received request body. Its memory counts against the node's limit until this value is
/// dropped.
#[derive(Debug)]
pub(crate) struct Received {
    pub(crate) bytes: Bytes,
    _reservation: Option<BudgetCharge>,
}

/// The memory that a body has reserved so far.
struct Reservation<'a> {
    caller: &'a Arc<str>,
    charge: Option<BudgetCharge>,
}

impl BodyBudget {
    /// Creates a budget of `bytes`. A single caller may use three quarters of the budget, but
    /// always enough to hold the largest body twice: once compressed and once decompressed.
    pub(crate) fn new(bytes: usize) -> BodyBudget {
        let min_bytes = 2 * graven_frame::MAX_GROUP_BYTES;
        BodyBudget(Budget::with_share(bytes.max(min_bytes), (bytes / 4 * 3).max(min_bytes)))
    }

    /// Receives and decompresses a body of at most `limit` bytes. After an error, the unread part
    /// of the body stays in `incoming`.
    ///
    /// # Errors
    /// The body is too large, too slow or in an unsupported encoding, or the budget is used up.
    pub(crate) async fn receive(
        &self,
        by: &Admitted,
        parts: &Parts,
        incoming: &mut Option<Incoming>,
        limit: BodyLimit,
    ) -> Result<Received, HttpError> {
        let body = incoming.as_mut().ok_or_else(|| HttpError::usage("the request has no body"))?;
        let is_gzip = is_gzip(parts)?;
        let mut reservation = Reservation { caller: &by.caller.name, charge: None };
        let bytes = self.receive_encoded(body, limit, &mut reservation).await?;
        unread_bodies::release(parts);
        let bytes =
            if is_gzip && !bytes.is_empty() { self.decompress(&bytes, limit, &mut reservation).await? } else { bytes };
        Ok(Received { bytes, _reservation: reservation.charge })
    }

    /// Receives a body without decompressing it, and reserves memory for it in `reservation`.
    async fn receive_encoded(
        &self,
        body: &mut Incoming,
        limit: BodyLimit,
        reservation: &mut Reservation<'_>,
    ) -> Result<Bytes, HttpError> {
        let declared = body.size_hint().lower();
        if declared > limit.bytes as u64 {
            return Err(limit.exceeded());
        }
        self.reserve(reservation, declared as usize).await?;

        let mut first = Bytes::new();
        let mut more = BytesMut::new();
        let mut pace = Pace::new(RECEIVED_AT_ONCE);
        let began = Instant::now();
        loop {
            pace.maybe_yield().await;
            let received = first.len() + more.len();
            let earned = Duration::from_secs((received / BYTES_PER_SECOND_MIN) as u64);
            let until = (began + STALL_MAX + earned).min(Instant::now() + STALL_MAX);
            let frame = match timeout_at(until, body.frame()).await {
                Ok(Some(Ok(frame))) => frame,
                Ok(None) => break,
                Ok(Some(Err(cause))) => return Err(HttpError::usage(format!("the body ended early: {cause}"))),
                Err(_) => {
                    let message = format!(
                        "the body arrived too slowly: less than {} KiB/s, or nothing for {} s",
                        BYTES_PER_SECOND_MIN >> 10,
                        STALL_MAX.as_secs()
                    );
                    return Err(Failure::refused(ErrorCode::Timeout, message).into());
                }
            };

            let Ok(data) = frame.into_data() else { continue };
            let received = first.len() + more.len() + data.len();
            if received > limit.bytes {
                return Err(limit.exceeded());
            }
            self.reserve(reservation, received).await?;

            // Most request bodies arrive in a single chunk, which can be used without copying.
            if first.is_empty() && more.is_empty() {
                first = data;
            } else {
                pace.add(data.len());
                more.reserve((declared as usize).saturating_sub(more.len()));
                make_room(&mut more, received, limit);
                more.extend_from_slice(&std::mem::take(&mut first));
                more.extend_from_slice(&data);
            }
        }
        Ok(if more.is_empty() { first } else { more.freeze() })
    }

    /// Decompresses all members of a gzip body, up to `limit` bytes in total.
    async fn decompress(
        &self,
        compressed: &[u8],
        limit: BodyLimit,
        reservation: &mut Reservation<'_>,
    ) -> Result<Bytes, HttpError> {
        let mut out = BytesMut::new();
        let mut piece = vec![0; DECOMPRESSED_AT_ONCE];
        let mut rest = compressed;
        while !rest.is_empty() {
            let mut member = GzDecoder::new(rest);
            loop {
                let read = member.read(&mut piece);
                let read =
                    read.map_err(|cause| HttpError::usage(format!("the body is not complete, valid gzip: {cause}")))?;
                if read == 0 {
                    break;
                }

                if out.len() + read > limit.bytes {
                    return Err(limit.exceeded());
                }
                self.reserve(reservation, compressed.len() + out.len() + read).await?;
                let len = out.len() + read;
                make_room(&mut out, len, limit);
                out.extend_from_slice(&piece[..read]);
                // Yields, so that a long decompression does not stall the other requests on this
                // thread.
                yield_now().await;
            }
            rest = member.into_inner();
            yield_now().await;
        }
        Ok(out.freeze())
    }

    /// Grows `reservation` to cover `bytes`, waiting for free memory if necessary.
    async fn reserve(&self, reservation: &mut Reservation<'_>, bytes: usize) -> Result<(), HttpError> {
        let reserved = reservation.charge.as_ref().map_or(0, BudgetCharge::amount);
        let missing = bytes.next_multiple_of(UNIT_BYTES).saturating_sub(reserved);
        if missing == 0 {
            return Ok(());
        }
        match (timeout(STALL_MAX, self.0.charge(reservation.caller, missing)).await, &mut reservation.charge) {
            (Ok(Some(more)), Some(charge)) => charge.merge(more),
            (Ok(Some(more)), None) => reservation.charge = Some(more),
            _ => return Err(HttpError::too_many("the node's memory for request bodies is in use; try again soon", 1)),
        }
        Ok(())
    }
}

/// Gives a large `body` that outgrows its buffer room for its whole `limit`, because growing again
/// would copy it in one step. Room that is never written takes no memory.
fn make_room(body: &mut BytesMut, len: usize, limit: BodyLimit) {
    if len > body.capacity().max(COPIED_BYTES_MAX) {
        body.reserve(limit.bytes - body.len());
    }
}

/// Whether `Content-Encoding` is gzip. Any other encoding is an error.
fn is_gzip(parts: &Parts) -> Result<bool, HttpError> {
    let values = parts.headers.get_all(CONTENT_ENCODING).iter().map(|value| value.to_str().unwrap_or("?"));
    let names = values.flat_map(|value| value.split(',')).map(|name| name.trim().to_ascii_lowercase());
    let names = names.filter(|name| !name.is_empty() && name != "identity").collect::<Vec<_>>().join(", ");
    match names.as_str() {
        "" => Ok(false),
        "gzip" | "x-gzip" => Ok(true),
        _ => {
            let message = format!("the Content-Encoding {names:?} is not supported; use gzip or none");
            let error = HttpError::usage(message).status(StatusCode::UNSUPPORTED_MEDIA_TYPE);
            Err(error.with_headers([(ACCEPT_ENCODING, HeaderValue::from_static("gzip"))]))
        }
    }
}

/// Number of bytes of a request body that are received before the task yields to other tasks.
const RECEIVED_AT_ONCE: usize = 256 << 10;
/// The largest body that is copied when its buffer grows.
const COPIED_BYTES_MAX: usize = 1 << 20;
/// Number of bytes of a request body that are decompressed before the task yields to other tasks.
const DECOMPRESSED_AT_ONCE: usize = 64 << 10;
/// Memory for request bodies is reserved in units of this size.
const UNIT_BYTES: usize = 4 << 10;
/// A request fails if its body stalls for this long, or if it waits this long for memory.
const STALL_MAX: Duration = Duration::from_secs(10);
/// Minimum upload rate of a request body (512 kbit/s). It is enforced after a grace period of
/// [`STALL_MAX`].
const BYTES_PER_SECOND_MIN: usize = 64 << 10;
