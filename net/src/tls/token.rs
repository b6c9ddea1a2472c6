//! Access tokens, an alternative to certificates on the HTTP port.

/// The SHA-256 digest by which the cluster recognises an access token. Tokens are long and random,
/// so they cannot be guessed from their digests.
#[must_use]
pub fn token_digest(token: &str) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, token.as_bytes());
    let mut bytes = [0; 32];
    bytes.copy_from_slice(digest.as_ref());
    bytes
}
