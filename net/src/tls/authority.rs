//! The cluster's certificate authority: signs the certificates of nodes and clients.

use std::{
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rcgen::{BasicConstraints, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use super::{
    Holder, IdentityError, Role, Scope,
    credentials::{decrypt, is_encrypted},
    holder::{generate_key, parameters},
    identity::Identity,
};
use crate::text_file;

/// A cluster's certificate authority (CA): its certificate and its private key.
///
/// Whoever has the private key can issue certificates for nodes and clients. Only `graven certs`
/// and `graven init --join` need the key; running nodes do not.
pub struct Authority {
    cluster: u128,
    certificate_pem: String,
    /// The trusted CA certificates, oldest first. During a CA rotation these are the old and the
    /// new CA's certificates; otherwise only this CA's.
    trusted_pem: String,
    key: KeyPair,
    validity: Option<Validity>,
}

impl Authority {
    /// Creates the authority of a new cluster, valid for ten years.
    ///
    /// # Errors
    /// [`AuthorityError::Generate`] when the system gives no random bytes.
    pub fn create(cluster: u128) -> Result<Self, AuthorityError> {
        Self::create_named(cluster, format!("graven {cluster:032x}"))
    }

    /// Creates a new authority for the same cluster, for a CA rotation. The new authority gets a
    /// different name, because verifiers look up an authority by its name.
    ///
    /// # Errors
    /// As [`Authority::create`].
    pub fn successor(&self) -> Result<Self, AuthorityError> {
        Self::successor_in(self.cluster)
    }

    pub(super) fn successor_in(cluster: u128) -> Result<Self, AuthorityError> {
        Self::create_named(cluster, format!("graven {cluster:032x} {:08x}", rand::random::<u32>()))
    }

    fn create_named(cluster: u128, name: String) -> Result<Self, AuthorityError> {
        let key = generate_key().map_err(AuthorityError::Generate)?;
        let validity = Validity::from_now(AUTHORITY_LIFE);
        let mut params = parameters(&Identity::Authority { cluster }.uri(), &name)?;
        params.not_before = validity.not_before.into();
        params.not_after = validity.not_after.into();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let certificate = params.self_signed(&key).map_err(AuthorityError::Generate)?;
        Ok(Self { cluster, certificate_pem: certificate.pem(), trusted_pem: certificate.pem(), key, validity: None })
    }

    /// Loads the authority that currently signs certificates. That is `ca.crt` and `ca.key` in
    /// `dir`, unless a CA rotation has already switched to the new authority: see [`Replacement`].
    ///
    /// # Errors
    /// As [`Authority::load_one`].
    pub fn load(dir: impl AsRef<Path>) -> Result<Self, AuthorityError> {
        let loaded = Replacement::load(dir.as_ref(), |dir| Self::load_one(dir), Self::certificate_pem);
        loaded.map(|(authority, trusted_pem)| Self { trusted_pem, ..authority })
    }

    /// Reads `ca.crt` and `ca.key` from `dir`.
    ///
    /// # Errors
    /// When a file cannot be read, or was not written by [`Authority::save`].
    pub fn load_one(dir: impl AsRef<Path>) -> Result<Self, AuthorityError> {
        let damaged = |file: &Path, what: String| AuthorityError::Damaged { file: file.to_owned(), what };
        let read = |name: &str| {
            let file = dir.as_ref().join(name);
            let bytes = fs::read(&file).map_err(|cause| AuthorityError::Read { file: file.clone(), cause })?;
            let text = text_file::decode(bytes).map_err(|(_, what)| damaged(&file, what))?;
            Ok::<_, AuthorityError>((file, text))
        };

        let (certificate_file, certificate_pem) = read(AUTHORITY_CERTIFICATE)?;
        let (key_file, key_pem) = read(AUTHORITY_KEY)?;
        let key = KeyPair::from_pem(&key_pem).map_err(|cause| {
            if is_encrypted(key_pem.as_bytes()) {
                AuthorityError::Encrypted { file: key_file.clone() }
            } else {
                damaged(&key_file, cause.to_string())
            }
        })?;

        let der = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|cause| damaged(&certificate_file, cause.to_string()))?;
        let cluster = match Identity::of_certificate(&der) {
            Ok(Identity::Authority { cluster }) => cluster,
            Ok(other) => {
                return Err(damaged(&certificate_file, format!("it is the certificate of a {}", other.kind())));
            }
            Err(cause) => return Err(damaged(&certificate_file, cause.to_string())),
        };

        if !holds_key(&der, &key) {
            return Err(AuthorityError::Mismatch { certificate: certificate_file, key: key_file });
        }
        Ok(Self { cluster, trusted_pem: certificate_pem.clone(), certificate_pem, key, validity: None })
    }

    /// Writes `ca.crt` and `ca.key` into `dir`. Only the owner can read the key file. Existing
    /// files are never overwritten.
    ///
    /// # Errors
    /// [`AuthorityError::Write`] when a file exists already or cannot be written.
    pub fn save(&self, dir: impl AsRef<Path>) -> Result<(), AuthorityError> {
        let dir = dir.as_ref();
        write_new(&dir.join(AUTHORITY_KEY), self.key.serialize_pem().as_bytes(), Secrecy::Secret)?;
        write_new(&dir.join(AUTHORITY_CERTIFICATE), self.certificate_pem.as_bytes(), Secrecy::Public)
    }

    /// The id of the cluster. Every certificate that this authority issues contains this id.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.cluster
    }

    /// The contents of the `ca` file for nodes and clients. Normally that is this authority's
    /// certificate. During a CA rotation, it holds the certificates of both the old and the new
    /// authority.
    #[must_use]
    pub fn trusted_pem(&self) -> &str {
        &self.trusted_pem
    }

    /// The authority's own certificate.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Sets the validity period of the certificates that this authority will issue. The default is
    /// two years.
    #[must_use]
    pub fn with_validity(mut self, validity: Validity) -> Self {
        self.validity = Some(validity);
        self
    }

    /// Creates a key and a certificate for node `id`, called `name`. The certificate lists
    /// `addresses` (host names or IP addresses, without their ports) only for the benefit of people
    /// and other tools. graven verifies only the name, so a node may change its address.
    ///
    /// # Errors
    /// When `name` is not a valid name, `id` is zero, or an address is not ASCII.
    pub fn issue_node<A: AsRef<str>>(
        &self,
        name: &str,
        id: u64,
        addresses: impl IntoIterator<Item = A>,
    ) -> Result<Issued, AuthorityError> {
        self.issue(&Holder::node(self.cluster, name, id, addresses)?, None)
    }

    /// Creates a key and a certificate for a client called `name` with the permissions of `role`.
    ///
    /// # Errors
    /// When `name` is not a valid name.
    pub fn issue_client(&self, name: &str, role: Role) -> Result<Issued, AuthorityError> {
        self.issue(&Holder::client(self.cluster, name, role, None)?, None)
    }

    /// Like [`Authority::issue_client`], but restricts the client to the streams, keys and locks in
    /// `scope`.
    ///
    /// # Errors
    /// As [`Authority::issue_client`]; [`AuthorityError::Address`] if [`Scope::check`] fails.
    pub fn issue_restricted(&self, name: &str, role: Role, scope: &Scope) -> Result<Issued, AuthorityError> {
        self.issue(&Holder::client(self.cluster, name, role, Some(scope))?, None)
    }

    /// Creates a key and a certificate for `holder`. If `validity` is set, it overrides the
    /// validity period that this authority normally gives to certificates.
    ///
    /// # Errors
    /// [`AuthorityError::Generate`] when the system gives no random bytes.
    pub fn issue(&self, holder: &Holder, validity: Option<Validity>) -> Result<Issued, AuthorityError> {
        let validity = validity.or(self.validity).unwrap_or_else(|| Validity::from_now(CERTIFICATE_LIFE));
        let mut params = holder.params.clone();
        params.not_before = validity.not_before.into();
        params.not_after = validity.not_after.into();
        params.use_authority_key_identifier_extension = true;

        let issuer = Issuer::from_ca_cert_pem(&self.certificate_pem, &self.key).map_err(AuthorityError::Generate)?;
        let key = generate_key().map_err(AuthorityError::Generate)?;
        let certificate = params.signed_by(&key, &issuer).map_err(AuthorityError::Generate)?;
        Ok(Issued { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }
}

/// The stage of a CA rotation. The new authority is stored in a subdirectory of the old authority's
/// directory. Each later stage is entered by creating an empty marker file in that subdirectory, so
/// every transition is atomic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replacement {
    /// No rotation is in progress.
    None,
    /// Both the old and the new authority are trusted, and the old authority still signs
    /// certificates.
    Renewed,
    /// Both the old and the new authority are trusted, and the new authority signs certificates.
    Switched,
    /// Only the new authority is trusted. Its files are about to replace the old authority's.
    Retired,
}

impl Replacement {
    /// The subdirectory that holds the new authority during a CA rotation.
    pub const DIR: &str = "second";
    /// The file that marks [`Replacement::Switched`].
    pub const SWITCHED: &str = "signs";
    /// The file that marks [`Replacement::Retired`].
    pub const RETIRED: &str = "alone";

    /// Reads the rotation stage from the marker files in `dir`.
    #[must_use]
    pub fn of(dir: &Path) -> Replacement {
        let second = dir.join(Replacement::DIR);
        let stages = [
            (Replacement::RETIRED, Replacement::Retired),
            (Replacement::SWITCHED, Replacement::Switched),
            ("", Replacement::Renewed),
        ];
        stages.into_iter().find(|(file, _)| second.join(file).exists()).map_or(Replacement::None, |(_, stage)| stage)
    }

    /// Loads the authority that signs certificates at the current stage of the CA rotation in
    /// `dir`. Also returns the trusted CA certificates in PEM, for the `ca` file of nodes and
    /// clients.
    pub(super) fn load<T>(
        dir: &Path,
        load_one: impl Fn(&Path) -> Result<T, AuthorityError>,
        certificate_pem: impl Fn(&T) -> &str,
    ) -> Result<(T, String), AuthorityError> {
        let stage = Replacement::of(dir);
        let second = dir.join(Replacement::DIR);
        if matches!(stage, Replacement::None | Replacement::Retired) {
            let only = load_one(if stage == Replacement::None { dir } else { &second })?;
            let trusted_pem = certificate_pem(&only).to_owned();
            return Ok((only, trusted_pem));
        }

        let first = load_one(dir)?;
        let second = load_one(&second)?;
        let trusted_pem = format!("{}\n{}", certificate_pem(&first).trim_end(), certificate_pem(&second));
        Ok((if stage == Replacement::Switched { second } else { first }, trusted_pem))
    }
}

/// A newly issued certificate and its private key, both in PEM form. They exist only in memory
/// until [`Issued::save`].
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Issued {
    pub certificate_pem: String,
    /// The private key in PKCS 8.
    pub key_pem: String,
}

impl Issued {
    /// Writes the certificate file and the key file. Only the owner can read the key file. Existing
    /// files are never overwritten.
    ///
    /// # Errors
    /// [`AuthorityError::Write`] when a file exists already or cannot be written.
    pub fn save(&self, certificate: impl AsRef<Path>, key: impl AsRef<Path>) -> Result<(), AuthorityError> {
        write_new(key.as_ref(), self.key_pem.as_bytes(), Secrecy::Secret)?;
        write_new(certificate.as_ref(), self.certificate_pem.as_bytes(), Secrecy::Public)
    }
}

/// The period in which a certificate is valid, including both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Validity {
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl Validity {
    /// A period that ends `life` from now. It begins one hour ago, because the clocks of hosts
    /// differ.
    #[must_use]
    pub fn from_now(life: Duration) -> Self {
        let now = SystemTime::now();
        Self { not_before: now - CLOCK_SLACK, not_after: now + life }
    }

    /// The validity period for a node's certificate. `others` are the expiry times of the other
    /// nodes' certificates. The new certificate expires at least a week apart from each of them, so
    /// that a forgotten renewal takes down only one node at first.
    #[must_use]
    pub fn apart_from(others: &[SystemTime]) -> Self {
        let full = Validity::from_now(CERTIFICATE_LIFE);
        let distance = |end: SystemTime, other| end.duration_since(other).unwrap_or_else(|before| before.duration());
        let is_free = |end: &SystemTime| others.iter().all(|other| distance(*end, *other) > NODES_APART);

        // Searches day by day for an expiry far enough from the others: first up to a year before
        // the default expiry, and only then after it.
        let shorter = (0..365).map(|days| full.not_after - DAY * days);
        let longer = (1..u32::from(u16::MAX)).map(|days| full.not_after + DAY * days);
        Self { not_after: shorter.chain(longer).find(is_free).unwrap_or(full.not_after), ..full }
    }
}

/// An error in creating or reading an authority, or in issuing a certificate.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum AuthorityError {
    /// The name or the identity for a certificate is not valid.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("node id 0 is not valid; ids start at 1")]
    NodeZero,
    #[error("{0:?} is neither a host name nor an IP address")]
    Address(String),
    #[error("cannot generate a key or certificate: {0}")]
    Generate(#[source] rcgen::Error),
    #[error("cannot read {}: {cause}; point at the directory in which `graven init` made ca.crt and ca.key", file.display())]
    Read {
        file: PathBuf,
        #[source]
        cause: io::Error,
    },
    /// `ca.crt` or `ca.key` does not parse, or `ca.crt` is not an authority's certificate.
    #[error("{} is not the authority's: {what}; restore it from where `graven init` was run", file.display())]
    Damaged { file: PathBuf, what: String },
    #[error("{} is encrypted, and graven cannot ask for its passphrase; {}", file.display(), decrypt(file))]
    Encrypted { file: PathBuf },
    #[error("{} and {} do not belong together; restore both from where `graven init` was run", certificate.display(), key.display())]
    Mismatch { certificate: PathBuf, key: PathBuf },
    #[error("cannot write {}: {cause}; existing keys and certificates are never overwritten; move the file away first", file.display())]
    Write {
        file: PathBuf,
        #[source]
        cause: io::Error,
    },
}

/// File name of the authority's certificate, in the directory of [`Authority::save`] and
/// [`Authority::load`].
pub const AUTHORITY_CERTIFICATE: &str = "ca.crt";
/// File name of the authority's private key, which [`Authority::save`] makes readable by its owner
/// only.
pub const AUTHORITY_KEY: &str = "ca.key";

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const AUTHORITY_LIFE: Duration = DAY.saturating_mul(3652);
/// Default lifetime of a certificate: two years. That is long enough that a renewal is never
/// urgent, and short enough that operators stay practised in renewing.
const CERTIFICATE_LIFE: Duration = DAY.saturating_mul(730);
/// Minimum time between the certificate expiries of two nodes: a week, plus a minute for rounding.
const NODES_APART: Duration = Duration::from_secs(7 * 86_400 + 60);
/// New certificates are backdated by this much, so that they are valid at once on hosts whose
/// clocks run behind.
const CLOCK_SLACK: Duration = Duration::from_secs(60 * 60);

pub(super) enum Secrecy {
    Secret,
    Public,
}

fn holds_key(der: &CertificateDer<'_>, key: &KeyPair) -> bool {
    use x509_parser::prelude::FromDer;
    x509_parser::certificate::X509Certificate::from_der(der)
        .is_ok_and(|(_, parsed)| parsed.public_key().subject_public_key.data.as_ref() == key.public_key_raw())
}

pub(super) fn write_new(file: &Path, bytes: &[u8], secrecy: Secrecy) -> Result<(), AuthorityError> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::OpenOptionsExt;
        // The file's permissions are set when the file is created, so that the key is never
        // readable for others.
        options.mode(match secrecy {
            Secrecy::Secret => 0o600,
            Secrecy::Public => 0o644,
        });
    }
    let write = || -> io::Result<()> {
        let mut out = options.open(file)?;
        out.write_all(bytes)?;
        out.sync_all()
    };
    write().map_err(|cause| AuthorityError::Write { file: file.to_owned(), cause })
}
