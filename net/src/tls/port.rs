//! The certificates of the HTTP and Kafka ports. A port presents the node's certificate chain,
//! unless a separate chain is configured for it. That chain may be from any authority. Callers'
//! certificates are always verified with the node's `ca` file.

use std::fmt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;

use super::chain::{self, Chain, ChainError};
use super::check::check_port_chain;
use super::credentials::parse_certificates;
use super::identity::dates;
use super::reload::{FileContents, read_all};
use super::{Credentials, Dates, Drain, Reload, TlsError, TlsIdentity, UnixTime, key};
use crate::lock::lock;

/// A port for programs other than graven's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the variants are named after their protocols")]
pub enum Port {
    Http,
    Kafka,
}

impl Port {
    /// Both ports.
    pub const ALL: [Port; 2] = [Port::Http, Port::Kafka];
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Port::Http => "HTTP",
            Port::Kafka => "Kafka",
        })
    }
}

/// The PEM files of a certificate chain that the HTTP or Kafka port presents instead of the node's.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct PortFiles {
    /// The port's certificate, followed by its intermediates.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The TLS settings with which the HTTP or Kafka port accepts a connection.
#[derive(Debug, Clone)]
pub struct PortTls {
    /// The configuration of the handshake. The caller may present a certificate of this cluster.
    pub config: Arc<ServerConfig>,
    not_after: UnixTime,
}

impl PortTls {
    /// The schedule for closing a new connection before a certificate expires. `caller` is the
    /// expiry of the caller's certificate, if the caller has presented one.
    #[must_use]
    pub fn drain(&self, caller: Option<UnixTime>) -> Drain {
        // If the port's certificate has already expired, do not close the connection because of it.
        // The caller evidently does not verify certificates. It may be a health check, which still
        // needs its response.
        let own = Some(self.not_after).filter(|ends| *ends >= UnixTime::now());
        own.into_iter().chain(caller).min().map_or(Drain::NEVER, Drain::before)
    }
}

/// A certificate that a node presents or trusts.
#[derive(Debug, Clone)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct InUse {
    pub purpose: Purpose,
    /// The certificate's index in its file, from 0. In a chain, all certificates after the first
    /// are intermediates.
    pub position: usize,
    pub file: PathBuf,
    pub subject: String,
    pub dates: Dates,
}

/// What a node uses a certificate for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The node's own chain.
    Node,
    /// A separate certificate chain that this port presents instead of the node's chain.
    Port(Port),
    /// A trusted authority.
    Authority,
}

#[derive(Default)]
pub(super) struct PortState {
    own: OnceLock<OwnChain>,
    cached: Mutex<Option<Cached>>,
}

struct OwnChain {
    files: PortFiles,
    current: Mutex<Arc<CertifiedKey>>,
    seen: Mutex<FileContents<2>>,
}

/// A port's cached TLS configuration, with the credentials and the chain from which it was built.
struct Cached {
    credentials: Arc<Credentials>,
    presented: Arc<CertifiedKey>,
    tls: PortTls,
}

impl TlsIdentity {
    /// Makes `port` present the chain in `files` instead of the node's. Only the first call for a
    /// port has an effect.
    ///
    /// # Errors
    /// A file cannot be read or used. The error names it.
    pub fn present(&self, port: Port, files: PortFiles) -> Result<(), TlsError> {
        let contents = read_all([&files.certificate, &files.key])?;
        let current = Mutex::new(self.parse_pair(&files, &contents, &[])?);
        self.port(port).own.get_or_init(|| OwnChain { files, current, seen: Mutex::new(FileContents::new(contents)) });
        Ok(())
    }

    /// Like [`TlsIdentity::reload_if_changed`], for the separate certificate and key files of
    /// `port`, if it has any.
    ///
    /// # Errors
    /// The files have changed and cannot be used. The previous certificate and key stay in use.
    pub fn reload_port(&self, port: Port) -> Result<Reload, TlsError> {
        let Some(own) = self.port(port).own.get() else { return Ok(Reload::Unchanged) };
        let read = read_all([&own.files.certificate, &own.files.key]);
        lock(&own.seen).reload(read, |contents| {
            let previous = lock(&own.current).clone();
            *lock(&own.current) = self.parse_pair(&own.files, contents, &previous.cert)?;
            Ok(())
        })
    }

    /// Why the last [`TlsIdentity::reload_port`] could not use the files; `None` if they are in
    /// use.
    #[must_use]
    pub fn port_reload_error(&self, port: Port) -> Option<String> {
        lock(&self.port(port).own.get()?.seen).error()
    }

