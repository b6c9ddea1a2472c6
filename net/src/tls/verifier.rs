//! Certificate verification with readable errors, on top of rustls' own verifiers.
//!
//! When rustls refuses a certificate, its error becomes the close reason of the connection. That is
//! all that an operator of the other side sees, and it is terse ("UnknownIssuer"). These wrappers
//! add the certificate's holder, readable dates and advice.
//!
//! The wrappers also add checks, because an outside authority signs for others too. A certificate
//! must carry an identity of this cluster and an extended key usage. A server's certificate must
//! belong to the node that was dialled.

use std::sync::{Arc, OnceLock};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use super::{Dates, Identity, NodeIdentity, chain, identity::dates};

/// Builds the verifier for incoming connections. The dialling client or node must present a
/// currently valid client-auth certificate of `cluster`, signed by one of `roots`.
pub(super) fn of_clients(roots: &Arc<RootCertStore>, cluster: u128) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    Ok(Arc::new(Clients { inner: verifier_of(roots)?, cluster, is_mandatory: true }))
}

/// Builds the verifier for HTTPS callers. A certificate is optional, because a caller may use an
/// access token. If one is presented, it is checked as in [`of_clients`].
#[cfg(feature = "peer")]
pub(super) fn of_callers(roots: &Arc<RootCertStore>, cluster: u128) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    Ok(Arc::new(Clients { inner: verifier_of(roots)?, cluster, is_mandatory: false }))
}

fn verifier_of(roots: &Arc<RootCertStore>) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    WebPkiClientVerifier::builder_with_provider(roots.clone(), provider())
        .build()
        .map_err(|cause| Error::General(cause.to_string()))
}

/// Builds the verifier for outgoing connections. The dialled node must present a currently valid
/// server certificate of `cluster`, signed by one of `roots` and bearing the expected name.
pub(super) fn of_servers(
    roots: &Arc<RootCertStore>,
    cluster: u128,
    answered: Arc<OnceLock<NodeIdentity>>,
) -> Result<Arc<dyn ServerCertVerifier>, Error> {
    let inner = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider())
        .build()
        .map_err(|cause| Error::General(cause.to_string()))?;
    Ok(Arc::new(Servers { inner, cluster, answered }))
}

/// The `ring` crypto provider. It is chosen explicitly, because rustls panics when a build contains
/// two providers and none is chosen. AES-128-GCM is preferred: it is the cheapest cipher on CPUs
/// with AES instructions, and secure enough.
pub(super) fn provider() -> Arc<CryptoProvider> {
    use ring::cipher_suite::{TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256};
    Arc::new(CryptoProvider {
        cipher_suites: vec![TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256],
        ..ring::default_provider()
    })
}

/// The readable message of a certificate error, without the wrapping that rustls adds to errors of
/// custom verifiers.
pub(super) fn reason(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => cause.to_string(),
        other => other.to_string(),
    }
}

/// Describes an error for a chain that graven cannot verify, or that breaks a constraint of one of
/// its authorities; `None` for all other errors.
pub(super) fn unsupported(error: &Error) -> Option<&'static str> {
    let Error::InvalidCertificate(kind) = error else { return None };
    match kind {
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => Some(
            "the chain has a signature that graven cannot verify; it supports RSA with SHA-256 or above, and P-256 and \
             P-384 with SHA-256 or SHA-384",
        ),
        // rustls has no variants for these webpki errors, so they are matched by their text.
        CertificateError::Other(OtherError(cause)) => match cause.to_string().as_str() {
            "UnsupportedCriticalExtension" => Some("the chain has a critical extension that graven does not support"),
            "EndEntityUsedAsCa" => Some("its issuer is no authority (CA:TRUE)"),
            "NameConstraintViolation" => Some("the name constraints of an authority exclude one of its names"),
            "PathLenConstraintViolated" => Some("the chain has more intermediates than one of them allows"),
            _ => None,
        },
        _ => None,
    }
}

