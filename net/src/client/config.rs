//! Configuration of the client, and its file `client.toml`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use graven_protocol::{ErrorCode, Outcome};
use serde::Deserialize;

use crate::text_file;
use crate::tls::{check_name, looks_like_key};
use crate::transport::Mtu;

/// Configuration of a [`Client`](super::Client), usually made by [`ClientConfig::load`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct ClientConfig {
    /// `HOST:PORT` by node name. The list need not be complete: the client discovers the others.
    pub endpoints: BTreeMap<String, String>,
    /// Path of the certificate of the cluster's CA, against which nodes are verified.
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// How long a call may go without progress before it fails. Default: 10 s. An append gets
    /// this time once more for each full 4 MiB. A call that waits in one of the client's queues
    /// makes progress whenever the calls ahead of it do. `Duration::MAX` means no limit.
    pub timeout: Duration,
    /// The client's own limit on the size of a record. The lower of this limit and the cluster's
    /// limit applies. By default the cluster's limit is the one in effect.
    pub max_record_bytes: usize,
    /// Upper bound of a *window*: the unacknowledged bytes at which an appender's next send waits,
    /// or further plain appends are queued. A window starts at 4 MiB, and grows with slow syncs and
    /// long paths. Default: 16 MiB.
    pub window_bytes: usize,
    /// Upper limit for path MTU discovery.
    pub mtu: Mtu,
}

impl ClientConfig {
    /// A configuration with a timeout of 10 s, and windows of up to 16 MiB.
    #[must_use]
    pub fn new(endpoints: BTreeMap<String, String>, ca: PathBuf, certificate: PathBuf, key: PathBuf) -> ClientConfig {
        ClientConfig {
            endpoints,
            ca,
            certificate,
            key,
            timeout: Duration::from_secs(10),
            max_record_bytes: graven_frame::MAX_RECORD_BYTES,
            window_bytes: 16 << 20,
            mtu: Mtu::Auto,
        }
    }

    /// Reads a `client.toml`. Relative paths in it are resolved against the file's directory. If
    /// `path` is a symbolic link, they are resolved against the link's directory or the target's
    /// directory, whichever contains more of the certificate and key files.
    ///
    /// # Errors
    /// The file cannot be read, is not valid TOML, has an unknown or missing key, or names no valid
    /// node.
    pub fn load(path: impl AsRef<Path>) -> Result<ClientConfig, ConfigError> {
        let path = path.as_ref();
        let bytes = text_file::read_config(path).map_err(|cause| ConfigError::Read { path: path.to_owned(), cause })?;
        let malformed = |(line, message)| ConfigError::Parse { path: path.to_owned(), line, message };
        let text = text_file::decode(bytes).map_err(malformed)?;
        let file: File = text_file::parse_toml(&text).map_err(malformed)?;

        for (key, value) in [("ca", &file.ca), ("certificate", &file.certificate), ("key", &file.key)] {
            if value.to_str().is_some_and(looks_like_key) {
                let message = format!("{key} is a private key itself; write it to a file and name that");
                return Err(ConfigError::Parse { path: path.to_owned(), line: 1, message });
            }
        }

        let wrong = |what: String| ConfigError::Endpoint { path: path.to_owned(), what };
        if file.endpoints.is_empty() {
            return Err(wrong("it names no node".to_owned()));
        }
        for (name, address) in &file.endpoints {
            check_name(name).map_err(|cause| wrong(cause.to_string()))?;
            let port = address.rsplit_once(':').and_then(|(host, port)| (!host.is_empty()).then_some(port));
            if port.is_none_or(|port| port.parse::<u16>().is_err()) {
                return Err(wrong(format!("{name} = {address:?} is not HOST:PORT")));
            }
        }

        let dir = file.directory(path);
        Ok(ClientConfig::new(file.endpoints, dir.join(file.ca), dir.join(file.certificate), dir.join(file.key)))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    endpoints: BTreeMap<String, String>,
    ca: PathBuf,
    certificate: PathBuf,
    key: PathBuf,
}

impl File {
    /// The directory against which the relative paths of the configuration file at `path` are
    /// resolved. If `path` is a symbolic link, picks the link's or the target's directory,
    /// whichever has more of the referenced files.
    fn directory(&self, path: &Path) -> PathBuf {
        let missing = |dir: &PathBuf| {
            let files = [&self.ca, &self.certificate, &self.key];
            files.into_iter().filter(|file| !dir.join(file).exists()).count()
        };
        let directories = text_file::linked_paths(path).filter_map(|path| path.parent().map(Path::to_owned));
        // If both directories have equally many of the files, the symbolic link's directory is
        // preferred to its target's.
        directories.min_by_key(missing).unwrap_or_default()
    }
}

/// Why [`ClientConfig::load`] failed. Each message names the file.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum ConfigError {
    #[error("cannot read {}: {cause}; `graven init` and `graven dev` write it, and `graven certs client NAME --role ROLE --dir DIR` makes another one", path.display())]
    Read {
        path: PathBuf,
        #[source]
        cause: std::io::Error,
    },
    /// The file is not valid TOML, or has an unknown or missing key.
    #[error("{}, line {line}: {message}", path.display())]
    Parse {
        path: PathBuf,
        /// Line number, from 1.
        line: usize,
        message: String,
    },
    /// The table `endpoints` is empty, or has an invalid node name or address.
    #[error("{}: endpoints: {what}", path.display())]
    Endpoint { path: PathBuf, what: String },
}

