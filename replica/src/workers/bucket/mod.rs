//! The objects of the [bucket](crate::bucket): their upload, scrub, repair, deletion and restore.

mod backoff;
pub(crate) mod files;
mod inherited;
mod inspect;
pub(crate) mod listing;
mod log;
pub(crate) mod missing;
pub(crate) mod objects;
pub(crate) mod repair;
pub mod restore;
pub(crate) mod store;
mod sweep;
#[cfg(test)]
mod tests;
pub(crate) mod uploader;
mod writes;
