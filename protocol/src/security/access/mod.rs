//! What a client may do: its [`Role`], and the [`Scope`] that restricts it to certain streams, keys
//! and locks.

mod scope;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use self::scope::{Access, SCOPE_QUERY_BYTES_MAX, Scope};

/// The permissions of a client. Each role includes the permissions of the roles listed before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// Read and follow the log, ask for status.
    Read,
    /// Everything that `Read` allows, and appending to the log.
    Append,
    /// Everything that `Append` allows, and trimming the log, transferring the leadership and
    /// changing the members.
    Admin,
}

impl Role {
    /// The role's name in certificates and on the command line.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Append => "append",
            Self::Admin => "admin",
        }
    }

    /// The name that `--role` has for this role with `scope`.
    #[must_use]
    pub fn name_with(self, scope: Option<&Scope>) -> &'static str {
        if scope.is_some_and(Scope::is_monitor) { MONITOR_ROLE } else { self.as_str() }
    }

    /// Describes this role with `scope`, such as "append and --only shop/".
    #[must_use]
    pub fn describe_with(self, scope: Option<&Scope>) -> String {
        match scope.filter(|scope| !scope.is_monitor()) {
            Some(scope) => format!("{self} and {scope}"),
            None => self.name_with(scope).to_owned(),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl std::str::FromStr for Role {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        match text {
            "read" => Ok(Self::Read),
            "append" => Ok(Self::Append),
            "admin" => Ok(Self::Admin),
            _ => Err(IdentityError::Role(text.to_owned())),
        }
    }
}

/// Why a certificate does not identify a node, a client or a CA, or why a name or a role is
/// invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The bytes are not a valid DER-encoded X.509 certificate.
    #[error("certificate cannot be parsed: {0}")]
    Certificate(String),
    /// The certificate has no `graven://` URI among its subject alternative names.
    #[error("certificate was not made by graven: it carries no {SCHEME} name (a URI); make one with `graven certs`")]
    NoUri,
    /// The certificate has several `graven://` URIs. Picking one could let a client pass as a node.
    #[error("certificate carries several {SCHEME} names; make one for each with `graven certs`")]
    SeveralUris,
    /// The certificate's `graven://` URI has a form that this version does not know. The string is
    /// the beginning of that URI.
    #[error("certificate contains {0:?}, which is not a valid graven identity")]
    Uri(String),
    /// The role in a certificate or on the command line is unknown to this version.
    #[error("{0:?} is not a role; the roles are read, append and admin")]
    Role(String),
    /// A client certificate was required, but the certificate belongs to a node or an authority.
    #[error("{0} is on the port for clients; use a client's certificate, made with `graven certs client`")]
    NotAClient(String),
    /// The name of a node or client is not valid. The string is the first 40 characters of the
    /// name.
    #[error(
        "{0:?} is not a valid name; use 1 to {NAME_BYTES_MAX} of a-z, A-Z, 0-9, '-' and '_', beginning and ending with a letter or digit"
    )]
    Name(String),
}

/// The value of `--role` that stands for [`Role::Read`] with [`Scope::monitor`].
pub const MONITOR_ROLE: &str = "monitor";
/// The scheme of the URI that identifies a certificate's holder.
pub const SCHEME: &str = "graven://";
/// Maximum length of a node or client name. With prefixes and suffixes the name must still fit into
/// a DNS label (63 bytes) and a Unix socket path (108 bytes).
pub const NAME_BYTES_MAX: usize = 40;
