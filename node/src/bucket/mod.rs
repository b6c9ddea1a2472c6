//! The S3 bucket, which has the archive's files and a continuous backup.

pub mod client;
#[cfg(test)]
mod client_tests;
mod credentials;
mod http;
pub(crate) mod objects;
pub mod restore;
mod store;

pub use client::{Bucket, BucketError, Object};
