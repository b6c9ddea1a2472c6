//! Reads a node's configuration from its file, which may be a symbolic link.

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
        let bytes = text_file::read_config(path).map_err(read)?;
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
