//! The manifest of a backup: a TOML file with its own digest in the last line.

use std::path::Path;

use graven_raft::Index;
use graven_replica::features::archive::table::FileList;
use graven_replica::features::snapshots::table::SnapshotMeta;
use graven_snapshot::body;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::{BackupError, Damage, FORMAT_VERSION};

/// The manifest's file name. A backup directory without this file is unfinished.
pub const MANIFEST: &str = "manifest.toml";
/// The manifest's temporary name while it is being written.
pub(super) const UNFINISHED: &str = "manifest.toml.new";
/// Maximum size of a manifest. Enough to list the files of about 20 TiB of log.
pub(super) const BYTES_MAX: u64 = 64 << 20;
const SEAL: &str = "# xxh3-128 of everything above: ";

/// The description of a backup's contents. The fields match the keys of `manifest.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Manifest {
    pub version: u32,
    /// The version of graven that made the backup.
    pub software: String,
    /// When the backup was made, in milliseconds since 1970.
    pub created_ms: u64,
    #[serde(with = "hex128")]
    pub cluster_id: u128,
    pub first_index: u64,
    pub last_index: u64,
    pub last_term: u64,
    /// The running hash of the log just before the backup's first entry.
    #[serde(with = "hex64")]
    pub base_chain: u64,
    #[serde(with = "hex64")]
    pub last_chain: u64,
    /// Offset of the first readable record. The files may also hold earlier records, which are
    /// trimmed.
    pub first_offset: u64,
    /// Offset after the last record.
    pub next_offset: u64,
    /// Total size of the backup's files, not counting the manifest.
    pub bytes: u64,
    /// Names of the snapshots that the backup omits. Format version 1 omitted all snapshots; in
    /// later versions this is empty.
    pub skipped_snapshots: Vec<String>,
    /// The applications' snapshots that were current at the backup's last entry, sorted by name.
    pub snapshots: Vec<SnapshotFile>,
    /// The snapshot of the state machine embedded in the nodes. `None` if there was none, and
    /// before format version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<SnapshotFile>,
    /// The checkpoint with the state just before the backup's first log entry. `None` if the backup
    /// begins with entry 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<PlainFile>,
    pub frames: Vec<FramesFile>,
    /// The archive files, which hold the records from before the backup's first log entry. `None`
    /// if all of those records are trimmed. Also `None` before format version 4.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<FileList>,
}

/// The manifest's entry for a file that has only a name, size and digest: the checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct PlainFile {
    pub name: String,
    pub bytes: u64,
    /// XXH3-128 of the whole file.
    #[serde(with = "hex128")]
    pub digest: u128,
}

/// The manifest's entry for a file that holds a snapshot's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct SnapshotFile {
    /// The file name, the same as in a node's data directory: `snapshot-<id>`, or `state-<offset>`
    /// for [`Manifest::state`].
    pub name: String,
    pub bytes: u64,
    /// XXH3-128 of the whole file.
    #[serde(with = "hex128")]
    pub digest: u128,
    /// The name under which the application stored the snapshot. Empty for [`Manifest::state`].
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub snapshot: String,
    /// The snapshot is the state after applying all records below this offset.
    pub offset: u64,
}

impl SnapshotFile {
    /// Whether this file holds the snapshot called `name`, with the id, offset and size given in
    /// `meta`.
    pub(super) fn is(&self, name: &str, meta: &SnapshotMeta) -> bool {
        self.snapshot == name
            && self.name == body::file_of(meta.id)
            && self.offset == meta.offset
            && self.bytes == meta.bytes
    }

    /// Whether this is a snapshot of the embedded state machine, with the right file name for its
    /// offset.
    fn is_state(&self) -> bool {
        self.snapshot.is_empty() && self.name == body::own_file_at(self.offset)
    }

    /// A phrase for error messages, such as "the snapshot orders".
    #[must_use]
    pub fn title(&self) -> String {
        match self.snapshot.as_str() {
            "" => format!("the state of embedded state machines at offset {}", self.offset),
            name => format!("the snapshot {name}"),
        }
    }

    /// The snapshot's id, parsed from the file name. Returns 0, an invalid id, if the name is not
    /// `snapshot-<id>`.
    #[must_use]
    pub fn id(&self) -> u64 {
        body::id_of(&self.name).unwrap_or(0)
    }
}

/// The manifest's entry for a file of consecutive log entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct FramesFile {
    pub name: String,
    pub bytes: u64,
    /// XXH3-128 of the whole file.
    #[serde(with = "hex128")]
    pub digest: u128,
    pub first_index: u64,
    pub last_index: u64,
}

impl Manifest {
    /// Number of readable records in the backup, not counting trimmed ones.
    #[must_use]
    pub fn records(&self) -> u64 {
        self.next_offset - self.first_offset
    }

    /// The names of all files of the backup, except the manifest.
    #[must_use]
    pub fn files(&self) -> Vec<String> {
        let frames = self.frames.iter().map(|file| &file.name);
        let bodies = self.snapshots.iter().chain(&self.state).map(|file| &file.name);
        let named = frames.chain(bodies).chain(self.checkpoint.iter().map(|file| &file.name)).cloned();
        named.chain(self.archive.iter().flat_map(|list| &list.files).map(|file| file.id.name())).collect()
    }

