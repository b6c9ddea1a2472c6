//! The uploader's and the restore's access to a bucket.

use std::pin::Pin;

use bytes::Bytes;

/// The result of a request to a [`Store`].
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T, BucketError>> + 'a>>;

/// A bucket. Keys are relative to its prefix. A request that fails may still take effect, even
/// after the failure.
pub trait Store {
    /// Writes an object, in place of any with that key.
    fn put(&self, key: String, bytes: Bytes) -> Pending<'_, ()>;
    /// Reads a whole object, without verifying it.
    fn get(&self, key: String) -> Pending<'_, Bytes>;
    /// The key and the size of each object in a folder and below.
    fn list(&self, folder: String) -> Pending<'_, Vec<(String, u64)>>;
    /// Deletes an object, if it exists.
    fn delete(&self, key: String) -> Pending<'_, ()>;
    /// Copies an object within the bucket.
    fn copy(&self, from: String, to: String) -> Pending<'_, ()>;
}

/// Why work on the bucket has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BucketError {
    /// A request has failed or was refused.
    #[error("{0}")]
    Unavailable(String),
    /// No object has this key.
    #[error("the object {0} is missing")]
    Missing(String),
    /// The content of the object with this key does not match its name.
    #[error("the object {0} is damaged")]
    Damaged(String),
    /// The object with this key is inconsistent with this cluster's log.
    #[error(
        "the object {0} is not from this cluster's log, so nothing is written or deleted; a copy of a data directory runs with the same cluster id, or this is the copy"
    )]
    Foreign(String),
    /// This node cannot read what it should upload.
    #[error("cannot read {0} for the bucket")]
    Local(String),
}

impl BucketError {
    /// Whether the error concerns one object, rather than access to the bucket.
    #[must_use]
    pub fn is_loss(&self) -> bool {
        matches!(self, BucketError::Missing(_) | BucketError::Damaged(_))
    }
}
