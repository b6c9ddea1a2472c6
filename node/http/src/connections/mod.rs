//! Accepts and serves HTTP connections.
//!
//! Beyond the limit `http.connections` there are a few reserved connections, on which health
//! checks, metrics and renewals of sessions are served. Otherwise monitoring would report a node
//! with many callers as dead, and clients would lose the locks that they hold.
//!
//! A connection is closed before the port's or the client's certificate expires: see [`Drain`].

pub(crate) mod stall_guard;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::TcpListener;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::StreamExt as _;
use graven_net::server::{Credential, Failure, Origin};
use graven_net::tls::{Drain, Port, UnixTime, Verified, lapsed};
use graven_net::{open_files, task};
use graven_node::config::HttpSection;
use graven_node::handle::{BudgetCharge, is_refusal, keep_reloading};
use http_body_util::{BodyExt as _, BodyStream, StreamBody};
use hyper::body::Body as _;
use hyper::header::{AUTHORIZATION, CONNECTION, HeaderMap, HeaderValue};
use hyper::service::service_fn;
use hyper::{Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tracing::{debug, info, warn};

use self::stall_guard::{StallGuard, Unfinished};
use super::body::{Body, keeping};
use super::{HttpPort, events, routes};
use crate::access::tokens::digest_of;
use crate::limits::unread_bodies::{Allowance, STREAM_WINDOW_BYTES};

#[derive(Debug, Default)]
pub(crate) struct Peer {
    pub(crate) certificate: Option<Verified>,
    /// The answer to the caller's requests, if `limits.plain_owner_only` keeps its user out.
    pub(crate) refusal: Option<Failure>,
    /// Whether the connection was accepted beyond the limit `http.connections`. See `caller_limits`
    /// for what it then serves.
    pub(crate) is_beyond_limit: bool,
    /// The connection's slot in the per-caller limit on connections. It is charged to the first
    /// caller that sends a request on the connection.
    pub(crate) charge: OnceLock<BudgetCharge>,
    /// Notified to close the connection, if its client reads responses too slowly.
    pub(crate) eviction: Arc<Notify>,
    pub(crate) unread: Allowance,
    unfinished: Unfinished,
    /// The client's address and credential, for the audit log. If a request has an access token,
    /// the token's digest is used instead of this credential.
    origin: Option<Origin>,
}

/// Accepts connections until the port is stopped. Requests in flight then get [`SHUTDOWN_GRACE`] to
/// finish.
pub(crate) async fn accept(listener: TcpListener, port: Arc<HttpPort>, mut stop: watch::Receiver<bool>) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(cause) => return warn!("cannot use the HTTP port: {cause}"),
    };
    if let Ok(address) = listener.local_addr() {
        info!(%address, plain = port.config.plain, "HTTP port open");
    }

    task::spawn(reload_until_started(Arc::clone(&port)));

    let limit = connections_max(&port.config);
    let connections = Arc::new(Semaphore::new(limit));
    let mut reserved = VecDeque::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            // This wait also ends, with an error, if the `HttpServer` that holds the sender was
            // dropped.
            _ = stop.wait_for(|stop| *stop) => break,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(cause) => {
                // Accepting usually fails because the process has reached its limit of open files.
                debug!("cannot accept an HTTP connection: {cause}");
                tokio::time::sleep(ACCEPT_RETRY).await;
                continue;
            }
        };

        let permit = Arc::clone(&connections).try_acquire_owned().ok().filter(|_| !open_files::is_reserved(&stream));
        let is_beyond_limit = permit.is_none();
        let _ = stream.set_nodelay(true);
        let peer = Peer { is_beyond_limit, origin: Some(Origin::new(Credential::None, address)), ..Peer::default() };
        let serving = task::spawn(serve(Arc::clone(&port), stream, peer, permit, stop.clone()));

        if is_beyond_limit {
            reserved.push_back(serving);
            make_room(&mut reserved).await;
        }
    }

    drop(listener);
    port.live.stop();
    let all = u32::try_from(limit).unwrap_or(u32::MAX);
    let _ = timeout(SHUTDOWN_GRACE, connections.acquire_many(all)).await;
}

/// Reloads the port's certificate files while the node is starting. Afterwards the node reloads
/// them itself.
async fn reload_until_started(port: Arc<HttpPort>) {
    let Some(tls) = port.tls.clone() else { return };
    tokio::select! {
        _ = port.node.wait() => {}
        _ = keep_reloading(tls) => {}
    }
}

/// `http.connections`, or less if the other ports would otherwise have too few file descriptors.
pub(crate) fn connections_max(config: &HttpSection) -> usize {
    config.connections.min(usize::try_from(open_files::http_max(open_files::limit())).unwrap_or(usize::MAX))
}