    /// Encodes the manifest as TOML with a final digest line. Fails if a number is too large for
    /// TOML.
    #[doc(hidden)]
    pub fn encode(&self) -> Result<Vec<u8>, String> {
        let text = toml::to_string(self).map_err(|error| error.to_string())?;
        Ok(Manifest::seal(text.as_bytes()))
    }

    /// Returns `text` followed by a comment line with the XXH3-128 digest of `text`. Every manifest
    /// ends with such a line.
    #[doc(hidden)]
    pub fn seal(text: &[u8]) -> Vec<u8> {
        [text, format!("{SEAL}{:032x}\n", xxh3_128(text)).as_bytes()].concat()
    }

    /// Parses a manifest, and verifies its digest, version and consistency. `dir` is only for error
    /// messages.
    #[doc(hidden)]
    pub fn decode(bytes: &[u8], dir: &Path) -> Result<Manifest, BackupError> {
        let len = bytes.len() as u64;
        let damaged = |from: u64, what: &str| {
            let damage = Damage { file: MANIFEST.to_owned(), from, to: len, what: what.to_owned() };
            BackupError::Damaged { dir: dir.to_owned(), damage }
        };

        let seal_at = bytes.len().checked_sub(SEAL.len() + 33);
        let (text, seal) =
            seal_at.and_then(|at| bytes.split_at_checked(at)).ok_or_else(|| damaged(0, "it is truncated"))?;
        if !seal.starts_with(SEAL.as_bytes()) {
            return Err(damaged(text.len() as u64, "it does not end with its digest"));
        }
        if seal[SEAL.len()..] != *format!("{:032x}\n", xxh3_128(text)).as_bytes() {
            return Err(damaged(0, "its digest does not match"));
        }

        // The digest matches, so an error from here on is not corruption: the file was written that
        // way.
        let text = std::str::from_utf8(text).map_err(|_| damaged(0, "it is not UTF-8"))?;
        let table: toml::Table = text.parse().map_err(|_| damaged(0, "it is not TOML"))?;
        match table.get("version").and_then(toml::Value::as_integer).and_then(|version| u64::try_from(version).ok()) {
            Some(version) if (1..=u64::from(FORMAT_VERSION)).contains(&version) => {}
            Some(version) => return Err(BackupError::Newer { dir: dir.to_owned(), version }),
            None => return Err(damaged(0, "it has no version")),
        }

        let manifest: Manifest = table.try_into().map_err(|error| damaged(0, &format!("it is not valid: {error}")))?;
        manifest.check().map_err(|what| damaged(0, what))?;
        Ok(manifest)
    }

    /// Checks that the listed files cover the backup's entries without gaps, and have valid names.
    fn check(&self) -> Result<(), &'static str> {
        let mut next = self.first_index;
        for file in &self.frames {
            if file.first_index != next
                || file.last_index < file.first_index
                || file.name != super::frames_name(Index(next))
            {
                return Err("its files do not follow each other");
            }
            next = file.last_index.saturating_add(1);
        }

        let checkpoint = self.checkpoint.as_ref();
        let is_checkpoint =
            |name: &str| name == super::CHECKPOINT || name == super::later_checkpoint_name(Index(self.first_index - 1));
        let is_valid_archive = |list: &FileList| {
            let min_version = if list.is_packed() { 5 } else { 4 };
            self.version >= min_version && list.is_valid()
        };
        let snapshots_fit_version =
            if self.version == 1 { self.snapshots.is_empty() } else { self.skipped_snapshots.is_empty() };

        if self.first_index == 0 || next != self.last_index.saturating_add(1) || self.frames.is_empty() {
            Err("its files do not contain its entries")
        } else if self.first_offset > self.next_offset {
            Err("its offsets contradict each other")
        } else if checkpoint.is_some() != (self.first_index > 1)
            || checkpoint.is_some_and(|file| !is_checkpoint(&file.name))
        {
            Err("its checkpoint is not that of its first entry")
        } else if !self.archive.as_ref().is_none_or(is_valid_archive) {
            Err("its list of archive files is not valid")
        } else if !snapshots_fit_version {
            Err("its version has no such snapshots")
        } else if self.snapshots.iter().any(|file| file.id() == 0) {
            Err("a snapshot's file has a wrong name")
        } else if !self.state.as_ref().is_none_or(|file| self.version >= 3 && file.is_state()) {
            Err("the file of the saved state has a wrong name")
        } else {
            Ok(())
        }
    }
}

macro_rules! hex {
    ($name:ident, $number:ty, $digits:literal) => {
        mod $name {
            use serde::de::Error;
            use serde::{Deserialize, Deserializer, Serializer};

            pub(super) fn serialize<S: Serializer>(number: &$number, to: S) -> Result<S::Ok, S::Error> {
                to.serialize_str(&format!(concat!("{:0", $digits, "x}"), number))
            }

            pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<$number, D::Error> {
                let text = String::deserialize(from)?;
                <$number>::from_str_radix(&text, 16).map_err(|_| D::Error::custom("not a hexadecimal number"))
            }
        }
    };
}

hex!(hex128, u128, "32");
hex!(hex64, u64, "16");
