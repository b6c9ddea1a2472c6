//! `certificate` and `key` in `[http]` and `[kafka]`: the chain that a port presents instead of the
//! node's.

use std::path::{Path, PathBuf};

use graven_net::tls::{PortFiles, looks_like_key};

use super::InvalidValue;

/// Resolves the two settings with the names `keys`, relative to `dir`.
pub(super) fn resolve(
    keys: [&'static str; 2],
    paths: [Option<&PathBuf>; 2],
    dir: &Path,
    is_plain: bool,
) -> Result<Option<PortFiles>, InvalidValue> {
    for (key, path) in keys.into_iter().zip(paths) {
        if path.and_then(|path| path.to_str()).is_some_and(looks_like_key) {
            return Err(InvalidValue::new(key, "is a private key itself; write it to a file and name that".to_owned()));
        }
    }

    let [certificate_setting, key_setting] = keys;
    let alone = |missing, other| Err(InvalidValue::new(missing, format!("is missing; {other} needs it")));
    match paths {
        [None, None] => Ok(None),
        [Some(_), None] => alone(key_setting, certificate_setting),
        [None, Some(_)] => alone(certificate_setting, key_setting),
        [Some(_), Some(_)] if is_plain => {
            Err(InvalidValue::new(certificate_setting, "is set, but http.plain turns TLS off".to_owned()))
        }
        [Some(certificate), Some(key)] => {
            Ok(Some(PortFiles { certificate: dir.join(certificate), key: dir.join(key) }))
        }
    }
}
