//! The S3 bucket, which has the archive's files and a continuous backup.

pub mod client;
#[cfg(test)]
mod client_tests;
mod credentials;
mod http;
pub mod restore;
mod store;
pub(crate) mod objects;

pub use client::{Bucket, BucketError, Object};