/// Closes the oldest connection in `reserved` if there are more than `RESERVED_CONNECTIONS`. These
/// are the extra connections that are accepted beyond `http.connections`. If they stayed open, idle
/// connections could keep health checks out.
async fn make_room(reserved: &mut VecDeque<task::JoinHandle<()>>) {
    reserved.retain(|serving| !serving.is_finished());
    if reserved.len() > RESERVED_CONNECTIONS
        && let Some(mut oldest) = reserved.pop_front()
        && timeout(EVICTION_GRACE, &mut oldest).await.is_err()
    {
        oldest.abort();
    }
}

/// Serves one connection, from its TLS handshake on.
async fn serve(
    port: Arc<HttpPort>,
    stream: TcpStream,
    mut peer: Peer,
    _permit: Option<OwnedSemaphorePermit>,
    stop: watch::Receiver<bool>,
) {
    peer.refusal = port.owner_only.as_ref().and_then(|owner_only| owner_only.check(&stream).err());
    let stream = StallGuard::new(stream, Arc::clone(&peer.unfinished));
    let Some(tls) = port.tls() else { return serve_http(port, stream, peer, Drain::NEVER, stop).await };
    let presented = match tls.port_tls(Port::Http) {
        Ok(presented) => presented,
        Err(cause) => return warn!("cannot use the certificate for HTTPS: {cause}"),
    };

    let stream = match timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(presented.config.clone()).accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(cause)) => {
            if let Some(origin) = peer.origin {
                tls.log_failed_handshake("HTTP", origin.address.into(), &cause);
                if is_refusal(&cause) && !tls.has_own_chain(Port::Http) {
                    tls.note_refusal(origin.address.0);
                }
            }
            return debug!("TLS handshake failed: {cause}");
        }
        Err(_) => return,
    };

    let (_, connection) = stream.get_ref();
    let chain = connection.peer_certificates().map(<[_]>::to_vec);
    peer.certificate = chain.as_ref().and_then(|chain| Verified::of_chain(chain).ok());
    let leaf = chain.as_ref().and_then(|chain| chain.first()).map(|leaf| &leaf[..]);
    peer.origin = peer.origin.map(|origin| Origin::of_certificate(leaf, origin.address.into()));
    let drain = presented.drain(chain.as_ref().map(|chain| tls.current().not_after_of(chain)));
    let host = peer.origin.map(|origin| origin.address.0);

    // Wait for the node to start, and use the node's TLS identity. That identity picks up renewed
    // certificates, unlike the identity that the HTTP port loaded at its own start.
    let lapse = async {
        let tls = port.node.wait().await.tls();
        let trusted = chain.map(|chain| match host {
            Some(host) => tls.trust_from(host, &chain),
            None => tls.trust_chain(&chain),
        });
        lapsed(trusted.as_ref()).await
    };
    tokio::select! {
        () = serve_http(Arc::clone(&port), stream, peer, drain, stop) => {}
        _ = lapse => {}
        () = drain.ends.passed() => {}
    }
}

async fn serve_http<S>(port: Arc<HttpPort>, stream: S, peer: Peer, drain: Drain, mut stop: watch::Receiver<bool>)
where
    S: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let peer = Arc::new(peer);
    let requests = Arc::new(Requests::default());
    let service = service_fn(|request| {
        let port = Arc::clone(&port);
        let peer = Arc::clone(&peer);
        let requests = Arc::clone(&requests);
        async move {
            let active = ActiveRequest::begin(requests);
            let version = request.version();
            let origin = origin_of(&port, &peer, request.headers());
            let response = Origin::scope(origin, routes::answer(&port, &peer, request)).await;
            let mut response = draining(response, version, drain);
            if version == Version::HTTP_10 && response.body().size_hint().exact().is_none() {
                response = response.map(|body| ends_with_connection(body, Arc::clone(&peer.unfinished)));
            }
            Ok::<_, Infallible>(response.map(|body| keeping(body, active)))
        }
    });

    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(BUFFER_BYTES);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(HTTP2_STREAMS)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size((HTTP2_STREAMS + 1) * STREAM_WINDOW_BYTES)
        .max_header_list_size(HEADER_BYTES)
        .max_send_buf_size(BUFFER_BYTES)
        .keep_alive_interval(IDLE_TIMEOUT)
        .keep_alive_timeout(HANDSHAKE_TIMEOUT);
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);

    let authority_changed = async { port.node.wait().await.tls().authority_changed().await };
    let presents_node = port.tls().is_some_and(|tls| !tls.has_own_chain(Port::Http));
    let should_close = async {
        tokio::select! {
            () = authority_changed, if presents_node => {}
            _ = stop.wait_for(|stop| *stop) => {}
            () = requests.idle() => {}
        }
    };
    tokio::pin!(should_close);

    // Shortly before a certificate expires, at `drain.closes`, the connection stops taking new
    // requests. Requests in flight may continue until `drain.ends`.
    let mut takes_requests = true;
    let ended = loop {
        tokio::select! {
            ended = connection.as_mut() => break ended,
            () = peer.eviction.notified() => return debug!("closed an HTTP connection that reads too slowly"),
            () = drain.closes.passed(), if takes_requests => {
                takes_requests = false;
                connection.as_mut().graceful_shutdown();
            }
            () = &mut should_close => {
                connection.as_mut().graceful_shutdown();
                break timeout(SHUTDOWN_GRACE, connection).await.unwrap_or(Ok(()));
            }
        }
    };
    if let Err(cause) = ended {
        debug!("HTTP connection ended: {cause}");
    }
}

