//! Fetches what a restore needs from a bucket into a temporary [backup](crate::backup).

use std::path::Path;

use futures_util::StreamExt as _;
use graven_net::tls::UnixTime;
use graven_replica::archive::table::{ArchiveFile, FileList};
use graven_replica::bucket::restore::{LogWalk, read_snapshot};
use graven_replica::bucket::{Base, BucketError, Listing, Name, folder};
use graven_replica::disk::replay::ReplayedState;
use graven_snapshot::Checkpoint;
use graven_wal::LogBase;

use super::Bucket;
use super::store::failure;
use crate::backup::{Backup, BackupError, BodyFile, FILE_BYTES, Prefix, Until, Writer};

/// Number of archive files that are fetched at once.
const FILES_AHEAD: usize = 4;
/// Maximum number of folders that an error describes.
const FOLDERS_SHOWN: usize = 32;

/// Why nothing can be restored from a bucket.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages and the names of the fields say it")]
pub enum FetchError {
    /// The bucket has no such cluster, or no such moment.
    #[error("{0}")]
    Request(String),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    /// The log can only be followed up to `offset`.
    #[error("{cause}; `--until {offset}` restores everything before it")]
    Broken { cause: BucketError, offset: u64 },
    #[error(transparent)]
    Backup(#[from] BackupError),
}

/// Whether a restore fetches the archive's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum History {
    /// The new cluster has the same bucket, and reads them there.
    InPlace,
    /// The new cluster gets them whole.
    Fetched,
}

/// A temporary backup.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Fetched {
    pub backup: Backup,
    pub prefix: Prefix,
    /// Removes the files when it is dropped.
    pub files: Writer,
}

/// One cluster's folder in a bucket.
#[derive(Debug)]
pub struct Source {
    bucket: Bucket,
    cluster: u128,
    listing: Listing,
}

impl Source {
    /// Lists the folder of `cluster`, or the only one.
    ///
    /// # Errors
    /// [`FetchError`].
    pub async fn open(bucket: Bucket, cluster: Option<u128>) -> Result<Source, FetchError> {
        let cluster = match cluster {
            Some(cluster) => cluster,
            None => only_cluster(&bucket).await?,
        };
        let listing = Listing::read(&bucket, cluster).await?;
        if listing.bases().is_empty() {
            let why = format!("{}/{} has no backup: there is no object in base/", bucket.url(), folder(cluster));
            return Err(FetchError::Request(why));
        }
        Ok(Source { bucket, cluster, listing })
    }

    /// The newest base before `until` that can be read, with its checkpoint and its files.
    async fn base(&self, until: Option<Until>) -> Result<(Base, Option<Checkpoint>, FileList), FetchError> {
        let (mut loss, mut oldest) = (None, None);
        for name in self.listing.reached_bases() {
            oldest = Some(name);
            if matches!(until, Some(Until::Time(time)) if time <= name.timestamp_ms) {
                continue;
            }
            let read = async {
                let base = Base::read(&self.bucket, self.cluster, name).await?;
                if matches!(until, Some(Until::Offset(offset)) if offset < base.next_offset) {
                    return Ok(None);
                }
                let list = self.listing.files_of(&base, self.cluster)?;
                let checkpoint = base.read_checkpoint(&self.bucket, self.cluster).await?;
                Ok::<_, BucketError>(Some((base, checkpoint, list)))
            };
            match read.await {
                Ok(Some(found)) => return Ok(found),
                Ok(None) => {}
                Err(cause) if cause.is_loss() => loss = loss.or(Some(cause)),
                Err(cause) => return Err(cause.into()),
            }
        }
        let Some(oldest) = oldest else {
            let after = self.listing.bases().last().map_or(0, |base| base.checkpoint);
            let next = self
                .listing
                .logs()
                .fold(after + 1, |next, log| if log.first <= next { next.max(log.last + 1) } else { next });
            return Err(self.missing_log(next).into());
        };
        let earliest = UnixTime((oldest.timestamp_ms / 1000 + 1) as i64);
        let why = format!("{} cannot be restored until then: the earliest moment is @{earliest}", self.bucket.url());
        Err(loss.map_or(FetchError::Request(why), FetchError::Bucket))
    }

