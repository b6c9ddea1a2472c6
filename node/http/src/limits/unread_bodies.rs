//! Bounds the memory of request bodies that HTTP/2 has buffered and that no handler has read yet.
//!
//! A request that waits for memory does not read its body. If its unread bytes used up the
//! connection's flow-control window, the other requests would receive no data. So the connection's
//! window is as large as the windows of all streams together, and does not bound memory. Instead,
//! each new request reserves as much memory as its stream may buffer, before the request first
//! waits. If that memory is not available, the request is refused.

use std::sync::{Arc, Mutex};

use graven_net::lock::lock;
use graven_node::handle::{Budget, BudgetCharge};
use hyper::Version;
use hyper::body::{Body as _, Incoming};
use hyper::header::AUTHORIZATION;
use hyper::http::request::Parts;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::access::tokens::digest_of;
use crate::connections::Peer;
use crate::errors::HttpError;

/// The receive window of one stream, which allows 50 MB/s at a round trip of 20 ms.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// Bytes of unread request bodies that each connection may buffer outside the shared budget, so
/// that other connections cannot starve its small requests.
const OWN_BYTES: usize = 128 << 10;

/// The memory for unread bodies that all connections share.
#[derive(Debug)]
pub(crate) struct UnreadBodies(Budget);

/// The memory for unread bodies that one connection has to itself.
#[derive(Debug)]
pub(crate) struct Allowance(Arc<Semaphore>);

impl Default for Allowance {
    fn default() -> Allowance {
        Allowance(Arc::new(Semaphore::new(OWN_BYTES)))
    }
}

/// The memory reserved for a request's unread body. It is stored in the request's `extensions`.
#[derive(Debug, Clone)]
struct SetAside(Arc<Mutex<Option<Memory>>>);

#[derive(Debug)]
#[expect(dead_code, reason = "kept for their drop")]
enum Memory {
    Own(OwnedSemaphorePermit),
    Shared(BudgetCharge),
}

impl UnreadBodies {
    /// Creates a memory budget of four times `queue_bytes`. One caller may use three quarters of
    /// it. By default, that is enough for 192 HTTP/2 streams with full receive windows.
    pub(crate) fn new(queue_bytes: usize) -> UnreadBodies {
        UnreadBodies(Budget::new(queue_bytes.saturating_mul(4).max(16 * STREAM_WINDOW_BYTES as usize)))
    }

    /// Sets aside memory for the unread body of a new request, until [`release`].
    pub(crate) fn admit(&self, peer: &Peer, parts: &mut Parts, body: &Incoming) -> Result<(), HttpError> {
        if parts.version != Version::HTTP_2 || body.is_end_stream() {
            return Ok(());
        }
        let declared = body.size_hint().upper().and_then(|bytes| u32::try_from(bytes).ok());
        let bytes = declared.unwrap_or(u32::MAX).min(STREAM_WINDOW_BYTES);

        let own = Arc::clone(&peer.unread.0).try_acquire_many_owned(bytes).ok().map(Memory::Own);
        let memory =
            own.or_else(|| self.0.try_charge(&claimed_caller(peer, parts), bytes as usize).map(Memory::Shared));
        if memory.is_none() {
            return Err(HttpError::too_many("too many uploads are waiting over HTTP/2; try again soon", 1));
        }
        parts.extensions.insert(SetAside(Arc::new(Mutex::new(memory))));
        Ok(())
    }
}

/// Returns the memory that a request has set aside, once it has read its body or will discard it.
pub(crate) fn release(parts: &Parts) {
    if let Some(SetAside(memory)) = parts.extensions.get() {
        *lock(memory) = None;
    }
}

/// Returns the caller name to which a request's memory is charged. The request's token is not
/// verified yet. That is safe: a request with a wrong token is refused at once, which frees its
/// memory.
fn claimed_caller(peer: &Peer, parts: &Parts) -> Arc<str> {
    match (parts.headers.get(AUTHORIZATION).and_then(|header| digest_of(header).ok()), &peer.certificate) {
        (Some(digest), _) => format!("{digest:x?}").into(),
        (None, Some(certificate)) => certificate.identity.uri().into(),
        (None, None) => "".into(),
    }
}
