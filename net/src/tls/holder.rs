//! The content of a node's or a client's certificate, and requests for such a certificate from an
//! outside authority (PKCS 10).

use std::net::IpAddr;
use std::path::Path;

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, SanType};
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer;

use super::credentials::read_small;
use super::identity::{ClientIdentity, Identity, NodeIdentity, check_name, server_name};
use super::{AuthorityError, Role, Scope, key};

/// A node or a client, with the names and usages that its certificate needs.
#[derive(Debug, Clone)]
pub struct Holder {
    pub(super) params: CertificateParams,
}

impl Holder {
    /// Describes the certificate of the node `id` of `cluster`. `addresses` are the node's host
    /// names or IP addresses, with or without ports. Only HTTP and Kafka clients verify these
    /// addresses.
    ///
    /// # Errors
    /// When `name` is not a valid name, `id` is zero, or an address is not ASCII.
    pub fn node<A: AsRef<str>>(
        cluster: u128,
        name: &str,
        id: u64,
        addresses: impl IntoIterator<Item = A>,
    ) -> Result<Holder, AuthorityError> {
        if id == 0 {
            return Err(AuthorityError::NodeZero);
        }
        let mut sans = vec![dns(&server_name(name))?];
        for address in addresses {
            let san = san_of(address.as_ref())?;
            if !sans.contains(&san) {
                sans.push(san);
            }
        }

        let identity = Identity::Node(NodeIdentity { cluster, node: id, name: name.to_owned() });
        let mut holder = Holder::named(name, &identity.uri())?;
        holder.params.subject_alt_names.extend(sans);
        holder.params.extended_key_usages.insert(0, ExtendedKeyUsagePurpose::ServerAuth);
        Ok(holder)
    }

    /// A client of `cluster`, restricted to `scope` if there is one.
    ///
    /// # Errors
    /// When `name` is not a valid name; [`AuthorityError::Address`] if [`Scope::check`] fails.
    pub fn client(cluster: u128, name: &str, role: Role, scope: Option<&Scope>) -> Result<Holder, AuthorityError> {
        let mut uri = Identity::Client(ClientIdentity { cluster, name: name.to_owned(), role }).uri();
        if let Some(scope) = scope {
            uri = format!("{uri}?{}", scope.to_query());
            scope.check().map_err(|_| AuthorityError::Address(uri.clone()))?;
        }
        Holder::named(name, &uri)
    }

    fn named(name: &str, uri: &str) -> Result<Holder, AuthorityError> {
        check_name(name)?;
        let mut params = parameters(uri, name)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        Ok(Holder { params })
    }

    /// Creates a key, and a request for its certificate.
    ///
    /// # Errors
    /// [`AuthorityError::Generate`] when the system gives no random bytes.
    pub fn request(&self) -> Result<Requested, AuthorityError> {
        let key = generate_key().map_err(AuthorityError::Generate)?;
        let request = self.params.serialize_request(&key).and_then(|request| request.pem());
        Ok(Requested { request_pem: request.map_err(AuthorityError::Generate)?, key_pem: key.serialize_pem() })
    }
}

/// A new private key and the request for its certificate, both in PEM form.
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Requested {
    pub request_pem: String,
    /// The contents of the key file.
    pub key_pem: String,
}

impl Requested {
    /// Appends the private key of the current certificate to `key_pem`, if the files `certificate`
    /// and `key` hold a matching pair. The key file then works both before and after the new
    /// certificate arrives.
    #[must_use]
    pub fn keeping_key_of(mut self, certificate: &Path, key: &Path) -> Requested {
        self.key_pem.extend(key::section_in_use(certificate, key));
        self
    }
}

/// The identity that the request in `file` asks for; `None` if there is no such request.
#[must_use]
pub fn requested_identity(file: &Path) -> Option<Identity> {
    let der = CertificateSigningRequestDer::from_pem_slice(&read_small(file).ok()?).ok()?;
    let (_, request) = X509CertificationRequest::from_der(&der).ok()?;
    let names = request.requested_extensions()?.find_map(|extension| match extension {
        ParsedExtension::SubjectAlternativeName(names) => Some(&names.general_names),
        _ => None,
    })?;
    Identity::among(names).ok().map(|(identity, _)| identity)
}

/// A new key for ECDSA with P-256, which receipts need. rcgen's default differs between its
/// versions, and a program that embeds graven chooses the version.
pub(super) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// The parameters of a certificate with this identity and common name.
pub(super) fn parameters(uri: &str, common_name: &str) -> Result<CertificateParams, AuthorityError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let uri = uri.try_into().map_err(|_| AuthorityError::Address(uri.to_owned()))?;
    params.subject_alt_names = vec![SanType::URI(uri)];
    Ok(params)
}

fn dns(name: &str) -> Result<SanType, AuthorityError> {
    let bad = || AuthorityError::Address(name.to_owned());
    if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.')) {
        return Err(bad());
    }
    Ok(SanType::DnsName(name.try_into().map_err(|_| bad())?))
}

/// The host part of `host`, `host:port`, `1.2.3.4:port`, `::1` or `[::1]:port`.
fn san_of(address: &str) -> Result<SanType, AuthorityError> {
    let bare = match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((inside, _)) => inside,
        None if address.matches(':').count() == 1 => address.split(':').next().unwrap_or(address),
        None => address,
    };
    // Certificates contain host names without the trailing dot of an absolute name (RFC 6125, 6.4).
    bare.parse::<IpAddr>().map_or_else(|_| dns(bare.trim_end_matches('.')), |ip| Ok(SanType::IpAddress(ip)))
}