    fn missing_log(&self, index: u64) -> BucketError {
        BucketError::Missing(format!("{}/log/{index:016x}-*", folder(self.cluster)))
    }

    /// Fetches the state before `until`, or the newest one, into the new directory `dir`.
    /// `progress` gets the number of bytes of entries so far.
    ///
    /// # Errors
    /// [`FetchError`].
    pub async fn fetch(
        &self,
        dir: &Path,
        (until, history): (Option<Until>, History),
        progress: &dyn Fn(u64),
    ) -> Result<Fetched, FetchError> {
        let (base, checkpoint, list) = self.base(until).await?;
        let checkpoint = checkpoint.map(|checkpoint| checkpoint.encode()).unwrap_or_default();
        let mut writer = Writer::create(dir, self.cluster, &checkpoint, FILE_BYTES)?;
        let mut walk = LogWalk::new(&self.bucket, self.cluster, &self.listing);
        let is_beyond = |at: &LogBase| match until {
            Some(Until::Time(time)) => at.timestamp_ms >= time,
            Some(Until::Offset(offset)) => at.next_offset > offset,
            None => false,
        };
        // If the log has a gap before this base, an older base can still restore up to the gap.
        let has_older = self.listing.bases().first().is_some_and(|oldest| oldest.checkpoint < base.name.checkpoint);
        let broken = |cause, at: LogBase| {
            if at.index >= base.name.index || (has_older && at.next_offset < base.next_offset) {
                FetchError::Broken { cause, offset: at.next_offset }
            } else {
                FetchError::Bucket(cause)
            }
        };
        while !is_beyond(writer.at()) {
            let at = *writer.at();
            let frames = match walk.next(&at).await {
                Ok(frames) => frames,
                Err(cause) if !cause.is_loss() => return Err(cause.into()),
                Err(_) if until == Some(Until::Offset(at.next_offset)) && at.index >= base.name.index => break,
                Err(cause) => return Err(broken(cause, at)),
            };
            if frames.is_empty() {
                break;
            }
            frames.iter().try_for_each(|frame| writer.push(frame))?;
            progress(writer.bytes());
        }
        let at = *writer.at();
        if at.index < base.name.index {
            return Err(broken(self.missing_log(at.index + 1), at));
        }
        let end = match until {
            Some(Until::Offset(offset)) if offset > at.next_offset => {
                let why = format!("{} ends before offset {}", self.bucket.url(), at.next_offset);
                return Err(FetchError::Request(why));
            }
            Some(Until::Time(time)) if time <= at.timestamp_ms => Until::Time(time),
            Some(Until::Offset(offset)) => Until::Offset(offset),
            _ => Until::Offset(at.next_offset),
        };
        let prefix = Prefix::until(&writer.so_far(&list)?, end)?;
        self.fetch_snapshots(&mut writer, &prefix.state).await?;
        self.fetch_files(&mut writer, &list, history).await?;
        let list = if history == History::Fetched { list.without_homes() } else { list };
        Ok(Fetched { backup: writer.so_far(&list)?, prefix, files: writer })
    }

    /// Skips a snapshot that was not uploaded. The restore reports it as missing.
    async fn fetch_snapshots(&self, writer: &mut Writer, state: &ReplayedState) -> Result<(), FetchError> {
        for (name, meta) in state.snapshots().iter().filter(|(_, meta)| self.listing.parts_of(meta).is_some()) {
            let (mut body, mut written) = (BodyFile::create(writer.dir(), name, meta)?, Ok(()));
            let mut take = |bytes: &[u8]| {
                if written.is_ok() {
                    written = body.write(bytes);
                }
            };
            read_snapshot((&self.bucket, self.cluster, &self.listing), meta, &mut take).await?;
            written?;
            writer.keep(body)?;
        }
        Ok(())
    }

