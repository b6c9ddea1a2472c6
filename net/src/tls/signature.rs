//! Signing and verifying messages, such as receipts, with a node's TLS key: ECDSA with P-256 and
//! SHA-256.

use std::path::Path;

use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::SignatureScheme;
use rustls::pki_types::CertificateDer;

use super::credentials::{parse_certificates, read_small};
use super::{Credentials, Identity, NodeIdentity, TlsError, chain};

/// Why a signature cannot be made or is not accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SignatureError(String);

fn error(why: impl ToString) -> SignatureError {
    SignatureError(why.to_string())
}

impl Credentials {
    /// Signs `message`, which must not begin with a space. The messages that TLS signs with the
    /// same key begin with spaces, so the two kinds of signature cannot be confused.
    ///
    /// # Errors
    /// The key is of another kind than those that `graven certs` makes.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<u8>, SignatureError> {
        let signer = self.key.key.choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256]);
        let signer =
            signer.ok_or_else(|| error("the node's key is not for ECDSA with P-256; see `graven certs node`"))?;
        signer.sign(message).map_err(error)
    }
}

/// Checks that `message` was signed by the node that holds `certificate`, which is in DER. Returns
/// that node's identity. Does not check who signed the certificate: see [`check_authority`].
///
/// # Errors
/// The certificate is not a node's, or the signature is wrong.
pub fn check_signature(certificate: &[u8], message: &[u8], signature: &[u8]) -> Result<NodeIdentity, SignatureError> {
    let Identity::Node(node) = Identity::of_certificate(&CertificateDer::from(certificate)).map_err(error)? else {
        return Err(error("the certificate is not a node's"));
    };
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(error)?;
    let key = UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &parsed.public_key().subject_public_key.data);
    key.verify(message, signature).map(|()| node).map_err(|_| error("the signature is wrong"))
}

/// Checks that one of the `authorities` has signed `certificate`. The certificate may have expired.
/// All certificates are in DER.
///
/// # Errors
/// No authority in the list has signed the certificate.
pub fn check_authority(certificate: &[u8], authorities: &[Vec<u8>]) -> Result<(), SignatureError> {
    check_chain(certificate, &[], authorities)
}

/// Like [`check_authority`], for a chain that leads from `certificate` through `intermediates` to
/// an authority. The intermediates are verified, and never treated as trust anchors. The validity
/// periods of all certificates in the chain must overlap.
///
/// # Errors
/// No authority in the list vouches for the chain.
pub fn check_chain(
    certificate: &[u8],
    intermediates: &[Vec<u8>],
    authorities: &[Vec<u8>],
) -> Result<(), SignatureError> {
    let mut links = vec![CertificateDer::from(certificate.to_vec())];
    links.extend(intermediates.iter().cloned().map(CertificateDer::from));
    let authorities: Vec<_> = authorities.iter().cloned().map(CertificateDer::from).collect();
    chain::verify(&links, &authorities, chain::not_before(&links))
        .map_err(|_| error("the signer's authority is unknown"))
}

/// The certificates in a PEM file, in DER.
///
/// # Errors
/// The file cannot be read, or has no certificate.
pub fn authorities_in(file: &Path) -> Result<Vec<Vec<u8>>, TlsError> {
    Ok(parse_certificates(file, &read_small(file)?)?.iter().map(|der| der.to_vec()).collect())
}
