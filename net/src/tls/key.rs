//! Private keys in PEM files.
//!
//! A key file may hold two keys. Creating a certificate request puts the new key first, and keeps
//! the current certificate's key after it. The node or client can then still start before the new
//! certificate is issued.

use std::path::Path;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::chain::{self, Chain};
use super::credentials::{is_encrypted, parse_certificates, pem_flaw, read_small};
use super::format::other_format;
use super::{TlsError, verifier};

/// Finds the private key for `chain` in the PEM text `pem`, and returns both together. The paths
/// `certificate` and `key` are used only in error messages.
pub(super) fn pair(chain: &Chain, certificate: &Path, key: &Path, pem: &[u8]) -> Result<CertifiedKey, TlsError> {
    let unparsed = |cause: pem::Error| {
        if is_encrypted(pem) {
            TlsError::Encrypted { file: key.to_owned() }
        } else {
            TlsError::Parse { file: key.to_owned(), what: pem_flaw(&cause, pem) }
        }
    };

    let mut error = other_format(key, pem).unwrap_or_else(|| unparsed(pem::Error::NoItemsFound));
    for der in PrivateKeyDer::pem_slice_iter(pem) {
        let Ok(signer) = verifier::provider().key_provider.load_private_key(der.map_err(unparsed)?) else {
            error = TlsError::Unusable { file: key.to_owned(), why: SUPPORTED.to_owned() };
            continue;
        };

        let is_match = |leaf: &CertificateDer<'_>| {
            let public = signer.public_key();
            chain::parse(leaf).is_ok_and(|leaf| public.is_some_and(|public| *public == *leaf.public_key().raw))
        };
        if chain.first().is_some_and(is_match) {
            return Ok(CertifiedKey::new(chain.to_vec(), signer));
        }
        error = TlsError::KeyMismatch { certificate: certificate.to_owned(), key: key.to_owned() };
    }
    Err(error)
}

/// Checks that the file `key` holds the key of the first certificate in the file `certificate`.
///
/// # Errors
/// A file cannot be read, or the key is encrypted, is of an unsupported kind, or does not match the
/// certificate.
pub fn check_key(certificate: &Path, key: &Path) -> Result<(), TlsError> {
    let chain = parse_certificates(certificate, &read_small(certificate)?)?;
    pair(&chain, certificate, key, &read_small(key)?).map(drop)
}

/// Whether a file holds a private key, encrypted or not, and no certificate.
#[must_use]
pub fn is_key_file(file: &Path) -> bool {
    let Ok(pem) = read_small(file) else { return false };
    let text = String::from_utf8_lossy(&pem);
    text.contains("PRIVATE KEY-----") && !text.contains("CERTIFICATE-----")
}

/// The PEM section of the file `key` that belongs to the certificate in the file `certificate`.
#[must_use]
pub fn key_in_use(certificate: &Path, key: &Path) -> Option<String> {
    let chain = parse_certificates(certificate, &read_small(certificate).ok()?).ok()?;
    let pem = read_small(key).ok()?;
    sections(&pem).into_iter().find(|section| pair(&chain, certificate, key, section.as_bytes()).is_ok())
}

/// The sections of a PEM file, without the text around them and with Unix line ends.
pub(super) fn sections(pem: &[u8]) -> Vec<String> {
    let mut sections = Vec::new();
    let mut open = String::new();
    for line in String::from_utf8_lossy(pem).lines().map(str::trim_end) {
        if line.starts_with("-----BEGIN ") {
            open.clear();
        }
        open.push_str(line);
        open.push('\n');
        if line.starts_with("-----END ") {
            sections.push(std::mem::take(&mut open));
        }
    }
    sections
}

const SUPPORTED: &str = "the key is damaged or of an unsupported kind; use ECDSA with P-256 or P-384, or RSA with \
                         2048 to 4096 bits";
