//! Small files that carry a node's knowledge of the bucket over a restart.
//!
//! They are written without a sync. A lost or damaged one only delays deletions, or leaves the
//! recovery point unknown until the bucket answers. Format: `snapshot/FORMAT.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use graven_replica::features::bucket::object_names::Name;
use tracing::debug;

/// A file with the ages of bucket objects, which decide when the objects are deleted. An age counts
/// only the time for which the node has run, so it does not depend on the wall clock.
#[derive(Debug)]
pub(crate) struct AgesFile {
    note: ChecksummedFile,
    cluster: u128,
}

impl AgesFile {
    pub(crate) fn open(path: PathBuf, cluster: u128) -> AgesFile {
        AgesFile { note: ChecksummedFile::open(path), cluster }
    }

    /// Returns the start time of each object's aging: `now_ms` minus the stored age. An object
    /// begins to age when the node first finds it unneeded, or first sees it with a future
    /// timestamp.
    pub(crate) fn load(&self, now_ms: u64) -> BTreeMap<Name, u64> {
        let parse = |line: &str| {
            let (key, age_ms) = line.split_once(' ')?;
            let (_, name) = Name::of_key(key).filter(|(cluster, _)| *cluster == self.cluster)?;
            Some((name, now_ms.saturating_sub(age_ms.parse().ok()?)))
        };
        self.note.text.lines().filter_map(parse).collect()
    }

    /// Stores each object's age: `now_ms` minus its time in `began_ms`, capped at `max_ms`.
    pub(crate) fn save(&mut self, began_ms: &BTreeMap<Name, u64>, now_ms: u64, max_ms: u64) {
        let mut text = String::new();
        for (name, since_ms) in began_ms {
            text += &format!("{} {}\n", name.key(self.cluster), now_ms.saturating_sub(*since_ms).min(max_ms));
        }
        self.note.save(text);
    }
}

/// The earliest and the latest point in time to which the backup in the bucket can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RestoreWindow {
    pub(crate) recovery_point_ms: u64,
    pub(crate) earliest_ms: u64,
}

/// A file with the last known restorable time range ([`RestoreWindow`]) of one cluster's folder in
/// the bucket.
#[derive(Debug)]
pub(crate) struct ExtentFile {
    note: ChecksummedFile,
    folder_url: String,
}

impl ExtentFile {
    pub(crate) fn open(dir: &Path, folder_url: String) -> ExtentFile {
        ExtentFile { note: ChecksummedFile::open(dir.join("bucket-extent")), folder_url }
    }

    pub(crate) fn load(&self) -> Option<RestoreWindow> {
        let (_, numbers) = self.note.text.split_once('\n').filter(|(url, _)| *url == self.folder_url)?;
        let (recovery_point, earliest) = numbers.trim_end().split_once(' ')?;
        Some(RestoreWindow { recovery_point_ms: recovery_point.parse().ok()?, earliest_ms: earliest.parse().ok()? })
    }

    pub(crate) fn save(&mut self, moments: Option<RestoreWindow>) {
        let text = moments.map(|RestoreWindow { recovery_point_ms, earliest_ms }| {
            format!("{}\n{recovery_point_ms} {earliest_ms}\n", self.folder_url)
        });
        self.note.save(text.unwrap_or_default());
    }
}

/// A text file whose first line is the checksum of the rest.
#[derive(Debug)]
struct ChecksummedFile {
    path: PathBuf,
    /// The file's text after the checksum line; empty if the file is missing or damaged.
    text: String,
}

impl ChecksummedFile {
    fn open(path: PathBuf) -> ChecksummedFile {
        let content = fs::read_to_string(&path).unwrap_or_default();
        let intact = content.split_once('\n').filter(|(sum, text)| *sum == checksum(text));
        ChecksummedFile { path, text: intact.map_or("", |(_, text)| text).to_owned() }
    }

    /// Writes the file if its text has changed. Best effort.
    fn save(&mut self, text: String) {
        if text == self.text {
            return;
        }

        match graven_wal::owner::write(&self.path, format!("{}\n{text}", checksum(&text)).as_bytes()) {
            Ok(()) => self.text = text,
            Err(cause) => debug!("cannot write {}: {cause}", self.path.display()),
        }
    }
}

fn checksum(text: &str) -> String {
    format!("{:08x}", crc32fast::hash(text.as_bytes()))
}

#[cfg(test)]
mod tests {
    use graven_raft::Index;

    use super::*;

    #[test]
    fn ages_outlast_a_restart_unless_the_file_is_damaged_or_of_another_cluster() {
        let temp = tempfile::tempdir().expect("a directory");
        let path = temp.path().join("ages");
        let open = |cluster| AgesFile::open(path.clone(), cluster);
        let name = Name::Checkpoint { index: Index(1), digest: 2 };
        open(7).save(&BTreeMap::from([(name, 100)]), 400, u64::MAX);

        assert_eq!(open(7).load(1000), BTreeMap::from([(name, 700)]));
        assert!(open(8).load(1000).is_empty());

        fs::write(&path, fs::read_to_string(&path).expect("read").replace(" 300", " 900")).expect("written");
        assert!(open(7).load(1000).is_empty());
    }

    #[test]
    fn moments_count_only_for_their_folder_and_until_they_are_withdrawn() {
        let temp = tempfile::tempdir().expect("a directory");
        let open = |url: &str| ExtentFile::open(temp.path(), url.to_owned());
        let moments = Some(RestoreWindow { recovery_point_ms: 9, earliest_ms: 2 });
        open("s3://a/1").save(moments);
        assert_eq!([open("s3://a/1").load(), open("s3://b/1").load()], [moments, None]);

        open("s3://a/1").save(None);
        assert_eq!(open("s3://a/1").load(), None);
    }
}
