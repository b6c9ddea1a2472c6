//! Fetches the objects for a restore from a bucket into a temporary [backup](crate::backup).
//!
//! A *base* is a backup manifest in the bucket. The restore begins at the newest base before the
//! restore point. If an object of that base is missing, an older base and a longer part of the log
//! may hold the same records. Data that cannot be restored from any base is a [`Loss`].

mod downloads;
mod files;

use std::collections::BTreeSet;
use std::ops::Range;

use graven_net::tls::UnixTime;
use graven_raft::Index;
use graven_replica::LogOffset;
use graven_replica::features::archive::table::{ArchiveFile, FileId};
use graven_replica::features::bucket::object_names::{BaseName, Name, folder};
use graven_replica::features::replay::ReplayedState;
use graven_replica::workers::bucket::listing::Listing;
use graven_replica::workers::bucket::missing::{MissingRecords, missing_since};
use graven_replica::workers::bucket::objects::Base;
use graven_replica::workers::bucket::restore::{LogWalk, read_snapshot};
use graven_replica::workers::bucket::store::BucketError;
use graven_snapshot::Checkpoint;
use graven_wal::LogBase;

pub use self::downloads::Downloads;
use super::Bucket;
use crate::backup::{Backup, BackupError, BodyFile, FILE_BYTES, Prefix, Until, Writer};

/// Maximum number of the bucket's top-level folders that an error message describes.
const FOLDERS_SHOWN: usize = 32;

/// Why nothing can be restored from a bucket.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages and the names of the fields say it")]
pub enum FetchError {
    /// The bucket has no backup of the requested cluster, or does not cover the requested restore
    /// point.
    #[error("{0}")]
    Request(String),
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error(transparent)]
    Backup(#[from] BackupError),
}

/// Whether a restore downloads the archive files, or leaves them in the bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum History {
    /// The archive files stay in the bucket, and the new cluster reads them from there.
    InPlace,
    /// The new cluster gets complete copies of the files.
    Fetched,
}

impl History {
    /// The local file name for the download of `file`. With `InPlace`, only the file's index is
    /// downloaded.
    fn name_of(self, file: &ArchiveFile) -> String {
        match self {
            History::InPlace => file.id.index_name(),
            History::Fetched => file.id.name(),
        }
    }
}

/// A temporary backup that was downloaded from the bucket, and the part of it to restore.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Fetched {
    pub backup: Backup,
    pub prefix: Prefix,
    /// The data that cannot be restored; empty if nothing is known to be missing.
    pub losses: Vec<Loss>,
    /// The backup's writer, kept because dropping it removes the backup's files.
    _files: Writer,
}

/// Something that the cluster had, and that cannot be restored.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Loss {
    pub cause: BucketError,
    pub lost: Lost,
    /// The records that the restored cluster will lack because of this loss, by stream. The list
    /// has only what can be determined from the data in the bucket.
    pub streams: Vec<MissingRecords>,
}

/// Which data a [`Loss`] concerns.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub enum Lost {
    /// The end of the log is lost, from this offset on.
    Tail(LogOffset),
    /// An archive file with these offsets of the log.
    File(Range<LogOffset>),
    /// The snapshot with this name.
    Snapshot(String),
}

/// The results of the restore attempts so far. Each attempt starts from another backup manifest
/// (base), the newest first.
#[derive(Default)]
struct Attempts {
    /// The result of the attempt that restores the most data.
    best: Option<Fetched>,
    lost_files: BTreeSet<FileId>,
    /// The index of the last readable log entry. Set once a restore attempt has run into a missing
    /// or damaged part of the log.
    log_end: Option<Index>,
}

/// One cluster's folder in a bucket.
#[derive(Debug)]
pub struct Source<'a> {
    downloads: Downloads<'a>,
    cluster: u128,
    listing: Listing,
    history: History,
}

impl<'a> Source<'a> {
    /// Lists the objects in the folder of `cluster`. If `cluster` is `None`, the bucket must hold
    /// exactly one cluster, which is then used.
    ///
    /// # Errors
    /// [`FetchError`].
    pub async fn open(downloads: Downloads<'a>, cluster: Option<u128>, history: History) -> Result<Self, FetchError> {
        let cluster = match cluster {
            Some(cluster) => cluster,
            None => only_cluster(&downloads).await?,
        };

        let listing = Listing::read(&downloads, cluster).await?;
        if listing.bases().is_empty() {
            let url = downloads.bucket.url();
            let next = if listing.0.is_empty() { "; without --cluster, the restore looks for clusters" } else { "" };
            let why = format!("{url}/{} has no backup: there is no object in base/{next}", folder(cluster));
            return Err(FetchError::Request(why));
        }
        Ok(Source { downloads, cluster, listing, history })
    }

