//! The content of a node's or a client's certificate, and requests for such a certificate from an
//! outside authority (PKCS 10).

use std::net::IpAddr;
use std::path::Path;

use rcgen::{CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose, SanType};
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;

use super::credentials::{parse_certificates, read_small};
use super::identity::{ClientIdentity, Identity, NodeIdentity, check_name, server_name};
use super::{AuthorityError, Role, Scope, TlsError, chain, key};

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
        let own_name = dns(&server_name(name))?;

        let identity = Identity::Node(NodeIdentity { cluster, node: id, name: name.to_owned() });
        let mut holder = Holder::named(name, &identity.uri())?;
        holder.params.subject_alt_names.push(own_name);
        holder.params.extended_key_usages.insert(0, ExtendedKeyUsagePurpose::ServerAuth);
        holder.with_hosts(addresses)
    }

    /// The holder of the first certificate in `file`, with its names, role and restriction. The
    /// certificate is not verified.
    ///
    /// # Errors
    /// When the file cannot be read, or does not begin with the certificate of a node or a client.
    pub fn of_certificate(file: &Path) -> Result<Holder, TlsError> {
        let unusable = |why: String| TlsError::Unusable { file: file.to_owned(), why };
        let leaf = &parse_certificates(file, &read_small(file)?)?[0];
        let (identity, scope) =
            Identity::with_scope(leaf).map_err(|cause| TlsError::Identity { file: file.to_owned(), cause })?;

        let holder = match identity {
            Identity::Node(node) => Holder::node(node.cluster, &node.name, node.node, [""; 0]),
            Identity::Client(client) => Holder::client(client.cluster, &client.name, client.role, scope.as_ref()),
            Identity::Authority { .. } => return Err(unusable("it is the certificate of an authority".to_owned())),
        };
        let mut holder = holder.map_err(|cause| unusable(cause.to_string()))?;

        let parsed = chain::parse(leaf).map_err(|cause| unusable(cause.to_string()))?;
        let names = parsed.subject_alternative_name().ok().flatten();
        for host in names.iter().flat_map(|names| &names.value.general_names).filter_map(host_in) {
            holder.add_name(host);
        }
        Ok(holder)
    }

    /// Adds host names or IP addresses, with or without ports.
    ///
    /// # Errors
    /// When an address is not ASCII.
    pub fn with_hosts<A: AsRef<str>>(
        mut self,
        addresses: impl IntoIterator<Item = A>,
    ) -> Result<Holder, AuthorityError> {
        for address in addresses {
            self.add_name(san_of(address.as_ref())?);
        }
        Ok(self)
    }

    fn add_name(&mut self, name: SanType) {
        if !self.params.subject_alt_names.contains(&name) {
            self.params.subject_alt_names.push(name);
        }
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
        self.request_for(&generate_key().map_err(AuthorityError::Generate)?)
    }

    /// Like [`Holder::request`], but for the first key in the file `key`, which stays as it is. So
    /// every program can go on using that file, and a request that waits stays valid. If the key is
    /// missing or not in PKCS 8, the request has a new one, as with [`Requested::keeping_key_of`].
    ///
    /// # Errors
    /// As [`Holder::request`].
    pub fn request_renewal(&self, certificate: &Path, key: &Path) -> Result<Requested, AuthorityError> {
        let sections = key::sections(&read_small(key).unwrap_or_default());
        match sections.first().and_then(|pem| KeyPair::from_pem(pem).ok()) {
            Some(first) => Ok(Requested { key_pem: sections.concat(), ..self.request_for(&first)? }),
            None => Ok(self.request()?.keeping_key_of(certificate, key)),
        }
    }

    fn request_for(&self, key: &KeyPair) -> Result<Requested, AuthorityError> {
        let request = self.params.serialize_request(key).and_then(|request| request.pem());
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
        self.key_pem.extend(key::key_in_use(certificate, key));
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

/// A certificate's alternative name, if it is a host name or an IP address.
fn host_in(name: &GeneralName<'_>) -> Option<SanType> {
    match *name {
        GeneralName::DNSName(name) => name.try_into().ok().map(SanType::DnsName),
        GeneralName::IPAddress(&[a, b, c, d]) => Some(SanType::IpAddress([a, b, c, d].into())),
        GeneralName::IPAddress(bytes) => Some(SanType::IpAddress(<[u8; 16]>::try_from(bytes).ok()?.into())),
        _ => None,
    }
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