/// Extracts the readable message from a QUIC close reason that reports a refused certificate. The
/// result is a single line, because it is written to logs and terminals.
///
/// The close reason is rustls' printed error, which wraps the message in `Other(OtherError(..))`.
pub(crate) fn sentence(reason: &str) -> String {
    let line: String = reason.chars().map(|c| if c.is_control() { ' ' } else { c }).take(REASON_CHARS_MAX).collect();
    let line = line.strip_prefix("invalid peer certificate: ").unwrap_or(&line);
    // The closing `))` is missing if the reason was truncated to fit into a packet.
    let unwrapped = line.strip_prefix(WRAPPER_PREFIX).map(|rest| rest.strip_suffix(WRAPPER_SUFFIX).unwrap_or(rest));
    let line = unwrapped.unwrap_or(line).trim();
    if line.is_empty() { "certificate refused without a reason".to_owned() } else { line.to_owned() }
}

/// The text that rustls prints before the message of a custom verifier's error.
const WRAPPER_PREFIX: &str = "Other(OtherError(";
/// The text that rustls prints after the message of a custom verifier's error.
const WRAPPER_SUFFIX: &str = "))";
/// Close reasons are truncated to this length. The limit is longer than this module's own messages,
/// to leave room for messages from other software.
const REASON_CHARS_MAX: usize = 300;

/// Implements the methods that both of rustls' verifier traits have, by calling `self.inner`.
macro_rules! signature_checks_of_inner {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.inner.verify_tls12_signature(message, cert, dss)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            dss: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.inner.verify_tls13_signature(message, cert, dss)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.inner.supported_verify_schemes()
        }
    };
}

#[derive(Debug)]
struct Clients {
    inner: Arc<dyn ClientCertVerifier>,
    cluster: u128,
    is_mandatory: bool,
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self
            .inner
            .verify_client_cert(end_entity, &signers(intermediates), now)
            .map_err(|cause| explain(cause, end_entity, intermediates, self.cluster))?;
        check_identity(end_entity, self.cluster)?;
        Ok(verified)
    }

    signature_checks_of_inner!();
}

#[derive(Debug)]
struct Servers {
    inner: Arc<WebPkiServerVerifier>,
    cluster: u128,
    answered: Arc<OnceLock<NodeIdentity>>,
}

impl Servers {
    /// Builds the error for a node of this cluster whose certificate is signed by a CA that is not
    /// trusted locally. That node verified its certificate against its own `ca.crt` at startup, so
    /// the local `ca.crt` is probably outdated.
    fn unknown_authority(&self, cause: &Error, der: &CertificateDer<'_>) -> Option<Error> {
        let identity = Identity::of_certificate(der).ok().filter(|identity| identity.cluster() == self.cluster)?;
        let is_unknown = matches!(
            cause,
            Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)
        );
        is_unknown.then(|| {
            refused(format!(
                "the ca.crt of the connecting side lacks the authority of {identity}: that certificate is not signed \
                 by one in the file; if the authority was replaced, copy the current ca.crt over it"
            ))
        })
    }

    /// If the handshake failed because a different node of this cluster answered, stores that
    /// node's identity in `answered`. rustls checks the name last, so the certificate has passed
    /// all other checks.
    fn note_other_node(&self, cause: &Error, der: &CertificateDer<'_>) {
        let is_other_name = matches!(
            cause,
            Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }
            )
        );
        if is_other_name
            && let Ok(Identity::Node(node)) = Identity::of_certificate(der)
            && node.cluster == self.cluster
        {
            let _ = self.answered.set(node);
        }
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self
            .inner
            .verify_server_cert(end_entity, &signers(intermediates), server_name, ocsp_response, now)
            .map_err(|cause| {
                self.note_other_node(&cause, end_entity);
                self.unknown_authority(&cause, end_entity)
                    .filter(|_| chain::check_signers(intermediates).is_ok())
                    .unwrap_or_else(|| explain(cause, end_entity, intermediates, self.cluster))
            })?;

        // Check the certificate's identity too, not only its host name. An outside authority may
        // put the same host name, or a wildcard, into the certificate of a client or of another
        // node.
        match check_identity(end_entity, self.cluster)? {
            Identity::Node(node) if super::server_name(&node.name).eq_ignore_ascii_case(&server_name.to_str()) => {
                Ok(verified)
            }
            other => Err(refused(of_unexpected(&other))),
        }
    }

    signature_checks_of_inner!();
}