    async fn fetch_files(&self, writer: &mut Writer, list: &FileList, history: History) -> Result<(), FetchError> {
        let fetch = async |file: &ArchiveFile| {
            let key = list.object_of(file).ok_or_else(|| BucketError::Missing(file.id.name()))?;
            let (name, request) = match history {
                History::InPlace => (file.id.index_name(), self.bucket.get_range(&key, file.index())),
                History::Fetched => (file.id.name(), self.bucket.get(&key)),
            };
            let bytes = request.await.map_err(|cause| failure(key, &cause))?;
            Ok::<_, BucketError>((name, bytes))
        };
        let mut files = futures_util::stream::iter(&list.files).map(&fetch).buffered(FILES_AHEAD);
        while let Some((name, bytes)) = files.next().await.transpose()? {
            writer.write_whole(&name, &bytes)?;
        }
        Ok(())
    }

    /// Replays the log to its end, to find the revocations after the restored point in time. If a
    /// lost log object ends the replay early, also returns its error.
    ///
    /// # Errors
    /// [`FetchError`].
    pub async fn newest_state(&self) -> Result<(ReplayedState, Option<BucketError>), FetchError> {
        let (_, checkpoint, _) = self.base(None).await?;
        let source = |cause: &dyn std::error::Error| BackupError::Source(cause.to_string());
        let mut state = ReplayedState::new(checkpoint.as_ref()).map_err(|cause| source(&cause))?;
        let mut walk = LogWalk::new(&self.bucket, self.cluster, &self.listing);
        loop {
            match walk.next(state.at()).await {
                Err(cause) if !cause.is_loss() => return Err(cause.into()),
                Ok(frames) if !frames.is_empty() => {
                    frames.iter().try_for_each(|frame| state.push(frame)).map_err(|cause| source(&cause))?;
                }
                end => return Ok((state, end.err())),
            }
        }
    }
}

async fn only_cluster(bucket: &Bucket) -> Result<u128, FetchError> {
    let mut names = bucket.directories().await.map_err(|cause| BucketError::Unavailable(cause.to_string()))?;
    let id = |name: &String| u128::from_str_radix(name, 16).ok().filter(|id| folder(*id) == *name);
    let why = match names.iter().filter_map(id).collect::<Vec<_>>()[..] {
        [cluster] => return Ok(cluster),
        [] if names.is_empty() => "has no backup".to_owned(),
        [] if names.iter().any(|name| name == "base") => {
            "is the folder of one cluster; pass its last part as --cluster".to_owned()
        }
        [] => {
            names.truncate(FOLDERS_SHOWN);
            format!("has no backup, only the folders {}", names.join(", "))
        }
        ref several => {
            let mut found = Vec::new();
            for (at, id) in several.iter().enumerate() {
                found.push((if at < FOLDERS_SHOWN { last_upload_ms(bucket, *id).await } else { None }, *id));
            }
            found.sort_unstable_by(|one, other| other.cmp(one));
            let describe = |(ms, id): &(Option<u64>, u128)| match ms {
                Some(ms) => format!("{} (last upload {})", folder(*id), UnixTime((ms / 1000) as i64)),
                None => folder(*id),
            };
            let ids = found.iter().map(describe).collect::<Vec<_>>().join(", ");
            format!("has several clusters; choose one with --cluster: {ids}")
        }
    };
    Err(FetchError::Request(format!("{} {why}", bucket.url())))
}

/// The time of a cluster's newest base or log object. Lists only the log after that base.
async fn last_upload_ms(bucket: &Bucket, cluster: u128) -> Option<u64> {
    let base = bucket.list(&format!("{}/base", folder(cluster)), None).await.ok()?.pop()?;
    let (_, Name::Base(name)) = Name::of_key(&base.name)? else { return None };
    let dir = format!("{}/log", folder(cluster));
    let logs = bucket.list(&dir, Some(&format!("{dir}/{:016x}", name.index))).await.ok()?;
    logs.iter().chain([&base]).map(|object| object.modified_ms).max()
}
