//! The certificate and key of a node or client: loaded from files, replaced at run time, and used
//! in rustls configurations.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::{fmt, fs, io};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::{self, PemObject};
use rustls::server::NoServerSessionStorage;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::sync::watch;

use super::chain::{self, Chain, ChainError};
use super::format::{other_format, separate_sections};
use super::identity::dates;
use super::reload::{FileContents, read_all};
use super::{ClientIdentity, Dates, Identity, IdentityError, NodeIdentity, UnixTime, key, verifier};
use crate::lock::lock;
use crate::text_file::{wide_encoding, without_mark};

/// The files that a node or client needs for TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct TlsFiles {
    /// The PEM file with the certificate of the cluster's authority. The other side of each
    /// connection is verified against it.
    pub ca: PathBuf,
    /// The certificate of the node or client, followed by its intermediates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The identity of this node or client, loaded from [`TlsFiles`] and replaced when the files
/// change. Clones share the same credentials.
#[derive(Clone)]
pub struct TlsIdentity {
    shared: Arc<Shared>,
}

struct Shared {
    files: TlsFiles,
    current: watch::Sender<Arc<Credentials>>,
    seen: Mutex<FileContents<3>>,
    #[cfg(feature = "peer")]
    ports: [super::port::PortState; 2],
    #[cfg(feature = "peer")]
    users: Mutex<super::trust::Users>,
}

impl TlsIdentity {
    /// Loads the CA certificate, this side's certificate and its key, and checks that they fit
    /// together.
    ///
    /// # Errors
    /// When a file cannot be read or parsed, certificate and key do not match, the certificate was
    /// not signed by the authority, carries no identity, or is not valid today. The error names the
    /// file.
    pub fn load(files: TlsFiles) -> Result<Self, TlsError> {
        let contents = read_all([&files.ca, &files.certificate, &files.key])?;
        let credentials = Credentials::parse(&files, &contents, UnixTime::now())?;
        let current = watch::Sender::new(Arc::new(credentials));
        let shared = Shared {
            files,
            current,
            seen: Mutex::new(FileContents::new(contents)),
            #[cfg(feature = "peer")]
            ports: Default::default(),
            #[cfg(feature = "peer")]
            users: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    #[cfg(feature = "peer")]
    pub(super) fn users(&self) -> &Mutex<super::trust::Users> {
        &self.shared.users
    }

    #[cfg(feature = "peer")]
    pub(super) fn port(&self, port: super::Port) -> &super::port::PortState {
        &self.shared.ports[port as usize]
    }

    /// Reloads the certificate, key and CA files if they have changed. This method only reads and
    /// compares three small files, so it may be called every few seconds.
    ///
    /// # Errors
    /// When the files changed and cannot be used. The previous credentials stay in use; the same
    /// invalid files are reported once. Files that cannot be read are reported each time.
    pub fn reload_if_changed(&self) -> Result<Reload, TlsError> {
        let files = &self.shared.files;
        let read = read_all([&files.ca, &files.certificate, &files.key]);
        lock(&self.shared.seen).reload(read, |contents| self.replace(contents))
    }

    fn replace(&self, contents: &[Vec<u8>; 3]) -> Result<(), TlsError> {
        let credentials = Credentials::parse(&self.shared.files, contents, UnixTime::now())?;
        let ours = self.current();
        if credentials.identity != ours.identity {
            return Err(TlsError::OtherIdentity {
                file: self.shared.files.certificate.clone(),
                ours: Box::new(ours.identity.clone()),
                theirs: Box::new(credentials.identity),
            });
        }
        self.shared.current.send_replace(Arc::new(credentials));
        Ok(())
    }

    /// Why the last [`TlsIdentity::reload_if_changed`] could not use the certificate files on disk;
    /// `None` if those files are in use.
    #[must_use]
    pub fn reload_error(&self) -> Option<String> {
        lock(&self.shared.seen).error()
    }

    /// The credentials for new handshakes. A later reload does not change the returned value.
    #[must_use]
    pub fn current(&self) -> Arc<Credentials> {
        self.shared.current.borrow().clone()
    }

    /// Returns a receiver that is notified when the credentials are replaced.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<Credentials>> {
        self.shared.current.subscribe()
    }

    /// The paths that [`TlsIdentity::reload_if_changed`] reads again.
    #[must_use]
    pub fn files(&self) -> &TlsFiles {
        &self.shared.files
    }
}

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsIdentity").field("identity", &self.current().identity).finish_non_exhaustive()
    }
}