/// The intermediates that may sign certificates. Unlike OpenSSL, rustls ignores their key usage.
fn signers<'a>(intermediates: &[CertificateDer<'a>]) -> Vec<CertificateDer<'a>> {
    intermediates.iter().filter(|der| chain::may_sign(der)).cloned().collect()
}

/// Checks that a certificate belongs to `cluster`, and returns its holder. A valid signature is not
/// enough, because the authority may also sign for other clusters and other programs.
fn check_identity(der: &CertificateDer<'_>, cluster: u128) -> Result<Identity, Error> {
    let identity = Identity::of_certificate(der).map_err(|cause| refused(cause.to_string()))?;
    if identity.cluster() != cluster {
        return Err(refused(of_another(&identity, cluster)));
    }
    // Require the extended key usage extension, because rustls accepts a certificate without it for
    // any purpose.
    if !chain::parse(der).is_ok_and(|parsed| matches!(parsed.extended_key_usage(), Ok(Some(_)))) {
        return Err(refused(format!("certificate of {identity} has no extended key usage")));
    }
    Ok(identity)
}

/// Turns rustls' error `cause` into a message that names the certificate's holder, the relevant
/// date and a remedy. The certificate is unverified, so its content must be used for nothing but
/// this message.
fn explain(cause: Error, der: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>], cluster: u128) -> Error {
    let Error::InvalidCertificate(kind) = &cause else { return cause };
    let identity = match Identity::of_certificate(der) {
        Ok(identity) => identity,
        Err(unnamed) => return refused(unnamed.to_string()),
    };

    let dates = dates(der).ok();
    match (kind, dates) {
        (CertificateError::ExpiredContext { time, not_after }, Some(own)) if *time <= own.not_after.into() => {
            let not_after = super::UnixTime(i64::try_from(not_after.as_secs()).unwrap_or(i64::MAX));
            refused(format!("an intermediate of the certificate of {identity} expired at {not_after}; renew it"))
        }
        (CertificateError::NotValidYetContext { time, .. }, Some(own)) if *time >= own.not_before.into() => {
            refused(format!(
                "an intermediate of the certificate of {identity} is not valid yet; compare the clocks of both hosts"
            ))
        }
        (CertificateError::Expired | CertificateError::ExpiredContext { .. }, Some(Dates { not_after, .. })) => {
            refused(format!(
                "certificate of {identity} expired at {not_after}; issue a new one with `graven certs renew`"
            ))
        }
        (
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
            Some(Dates { not_before, .. }),
        ) => refused(format!(
            "certificate of {identity} is valid from {not_before} on; compare the clocks of both hosts"
        )),
        _ if identity.cluster() != cluster => refused(of_another(&identity, cluster)),
        (CertificateError::UnknownIssuer | CertificateError::BadSignature, _) => {
            if let Err(why) = chain::check_signers(intermediates) {
                return refused(format!("certificate of {identity} is refused: {why}"));
            }
            let issuer = chain::issuer(intermediates.last().unwrap_or(der)).unwrap_or_default();
            refused(format!(
                "certificate of {identity} was not signed by this cluster's authority, or an intermediate is missing; \
                 add that, or update an outdated ca.crt (issuer {issuer:?})"
            ))
        }
        (CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. }, _) => refused(format!(
            "certificate of {identity} is not valid for this purpose: it or an intermediate lacks the extended key \
             usage, and a client's certificate cannot identify a node"
        )),
        (CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. }, _) => {
            refused(of_unexpected(&identity))
        }
        _ => {
            let why = unsupported(&cause).map_or_else(|| reason(&cause), str::to_owned);
            refused(format!("certificate of {identity} is refused: {why}"))
        }
    }
}

