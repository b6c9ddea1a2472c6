//! Access tokens in the `Authorization` header.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use graven_net::server::{ErrorCode, Failure};
use graven_net::tls::token_digest;
pub(crate) use graven_node::handle::{Digest, Resource, TokenCache};
use hyper::header::HeaderValue;

/// The digest of the token in an `Authorization` header. A header without a token is an error.
pub(crate) fn digest_of(header: &HeaderValue) -> Result<Digest, Failure> {
    let message = "the Authorization header has no token; send `Bearer TOKEN`, or the token as the password of `Basic`";
    let token = token_of(header).ok_or_else(|| Failure::refused(ErrorCode::Unauthenticated, message))?;
    Ok(token_digest(&token))
}

/// Extracts the access token from an `Authorization` header. The token is either a `Bearer` token,
/// or the password of the `Basic` scheme, for which browsers prompt.
fn token_of(header: &HeaderValue) -> Option<String> {
    let (scheme, rest) = header.to_str().ok()?.trim().split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(rest.trim().to_owned());
    }
    let basic = scheme.eq_ignore_ascii_case("basic").then(|| STANDARD.decode(rest.trim()).ok()).flatten()?;
    let text = String::from_utf8(basic).ok()?;
    text.split_once(':').map(|(_, password)| password.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_a_bearer_token_or_a_password() {
        let token = |text: &str| token_of(&HeaderValue::from_str(text).expect("a header"));
        assert_eq!(token("Bearer graven_7").as_deref(), Some("graven_7"));
        assert_eq!(token("bearer  graven_7 ").as_deref(), Some("graven_7"));
        assert_eq!(token("Basic OmdyYXZlbl83").as_deref(), Some("graven_7"));
        for wrong in ["", "graven_7", "Digest graven_7", "Basic graven_7", "Basic Z3JhdmVu"] {
            assert_eq!(token(wrong), None, "{wrong}");
        }
    }
}
