//! Downloads the archive files that a backup manifest (base) lists, and describes the lost ones.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use futures_util::StreamExt as _;
use graven_replica::features::archive::table::{ArchiveFile, FileId, FileList};
use graven_replica::features::bucket::findings::Findings;
use graven_replica::features::bucket::object_names::Name;
use graven_replica::features::replay::ReplayedState;
use graven_replica::workers::bucket::missing::Coverage;
use graven_replica::workers::bucket::store::BucketError;

use super::{FetchError, History, Loss, Lost, Source};
use crate::backup::{BackupError, Writer};

/// Number of archive files that are fetched at once.
const FILES_AHEAD: usize = 4;

/// The archive files that cannot be fetched, with the reasons.
pub(super) type LostFiles = BTreeMap<FileId, BucketError>;

impl Source<'_> {
    /// Downloads the archive files in `list` into the directory of `writer`. With
    /// `History::InPlace`, downloads only their indexes. Writes an empty index for each lost file.
    pub(super) async fn fetch_files(
        &self,
        writer: &mut Writer,
        list: &FileList,
        findings: &Findings,
    ) -> Result<LostFiles, FetchError> {
        let fetch = async |file| (file, self.fetch_file(list, file, self.history).await);
        let mut files = futures_util::stream::iter(&list.files).map(&fetch).buffered(FILES_AHEAD);
        let mut lost = LostFiles::new();

        while let Some((file, mut fetched)) = files.next().await {
            if let Ok(path) = &fetched {
                let target = writer.dir().join(self.history.name_of(file));
                let linked = fs::hard_link(path, &target).or_else(|_| fs::copy(path, &target).map(drop));
                linked.map_err(BackupError::io("write", &target))?;

                // A restore may download only an archive file's index, which does not reveal
                // damaged records. If the cluster has recorded a problem with this file, download
                // and verify all of it.
                if findings.names(self.cluster, Name::Archive(file.id)) {
                    fetched = self.fetch_file(list, file, History::Fetched).await;
                }
            } else {
                writer.write_whole(&file.id.index_name(), &[])?;
            }

            match fetched {
                Ok(_) => {}
                Err(FetchError::Bucket(cause)) if cause.is_loss() => _ = lost.insert(file.id, cause),
                Err(error) => return Err(error),
            }
        }
        Ok(lost)
    }

    async fn fetch_file(&self, list: &FileList, file: &ArchiveFile, history: History) -> Result<PathBuf, FetchError> {
        let key = list.object_of(file).ok_or_else(|| BucketError::Missing(file.id.name()))?;
        // Check the bucket's listing, because an index that an earlier restore has cached does not
        // prove that the object still exists.
        if list.home_of(file) == Some(self.cluster) && !self.listing.0.contains_key(&Name::Archive(file.id)) {
            return Err(BucketError::Missing(key).into());
        }
        self.downloads.file(&key, file, history).await
    }

    /// Names the streams and offsets of each lost file.
    pub(super) fn describe_files(
        &self,
        list: &FileList,
        lost: &LostFiles,
        checkpoint: &ReplayedState,
        restored: &ReplayedState,
    ) -> Result<Vec<Loss>, FetchError> {
        let mut coverage = Coverage::default();
        for file in list.files.iter().filter(|file| !lost.contains_key(&file.id)) {
            let path = self.downloads.dir.join(self.history.name_of(file));
            let bytes = fs::read(&path).map_err(BackupError::io("read", &path))?;
            let index_bytes = (file.bytes - file.index().start) as usize;
            coverage.add(file, &bytes[bytes.len().saturating_sub(index_bytes)..]);
        }

        let describe = |file: &ArchiveFile| {
            Some(Loss {
                cause: lost.get(&file.id)?.clone(),
                lost: Lost::File(file.first_offset()..file.next_offset()),
                streams: coverage.missing_in(file, checkpoint, restored),
            })
        };
        Ok(list.files.iter().filter_map(describe).collect())
    }

    /// Builds the list of archive files for the restored cluster. A file that was missing or
    /// damaged in the bucket still points to the old cluster's folder. An operator can then repair
    /// the loss by putting the file back there.
    pub(super) fn restored_list(&self, list: &FileList, lost: &LostFiles) -> FileList {
        if self.history == History::InPlace {
            return list.clone();
        }

        let mut restored = list.clone().without_homes();
        restored.set_home(self.cluster, |file| lost.contains_key(&file.id));
        restored
    }
}