    /// Downloads a backup that ends at the restore point `until`, or at the newest state. If
    /// objects are lost, the backup has as much as can be restored.
    ///
    /// # Errors
    /// [`FetchError`], if nothing can be restored, or if a request has failed and the backup might
    /// lack records because of it.
    pub async fn fetch(&self, until: Option<Until>) -> Result<Fetched, FetchError> {
        let mut attempts = Attempts::default();
        let mut loss = None;
        let mut refusal = None;

        for name in self.listing.reached_bases() {
            let is_later = matches!(until, Some(Until::Time(time)) if time <= name.timestamp_ms);
            if is_later || attempts.log_end.is_some_and(|end| end < name.index) {
                continue;
            }

            match self.attempt(name, until, &mut attempts).await {
                Ok(None) => {}
                Ok(Some(fetched)) => {
                    let has_files = !fetched.losses.iter().any(|loss| matches!(loss.lost, Lost::File(_)));
                    let end = fetched.prefix.state.at().index;
                    if attempts.best.as_ref().is_none_or(|best| has_files && best.prefix.state.at().index <= end) {
                        attempts.best = Some(fetched);
                    }
                    if has_files {
                        break;
                    }
                }
                Err(FetchError::Bucket(cause)) if cause.is_loss() => loss = loss.or(Some(cause)),
                // The server may deny access to just this backup manifest or its checkpoint, so try
                // the next older manifest. A second refusal ends the restore.
                Err(FetchError::Bucket(cause)) if refusal.is_none() && !self.downloads.has_timed_out() => {
                    refusal = Some(cause);
                }
                Err(error) => return Err(error),
            }
        }

        let best = attempts.best.filter(|best| best.losses.is_empty() || refusal.is_none());
        best.ok_or_else(|| refusal.or(loss).map_or_else(|| self.without_base(), FetchError::Bucket))
    }

    /// The error for a restore that finds no usable backup manifest (base) before its restore
    /// point.
    fn without_base(&self) -> FetchError {
        let Some(oldest) = self.listing.reached_bases().pop() else {
            let first = self.listing.bases().last().map_or(Index::ZERO, |base| base.checkpoint).next();
            let logs = self.listing.logs();
            let next = logs.fold(first, |next, log| if log.first <= next { next.max(log.last.next()) } else { next });
            return self.missing_log(next).into();
        };

        let url = self.downloads.bucket.url();
        let earliest = UnixTime((oldest.timestamp_ms / 1000 + 1) as i64);
        FetchError::Request(format!("{url} cannot be restored until then: the earliest moment is @{earliest}"))
    }

    fn missing_log(&self, index: Index) -> BucketError {
        BucketError::Missing(format!("{}/log/{:016x}-*", folder(self.cluster), index.0))
    }

    /// Tries to download a backup that starts from the base (backup manifest) called `name`.
    /// Returns `None` if that base lies after the offset in `until`, or needs a file that an
    /// earlier attempt found to be lost.
    async fn attempt(
        &self,
        name: BaseName,
        until: Option<Until>,
        attempts: &mut Attempts,
    ) -> Result<Option<Fetched>, FetchError> {
        let base = Base::read(&self.downloads, self.cluster, name).await?;
        let is_later = matches!(until, Some(Until::Offset(offset)) if LogOffset(offset) < base.next_offset);
        if is_later || base.list.files.iter().any(|file| attempts.lost_files.contains(&file.id)) {
            return Ok(None);
        }
        let checkpoint = base.read_checkpoint(&self.downloads, self.cluster).await?;
        let list = self.listing.locate_files(&base, self.cluster);

        // Remove the directory that an interrupted restore may have left. An error can be ignored
        // here, because creating the writer then fails too.
        let dir = self.downloads.dir.join(format!("backup-{:016x}-{:016x}", name.index.0, name.digest));
        let _ = std::fs::remove_dir_all(&dir);
        let encoded = checkpoint.as_ref().map(Checkpoint::encode).unwrap_or_default();
        let mut writer = Writer::create(&dir, self.cluster, &encoded, FILE_BYTES)?;

        let broken = self.fetch_log(&mut writer, until).await?;
        let at = *writer.at();
        let last = Index(at.index);
        if last < name.index {
            attempts.log_end = Some(last);
            return Err(broken.unwrap_or_else(|| self.missing_log(last.next())).into());
        }
        let end = match until {
            Some(Until::Offset(offset)) if offset <= at.next_offset => Until::Offset(offset),
            Some(Until::Offset(_)) if broken.is_none() => {
                let why = format!("{} ends before offset {}", self.downloads.bucket.url(), at.next_offset);
                return Err(FetchError::Request(why));
            }
            Some(Until::Time(time)) if time <= at.timestamp_ms => Until::Time(time),
            _ => Until::Offset(at.next_offset),
        };
        let prefix = Prefix::until(&writer.so_far(&list)?, end)?;

        let mut losses = self.fetch_snapshots(&mut writer, &prefix.state).await?;
        let lost = self.fetch_files(&mut writer, &list, prefix.state.findings()).await?;
        if !lost.is_empty() {
            attempts.lost_files.extend(lost.keys());
            losses.extend(self.describe_files(&list, &lost, &state_in(checkpoint.as_ref())?, &prefix.state)?);
        }
        if let Some(cause) = broken.filter(|_| until != Some(Until::Offset(at.next_offset))) {
            let streams = missing_since(&prefix.state, &self.newest_state().await?.0);
            losses.push(Loss { cause, lost: Lost::Tail(LogOffset(at.next_offset)), streams });
        }

        let backup = writer.so_far(&self.restored_list(&list, &lost))?;
        Ok(Some(Fetched { backup, prefix, losses, _files: writer }))
    }

