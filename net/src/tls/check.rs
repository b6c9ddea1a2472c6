//! Checks certificate files: `graven certs check`.

use std::path::{Path, PathBuf};

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};

use super::chain::{self, Chain, ChainError};
use super::credentials::{parse_certificates, read_small};
use super::identity::dates;
use super::{Dates, Identity, Role, Scope, TlsError, UnixTime, verifier};

/// What [`check`] found out about one certificate, as shown by `graven certs check`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct CertReport {
    /// The file that contains the certificate. A file with several certificates gives several
    /// reports.
    pub file: PathBuf,
    /// The certificate's holder, or the reason why the certificate has no valid identity.
    pub identity: Result<Identity, String>,
    pub not_before: UnixTime,
    pub not_after: UnixTime,
    pub expired: bool,
    /// Whether a node that trusts the CA certificates among the checked files would accept this
    /// certificate with its intermediates. `None` if this is not a node or client certificate. Also
    /// `None` if the files contain no CA certificate and no other fault was found.
    pub chain: Option<Result<(), String>>,
}

impl CertReport {
    /// The kind of holder: `authority`, `node`, `client` or `unknown`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        self.identity.as_ref().map_or("unknown", Identity::kind)
    }

    /// The cluster id in the certificate; `None` if it has no valid identity.
    #[must_use]
    pub fn cluster(&self) -> Option<u128> {
        self.identity.as_ref().ok().map(Identity::cluster)
    }

    /// The node's or client's name; `None` for an authority or an invalid identity.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match self.identity.as_ref().ok()? {
            Identity::Authority { .. } => None,
            Identity::Node(node) => Some(&node.name),
            Identity::Client(client) => Some(&client.name),
        }
    }

    /// The client's role; `None` unless this is a client's certificate.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        match self.identity.as_ref().ok()? {
            Identity::Client(client) => Some(client.role),
            _ => None,
        }
    }

    /// The node's id; `None` unless this is a node's certificate.
    #[must_use]
    pub fn node(&self) -> Option<u64> {
        match self.identity.as_ref().ok()? {
            Identity::Node(node) => Some(node.node),
            _ => None,
        }
    }

    /// Whether the certificate can be used at the time `now`. It must have an identity and be
    /// within its validity period. If a CA certificate was among the checked files, the certificate
    /// must also be signed by such a CA.
    #[must_use]
    pub fn usable(&self, now: UnixTime) -> bool {
        let vouched = self.chain.as_ref().is_none_or(Result::is_ok);
        self.identity.is_ok() && !self.expired && self.not_before <= now && vouched
    }
}

/// Reads every certificate in `files` and reports its identity, its validity, and whether an
/// authority among the files vouches for it. Private keys are ignored.
///
/// As for a running node, intermediates count only if they follow the certificate in its file.
///
/// # Errors
/// When a file cannot be read or contains no certificate. A problem of a certificate is part of its
/// report.
pub fn check<P: AsRef<Path>>(files: impl IntoIterator<Item = P>) -> Result<Vec<CertReport>, CheckError> {
    Ok(inspect(files, Leaves::Identities)?.into_iter().map(|inspected| inspected.report).collect())
}

/// Whether one of the authorities in the PEM text `authorities` has vouched for the chain in
/// `file` at some time. It may have expired since.
#[must_use]
pub fn was_issued_by(file: &Path, authorities: &str) -> bool {
    let Ok(authorities) = parse_certificates(file, authorities.as_bytes()) else { return false };
    let links = read_small(file).and_then(|pem| parse_certificates(file, &pem));
    links.is_ok_and(|links| has_vouched(&authorities, &links))
}

/// Whether the chain `links` was valid under one of the `authorities` until a link expired.
pub(super) fn has_vouched(authorities: &[CertificateDer<'static>], links: &[CertificateDer<'static>]) -> bool {
    let mut expiries = links.iter().filter_map(|link| Some(dates(link).ok()?.not_after));
    expiries.any(|at| chain::verify(links, authorities, at).is_ok())
}

/// The purpose of the leaf (non-CA) certificates in the checked files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leaves {
    /// The certificates identify nodes and clients.
    Identities,
    /// The certificates are server certificates for the HTTP or Kafka port.
    Ports,
}

/// A [`CertReport`] with the certificate's subject and kind, which also describe a certificate that
/// has no graven identity.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Inspected {
    pub report: CertReport,
    pub subject: String,
    /// `authority`, `intermediate`, `node`, `client`, `port` or `unknown`.
    pub kind: &'static str,
    /// Whether this intermediate follows a chain that the given authorities accept without it.
    pub is_surplus: bool,
    /// The restriction of a client.
    pub scope: Option<Scope>,
}

impl Inspected {
    /// Whether this is the certificate of a root or an intermediate.
    #[must_use]
    pub fn is_authority(&self) -> bool {
        matches!(self.kind, "authority" | "intermediate")
    }

    /// Why the certificate cannot be used at the time `now`; `None` if it can.
    #[must_use]
    pub fn flaw(&self, now: UnixTime) -> Option<String> {
        let report = &self.report;
        match (&report.identity, &report.chain) {
            _ if self.is_surplus => None,
            (Err(why), _) if self.kind == "unknown" => Some(why.clone()),
            _ if report.expired => Some(format!("expired at {}", report.not_after)),
            _ if now < report.not_before => Some(format!("valid from {} on", report.not_before)),
            (_, Some(Err(why))) => Some(why.clone()),
            _ => None,
        }
    }
}

