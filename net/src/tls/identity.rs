//! The identity in a certificate: an authority, a node or a client of one cluster.
//!
//! The identity is a URI among the subject alternative names: `graven://<cluster>/authority`,
//! `graven://<cluster>/node/<id>/<name>` or `graven://<cluster>/client/<name>/<role>`, with the
//! cluster as 32 hex digits. A certificate without such a URI, or with two, has no identity: if one
//! of several were picked, a client could pass as a node.
//!
//! The URI of a restricted client ends with `?` and its [`Scope`].

use std::fmt;

use graven_protocol::access::{IdentityError, NAME_BYTES_MAX, Role, SCHEME};
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

use super::{Dates, Scope, UnixTime};

/// The holder of a certificate, as named in the certificate that the cluster's authority has
/// signed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Identity {
    /// The cluster's certificate authority, which signs the certificates of nodes and clients.
    Authority {
        cluster: u128,
    },
    Node(NodeIdentity),
    Client(ClientIdentity),
}

/// The identity in a node's certificate, read from the URI `graven://<cluster>/node/<id>/<name>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct NodeIdentity {
    pub cluster: u128,
    /// The node's id, from 1.
    pub node: u64,
    pub name: String,
}

/// The identity in a client's certificate, read from the URI
/// `graven://<cluster>/client/<name>/<role>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ClientIdentity {
    /// The only cluster that the client may connect to.
    pub cluster: u128,
    pub name: String,
    pub role: Role,
}

impl Identity {
    /// The cluster whose authority signed the certificate.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        match self {
            Self::Authority { cluster } => *cluster,
            Self::Node(node) => node.cluster,
            Self::Client(client) => client.cluster,
        }
    }

    /// The kind of holder, for messages: `authority`, `node` or `client`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Authority { .. } => "authority",
            Self::Node(_) => "node",
            Self::Client(_) => "client",
        }
    }

    /// The `graven://` URI that encodes this identity among a certificate's subject alternative
    /// names.
    #[must_use]
    pub fn uri(&self) -> String {
        match self {
            Self::Authority { cluster } => format!("{SCHEME}{cluster:032x}/authority"),
            Self::Node(holder) => format!("{SCHEME}{:032x}/node/{}/{}", holder.cluster, holder.node, holder.name),
            Self::Client(holder) => format!("{SCHEME}{:032x}/client/{}/{}", holder.cluster, holder.name, holder.role),
        }
    }

    /// Reads the identity from a certificate without verifying the signature.
    ///
    /// # Errors
    /// When the certificate cannot be parsed, or does not carry exactly one well-formed graven URI.
    pub fn of_certificate(der: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        Self::with_scope(der).map(|(identity, _)| identity)
    }

    /// Like [`Identity::of_certificate`], but also returns a restricted client's scope.
    pub(super) fn with_scope(der: &CertificateDer<'_>) -> Result<(Self, Option<Scope>), IdentityError> {
        let (_, certificate) = x509_parser::certificate::X509Certificate::from_der(der)
            .map_err(|cause| IdentityError::Certificate(cause.to_string()))?;
        let names = certificate
            .subject_alternative_name()
            .map_err(|cause| IdentityError::Certificate(cause.to_string()))?
            .ok_or(IdentityError::NoUri)?;
        Self::among(&names.value.general_names)
    }

    /// Finds the identity and the scope among subject alternative names.
    pub(super) fn among(names: &[GeneralName<'_>]) -> Result<(Self, Option<Scope>), IdentityError> {
        let mut uris = names.iter().filter_map(|name| match name {
            GeneralName::URI(uri) if uri.starts_with(SCHEME) => Some(*uri),
            _ => None,
        });
        let uri = uris.next().ok_or(IdentityError::NoUri)?;
        if uris.next().is_some() {
            return Err(IdentityError::SeveralUris);
        }

        let Some((holder, query)) = uri.split_once('?') else { return Ok((Self::parse(uri)?, None)) };
        match (Self::parse(holder)?, Scope::from_query(query)) {
            (client @ Self::Client(_), Some(scope)) => Ok((client, Some(scope))),
            _ => Err(IdentityError::Uri(uri.chars().take(NAME_BYTES_MAX * 4).collect())),
        }
    }

    fn parse(uri: &str) -> Result<Self, IdentityError> {
        let malformed = || IdentityError::Uri(uri.chars().take(NAME_BYTES_MAX * 2).collect());
        let path = uri.strip_prefix(SCHEME).ok_or_else(malformed)?;
        let parts: Vec<&str> = path.splitn(5, '/').collect();
        let hex = parts.first().copied().unwrap_or_default();
        if hex.len() != 32 || !hex.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(malformed());
        }
        let cluster = u128::from_str_radix(hex, 16).map_err(|_| malformed())?;

        let identity = match parts.get(1..).unwrap_or_default() {
            ["authority"] => Self::Authority { cluster },
            ["node", id, name] => {
                check_name(name)?;
                let node: u64 = id.parse().map_err(|_| malformed())?;
                Self::Node(NodeIdentity { cluster, node, name: (*name).to_owned() })
            }
            ["client", name, role] => {
                check_name(name)?;
                Self::Client(ClientIdentity { cluster, name: (*name).to_owned(), role: role.parse()? })
            }
            _ => return Err(malformed()),
        };

        // Accept only the canonical spelling of the URI, so that node ids such as "007" and "+7"
        // are refused. Node id 0 is not valid either.
        if identity.uri() != uri || matches!(&identity, Self::Node(holder) if holder.node == 0) {
            return Err(malformed());
        }
        Ok(identity)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Authority { cluster } => write!(f, "authority of cluster {cluster:032x}"),
            Self::Node(holder) => {
                write!(f, "node {} (id {}) of cluster {:032x}", holder.name, holder.node, holder.cluster)
            }
            Self::Client(holder) => {
                write!(f, "client {} (role {}) of cluster {:032x}", holder.name, holder.role, holder.cluster)
            }
        }
    }
}

