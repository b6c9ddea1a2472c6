//! Who signs a cluster's certificates: its own authority, or an outside one whose key graven never
//! has.
//!
//! | authority | files in its directory |
//! |---|---|
//! | own | `ca.crt` and `ca.key`; the certificate names the cluster |
//! | outside | the root in `ca.crt`, and `cluster-id` |

use std::fs;
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::authority::{Secrecy, write_new};
use super::credentials::{parse_authorities, read_small};
use super::{AUTHORITY_CERTIFICATE, Authority, AuthorityError, Replacement, TlsError, UnixTime, chain, key};

/// Name of the file that holds the cluster's id, if the cluster uses an outside authority. The file
/// is in the same directory as that authority's root certificate.
pub const CLUSTER_ID: &str = "cluster-id";

/// The certificate of an outside authority that a cluster is to trust.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutsideRoot {
    pem: String,
}

impl OutsideRoot {
    /// Reads the authority's certificate from a PEM file. Any other content of the file is dropped.
    ///
    /// # Errors
    /// The file does not hold exactly one certificate, or the certificate is not a currently valid
    /// CA certificate.
    pub fn load(file: impl AsRef<Path>) -> Result<OutsideRoot, TlsError> {
        let file = file.as_ref();
        let unusable = |why: String| TlsError::Unusable { file: file.to_owned(), why };
        let text = read_small(file)?;
        let roots = parse_authorities(file, &text)?;
        if roots.len() > 1 {
            let next = "name only the root, and put intermediates after each node's and client's certificate";
            return Err(unusable(format!("it holds {} certificates; {next}", roots.len())));
        }
        chain::check_dates(&roots, "authority", UnixTime::now()).map_err(|cause| unusable(cause.to_string()))?;
        chain::check_signers(&roots).map_err(|cause| unusable(cause.to_string()))?;

        let pem = key::sections(&text).into_iter().find(|section| section.starts_with("-----BEGIN CERTIFICATE-----"));
        pem.map(|pem| OutsideRoot { pem }).ok_or_else(|| TlsError::Empty { file: file.to_owned() })
    }
}

/// The authority that signs the new certificates of a cluster.
pub struct Signer {
    cluster: u128,
    certificate_pem: String,
    trusted_pem: String,
    own: Option<Authority>,
}

impl Signer {
    /// Creates the signer of a new cluster. Uses the authority `outside` if it is given, and
    /// otherwise generates a new authority.
    ///
    /// # Errors
    /// As [`Authority::create`].
    pub fn create(cluster: u128, outside: Option<&OutsideRoot>) -> Result<Signer, AuthorityError> {
        match outside {
            Some(root) => Ok(Signer::outside(cluster, root.pem.clone())),
            None => Authority::create(cluster).map(Signer::own),
        }
    }

    /// Creates the signer that replaces this one in a CA rotation. Uses the authority `outside` if
    /// it is given, and otherwise generates a new authority.
    ///
    /// # Errors
    /// As [`Authority::create`].
    pub fn successor(&self, outside: Option<&OutsideRoot>) -> Result<Signer, AuthorityError> {
        match outside {
            Some(root) => Ok(Signer::outside(self.cluster, root.pem.clone())),
            None => Authority::successor_in(self.cluster).map(Signer::own),
        }
    }

    fn own(authority: Authority) -> Signer {
        let pem = authority.certificate_pem().to_owned();
        let cluster = authority.cluster();
        Signer { own: Some(authority), ..Signer::outside(cluster, pem) }
    }

    fn outside(cluster: u128, pem: String) -> Signer {
        Signer { cluster, trusted_pem: pem.clone(), certificate_pem: pem, own: None }
    }

    /// Loads the current signer from `dir`, at any stage of a [`Replacement`].
    ///
    /// # Errors
    /// As [`Signer::load_one`].
    pub fn load(dir: impl AsRef<Path>) -> Result<Signer, AuthorityError> {
        let loaded = Replacement::load(dir.as_ref(), |dir| Signer::load_one(dir), Signer::certificate_pem);
        loaded.map(|(signer, trusted_pem)| Signer { trusted_pem, ..signer })
    }

    /// Reads the files that [`Signer::save`] has written into `dir`.
    ///
    /// # Errors
    /// When a file cannot be read, or is damaged.
    pub fn load_one(dir: impl AsRef<Path>) -> Result<Signer, AuthorityError> {
        let [id_file, root_file] = [CLUSTER_ID, AUTHORITY_CERTIFICATE].map(|name| dir.as_ref().join(name));
        if !id_file.exists() {
            return Authority::load_one(dir).map(Signer::own);
        }

        let read = |file: &Path| {
            let text = fs::read_to_string(file).map_err(|cause| AuthorityError::Read { file: file.to_owned(), cause });
            text.map(|text| text.trim_start_matches('\u{feff}').to_owned())
        };
        let id = read(&id_file)?;
        let cluster = u128::from_str_radix(id.trim(), 16).ok().filter(|_| id.trim().len() == 32);
        let what = "it does not hold the cluster's id, which has 32 hexadecimal digits".to_owned();
        let cluster = cluster.ok_or(AuthorityError::Damaged { file: id_file, what })?;

        let pem = read(&root_file)?;
        parse_authorities(&root_file, pem.as_bytes())
            .map_err(|cause| AuthorityError::Damaged { file: root_file.clone(), what: cause.to_string() })?;
        Ok(Signer::outside(cluster, pem))
    }

    /// Writes the signer's files into `dir`. Loading the signer fails until all files are written.
    ///
    /// # Errors
    /// [`AuthorityError::Write`] when a file exists already or cannot be written.
    pub fn save(&self, dir: impl AsRef<Path>) -> Result<(), AuthorityError> {
        let dir = dir.as_ref();
        if let Some(authority) = &self.own {
            return authority.save(dir);
        }
        write_new(&dir.join(AUTHORITY_CERTIFICATE), self.certificate_pem.as_bytes(), Secrecy::Public)?;
        write_new(&dir.join(CLUSTER_ID), format!("{:032x}\n", self.cluster).as_bytes(), Secrecy::Public)
    }

    /// The id of the cluster.
    #[must_use]
    pub fn cluster(&self) -> u128 {
        self.cluster
    }

    /// The cluster's own authority, including its private key; `None` if an outside authority
    /// signs.
    #[must_use]
    pub fn authority(&self) -> Option<&Authority> {
        self.own.as_ref()
    }

    /// The authority's own certificate.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The contents of the `ca` file for nodes and clients: see [`Authority::trusted_pem`].
    #[must_use]
    pub fn trusted_pem(&self) -> &str {
        &self.trusted_pem
    }

    /// The [`fingerprint`](super::fingerprint) of the authority's certificate.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        fingerprint_of(&self.certificate_pem)
    }

    /// Whether this is the authority with the certificate `root`.
    #[must_use]
    pub fn is(&self, root: &OutsideRoot) -> bool {
        self.fingerprint() == fingerprint_of(&root.pem)
    }
}

fn fingerprint_of(pem: &str) -> String {
    CertificateDer::from_pem_slice(pem.as_bytes()).map(|der| chain::fingerprint(&der)).unwrap_or_default()
}
