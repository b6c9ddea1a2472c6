//! Downloads from the bucket for a restore. Failed requests are retried. Downloaded objects are
//! cached on disk, so that a repeated restore can reuse them.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use graven_net::backoff::Backoff;
use graven_replica::features::archive::table::ArchiveFile;
use graven_replica::features::bucket::object_names::Name;
use graven_replica::workers::bucket::store::{BucketError, Pending, Store};

use super::{FetchError, History};
use crate::backup::BackupError;
use crate::bucket::client::{self, Bucket, Request};
use crate::bucket::store::failure;
use crate::disk::dir_entries::create_dirs;

/// The pause between two attempts doubles within these bounds.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(3);

/// A read-only view of a bucket, with a cache on disk. A file that an earlier restore has cached is
/// verified before it is used.
pub struct Downloads<'a> {
    pub(super) bucket: Bucket,
    pub(super) dir: PathBuf,
    timeout: Cell<Duration>,
    /// How long failed requests are retried. This value replaces `timeout` once a listing of the
    /// bucket has succeeded.
    outage_max: Duration,
    /// Whether an object counts as missing if the server denies access to it. This applies only
    /// while listing the bucket still succeeds.
    pub gives_up_refused: bool,
    /// The time of the first failure since the last successful request.
    failing_since: Cell<Option<Instant>>,
    bytes: Cell<u64>,
    progress: &'a dyn Fn(u64),
}

impl std::fmt::Debug for Downloads<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.bucket.fmt(f)
    }
}

impl<'a> Downloads<'a> {
    /// Creates a downloader that caches objects in `dir`. It gives up when requests have kept
    /// failing for the duration `timeout`. `progress` is called with the number of bytes fetched so
    /// far.
    pub fn new(bucket: Bucket, dir: &Path, timeout: Duration, progress: &'a dyn Fn(u64)) -> Downloads<'a> {
        Downloads {
            bucket,
            dir: dir.to_owned(),
            timeout: Cell::new(timeout),
            outage_max: timeout,
            gives_up_refused: false,
            failing_since: Cell::new(None),
            bytes: Cell::new(0),
            progress,
        }
    }

    /// Sets how long failed requests are retried. The value takes effect once a listing of the
    /// bucket has succeeded. Until then the timeout passed to `new` applies, so that a wrong
    /// endpoint is reported early.
    #[must_use]
    pub fn with_retry_timeout(self, outage_max: Duration) -> Downloads<'a> {
        Downloads { outage_max, ..self }
    }

    /// Runs a request for the object or folder `key`, and retries transient failures until the
    /// timeout.
    pub(super) async fn retry<T>(&self, key: &str, request: impl Fn() -> Request<T>) -> Result<T, BucketError> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let cause = match request().await {
                Err(cause @ client::BucketError::Unavailable(_)) => cause,
                answered => {
                    self.failing_since.set(None);
                    return answered.map_err(|cause| failure(key.to_owned(), &cause));
                }
            };

            let since = self.failing_since.get().unwrap_or_else(Instant::now);
            self.failing_since.set(Some(since));
            if self.has_timed_out() {
                return Err(failure(key.to_owned(), &cause));
            }
            tokio::time::sleep(backoff.next_pause().min(self.timeout.get().saturating_sub(since.elapsed()))).await;
        }
    }

    pub(super) fn has_timed_out(&self) -> bool {
        self.failing_since.get().is_some_and(|since| since.elapsed() >= self.timeout.get())
    }

    /// Downloads and verifies the archive file in the object `key`. With `History::InPlace`,
    /// downloads only the file's index. Returns the path of the local copy.
    pub(super) async fn file(&self, key: &str, file: &ArchiveFile, history: History) -> Result<PathBuf, FetchError> {
        let path = self.dir.join(history.name_of(file));
        let is_intact = |bytes: &[u8]| match history {
            History::InPlace => file.has_index(bytes),
            History::Fetched => bytes.len() as u64 == file.bytes && Name::Archive(file.id).matches(bytes),
        };
        if fs::read(&path).is_ok_and(|bytes| is_intact(&bytes)) {
            return Ok(path);
        }

        let request = || match history {
            History::InPlace => self.bucket.get_range(key, file.index()),
            History::Fetched => self.bucket.get(key),
        };
        let bytes = self.download(key, request).await?;
        if !is_intact(&bytes) {
            return Err(BucketError::Damaged(key.to_owned()).into());
        }
        self.keep(&path, &bytes)?;
        Ok(path)
    }

    async fn download(&self, key: &str, request: impl Fn() -> Request<Bytes>) -> Result<Bytes, BucketError> {
        let bytes = match self.retry(key, request).await {
            Err(BucketError::Unavailable(why)) if !self.has_timed_out() => return Err(self.refusal(key, why).await),
            fetched => fetched?,
        };

        self.bytes.set(self.bytes.get() + bytes.len() as u64);
        (self.progress)(self.bytes.get());
        Ok(bytes)
    }

    /// The error to report when the server denies access to the object `key`. `why` is the message
    /// of the denial.
    async fn refusal(&self, key: &str, why: String) -> BucketError {
        // If listing fails too, the credentials may have expired, so the object must not be
        // reported as lost.
        if self.bucket.directories().await.is_err() {
            BucketError::Unavailable(why)
        } else if self.gives_up_refused {
            BucketError::Missing(format!("{key} ({why})"))
        } else {
            BucketError::Unavailable(format!("{why}; if that object stays refused, `--allow-loss` restores the rest"))
        }
    }

    fn keep(&self, path: &Path, bytes: &[u8]) -> Result<(), BackupError> {
        // Create the parent (the cluster's directory) separately, because only the download
        // directory is restricted to its owner.
        if let Some(parent) = self.dir.parent() {
            create_dirs(parent).map_err(BackupError::io("make", parent))?;
        }
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        made.and_then(|()| fs::write(path, bytes)).map_err(BackupError::io("write", path))
    }
}

impl Store for Downloads<'_> {
    fn get(&self, key: String) -> Pending<'_, Bytes> {
        Box::pin(async move {
            // Parts of snapshots are not cached on disk, because a single part cannot be verified.
            let name = Name::of_key(&key).map(|(_, name)| name).filter(|name| !matches!(name, Name::Snapshot { .. }));
            let path = self.dir.join(key.replace('/', "-"));
            if let (Some(name), Ok(bytes)) = (name, fs::read(&path))
                && name.matches(&bytes)
            {
                return Ok(bytes.into());
            }

            let bytes = self.download(&key, || self.bucket.get(&key)).await?;
            if name.is_some() {
                // Caching is best effort: only a repeated restore would read the cached file.
                let _ = self.keep(&path, &bytes);
            }
            Ok(bytes)
        })
    }

    fn list(&self, folder: String) -> Pending<'_, Vec<(String, u64)>> {
        Box::pin(async move {
            let objects = self.retry(&folder, || self.bucket.list(&folder, None)).await?;
            self.timeout.set(self.outage_max);
            Ok(objects.into_iter().map(|object| (object.name, object.bytes)).collect())
        })
    }

    fn put(&self, key: String, _: Bytes) -> Pending<'_, ()> {
        read_only(&key)
    }

    fn delete(&self, key: String) -> Pending<'_, ()> {
        read_only(&key)
    }

    fn copy(&self, _: String, to: String) -> Pending<'_, ()> {
        read_only(&to)
    }
}

fn read_only(key: &str) -> Pending<'static, ()> {
    Box::pin(std::future::ready(Err(BucketError::Unavailable(format!("a restore may not change {key}")))))
}
