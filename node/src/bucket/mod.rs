//! The S3 bucket, which has the archive's files and a continuous backup.

pub mod client;
#[cfg(test)]
mod client_tests;
mod credentials;
mod endpoint;
mod failure;
mod http;
pub(crate) mod notes;
pub(crate) mod objects;
pub mod restore;
mod role;
mod store;

pub use client::{Bucket, BucketError, Object};
pub use endpoint::{ENDPOINT_VARIABLES, REGION_VARIABLES};

/// The names of two fields of a leader's status: the problems found with objects in the bucket, and
/// the failing bucket tasks. Each line of a field has an object or a task, a tab, and the problem.
pub const BUCKET_LISTS: [&str; 2] = ["bucket_findings", "bucket_failing_tasks"];