/// Like [`check`], but also recognises the certificates of outside authorities. With
/// `Leaves::Ports`, checks leaf certificates as server certificates for the HTTP or Kafka port.
///
/// # Errors
/// As [`check`].
pub fn inspect<P: AsRef<Path>>(
    files: impl IntoIterator<Item = P>,
    leaves: Leaves,
) -> Result<Vec<Inspected>, CheckError> {
    let now = UnixTime::now();
    let mut contents = Vec::new();
    for file in files {
        let file = file.as_ref();
        contents.push((file.to_owned(), parse_certificates(file, &read_small(file)?)?));
    }

    // Trust the files that contain only CA certificates. If any of these files has a root
    // certificate, ignore those that have only intermediates.
    let mut trusted: Vec<&Chain> = contents.iter().map(|(_, certificates)| &certificates[..]).collect();
    trusted.retain(|certificates| certificates.iter().all(chain::is_authority));
    let has_root = |certificates: &&Chain| certificates.iter().any(|der| chain::is_self_issued(der));
    if trusted.iter().any(has_root) {
        trusted.retain(has_root);
    }
    let authorities = trusted.concat();

    let mut found = Vec::new();
    for (file, certificates) in &contents {
        let needed = chain::needed(certificates, &authorities).len();
        for (position, der) in certificates.iter().enumerate() {
            let identity = Identity::of_certificate(der).map_err(|cause| cause.to_string());
            let epoch = Dates { not_before: UnixTime(0), not_after: UnixTime(0) };
            let Dates { not_before, not_after } = dates(der).unwrap_or(epoch);
            // If the file has several leaf certificates, each later one begins its own chain.
            let is_first = certificates[..position].iter().all(chain::is_authority);
            let links = if is_first { &certificates[..] } else { &certificates[position..] };

            let (kind, verdict) = match &identity {
                _ if chain::is_authority(der) && (position == 0 || chain::is_self_issued(der)) => ("authority", None),
                _ if chain::is_authority(der) => ("intermediate", None),
                _ if leaves == Leaves::Ports => ("port", Some(check_port_chain(links, &authorities, now).map(drop))),
                Ok(identity) => (identity.kind(), Some(check_identity_chain(links, identity, &authorities, now))),
                Err(_) => ("unknown", None),
            };
            let verdict = verdict.map(|verdict| verdict.map_err(|cause| cause.to_string()));
            let chain = verdict.filter(|verdict| verdict.is_err() || !authorities.is_empty());
            let report =
                CertReport { file: file.clone(), identity, not_before, not_after, expired: now > not_after, chain };
            let is_surplus = kind == "intermediate" && position >= needed;
            let scope = Identity::with_scope(der).ok().and_then(|(_, scope)| scope);
            found.push(Inspected { report, subject: chain::subject(der), kind, is_surplus, scope });
        }
    }
    Ok(found)
}

/// Checks the chain in a node's or client's certificate file. Does not check the validity period of
/// the leaf certificate.
fn check_identity_chain(
    file: &Chain,
    identity: &Identity,
    authorities: &Chain,
    now: UnixTime,
) -> Result<(), ChainError> {
    let links = chain::needed(chain::in_order(file, authorities)?, authorities);
    chain::check_holder(&links[0], identity)?;
    chain::check_dates(&links[1..], "intermediate", now)?;
    if authorities.is_empty() { Ok(()) } else { chain::verify_file(links, authorities, chain::not_before(links)) }
}

/// Checks the certificates in a port's file, and returns those to present. `authorities` may be
/// empty: a node does not know which roots the port's clients trust.
pub(super) fn check_port_chain<'a>(
    file: &'a Chain,
    authorities: &Chain,
    now: UnixTime,
) -> Result<&'a Chain, ChainError> {
    let links = chain::in_order(file, authorities)?;
    let (leaf, intermediates) = links.split_first().ok_or(ChainError::Empty)?;
    chain::check_dates(&links[..1], "certificate", now)?;
    chain::check_dates(intermediates, "intermediate", now)?;
    chain::check_signers(intermediates)?;

    let parsed = chain::parse(leaf)?;
    if parsed.extended_key_usage().ok().flatten().is_some_and(|usages| !usages.value.server_auth) {
        return Err(ChainError::PortLacksServerAuth);
    }
    // TLS 1.3 needs the key usage `digitalSignature`. Java enforces that, and OpenSSL does not.
    if parsed.key_usage().ok().flatten().is_some_and(|usage| !usage.value.digital_signature()) {
        return Err(ChainError::PortLacksDigitalSignature);
    }

    let last = &links[links.len() - 1..];
    let roots = chain::store(if authorities.is_empty() { last } else { authorities });
    let algorithms = verifier::provider().signature_verification_algorithms.all;
    let verified = ParsedCertificate::try_from(leaf).and_then(|leaf| {
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, intermediates, now.into(), algorithms)
    });
    match verified {
        Ok(()) => Ok(links),
        Err(Error::InvalidCertificate(CertificateError::BadSignature)) => Err(ChainError::BadSignature),
        // Without known roots, accept a chain that rustls cannot verify. The port's clients may
        // support more than rustls does, and verify the chain themselves.
        Err(_) if authorities.is_empty() => Ok(links),
        Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            let issuer = chain::issuer(&last[0])?;
            Err(ChainError::UnknownIssuer { issuer })
        }
        Err(cause) => match verifier::unsupported(&cause) {
            Some(why) => Err(ChainError::PortUnsupported { why }),
            None => Err(ChainError::Rejected(cause)),
        },
    }
}

/// The error of [`check`]: a file cannot be read, or contains no certificate.
pub type CheckError = TlsError;
