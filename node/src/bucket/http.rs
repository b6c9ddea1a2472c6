//! The transport of the S3 client: hyper-util's pool of HTTP/1.1 connections, with limits on time
//! and size. It follows no redirects and uses no proxy.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use graven_net::lock::lock;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, HeaderValue};
use hyper::{Method, Response};
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::{self, connect};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use rustls::CertificateError;
use rustls::pki_types::CertificateDer;
use tokio::time::{sleep, timeout};

use super::credentials::read_secret;
use super::failure::{element, note_answer};

/// Timeout for connecting to a host. It is divided among the host's IP addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A GET request that receives less than `BRISK_BYTES` in this time is hedged: it is sent again on
/// another connection.
const REPEAT_AFTER: Duration = Duration::from_secs(3);
const BRISK_BYTES: usize = 768 << 10;
/// The longest wait for a response's headers, and then for each `TRICKLE_BYTES` of its body.
const SILENCE_MAX: Duration = Duration::from_secs(15);
const TRICKLE_BYTES: usize = 64 << 10;
/// The slowest upload rate that is tolerated. A request's timeout grows by the time that its body
/// takes at this rate.
const UPLOAD_BYTES_PER_SECOND_MIN: usize = 256 << 10;
/// Maximum size of a response body. It is larger than any object that graven stores.
const BODY_BYTES_MAX: usize = 1 << 30;
/// Maximum number of idle connections per host.
const IDLE_MAX: usize = 32;
/// How long a connection may stay idle. AWS closes idle connections after 20 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, Clone)]
struct Pool {
    client: legacy::Client<HttpsConnector<connect::HttpConnector<Resolver>>, HttpRequestBody>,
    /// The first error in reading the root certificates. It matters only if a server is not
    /// trusted.
    unreadable_roots: Option<String>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Connector {
    /// The connection pool, created lazily. It is recreated after a server's certificate was
    /// refused, so that updated root certificates take effect without a restart.
    pool: Arc<Mutex<Option<Pool>>>,
    /// The file with the value of each request's `Authorization` header.
    token_file: Option<PathBuf>,
}

/// The DNS resolver that the rest of the node uses too. If the name server is slow or fails, the
/// resolver returns its last result for the name.
#[derive(Debug, Clone, Copy)]
struct Resolver;

impl tower_service::Service<Name> for Resolver {
    type Response = std::vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        // The connector replaces port 0 with that of the URL.
        let address = format!("{name}:0");
        Box::pin(
            async move { graven_net::resolve::lookup(&address).await.map(Vec::into_iter).map_err(io::Error::other) },
        )
    }
}

/// The number of bytes that a request has received of its answer's body.
#[derive(Default)]
struct Received(AtomicUsize);

impl Received {
    fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Measures the bytes received in each `period`. Returns after the first period in which that
    /// count is below `bytes`.
    async fn until_slower_than(&self, bytes: usize, period: Duration) {
        loop {
            let before = self.bytes();
            sleep(period).await;
            if self.bytes() - before < bytes {
                return;
            }
        }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Connector {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // Google Cloud Storage requires the header even for a copy, which has no body.
        if request.method() == Method::PUT {
            let length = request.body().content_length();
            request.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
        }

        self.exchange(&mut request).await.map_err(|cause| {
            // The error shows only the URL's scheme and host, because the query may contain a
            // token.
            let scheme = request.uri().scheme_str().unwrap_or("");
            let host = request.uri().authority().map_or("", |authority| authority.as_str());
            // `object_store` always retries errors of the kind `Request`. That is safe, because all
            // requests are idempotent.
            HttpError::new(HttpErrorKind::Request, io::Error::other(format!("{scheme}://{host}: {cause}")))
        })
    }
}

impl Connector {
    /// A connector that authorizes its requests with the token in `file`.
    pub(super) fn with_token_file(file: PathBuf) -> Connector {
        Connector { token_file: Some(file), ..Connector::default() }
    }

    async fn exchange(&self, request: &mut HttpRequest) -> io::Result<HttpResponse> {
        if let Some(file) = &self.token_file {
            let unreadable = |cause| io::Error::other(format!("the token file cannot be read: {cause}"));
            let token = HeaderValue::from_str(read_secret(file).await.map_err(unreadable)?.trim());
            let token = token.map_err(|_| io::Error::other("the token file has an invalid character"))?;
            request.headers_mut().insert(AUTHORIZATION, token);
        }
        let answer = self.race(request).await?;
        note_answer(&answer, request.headers());

        let (head, body) = answer.into_parts();
        if !head.status.is_success() {
            // Drop an error's body, because it may quote credentials and `object_store` would log
            // it.
            return Ok(HttpResponse::from_parts(head, Bytes::new().into()));
        }
        if request.uri().query().is_some_and(|query| query.contains("list-type=2")) {
            check_listing(&String::from_utf8_lossy(&body))?;
        }
        Ok(HttpResponse::from_parts(head, body.into()))
    }

    /// Sends a request. If the response to a GET is slow to begin or to arrive, sends the request a
    /// second time and returns whichever response is complete first.
    async fn race(&self, request: &HttpRequest) -> io::Result<Response<Bytes>> {
        let received = Received::default();
        tokio::select! {
            answer = self.send(request, &received) => answer,
            Some(answer) = self.repeat_if_slow(request, &received), if request.method() == Method::GET => Ok(answer),
        }
    }

