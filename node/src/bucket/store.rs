//! Implements [`Store`], the replica's interface to object storage, for the S3 client.

use bytes::Bytes;
use graven_replica::workers::bucket::store::{BucketError as Failure, Pending, Store};

use super::client::{Bucket, BucketError, Request};

fn pending<'a, T: 'static>(key: String, request: Request<T>) -> Pending<'a, T> {
    Box::pin(async move { request.await.map_err(|cause| failure(key, &cause)) })
}

pub(super) fn failure(key: String, cause: &BucketError) -> Failure {
    match cause {
        BucketError::NotFound(_) => Failure::Missing(key),
        BucketError::TooShort(_) => Failure::Damaged(key),
        _ => Failure::Unavailable(cause.to_string()),
    }
}

impl Store for Bucket {
    fn put(&self, key: String, bytes: Bytes) -> Pending<'_, ()> {
        pending(key.clone(), Bucket::put(self, &key, bytes))
    }

    fn get(&self, key: String) -> Pending<'_, Bytes> {
        pending(key.clone(), Bucket::get(self, &key))
    }

    fn list(&self, folder: String) -> Pending<'_, Vec<(String, u64)>> {
        let objects = pending(folder.clone(), Bucket::list(self, &folder, None));
        Box::pin(async { Ok(objects.await?.into_iter().map(|object| (object.name, object.bytes)).collect()) })
    }

    fn delete(&self, key: String) -> Pending<'_, ()> {
        pending(key.clone(), Bucket::delete(self, &key))
    }

    fn copy(&self, from: String, to: String) -> Pending<'_, ()> {
        pending(from.clone(), Bucket::copy(self, &from, &to))
    }
}