/// Whether [`TlsIdentity::reload_if_changed`] has switched to new credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reload {
    /// The certificate files have not changed, and the current credentials stay in use.
    Unchanged,
    /// The certificate files have changed, and new handshakes use the new credentials.
    Replaced,
}

/// A certificate with its key, and the authority's certificates.
pub struct Credentials {
    identity: Identity,
    not_after: UnixTime,
    roots: Arc<RootCertStore>,
    pub(super) authorities: Vec<CertificateDer<'static>>,
    /// The index in `authorities` of the CA certificate that vouches for this side's certificate.
    anchor: usize,
    pub(super) key: Arc<CertifiedKey>,
}

impl Credentials {
    /// The node or client to which the certificate was issued.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// The last second in which the certificate and its intermediates are valid.
    #[must_use]
    pub fn not_after(&self) -> UnixTime {
        self.not_after
    }

    /// When the first of the trusted authorities expires. Nodes and graven's clients go on trusting
    /// an expired authority, but other programs may not.
    #[must_use]
    pub fn authority_not_after(&self) -> Option<UnixTime> {
        self.authorities.iter().filter_map(|authority| Some(dates(authority).ok()?.not_after)).min()
    }

    /// The certificate in DER.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        self.key.cert.first().map_or(&[], |leaf| leaf)
    }

    /// The certificates of the trusted authorities in DER, in the order of the `ca` file.
    pub fn authorities(&self) -> impl Iterator<Item = &[u8]> {
        self.authorities.iter().map(|der| &der[..])
    }

    /// The intermediates that follow the certificate, in DER.
    pub fn intermediates(&self) -> impl Iterator<Item = &[u8]> {
        self.key.cert.iter().skip(1).map(|der| &der[..])
    }

    /// The trusted authority that vouches for the certificate, in DER.
    #[must_use]
    pub fn authority(&self) -> &[u8] {
        &self.authorities[self.anchor]
    }

    /// Whether these credentials are a routine renewal of `earlier`: the rights, the trusted
    /// authorities and the signing authority are unchanged.
    pub(crate) fn is_renewal_of(&self, earlier: &Credentials) -> bool {
        let scope = |credentials: &Credentials| Verified::of_chain(&credentials.key.cert).map(|own| own.scope).ok();
        self.authorities == earlier.authorities && self.anchor == earlier.anchor && scope(self) == scope(earlier)
    }

    /// The last second in which both these credentials and the other side's chain on `connection`
    /// are valid.
    pub(crate) fn not_after_with(&self, connection: &quinn::Connection) -> UnixTime {
        let chain = connection.peer_identity().and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok());
        chain.map_or(UnixTime(0), |chain| self.not_after_of(&chain).min(self.not_after))
    }

    /// The last second in which this side accepts a `chain` that a handshake has verified.
    #[must_use]
    pub fn not_after_of(&self, chain: &[CertificateDer<'static>]) -> UnixTime {
        chain::not_after(chain::needed(chain, &self.authorities))
    }

    /// Whether the certificate is valid for `host`, a host name or an IP address. Only third-party
    /// HTTP and Kafka clients verify such names; graven's nodes and clients do not.
    #[must_use]
    pub fn names_host(&self, host: &str) -> bool {
        self.key.cert.first().is_some_and(|leaf| chain::names_host(leaf, host))
    }

    /// The TLS configuration for accepting QUIC connections. It negotiates `alpn` and requires a
    /// certificate of this cluster from the dialling side.
    ///
    /// # Errors
    /// [`TlsError::Config`] if rustls refuses the combination, which would be a defect.
    pub fn quic_server(&self, alpn: &[u8]) -> Result<Arc<QuicServerConfig>, TlsError> {
        self.quic_server_of(&[alpn])
    }

    /// Like [`Credentials::quic_server`], for a port that several protocols share. [`agreed_alpn`]
    /// tells which protocol a connection has negotiated.
    ///
    /// # Errors
    /// As [`Credentials::quic_server`].
    pub fn quic_server_of(&self, alpn: &[&[u8]]) -> Result<Arc<QuicServerConfig>, TlsError> {
        let quic = QuicServerConfig::try_from(self.server(alpn)?).map_err(|_| TlsError::Config(no_initial_suite()))?;
        Ok(Arc::new(quic))
    }

    /// The TLS configuration for accepting TCP connections.
    ///
    /// # Errors
    /// As [`Credentials::quic_server`].
    #[cfg(feature = "peer")]
    pub(crate) fn tcp_server(&self, alpn: &[&[u8]]) -> Result<Arc<ServerConfig>, TlsError> {
        Ok(Arc::new(self.server(alpn)?))
    }

    fn server(&self, alpn: &[&[u8]]) -> Result<ServerConfig, TlsError> {
        let verifier = verifier::of_clients(&self.roots, self.identity.cluster()).map_err(TlsError::Config)?;
        let mut config = ServerConfig::builder_with_provider(verifier::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Config)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(CertifiedKey::clone(&self.key))));
        config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// The TLS configuration for accepting HTTPS connections. The caller may present a certificate
    /// of this cluster, or none.
    ///
    /// # Errors
    /// As [`Credentials::quic_server`].
    #[cfg(feature = "peer")]
    pub fn https_server(&self) -> Result<Arc<ServerConfig>, TlsError> {
        self.https_server_with(&self.key)
    }

    #[cfg(feature = "peer")]
    pub(super) fn https_server_with(&self, presented: &CertifiedKey) -> Result<Arc<ServerConfig>, TlsError> {
        let verifier = verifier::of_callers(&self.roots, self.identity.cluster()).map_err(TlsError::Config)?;
        let mut config = ServerConfig::builder_with_provider(verifier::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Config)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(presented.clone())));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config))
    }

    /// The TLS configuration for dialling QUIC connections. It negotiates `alpn` and presents this
    /// certificate.
    ///
    /// # Errors
    /// [`TlsError::Config`] if rustls refuses the combination, which would be a defect.
    pub fn quic_client(&self, alpn: &[u8]) -> Result<Arc<QuicClientConfig>, TlsError> {
        self.quic_client_noting(alpn, Arc::default())
    }

    /// Like [`Credentials::quic_client`], but records which node answered. If the handshake fails
    /// because the wrong node answers, that node's identity is stored in `answered`. The identity
    /// is only a hint, because the handshake ends before the other side proves that it has the
    /// certificate's key.
    pub(crate) fn quic_client_noting(
        &self,
        alpn: &[u8],
        answered: Arc<OnceLock<NodeIdentity>>,
    ) -> Result<Arc<QuicClientConfig>, TlsError> {
        let client = self.client(alpn, answered)?;
        let quic = QuicClientConfig::try_from(client).map_err(|_| TlsError::Config(no_initial_suite()))?;
        Ok(Arc::new(quic))
    }

    /// The TLS configuration for dialling TCP connections.
    ///
    /// # Errors
    /// As [`Credentials::quic_client`].
    pub(crate) fn tcp_client(&self, alpn: &[u8]) -> Result<Arc<ClientConfig>, TlsError> {
        Ok(Arc::new(self.client(alpn, Arc::default())?))
    }

    fn client(&self, alpn: &[u8], answered: Arc<OnceLock<NodeIdentity>>) -> Result<ClientConfig, TlsError> {
        let verifier =
            verifier::of_servers(&self.roots, self.identity.cluster(), answered).map_err(TlsError::Config)?;
        let mut config = ClientConfig::builder_with_provider(verifier::provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(TlsError::Config)?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(rustls::sign::SingleCertAndKey::from(CertifiedKey::clone(&self.key))));
        config.alpn_protocols = vec![alpn.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }

    fn parse(files: &TlsFiles, [ca, certificate, key]: &[Vec<u8>; 3], now: UnixTime) -> Result<Self, TlsError> {
        let file = || files.certificate.clone();
        let unusable = |cause: ChainError| TlsError::Unusable { file: file(), why: cause.to_string() };
        let authorities = parse_authorities(&files.ca, ca)?;
        let in_file = parse_certificates(&files.certificate, certificate)?;
        let links = chain::in_order(&in_file, &authorities).map_err(unusable)?;
        let needed = chain::needed(links, &authorities);
        let (leaf, intermediates) = needed.split_first().ok_or_else(|| TlsError::Empty { file: file() })?;
        let identity = Identity::of_certificate(leaf).map_err(|cause| TlsError::Identity { file: file(), cause })?;

        let Dates { not_before, not_after } =
            dates(leaf).map_err(|cause| TlsError::Identity { file: file(), cause })?;
        if now < not_before {
            return Err(TlsError::NotYetValid { file: file(), not_before });
        }
        if now > not_after {
            return Err(TlsError::Expired { file: file(), identity, not_after });
        }
        chain::check_dates(intermediates, "intermediate", now)
            .map_err(|cause| TlsError::IntermediateNotCurrent { file: file(), why: cause.to_string() })?;
        chain::check_holder(leaf, &identity).map_err(unusable)?;

        let not_signed = |cause: ChainError| TlsError::NotSigned {
            certificate: file(),
            ca: files.ca.clone(),
            reason: cause.to_string(),
        };
        chain::verify_file(links, &authorities, now).map_err(not_signed)?;
        let anchor = anchor_of(links, &authorities, now).unwrap_or_default();

        let key = Arc::new(key::pair(links, &files.certificate, &files.key, key)?);
        let roots = chain::store(&authorities);
        Ok(Self { identity, not_after: chain::not_after(needed), roots, authorities, anchor, key })
    }
}

