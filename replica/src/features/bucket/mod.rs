//! The bucket: a continuous backup, and a home for the [archive](crate::archive)'s files.
//!
//! The leader's [`BucketKeeper`] uploads the committed log, the archive's files, named snapshots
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

mod backoff;
mod files;
mod findings;
mod keeper;
mod listing;
mod log;
mod mend;
mod missing;
mod names;
mod objects;
pub mod restore;
mod store;
mod sweep;
pub(crate) mod table;
mod task;
#[cfg(test)]
mod tests;

pub use files::FilesLane;
pub use findings::{Findings, Problem};
pub use keeper::{BucketKeeper, Progress, Settings, Time};
pub use listing::Listing;
pub use mend::MendLane;
pub use missing::{Coverage, MissingRecords, missing_since};
pub use names::{BaseName, LogName, Name, folder};
pub use objects::Base;
pub use store::{BucketError, Pending, Store};
pub use table::BucketCommand;
pub(crate) use task::LogHold;
pub use task::{BucketTask, MendTask};
