//! The S3 bucket, which has the archive's files and a continuous backup.

pub mod client;
mod credentials;
mod http;
pub mod restore;
mod store;

pub use client::{Bucket, BucketError, Object};
