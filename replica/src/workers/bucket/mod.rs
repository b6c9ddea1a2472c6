//! The bucket: a continuous backup, and a home for the [archive](crate::features::archive)'s files.
//!
//! The leader's `BucketUploader` uploads the committed log, the archive's files, named snapshots
//! and backup manifests (*bases*). Its *sweeps* delete the objects that are no longer needed. The
//! uploader reaches the bucket only through a `Store`, so the simulator runs the same code as the
//! daemon. Invariants:
//!
//! - A `Name` determines its content, and only committed data is uploaded. So a deposed leader's
//!   late write is harmless.
//! - The leader relies on an object only after reading it back, and only while it has no *finding*:
//!   a report that the object is missing, damaged or unreadable.
//! - A cluster writes and deletes only in its own folder, and only while the object names there are
//!   consistent with its own log.
//! - An object outlives every base that needs it by at least `Settings::grace_ms`.
//!
//! Format: `snapshot/FORMAT.md`. Reasons: `docs/decisions/bucket.md`.
//!
//! # Where the code is
//!
//! - **Uploads to the bucket**: `uploader.rs` (shared state), `log.rs` and `files.rs` (uploads),
//!   `inspect.rs` and `repair.rs` (scrub and repair), `sweep.rs` (deletion); the replicated state
//!   in `features/bucket`. Elsewhere: `node/src/threads/bucket.rs`; the S3 client in
//!   `node/src/bucket/client.rs`; simulated in `tests/src/sim/bucket.rs`.
//! - **Restore from the bucket**: `restore.rs` (which objects are needed), and `histories.rs` at
//!   the crate's root (which positions of readers outlast a restore). Elsewhere:
//!   `node/src/bucket/restore.rs` fetches the objects into a temporary backup;
//!   `bin/cli/src/recovery/restore/bucket.rs`.

mod backoff;
pub mod files;
mod inherited;
mod inspect;
pub mod listing;
mod log;
pub mod missing;
pub mod objects;
pub mod repair;
pub mod restore;
pub mod store;
mod sweep;
#[cfg(test)]
mod tests;
pub mod uploader;
mod writes;