    /// Downloads log objects into `writer` until the log has passed `until`, or has ended. Returns
    /// `Ok(Some(error))` if a missing or damaged object ends the log early.
    async fn fetch_log(&self, writer: &mut Writer, until: Option<Until>) -> Result<Option<BucketError>, FetchError> {
        let mut walk = LogWalk::new(&self.downloads, self.cluster, &self.listing);
        let is_beyond = |at: &LogBase| match until {
            Some(Until::Time(time)) => at.timestamp_ms >= time,
            Some(Until::Offset(offset)) => at.next_offset > offset,
            None => false,
        };

        while !is_beyond(writer.at()) {
            match walk.next(writer.at()).await {
                Ok(frames) if frames.is_empty() => break,
                Ok(frames) => frames.iter().try_for_each(|frame| writer.push(frame))?,
                Err(cause) if cause.is_loss() => return Ok(Some(cause)),
                Err(cause) => return Err(cause.into()),
            }
        }
        Ok(None)
    }

    async fn fetch_snapshots(&self, writer: &mut Writer, state: &ReplayedState) -> Result<Vec<Loss>, FetchError> {
        let mut losses = Vec::new();
        for (name, meta) in &state.snapshots() {
            let mut body = BodyFile::create(writer.dir(), name, meta)?;
            let mut written = Ok(());
            let mut take = |bytes: &[u8]| {
                if written.is_ok() {
                    written = body.write(bytes);
                }
            };

            match read_snapshot((&self.downloads, self.cluster, &self.listing), meta, &mut take).await {
                Ok(()) => written.and_then(|()| writer.keep(body))?,
                Err(cause) if cause.is_loss() => {
                    losses.push(Loss { cause, lost: Lost::Snapshot(name.clone()), streams: Vec::new() });
                }
                Err(cause) => return Err(cause.into()),
            }
        }
        Ok(losses)
    }

    /// Replays the log from the newest checkpoint that can be read, to find what happened after the
    /// restored point in time. If a lost log object ends the replay early, also returns its error.
    ///
    /// # Errors
    /// [`FetchError`].
    pub async fn newest_state(&self) -> Result<(ReplayedState, Option<BucketError>), FetchError> {
        let mut state = state_in(self.newest_checkpoint().await?.as_ref())?;
        let mut walk = LogWalk::new(&self.downloads, self.cluster, &self.listing);
        loop {
            match walk.next(state.at()).await {
                Err(cause) if !cause.is_loss() => return Err(cause.into()),
                Ok(frames) if !frames.is_empty() => {
                    let pushed = frames.iter().try_for_each(|frame| state.push(frame));
                    pushed.map_err(|cause| BackupError::Source(cause.to_string()))?;
                }
                end => return Ok((state, end.err())),
            }
        }
    }

    async fn newest_checkpoint(&self) -> Result<Option<Checkpoint>, BucketError> {
        for name in self.listing.bases().into_iter().rev() {
            let read = async {
                let base = Base::read(&self.downloads, self.cluster, name).await?;
                base.read_checkpoint(&self.downloads, self.cluster).await
            };
            match read.await {
                Err(_) if !self.downloads.has_timed_out() => {}
                read => return read,
            }
        }
        Ok(None)
    }
}

fn state_in(checkpoint: Option<&Checkpoint>) -> Result<ReplayedState, BackupError> {
    ReplayedState::new(checkpoint).map_err(|cause| BackupError::Source(cause.to_string()))
}

async fn only_cluster(downloads: &Downloads<'_>) -> Result<u128, FetchError> {
    let bucket = &downloads.bucket;
    let mut names = downloads.retry("", || bucket.directories()).await?;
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

/// Returns the time of a cluster's last upload of a backup manifest (base) or a log object. Log
/// objects from before the newest manifest are not examined.
async fn last_upload_ms(bucket: &Bucket, cluster: u128) -> Option<u64> {
    let base = bucket.list(&format!("{}/base", folder(cluster)), None).await.ok()?.pop()?;
    let (_, Name::Base(name)) = Name::of_key(&base.name)? else { return None };
    let dir = format!("{}/log", folder(cluster));
    let logs = bucket.list(&dir, Some(&format!("{dir}/{:016x}", name.index.0))).await.ok()?;
    logs.iter().chain([&base]).map(|object| object.modified_ms).max()
}