    /// Whether `port` presents a chain of its own.
    #[must_use]
    pub fn has_own_chain(&self, port: Port) -> bool {
        self.port(port).own.get().is_some()
    }

    /// Whether the certificate that `port` presents is valid for `host`. Also `true` if rustls
    /// cannot parse the certificate, because the port's clients may still accept it.
    #[must_use]
    pub fn port_names_host(&self, port: Port, host: &str) -> bool {
        let presented = self.presented(port, &self.current());
        let Some(leaf) = presented.cert.first() else { return false };
        ParsedCertificate::try_from(leaf).is_err() || chain::names_host(leaf, host)
    }

    /// The current TLS configuration of `port`.
    ///
    /// # Errors
    /// [`TlsError::Config`] if rustls refuses the combination, which would be a defect.
    pub fn port_tls(&self, port: Port) -> Result<PortTls, TlsError> {
        let credentials = self.current();
        let presented = self.presented(port, &credentials);
        let mut cached = lock(&self.port(port).cached);
        if let Some(cached) = &*cached
            && Arc::ptr_eq(&cached.credentials, &credentials)
            && Arc::ptr_eq(&cached.presented, &presented)
        {
            return Ok(cached.tls.clone());
        }

        let config = credentials.https_server_with(&presented)?;
        let tls = PortTls { config, not_after: credentials.not_after_of(&presented.cert) };
        *cached = Some(Cached { credentials, presented, tls: tls.clone() });
        Ok(tls)
    }

    /// Every certificate that the node presents or trusts.
    #[must_use]
    pub fn in_use(&self) -> Vec<InUse> {
        let mut all = Vec::new();
        let mut add = |purpose, file: &PathBuf, certificates: &Chain| {
            for (position, der) in certificates.iter().enumerate() {
                let Ok(dates) = dates(der) else { continue };
                all.push(InUse { purpose, position, file: file.clone(), subject: chain::subject(der), dates });
            }
        };

        let credentials = self.current();
        add(Purpose::Node, &self.files().certificate, chain::needed(&credentials.key.cert, &credentials.authorities));
        for port in Port::ALL {
            if let Some(own) = self.port(port).own.get() {
                add(Purpose::Port(port), &own.files.certificate, &self.presented(port, &credentials).cert);
            }
        }
        add(Purpose::Authority, &self.files().ca, &credentials.authorities);
        all
    }

    fn presented(&self, port: Port, credentials: &Credentials) -> Arc<CertifiedKey> {
        self.port(port).own.get().map_or_else(|| credentials.key.clone(), |own| lock(&own.current).clone())
    }

    /// Parses and checks a port's certificate file and key file. `previous` is the chain that the
    /// port has presented so far.
    fn parse_pair(
        &self,
        files: &PortFiles,
        [certificate, key]: &[Vec<u8>; 2],
        previous: &Chain,
    ) -> Result<Arc<CertifiedKey>, TlsError> {
        let unusable =
            |cause: ChainError| TlsError::Unusable { file: files.certificate.clone(), why: cause.to_string() };
        let in_file = parse_certificates(&files.certificate, certificate)?;
        let now = UnixTime::now();
        let ordered = chain::in_order(&in_file, &[]).map_err(unusable)?;
        chain::check_dates(&ordered[..1], "certificate", now)
            .and_then(|()| chain::check_dates(&ordered[1..], "intermediate", now))
            .map_err(|cause| TlsError::PortNotCurrent { file: files.certificate.clone(), why: cause.to_string() })?;
        let chain = check_port_chain(&in_file, &[], now).map_err(unusable)?;

        // Detect a missing intermediate in a file with only one certificate. Refuse the file if the
        // certificate's issuer is a known intermediate, from the port's previous chain or from the
        // node's chain. Any other issuer may be the root, which is unknown here.
        let node = self.current();
        let mut intermediates = previous.iter().skip(1).chain(node.key.cert.iter().skip(1));
        let is_issuer = |known: &&CertificateDer<'_>| chain.iter().all(|leaf| chain::names_issuer(leaf, known));
        if let Some(missing) = intermediates.find(is_issuer).filter(|_| chain.len() == 1) {
            return Err(unusable(ChainError::MissingIntermediate { issuer: chain::subject(missing) }));
        }
        Ok(Arc::new(key::pair(chain, &files.certificate, &files.key, key)?))
    }
}
