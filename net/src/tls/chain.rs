//! Certificate chains: a holder's certificate, followed by the intermediates that lead to a trusted
//! authority.
//!
//! rustls decides whether a chain is trusted. The checks here are for the files of this side: they
//! find what the other side would refuse, and say what is wrong with the file.

use std::sync::Arc;

use rustls::RootCertStore;
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use x509_parser::certificate::X509Certificate;
use x509_parser::error::X509Error;
use x509_parser::oid_registry::OID_EC_P256;
use x509_parser::x509::X509Version;

use super::identity::dates;
use super::{Dates, Identity, IdentityError, UnixTime, server_name, verifier};

/// Certificates in DER, the holder's first.
pub(super) type Chain = [CertificateDer<'static>];

pub(super) fn parse(der: &[u8]) -> Result<X509Certificate<'_>, ChainError> {
    let parsed = x509_parser::parse_x509_certificate(der);
    parsed.map(|(_, certificate)| certificate).map_err(ChainError::Parse)
}

/// The subject of a certificate, for messages.
pub(super) fn subject(der: &[u8]) -> String {
    parse(der).map(|certificate| certificate.subject().to_string()).unwrap_or_default()
}

pub(super) fn is_self_issued(der: &[u8]) -> bool {
    names_issuer(der, der)
}

/// Whether the certificate `der` names `issuer` as its issuer. No signature is checked.
pub(super) fn names_issuer(der: &[u8], issuer: &[u8]) -> bool {
    matches!((parse(der), parse(issuer)), (Ok(issued), Ok(issuer)) if issued.issuer().as_raw() == issuer.subject().as_raw())
}

/// Whether a certificate is that of an authority: graven's own, or an outside root or intermediate.
pub(super) fn is_authority(der: &CertificateDer<'_>) -> bool {
    // Certificates of version 1 have no extensions, and some old roots are of that version.
    let is_old_root = |parsed: &X509Certificate<'_>| parsed.version() == X509Version::V1 && is_self_issued(der);
    match Identity::of_certificate(der) {
        Ok(identity) => matches!(identity, Identity::Authority { .. }),
        Err(_) => parse(der).is_ok_and(|parsed| parsed.is_ca() || is_old_root(&parsed)),
    }
}

/// Whether a certificate in DER is that of an authority that graven has created. Such an authority
/// signs for one cluster only.
#[must_use]
pub fn is_own_authority(der: &[u8]) -> bool {
    matches!(Identity::of_certificate(&CertificateDer::from(der)), Ok(Identity::Authority { .. }))
}

/// The SHA-256 of a certificate in DER, in hexadecimal.
#[must_use]
pub fn fingerprint(der: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, der);
    data_encoding::HEXLOWER.encode(digest.as_ref())
}

/// Whether a certificate is valid for `host`, a host name or an IP address.
pub(super) fn names_host(leaf: &CertificateDer<'_>, host: &str) -> bool {
    let Ok(host) = ServerName::try_from(host.trim_end_matches('.')) else { return false };
    ParsedCertificate::try_from(leaf).is_ok_and(|leaf| verify_server_name(&leaf, &host).is_ok())
}

/// Whether the key usage of an authority's certificate, if it has one, allows signing certificates.
pub(super) fn may_sign(der: &[u8]) -> bool {
    parse(der)
        .is_ok_and(|parsed| parsed.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign())))
}

/// Checks that each of the authorities in `links` may sign certificates.
pub(super) fn check_signers(links: &[CertificateDer<'_>]) -> Result<(), ChainError> {
    match links.iter().find(|link| !may_sign(link)) {
        Some(link) => Err(ChainError::CannotSign { subject: subject(link) }),
        None => Ok(()),
    }
}

/// The shortest beginning of `chain` that a handshake accepts under `authorities`, or else all of
/// it. The rest, such as a cross-signed copy of the root, serves only those who trust another root,
/// so its dates do not matter here.
pub(super) fn needed<'a>(chain: &'a Chain, authorities: &Chain) -> &'a Chain {
    let is_enough = |links: &&Chain| {
        let last = &links[links.len() - 1];
        authorities.iter().any(|authority| names_issuer(last, authority))
            && verify(links, authorities, not_before(links)).is_ok()
    };
    (1..chain.len()).map(|len| &chain[..len]).find(is_enough).unwrap_or(chain)
}

