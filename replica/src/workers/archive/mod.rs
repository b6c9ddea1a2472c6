//! The files of the [archive](crate::features::archive): the archiver that writes them, and their
//! readers.
//!
//! # Where the code is
//!
//! - **Steps**, the changes to the list of archive files (`features/archive` describes their
//!   stages): `archiver.rs`, `plan.rs` and `steps.rs` (when a change is due), `packer.rs` and
//!   `packed/` (building the files), `lost.rs` (whether a lost file is needed), `footprint.rs` (who
//!   takes the disk space); `workers/streams/archived.rs` (cursors in the index).
//! - **Compaction**: `compaction/mod.rs` (passes; `compact` removes tombstones,
//!   `has_expired_tombstones` makes a pass due), `compaction/policy.rs` (settings),
//!   `packed/batch.rs` and `row.rs` (tombstones' ages), `features/topics/compaction.rs` (enabling
//!   and disabling compaction), `features/streams/removals.rs` (what readers may have missed).
//!   Elsewhere: `node/src/service/streams/feed.rs` (gaps); replays in
//!   `net/src/client/subscription` and `node/http/src/read/replay.rs`.
//! - **Reads from the bucket**: `archiver/placement.rs` (which files stay on the disk), `remote.rs`
//!   (index files). Elsewhere: `node/src/bucket/objects.rs` (read-ahead).

pub mod archiver;
mod compaction;
pub mod file;
pub(crate) mod footprint;
mod format_1;
pub mod live;
mod lost;
pub(crate) mod packed;
mod packer;
pub mod plan;
pub mod reach;
pub mod reader;
pub mod remote;
pub mod size_survey;
mod steps;
#[cfg(test)]
mod tests;