/// The index of the last (newest) entry of `authorities` that vouches for the chain `links` at the
/// time `moment`.
pub(super) fn anchor_of(links: &Chain, authorities: &Chain, moment: UnixTime) -> Option<usize> {
    authorities.chunks(1).rposition(|authority| chain::verify(links, authority, moment).is_ok())
}

/// The application protocol (ALPN name) that a connection has negotiated; `None` if there is none
/// yet.
#[must_use]
pub fn agreed_alpn(connection: &quinn::Connection) -> Option<Vec<u8>> {
    let data = connection.handshake_data()?.downcast::<quinn::crypto::rustls::HandshakeData>().ok()?;
    data.protocol
}

/// The verified certificate of the other side of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Verified {
    pub identity: Identity,
    /// The last second in which the certificate and its intermediates are valid.
    pub not_after: UnixTime,
    /// The streams, keys and locks to which a client is restricted; `None` if the client is not
    /// restricted.
    pub scope: Option<super::Scope>,
}

impl Verified {
    /// Reads the certificate of the other side of an established connection. The handshake has
    /// verified the authority's signature.
    ///
    /// # Errors
    /// When the certificate carries no valid identity.
    pub fn of(connection: &quinn::Connection) -> Result<Self, IdentityError> {
        Self::of_peer_identity(connection.peer_identity())
    }