/// The last second in which a verified chain is valid.
///
/// Root certificates are ignored, because their dates are not verified. An intermediate that had
/// expired before the handshake is ignored too, because the chain was verified without it.
pub(super) fn not_after(chain: &[CertificateDer<'_>]) -> UnixTime {
    let Some((leaf, intermediates)) = chain.split_first() else { return UnixTime(0) };
    let handshake = UnixTime(UnixTime::now().0 - HANDSHAKE_SECONDS_MAX);
    let ends = |der: &CertificateDer<'_>| dates(der).map_or(UnixTime(0), |dates| dates.not_after);

    let links = intermediates.iter().filter(|der| !is_self_issued(der)).map(ends);
    links.filter(|end| *end >= handshake).fold(ends(leaf), UnixTime::min)
}

/// The first second in which all certificates of a chain are valid.
pub(super) fn not_before(chain: &Chain) -> UnixTime {
    chain.iter().filter_map(|der| dates(der).ok()).map(|dates| dates.not_before).max().unwrap_or(UnixTime(0))
}

/// Checks the order of the certificates in a file, and returns the chain to present. The result
/// omits a root certificate at the end. Once the chain reaches one of `authorities`, it also omits
/// any unrelated certificates that follow.
pub(super) fn in_order<'a>(file: &'a Chain, authorities: &Chain) -> Result<&'a Chain, ChainError> {
    let Some(first) = file.first() else { return Ok(file) };
    if is_authority(first) && !file.iter().all(is_authority) {
        return Err(ChainError::AuthorityFirst { subject: subject(first) });
    }

    let is_link = |pair: &&Chain| !is_self_issued(&pair[0]) && names_issuer(&pair[0], &pair[1]);
    let (linked, rest) = file.split_at(1 + file.windows(2).take_while(is_link).count());
    let last = &linked[linked.len() - 1];
    let is_complete = linked.iter().any(|link| authorities.iter().any(|root| names_issuer(link, root)));
    if !rest.is_empty() && !is_complete {
        let issuer = issuer(last)?;
        if is_self_issued(last) || rest.iter().any(|later| names_issuer(last, later)) {
            let misplaced = subject(&rest[0]);
            return Err(ChainError::WrongOrder { misplaced });
        }
        return Err(ChainError::MissingIntermediate { issuer });
    }

    let has_root = linked.len() > 1 && is_self_issued(last);
    Ok(&linked[..linked.len() - usize::from(has_root)])
}

/// The name of a certificate's issuer, for messages.
pub(super) fn issuer(der: &[u8]) -> Result<String, ChainError> {
    Ok(parse(der)?.issuer().to_string())
}

/// Checks that each of `links` is valid at `now`. `kind` is what messages call them.
pub(super) fn check_dates(links: &Chain, kind: &'static str, now: UnixTime) -> Result<(), ChainError> {
    for link in links {
        let Dates { not_before, not_after } = dates(link)?;
        if now > not_after {
            return Err(ChainError::Expired { subject: subject(link), kind, not_after });
        }
        if now < not_before {
            return Err(ChainError::NotYetValid { subject: subject(link), kind, not_before });
        }
    }
    Ok(())
}

/// Checks that a certificate has what `net/PROTOCOL.md` requires of its holder, besides the URI.
pub(super) fn check_holder(leaf: &CertificateDer<'_>, identity: &Identity) -> Result<(), ChainError> {
    let parsed = parse(leaf)?;
    let lacks = |usage| Err(ChainError::MissingUsage { identity: identity.clone(), usage });
    if matches!(identity, Identity::Authority { .. }) || parsed.is_ca() {
        return Err(ChainError::IsAuthority);
    }

    if let Err(cause) = ParsedCertificate::try_from(leaf) {
        return Err(ChainError::Unsupported(cause));
    }

    let usages = parsed.extended_key_usage().ok().flatten().map(|extension| extension.value);
    if !usages.is_some_and(|usages| usages.client_auth) {
        return lacks("the extended key usage clientAuth");
    }
    if parsed.key_usage().ok().flatten().is_some_and(|usage| !usage.value.digital_signature()) {
        return lacks("the key usage digitalSignature");
    }

    let Identity::Node(node) = identity else { return Ok(()) };
    if !usages.is_some_and(|usages| usages.server_auth) {
        return lacks("the extended key usage serverAuth");
    }
    let curve = parsed.public_key().algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
    if curve != Some(OID_EC_P256) {
        return Err(ChainError::WrongCurve(identity.clone()));
    }
    let name = server_name(&node.name);
    if names_host(leaf, &name) { Ok(()) } else { Err(ChainError::MissingName { identity: identity.clone(), name }) }
}

/// Checks that one of `authorities` vouches for a chain at the time `moment`, as a handshake does.
pub(super) fn verify(chain: &Chain, authorities: &Chain, moment: UnixTime) -> Result<(), ChainError> {
    let (leaf, intermediates) = chain.split_first().ok_or(ChainError::Empty)?;
    let cluster = Identity::of_certificate(leaf)?.cluster();
    let verifier = verifier::of_clients(&store(authorities), cluster)?;
    verifier.verify_client_cert(leaf, intermediates, moment.into()).map(drop).map_err(ChainError::Rejected)
}