    /// Sends `request` again once the original attempt, whose progress is in `first`, is slow.
    /// Cancels the new attempt unless it is at least twice as fast, because on a slow link it would
    /// only take half of the bandwidth from the original.
    async fn repeat_if_slow(&self, request: &HttpRequest, first: &Received) -> Option<Response<Bytes>> {
        first.until_slower_than(BRISK_BYTES, REPEAT_AFTER).await;

        let second = Received::default();
        let first_before = first.bytes();
        let is_no_faster = async {
            sleep(REPEAT_AFTER).await;
            second.bytes() < 2 * (first.bytes() - first_before)
        };
        tokio::select! {
            answer = self.send(request, &second) => answer.ok(),
            true = is_no_faster => None,
        }
    }

    /// Sends a request once, and reads its whole answer.
    async fn send(&self, request: &HttpRequest, received: &Received) -> io::Result<Response<Bytes>> {
        let upload = Duration::from_secs((request.body().content_length() / UPLOAD_BYTES_PER_SECOND_MIN) as u64);
        let pool = self.pool()?;
        let answer = within(SILENCE_MAX + upload, pool.client.request(request.clone())).await?;
        let (head, body) = answer.map_err(|error| self.on_failure(&pool, &error))?.into_parts();

        tokio::select! {
            body = collect(body, received) => Ok(Response::from_parts(head, body?)),
            () = received.until_slower_than(TRICKLE_BYTES, SILENCE_MAX) => Err(io::Error::other(format!(
                "the answer has stalled: less than {} KiB in {} s",
                TRICKLE_BYTES >> 10,
                SILENCE_MAX.as_secs()
            ))),
        }
    }

    fn on_failure(&self, pool: &Pool, error: &legacy::Error) -> io::Error {
        let mut cause: &(dyn std::error::Error + 'static) = error;
        while let Some(inner) = inner_error(cause) {
            cause = inner;
        }

        let Some(rustls::Error::InvalidCertificate(flaw)) = cause.downcast_ref() else {
            return io::Error::other(cause.to_string());
        };
        *self.lock() = None;

        let advice = match (flaw, &pool.unreadable_roots) {
            (CertificateError::UnknownIssuer, Some(why)) => &format!("; the root certificates are unreadable: {why}"),
            (CertificateError::UnknownIssuer, None) => "; install ca-certificates, or set SSL_CERT_FILE",
            // rustls reports `Other` if a server presents a CA certificate as its own.
            (CertificateError::Other(_), _) => {
                "; a self-signed certificate of a server needs basicConstraints=CA:FALSE"
            }
            _ => "",
        };
        io::Error::other(format!("{cause}{advice}"))
    }

    fn pool(&self) -> io::Result<Pool> {
        let mut pool = self.lock();
        if let Some(pool) = &*pool {
            return Ok(pool.clone());
        }

        let mut tcp = connect::HttpConnector::new_with_resolver(Resolver);
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));

        let roots = rustls_native_certs::load_native_certs();
        let unreadable_roots = roots.errors.first().map(ToString::to_string);

        let client = legacy::Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(IDLE_MAX)
            .build(HttpsConnector::from((tcp, tls_config(roots.certs)?)));
        Ok(pool.insert(Pool { client, unreadable_roots }).clone())
    }

    fn lock(&self) -> MutexGuard<'_, Option<Pool>> {
        lock(&self.pool)
    }
}

/// The error that `error` wraps. An [`io::Error`] is a special case, because its `source` skips the
/// wrapped error and returns that error's source.
fn inner_error<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a (dyn std::error::Error + 'static)> {
    match error.downcast_ref::<io::Error>() {
        Some(error) => Some(error.get_ref()?),
        None => error.source(),
    }
}

fn tls_config(trusted: Vec<CertificateDer<'static>>) -> io::Result<rustls::ClientConfig> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(trusted);

    let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

pub(super) async fn within<T>(limit: Duration, future: impl Future<Output = T>) -> io::Result<T> {
    timeout(limit, future).await.map_err(|_| io::Error::other(format!("no answer within {} s", limit.as_secs())))
}

async fn collect(mut body: Incoming, received: &Received) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(body.size_hint().lower().min(128 << 20) as usize);
    while let Some(frame) = body.frame().await {
        if let Some(data) = frame.map_err(io::Error::other)?.data_ref() {
            bytes.extend_from_slice(data);
            received.0.store(bytes.len(), Ordering::Relaxed);
        }
        if bytes.len() > BODY_BYTES_MAX {
            return Err(io::Error::other("the answer is too large"));
        }
    }
    Ok(bytes.into())
}

/// Fails if a page of a listing is truncated but has no continuation token. `object_store` would
/// mistake such a page for the last one.
fn check_listing(xml: &str) -> io::Result<()> {
    if element(xml, "IsTruncated").as_deref() == Some("true") && element(xml, "NextContinuationToken").is_none() {
        let why = "the listing is truncated, but has no continuation token; the server must support ListObjectsV2";
        return Err(io::Error::other(why));
    }
    Ok(())
}
