//! Handles certificate and key files that are not plain PEM. A missing line break between PEM
//! sections is repaired. Other formats get an error that names the format.

use std::path::Path;

use super::TlsError;

/// Puts each PEM section on lines of its own.
///
/// Vault and others write no final line break, so `cat` joins the last line of one file and the
/// first of the next. The PEM parser would skip the second section without an error.
pub(super) fn separate_sections(bytes: &[u8]) -> Vec<u8> {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.replace("----------BEGIN ", "-----\n-----BEGIN ").into_bytes(),
        Err(_) => bytes.to_vec(),
    }
}

/// The error for a file that lacks the expected PEM section because it has another known format,
/// such as DER or PKCS 7. `None` if the format is not recognised.
pub(super) fn other_format(file: &Path, bytes: &[u8]) -> Option<TlsError> {
    let is_indented_end = |line: &str| line.starts_with([' ', '\t']) && line.trim_start().starts_with("-----END ");
    let what = match std::str::from_utf8(bytes) {
        Err(_) if bytes.first() == Some(&DER_SEQUENCE) => {
            "is binary (DER or PKCS 12); convert it to PEM with `openssl x509`, `openssl pkey` or `openssl pkcs12`"
        }
        Ok(text) if text.contains("-----BEGIN PKCS7") => {
            "is a PKCS 7 bundle; convert it with `openssl pkcs7 -print_certs`"
        }
        Ok(text) if text.contains("CERTIFICATE REQUEST-----") => "is a request; have the authority sign it first",
        Ok(text) if text.lines().any(is_indented_end) => "is indented; remove the spaces at the start of its lines",
        _ => return None,
    };
    Some(TlsError::OtherFormat { file: file.to_owned(), what })
}

/// The first byte of every certificate and key in DER.
const DER_SEQUENCE: u8 = 0x30;