/// Like [`verify`], for the ordered chain of a file, with two more checks. A node's chain must also
/// be valid for a TLS server. And the chain must meet the authority's path length constraint, which
/// rustls ignores but curl enforces.
pub(super) fn verify_file(chain: &Chain, authorities: &Chain, moment: UnixTime) -> Result<(), ChainError> {
    let (leaf, intermediates) = chain.split_first().ok_or(ChainError::Empty)?;
    verify(chain, authorities, moment)?;

    if let Ok(Identity::Node(node)) = Identity::of_certificate(leaf) {
        let name = ServerName::try_from(server_name(&node.name))?;
        let verifier = verifier::of_servers(&store(authorities), node.cluster, Arc::default());
        let verified =
            verifier.and_then(|verifier| verifier.verify_server_cert(leaf, intermediates, &name, &[], moment.into()));
        verified.map_err(ChainError::Rejected)?;
    }

    let anchor = chain.iter().enumerate().find_map(|(below, link)| {
        authorities.iter().find(|authority| names_issuer(link, authority)).map(|authority| (below, authority))
    });
    let Some((below, authority)) = anchor else { return Ok(()) };
    let parsed = parse(authority)?;
    match parsed.basic_constraints().ok().flatten().and_then(|constraints| constraints.value.path_len_constraint) {
        Some(allowed) if below > allowed as usize => {
            Err(ChainError::PathTooLong { subject: subject(authority), allowed, below })
        }
        _ => Ok(()),
    }
}

/// A trust store of `authorities`. Those that rustls rejects are skipped, and vouch for nothing.
pub(super) fn store(authorities: &Chain) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(authorities.iter().cloned());
    Arc::new(roots)
}

/// A defect of a certificate or its chain.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChainError {
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Name(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    Verifier(#[from] rustls::Error),
    #[error("{}", verifier::reason(.0))]
    Rejected(rustls::Error),
    #[error("{}", verifier::unsupported(.0).map_or_else(|| verifier::reason(.0), str::to_owned))]
    Unsupported(rustls::Error),
    #[error("there is no certificate")]
    Empty,
    #[error("a certificate cannot be parsed: {0}")]
    Parse(x509_parser::nom::Err<X509Error>),
    #[error("the authority {subject:?} lacks the key usage keyCertSign")]
    CannotSign { subject: String },
    #[error("the certificates are in the wrong order: {subject:?} is an authority; {ORDER}")]
    AuthorityFirst { subject: String },
    #[error("the {kind} {subject:?} expired at {not_after}; get a current one")]
    Expired { subject: String, kind: &'static str, not_after: UnixTime },
    #[error("the {kind} {subject:?} is valid from {not_before} on; check the clock")]
    NotYetValid { subject: String, kind: &'static str, not_before: UnixTime },
    #[error("the authority {subject:?} allows {allowed} intermediates, and there are {below}")]
    PathTooLong { subject: String, allowed: u32, below: usize },
    #[error("the intermediates are in the wrong order: {misplaced:?} is misplaced; {ORDER}")]
    WrongOrder { misplaced: String },
    #[error("the intermediate {issuer:?} is missing; {ORDER}")]
    MissingIntermediate { issuer: String },
    #[error("it is the certificate of an authority (CA:TRUE), not of a node or a client")]
    IsAuthority,
    #[error(
        "the key of {0} is not for ECDSA with P-256, which receipts need; `graven certs node --request` \
             makes one"
    )]
    WrongCurve(Identity),
    #[error("the certificate of {identity} lacks {usage}; have it issued with that")]
    MissingUsage { identity: Identity, usage: &'static str },
    #[error("the certificate of {identity} lacks the DNS name {name}; have it issued with that")]
    MissingName { identity: Identity, name: String },
    #[error("the certificate lacks the extended key usage serverAuth; have it issued with that")]
    PortLacksServerAuth,
    #[error("the certificate lacks the key usage digitalSignature; have it issued with that")]
    PortLacksDigitalSignature,
    #[error("a certificate was signed by another issuer of the same name; use the right intermediates")]
    BadSignature,
    #[error("the issuer {issuer:?} is not a given root, so an intermediate is missing; {ORDER}")]
    UnknownIssuer { issuer: String },
    #[error("{why}; a port would still present it, so check it with `openssl verify`")]
    PortUnsupported { why: &'static str },
}

const ORDER: &str = "put the holder's certificate first, and after each certificate that of its issuer";
/// Upper bound on the duration of a TLS handshake. It exceeds the handshake timeout of every port.
const HANDSHAKE_SECONDS_MAX: i64 = 60;