fn of_unexpected(identity: &Identity) -> String {
    format!("certificate is of {identity}, another one was expected at this address")
}

fn of_another(identity: &Identity, cluster: u128) -> String {
    format!("certificate is of {identity}{OWN_CLUSTER}{cluster:032x}; check the address and whose files are used")
}

/// Whether the message of a refusal says that the two sides belong to different clusters.
#[must_use]
pub fn names_another_cluster(message: &str) -> bool {
    message.contains(OWN_CLUSTER)
}

const OWN_CLUSTER: &str = ", this is cluster ";

fn refused(sentence: String) -> Error {
    Error::InvalidCertificate(CertificateError::Other(OtherError(Arc::new(Explanation(sentence)))))
}

#[derive(thiserror::Error)]
#[error("{0}")]
struct Explanation(String);

/// Prints the bare message, without quotes or escapes. rustls puts this `Debug` output into the
/// connection's close reason, from which [`sentence`] extracts it on the other side.
impl std::fmt::Debug for Explanation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test whose scene cannot be set has failed")]
mod tests {
    use std::time::{Duration, SystemTime, UNIX_EPOCH};

    use rustls::pki_types::pem::PemObject;

    use super::super::{Authority, Validity, server_name};
    use super::*;

    /// A certificate stays valid after its authority's own certificate has expired. `graven doctor`
    /// and docs/install/certificates.md promise this.
    #[test]
    fn certificates_outlive_the_authority_that_signed_them() {
        const YEAR: Duration = Duration::from_secs(365 * 86_400);
        let authority = Authority::create(7).unwrap().with_validity(Validity::from_now(20 * YEAR));
        let root = CertificateDer::from_pem_slice(authority.certificate_pem().as_bytes()).unwrap();
        let node = authority.issue_node("n1", 1, ["h"]).unwrap();
        let node = CertificateDer::from_pem_slice(node.certificate_pem.as_bytes()).unwrap();
        let in_15_years = UnixTime::since_unix_epoch(SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + 15 * YEAR);
        assert!(
            dates(&root).unwrap().not_after.0 < i64::try_from(in_15_years.as_secs()).unwrap(),
            "the authority has not expired"
        );
        let mut roots = RootCertStore::empty();
        roots.add(root).unwrap();
        let roots = Arc::new(roots);
        let name = ServerName::try_from(server_name("n1")).unwrap();
        of_clients(&roots, 7).unwrap().verify_client_cert(&node, &[], in_15_years).unwrap();
        of_servers(&roots, 7, Arc::default()).unwrap().verify_server_cert(&node, &[], &name, &[], in_15_years).unwrap();
    }

    #[test]
    fn an_outdated_ca_file_is_named_as_the_cause() {
        let first = Authority::create(7).unwrap();
        let node = first.successor().unwrap().issue_node("n1", 1, ["h"]).unwrap();
        let node = CertificateDer::from_pem_slice(node.certificate_pem.as_bytes()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(first.certificate_pem().as_bytes()).unwrap()).unwrap();
        let name = ServerName::try_from(server_name("n1")).unwrap();
        let verifier = of_servers(&Arc::new(roots), 7, Arc::default()).unwrap();
        let said = reason(&verifier.verify_server_cert(&node, &[], &name, &[], UnixTime::now()).unwrap_err());
        assert!(said.starts_with("the ca.crt of the connecting side lacks"), "{said}");
    }

    #[test]
    fn sentence_is_extracted_from_a_close_reason() {
        let said = "certificate of node n1 (1) expired; issue a new one with `graven certs node`";
        let reason = refused(said.to_owned()).to_string();
        assert_eq!(sentence(&reason), said, "{reason}");
        assert_eq!(sentence(&reason[..reason.len() - 10]), said[..said.len() - 8]);
        assert_eq!(sentence("invalid peer certificate: UnknownIssuer"), "UnknownIssuer");
        assert_eq!(sentence("two\nlines"), "two lines");
        assert_eq!(sentence(""), "certificate refused without a reason");
    }
}
