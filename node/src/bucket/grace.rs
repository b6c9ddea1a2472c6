//! The file that carries the sweep's grace periods over a restart.
//!
//! It stores how long each object has been unneeded while this node ran, so it trusts no wall
//! clock. A lost or damaged file only delays deletions. Format: `snapshot/FORMAT.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use graven_replica::bucket::Name;
use tracing::debug;

/// The grace period in which a reader or a restore can finish with an unneeded object.
pub(crate) const GRACE_MS: u64 = 6 * 3_600_000;
const FILE: &str = "bucket-unneeded";

#[derive(Debug)]
pub(crate) struct GraceFile {
    path: PathBuf,
    cluster: u128,
    /// The lines in the file, without their checksum.
    lines: String,
}

impl GraceFile {
    pub(crate) fn open(dir: &Path, cluster: u128) -> GraceFile {
        let path = dir.join(FILE);
        let text = fs::read_to_string(&path).unwrap_or_default();
        let intact = text.split_once('\n').filter(|(sum, lines)| *sum == checksum(lines));
        GraceFile { path, cluster, lines: intact.map_or("", |(_, lines)| lines).to_owned() }
    }

    /// The start of each grace period, by a clock that shows `now_ms`.
    pub(crate) fn unneeded(&self, now_ms: u64) -> BTreeMap<Name, u64> {
        let parse = |line: &str| {
            let (key, age_ms) = line.split_once(' ')?;
            let (_, name) = Name::of_key(key).filter(|(cluster, _)| *cluster == self.cluster)?;
            Some((name, now_ms.saturating_sub(age_ms.parse().ok()?)))
        };
        self.lines.lines().filter_map(parse).collect()
    }

    /// Writes the file if its content has changed. Best effort.
    pub(crate) fn save(&mut self, unneeded: &BTreeMap<Name, u64>, now_ms: u64) {
        let mut lines = String::new();
        for (name, since_ms) in unneeded {
            lines += &format!("{} {}\n", name.key(self.cluster), now_ms.saturating_sub(*since_ms).min(GRACE_MS));
        }
        if lines == self.lines {
            return;
        }

        match fs::write(&self.path, format!("{}\n{lines}", checksum(&lines))) {
            Ok(()) => self.lines = lines,
            Err(cause) => debug!("cannot write {}: {cause}", self.path.display()),
        }
    }
}

fn checksum(lines: &str) -> String {
    format!("{:08x}", crc32fast::hash(lines.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_outlast_a_restart_unless_the_file_is_damaged_or_of_another_cluster() {
        let temp = tempfile::tempdir().expect("a directory");
        let name = Name::Checkpoint { index: 1, digest: 2 };
        GraceFile::open(temp.path(), 7).save(&BTreeMap::from([(name, 100)]), 400);

        assert_eq!(GraceFile::open(temp.path(), 7).unneeded(1000), BTreeMap::from([(name, 700)]));
        assert!(GraceFile::open(temp.path(), 8).unneeded(1000).is_empty());

        let path = temp.path().join(FILE);
        fs::write(&path, fs::read_to_string(&path).expect("read").replace(" 300", " 900")).expect("written");
        assert!(GraceFile::open(temp.path(), 7).unneeded(1000).is_empty());
    }
}
