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

pub use crate::internals::BUCKET_LISTS;
