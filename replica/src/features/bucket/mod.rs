//! The bucket: a continuous backup, and a home for the [archive](crate::archive)'s files.
//!
//! The leader's [`BucketUploader`] uploads the committed log, the archive's files, named snapshots
//! and backup manifests (*bases*). Its *sweeps* delete the objects that are no longer needed. The
//! uploader reaches the bucket only through a [`Store`], so the simulator runs the same code as the
//! daemon. Invariants:
//!
//! - A [`Name`] determines its content, and only committed data is uploaded. So a deposed leader's
//!   late write is harmless.
//! - The leader relies on an object only after reading it back, and while no [finding](Findings)
//!   names it.
//! - A cluster writes and deletes only in its own folder, and only while the object names there are
//!   consistent with its own log.
//! - An object outlives every base that needs it by at least [`Settings::grace_ms`].
//!
//! Format: `snapshot/FORMAT.md`. Reasons: `docs/decisions/bucket.md`.
//!
//! # Where the code is
//!
//! - **Uploads to the bucket**: `uploader.rs` (shared state), `log.rs` and `files.rs` (uploads),
//!   `findings.rs` and `repair.rs` (scrub and repair), `sweep.rs` (deletion), `table.rs`
//!   (replicated state). Elsewhere: `node/src/threads/bucket.rs`; the S3 client in
//!   `node/src/bucket/client.rs`; simulated in `tests/src/sim/bucket.rs`.
//! - **Restore from the bucket**: `restore.rs` (which objects are needed), `histories.rs` (which
//!   positions of readers outlast a restore). Elsewhere: `node/src/bucket/restore.rs` fetches them
//!   into a temporary backup; `bin/cli/src/restore/bucket.rs`.

mod backoff;
mod files;
mod findings;
mod inherited;
mod listing;
mod log;
mod missing;
mod names;
mod objects;
mod repair;
pub mod restore;
mod store;
mod sweep;
pub(crate) mod table;
mod task;
#[cfg(test)]
mod tests;
mod uploader;
mod writes;

pub use files::FileUploads;
pub use findings::{Findings, Problem};
pub use listing::Listing;
pub use missing::{Coverage, MissingRecords, missing_since};
pub use names::{BaseName, LogName, Name, folder};
pub use objects::Base;
pub use repair::Repairs;
pub use store::{BucketError, Pending, Store};
pub use table::BucketCommand;
pub(crate) use task::LogHold;
pub use task::{BucketTask, RepairTask};
pub use uploader::{BucketUploader, Progress, Settings, Time};

/// The former name of [`BucketUploader`].
#[deprecated = "renamed to `BucketUploader`"]
pub type BucketKeeper<D> = BucketUploader<D>;

/// The former name of [`FileUploads`].
#[deprecated = "renamed to `FileUploads`"]
pub type FilesLane = FileUploads;
