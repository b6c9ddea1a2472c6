//! Reads a node's configuration from its file, which may be a symbolic link.

use std::fs;
use std::path::Path;

use graven_net::text_file;

use super::{ConfigError, NodeConfig};

impl NodeConfig {
    /// Reads and validates the configuration file at `path`.
    ///
    /// Relative paths in the file are resolved against its directory. If `path` is a symbolic link
    /// and the node's files exist only beside the link's target, the target's directory is used.
    ///
    /// # Errors
    /// A [`ConfigError`], whose message names the file and the line or key.
    pub fn load(path: impl AsRef<Path>) -> Result<NodeConfig, ConfigError> {
        let path = path.as_ref();
        let read = |cause| ConfigError::Read { path: path.to_owned(), cause };
        let bytes = fs::read(path).map_err(read)?;
        let file = std::path::absolute(path).map_err(read)?;
        let text = text_file::decode(bytes).map_err(|(line, message)| ConfigError::Syntax {
            path: file.clone(),
            line,
            message,
        })?;
        NodeConfig::parse(&text, &file)?.or_where_linked(&text)
    }

    /// If the configuration file is a symbolic link, chooses the base directory of its relative
    /// paths: the link's directory, or the target's if the node's files exist only there.
    ///
    /// If even one of the node's files is beside the link, the link's directory wins. A node whose
    /// data directory is missing must never start with another node's data directory.
    fn or_where_linked(self, text: &str) -> Result<NodeConfig, ConfigError> {
        if WRITTEN.iter().any(|name| self.file.with_file_name(name).exists()) {
            return Ok(self);
        }

        for target in text_file::linked_paths(&self.file).skip(1) {
            let there = NodeConfig::parse(text, &target)?;
            let mut is_here = false;
            let mut is_there = false;
            for (ours, others) in self.named_files().into_iter().zip(there.named_files()) {
                // `ours` was resolved from the symlinked configuration file, and `others` from the
                // link's target. An absolute path is the same in both, so it cannot tell which
                // directory to use.
                let is_relative = ours != others;
                is_here |= is_relative && ours.exists();
                is_there |= is_relative && others.exists();
            }

            if is_here {
                return Ok(self);
            }
            if is_there {
                return Ok(there);
            }
        }
        Ok(self)
    }

    fn named_files(&self) -> [&Path; 4] {
        [&self.data_dir, &self.tls.ca, &self.tls.certificate, &self.tls.key]
    }
}

/// Files that a node writes beside its configuration.
const WRITTEN: [&str; 3] = ["peers.toml", "reset.key", "graven.pid"];

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const GOOD: &str = r#"
version = 1
name = "n1"
data_dir = "data"
[listen]
peer = "127.0.0.1:5470"
client = "127.0.0.1:5471"
[tls]
ca = "ca.crt"
certificate = "node.crt"
key = "/etc/graven/node.key"
"#;

    #[test]
    fn a_linked_file_belongs_to_the_node_beside_the_link_or_else_to_the_one_beside_the_file() {
        let temp = tempfile::tempdir().expect("a directory");
        let at = |name: &str| temp.path().join(name);
        for dir in ["n1", "etc"] {
            fs::create_dir(at(dir)).expect("made");
        }
        fs::write(at("n1/graven.toml"), GOOD).expect("written");
        symlink("../n1/graven.toml", at("etc/graven.toml")).expect("linked");
        let is_in = |dir: &str| {
            let config = NodeConfig::load(at("etc/graven.toml")).expect("good");
            let places = [&config.data_dir, &config.tls.ca, &config.pid_file()];
            let dir = at(dir).canonicalize().expect("there");
            places.iter().all(|path| path.parent().expect("in one").canonicalize().expect("there") == dir)
        };
        assert!(is_in("etc"), "there are no files: the link counts, as it always did");
        fs::create_dir(at("n1/data")).expect("made");
        assert!(is_in("n1"));
        // The link is in `etc`, and its target is in `n1`. A `peers.toml` beside the link shows
        // that a node ran there and has lost its data directory. It must not take over `n1/data`.
        fs::write(at("etc/peers.toml"), "").expect("written");
        assert!(is_in("etc"));
        fs::remove_file(at("etc/peers.toml")).expect("removed");
        fs::write(at("etc/ca.crt"), "").expect("written");
        assert!(is_in("etc"));
    }

    #[test]
    fn a_file_in_another_encoding_is_named_as_such() {
        let temp = tempfile::tempdir().expect("a directory");
        let file = temp.path().join("graven.toml");
        let error = |bytes: &[u8]| {
            fs::write(&file, bytes).expect("written");
            NodeConfig::load(&file).expect_err("refused").to_string()
        };
        let utf16: Vec<u8> = GOOD.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let said = error(&utf16);
        assert!(said.contains("graven.toml: line 1: the file is UTF-16; save it as UTF-8"), "{said}");
        let said = error(&[GOOD.as_bytes(), b"# M\xfcnchen"].concat());
        assert!(said.contains("line 12: byte 0xfc is not UTF-8"), "{said}");
        fs::write(&file, format!("\u{feff}{GOOD}")).expect("written");
        NodeConfig::load(&file).expect("a byte order mark is no error");
    }
}