pub(super) fn dates(der: &CertificateDer<'_>) -> Result<Dates, IdentityError> {
    let (_, parsed) = x509_parser::certificate::X509Certificate::from_der(der)
        .map_err(|cause| IdentityError::Certificate(cause.to_string()))?;
    let found = parsed.validity();
    Ok(Dates { not_before: UnixTime(found.not_before.timestamp()), not_after: UnixTime(found.not_after.timestamp()) })
}

/// Checks the name of a node or a client: 1 to 40 characters of `a-z A-Z 0-9 - _`, with a letter or
/// digit at both ends.
///
/// Such a name can be part of a certificate's host name, of a URI, of a path and of a command line.
///
/// # Errors
/// [`IdentityError::Name`].
pub fn check_name(name: &str) -> Result<(), IdentityError> {
    let inner = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    let ends = |b: Option<&u8>| b.is_some_and(u8::is_ascii_alphanumeric);
    let bytes = name.as_bytes();
    if bytes.len() <= NAME_BYTES_MAX && bytes.iter().all(|b| inner(*b)) && ends(bytes.first()) && ends(bytes.last()) {
        return Ok(());
    }
    Err(IdentityError::Name(name.chars().take(NAME_BYTES_MAX).collect()))
}

/// The synthetic host name in a node's certificate. It is derived from the node's name, not from
/// its address.
#[must_use]
pub fn server_name(node_name: &str) -> String {
    format!("{node_name}{NODE_DOMAIN}")
}

/// The domain of the host names in node certificates. `.internal` is reserved: the public DNS never
/// resolves it.
const NODE_DOMAIN: &str = ".node.graven.internal";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_identity_reads_back_from_its_uri() {
        let cluster = 0x0123_4567_89ab_cdef_0011_2233_4455_6677;
        let all = [
            Identity::Authority { cluster },
            Identity::Node(NodeIdentity { cluster, node: 3, name: "n3".into() }),
            Identity::Client(ClientIdentity { cluster, name: "loader-1".into(), role: Role::Append }),
        ];
        for identity in all {
            assert_eq!(Identity::parse(&identity.uri()).unwrap(), identity);
        }
    }

    #[test]
    fn other_spellings_of_an_identity_are_refused() {
        let hex = format!("{:032x}", 7);
        for uri in [
            format!("graven://{hex}/node/03/n3"),
            format!("graven://{hex}/node/+3/n3"),
            format!("graven://{hex}/node/0/n3"),
            format!("graven://{hex}/node/3/n3/"),
            format!("graven://{hex}/node/3"),
            format!("graven://{hex}/node/3/a.b"),
            format!("graven://{hex}/client/c/root"),
            format!("graven://{hex}/client//read"),
            format!("graven://{hex}/"),
            format!("graven://{}/authority", "F".repeat(32)),
            "graven://7/authority".to_owned(),
            "graven:///authority".to_owned(),
        ] {
            assert!(Identity::parse(&uri).is_err(), "{uri} was accepted");
        }
    }

    #[test]
    fn names_that_would_break_paths_or_host_names_are_refused() {
        for name in ["", "-a", "a-", "a/b", "a.b", "a b", "\u{e9}", "a\n", &"x".repeat(41)] {
            assert!(check_name(name).is_err(), "{name:?} was accepted");
        }
        for name in ["a", "n1", "rack-7_b", "N1", &"x".repeat(40)] {
            assert!(check_name(name).is_ok(), "{name:?} was refused");
        }
    }
}
