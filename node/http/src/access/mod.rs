//! Access control: host, origin and credentials of a request.
//!
//! Browsers send requests for any web page to any address that they can reach, including a `dev`
//! cluster on localhost. Two checks keep foreign pages out:
//!
//! - `Origin` names the page. It must be a page of this port, or listed in `http.origins`.
//! - `Host` reveals DNS rebinding: a page whose host name was made to resolve to this machine
//!   counts as same-origin, but still sends that name.

pub(crate) mod tokens;

use std::net::IpAddr;
use std::sync::Arc;

use graven_net::server::{Caller, ErrorCode, Failure};
use graven_net::tls::{Identity, Role};
use graven_node::config::HttpSection;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;

use self::tokens::{Resource, digest_of};
use super::HttpPort;
use super::connections::Peer;
use super::errors::HttpError;

/// The origin of the web page that sent a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The request has no `Origin` header, or comes from a page that this node's HTTP port served.
    Own,
    /// The request comes from a web page whose origin is listed in `http.origins`.
    Listed(HeaderValue),
    /// A page that is neither served by this node nor listed in `http.origins`; its requests are
    /// refused.
    Foreign(String),
}

pub(crate) fn origin(config: &HttpSection, parts: &Parts) -> Origin {
    let Some(value) = parts.headers.get(header::ORIGIN) else { return Origin::Own };
    let text = value.to_str().unwrap_or_default();
    if config.lists_origin(text) {
        return Origin::Listed(value.clone());
    }

    let scheme = if config.plain { "http://" } else { "https://" };
    let page = text.strip_prefix(scheme).filter(|page| !page.is_empty());
    match (page, host(parts)) {
        (Some(page), Some(host)) if page.eq_ignore_ascii_case(host) => Origin::Own,
        _ => Origin::Foreign(String::from_utf8_lossy(value.as_bytes()).into_owned()),
    }
}

impl Origin {
    /// Refuses requests from web pages whose origin is not allowed.
    pub(crate) fn check(&self) -> Result<(), HttpError> {
        let Origin::Foreign(page) = self else { return Ok(()) };
        let message =
            format!("pages of {page:?} may not call this node; http.origins in its graven.toml lists those that may");
        Err(Failure::refused(ErrorCode::Forbidden, message).into())
    }
}

/// The host and port to which the request is addressed.
fn host(parts: &Parts) -> Option<&str> {
    match parts.uri.authority() {
        Some(authority) => Some(authority.as_str()),
        None => parts.headers.get(header::HOST)?.to_str().ok(),
    }
}

/// If the HTTP port runs without authentication (`plain`), refuses requests whose `Host` is not a
/// loopback name or address. This prevents DNS rebinding.
pub(crate) fn check_host(config: &HttpSection, parts: &Parts) -> Result<(), HttpError> {
    if !config.plain || host(parts).is_some_and(is_loopback) {
        return Ok(());
    }
    let host = host(parts).unwrap_or_default();
    let message = format!("this port answers to localhost and loopback addresses only, not to {host:?}");
    Err(Failure::refused(ErrorCode::Forbidden, message).into())
}

fn is_loopback(authority: &str) -> bool {
    let host = match authority.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => authority.split(':').next().unwrap_or_default(),
    };
    host.eq_ignore_ascii_case("localhost") || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

/// Authenticates the caller by the `Authorization` header, or else by the client certificate.
pub(crate) async fn caller(
    port: &HttpPort,
    peer: &Peer,
    parts: &Parts,
    resource: Resource,
) -> Result<Caller, HttpError> {
    if port.config.plain {
        return match &peer.refusal {
            // A monitoring agent usually runs as a user of its own.
            Some(refusal) if parts.uri.path() != "/metrics" => Err(refusal.clone().into()),
            _ => Ok(Caller::new(PLAIN_CALLER, Role::Admin)),
        };
    }
    if let Some(header) = parts.headers.get(header::AUTHORIZATION) {
        return Ok(port.tokens.caller(port.node()?, &digest_of(header)?, resource).await?);
    }

    let refused = |message: String| HttpError::from(Failure::refused(ErrorCode::Unauthenticated, message));
    match peer.certificate.as_ref().map(|certificate| &certificate.identity) {
        Some(Identity::Client(client)) => {
            let scope = peer.certificate.as_ref().and_then(|certificate| certificate.scope.clone()).map(Arc::new);
            Ok(Caller { scope, ..Caller::new(client.name.as_str(), client.role) })
        }
        Some(other) => Err(refused(format!("{other} is not a client; use a certificate from `graven certs client`"))),
        None => Err(refused(
            "this request needs `Authorization: Bearer TOKEN`, with a token from `graven certs token`, \
             or a client certificate"
                .to_owned(),
        )),
    }
}

/// The name given to every caller when the HTTP port runs without authentication.
const PLAIN_CALLER: &str = "local";

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    fn config(plain: bool) -> HttpSection {
        let mut config = HttpSection::default();
        (config.plain, config.origins) = (plain, vec!["https://app.example".to_owned()]);
        config
    }

    fn parts(headers: &[(&str, &str)]) -> Parts {
        let request =
            headers.iter().fold(Request::get("/v1/log"), |request, (name, value)| request.header(*name, *value));
        request.body(()).expect("a request").into_parts().0
    }

    #[test]
    fn pages_of_other_origins_are_refused_unless_they_are_listed() {
        let of = |plain, host, page| origin(&config(plain), &parts(&[("host", host), ("origin", page)]));
        assert_eq!(of(true, "localhost:5472", "http://localhost:5472"), Origin::Own);
        assert_eq!(of(false, "log-1:5472", "https://LOG-1:5472"), Origin::Own);
        assert!(matches!(of(true, "localhost:5472", "https://app.example"), Origin::Listed(_)));
        for foreign in ["http://localhost:5482", "https://localhost:5472", "null", "http://evil.example", "", "http://"]
        {
            assert!(matches!(of(true, "localhost:5472", foreign), Origin::Foreign(_)), "{foreign}");
        }
        assert_eq!(origin(&config(true), &parts(&[])), Origin::Own, "a request without a page");
    }

    #[test]
    fn a_port_without_credentials_answers_to_loopback_names_only() {
        let is_fine = |plain, host| check_host(&config(plain), &parts(&[("host", host)])).is_ok();
        for host in ["localhost:5472", "LOCALHOST", "127.0.0.1:5472", "127.1.2.3", "[::1]:5472", "[::ffff:127.0.0.1]"] {
            assert!(is_fine(true, host), "{host}");
        }
        for host in ["evil.example:5472", "localhost.evil.example", "10.0.0.1", "", "127.0.0.1.evil.example", "[::2]"] {
            assert!(!is_fine(true, host), "{host}");
            assert!(is_fine(false, host), "{host}, with TLS");
        }
        assert!(check_host(&config(true), &parts(&[])).is_err(), "no Host header");
    }
}
