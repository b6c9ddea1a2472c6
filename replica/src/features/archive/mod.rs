//! The archive: files that hold the live records of the oldest part of the log, so that the oldest
//! segments can be deleted. The files are `packed`: sorted by stream, and compressed.
//!
//! The archive changes in *steps*. The *front* is the log offset up to which the log is archived. A
//! step has four stages:
//!
//! 1. The leader finds that enough records are dead ([`plan`]), that the log is old or large
//!    (`steps`), or that a file needs `compaction`. It copies the live records of a range into
//!    a new [`mod@file`] (`packer`), and announces the step in the log.
//! 2. Every node fetches the file ([`archiver`]), and reports to the leader which files it has.
//! 3. When a majority of the voters has all files, the leader completes the step in the log
//!    (`holders`).
//! 4. Each node that has all files deletes its segments before the front, and the replaced files.
//!
//! Invariants:
//!
//! - The files hold every record before the front that is [`live`] at the entry
//!   [`FileList::as_of`](self::table::FileList::as_of) or later, unless an index row shows that
//!   compaction removed the record.
//! - The start of a node's segments says nothing about trims. A record that is not trimmed, and is
//!   neither in the log nor in the archive here, is an error ([`RecordReadError::Missing`]).
//!
//! Format: `snapshot/FORMAT.md`. Reasons: `docs/decisions/archive.md`.
//!
//! # Where the code is
//!
//! - **The archive**: `mod.rs` (the stages of a step), `table.rs` (the list of files), `plan.rs`
//!   and `steps.rs` (when), `packer.rs` and `packed/` (files), `lost.rs` (whether a lost file is
//!   needed), `footprint.rs` (who takes the disk space);
//!   `streams/archived.rs` (cursors in its index). Elsewhere:
//!   `node/src/threads/archive.rs`, `node/src/service/archive.rs`.
//! - **Compaction**: `compaction/mod.rs` (passes; `compact` removes tombstones,
//!   `has_expired_tombstones` makes a pass due), `compaction/policy.rs` (settings),
//!   `packed/batch.rs` and `row.rs` (tombstones' ages), `topics/compaction.rs` (on and off),
//!   `streams/removals.rs` (what readers may have missed). Elsewhere:
//!   `node/src/service/streams/feed.rs` (gaps); replays in `net/src/client/replay.rs` and
//!   `node/http/src/replay.rs`.
//! - **Reads from the bucket**: `archiver/placement.rs` (which files stay on the disk), `remote.rs`
//!   (index files). Elsewhere: `node/src/bucket/objects.rs` (read-ahead).

pub(crate) mod encoding;
pub(crate) mod findings;
pub(crate) mod holders;
pub(crate) mod object_names;
mod requests;
pub mod table;
pub(crate) mod timing;
pub(crate) mod uploads;