    /// Returns the client's identity, and fails if the certificate is not a client's.
    ///
    /// # Errors
    /// [`IdentityError::NotAClient`] for a node's certificate, which the port for clients refuses.
    pub fn client(self) -> Result<ClientIdentity, IdentityError> {
        match self.identity {
            Identity::Client(client) => Ok(client),
            other => Err(IdentityError::NotAClient(other.to_string())),
        }
    }

    fn of_peer_identity(found: Option<Box<dyn Any>>) -> Result<Self, IdentityError> {
        let chain =
            found.and_then(|any| any.downcast::<Vec<CertificateDer<'static>>>().ok()).ok_or(IdentityError::NoUri)?;
        Self::of_chain(&chain)
    }

    /// Reads the identity and expiry from the certificate chain that the other side presented. The
    /// TLS handshake must already have verified the chain.
    ///
    /// # Errors
    /// As [`Verified::of`].
    pub fn of_chain(chain: &[CertificateDer<'_>]) -> Result<Self, IdentityError> {
        let leaf = chain.first().ok_or(IdentityError::NoUri)?;
        let not_after = chain::not_after(chain);
        let (identity, scope) = Identity::with_scope(leaf)?;
        Ok(Self { identity, not_after, scope })
    }
}

/// Why the certificate of this node or client cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum TlsError {
    #[error("cannot read {}: {cause}", file.display())]
    Read {
        file: PathBuf,
        #[source]
        cause: io::Error,
    },
    #[error("{} has more than {FILE_BYTES_MAX} bytes, so it is not a certificate or key", file.display())]
    TooLarge { file: PathBuf },
    #[error("{} holds no PEM certificate; make one with `graven certs`", file.display())]
    Empty { file: PathBuf },
    #[error("{} cannot be parsed: {what}; make a new pair with `graven certs`", file.display())]
    Parse { file: PathBuf, what: String },
    /// The file has a known format that graven does not read, such as DER.
    #[error("{} {what}", file.display())]
    OtherFormat { file: PathBuf, what: &'static str },
    #[error("{} is encrypted, and graven cannot ask for its passphrase; {}", file.display(), decrypt(file))]
    Encrypted { file: PathBuf },
    /// The certificate has no valid `graven://` URI that names its holder.
    #[error("{}: {cause}", file.display())]
    Identity {
        file: PathBuf,
        #[source]
        cause: IdentityError,
    },
    #[error("{} is the certificate of a {found}, not of an authority; use the ca.crt that `graven init` made, or the root of an outside authority", file.display())]
    NotAuthority {
        file: PathBuf,
        /// The kind of holder, such as `node` or `client`.
        found: &'static str,
    },
    #[error("{}: the certificate of {identity} expired at {not_after}; issue a new one with `graven certs renew`", file.display())]
    Expired { file: PathBuf, identity: Identity, not_after: UnixTime },
    #[error("{} is valid from {not_before} on; set this host's clock, or issue a new one with `graven certs`", file.display())]
    NotYetValid { file: PathBuf, not_before: UnixTime },
    /// The separate certificate configured for the HTTP or Kafka port has expired, or is not valid
    /// yet.
    #[error("{} cannot be used: {why}", file.display())]
    PortNotCurrent { file: PathBuf, why: String },
    /// The certificate fails verification against the CA file, usually because another authority
    /// signed it.
    #[error("{} cannot be verified with {}: {reason}", certificate.display(), ca.display())]
    NotSigned { certificate: PathBuf, ca: PathBuf, reason: String },
    #[error("{} is not the key of {}; use the key for which the certificate was issued", key.display(), certificate.display())]
    KeyMismatch { certificate: PathBuf, key: PathBuf },
    /// On a reload, the new certificate identifies a different node or client than the current
    /// certificate.
    #[error("{} now belongs to {theirs}, but this is {ours}, which keeps its old certificate; restart it if the change is intended", file.display())]
    OtherIdentity {
        file: PathBuf,
        /// The holder of the certificate that stays in use.
        ours: Box<Identity>,
        /// The holder of the rejected new certificate.
        theirs: Box<Identity>,
    },
    /// A chain is incomplete or out of order, or a certificate or key is not of the required
    /// kind.
    #[error("{} cannot be used: {why}", file.display())]
    Unusable { file: PathBuf, why: String },
    #[error("TLS cannot be configured: {0}; please report this")]
    Config(#[source] rustls::Error),
    /// An intermediate has expired, or is not valid yet.
    #[error("{} cannot be used: {why}", file.display())]
    IntermediateNotCurrent { file: PathBuf, why: String },
}

impl TlsError {
    /// Whether a certificate is not valid at this time, which a renewal or the right time cures.
    #[must_use]
    pub fn is_not_current(&self) -> bool {
        matches!(
            self,
            Self::Expired { .. }
                | Self::NotYetValid { .. }
                | Self::IntermediateNotCurrent { .. }
                | Self::PortNotCurrent { .. }
        )
    }
}

/// Maximum size of a certificate or key file, enough for a chain of several certificates. The limit
/// keeps a wrong path from loading a huge file.
const FILE_BYTES_MAX: usize = 256 << 10;

pub(super) fn read_small(file: &Path) -> Result<Vec<u8>, TlsError> {
    use io::Read;
    let read = || -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        fs::File::open(file)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes =
        read().map_err(|cause| TlsError::Read { file: file.to_owned(), cause: explain_missing(file, cause) })?;

    if bytes.len() > FILE_BYTES_MAX {
        return Err(TlsError::TooLarge { file: file.to_owned() });
    }
    if let Some(encoding) = wide_encoding(&bytes) {
        let what = format!("it is {encoding}, save it as UTF-8");
        return Err(TlsError::Parse { file: file.to_owned(), what });
    }
    // Strip a UTF-8 byte order mark. The PEM parser would not recognise a `-----BEGIN` line with
    // that mark in front.
    Ok(separate_sections(without_mark(&bytes)))
}

/// Names the request beside a missing certificate, if there is one.
fn explain_missing(file: &Path, cause: io::Error) -> io::Error {
    let request = file.with_extension("csr");
    if cause.kind() != io::ErrorKind::NotFound || file.extension() != Some("crt".as_ref()) || !request.exists() {
        return cause;
    }
    io::Error::new(
        cause.kind(),
        format!(
            "it does not exist yet; have the authority sign {}, and save the chain under that name",
            request.display()
        ),
    )
}

/// Whether `pem` holds a private key that needs a passphrase, in either of the two encrypted
/// formats that openssl writes.
pub(super) fn is_encrypted(pem: &[u8]) -> bool {
    [&b"BEGIN ENCRYPTED PRIVATE KEY"[..], b"Proc-Type: 4,ENCRYPTED"]
        .iter()
        .any(|mark| pem.windows(mark.len()).any(|found| found == *mark))
}

/// Advice for error messages: a command that decrypts a private key.
pub(super) fn decrypt(file: &Path) -> String {
    let file = file.display();
    format!("replace it with an unencrypted copy: (umask 077; openssl pkey -in {file} -out {file}.plain)")
}

pub(super) fn parse_certificates(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let parsed: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    let parsed = parsed.map_err(|cause| TlsError::Parse { file: file.to_owned(), what: pem_flaw(&cause, pem) })?;
    if parsed.is_empty() {
        return Err(other_format(file, pem).unwrap_or_else(|| TlsError::Empty { file: file.to_owned() }));
    }
    Ok(parsed)
}

/// Describes the fault in a PEM file. The parser's own error messages are not used, because they
/// quote the file's text. Even a file that should hold a certificate may hold a private key.
pub(super) fn pem_flaw(cause: &pem::Error, text: &[u8]) -> String {
    let has = |word: &str| text.windows(word.len()).any(|part| part == word.as_bytes());
    let is_one_line = text.trim_ascii().iter().filter(|byte| **byte == b'\n').count() < 2;
    let flaw = match cause {
        _ if has("-----BEGIN") && is_one_line => "its line breaks are missing; copy the file unchanged",
        pem::Error::NoItemsFound => "it has no PEM section of the expected kind, which begins with `-----BEGIN`",
        pem::Error::MissingSectionEnd { .. } => "its last line is missing",
        pem::Error::Io(cause) => return cause.to_string(),
        _ => "its text is damaged",
    };
    flaw.to_owned()
}

/// Whether `value`, given where a file name was expected, looks like a pasted private key. Such a
/// value must not be quoted in messages.
#[must_use]
pub fn looks_like_key(value: &str) -> bool {
    let is_key_text = |c: char| c.is_ascii_alphanumeric() || "+/=\\ \n\r".contains(c);
    // A DER-encoded key begins with an ASN.1 SEQUENCE. So it starts with `MI`, `MH` or `MC` in
    // base64, and with `30` in hexadecimal.
    let begins = ["MI", "MH", "MC", "30"].iter().any(|start| value.trim_start().starts_with(start));
    value.contains("PRIVATE KEY") || (value.len() >= KEY_CHARS_MIN && begins && value.chars().all(is_key_text))
}

/// Redacts anything in `message` that looks like a private key. People paste keys in place of a
/// file name, and parse errors then quote the key.
#[must_use]
pub fn hide_keys(message: &str) -> String {
    let is_between = |c: char| !c.is_ascii_alphanumeric() && !"+/".contains(c);
    let hide = |part: &str| {
        let word = part.trim_end_matches(is_between);
        if looks_like_key(word) { format!("(a private key){}", &part[word.len()..]) } else { part.to_owned() }
    };
    message.split_inclusive(is_between).map(hide).collect()
}

/// Minimum length of a text that is treated as a possible private key. Every key that TLS uses is
/// longer than this in base64.
const KEY_CHARS_MIN: usize = 60;

/// Parses a `ca` file, in which every certificate must be that of an authority.
pub(super) fn parse_authorities(file: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let authorities = parse_certificates(file, pem)?;
    for der in &authorities {
        let unparsed = |what| TlsError::Parse { file: file.to_owned(), what };
        RootCertStore::empty().add(der.clone()).map_err(|cause| unparsed(cause.to_string()))?;
        if !chain::is_authority(der) {
            let found = Identity::of_certificate(der).map_or("server or user", |identity| identity.kind());
            return Err(TlsError::NotAuthority { file: file.to_owned(), found });
        }
    }
    Ok(authorities)
}

fn no_initial_suite() -> rustls::Error {
    rustls::Error::General("QUIC needs TLS13_AES_128_GCM_SHA256".into())
}
