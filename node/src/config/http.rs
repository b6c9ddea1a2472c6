//! The settings of the HTTP port.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use graven_net::tls::PortFiles;
use serde::Deserialize;

use super::{InvalidValue, port_files};

/// `listen.http` and `[http]`: the HTTP port.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct HttpSection {
    /// The TCP address to bind. `None` turns the HTTP port off.
    pub listen: Option<SocketAddr>,
    /// Turns off TLS and authentication, so every caller may do everything. Allowed only on a
    /// loopback address.
    pub plain: bool,
    /// Origins of web pages that may call the HTTP port (CORS), such as `https://example.org`.
    pub origins: Vec<String>,
    /// Maximum number of open HTTP connections, from 1 to 1,000,000. The default is 10,000.
    pub connections: usize,
    /// `http.certificate` and `http.key`: the chain that the port presents instead of the node's.
    pub chain: Option<PortFiles>,
}

impl HttpSection {
    /// Validates the section.
    pub(super) fn check(&self) -> Result<(), InvalidValue> {
        if !(1..=1_000_000).contains(&self.connections) {
            return Err(InvalidValue::new(
                "http.connections",
                format!("is {}, it must be 1 to 1000000", self.connections),
            ));
        }

        #[cfg(feature = "ports")]
        if let Some(origin) = self.origins.iter().find(|origin| as_browsers_send(origin).is_none()) {
            let why = format!("has {origin:?}, an origin is written as https://example.org or http://localhost:3000");
            return Err(InvalidValue::new("http.origins", why));
        }

        match self.listen {
            Some(address) if self.plain && !address.ip().to_canonical().is_loopback() => {
                let why = format!("is true and listen.http is {address}: without TLS only a loopback address is safe");
                Err(InvalidValue::new("http.plain", why))
            }
            _ => Ok(()),
        }
    }

    /// Whether `origins` lists this value of a request's `Origin` header.
    #[cfg(feature = "ports")]
    #[doc(hidden)]
    #[must_use]
    pub fn lists_origin(&self, sent: &str) -> bool {
        self.origins
            .iter()
            .filter_map(|listed| as_browsers_send(listed))
            .any(|listed| listed.eq_ignore_ascii_case(sent))
    }
}

/// An origin in its canonical form, for example without the scheme's default port. `None` unless
/// `text` consists of an HTTP scheme, a host and optionally a port.
#[cfg(feature = "ports")]
fn as_browsers_send(text: &str) -> Option<String> {
    let url = url::Url::parse(text).ok().filter(|url| matches!(url.scheme(), "http" | "https"))?;
    let origin = url.origin().ascii_serialization();

    let is_only_origin = url.as_str() == format!("{origin}/") && !text.ends_with('/');
    (is_only_origin && !origin.contains('*')).then_some(origin)
}

/// `[http]` before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawHttp {
    plain: bool,
    origins: Vec<String>,
    connections: usize,
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl Default for RawHttp {
    fn default() -> RawHttp {
        RawHttp { plain: false, origins: Vec::new(), connections: 10_000, certificate: None, key: None }
    }
}

impl RawHttp {
    /// Resolves the section. Paths are relative to `dir`.
    pub(super) fn listening_on(self, listen: Option<SocketAddr>, dir: &Path) -> Result<HttpSection, InvalidValue> {
        let paths = [self.certificate.as_ref(), self.key.as_ref()];
        let chain = port_files::resolve(["http.certificate", "http.key"], paths, dir, self.plain)?;
        Ok(HttpSection { listen, plain: self.plain, origins: self.origins, connections: self.connections, chain })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(listen: &str) -> HttpSection {
        RawHttp::default().listening_on(Some(listen.parse().expect("an address")), Path::new(".")).expect("valid")
    }

    #[test]
    fn a_port_without_tls_is_for_loopback_addresses_only() {
        for (listen, is_fine) in [("127.0.0.1:5472", true), ("[::1]:5472", true), ("0.0.0.0:5472", false)] {
            let plain = HttpSection { plain: true, ..section(listen) };
            assert_eq!(plain.check().is_ok(), is_fine, "{listen}");
            assert_eq!(section(listen).check(), Ok(()), "{listen}, with TLS");
        }
    }

    #[cfg(feature = "ports")]
    #[test]
    fn origins_are_what_browsers_send() {
        let with = |origin: &str| HttpSection { origins: vec![origin.to_owned()], ..section("127.0.0.1:5472") };
        for (listed, sent) in [
            ("https://example.org", "https://example.org"),
            ("http://localhost:3000", "http://localhost:3000"),
            ("https://Example.org:443", "https://example.org"),
            ("http://[0:0::1]:80", "http://[::1]"),
        ] {
            assert_eq!(with(listed).check(), Ok(()), "{listed}");
            assert!(with(listed).lists_origin(sent), "{listed}");
        }
        assert!(!with("https://example.org:80").lists_origin("https://example.org"));

        let no_origins = ["example.org", "*", "null", "https://", "ftp://example.org", "https://*.example.org"];
        let with_more = ["https://example.org/", "https://me@example.org", "https://a.org?b", "https://a.org:port"];
        for origin in no_origins.into_iter().chain(with_more) {
            assert_eq!(with(origin).check().expect_err(origin).key, "http.origins");
        }
    }
}
