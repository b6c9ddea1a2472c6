//! The S3 client. `object_store` signs and retries requests, and renews credentials.
//!
//! Requests run on the client's own thread, so they take no time from a port's threads, and any
//! executor can await them. Dropping a request's future cancels it.

use std::future::Future;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, TryStreamExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::path::Path;
use object_store::{BackoffConfig, ObjectMeta, ObjectStore as _, ObjectStoreExt as _, RetryConfig};
use tokio::runtime::{Handle, Runtime};
use tokio::task::AbortHandle;

use super::credentials::{self, Env};
use super::endpoint::{Endpoint, aws_url};
use super::failure::{Cause, explained};
use super::http::Connector;
use crate::config::BucketSection;

/// Maximum number of retries of a request. No retry starts after `RETRY_TIMEOUT` has elapsed.
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of a whole request, including its retries. Nothing else stops a listing if the server
/// keeps returning further pages.
const REQUEST_MAX: Duration = Duration::from_secs(3600);

/// A bucket. All names are relative to the configured prefix. Cheap to clone.
#[derive(Clone)]
pub struct Bucket(Arc<Inner>);

struct Inner {
    store: AmazonS3,
    /// Like `store`, but sends a checksum header with each write. A bucket with Object Lock
    /// requires the header, and some other servers refuse it.
    checksummed: AmazonS3,
    needs_checksums: Arc<AtomicBool>,
    prefix: String,
    url: String,
    handle: Handle,
    /// The runtime that runs the requests; `None` only during `drop`.
    runtime: Option<Runtime>,
}

/// Why a request failed. The messages contain no credentials.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// The bucket answers that it has no such object. The field is the object's URL.
    #[error("{0} does not exist")]
    NotFound(String),
    /// The object is shorter than the requested range. The field is the object's URL.
    #[error("{0} is too short")]
    TooShort(String),
    /// There are no credentials, or the server refuses the request with a permanent error.
    #[error("{0}")]
    Denied(String),
    /// Any other failure. A write may have happened all the same.
    #[error("{0}")]
    Unavailable(String),
}

/// An entry of a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields are named after their content")]
pub struct Object {
    /// Relative to the configured prefix, like the argument of [`Bucket::get`].
    pub name: String,
    pub bytes: u64,
    /// When the object was last modified, by the server's clock, in milliseconds since 1970.
    pub modified_ms: u64,
}

impl std::fmt::Debug for Bucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0.url)
    }
}

impl Bucket {
    /// Creates the client, without a request. Missing credentials make each request fail.
    ///
    /// # Errors
    /// The region or the endpoint is invalid, or the thread cannot be started.
    pub fn open(section: &BucketSection) -> Result<Bucket, BucketError> {
        Bucket::with_env(section, &|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    }

    pub(super) fn with_env(section: &BucketSection, env: Env<'_>) -> Result<Bucket, BucketError> {
        let url = section.url();
        let failed = |why: String| BucketError::Unavailable(format!("cannot use {url}: {why}"));
        let endpoint = Endpoint::of(section, env).map_err(failed)?;

        let backoff = BackoffConfig { max_backoff: Duration::from_secs(1), ..BackoffConfig::default() };
        let builder = AmazonS3Builder::new()
            .with_bucket_name(&section.name)
            .with_region(&endpoint.region)
            .with_endpoint(&endpoint.url)
            .with_virtual_hosted_style_request(endpoint.is_virtual_hosted)
            .with_config(AmazonS3ConfigKey::StsEndpoint, aws_url("sts", &endpoint.region))
            .with_http_connector(Connector::default())
            .with_retry(RetryConfig { backoff, max_retries: RETRIES_MAX, retry_timeout: RETRY_TIMEOUT })
            // Not all servers implement `DeleteObjects`.
            .with_disable_bulk_delete(true);
        let invalid = |cause| failed(Cause::of(&cause).to_string());
        let builder = credentials::configure(builder, &section.credentials, env).map_err(invalid)?;
        let store = builder.clone().build().map_err(invalid)?;
        let checksummed = builder.with_checksum_algorithm(Checksum::SHA256).build().map_err(invalid)?;

        let runtime = (tokio::runtime::Builder::new_multi_thread().worker_threads(1).max_blocking_threads(4))
            .thread_name("s3")
            .enable_all()
            .build()
            .map_err(|cause| failed(cause.to_string()))?;
        let prefix = section.prefix.clone();
        let handle = runtime.handle().clone();
        Ok(Bucket(Arc::new(Inner {
            store,
            checksummed,
            needs_checksums: Arc::default(),
            prefix,
            url,
            handle,
            runtime: Some(runtime),
        })))
    }

    /// The bucket and the prefix, such as `s3://logs/prod`.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.0.url
    }

