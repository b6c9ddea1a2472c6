//! Tells what is wrong with an object from the errors of its reads.

use super::store::{BucketError, Store};
use crate::features::bucket::findings::{Findings, Problem};
use crate::features::bucket::object_names::folder;

impl Problem {
    pub(super) fn of(cause: &BucketError) -> Problem {
        match cause {
            BucketError::Missing(_) => Problem::Missing,
            BucketError::Damaged(_) => Problem::Damaged,
            _ => Problem::Refused,
        }
    }
}

impl Findings {
    /// The error for the first missing, damaged or unreadable object, if there is one.
    #[must_use]
    pub fn first_error(&self) -> Option<BucketError> {
        self.keys().next().map(|(key, problem)| match problem {
            Problem::Missing => BucketError::Missing(key),
            Problem::Damaged => BucketError::Damaged(key),
            Problem::Refused => BucketError::Unavailable(format!("reads of the object {key} are refused")),
        })
    }
}

/// Reads an object, and distinguishes a fault of the object from a fault of the bucket or the
/// network. The object has a problem if two reads fail, and the bucket is known to have answered
/// between them.
pub(super) async fn inspect<T>(
    store: &dyn Store,
    cluster: u128,
    read: impl AsyncFn() -> Result<T, BucketError>,
) -> Result<Result<T, Problem>, BucketError> {
    let first = match read().await {
        Ok(value) => return Ok(Ok(value)),
        Err(cause) => cause,
    };
    if !first.is_loss() {
        store.list(format!("{}/base", folder(cluster))).await?;
    }

    match read().await {
        Ok(value) => Ok(Ok(value)),
        Err(second) if Problem::of(&second) == Problem::of(&first) => Ok(Err(Problem::of(&second))),
        Err(second) => Err(second),
    }
}