/// Adapts a response so that its connection can close before a certificate expires. An event stream
/// ends at `drain.closes`, and the client resumes it. After `drain.begins`, an HTTP/1 response gets
/// `Connection: close`, because an unannounced close could race with the client's next request.
fn draining(mut response: Response<Body>, version: Version, drain: Drain) -> Response<Body> {
    if drain == Drain::NEVER {
        return response;
    }
    if version < Version::HTTP_2 && UnixTime::now() > drain.begins {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    let is_open_ended = events::has_events(&response) && response.body().size_hint().exact().is_none();
    if is_open_ended { events::cut_off(response, drain.closes.passed()) } else { response }
}

fn origin_of(port: &HttpPort, peer: &Peer, headers: &HeaderMap) -> Option<Origin> {
    let origin = peer.origin?;
    let token = headers.get(AUTHORIZATION).filter(|_| !port.config.plain).and_then(|header| digest_of(header).ok());
    Some(Origin { credential: token.map_or(origin.credential, Credential::Token), ..origin })
}

/// Wraps `body` so that the flag `unfinished` is set until all of the body has been handed to the
/// connection. While the flag is set, the connection is closed with a TCP reset, which tells an
/// HTTP/1.0 client that the body is truncated.
fn ends_with_connection(body: Body, unfinished: Unfinished) -> Body {
    unfinished.store(true, Ordering::Release);
    let finish = futures_util::stream::once(async move { unfinished.store(false, Ordering::Release) });
    StreamBody::new(BodyStream::new(body).chain(finish.filter_map(async |()| None))).boxed_unsync()
}

/// Counts the requests begun and ended on a connection, to detect when the connection is idle. The
/// idle check polls the counters, so that a request costs no wake-up.
#[derive(Default)]
struct Requests {
    begun: AtomicUsize,
    ended: AtomicUsize,
}

impl Requests {
    /// Resolves after [`IDLE_TIMEOUT`] without a request.
    async fn idle(&self) {
        loop {
            let begun = self.begun.load(Ordering::Acquire);
            tokio::time::sleep(IDLE_TIMEOUT).await;
            if self.begun.load(Ordering::Acquire) == begun && self.ended.load(Ordering::Acquire) == begun {
                return;
            }
        }
    }
}

/// A guard that counts one request as active until the guard is dropped.
struct ActiveRequest(Arc<Requests>);

impl ActiveRequest {
    fn begin(requests: Arc<Requests>) -> ActiveRequest {
        requests.begun.fetch_add(1, Ordering::AcqRel);
        ActiveRequest(requests)
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::AcqRel);
    }
}

/// Number of extra connections accepted beyond `http.connections`, for health checks, metrics and
/// session renewals.
const RESERVED_CONNECTIONS: usize = 64;
/// When all `RESERVED_CONNECTIONS` are in use, the oldest gets this much more time before it is
/// closed to make room. The delay lets each of these connections last long enough for one response.
const EVICTION_GRACE: Duration = Duration::from_millis(2);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// Time limit for a TLS handshake, and for the answer to an HTTP/2 ping.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle timeout of a connection, and time limit for receiving the headers of a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long requests in flight may continue after the HTTP port begins to shut down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// Size of an HTTP connection's read buffer and of its write buffer. A request's headers must fit
/// into the read buffer.
const BUFFER_BYTES: usize = 64 << 10;
/// Leaves room for the `offsets` of 1,024 partitions, which take up to 23 KiB.
const HEADER_BYTES: u32 = 32 << 10;
const HTTP2_STREAMS: u32 = 128;