    /// Blocks until `future` is ready. For threads that run no async tasks.
    pub fn wait<T>(&self, future: impl Future<Output = T>) -> T {
        self.0.handle.block_on(future)
    }

    pub(super) fn spawn(&self, task: BoxFuture<'static, ()>) -> AbortHandle {
        self.0.handle.spawn(task).abort_handle()
    }

    /// Writes an object, or replaces it.
    pub fn put(&self, name: &str, bytes: Bytes) -> Request<()> {
        let checksummed = self.0.checksummed.clone();
        let needs_checksums = Arc::clone(&self.0.needs_checksums);

        self.request("write", name, |store, path| {
            Box::pin(async move {
                if !needs_checksums.load(Ordering::Relaxed) {
                    match store.put(&path, bytes.clone().into()).await {
                        Err(error) if Cause::of(&error).is_bad_request() => {}
                        done => return done.map(drop),
                    }
                }

                checksummed.put(&path, bytes.into()).await?;
                needs_checksums.store(true, Ordering::Relaxed);
                Ok(())
            })
        })
    }

    /// Reads an object.
    pub fn get(&self, name: &str) -> Request<Bytes> {
        self.request("read", name, |store, path| async move { store.get(&path).await?.bytes().await }.boxed())
    }

    /// Reads exactly `range` of an object. The range must not be empty.
    pub fn get_range(&self, name: &str, range: Range<u64>) -> Request<Bytes> {
        let length = range.end - range.start;
        let short = BucketError::TooShort(format!("{}/{name}", self.url()));
        let read = self.request("read", name, |store, path| async move { store.get_range(&path, range).await }.boxed());
        async move { Some(read.await?).filter(|bytes| bytes.len() as u64 == length).ok_or(short) }.boxed()
    }

    /// All objects below the directory `dir`, sorted by name. With `after`, only those with a
    /// greater name.
    pub fn list(&self, dir: &str, after: Option<&str>) -> Request<Vec<Object>> {
        let after = after.map(|name| self.path(name));
        let prefix = self.0.prefix.clone();
        self.request("list", dir, |store, path| {
            let listing = match after {
                Some(after) => store.list_with_offset(Some(&path), &after),
                None => store.list(Some(&path)),
            };
            let object = move |meta: ObjectMeta| Object {
                name: relative(&prefix, &meta.location),
                bytes: meta.size,
                modified_ms: meta.last_modified.timestamp_millis().max(0) as u64,
            };
            Box::pin(async move {
                let mut objects: Vec<Object> = listing.map_ok(object).try_collect().await?;
                objects.sort_by(|one, other| one.name.cmp(&other.name));
                Ok(objects)
            })
        })
    }

