//! Checks certificate files: `graven certs check`.

use std::path::{Path, PathBuf};

use rustls::{RootCertStore, pki_types::CertificateDer};
use x509_parser::{certificate::X509Certificate, prelude::FromDer};

use super::{
    Identity, Role, TlsError, UnixTime,
    credentials::{parse_certificates, read_small},
    identity::{Dates, dates},
    verifier,
};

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
    /// The result of verifying this node or client certificate against the CA certificates among
    /// the checked files. `None` if the files contain no CA certificate, or if this is not a node
    /// or client certificate.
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
/// authority among the files signed it. Private keys are ignored.
///
/// Like a running node, this function does not build certificate chains. An intermediate authority
/// is not trusted merely because a root authority signed it, or because it is appended to a
/// certificate's file.
///
/// # Errors
/// When a file cannot be read or contains no certificate. A problem of a certificate is part of its
/// report.
pub fn check<P: AsRef<Path>>(files: impl IntoIterator<Item = P>) -> Result<Vec<CertReport>, CheckError> {
    let now = UnixTime::now();
    let mut found = Vec::new();
    let mut authorities = Vec::new();
    for file in files {
        let file = file.as_ref();
        let first = found.len();
        for der in parse_certificates(file, &read_small(file)?)? {
            let identity = Identity::of_certificate(&der).map_err(|cause| cause.to_string());
            found.push(Certificate { file: file.to_owned(), der, identity });
        }
        if matches!(found[first].identity, Ok(Identity::Authority { .. })) {
            authorities.push(found[first..].iter().map(|certificate| certificate.der.clone()).collect::<Vec<_>>());
        }
    }

    let roots = std::sync::Arc::new(roots(authorities));
    Ok(found.into_iter().map(|certificate| report(certificate, &roots, now)).collect())
}

/// A certificate that was read from `file`, and is not verified yet.
struct Certificate {
    file: PathBuf,
    der: CertificateDer<'static>,
    identity: Result<Identity, String>,
}

fn report(certificate: Certificate, roots: &std::sync::Arc<RootCertStore>, now: UnixTime) -> CertReport {
    let Certificate { file, der, identity } = certificate;
    let epoch = Dates { not_before: UnixTime(0), not_after: UnixTime(0) };
    let Dates { not_before, not_after } = dates(&der).unwrap_or(epoch);
    let chain = match &identity {
        Ok(Identity::Node(_) | Identity::Client(_)) if !roots.is_empty() => {
            // Verifies the signature as of a time within the certificate's validity period,
            // because expiry is reported separately.
            let moment = now.clamp(not_before, not_after.max(not_before));
            Some(vouched(roots, &der, identity.as_ref().map_or(0, Identity::cluster), moment))
        }
        _ => None,
    };
    CertReport { file, identity, not_before, not_after, expired: now > not_after, chain }
}

/// Builds the trust store from all certificates in the given CA files. If any file contains a
/// self-signed root, files with only intermediate authorities are ignored.
fn roots(mut files: Vec<Vec<CertificateDer<'static>>>) -> RootCertStore {
    let has_root = |file: &Vec<CertificateDer<'static>>| file.iter().any(is_self_issued);
    if files.iter().any(has_root) {
        files.retain(has_root);
    }
    let mut roots = RootCertStore::empty();
    // CA certificates that rustls rejects as trust anchors are skipped. Certificates signed by such
    // a CA are then reported as not verifiable.
    roots.add_parsable_certificates(files.into_iter().flatten());
    roots
}

fn is_self_issued(der: &CertificateDer<'static>) -> bool {
    X509Certificate::from_der(der).is_ok_and(|(_, parsed)| parsed.subject() == parsed.issuer())
}

/// The error of [`check`]: a file cannot be read, or contains no certificate.
pub type CheckError = TlsError;

pub(super) fn vouched(
    roots: &std::sync::Arc<RootCertStore>,
    der: &CertificateDer<'_>,
    cluster: u128,
    moment: UnixTime,
) -> Result<(), String> {
    let verifier = verifier::of_clients(roots, cluster).map_err(|cause| cause.to_string())?;
    verifier.verify_client_cert(der, &[], moment.into()).map(|_| ()).map_err(|cause| verifier::reason(&cause))
}