impl ConfigError {
    /// Always [`ErrorCode::Config`]. This method lets callers handle this error like the client's
    /// other errors.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        ErrorCode::Config
    }

    /// Always [`Outcome::Refused`]: nothing was done.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        Outcome::Refused
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<ClientConfig, ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        std::fs::write(&path, text).unwrap();
        let loaded = ClientConfig::load(&path)?;
        assert_eq!(loaded.ca, dir.path().join("ca.crt"));
        Ok(loaded)
    }

    const FILES: &str = "ca = 'ca.crt'\ncertificate = 'c.crt'\nkey = '/abs/c.key'\n";

    #[test]
    fn paths_are_relative_to_the_file() {
        let config = load(&format!("endpoints = {{ n1 = '127.0.0.1:5471' }}\n{FILES}")).unwrap();
        assert_eq!(config.key, Path::new("/abs/c.key"));
        assert_eq!(config.endpoints["n1"], "127.0.0.1:5471");
        assert_eq!(config.max_record_bytes, graven_frame::MAX_RECORD_BYTES);
    }

    #[cfg(unix)]
    #[test]
    fn files_of_a_linked_client_file_are_beside_the_link_or_beside_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for name in ["cluster", "user", "system"] {
            std::fs::create_dir(at(name)).unwrap();
        }
        let text = "endpoints = { n1 = 'a:1' }\nca = 'ca.crt'\ncertificate = 'c.crt'\nkey = 'c.key'\n";
        std::fs::write(at("cluster/client.toml"), text).unwrap();
        std::os::unix::fs::symlink("../cluster/client.toml", at("system/client.toml")).unwrap();
        std::os::unix::fs::symlink(at("system/client.toml"), at("user/client.toml")).unwrap();
        let found = || ClientConfig::load(at("user/client.toml")).unwrap().key.canonicalize().ok();
        let put = |place: &str| {
            ["ca.crt", "c.crt", "c.key"].iter().for_each(|name| std::fs::write(at(place).join(name), "").unwrap());
            at(place).join("c.key").canonicalize().ok()
        };
        assert_eq!(found(), None);
        // A stray `ca.crt` next to the symbolic link may be another cluster's. That file alone must
        // not make the client look for its key in the link's directory.
        std::fs::write(at("user/ca.crt"), "").unwrap();
        for place in ["cluster", "system", "user"] {
            let key = put(place);
            assert!(key.is_some());
            assert_eq!(found(), key, "{place}");
        }
    }

    #[test]
    fn a_file_in_another_encoding_is_named_as_such() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.toml");
        let text = format!("endpoints = {{ n1 = 'a:1' }}\n{FILES}");
        std::fs::write(&path, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()).unwrap();
        let error = ClientConfig::load(&path).unwrap_err().to_string();
        assert!(error.contains("client.toml, line 1: the file is UTF-16; save it as UTF-8"), "{error}");
        std::fs::write(&path, format!("\u{feff}{text}")).unwrap();
        ClientConfig::load(&path).unwrap();
    }

    #[test]
    fn unknown_key_is_named_with_its_line() {
        let error = load(&format!("endpoints = {{ n1 = 'a:1' }}\n{FILES}colour = 1\n")).unwrap_err().to_string();
        assert!(error.contains("line 5") && error.contains("colour"), "{error}");
    }

    #[test]
    fn endpoints_that_cannot_be_dialled_are_refused() {
        for endpoints in ["{}", "{ n1 = 'nowhere' }", "{ n1 = ':5' }", "{ n1 = 'a:99999' }", "{ 'n 1' = 'a:1' }"] {
            assert!(load(&format!("endpoints = {endpoints}\n{FILES}")).is_err(), "{endpoints}");
        }
    }
}