    /// The names of the directories directly below the prefix.
    pub fn directories(&self) -> Request<Vec<String>> {
        let prefix = self.0.prefix.clone();
        self.request("list", "", |store, path| {
            Box::pin(async move {
                let listing = store.list_with_delimiter(Some(&path)).await?;
                Ok(listing.common_prefixes.iter().map(|path| relative(&prefix, path)).collect())
            })
        })
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub fn delete(&self, name: &str) -> Request<()> {
        let deleted = self.request("delete", name, |store, path| async move { store.delete(&path).await }.boxed());
        deleted.map(|result| if let Err(BucketError::NotFound(_)) = result { Ok(()) } else { result }).boxed()
    }

    /// Copies an object within the bucket.
    pub fn copy(&self, from: &str, to: &str) -> Request<()> {
        let to = self.path(to);
        self.request("copy", from, |store, from| {
            Box::pin(async move {
                let copied = store.copy(&from, &to).await;

                // SeaweedFS answers 400 instead of 404 if the source is missing. A HEAD would not
                // tell a missing object from a missing bucket.
                if let Err(object_store::Error::Generic { .. }) = copied
                    && let Err(missing @ object_store::Error::NotFound { .. }) = store.get_range(&from, 0..1).await
                {
                    return Err(missing);
                }
                copied
            })
        })
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.0.prefix))
    }

    fn request<T: Send + 'static>(
        &self,
        verb: &'static str,
        name: &str,
        request: impl FnOnce(AmazonS3, Path) -> BoxFuture<'static, object_store::Result<T>>,
    ) -> Request<T> {
        let bucket = self.clone();
        let url = format!("{}/{name}", self.url());
        let request = request(self.0.store.clone(), self.path(name));
        let signer = Arc::clone(self.0.store.credentials());

        let failed = format!("cannot {verb} {url}");
        let signed = async move {
            if let Err(cause) = signer.get_credential().await {
                return Err(BucketError::Denied(format!("cannot {verb} {url}: no credentials: {}", Cause::of(&cause))));
            }
            explained(request).await.map_err(|cause| classify(verb, url, &cause))
        };
        let bounded = async move {
            match tokio::time::timeout(REQUEST_MAX, AssertUnwindSafe(signed).catch_unwind()).await {
                Ok(Ok(result)) => result,
                Ok(Err(_)) => {
                    Err(BucketError::Unavailable(format!("{failed}: the S3 client has panicked; see the log")))
                }
                Err(_) => Err(BucketError::Unavailable(format!("{failed}: it takes over {} s", REQUEST_MAX.as_secs()))),
            }
        };
        let (task, result) = bounded.remote_handle();

        Box::pin(async move {
            bucket.spawn(task.boxed());
            let result = result.await;
            // Hold `bucket` until here, because it owns the runtime that runs the task.
            drop(bucket);
            result
        })
    }
}

/// A request, which is sent when it is first polled.
pub type Request<T> = BoxFuture<'static, Result<T, BucketError>>;

impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn relative(prefix: &str, path: &Path) -> String {
    let path: &str = path.as_ref();
    path.strip_prefix(prefix).unwrap_or(path).trim_start_matches('/').to_owned()
}

fn classify(verb: &str, url: String, cause: &Cause) -> BucketError {
    let message = format!("cannot {verb} {url}: {cause}");
    let refusal = match cause {
        Cause::Refused(refusal) => refusal,
        Cause::Redirected => return BucketError::Denied(message),
        Cause::NotSent | Cause::NoAnswer(_) | Cause::InvalidAnswer => return BucketError::Unavailable(message),
    };

    match (refusal.status.as_u16(), refusal.code.as_str()) {
        (404, "NoSuchKey") if verb == "list" => {
            BucketError::Denied(format!("{message}; check that the endpoint does not include the bucket's name"))
        }
        // Only `NoSuchKey` shows that the object is missing. Another 404 may come from a proxy, or
        // mean that the bucket does not exist.
        (404, "NoSuchKey") => BucketError::NotFound(url),
        (416, _) => BucketError::TooShort(url),
        (400, "AuthorizationHeaderMalformed") => {
            BucketError::Denied(format!("{message}; check bucket.region or AWS_REGION"))
        }
        (400, "RequestTimeout") => BucketError::Unavailable(message),
        (400 | 401 | 403, _) | (_, "NoSuchBucket") => BucketError::Denied(message),
        _ => BucketError::Unavailable(message),
    }
}
