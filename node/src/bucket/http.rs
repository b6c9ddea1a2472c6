//! The HTTP/1.1 transport of the S3 client. It follows no redirects and uses no proxy.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::Uri;
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderValue};
use hyper_util::rt::TokioIo;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpService,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest wait for an answer, and for each further part of it.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// An upload gets one more second for each this many bytes.
const UPLOAD_BYTES_PER_SECOND_MIN: usize = 256 << 10;
/// No object is this large.
const BODY_BYTES_MAX: usize = 1 << 30;
/// The number of idle connections, and their age. AWS closes them after 20 seconds.
const IDLE_MAX: usize = 32;
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// The root certificates of Debian, Red Hat, SUSE, and of Alpine, BSD and macOS.
const ROOTS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// A pool of connections.
#[derive(Clone, Default)]
pub(super) struct Connector(Arc<Pool>);

#[derive(Default)]
struct Pool {
    idle: Mutex<Vec<Idle>>,
    tls: OnceLock<TlsConnector>,
}

struct Idle {
    origin: String,
    sender: Sender,
    since: Instant,
}

type Sender = SendRequest<HttpRequestBody>;

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

impl std::fmt::Debug for Connector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Connector")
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
        let uri = request.uri().clone();
        let host = uri.authority().map_or("", |it| it.as_str());
        let origin = format!("{}://{host}", uri.scheme_str().unwrap_or(""));
        // Names only the origin, because a query may contain a token.
        let failed = |kind, cause: io::Error| HttpError::new(kind, io::Error::other(format!("{origin}: {cause}")));
        let mut sender = match self.take_idle(&origin) {
            Some(sender) => sender,
            None => (within(CONNECT_TIMEOUT, self.dial(&uri)).await.and_then(|it| it))
                .map_err(|cause| failed(HttpErrorKind::Connect, cause))?,
        };
        if let Ok(host) = HeaderValue::from_str(host) {
            request.headers_mut().entry(HOST).or_insert(host);
        }
        *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        let upload = Duration::from_secs((request.body().content_length() / UPLOAD_BYTES_PER_SECOND_MIN) as u64);
        let exchange = async {
            let sent = async { sender.ready().await.map(|()| sender.send_request(request))?.await };
            let (head, body) = within(SILENCE_MAX + upload, sent).await?.map_err(io::Error::other)?.into_parts();
            Ok((head, collect(body).await?))
        };
        // All requests are idempotent, and this kind is always retried.
        let (head, body) = exchange.await.map_err(|cause| failed(HttpErrorKind::Request, cause))?;
        let mut idle = self.idle();
        if idle.len() < IDLE_MAX {
            idle.push(Idle { origin, sender, since: Instant::now() });
        }
        let body = if head.status.is_success() { body } else { error_code(&body) };
        Ok(HttpResponse::from_parts(head, body.into()))
    }
}

impl Connector {
    fn take_idle(&self, origin: &str) -> Option<Sender> {
        let mut idle = self.idle();
        idle.retain(|it| !it.sender.is_closed() && it.since.elapsed() < IDLE_TIMEOUT);
        let at = idle.iter().rposition(|it| it.origin == origin)?;
        Some(idle.remove(at).sender)
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.0.idle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn dial(&self, uri: &Uri) -> io::Result<Sender> {
        let (host, is_plain) = (uri.host().unwrap_or("").trim_matches(['[', ']']), uri.scheme_str() == Some("http"));
        let tcp = TcpStream::connect((host, uri.port_u16().unwrap_or(if is_plain { 80 } else { 443 }))).await?;
        tcp.set_nodelay(true)?;
        let transport: Box<dyn Transport> = if is_plain {
            Box::new(tcp)
        } else {
            let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
            Box::new(self.tls()?.connect(name, tcp).await?)
        };
        let (sender, connection) = http1::handshake(TokioIo::new(transport)).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(sender)
    }

    fn tls(&self) -> io::Result<&TlsConnector> {
        if let Some(tls) = self.0.tls.get() {
            return Ok(tls);
        }
        let mut roots = rustls::RootCertStore::empty();
        let files = std::env::var("SSL_CERT_FILE").map_or(ROOTS.map(str::to_owned).to_vec(), |file| vec![file]);
        if let Some(certificates) = files.iter().find_map(|file| CertificateDer::pem_file_iter(file).ok()) {
            roots.add_parsable_certificates(certificates.map_while(Result::ok));
        }
        if roots.is_empty() {
            return Err(io::Error::other("no root certificates; install ca-certificates, or set SSL_CERT_FILE"));
        }
        let config = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let config = config.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        Ok(self.0.tls.get_or_init(|| Arc::new(config.with_root_certificates(roots).with_no_client_auth()).into()))
    }
}

async fn within<T>(limit: Duration, future: impl Future<Output = T>) -> io::Result<T> {
    timeout(limit, future).await.map_err(|_| io::Error::other(format!("no answer within {} s", limit.as_secs())))
}

async fn collect(mut body: Incoming) -> io::Result<Bytes> {
    let mut bytes = Vec::with_capacity(body.size_hint().lower().min(128 << 20) as usize);
    while let Some(frame) = within(SILENCE_MAX, body.frame()).await? {
        if let Some(data) = frame.map_err(io::Error::other)?.data_ref() {
            bytes.extend_from_slice(data);
        }
        if bytes.len() > BODY_BYTES_MAX {
            return Err(io::Error::other("the answer is too large"));
        }
    }
    Ok(bytes.into())
}

/// The `Code` of an error's body. The rest may repeat the key's id and the session's token.
fn error_code(body: &[u8]) -> Bytes {
    let text = String::from_utf8_lossy(body);
    let code = text.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<')).map(|(code, _)| code);
    let code = code.filter(|code| code.len() <= 64 && code.bytes().all(|it| it.is_ascii_alphanumeric()));
    code.unwrap_or("").to_owned().into()
}
